//! Restores a snapshot into a data directory, for a member of a new cluster.
//!
//! The member looks as if it had applied its initial membership entries and then purged its log. All members are
//! restored from the same snapshot, so they have the same tables. They elect a leader and continue from there.
//!
//! The ID of the new cluster depends on the restored data. So the new members reject the members of the snapshot's
//! source cluster, and members that were restored from other data.
//!
//! The log is written first and the applied index last, so a server rejects a directory from an interrupted restore.

use std::cmp::Reverse;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use kv_interfaces::tables::Batch;
use kv_interfaces::{Fault, LocalCause, Reason, reason};
use kv_state::cluster;
use kv_state::machine::snapshot::{ReadError, Status};
use kv_state::machine::{EntryContext, founding};
use kv_storage::disk::RealDisk;
use kv_storage::tables::Tables;
use kv_storage::wal;
use kv_storage::wal::Position;
use kv_text::go;
use tracing::info;

use super::data_dir::{DataDir, LOST_AND_FOUND, member_dirs};
use super::imported;
use crate::identity::Identity;
use crate::initial::{InitialFlags, Plan};
use crate::log::entry;
use crate::log::entry::Membership;

/// The Raft term of the first membership entries of a restored cluster.
const TERM: u64 = 1;

/// The options of a restore.
#[derive(Clone, Debug)]
pub struct Restore {
    pub data_dir: PathBuf,
    /// Directory of the log, if not inside the data directory.
    pub wal_dir: Option<PathBuf>,
    pub initial: InitialFlags,
    /// How many revisions the restore adds to the snapshot's last revision (`--bump-revision`). If not zero, all
    /// earlier revisions are marked as compacted.
    pub skipped: u64,
}

impl Restore {
    /// Computes the member's identity and checks that the target directories are unused. Changes nothing.
    pub fn plan(self) -> Result<Planned, Fault> {
        let plan = self.initial.plan()?;
        let InitialFlags { name, cluster, .. } = &self.initial;
        let checked = cluster.check_advertised(name, &self.initial.advertise_peer_urls);
        checked.map_err(Fault::Misconfigured)?;

        if !is_vacant(&self.data_dir) && !has_only_leftovers(&self.data_dir) {
            let dir = self.data_dir.display().to_string();
            let text = format!(
                "data-dir {} not empty or could not be read",
                go::quote_text(&dir)
            );
            let reason = Reason::new(LocalCause::DirectoryNotEmpty, text);
            return Err(Fault::Misconfigured(reason));
        }
        if let Some(wal) = &self.wal_dir
            && wal.exists()
            && !has_only_leftovers(wal)
        {
            let wal = wal.display().to_string();
            return Err(Fault::WrongFiles(format!(
                "wal-dir {} exists",
                go::quote_text(&wal)
            )));
        }

        Ok(Planned {
            restore: self,
            plan,
        })
    }
}

/// Returns true if `dir` is empty or missing.
fn is_vacant(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}

/// Returns true if `dir` contains only what the wipe of a member leaves: `lost+found` of a mount point, which cannot be
/// created or removed, or the files that an import has moved aside.
fn has_only_leftovers(dir: &Path) -> bool {
    let names = fs::read_dir(dir).into_iter().flatten().flatten();
    let names: Vec<_> = names.map(|entry| entry.file_name()).collect();
    let is_leftover = |name: &OsString| {
        let name = name.to_string_lossy();
        name == LOST_AND_FOUND || name.starts_with("member.etcd") || name.starts_with("kv.old.")
    };
    !names.is_empty() && names.iter().all(is_leftover)
}

/// Removes the log and the tables of a failed restore. Other files stay, because another program may have put them into
/// the directory meanwhile.
fn remove_files(dir: &DataDir) -> std::io::Result<()> {
    for entry in fs::read_dir(&dir.wal)? {
        let entry = entry?;
        if wal::is_own(&entry.file_name()) {
            fs::remove_file(entry.path())?;
        }
    }
    fs::remove_dir_all(&dir.snap)
}

/// Removes those of `dirs` that are empty. Otherwise they would block the next attempt.
fn remove_empty(dirs: &[PathBuf]) {
    for dir in dirs {
        fs::remove_dir(dir).ok();
    }
}

/// A function that reads a snapshot. It passes all records to a callback, and returns their summary.
pub(crate) type ReadSnapshot<'a> =
    dyn FnMut(&mut dyn FnMut(Batch) -> Result<(), Fault>) -> Result<Status, ReadError> + 'a;

/// A restore that has passed its checks.
pub struct Planned {
    restore: Restore,
    plan: Plan,
}

impl Planned {
    /// Creates the member from `snapshot`, whose `status` was read before. After a failure, everything that was
    /// created is removed.
    pub fn run_from(
        &self,
        status: &Status,
        snapshot: &mut ReadSnapshot<'_>,
    ) -> Result<(), ReadError> {
        let created = self.missing_dirs();

        // If the directory cannot be opened, delete no file: it may belong to another process.
        let dir = self.open()?;
        let done = self.fill(&dir, status, snapshot);
        if done.is_err() {
            // Ignore a failed cleanup, and report the error of the restore. A server refuses to start with any files
            // that remain.
            let _ = remove_files(&dir);
            remove_empty(&created);
        }
        done
    }

    /// Returns the directories that [`Planned::open`] would create, each before its parent.
    fn missing_dirs(&self) -> Vec<PathBuf> {
        let data_dir = &self.restore.data_dir;
        let (member, wal, snap) = member_dirs(data_dir, self.restore.wal_dir.as_deref());
        let mut missing = vec![snap, wal, member, data_dir.clone()];
        missing.retain(|dir| !dir.exists());
        missing.sort_by_key(|dir| Reverse(dir.components().count()));
        missing
    }

    /// Locks the directory and checks it again: another process may have used it since [`Restore::plan`].
    pub(crate) fn open(&self) -> Result<DataDir, Fault> {
        let Restore {
            data_dir, wal_dir, ..
        } = &self.restore;
        let created = self.missing_dirs();

        let opened = DataDir::open(&RealDisk, data_dir, wal_dir.as_deref());
        if let Err(Fault::Io { .. }) = &opened {
            remove_empty(&created);
        }

        let dir = opened?;
        if dir.has_log || dir.has_data {
            Err(Fault::WrongFiles(format!(
                "another process has created a member in {}; choose another --data-dir",
                data_dir.display()
            )))
        } else {
            Ok(dir)
        }
    }

    pub(crate) fn fill(
        &self,
        dir: &DataDir,
        status: &Status,
        snapshot: &mut ReadSnapshot<'_>,
    ) -> Result<(), ReadError> {
        let identity = self.identity(status);
        let start = Position {
            term: TERM,
            index: self.plan.members.len() as u64,
        };
        let log = imported::create_log(&dir.wal, identity, start)?;
        // Save a vote for an arbitrary member, so that no election can succeed in this term.
        let first = self.plan.members.keys().next();
        imported::close_log(&log, TERM, first.copied().unwrap_or_default(), start)?;

        let tables = Tables::open_offline(&dir.snap)?;
        info!("Trimming membership information from the backend...");
        let found = snapshot(&mut |mut records| {
            founding::forget_cluster(&mut records);
            tables.load(records)
        })?;
        if found != *status {
            return Err(Fault::damaged("snapshot", "the file changed during the restore").into());
        }

        let context = EntryContext {
            index: start.index,
            term: start.term,
            ..EntryContext::default()
        };
        let membership = self.membership()?;
        let record = entry::membership_record(&membership);
        let skipped = self.restore.skipped;
        let last = founding::found(&tables, status, context, &record, skipped)?;

        self.log_result(identity, status.revision);
        Ok(imported::close_tables(dir, &tables, last, start)?)
    }

    /// Returns the identity. The member ID is derived from the flags; the cluster ID also depends on the restored data.
    pub fn identity(&self, status: &Status) -> Identity {
        let ids: Vec<u64> = self.plan.members.keys().copied().collect();
        let data = [status.state_hash, self.restore.skipped];
        Identity {
            cluster_id: cluster::restored_cluster_id(&ids, &data),
            ..self.plan.identity
        }
    }

    /// Logs the revision bump and the new members, as etcdutl does. `latest` is the snapshot's last revision.
    fn log_result(&self, identity: Identity, latest: i64) {
        let skipped = self.restore.skipped;
        if skipped > 0 {
            let first = latest.saturating_add_unsigned(skipped);
            info!(
                "latest-revision" = latest,
                "bump-amount" = skipped,
                "new-latest-revision" = first,
                "bumping latest revision"
            );
            info!(revision = first, "marking revision compacted");
        }

        for id in self.plan.members.keys() {
            info!(
                "cluster-id" = format!("{:x}", identity.cluster_id),
                "added-peer-id" = format!("{id:x}"),
                "added member"
            );
        }
    }

    fn membership(&self) -> Result<Membership, Fault> {
        let members = &self.plan.members;
        let voters = members.keys().copied().collect();
        let membership = Membership::new(vec![voters], members.clone());
        membership.map_err(|error| Fault::Misconfigured(reason!("{error}")))
    }
}
