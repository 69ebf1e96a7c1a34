//! Loads the previous values of keys, for watchers with `prev_kv`.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::fast::FixedState;

use crate::error::Fault;
use crate::mvcc::Event;
use crate::mvcc::Lookup;
use crate::proto::mvccpb::KeyValue;
use crate::raft::Node;
use crate::runtime::blocking::blocking_if;

/// Events that are encoded together with the previous values of their keys. The map's key is the event's memory
/// address.
pub type Loaded = HashMap<usize, Bytes, FixedState>;

fn address(event: &Event) -> usize {
    std::ptr::from_ref(event).addr()
}

/// Loads the previous values of whole revisions, until they take `max_bytes`. Uses a blocking thread if there are many,
/// or if the storage engine would block.
///
/// A revision cannot be split. Once its previous values take `revision_bytes`, its other events are sent without them.
///
/// Also returns the first revision that was left out, or `i64::MAX`. Returns `None` if a snapshot has replaced the store
/// meanwhile.
pub async fn load_previous(
    node: &Node,
    events: Vec<Arc<Event>>,
    max_bytes: usize,
    revision_bytes: usize,
) -> Result<Option<(Loaded, i64)>, Fault> {
    if events.is_empty() {
        return Ok(Some((Loaded::default(), i64::MAX)));
    }
    let is_slow = node.tables().is_slow_read(events.len());
    let (pin, compacted) = node.query_local(|machine| {
        let compacted = machine.store.compacted().max(0);
        (machine.store.pin(compacted), compacted)
    });
    let node = node.clone();
    let load = move || {
        let mut loaded = Loaded::with_capacity_and_hasher(events.len(), FixedState::default());
        let (mut bytes, mut revision, mut to) = (0, 0, i64::MAX);
        let mut earlier_bytes = 0;
        for event in &events {
            if bytes >= max_bytes && event.revision() > revision {
                to = event.revision();
                break;
            }
            if event.revision() > revision {
                (revision, earlier_bytes) = (event.revision(), bytes);
            }
            if bytes - earlier_bytes >= revision_bytes {
                loaded.insert(address(event), event.encoded());
                continue;
            }
            if event.is_creation() || revision - 1 < compacted {
                continue;
            }
            let Some(found) = node.query_local(|it| it.store.find_previous(event)) else {
                continue;
            };
            let read = found.load(&**node.tables());
            match read {
                _ if pin.is_void() => return Ok(None),
                Ok(kv) => {
                    let encoded = event.encoded_with(&kv);
                    bytes += encoded.len();
                    loaded.insert(address(event), encoded);
                }
                Err(fault) if fault.is_damage() => {}
                Err(fault) => return Err(fault),
            }
        }
        Ok((!pin.is_void()).then_some((loaded, to)))
    };
    blocking_if(is_slow, load).await
}

/// Encodes events with the previous values of their keys. The previous value is omitted if the key is new, or if the
/// value is compacted or damaged.
pub struct Previous<'a> {
    node: &'a Node,
    loaded: Loaded,
    failed: Option<Fault>,
}

impl<'a> Previous<'a> {
    pub fn new(node: &'a Node, loaded: Loaded) -> Previous<'a> {
        Previous {
            node,
            loaded,
            failed: None,
        }
    }

    pub fn encode(&mut self, event: &Event) -> Bytes {
        if let Some(encoded) = self.loaded.get(&address(event)) {
            return encoded.clone();
        }
        let previous = self.fetch(event);
        previous.map_or_else(|| event.encoded(), |kv| event.encoded_with(&kv))
    }

    pub fn fetch(&mut self, event: &Event) -> Option<KeyValue> {
        if event.is_creation() {
            return None;
        }
        loop {
            let (found, pin) = self.node.query_local(|machine| {
                let store = &machine.store;
                let before = event.revision() - 1;
                if before < store.compacted() {
                    return None;
                }
                let found = store.find_previous(event)?;
                let is_cached = matches!(found, Lookup::Cached(_));
                Some((found, (!is_cached).then(|| store.pin(before))))
            })?;
            if let Lookup::Cached(kv) = found {
                return Some(kv);
            }
            match found.load(&**self.node.tables()) {
                // Discard the result if a snapshot has replaced the store during the read.
                _ if pin.as_ref().is_some_and(|pin| pin.is_void()) => {}
                Ok(kv) => return Some(kv),
                Err(fault) if fault.is_damage() => return None,
                Err(fault) => {
                    self.failed = Some(fault);
                    return None;
                }
            }
        }
    }

    pub fn done(self) -> Result<(), Fault> {
        self.failed.map_or(Ok(()), Err)
    }
}
