//! What a member remembers about the keys of locks and elections. `grpc/lock_queue.rs` has the rules that need it.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use kv_api::etcdserverpb::ResponseHeader;
use kv_api::mvccpb::KeyValue;

/// Limits the memory in which a member records the locks that it has granted. With this many lock keys or more, it
/// drops the records that no call is using. The locks stay held, but a holder that locks again causes an extra write.
const MAX_GRANTED: usize = 10_000;

/// The state of the lock and election keys that calls on this member use, indexed by the hash of the key.
#[derive(Default)]
pub(crate) struct Keys {
    hasher: RandomState,
    states: HashMap<u64, KeyState>,
    /// The number of keys that were in use at the last sweep. The next sweep waits until the map has twice that size.
    kept: usize,
}

#[derive(Default)]
pub(crate) struct KeyState {
    /// The number of Lock or Campaign calls in progress that use this lock key.
    pub(crate) calls: usize,
    /// The create revision of the lock key, if this member has granted the lock to the key's client.
    pub(crate) granted: Option<i64>,
    /// The revision at which a waiting call last wrote the lock key. If all calls are cancelled, the last one deletes
    /// the key, unless the key has changed since this revision.
    written: Option<i64>,
}

impl KeyState {
    /// Returns true if this member has granted the lock with `key`, or has made the last write to `key`. A cancelled
    /// call on another member then cannot delete the key, so it need not be written again.
    pub(crate) fn is_safe(&self, key: &KeyValue) -> bool {
        self.granted == Some(key.create_revision) || self.written == Some(key.mod_revision)
    }
}

impl Keys {
    pub(crate) fn at(&mut self, key: &[u8]) -> &mut KeyState {
        let hash = self.hasher.hash_one(key);
        if self.states.len() >= MAX_GRANTED.max(2 * self.kept) && !self.states.contains_key(&hash) {
            self.states.retain(|_, state| state.calls > 0);
            self.kept = self.states.len();
        }
        self.states.entry(hash).or_default()
    }

    /// Records the revision at which a waiting Lock or Campaign call wrote `key`. Keeps the highest revision, because
    /// responses may arrive out of order.
    pub(crate) fn note(&mut self, key: &[u8], written: Option<i64>) {
        let state = self.at(key);
        state.written = state.written.max(written);
    }

    /// Records the end of a Lock or Campaign call that used `key`. Returns `Some(revision)` if the caller must delete
    /// the key, provided that its mod revision is still `revision`.
    pub(crate) fn leave(&mut self, key: &[u8], acquired: Option<&Acquired>) -> Option<i64> {
        let state = self.at(key);
        debug_assert!(state.calls > 0, "more calls ended than started");
        state.calls -= 1;
        if let Some(acquired) = acquired {
            state.granted = Some(acquired.revision);
            state.written = None;
        }

        if state.calls > 0 {
            return None;
        }

        let written = state.written.take();
        if state.granted.is_none() {
            let hash = self.hasher.hash_one(key);
            self.states.remove(&hash);
        }
        written
    }
}

/// A lock that a client has acquired.
pub(crate) struct Acquired {
    pub(crate) key: Vec<u8>,
    /// The create revision of the client's key in the lock queue.
    pub(crate) revision: i64,
    pub(crate) lease: i64,
    /// The header of the response that created the lock's key.
    pub(crate) queued: Option<ResponseHeader>,
    /// The header of the last response that was received while acquiring the lock.
    pub(crate) header: Option<ResponseHeader>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acquired(revision: i64) -> Acquired {
        Acquired {
            key: b"k".to_vec(),
            revision,
            lease: 1,
            queued: None,
            header: None,
        }
    }

    #[test]
    fn only_the_last_call_deletes_a_key_that_was_not_granted() {
        let mut keys = Keys::default();
        let begin = |keys: &mut Keys, written| {
            keys.at(b"k").calls += 1;
            keys.note(b"k", Some(written));
        };
        begin(&mut keys, 6);
        begin(&mut keys, 5);
        assert_eq!(keys.leave(b"k", None), None, "another call waits");
        assert_eq!(keys.leave(b"k", None), Some(6));
        assert!(keys.states.is_empty());

        begin(&mut keys, 7);
        begin(&mut keys, 8);
        assert_eq!(keys.leave(b"k", Some(&acquired(7))), None);
        assert_eq!(keys.leave(b"k", None), None, "the lock is held");
        assert_eq!(keys.at(b"k").granted, Some(7));
    }

    #[test]
    fn many_waiting_calls_do_not_cause_a_sweep_for_each_new_key() {
        let mut keys = Keys::default();
        for name in 0..=MAX_GRANTED {
            keys.at(&name.to_be_bytes()).calls += 1;
        }
        keys.at(b"k").granted = Some(1);
        keys.at(b"other").calls += 1;
        assert_eq!(keys.at(b"k").granted, Some(1));
    }

    #[test]
    fn the_number_of_remembered_keys_is_limited() {
        let mut keys = Keys::default();
        for name in 0..2 * MAX_GRANTED {
            let key = name.to_be_bytes();
            keys.at(&key).calls += 1;
            keys.leave(&key, Some(&acquired(1)));
        }
        assert!(keys.states.len() <= MAX_GRANTED);
    }
}
