//! Complete members in one process. They use real directories, and in-memory pipes to reach each other.

#![allow(clippy::disallowed_methods, clippy::new_without_default)]

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    Compare, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    MemberRemoveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kv_api::kvpb::member_change::Change;
use kv_api::kvpb::{self, MemberChange, Renewal};
use kv_interfaces::Uptime;
use kv_net::Url;
use kv_runtime::blocking::SimScheduler;
use kv_runtime::clock::{Clock, RealClock};
use kv_runtime::testing::wait::{holds_within, until};
use kv_runtime::threads::{self, Threads};
use kv_state::auth::Caller;
use kv_state::machine::snapshot::Export;
use kv_state::machine::{Command, Reply};
use kv_storage::disk::{Disk, RealDisk};
use openraft::base::BoxFuture;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Alone, relay};
use crate::admission::Newcomer;
use crate::peers::link::Ask;
use crate::peers::wire;
use crate::{
    Connect, Environment, Fatal, Identity, InitialCluster, InitialFlags, Lane, LeaseService, Node,
    Options, Timing, Wire,
};

/// A [`Node`], alone or with the services on top of it.
pub trait TestMember: LeaseService {
    fn on(node: Node) -> Self;

    fn node(&self) -> &Node;

    /// Serves a connection that is addressed to this member.
    fn serve(&self, from: u64, wire: Box<dyn Wire>) -> BoxFuture<'_, io::Result<()>> {
        let node = self.node();
        Box::pin(node.serve_peer(from, true, wire, Box::new(|_, _| {}), self.clone()))
    }

    /// Serves a connection that is addressed to any member.
    fn answer_all(&self, from: u64, wire: Box<dyn Wire>) -> BoxFuture<'_, io::Result<()>> {
        let node = self.node();
        Box::pin(node.serve_peer(from, false, wire, Box::new(|_, _| {}), self.clone()))
    }
}

impl TestMember for Node {
    fn on(node: Node) -> Self {
        node
    }

    fn node(&self) -> &Node {
        self
    }
}

/// A node alone rejects all lease requests.
impl LeaseService for Node {
    async fn renew_here(&self, _: &Renewal) -> Result<LeaseKeepAliveResponse, Error> {
        Err(ApiError::NoLeader.into())
    }

    async fn time_to_live_here(
        &self,
        _: &LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        Err(ApiError::NoLeader.into())
    }

    fn record_late_renewal(&self, _: &Renewal) {}
}

/// The path of a data directory that does not exist yet, in a temporary directory.
pub struct Scratch {
    pub path: PathBuf,
    _parent: tempfile::TempDir,
}

impl Scratch {
    pub fn new() -> Scratch {
        let parent = tempfile::tempdir().expect("a directory");
        Scratch {
            path: parent.path().join("data"),
            _parent: parent,
        }
    }

    pub fn options(&self) -> Options {
        Options {
            data_dir: self.path.clone(),
            timing: Timing {
                heartbeat: Duration::from_millis(20),
                election: Duration::from_millis(200),
                pre_vote: true,
            },
            segment_bytes: 1 << 20,
            no_sync: true,
            version: "3.7.0".into(),
            ..Options::default()
        }
    }
}

/// The fatal errors that a member has reported.
pub type FatalErrors = Arc<Mutex<Vec<String>>>;

pub fn environment() -> (Environment, FatalErrors) {
    let reasons = FatalErrors::default();
    let reported = reasons.clone();
    let environment = Environment {
        clock: Arc::new(RealClock::default()),
        disk: Arc::new(RealDisk),
        connect: Arc::new(Alone),
        fatal: Fatal::new(move |fault| reported.lock().push(fault.to_string())),
        threads: None,
    };
    (environment, reasons)
}

pub fn put_request(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    }
}

pub fn put(key: &str, value: &str) -> Command {
    Command::Put(put_request(key, value))
}

pub fn put_op(key: &str, value: &str) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestPut(put_request(key, value))),
    }
}

/// A transaction that runs `then` if `key` has this value.
pub fn txn_if(key: &str, value: &str, then: RequestOp) -> Command {
    let compare = Compare {
        key: key.into(),
        target: CompareTarget::Value as i32,
        target_union: Some(TargetUnion::Value(value.into())),
        ..Default::default()
    };
    Command::Txn(TxnRequest {
        compare: vec![compare],
        success: vec![then],
        ..Default::default()
    })
}

pub fn removal(node: &Node) -> MemberChange {
    let id = node.identity().member_id;
    MemberChange {
        change: Some(Change::Remove(MemberRemoveRequest { id })),
        ..MemberChange::default()
    }
}

/// The value of a key, or an empty string if it is missing.
pub fn get(node: &Node, key: &str) -> String {
    let request = RangeRequest {
        key: key.into(),
        ..Default::default()
    };
    let range = node.machine().store.range(&**node.tables(), &request);
    let kvs = range.expect("the store is readable").kvs;
    kvs.first().map_or(String::new(), |kv| {
        String::from_utf8_lossy(&kv.value).into_owned()
    })
}

pub fn live_keys(node: &Node) -> u64 {
    node.machine().store.live_keys()
}

/// A network of in-process pipes. Holds the running members, a token for each member, and the newcomers, all by ID.
/// Cancelling a member's token cuts its incoming connections; it can still reach the others.
#[derive(Clone)]
pub struct Net<M = Node>(
    pub Arc<Mutex<HashMap<u64, M>>>,
    pub Arc<Mutex<HashMap<u64, CancellationToken>>>,
    pub Arc<Mutex<HashMap<u64, Arc<Newcomer>>>>,
    /// The one-way latency between members.
    pub Duration,
);

/// The two ends of a pipe with the one-way latency `way`.
fn pipe(way: Duration) -> (DuplexStream, DuplexStream) {
    let (near, far) = tokio::io::duplex(1 << 16);
    if way.is_zero() {
        return (near, far);
    }
    let (end, beyond) = tokio::io::duplex(1 << 16);
    let ((from, back), (home, to)) = (tokio::io::split(far), tokio::io::split(end));
    tokio::spawn(relay(from, to, way));
    tokio::spawn(relay(home, back, way));
    (near, beyond)
}

impl<M> Default for Net<M> {
    fn default() -> Net<M> {
        Net(
            Arc::default(),
            Arc::default(),
            Arc::default(),
            Duration::ZERO,
        )
    }
}

impl<M: TestMember> Connect for Net<M> {
    fn learn(&self, _: u64, _: &[String]) {}

    fn open(
        &self,
        from: Identity,
        to: u64,
        lane: Lane,
    ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let there = self.0.lock().get(&to).cloned();
        let waiting = self.2.lock().get(&to).cloned();
        let cut = self.1.lock().entry(to).or_default().clone();
        let way = self.3;
        Box::pin(async move {
            if cut.is_cancelled() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let (near, far) = pipe(way);
            if let Some(waiting) = waiting {
                let served = async move { waiting.serve(from.member_id, Box::new(far)).await };
                tokio::spawn(served);
                return Ok(Box::new(near) as Box<dyn Wire>);
            }
            let there = there.ok_or(io::ErrorKind::ConnectionRefused)?;
            tokio::spawn(async move {
                let (from, far) = (from.member_id, Box::new(far));
                let served = async {
                    match lane {
                        Lane::Hello => there.answer_all(from, far).await,
                        _ => there.serve(from, far).await,
                    }
                };
                // No request is served after the cut.
                tokio::select! {
                    biased;
                    () = cut.cancelled() => {}
                    _ = served => {}
                }
            });
            Ok(Box::new(near) as Box<dyn Wire>)
        })
    }
}

/// Returns real threads, which the members of one test share. The test's thread is their main thread. The others end
/// with it, so members that a test leaves running take no time from later tests.
fn real_threads() -> Threads {
    thread_local! {
        static OTHERS: [(Handle, DropGuard); 2] = ["consensus", "monitor"].map(start_thread);
    }
    OTHERS.with(|[(consensus, _), (monitor, _)]| Threads {
        consensus: consensus.clone(),
        monitor: monitor.clone(),
        ..Threads::current()
    })
}

/// Starts a thread that runs tasks until the guard is dropped.
fn start_thread(name: &str) -> (Handle, DropGuard) {
    let runtime = threads::runtime().expect("a runtime");
    let handle = runtime.handle().clone();
    let stop = CancellationToken::new();
    let stopped = stop.clone().cancelled_owned();
    threads::spawn(name, move || runtime.block_on(stopped)).expect("a thread");
    (handle, stop.drop_guard())
}

impl<M: TestMember> Net<M> {
    /// Starts a member and makes it reachable.
    pub async fn start(&self, options: Options) -> M {
        self.start_on(Arc::new(RealDisk), options).await
    }

    pub async fn start_on(&self, disk: Arc<dyn Disk>, options: Options) -> M {
        self.start_with(disk, Arc::new(self.clone()), options).await
    }

    /// Starts a member that opens its connections through `connect`.
    pub async fn start_with(
        &self,
        disk: Arc<dyn Disk>,
        connect: Arc<dyn Connect>,
        options: Options,
    ) -> M {
        let (mut environment, _) = environment();
        environment.disk = disk;
        environment.connect = connect;
        if SimScheduler::current().is_some() {
            environment.clock = Arc::new(PausedClock(Instant::now()));
        } else {
            environment.threads = Some(real_threads());
        }
        let node = Node::start(options, environment).await.expect("no fault");
        let id = node.identity().member_id;
        let node = M::on(node);
        self.0.lock().insert(id, node.clone());
        node
    }

    pub async fn stop(&self, member: M) {
        let node = member.node();
        self.0.lock().remove(&node.identity().member_id);
        node.shutdown().await;
    }

    /// Starts the founders of a cluster.
    pub async fn found(&self, scratch: &Scratch, members: usize) -> Vec<M> {
        self.found_with(scratch, members, |_| {}).await
    }

    /// Starts the founders of a cluster, with options changed by `adapt`.
    pub async fn found_with(
        &self,
        scratch: &Scratch,
        members: usize,
        adapt: impl Fn(&mut Options),
    ) -> Vec<M> {
        let mut nodes = Vec::new();
        for number in 1..=members {
            let mut options = founder(scratch, number, members);
            adapt(&mut options);
            nodes.push(self.start(options).await);
        }
        until("a leader", || {
            nodes.iter().map(M::node).any(Node::is_leader)
        })
        .await;
        nodes
    }
}

/// The options of one founder, with its own directory.
pub fn founder(scratch: &Scratch, number: usize, members: usize) -> Options {
    let name = |number| format!("m{number}=http://m{number}:1");
    let cluster: Vec<String> = (1..=members).map(name).collect();
    let mut options = scratch.options();
    options.data_dir.push(number.to_string());
    options.initial = InitialFlags {
        name: format!("m{number}"),
        cluster: InitialCluster::parse(&cluster.join(",")),
        advertise_peer_urls: Url::parse_list(&format!("http://m{number}:1")).expect("a URL"),
        ..InitialFlags::default()
    };
    options
}

pub fn export(node: &Node) -> Vec<u8> {
    let tables = &**node.tables();
    let mut export = Export::begin(&node.machine());
    let mut bytes = Vec::new();
    while let Some(piece) = export.next(tables).expect("more bytes") {
        bytes.extend_from_slice(&piece);
    }
    bytes
}

/// Replaces the state of `receiver` with that of `sender`. The receiver's log does not follow, so it can only serve reads.
pub fn install_snapshot(sender: &Node, receiver: &Node) {
    let installer = receiver.installer();
    let mut receiving = installer.receive("2").expect("space for both engines");
    receiving
        .push(0, &export(sender))
        .expect("a valid snapshot");
    let (meta, received) = receiving.finish().expect("a complete snapshot");
    installer.install(&meta, received).expect("exchanged");
}

/// Sets a long election timeout, so that a short pause of the process does not change the leader.
pub fn long_election_timeout(options: &mut Options) {
    options.timing.election = Duration::from_secs(2);
}

/// Waits for a leader that has a quorum, and returns its index in `nodes`.
pub async fn leader<M: TestMember>(nodes: &[M]) -> usize {
    let leads = || nodes.iter().map(M::node).position(Node::is_leader);
    until("a leader", || leads().is_some()).await;
    leads().expect("a leader")
}

/// Waits until all members have the same applied index, and asserts that their state hashes are equal.
pub async fn until_equal<M: TestMember>(nodes: &[M]) {
    let applied = |member: &M| member.node().status().applied;
    let is_equal = || {
        nodes
            .windows(2)
            .all(|pair| applied(&pair[0]) == applied(&pair[1]))
    };
    until("all members have applied the same entries", is_equal).await;
    let hashes: Vec<u64> = nodes
        .iter()
        .map(|member| member.node().machine().state_hash())
        .collect();
    assert!(
        hashes.windows(2).all(|pair| pair[0] == pair[1]),
        "{hashes:?}"
    );
}

/// Simulates a slow disk. Holds the delay per operation in milliseconds, and the scheduler of the work that waits for
/// the disk.
pub struct SlowDisk(Arc<AtomicU64>, SimScheduler);

impl SlowDisk {
    /// Creates the disk for all members that are started from now on. It has no delay at first.
    pub fn new() -> SlowDisk {
        let millis = Arc::new(AtomicU64::new(0));
        let delay = millis.clone();
        let turns = SimScheduler::new(move || Duration::from_millis(delay.load(Ordering::Relaxed)));
        SimScheduler::set(Some(turns.clone()));
        SlowDisk(millis, turns)
    }

    pub fn slow_down(&self, millis: u64) {
        self.0.store(millis, Ordering::Relaxed);
    }

    /// Removes the delay, and returns once the log of `node` is written.
    pub fn recover(&self, node: &Node) {
        self.slow_down(0);
        while node.log().is_writing() {
            assert!(self.1.give(), "no log write is queued");
        }
    }
}

/// Starts three founders, and returns them with their disks.
pub async fn with_disks<M: TestMember>(scratch: &Scratch, net: &Net<M>) -> (Vec<M>, Vec<SlowDisk>) {
    let disks = Mutex::new(Vec::new());
    let own_disk = |options: &mut Options| {
        long_election_timeout(options);
        disks.lock().push(SlowDisk::new());
    };
    let nodes = net.found_with(scratch, 3, own_disk).await;
    (nodes, disks.into_inner())
}

/// Blocks the main thread and the stores of all members, as a large deletion does. Returns when the leader has sent
/// heartbeats for two election timeouts.
pub fn block_main_threads<M: TestMember>(nodes: &[M], leader: &Node) {
    let _stores: Vec<_> = nodes.iter().map(M::node).map(Node::machine_mut).collect();
    let timing = leader.timing();
    let heartbeats = 2 * timing.election.div_duration_f64(timing.heartbeat) as u64;
    let goal = leader.appends().0 + heartbeats * (nodes.len() as u64 - 1);
    let has_sent = holds_within(Duration::from_secs(60), || leader.appends().0 >= goal);
    assert!(has_sent, "no heartbeats");
}

pub const ROUND_TRIP: Duration = Duration::from_millis(50);

/// The clock of tokio, from this start on.
struct PausedClock(Instant);

impl Clock for PausedClock {
    fn uptime(&self) -> Uptime {
        Uptime(self.0.elapsed())
    }

    fn wall_ms(&self) -> i64 {
        self.0.elapsed().as_millis() as i64
    }
}

/// Runs `test` with the leader and a follower of three members.
pub async fn with_distance<M: TestMember>(test: impl AsyncFnOnce(&M, &M)) {
    SimScheduler::set(Some(SimScheduler::new(|| Duration::ZERO)));
    let (scratch, net) = (
        Scratch::new(),
        Net::<M>(
            Arc::default(),
            Arc::default(),
            Arc::default(),
            ROUND_TRIP / 2,
        ),
    );
    let nodes = net
        .found_with(&scratch, 3, |options| options.timing = Timing::default())
        .await;
    let leads = leader(&nodes).await;
    put_at(nodes[(leads + 1) % 3].node(), "first", "").await;
    until_equal(&nodes).await;
    test(&nodes[leads], &nodes[(leads + 1) % 3]).await;
    for node in nodes {
        net.stop(node).await;
    }
}

pub async fn round_trips(work: impl Future) -> f64 {
    let start = Instant::now();
    work.await;
    start.elapsed().div_duration_f64(ROUND_TRIP)
}

/// Puts a key, and returns the revision.
pub async fn put_at(node: &Node, key: &str, value: &str) -> i64 {
    match node.propose(put(key, value), Caller::default()).await {
        Ok(Reply::Put(reply)) => reply.header.expect("a header").revision,
        other => panic!("put {key}: {other:?}"),
    }
}

/// Sends all `asks` over one connection. Returns the first response, and the position of its request.
pub async fn first_response(
    node: &impl TestMember,
    asks: impl Iterator<Item = Ask>,
) -> io::Result<Option<(u64, kvpb::PeerResponse)>> {
    let (mut near, far) = tokio::io::duplex(1 << 20);
    let mut out = bytes::BytesMut::new();
    for (number, ask) in (0..).zip(asks) {
        let request = kvpb::PeerRequest {
            ask: Some(ask),
            ..Default::default()
        };
        wire::write_frame(&mut out, number, &request);
    }
    wire::send(&mut near, &out).await.expect("sent");
    let mut frames = wire::Frames::new(near);
    tokio::select! {
        first = frames.next::<kvpb::PeerResponse>() => first,
        ended = node.answer_all(9, Box::new(far)) => panic!("{ended:?}"),
    }
}
