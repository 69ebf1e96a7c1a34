//! Opens a database path, which is a snapshot file or the data of a stopped member, of kv or of etcd.

use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use bytes::{Buf, Bytes};
use indicatif::ProgressBar;
use kv_api::error::{Error, without_prefix};
use kv_base::tables::{Batch, View};
use kv_base::{Fault, Reason};
use kv_cmdline::{Exit, Failure};
use kv_raft::StoppedMember;
use kv_state::machine::snapshot::{Export, ReadError, Status};
use kv_state::machine::{Machine, snapshot};
use kv_state::mvcc::{HashKv, Store};
use kv_storage::disk::{DirLock, RealDisk};
use kv_storage::tables::Tables;
use kv_storage::tables::successor;
use kv_storage::wal::Position;
use kv_storage::{disk, wal};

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

/// A database that is open for reading.
pub enum Database {
    Saved(Saved),
    Member(MemberTables),
    Replayed(Box<Replayed>),
    Etcd(Box<EtcdFile>),
}

impl Database {
    /// Opens the database at `path`. Waits up to `timeout` for a running member to stop; zero means no limit.
    pub fn open(path: &Path, timeout: Duration) -> Result<Database, Failure> {
        check_not_moved(path)?;
        let refused = |error| Reason::open(path.display(), &error);
        let real = path.canonicalize().map_err(refused)?;

        let dir = real.parent().filter(|_| real.ends_with("db"));
        if let Some(dir) = dir
            && kv_storage::tables::exists(&RealDisk, dir)
        {
            return Database::of_member(dir, timeout);
        }

        let saved = Saved::open(path).map_err(refused)?;
        Ok(if kv_etcd_files::database::is_database(path) {
            Database::Etcd(EtcdFile::open(path, saved, timeout)?.into())
        } else {
            Database::Saved(saved)
        })
    }

    /// Opens the tables in `snap`. If the member was killed, its last writes are only in its log.
    fn of_member(snap: &Path, timeout: Duration) -> Result<Database, Failure> {
        let log = snap.with_file_name("wal");
        let member = MemberTables::open(snap, timeout)?;
        if member.includes(&log) {
            return Ok(Database::Member(member));
        }

        // The replay locks the directory itself.
        drop(member);
        let replayed = Replayed::open(snap);
        let is_whole =
            |replayed: &Replayed| replayed.member.committed >= replayed.member.last.index;
        if !replayed.as_ref().is_some_and(is_whole) {
            kv_cmdline::remark(format_args!(
                "Warning: the write-ahead log in {} may have changes that are not in this database yet. To include them, \
                 start and stop the member once, with --force-new-cluster if the other members are lost.",
                log.display()
            ));
        }

        match replayed {
            Some(replayed) => Ok(Database::Replayed(replayed.into())),
            None => MemberTables::open(snap, timeout).map(Database::Member),
        }
    }

    /// Verifies the SHA-256 digest at the end of the file.
    pub fn check_digest(&self) -> Result<(), Failure> {
        let saved = match self {
            Database::Saved(saved) => saved,
            Database::Etcd(file) => &file.saved,
            Database::Member(_) | Database::Replayed(_) => return Err(WITHOUT_DIGEST.into()),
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
                let stream = ExportReader::new(&member.machine()?, &member.tables);
                snapshot::try_read(&mut bar.wrap_read(stream), keep)
            }
            Database::Replayed(member) => {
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
            Database::Member(member) => {
                let machine = member.machine()?;
                hash(&machine.store, &member.tables, revision)
            }
            Database::Replayed(member) => hash(&member.machine.store, &*member.view, revision),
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
        let (data_dir, _) = kv_etcd_files::dirs::own_dirs(Path::new(data_dir), None);
        let snap = data_dir.join("member/snap");
        stat(&snap.join("db"))?;
        MemberTables::open(&snap, timeout)
    }

    /// Opens the tables in `snap`, a subdirectory of the member's directory.
    fn open(snap: &Path, timeout: Duration) -> Result<MemberTables, Failure> {
        let member = snap.parent().unwrap_or(snap);
        let lock = retry_while_in_use(timeout, || disk::lock_dir(member))?;
        let open = || {
            // If the member stopped while a snapshot was replacing its storage engine's files, finish that replacement
            // first.
            successor::recover(&RealDisk, snap)?;
            Tables::open_offline(snap)
        };
        Ok(MemberTables {
            tables: open()?,
            _lock: lock,
        })
    }

    /// Returns true if the write-ahead log in `log` is readable, and has no entry that these tables lack.
    fn includes(&self, log: &Path) -> bool {
        let flushed = self.tables.flushed();
        let is_whole = |end: Option<Position>| end.is_none_or(|end| end.index <= flushed);
        wal::end(&RealDisk, log).is_ok_and(is_whole)
    }

    /// Loads the state machine, and fails if the tables are incomplete. A server would refuse such tables, but a
    /// restore from them would lose data silently.
    fn machine(&self) -> Result<Machine, Fault> {
        let machine = Machine::restore(&self.tables, &Default::default())?;
        let applied = machine.applied().map(|last| last.index);
        if applied == Some(self.tables.flushed()) {
            Ok(machine)
        } else {
            Err(Fault::damaged(
                "the tables of this member",
                "they are incomplete, probably because a restore was interrupted; restore the snapshot again",
            ))
        }
    }
}

/// The state of a stopped member after the last entry that its log records as committed.
pub struct Replayed {
    machine: Machine,
    view: Box<dyn View + Send + Sync>,
    /// Holds the directory lock.
    member: StoppedMember,
}

impl Replayed {
    /// Returns `None` if the log is not next to `snap`, is damaged, or does not continue the tables.
    fn open(snap: &Path) -> Option<Replayed> {
        if !snap.ends_with("member/snap") {
            return None;
        }

        let data_dir = snap.parent()?.parent()?;
        let member = StoppedMember::open(data_dir, None).ok()?;
        let (machine, view, _) = member.load(member.committed).ok()?;
        Some(Replayed {
            machine,
            view: Box::new(view),
            member,
        })
    }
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
