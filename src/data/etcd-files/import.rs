//! Imports etcd's data directory once, into a subdirectory. etcd's files are only read.
//!
//! The import applies nothing. The database becomes kv's tables, and the later entries become kv's log, so the member
//! continues like after a restart: see `docs/internals/etcd-files.md`.

use std::time::{Duration, Instant};

use kv_interfaces::tables::{Batch, Result};
use kv_interfaces::{Fault, Reason, disk_space, reason};
use kv_raft::Identity;
use kv_runtime::telemetry;
use kv_state::machine::{EntryContext, founding};
use kv_storage::disk;
use kv_storage::disk::{Disk, RealDisk};
use kv_storage::wal::Position;
use kv_text::{format_duration, human_size};
use tracing::{info, warn};

use super::database::Contents;
use super::directory::{EtcdDirectory, Peers, Rules};
use super::dirs::{Dirs, MARKER, check_target};
use super::{DATABASE, ambiguity, database, wal};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Bytes of disk space that even an empty member needs, for its first log segments and its tables.
const BASE_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub rules: Rules,
    /// True with `--enable-v2`, so that clients may need the keys of the v2 API.
    pub needs_v2: bool,
}

/// Imports etcd's files, unless that was done before. After a failure, the directories are as they were. Blocks.
///
/// [`Dirs::finish_import`] makes the import final.
pub fn run(dirs: &Dirs, options: &Options) -> Result<Peers> {
    let directory = if dirs.is_imported() {
        dirs.check_one_history()?;
        EtcdDirectory::read(&dirs.data, &dirs.etcd_wal(), options.rules)
    } else {
        import(dirs, options)
    };

    let peers = directory.and_then(|directory| directory.peers());
    peers.map_err(|fault| explain(dirs, fault))
}

/// Adds advice to the error of an import.
fn explain(dirs: &Dirs, fault: Fault) -> Fault {
    let reason = match fault {
        Fault::Damaged { place, reason } => reason!(
            "damage in {place}: {reason}. If the other members are healthy, move the directories of this one \
             away, and start it with --initial-cluster-state=existing once they run kv; otherwise restore a snapshot, \
             which loses all later writes"
        ),
        _ if fault.is_full() => {
            Reason::from(fault).map(|text| text + ". Free some disk space, and start again")
        }
        _ => fault.into(),
    };

    let dir = dirs.data.display();
    let reason = reason.context(format!("cannot import etcd's data directory {dir}"));
    Fault::CannotImport(reason.map(|text| text + ". etcd's files were not changed"))
}

fn import(dirs: &Dirs, options: &Options) -> Result<EtcdDirectory> {
    check_target(dirs)?;
    let _locks = (
        disk::lock_dir(&dirs.data)?,
        database::lock(&dirs.data.join(DATABASE))?,
    );
    // Another process may have finished an import before the lock was taken.
    check_target(dirs)?;

    let start = Instant::now();
    let directory = EtcdDirectory::read(&dirs.data, &dirs.etcd_wal(), options.rules)?;
    if directory.has_v2_keys && options.needs_v2 {
        return Err(Fault::CannotImport(reason!(
            "{V2_WARNING}. Copy them from etcd with a v2 client, start kv once without --enable-v2, and write them again"
        )));
    }
    ambiguity::check(&directory, false)?;

    let unfinished = dirs.unfinished();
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
    let contents = write(&directory, &unfinished).inspect_err(|_| {
        // Report the original error. The next start deletes any files that remain.
        remove_unfinished().ok();
    })?;
    dirs.retire_outdated_dirs()?;
    RealDisk.rename(&unfinished.data, &dirs.own().data)?;
    RealDisk.sync_dir(&dirs.data)?;
    dirs.rename_log()?;

    report(&format!(
        "imported {} keys up to revision {} in {}. etcd's files are outdated from the first write on; to go back to \
         etcd, use `kv utl export --data-dir=DIR --to=NEW`",
        contents.status.total_keys,
        contents.status.revision,
        format_duration(Duration::from_millis(start.elapsed().as_millis() as u64))
    ));
    if directory.members.current.len() > 1 {
        report(
            "kv and etcd cannot be members of one cluster: this member serves clients once a majority runs kv",
        );
    }
    Ok(directory)
}

pub(crate) const V2_WARNING: &str = "etcd has keys of the v2 API, and kv does not import those";

/// Describes the program that wrote the database, such as `etcd 3.6`.
pub fn origin(database: &database::Database) -> String {
    let versions = [&database.storage_version, &database.cluster_version];
    // Ignore version 3.0, which a new cluster has until all its members have started.
    let version = versions
        .into_iter()
        .find(|version| !matches!(version.as_str(), "" | "3.0.0"));
    version.map_or("etcd".into(), |version| {
        format!("etcd {}", version.strip_suffix(".0").unwrap_or(version))
    })
}

fn announce(directory: &EtcdDirectory, dirs: &Dirs) {
    let EtcdDirectory { database, log, .. } = directory;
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
pub fn warnings(directory: &EtcdDirectory) -> Vec<String> {
    let torn = format!(
        "etcd's log ends with an incomplete write after entry {}, which is ignored. That is normal after a crash, but \
         not after a copy",
        directory.log.last_index
    );
    let alarm =
        "etcd has an active alarm, which stays active; see `kv alarm list --endpoints=THIS_MEMBER`";

    let all = [
        (directory.has_v2_keys, V2_WARNING.into()),
        (directory.log.is_torn, torn),
        (directory.has_alarms, alarm.into()),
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
    let bytes = contents.map_or(database.size(), |contents| {
        contents.bytes + 16 * contents.records
    });
    BASE_BYTES + bytes + bytes / 4
}

/// Estimates the disk space for the import of `directory`. Each log entry is stored again when it is applied.
pub fn needed_bytes(directory: &EtcdDirectory, contents: Option<&Contents>) -> u64 {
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
    let needed = needed + 2 * disk_space::low(size);
    if needed <= free {
        Ok(Some(free))
    } else {
        Err(Fault::NoResource(reason!(
            "it needs {} of free disk space, but only {} are free; delete other files or enlarge the disk",
            human_size(needed),
            human_size(free)
        )))
    }
}

/// Creates a complete member in `dirs`.
fn write(directory: &EtcdDirectory, dirs: &Dirs) -> Result<Contents> {
    let EtcdDirectory {
        database,
        log,
        applied,
        ..
    } = directory;
    let identity = Identity {
        cluster_id: log.metadata.cluster_id,
        member_id: log.metadata.member_id,
    };
    let member = kv_raft::Imported::create(&dirs.data, dirs.wal.as_deref(), identity, *applied)?;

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
fn last_records(directory: &EtcdDirectory, contents: &Contents) -> Batch {
    let members = &directory.members;
    let mut batch = Batch::default();
    let mut cluster = directory.database.cluster.clone();
    let removed = members.removed.iter().copied();
    cluster.set_imported(&mut batch, removed);

    let membership = members.membership();
    cluster.set_membership(&mut batch, &membership);
    for member in members.current.values() {
        cluster.set_attributes(&mut batch, member.id, &member.name, &member.client_urls);
    }

    let context = EntryContext {
        index: directory.applied.index,
        term: directory.applied.term,
        ..EntryContext::default()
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
