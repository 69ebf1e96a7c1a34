//! Opens a database path, which is a snapshot file or the data of a stopped member, of kv or of etcd.

use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use bytes::{Buf, Bytes};
use indicatif::ProgressBar;
use kv_api::error::{Error, without_prefix};
use kv_cmdline::{Exit, Failure};
use kv_etcd_files::DATABASE;
use kv_interfaces::tables::{Batch, View};
use kv_interfaces::{Fault, RECOVER_LOSS, Reason};
use kv_raft::StoppedMember;
use kv_state::machine::snapshot::{Export, ReadError, Status};
use kv_state::machine::{Machine, snapshot};
use kv_state::mvcc::{HashKv, Store};
use kv_storage::disk::{self, DirLock, RealDisk};
use kv_storage::tables::{Stored, Tables, successor};

use super::etcd::{EtcdFile, check_not_moved};
use super::saved::{Saved, Sha};

/// Interval between attempts to lock a directory that is in use.
const RETRY: Duration = Duration::from_millis(100);

const WITHOUT_DIGEST: &str = "snapshot missing hash but --skip-hash-check=false";

/// Fails with Go's `stat` error if `path` does not exist.
pub fn stat(path: &Path) -> Result<(), Failure> {
    check_not_moved(path)?;
    let failed = |error| Reason::os(&error).context(format!("stat {}", path.display()));
    Ok(fs::metadata(path).map(drop).map_err(failed)?)
}

/// Warns if the directory `given` has another database than the one in `snap`, which the command uses.
pub fn warn_of_other_databases(given: &Path, snap: &Path) {
    let used = snap.join("db");
    for other in [given.join("snap/db"), given.join(DATABASE)] {
        if other != used && other.exists() {
            kv_cmdline::remark(format_args!(
                "Warning: this command uses {}, and ignores {}.",
                used.display(),
                other.display()
            ));
        }
    }
}

/// Reports that `log` has advanced the database in `snap` between two revisions. No layout of directories proves that a
/// log belongs to a database: a backup may lie beside the log of the live member.
pub fn warn_of_applied_log(log: &Path, snap: &Path, from: i64, to: i64) {
    kv_cmdline::remark(format_args!(
        "Warning: the write-ahead log in {} is applied, which {}. To do without this log, copy {} into an empty \
         directory, and restore or inspect that copy.",
        log.display(),
        effect_of_log(from, to),
        snap.join("db").display()
    ));
}

/// Describes what a log has done to a database that had revision `from`, and now has revision `to`.
pub fn effect_of_log(from: i64, to: i64) -> String {
    if from == to {
        "changes no key, but can change leases, users and members".into()
    } else {
        format!("advances the data from revision {from} to revision {to}")
    }
}

/// A database that is open for reading.
pub enum Database {
    Saved(Saved),
    Member(Box<MemberState>),
    Etcd(Box<EtcdFile>),
}

impl Database {
    /// Opens the database at `path`. Waits up to `timeout` for a running member to stop; zero means no limit.
    pub fn open(path: &Path, timeout: Duration) -> Result<Database, Failure> {
        check_not_moved(path)?;
        let refused = |error| Reason::open(path.display(), &error);
        let real = path.canonicalize().map_err(refused)?;

        if Stored::is_at(&real)? {
            return Ok(Database::Member(MemberState::open(&real, timeout)?.into()));
        }

        let saved = Saved::open(path).map_err(refused)?;
        Ok(if kv_etcd_files::database::is_database(path) {
            Database::Etcd(EtcdFile::open(path, saved, timeout)?.into())
        } else {
            Database::Saved(saved)
        })
    }

    /// Verifies the SHA-256 digest at the end of the file.
    pub fn check_digest(&self) -> Result<(), Failure> {
        let saved = match self {
            Database::Saved(saved) => saved,
            Database::Etcd(file) => &file.saved,
            Database::Member(_) => return Err(WITHOUT_DIGEST.into()),
        };

        let expected = saved.digest().ok_or(WITHOUT_DIGEST)?;
        let found = saved.compute_digest().map_err(unreadable)?;
        if found == expected {
            return Ok(());
        }

        let list = |sha: Sha| sha.map(|byte| byte.to_string()).join(" ");
        Err(Failure::error(format!(
            "expected sha256 [{}], got [{}]",
            list(expected),
            list(found)
        )))
    }

    /// Verifies the digest of a snapshot of etcd, which has no other checksums.
    fn check_etcd_digest(&self) -> Result<(), Failure> {
        match self {
            Database::Etcd(file) if file.saved.digest().is_some() => self.check_digest(),
            _ => Ok(()),
        }
    }

    /// Reads the whole database, and returns its hash, revision, key count and size.
    pub fn status(&self, bar: &ProgressBar) -> Result<Status, Failure> {
        let read = self.read(bar, &mut |_| Ok(()));
        read.map_err(read_failure)
    }

    /// Like [`Database::status`], but for a file that etcd wrote, it reports the revision of the last stored change, as
    /// etcdutl does.
    pub fn printed_status(&self, bar: &ProgressBar) -> Result<Status, Failure> {
        let Database::Etcd(file) = self else {
            return self.status(bar);
        };
        self.check_etcd_digest()?;
        let contents = file.contents()?;
        Ok(Status {
            revision: contents.last_change,
            ..contents.status
        })
    }

    /// Reads the whole database, passes its records to `keep`, and advances `bar` by the bytes that were read.
    pub fn read<E: From<Fault> + From<io::Error>>(
        &self,
        bar: &ProgressBar,
        keep: &mut dyn FnMut(Batch) -> Result<(), E>,
    ) -> Result<Status, E> {
        match self {
            Database::Saved(saved) => snapshot::try_read(&mut bar.wrap_read(saved.stream()), keep),
            Database::Member(member) => {
                let stream = ExportReader::new(&member.machine, &*member.view);
                snapshot::try_read(&mut bar.wrap_read(stream), keep)
            }
            Database::Etcd(file) => {
                let size = bar.length().unwrap_or_default() as f64;
                let contents = file.database.try_read::<E>(&mut |records, share| {
                    bar.set_position((share * size) as u64);
                    keep(records)
                })?;
                Ok(contents.status)
            }
        }
    }

    /// Returns the hash of the keys at `revision`. 0 means the latest revision.
    pub fn hash(&self, revision: i64) -> Result<HashKv, Failure> {
        match self {
            Database::Saved(saved) => {
                let (view, _) = saved.view().map_err(read_failure)?;
                let store = Store::restore(&view, 0)?;
                hash(&store, &view, revision)
            }
            Database::Member(member) => hash(&member.machine.store, &*member.view, revision),
            Database::Etcd(file) => {
                self.check_etcd_digest()?;
                file.contents()?;
                let view = file.database.view();
                let store = Store::restore(&view, 0)?;
                hash(&store, &view, revision)
            }
        }
    }
}

fn hash(store: &Store, view: &dyn View, revision: i64) -> Result<HashKv, Failure> {
    store.hash_kv(view, revision).map_err(|error| match error {
        // No server is involved, so strip the `etcdserver: ` prefix.
        Error::Api(refusal) => Failure::error(without_prefix(refusal.text())),
        other => into_fault(other).into(),
    })
}

/// Converts an error of the state machine. A command has no client that could receive a refusal.
pub fn into_fault(error: Error) -> Fault {
    match error {
        Error::Fault(fault) => fault,
        refusal => Fault::Stopped(refusal.to_string()),
    }
}

fn unreadable(error: io::Error) -> Failure {
    Reason::os(&error).context("read snapshot").into()
}

/// Converts an error from reading a snapshot.
pub(crate) fn read_failure(error: ReadError) -> Failure {
    match error {
        ReadError::Io(error) => unreadable(error),
        ReadError::Fault(Fault::Damaged { place, reason }) => Failure::error(format!(
            "snapshot file integrity check failed: {place}: {reason}"
        )),
        ReadError::Fault(fault) => Failure::error(fault),
    }
}

/// The tables of a stopped member. The directory lock prevents the member from starting.
pub struct MemberTables {
    pub tables: Tables,
    _lock: DirLock,
}

impl MemberTables {
    /// Opens the tables in `data_dir`.
    pub fn of(data_dir: &str, timeout: Duration) -> Result<MemberTables, Failure> {
        let given = Path::new(data_dir);
        let (data_dir, _) = kv_etcd_files::dirs::own_dirs(given, None);
        let snap = data_dir.join("member/snap");
        warn_of_other_databases(given, &snap);
        stat(&snap.join("db"))?;

        let lock = retry_while_in_use(timeout, || disk::lock_dir(&data_dir.join("member")))?;
        // The member may have stopped while a snapshot was replacing its tables.
        successor::recover(&RealDisk, &snap)?;
        Ok(MemberTables {
            tables: Tables::open_offline(&snap)?,
            _lock: lock,
        })
    }
}

/// The state in the files of a stopped member, or in a copy of them. Reading it changes no file.
pub struct MemberState {
    machine: Machine,
    view: Box<dyn View + Send + Sync>,
    _lock: Option<DirLock>,
}

impl MemberState {
    /// Reads the tables in `db`, and the committed entries of their log. Warns if writes may be missing.
    fn open(db: &Path, timeout: Duration) -> Result<MemberState, Failure> {
        let member = db.ancestors().nth(2).filter(|_| db.ends_with("snap/db"));
        let Some(member) = member else {
            return MemberState::of_tables(db, None).inspect(|_| warn_of_missing_log(db));
        };

        let log = member.join("wal");
        if log.exists() && has_member_with_wal_dir(member) {
            kv_cmdline::remark(format_args!(
                "Warning: the write-ahead log in {} is ignored, because it may belong to {}. The writes of the last seconds \
                 may be missing.",
                log.display(),
                member.join(DATABASE).display()
            ));
            return MemberState::of_tables(db, None);
        }

        // Only a running member is an error. The tables can be read without a usable log.
        let replayed = retry_while_in_use(timeout, || match MemberState::replay(member) {
            Err(fault @ Fault::InUse(_)) => Err(fault),
            replayed => Ok(replayed),
        });
        let fault = match replayed? {
            Ok(state) => return Ok(state),
            Err(fault) => fault,
        };

        let lock = retry_while_in_use(timeout, || disk::lock_dir(member))?;
        let newest = successor::newest_tables(&member.join("snap"));
        let state = MemberState::of_tables(&newest, Some(lock))?;

        let is_empty = log.read_dir().is_ok_and(|mut files| files.next().is_none());
        if log.try_exists().unwrap_or(true) && !is_empty {
            kv_cmdline::remark(format_args!(
                "Warning: the write-ahead log in {} cannot be used, so the writes of the last seconds may be missing: {fault}. \
                 If this is a copy, start and stop the member once, and copy it again.",
                log.display()
            ));
        } else {
            warn_of_missing_log(db);
        }
        Ok(state)
    }

    /// Applies the entries that the log in the directory `member` records as committed.
    fn replay(member: &Path) -> Result<MemberState, Fault> {
        let log = member.join("wal");
        let snap = member.join("snap");
        let stopped = StoppedMember::open(member, &log, &snap)?;
        let loaded = stopped.load(stopped.committed)?;
        let machine = loaded.machine;

        if let Some(from) = loaded.advanced_from {
            warn_of_applied_log(&log, &snap, from, machine.store.revision());
        }
        if machine
            .applied()
            .is_none_or(|applied| applied.index < stopped.last.index)
        {
            kv_cmdline::remark(format_args!(
                "Warning: the write-ahead log in {} may have changes that are not in this database yet. To include them, \
                 start and stop the member once. Only if the other members are lost for good, add --recover to its \
                 command instead. {RECOVER_LOSS}.",
                log.display()
            ));
        }

        Ok(MemberState {
            machine,
            view: Box::new(loaded.view),
            _lock: Some(stopped.lock),
        })
    }

    /// Reads only the tables, and fails if they are incomplete. A server would refuse such tables, but a restore from
    /// them would lose data silently.
    fn of_tables(db: &Path, lock: Option<DirLock>) -> Result<MemberState, Failure> {
        let tables = Stored::read(db).map_err(unreadable_tables)?;
        let machine = Machine::restore(&tables, &Default::default()).map_err(unreadable_tables)?;
        if machine.applied().map(|last| last.index) != Some(tables.applied) {
            return Err(Fault::damaged(
                "the tables of this member",
                "they are incomplete, probably because a restore was interrupted; restore the snapshot again. \
                 The tables of a new member are also incomplete for its first seconds",
            ).into());
        }

        Ok(MemberState {
            machine,
            view: Box::new(tables),
            _lock: lock,
        })
    }
}

/// Returns true if `dir` looks like the data directory of a member with `--wal-dir`.
fn has_member_with_wal_dir(dir: &Path) -> bool {
    let (_, wal, snap) = kv_raft::member_dirs(dir, None);
    snap.exists() && !wal.exists()
}

fn warn_of_missing_log(db: &Path) {
    kv_cmdline::remark(format_args!(
        "Warning: {} has no write-ahead log beside it. Unless its member had stopped cleanly, the writes of the last \
         seconds may be missing.",
        db.display()
    ));
}

fn unreadable_tables(fault: Fault) -> Failure {
    if !fault.is_damage() {
        return fault.into();
    }
    Failure::from(fault).map(|text| {
        format!("{text}; if this is a copy of a running member, copy it again, or use `kv snapshot save FILE --endpoints=MEMBER`")
    })
}

/// Retries `open` for up to `timeout` while a directory is in use; zero means no limit.
pub fn retry_while_in_use<T>(
    timeout: Duration,
    open: impl Fn() -> Result<T, Fault>,
) -> Result<T, Failure> {
    let start = Instant::now();
    loop {
        match open() {
            Err(Fault::InUse(_)) if timeout.is_zero() || start.elapsed() < timeout => {
                std::thread::sleep(RETRY);
            }
            Err(Fault::InUse(reason)) => return Err(Failure::new(Exit::InUse, reason)),
            locked => return locked.map_err(Failure::error),
        }
    }
}

/// Reads a snapshot export as a byte stream.
struct ExportReader<'a> {
    export: Export,
    tables: &'a dyn View,
    piece: Bytes,
}

impl<'a> ExportReader<'a> {
    /// Returns the snapshot stream that the member would send.
    fn new(machine: &Machine, tables: &'a dyn View) -> ExportReader<'a> {
        ExportReader {
            export: Export::begin(machine),
            tables,
            piece: Bytes::new(),
        }
    }
}

impl Read for ExportReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.piece.is_empty() {
            let next = self.export.next(self.tables);
            let next = next.map_err(|error| io::Error::other(into_fault(error)))?;
            self.piece = next.unwrap_or_default();
        }
        let length = buffer.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}
