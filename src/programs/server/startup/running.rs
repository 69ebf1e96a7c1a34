//! Starts a member's listeners and background tasks, and stops them in the right order.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kv_api::error::{ApiError, Error};
use kv_interfaces::{Fault, reason};
use kv_net::{Bound, Settings, Url};
use kv_raft::Node;
use kv_requests::DataService;
use kv_runtime::notify_init;
use kv_runtime::supervisor::{Group, Tasks};
use kv_runtime::task::Tracker;
use kv_runtime::telemetry::raw;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::config::Config;
use crate::grpc::Grpc;
use crate::http::{Http, Router, Surface};
use crate::hub::{Hub, HubTask};
use crate::member::{Member, Security};
use crate::startup::greeting::greet;
use crate::tasks::compactor::ReclaimLimits;
use crate::tasks::{compactor, corruption, leases, monitor, next_start, quorum, quota, version};
use crate::traces::Traces;

/// At shutdown, how long peer connections may take to end.
const PEER_DRAIN: Duration = Duration::from_secs(1);
/// At shutdown, how long stream tasks, and then background tasks, may take to end.
const TASK_DRAIN: Duration = Duration::from_secs(2);
/// Timeout for the leadership transfer at shutdown.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between warnings while a starting member waits for its vote.
const VOTE_WARN_INTERVAL: Duration = Duration::from_secs(10);

/// A member with its listeners and background tasks. Dropping it aborts them.
pub(crate) struct Running {
    pub(crate) member: Arc<Member>,
    pub(crate) node: Node,
    clients: Tasks,
    background: Tasks,
    peers: Tasks,
    peer_addresses: Vec<String>,
}

impl Running {
    /// Starts everything that needs no quorum: most background tasks, and the peer and metrics listeners.
    pub(crate) fn new(
        config: Config,
        data: DataService,
        security: Security,
        peer: Vec<Bound>,
        metrics: Vec<Bound>,
    ) -> Running {
        let node = data.node().clone();
        let (reclaimed, finished) =
            watch::channel(node.query_local(|machine| machine.store.compaction_finished()));
        let (hub, hub_task) = Hub::new(&node, config.max_receive_bytes(), config.leader_in_headers);
        let limits = ReclaimLimits::of(&config);
        let [clients, background, peers] = [Group::Clients, Group::Background, Group::Peers]
            .map(|group| node.tasks().supervisor.group(group));

        let mut traces = None;
        if let Some(rate) = config.traces {
            let (tracer, export) = Traces::new(config.flags.clone(), rate, background.stop.clone());
            background.spawn_graceful("traces", export);
            traces = Some(tracer);
        }

        let stop = clients.stop.clone();
        let member = Member::new(config, data, hub, security, traces, stop, finished);
        let running = Running {
            member: Arc::new(member),
            node: node.clone(),
            clients,
            background,
            peers,
            peer_addresses: peer.iter().map(|bound| bound.address.clone()).collect(),
        };

        let last_repair = super::repair::of(&running.member.config).last_repair();
        monitor::describe(&running.member, last_repair);

        running.start_background_tasks(hub_task);
        let stop = running.background.stop.clone();
        let reclaim = compactor::reclaim(node, limits, reclaimed, stop);
        running.background.spawn_graceful("reclaim", reclaim);

        running.serve_peers(peer);
        running.serve_metrics(metrics);
        running
    }

    fn start_background_tasks(&self, hub: HubTask) {
        let member = &self.member;
        let stop = &self.background.stop;
        self.background.spawn_graceful("hub", hub.run(stop.clone()));

        let compactor = compactor::run(member.clone(), stop.clone());
        let corruption = corruption::run(member.clone(), stop.clone());
        let files = monitor::watch_files(stop.clone());
        let certificates = member.tls.clone().watch(stop.clone());
        let next_start = next_start::watch(member.clone(), stop.clone());
        let quorum = quorum::watch(member.clone(), stop.clone());
        let quota = quota::run(member.clone(), stop.clone());
        let versions = version::run(member.clone(), stop.clone());
        let version = version::log_changes(member.clone(), stop.clone());

        self.background.spawn_graceful("certificates", certificates);
        self.background.spawn_graceful("versions", versions);
        self.background.spawn_graceful("version", version);
        self.background.spawn_graceful("compactor", compactor);
        self.background.spawn_graceful("corruption", corruption);
        self.background.spawn_graceful("files", files);
        self.background.spawn_graceful("next start", next_start);
        self.background.spawn_graceful("quorum", quorum);
        self.background.spawn_graceful("quota", quota);
    }

    fn serve_peers(&self, peer: Vec<Bound>) {
        let service = Arc::new(Http::new(self.member.clone(), Surface::Peer));
        for bound in peer {
            info!(address = bound.address, "serving peer traffic");
            let serve = kv_net::serve(
                bound,
                service.clone(),
                self.member.tls.peer_listener(&self.member.config),
                self.peers.stop.clone(),
            );
            let thread = &self.node.threads().consensus;
            self.peers
                .spawn_graceful_on("peer listener", thread, listener_task(serve));
        }
    }

    fn serve_metrics(&self, metrics: Vec<Bound>) {
        let service = Arc::new(Http::new(self.member.clone(), Surface::Metrics));
        for bound in metrics {
            info!(address = bound.address, "serving metrics");
            let serve = kv_net::serve(
                bound,
                service.clone(),
                self.member.tls.metrics_listener(&self.member.config),
                self.member.stop.clone(),
            );
            let thread = &self.node.threads().monitor;
            self.clients
                .spawn_graceful_on("metrics listener", thread, listener_task(serve));
        }
    }

    /// A simulation does not call this, because the memory of its process is not that of one member.
    pub(super) fn watch_memory(&self) {
        let memory = monitor::watch_memory(self.node.clone(), self.background.stop.clone());
        self.background.spawn_graceful("memory", memory);
    }

    /// Waits until this member is published and can vote, then starts lease expiry. Fails if a task fails meanwhile.
    ///
    /// The vote matters for a rolling replacement, which stops the next member as soon as this member serves clients.
    pub(crate) async fn prepare(&self) -> Result<(), Fault> {
        let member = self.member.clone();
        let ready = async {
            corruption::check_at_start(&member).await?;
            monitor::defragment_at_start(&member).await;

            // A published member is listed as started. Publishing also applies the log, which may take the vote again.
            self.wait_for_vote().await;
            monitor::publish(&member).await;
            self.wait_for_vote().await;

            // Expire leases only while clients can renew them: from now until the shutdown begins.
            self.member.data.restart_leases();
            let leases = leases::run(member.clone(), member.stop.clone());
            self.background.spawn_graceful("leases", leases);
            Ok(())
        };

        tokio::select! {
            ready = ready => ready,
            fault = self.failed() => Err(fault),
        }
    }

    async fn wait_for_vote(&self) {
        let node = &self.node;
        while tokio::time::timeout(VOTE_WARN_INTERVAL, node.settled())
            .await
            .is_err()
        {
            let reason = if node.is_disk_low() {
                "its disk is nearly full; delete other files or enlarge the disk"
            } else {
                "it has not caught up with a leader"
            };
            warn!(
                reason,
                "this member has no vote yet, and accepts no clients"
            );
        }
    }

    /// Returns when a task of the member has failed.
    pub(crate) async fn failed(&self) -> Fault {
        self.node.tasks().supervisor.failed().await
    }

    pub(super) fn serve_clients(&self, client: Vec<Bound>, client_http: Vec<Bound>) {
        self.member.is_open.store(true, Ordering::Relaxed);

        let calls = Arc::new(Grpc::new(self.member.clone()));
        let pages = Arc::new(Http::for_clients(self.member.clone(), calls.clone()));
        let router = |grpc: bool, http: bool| {
            Arc::new(Router {
                grpc: grpc.then(|| calls.clone()),
                http: http.then(|| pages.clone()),
            })
        };

        let threads = self.node.threads();
        let pool = kv_net::Pool::new(&threads.connections);
        let split = !client_http.is_empty();
        let traffic = if split { "grpc" } else { "grpc+http" };
        let listeners = [
            (client, router(true, !split), traffic),
            (client_http, router(false, true), "http"),
        ];

        for (bound, router, traffic) in listeners {
            for bound in bound {
                info!("ready to serve client requests");
                if bound.is_plain {
                    info!(
                        traffic,
                        address = bound.address,
                        "serving client traffic insecurely; this is strongly discouraged!"
                    );
                }
                if bound.is_secure {
                    info!(
                        traffic,
                        address = bound.address,
                        "serving client traffic securely"
                    );
                }

                let serve = pool.clone().serve(
                    bound,
                    router.clone(),
                    Settings {
                        tls: self.member.tls.client.clone(),
                        ..self.member.config.listener(router.http.is_some(), true)
                    },
                    self.member.stop.clone(),
                );
                self.clients.spawn_graceful_on(
                    "client listener",
                    &threads.monitor,
                    listener_task(serve),
                );
            }
        }

        notify_init();
        greet(&self.member.config);
    }

    /// Transfers leadership, then stops the client listeners, the background tasks, the Raft node and the peer
    /// listeners.
    pub(crate) async fn stop(self) {
        let config = &self.member.config;
        let node = &self.node;
        let urls = |urls: &[Url]| raw(urls.iter().map(Url::to_string).collect::<Vec<_>>());
        let log = |message: &str| {
            info!(
                name = config.name,
                "data-dir" = config.data_dir.display().to_string(),
                "advertise-peer-urls" = ?urls(&config.advertise_peer),
                "advertise-client-urls" = ?urls(&config.advertise_client),
                "{message}"
            );
        };

        log("closing etcd server");
        self.transfer_leadership().await;
        self.clients.shut_down(config.request_timeout()).await;
        finish(&self.member.streams, TASK_DRAIN).await;
        self.background.shut_down(TASK_DRAIN).await;
        node.shutdown().await;

        for address in &self.peer_addresses {
            info!(address, "stopping serving peer traffic");
        }
        self.peers.shut_down(PEER_DRAIN).await;
        finish(&self.member.peer_connections, PEER_DRAIN).await;
        for address in &self.peer_addresses {
            info!(address, "stopped serving peer traffic");
        }

        log("closed etcd server");
    }

    /// Transfers leadership to the best successor, so that clients need not wait for an election.
    async fn transfer_leadership(&self) {
        let node = &self.node;
        let id = format!("{:x}", self.member.identity().member_id);
        if node.cluster().voters().count() < 2 {
            info!(
                "local-member-id" = id,
                "current-leader-member-id" = id,
                "skipped leadership transfer for single voting member cluster"
            );
            return;
        }

        // Choose only a connected member as the next leader. A member that has just stopped may still count as active,
        // and a transfer to it would time out.
        let mut targets = node.successors();
        targets.retain(|to| node.peers().is_connected(*to));
        if targets.is_empty() {
            return;
        }

        let transfer = async {
            for to in targets {
                match node.transfer_leader(to).await {
                    // The member with the longest log can be far behind in applying it.
                    Err(Error::Api(ApiError::BadLeaderTransferee)) => {}
                    moved => return moved.is_ok(),
                }
            }
            false
        };
        if tokio::time::timeout(TRANSFER_TIMEOUT, transfer).await != Ok(true) {
            warn!("local-member-id" = id, "leadership transfer failed");
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        for group in [&self.clients, &self.background, &self.peers] {
            group.abort();
        }
    }
}

/// Waits up to `limit` for the tasks that serve client streams to end.
async fn finish(streams: &Tracker, limit: Duration) {
    if tokio::time::timeout(limit, streams.finish()).await.is_err() {
        let left = streams.count();
        warn!(
            tasks = left,
            "shutdown timeout: closing streams that are still open"
        );
    }
}

/// Runs a listener, and converts its error to a fault.
pub(crate) async fn listener_task(
    task: impl Future<Output = std::io::Result<()>>,
) -> Result<(), Fault> {
    let failed = |error| Fault::NoResource(reason!("listener failed: {error}"));
    task.await.map_err(failed)
}
