//! Sequences of faults that random choice rarely produces. They run on a healthy cluster, before the random faults.
//!
//! A scenario is skipped or cut short if the cluster does not reach the state that it needs. Those of this file check
//! nothing themselves. Those of [`liveness`](super::liveness) demand progress.

use std::time::Duration;

use super::World;
use crate::sim::member::Member;
use crate::sim::network::{Host, LinkFault};
use crate::sim::workload;

/// How long a scenario waits for a state of the cluster: enough for an election, or for the longest TTL of a lease.
const STATE_TIMEOUT: Duration = Duration::from_secs(5);

/// Enough time for every client to send a request.
const REQUEST_TIME: Duration = Duration::from_millis(200);

/// Enough time for members to notice that a peer is reachable again, and to act on it.
const REACTION_TIME: Duration = Duration::from_millis(1500);

/// A lease that expires this soon after its leader is isolated expires before that leader notices its isolation.
const EXPIRES_SOON: Duration = Duration::from_millis(300);

/// This many writes exceed the entries that a leader keeps for its followers.
const BURST_WRITES: i64 = 200;

/// A scenario gets the leader and two of its followers.
pub(super) type Scenario = fn(&mut World, Host, [Host; 2]);

pub(super) fn for_seed(seed: u64) -> Vec<Scenario> {
    match seed % 8 {
        2 | 6 => vec![
            World::isolate_leader_before_expiry,
            World::delay_proposals_until_reelection,
        ],
        3 => vec![World::kill_leader_without_new_connections],
        4 => vec![World::isolate_watched_follower],
        5 => vec![World::block_ports_of_two_leaders],
        7 => vec![World::lose_large_packets_at_leader],
        _ => Vec::new(),
    }
}

impl World {
    pub(super) fn run_scenarios(&mut self) {
        for scenario in std::mem::take(&mut self.scenarios) {
            let Some((leader, followers)) = self.run_until(World::roles) else {
                return;
            };
            scenario(self, leader, followers);
        }
    }

    /// Isolates the leader, so that it cannot commit the expiry of a lease. A client then renews the lease on the next
    /// leader. The former leader must not repeat the expiry when it is reachable again.
    fn isolate_leader_before_expiry(&mut self, leader: Host, _: [Host; 2]) {
        let expiring = self.run_until(|world| {
            let member = world.members.get(&leader)?;
            let (node, soon) = (member.node()?, member.computer.uptime() + EXPIRES_SOON);
            node.query_local(|machine| machine.lessor.expired_if(soon, 1, |_| true))
                .pop()
        });
        let Some(lease) = expiring else {
            return;
        };
        self.log(|| format!("m{leader} is isolated before lease {} expires", lease.0));
        self.break_links_of(leader, LinkFault::Cut);
        if let Some(next) = self.run_until(|world| world.leaders().find(|host| *host != leader)) {
            let renewals = workload::keep_lease(self.client_context(), next, lease.0);
            self.clients.spawn(renewals);
            self.run_for(REQUEST_TIME);
        }
        self.network.heal();
        self.run_for(REACTION_TIME);
    }

    /// Delays forwarded proposals until their leader leads again in a later term. The follower has repeated them by
    /// then, so the leader must reject them.
    fn delay_proposals_until_reelection(&mut self, leader: Host, [follower, interim]: [Host; 2]) {
        self.log(|| format!("m{follower} cannot send to m{leader} until it is elected again"));
        self.network.cut(follower, leader);
        self.run_for(REQUEST_TIME);
        self.move_leader(leader, interim);
        self.run_for(REQUEST_TIME);
        self.move_leader(interim, leader);
        self.network.heal();
        self.run_for(REQUEST_TIME);
    }

    /// Isolates a follower during a burst of writes. It then gets a snapshot, so its watcher must catch up from the store.
    /// It can still forward a write, whose result is then in the snapshot.
    fn isolate_watched_follower(&mut self, leader: Host, [follower, _]: [Host; 2]) {
        // A member that has just started accepts no clients yet.
        self.run_for(REQUEST_TIME);

        self.log(|| format!("m{follower} is isolated during a burst of writes"));
        // A partition would leave entries in flight, and the leader does not purge those.
        for host in self.members.keys() {
            self.network
                .break_link(*host, follower, LinkFault::DialsFail);
        }
        self.network.reset(follower);
        self.clients
            .spawn(workload::watch_burst(self.client_context(), follower));
        self.clients
            .spawn(workload::write_burst(self.client_context(), follower, 1));

        let revision = |world: &World| world.recorder.with(|records| records.revision_log.last());
        let goal = revision(self) + BURST_WRITES;
        self.clients.spawn(workload::write_burst(
            self.client_context(),
            leader,
            BURST_WRITES,
        ));
        self.run_until(|world| (revision(world) >= goal).then_some(()));
        self.run_for(REQUEST_TIME);

        self.network.heal();
        self.run_for(REQUEST_TIME);
    }

    /// Returns the leader and two voters that follow it, once the clients run.
    fn roles(&self) -> Option<(Host, [Host; 2])> {
        let leader = self.leaders().next().filter(|_| self.clients.is_up())?;
        let node = self.members[&leader].node()?;
        let follows = |id: u64| node.has_vote(id) && node.peers().is_active(id);
        let hosts = self.members.keys().copied();
        let voters = hosts.filter(|host| self.voter(*host).is_some());
        let mut followers =
            voters.filter(|host| *host != leader && self.id(*host).is_some_and(follows));
        Some((leader, [followers.next()?, followers.next()?]))
    }

    /// Returns the hosts whose members act as the leader.
    pub(super) fn leaders(&self) -> impl Iterator<Item = Host> {
        let members = self.members.values();
        let leaders = members.filter(|member| member.node().is_some_and(|node| node.is_leader()));
        leaders.map(|member| member.host)
    }

    /// Returns the ID of the member that runs on `host`.
    pub(super) fn id(&self, host: Host) -> Option<u64> {
        Some(self.members.get(&host)?.node()?.identity().member_id)
    }

    /// Requests a leadership transfer, and waits for it.
    fn move_leader(&mut self, from: Host, to: Host) {
        let node = self.members.get(&from).and_then(Member::node);
        let (Some(node), Some(id)) = (node, self.id(to)) else {
            return;
        };
        self.members[&from].computer.spawn(async move {
            node.transfer_leader(id).await.ok();
        });
        self.run_until(|world| world.leaders().find(|host| *host == to));
    }

    /// Runs until `find` returns a value, or for [`STATE_TIMEOUT`].
    pub(super) fn run_until<T>(&mut self, find: impl Fn(&World) -> Option<T>) -> Option<T> {
        let until = self.now + self.scaled(STATE_TIMEOUT);
        while self.now < until {
            if let Some(found) = find(self) {
                return Some(found);
            }
            self.tick();
        }
        None
    }
}
