//! Builds openraft, the links to the other members, and the tracking of the leader.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use openraft::Config;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;

use super::components::Components;
use super::leaders::Leaders;
use crate::error::Fault;
use crate::proto::kvpb::Introduction;
use crate::raft::config::Timing;
use crate::raft::log::entry::Types;
use crate::raft::options::Environment;
use crate::raft::peers::Peers;
use crate::raft::peers::link::Introducer;
use crate::raft::peers::link::Links;
use crate::raft::placement::Placement;
use crate::raft::role::Role;
use crate::raft::start::open::Opened;
use crate::raft::state::State;
use crate::raft::state::adapter::Adapter;
use crate::runtime::supervisor::Group;
use crate::runtime::supervisor::Supervisor;
use crate::runtime::supervisor::Tasks;
use crate::runtime::threads::Threads;

/// The parts of a member that take part in elections and replication.
pub(super) struct Consensus {
    pub raft: Raft<Types, Adapter>,
    pub role: Arc<Role>,
    pub leaders: Arc<Leaders>,
    pub links: Arc<Links>,
    pub peers: Arc<Peers>,
    pub placement: Arc<Placement>,
    pub tasks: Tasks,
}

impl Consensus {
    /// Applies the committed entries of the log. openraft then stays idle until `Raft::run` is called.
    pub async fn build(
        config: Config,
        timing: Timing,
        environment: &Environment,
        opened: &Opened,
        components: &Components,
    ) -> Result<Consensus, Fault> {
        let identity = opened.identity;
        let threads = environment.threads.clone().unwrap_or_else(Threads::current);
        let tasks = Supervisor::new(threads).group(Group::Node);
        let placement = Placement::new(tasks.threads.clone());
        let peers = Arc::<Peers>::default();
        let links = Arc::new(Links::new(
            identity,
            introducer(opened.start, opened.state.clone(), peers.clone()),
            environment.connect.clone(),
            timing.election,
            tasks.clone(),
        ));
        let raft = components.build(config, &links, &placement).await?;
        let term = raft.metrics().borrow_watched().current_term;
        let role = Arc::new(Role::new(identity.member_id, term));
        let leaders = Leaders {
            member_id: identity.member_id,
            heartbeat: timing.heartbeat,
            election: timing.election,
            raft: raft.clone(),
            log: opened.log.clone(),
            state: opened.state.clone(),
            role: role.clone(),
            silent_at: AtomicU64::new(0),
            clock: environment.clock.clone(),
            fatal: environment.fatal.clone(),
            stop: tasks.stop.clone(),
        };
        Ok(Consensus {
            raft,
            role,
            leaders: Arc::new(leaders),
            links,
            peers,
            placement,
            tasks,
        })
    }
}

/// Returns a function that adds the cluster's incarnation to each request. To the first request of a connection, it
/// also adds what this member knows about the receiver.
fn introducer(start: u64, state: Arc<State>, peers: Arc<Peers>) -> Introducer {
    Arc::new(move |to, is_first, request| {
        request.incarnation = state.incarnation();
        request.introduction = is_first.then(|| Introduction {
            process: start,
            start: state.cluster().last_start(to),
            applied: peers.applied(to),
        });
    })
}
