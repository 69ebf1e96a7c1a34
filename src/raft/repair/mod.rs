//! Determines the identity under which a member starts, and replaces data that must not be used.
//!
//! A member with valid data starts under the identity in its log. [`Repair::identify`] asks the other members for an
//! identity if this member
//!
//! * has no data: it is new, or its disk was lost,
//! * has damaged or outdated data: it may have forgotten votes and entries that it acknowledged,
//! * was removed, and the cluster has another member at its address. That happens if it was started while its disk was
//!   not mounted, and was replaced.
//!
//! In all three cases the member joins as a [`Newcomer`], and receives all data from the other members. Old files are
//! moved to a subdirectory, but only after the other members have agreed.
//!
//! The finding ends the process. It is saved in a file, the [`Note`], which is deleted when the last old file has been
//! moved. So the next start continues an interrupted repair.

mod join_flag;
mod joining;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kv_base::{Fault, tables};
use kv_runtime::clock::Clock;
use kv_storage::disk::Disk;
use kv_storage::{disk, successor, wal};
use tokio::time::Instant;
use tracing::{info, warn};

pub use self::join_flag::{Locate, Obstacle, Roster};
pub use self::joining::Joining;
use super::identity::Identity;
use super::node::Node;
use super::options::{Environment, Options};
use super::start::data_dir::SAVED_PREFIX;
use super::start::initial::{Initial, InitialCluster, InitialState};
use super::start::newcomer::{Find, KnownMember, Newcomer};
use super::start::{data_dir, newcomer};

/// The file in the member's directory with the [`Note`].
const NOTE: &str = "repair";

/// The least time between two repairs: an hour. More damage shows a failing disk or a bug, and each repair saves files.
const REPAIR_INTERVAL_MS: u64 = 3_600_000;

/// The causes of a [`Note`].
const DAMAGED: &str = "damaged";
const OUTDATED: &str = "outdated";
const REMOVED: &str = "removed";

/// What an operator does about damaged or outdated data.
pub const REMEDY: &str = "If other members have the data, start this member with empty directories. Otherwise restore a \
    snapshot: see docs/guides/damage.md";

/// How long this member tries to reach another member, to ask for its own identity.
const FIND_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two attempts to reach another member.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// How many times to ask whether the cluster has replaced a removed member. The member that answers may lag.
const LAG_ATTEMPTS: usize = 10;

/// The outcome of a newcomer's negotiation with the other members.
pub type Decision<'a> = BoxFuture<'a, Result<InitialState, String>>;

/// Serves a newcomer on this member's peer addresses until the decision is made.
pub type Receive<'a> = dyn Fn(Arc<Newcomer>, Decision<'a>) -> Decision<'a> + Send + Sync + 'a;

/// Tells the next start that the data must not be used.
struct Note {
    /// The name of the directories for the old files, such as `old.damaged.1700000000000`: the cause, and the time of
    /// the finding in milliseconds.
    name: String,
    reason: String,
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

/// Starts a member. The [`InitialState`] in `options` must be the result of [`Repair::identify`].
///
/// If its data turns out to be damaged, now or later, call [`Repair::report_damage`] and start the process again.
pub async fn start(options: Options, environment: Environment) -> Result<Node, Fault> {
    let disk = environment.disk.clone();
    let repair = Repair::new(disk, &options.data_dir, options.wal_dir.as_deref());
    match (repair.note()?, options.initial.state) {
        (None, _) => {}
        (Some(_), _) if options.force_new_cluster => {
            // `--force-new-cluster` abandons the other members, so this data is the only copy and must be used.
            let node = Node::start(options, environment).await?;
            return repair.clear().map(|()| node);
        }
        (Some(note), InitialState::Existing(Some(_))) => repair.save_files(&note)?,
        (Some(note), _) => return Err(Fault::Outdated(note.reason)),
    }
    Node::start(options, environment).await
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

    /// Determines how this member starts: with its data, as a founder, or under an identity from the other members.
    /// Changes nothing in the data directory except the note.
    ///
    /// `now` is the wall clock time in milliseconds.
    pub async fn identify(
        &self,
        initial: &Initial,
        now: i64,
        joining: Joining<'_, '_>,
    ) -> Result<InitialState, Fault> {
        match self.note()? {
            Some(note) => self.replace_data(&note, initial, now, joining).await,
            _ if data_dir::is_blank(&*self.disk, &self.data_dir, Some(&self.wal))? => {
                joining.found_or_join(initial).await
            }
            _ => self.resume(initial, now, &joining).await,
        }
    }

    /// Like [`Repair::identify`], for a member with `--join`. It never founds a cluster.
    pub async fn identify_or_join(
        &self,
        initial: &Initial,
        locate: &Locate<'_>,
        clock: &dyn Clock,
        joining: Joining<'_, '_>,
    ) -> Result<InitialState, Fault> {
        let initial = &Initial {
            cluster: InitialCluster::parse(""),
            state: InitialState::Existing(None),
            ..initial.clone()
        };
        let is_blank = data_dir::is_blank(&*self.disk, &self.data_dir, Some(&self.wal))?;
        let admitted = self.waiting_member(initial);
        if self.note()?.is_some() || !is_blank && admitted.is_none() {
            return self.identify(initial, clock.wall_ms(), joining).await;
        }
        let own = join_flag::join(initial, admitted, locate, clock, &joining).await?;
        if admitted.is_some_and(|admitted| admitted != own) {
            // The empty log has the former identity.
            self.write(REMOVED, clock.wall_ms(), &newcomer::removed_message())?;
        }
        Ok(InitialState::Existing(Some(own)))
    }

    /// Asks the other members to replace this member. Their leader does that only with a quorum without this member.
    async fn replace_data(
        &self,
        note: &Note,
        initial: &Initial,
        now: i64,
        mut joining: Joining<'_, '_>,
    ) -> Result<InitialState, Fault> {
        warn!(
            error = note.reason,
            "the data of this member must not be used; asking the other members to replace it"
        );
        let is_damaged = note.name.contains(DAMAGED);
        if is_damaged {
            // Do not wait for a mount: the damaged data was just read from the disk.
            joining.wait = Duration::ZERO;
        }
        let has_begun = self.disk.list(&self.snap.join(&note.name)).is_ok();
        let is_recent = |last: i64| last.abs_diff(now) < REPAIR_INTERVAL_MS;
        let is_too_soon =
            !has_begun && !note.name.contains(REMOVED) && self.last_repair().is_some_and(is_recent);
        let joined = if is_too_soon {
            Err("it was repaired less than an hour ago, so its disk may be failing".into())
        } else {
            joining.replace(initial, note.name.contains(OUTDATED)).await
        };
        // Let the next start read damaged data again: it may be the last copy. A start cannot detect outdated data.
        if joined.is_err() && is_damaged && !has_begun {
            self.clear()?;
        }
        joined.map_err(|error| {
            Fault::CannotJoin(format!(
                "{}; and the other members cannot replace it: {error}. {REMEDY}",
                note.reason
            ))
        })
    }

    /// Starts with the existing files. A member that has received no data yet first checks whether it was removed.
    async fn resume(
        &self,
        initial: &Initial,
        now: i64,
        joining: &Joining<'_, '_>,
    ) -> Result<InitialState, Fault> {
        let Some(own) = self.waiting_member(initial) else {
            return Ok(initial.state);
        };
        let (known, connect) = ((joining.find)().await, joining.connect.clone());
        // Another member at this address is no proof of a removal: the reporting member may not know `own` yet.
        let others = match &known {
            Ok(known) if known.own == own => None,
            Ok(known) => Some(Newcomer::new(known.own, known.members.clone(), connect)),
            Err(_) => Newcomer::founder(initial, connect).ok(),
        };
        let is_gone = match others {
            Some(others) => others.is_rejected(own).await,
            None => false,
        };
        match known {
            Ok(known) if is_gone => {
                self.write(REMOVED, now, &newcomer::removed_message())?;
                joining.join(known).await.map_err(Fault::CannotJoin)
            }
            Ok(_) => Ok(InitialState::Existing(Some(own))),
            Err(_) if is_gone => Err(Fault::CannotJoin(newcomer::removed_message())),
            Err(_) => Ok(initial.state),
        }
    }

    /// Returns this member's identity if it was admitted but has not received any data yet. Such a member would never
    /// notice its removal, because its log does not list the other members.
    fn waiting_member(&self, initial: &Initial) -> Option<Identity> {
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
    pub async fn can_rejoin(&self, node: &Node, find: &Find<'_>) -> bool {
        let own = node.identity();
        for _ in 0..LAG_ATTEMPTS {
            match find().await {
                // The responding member still reports this member's old identity, so it has not applied the removal
                // yet. Ask again.
                Ok(known) if known.own == own => tokio::time::sleep(RETRY_PAUSE).await,
                Ok(known) => {
                    let (now, reason) = (node.clock().wall_ms(), newcomer::removed_message());
                    return address_is_ours(node, &known).await
                        && self.write(REMOVED, now, &reason).is_ok();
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

    fn note(&self) -> tables::Result<Option<Note>> {
        let text = disk::read_text(&*self.disk, &self.member.join(NOTE))?;
        Ok(text.map(|text| {
            let (name, reason) = text.split_once('\n').unwrap_or_default();
            let (name, reason) = (format!("{SAVED_PREFIX}{name}"), reason.into());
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
            info!(path = %saved.display(), "moving old files to another directory; you can delete them");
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
    let (own, id) = (node.identity().member_id, known.own.member_id);
    for (member, urls) in &known.members {
        if *member == id {
            node.links().learn(id, urls);
        }
    }
    let there = node.links().member_at_address(id, own).await;
    !there.is_ok_and(|there| there != own)
}

/// Waits until another member answers.
async fn find_with_retries(find: &Find<'_>) -> Result<KnownMember, String> {
    let until = Instant::now() + FIND_TIMEOUT;
    let mut reason = "the other members do not answer".to_string();
    loop {
        match tokio::time::timeout_at(until, find()).await {
            Ok(Ok(known)) => return Ok(known),
            Ok(Err(error)) => reason = error,
            Err(_) => {}
        }
        if Instant::now() + RETRY_PAUSE >= until {
            return Err(reason);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

#[cfg(test)]
mod tests;
