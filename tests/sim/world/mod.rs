//! One simulation run: members, clients, a network, and the faults injected into them.
//!
//! Time advances in ticks. In each tick, the network delivers what is due, and then every computer runs, in random
//! order. After a phase with random faults, only a majority is healed, and must make progress ([`liveness`]). Then all
//! faults end, and all members must recover and converge. The checkers then verify the records.

mod liveness;
mod scenarios;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fastrand::Rng;
use kv_net::Url;
use kv_raft::{InitialCluster, InitialFlags, InitialState, Node, Timing};
use kv_storage::testing::sim_disk::{InjectedError, SimDisk};

use super::checker::check_run;
use super::history::Recorder;
use super::host::Computer;
use super::member::{Loss, Member, Running};
use super::network::{Conditions, Host, LinkFault, Network};
use super::transport::Transport;
use super::workload::ClientContext;
use super::{member, membership, workload};

/// The simulated time per tick.
const TICK: Duration = Duration::from_millis(1);

/// The host on which all clients run.
const CLIENTS: Host = 0;

/// One-way delays for some seeds, chosen so that a round trip takes longer than the heartbeat interval.
const WAN_DELAY: (Duration, Duration) = (Duration::from_millis(55), Duration::from_millis(75));

/// The duration of the fault phase in seconds, and the time that members get to recover afterwards.
const FAULT_PHASE_SECONDS: std::ops::Range<u64> = 3..13;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// After the fault phase, clients keep running for two periods of this length.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// The minimum age of a disk image that is restored, so that the member has acknowledged further entries.
const MIN_IMAGE_AGE: Duration = Duration::from_secs(2);

/// Exit messages of members that need an operator after losing a disk.
const NEEDS_OPERATOR: [&str; 2] = ["cannot join the cluster", "is its disk mounted?"];

/// A scheduled action that ends a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Recovery {
    Start(Host),
    Resume(Host),
    RestoreDiskSpeed(Host),
    RestoreFlags(Host),
    Mount(Host),
    HealPartition,
    RestoreNetwork,
}

/// An earlier copy of a member's disk.
struct Image {
    host: Host,
    /// The member's ID when the disk was copied.
    id: u64,
    disk: SimDisk,
    taken: Duration,
}

pub struct World {
    rng: Rng,
    now: Duration,
    /// The flags of all members.
    timing: Timing,
    network: Network,
    /// The network conditions without faults.
    normal_conditions: Conditions,
    members: BTreeMap<Host, Member>,
    running: Running,
    /// Every host that was ever a member.
    known: BTreeSet<Host>,
    paused: BTreeSet<Host>,
    image: Option<Image>,
    clients: Computer,
    recorder: Recorder,
    scheduled: BTreeSet<(Duration, Recovery)>,
    fastest: u32,
    /// These run before the random faults.
    scenarios: Vec<scenarios::Scenario>,
    /// Found the cluster with `--init` and `--join`, and replace machines with `--join` among the random faults.
    has_joins: bool,
    /// Print every fault, for replaying a seed.
    verbose: bool,
}

/// Part of the message that advises the first member to add `--join`.
const NO_OTHERS: &str = "no other member is known";

/// Returns the value of `--initial-cluster` for these hosts.
fn initial_cluster(hosts: impl IntoIterator<Item = Host>) -> String {
    let members = hosts.into_iter();
    let members = members.map(|host| format!("m{host}={}", member::url(host)));
    members.collect::<Vec<_>>().join(",")
}

/// The result of a run.
pub struct Verdict {
    pub violations: Vec<String>,
    /// A hash of all network traffic. Identical runs have the same trace.
    pub trace: u64,
    pub summary: String,
}

impl World {
    pub fn new(seed: u64, verbose: bool) -> World {
        let mut rng = Rng::with_seed(seed);
        let network = Network::new(rng.u64(..));
        let normal_conditions = match seed % 8 {
            0 => Conditions {
                delay: WAN_DELAY,
                ..Conditions::default()
            },
            _ => Conditions::default(),
        };
        network.set_conditions(normal_conditions.clone());
        let size = [1, 2, 3, 3, 3, 3, 4, 5, 5][rng.usize(..9)];
        let members = (1..=size).map(|host| {
            let initial = InitialFlags {
                name: format!("m{host}"),
                cluster: InitialCluster::parse(&initial_cluster(1..=size)),
                advertise_peer_urls: Url::parse_list(&member::url(host)).expect("a URL"),
                ..InitialFlags::default()
            };
            (host, Member::new(host, rng.u64(..), initial))
        });
        let members: BTreeMap<Host, Member> = members.collect();
        World {
            now: Duration::ZERO,
            // The scenarios of the even seeds race against the default timeouts.
            timing: if seed.is_multiple_of(2) {
                Timing::default()
            } else {
                liveness::draw_timing(&mut rng)
            },
            network,
            normal_conditions,
            known: members.keys().copied().collect(),
            members,
            running: Running::default(),
            paused: BTreeSet::new(),
            image: None,
            clients: Computer::new(CLIENTS, || Duration::ZERO),
            recorder: Recorder::default(),
            scheduled: BTreeSet::new(),
            fastest: 1000,
            scenarios: scenarios::for_seed(seed),
            has_joins: seed % 4 == 1,
            rng,
            verbose,
        }
    }

    fn log(&self, what: impl FnOnce() -> String) {
        if self.verbose {
            eprintln!("{:10.3} {}", self.now.as_secs_f64(), what());
        }
    }

    pub fn run(mut self) -> Verdict {
        self.log(|| format!("{:?}", self.timing));
        let hosts: Vec<Host> = self.members.keys().copied().collect();
        self.recorder.with(|records| {
            records.hosts.clone_from(&hosts);
            records.last_host = hosts.len();
        });
        if self.has_joins {
            self.initialize(hosts[0]);
        }
        for host in hosts {
            match self.rng.u8(..8) {
                0 => self.schedule(0..6000, Recovery::Start(host)),
                _ => self.start(host),
            }
        }
        if self.members.len() >= 3 {
            self.run_scenarios();
        }
        let until = self.now + Duration::from_secs(self.rng.u64(FAULT_PHASE_SECONDS));
        while self.now < until {
            self.tick();
            // Inject a fault about twice a second.
            if self.rng.u32(..500) == 0 {
                self.inject_fault();
            }
        }
        self.run_lasting_faults();
        self.end_faults();
        let recovered = self.recover();
        let mut violations = self
            .recorder
            .with(|records| check_run(records, self.fastest));
        violations.extend(recovered.err());
        let summary = self.recorder.with(|records| {
            let (revisions, watches) = (records.revision_log.last(), records.watches.len());
            let seconds = self.now.as_secs();
            format!("{revisions} revisions and {watches} watches in {seconds} s")
        });
        Verdict {
            violations,
            trace: self.network.trace(),
            summary,
        }
    }

    /// Starts the clients once there is a leader. Earlier requests would get no response, and the checker would have to
    /// try them in every order.
    fn start_clients(&mut self) {
        let mut nodes = self.members.values().filter_map(Member::node);
        if self.clients.is_up() || !nodes.any(|node| node.is_leader()) {
            return;
        }
        self.clients.boot();
        let context = self.client_context();
        workload::spawn_clients(&context, |worker| self.clients.spawn(worker));
        if self.rng.bool() {
            self.clients.spawn(membership::run(context));
        }
    }

    fn client_context(&self) -> ClientContext {
        ClientContext {
            transport: Transport::Simulated(self.network.clone(), CLIENTS),
            recorder: self.recorder.clone(),
        }
    }

    /// Stretches a time that suits the default election timeout, if the members have a longer one.
    fn scaled(&self, time: Duration) -> Duration {
        time.mul_f64(self.timing.election.as_secs_f64().max(1.0))
    }

    fn run_for(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            self.tick();
        }
    }

    /// Advances the simulation by one tick.
    fn tick(&mut self) {
        self.now += TICK;
        self.recorder.with(|records| records.now = self.now);
        while let Some((at, recovery)) = self.scheduled.first().copied()
            && at <= self.now
        {
            self.scheduled.pop_first();
            self.apply_recovery(recovery);
        }
        self.network.advance(self.now);
        let mut hosts: Vec<Host> = self.members.keys().copied().collect();
        self.rng.shuffle(&mut hosts);
        for host in hosts {
            let member = self.members.get_mut(&host).expect("it is one of them");
            if self.paused.contains(&host) {
                member.computer.freeze(TICK);
            } else {
                member.computer.run(TICK);
            }
            if member.computer.is_up() && (member.ended().is_some() || !member.disk.has_power()) {
                self.handle_exit(host);
            }
        }
        self.clients.run(TICK);
        if self.now.subsec_millis().is_multiple_of(50) {
            self.start_new_members();
            self.start_clients();
        }
    }

    /// Starts the members that appear in the member list for the first time.
    fn start_new_members(&mut self) {
        let mut new = BTreeSet::new();
        for node in self.members.values().filter_map(Member::node) {
            for member in node.query_local(|machine| machine.member_list()) {
                let host = member.peer_urls.iter().find_map(|url| member::host(url));
                let host = host.expect("every member has an address");
                if !self.known.contains(&host) {
                    new.insert(host);
                }
            }
        }
        for host in new {
            self.join(host);
        }
    }

    /// Starts a member that was added to the cluster.
    fn join(&mut self, host: Host) {
        let initial = InitialFlags {
            name: format!("m{host}"),
            cluster: InitialCluster::parse(&initial_cluster(
                self.members.keys().copied().chain([host]),
            )),
            state: InitialState::Existing(None),
            advertise_peer_urls: Url::parse_list(&member::url(host)).expect("a URL"),
            ..InitialFlags::default()
        };
        let member = Member::new(host, self.rng.u64(..), initial);
        self.add(member);
    }

    /// Gives all members `--join`, and runs `--init` on one of them.
    fn initialize(&mut self, host: Host) {
        self.members.values_mut().for_each(Member::use_join);
        self.members.get_mut(&host).expect("a member").inits = true;
        self.start(host);
        self.members.get_mut(&host).expect("a member").inits = false;
        while self.members[&host].computer.is_up() {
            self.tick();
        }
    }

    /// Kills a server, and starts one with its name and `--join` at a new address. The old one returns later.
    fn replace_machine(&mut self, old: Host) {
        let host = self.recorder.with(|records| {
            records.last_host += 1;
            records.last_host
        });
        self.log(|| format!("m{old} is killed, and m{host} joins in its place"));
        self.kill(old);
        let initial = InitialFlags {
            name: self.members[&old].initial.name.clone(),
            advertise_peer_urls: Url::parse_list(&member::url(host)).expect("a URL"),
            ..InitialFlags::default()
        };
        let mut member = Member::new(host, self.rng.u64(..), initial);
        member.use_join();
        self.add(member);
    }

    fn add(&mut self, member: Member) {
        let host = member.host;
        self.members.insert(host, member);
        self.known.insert(host);
        self.recorder.with(|records| records.hosts.push(host));
        self.start(host);
    }

    fn start(&mut self, host: Host) {
        let address = self.members[&host].address();
        let is_there = |member: &Member| member.computer.is_up() && member.address() == address;
        if self.members.values().any(is_there) {
            self.log(|| format!("m{host} cannot start: its address is in use"));
            return self.schedule(10..4000, Recovery::Start(host));
        }
        let member = self.members.get_mut(&host).expect("it is one of them");
        member.start(&self.network, &self.recorder, &self.running, self.timing);
        self.log(|| format!("m{host} starts"));
    }

    /// Kills a server as SIGKILL does, and schedules its restart.
    fn kill(&mut self, host: Host) {
        let member = self.members.get_mut(&host).expect("it is one of them");
        let survives = member.disk.after_kill();
        member.crash();
        member.disk = survives;
        self.running.lock().remove(&host);
        self.network.leave(host);
        self.network.reset(host);
        self.schedule(10..3000, Recovery::Start(host));
    }

    /// Restarts two members, one of them with the flags of the other. The first to start gets the address.
    fn start_with_wrong_flags(&mut self, host: Host, hosts: &[Host]) {
        let others: Vec<Host> = hosts
            .iter()
            .copied()
            .filter(|other| *other != host)
            .collect();
        let other = others[self.rng.usize(..others.len())];
        self.log(|| format!("m{host} is started with the flags of m{other}"));
        self.kill(host);
        if self.members[&other].computer.is_up() {
            self.kill(other);
        }
        let flags = self.members[&other].initial.clone();
        let member = self.members.get_mut(&host).expect("it is one of them");
        member.borrowed = Some(flags);
        self.schedule(500..6000, Recovery::RestoreFlags(host));
    }

    /// Gives a member its own flags back.
    fn restore_flags(&mut self, host: Host) {
        let Some(member) = self.members.get_mut(&host) else {
            return;
        };
        if member.borrowed.take().is_some() && member.computer.is_up() {
            self.kill(host);
        }
    }

    /// Returns true if all other members are intact voters, so that `host` can lose its data without losing committed
    /// writes.
    fn may_lose(&self, host: Host) -> bool {
        let nodes: Vec<Node> = self.members.values().filter_map(Member::node).collect();
        let applied = |node: &&Node| node.status().applied;
        let Some(newest) = nodes.iter().max_by_key(applied) else {
            return false;
        };
        newest.query_local(|machine| {
            let mut members = machine.cluster.members();
            newest.is_leader()
                && machine.cluster.voters().count() > 2
                && members.all(|member| {
                    let node = nodes
                        .iter()
                        .find(|node| node.identity().member_id == member.id);
                    let begun = node.is_some_and(|node| node.status().applied > 1);
                    // Check on every node, because only the leader may know yet that the member is a voter.
                    let whole = begun && nodes.iter().all(|node| node.has_vote(member.id));
                    // A member that never published its client URLs may keep its ID after a data loss, without its vote.
                    let known = !member.client_urls.is_empty();
                    known && (whole || member.peer_urls.contains(&member::url(host)))
                })
        })
    }

    /// Destroys a member's whole disk, its WAL disk, or only its WAL segments.
    fn lose_disk(&mut self, host: Host) {
        let losses = [Loss::Disk, Loss::DiskForNow, Loss::LogDisk, Loss::Log];
        let loss = losses[self.rng.usize(..losses.len())];
        self.log(|| format!("m{host} loses something: {loss:?}"));
        let member = self.members.get_mut(&host).expect("it is one of them");
        let survives = member.disk.after_kill();
        member.crash();
        self.running.lock().remove(&host);
        member.disk = survives;
        member.forget(self.rng.u64(..), loss);
        member.is_corrupted |= loss == Loss::Log;
        if self.rng.bool() {
            member.initial.state = InitialState::Existing(None);
        }
        self.network.leave(host);
        self.network.reset(host);
        self.schedule(10..3000, Recovery::Start(host));
        if loss == Loss::DiskForNow {
            self.schedule(100..6000, Recovery::Mount(host));
        }
    }

    /// Returns true if this host's address is still in the member list of any member.
    fn is_listed(&self, host: Host) -> bool {
        let url = member::url(host);
        let mut nodes = self.members.values().filter_map(Member::node);
        nodes.any(|node| {
            node.query_local(|machine| {
                machine
                    .cluster
                    .members()
                    .any(|member| member.peer_urls.contains(&url))
            })
        })
    }

    /// Mounts a member's disk late. This loses the data on the disk in use, so it waits until that is safe.
    fn mount(&mut self, host: Host) {
        if !self.members.contains_key(&host) {
            return;
        }
        if !self.may_lose(host) {
            return self.schedule(100..1000, Recovery::Mount(host));
        }
        self.kill(host);
        self.members.get_mut(&host).expect("it is there").mount();
    }

    /// Keeps a copy of a member's disk, if the member has started.
    fn take_image(&mut self, host: Host) {
        let member = &self.members[&host];
        let id = member.node().map(|node| node.identity().member_id);
        let started = |id: &u64| {
            let node = member.node();
            node.is_some_and(|node| node.query_local(|machine| machine.cluster.has_started(*id)))
        };
        if let Some(id) = id.filter(started) {
            self.image = Some(Image {
                host,
                id,
                disk: member.disk.after_power_cut(self.rng.u64(..)),
                taken: self.now,
            });
        }
    }

    /// Rolls a follower's disk back to an earlier image. The leader keeps running, and remembers what the follower has
    /// acknowledged. No other member would detect the image.
    fn restore_image(&mut self) {
        let nodes: Vec<Node> = self.members.values().filter_map(Member::node).collect();
        let Some(image) = self.image.take_if(|image| {
            let is_member = |node: &Node| node.identity().member_id == image.id;
            let has_matched = |(id, index): &(u64, u64)| *id == image.id && *index > 0;
            let remembers =
                |node: &Node| node.is_leader() && node.progress().iter().any(has_matched);
            nodes
                .iter()
                .any(|node| is_member(node) && !node.is_leader())
                && nodes.iter().any(remembers)
                && self.now >= image.taken + MIN_IMAGE_AGE
        }) else {
            return;
        };
        if nodes.len() < self.members.len() || !self.may_lose(image.host) {
            return;
        }
        self.log(|| format!("m{} gets its data of {:?} back", image.host, image.taken));
        self.kill(image.host);
        let member = self.members.get_mut(&image.host);
        let member = member.expect("it is one of them");
        member.disk = image.disk;
        member.is_corrupted = true;
    }

    /// Handles the exit of a server. An exit that no injected fault explains is a violation.
    fn handle_exit(&mut self, host: Host) {
        let member = self.members.get_mut(&host).expect("it is one of them");
        let reason = member.ended().unwrap_or_else(|| "its power is gone".into());
        let excused = [
            member::ASKED,
            member::REPLACED,
            member::UNKNOWN,
            member::REJECTED,
            "no other member is running",
            NO_OTHERS,
        ];
        let excused = excused.iter().any(|excuse| reason.contains(excuse));
        let expected =
            !member.disk.has_power() || member.has_disk_fault || member.is_corrupted || excused;
        member.crash();
        self.running.lock().remove(&host);
        member.disk = member.disk.after_power_cut(self.rng.u64(..));
        if reason.contains("less than an hour ago") {
            member.delete_saved_data();
        }
        if reason.contains(NO_OTHERS) {
            member.use_join();
        }
        let needs_operator = NEEDS_OPERATOR.iter().any(|phrase| reason.contains(phrase));
        let needs_operator = needs_operator && !member.forgotten.is_empty();
        if needs_operator {
            // Act as an operator who follows the advice in the log.
            member.forget(self.rng.u64(..), Loss::Disk);
            member.initial.state = InitialState::Existing(None);
        }
        // The old machine has returned, or a clock is wrong. The operator starts a listed member without `--join`.
        let rejected = reason.contains(member::REJECTED);
        member.joins &= !rejected;
        self.network.leave(host);
        if self.rng.bool() {
            self.network.reset(host);
        }
        self.log(|| format!("m{host} has ended: {reason}"));
        let removed = reason == member::REMOVED || reason.contains("permanently removed");
        if (removed || rejected) && !self.is_listed(host) {
            if rejected {
                // An earlier request may still add the member, which must then be started.
                self.known.remove(&host);
            }
            self.members.remove(&host);
            return self
                .recorder
                .with(|records| records.hosts.retain(|other| *other != host));
        }
        if !expected && !needs_operator && !removed {
            self.recorder
                .report_violation(format!("m{host} has ended: {reason}"));
        }
        self.schedule(10..4000, Recovery::Start(host));
    }

    fn schedule(&mut self, millis: std::ops::Range<u64>, recovery: Recovery) {
        let at = self.now + Duration::from_millis(self.rng.u64(millis));
        self.scheduled.insert((at, recovery));
    }

    fn apply_recovery(&mut self, recovery: Recovery) {
        self.log(|| format!("{recovery:?}"));
        match recovery {
            Recovery::Start(host) => {
                let member = self.members.get(&host);
                if member.is_some_and(|member| !member.computer.is_up()) {
                    self.start(host);
                }
            }
            Recovery::Resume(host) => {
                self.paused.remove(&host);
            }
            Recovery::RestoreDiskSpeed(host) => {
                if let Some(member) = self.members.get(&host) {
                    member.slowness.store(0, Ordering::Relaxed);
                }
            }
            Recovery::RestoreFlags(host) => self.restore_flags(host),
            Recovery::Mount(host) => self.mount(host),
            Recovery::HealPartition => self.network.heal(),
            Recovery::RestoreNetwork => self.network.set_conditions(self.normal_conditions.clone()),
        }
    }

    /// Injects one random fault.
    fn inject_fault(&mut self) {
        let hosts: Vec<Host> = self.members.keys().copied().collect();
        let leads = |host: &&Host| {
            self.members[host]
                .node()
                .is_some_and(|node| node.is_leader())
        };
        // Prefer the leader, where faults have the most effect.
        let leader = hosts
            .iter()
            .find(leads)
            .copied()
            .filter(|_| self.rng.bool());
        let host = leader.unwrap_or_else(|| hosts[self.rng.usize(..hosts.len())]);
        let member = &self.members[&host];
        let is_up = member.computer.is_up();
        let has_data = member.node().is_some_and(|node| node.status().applied > 1);
        if is_up && self.rng.bool() {
            self.take_image(host);
        }
        let member = &self.members[&host];
        if self.has_joins && has_data && self.rng.bool() && self.may_lose(host) {
            return self.replace_machine(host);
        }
        // A disk loss is safe only when all members are healthy. That is rare, so take the opportunity often.
        if is_up && self.rng.u8(..4) == 0 && self.may_lose(host) {
            return self.lose_disk(host);
        }
        match self.rng.u8(..24) {
            0..2 if is_up => {
                self.log(|| format!("m{host} is killed"));
                self.kill(host);
            }
            2..4 if is_up => {
                let steps = self.rng.u64(..30);
                self.log(|| format!("m{host} loses its power in {steps} steps"));
                member.disk.cut_at(steps);
            }
            4 if is_up => {
                self.log(|| format!("m{host} is asked to end"));
                member.stop();
            }
            5 if self.rng.u8(..4) == 0 => {
                self.log(|| "the power is gone everywhere".into());
                for member in self
                    .members
                    .values()
                    .filter(|member| member.computer.is_up())
                {
                    member.disk.cut_power();
                }
            }
            6..8 => {
                self.log(|| format!("m{host} is paused"));
                self.paused.insert(host);
                self.schedule(50..5000, Recovery::Resume(host));
            }
            8..12 if hosts.len() > 1 => self.cut(host, &hosts),
            12 => {
                let (hours, back) = (self.rng.u64(1..10_000), self.rng.bool());
                member
                    .computer
                    .shift_wall_clock(Duration::from_secs(hours * 3600), back);
            }
            13 => {
                let rate = self.rng.u32(900..1100);
                self.fastest = self.fastest.max(rate);
                let member = self.members.get_mut(&host).expect("it is one of them");
                member.computer.rate = rate;
            }
            14..16 => {
                let most = self.rng.u64(20..1000);
                self.log(|| format!("the disk of m{host} is slow, up to {most} ms"));
                member.slowness.store(most, Ordering::Relaxed);
                self.schedule(100..5000, Recovery::RestoreDiskSpeed(host));
            }
            16 if is_up => {
                let steps = self.rng.u64(..100);
                let failure = if self.rng.bool() {
                    InjectedError::Io
                } else {
                    InjectedError::NoSpace
                };
                self.log(|| format!("the disk of m{host} fails in {steps} steps: {failure:?}"));
                member.disk.fail_at(steps, failure);
                self.members
                    .get_mut(&host)
                    .expect("it is one of them")
                    .has_disk_fault = true;
            }
            17 if !is_up && self.may_lose(host) => {
                self.log(|| format!("the log of m{host} rots"));
                let member = self.members.get_mut(&host).expect("it is one of them");
                let is_log =
                    |path: &PathBuf| path.extension().is_some_and(|extension| extension == "wal");
                let logs: Vec<PathBuf> = member.disk.files().into_iter().filter(is_log).collect();
                for log in logs {
                    let length = member.disk.contents(&log).map_or(0, |bytes| bytes.len());
                    member.disk.flip(&log, self.rng.usize(..length * 8));
                }
                member.is_corrupted = true;
            }
            18 if has_data && hosts.len() > 1 => {
                self.start_with_wrong_flags(host, &hosts);
            }
            19..22 if hosts.len() > 1 => {
                self.break_connections(host);
                self.schedule(100..7000, Recovery::HealPartition);
            }
            _ => {
                let conditions = Conditions {
                    delay: (
                        Duration::from_micros(200),
                        Duration::from_millis(self.rng.u64(1..80)),
                    ),
                    loss: self.rng.u32(..20_000),
                    resets: self.rng.u32(..300),
                    flips: self.rng.u32(..1000),
                    ..Conditions::default()
                };
                self.log(|| format!("{conditions:?}"));
                self.network.set_conditions(conditions);
                self.schedule(500..6000, Recovery::RestoreNetwork);
            }
        }
    }

    /// Creates a random partition, in one direction or both.
    fn cut(&mut self, host: Host, hosts: &[Host]) {
        let mut sides = hosts.to_vec();
        self.rng.shuffle(&mut sides);
        sides.sort_by_key(|side| *side != host);
        let (one, others) = sides.split_at(self.rng.usize(1..hosts.len()));
        let (in_, out) = match self.rng.u8(..4) {
            0 => (true, false),
            1 => (false, true),
            _ => (true, true),
        };
        for (from, to) in one
            .iter()
            .flat_map(|one| others.iter().map(move |other| (*one, *other)))
        {
            if out {
                self.network.cut(from, to);
            }
            if in_ {
                self.network.cut(to, from);
            }
        }
        self.log(|| format!("cut between {one:?} and {others:?}, in {in_}, out {out}"));
        self.schedule(100..7000, Recovery::HealPartition);
    }

    /// Breaks some connections of `host`, while others keep working.
    fn break_connections(&mut self, host: Host) {
        if self.rng.bool() {
            self.log(|| format!("some connections of m{host} hang"));
            self.network.hang_connections(host);
        }

        let fault = match self.rng.u8(..7) {
            0 => return,
            1 => LinkFault::DialsFail,
            2 => LinkFault::DialsRefused,
            3 => LinkFault::DialsHang,
            4 => LinkFault::PortBlocked,
            _ => LinkFault::LargePacketsVanish,
        };
        let mut links = self.links_of(host);
        links.retain(|_| self.rng.u8(..4) != 0);
        self.log(|| format!("{fault:?} on {links:?}"));
        for (from, to) in links {
            self.network.break_link(from, to, fault);
        }
    }

    fn break_links_of(&self, host: Host, fault: LinkFault) {
        for (from, to) in self.links_of(host) {
            self.network.break_link(from, to, fault);
        }
    }

    /// Returns both directions between `host` and each other member.
    fn links_of(&self, host: Host) -> Vec<(Host, Host)> {
        let others = self.members.keys().filter(|other| **other != host);
        others
            .flat_map(|other| [(host, *other), (*other, host)])
            .collect()
    }

    /// Cancels all scheduled recoveries except mounts: a disk may still be mounted late.
    fn cancel_recoveries(&mut self) {
        self.scheduled
            .retain(|(_, recovery)| matches!(recovery, Recovery::Mount(_)));
    }

    /// Lets a member run at its normal speed, unless it has left the cluster.
    fn heal_member(&mut self, host: Host) {
        self.paused.remove(&host);
        let Some(member) = self.members.get_mut(&host) else {
            return;
        };
        member.computer.rate = 1000;
        member.slowness.store(0, Ordering::Relaxed);
        if !member.computer.is_up() {
            self.start(host);
        }
    }

    /// Ends all faults.
    fn end_faults(&mut self) {
        self.log(|| "calm".into());
        self.network.heal();
        self.network.set_conditions(self.normal_conditions.clone());
        self.paused.clear();
        self.cancel_recoveries();
        let hosts: Vec<Host> = self.members.keys().copied().collect();
        hosts.iter().for_each(|host| self.restore_flags(*host));
        hosts.iter().for_each(|host| self.heal_member(*host));
        for _ in 0..2 {
            self.run_for(QUIET_PERIOD);
            self.restore_image();
        }
    }

    /// Waits until all members have converged, all leases have ended and all watchers have caught up.
    fn recover(&mut self) -> Result<(), String> {
        self.recorder.with(|records| records.closing = true);
        let until = self.now + self.scaled(RECOVERY_TIMEOUT);
        loop {
            for _ in 0..200 {
                self.tick();
            }
            let unsettled = self.unsettled();
            let Some(unsettled) = unsettled else {
                return Ok(());
            };
            if self.now > until {
                return Err(format!("no recovery: {unsettled}"));
            }
        }
    }

    /// Returns the reason why the cluster has not settled yet, if any.
    fn unsettled(&self) -> Option<String> {
        let nodes: Vec<Node> = self.members.values().filter_map(Member::node).collect();
        let applied = |node: &Node| {
            node.query_local(|machine| machine.applied().map_or(0, |applied| applied.index))
        };
        let Some(newest) = nodes.iter().max_by_key(|node| applied(node)) else {
            return Some("no member is up".into());
        };
        // Ignore members that were removed while they were down: they may never learn of it. The same holds for a server
        // that was admitted while it had another member's flags, because no member connects to its own address.
        let listed_node = |server: &Member| {
            let node = server.node()?;
            let (id, url) = (node.identity().member_id, member::url(server.address()));
            let is_listed = newest.query_local(|machine| {
                let member = machine.cluster.member(id);
                member.is_some_and(|member| member.peer_urls.contains(&url))
            });
            is_listed.then_some(node)
        };
        let present: Vec<Node> = self.members.values().filter_map(listed_node).collect();
        if present.is_empty()
            || present.len() < newest.query_local(|machine| machine.cluster.members().count())
        {
            return Some("a member is down".into());
        }
        let nodes = present;
        let states: Vec<_> = nodes
            .iter()
            .map(|node| {
                node.query_local(|machine| {
                    let applied = machine.applied().map_or(0, |applied| applied.index);
                    (applied, machine.state_hash(), machine.lessor.len())
                })
            })
            .collect();
        if states.iter().any(|state| *state != states[0]) {
            return Some(format!("members differ: {states:?}"));
        }
        if states[0].2 > 0 {
            return Some(format!("{} leases are left", states[0].2));
        }
        let last = nodes[0].query_local(|machine| machine.store.revision());
        let behind = self.recorder.with(|records| {
            let watches = records.watches.iter().filter(|watch| !watch.lost);
            watches.filter(|watch| watch.next() <= last).count()
        });
        (behind > 0).then(|| format!("{behind} watches have not reached {last}"))
    }
}
