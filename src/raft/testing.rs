//! A network and a disk for tests.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::ThreadId;
use std::time::Duration;

use bytes::Bytes;
use kv_base::tables::{Batch, Budget, Engine, Pair, Removed, Table, View};
use kv_base::{Fault, tables};
use kv_runtime::testing::wait::holds_within;
use kv_storage::disk::{DirLock, Disk, File, RealDisk};
use kv_storage::engine::memory::Memory;
use kv_storage::engine::upkeep::{Condition, Upkeep};
use kv_storage::engine::{Kind, OpenEngine};
use openraft::base::BoxFuture;

use crate::{Connect, Identity, Lane, Wire};

/// A `Connect` for a cluster of one: every connection fails.
pub struct Alone;

impl Connect for Alone {
    fn learn(&self, _: u64, _: &[String]) {}

    fn open(&self, _: Identity, _: u64, _: Lane) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        Box::pin(async { Err(io::ErrorKind::NotConnected.into()) })
    }
}

/// A disk whose engine blocks flushes or reads while their flag is set. Records the thread that opened the engine.
#[derive(Clone, Default)]
pub struct Held {
    pub flushes: Arc<AtomicBool>,
    /// True if the last flush had to wait until the test released it.
    pub is_stuck: Arc<AtomicBool>,
    pub reads: Arc<AtomicBool>,
    /// While this flag is set, writes to files block, such as those of the log.
    pub writes: Arc<AtomicBool>,
    /// Set when a read from the engine blocks because of the flag `reads`.
    pub has_reader: Arc<AtomicBool>,
    pub opener: Arc<OnceLock<ThreadId>>,
}

impl Disk for Held {
    fn create_dir(&self, path: &Path) -> tables::Result<()> {
        RealDisk.create_dir(path)
    }

    fn list(&self, dir: &Path) -> tables::Result<Vec<PathBuf>> {
        RealDisk.list(dir)
    }

    fn open(&self, path: &Path, create: bool) -> tables::Result<Arc<dyn File>> {
        Ok(Arc::new(HeldFile(
            RealDisk.open(path, create)?,
            self.clone(),
        )))
    }

    fn rename(&self, from: &Path, to: &Path) -> tables::Result<()> {
        RealDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> tables::Result<()> {
        RealDisk.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> tables::Result<()> {
        RealDisk.sync_dir(dir)
    }

    fn open_engine(&self, _: Kind, _: &Path, _: bool) -> tables::Result<OpenEngine> {
        self.opener.get_or_init(|| std::thread::current().id());
        let engine = Arc::new(HeldEngine(Memory::new(), self.clone()));
        Ok(OpenEngine {
            engine: engine.clone(),
            upkeep: Some(engine),
        })
    }

    fn lock(&self, dir: &Path) -> tables::Result<DirLock> {
        RealDisk.lock(dir)
    }
}

struct HeldFile(Arc<dyn File>, Held);

impl File for HeldFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> tables::Result<()> {
        wait_for_release(&self.1.writes);
        self.0.write_at(bytes, offset)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> tables::Result<usize> {
        self.0.read_at(buffer, offset)
    }

    fn sync(&self) -> tables::Result<()> {
        self.0.sync()
    }

    fn set_len(&self, len: u64) -> tables::Result<()> {
        self.0.set_len(len)
    }

    fn allocate(&self, len: u64) -> tables::Result<()> {
        self.0.allocate(len)
    }

    fn len(&self) -> tables::Result<u64> {
        self.0.len()
    }
}

struct HeldEngine(Memory, Held);

/// Waits until `held` is cleared. Returns false after 20 seconds: a member that blocks its only thread here would
/// otherwise deadlock the test.
fn wait_for_release(held: &AtomicBool) -> bool {
    holds_within(Duration::from_secs(20), || !held.load(Ordering::SeqCst))
}

impl HeldEngine {
    fn readable(&self) -> tables::Result<&Memory> {
        let waits = self.1.reads.load(Ordering::SeqCst);
        self.1.has_reader.fetch_or(waits, Ordering::SeqCst);
        if wait_for_release(&self.1.reads) {
            Ok(&self.0)
        } else {
            Err(Fault::Stopped("reads were not released in time".into()))
        }
    }
}

impl View for HeldEngine {
    fn get(&self, table: Table, key: &[u8]) -> tables::Result<Option<Bytes>> {
        self.readable()?.get(table, key)
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        budget: Budget,
    ) -> tables::Result<Vec<Pair>> {
        self.readable()?.scan_page(table, from, to, budget)
    }
}

impl Upkeep for HeldEngine {
    fn refresh(&self) -> tables::Result<()> {
        Ok(())
    }

    fn condition(&self) -> Condition {
        if self.1.reads.load(Ordering::SeqCst) {
            Condition::Busy
        } else {
            Condition::Ready
        }
    }
}

impl Engine for HeldEngine {
    fn path(&self) -> &Path {
        self.0.path()
    }

    fn commit(&self, batch: &Batch) -> tables::Result<Removed> {
        self.0.commit(batch)
    }

    fn flush(&self) -> tables::Result<()> {
        let Held {
            flushes, is_stuck, ..
        } = &self.1;
        is_stuck.store(flushes.load(Ordering::SeqCst), Ordering::SeqCst);
        wait_for_release(flushes);
        self.0.flush()
    }

    fn size(&self) -> tables::Result<u64> {
        self.0.size()
    }

    fn compact(&self) -> tables::Result<()> {
        self.0.compact()
    }
}
