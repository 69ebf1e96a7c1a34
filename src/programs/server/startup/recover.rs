//! `--recover` and `--recover-from`: make this member the only voter of its cluster, and exit.
//!
//! A recovery beside members that still work would create a second cluster. So both commands first ask the other
//! members, and refuse if one with data runs. Machines that are gone for good never answer, so the commands then continue
//! without them. A script cannot tell such a machine from one that reboots: with `--recover-strict`, each must answer.
//!
//! Afterwards, the other members start without data, and with their usual flags. With `--join`, they ask to be added. With
//! `--initial-cluster`, they expect to be members already, so the recovery adds them. They vote once they have caught up.
//!
//! Both commands work beside the member's own process, which Kubernetes would restart at once. That process closes its
//! files while [`DIRECTORY`] is locked. The lock ends with the command, so a killed command leaves no request behind.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use futures_util::future::try_join_all;
use http::StatusCode;
use kv_api::etcdserverpb::{Member, MemberAddRequest, MemberUpdateRequest};
use kv_api::kvpb::MemberChange;
use kv_api::kvpb::member_change::Change;
use kv_cmdline::{Failure, Voice, progress};
use kv_interfaces::{Fault, RECOVER_LOSS, RESTORE_LOSS, Reason, reason};
use kv_net::Url;
use kv_raft::admission::{LocalMember, PeerReply};
use kv_raft::{InitialCluster, InitialFlags, InitialState, Node, Options, Restore};
use kv_runtime::blocking::blocking;
use kv_runtime::clock::{Clock, RealClock};
use kv_snapshot_files::database::{self, Database};
use kv_state::cluster;
use kv_state::machine::founding;
use kv_storage::disk::{self, Disk, RealDisk};
use kv_text::{format_duration, quote_for_shell};
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::data_dir::{is_blank, wait_for_directory};
use super::identity::own_command;
use super::options::{environment, raft_options};
use super::{greeting, import, repair};
use crate::config::Config;
use crate::member_list::{self, texts};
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

/// Returns the end of a message that suggests a recovery from this member: what it loses, and the command.
pub(crate) fn advice() -> String {
    let own = own_command();
    let words = own.split(' ').filter(|word| *word != "--recover");
    format!(
        "recover from this member. {RECOVER_LOSS}. Run this once, with the user, directory and environment of this \
         process:  {} --recover",
        Vec::from_iter(words).join(" ")
    )
}

fn refusal(why: &str) -> Fault {
    Fault::WrongFiles(format!("cannot recover: {why}"))
}

pub(super) async fn run(config: &Config) -> Result<(), Fault> {
    check_user(config)?;
    check_own_files(config)?;
    let tls = Tls::new(config).map_err(Fault::Misconfigured)?;
    check_others(config, &tls, &member_list::others(config)).await?;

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

/// Fails if root would leave files that the member's own user cannot open.
fn check_user(config: &Config) -> Result<(), Fault> {
    let member = config.data_dir.join("member");
    let owner = member.metadata().map_or(0, |metadata| metadata.uid());
    if owner == 0 || !kv_runtime::os::is_root() {
        return Ok(());
    }
    Err(refusal(&format!(
        "{} belongs to another user, who could not open the files that root writes. Run this command as the user of \
         the member:  sudo -u '#{owner}' {}",
        member.display(),
        own_command()
    )))
}

/// Fails unless this member has data for `--recover`, or none for `--recover-from`.
fn check_own_files(config: &Config) -> Result<(), Fault> {
    let is_blank = kv_raft::is_blank(&RealDisk, &config.data_dir, config.wal_dir.as_deref())?;
    let dir = config.data_dir.display();

    if config.recover && is_blank {
        return Err(refusal(&format!(
            "this member has no data in {dir}. Mount its disk, give this command all flags of the member, or choose another \
             member. Only if no member has data, restore a backup with --recover-from=FILE. {RESTORE_LOSS}"
        )));
    }

    if !config.recover {
        database::stat(Path::new(&config.recover_from))
            .map_err(|failure| refusal(&failure.message.unwrap_or_default()))?;
    }

    if !config.recover && !is_blank {
        let old = config.data_dir.join("member");
        let old = quote_for_shell(old.to_string_lossy().trim_end_matches('/'));
        let now = RealClock::default().wall_ms() / 1000;
        return Err(refusal(&format!(
            "this member has data, which may be newer than the backup. To keep it, start it without --recover-from. If the \
             quorum is lost for good, use --recover. {RECOVER_LOSS}. {RESTORE_LOSS}. To restore the backup anyway, stop \
             the member, and first move its data aside:  mv {old} {old}.old.{now}"
        )));
    }
    Ok(())
}

pub(super) async fn check_others(config: &Config, tls: &Tls, urls: &[Url]) -> Result<(), Fault> {
    let checks = urls.iter().map(|url| check_other(config, tls, url));
    try_join_all(checks).await.map(drop)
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
            let failure = member_list::failure(url, &error);
            if let PeerReply::Refused(why) = failure {
                let advice = |why| {
                    format!("cannot recover: {why}; give this command all TLS flags of the member")
                };
                return Err(Fault::CannotJoin(why.map(advice)));
            }
            if !matches!(failure, PeerReply::NoCluster(_)) || config.recover_strict {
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
        "cannot recover: the member at {url} {problem}; if the cluster has a leader, there is nothing to recover. \
         Otherwise that member may have writes that this one lacks: compare the revisions in the log lines \"no quorum\". \
         Only if its data is older or not needed, stop it, move its data directory aside, and repeat this command"
    )))
}

/// `--recover`: removes the other members from this member's data.
async fn continue_alone(config: &Config, tls: &Tls) -> Result<Vec<Member>, Fault> {
    if let Err(Fault::InUse(_)) = disk::lock_dir(&config.data_dir.join("member")) {
        kv_cmdline::remark(format_args!(
            "Waiting up to {} for this member's running process, which closes its files if it has no leader. If it has \
             one, there is nothing to recover.",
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
    import::run(config, tls, &[]).await?;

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
            // The other members yield only to a forced cluster.
            force_new_cluster: true,
            raise_revision: true,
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

/// Runs the member without clients and peers, gives it the address in its flags, and adds the members that expect to be
/// listed. Returns these.
async fn write_members(
    config: &Config,
    tls: &Tls,
    mut options: Options,
) -> Result<Vec<Member>, Fault> {
    // No limit may reject a change after the former members are removed.
    options.rules.strict = false;
    options.rules.max_learners = usize::MAX;
    options.initial.state = InitialState::Existing(None);

    let data = kv_raft::repair::open(options, environment(tls)).await?;
    let local = data.local_member();
    let members = local.cluster.members();
    check_tls_flags(config, members.flat_map(|member| &member.peer_urls))?;
    let expected = expected_members(config, local);

    // Unlike `--join`, `--initial-cluster` may lack members.
    let asked = member_list::others(config);
    let former = local.cluster.members();
    let former = former.filter(|member| config.join.is_empty() && member.id != local.own.member_id);
    let urls = former.flat_map(|member| &member.peer_urls);
    let mut urls = Vec::from_iter(urls.flat_map(|url| Url::parse(url)));
    urls.retain(|url| !asked.contains(url) && !config.advertise_peer.contains(url));
    check_others(config, tls, &urls).await?;

    let node = data.start().await?;
    let written = change_members(config, &node, &expected).await;
    node.shutdown().await;
    written.map(|()| expected)
}

async fn change_members(config: &Config, node: &Node, added: &[Member]) -> Result<(), Fault> {
    let failed = || Fault::Stopped("cannot write the log; repeat this command".into());
    node.founded().await.then_some(()).ok_or_else(failed)?;

    let update = Change::Update(MemberUpdateRequest {
        id: node.identity().member_id,
        peer_urls: texts(&config.advertise_peer),
    });
    let has_address = config.explicit.advertise_peer || !config.host.is_empty();
    let update = has_address.then_some((update, 0));
    let additions = added.iter().map(|member| {
        let request = MemberAddRequest {
            peer_urls: member.peer_urls.clone(),
            is_learner: member.is_learner,
        };
        (Change::Add(request), member.id)
    });

    for (change, new_id) in update.into_iter().chain(additions) {
        let change = MemberChange {
            change: Some(change),
            new_id,
            ..MemberChange::default()
        };
        node.change_members(change).await.map_err(|_| failed())?;
    }
    Ok(())
}

/// Fails if the other members use TLS and this command does not. It could then not find out that they still work.
pub(super) fn check_tls_flags<'a>(
    config: &Config,
    peer_urls: impl Iterator<Item = &'a String>,
) -> Result<(), Fault> {
    let uses_tls = config.advertise_peer.iter().any(Url::is_secure);
    let mut urls = peer_urls.peekable();
    if uses_tls || urls.peek().is_none() || !urls.all(|url| url.starts_with("https:")) {
        return Ok(());
    }
    Err(refusal(
        "the members use TLS, but this command does not. Give it all flags of the member, or its --config-file",
    ))
}

/// Returns the other members of a cluster without `--join`, each with a new ID.
///
/// These are the members in the data, because `--initial-cluster` is often outdated. That flag counts only if the data has no
/// other member, as after a restore.
fn expected_members(config: &Config, local: &LocalMember) -> Vec<Member> {
    if !config.join.is_empty() {
        return Vec::new();
    }

    let founders = member_list::other_founders(config).into_iter();
    let founders = Vec::from_iter(founders.map(|(name, urls)| Member {
        name,
        peer_urls: texts(&urls),
        ..Member::default()
    }));
    let members = local.cluster.members().cloned();
    let (own, stored): (Vec<_>, Vec<_>) =
        members.partition(|member| member.id == local.own.member_id);
    let mut others = if stored.is_empty() {
        founders.clone()
    } else {
        stored
    };

    // No two members may have the same URL.
    let mut taken = texts(&config.advertise_peer);
    taken.extend(own.into_iter().flat_map(|member| member.peer_urls));
    others.retain(|member| {
        let is_free = member.peer_urls.iter().all(|url| !taken.contains(url));
        taken.extend(member.peer_urls.clone());
        is_free
    });

    for (member, number) in others.iter_mut().zip(1..) {
        // A restored cluster has no former members. So it can use the IDs by which a founder recognizes its cluster.
        member.id = if config.recover {
            fastrand::u64(1..u64::MAX)
        } else {
            cluster::member_id(&member.peer_urls, &config.token)
        };
        // A member's name is stored only after its first start.
        if member.name.is_empty() {
            let mut listed = founders.iter();
            let listed = listed.find(|founder| founder.peer_urls == member.peer_urls);
            member.name = listed.map_or(format!("NAME_{number}"), |founder| founder.name.clone());
        }
    }
    others
}

/// Describes how the recovered cluster gets its other members.
fn next_steps(config: &Config, added: &[Member]) -> String {
    let loss = if config.recover {
        RECOVER_LOSS
    } else {
        RESTORE_LOSS
    };
    let mut text = format!(
        "Recovered. The member {} has its data in {}. If that is not its usual name or directory, repeat this command with \
         all its flags.\n\
         {loss}. The old data directories may have the only copy of those writes, so delete none.\n\
         Watchers will read their keys again, because the revision is raised and the history is compacted.\n\
         1. Start or restart this member with its usual command, before any other.\n",
        config.name,
        config.data_dir.display()
    );
    if config.join.is_empty() && added.is_empty() {
        return text
            + "2. If the cluster had other members, stop them, and move their data directories aside. With their old \
               data, they are a second cluster.\n\
               3. To add members:  docs/guides/members.md\n";
    }

    text += "2. On each other member, move the data directory aside. With their old data, they can form a second cluster.\n\
        3. Start them with their usual commands. They receive all data from this member.\n";
    if added.is_empty() {
        return text;
    }

    let own = Member {
        name: config.name.clone(),
        peer_urls: texts(&config.advertise_peer),
        ..Member::default()
    };
    let entries = [&own].into_iter().chain(added).flat_map(|member| {
        let urls = member.peer_urls.iter();
        urls.map(|url| format!("{}={url}", member.name))
    });
    text += &format!(
        "   A member that lists fewer members, or starts too early, can serve an empty cluster until it finds this one. These settings prevent that, \
         and can stay. If it has a configuration file or ETCD_ variables, set them there:\n   --initial-cluster={} --initial-cluster-state=existing\n",
        quote_for_shell(&Vec::from_iter(entries).join(","))
    );

    for member in added {
        text += &format!(
            "If {} is gone for good, take it out of that list, and run:  kv member remove {:x}{}\n",
            member.peer_urls.join(","),
            member.id,
            greeting::connection_flags(config)
        );
    }
    text
}

/// Returns true if this member has no files, not even damaged ones, and is not being restored.
pub(super) async fn is_empty(config: &Config) -> bool {
    !is_running(config).await && is_blank(config).await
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
