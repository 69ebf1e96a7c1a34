//! Restarts the process if the member's data is damaged, or if the cluster has replaced the member.
//!
//! A note in the data directory tells the next process what to do: see [`kv_raft::repair`]. The data
//! of a single-member cluster is never replaced.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kv_interfaces::Fault;
use kv_raft::Node;
use kv_raft::admission::PeerPort;
use kv_raft::repair::{REMEDY, Repair};
use kv_runtime::clock::{Clock, RealClock};
use kv_runtime::signals;
use kv_storage::FreeSpace;
use kv_storage::disk::RealDisk;
use tracing::{error, info, warn};

use super::late_disk::Directories;
use crate::config::Config;

/// Environment variable that tells a restarted process that the disk was full, so that it waits for free space.
const WAIT_FOR_SPACE: &str = "_KV_WAIT_FOR_SPACE";

/// How often the free disk space is measured while startup waits for it.
const SPACE_POLL: Duration = Duration::from_secs(5);

/// The paths and settings that an automatic repair of this member needs. Not set with `--force-new-cluster`: a repair
/// would restart the process with that flag, and so remove all members that have joined since.
static REPAIRABLE: OnceLock<Repairable> = OnceLock::new();

struct Repairable {
    files: Repair,
    directories: Directories,
}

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
        REPAIRABLE.get_or_init(|| Repairable {
            files: of(config),
            directories: directories.clone(),
        });
    }
}

/// Called when the cluster has removed this member. If a new member with the same address has replaced it, the process
/// restarts and joins as that new member.
pub(crate) async fn rejoin(node: &Node, port: &dyn PeerPort) {
    let Some(member) = REPAIRABLE.get() else {
        return;
    };
    if member.files.can_rejoin(node, port).await {
        warn!(
            "the cluster has replaced this member, probably because it was started without its disk; it moves its old \
             files aside and joins again"
        );
        restart();
    }
}

/// Restarts the process as the member for which a recovered cluster waits. Returns only if that fails.
pub(crate) fn rejoin_recovered(node: &Node) {
    let now = node.clock().wall_ms();
    if REPAIRABLE
        .get()
        .is_some_and(|member| member.files.report_removal(now).is_ok())
    {
        warn!(
            "a recovered cluster waits for this member, which has no data of its own; it moves its files aside and joins"
        );
        restart();
    }
}

/// Restarts the process if the disk is full, or if the data is damaged or outdated. Bad data is
/// first noted in the data directory. Returns if a restart cannot help.
pub(crate) fn restart_after(fault: &Fault) {
    if fault.is_full() && REPAIRABLE.get().is_some() && !signals::has_arrived() {
        // Restart after a full disk. No data is lost, but the log and the tables cannot continue after a failed
        // write.
        warn!(error = %fault, "restarting this member because its disk is full; it then waits for free space");
        return replace_process(true);
    }

    if !fault.is_damage() {
        return;
    }
    let Some(member) = REPAIRABLE.get() else {
        return error!(error = %fault, "there is no repair with --force-new-cluster. {REMEDY}");
    };
    if member.directories.are_covered() {
        // A disk was mounted over the data directory. Restart without recording the damage, which would mark that
        // disk's data as damaged.
        return restart();
    }

    if let Err(error) = member
        .files
        .report_damage(fault, RealClock::default().wall_ms())
    {
        return error!(error = %error, "cannot begin a repair. {REMEDY}");
    }

    warn!(error = %fault, "restarting this member to have its data replaced");
    restart();
}

/// Frees the reserve on a low disk, and waits while a disk is full: startup needs space to apply log entries again.
pub(crate) async fn wait_for_space(config: &Config) {
    if std::env::var_os(WAIT_FOR_SPACE).is_some() {
        // Limit the restart rate. Startup can fail again despite free space, for lack of inodes or because of a quota.
        tokio::time::sleep(SPACE_POLL).await;
    }

    let (member, wal, _) = kv_raft::member_dirs(&config.data_dir, config.wal_dir.as_deref());
    let space = FreeSpace::new(Arc::new(RealDisk), &member, &wal, false);
    if space.prepare_start().is_some() {
        // The unfinished files of the previous process may be what fills the disk.
        kv_raft::remove_unfinished(&RealDisk, &config.data_dir).ok();
    }
    let Some(path) = space.prepare_start() else {
        return;
    };

    error!(
        path = %path.display(),
        "the disk is full; this member waits for free space. Delete other files or enlarge the disk"
    );
    while space.prepare_start().is_some() {
        tokio::time::sleep(SPACE_POLL).await;
    }
    info!("the disk has free space again; starting this member");
}

/// Replaces this process by a new one with the same command line. Returns only if that fails, or after a signal to stop.
pub(crate) fn restart() {
    replace_process(false);
}

fn replace_process(waits_for_space: bool) {
    signals::exit_on_arrival();
    if signals::has_arrived() {
        return warn!("not restarting, because this member has received a signal to stop");
    }
    if REPAIRABLE.get().is_none() {
        return warn!(
            "not restarting, because --force-new-cluster would act again; start this member again"
        );
    }

    let mut words = std::env::args_os();
    let name = words.next().unwrap_or_default();
    let program = kv_runtime::os::own_program().unwrap_or_else(|_| name.clone().into());

    let mut command = Command::new(program);
    command.arg0(name).args(words);
    if waits_for_space {
        command.env(WAIT_FOR_SPACE, "1")
    } else {
        command.env_remove(WAIT_FOR_SPACE)
    };

    kv_runtime::telemetry::flush();
    let error = command.exec();
    warn!(error = %error, "this process cannot restart itself; start this member again");
}
