//! The start of a member. [`start_and_serve`] lists its phases, and each phase follows in that order.
//!
//! Addresses are bound early, so that a port in use is reported before any data is changed. Clients are served last.
//! docs/internals/start.md explains the rules behind the phases.
//!
//! A phase ends the process in one of two ways. It returns an [`End`], or it **restarts** the process: `exec` runs the same
//! command line again, which begins with the first phase.

pub(crate) mod configure;
mod data_dir;
pub(crate) mod greeting;
mod identity;
mod import;
pub(crate) mod late_disk;
pub(crate) mod listener;
pub(crate) mod log_line;
mod options;
mod other_clusters;
pub(crate) mod peer_port;
mod process;
pub(crate) mod recover;
pub(crate) mod repair;
pub(crate) mod running;
mod sockets;
mod tls_move;

use std::convert::Infallible;
use std::ops::ControlFlow::{Break, Continue};

use kv_interfaces::Fault;
use kv_net::Bound;
use kv_raft::repair::OpenData;
use kv_raft::{Fatal, InitialCluster, Node};
use kv_requests::DataService;
use kv_runtime::signals::{ShutdownCause, Signals};
use kv_runtime::threads::Threads;
use tracing::{error, info, warn};

use self::configure::Configured;
use self::data_dir::{announce_data_dir, is_blank, until_data_appears, wait_for_directory};
use self::listener::{Probes, StartupListener};
use self::peer_port::RealPeerPort;
use self::process::Process;
use self::running::Running;
use self::sockets::Sockets;
use crate::config::Config;
use crate::logins::Logins;
use crate::member::Security;
use crate::tls::Tls;
use crate::v2_proxy;

/// Why no member runs, or runs no longer.
enum End {
    /// A signal has arrived, the member was removed, or `--init` or a recovery has done its work.
    Exit(ShutdownCause),
    /// Discovery found the cluster full, and the fallback is to run as a proxy. Holds the cluster's member list.
    Proxy(String),
    Fault(Fault),
}

impl From<Fault> for End {
    fn from(fault: Fault) -> End {
        End::Fault(fault)
    }
}

/// Runs the member until a signal arrives, the cluster removes it, or a task fails.
pub(crate) async fn run(configured: Configured, threads: Threads) -> Result<ShutdownCause, Fault> {
    let Configured { config, is_proxy } = configured;
    let mut signals = Signals::new().map_err(Fault::no_resource)?;
    if is_proxy {
        return v2_proxy::run(&config, None, &mut signals).await;
    }

    let process = Process::new(&config, &mut signals, &threads)?;
    let Err(end) = start_and_serve(&config, process, threads).await;
    match end {
        End::Exit(cause) => Ok(cause),
        End::Fault(fault) => Err(fault),
        End::Proxy(members) => {
            info!("discovery cluster full, falling back to proxy");
            v2_proxy::run(&config, Some(InitialCluster::parse(&members)), &mut signals).await
        }
    }
}

/// The phases of a start.
async fn start_and_serve(
    config: &Config,
    mut process: Process<'_>,
    threads: Threads,
) -> Result<Infallible, End> {
    // In these phases, a signal ends the process at once. A disk that is mounted over the data directory restarts it.
    let before_peers = async {
        let logins = prepare(config).await?;
        run_init_or_recovery(config).await?;
        let (tls, sockets, probes, has_data) = bind_addresses(config).await?;
        import_etcd_data(config, &tls, &sockets.peer).await?;
        let options = find_identity(config, &tls, &sockets.peer, has_data).await?;
        let data = open_data(config, &tls, options, threads).await?;
        check_data(config, &tls, &data).await?;
        let node = start_raft(data, probes).await?;
        Ok((node, Security { tls, logins }, sockets))
    };
    let (node, security, sockets) = process.unless_interrupted(before_peers).await?;

    // From here on, the member is shut down cleanly. Besides a signal, three more things can end it at any time: its
    // removal, another cluster, and `--recover` in a second process. A task that finds damage restarts the process.
    let running = serve_peers(config, node, security, sockets.peer, sockets.metrics);
    let with_peers = async {
        catch_up(&running).await?;
        check_other_clusters(&running).await?;
        serve_clients(&running, sockets.client, sockets.client_http).await
    };
    let end = process.supervise(&running, with_peers).await;
    Err(process.shut_down(running, end).await)
}

/// Reads the keys for tokens, and completes an import that a killed process has left half renamed.
///
/// - **Waits** for nothing.
/// - **Changes** only the names of files, in an import that is already final.
/// - **Ends** with a fault if `--auth-token` is invalid.
async fn prepare(config: &Config) -> Result<Logins, End> {
    let logins = Logins::open(config).map_err(Fault::Misconfigured)?;
    import::move_into_place(config).await?;
    Ok(logins)
}

/// Runs `--init`, `--recover` or `--recover-from`, if one is given. They bind no address, so the member of this machine
/// may run beside them.
///
/// - **Waits** for the other members to answer. A recovery gives each 10 s, or 60 s with `--recover-strict`. `--recover`
///   also waits 60 s for the member's own process to close its files.
/// - **Changes** the data: it writes a new cluster, or makes this member the only voter.
/// - **Ends** the process whenever one of these flags is given: with 0, or with a fault if another member with data runs.
async fn run_init_or_recovery(config: &Config) -> Result<(), End> {
    if config.init {
        identity::initialize(config).await?;
    } else if config.recover || !config.recover_from.is_empty() {
        recover::run(config).await?;
    } else {
        return Ok(());
    }
    Err(End::Exit(ShutdownCause::Done))
}

/// Reads the TLS files, binds all addresses, and begins to answer health probes. Also returns whether the member has data.
///
/// - **Waits** only with `--socket-reuse-port`: without a limit, while another process has the data directory.
/// - **Changes** no data. `--auto-tls` writes its certificates.
/// - **Ends** with a fault for a wrong TLS file, or a port in use.
async fn bind_addresses(config: &Config) -> Result<(Tls, Sockets, StartupListener, bool), End> {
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
    let probes = StartupListener::open(Probes, &sockets.metrics, &tls.metrics_listener(config));
    Ok((tls, sockets, probes.map_err(Fault::no_resource)?, has_data))
}

/// Converts etcd's files, if the data directory has any.
///
/// - **Waits** without a limit while a recovery runs in another process, and until a majority of the members runs kv.
///   `--force-new-cluster` needs no majority.
/// - **Changes** the data directory: it writes kv's files, and moves those of etcd aside once a majority runs kv.
/// - **Ends** with a fault if the files cannot be imported. etcd can then still start on them.
async fn import_etcd_data(config: &Config, tls: &Tls, peer: &[Bound]) -> Result<(), End> {
    // A recovery imports etcd's files itself, and two processes must not do that at once.
    recover::wait(config).await;
    import::run(config, tls, peer).await?;

    // The import can take long, so a recovery may have begun meanwhile. The next phase must see its result.
    recover::wait(config).await;
    Ok(())
}

/// Finds out as which member this process starts. With usable data, it is the member in that data, and asks nothing.
/// Otherwise it founds a cluster, or the leader admits it: see "Before the data is open" in docs/internals/start.md.
///
/// - **Waits** for discovery, for the other founders, for `--wait-for-disk`, and for the leader. Discovery, the founders
///   and `--join` have no limit.
/// - **Changes** only the note of a repair on this disk. The leader may add this member to its cluster.
/// - **Ends** with a fault if the cluster refuses this member or cannot replace its data, or with [`End::Proxy`].
async fn find_identity(
    config: &Config,
    tls: &Tls,
    peer: &[Bound],
    has_data: bool,
) -> Result<kv_raft::Options, End> {
    let options = loop {
        // `--recover-from` may put data into the directory while this member waits for the others.
        let was_blank = is_blank(config).await;
        tokio::select! {
            biased;
            options = identity::identify(config, tls, peer) => break options?,
            () = until_data_appears(config), if was_blank => {}
        }
    };
    log_line::log(config, has_data);
    Ok(options)
}

/// Locks the data directory, and opens the log and the tables.
///
/// - **Waits** without a limit while another process has the data directory, or the disk is full.
/// - **Changes** files, but loses no write: it moves unusable files aside, creates those of a new member, and deletes
///   what a crash has left unfinished.
/// - **Ends** with a fault if the files do not belong together. Damaged data and a full disk restart the process. After
///   damage, it first writes the note that makes [`find_identity`] ask for a repair.
async fn open_data(
    config: &Config,
    tls: &Tls,
    mut options: kv_raft::Options,
    threads: Threads,
) -> Result<OpenData, End> {
    wait_for_directory(config).await;

    let mut environment = options::environment(tls);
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
    options.rules.verifies_peers = options::verifies_peers(config, tls);

    repair::wait_for_space(config).await;
    let data = kv_raft::repair::open(options, environment).await;
    Ok(data.inspect_err(repair::restart_after)?)
}

/// Checks that the member may run with this data and these flags: see "With open data" in docs/internals/start.md.
///
/// - **Waits** for the addresses in its flags, and a sole voter for its learners: 5 s for each answer, and 10 s for a
///   member that is starting.
/// - **Changes** nothing.
/// - **Ends** with a fault if this member is a second cluster or an old copy, has another member's data, or has an
///   unknown address.
async fn check_data(config: &Config, tls: &Tls, data: &OpenData) -> Result<(), End> {
    let local = data.local_member().clone();
    Ok(RealPeerPort::new(config, tls).check(local).await?)
}

/// Starts the Raft node, and applies the committed entries of its log.
///
/// - **Waits** for that replay. `--force-new-cluster` first asks the other members, for up to two election timeouts.
/// - **Changes** the log: a founder writes its first entry, and `--force-new-cluster` removes the other members.
/// - **Ends** with a fault if a force finds a leader. Damaged data and a full disk restart the process.
async fn start_raft(data: OpenData, probes: StartupListener) -> Result<Node, End> {
    let node = data.start().await.inspect_err(repair::restart_after)?;
    probes.close().await;
    Ok(node)
}

/// Answers the other members and the metrics port, and starts the background tasks that need no quorum.
///
/// - **Waits** for nothing, and cannot fail.
/// - **Changes** nothing itself. But from now on, the member appends the leader's entries and applies them.
fn serve_peers(
    config: &Config,
    node: Node,
    security: Security,
    peer: Vec<Bound>,
    metrics: Vec<Bound>,
) -> Running {
    let running = Running::new(
        config.clone(),
        DataService::new(node),
        security,
        peer,
        metrics,
    );
    running.watch_memory();
    running
}

/// Gets a vote, publishes the member's name and client URLs, and starts the expiry of leases.
///
/// - **Waits** without a limit for a leader, and until this member has caught up with it.
/// - **Changes** the log, with the entry that publishes the member. It defragments the tables if the flags ask for that.
/// - **Ends** with a fault if the initial corruption check finds other data on the peers, or if a task fails.
async fn catch_up(running: &Running) -> Result<(), End> {
    Ok(running.prepare().await?)
}

/// Looks for another cluster once more, so that a member that must stop does so before it acknowledges a write.
///
/// - **Waits** 5 s for each answer.
/// - **Changes** only the note: `diverged` keeps a second cluster from starting again, and `removed` makes the next start
///   join.
/// - **Ends** with 0 if a recovery has replaced this member, and with a fault if it is a second cluster. A member that
///   has stored nothing restarts to join a recovered cluster.
async fn check_other_clusters(running: &Running) -> Result<(), End> {
    match other_clusters::check(&running.member).await {
        Continue(_) => Ok(()),
        Break(end) => Err(end),
    }
}

/// Accepts clients, and notifies systemd. The start is complete.
///
/// - **Ends** with a fault when a task of the member fails.
async fn serve_clients(
    running: &Running,
    client: Vec<Bound>,
    client_http: Vec<Bound>,
) -> Result<Infallible, End> {
    running.serve_clients(client, client_http);
    Err(running.failed().await.into())
}
