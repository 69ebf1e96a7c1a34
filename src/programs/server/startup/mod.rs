//! Starts a member from its configuration, runs it, and shuts it down.
//!
//! Addresses are bound first, so that a port in use is reported before any file is changed. Clients are served last,
//! after the member is published to the cluster.

pub(crate) mod configure;
pub(crate) mod greeting;
mod import;
pub(crate) mod late_disk;
pub(crate) mod listener;
pub(crate) mod log_line;
mod other_clusters;
pub(crate) mod peer_port;
pub(crate) mod recover;
pub(crate) mod repair;
pub(crate) mod running;
mod tls_move;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use kv_api::release::VERSION;
use kv_interfaces::{Fault, Reason, reason};
use kv_net::dns::resolve;
use kv_net::{Bound, Url};
use kv_overload::BUDGET;
use kv_raft::admission::{self, Admission, Mode};
use kv_raft::{Fatal, Node};
use kv_requests::DataService;
use kv_runtime::blocking::blocking;
use kv_runtime::signals::{ShutdownCause, Signals};
use kv_runtime::telemetry::raw;
use kv_runtime::threads::Threads;
use kv_runtime::{resource_usage, task, telemetry};
use kv_state::machine;
use kv_storage::disk;
use kv_storage::disk::RealDisk;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::config::Config;
use super::discovery;
use super::discovery::DiscoveryError;
use super::logins::Logins;
use super::member::{Member, Security};
use super::tls::Tls;
use crate::peer_dialer::PeerDialer;
use crate::startup::configure::Configured;
use crate::startup::late_disk::Directories;
use crate::startup::listener::{Probes, StartupListener};
use crate::startup::peer_port::RealPeerPort;
use crate::startup::running::Running;
use crate::{member_list, v2_proxy};

/// How often startup tries again to lock a data directory that another process has locked, or reads an empty one.
const LOCK_RETRY: Duration = Duration::from_millis(100);
/// The interval between warnings while another process has locked the data directory.
const LOCK_WARN_INTERVAL: Duration = Duration::from_secs(10);
/// The server does not start unless the process may open more than this many files. A lower limit would leave no file
/// descriptors for connections.
const RESERVED_FILES: u64 = 150;

/// The time that a stalled member gets to shut down cleanly before the process exits.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);

/// The time for a clean shutdown after `SHUTDOWN_GRACE` has passed, if the member is not stalled. Their sum stays below
/// the 90 s after which systemd kills the process.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(80);

/// Runs the member until a signal arrives, the cluster removes it, or a task fails.
pub(crate) async fn run(configured: Configured, threads: Threads) -> Result<ShutdownCause, Fault> {
    let Configured { config, is_proxy } = configured;
    let mut signals = Signals::new().map_err(Fault::no_resource)?;
    if is_proxy {
        return v2_proxy::run(&config, None, &mut signals).await;
    }

    let stopping = CancellationToken::new();
    let watched = exit_if_shutdown_hangs(&threads, stopping.clone())?;
    let directories = Directories::of(&config);
    repair::prepare(&config, &directories);

    // A signal interrupts every wait during startup.
    let started = tokio::select! {
        started = begin(&config, threads) => started,
        fault = directories.restart_if_covered() => return Err(fault),
        ending = signals.next() => {
            info!(signal = ending.name(), "received signal; shutting down");
            if config.recover || !config.recover_from.is_empty() {
                warn!("the recovery was interrupted; repeat this command before you start any member");
            }
            return Ok(ending);
        }
    };
    let Started {
        node,
        security,
        sockets,
    } = match started {
        Ok(started) => started,
        Err(NotStarted::Full(members)) => {
            info!("discovery cluster full, falling back to proxy");
            let members = kv_raft::InitialCluster::parse(&members);
            return v2_proxy::run(&config, Some(members), &mut signals).await;
        }
        Err(NotStarted::Initialized) => return Ok(ShutdownCause::Done),
        Err(NotStarted::Fault(fault)) => return Err(fault),
    };

    watched.get_or_init(|| node.clone());
    let running = Running::new(
        config,
        DataService::new(node),
        security,
        sockets.peer,
        sockets.metrics,
    );
    let member = running.member.clone();
    let node = running.node.clone();

    let ended = tokio::select! {
        ending = wait_for_signal_or_removal(&mut signals, &member, &node) => Ok(ending),
        end = running.serve(sockets.client, sockets.client_http) => end,
        fault = directories.restart_if_covered() => Err(fault),
        end = other_clusters::watch(&member) => end,
        fault = recover::restart_on_request(&member.config, &node) => Err(fault),
    };

    stopping.cancel();
    tokio::select! {
        () = running.stop() => ended,
        // A second signal skips the graceful shutdown.
        again = signals.next() => ended.and(Ok(again)),
    }
}

/// Makes the monitor thread end the process if the shutdown hangs, waiting for the disk or the main thread. As in a
/// crash, no acknowledged write is lost. The caller puts the node into the returned cell once it has started.
///
/// The deadline starts with a signal, or when `stopping` is cancelled after a fault or a removal.
fn exit_if_shutdown_hangs(
    threads: &Threads,
    stopping: CancellationToken,
) -> Result<Arc<OnceLock<Node>>, Fault> {
    let _on_monitor = threads.monitor.enter();
    let mut signals = Signals::new().map_err(Fault::no_resource)?;
    let watched = Arc::new(OnceLock::<Node>::new());
    let node = watched.clone();

    // Detach the task that enforces the shutdown deadline: it must outlive every component whose shutdown can hang.
    task::detach("shutdown deadline", async move {
        let signal = tokio::select! {
            biased;
            signal = signals.next() => Some(signal),
            () = stopping.cancelled() => None,
        };

        tokio::time::sleep(SHUTDOWN_GRACE).await;
        let reason = match node.get() {
            None => "the startup is waiting for the disk".to_string(),
            Some(node) => {
                match tokio::time::timeout(SHUTDOWN_TIMEOUT, node.stalls().stalled()).await {
                    Ok(stall) => stall.to_string(),
                    Err(_) => "the shutdown takes too long".to_string(),
                }
            }
        };

        error!(
            signal = signal.map(ShutdownCause::name),
            "{reason}; exiting without a clean shutdown"
        );

        // A signal may also have arrived since the deadline started.
        if let Some(signal) = signal.or_else(|| signals.next().now_or_never()) {
            telemetry::flush();
            // As PID 1, the process survives the signal. It then exits with 1, because the shutdown has failed.
            let _ = signal.end_process();
        }
        std::process::exit(1);
    });
    Ok(watched)
}

/// A running Raft node, with everything else that is needed to serve clients.
struct Started {
    node: Node,
    security: Security,
    sockets: Sockets,
}

/// Why no member runs.
enum NotStarted {
    /// `--init` or a recovery has done its work.
    Initialized,
    /// Discovery found the cluster full, and the fallback is to run as a proxy. Holds the cluster's member list.
    Full(String),
    Fault(Fault),
}

impl From<Fault> for NotStarted {
    fn from(fault: Fault) -> NotStarted {
        NotStarted::Fault(fault)
    }
}

async fn begin(config: &Config, threads: Threads) -> Result<Started, NotStarted> {
    let logins = Logins::open(config).map_err(Fault::Misconfigured)?;
    // This renames files before the addresses are bound, but only to complete an import that is already final.
    import::move_into_place(config).await?;
    if config.init {
        initialize(config).await?;
        return Err(NotStarted::Initialized);
    }
    if config.recover || !config.recover_from.is_empty() {
        recover::run(config).await?;
        return Err(NotStarted::Initialized);
    }

    if config.force_new_cluster {
        warn!(
            "--force-new-cluster removes all other members at each start; remove it from the unit or the configuration \
             file once this member runs"
        );
    }

    let has_data = announce_data_dir(config);
    let tls = Tls::new(config).map_err(Fault::Misconfigured)?;
    if config.reuse_port {
        // The previous server process may still hold the data directory and serve the same ports. Wait for it before
        // binding the ports, so that this process does not take its connections.
        wait_for_directory(config).await;
    }
    let sockets = Sockets::bind(config).map_err(Fault::NoResource)?;

    // Answer health probes from here on, so that a process manager such as Kubernetes does not kill the process during
    // a long startup.
    let listener = StartupListener::open(Probes, &sockets.metrics, &tls.metrics_listener(config));
    let listener = listener.map_err(Fault::no_resource)?;

    recover::wait(config).await;
    import::run(config, &tls, &sockets.peer).await?;
    recover::wait(config).await;
    let options = loop {
        // `--recover-from` may put data into the directory while this member waits for the others.
        let was_blank = is_blank(config).await;
        tokio::select! {
            biased;
            options = identify(config, &tls, &sockets.peer) => break options?,
            () = until_data_appears(config), if was_blank => {}
        }
    };
    log_line::log(config, has_data);

    wait_for_directory(config).await;
    let node = start_member(config, &tls, options, threads).await?;
    listener.close().await;
    Ok(Started {
        node,
        security: Security { tls, logins },
        sockets,
    })
}

/// Sockets that are bound but not served yet.
struct Sockets {
    peer: Vec<Bound>,
    client: Vec<Bound>,
    client_http: Vec<Bound>,
    metrics: Vec<Bound>,
}

impl Sockets {
    fn bind(config: &Config) -> Result<Sockets, Reason> {
        let files = resource_usage::file_limit();
        if files <= RESERVED_FILES {
            return Err(reason!(
                "file descriptor limit[{files}] of etcd process is too low"
            ));
        }

        let bind = |urls: &[Url]| Bound::bind_all(urls, config.reuse_port);
        let urls = |urls: &[Url]| raw(urls.iter().map(Url::to_string).collect::<Vec<_>>());
        info!("listen-peer-urls" = ?urls(&config.listen_peer), "configuring peer listeners");
        let peer = bind(&config.listen_peer)?;
        info!("listen-client-urls" = ?urls(&config.listen_client), "configuring client listeners");
        Ok(Sockets {
            peer,
            client: bind(&config.listen_client)?,
            client_http: bind(&config.listen_client_http)?,
            metrics: bind(&config.listen_metrics)?,
        })
    }
}

/// Waits without a timeout while another process has locked the data directory, as etcd does. A new process can thus be
/// started before the old one has exited.
async fn wait_for_directory(config: &Config) {
    let member = config.data_dir.join("member");
    let mut last_warning: Option<Instant> = None;
    // Ignore all errors except a held lock: they are reported when the directory is opened.
    while let Err(Fault::InUse(_)) = disk::lock_dir(&member) {
        if last_warning.is_none_or(|last_warning| last_warning.elapsed() >= LOCK_WARN_INTERVAL) {
            last_warning = Some(Instant::now());
            warn!(
                path = %member.display(),
                "the data directory is in use by another process; waiting until that process stops"
            );
        }
        tokio::time::sleep(LOCK_RETRY).await;
    }
}

/// Returns true if the member has no files. An I/O error is reported when the directory is opened.
async fn is_blank(config: &Config) -> bool {
    let data = config.data_dir.clone();
    let wal = config.wal_dir.clone();
    blocking(move || kv_raft::is_blank(&RealDisk, &data, wal.as_deref()).unwrap_or(false)).await
}

async fn until_data_appears(config: &Config) {
    while is_blank(config).await {
        tokio::time::sleep(LOCK_RETRY).await;
    }
}

/// Logs the data directory if it is the default or empty. Returns true if it is initialized.
fn announce_data_dir(config: &Config) -> bool {
    let dir = config.data_dir.display().to_string();
    // At a terminal, the startup message already shows the data directory.
    if config.flags.data_dir.is_empty() && !telemetry::is_plain() {
        warn!("data-dir" = dir, "'data-dir' was empty; using default");
    }

    // Ignore I/O errors here: they are reported when the directory is opened.
    let initialized = config.data_dir.join("member").is_dir();
    if !initialized {
        info!(
            "data-dir" = dir,
            "dir-type" = "empty",
            "Initialize and start etcd server"
        );
    }
    initialized
}

/// Returns the options with which this member starts: from its own data, from the flags, or by joining the others.
async fn identify(
    config: &Config,
    tls: &Tls,
    peer: &[Bound],
) -> Result<kv_raft::Options, NotStarted> {
    let blank = kv_raft::is_blank(&RealDisk, &config.data_dir, config.wal_dir.as_deref())?;
    let found = if blank {
        match discovery::complete(config, true).await {
            Err(DiscoveryError::Full(members)) if config.discovery_fallback == "proxy" => {
                return Err(NotStarted::Full(members));
            }
            found => found.map_err(DiscoveryError::into_fault)?,
        }
    } else {
        None
    };
    let config = found.as_ref().unwrap_or(config);

    let mode = match config {
        _ if config.init => Mode::Init,
        _ if !config.join.is_empty() => Mode::Join,
        // Discovery lists the founders only once. Later, a member with an empty log waits for the other founders.
        _ if config.existing || !blank && config.discovery.is_some() => Mode::Existing,
        _ => Mode::New,
    };

    let initial = kv_raft::InitialFlags {
        name: config.name.clone(),
        cluster: config.initial_cluster.clone(),
        token: config.token.clone(),
        state: match mode {
            Mode::New => kv_raft::InitialState::New,
            _ => kv_raft::InitialState::Existing(None),
        },
        advertise_peer_urls: config.advertise_peer.clone(),
    };
    let mut options = raft_options(config, initial);
    if !blank && config.force_new_cluster {
        return Ok(options);
    }

    let mut network = RealPeerPort::new(config, tls);
    network.sockets = peer;
    if blank && config.join.is_empty() {
        let known = config.clone();
        let members = blocking(move || known.bootstrap_members(&resolve)).await;
        network.listed = Some(members.map_err(Fault::Misconfigured)?);
    }

    let admission = Admission {
        mode,
        options: &options,
        environment: &environment(tls),
        port: &network,
        wait_for_disk: config.wait_for_disk,
        init_command: &format!("{} --init", own_command()),
    };
    options.initial.state = admission.identify().await?;
    Ok(options)
}

/// `--init`: creates the cluster. It binds no address, so the member of this machine may already run and wait.
async fn initialize(config: &Config) -> Result<(), NotStarted> {
    if import::dirs(config).awaits_import() {
        let reason = "--init: the data directory has etcd's data; start this member without --init";
        return Err(Fault::WrongFiles(reason.into()).into());
    }

    let tls = Tls::new(config).map_err(Fault::Misconfigured)?;
    let options = identify(config, &tls, &[]).await?;
    let own = admission::initialize(options, environment(&tls)).await?;

    let id = own.cluster_id;
    let dir = config.data_dir.display();
    kv_cmdline::show(&format!(
        "Created cluster {id:x} in {dir}. Now start all members without --init.\n"
    ));
    Ok(())
}

/// Returns the command line of this process, for a suggestion that adds a flag to it.
fn own_command() -> String {
    let words = kv_text::secrets::redact_arguments(std::env::args());
    Vec::from_iter(words.iter().map(|word| kv_text::quote_for_shell(word))).join(" ")
}

fn environment(tls: &Tls) -> kv_raft::Environment {
    kv_raft::Environment::real(Arc::new(PeerDialer::new(tls.dialer.clone())))
}

/// Returns true if this member would found a cluster by itself after a loss of its disk.
fn founds_alone(config: &Config) -> bool {
    let lists_others = config.discovery.is_some() || !member_list::others(config).is_empty();
    config.join.is_empty() && !config.existing && !lists_others
}

/// Returns true if the peer port accepts only members.
fn verifies_peers(config: &Config, tls: &Tls) -> bool {
    let port = tls.peer.as_ref();
    let admits_only_members = port.is_some_and(|port| port.options().admits_only_members());
    admits_only_members && config.listen_peer.iter().all(Url::is_secure)
}

fn raft_options(config: &Config, initial: kv_raft::InitialFlags) -> kv_raft::Options {
    kv_raft::Options {
        data_dir: config.data_dir.clone(),
        wal_dir: config.wal_dir.clone(),
        warn_apply: config.warn_apply,
        initial,
        force_new_cluster: config.force_new_cluster,
        raise_revision: config.raise_revision,
        rules: kv_raft::MembershipRules {
            strict: config.strict_reconfig,
            max_learners: config.max_learners,
            founds_alone: founds_alone(config),
            ..kv_raft::MembershipRules::default()
        },
        version: VERSION.to_string(),
        timing: config.timing(),
        snapshot_count: config.snapshot_count,
        snapshot_catchup_entries: config.catchup_entries,
        max_request_bytes: config.max_request_bytes,
        machine: machine::Options {
            cache_bytes: config.cache_bytes,
            quota: config.quota,
            token_ttl: Duration::from_secs(config.auth_token_ttl),
            memory_limit: Some(BUDGET.limit()),
        },
        tables: kv_storage::tables::Options {
            interval: config.batch_interval,
            ..kv_storage::tables::Options::default()
        },
        no_sync: config.unsafe_no_fsync,
        checkpoint_records: config.checkpoint_records,
        ..kv_raft::Options::default()
    }
}

/// Starts the member from its data directory or, if it has no data yet, as the new member that `options` describes.
async fn start_member(
    config: &Config,
    tls: &Tls,
    mut options: kv_raft::Options,
    threads: Threads,
) -> Result<Node, Fault> {
    let mut environment = environment(tls);
    environment.threads = Some(threads);
    environment.fatal = Fatal::new(|fault| {
        error!(error = %fault, "stopping: this member cannot continue");
        repair::restart_after(fault);
        std::process::exit(1);
    });

    options.rules.verifies_clients = tls
        .client
        .as_ref()
        .is_some_and(|port| port.options().requires_certificate());
    options.rules.verifies_peers = verifies_peers(config, tls);

    repair::wait_for_space(config).await;
    let check = |local| RealPeerPort::new(config, tls).check(local);
    let started = kv_raft::repair::start_if(options, environment, check).await;
    started.inspect_err(repair::restart_after)
}

/// Waits for a signal, or until the cluster has removed this member.
async fn wait_for_signal_or_removal(
    signals: &mut Signals,
    member: &Member,
    node: &Node,
) -> ShutdownCause {
    let removed = async {
        node.removed().await;
        // If a new member with the same address has replaced this one, `rejoin` restarts the process and does not
        // return.
        let network = RealPeerPort::new(&member.config, &member.tls);
        let network = network.with_peers_of(&node.cluster(), node.identity().member_id);
        repair::rejoin(node, &network).await;
    };

    tokio::select! {
        ending = signals.next() => {
            info!(signal = ending.name(), "received signal; shutting down");
            ending
        }
        () = removed => log_removal(member),
    }
}

/// Logs etcd's lines of a removed member, for which scripts wait. Like etcd, it then exits with 0.
fn log_removal(member: &Member) -> ShutdownCause {
    error!(
        "local-member-id" = format!("{:x}", member.identity().member_id),
        "the member has been permanently removed from the cluster"
    );
    warn!(
        "data-dir used by this member must be removed; move it aside until the cluster has all data that you need"
    );
    if founds_alone(&member.config) {
        warn!(
            "before you start this member again, add --join with the addresses of the other members: without \
             data and without that flag, it founds a second, empty cluster"
        );
    }
    ShutdownCause::Done
}

#[cfg(test)]
mod tests {
    use super::super::config::tests::config;
    use super::*;

    /// The flag table repeats the defaults of `kv_raft::Options` for the help text. The two copies must agree.
    #[test]
    fn a_member_without_flags_runs_with_the_defaults_of_raft() {
        let flags = raft_options(&config(""), kv_raft::InitialFlags::default());
        let own = kv_raft::Options::default();
        assert_eq!(flags.snapshot_count, own.snapshot_count);
        assert_eq!(flags.snapshot_catchup_entries, own.snapshot_catchup_entries);
        assert_eq!(flags.max_request_bytes, own.max_request_bytes);
        assert_eq!(flags.checkpoint_records, own.checkpoint_records);
        assert_eq!(flags.warn_apply, own.warn_apply);
        assert_eq!(flags.timing, own.timing);
        assert_eq!(flags.rules.strict, own.rules.strict);
        assert_eq!(flags.rules.max_learners, own.rules.max_learners);
    }
}
