//! Restarts the process if the member's data is damaged, or if the cluster has replaced the member.
//!
//! A note in the data directory tells the next process what to do: see [`kv_raft::repair`](kv_raft::repair). The data
//! of a single-member cluster is never replaced.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select_ok;
use kv_base::Fault;
use kv_net::{Dialer, Url};
use kv_raft::repair::Repair;
use kv_raft::{KnownMember, Node};
use kv_runtime::blocking::blocking;
use kv_storage::disk;
use kv_storage::disk::RealDisk;
use kv_storage::free_space::FreeSpace;
use tracing::{error, info, warn};

use super::join;
use super::late_disk::Directories;
use crate::config::Config;

/// Environment variable that tells a restarted process that the disk was full, so that it waits for free space.
const WAIT_FOR_SPACE: &str = "_KV_WAIT_FOR_SPACE";

/// How often the free disk space is measured while startup waits for it.
const SPACE_POLL: Duration = Duration::from_secs(5);

/// The file in the member's directory with the peer URLs of the other members, one per line.
const PEERS: &str = "peers";

/// How often that file is compared with the members.
const PEERS_INTERVAL: Duration = Duration::from_secs(1);

/// The paths and settings that an automatic repair of this member needs. Not set with `--force-new-cluster`: a repair
/// would restart the process with that flag, and so remove all members that have joined since.
static MEMBER: OnceLock<Member> = OnceLock::new();

struct Member {
    files: Repair,
    /// The peer URLs of the other members in `--initial-cluster`.
    listed: Vec<Url>,
    data_dir: PathBuf,
    directories: Directories,
}

/// True once a thread has reported damaged data, so that other threads do not report it again.
static DAMAGE_REPORTED: AtomicBool = AtomicBool::new(false);

pub(crate) fn of(config: &Config) -> Repair {
    Repair::new(
        Arc::new(RealDisk),
        &config.data_dir,
        config.wal_dir.as_deref(),
    )
}

/// Enables automatic repair. Call it once, before anything is read from the `directories`.
pub(crate) fn prepare(config: &Config, directories: &Directories) {
    if !config.force_new_cluster {
        MEMBER.get_or_init(|| Member {
            files: of(config),
            listed: join::others(config),
            data_dir: config.data_dir.clone(),
            directories: directories.clone(),
        });
    }
}

/// Returns the URLs of the members that could replace this member's data: the `listed` ones, and those of [`save_peers`].
pub(crate) fn others(listed: &[Url], data_dir: &Path) -> Vec<Url> {
    let (member, ..) = kv_raft::member_dirs(data_dir, None);
    let text = std::fs::read_to_string(member.join(PEERS)).unwrap_or_default();
    let saved = text.lines().flat_map(Url::parse);
    listed.iter().cloned().chain(saved).collect()
}

/// Keeps the URLs of the other members in a file. A repair needs them when the data is unreadable, and the flags of the
/// first member of a cluster, or of a discovered one, do not list them.
pub(crate) async fn save_peers(node: Node, data_dir: PathBuf) {
    let (member, ..) = kv_raft::member_dirs(&data_dir, None);
    let mut saved = None;
    loop {
        let (cluster, own) = (node.cluster(), node.identity().member_id);
        let others = cluster.members().filter(|member| member.id != own);
        let text = Vec::from_iter(others.flat_map(|member| member.peer_ur_ls.clone())).join("\n");
        // A member that has just been replaced has no members yet.
        if saved.as_ref() != Some(&text) && cluster.member(own).is_some() {
            let member = member.clone();
            let save = move || {
                let before = std::fs::read_to_string(member.join(PEERS));
                if before.unwrap_or_default() != text {
                    disk::replace_text(&RealDisk, &member, PEERS, &text).ok()?;
                }
                Some(text)
            };
            saved = blocking(save).await;
        }
        tokio::time::sleep(PEERS_INTERVAL).await;
    }
}

/// Asks all other members for the member that has this member's peer URLs. Returns the first successful answer.
pub(crate) async fn find(
    config: &Config,
    dialer: &Dialer,
    others: &[Url],
) -> Result<KnownMember, String> {
    let asks = others
        .iter()
        .map(|url| Box::pin(join::find_by_address(config, dialer, url)));
    select_ok(asks).await.map(|(known, _)| known)
}

/// Called when the cluster has removed this member. If a new member with the same address has replaced it, the process
/// restarts and joins as that new member.
pub(crate) async fn rejoin(config: &Config, dialer: &Dialer, node: &Node) {
    let Some(member) = MEMBER.get() else {
        return;
    };
    let others = others(&member.listed, &member.data_dir);
    let find = || find(config, dialer, &others).boxed();
    if !others.is_empty() && member.files.can_rejoin(node, &find).await {
        warn!(
            "the cluster has replaced this member, probably because it was started without its disk; it moves its old \
             files aside and joins again"
        );
        restart();
    }
}

/// Restarts the process if the disk is full, or if the data is damaged or outdated. Bad data is
/// first noted in the data directory. Returns if a restart cannot help.
pub(crate) fn restart_after(fault: &Fault) {
    if fault.is_full() && MEMBER.get().is_some() {
        // Restart after a full disk. No data is lost, but the log and the storage engine cannot continue after a failed
        // write.
        warn!(error = %fault, "restarting this member because its disk is full; it then waits for free space");
        return replace_process(true);
    }
    let is_outdated = matches!(fault, Fault::Outdated(_));
    let has_others = |member: &Member| !others(&member.listed, &member.data_dir).is_empty();
    let helps = |member: &&Member| is_outdated || fault.is_damage() && has_others(member);
    let Some(member) = MEMBER.get().filter(helps) else {
        return;
    };
    if member.directories.are_covered() {
        // A disk was mounted over the data directory. Restart without recording the damage, which would mark that
        // disk's data as damaged.
        return restart();
    }
    if DAMAGE_REPORTED.swap(true, Ordering::SeqCst) {
        // Another thread is already reporting the same damage. It must be recorded only once.
        loop {
            std::thread::park();
        }
    }
    if let Err(error) = member.files.report_damage(fault) {
        return warn!(error = %error, "cannot record the data corruption; this member will not be repaired automatically");
    }
    warn!(error = %fault, "restarting this member to have its data checked or replaced");
    restart();
}

/// Waits while a disk of this member is full: startup needs space to apply log entries again.
pub(crate) async fn wait_for_space(config: &Config) {
    if std::env::var_os(WAIT_FOR_SPACE).is_some() {
        // Limit the restart rate. Startup can fail again despite free space, for lack of inodes or because of a quota.
        tokio::time::sleep(SPACE_POLL).await;
    }
    let (member, wal, _) = kv_raft::member_dirs(&config.data_dir, config.wal_dir.as_deref());
    let space = FreeSpace::new(Arc::new(RealDisk), &member, &wal, false);
    let mut waits = false;
    while let Some(path) = space.measure(0) {
        if !waits {
            // Delete the unfinished files of the previous process, because they may be what fills the disk.
            if kv_raft::remove_unfinished(&RealDisk, &config.data_dir).is_ok()
                && space.measure(0).is_none()
            {
                return;
            }
            error!(
                path = %path.display(),
                "the disk is full; this member waits for free space. Delete other files or enlarge the disk"
            );
        }
        waits = true;
        tokio::time::sleep(SPACE_POLL).await;
    }
    if waits {
        info!("the disk has free space again; starting this member");
    }
}

/// Replaces this process by a new one with the same command line. Returns only if that fails.
pub(crate) fn restart() {
    replace_process(false);
}

fn replace_process(waits_for_space: bool) {
    let mut words = std::env::args_os();
    let mut command = Command::new("/proc/self/exe");
    command.arg0(words.next().unwrap_or_default()).args(words);
    if waits_for_space {
        command.env(WAIT_FOR_SPACE, "1")
    } else {
        command.env_remove(WAIT_FOR_SPACE)
    };
    kv_runtime::telemetry::flush();
    let error = command.exec();
    warn!(error = %error, "this process cannot restart itself; start this member again");
}
