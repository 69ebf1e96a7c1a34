//! `salvage`: writes a snapshot of what is intact in a damaged data directory, and reports the rest.
//!
//! The intact records are copied to temporary tables. The log entries after the last flush are then applied to them.
//!
//! Invariants:
//! - No file of the data directory changes.
//! - A key whose newest record is known to be damaged is deleted. Its older value does not return.
//! - A flipped bit in a record is corrected only if two checksums confirm it.
//! - If a record is lost, so is all history. No client of the restored member reads a revision that lacks a change, or
//!   sees the deletion that replaces a damaged record.
//! - The report never rules out a loss. Erased entries at the end of a log look like space that was never written, and
//!   no file records that the member has stopped cleanly.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use kv_api::kvpb::Origin;
use kv_api::mvccpb::KeyValue;
use kv_cmdline::{Failure, OWN, progress};
use kv_interfaces::tables::{Batch, Result, Table};
use kv_runtime::interrupt;
use kv_snapshot_files::scratch::{self, Scratch};
use kv_snapshot_files::{database, saved};
use kv_state::lease::LeaseId;
use kv_state::machine::Machine;
use kv_state::mvcc::record::{self, Encoder, Record};
use kv_state::mvcc::{Revision, compact};
use kv_storage::disk::{self, ReadOnlyDisk};
use kv_storage::tables::{Remains, Salvaged, Tables};
use kv_storage::wal;
use kv_text::{go, quote_for_shell};
use serde_json::{Value, json};

use super::Globals;

/// Write a snapshot of all that is intact in a damaged data directory
///
/// Use it if a single member cannot start, and there is no recent backup. It lists what is lost, and does not change the
/// directory. The disk of the snapshot needs space for twice the database.
#[derive(Debug, Args)]
#[command(override_usage = "salvage <directory> <filename> [options]", next_help_heading = OWN)]
pub(super) struct Salvage {
    #[arg(value_name = "directory")]
    data_dir: PathBuf,

    #[arg(value_name = "filename")]
    file: PathBuf,

    /// Read the write-ahead log here, if it is not inside the data directory
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
}

impl Salvage {
    pub(super) fn run(self, globals: &Globals) -> std::result::Result<(), Failure> {
        let (data_dir, wal) =
            kv_etcd_files::dirs::own_dirs(&self.data_dir, self.wal_dir.as_deref());
        let (member, wal, snap) = kv_raft::StoppedMember::dirs(&data_dir, wal.as_deref());
        database::warn_of_other_databases(&self.data_dir, &snap);

        let real = |dir: &Path| dir.canonicalize().unwrap_or(dir.into());
        let refused = |why| Err(format!("cannot salvage {}: {why}", data_dir.display()).into());
        if !disk::is_dir(&snap)? || snap.join("db").is_file() {
            return refused("it has no data of kv; pass the member's data directory");
        } else if !disk::is_dir(&wal)? {
            return refused(
                "its log is missing; pass the member's --wal-dir, or an empty one if the log is lost",
            );
        } else if real(scratch::parent(&self.file)).starts_with(real(&self.data_dir)) {
            return refused("the snapshot would be inside it; choose another directory");
        }

        let _lock = database::retry_while_in_use(globals.timeout, || disk::lock_dir(&member))?;
        let bar = progress::time(globals.voice, format!("reading {}", data_dir.display()));
        let report = salvage(&snap, &wal, &self.file);
        bar.finish_and_clear();

        let (text, json) = report?;
        globals.reporter().note(text.trim_end())?;
        globals.reporter().json(json)
    }
}

/// Writes the snapshot `file`, and returns the report as text and as JSON.
fn salvage(snap: &Path, wal: &Path, file: &Path) -> Result<(String, Value)> {
    kv_raft::check_pair(&ReadOnlyDisk, wal, snap)?;
    let remains = Remains::read(snap)?;

    interrupt::defer_unless_ignored();
    let scratch = Scratch::beside(file)?;
    let tables = Tables::open_offline(&scratch.join("tables"))?;
    let load = |batch| interrupt::check().and_then(|()| tables.load(batch));
    load(remains.small_tables())?;

    let flushed = Machine::restore(&tables, &Default::default())?;
    let next = flushed.applied().map_or(0, |last| last.index + 1);
    let (mut entries, is_log_whole) = wal::salvage(wal, next, &scratch.join(""))?;
    for entry in &entries {
        kv_raft::check_level(&entry.data)?;
    }

    let mut losses = Losses::default();
    // The log can replace the end of the journal.
    let knows_segments =
        remains.is_journal_whole || (is_log_whole && remains.has_listed_segments());
    if knows_segments {
        remains.listed_records(&mut |found| load(losses.copy(found)?))?;
    } else {
        remains.all_records(&mut |found| load(losses.copy(found)?))?;
        losses.journal = true;
        losses.history = losses.last.main;
        entries.clear();
    }
    losses.log = !is_log_whole || losses.journal;

    if losses.gap > 0 {
        // Only an upper bound of the last revision is known, so the log cannot continue it.
        losses.end_gap(losses.last.main.max(flushed.store.compacted()) + losses.gap);
        losses.log |= !std::mem::take(&mut entries).is_empty();
    }

    let begin_at = |revision| {
        let mut batch = Batch::default();
        compact::begin_at(&mut batch, revision);
        tables.load(batch)
    };
    // The log must continue after the lost records, even if they were the last ones.
    if losses.history > flushed.store.compacted().max(0) {
        begin_at(losses.history)?;
    }

    let mut machine = Machine::restore(&tables, &Default::default())?;
    let mut advanced_from = None;
    for entry in &entries {
        // Without all records, the entry could have another result than it had.
        if losses.history > 0 && kv_raft::depends_on_keys(entry) {
            losses.log = true;
            break;
        }
        advanced_from.get_or_insert(machine.store.revision());
        load(kv_raft::apply_entry(&mut machine, &tables, entry)?)?;
    }

    let revision = machine.store.revision();
    if losses.history > 0 {
        // The revision of a compaction stays readable, so it must be after the last lost record.
        begin_at(revision.max(losses.history + 1))?;
        drop(machine);
        machine = Machine::restore(&tables, &Default::default())?;
    }

    let temporary = scratch.join("snapshot");
    saved::write_snapshot(&machine, &tables, false, &temporary)?;
    Scratch::publish(&temporary, file)?;

    let (report, json) = losses.report(&machine, &quote_for_shell(&file.to_string_lossy()));
    let applied = advanced_from.map(|from| {
        format!(
            "The write-ahead log in {} is applied, which {}. To do without this log, pass an empty directory as \
             --wal-dir.\n",
            wal.display(),
            database::effect_of_log(from, revision)
        )
    });
    Ok((applied.unwrap_or_default() + &report, json))
}

/// What the snapshot lacks.
#[derive(Default)]
struct Losses {
    /// The keys whose newest record is damaged, with its revision.
    keys: BTreeMap<Bytes, i64>,
    /// The first and the last revision of each run of damaged records whose keys are unknown.
    revisions: Vec<(i64, i64)>,
    /// The last revision that may lack a change, or 0.
    history: i64,
    /// Whether the end of the log is lost, and whether that of the journal is.
    log: bool,
    journal: bool,
    /// The lease of each current key that has one.
    leases: BTreeMap<Bytes, i64>,
    /// The last copied record, and the number of later ones of which nothing is known.
    last: Revision,
    gap: i64,
}

impl Losses {
    /// Takes the next record, and returns what the snapshot gets for it.
    fn copy(&mut self, found: Salvaged) -> Result<Batch> {
        let mut batch = Batch::default();
        let (at, kv, bytes) = match found {
            Salvaged::Intact(key, bytes) => {
                let Record { at, kv, .. } = Record::parse(&key, bytes.clone())?;
                (at, kv, Some(bytes))
            }
            Salvaged::Unknown => {
                self.gap += 1;
                return Ok(batch);
            }
            Salvaged::Damaged(key, bytes, corrected) => {
                match (record::metadata(bytes), corrected) {
                    // The metadata has its own checksum, which confirms the correction. A value has no second checksum.
                    (None, Some(bytes)) if record::metadata(bytes.clone()).is_some() => {
                        return self.copy(Salvaged::Intact(key, bytes));
                    }
                    (kv, _) => (record::parse_key(&key)?, kv.unwrap_or_default(), None),
                }
            }
        };

        // Segments overlap after an interrupted rewrite.
        if at <= self.last {
            return Ok(batch);
        }
        self.end_gap(at.main - i64::from(at.sub == 0));
        self.last = at;

        self.keys.remove(&kv.key);
        self.leases.remove(&kv.key);
        if kv.lease != 0 {
            self.leases
                .insert(Bytes::copy_from_slice(&kv.key), kv.lease);
        }

        if let Some(bytes) = bytes.or_else(|| self.lose(at.main, kv)) {
            batch.put(Table::Revisions, record::key(at).to_vec(), bytes);
        }
        Ok(batch)
    }

    /// Notes a damaged record. Returns a tombstone in its place, if its key is known.
    fn lose(&mut self, revision: i64, KeyValue { key, version, .. }: KeyValue) -> Option<Bytes> {
        self.history = revision;
        if key.is_empty() {
            self.revisions.push((revision, revision));
            return None;
        }
        if version > 0 {
            self.keys.insert(key.clone(), revision);
        }

        let deleted = KeyValue {
            key,
            ..KeyValue::default()
        };
        Some(Encoder::new(&Origin::default()).stored(&deleted))
    }

    /// Notes the records of which nothing is known. They have no revision after `last`.
    fn end_gap(&mut self, last: i64) {
        if std::mem::take(&mut self.gap) > 0 {
            self.revisions.push((self.last.main.max(2), last));
            self.history = last;
        }
    }

    fn report(&self, machine: &Machine, file: &str) -> (String, Value) {
        let revision = machine.store.revision();
        let keys = machine.store.live_keys();
        let leases = machine.lessor.len();
        let users = machine.auth.users().len();

        let mut lost = Vec::new();
        for (key, revision) in &self.keys {
            lost.push(format!(
                "the value of {} at revision {revision}. No older value replaces it.",
                go::quote(key)
            ));
        }
        for (first, last) in &self.revisions {
            let revisions = if first < last {
                format!("revisions {first} to {last}")
            } else {
                format!("revision {last}")
            };
            lost.push(format!(
                "changes of unknown keys at {revisions}. Such a key is missing, has an older value, or exists although it was deleted."
            ));
        }
        if self.journal {
            lost.push("the journal. Leases, users, roles and v2 keys are missing or older. Deleted keys may exist again.".into());
            let ids = self
                .leases
                .values()
                .filter(|id| !machine.lessor.exists(LeaseId(**id)));
            let lease = |id| format!("lease {id:016x}. Its keys no longer expire.");
            lost.extend(BTreeSet::from_iter(ids).into_iter().map(lease));
        }
        if self.log {
            lost.push(format!("any changes of keys, leases and users after revision {revision}. They may have older values."));
        }
        if self.history > 0 {
            lost.push(format!("the history before revision {revision}."));
        }

        let mut text = String::from_iter(lost.iter().map(|what| format!("Lost: {what}\n")));
        text += match (self.log, machine.auth.is_enabled()) {
            _ if lost.is_empty() => {
                "No loss was found. If the member had stopped cleanly, leave out the last two flags to keep the history.\n"
            }
            (false, _) => "No loss of leases or users was found.\n",
            (true, true) => {
                "Warning: authentication is on, but permissions and passwords may be older. Check them.\n"
            }
            (true, false) => {
                "Warning: AUTHENTICATION IS OFF in the snapshot. If it was on, turn it on before clients can connect.\n"
            }
        };
        if !self.log {
            text += "After a crash, the writes of the last seconds may be missing: a log cannot prove where it ended.\n";
        }

        let text = format!(
            "Salvaged revision {revision} to {file}: {keys} keys, {leases} leases, {users} users.\n{text}\
             Next, with the member's --name and cluster flags:\n  kv utl snapshot restore {file} --data-dir=NEW{}\n",
            super::snapshot::bump_flags(revision)
        );

        let json = json!({
            "revision": revision,
            "keys": keys,
            "leases": leases,
            "users": users,
            "auth_enabled": machine.auth.is_enabled(),
            "lost": lost,
        });
        (text, json)
    }
}
