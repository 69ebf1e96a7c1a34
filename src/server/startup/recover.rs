//! `--recover` and `--recover-from`: make this member the only one of its cluster, and exit.
//!
//! Both first require that each other address of `--join` answers that it has no data. So they abandon no
//! member's writes. Do not run them on two members at the same moment.
//!
//! Both work beside the member's own process, which Kubernetes would restart at once. That process closes its files
//! while [`DIRECTORY`] is locked. The lock ends with the command, so a killed command leaves no request behind.

use std::fs::File;
use std::io::Read;
use std::time::Duration;

use http::StatusCode;
use kv_api::snapshot::BLOCK_BYTES;
use kv_base::{Fault, Reason, reason};
use kv_net::Url;
use kv_raft::{InitialCluster, InitialFlags, InitialState, Node, Restore};
use kv_runtime::blocking::blocking;
use kv_runtime::clock::{Clock, RealClock};
use kv_state::machine::founding;
use kv_state::machine::snapshot;
use kv_storage::disk::{self, Disk, RealDisk};
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::{environment, raft_options, repair, wait_for_directory};
use crate::config::Config;
use crate::member_list;
use crate::tls::Tls;

/// The subdirectory of the data directory that a recovery locks. It also holds an unfinished restore.
const DIRECTORY: &str = "recovery";
/// On the peer port, only a member without files answers this path with 200.
pub(super) const EMPTY_PATH: &str = "/kv/empty";
/// How long a recovery waits for a member. DNS in Kubernetes can return the former address of a pod for 30 seconds.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two checks of a member or of the lock.
const INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(config: &Config) -> Result<(), Fault> {
    let refuse = |reason: &str| Err(Fault::WrongFiles(format!("cannot recover: {reason}")));
    let is_blank = kv_raft::is_blank(&RealDisk, &config.data_dir, config.wal_dir.as_deref())?;
    if config.recover && is_blank {
        return refuse("this member has no data; choose another member, or restore a backup");
    }
    let has_data = !is_blank || config.etcd_dirs.is_some();
    if !config.recover && has_data {
        return refuse(
            "this member has data; start it without --recover-from. If that data is not needed, move it away first",
        );
    }

    let tls = Tls::new(config).map_err(Fault::Misconfigured)?;
    for url in member_list::others(config) {
        check_empty(&tls, &url).await?;
    }

    let directory = config.data_dir.join(DIRECTORY);
    RealDisk.create_dir(&directory)?;
    let _lock = disk::lock_dir(&directory)?;

    let done = if !config.recover {
        let file = &config.recover_from;
        let config = config.clone();
        let restored = blocking(move || restore(&config)).await;
        let advice = "it must be a complete snapshot in kv's format, and fit on the disk";
        let explain = |why| format!("cannot recover: {file}: {why}; {advice}");
        restored.map_err(|reason| Fault::Misconfigured(reason.map(explain)))
    } else if timeout(TIMEOUT, wait_for_directory(config)).await.is_ok() {
        remove_others(config, &tls).await
    } else {
        refuse(
            "this member runs, and has a leader or hangs; run `kv doctor --endpoints=THIS_MEMBER`",
        )
    };

    // A remaining directory has no effect without its lock.
    RealDisk.remove(&directory).ok();
    done.inspect(|()| kv_cmdline::show("Recovered. The other members can now join this one.\n"))
}

/// Waits until the member at `url` answers that it has no data.
async fn check_empty(tls: &Tls, url: &Url) -> Result<(), Fault> {
    let target = url.target();
    let deadline = Instant::now() + TIMEOUT;
    let reason = loop {
        match tls.dialer.get(&target, EMPTY_PATH, TIMEOUT / 20).await {
            Ok(page) if page.status == StatusCode::OK => return Ok(()),
            Ok(_) => break "has data".to_string(),
            Err(error) if Instant::now() > deadline => break format!("may have data ({error})"),
            Err(_) => sleep(INTERVAL).await,
        }
    };

    Err(Fault::CannotJoin(reason!(
        "cannot recover: the member at {url} {reason}; if that data is not needed, start the member without it"
    )))
}

async fn remove_others(config: &Config, tls: &Tls) -> Result<(), Fault> {
    let mut options = raft_options(config, InitialFlags::default());
    options.initial.state = InitialState::Existing(None);
    options.force_new_cluster = true;
    options.raise_revision = true;

    let node = kv_raft::repair::start(options, environment(tls)).await?;
    let is_durable = node.founded().await.then_some(());
    node.shutdown().await;
    is_durable.ok_or_else(|| Fault::Stopped("--recover: cannot write the log".into()))
}

/// Restores the snapshot, and moves it into place in one step: a waiting member starts as soon as it finds files.
fn restore(config: &Config) -> Result<(), Reason> {
    // Omit the digest after the last block. The records have their own checksums.
    let length = std::fs::metadata(&config.recover_from)?.len() / BLOCK_BYTES * BLOCK_BYTES;
    let open = || File::open(&config.recover_from).map(|file| file.take(length));
    let status = snapshot::read(&mut open()?, &mut |_| Ok(()))?;
    let revision = founding::unused_revision(status.revision, RealClock::default().wall_ms());

    let name = &config.name;
    let urls = &config.advertise_peer;
    let members = Vec::from_iter(urls.iter().map(|url| format!("{name}={url}")));
    let unfinished = config.data_dir.join(DIRECTORY).join("data");
    disk::remove_if_there(&RealDisk, &unfinished)?;
    let restore = Restore {
        data_dir: unfinished.clone(),
        wal_dir: None,
        initial: InitialFlags {
            name: name.clone(),
            cluster: InitialCluster::parse(&members.join(",")),
            advertise_peer_urls: urls.clone(),
            ..InitialFlags::default()
        },
        skipped: revision.abs_diff(status.revision),
    };

    let planned = restore.plan()?;
    planned.run_from(&status, &mut |keep| snapshot::read(&mut open()?, keep))?;
    RealDisk.rename(&unfinished.join("member"), &config.data_dir.join("member"))?;
    Ok(RealDisk.sync_dir(&config.data_dir)?)
}

/// Returns true if this member has no files, not even damaged ones, and is not being restored.
pub(super) async fn is_empty(config: &Config) -> bool {
    let data = config.data_dir.clone();
    let wal = config.wal_dir.clone();
    let is_blank = move || kv_raft::is_blank(&RealDisk, &data, wal.as_deref()).unwrap_or(false);
    !is_running(config).await && blocking(is_blank).await
}

async fn is_running(config: &Config) -> bool {
    let directory = config.data_dir.join(DIRECTORY);
    blocking(move || matches!(disk::lock_dir(&directory), Err(Fault::InUse(_)))).await
}

/// Waits while another process recovers this member.
pub(super) async fn wait(config: &Config) {
    while is_running(config).await {
        sleep(INTERVAL).await;
    }
}

/// Restarts this process when it has no leader, and a recovery needs its files. Returns only if the restart fails.
pub(super) async fn restart_on_request(config: &Config, node: &Node) -> Fault {
    while node.has_leader() || !is_running(config).await {
        sleep(INTERVAL).await;
    }
    warn!("restarting this member, because --recover needs its data directory");
    repair::restart();
    Fault::InUse("--recover needs the data directory".into())
}
