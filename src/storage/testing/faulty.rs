//! A test engine that behaves like an unreliable disk: it loses unflushed data, fills up, and fails on request.
//!
//! Commits are buffered until a flush writes them to the wrapped engine as one batch. All random choices come from the
//! seed.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use kv_base::Fault;
use kv_base::tables::{Batch, Budget, Engine, Pair, Removed, Result, Table, View, Write};
use parking_lot::Mutex;

use crate::buffer::overlay;

pub struct Faulty<E> {
    engine: E,
    /// The unflushed commits and the scheduled faults.
    state: Mutex<State>,
}

struct State {
    random: fastrand::Rng,
    /// Commits that no flush has made durable, the newest change of each key.
    unflushed: BTreeMap<(Table, Bytes), Option<Bytes>>,
    /// How many more commits and flushes succeed before one fails.
    fail_in: Option<u64>,
    /// The size of the disk in bytes.
    capacity: Option<u64>,
    /// True once a commit or flush has failed. All later ones then fail too.
    failed: bool,
    /// True if a simulated crash will interrupt the next flush.
    crash_in_flush: bool,
}

impl<E: Engine> Faulty<E> {
    pub fn new(engine: E, seed: u64) -> Faulty<E> {
        Faulty {
            engine,
            state: Mutex::new(State {
                random: fastrand::Rng::with_seed(seed),
                unflushed: BTreeMap::new(),
                fail_in: None,
                capacity: None,
                failed: false,
                crash_in_flush: false,
            }),
        }
    }

    /// Simulates a power cut and a reopen: all commits since the last flush are lost.
    pub fn crash(&self) {
        let mut state = self.state.lock();
        state.unflushed.clear();
        state.failed = false;
        state.fail_in = None;
    }

    /// Makes one of the next `within` commits and flushes fail, and all later ones too.
    pub fn fail_within(&self, within: u64) {
        let mut state = self.state.lock();
        state.fail_in = Some(state.random.u64(..within));
    }

    /// Makes all commits and flushes fail after the next `count`.
    pub fn fail_after(&self, count: u64) {
        self.state.lock().fail_in = Some(count);
    }

    /// Limits the disk to `bytes`; a flush that needs more fails.
    pub fn fill_up_at(&self, bytes: u64) {
        self.state.lock().capacity = Some(bytes);
    }

    /// Interrupts the next flush with a power cut. The seed decides whether the flush takes effect.
    pub fn crash_in_next_flush(&self) {
        self.state.lock().crash_in_flush = true;
    }

    fn fault(&self, kind: ErrorKind) -> Fault {
        Fault::io("write", self.engine.path(), kind.into())
    }

    /// Counts one commit or flush, and fails it if a failure is due.
    fn step(&self, state: &mut State) -> Result<()> {
        if let Some(left) = &mut state.fail_in {
            state.failed |= *left == 0;
            *left = left.saturating_sub(1);
        }
        if state.failed {
            Err(self.fault(ErrorKind::Other))
        } else {
            Ok(())
        }
    }

    fn write_through(&self, state: &mut State) -> Result<()> {
        let mut batch = Batch::default();
        for ((table, key), value) in std::mem::take(&mut state.unflushed) {
            match value {
                Some(value) => batch.put(table, key, value),
                None => batch.delete(table, key),
            }
        }
        self.engine.commit(&batch)?;
        self.engine.flush()
    }

    fn would_fit(&self, state: &State) -> Result<bool> {
        let Some(capacity) = state.capacity else {
            return Ok(true);
        };
        let new = state.unflushed.iter();
        let new = new.map(|((_, key), value)| key.len() + value.as_ref().map_or(0, Bytes::len));
        Ok(self.engine.size()? + new.sum::<usize>() as u64 <= capacity)
    }
}

impl<E: Engine> View for Faulty<E> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        let state = self.state.lock();
        match state.unflushed.get(&(table, Bytes::copy_from_slice(key))) {
            Some(value) => Ok(value.clone()),
            None => self.engine.get(table, key),
        }
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        mut budget: Budget,
    ) -> Result<Vec<Pair>> {
        let state = self.state.lock();
        let lower = Bound::Included((table, Bytes::copy_from_slice(from)));
        let ours: Vec<_> = state
            .unflushed
            .range((lower, Bound::Unbounded))
            .take_while(|((other, key), _)| *other == table && to.is_none_or(|to| &key[..] < to))
            .map(|((_, key), value)| (key.clone(), value.clone()))
            .collect();
        let wanted = budget.pairs.saturating_add(ours.len());
        let theirs = self.engine.scan(table, from, to, wanted)?;
        Ok(overlay(ours, theirs, &mut budget))
    }
}

impl<E: Engine> Engine for Faulty<E> {
    fn path(&self) -> &Path {
        self.engine.path()
    }

    fn commit(&self, batch: &Batch) -> Result<Removed> {
        let mut removed = Removed::default();
        for write in &batch.writes {
            if let Write::Delete { table, key } = write
                && let Some(old) = self.get(*table, key)?
            {
                removed.add(key, old.len());
            }
        }
        let mut state = self.state.lock();
        self.step(&mut state)?;
        for write in batch.writes.clone() {
            let place = (write.table(), write.key().clone());
            let value = match write {
                Write::Put { value, .. } => Some(value),
                Write::Delete { .. } => None,
            };
            state.unflushed.insert(place, value);
        }
        Ok(removed)
    }

    fn flush(&self) -> Result<()> {
        let mut state = self.state.lock();
        self.step(&mut state)?;
        if std::mem::take(&mut state.crash_in_flush) {
            if state.random.bool() {
                self.write_through(&mut state)?;
            }
            state.failed = true;
            return Err(self.fault(ErrorKind::Other));
        }
        if !self.would_fit(&state)? {
            state.failed = true;
            return Err(self.fault(ErrorKind::StorageFull));
        }
        self.write_through(&mut state)
    }

    fn size(&self) -> Result<u64> {
        self.engine.size()
    }

    fn compact(&self) -> Result<()> {
        self.engine.compact()
    }
}
