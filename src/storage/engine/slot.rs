//! Holds the current storage engine. Installing a snapshot replaces it.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use kv_base::Fault;
use kv_base::tables::{Batch, Budget, Engine, Pair, Removed, Result, Table, View};
use parking_lot::RwLock;

use super::OpenEngine;
use super::upkeep::{Condition, Upkeep};

pub(crate) struct EngineSlot {
    path: PathBuf,
    /// Each call holds the read lock, and a replacement the write lock. `None` once the engine is closed, or after a
    /// failed replacement.
    current: RwLock<Option<OpenEngine>>,
}

impl EngineSlot {
    pub(crate) fn new(engine: OpenEngine) -> EngineSlot {
        EngineSlot {
            path: engine.path().to_path_buf(),
            current: RwLock::new(Some(engine)),
        }
    }

    /// Closes the engine, then installs the one that `open` returns. Readers block meanwhile. Returns the second value
    /// from `open`.
    pub(crate) fn replace<T>(&self, open: impl FnOnce() -> Result<(OpenEngine, T)>) -> Result<T> {
        let mut current = self.current.write();
        drop(current.take());
        let (engine, rest) = open()?;
        *current = Some(engine);
        Ok(rest)
    }

    /// Closes the engine, even if other references to this slot remain.
    pub(crate) fn close(&self) {
        drop(self.current.write().take());
    }

    fn with_upkeep<T>(&self, run: impl FnOnce(&dyn Upkeep) -> T) -> Option<T> {
        Some(run(&**self.current.read().as_ref()?.upkeep.as_ref()?))
    }

    fn with<T>(&self, call: impl FnOnce(&OpenEngine) -> Result<T>) -> Result<T> {
        match &*self.current.read() {
            Some(engine) => call(engine),
            None => Err(Fault::Stopped(format!(
                "the storage engine in {} is closed",
                self.path.display()
            ))),
        }
    }
}

impl View for EngineSlot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.with(|engine| engine.get(table, key))
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        budget: Budget,
    ) -> Result<Vec<Pair>> {
        self.with(|engine| engine.scan_page(table, from, to, budget))
    }
}

impl Engine for EngineSlot {
    fn path(&self) -> &Path {
        &self.path
    }

    fn commit(&self, batch: &Batch) -> Result<Removed> {
        self.with(|engine| engine.commit(batch))
    }

    fn flush(&self) -> Result<()> {
        self.with(|engine| engine.flush())
    }

    fn size(&self) -> Result<u64> {
        self.with(|engine| engine.size())
    }

    fn compact(&self) -> Result<()> {
        self.with(|engine| engine.compact())
    }
}

impl Upkeep for EngineSlot {
    fn refresh(&self) -> Result<()> {
        self.with(|engine| {
            engine
                .upkeep
                .as_ref()
                .map_or(Ok(()), |upkeep| upkeep.refresh())
        })
    }

    fn is_refresh_due(&self) -> bool {
        self.with_upkeep(|upkeep| upkeep.is_refresh_due()) == Some(true)
    }

    fn note_growth(&self, bytes: usize) {
        self.with_upkeep(|upkeep| upkeep.note_growth(bytes));
    }

    fn note_low_disk(&self) {
        self.with_upkeep(|upkeep| upkeep.note_low_disk());
    }

    fn read_only(&self) -> Option<Fault> {
        let current = self.current.try_read()?;
        current.as_ref()?.upkeep.as_ref()?.read_only()
    }

    fn index_bytes(&self) -> usize {
        let current = self.current.try_read();
        let upkeep = current
            .as_ref()
            .and_then(|current| current.as_ref()?.upkeep.as_ref());
        upkeep.map_or(0, |upkeep| upkeep.index_bytes())
    }

    fn condition(&self) -> Condition {
        // The write lock is held while the engine is being replaced.
        let Some(current) = self.current.try_read() else {
            return Condition::Busy;
        };
        let upkeep = current.as_ref().and_then(|engine| engine.upkeep.as_ref());
        upkeep.map_or(Condition::Ready, |upkeep| upkeep.condition())
    }
}
