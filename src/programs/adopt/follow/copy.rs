//! Reads a snapshot of the source. Only a snapshot has the password hashes, and the history in the order of revisions.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use indicatif::ProgressBar;
use kv_api::kvpb::{FollowRecord, FollowUsers};
use kv_api::mvccpb::KeyValue;
use kv_cmdline::Failure;
use kv_context::side::{Result, Side, Stop};
use kv_interfaces::tables::{Batch, Memory, Table, Write};
use kv_runtime::blocking::blocking;
use kv_runtime::task;
use kv_snapshot_files::database::Database;
use kv_state::auth::Auth;
use kv_state::mvcc::Store;
use kv_state::mvcc::record::Record;
use tokio::sync::mpsc;

/// How many batches the reading thread may be ahead. Two keep it busy while a batch is sent; more only use memory.
const QUEUED_BATCHES: usize = 2;

/// A snapshot that is being read. The file is deleted when this is dropped.
pub(crate) struct Snapshot {
    path: PathBuf,
    /// Batches of records from the thread that reads the snapshot. `None` marks the end.
    batches: mpsc::Receiver<std::result::Result<Option<Batch>, Failure>>,
    /// Key records that arrived in the same batch as the end of the other tables, and were not returned yet.
    held: Vec<FollowRecord>,
    is_complete: bool,
}

/// The data that precedes the key records in a snapshot: the users and the compaction revision.
pub(crate) struct Head {
    pub(crate) users: FollowUsers,
    /// The revision of the last compaction, or 0.
    pub(crate) compacted: i64,
}

impl Snapshot {
    /// Saves a snapshot in the directory for temporary files, and starts to read it.
    pub(crate) async fn download(source: &Side) -> Result<(Snapshot, Head)> {
        // The file name depends only on the source cluster, so that the next run removes the file that a killed run has
        // left.
        let path = std::env::temp_dir().join(format!("kv-adopt-follow-{:x}.db", source.id));
        let (sender, batches) = mpsc::channel(QUEUED_BATCHES);
        let mut snapshot = Snapshot {
            path: path.clone(),
            batches,
            held: Vec::new(),
            is_complete: false,
        };
        source.save_snapshot(&path).await?;

        let reader = blocking(move || {
            let read = || {
                let database = Database::open(&path, Duration::ZERO)?;
                database.check_digest()?;
                let read = database.read::<Failure>(&ProgressBar::hidden(), &mut |batch| {
                    let sent = sender.blocking_send(Ok(Some(batch)));
                    // If the `Snapshot` was dropped, the remaining records are not needed.
                    sent.map_err(|_| "the snapshot was closed".into())
                });
                read.map(|_| None)
            };
            sender.blocking_send(read()).ok();
        });
        // The reader thread ends at the end of the file, or when `snapshot` is dropped.
        task::detach("snapshot reader", reader);

        let head = snapshot.head().await?;
        Ok((snapshot, head))
    }

    async fn head(&mut self) -> Result<Head> {
        let tables = Memory::default();
        let mut has_v2 = false;
        while self.held.is_empty()
            && let Some(mut batch) = self.batch().await?
        {
            self.held = records(&batch)?;
            has_v2 |= batch.writes.iter().any(|write| write.table() == Table::V2);
            let is_needed =
                |write: &Write| matches!(write.table(), Table::Meta | Table::Users | Table::Roles);
            batch.writes.retain(is_needed);
            tables.commit(&batch);
        }

        if has_v2 {
            kv_cmdline::remark("Warning: the source has data of the v2 API, which is not copied.");
        }
        Ok(Head {
            users: Auth::restore(&tables, Duration::ZERO)
                .map_err(unreadable)?
                .export(),
            compacted: Store::restore(&tables, 0)
                .map_err(unreadable)?
                .compacted()
                .max(0),
        })
    }

    /// Returns the next records, in the order of their revisions. A revision may continue in the next call.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<FollowRecord>>> {
        if !self.held.is_empty() {
            return Ok(Some(std::mem::take(&mut self.held)));
        }
        self.batch().await?.as_ref().map(records).transpose()
    }

    async fn batch(&mut self) -> Result<Option<Batch>> {
        if self.is_complete {
            return Ok(None);
        }
        let batch = self.batches.recv().await;
        let batch = batch.unwrap_or_else(|| Err("the reading thread has stopped".into()));
        self.is_complete = matches!(batch, Ok(None));
        batch.map_err(unreadable)
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        fs::remove_file(&self.path).ok();
    }
}

fn records(batch: &Batch) -> Result<Vec<FollowRecord>> {
    let mut records = Vec::new();
    for write in &batch.writes {
        if let Write::Put {
            table: Table::Revisions,
            key,
            value,
        } = write
        {
            let Record { at, kv, .. } = Record::parse(key, value.clone()).map_err(unreadable)?;
            let kv = Some(KeyValue {
                mod_revision: at.main,
                ..kv
            });
            records.push(FollowRecord { sub: at.sub, kv });
        }
    }
    Ok(records)
}

fn unreadable(reason: impl Into<Failure>) -> Stop {
    Stop::fatal(Failure::error(reason).context("cannot read the snapshot of the source"))
}
