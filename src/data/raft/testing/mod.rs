//! A network and a disk for tests.

pub mod cluster;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::ThreadId;
use std::time::Duration;

use kv_interfaces::{Fault, tables};
use kv_runtime::testing::wait::{holds_within, inject_delay_async};
use kv_storage::Catalog;
use kv_storage::disk::{DirLock, Disk, File, RealDisk};
use openraft::base::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::peers::link::{Answer, Ask};
use crate::{Connect, Identity, Lane, Wire};

/// A `Connect` for a cluster of one: every connection fails.
pub struct Alone;

impl Connect for Alone {
    fn learn(&self, _: u64, _: &[String]) {}

    fn open(&self, _: Identity, _: u64, _: Lane) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        Box::pin(async { Err(io::ErrorKind::NotConnected.into()) })
    }
}

/// Copies a stream with a `delay`, and without a limit on its bandwidth.
pub async fn relay(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    delay: Duration,
) {
    let (sender, mut in_flight) = mpsc::unbounded_channel();
    let read = async move {
        let mut bytes = vec![0; 1 << 16];
        while let Ok(count @ 1..) = from.read(&mut bytes).await
            && sender
                .send((Instant::now() + delay, bytes[..count].to_vec()))
                .is_ok()
        {}
    };
    let write = async move {
        while let Some((due, bytes)) = in_flight.recv().await {
            if due > Instant::now() {
                inject_delay_async(due - Instant::now()).await;
            }
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::join!(read, write).1.ok();
}

/// The real disk, whose operations block while their flag is set. Records the thread that opened the catalog.
#[derive(Clone, Default)]
pub struct Held {
    /// While this flag is set, flushes of the tables block.
    pub flushes: Arc<AtomicBool>,
    /// True if the last flush had to wait until the test released it.
    pub is_stuck: Arc<AtomicBool>,
    /// While this flag is set, reads of the tables block.
    pub reads: Arc<AtomicBool>,
    /// While this flag is set, writes to files block, such as those of the log.
    pub writes: Arc<AtomicBool>,
    /// Set when a read blocks because of the flag `reads`.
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
        Ok(Arc::new(HeldFile {
            file: RealDisk.open(path, create)?,
            held: self.clone(),
            is_table: path.parent().is_some_and(|dir| dir.ends_with("db")),
        }))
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

    fn open_catalog(&self, dir: &Path) -> tables::Result<Box<dyn Catalog>> {
        self.opener.get_or_init(|| std::thread::current().id());
        let catalog = RealDisk.open_catalog(dir)?;
        if dir.ends_with("db/catalog") {
            Ok(Box::new(HeldCatalog(catalog, self.clone())))
        } else {
            // The tables are being created.
            Ok(catalog)
        }
    }

    fn lock(&self, dir: &Path) -> tables::Result<DirLock> {
        RealDisk.lock(dir)
    }
}

struct HeldFile {
    file: Arc<dyn File>,
    held: Held,
    is_table: bool,
}

impl File for HeldFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> tables::Result<()> {
        wait_for_release(&self.held.writes);
        self.file.write_at(bytes, offset)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> tables::Result<usize> {
        if self.is_table && self.held.reads.load(Ordering::SeqCst) {
            self.held.has_reader.store(true, Ordering::SeqCst);
            if !wait_for_release(&self.held.reads) {
                return Err(Fault::Stopped("reads were not released in time".into()));
            }
        }
        self.file.read_at(buffer, offset)
    }

    fn sync(&self) -> tables::Result<()> {
        self.file.sync()
    }

    fn set_len(&self, len: u64) -> tables::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> tables::Result<()> {
        self.file.allocate(len)
    }

    fn len(&self) -> tables::Result<u64> {
        self.file.len()
    }
}

/// Waits until `held` is cleared. Returns false after 20 seconds: a member that blocks its only thread here would
/// otherwise deadlock the test.
fn wait_for_release(held: &AtomicBool) -> bool {
    holds_within(Duration::from_secs(20), || !held.load(Ordering::SeqCst))
}

struct HeldCatalog(Box<dyn Catalog>, Held);

impl Catalog for HeldCatalog {
    fn read(&self) -> tables::Result<Option<Vec<u8>>> {
        self.0.read()
    }

    fn write(&mut self, record: &[u8]) -> tables::Result<()> {
        let Held {
            flushes, is_stuck, ..
        } = &self.1;
        is_stuck.store(flushes.load(Ordering::SeqCst), Ordering::SeqCst);
        wait_for_release(flushes);
        self.0.write(record)
    }
}

impl crate::Node {
    /// Counts the proposals in the log after the entry `index`.
    pub fn proposals_after(&self, index: u64) -> usize {
        let entries = self
            .log()
            .entries(index + 1..u64::MAX, usize::MAX)
            .expect("a readable log");
        let batches = entries.iter().flat_map(|entry| &entry.payload.batch);
        batches.map(|batch| batch.proposals().len()).sum()
    }

    /// Returns true if `ids` contain a majority of the voters in the newest membership known here.
    pub fn is_quorum(&self, ids: &BTreeSet<u64>) -> bool {
        let voters: BTreeSet<u64> = self.raft().voter_ids().collect();
        voters.intersection(ids).count() * 2 > voters.len()
    }

    /// The cluster, as this member describes it to a joiner.
    pub fn cluster_info(&self) -> crate::admission::ClusterInfo {
        crate::admission::ClusterInfo {
            has_leader: self.has_leader(),
            ..crate::admission::ClusterInfo::of(self.identity().cluster_id, &self.cluster())
        }
    }

    /// Lets a test change the state machine under the store's lock.
    pub fn change_local(&self, change: impl FnOnce(&mut kv_state::machine::Machine)) {
        change(&mut self.machine_mut());
    }

    /// Sends the request of a client to member `to`, before the future is polled.
    pub fn ask(&self, to: u64, ask: Ask) -> impl Future<Output = Result<Answer, String>> {
        let answer = self.links().to(to, Lane::Clients).ask(ask);
        async { answer.await.map_err(|error| error.to_string()) }
    }
}
