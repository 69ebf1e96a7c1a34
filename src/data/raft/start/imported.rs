//! Creates the files of a member that continues the Raft log of an etcd member.
//!
//! The member looks as if it had applied its log up to some entry, purged it, and then stopped. The later entries keep
//! their terms and indexes, so an election decides about uncommitted entries exactly as it would have in etcd.

use std::path::Path;
use std::sync::Arc;

use kv_api::kvpb::LogEntry;
use kv_interfaces::Fault;
use kv_interfaces::tables::Batch;
use kv_storage::disk::RealDisk;
use kv_storage::tables::Tables;
use kv_storage::wal;
use kv_storage::wal::{Position, Wal};
use openraft::vote::{RaftLeaderId, RaftVote};
use prost::Message;

use super::data_dir::{DataDir, member_dirs};
use super::pair;
use crate::identity::Identity;
use crate::log::entry;
use crate::log::entry::Vote;

/// kv's terms start this far after etcd's last one. If etcd is started again by mistake, its new entries then differ
/// from kv's by their terms, and Raft does not confuse them. etcd needs more than ten days of elections to get there.
const TERM_GAP: u64 = 1_000_000;

/// A member whose files are being written. The caller deletes them unless [`Imported::finish`] succeeds.
pub struct Imported {
    member_id: u64,
    applied: Position,
    log: Wal,
    tables: Tables,
    dir: DataDir,
}

impl Imported {
    /// Returns true if the log of an imported member certainly has no entry of a leader of kv. Changes no file.
    pub fn has_only_etcds_entries(data_dir: &Path, wal_dir: Option<&Path>) -> bool {
        let (_, dir, _) = member_dirs(data_dir, wal_dir);
        let Ok(Some((_, found))) = wal::Reader::open(&dir, &wal::Options::default()) else {
            return false;
        };
        let last = found.last.max(found.purged);
        last.is_some_and(|last| last.term < TERM_GAP)
    }

    /// Creates empty tables for the state after the entry `applied`, and a log that continues after that entry.
    pub fn create(
        data_dir: &Path,
        wal_dir: Option<&Path>,
        identity: Identity,
        applied: Position,
    ) -> Result<Imported, Fault> {
        let dir = DataDir::open(&RealDisk, data_dir, wal_dir)?;
        let log = create_log(&dir.wal, identity, applied)?;
        let tables = Tables::open_offline(&dir.snap)?;
        Ok(Imported {
            member_id: identity.member_id,
            applied,
            log,
            tables,
            dir,
        })
    }

    pub fn write(&self, records: Batch) -> Result<(), Fault> {
        self.tables.load(records)
    }

    /// Appends the next entry to the log.
    pub fn append(&self, position: Position, entry: &LogEntry) -> Result<(), Fault> {
        let record = wal::Entry {
            index: position.index,
            term: position.term,
            data: entry.encode_to_vec().into(),
        };

        // Check that the entry can be decoded. An invalid entry must fail the import, not stop the member later.
        entry::decode(&record).map_err(|error| Fault::damaged("etcd's log", error.to_string()))?;
        self.log.append(vec![record], Box::new(|_| {}));
        Ok(())
    }

    /// Completes the import: writes the final batch `last`, which records the applied index, and syncs the tables and
    /// the log. `term` is etcd's last term.
    pub fn finish(self, last: Batch, committed: Position, term: u64) -> Result<(), Fault> {
        close_log(&self.log, term + TERM_GAP, self.member_id, committed)?;
        close_tables(&self.dir, &self.tables, last, self.applied)
    }
}

/// Completes the tables of a new member with the batch `last`, which records the `applied` entry.
pub(super) fn close_tables(
    dir: &DataDir,
    tables: &Tables,
    last: Batch,
    applied: Position,
) -> Result<(), Fault> {
    tables.write(last, applied.index);
    tables.close()?;
    // Pair the log with the tables, so that an older log from elsewhere is never applied to them.
    pair::check(&RealDisk, dir)
}

/// Creates an empty log that continues after `start`.
pub(super) fn create_log(dir: &Path, identity: Identity, start: Position) -> Result<Wal, Fault> {
    let options = wal::Options {
        cluster_id: identity.cluster_id,
        member_id: identity.member_id,
        ..wal::Options::default()
    };
    // The log's fault callback does nothing, because `close` returns the same fault.
    let (log, _) = Wal::open(Arc::new(RealDisk), dir, options, Box::new(|_| {}))?;
    log.purge(start);
    Ok(log)
}

/// Saves a vote for `member` in `term` and the commit index, and closes the log.
pub(super) fn close_log(
    log: &Wal,
    term: u64,
    member: u64,
    committed: Position,
) -> Result<(), Fault> {
    let vote = Vote::from_leader_id(RaftLeaderId::new(term, member), false);
    log.save_vote(entry::encode_vote(&vote), Box::new(|_| {}));
    let committed = entry::log_id(committed.term, committed.index);
    log.save_committed(entry::encode_log_id(&committed));
    log.close()
}
