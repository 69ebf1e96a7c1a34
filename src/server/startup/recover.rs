//! `--recover` and `--recover-from`: make this member the only voter of its cluster, and exit.
//!
//! A recovery beside members that still work would create a second cluster. So both commands first ask the other
//! addresses of `--join` or `--initial-cluster`, and refuse if a member with data runs there. Machines that are gone for
//! good never answer, so the commands then continue without them. A script cannot tell such a machine from one that
//! reboots: with `--recover-strict`, each address must answer.
//!
//! Afterwards, the other members start without data, and with their usual flags. With `--join`, they ask to be added. With
//! `--initial-cluster`, they expect to be members already, so the recovery adds them. They vote once they have caught up.
//!
//! Both commands work beside the member's own process, which Kubernetes would restart at once. That process closes its
//! files while [`DIRECTORY`] is locked. The lock ends with the command, so a killed command leaves no request behind.

use std::future::ready;
use std::path::Path;
use std::time::Duration;

use futures_util::future::try_join_all;
use http::StatusCode;
use kv_api::etcdserverpb::{Member, MemberAddRequest, MemberUpdateRequest};
use kv_api::kvpb::MemberChange;
use kv_api::kvpb::member_change::Change;
use kv_base::{Fault, Reason, reason};
use kv_cmdline::{Failure, Voice, progress};
use kv_net::Url;
use kv_offline::database::Database;
use kv_raft::admission::{Reply, Standing};
use kv_raft::{InitialCluster, InitialFlags, InitialState, Node, Options, Restore};
use kv_runtime::blocking::blocking;
use kv_runtime::clock::{Clock, RealClock};
use kv_state::machine::founding;
use kv_storage::disk::{self, Disk, RealDisk};
use kv_text::{format_duration, quote_for_shell};
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::{environment, greeting, import, own_command, raft_options, repair, wait_for_directory};
use crate::config::Config;
use crate::member_list;
use crate::tls::Tls;

/// The subdirectory of the data directory that a recovery locks. It also holds an unfinished restore.
const DIRECTORY: &str = "recovery";
/// On the peer port, only a member without files answers this path with 200.
pub(super) const EMPTY_PATH: &str = "/kv/empty";
/// How long a recovery waits for an address that accepts no connection. A supervisor restarts a member within this time.
const WAIT: Duration = Duration::from_secs(10);
/// The same with `--recover-strict`. DNS in Kubernetes can return the former address of a pod for 30 seconds.
const STRICT_WAIT: Duration = Duration::from_secs(60);
/// How long a recovery waits for the member's own process to close its files.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of one request. It exceeds that of the connection, so a timeout means that a process hangs.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two checks of a member or of the lock.
const INTERVAL: Duration = Duration::from_secs(1);

/// Returns the command that recovers the cluster from this member.
pub(crate) fn command() -> String {
    format!("{} --recover", own_command())
}

fn refusal(why: &str) -> Fault {
    Fault::WrongFiles(format!("cannot recover: {why}"))
}

pub(super) async fn run(config: &Config) -> Result<(), Fault> {
    check_own_files(config)?;
    let tls = Tls::new(config).map_err(Fault::Misconfigured)?;
    let others = member_list::others(config);
    let checks = others.iter().map(|url| check_other(config, &tls, url));
    try_join_all(checks).await?;

    let directory = config.data_dir.join(DIRECTORY);
    RealDisk.create_dir(&directory)?;
    let _lock = disk::lock_dir(&directory)?;

    let recovered = if config.recover {
        continue_alone(config, &tls).await
    } else {
        restore(config, &tls).await
    };

    // A remaining directory has no effect without its lock.
    RealDisk.remove(&directory).ok();
    kv_cmdline::show(&next_steps(config, &recovered?));
    Ok(())
}

/// Fails unless this member has data for `--recover`, or none for `--recover-from`.
fn check_own_files(config: &Config) -> Result<(), Fault> {
    let is_blank = kv_raft::is_blank(&RealDisk, &config.data_dir, config.wal_dir.as_deref())?;
    let etcd_dir = config.etcd_dirs.as_ref().map(|dirs| &dirs.data);
    let dir = config.data_dir.display();

    if config.recover && is_blank {
        return Err(refusal(&match etcd_dir {
            Some(_) => format!(
                "this member has no data of kv yet. Start it once, so that it imports etcd's data into {dir}"
            ),
            None => format!(
                "this member has no data in {dir}. Give this command all flags of the member, or choose another member. \
                 If no member has data, restore a backup with --recover-from=FILE"
            ),
        }));
    }

    let has_data = !is_blank || etcd_dir.is_some();
    if !config.recover && has_data {
        let old = etcd_dir.cloned().unwrap_or(config.data_dir.join("member"));
        let old = quote_for_shell(old.to_string_lossy().trim_end_matches('/'));
        let now = RealClock::default().wall_ms() / 1000;
        return Err(refusal(&format!(
            "this member has data, which may be newer than the backup. To keep it, start it without --recover-from, or \
             use --recover if the quorum is lost. To restore the backup, stop the member, and first move its data \
             aside:  mv {old} {old}.old.{now}"
        )));
    }
    Ok(())
}

/// Returns once the member at `url` answers that it has no data, or counts as lost.
async fn check_other(config: &Config, tls: &Tls, url: &Url) -> Result<(), Fault> {
    let wait = if config.recover_strict {
        STRICT_WAIT
    } else {
        WAIT
    };
    let deadline = Instant::now() + wait;
    let dialer = tls.dialer.clone();
    let dialer = dialer.connecting_within(kv_raft::Timing::TCP_CONNECT);
    let mut is_announced = false;

    let problem = loop {
        let error = match dialer.get(&url.target(), EMPTY_PATH, REQUEST_TIMEOUT).await {
            Ok(page) if page.status == StatusCode::OK => return Ok(()),
            Ok(_) => break "has data".to_string(),
            Err(error) => error,
        };

        if Instant::now() > deadline {
            // A failed handshake or a timeout shows that some process runs there.
            let is_down = matches!(member_list::failure(url, &error), Reply::NoCluster(_));
            if !is_down || config.recover_strict {
                break format!("may have data ({error})");
            }
            kv_cmdline::remark(format_args!("{url} is down. Continuing without it."));
            return Ok(());
        }

        if !std::mem::replace(&mut is_announced, true) {
            let wait = format_duration(wait);
            kv_cmdline::remark(format_args!(
                "Waiting up to {wait} for {url}, which may still have data: {error}"
            ));
        }
        sleep(INTERVAL).await;
    };

    Err(Fault::CannotJoin(reason!(
        "cannot recover: the member at {url} {problem}; if its data is older or not needed, stop it, move its data \
         directory aside, and repeat this command. Otherwise keep that member: it may have writes that this one lacks"
    )))
}

/// `--recover`: removes the other members from this member's data.
async fn continue_alone(config: &Config, tls: &Tls) -> Result<Vec<Member>, Fault> {
    if let Err(Fault::InUse(_)) = disk::lock_dir(&config.data_dir.join("member")) {
        kv_cmdline::remark(format_args!(
            "Waiting up to {} for this member's running process, which closes its files if it has no leader.",
            format_duration(CLOSE_TIMEOUT)
        ));
    }
    let closed = timeout(CLOSE_TIMEOUT, wait_for_directory(config)).await;
    closed.map_err(|_| {
        let flags = greeting::connection_flags(config);
        refusal(&format!(
            "this member runs, and has a leader or hangs. To find out which:  kv doctor{flags}"
        ))
    })?;
    import::run(config).await?;

    let options = Options {
        force_new_cluster: true,
        raise_revision: true,
        ..raft_options(config, InitialFlags::default())
    };
    write_members(config, tls, options).await
}

/// `--recover-from`: restores the snapshot, and moves it into place in one step, because a waiting member starts as soon
/// as it finds files.
async fn restore(config: &Config, tls: &Tls) -> Result<Vec<Member>, Fault> {
    let unfinished = config.data_dir.join(DIRECTORY).join("data");
    disk::remove_if_there(&RealDisk, &unfinished)?;

    let name = &config.name;
    let urls = &config.advertise_peer;
    let members = Vec::from_iter(urls.iter().map(|url| format!("{name}={url}")));
    let target = Restore {
        data_dir: unfinished.clone(),
        wal_dir: None,
        initial: InitialFlags {
            name: name.clone(),
            cluster: InitialCluster::parse(&members.join(",")),
            token: config.token.clone(),
            advertise_peer_urls: urls.clone(),
            ..InitialFlags::default()
        },
        skipped: 0,
    };

    let file = config.recover_from.clone();
    let restored = blocking(move || read_snapshot(Path::new(&file), target)).await;
    restored.map_err(|failure| {
        Fault::Misconfigured(reason!(
            "cannot recover from {}: {}; it must be a complete snapshot, and fit on the disk",
            config.recover_from,
            failure.message.unwrap_or_default()
        ))
    })?;

    let mut added = Vec::new();
    if !member_list::other_founders(config).is_empty() {
        let options = Options {
            data_dir: unfinished.clone(),
            force_new_cluster: false,
            raise_revision: false,
            ..raft_options(config, InitialFlags::default())
        };
        added = write_members(config, tls, options).await?;
    }

    RealDisk.rename(&unfinished.join("member"), &config.data_dir.join("member"))?;
    RealDisk.sync_dir(&config.data_dir)?;
    Ok(added)
}

/// Creates the `target` from a snapshot of kv or etcd, at a revision that no client has seen.
fn read_snapshot(file: &Path, mut target: Restore) -> Result<(), Failure> {
    let bar = progress::time(Voice::Own, format!("restoring {}", file.display()));
    let database = Database::open(file, CLOSE_TIMEOUT)?;
    database.check_digest()?;
    let status = database.status(&bar)?;

    let revision = founding::unused_revision(status.revision, RealClock::default().wall_ms());
    target.skipped = revision.abs_diff(status.revision);
    let planned = target.plan()?;
    let restored = planned.run_from(&status, &mut |keep| {
        database.read(&bar, &mut |records| Ok(keep(records)?))
    });
    bar.finish_and_clear();
    Ok(restored.map_err(Reason::from)?)
}

/// Runs the member without clients and peers, until its members are those that the flags describe. Returns the
/// members that it has added.
async fn write_members(
    config: &Config,
    tls: &Tls,
    mut options: Options,
) -> Result<Vec<Member>, Fault> {
    options.initial.state = InitialState::Existing(None);
    // The strict check rejects a second member that has not started.
    options.rules.strict = false;

    let check = |standing| ready(check_tls_flags(config, &standing));
    let node = kv_raft::repair::start_if(options, environment(tls), check).await?;
    let written = async {
        let failed = || Fault::Stopped("cannot recover: cannot write the log".into());
        node.founded().await.then_some(()).ok_or_else(failed)?;
        for change in member_changes(config, &node) {
            let change = MemberChange {
                change: Some(change),
                new_id: fastrand::u64(1..u64::MAX),
                ..MemberChange::default()
            };
            let changed = node.change_members(change).await;
            changed.map_err(|error| refusal(&format!("{error}; check --initial-cluster")))?;
        }
        let mut added = Vec::from_iter(node.cluster().members().cloned());
        added.retain(|member| member.id != node.identity().member_id);
        Ok(added)
    };

    let added = written.await;
    node.shutdown().await;
    added
}

/// Fails if the other members use TLS and this command does not. It could then not find out that they still work.
fn check_tls_flags(config: &Config, standing: &Standing) -> Result<(), Fault> {
    let members = standing.cluster.members();
    let mut urls = members.flat_map(|member| &member.peer_urls);
    let uses_tls = config.advertise_peer.iter().any(Url::is_secure);
    if uses_tls || !urls.all(|url| url.starts_with("https:")) {
        return Ok(());
    }
    Err(refusal(
        "the members use TLS, but this command does not. Give it all flags of the member, or its --config-file",
    ))
}

/// Returns the changes that give this member the address in its flags, and add the others of `--initial-cluster`.
fn member_changes(config: &Config, node: &Node) -> Vec<Change> {
    let texts = |urls: &[Url]| Vec::from_iter(urls.iter().map(Url::to_string));
    let mut changes = Vec::new();

    let has_address = config.explicit.advertise_peer || !config.host.is_empty();
    if has_address {
        changes.push(Change::Update(MemberUpdateRequest {
            id: node.identity().member_id,
            peer_urls: texts(&config.advertise_peer),
        }));
    }

    for urls in member_list::other_founders(config).values() {
        changes.push(Change::Add(MemberAddRequest {
            peer_urls: texts(urls),
            is_learner: false,
        }));
    }
    changes
}

/// Describes how the recovered cluster gets its other members.
fn next_steps(config: &Config, added: &[Member]) -> String {
    let mut text = "Recovered. Watchers will read their keys again, because the revision is raised and the history is compacted.\n\
        1. Start or restart this member with its usual command.\n"
        .to_string();
    if member_list::others(config).is_empty() {
        return text + "2. To add members:  docs/guides/members.md\n";
    }

    text += "2. On each other member, move the data directory aside. With their old data, they can form a second cluster.\n\
        3. Start them with their usual commands. They receive all data from this member.\n";
    for member in added {
        text += &format!(
            "If {} is gone for good, take it out of each --initial-cluster, and run:  kv member remove {:x}{}\n",
            member.peer_urls.join(","),
            member.id,
            greeting::connection_flags(config)
        );
    }
    text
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
