//! Tests of complete members in one process. They use real directories, and in-memory pipes to reach each other.

mod calls;
mod cluster;
mod data_dir;
mod distance;
mod isolation;
mod join_flag;
mod joining;
mod leadership;
mod protocol;
mod restarts;
mod restore;
mod snapshots;
mod space;
mod watches;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    AlarmType, CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest,
    LeaseRevokeRequest, MemberAddRequest, MemberRemoveRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};
use kv_api::kvpb;
use kv_api::kvpb::MemberChange;
use kv_api::kvpb::member_change::Change;
use kv_base::Fault;
use kv_base::tables::{Batch as Writes, Table};
use kv_net::{Url, flow};
use kv_runtime::blocking::SimScheduler;
use kv_runtime::clock::RealClock;
use kv_runtime::supervisor::{Group, Supervisor};
use kv_runtime::testing::wait::{holds_within, inject_delay_async, retry, until};
use kv_runtime::threads::Threads;
use kv_state::auth::{Caller, Who};
use kv_state::lease::LeaseId;
use kv_state::machine::{Command, Reply};
use kv_state::mvcc::RangeScan;
use kv_storage::disk::{Disk, RealDisk};
use openraft::base::BoxFuture;
use openraft::storage::RaftLogStorage;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::log::{LogStore, entry};
use super::propose::Pending;
use super::*;
use crate::admission::{Admission, KnownMember, Mode, Newcomer, PeerPort};
use crate::testing::{Alone, Held, relay};

/// The path of a data directory that does not exist yet, in a temporary directory.
struct Scratch {
    path: PathBuf,
    _parent: tempfile::TempDir,
}

impl Scratch {
    fn new() -> Scratch {
        let parent = tempfile::tempdir().expect("a directory");
        Scratch {
            path: parent.path().join("data"),
            _parent: parent,
        }
    }

    fn options(&self) -> Options {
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
type FatalErrors = Arc<Mutex<Vec<String>>>;

fn environment() -> (Environment, FatalErrors) {
    let reasons = FatalErrors::default();
    let reported = reasons.clone();
    let environment = Environment {
        clock: Arc::new(RealClock::new()),
        disk: Arc::new(RealDisk),
        connect: Arc::new(Alone),
        fatal: Fatal::new(move |fault| reported.lock().push(fault.to_string())),
        threads: None,
    };
    (environment, reasons)
}

async fn start(options: Options) -> Node {
    Node::start(options, environment().0)
        .await
        .expect("the member starts")
}

fn put_request(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    }
}

fn put(key: &str, value: &str) -> Command {
    Command::Put(put_request(key, value))
}

fn put_op(key: &str, value: &str) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestPut(put_request(key, value))),
    }
}

/// A transaction that runs `then` if `key` has this value.
fn txn_if(key: &str, value: &str, then: RequestOp) -> Command {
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

/// Puts a key, and returns the revision.
async fn put_at(node: &Node, key: &str, value: &str) -> i64 {
    match node.propose(put(key, value), Caller::default()).await {
        Ok(Reply::Put(reply)) => reply.header.expect("a header").revision,
        other => panic!("put {key}: {other:?}"),
    }
}

fn removal(node: &Node) -> MemberChange {
    let id = node.identity().member_id;
    MemberChange {
        change: Some(Change::Remove(MemberRemoveRequest { id })),
        ..MemberChange::default()
    }
}

/// The value of a key, or an empty string if it is missing.
fn get(node: &Node, key: &str) -> String {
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

/// Runs `work` and then drops its runtime without a shutdown, which simulates a crash.
fn until_crash<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(work)
}

fn live_keys(node: &Node) -> u64 {
    node.machine().store.live_keys()
}

fn refusal(result: Result<Node, Fault>) -> String {
    match result {
        Ok(_) => panic!("the start should have failed"),
        Err(fault) => fault.to_string(),
    }
}

/// A network of in-process pipes. Holds the running members, a token for each member, and the newcomers, all by ID.
/// Cancelling a member's token cuts its incoming connections; it can still reach the others.
#[derive(Clone, Default)]
struct Net(
    Arc<Mutex<HashMap<u64, Node>>>,
    Arc<Mutex<HashMap<u64, CancellationToken>>>,
    Arc<Mutex<HashMap<u64, Arc<Newcomer>>>>,
    /// The one-way latency between members.
    Duration,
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

impl Connect for Net {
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
                cut.run_until_cancelled(served).await
            });
            Ok(Box::new(near) as Box<dyn Wire>)
        })
    }
}

/// Returns real threads. The test's thread is the main thread of all its members. All tests share the other threads.
fn real_threads() -> Threads {
    static SHARED: OnceLock<Threads> = OnceLock::new();
    let start = || Threads::start(Handle::current(), 1).expect("threads");
    let shared = SHARED.get_or_init(start).clone();
    Threads {
        consensus: shared.consensus,
        monitor: shared.monitor,
        ..Threads::current()
    }
}

impl Net {
    /// Starts a member and makes it reachable.
    async fn start(&self, options: Options) -> Node {
        self.start_on(Arc::new(RealDisk), options).await
    }

    async fn start_on(&self, disk: Arc<dyn Disk>, options: Options) -> Node {
        let (mut environment, _) = environment();
        environment.disk = disk;
        environment.connect = Arc::new(self.clone());
        if SimScheduler::current().is_some() {
            environment.clock = Arc::new(distance::PausedClock(tokio::time::Instant::now()));
        } else {
            environment.threads = Some(real_threads());
        }
        let node = Node::start(options, environment).await.expect("no fault");
        let id = node.identity().member_id;
        self.0.lock().insert(id, node.clone());
        node
    }

    async fn stop(&self, node: Node) {
        self.0.lock().remove(&node.identity().member_id);
        node.shutdown().await;
    }

    /// Starts the founders of a cluster.
    async fn found(&self, scratch: &Scratch, members: usize) -> Vec<Node> {
        self.found_with(scratch, members, |_| {}).await
    }

    /// Starts the founders of a cluster, with options changed by `adapt`.
    async fn found_with(
        &self,
        scratch: &Scratch,
        members: usize,
        adapt: impl Fn(&mut Options),
    ) -> Vec<Node> {
        let mut nodes = Vec::new();
        for number in 1..=members {
            let mut options = founder(scratch, number, members);
            adapt(&mut options);
            nodes.push(self.start(options).await);
        }
        until("a leader", || nodes.iter().any(Node::is_leader)).await;
        nodes
    }
}

/// The options of one founder, with its own directory.
fn founder(scratch: &Scratch, number: usize, members: usize) -> Options {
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

/// Sets a long election timeout, so that a short pause of the process does not change the leader.
fn long_election_timeout(options: &mut Options) {
    options.timing.election = Duration::from_secs(2);
}

/// Waits for a leader that has a quorum, and returns its index in `nodes`.
async fn leader(nodes: &[Node]) -> usize {
    let leads = || nodes.iter().position(Node::is_leader);
    until("a leader", || leads().is_some()).await;
    leads().expect("a leader")
}

/// Waits until all members have the same applied index, and asserts that their state hashes are equal.
async fn until_equal(nodes: &[Node]) {
    let applied = |node: &Node| node.status().applied;
    let is_equal = || {
        nodes
            .windows(2)
            .all(|pair| applied(&pair[0]) == applied(&pair[1]))
    };
    until("all members have applied the same entries", is_equal).await;
    let hashes: Vec<u64> = nodes
        .iter()
        .map(|node| node.machine().state_hash())
        .collect();
    assert!(
        hashes.windows(2).all(|pair| pair[0] == pair[1]),
        "{hashes:?}"
    );
}

/// Returns the start revision of a watch.
async fn watch_start(node: &Node, request: Arrival) -> i64 {
    node.store().watch_start(request).await
}

/// Returns what the other members know about a starting member.
pub(crate) type Find<'a> =
    dyn Fn() -> BoxFuture<'a, Result<KnownMember, String>> + Send + Sync + 'a;

/// The network of a starting member that has no `--join`, and is not reachable.
pub(crate) struct Finds<'a, 'b>(pub(crate) &'b Find<'a>);

impl PeerPort for Finds<'_, '_> {
    fn clusters(&self) -> BoxFuture<'_, Vec<admission::Reply>> {
        unreachable!("there is no --join")
    }

    fn find(&self) -> BoxFuture<'_, Result<KnownMember, String>> {
        self.0()
    }

    fn listen(&self, _: Option<Arc<Newcomer>>) -> Result<Box<dyn Send>, String> {
        Ok(Box::new(()))
    }
}

/// Determines the identity of a member with etcd's flags.
pub(crate) async fn identify(
    options: &Options,
    environment: &Environment,
    find: &Find<'_>,
    wait_for_disk: Duration,
) -> Result<InitialState, Fault> {
    let mode = match options.initial.state {
        InitialState::New => Mode::New,
        InitialState::Existing(_) => Mode::Existing,
    };
    let admission = Admission {
        mode,
        options,
        environment,
        port: &Finds(find),
        wait_for_disk,
        init_command: "",
    };
    admission.identify().await
}
