//! Reads the state of a stopped member, including the entries that are only in its log.
//!
//! The changes stay in memory: if the member starts again, a leader may still overwrite uncommitted entries. No file
//! changes, so the directory can be read-only.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use kv_interfaces::tables::{Batch, Memory, Pair, ScanLimit, Table, View};
use kv_interfaces::{Fault, tables};
use kv_state::machine::{Command, EntryContext, Machine, command};
use kv_storage::disk::{self, DirLock, ReadOnlyDisk};
use kv_storage::tables::{Stored, check_format, successor};
use kv_storage::wal;
use kv_storage::wal::Position;

use super::{data_dir, pair};
use crate::identity::Identity;
use crate::log::entry;

/// Log entries are read in batches of about this many bytes, so that a long log is never in memory at once.
const READ_BYTES: usize = 4 << 20;

/// The data directory of a stopped member. Its lock prevents the member from starting.
pub struct StoppedMember {
    pub identity: Identity,
    /// The last entry of the log.
    pub last: Position,
    /// The index of the last entry that the log records as committed.
    pub committed: u64,
    purged: Option<Position>,
    wal: wal::Reader,
    member: PathBuf,
    snap: PathBuf,
    pub lock: DirLock,
}

/// The result of [`StoppedMember::load`].
pub struct Loaded<V> {
    pub machine: Machine,
    pub view: V,
    /// About how many bytes the tables have.
    pub bytes: u64,
    /// The revision of the tables alone. `None` if the log had no entry to add.
    pub advanced_from: Option<i64>,
}

impl StoppedMember {
    /// Like [`crate::member_dirs`], but `path` can also be a copy of the directory `member`, under any name.
    pub fn dirs(path: &Path, wal: Option<&Path>) -> (PathBuf, PathBuf, PathBuf) {
        let snap = path.join("snap");
        if path.join("member").exists() || !snap.is_dir() {
            return data_dir::member_dirs(path, wal);
        }

        let wal = wal.map_or_else(|| path.join("wal"), Path::to_path_buf);
        (path.to_path_buf(), wal, snap)
    }

    /// Locks the directory `member` and opens the log. Fails if there is no member with data.
    pub fn open(member: &Path, wal: &Path, snap: &Path) -> Result<StoppedMember, Fault> {
        let refused =
            |reason| Fault::WrongFiles(format!("cannot read {}: {reason}", member.display()));
        check_format(&ReadOnlyDisk, snap)?;
        if !Stored::is_at(&successor::newest_tables(snap))? {
            return Err(refused(
                "it has no data of kv; pass the member's --data-dir",
            ));
        }

        let lock = disk::lock_dir(member)?;
        pair::check_pair(&ReadOnlyDisk, wal, snap)?;
        let options = wal::Options {
            check_entry: entry::check_level,
            ..wal::Options::default()
        };
        let Some((wal, found)) = wal::Reader::open(wal, &options)? else {
            return Err(refused(
                "its log is missing; pass the member's --wal-dir. If the log is lost, first restore member/snap/db with \
                 `kv utl snapshot restore FILE --skip-hash-check`. The writes of the last seconds may then be missing",
            ));
        };

        let committed = found
            .committed
            .as_deref()
            .map(entry::decode_log_id)
            .transpose();
        let committed = committed.map_err(|error| Fault::damaged("the log", error.to_string()))?;
        let last = found.last.max(found.purged);
        Ok(StoppedMember {
            identity: Identity {
                cluster_id: found.cluster_id,
                member_id: found.member_id,
            },
            last: last.ok_or_else(|| refused("its log is empty; use another member"))?,
            committed: committed.map_or(0, |id| id.index()),
            purged: found.purged,
            wal,
            member: member.into(),
            snap: snap.into(),
            lock,
        })
    }

    /// Returns the state with the log applied up to index `end`.
    pub fn load(&self, end: u64) -> Result<Loaded<impl View + use<>>, Fault> {
        let was_replaced = successor::is_ahead(&ReadOnlyDisk, &self.snap);
        let tables = Stored::read(&successor::newest_tables(&self.snap))?;
        let mut machine = Machine::restore(&tables, &Default::default())?;

        let applied = machine.applied().as_ref().map(entry::log_id_from);
        let log_id = |at: Position| entry::log_id(at.term, at.index);
        let last = Some(log_id(self.last));
        let purged = self.purged.map(log_id);
        let term_at = |index| Ok(self.read(index)?[0].term);
        data_dir::check_order(&self.member, applied, last, purged, was_replaced, term_at)?;

        let view = Overlay {
            stored: tables,
            memory: Memory::default(),
        };
        let next = |machine: &Machine| machine.applied().map_or(0, |applied| applied.index + 1);
        let mut advanced_from = None;
        while next(&machine) <= end.min(self.last.index) {
            advanced_from.get_or_insert(machine.store.revision());
            let records = self.read(next(&machine))?;
            for record in records.into_iter().take_while(|record| record.index <= end) {
                let writes = apply_entry(&mut machine, &view, &record)?;
                view.memory.commit(&writes);
            }
        }

        let bytes = view.stored.live();
        Ok(Loaded {
            machine,
            view,
            bytes,
            advanced_from,
        })
    }

    /// Reads the next batch of log entries, starting at `index`. Fails if the log does not have that entry.
    fn read(&self, index: u64) -> Result<Vec<wal::Entry>, Fault> {
        let entries = self.wal.read(index..self.last.index + 1, READ_BYTES)?;
        if entries.first().is_some_and(|first| first.index == index) {
            Ok(entries)
        } else {
            Err(Fault::damaged(
                "the log",
                format!("entry {index} is missing"),
            ))
        }
    }
}

/// Returns true if the effect of a log entry depends on the stored keys, or if it cannot be decoded.
pub fn depends_on_keys(record: &wal::Entry) -> bool {
    entry::decode(record).map_or(true, |entry| {
        let mut proposals = entry
            .payload
            .batch
            .iter()
            .flat_map(|batch| batch.proposals());
        proposals.any(|proposal| match command::of(proposal) {
            Some(Command::Put(put)) => put.ignore_value || put.ignore_lease,
            Some(Command::Txn(_) | Command::DeleteRange(_) | Command::Follow(_)) => true,
            other => matches!(
                other,
                Some(Command::LeaseRevoke(_) | Command::LeaseExpire(_))
            ),
        })
    })
}

/// Applies the next entry of a stopped member's log, and returns its writes.
pub fn apply_entry(
    machine: &mut Machine,
    view: &dyn View,
    record: &wal::Entry,
) -> Result<Batch, Fault> {
    let entry = entry::decode(record).map_err(|error| Fault::damaged("the log", error.to_string()));
    let payload = entry?.payload;
    let context = EntryContext {
        index: record.index,
        term: record.term,
        ..EntryContext::default()
    };

    let Some(batch) = &payload.batch else {
        let membership = payload.membership.as_ref().map(entry::membership_record);
        return Ok(machine.skip(
            context,
            membership.as_ref(),
            payload.incarnation,
            payload.revision,
        ));
    };

    let values = machine
        .values(batch.proposals())
        .map(|values| values.load(view));
    Ok(machine.apply(context, batch.proposals(), values)?.writes)
}

/// A writable view of a stopped member's revisions that changes nothing on disk. They are read from disk, followed by
/// the newer ones in memory. The other tables are not available: the state machine holds their content.
struct Overlay {
    stored: Stored,
    memory: Memory,
}

impl View for Overlay {
    fn get(&self, table: Table, key: &[u8]) -> tables::Result<Option<Bytes>> {
        match self.memory.get(table, key)? {
            None => self.stored.get(table, key),
            found => Ok(found),
        }
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        mut budget: ScanLimit,
    ) -> tables::Result<Vec<Pair>> {
        debug_assert_eq!(table, Table::Revisions);
        let mut pairs = self.stored.scan_page(table, from, to, budget)?;
        for (key, value) in &pairs {
            budget.spend(key, value);
        }
        pairs.extend(self.memory.scan_page(table, from, to, budget)?);
        Ok(pairs)
    }
}
