//! Loads the previous values of keys, for watchers with `prev_kv`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use foldhash::fast::FixedState;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kv_interfaces::Fault;
use kv_interfaces::tables::View;
use kv_raft::Node;
use kv_runtime::blocking::blocking;
use kv_state::mvcc::{Event, Lookup, Pin};

use super::SLICE_BYTES;

/// The previous values of more events, or of more bytes, are loaded on a blocking thread even if they are cached.
const INLINE_EVENTS: usize = 1024;
const INLINE_BYTES: usize = 1 << 20;

/// All watchers wait this long for previous values from the disk, and for a read that has begun until the timeout.
/// Watchers that need more catch up separately.
const SYNCED_LOAD_TIME: Duration = Duration::from_millis(50);
const SYNCED_LOAD_TIMEOUT: Duration = Duration::from_millis(500);

/// Events that are encoded together with the previous values of their keys.
pub(crate) struct PreviousValues {
    /// The key is the memory address of the event.
    encoded: HashMap<usize, Bytes, FixedState>,
    /// The first revision that was left out, or `i64::MAX`.
    pub(crate) to: i64,
    /// The revisions that lack some previous values, because these exceed their limit, took too long or are damaged.
    pub(crate) incomplete: Vec<i64>,
}

pub(crate) type Loading = BoxFuture<'static, Result<Option<PreviousValues>, Fault>>;

fn address(event: &Event) -> usize {
    std::ptr::from_ref(event).addr()
}

impl PreviousValues {
    fn new(events: usize, incomplete: Vec<i64>) -> PreviousValues {
        PreviousValues {
            encoded: HashMap::with_capacity_and_hasher(events, FixedState::default()),
            to: i64::MAX,
            incomplete,
        }
    }

    /// Like [`PreviousValues::load`], for the synced watchers, which all wait for it. A load that times out is kept in
    /// `overdue_load`. No other one begins until it ends, because each would take another thread.
    pub(crate) async fn load_soon(
        node: Node,
        events: Vec<Arc<Event>>,
        max_bytes: usize,
        overdue_load: &mut Option<Loading>,
    ) -> Result<Option<PreviousValues>, Fault> {
        overdue_load.take_if(|loading| loading.now_or_never().is_some());
        let mut revisions = Vec::from_iter(events.iter().map(|event| event.revision()));
        revisions.dedup();

        if overdue_load.is_none() && !events.is_empty() {
            let mut loading =
                PreviousValues::load(node, events, max_bytes, SLICE_BYTES, SYNCED_LOAD_TIME)
                    .boxed();
            match tokio::time::timeout(SYNCED_LOAD_TIMEOUT, &mut loading).await {
                Ok(loaded) => return loaded,
                Err(_) => *overdue_load = Some(loading),
            }
        }
        Ok(Some(PreviousValues::new(0, revisions)))
    }

    /// Loads the previous values of whole revisions, until they take `max_bytes`. Never reads the disk on this thread.
    /// Returns `None` if a snapshot has replaced the store meanwhile.
    ///
    /// A revision cannot be split. If its values exceed `revision_bytes`, it is [incomplete](PreviousValues::incomplete).
    /// So are all further revisions once it has read from the disk for `max_time`.
    pub(crate) async fn load(
        node: Node,
        events: Vec<Arc<Event>>,
        max_bytes: usize,
        revision_bytes: usize,
        max_time: Duration,
    ) -> Result<Option<PreviousValues>, Fault> {
        let previous = PreviousValues::new(events.len(), Vec::new());
        if events.is_empty() {
            return Ok(Some(previous));
        }

        let (pin, compacted) = node.query_local(|machine| {
            let compacted = machine.store.compacted().max(0);
            (machine.store.pin(compacted), compacted)
        });
        let mut loader = Loader {
            node,
            events: events.into_iter(),
            pin,
            compacted,
            max_bytes,
            revision_bytes,
            time_left: max_time,
            revision: 0,
            earlier_bytes: 0,
            bytes: 0,
            previous,
        };

        if loader.events.len() <= INLINE_EVENTS && loader.run(false)? {
            return Ok(loader.finish());
        }
        blocking(move || loader.run(true).map(|_| loader.finish())).await
    }

    /// The size of the event with its previous value, if that is loaded.
    pub(crate) fn bytes(&self, event: &Event) -> Option<usize> {
        self.encoded.get(&address(event)).map(Bytes::len)
    }

    /// Encodes an event with the previous value of its key. That is omitted if the key is new, or if the value is
    /// compacted, damaged or was not loaded.
    pub(crate) fn encode(&self, event: &Event) -> Bytes {
        let encoded = self.encoded.get(&address(event)).cloned();
        encoded.unwrap_or_else(|| event.encoded())
    }
}

struct Loader {
    node: Node,
    events: std::vec::IntoIter<Arc<Event>>,
    pin: Pin,
    compacted: i64,
    max_bytes: usize,
    revision_bytes: usize,
    time_left: Duration,
    /// The current revision.
    revision: i64,
    /// The bytes that were loaded before the current revision, and in total.
    earlier_bytes: usize,
    bytes: usize,
    previous: PreviousValues,
}

impl Loader {
    /// Returns true if it is done, or false if it has to continue on a thread that `may_block`.
    fn run(&mut self, may_block: bool) -> Result<bool, Fault> {
        while let Some(event) = self.events.as_slice().first().cloned() {
            if event.revision() > self.revision {
                if self.bytes >= self.max_bytes {
                    self.previous.to = event.revision();
                    break;
                }
                self.revision = event.revision();
                self.earlier_bytes = self.bytes;
            }

            if let Some(found) = self.find(&event) {
                let is_stored = matches!(found, Lookup::Stored(_));
                if !may_block && (self.bytes > INLINE_BYTES || is_stored) {
                    return Ok(false);
                }

                let start = is_stored.then(|| self.node.clock().uptime());
                let loaded = found.load(&**self.node.tables());
                if let Some(start) = start {
                    let took = self.node.clock().uptime().saturating_sub(start);
                    self.time_left = self.time_left.saturating_sub(took);
                }

                match loaded {
                    _ if self.pin.is_void() => break,
                    Ok(kv) => {
                        let encoded = event.encoded_with(&kv);
                        self.bytes += encoded.len();
                        self.previous.encoded.insert(address(&event), encoded);
                    }
                    Err(fault) if fault.is_damage() => {
                        self.node.tables().note_damage(&fault);
                        self.omit();
                    }
                    Err(fault) => return Err(fault),
                }
            }
            self.events.next();
        }
        Ok(true)
    }

    /// Finds the previous value for an event of the current revision, if it has one that is to be sent.
    fn find(&mut self, event: &Event) -> Option<Lookup> {
        if event.is_creation() || self.revision - 1 < self.compacted {
            return None;
        }
        if self.time_left.is_zero() || self.bytes - self.earlier_bytes >= self.revision_bytes {
            self.omit();
            return None;
        }
        self.node
            .query_local(|machine| machine.store.find_previous(event))
    }

    fn omit(&mut self) {
        if self.previous.incomplete.last() != Some(&self.revision) {
            self.previous.incomplete.push(self.revision);
        }
    }

    fn finish(self) -> Option<PreviousValues> {
        (!self.pin.is_void()).then_some(self.previous)
    }
}
