//! Ends the process at a signal, a removal or a new mount, in any phase of its start or later.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use kv_interfaces::Fault;
use kv_raft::Node;
use kv_runtime::signals::{ShutdownCause, Signals};
use kv_runtime::threads::Threads;
use kv_runtime::{task, telemetry};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::late_disk::Directories;
use super::options::founds_alone;
use super::peer_port::RealPeerPort;
use super::running::Running;
use super::{End, other_clusters, recover, repair};
use crate::config::Config;
use crate::member::Member;

/// The time that a stalled member gets to shut down cleanly before the process exits.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);

/// The time for a clean shutdown after `SHUTDOWN_GRACE` has passed, if the member is not stalled. Their sum stays below
/// the 90 s after which systemd kills the process.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(80);

pub(super) struct Process<'a> {
    config: &'a Config,
    signals: &'a mut Signals,
    directories: Directories,
    /// Starts the deadline of the shutdown.
    stopping: CancellationToken,
    /// The node whose stalls shorten that deadline.
    watched: Arc<OnceLock<Node>>,
}

impl<'a> Process<'a> {
    /// Call this before anything is read from the data directory.
    pub(super) fn new(
        config: &'a Config,
        signals: &'a mut Signals,
        threads: &Threads,
    ) -> Result<Process<'a>, Fault> {
        let stopping = CancellationToken::new();
        let watched = exit_if_shutdown_hangs(threads, stopping.clone())?;
        let directories = Directories::of(config);
        repair::prepare(config, &directories);
        Ok(Process {
            config,
            signals,
            directories,
            stopping,
            watched,
        })
    }

    /// Runs `phases` that need no shutdown, so that they can be interrupted at each wait.
    pub(super) async fn unless_interrupted<T>(
        &mut self,
        phases: impl Future<Output = Result<T, End>>,
    ) -> Result<T, End> {
        tokio::select! {
            done = phases => done,
            fault = self.directories.restart_if_covered() => Err(fault.into()),
            ending = self.signals.next() => {
                info!(signal = ending.name(), "received signal; shutting down");
                if self.config.recover || !self.config.recover_from.is_empty() {
                    warn!("the recovery was interrupted; repeat this command before you start any member");
                }
                Err(End::Exit(ending))
            }
        }
    }

    /// Runs the remaining `phases` of a member, and then the member itself, until something ends it.
    pub(super) async fn supervise(
        &mut self,
        running: &Running,
        phases: impl Future<Output = Result<Infallible, End>>,
    ) -> End {
        let Running { member, node, .. } = running;
        self.watched.get_or_init(|| node.clone());

        let end = tokio::select! {
            ending = wait_for_signal_or_removal(self.signals, member, node) => End::Exit(ending),
            Err(end) = phases => end,
            fault = self.directories.restart_if_covered() => fault.into(),
            end = other_clusters::watch(member) => end,
            fault = recover::restart_on_request(&member.config, node) => fault.into(),
        };
        self.stopping.cancel();
        end
    }

    /// Shuts the member down after its `end`. A second signal skips that.
    pub(super) async fn shut_down(&mut self, running: Running, end: End) -> End {
        tokio::select! {
            () = running.stop() => end,
            again = self.signals.next() => match end {
                End::Exit(_) => End::Exit(again),
                end => end,
            },
        }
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
pub(super) fn log_removal(member: &Member) -> ShutdownCause {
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
