//! [`Node`], the handle of a member, with its startup and shutdown.
//!
//! `calls` has proposals and reads, `view` has the accessors, and `decide` has the rules that change the leader. The
//! other files have one concern each: a part with its own state, or a background task.

mod blocked;
mod calls;
mod components;
mod decide;
mod election;
mod joins;
mod leaders;
mod members;
mod pings;
mod purger;
mod reads;
mod serve;
mod space;
mod stalls;
mod step_down;
mod view;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

#[cfg(test)]
use kv_api::error::Error;
use kv_api::kvpb::Introduction;
#[cfg(test)]
use kv_api::kvpb::{LogId, MemberChange};
use kv_interfaces::Fault;
use kv_overload::Account;
use kv_runtime::blocking::blocking;
use kv_runtime::clock::Clock;
use kv_runtime::supervisor::{Group, Supervisor, Tasks};
use kv_runtime::task::Boxed;
use kv_runtime::threads::Threads;
use kv_storage::disk::DirLock;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use openraft::{Config, Raft};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

pub use self::blocked::Blocked;
use self::components::{Components, cannot_start};
use self::members::MemberChanges;
use self::purger::Purger;
use self::reads::LastQuorum;
pub use self::serve::{LeaseService, LogJoin};
use self::space::DiskSpace;
pub use self::stalls::{Stall, Stalls};
pub use self::view::Status;
use super::admission::repair::Repair;
use super::apply::State;
use super::apply::applier::{Adapter, OverQuota};
use super::apply::checkpoint::{CheckpointConfig, Checkpointer};
use super::apply::install::Installer;
#[cfg(test)]
use super::apply::recent_changes::RecentChanges;
use super::config;
use super::fatal::Fatal;
use super::identity::Identity;
use super::initial::Plan;
use super::log::Log;
use super::log::entry::Types;
use super::options::{Environment, Options};
use super::peers::Peers;
use super::peers::link::{Introducer, Links};
use super::propose::forward::{Arrived, Forwarder};
use super::propose::request::Requests;
use super::propose::{Forwarded, MAX_FORWARDED, Pending, Proposer};
use super::role::Role;
use super::start::open::Opened;
use super::timing::Timing;

/// A running member. Cloning shares it.
#[derive(Clone)]
pub struct Node(Arc<Inner>);

struct Inner {
    identity: Identity,
    version: String,
    timing: Timing,
    clock: Arc<dyn Clock>,
    fatal: Fatal,
    /// Tells the next start that the data must not be used.
    repair: Repair,

    raft: Raft<Types, Adapter>,
    log: Arc<Log>,
    state: Arc<State>,
    installer: Arc<Installer>,
    /// Where the index checkpoint is kept.
    checkpoint: CheckpointConfig,
    role: Arc<Role>,
    links: Arc<Links>,
    peers: Arc<Peers>,
    /// True if this member started without a log, and the cluster admitted it.
    is_new: bool,

    changes: MemberChanges,
    /// Cancelled once this member was removed from the cluster.
    removed: CancellationToken,
    stalls: Stalls,
    space: DiskSpace,
    last_quorum: LastQuorum,

    requests: Requests,
    max_request_bytes: usize,
    arrived_forwards: Mutex<Arrived>,
    // The senders of the queues that this member's background tasks read.
    proposals: mpsc::UnboundedSender<Pending>,
    forwarded: mpsc::Sender<Forwarded>,
    reads: mpsc::Sender<reads::Waiter>,

    account: Arc<Account>,
    /// Permits for requests that are sent to the leader. They share one connection, on which a
    /// longer queue would make all of them time out.
    leader_requests: Semaphore,
    over_quota: Mutex<Option<OverQuota>>,

    tasks: Tasks,
    /// The lock of the data directory, held until the member has stopped. An incoming snapshot holds it too.
    lock: Mutex<Option<Arc<DirLock>>>,
}

/// Returns a function that adds the cluster's incarnation to each request. To the first request of a connection, it
/// also adds what this member knows about the receiver.
fn introducer(state: Arc<State>) -> Introducer {
    Arc::new(move |to, followed, request| {
        request.incarnation = state.incarnation();
        request.introduction = followed.map(|followed| {
            let (committed, acknowledged) = followed.acknowledged(to);
            Introduction {
                started: state.cluster().has_started(to),
                committed: Some(committed),
                acknowledged: Some(acknowledged),
            }
        });
    })
}

/// A member whose files are open, and still unchanged.
pub(crate) struct Unstarted {
    config: Config,
    options: Options,
    environment: Environment,
    pub(crate) opened: Opened,
}

impl Unstarted {
    pub(crate) async fn open(
        options: Options,
        environment: Environment,
    ) -> Result<Unstarted, Fault> {
        let config = config::config(&options.timing)?;
        // Opening a large store takes long, and must not block probes or signal handling.
        let opening = blocking(move || {
            let opened = Opened::open(&options, &environment)?;
            Ok(Unstarted {
                config,
                options,
                environment,
                opened,
            })
        });
        opening.await
    }

    pub(crate) fn start(self) -> Boxed<Result<Node, Fault>> {
        // Without the box, each crate that awaits this future would compile all of openraft again.
        Box::pin(Node::run_opened(self))
    }
}

impl Node {
    /// Starts the member that `options` describes, or the one that its data directory holds.
    pub fn start(options: Options, environment: Environment) -> Boxed<Result<Node, Fault>> {
        Box::pin(async { Unstarted::open(options, environment).await?.start().await })
    }

    async fn run_opened(unstarted: Unstarted) -> Result<Node, Fault> {
        let Unstarted {
            config,
            options,
            environment,
            mut opened,
        } = unstarted;
        let is_forced = options.force_new_cluster || opened.local.is_forcing;

        if opened.local.is_forcing {
            let timeout = 2 * options.timing.election;
            let connect = &*environment.connect;
            opened
                .local
                .ask_members(connect, opened.members(), timeout)
                .await?;

            let now_ms = environment.clock.wall_ms();
            let revision = options
                .raise_revision
                .then(|| opened.unused_revision(now_ms));
            let forcing = blocking(move || opened.force_sole_member(revision).map(|()| opened));
            opened = forcing.await?;
        }
        opened.found_alone()?;
        opened.log.forget_leader();

        // A new member that replayed the log from its beginning would take the former incarnation, and then reject this
        // member. The log is checked besides the flag, because a forced start may have been killed.
        let was_forced = opened.local.is_forcing || opened.local.cluster.is_forced();
        let (_, purged) = opened.log.bounds();
        let begins_with_former_cluster = was_forced && purged.is_none();

        let node = Node::assemble(config, options, environment, opened).await?;
        if is_forced || begins_with_former_cluster {
            // Wait until the membership of `--force-new-cluster` is applied. Only then are the former members rejected.
            // Before that, a former leader could append further entries.
            node.apply_until(node.0.log.last_index()).await;
        }
        if begins_with_former_cluster && node.cluster().is_forced() {
            purger::purge_applied(&node).await;
        }

        // Start the tasks that use the membership last: with `--force-new-cluster`, it contained the former members
        // until now.
        let tasks = &node.0.tasks;
        tasks.spawn_consensus("ping peers", node.clone().watch_peers());
        tasks.spawn_consensus(
            "transfer when unfit",
            stalls::transfer_when_unfit(node.clone()),
        );
        tasks.spawn("promote members", members::promote_added(node.clone()));
        stalls::watch(&node);
        Ok(node)
    }

    /// Builds a member on top of its storage, applies the committed entries of the log, and starts the tasks that do
    /// not use the membership.
    async fn assemble(
        config: Config,
        options: Options,
        environment: Environment,
        opened: Opened,
    ) -> Result<Node, Fault> {
        let is_new = opened.plan.is_none() && opened.log.bounds().0.is_none();
        let components = Components::new(&opened, &options, &environment);
        let identity = opened.identity;
        let timing = options.timing;

        let threads = environment.threads.clone().unwrap_or_else(Threads::current);
        let tasks = Supervisor::new(threads).group(Group::Node);
        let links = Arc::new(Links::new(
            identity,
            introducer(opened.state.clone()),
            environment.connect.clone(),
            timing,
            tasks.clone(),
        ));

        let raft = components.build(config, &links, &tasks).await?;
        let term = raft.metrics().borrow_watched().current_term;
        let role = Arc::new(Role::new(term));

        let (send_proposals, proposals) = mpsc::unbounded_channel();
        let (send_forwarded, forwarded) = mpsc::channel(MAX_FORWARDED);
        let (send_reads, reads) = mpsc::channel(reads::QUEUED_READS);
        let node = Node(Arc::new(Inner {
            identity,
            version: options.version.clone(),
            timing,
            requests: Requests::new(&timing, &environment.clock),
            clock: environment.clock,
            fatal: environment.fatal,
            repair: Repair::new(
                environment.disk.clone(),
                &options.data_dir,
                options.wal_dir.as_deref(),
            ),
            raft,
            log: opened.log,
            state: opened.state,
            installer: components.installer.clone(),
            checkpoint: opened.checkpoint,
            role,
            links,
            peers: Arc::default(),
            is_new,
            changes: MemberChanges {
                rules: options.rules,
                sending: Semaphore::new(1),
                changing: Semaphore::new(1),
                pinged: Notify::new(),
            },
            removed: CancellationToken::new(),
            stalls: Stalls {
                progress: watch::Sender::default(),
                election: timing.election,
            },
            space: DiskSpace {
                free: opened.free_space,
                is_quorum_low: AtomicBool::new(false),
            },
            last_quorum: LastQuorum::default(),
            max_request_bytes: options.max_request_bytes,
            arrived_forwards: Mutex::default(),
            proposals: send_proposals,
            forwarded: send_forwarded,
            reads: send_reads,
            account: Arc::default(),
            leader_requests: Semaphore::new(2048),
            over_quota: Mutex::new(Some(components.full)),
            tasks,
            lock: Mutex::new(Some(opened.dir.lock)),
        }));
        node.run(opened.plan).await?;

        let inner = &node.0;
        let log_disk = environment.disk.free(&opened.dir.wal);
        let purger = Purger {
            node: node.clone(),
            options,
            retention: components.retention,
            disk_bytes: log_disk.map_or(u64::MAX, |(_, size)| size),
        };
        let proposer = Proposer {
            raft: inner.raft.clone(),
            log: inner.log.clone(),
            tables: inner.state.tables.clone(),
            waiters: components.applier.waiters.clone(),
            terms: inner.state.term.subscribe(),
            role: inner.role.clone(),
            forwarder: Forwarder::new(
                inner.links.clone(),
                inner.role.clone(),
                components.applier.waiters.clone(),
            ),
            clock: inner.clock.clone(),
            queue: proposals,
            forwarded,
            stop: inner.tasks.stop.clone(),
        };

        let tasks = &inner.tasks;
        tasks.spawn_graceful("propose", proposer.run());
        tasks.spawn("read index", node.clone().confirm_reads(reads));
        tasks.spawn_consensus("publish leader", leaders::publish_leader(node.clone()));
        tasks.spawn(
            "promote lessor",
            leaders::time_leases_while_leading(node.clone()),
        );
        tasks.spawn("purge log", purger.run());
        tasks.spawn_graceful("checkpoint", node.checkpointer().run());
        tasks.spawn("free space", space::watch(node.clone()));
        Ok(node)
    }

    /// Starts elections. `plan` is the initial membership of a new cluster.
    async fn run(&self, plan: Option<Plan>) -> Result<(), Fault> {
        let Inner { raft, log, .. } = &*self.0;
        if let Some(plan) = plan.filter(|plan| !plan.members.is_empty()) {
            let ids: Vec<String> = plan.members.keys().map(|id| format!("{id:x}")).collect();
            info!(
                local_member_id = format!("{:x}", plan.identity.member_id),
                cluster_id = format!("{:x}", plan.identity.cluster_id),
                members = ids.join(","),
                "starting a new cluster"
            );
            match raft.initialize(plan.members).await {
                // The log is already initialized: a message from a faster founder has arrived, or `Log::found` has
                // written the first entry.
                Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
                started => started.map_err(|error| cannot_start(&error))?,
            }
        }

        // openraft handles requests in order, and reports its membership before the first one.
        let has_handled_requests = async || {
            let asked = raft.with_raft_state(|_| ()).await;
            asked.map_err(|fatal| cannot_start(&fatal))
        };
        has_handled_requests().await?;

        if log.is_sole_voter() {
            // A sole voter need not wait for an election timeout.
            let elected = raft.trigger().elect(false).await;
            elected.map_err(|fatal| cannot_start(&fatal))?;
            has_handled_requests().await?;
        }

        raft.runtime_config().elect(true);
        Ok(())
    }

    /// Returns the task that maintains the index checkpoint.
    fn checkpointer(&self) -> Checkpointer {
        let inner = &self.0;
        Checkpointer {
            config: inner.checkpoint.clone(),
            state: inner.state.clone(),
            installer: inner.installer.clone(),
            fatal: inner.fatal.clone(),
            stop: inner.tasks.stop.clone(),
        }
    }

    /// This member's tasks. The server starts its own under the same supervisor.
    pub fn tasks(&self) -> &Tasks {
        &self.0.tasks
    }

    /// Stops the member: rejects new requests, flushes all writes, and unlocks the data directory. If a thread is still
    /// working on a snapshot, this function returns anyway, and the directory stays locked until that thread is done.
    pub async fn shutdown(&self) {
        let inner = &self.0;
        inner.tasks.stop.cancel();
        if let Err(error) = inner.raft.shutdown().await {
            error!(error = %error, "failed to stop consensus cleanly");
        }
        inner.tasks.finish().await;

        let tables = inner.state.tables.clone();
        let log = inner.log.clone();
        let checkpointer = self.checkpointer();
        let closed = blocking(move || {
            checkpointer.close();
            [tables.close(), log.close()]
        });
        for fault in closed.await.into_iter().filter_map(Result::err) {
            error!(error = %fault, "failed to close storage cleanly");
        }

        inner.lock.lock().take();
    }
}

#[cfg(any(test, feature = "testing"))]
impl Node {
    pub(crate) fn installer(&self) -> &Arc<Installer> {
        &self.0.installer
    }
}

#[cfg(test)]
impl Node {
    pub(crate) fn recent_changes(&self) -> &RecentChanges {
        &self.0.state.recent_changes
    }

    /// Indexes of the last entry and of the last purged one.
    pub(crate) fn log_bounds(&self) -> (Option<u64>, Option<u64>) {
        let (last, purged) = self.0.log.bounds();
        (last.map(|id| id.index()), purged.map(|id| id.index()))
    }

    /// Queues a proposal without any checks.
    pub(crate) fn inject(&self, waiting: Pending) -> bool {
        self.0.proposals.send(waiting).is_ok()
    }

    pub(crate) fn changing(&self) -> &Semaphore {
        &self.0.changes.changing
    }

    pub(crate) fn check_change(&self, change: &MemberChange) -> Result<(), Error> {
        self.0.changes.check_change(self, change)
    }

    pub(crate) async fn lead_change(&self, change: &MemberChange) -> Result<LogId, Error> {
        self.0.changes.lead_change(self, change).await
    }
}
