//! [`Admin`], the handle for members, status, hashes and defragmentation. Its snapshots are in `export.rs`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::{Member, StatusResponse};
use kv_api::release::VERSION;
use kv_interfaces::tables::Table;
use kv_interfaces::{Fault, disk_space, tables};
use kv_metrics as metrics;
use kv_overload::{Account, Workers};
use kv_raft::Node;
use kv_state::machine::Machine;
use kv_state::machine::snapshot::Walk;
use kv_state::mvcc::{HashKv, HashScan, Store};
use kv_storage::tables::Tables;
use kv_text as text;
use tokio::sync::watch;
use tracing::info;

/// How long a scrape waits for the store. After that, the gauges of the store keep their last values.
const LOCK_TIMEOUT: Duration = Duration::from_millis(20);

pub(crate) struct Admin {
    pub(super) node: Node,
    /// Peak database size in bytes since the last defragmentation. In etcd, compaction alone does not shrink the
    /// database, and operators expect the same here.
    allocated: AtomicU64,
    /// Identifies the data set whose peak size is in `allocated`. Installing a snapshot changes this ID: see
    /// [`Tables::id`](kv_storage::tables::Tables::id).
    allocated_by: AtomicU64,
    /// Revision of the last compaction whose records are all deleted.
    reclaimed: watch::Receiver<i64>,
    /// The workers that read the whole store in steps, or measure it: for hashes, snapshots and sizes.
    pub(super) scans: Workers,
    /// The workers of [`Admin::wait_for_engine`]. A defragmentation can occupy one for minutes.
    engine_waits: Workers,
}

impl Admin {
    pub(crate) fn new(node: Node, reclaimed: watch::Receiver<i64>) -> Arc<Admin> {
        Arc::new(Admin {
            node,
            allocated: AtomicU64::new(0),
            allocated_by: AtomicU64::new(0),
            reclaimed,
            scans: Workers::new(2),
            engine_waits: Workers::new(4),
        })
    }

    pub(crate) fn members(&self) -> Vec<Member> {
        self.node.query_local(Machine::member_list)
    }

    /// Describes the damage that a read has found in this member's files.
    pub(crate) fn damage(&self) -> Option<String> {
        self.node.tables().damage().map(ToString::to_string)
    }

    /// Returns the response to a Status request.
    pub(crate) fn report(&self) -> StatusResponse {
        let node = &self.node;
        let status = self.node.status();
        let (db_size, live) = self.sizes();
        let mut response = node.query_local(|machine| machine.status(status.id, status.leader));
        response.errors.extend(self.damage());
        if node.is_disk_low() {
            response.errors.push(disk_space::WARNING.into());
        }
        if node.rejects_writes_for_space() {
            response.errors.push(disk_space::WRITES_FAIL.into());
        }

        StatusResponse {
            version: VERSION.to_string(),
            db_size: db_size as i64,
            db_size_in_use: live as i64,
            raft_index: status.committed.max(response.raft_applied_index),
            raft_term: status.term,
            ..response
        }
    }

    /// Updates the gauges of the store.
    pub(crate) fn measure(&self) {
        if let Some(machine) = self.node.try_machine(LOCK_TIMEOUT) {
            let store = &machine.store;
            metrics::KEYS.set(store.live_keys() as i64);
            metrics::CURRENT_REVISION.set(store.revision());
            metrics::COMPACT_REVISION.set(store.compacted());

            let (size, live) = self.sizes();
            metrics::DB_SIZE.set(size as i64);
            metrics::DB_SIZE_IN_USE.set(live as i64);

            let values = metrics::BUDGETS.with_label_values(&["values"]);
            values.set(store.cache_bytes() as f64);
            metrics::STORE_WATCHERS.set(machine.v2.watchers() as i64);
        }
    }

    /// Runs `work`, which waits for the tables, on a blocking thread.
    async fn wait_for_engine(
        &self,
        client: &Arc<Account>,
        work: fn(&Tables) -> tables::Result<()>,
    ) -> Result<(), Error> {
        let tables = self.node.tables().clone();
        Ok(self.engine_waits.run(client, move || work(&tables)).await?)
    }

    /// Waits until the records that the compaction at `revision` removes are deleted from the tables.
    pub(crate) async fn wait_for_compaction(
        &self,
        client: &Arc<Account>,
        revision: i64,
    ) -> Result<(), Error> {
        let mut reclaimed = self.reclaimed.clone();
        let done = reclaimed.wait_for(|finished| *finished >= revision);
        done.await.map_err(|_| ApiError::Stopped)?;
        self.wait_for_engine(client, Tables::flush).await
    }

    /// Frees the space of deleted records. `dir` is the data directory, for the log.
    pub(crate) async fn defragment(&self, client: &Arc<Account>, dir: &str) -> Result<(), Error> {
        // A defragmentation cannot free the records that a running compaction has not deleted yet.
        let compacted = self.node.query_local(|machine| machine.store.compacted());
        if *self.reclaimed.borrow() < compacted {
            self.wait_for_compaction(client, compacted).await?;
        }

        let (before, in_use) = self.sizes();
        info!(
            path = dir,
            "current-db-size-bytes" = before,
            "current-db-size-in-use-bytes" = in_use,
            "defragmenting"
        );

        let start = Instant::now();
        self.wait_for_engine(client, Tables::defragment).await?;
        self.allocated.store(0, Ordering::Relaxed);

        let (after, in_use) = self.sizes();
        info!(
            path = dir,
            "current-db-size-bytes-diff" = after as i64 - before as i64,
            "current-db-size-bytes" = after,
            "current-db-size-in-use-bytes" = in_use,
            took = %text::format_duration(start.elapsed()),
            "finished defragmenting directory"
        );
        Ok(())
    }

    /// Hashes the records of a snapshot, except the metadata, which changes with every applied entry.
    pub(crate) async fn hash(&self, client: &Arc<Account>) -> Result<u32, Error> {
        let node = &self.node;
        let _timer = metrics::HASH_DURATION.start_timer();
        let (mut walk, pin) =
            node.query_local(|machine| (Walk::new(machine), machine.store.pin(0)));

        let mut hash = 0;
        while !walk.done {
            let tables = node.tables().clone();
            let pin = pin.clone();
            let step = move || {
                let (table, pairs) = walk.step(&*tables, &pin)?;
                for (key, value) in pairs.iter().filter(|_| table != Table::Meta) {
                    let parts: [&[u8]; 3] = [&[table as u8], key, value];
                    hash = parts.into_iter().fold(hash, crc32c::crc32c_append);
                }
                Ok::<_, Error>((walk, hash))
            };
            (walk, hash) = self.scans.run(client, step).await?;
        }
        Ok(hash)
    }

    /// Computes the result of HashKV at `revision`.
    pub(crate) async fn hash_kv(
        &self,
        revision: i64,
        client: &Arc<Account>,
    ) -> Result<(HashKv, i64), Error> {
        self.hash_from(client, |store| {
            HashScan::start(store, revision).map_err(Error::from)
        })
        .await
    }

    /// Computes the hash at the newest revision, for comparison between members. It may differ from HashKV at revision
    /// 0.
    pub(super) async fn hash_newest(&self) -> Result<(HashKv, i64), Fault> {
        self.hash_from(&Arc::default(), |store| Ok(HashScan::newest(store)))
            .await
    }

    /// Computes a hash page by page. Also returns the store's revision at the start of the scan.
    async fn hash_from<E: From<Fault>>(
        &self,
        client: &Arc<Account>,
        start: impl Fn(&Store) -> Result<HashScan, E>,
    ) -> Result<(HashKv, i64), E> {
        let timer = metrics::HASH_REV_DURATION.start_timer();
        let begin = || {
            self.node.query_local(|machine| {
                let scan = start(&machine.store)?;
                Ok::<_, E>((scan, machine.store.revision()))
            })
        };

        let (mut scan, mut current) = begin()?;
        let hash = loop {
            let node = self.node.clone();
            let page = self.scans.run(client, move || hash_page(&node, scan));
            let (next, fed) = page.await?;
            scan = next;
            match fed {
                Ok(Some(hash)) => break hash,
                Ok(None) => {}
                // A snapshot replaced the data: restart the scan.
                Err(_) => (scan, current) = begin()?,
            }
        };

        self.node.machine_mut().store.hash_answered(hash);
        timer.observe_duration();
        Ok((hash, current))
    }

    /// Returns the database size and the size in use, in bytes.
    fn sizes(&self) -> (u64, u64) {
        let tables = self.node.tables();
        let live = tables.live();
        (self.allocated(tables.size().max(live)), live)
    }

    /// Records the current database `size` and returns the size to report: the peak since the last defragmentation.
    fn allocated(&self, size: u64) -> u64 {
        let tables = self.node.tables().id();
        if self.allocated_by.swap(tables, Ordering::Relaxed) != tables {
            // A snapshot has replaced the data, so the peak database size from before no longer applies.
            self.allocated.store(size, Ordering::Relaxed);
        }
        self.allocated.fetch_max(size, Ordering::Relaxed).max(size)
    }
}

/// Reads and hashes one page of history. Blocks.
pub(super) fn hash_page(
    node: &Node,
    mut scan: HashScan,
) -> Result<(HashScan, Result<Option<HashKv>, ApiError>), Fault> {
    scan.read(&**node.tables())?;
    let hash = node.query_local(|machine| scan.feed(&machine.store));
    Ok((scan, hash))
}
