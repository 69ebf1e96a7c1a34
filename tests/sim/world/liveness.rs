//! Demands progress while faults stay: if a majority can talk, the cluster must work.
//!
//! The *core* is a set of healthy members that can talk to each other. Each voter in it must serve a write, a read and
//! an event within [`PROGRESS_TIMEOUT`]. There are three exceptions:
//!
//! - A leader outside the core may have a working majority of its own. It then stays the leader, even if some members of
//!   the core cannot reach it. Two majorities overlap, so one voter of the core must still serve the requests.
//! - The core can lose its quorum, through a change of members or a disk fault that was still pending. Nothing is
//!   demanded then.
//! - A leader may have appended the removal of a voter that the core needs, while its entries do not arrive. It knows no
//!   majority that could replace it, so it stays: see `docs/internals/leader.md`.
//!
//! The election timeout, the round trip and the time to connect are drawn. A second fault follows the first recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use fastrand::Rng;
use kv_raft::{Blocked, Node, Timing};
use tokio::sync::watch;

use super::World;
use crate::sim::member::{self, Member};
use crate::sim::network::{Conditions, Host, LinkFault};
use crate::sim::workload;

/// Enough time to replace two leaders whose entries do not arrive, and for a client to repeat its request.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(25);

/// The interval between two checks for progress.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Enough time for most members to read their data.
const START_TIME: Duration = Duration::from_millis(200);

/// Enough time for a restarted member to catch up, and for all members to connect to each other.
const CONNECT_TIME: Duration = Duration::from_secs(2);

/// The latency that a slow disk keeps, in milliseconds. A slow leader is not replaced, and calls must not time out there.
const LASTING_SLOWNESS_MS: u64 = 200;

/// The longest round trip, as a share of the election timeout. Above it, some requests fail: see `docs/differences.md`.
const MAX_ROUND_TRIP: f64 = 0.7;

/// The longest additional time to open a connection, in milliseconds.
const MAX_CONNECT_MS: u64 = 3000;

/// Enough time for one step-down and one election, but less than a former leader abstains.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) fn draw_timing(rng: &mut Rng) -> Timing {
    let millis = rng.choice([500, 500, 1000, 2000, 5000]);
    let election = Duration::from_millis(millis.expect("a choice"));
    Timing {
        heartbeat: election / rng.u32(5..=10),
        election,
        pre_vote: true,
    }
}

impl World {
    /// Demands progress under the faults that are left, and then under a new one.
    pub(super) fn run_lasting_faults(&mut self) {
        if !self.clients.is_up() {
            return;
        }
        let conditions = self.draw_conditions();
        self.log(|| format!("{conditions:?}"));
        self.network.set_conditions(conditions);

        let breaks_leader = self.rng.bool();
        self.heal_only_a_majority(breaks_leader);
        self.heal_only_a_majority(true);
    }

    fn draw_conditions(&mut self) -> Conditions {
        let mut conditions = self.normal_conditions.clone();
        if self.rng.bool() {
            let longest = self
                .timing
                .election
                .min(Timing::TCP_CONNECT)
                .mul_f64(MAX_ROUND_TRIP);
            conditions.round_trip = (longest - 2 * conditions.delay.1).mul_f64(self.rng.f64());
        }
        if self.rng.bool() {
            conditions.connect_time = Duration::from_millis(self.rng.u64(..MAX_CONNECT_MS));
        }
        conditions
    }

    /// Heals members until they are a quorum, and demands progress. The other members keep their faults.
    fn heal_only_a_majority(&mut self, breaks_leader: bool) {
        let mut hosts: Vec<Host> = self.members.keys().copied().collect();
        // A server with wrong flags can occupy the address of a healed member.
        hosts.iter().for_each(|host| self.restore_flags(*host));
        self.cancel_recoveries();
        for member in self.members.values() {
            member
                .slowness
                .fetch_min(LASTING_SLOWNESS_MS, Ordering::Relaxed);
        }

        // The hardest case is a leader outside the core that still works in part.
        self.rng.shuffle(&mut hosts);
        let leader = self.leaders().next();
        if let Some(leader) = leader
            && breaks_leader
        {
            self.break_connections(leader);
            hosts.sort_by_key(|host| *host == leader);
        }

        let mut core = BTreeSet::new();
        for host in hosts {
            core.insert(host);
            self.network.heal_between(&core);
            self.heal_member(host);
            if self.id(host).is_none() {
                self.run_for(START_TIME);
            }
            if self.quorum_in(&core).is_some() {
                return self.demand_progress(&core, PROGRESS_TIMEOUT);
            }
        }
    }

    /// Kills the leader while no member can open a connection, as after a certificate has expired.
    pub(super) fn kill_leader_without_new_connections(&mut self, _: Host, followers: [Host; 2]) {
        // Close the connections that are left from the first election.
        for host in followers {
            self.kill(host);
            self.start(host);
        }
        self.run_for(START_TIME);

        // A member that starts later may lack connections, or need one for a snapshot.
        let mut core: BTreeSet<Host> = self.members.keys().copied().collect();
        core.retain(|host| self.voter(*host).is_some());
        self.run_for(CONNECT_TIME);
        let Some(leader) = self.leaders().next() else {
            return;
        };

        self.log(|| format!("no connection opens, and m{leader} is killed"));
        for host in self.members.keys() {
            self.break_links_of(*host, LinkFault::DialsFail);
        }
        self.kill(leader);
        core.remove(&leader);
        self.demand_progress(&core, PROGRESS_TIMEOUT);
        self.network.heal();
    }

    /// Lets the leader's heartbeats through, but not its large entries.
    pub(super) fn lose_large_packets_at_leader(&mut self, leader: Host, _: [Host; 2]) {
        // The other followers may still be starting.
        self.run_for(START_TIME);
        self.log(|| format!("large packets vanish at m{leader}"));
        self.break_links_of(leader, LinkFault::LargePacketsVanish);

        let mut core: BTreeSet<Host> = self.members.keys().copied().collect();
        core.remove(&leader);
        self.demand_progress(&core, PROGRESS_TIMEOUT);
        self.network.heal();
    }

    /// Makes two leaders in a row step down. Only the first one then has the log to win, although it abstains.
    pub(super) fn block_ports_of_two_leaders(&mut self, first: Host, _: [Host; 2]) {
        self.run_for(START_TIME);
        self.block_port(first);
        let second = self.run_until(|world| world.leaders().find(|host| *host != first));
        self.network.heal();
        let Some(second) = second else {
            return;
        };
        self.run_for(CONNECT_TIME);

        self.block_port(second);
        let mut core: BTreeSet<Host> = self.members.keys().copied().collect();
        core.remove(&second);
        for host in core.iter().filter(|host| **host != first) {
            self.network.cut(second, *host);
        }

        self.clients
            .spawn(workload::write_burst(self.client_context(), second, 1));
        self.demand_progress(&core, STEP_DOWN_TIMEOUT);
        self.network.heal();
    }

    fn block_port(&self, host: Host) {
        self.log(|| format!("a firewall blocks the peer port of m{host}"));
        for other in self.members.keys() {
            self.network
                .break_link(*other, host, LinkFault::PortBlocked);
        }
    }

    /// `timeout` is for the default election timeout, and a fast network.
    fn demand_progress(&mut self, core: &BTreeSet<Host>, timeout: Duration) {
        self.log(|| format!("faults stay, and {core:?} must make progress"));
        let start = self.now;
        let conditions = self.network.conditions();
        // Connections, elections, a snapshot and the requests take place one after the other.
        let for_distance = 6 * conditions.connect_time + 40 * conditions.round_trip;
        let result = self.await_progress(core, start + self.scaled(timeout) + for_distance);

        let waited = self.now - start;
        self.log(|| format!("progress after {waited:?}: {result:?}"));
        self.recorder.with(|records| records.outage += waited);
        if let Err(violation) = result {
            self.recorder.report_violation(violation);
        }
    }

    /// Runs until the demand is met or void, and returns why.
    fn await_progress(
        &mut self,
        core: &BTreeSet<Host>,
        until: Duration,
    ) -> Result<&'static str, String> {
        let mut probes = BTreeMap::new();
        while let Some(voters) = self.quorum_in(core) {
            for host in &voters {
                probes
                    .entry(*host)
                    .or_insert_with(|| self.start_probe(*host));
            }
            let (served, waiting): (Vec<Host>, Vec<Host>) =
                voters.into_iter().partition(|host| *probes[host].borrow());
            if waiting.is_empty() {
                return Ok("the core serves");
            }

            let leaders: Vec<Host> = self.leaders().collect();
            let is_led_from_outside = leaders.iter().any(|host| !core.contains(host));
            if is_led_from_outside && !served.is_empty() {
                return Ok("a part of the core serves, with a leader outside it");
            }
            if self.now >= until {
                // Such a leader may not be among `leaders`: once it has lost its quorum, it counts only after a commit.
                let mut outside = self.members.keys().filter(|host| !core.contains(host));
                if outside.any(|host| self.removes_from_quorum(*host, &waiting)) {
                    return Ok("the leader is removing a voter that the core needs");
                }
                let faults = self.network.faults();
                return Err(format!(
                    "no progress at {waiting:?} of the majority {core:?}, with leaders {leaders:?} and faults {faults:?}"
                ));
            }
            self.run_for(CHECK_INTERVAL);
        }
        Ok("the core has lost its quorum")
    }

    /// Starts a [`workload::probe`], which runs until it succeeds or the result is dropped.
    fn start_probe(&self, host: Host) -> watch::Receiver<bool> {
        let (served, has_served) = watch::channel(false);
        let round_trip = self.network.conditions().round_trip;
        self.clients.spawn(workload::probe(
            self.client_context(),
            host,
            round_trip,
            served,
        ));
        has_served
    }

    /// Returns the voters in `core`, if each of them regards them as a quorum.
    fn quorum_in(&self, core: &BTreeSet<Host>) -> Option<Vec<Host>> {
        let voters = core
            .iter()
            .filter_map(|host| Some((*host, self.voter(*host)?)));
        let (hosts, nodes): (Vec<Host>, Vec<Node>) = voters.unzip();
        let ids: BTreeSet<u64> = nodes.iter().map(|node| node.identity().member_id).collect();

        let is_quorum = !nodes.is_empty() && nodes.iter().all(|node| node.is_quorum(&ids));
        is_quorum.then_some(hosts)
    }

    /// Returns true if the member on `leader` reports that it leads and cannot commit, its newest membership lacks one of
    /// `voters`, and the others are no quorum in it.
    fn removes_from_quorum(&self, leader: Host, voters: &[Host]) -> bool {
        let ids: BTreeSet<u64> = voters.iter().filter_map(|host| self.id(*host)).collect();
        let Some(node) = self.members[&leader].node() else {
            return false;
        };
        let cannot_commit = matches!(node.blocked(), Some(Blocked::Commit { .. }));
        cannot_commit && ids.iter().any(|id| !node.has_vote(*id)) && !node.is_quorum(&ids)
    }

    /// Returns the member that runs on `host`, if it is a voter with that address, and no member knows it as removed.
    pub(super) fn voter(&self, host: Host) -> Option<Node> {
        let node = self.members.get(&host)?.node()?;
        let id = node.identity().member_id;

        let is_at_its_address = node
            .cluster()
            .member(id)?
            .peer_urls
            .contains(&member::url(host));
        let mut nodes = self.members.values().filter_map(Member::node);
        let is_removed = nodes.any(|other| other.cluster().is_removed(id));
        (node.has_vote(id) && is_at_its_address && !is_removed).then_some(node)
    }
}
