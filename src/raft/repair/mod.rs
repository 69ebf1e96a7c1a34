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
//! Damage must be found twice before a member gives up its identity. Each finding is recorded in a file in the data
//! directory, the *note*, and ends the process. After the first finding, the next start reads all data from disk again.
//! A repair can be interrupted at any point, because the next start acts on the note:
//!
//! | note               | the next start                                                                           |
//! |--------------------|------------------------------------------------------------------------------------------|
//! | none               | is a normal one                                                                          |
//! | suspected          | reads all data, and deletes the note if it is valid                                      |
//! | damaged, outdated, | asks the others for a new identity, moves the old files away, creates an empty log, and  |
//! | or removed         | deletes the note                                                                         |

mod joining;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kv_base::{Fault, tables};
use kv_runtime::blocking::blocking;
use kv_storage::disk::Disk;
use kv_storage::wal::Wal;
use kv_storage::{checkpoint, disk, successor, wal};
use tokio::time::Instant;
use tracing::{info, warn};

pub use self::joining::Joining;
use super::identity::Identity;
use super::node::Node;
use super::options::{Environment, Options};
use super::peers::wire::Connect;
use super::start::data_dir::LOST_AND_FOUND;
use super::start::initial::{Initial, InitialState};
use super::start::newcomer::{Find, KnownMember, Newcomer};
use super::start::{data_dir, newcomer};

/// File in the data directory with the [`Note`] for the next start.
const NOTE: &str = "damaged";

/// File in the data directory with the times at which damaged data was replaced, in milliseconds, one per line.
const REPLACED: &str = "replaced";

/// Damaged data is replaced at most this many times a day. With more damage, the disk itself is probably failing.
const REPLACEMENTS_PER_DAY: usize = 5;
const DAY_MS: u64 = 24 * 3600 * 1000;

/// Prefix of the subdirectories that old files are moved to. The files stay below their own directory, because it may
/// be a separate file system.
const OLD_PREFIX: &str = "old.";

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

fn identity(owner: wal::Owner) -> Identity {
    Identity {
        cluster_id: owner.cluster_id,
        member_id: owner.member_id,
    }
}

/// The state of the data, saved in a file for the next start.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Note {
    /// Damage was found once. The next start reads all data again.
    Suspected(String),
    /// Damage was found twice. The next start asks the other members to replace this member.
    Damaged(String),
    /// The data is lost, or is an older copy. A restart cannot detect this, so this note stays until this member has
    /// new data from the cluster.
    Outdated(String),
    /// The cluster has another member in place of this one.
    Removed,
}

impl Note {
    fn read(text: &str) -> Note {
        match text.split_once('\n') {
            Some(("damaged", reason)) => Note::Damaged(reason.into()),
            Some(("outdated", reason)) => Note::Outdated(reason.into()),
            Some(("removed", _)) => Note::Removed,
            _ => Note::Suspected(text.into()),
        }
    }

    fn text(&self) -> String {
        match self {
            Note::Suspected(reason) => reason.clone(),
            Note::Damaged(reason) => format!("damaged\n{reason}"),
            Note::Outdated(reason) => format!("outdated\n{reason}"),
            Note::Removed => "removed\nthe cluster has another member at this one's address".into(),
        }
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

/// Starts a member. The [`InitialState`] in `options` must be the result of [`Repair::identify`].
///
/// If its data turns out to be damaged, now or later, call [`Repair::report_damage`] and start the process again.
pub async fn start(mut options: Options, environment: Environment) -> Result<Node, Fault> {
    let disk = environment.disk.clone();
    let repair = Repair::new(disk, &options.data_dir, options.wal_dir.as_deref());
    match (repair.note()?, options.initial.state) {
        (Some(_), _) if options.force_new_cluster => {
            // `--force-new-cluster` abandons the other members, so this data is the only copy and must be used.
            let node = Node::start(options, environment).await?;
            repair.clear()?;
            Ok(node)
        }
        (Some(Note::Suspected(reason)), _) => {
            let files = repair.clone();
            blocking(move || files.drop_caches()).await?;
            options.reads_all_records = true;
            let node = Node::start(options, environment).await?;
            let check = repair.clear_suspicion(node.clone(), reason);
            node.tasks().spawn("check suspicion", check);
            Ok(node)
        }
        (Some(note), InitialState::Existing(Some(identity))) => {
            let is_damaged = matches!(note, Note::Damaged(_));
            let now = is_damaged.then(|| environment.clock.wall_ms());
            repair.begin_as(identity, &options, now)?;
            Node::start(options, environment).await
        }
        // The data is outdated and no other members are known, so the start fails. If other members were known,
        // `Repair::identify` would already have asked them to replace this member.
        (Some(Note::Outdated(reason)), _) => Err(Fault::Misconfigured(format!(
            "{reason}. To get the data of the other members, start this member with an --initial-cluster that lists \
             them. To keep its own data instead, stop them, and start it once with --force-new-cluster"
        ))),
        _ => Node::start(options, environment).await,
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
            Some(Note::Damaged(reason)) => {
                // Do not wait for a mount: the damaged data was just read from the disk.
                let wait = Duration::ZERO;
                self.replace_data(reason, Some(now), &Joining { wait, ..joining })
                    .await
            }
            Some(Note::Outdated(reason)) => self.replace_data(reason, None, &joining).await,
            Some(Note::Removed) => joining.join_after_removal().await,
            _ if data_dir::is_blank(&*self.disk, &self.data_dir, Some(&self.wal))? => {
                joining.found_or_join(initial).await
            }
            _ => self.resume(initial, &joining).await,
        }
    }

    /// Asks the other members to replace this member, because its data must not be used. `damaged_at` is the current
    /// time if the data is damaged, and `None` if it is outdated.
    async fn replace_data(
        &self,
        reason: String,
        damaged_at: Option<i64>,
        joining: &Joining<'_, '_>,
    ) -> Result<InitialState, Fault> {
        warn!(
            error = reason,
            "the data of this member must not be used; asking the other members to replace it"
        );
        let joined = async {
            if let Some(now) = damaged_at {
                self.check_rate(now)?;
            }
            let known = find_with_retries(joining.find).await?;
            if known.dispensable {
                joining.join(known).await
            } else {
                Err("the other members have no quorum without it".into())
            }
        };
        let joined = joined.await;
        // If the repair has failed, let the next start read the old data again: it may be the last copy. The
        // exception is a missing log. The files may then have been moved already, so the next start continues
        // the repair.
        let is_damaged = damaged_at.is_some();
        if joined.is_err() && is_damaged && data_dir::has_log(&*self.disk, &self.wal)? {
            // With its checkpoint, the member can start despite a damaged record, and the quorum may need it.
            let is_failing = damaged_at.is_some_and(|now| self.check_rate(now).is_err());
            if !is_failing && checkpoint::exists(&*self.disk, &self.snap)? {
                self.clear()?;
            } else {
                self.write(&Note::Suspected(reason.clone()))?;
            }
        }
        joined.map_err(|error| {
            Fault::CannotJoin(format!(
                "{reason}; and the other members cannot replace it: {error}"
            ))
        })
    }

    /// Starts with the existing files. A member that has received no data yet first checks whether it was removed.
    async fn resume(
        &self,
        initial: &Initial,
        joining: &Joining<'_, '_>,
    ) -> Result<InitialState, Fault> {
        let Some(own) = self.waiting_member(initial) else {
            return Ok(initial.state);
        };
        let known = (joining.find)().await;
        let is_gone = is_gone(own, &known, initial, joining.connect).await;
        match known {
            Ok(known) if is_gone => {
                self.write(&Note::Removed)?;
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
        let own = identity(owner);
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
                    return address_is_ours(node, &known).await
                        && self.write(&Note::Removed).is_ok();
                }
                Err(_) => return false,
            }
        }
        false
    }

    /// The member's files in `dir`. The log's directory may also contain files of other programs.
    fn files(&self, dir: &Path) -> tables::Result<Vec<PathBuf>> {
        let is_own = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default();
            let foreign = dir == self.wal && !wal::is_own(name) && !is_old_dir(name);
            name != LOST_AND_FOUND && !foreign
        };
        let mut files = self.disk.list(dir)?;
        files.retain(is_own);
        Ok(files)
    }

    /// Records damage in the note. If damage is found again before all data was verified, the next start asks for a new
    /// identity. For outdated data, one finding is enough, because reading it again would show no error.
    pub fn report_damage(&self, fault: &Fault) -> tables::Result<()> {
        let reason = fault.to_string();
        let note = match self.note()? {
            Some(Note::Damaged(_) | Note::Outdated(_) | Note::Removed) => return Ok(()),
            _ if matches!(fault, Fault::Outdated(_)) => Note::Outdated(reason),
            Some(Note::Suspected(_)) => Note::Damaged(reason),
            None => Note::Suspected(reason),
        };
        self.write(&note)
    }

    fn note(&self) -> tables::Result<Option<Note>> {
        Ok(self.read(NOTE)?.as_deref().map(Note::read))
    }

    fn write(&self, note: &Note) -> tables::Result<()> {
        self.replace_file(NOTE, &note.text())
    }

    /// Reads a text file in the data directory, if it exists.
    fn read(&self, name: &str) -> tables::Result<Option<String>> {
        disk::read_text(&*self.disk, &self.data_dir.join(name))
    }

    /// Atomically and durably replaces a text file in the data directory.
    fn replace_file(&self, name: &str, text: &str) -> tables::Result<()> {
        disk::replace_text(&*self.disk, &self.data_dir, name, text)
    }

    /// Fails if damaged data was already replaced [`REPLACEMENTS_PER_DAY`] times within a day.
    fn check_rate(&self, now: i64) -> Result<(), String> {
        let replaced = self.replaced(now).map_err(|fault| fault.to_string())?;
        if replaced.len() < REPLACEMENTS_PER_DAY {
            Ok(())
        } else {
            Err(format!(
                "that was done {} times within a day, so its disk may be failing. To have its data replaced once more, \
                 delete {}",
                replaced.len(),
                self.data_dir.join(REPLACED).display()
            ))
        }
    }

    /// Returns the times within a day of `now` at which damaged data was replaced. Times in the future count too,
    /// because the clock may have been wrong.
    pub fn replaced(&self, now: i64) -> tables::Result<Vec<i64>> {
        let text = self.read(REPLACED)?.unwrap_or_default();
        let times = text.lines().filter_map(|line| line.parse().ok());
        Ok(times
            .filter(|time: &i64| time.abs_diff(now) < DAY_MS)
            .collect())
    }

    /// Deletes the file with the [`Note`] for the next start, if there is one.
    pub(crate) fn clear(&self) -> tables::Result<()> {
        if self.note()?.is_none() {
            return Ok(());
        }
        self.disk.remove(&self.data_dir.join(NOTE))?;
        self.disk.sync_dir(&self.data_dir)
    }

    /// Deletes the "suspected" note once the log has been applied. All other data was already verified at startup.
    async fn clear_suspicion(self, node: Node, suspicion: String) {
        let last = node.status().last_index;
        let mut applied = node.applied();
        if applied
            .wait_for(|applied| applied.index >= last)
            .await
            .is_err()
        {
            return;
        }
        // Delete only a "suspected" note. Any other note records a problem that was found since the start, and must
        // stay.
        if !matches!(self.note(), Ok(Some(Note::Suspected(_)))) {
            return;
        }
        match self.clear() {
            Ok(()) => info!(
                suspicion,
                "all data was read again and is valid; this member continues"
            ),
            Err(fault) => warn!(error = %fault, "a suspicion of damage cannot be taken back"),
        }
    }

    /// Forces this start to read from the disk, so that corruption in the page cache is not found again.
    fn drop_caches(&self) -> tables::Result<()> {
        self.disk.create_dir(&self.snap)?;
        let _lock = self.disk.lock(&self.member)?;
        for dir in [&self.wal, &self.snap] {
            let files = self.files(dir).unwrap_or_default();
            files.iter().for_each(|path| self.disk.drop_cached(path));
        }
        Ok(())
    }

    /// Moves all files to a subdirectory and creates an empty log for a new identity. Can be repeated after a crash.
    /// `damaged_at` is the current time if the files are damaged.
    fn begin_as(
        &self,
        identity: Identity,
        options: &Options,
        damaged_at: Option<i64>,
    ) -> tables::Result<()> {
        self.disk.create_dir(&self.member)?;
        let _lock = self.disk.lock(&self.member)?;
        for dir in [&self.wal, &self.snap] {
            self.disk.create_dir(dir)?;
            self.move_old_files(dir, identity.member_id)?;
        }
        self.create_log(identity, options)?;
        if let Some(now) = damaged_at {
            let mut times = self.replaced(now)?;
            times.push(now);
            let times: Vec<String> = times.iter().map(i64::to_string).collect();
            self.replace_file(REPLACED, &times.join("\n"))?;
        }
        // Delete the note for the next start: the repair is complete, because the new log contains the new identity.
        self.clear()
    }

    /// Moves the files in `dir` to a directory that is named after member `new_id`.
    fn move_old_files(&self, dir: &Path, new_id: u64) -> tables::Result<()> {
        let disk = &*self.disk;
        let old_dir = old_dir(dir, new_id);
        disk.create_dir(&old_dir)?;
        let there = disk.list(&old_dir)?;
        let mut found = self.files(dir)?;
        found.retain(|path| *path != old_dir);
        if !found.is_empty() {
            info!(path = %old_dir.display(), "moving old files to another directory; you can delete them");
        }
        for path in found {
            let name = path.file_name().unwrap_or_default();
            let target = old_dir.join(name);
            // Delete the files of an earlier repair. Also delete a file whose name already exists in `old_dir`: it was
            // created for the new member before a crash, and that member has not started yet.
            if is_old_dir(name) || there.contains(&target) {
                disk.remove(&path)?;
            } else {
                disk.rename(&path, &target)?;
            }
        }
        disk.sync_dir(&old_dir)?;
        disk.sync_dir(dir)
    }

    /// Creates an empty log with the new identity.
    fn create_log(&self, identity: Identity, options: &Options) -> tables::Result<()> {
        let options = wal::Options {
            segment_bytes: options.segment_bytes,
            no_sync: options.no_sync,
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            ..wal::Options::default()
        };
        // The log's fault callback does nothing, because `close` returns the same fault.
        let fatal = Box::new(|_: &Fault| {});
        let (log, _) = Wal::open(self.disk.clone(), &self.wal, options, fatal)?;
        log.close()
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
    there.is_none_or(|there| there == own)
}

/// Returns true if member `own` was removed from the cluster. The membership that another member has reported (`known`)
/// is no proof of that: the reporting member may not know `own` yet.
async fn is_gone(
    own: Identity,
    known: &Result<KnownMember, String>,
    initial: &Initial,
    connect: &Arc<dyn Connect>,
) -> bool {
    let others = match known {
        Ok(known) if known.own == own => return false,
        Ok(known) => Ok(Newcomer::new(
            known.own,
            known.members.clone(),
            connect.clone(),
        )),
        Err(_) => {
            let flags = Initial {
                state: InitialState::New,
                ..initial.clone()
            };
            Newcomer::founder(&flags, connect.clone())
        }
    };
    match others {
        Ok(others) => others.is_rejected(own).await,
        Err(_) => false,
    }
}

/// The directory in `dir` for the old files when member `new_id` starts.
fn old_dir(dir: &Path, new_id: u64) -> PathBuf {
    dir.join(format!("{OLD_PREFIX}{new_id:x}"))
}

/// Returns true for the name of a directory with old files.
fn is_old_dir(name: &OsStr) -> bool {
    let id = name.to_str().and_then(|name| name.strip_prefix(OLD_PREFIX));
    id.is_some_and(|id| u64::from_str_radix(id, 16).is_ok())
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
