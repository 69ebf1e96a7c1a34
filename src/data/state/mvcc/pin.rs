//! Pins keep a compaction from reclaiming the records that a running read still needs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kv_api::error::{ApiError, Error, Unlisted};
use kv_interfaces::Fault;
use kv_interfaces::tables::View;
use parking_lot::Mutex;

/// Protects the versions that are visible at a revision, until it is dropped or a snapshot replaces the store.
#[derive(Debug)]
pub struct Pin {
    revision: i64,
    pins: Arc<Pins>,
}

impl Pin {
    /// Returns true once a snapshot may have replaced the store. Check this after reading from the tables: if it is
    /// false, the data that was read belongs to the pinned store.
    pub fn is_void(&self) -> bool {
        self.pins.void.load(Ordering::Acquire)
    }

    /// Returns a `DataReplaced` error if a snapshot may have replaced the store since this pin was created. A read that
    /// cannot continue in the new store calls this, so that it never mixes data from both stores.
    pub fn check(&self) -> Result<(), Error> {
        if self.is_void() {
            Err(Unlisted::DataReplaced.into())
        } else {
            Ok(())
        }
    }

    /// Returns the error for a pinned record that could not be read: `Compacted` if a snapshot may have replaced the
    /// store, and otherwise the fault.
    pub(super) fn explain(pin: Option<&Pin>, view: &dyn View, fault: Fault) -> Error {
        if pin.is_some_and(|pin| !pin.is_void()) {
            view.note_damage(&fault);
        }

        if pin.is_some_and(Pin::is_void) {
            ApiError::Compacted.into()
        } else {
            fault.into()
        }
    }
}

impl Clone for Pin {
    fn clone(&self) -> Pin {
        *self.pins.held.lock().entry(self.revision).or_default() += 1;
        Pin {
            revision: self.revision,
            pins: self.pins.clone(),
        }
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut held = self.pins.held.lock();
        debug_assert!(
            held.contains_key(&self.revision),
            "a pin was released twice"
        );
        if let Some(count) = held.get_mut(&self.revision) {
            *count -= 1;
            if *count == 0 {
                held.remove(&self.revision);
            }
        }
    }
}

/// The revisions that running reads protect from compaction.
#[derive(Debug, Default)]
pub(super) struct Pins {
    /// The number of pins at each revision.
    held: Mutex<BTreeMap<i64, usize>>,
    void: AtomicBool,
}

impl Pins {
    /// Until the pin is dropped, compaction deletes no record that a read at `revision` needs.
    pub(super) fn pin(self: &Arc<Pins>, revision: i64) -> Pin {
        *self.held.lock().entry(revision).or_default() += 1;
        Pin {
            revision,
            pins: Arc::clone(self),
        }
    }

    /// The lowest pinned revision.
    pub(super) fn lowest(&self) -> Option<i64> {
        self.held.lock().keys().next().copied()
    }

    /// Invalidates all pins, because a snapshot replaces the store.
    pub(super) fn give_up(&self) {
        self.void.store(true, Ordering::Release);
    }
}
