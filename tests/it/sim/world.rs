//! The world of one seed: members, clients, a network, and what goes wrong between them.
//!
//! Time passes a moment at a time: what is due arrives, then every computer runs, in an order that changes.
//! First there is trouble, then calm, in which everything must recover and agree; then the judge reads the book.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fastrand::Rng;
use kv::raft::Initial;
use kv::raft::InitialState;
use kv::raft::Node;
use kv::storage::disk::sim::Failure;
use kv::storage::disk::sim::SimDisk;

use super::checker::judge;
use super::history::Book;
use super::host::Machine;
use super::member;
use super::member::Loss;
use super::member::Member;
use super::member::Running;
use super::membership;
use super::network::Host;
use super::network::Network;
use super::network::Weather;
use super::transport::Reach;
use super::workload;
use super::workload::Surroundings;

/// What passes between two looks at everything.
const MOMENT: Duration = Duration::from_millis(1);

/// The computer that all clients are on.
const CLIENTS: Host = 0;

/// The delays of some clusters: there and back takes longer than the time between two heartbeats.
const FAR_APART: (Duration, Duration) = (Duration::from_millis(55), Duration::from_millis(75));

/// How many seconds trouble may last, and how long members may take to recover from it.
const TROUBLE: std::ops::Range<u64> = 3..16;
const RECOVERY: Duration = Duration::from_secs(60);
/// Clients go on for so long after the trouble.
const AFTERWARDS: Duration = Duration::from_secs(1);

/// The others remember how much a member had after the answer to their next ping.
const OLD_IMAGE: Duration = Duration::from_secs(2);

/// The mistakes that operators make: a member is started twice, or with the address of another one.
const STARTED_TWICE: bool = true;
const WRONG_ADDRESS: bool = true;

/// What members say that need help after they have lost a disk.
const HELPLESS: [&str; 2] = ["cannot join the cluster", "is its disk mounted?"];

/// What comes to an end by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Relief {
    Start(Host),
    Resume(Host),
    Quicken(Host),
    Correct(Host),
    Mount(Host),
    Mend,
    ClearUp,
}

/// What a disk had some time ago.
struct Image {
    host: Host,
    /// The member of that time.
    id: u64,
    disk: SimDisk,
    taken: Duration,
}

pub struct World {
    rng: Rng,
    now: Duration,
    network: Network,
    /// The weather when there is no trouble.
    climate: Weather,
    members: BTreeMap<Host, Member>,
    /// A second process with the flags of one of them.
    copy: Option<Member>,
    running: Running,
    /// Every host that ever was a member.
    known: BTreeSet<Host>,
    paused: BTreeSet<Host>,
    image: Option<Image>,
    clients: Machine,
    book: Book,
    reliefs: BTreeSet<(Duration, Relief)>,
    fastest: u32,
    /// Tells what happens, for whoever replays a seed.
    verbose: bool,
}

/// `--initial-cluster`, if these are the members.
fn initial_cluster(hosts: impl IntoIterator<Item = Host>) -> String {
    let members = hosts.into_iter();
    let members = members.map(|host| format!("m{host}={}", member::url(host)));
    members.collect::<Vec<_>>().join(",")
}

/// What became of a run.
pub struct Verdict {
    pub wrongs: Vec<String>,
    /// Equal for equal runs.
    pub trace: u64,
    pub summary: String,
}

impl World {
    pub fn new(seed: u64, verbose: bool) -> World {
        let mut rng = Rng::with_seed(seed);
        let network = Network::new(rng.u64(..));
        let climate = match seed % 8 {
            0 => Weather {
                delay: FAR_APART,
                ..Weather::default()
            },
            _ => Weather::default(),
        };
        network.set_weather(climate.clone());
        let size = [1, 2, 3, 3, 3, 3, 4, 5, 5][rng.usize(..9)];
        let members = (1..=size).map(|host| {
            let initial = Initial {
                name: format!("m{host}"),
                cluster: initial_cluster(1..=size),
                advertise_peer_urls: vec![member::url(host)],
                ..Initial::default()
            };
            (host, Member::new(host, rng.u64(..), initial))
        });
        let members: BTreeMap<Host, Member> = members.collect();
        World {
            now: Duration::ZERO,
            network,
            climate,
            known: members.keys().copied().collect(),
            members,
            copy: None,
            running: Running::default(),
            paused: BTreeSet::new(),
            image: None,
            clients: Machine::new(CLIENTS, || Duration::ZERO),
            book: Book::default(),
            reliefs: BTreeSet::new(),
            fastest: 1000,
            rng,
            verbose,
        }
    }

    fn tell(&self, what: impl FnOnce() -> String) {
        if self.verbose {
            eprintln!("{:10.3} {}", self.now.as_secs_f64(), what());
        }
    }

    pub fn run(mut self) -> Verdict {
        let hosts: Vec<Host> = self.members.keys().copied().collect();
        self.book.open(|pages| {
            pages.hosts.clone_from(&hosts);
            pages.last_host = hosts.len();
        });
        for host in hosts {
            match self.rng.u8(..8) {
                0 => self.later(0..6000, Relief::Start(host)),
                _ => self.start(host),
            }
        }
        if STARTED_TWICE && self.rng.u8(..8) == 0 {
            let host = self.rng.usize(1..=self.members.len());
            self.start_twice(host);
        }
        let trouble = Duration::from_secs(self.rng.u64(TROUBLE));
        while self.now < trouble {
            self.pass();
            // About twice a second.
            if self.rng.u32(..500) == 0 {
                self.trouble();
            }
        }
        self.calm_down();
        let recovered = self.recover();
        let mut wrongs = self.book.open(|pages| judge(pages, self.fastest));
        wrongs.extend(recovered.err());
        let summary = self.book.open(|pages| {
            let (revisions, watches) = (pages.chronicle.last(), pages.watches.len());
            let seconds = self.now.as_secs();
            format!("{revisions} revisions and {watches} watches in {seconds} s")
        });
        Verdict {
            wrongs,
            trace: self.network.trace(),
            summary,
        }
    }

    /// Clients come when there is a leader: what they ask before has no answer, and could have happened in any
    /// order.
    fn let_clients_in(&mut self) {
        let mut nodes = self.members.values().filter_map(Member::node);
        if self.clients.is_up() || !nodes.any(|node| node.is_leader()) {
            return;
        }
        self.clients.boot();
        let around = Surroundings {
            reach: Reach::Simulated(self.network.clone(), CLIENTS),
            book: self.book.clone(),
        };
        workload::everybody(&around, |visitor| self.clients.spawn(visitor));
        if self.rng.bool() {
            self.clients.spawn(membership::run(around));
        }
    }

    /// Lets a moment pass.
    fn pass(&mut self) {
        self.now += MOMENT;
        self.book.open(|pages| pages.now = self.now);
        while let Some((at, relief)) = self.reliefs.first().copied()
            && at <= self.now
        {
            self.reliefs.pop_first();
            self.relieve(relief);
        }
        self.network.advance(self.now);
        let mut hosts: Vec<Host> = self.members.keys().copied().collect();
        self.rng.shuffle(&mut hosts);
        for host in hosts {
            let member = self.members.get_mut(&host).expect("it is one of them");
            match self.paused.contains(&host) {
                true => member.machine.freeze(MOMENT),
                false => member.machine.run(MOMENT),
            }
            if member.machine.is_up() && (member.ended().is_some() || !member.disk.has_power()) {
                self.bury(host);
            }
        }
        self.run_copy();
        self.clients.run(MOMENT);
        if self.now.subsec_millis().is_multiple_of(50) {
            self.start_new_members();
            self.let_clients_in();
        }
    }

    /// Members that are in the cluster's list for the first time.
    fn start_new_members(&mut self) {
        let mut new = BTreeSet::new();
        for node in self.members.values().filter_map(Member::node) {
            for member in node.machine().cluster.members() {
                let host = member.peer_ur_ls.iter().find_map(|url| member::host(url));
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
        let initial = Initial {
            name: format!("m{host}"),
            cluster: initial_cluster(self.members.keys().copied().chain([host])),
            state: InitialState::Existing(None),
            advertise_peer_urls: vec![member::url(host)],
            ..Initial::default()
        };
        let member = Member::new(host, self.rng.u64(..), initial);
        self.members.insert(host, member);
        self.known.insert(host);
        self.book.open(|pages| pages.hosts.push(host));
        self.start(host);
    }

    fn start(&mut self, host: Host) {
        let address = self.members[&host].address();
        let is_there = |it: &Member| it.machine.is_up() && it.address() == address;
        if self.members.values().any(is_there) {
            self.tell(|| format!("m{host} cannot start: its address is in use"));
            return self.later(10..4000, Relief::Start(host));
        }
        let member = self.members.get_mut(&host).expect("it is one of them");
        member.start(&self.network, &self.book, &self.running);
        self.tell(|| format!("m{host} starts"));
    }

    /// A server ends where it stands.
    fn kill(&mut self, host: Host) {
        let member = self.members.get_mut(&host).expect("it is one of them");
        let survives = member.disk.after_kill();
        member.crash();
        member.disk = survives;
        self.running.lock().remove(&host);
        self.network.leave(host);
        self.network.reset(host);
        self.later(10..3000, Relief::Start(host));
    }

    /// Another machine begins with the flags of a member, as they are or with `existing`. Their address goes on leading
    /// to the member: a machine that takes it over is what a lost disk comes to.
    fn start_twice(&mut self, host: Host) {
        self.end_copy();
        let mut copy = self.members[&host].copy(self.rng.u64(..));
        let begun = self.members.values().all(Member::has_begun);
        if begun && (self.rng.bool() || !self.can_object(host)) {
            copy.initial.state = InitialState::Existing(None);
        }
        let joins = copy.initial.state != InitialState::New;
        // Founders that wait take whoever joins for a sign that they have lost their data, and end.
        if self.members.len() > 1 && (begun || !joins) {
            self.tell(|| format!("m{host} is started twice, to join: {joins}"));
            copy.start(&self.network, &self.book, &self.running);
            self.copy = Some(copy);
        }
    }

    /// Returns true if a member still is who its flags say, and nothing keeps it from answering whoever asks.
    fn can_object(&self, host: Host) -> bool {
        let member = self.members.get(&host);
        let mut reliefs = self.reliefs.iter();
        member.is_some_and(|it| it.forgotten.is_empty() && !it.rotten)
            && reliefs.all(|(_, it)| matches!(it, Relief::Start(other) if *other != host))
    }

    /// Lets a moment pass for the second process of a member. It must never vote.
    fn run_copy(&mut self) {
        let Some(copy) = &self.copy else {
            return;
        };
        let host = copy.address();
        // A founder has only the answer of the first one to know that it is the second.
        if copy.initial.state == InitialState::New && !self.can_object(host) {
            return self.end_copy();
        }
        let copy = self.copy.as_mut().expect("it is there");
        copy.machine.run(MOMENT);
        let votes = |node: Node| node.has_vote(node.identity().member_id);
        let (votes, ended) = (copy.node().is_some_and(votes), copy.ended());
        if votes {
            self.book.blame(format!("m{host} votes twice"));
        }
        if votes || ended.is_some() {
            self.tell(|| format!("the second m{host} has ended: {ended:?}"));
            self.end_copy();
        }
    }

    fn end_copy(&mut self) {
        if let Some(mut copy) = self.copy.take() {
            copy.crash();
        }
    }

    /// Two members start again, one of them with the flags of the other. Whoever is first has the address.
    fn mix_up(&mut self, host: Host, hosts: &[Host]) {
        let others: Vec<Host> = hosts.iter().copied().filter(|it| *it != host).collect();
        let other = others[self.rng.usize(..others.len())];
        self.tell(|| format!("m{host} is started with the flags of m{other}"));
        self.kill(host);
        if self.members[&other].machine.is_up() {
            self.kill(other);
        }
        let flags = self.members[&other].initial.clone();
        let member = self.members.get_mut(&host).expect("it is one of them");
        member.borrowed = Some(flags);
        self.later(500..6000, Relief::Correct(host));
    }

    /// A member gets its own flags again.
    fn correct(&mut self, host: Host) {
        let Some(member) = self.members.get_mut(&host) else {
            return;
        };
        if member.borrowed.take().is_some() && member.machine.is_up() {
            self.kill(host);
        }
    }

    /// Returns true if all the others have what they promised, so that a host may lose what it has.
    fn may_lose(&self, host: Host) -> bool {
        let nodes: Vec<Node> = self.members.values().filter_map(Member::node).collect();
        let applied = |node: &&Node| node.status().applied;
        let Some(newest) = nodes.iter().max_by_key(applied) else {
            return false;
        };
        let machine = newest.machine();
        let mut members = machine.cluster.members();
        newest.is_leader()
            && machine.cluster.voters().count() > 2
            && members.all(|member| {
                let node = nodes.iter().find(|it| it.identity().member_id == member.id);
                let begun = node.is_some_and(|node| node.status().applied > 1);
                // The leader may be the only one yet to know that somebody votes.
                let whole = begun && nodes.iter().all(|node| node.has_vote(member.id));
                // Who has never said where it serves may go on under its id, without its vote.
                let known = !member.client_ur_ls.is_empty();
                known && (whole || member.peer_ur_ls.contains(&member::url(host)))
            })
    }

    /// A member's disk is exchanged for an empty one, or only that of its log, or the log alone is gone.
    fn lose_disk(&mut self, host: Host) {
        let losses = [Loss::Disk, Loss::DiskForNow, Loss::LogDisk, Loss::Log];
        let loss = losses[self.rng.usize(..losses.len())];
        self.tell(|| format!("m{host} loses something: {loss:?}"));
        let member = self.members.get_mut(&host).expect("it is one of them");
        let survives = member.disk.after_kill();
        member.crash();
        self.running.lock().remove(&host);
        member.disk = survives;
        member.forget(self.rng.u64(..), loss);
        member.rotten |= loss == Loss::Log;
        if self.rng.bool() {
            member.initial.state = InitialState::Existing(None);
        }
        self.network.leave(host);
        self.network.reset(host);
        self.later(10..3000, Relief::Start(host));
        if loss == Loss::DiskForNow {
            self.later(100..6000, Relief::Mount(host));
        }
    }

    /// Returns true if a member still has the address of this host in its list.
    fn is_listed(&self, host: Host) -> bool {
        let url = member::url(host);
        let mut nodes = self.members.values().filter_map(Member::node);
        nodes.any(|node| {
            let machine = node.machine();
            machine
                .cluster
                .members()
                .any(|it| it.peer_ur_ls.contains(&url))
        })
    }

    /// The disk of a member is mounted late. What is on the one in use is lost, so the others must have it.
    fn mount(&mut self, host: Host) {
        if !self.members.contains_key(&host) {
            return;
        }
        if !self.may_lose(host) {
            return self.later(100..1000, Relief::Mount(host));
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
            node.is_some_and(|node| node.machine().cluster.has_started(*id))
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

    /// The disk of a member becomes what it was some time ago. The others run on, and remember how much it had.
    fn put_image_back(&mut self) {
        let nodes: Vec<Node> = self.members.values().filter_map(Member::node).collect();
        let Some(image) = self.image.take_if(|image| {
            let remembers = |node: &Node| {
                node.identity().member_id == image.id || node.peers().is_active(image.id)
            };
            nodes.iter().any(|it| it.identity().member_id == image.id)
                && nodes.iter().all(remembers)
                && self.now >= image.taken + OLD_IMAGE
        }) else {
            return;
        };
        if nodes.len() < self.members.len() || !self.may_lose(image.host) {
            return;
        }
        self.tell(|| format!("m{} gets its data of {:?} back", image.host, image.taken));
        self.kill(image.host);
        let member = self.members.get_mut(&image.host);
        let member = member.expect("it is one of them");
        member.disk = image.disk;
        member.rotten = true;
    }

    /// A server has ended. If nothing was done to it, that is wrong.
    fn bury(&mut self, host: Host) {
        let member = self.members.get_mut(&host).expect("it is one of them");
        let reason = member.ended().unwrap_or_else(|| "its power is gone".into());
        let excused = [
            member::ASKED,
            member::REPLACED,
            member::UNKNOWN,
            "nobody is there",
        ];
        let excused = excused.iter().any(|it| reason.contains(it));
        let expected = !member.disk.has_power() || member.injured || member.rotten || excused;
        member.crash();
        self.running.lock().remove(&host);
        member.disk = member.disk.after_power_cut(self.rng.u64(..));
        let helpless = HELPLESS.iter().any(|it| reason.contains(it));
        let helpless = helpless && !member.forgotten.is_empty();
        if helpless {
            // Somebody reads the log and does what it says.
            member.forget(self.rng.u64(..), Loss::Disk);
            member.initial.state = InitialState::Existing(None);
        }
        self.network.leave(host);
        if self.rng.bool() {
            self.network.reset(host);
        }
        self.tell(|| format!("m{host} has ended: {reason}"));
        let removed = reason == member::REMOVED || reason.contains("permanently removed");
        if removed && !self.is_listed(host) {
            self.members.remove(&host);
            return self.book.open(|pages| pages.hosts.retain(|it| *it != host));
        }
        if !expected && !helpless && !removed {
            self.book.blame(format!("m{host} has ended: {reason}"));
        }
        self.later(10..4000, Relief::Start(host));
    }

    fn later(&mut self, millis: std::ops::Range<u64>, relief: Relief) {
        let at = self.now + Duration::from_millis(self.rng.u64(millis));
        self.reliefs.insert((at, relief));
    }

    fn relieve(&mut self, relief: Relief) {
        self.tell(|| format!("{relief:?}"));
        match relief {
            Relief::Start(host) => {
                let member = self.members.get(&host);
                if member.is_some_and(|member| !member.machine.is_up()) {
                    self.start(host);
                }
            }
            Relief::Resume(host) => {
                self.paused.remove(&host);
            }
            Relief::Quicken(host) => {
                if let Some(member) = self.members.get(&host) {
                    member.slowness.store(0, Ordering::Relaxed);
                }
            }
            Relief::Correct(host) => self.correct(host),
            Relief::Mount(host) => self.mount(host),
            Relief::Mend => self.network.mend(),
            Relief::ClearUp => self.network.set_weather(self.climate.clone()),
        }
    }

    /// Something goes wrong.
    fn trouble(&mut self) {
        let hosts: Vec<Host> = self.members.keys().copied().collect();
        let leads = |host: &&Host| self.members[host].node().is_some_and(|it| it.is_leader());
        // It has the most to lose.
        let leader = hosts
            .iter()
            .find(leads)
            .copied()
            .filter(|_| self.rng.bool());
        let host = leader.unwrap_or_else(|| hosts[self.rng.usize(..hosts.len())]);
        let member = &self.members[&host];
        let is_up = member.machine.is_up();
        let has_data = member.node().is_some_and(|it| it.status().applied > 1);
        if is_up && self.rng.bool() {
            self.take_image(host);
        }
        let member = &self.members[&host];
        // Members are seldom all well.
        if is_up && self.rng.u8(..4) == 0 && self.may_lose(host) {
            return self.lose_disk(host);
        }
        match self.rng.u8(..22) {
            0..2 if is_up => {
                self.tell(|| format!("m{host} is killed"));
                self.kill(host);
            }
            2..4 if is_up => {
                let steps = self.rng.u64(..30);
                self.tell(|| format!("m{host} loses its power in {steps} steps"));
                member.disk.cut_at(steps);
            }
            4 if is_up => {
                self.tell(|| format!("m{host} is asked to end"));
                member.stop();
            }
            5 if self.rng.u8(..4) == 0 => {
                self.tell(|| "the power is gone everywhere".into());
                for member in self.members.values().filter(|it| it.machine.is_up()) {
                    member.disk.cut_power();
                }
            }
            6..8 => {
                self.tell(|| format!("m{host} is paused"));
                self.paused.insert(host);
                self.later(50..5000, Relief::Resume(host));
            }
            8..12 if hosts.len() > 1 => self.cut(host, &hosts),
            12 => {
                let (hours, back) = (self.rng.u64(1..10_000), self.rng.bool());
                member
                    .machine
                    .turn_wall(Duration::from_secs(hours * 3600), back);
            }
            13 => {
                let rate = self.rng.u32(900..1100);
                self.fastest = self.fastest.max(rate);
                let member = self.members.get_mut(&host).expect("it is one of them");
                member.machine.rate = rate;
            }
            14..16 => {
                let most = self.rng.u64(20..1000);
                self.tell(|| format!("the disk of m{host} is slow, up to {most} ms"));
                member.slowness.store(most, Ordering::Relaxed);
                self.later(100..5000, Relief::Quicken(host));
            }
            16 if is_up => {
                let steps = self.rng.u64(..100);
                let failure = match self.rng.bool() {
                    true => Failure::Io,
                    false => Failure::NoSpace,
                };
                self.tell(|| format!("the disk of m{host} fails in {steps} steps: {failure:?}"));
                member.disk.fail_at(steps, failure);
                self.members
                    .get_mut(&host)
                    .expect("it is one of them")
                    .injured = true;
            }
            17 if !is_up && self.may_lose(host) => {
                self.tell(|| format!("the log of m{host} rots"));
                let member = self.members.get_mut(&host).expect("it is one of them");
                let is_log = |path: &PathBuf| path.extension().is_some_and(|it| it == "wal");
                let logs: Vec<PathBuf> = member.disk.files().into_iter().filter(is_log).collect();
                for log in logs {
                    let length = member.disk.contents(&log).map_or(0, |bytes| bytes.len());
                    member.disk.flip(&log, self.rng.usize(..length * 8));
                }
                member.rotten = true;
            }
            18 if STARTED_TWICE => self.start_twice(host),
            19 if WRONG_ADDRESS && has_data && hosts.len() > 1 => self.mix_up(host, &hosts),
            _ => {
                let weather = Weather {
                    delay: (
                        Duration::from_micros(200),
                        Duration::from_millis(self.rng.u64(1..80)),
                    ),
                    loss: self.rng.u32(..20_000),
                    resets: self.rng.u32(..300),
                    flips: self.rng.u32(..1000),
                };
                self.tell(|| format!("{weather:?}"));
                self.network.set_weather(weather);
                self.later(500..6000, Relief::ClearUp);
            }
        }
    }

    /// Cuts the network in one of the ways in which networks are cut.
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
            .flat_map(|one| others.iter().map(move |it| (*one, *it)))
        {
            if out {
                self.network.cut(from, to);
            }
            if in_ {
                self.network.cut(to, from);
            }
        }
        self.tell(|| format!("cut between {one:?} and {others:?}, in {in_}, out {out}"));
        self.later(100..7000, Relief::Mend);
    }

    /// Ends all trouble.
    fn calm_down(&mut self) {
        self.tell(|| "calm".into());
        self.network.mend();
        self.network.set_weather(self.climate.clone());
        self.paused.clear();
        // A disk may still be mounted late.
        self.reliefs
            .retain(|(_, relief)| matches!(relief, Relief::Mount(_)));
        self.end_copy();
        let hosts: Vec<Host> = self.members.keys().copied().collect();
        hosts.iter().for_each(|host| self.correct(*host));
        for host in hosts {
            let member = self.members.get_mut(&host).expect("it is one of them");
            member.machine.rate = 1000;
            member.slowness.store(0, Ordering::Relaxed);
            if !member.machine.is_up() {
                self.start(host);
            }
        }
        for _ in 0..2 {
            let until = self.now + AFTERWARDS;
            while self.now < until {
                self.pass();
            }
            self.put_image_back();
        }
    }

    /// Waits until all members agree and have nothing left to do.
    fn recover(&mut self) -> Result<(), String> {
        self.book.open(|pages| pages.closing = true);
        let until = self.now + RECOVERY;
        loop {
            for _ in 0..200 {
                self.pass();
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

    /// What keeps the members from being at rest.
    fn unsettled(&self) -> Option<String> {
        let nodes: Vec<Node> = self.members.values().filter_map(Member::node).collect();
        let applied = |node: &Node| node.machine().applied().map_or(0, |applied| applied.index);
        let Some(newest) = nodes.iter().max_by_key(|node| applied(node)) else {
            return Some("nobody is up".into());
        };
        // One that was removed while it was away may never hear of it.
        let is_member = |node: &Node| {
            let id = node.identity().member_id;
            newest.machine().cluster.member(id).is_some()
        };
        let present: Vec<Node> = nodes
            .iter()
            .filter(|node| is_member(node))
            .cloned()
            .collect();
        if present.is_empty() || present.len() < newest.machine().cluster.members().count() {
            return Some("a member is down".into());
        }
        let nodes = present;
        let states: Vec<_> = nodes
            .iter()
            .map(|node| {
                let machine = node.machine();
                let applied = machine.applied().map_or(0, |applied| applied.index);
                (applied, machine.state_hash(), machine.lessor.len())
            })
            .collect();
        if states.iter().any(|state| *state != states[0]) {
            return Some(format!("members differ: {states:?}"));
        }
        if states[0].2 > 0 {
            return Some(format!("{} leases are left", states[0].2));
        }
        let last = nodes[0].machine().store.revision();
        let behind = self.book.open(|pages| {
            let watches = pages.watches.iter().filter(|watch| !watch.lost);
            watches.filter(|watch| watch.next() <= last).count()
        });
        (behind > 0).then(|| format!("{behind} watches have not heard of {last}"))
    }
}
