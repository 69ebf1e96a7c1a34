//! Imports etcd's data directory once, into a subdirectory. etcd's files are only read.
//!
//! ```text
//! DATA/member/      etcd's files, until the operator deletes them
//! DATA/kv.tmp/      an import that is running or was interrupted; the next start deletes it
//! DATA/kv/          kv's data directory. It appears with one rename, when everything is synced
//! DATA/kv/imported  the end of etcd's log at that time, to notice if etcd runs again
//! DATA/kv.imported  a copy of it, so that the loss of DATA/kv never causes a second import
//! WAL/kv.wal/       kv's log, if --wal-dir is set
//! ```
//!
//! The import applies nothing. The database becomes kv's tables, and the later entries become kv's log, so the member
//! continues like after a restart: see "Import from etcd" in `docs/architecture.md`.

use std::fs;
use std::fs::File;
use std::io;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;
use std::path::absolute;
use std::time::Duration;
use std::time::Instant;

use tracing::info;
use tracing::warn;

use super::DATABASE;
use super::SNAP_DIR;
use super::WAL_DIR;
use super::database;
use super::database::Contents;
use super::directory::Directory;
use super::directory::Rules;
use super::wal;
use crate::error::Fault;
use crate::machine::Context;
use crate::machine::founding;
use crate::raft;
use crate::raft::Identity;
use crate::storage::Batch;
use crate::storage::Result;
use crate::storage::disk;
use crate::storage::disk::Disk;
use crate::storage::disk::RealDisk;
use crate::storage::engine;
use crate::storage::free_space;
use crate::storage::wal::Position;
use crate::telemetry;
use crate::text::format_duration;
use crate::text::human_size;
use crate::text::quote_for_shell;

const OWN_DIR: &str = "kv";
const UNFINISHED_DIR: &str = "kv.tmp";
const MARKER: &str = "imported";
const OUTER_MARKER: &str = "kv.imported";

/// The directory of kv's log inside `--wal-dir`. The name ends in `.wal`, because etcd deletes a `--wal-dir` that has
/// no such name, with all its contents.
const OWN_WAL_DIR: &str = "kv.wal";

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Disk space for the first log segments and the smallest storage engine.
const BASE_BYTES: u64 = 16 << 20;

/// The directories that `--data-dir` and `--wal-dir` name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dirs {
    pub data: PathBuf,
    pub wal: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub engine: engine::Kind,
    pub rules: Rules,
    /// True with `--enable-v2`, so that clients may need the keys of the v2 API.
    pub needs_v2: bool,
    /// True if `--initial-cluster` lists other members, from which lost data can be copied again.
    pub has_others: bool,
}

/// Returns the directories with kv's files. They differ from the given ones after an import.
pub fn own_dirs(data_dir: &Path, wal_dir: Option<&Path>) -> (PathBuf, Option<PathBuf>) {
    let given = Dirs {
        data: data_dir.into(),
        wal: wal_dir.map(PathBuf::from),
    };
    let dirs = if given.is_imported() {
        given.own()
    } else {
        given
    };
    (dirs.data, dirs.wal)
}

impl Dirs {
    pub fn is_imported(&self) -> bool {
        self.markers().iter().any(|marker| marker.exists())
    }

    fn markers(&self) -> [PathBuf; 2] {
        [
            self.data.join(OWN_DIR).join(MARKER),
            self.data.join(OUTER_MARKER),
        ]
    }

    /// Reads the file that marks the directory as imported, or else its copy. Returns an empty string if neither
    /// exists.
    fn marker(&self) -> Result<String> {
        let texts = self.markers().map(|path| disk::read_text(&RealDisk, &path));
        let first = texts.into_iter().find_map(Result::transpose);
        Ok(first.transpose()?.unwrap_or_default())
    }

    /// Returns true if the directory was imported, but kv's files are gone.
    pub fn has_lost_data(&self) -> Result<bool> {
        let own = self.own();
        Ok(self.is_imported() && raft::is_blank(&RealDisk, &own.data, own.wal.as_deref())?)
    }

    /// Returns true if `--wal-dir` has the log of an imported member.
    pub fn has_own_log(&self) -> bool {
        self.own().wal.is_some_and(|wal| wal.exists())
    }

    /// Returns true if any of etcd's files is present. All kinds are checked, so that one damaged file does not hide
    /// the others.
    pub fn has_etcd_files(&self) -> bool {
        let snap = self.data.join(SNAP_DIR);
        if !matches!(engine::find(&snap), Ok(None)) {
            return false;
        }
        let is_snap = |path: &PathBuf| path.extension().is_some_and(|it| it == "snap");
        // Recognise etcd's log files by their first frame, which is a short checksum record.
        let is_log =
            |path: &PathBuf| matches!(head(path)[..], [4..=8, 0, 0, 0, 0, 0, 0, _, 8, 4, ..]);
        database::is_database(&self.data.join(DATABASE))
            || RealDisk
                .list(&snap)
                .is_ok_and(|paths| paths.iter().any(is_snap))
            || wal::read::files(&self.etcd_wal()).is_ok_and(|paths| paths.iter().any(is_log))
    }

    /// Returns kv's directories after the import. None of them is inside etcd's directory `member`, which the operator
    /// deletes.
    pub fn own(&self) -> Dirs {
        let (data, member) = (
            self.data.join(OWN_DIR),
            self.data.join("member").canonicalize(),
        );
        let is_below = |wal: io::Result<PathBuf>, member: &io::Result<PathBuf>| matches!((wal, member), (Ok(wal), Ok(member)) if wal.starts_with(member));
        // Also check the unresolved path: deleting `member` removes a symbolic link in it, even if the link's target is
        // elsewhere.
        let is_in_member = |wal: &Path| {
            is_below(wal.canonicalize(), &member)
                || is_below(absolute(wal), &absolute(self.data.join("member")))
        };
        let wal = self.wal.as_ref();
        // If kv's log already exists in its data directory, keep it there. The check for `member` fails once the
        // operator has deleted that directory.
        let wal = wal.filter(|wal| !is_in_member(wal) && !data.join(WAL_DIR).exists());
        Dirs {
            wal: wal.map(|wal| wal.join(OWN_WAL_DIR)),
            data,
        }
    }

    pub fn etcd_wal(&self) -> PathBuf {
        self.wal.clone().unwrap_or_else(|| self.data.join(WAL_DIR))
    }

    /// The shell command that deletes etcd's files.
    fn removal(&self) -> String {
        let wal = self.own().wal.and(self.wal.as_ref());
        let wal = wal.map(|wal| format!(" {}/0*.wal", quote(wal)));
        let member = self.data.join("member");
        format!("rm -r {}{}", quote(&member), wal.unwrap_or_default())
    }

    /// The shell command that deletes kv's files, so that the next start imports again.
    fn undo(&self) -> String {
        let own = self.own();
        let paths = [own.data, self.data.join(OUTER_MARKER)]
            .into_iter()
            .chain(own.wal);
        format!(
            "rm -rf {}",
            Vec::from_iter(paths.map(|it| quote(&it))).join(" ")
        )
    }

    /// After an import, fails if etcd runs on its old files, or has added to them.
    pub fn check_one_history(&self) -> Result<()> {
        if let Err(fault @ Fault::InUse(_)) = database::lock(&self.data.join(DATABASE)) {
            return Err(fault);
        }
        let imported = self.marker()?;
        let (data, undo, removal) = (self.data.display(), self.undo(), self.removal());
        let change = match wal::read::fingerprint(&self.etcd_wal()) {
            Ok(None) => return Ok(()),
            Ok(Some(found)) if found == imported.trim() => {
                // Do not suggest deleting etcd's files if kv's data is lost: they may be the only copy.
                if !self.has_lost_data()? {
                    info!(
                        "etcd's files were imported earlier and are outdated. To delete them: {removal}"
                    );
                }
                return Ok(());
            }
            Ok(Some(_)) => format!("etcd has run on {data} since kv imported it"),
            Err(fault) => {
                format!("cannot tell whether etcd has run since kv imported {data} ({fault})")
            }
        };
        Err(Fault::Misconfigured(format!(
            "{change}, so each may have writes that the other lacks. Choose one history, the same on all members. To \
             keep kv's data: {removal}. To import etcd's data again: {undo}"
        )))
    }
}

fn quote(path: &Path) -> String {
    quote_for_shell(&path.to_string_lossy())
}

/// The first bytes of a file; none if it cannot be read.
fn head(path: &Path) -> Vec<u8> {
    let mut head = Vec::new();
    let read = File::open(path).and_then(|file| file.take(20).read_to_end(&mut head));
    read.map(|_| head).unwrap_or_default()
}

/// Imports etcd's files, unless that was done before. After a failure, the directories are as they were. Blocks.
pub fn run(dirs: &Dirs, options: &Options) -> Result<()> {
    match dirs.is_imported() {
        true => dirs.check_one_history()?,
        false => import(dirs, options).map_err(|fault| explain(dirs, fault))?,
    }
    if !dirs.data.join(OUTER_MARKER).exists() {
        disk::replace_text(&RealDisk, &dirs.data, OUTER_MARKER, &dirs.marker()?)?;
    }
    if dirs.has_lost_data()? {
        if !options.has_others {
            return Err(lost_data(dirs));
        }
        warn!("{}", lost_data(dirs));
        warn!("trying to get the data from the other members");
    }
    Ok(())
}

/// The error for an imported member whose files are gone. etcd's files lack its later writes and votes.
fn lost_data(dirs: &Dirs) -> Fault {
    Fault::Misconfigured(format!(
        "kv has imported {} before, but its data in {} is missing. Put it back, or restore a snapshot there. To give \
         up all writes since the import, on all members: {}",
        dirs.data.display(),
        dirs.own().data.display(),
        dirs.undo()
    ))
}

/// Adds advice to the error of an import.
fn explain(dirs: &Dirs, fault: Fault) -> Fault {
    let reason = match fault {
        Fault::Damaged { place, reason } => format!(
            "damage in {place}: {reason}. If the other members are healthy, start this one with empty \
                 directories and --initial-cluster-state=existing once they run kv; otherwise restore a snapshot"
        ),
        _ if fault.is_full() => format!("{fault}. Free some disk space, and start again"),
        _ => fault.to_string(),
    };
    Fault::Misconfigured(format!(
        "cannot import etcd's data directory {}: {reason}. etcd's files were not changed",
        dirs.data.display()
    ))
}

fn import(dirs: &Dirs, options: &Options) -> Result<()> {
    if options.engine == engine::Kind::Memory {
        let reason = "the memory engine cannot store it; use --storage-engine=sled or redb";
        return Err(Fault::Misconfigured(reason.into()));
    }
    check_target(dirs)?;
    let _locks = (
        disk::lock_dir(&dirs.data)?,
        database::lock(&dirs.data.join(DATABASE))?,
    );
    // Another process may have finished an import before the lock was taken.
    check_target(dirs)?;
    let own = dirs.own();
    let start = Instant::now();
    let directory = Directory::read(&dirs.data, &dirs.etcd_wal(), options.rules)?;
    if directory.has_v2_keys && options.needs_v2 {
        return Err(Fault::Misconfigured(format!(
            "{V2_WARNING}. Copy them from etcd with a v2 client, start kv once without --enable-v2, and write them again"
        )));
    }
    let unfinished = Dirs {
        data: dirs.data.join(UNFINISHED_DIR),
        wal: own.wal,
    };
    let remove_unfinished = || {
        let mut dirs = unfinished.wal.iter().chain([&unfinished.data]);
        dirs.try_for_each(|dir| disk::remove_if_there(&RealDisk, dir))
    };
    remove_unfinished()?;
    // The size of the database file is an upper bound for the needed space. Read the data for an exact size only if
    // that bound does not fit.
    if check_space(dirs, needed_bytes(&directory, None)).is_err() {
        let contents = directory.database.read(&mut |_, _| Ok(()))?;
        check_space(dirs, needed_bytes(&directory, Some(&contents)))?;
    }
    announce(&directory, dirs);
    // Create the temporary data directory before the log, because its presence marks the log as unfinished.
    RealDisk.create_dir(&unfinished.data)?;
    let contents = write(&directory, &unfinished, options.engine).inspect_err(|_| {
        // Report the original error. The next start deletes any files that remain.
        remove_unfinished().ok();
    })?;
    RealDisk.rename(&unfinished.data, &own.data)?;
    RealDisk.sync_dir(&dirs.data)?;
    report(&format!(
        "imported {} keys up to revision {} in {}. etcd's files are outdated from the first write on; to go back to \
         etcd, use `kv utl export`. To delete them: {}",
        contents.status.total_keys,
        contents.status.revision,
        format_duration(Duration::from_millis(start.elapsed().as_millis() as u64)),
        dirs.removal()
    ));
    if directory.members.current.len() > 1 {
        report(
            "kv and etcd cannot be members of one cluster: this member serves clients once a majority runs kv",
        );
    }
    Ok(())
}

/// Fails unless the directories for kv's files are unused, and on the same disk as etcd's.
pub fn check_target(dirs: &Dirs) -> Result<()> {
    if dirs.has_own_log() && !dirs.data.join(UNFINISHED_DIR).exists() {
        return Err(lost_data(dirs));
    }
    let own = dirs.own().data;
    if fs::symlink_metadata(&own).is_ok() {
        let reason = format!("kv needs {} for its files; move it away", own.display());
        return Err(Fault::Misconfigured(reason));
    }
    // Require the same disk: in a container, only etcd's disk may be persistent, and every restart would then import
    // again.
    let disk = |path: &Path| path.metadata().map(|it| it.dev());
    match (disk(&dirs.data), disk(&dirs.data.join(SNAP_DIR))) {
        (Ok(outer), Ok(inner)) if outer != inner => Err(Fault::Misconfigured(format!(
            "etcd's database is on another disk than {}, where kv would store its files; mount that disk at the data \
             directory, with etcd's files in its subdirectory member",
            own.display()
        ))),
        _ => Ok(()),
    }
}

pub const V2_WARNING: &str = "etcd has keys of the v2 API, and kv does not import those";

/// Describes the program that wrote the database, such as `etcd 3.6`.
pub fn origin(database: &database::Database) -> String {
    let versions = [&database.storage_version, &database.cluster_version];
    // Ignore version 3.0, which a new cluster has until all its members have started.
    let version = versions
        .into_iter()
        .find(|it| !matches!(it.as_str(), "" | "3.0.0"));
    version.map_or("etcd".into(), |it| {
        format!("etcd {}", it.strip_suffix(".0").unwrap_or(it))
    })
}

fn announce(directory: &Directory, dirs: &Dirs) {
    let Directory { database, log, .. } = directory;
    report(&format!(
        "found the data of {} in {}: member {:x} of cluster {:x}, a database of {}, and {} later log entries. \
         Importing it into {}; etcd's files stay unchanged",
        origin(database),
        dirs.data.display(),
        log.metadata.member_id,
        log.metadata.cluster_id,
        human_size(database.size()),
        log.last_index - directory.applied.index,
        dirs.own().data.display()
    ));
    for warning in warnings(directory) {
        warn!("{warning}");
    }
}

/// Returns the warnings that an operator should read before the import of `directory`.
pub fn warnings(directory: &Directory) -> Vec<String> {
    let torn = format!(
        "etcd's log ends with an incomplete write after entry {}, which is ignored. That is normal after a crash, but \
         not after a copy",
        directory.log.last_index
    );
    let alarm = "etcd has an active alarm, which stays active; see `kv ctl alarm list`";
    let change = "etcd's log has a change of members that is not known to be committed; let etcd finish it first";
    let all = [
        (directory.has_v2_keys, V2_WARNING.into()),
        (directory.log.is_torn, torn),
        (directory.has_alarms, alarm.into()),
        (directory.changes_members, change.into()),
    ];
    let warnings = all.into_iter().filter(|(applies, _)| *applies);
    warnings.map(|(_, text)| text).collect()
}

/// Logs a step of the import. At a terminal, the log shows only warnings, so the text is printed.
fn report(text: &str) {
    info!("{text}");
    telemetry::tell(text);
}

/// Estimates the disk space for kv's tables. Without `contents`, all pages of the database count as used.
pub fn table_bytes(database: &database::Database, contents: Option<&Contents>) -> u64 {
    let bytes = contents.map_or(database.size(), |it| it.bytes + 16 * it.records);
    BASE_BYTES + bytes + bytes / 4
}

/// Estimates the disk space for the import of `directory`. Each log entry is stored again when it is applied.
pub fn needed_bytes(directory: &Directory, contents: Option<&Contents>) -> u64 {
    table_bytes(&directory.database, contents) + 2 * directory.log_bytes
}

/// Fails unless a member could still accept writes after `needed` more bytes are stored in the data directory. Returns
/// the free bytes, if they are known.
pub fn check_space(dirs: &Dirs, needed: u64) -> Result<Option<u64>> {
    let Some((free, size)) = RealDisk.free(&dirs.data) else {
        return Ok(None);
    };
    // Add twice the threshold for low disk space: a member allocates a reserve file, and rejects writes if the
    // remaining space is below that threshold.
    let needed = needed + 2 * free_space::low(size);
    match needed <= free {
        true => Ok(Some(free)),
        false => Err(Fault::Misconfigured(format!(
            "it needs {} of free disk space, but only {} are free; delete other files or enlarge the disk",
            human_size(needed),
            human_size(free)
        ))),
    }
}

/// Creates a complete member in `dirs`.
fn write(directory: &Directory, dirs: &Dirs, engine: engine::Kind) -> Result<Contents> {
    let Directory {
        database,
        log,
        applied,
        ..
    } = directory;
    let identity = Identity {
        cluster_id: log.metadata.cluster_id,
        member_id: log.metadata.member_id,
    };
    let mut member =
        raft::Imported::create(&dirs.data, dirs.wal.as_deref(), engine, identity, *applied)?;
    let mut reported = Instant::now();
    let contents = database.read(&mut |records, share| {
        if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            report(&format!("importing etcd's data: {:.0}%", share * 100.0));
        }
        member.write(records)
    })?;
    directory.convert_log(&mut |position, entry| member.append(position, &entry))?;
    let index = log.state.commit.max(applied.index);
    let term = log.term_at(index)?;
    let last_term = log.state.term.max(log.term_at(log.last_index)?);
    let committed = Position { term, index };
    member.finish(last_records(directory, &contents), committed, last_term)?;
    let end = wal::read::fingerprint(&log.dir)?.unwrap_or_default();
    disk::replace_text(&RealDisk, &dirs.data, MARKER, &end)?;
    Ok(contents)
}

/// Returns the records that store the cluster's members and the last applied entry.
fn last_records(directory: &Directory, contents: &Contents) -> Batch {
    let (members, mut batch) = (&directory.members, Batch::default());
    let mut cluster = directory.database.cluster.clone();
    let removed = members.removed.iter().copied();
    cluster.set_imported(&mut batch, removed);
    let membership = members.membership();
    cluster.set_membership(&mut batch, &membership);
    for member in members.current.values() {
        cluster.set_attributes(&mut batch, member.id, &member.name, &member.client_urls);
    }
    let context = Context {
        index: directory.applied.index,
        term: directory.applied.term,
        ..Context::default()
    };
    founding::continue_etcd(
        &mut cluster,
        &mut batch,
        &contents.status,
        context,
        &membership,
    );
    batch
}
