//! Notes that the data of a member must not be used, and moves it away.
//!
//! Such data is damaged or outdated, or belongs to a member that the cluster has replaced. The member then receives all
//! data from the others. The old files move to a subdirectory, but only after the leader has agreed: see `admission/`.
//!
//! The finding ends the process. It is saved in a file, the [`Note`], which is deleted when the last old file has been
//! moved. So the next start continues an interrupted repair.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kv_interfaces::{Fault, LocalCause, Reason, tables};
use kv_storage::disk::Disk;
use kv_storage::tables::{check_format, successor};
use kv_storage::{disk, wal};
use tracing::{info, warn};

use crate::admission::decide::choose_history;
use crate::admission::{self, FIND_PAUSE, Files, KnownMember, LocalMember, PeerPort};
use crate::identity::Identity;
use crate::initial::{InitialFlags, InitialState};
use crate::node::{Node, Unstarted};
use crate::options::{Environment, Options};
use crate::start::data_dir::{self, SAVED_PREFIX};

/// The file in the member's directory with the [`Note`].
const NOTE: &str = "repair";

/// The least time between two repairs: an hour. More damage shows a failing disk or a bug, and each repair saves files.
const REPAIR_INTERVAL_MS: u64 = 3_600_000;

/// The causes of a [`Note`].
const DAMAGED: &str = "damaged";
const OUTDATED: &str = "outdated";
const REMOVED: &str = "removed";
const DIVERGED: &str = "diverged";

/// What an operator does about damaged or outdated data.
pub const REMEDY: &str = "Delete no files: they may have the only copy of some writes. If other members are down, start \
    them, and then this one. If they have a leader and the data, move this member's directories aside, and start it. \
    Otherwise save what is intact with `kv utl salvage DATA_DIR FILE`, or restore a snapshot, which loses all later \
    writes: see docs/guides/damage.md";

/// How many times to ask whether the cluster has replaced a removed member. The member that answers may lag.
const LAG_ATTEMPTS: usize = 10;

/// Tells the next start that the data must not be used.
struct Note {
    /// The name of the directories for the old files, such as `old.damaged.1700000000000`: the cause, and the time of
    /// the finding in milliseconds.
    name: String,
    reason: String,
}

impl Note {
    fn cause(&self) -> &str {
        self.name.split('.').nth(1).unwrap_or_default()
    }
}

/// Checks and replaces the files of a member.
#[derive(Clone)]
pub struct Repair {
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    member: PathBuf,
    wal: PathBuf,
    snap: PathBuf,
}

/// Starts a member. The [`InitialState`] in `options` must be the result of [`admission::Admission::identify`].
///
/// If its data turns out to be damaged, now or later, call [`Repair::report_damage`] and start the process again.
pub async fn start(options: Options, environment: Environment) -> Result<Node, Fault> {
    open(options, environment).await?.start().await
}

/// The first half of [`start`]: moves unusable files aside, and opens the data.
pub async fn open(options: Options, environment: Environment) -> Result<OpenData, Fault> {
    let disk = environment.disk.clone();
    let repair = Repair::new(disk, &options.data_dir, options.wal_dir.as_deref());
    let note = repair.note()?;
    // `--force-new-cluster` abandons the other members, so this data is the only copy and must be used.
    let overrides_note = note.is_some() && options.force_new_cluster;
    match (note.filter(|_| !overrides_note), options.initial.state) {
        (None, _) => {}
        (Some(note), InitialState::Existing(Some(_))) => repair.save_files(&note)?,
        (Some(note), _) => return Err(Fault::Outdated(note.reason)),
    }

    Ok(OpenData {
        unstarted: Unstarted::open(options, environment).await?,
        overridden: overrides_note.then_some(repair),
    })
}

/// Data that is open, and still unchanged. Dropping it refuses the start.
pub struct OpenData {
    unstarted: Unstarted,
    /// Has the note that `--force-new-cluster` overrides.
    overridden: Option<Repair>,
}

impl OpenData {
    pub fn local_member(&self) -> &LocalMember {
        &self.unstarted.opened.local
    }

    pub async fn start(self) -> Result<Node, Fault> {
        let node = self.unstarted.start().await?;
        if let Some(repair) = self.overridden {
            repair.clear()?;
        }
        Ok(node)
    }
}

impl Repair {
    pub fn new(disk: Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> Repair {
        let (member, wal, snap) = data_dir::member_dirs(data_dir, wal_dir);
        Repair {
            disk,
            data_dir: data_dir.into(),
            member,
            wal,
            snap,
        }
    }

    /// Reads what the directories contain. `now` is the wall clock time in milliseconds.
    pub(crate) fn files(&self, initial: &InitialFlags, now: i64) -> Result<Files, Fault> {
        check_format(&*self.disk, &self.snap)?;
        let Some(note) = self.note()? else {
            if data_dir::is_blank(&*self.disk, &self.data_dir, Some(&self.wal))? {
                return Ok(Files::Empty);
            }
            return Ok(self
                .waiting_member(initial)
                .map_or(Files::Data, Files::EmptyLog));
        };

        match note.cause() {
            DAMAGED | OUTDATED | REMOVED => {}
            DIVERGED => return Ok(Files::Diverged),
            cause => {
                return Err(Fault::Unsupported(format!(
                    "{} has the unknown cause {cause:?}, probably from a newer version; upgrade kv",
                    self.member.join(NOTE).display()
                )));
            }
        }

        warn!(
            error = note.reason,
            "the data of this member must not be used; asking the other members to replace it"
        );

        let is_recent = |last: i64| last.abs_diff(now) < REPAIR_INTERVAL_MS;
        Ok(match note.cause() {
            REMOVED => Files::Replaced,
            _ if !self.has_begun(&note) && self.last_repair().is_some_and(is_recent) => {
                Files::FailingDisk
            }
            DAMAGED => Files::Damaged,
            _ => Files::Outdated,
        })
    }

    /// Ends a start that has failed for this `reason`. Returns the message for the operator.
    pub(crate) fn give_up(&self, reason: Reason) -> Result<Reason, Fault> {
        let Some(note) = self.note()? else {
            return Ok(reason);
        };
        if note.cause() == DIVERGED {
            return Ok(reason.map(|advice| format!("{}. {advice}", note.reason)));
        }

        // Let the next start read damaged data again: it may be the last copy. A start cannot detect outdated data.
        if note.cause() == DAMAGED && !self.has_begun(&note) {
            self.clear()?;
        }

        let cause = match note.cause() {
            REMOVED => Some(LocalCause::Removed),
            DAMAGED => reason.cause.or(Some(LocalCause::Damaged)),
            _ => reason.cause,
        };
        let finding = note.reason;
        let why = reason.text;
        let text = format!("{finding}; and the other members cannot replace it: {why}. {REMEDY}");
        Ok(Reason { text, cause })
    }

    /// Returns true if files may already have been moved.
    fn has_begun(&self, note: &Note) -> bool {
        self.disk.list(&self.snap.join(&note.name)).is_ok()
    }

    /// Returns this member's identity if it was admitted but has not received any data yet. Such a member would never
    /// notice its removal, because its log does not list the other members.
    fn waiting_member(&self, initial: &InitialFlags) -> Option<Identity> {
        let owner = wal::owner(&*self.disk, &self.wal).filter(|owner| owner.is_empty)?;
        let own = Identity {
            cluster_id: owner.cluster_id,
            member_id: owner.member_id,
        };
        // An initial member that has not voted yet is not waiting for data: it still founds the cluster.
        let founds = !owner.has_voted && initial.plan().is_ok_and(|plan| plan.identity == own);
        let has_data = successor::is_ahead(&*self.disk, &self.snap);
        (!founds && !has_data).then_some(own)
    }

    /// Called when the cluster has removed this member. Returns true if the cluster has another member at its address,
    /// and that address leads to this process. The next start then joins as that member.
    pub async fn can_rejoin(&self, node: &Node, port: &dyn PeerPort) -> bool {
        let own = node.identity();
        for _ in 0..LAG_ATTEMPTS {
            match port.find().await {
                // The responding member still reports this member's old identity, so it has not applied the removal
                // yet. Ask again.
                Ok(known) if known.own == own => tokio::time::sleep(FIND_PAUSE).await,
                Ok(known) => {
                    return address_is_ours(node, &known).await
                        && self.report_removal(node.clock().wall_ms()).is_ok();
                }
                Err(_) => return false,
            }
        }
        false
    }

    /// Makes the next start repair the damaged or outdated data. `now` is the wall clock time in milliseconds.
    pub fn report_damage(&self, fault: &Fault, now: i64) -> tables::Result<()> {
        let is_outdated = matches!(fault, Fault::Outdated(_));
        let cause = if is_outdated { OUTDATED } else { DAMAGED };
        self.write(cause, now, &fault.to_string())
    }

    /// Makes later starts fail until the operator has chosen a history. Returns `fault` with that advice.
    pub fn report_divergence(&self, fault: &Fault, now: i64) -> Fault {
        if let Err(error) = self.write(DIVERGED, now, &fault.to_string()) {
            warn!(error = %error, "cannot save why this member stops; do not start it again with this data");
        }
        Fault::Diverged(format!("{fault}. {}", choose_history()))
    }

    /// Makes the next start move away the files of this removed member.
    pub fn report_removal(&self, now: i64) -> tables::Result<()> {
        self.write(REMOVED, now, admission::REMOVED)
    }

    fn note(&self) -> tables::Result<Option<Note>> {
        let text = disk::read_text(&*self.disk, &self.member.join(NOTE))?;
        Ok(text.map(|text| {
            let (name, reason) = text.split_once('\n').unwrap_or_default();
            let name = format!("{SAVED_PREFIX}{name}");
            let reason = reason.into();
            Note { name, reason }
        }))
    }

    fn write(&self, cause: &str, now: i64, reason: &str) -> tables::Result<()> {
        let text = format!("{cause}.{now}\n{reason}");
        disk::replace_text(&*self.disk, &self.member, NOTE, &text)
    }

    fn clear(&self) -> tables::Result<()> {
        self.disk.remove(&self.member.join(NOTE))?;
        self.disk.sync_dir(&self.member)
    }

    /// Returns when the last damaged or outdated data was found that a repair has saved, in milliseconds.
    pub fn last_repair(&self) -> Option<i64> {
        let time = |path: &PathBuf| {
            let name = path.file_name()?.to_str()?.strip_prefix(SAVED_PREFIX)?;
            let (cause, time) = name.split_once('.')?;
            time.parse().ok().filter(|_| cause != REMOVED)
        };
        self.disk
            .list(&self.snap)
            .ok()?
            .iter()
            .filter_map(time)
            .max()
    }

    /// Moves the data and the log away, and deletes the note. Can be repeated after a crash. The files stay below their
    /// own directory, because it may be a separate file system.
    fn save_files(&self, note: &Note) -> tables::Result<()> {
        let disk = &*self.disk;
        let _lock = disk.lock(&self.member)?;
        for dir in [&self.snap, &self.wal] {
            let saved = dir.join(&note.name);
            disk.create_dir(&saved)?;
            info!(path = %saved.display(), "moving old files to another directory; if other members have lost data too, they may have the only copy of some writes, so keep them until the cluster has all data that you need");

            for path in disk.list(dir)? {
                let name = path.file_name().unwrap_or_default();
                // The log's directory may also contain files of other programs.
                let is_data = *dir == self.snap && data_dir::is_data(&name.to_string_lossy());
                if is_data || wal::is_own(name) {
                    disk.rename(&path, &saved.join(name))?;
                }
            }

            disk.sync_dir(&saved)?;
            disk.sync_dir(dir)?;
        }

        self.clear()
    }
}

/// Checks whether this process is reachable at the peer address of the `known` member. Returns false only if a
/// different member responds there.
async fn address_is_ours(node: &Node, known: &KnownMember) -> bool {
    let own = node.identity().member_id;
    let id = known.own.member_id;
    for (member, urls) in &known.members {
        if *member == id {
            node.links().learn(id, urls);
        }
    }

    let there = node.links().member_at_address(id, own).await;
    !there.is_ok_and(|there| there != own)
}

#[cfg(test)]
mod tests;
