//! A member of the simulated cluster: the real server on a simulated computer.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kv_api::etcdserverpb;
use kv_interfaces::{Fault, Reason};
use kv_raft::admission::{self, Admission, KnownMember, Mode, Newcomer, PeerPort, PeerReply};
use kv_raft::repair::Repair;
use kv_raft::testing::cluster::TestMember;
use kv_raft::{
    Connect, Environment, Fatal, Identity, InitialFlags, InitialState, Lane, Node, PastEvents,
    Timing, Wire, repair,
};
use kv_requests::DataService;
use kv_server::testing::embedded;
use kv_server::testing::embedded::Embedded;
use kv_state::mvcc::EventType;
use kv_storage::disk::Disk;
use kv_storage::testing::sim_disk::SimDisk;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::calls::read_kv;
use super::history::Recorder;
use super::host::Computer;
use super::network::{ANY_MEMBER, Arrival, CLIENT, End, Host, Network};
use super::revision_log::Event;

/// Small WAL segments, so that they are created, recycled and purged frequently.
const SEGMENT_BYTES: u64 = 64 << 10;

/// How long a member without data waits before it is replaced. The wait allows for a disk that is mounted late.
const WAIT_FOR_DISK: Duration = Duration::from_millis(300);

/// How long a member must be silent before a joiner replaces it. Some killed members return sooner, and most later.
const REPLACE_AFTER: Duration = Duration::from_millis(500);

/// The start of the exit message of a member whose `--join` was rejected.
pub const REJECTED: &str = "cannot join: ";

/// Reasons why a server exits: removed, replaced while its disk was missing, stopped, or not in the member list.
pub const REMOVED: &str = "it was removed";
pub const REPLACED: &str = "it was replaced";
pub const ASKED: &str = "it was asked to end";
pub const UNKNOWN: &str = "no member has its addresses";

/// The number of events that are read at a time.
const EVENTS_PER_READ: usize = 500;

/// The data that a member has lost when it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    Disk,
    /// The member starts without its disk, which is mounted later.
    DiskForNow,
    /// The member has lost the separate disk that holds its WAL directory.
    LogDisk,
    /// The member has lost only its WAL segments. Their directory is intact.
    Log,
}

pub struct Member {
    pub host: Host,
    pub computer: Computer,
    pub disk: SimDisk,
    /// The maximum extra latency of each storage job, in milliseconds.
    pub slowness: Arc<AtomicU64>,
    /// A disk error was injected, so the server may exit.
    pub has_disk_fault: bool,
    /// Bits were flipped or log data was lost, so the server may report damaged data.
    pub is_corrupted: bool,
    /// The flags that determine how the member starts with an empty disk.
    pub initial: InitialFlags,
    /// The member has `--join`.
    pub joins: bool,
    /// The member has `--init`.
    pub inits: bool,
    /// Another member's flags, while this member is wrongly started with them.
    pub borrowed: Option<InitialFlags>,
    /// The member's ID when it last ran.
    id: Option<u64>,
    /// IDs that the member must not use again, because it lost its votes and acknowledged entries from that time.
    pub forgotten: BTreeSet<u64>,
    /// The disk that is not mounted, and the member ID that belongs to it.
    /// The ID is repeated unless that disk had already lost data.
    unmounted: Option<(SimDisk, Option<u64>, Option<u64>)>,
    process: Process,
}

/// The state of the current server process.
#[derive(Clone, Default)]
struct Process {
    node: Arc<Mutex<Option<Node>>>,
    /// Why the server has exited, once it has.
    ended: Arc<Mutex<Option<String>>>,
    stop: CancellationToken,
}

/// The peer address of a host.
pub fn url(host: Host) -> String {
    format!("http://m{host}:1")
}

/// The host of a peer address.
pub fn host(url: &str) -> Option<Host> {
    url.strip_prefix("http://m")?
        .strip_suffix(":1")?
        .parse()
        .ok()
}

impl Member {
    pub fn new(host: Host, seed: u64, initial: InitialFlags) -> Member {
        let slowness = Arc::new(AtomicU64::new(0));
        let slow = slowness.clone();
        // Most jobs take under 2 ms. One in 20 takes up to 40 ms.
        let delay = move || {
            let most = slow.load(Ordering::Relaxed);
            Duration::from_millis(fastrand::u64(..=most))
                + match fastrand::u8(..20) {
                    0 => Duration::from_millis(fastrand::u64(..40)),
                    _ => Duration::from_micros(fastrand::u64(..2000)),
                }
        };
        Member {
            host,
            computer: Computer::new(host, delay),
            disk: SimDisk::new(seed),
            slowness,
            has_disk_fault: false,
            is_corrupted: false,
            initial,
            joins: false,
            inits: false,
            borrowed: None,
            id: None,
            forgotten: BTreeSet::new(),
            unmounted: None,
            process: Process::default(),
        }
    }

    /// Replaces `--initial-cluster` with `--join`.
    pub fn use_join(&mut self) {
        self.joins = true;
        self.initial.cluster = kv_raft::InitialCluster::parse("");
        self.initial.state = InitialState::Existing(None);
    }

    fn flags(&self) -> &InitialFlags {
        self.borrowed.as_ref().unwrap_or(&self.initial)
    }

    /// Returns the host of the peer URL in the member's flags.
    pub fn address(&self) -> Host {
        host(&self.flags().advertise_peer_urls[0].to_string()).expect("every member has an address")
    }

    pub fn node(&self) -> Option<Node> {
        self.process.node.lock().clone()
    }

    /// Returns the reason for the server's exit, if it has exited.
    pub fn ended(&self) -> Option<String> {
        self.process.ended.lock().clone()
    }

    /// Deletes data as `loss` describes. The server must be down.
    pub fn forget(&mut self, seed: u64, loss: Loss) {
        // Stop using another member's flags: without its own data, this server would become that member.
        self.borrowed = None;
        let intact = self.id.filter(|id| self.forgotten.insert(*id));
        if matches!(loss, Loss::Disk | Loss::DiskForNow) {
            let lost = std::mem::replace(&mut self.disk, SimDisk::new(seed));
            self.unmounted = (loss == Loss::DiskForNow).then_some((lost, self.id, intact));
            return;
        }
        let log = data_dir(self.host).join("member/wal");
        let mut files = self.disk.list(&log).unwrap_or_default();
        let is_segment =
            |path: &PathBuf| path.extension().is_some_and(|extension| extension == "wal");
        files.retain(|path| loss == Loss::LogDisk || is_segment(path));
        for path in files {
            self.disk.remove(&path).expect("it has power");
        }
        self.disk.sync_dir(&log).ok();
    }

    /// Deletes the data that repairs have saved, which permits another repair. The server must be down.
    pub fn delete_saved_data(&self) {
        let snap = data_dir(self.host).join("member/snap");
        for path in self.disk.list(&snap).unwrap_or_default() {
            if path.to_string_lossy().contains("/old.") {
                self.disk.remove(&path).expect("it has power");
            }
        }
        self.disk.sync_dir(&snap).ok();
    }

    /// Mounts the missing disk over the one in use. The server must be down.
    pub fn mount(&mut self) {
        if let Some((disk, id, intact)) = self.unmounted.take() {
            self.forgotten.extend(self.id);
            if let Some(id) = intact {
                self.forgotten.remove(&id);
            }
            (self.disk, self.id) = (disk, id);
        }
    }

    /// Starts the server from the contents of the disk.
    pub fn start(
        &mut self,
        network: &Network,
        recorder: &Recorder,
        running: &Running,
        timing: Timing,
    ) {
        self.process = Process::default();
        self.has_disk_fault = false;
        self.computer.boot();
        let (initial, address) = (self.flags().clone(), self.address());
        let arrivals = network.listen(address);
        let arrivals = Arc::new(tokio::sync::Mutex::new(arrivals));
        let server = Server {
            host: self.host,
            address,
            mode: match initial.state {
                _ if self.inits => Mode::Init,
                _ if self.joins && self.borrowed.is_none() => Mode::Join,
                InitialState::New => Mode::New,
                InitialState::Existing(_) => Mode::Existing,
            },
            arrivals,
            recorder: recorder.clone(),
            process: self.process.clone(),
            running: running.clone(),
            forgotten: self.forgotten.clone(),
        };
        let (config, mut options) = settings(self.host, &initial, timing);
        let connect: Arc<dyn Connect> = Arc::new(Dial {
            network: network.clone(),
            host: self.host,
            known: Mutex::default(),
        });
        let ended = self.process.ended.clone();
        let disk = Arc::new(self.disk.clone());
        let repair = Repair::new(disk.clone(), &options.data_dir, None);
        let (reporter, clock) = (repair.clone(), self.computer.clock());
        let note = move |fault: &Fault| {
            if fault.is_damage() {
                reporter.report_damage(fault, clock.wall_ms()).ok();
            }
        };
        let noted = note.clone();
        let environment = Environment {
            clock: self.computer.clock(),
            disk,
            connect: connect.clone(),
            fatal: Fatal::new(move |fault| {
                noted(fault);
                ended.lock().get_or_insert(fault.to_string());
            }),
            threads: None,
        };
        self.computer.spawn(async move {
            let identified = server.identify(&options, &environment);
            match identified.await {
                Ok(state) => options.initial.state = state,
                Err(reason) => {
                    server.process.ended.lock().get_or_insert(reason);
                    return;
                }
            }
            if server.mode == Mode::Init {
                let created = admission::initialize(options, environment).await;
                let reason = created.map_or_else(|fault| fault.to_string(), |_| ASKED.into());
                server.process.ended.lock().get_or_insert(reason);
                return;
            }
            let started = repair::start(options, environment).await;
            let reason = match started {
                Ok(node) => server.run(Embedded::start(config, node), &repair).await,
                Err(fault) => {
                    note(&fault);
                    fault.to_string()
                }
            };
            server.process.ended.lock().get_or_insert(reason);
        });
    }

    /// Requests a graceful shutdown.
    pub fn stop(&self) {
        self.process.stop.cancel();
    }

    /// Stops the computer at once.
    pub fn crash(&mut self) {
        // Cut the power first, because destructors may still try to write.
        self.disk.cut_power();
        let node = self.process.node.lock().take();
        self.id = node.map(|node| node.identity().member_id).or(self.id);
        self.computer.crash();
    }
}

fn data_dir(host: Host) -> PathBuf {
    PathBuf::from(format!("/m{host}"))
}

fn settings(
    host: Host,
    initial: &InitialFlags,
    timing: Timing,
) -> (kv_server::Config, kv_raft::Options) {
    let words = [
        "--name",
        &initial.name,
        "--data-dir",
        "/data",
        "--log-level",
        "error",
        &format!("--election-timeout={}", timing.election.as_millis()),
        &format!("--heartbeat-interval={}", timing.heartbeat.as_millis()),
    ];
    let words: Vec<String> = words.iter().map(|word| word.to_string()).collect();
    let config = embedded::configure(&words).expect("a sound command line");
    let options = kv_raft::Options {
        data_dir: data_dir(host),
        initial: initial.clone(),
        rules: kv_raft::MembershipRules {
            replace_after: REPLACE_AFTER,
            ..kv_raft::MembershipRules::default()
        },
        timing,
        snapshot_count: 100,
        snapshot_catchup_entries: 50,
        kept_log_bytes: 4 * SEGMENT_BYTES,
        checkpoint_records: 100,
        tables: kv_storage::tables::Options {
            interval: Duration::from_millis(300),
            min_file_bytes: 4 << 10,
            ..kv_storage::tables::Options::default()
        },
        history_bytes: 4 << 10,
        log_bytes: 16 << 10,
        segment_bytes: SEGMENT_BYTES,
        ..kv_raft::Options::default()
    };
    (config, options)
}

/// Connects to other members over the simulated network.
struct Dial {
    network: Network,
    host: Host,
    known: Mutex<BTreeMap<u64, Host>>,
}

impl Connect for Dial {
    fn learn(&self, id: u64, peer_urls: &[String]) {
        let mut hosts = peer_urls.iter().filter_map(|url| host(url));
        if let Some(host) = hosts.next_back() {
            self.known.lock().insert(id, host);
        }
    }

    fn open(
        &self,
        from: Identity,
        to: u64,
        lane: Lane,
    ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let target_id = if lane == Lane::Hello { ANY_MEMBER } else { to };
        let Some(to) = self.known.lock().get(&to).copied() else {
            return Box::pin(async { Err(io::ErrorKind::NotFound.into()) });
        };
        let opened = self.network.open(self.host, to, from.member_id, target_id);
        let conditions = self.network.conditions();
        Box::pin(async move {
            let end = tokio::time::timeout(Timing::TCP_CONNECT, opened).await??;
            // TCP and the upgrade take a round trip each.
            tokio::time::sleep(2 * conditions.round_trip + conditions.connect_time).await;
            Ok(Box::new(end) as Box<dyn Wire>)
        })
    }
}

/// The running servers, by host.
pub type Running = Arc<Mutex<BTreeMap<Host, Node>>>;

struct Server {
    host: Host,
    /// The host of the peer URL in the server's flags.
    address: Host,
    mode: Mode,
    arrivals: Arrivals,
    recorder: Recorder,
    process: Process,
    running: Running,
    forgotten: BTreeSet<u64>,
}

impl Server {
    /// Returns a random other member that runs.
    fn other(&self) -> Result<Node, String> {
        let running = self.running.lock();
        let others: Vec<&Node> = running
            .iter()
            .filter(|(host, _)| ![self.host, self.address].contains(*host))
            .map(|(_, node)| node)
            .collect();
        if others.is_empty() {
            return Err("no other member is running".into());
        }
        Ok(others[fastrand::usize(..others.len())].clone())
    }

    /// Asks a random other member for what it knows about the member at this address.
    fn look_up(&self) -> Result<KnownMember, Reason> {
        let asked = self.other()?;
        asked.query_local(|machine| {
            let is_own = |member: &&etcdserverpb::Member| {
                member
                    .peer_urls
                    .iter()
                    .any(|url| host(url) == Some(self.address))
            };
            let mut members = machine.cluster.members();
            let own = members.find(is_own).ok_or(UNKNOWN)?;
            let voters = machine.cluster.voters();
            let voters = voters.filter(|voter| voter.id != own.id).count();
            Ok(KnownMember {
                is_awaited: false,
                own: Identity {
                    member_id: own.id,
                    ..asked.identity()
                },
                has_run: !own.client_urls.is_empty(),
                removed: machine.cluster.removed().collect(),
                dispensable: voters > (voters + usize::from(!own.is_learner)) / 2,
                members: machine
                    .cluster
                    .members()
                    .map(|member| (member.id, member.peer_urls.clone()))
                    .collect(),
            })
        })
    }

    /// Determines the initial cluster state, as the real server does.
    async fn identify(
        &self,
        options: &kv_raft::Options,
        environment: &Environment,
    ) -> Result<InitialState, String> {
        let admission = Admission {
            mode: self.mode,
            options,
            environment,
            port: self,
            wait_for_disk: WAIT_FOR_DISK,
            init_command: "",
        };
        let identified = admission.identify();
        tokio::select! {
            biased;
            () = self.process.stop.cancelled() => Err(ASKED.into()),
            state = identified => state.map_err(|fault| fault.to_string()),
        }
    }

    /// Runs the server until it exits, and returns the reason.
    async fn run(&self, mut inside: Embedded, repair: &Repair) -> String {
        let node = inside.data().node().clone();
        let id = node.identity().member_id;
        if self.forgotten.contains(&id) {
            self.recorder.report_violation(format!(
                "m{} goes on as {id:x} after its disk was lost",
                self.host
            ));
        }
        *self.process.node.lock() = Some(node.clone());
        self.running.lock().insert(self.host, node.clone());
        let (waiting, mut clients) = mpsc::unbounded_channel();
        tokio::spawn(accept(
            inside.data().clone(),
            self.arrivals.clone(),
            waiting,
        ));
        tokio::spawn(record_applied(
            self.host,
            node.clone(),
            self.recorder.clone(),
        ));
        let served = async {
            // Clients are accepted only after the cluster has confirmed this member.
            if let Err(fault) = inside.prepare().await {
                return fault.to_string();
            }
            loop {
                tokio::select! {
                    biased;
                    fault = inside.failed() => return fault.to_string(),
                    Some(end) = clients.recv() => drop(tokio::spawn(inside.serve(end))),
                }
            }
        };
        tokio::select! {
            biased;
            () = self.process.stop.cancelled() => {}
            () = node.removed() => {
                let rejoins = repair.can_rejoin(&node, self).await;
                return if rejoins { REPLACED } else { REMOVED }.into();
            }
            reason = served => return reason,
        }
        inside.stop().await;
        ASKED.into()
    }
}

impl PeerPort for Server {
    fn clusters(&self) -> BoxFuture<'_, Vec<PeerReply>> {
        let reply = match self.other().map(|node| node.cluster_info()) {
            Ok(cluster_info) if cluster_info.incarnation == 0 => {
                PeerReply::Later("the member has applied no entry".into())
            }
            Ok(cluster_info) => PeerReply::Clusters(vec![cluster_info]),
            Err(reason) => PeerReply::NoCluster(reason),
        };
        std::future::ready(vec![reply]).boxed()
    }

    fn find(&self) -> BoxFuture<'_, Result<KnownMember, Reason>> {
        std::future::ready(self.look_up()).boxed()
    }

    fn listen(&self, newcomer: Option<Arc<Newcomer>>) -> Result<Box<dyn Send>, String> {
        let listener = tokio::spawn(receive(newcomer, self.arrivals.clone()));
        Ok(Box::new(AbortOnDropHandle::new(listener)))
    }
}

/// The connections to a server's address. Its current listener holds the lock.
type Arrivals = Arc<tokio::sync::Mutex<mpsc::UnboundedReceiver<Arrival>>>;

/// Answers peers through `newcomer`, and closes all other connections.
async fn receive(newcomer: Option<Arc<Newcomer>>, arrivals: Arrivals) {
    let (mut arrivals, mut peer_connections) = (arrivals.lock().await, JoinSet::new());
    while let Some(arrival) = arrivals.recv().await {
        if let Some(newcomer) = newcomer.clone()
            && arrival.purpose != CLIENT
            && is_meant_for(&arrival, newcomer.identity())
        {
            peer_connections
                .spawn(async move { newcomer.serve(arrival.purpose, Box::new(arrival.end)).await });
        }
    }
}

fn is_meant_for(arrival: &Arrival, own: Identity) -> bool {
    [ANY_MEMBER, own.member_id].contains(&arrival.target_id)
}

/// Serves peer connections, and queues client connections.
async fn accept(node: DataService, arrivals: Arrivals, waiting: mpsc::UnboundedSender<End>) {
    let mut arrivals = arrivals.lock().await;
    while let Some(arrival) = arrivals.recv().await {
        if arrival.purpose == CLIENT {
            waiting.send(arrival.end).ok();
            continue;
        }
        let own = node.identity();
        // A removed member must learn of its removal, whichever member it meant to reach.
        let is_removed = node.query_local(|machine| machine.cluster.is_removed(arrival.purpose));
        if is_removed || is_meant_for(&arrival, own) {
            let node = node.clone();
            tokio::spawn(async move {
                let (from, wire) = (arrival.purpose, Box::new(arrival.end));
                if arrival.target_id == own.member_id {
                    node.serve(from, wire).await
                } else {
                    node.answer_all(from, wire).await
                }
            });
        }
    }
}

/// Records the revisions that a member applies: first the existing ones, then each new one.
async fn record_applied(host: Host, node: Node, recorder: Recorder) {
    let (mut tail, mut newest) = node.tail();
    loop {
        let mut next = node.query_local(|machine| machine.store.compacted()) + 1;
        while next <= newest {
            let read = tail
                .read_back(next, newest, EVENTS_PER_READ, usize::MAX, usize::MAX)
                .await;
            // The revisions were compacted in the meantime, so they cannot be compared.
            let Ok(PastEvents::Events(events, after)) = read else {
                break;
            };
            note(host, &events, &recorder);
            next = after;
        }
        while let Ok(changes) = tail.read(EVENTS_PER_READ) {
            for change in &changes {
                note(host, &change.events, &recorder);
            }
            tail.wait().await;
        }
        newest = tail.skip();
    }
}

fn note(host: Host, events: &[Arc<kv_state::mvcc::Event>], recorder: &Recorder) {
    for events in events.chunk_by(|one, other| one.revision() == other.revision()) {
        let read = events.iter().map(|event| {
            let kv = read_kv(&event.kv);
            Event {
                key: kv.key,
                kv: (event.kind == EventType::Put).then_some(kv),
            }
        });
        let read: Vec<Event> = read.collect();
        recorder.applied(host, events[0].revision(), &read);
    }
}
