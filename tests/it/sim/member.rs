//! A member of the simulated cluster: the real server on a simulated computer.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kv::error::Fault;
use kv::mvcc::EventType;
use kv::proto::etcdserverpb;
use kv::raft;
use kv::raft::Connect;
use kv::raft::Environment;
use kv::raft::Fatal;
use kv::raft::Identity;
use kv::raft::Initial;
use kv::raft::InitialState;
use kv::raft::Known;
use kv::raft::Lane;
use kv::raft::Newcomer;
use kv::raft::Node;
use kv::raft::Slice;
use kv::raft::Wire;
use kv::raft::repair;
use kv::raft::repair::Receive;
use kv::raft::repair::Repair;
use kv::server::inside;
use kv::server::inside::Inside;
use kv::storage::buffer;
use kv::storage::disk::Disk;
use kv::storage::disk::sim::SimDisk;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::calls::read_kv;
use super::history::Book;
use super::host::Machine;
use super::network::ANYBODY;
use super::network::Arrival;
use super::network::CLIENT;
use super::network::End;
use super::network::Host;
use super::network::Network;
use super::revision_log::Event;

/// Segments this short are begun, recycled and purged all the time.
const SEGMENT_BYTES: u64 = 64 << 10;

/// How long a member without data waits before it is replaced. In reality its disk may be mounted meanwhile.
const WAIT_FOR_DISK: Duration = Duration::from_millis(300);

/// Why a server ends that was removed, replaced while its disk was away, told to end, and that nobody knows.
pub const REMOVED: &str = "it was removed";
pub const REPLACED: &str = "it was replaced";
pub const ASKED: &str = "it was asked to end";
pub const UNKNOWN: &str = "no member has its addresses";

/// Events read back at a time.
const PAGE: usize = 500;

/// What the host of a copy is above that of its original.
const COPIES: Host = 1000;

/// What a member does not have any more when it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    Disk,
    /// The same, but the disk is only mounted late.
    DiskForNow,
    /// The log's disk, which is one of its own.
    LogDisk,
    /// The log, from a disk that is there.
    Log,
}

pub struct Member {
    pub host: Host,
    pub machine: Machine,
    pub disk: SimDisk,
    /// Milliseconds that each piece of work of its storage takes longer than it has to.
    pub slowness: Arc<AtomicU64>,
    /// Its disk was made to fail, so it may end by itself.
    pub injured: bool,
    /// Bits of its disk have changed, or its log is gone, so its data may be taken for damaged.
    pub rotten: bool,
    /// The flags: how it begins if its disk is empty.
    pub initial: Initial,
    /// The flags of another member, while it is started with those.
    pub borrowed: Option<Initial>,
    /// No address leads to it: its flags are those of a member on another machine.
    is_copy: bool,
    /// Who it was when it ran last.
    id: Option<u64>,
    /// Ids under which it may not go on: it has forgotten what it promised as them.
    pub forgotten: BTreeSet<u64>,
    /// The disk that is not mounted, and who it was when that was in use.
    unmounted: Option<(SimDisk, Option<u64>)>,
    life: Life,
}

/// The server as it runs now.
#[derive(Clone, Default)]
struct Life {
    node: Arc<Mutex<Option<Node>>>,
    /// Why it ended, once it has.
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
    pub fn new(host: Host, seed: u64, initial: Initial) -> Member {
        let slowness = Arc::new(AtomicU64::new(0));
        let slow = slowness.clone();
        // Most writes are quick, some take their time.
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
            machine: Machine::new(host, delay),
            disk: SimDisk::new(seed),
            slowness,
            injured: false,
            rotten: false,
            initial,
            borrowed: None,
            is_copy: false,
            id: None,
            forgotten: BTreeSet::new(),
            unmounted: None,
            life: Life::default(),
        }
    }

    /// A second process with the same flags, on a machine of its own and an empty disk.
    pub fn copy(&self, seed: u64) -> Member {
        Member {
            is_copy: true,
            ..Member::new(COPIES + self.host, seed, self.initial.clone())
        }
    }

    fn flags(&self) -> &Initial {
        self.borrowed.as_ref().unwrap_or(&self.initial)
    }

    /// The address in its flags.
    pub fn address(&self) -> Host {
        host(&self.flags().advertise_peer_urls[0]).expect("every member has an address")
    }

    pub fn node(&self) -> Option<Node> {
        self.life.node.lock().clone()
    }

    /// Returns true if it has ever begun.
    pub fn has_begun(&self) -> bool {
        self.id.is_some() || self.node().is_some()
    }

    /// Why the server has ended, if it has.
    pub fn ended(&self) -> Option<String> {
        self.life.ended.lock().clone()
    }

    /// Loses what it has. It must not run.
    pub fn forget(&mut self, seed: u64, loss: Loss) {
        // Without data, the flags of another one would make it that one.
        self.borrowed = None;
        self.forgotten.extend(self.id);
        if matches!(loss, Loss::Disk | Loss::DiskForNow) {
            let lost = std::mem::replace(&mut self.disk, SimDisk::new(seed));
            self.unmounted = (loss == Loss::DiskForNow).then_some((lost, self.id));
            return;
        }
        let log = data_dir(self.host).join("member/wal");
        let mut files = self.disk.list(&log).unwrap_or_default();
        let is_segment = |path: &PathBuf| path.extension().is_some_and(|it| it == "wal");
        files.retain(|path| loss == Loss::LogDisk || is_segment(path));
        for path in files {
            self.disk.remove(&path).expect("it has power");
        }
        self.disk.sync_dir(&log).ok();
    }

    /// Mounts the disk that was away, over the one in use. It must not run.
    pub fn mount(&mut self) {
        if let Some((disk, id)) = self.unmounted.take() {
            self.forgotten.extend(self.id);
            if let Some(id) = id {
                self.forgotten.remove(&id);
            }
            (self.disk, self.id) = (disk, id);
        }
    }

    /// Starts the server on what is on the disk.
    pub fn start(&mut self, network: &Network, book: &Book, running: &Running) {
        self.life = Life::default();
        self.injured = false;
        self.machine.boot();
        let (initial, address) = (self.flags().clone(), self.address());
        let arrivals = network.listen(if self.is_copy { self.host } else { address });
        let arrivals = Arc::new(tokio::sync::Mutex::new(arrivals));
        let server = Server {
            host: self.host,
            address,
            is_copy: self.is_copy,
            book: book.clone(),
            life: self.life.clone(),
            running: running.clone(),
            forgotten: self.forgotten.clone(),
        };
        let (config, mut options) = settings(self.host, &initial);
        let connect: Arc<dyn Connect> = Arc::new(Dial {
            network: network.clone(),
            host: self.host,
            known: Mutex::default(),
        });
        let ended = self.life.ended.clone();
        let disk = Arc::new(self.disk.clone());
        let repair = Repair::new(disk.clone(), &options.data_dir, None);
        let suspected = repair.clone();
        let note = move |fault: &Fault| {
            if fault.is_damage() {
                suspected.suspect(fault).ok();
            }
        };
        let noted = note.clone();
        let environment = Environment {
            clock: self.machine.clock(),
            disk,
            connect: connect.clone(),
            fatal: Fatal::new(move |fault| {
                noted(fault);
                ended.lock().get_or_insert(fault.to_string());
            }),
        };
        self.machine.spawn(async move {
            let identified = server.identify(&repair, &initial, &environment, &arrivals);
            match identified.await {
                Ok(state) => options.initial.state = state,
                Err(reason) => {
                    server.life.ended.lock().get_or_insert(reason);
                    return;
                }
            }
            let arrivals = Arc::into_inner(arrivals).expect("nobody else listens");
            let started = repair::start(options, environment).await;
            let reason = match started {
                Ok(node) => {
                    let (inside, arrivals) = (Inside::start(config, node), arrivals.into_inner());
                    server.run(inside, arrivals, &repair).await
                }
                Err(fault) => {
                    note(&fault);
                    fault.to_string()
                }
            };
            server.life.ended.lock().get_or_insert(reason);
        });
    }

    /// Asks the server to end in order.
    pub fn stop(&self) {
        self.life.stop.cancel();
    }

    /// The computer stops where it stands.
    pub fn crash(&mut self) {
        // Whatever is dropped now may still try to write.
        self.disk.cut_power();
        let node = self.life.node.lock().take();
        self.id = node.map(|node| node.identity().member_id).or(self.id);
        self.machine.crash();
    }
}

fn data_dir(host: Host) -> PathBuf {
    PathBuf::from(format!("/m{host}"))
}

fn settings(host: Host, initial: &Initial) -> (kv::server::config::Config, raft::Options) {
    let words = [
        "--name",
        &initial.name,
        "--data-dir",
        "/data",
        "--log-level",
        "error",
    ];
    let words: Vec<String> = words.iter().map(|word| word.to_string()).collect();
    let config = inside::configure(&words).expect("a sound command line");
    let options = raft::Options {
        data_dir: data_dir(host),
        initial: initial.clone(),
        snapshot_count: 100,
        snapshot_catchup_entries: 50,
        kept_log_bytes: 4 * SEGMENT_BYTES,
        checkpoint_records: 100,
        tables: buffer::Options {
            interval: Duration::from_millis(300),
            ..buffer::Options::default()
        },
        history_bytes: 4 << 10,
        log_bytes: 16 << 10,
        segment_bytes: SEGMENT_BYTES,
        ..raft::Options::default()
    };
    (config, options)
}

/// Reaches other members on the simulated network.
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
        let means = if lane == Lane::Hello { ANYBODY } else { to };
        let Some(to) = self.known.lock().get(&to).copied() else {
            return Box::pin(async { Err(io::ErrorKind::NotFound.into()) });
        };
        let opened = self.network.open(self.host, to, from.member_id, means);
        Box::pin(async move { Ok(Box::new(opened.await?) as Box<dyn Wire>) })
    }
}

/// The servers that run, by their hosts.
pub type Running = Arc<Mutex<BTreeMap<Host, Node>>>;

struct Server {
    host: Host,
    /// The one in its flags.
    address: Host,
    is_copy: bool,
    book: Book,
    life: Life,
    running: Running,
    forgotten: BTreeSet<u64>,
}

impl Server {
    /// What one of the others says about the member at this one's address.
    fn find(&self) -> Result<Known, String> {
        let running = self.running.lock();
        let others: Vec<&Node> = running
            .iter()
            .filter(|(host, _)| ![self.host, self.address].contains(*host))
            .map(|(_, node)| node)
            .collect();
        if others.is_empty() {
            return Err("nobody is there".into());
        }
        let asked = others[fastrand::usize(..others.len())];
        let machine = asked.machine();
        let is_own = |member: &&etcdserverpb::Member| {
            member
                .peer_ur_ls
                .iter()
                .any(|url| host(url) == Some(self.address))
        };
        let mut members = machine.cluster.members();
        let own = members.find(is_own).ok_or(UNKNOWN)?;
        let voters = machine.cluster.voters();
        let voters = voters.filter(|voter| voter.id != own.id).count();
        Ok(Known {
            own: Identity {
                member_id: own.id,
                ..asked.identity()
            },
            dispensable: voters > (voters + usize::from(!own.is_learner)) / 2,
            members: machine
                .cluster
                .members()
                .map(|member| (member.id, member.peer_ur_ls.clone()))
                .collect(),
        })
    }

    /// Finds out how the member starts, as the real server does.
    async fn identify(
        &self,
        repair: &Repair,
        initial: &Initial,
        environment: &Environment,
        arrivals: &Arc<tokio::sync::Mutex<mpsc::UnboundedReceiver<Arrival>>>,
    ) -> Result<InitialState, String> {
        let find = || async { self.find() }.boxed();
        let receive: &Receive<'_> = &move |newcomer, decision| {
            let arrivals = arrivals.clone();
            async move { receive(&newcomer, &mut *arrivals.lock().await, decision).await }.boxed()
        };
        let (now, connect) = (environment.clock.wall_ms(), &environment.connect);
        let identified = repair.identify(initial, now, connect, &find, WAIT_FOR_DISK, receive);
        tokio::select! {
            biased;
            () = self.life.stop.cancelled() => Err(ASKED.into()),
            state = identified => state.map_err(|fault| fault.to_string()),
        }
    }

    /// Runs until the server ends; why it did.
    async fn run(
        &self,
        mut inside: Inside,
        arrivals: mpsc::UnboundedReceiver<Arrival>,
        repair: &Repair,
    ) -> String {
        let node = inside.node().clone();
        let id = node.identity().member_id;
        if self.forgotten.contains(&id) {
            self.book.blame(format!(
                "m{} goes on as {id:x} after its disk was lost",
                self.host
            ));
        }
        *self.life.node.lock() = Some(node.clone());
        // Whoever asks at the address of a copy finds its original.
        if !self.is_copy {
            self.running.lock().insert(self.host, node.clone());
        }
        let (waiting, mut clients) = mpsc::unbounded_channel();
        tokio::spawn(accept(node.clone(), arrivals, waiting));
        tokio::spawn(follow(self.host, node.clone(), self.book.clone()));
        let served = async {
            // Clients are let in once the cluster knows this member.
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
            () = self.life.stop.cancelled() => {}
            () = node.removed() => {
                let find = || async { self.find() }.boxed();
                let rejoins = repair.can_rejoin(&node, &find).await;
                return if rejoins { REPLACED } else { REMOVED }.into();
            }
            reason = served => return reason,
        }
        inside.stop().await;
        ASKED.into()
    }
}

/// Has a newcomer answer the others until it is known how it begins.
async fn receive(
    newcomer: &Arc<Newcomer>,
    arrivals: &mut mpsc::UnboundedReceiver<Arrival>,
    begins: impl Future<Output = Result<InitialState, String>>,
) -> Result<InitialState, String> {
    let mut begins = std::pin::pin!(begins);
    let mut visits = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            state = &mut begins => return state,
            Some(arrival) = arrivals.recv() => {
                if arrival.purpose != CLIENT && means(&arrival, newcomer.identity()) {
                    let newcomer = newcomer.clone();
                    visits.spawn(async move {
                        newcomer.serve(arrival.purpose, Box::new(arrival.end)).await
                    });
                }
            }
        }
    }
}

fn means(arrival: &Arrival, own: Identity) -> bool {
    [ANYBODY, own.member_id].contains(&arrival.means)
}

/// Lets the other members in, and has clients wait.
async fn accept(
    node: Node,
    mut arrivals: mpsc::UnboundedReceiver<Arrival>,
    waiting: mpsc::UnboundedSender<End>,
) {
    while let Some(arrival) = arrivals.recv().await {
        if arrival.purpose == CLIENT {
            waiting.send(arrival.end).ok();
            continue;
        }
        let own = node.identity();
        // It has to hear that, whomever it means.
        let is_removed = node.machine().cluster.is_removed(arrival.purpose);
        if is_removed || means(&arrival, own) {
            let node = node.clone();
            tokio::spawn(async move {
                let (from, wire) = (arrival.purpose, Box::new(arrival.end));
                match arrival.means == own.member_id {
                    true => node.serve(from, wire).await,
                    false => node.answer_all(from, wire).await,
                }
            });
        }
    }
}

/// Writes down what a member applies: first what it has already, then what comes.
async fn follow(host: Host, node: Node, book: Book) {
    let (mut tail, mut newest) = node.tail();
    loop {
        let mut next = node.machine().store.compacted() + 1;
        while next <= newest {
            let read = tail.read_back(next, newest, PAGE, usize::MAX).await;
            // Compacted meanwhile; there is nothing to compare any more.
            let Ok(Slice::Events(events, after)) = read else {
                break;
            };
            note(host, &events, &book);
            next = after;
        }
        while let Ok(changes) = tail.read(PAGE) {
            for change in &changes {
                note(host, &change.events, &book);
            }
            tail.wait().await;
        }
        newest = tail.skip();
    }
}

fn note(host: Host, events: &[Arc<kv::mvcc::Event>], book: &Book) {
    for events in events.chunk_by(|one, other| one.revision() == other.revision()) {
        let read = events.iter().map(|event| {
            let kv = read_kv(&event.kv);
            Event {
                key: kv.key,
                kv: (event.kind == EventType::Put).then_some(kv),
            }
        });
        let read: Vec<Event> = read.collect();
        book.applied(host, events[0].revision(), &read);
    }
}
