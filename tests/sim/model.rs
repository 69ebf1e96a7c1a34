//! A sequential model of etcd in plain maps, limited to what the simulation's clients use.
//!
//! For a given state, a request has exactly one response and one next state. The model has no time, members or logs.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;

/// A key is one letter.
pub type Key = char;

/// A value is a number. Each value is written only once, so it identifies its write.
pub type Value = u64;

/// The keys of `[from, to)`, or one key if there is no `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keys {
    pub from: Key,
    pub to: Option<Key>,
}

impl Keys {
    pub fn contains(&self, key: Key) -> bool {
        match self.to {
            Some(to) => (self.from..to).contains(&key),
            None => key == self.from,
        }
    }
}

impl From<Key> for Keys {
    fn from(key: Key) -> Keys {
        Keys {
            from: key,
            to: None,
        }
    }
}

/// A key with its value and metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Kv {
    pub key: Key,
    pub value: Value,
    pub created: i64,
    pub modified: i64,
    pub version: i64,
    pub lease: i64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Reads at a revision; 0 means the latest.
    Get(Keys, i64),
    Put(Key, Value, i64),
    Delete(Keys),
    Txn(Txn),
    Compact(i64),
    Grant(i64),
    /// Ends a lease, by revocation or expiry.
    Revoke(i64),
}

/// Runs one of two lists of gets, puts and deletes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Txn {
    pub compare: Vec<Compare>,
    pub success: Vec<Request>,
    pub failure: Vec<Request>,
}

/// An equality condition on a key. A missing key has revision and version 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compare {
    Modified(Key, i64),
    Version(Key, i64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The revision in the response header.
    pub revision: i64,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    Done,
    Kvs(Vec<Kv>),
    /// The response to a put, with the previous key-value pair.
    Put(Option<Kv>),
    Deleted(Vec<Kv>),
    Txn(bool, Vec<Body>),
}

impl Body {
    /// True if the request created a new revision.
    pub fn has_written(&self) -> bool {
        match self {
            Body::Put(_) => true,
            Body::Deleted(kvs) => !kvs.is_empty(),
            Body::Txn(_, bodies) => bodies.iter().any(Body::has_written),
            Body::Done | Body::Kvs(_) => false,
        }
    }
}

/// Errors that follow from the state of the store, unlike timeouts or connection errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelError {
    Compacted,
    Future,
    NoLease,
    LeaseExists,
}

pub type Answer = Result<Response, ModelError>;

/// The keys at one revision, linked to the previous revision.
#[derive(Debug)]
struct Snapshot {
    revision: i64,
    keys: BTreeMap<Key, Kv>,
    before: Option<Rc<Snapshot>>,
}

/// Drops the chain in a loop, because recursion could overflow the stack.
impl Drop for Snapshot {
    fn drop(&mut self) {
        let mut next = self.before.take();
        while let Some(mut snapshot) = next.and_then(Rc::into_inner) {
            next = snapshot.before.take();
        }
    }
}

#[derive(Clone, Debug)]
pub struct State {
    newest: Rc<Snapshot>,
    compacted: i64,
    leases: BTreeSet<i64>,
}

impl Default for State {
    fn default() -> State {
        State {
            newest: Rc::new(Snapshot {
                revision: 1,
                keys: BTreeMap::new(),
                before: None,
            }),
            compacted: 0,
            leases: BTreeSet::new(),
        }
    }
}

impl State {
    pub fn revision(&self) -> i64 {
        self.newest.revision
    }

    /// Returns the current keys in the range.
    pub fn keys(&self, keys: &Keys) -> Vec<Kv> {
        select(&self.newest.keys, keys)
    }

    /// A hash of the state, without its older revisions.
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.revision(), self.compacted, &self.leases).hash(&mut hasher);
        self.newest.keys.hash(&mut hasher);
        hasher.finish()
    }

    /// Executes a request. Returns the response and the next state.
    pub fn run(&self, request: &Request) -> (Answer, State) {
        let mut next = self.clone();
        let body = match request {
            Request::Get(keys, at) => self.get(keys, *at),
            Request::Put(..) | Request::Delete(_) | Request::Txn(_) => next.write(request),
            Request::Compact(revision) => next.compact(*revision),
            Request::Grant(lease) => {
                if next.leases.insert(*lease) {
                    Ok(Body::Done)
                } else {
                    Err(ModelError::LeaseExists)
                }
            }
            Request::Revoke(lease) => next.revoke(*lease),
        };
        match body {
            Ok(body) => {
                let revision = next.revision();
                (Ok(Response { revision, body }), next)
            }
            Err(refusal) => (Err(refusal), self.clone()),
        }
    }

    fn get(&self, keys: &Keys, at: i64) -> Result<Body, ModelError> {
        if at > self.revision() {
            return Err(ModelError::Future);
        }
        if at > 0 && at < self.compacted {
            return Err(ModelError::Compacted);
        }
        let mut snapshot = &self.newest;
        while at > 0
            && snapshot.revision > at
            && let Some(before) = &snapshot.before
        {
            snapshot = before;
        }
        Ok(Body::Kvs(select(&snapshot.keys, keys)))
    }

    fn compact(&mut self, revision: i64) -> Result<Body, ModelError> {
        if revision <= self.compacted {
            return Err(ModelError::Compacted);
        }
        if revision > self.revision() {
            return Err(ModelError::Future);
        }
        self.compacted = revision;
        Ok(Body::Done)
    }

    fn revoke(&mut self, lease: i64) -> Result<Body, ModelError> {
        if !self.leases.remove(&lease) {
            return Err(ModelError::NoLease);
        }
        let mut draft = Draft::new(self);
        let attached = |kv: &&Kv| kv.lease == lease;
        let attached: Vec<Key> = draft
            .keys
            .values()
            .filter(attached)
            .map(|kv| kv.key)
            .collect();
        for key in attached {
            draft.delete(&key.into());
        }
        draft.finish(self);
        Ok(Body::Done)
    }

    fn write(&mut self, request: &Request) -> Result<Body, ModelError> {
        let mut draft = Draft::new(self);
        let body = draft.run(self, request)?;
        draft.finish(self);
        Ok(body)
    }
}

fn select(all: &BTreeMap<Key, Kv>, keys: &Keys) -> Vec<Kv> {
    let selected = all.values().filter(|kv| keys.contains(kv.key));
    selected.copied().collect()
}

/// A working copy of the keys during a request. All its changes get the same revision.
struct Draft {
    revision: i64,
    keys: BTreeMap<Key, Kv>,
    has_written: bool,
}

impl Draft {
    fn new(state: &State) -> Draft {
        Draft {
            revision: state.revision() + 1,
            keys: state.newest.keys.clone(),
            has_written: false,
        }
    }

    fn finish(self, state: &mut State) {
        if self.has_written {
            state.newest = Rc::new(Snapshot {
                revision: self.revision,
                keys: self.keys,
                before: Some(state.newest.clone()),
            });
        }
    }

    fn run(&mut self, state: &State, request: &Request) -> Result<Body, ModelError> {
        match request {
            Request::Get(keys, 0) => Ok(Body::Kvs(select(&self.keys, keys))),
            Request::Put(key, value, lease) => {
                if *lease != 0 && !state.leases.contains(lease) {
                    return Err(ModelError::NoLease);
                }
                Ok(Body::Put(self.put(*key, *value, *lease)))
            }
            Request::Delete(keys) => Ok(Body::Deleted(self.delete(keys))),
            Request::Txn(txn) => {
                let holds = txn.compare.iter().all(|compare| self.holds(compare));
                let branch = if holds { &txn.success } else { &txn.failure };
                let bodies = branch.iter().map(|request| self.run(state, request));
                Ok(Body::Txn(holds, bodies.collect::<Result<_, _>>()?))
            }
            other => panic!("{other:?} does not go into a transaction"),
        }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let found = |key| self.keys.get(&key);
        match *compare {
            Compare::Modified(key, revision) => found(key).map_or(0, |kv| kv.modified) == revision,
            Compare::Version(key, version) => found(key).map_or(0, |kv| kv.version) == version,
        }
    }

    fn put(&mut self, key: Key, value: Value, lease: i64) -> Option<Kv> {
        self.has_written = true;
        let before = self.keys.get(&key).copied();
        let kv = Kv {
            key,
            value,
            created: before.map_or(self.revision, |kv| kv.created),
            modified: self.revision,
            version: before.map_or(0, |kv| kv.version) + 1,
            lease,
        };
        self.keys.insert(key, kv);
        before
    }

    fn delete(&mut self, keys: &Keys) -> Vec<Kv> {
        let gone = select(&self.keys, keys);
        self.keys.retain(|key, _| !keys.contains(*key));
        self.has_written |= !gone.is_empty();
        gone
    }
}
