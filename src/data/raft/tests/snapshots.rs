//! Sending and installing snapshots, which replace a member's whole state, also during reads.

use bytes::BytesMut;
use kv_interfaces::disk_space::LOW_BYTES;
use kv_state::machine::snapshot;
use kv_state::machine::snapshot::Export;
use kv_state::mvcc::{HashScan, Progress};
use openraft::errors::StreamingError;
use openraft::network::RPCOption;
use openraft::storage::RaftStateMachine;
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tonic::{Code, Status};

use super::space::{LOW, large_disk, leave_free};
use super::*;
use crate::apply;
use crate::apply::applier::Adapter;
use crate::apply::snapshot::Content;
use crate::log::retention::Retention;
use crate::peers::link::{Answer, Ask, Link, Links};
use crate::peers::network::Network;
use crate::peers::sender::{CHUNK_TIMEOUT, Sender};
use crate::peers::wire;
use crate::peers::wire::Frames;

/// Enough keys for a snapshot and a range to take several steps.
const KEYS: usize = 1100;

/// Puts every key, 100 keys per revision.
async fn fill(node: &Node, value: u8) {
    for first in (0..KEYS).step_by(100) {
        let put = |key: usize| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: format!("{key:05}").into(),
                value: vec![value; 1000],
                ..Default::default()
            })),
        };
        let txn = TxnRequest {
            success: (first..first + 100).map(put).collect(),
            ..Default::default()
        };
        let done = node.propose(Command::Txn(txn), Caller::default()).await;
        assert!(matches!(done, Ok(Reply::Txn(_))));
    }
}

/// Compacts at the newest revision, and deletes all compacted records.
async fn compact(node: &Node) {
    propose_compaction(node).await;
    reclaim(node).await;
}

async fn propose_compaction(node: &Node) {
    let revision = node.machine().store.revision();
    let compaction = Command::Compaction(CompactionRequest {
        revision,
        ..Default::default()
    });
    let done = node.propose(compaction, Caller::default()).await;
    assert!(matches!(done, Ok(Reply::Compaction(_))));
}

async fn reclaim(node: &Node) {
    let slice = || {
        let mut machine = node.machine_mut();
        let (batch, progress) = machine.store.compact_slice();
        let applied = machine.applied().map_or(0, |applied| applied.index);
        node.tables().write(batch, applied);
        progress
    };
    until("all records are deleted", || slice() == Progress::Done).await;
}

#[tokio::test]
async fn reads_in_progress_fail_when_a_snapshot_is_installed() {
    let scratch = Scratch::new();
    let member = |name| {
        let mut options = scratch.options();
        options.data_dir.push(name);
        start(options)
    };
    let (old, new) = (member("old").await, member("new").await);
    fill(&old, b'o').await;
    fill(&new, b'o').await;
    fill(&new, b'n').await;
    compact(&new).await;

    let tables = &**old.tables();
    let mut backup = Export::begin(&old.machine());
    for _ in 0..2 {
        backup
            .next(tables)
            .expect("readable")
            .expect("more to come");
    }
    let everything = RangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..Default::default()
    };
    let mut range = RangeScan::start(&old.machine().store, &everything).expect("readable");
    assert_eq!(range.step(&old.machine().store), Ok(true));
    let mut hash = HashScan::start(&old.machine().store, 0).expect("readable");
    hash.read(tables).expect("readable");
    assert_eq!(hash.feed(&old.machine().store), Ok(None));

    install_snapshot(&new, &old);

    let ended = Status::from(
        backup
            .next(tables)
            .expect_err("the data was replaced during the backup"),
    );
    assert_eq!(ended.code(), Code::Unavailable, "{ended}");
    let compacted = ApiError::Compacted;
    assert_eq!(range.step(&old.machine().store), Err(compacted));
    assert_eq!(hash.feed(&old.machine().store), Err(compacted));
    assert_eq!(old.status().applied, new.status().applied);
    assert_eq!(get(&old, "00000"), "n".repeat(1000));
}

/// A queued truncation may remove log entries that conflict with the snapshot.
#[tokio::test]
async fn snapshot_is_not_installed_before_the_log_is_durable() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    put_at(&node, "k", "sent").await;
    let installer = node.installer();
    let mut receiver = installer.receive("2").expect("space for both engines");
    receiver.push(0, &export(&node)).expect("a valid snapshot");
    let (meta, received) = receiver.finish().expect("a complete snapshot");
    put_at(&node, "k", "own").await;

    // Close the log, so that it never reports anything as durable.
    node.log().close().expect("no disk error");
    let (mut adapter, task) =
        Adapter::new(installer.clone(), Handle::current(), Default::default());
    tokio::spawn(task);
    let content = Content(Some(Box::new(received)));
    let installed = adapter.install_snapshot(&meta, content).await;
    installed.expect_err("the write-ahead log is closed");
    assert_eq!(get(&node, "k"), "own");
    node.shutdown().await;
}

/// A shutdown does not wait for the thread that writes a snapshot, so that thread must hold the directory lock.
#[tokio::test]
async fn directory_stays_locked_while_a_snapshot_is_written() {
    let scratch = Scratch::new();
    let options = scratch.options();
    let node = start(options.clone()).await;
    let receiver = node
        .installer()
        .receive("2")
        .expect("space for both engines");
    node.shutdown().await;
    let refused = Node::start(options.clone(), environment().0).await;
    assert!(matches!(refused, Err(Fault::InUse(_))));
    drop(receiver);
    let late = node.installer().receive("2");
    assert!(late.is_err(), "it has stopped");
    drop(node);
    start(options).await.shutdown().await;
}

/// If the snapshot filled the disk, the member itself could not continue.
#[tokio::test]
async fn snapshot_is_aborted_on_a_full_disk_and_accepted_with_space() {
    let disk = large_disk();
    let (mut environment, _) = environment();
    environment.disk = Arc::new(disk.clone());
    let scratch = Scratch::new();
    let node = Node::start(scratch.options(), environment).await;
    let node = node.expect("the member starts");
    // Put more data than one flush writes.
    for value in *b"abc" {
        fill(&node, value).await;
    }
    let receive = || node.installer().receive("2");

    let mut receiver = receive().expect("space for both engines");
    leave_free(&disk, LOW);
    let given_up = receiver.push(0, &export(&node)).expect_err("it is full");
    let given_up = given_up.to_string();
    assert!(given_up.contains("not enough disk space"), "{given_up}");
    drop(receiver);

    assert!(receive().is_err(), "it is still full");

    // The disk is nearly low, but has space for the snapshot.
    leave_free(&disk, LOW_BYTES + (16 << 20));
    install_snapshot(&node, &node);
    node.shutdown().await;
}

#[tokio::test]
async fn partial_snapshot_is_deleted_when_its_connection_ends() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let persistent = |options: &mut Options| {
        options.timing.election = Duration::from_secs(1);
    };
    let nodes = net.found_with(&scratch, 2, persistent).await;
    let leader = leader(&nodes).await;
    let (own, other) = (&nodes[leader], &nodes[1 - leader]);
    put_at(own, "k", "v").await;
    let connect = || {
        let links = Links::new(
            own.identity(),
            Arc::new(|_, _, _| {}),
            Arc::new(net.clone()),
            with_election_timeout(10),
            Supervisor::new(Threads::current()).group(Group::Node),
        );
        links.separate(other.identity().member_id)
    };
    let send = async |link: &Link, offset: usize, data: &[u8]| {
        let part = kvpb::SnapshotPart {
            vote: Some(entry::vote_record(&own.vote())),
            offset: offset as u64,
            data: Bytes::copy_from_slice(data),
            last: false,
        };
        link.ask(Ask::Snapshot(part))
            .await
            .expect("the member is reachable")
    };
    let dir = scratch.path.join(format!("{}/member/snap", 2 - leader));
    let unfinished = || {
        let files = std::fs::read_dir(&dir).expect("a directory");
        let names = files.map(|file| file.expect("readable").file_name());
        names
            .filter(|name| name.to_string_lossy().starts_with("next."))
            .count()
    };

    let snapshot = export(own);
    let (first, second) = snapshot.split_at(snapshot.len() / 2);
    let (old, new) = (connect(), connect());
    let answer = send(&old, 0, first).await;
    assert!(matches!(answer, Answer::Snapshot(_)), "{answer:?}");
    let stray = send(&new, first.len(), second).await;
    assert!(matches!(stray, Answer::Refusal(_)), "{stray:?}");
    let next = send(&old, first.len(), second).await;
    assert!(matches!(next, Answer::Snapshot(_)), "{next:?}");
    assert_eq!(unfinished(), 1);

    drop(old);
    until("it is gone", || unfinished() == 0).await;
    for node in nodes {
        net.stop(node).await;
    }
}

/// Provides a single connection, whose other end the test holds.
struct Once(Mutex<Option<DuplexStream>>);

impl Connect for Once {
    fn learn(&self, _: u64, _: &[String]) {}

    fn open(&self, _: Identity, _: u64, _: Lane) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let near = self.0.lock().take();
        Box::pin(async {
            let near = near.ok_or(io::ErrorKind::NotConnected)?;
            Ok(Box::new(near) as Box<dyn Wire>)
        })
    }
}

/// Returns a sender of a snapshot of `node` to member 2, its link, and the far end of the connection.
fn transfer(node: &Node) -> (Sender, Link, DuplexStream) {
    let (links, far) = one_connection(node);
    let meta = apply::snapshot::meta(&node.machine()).expect("it has members");
    let sender = Sender::new(node.state(), &Arc::default(), node.vote(), &meta, 2);
    (sender, links.separate(2), far)
}

/// Returns links of `node` that can open one connection, and its far end.
fn one_connection(node: &Node) -> (Links, DuplexStream) {
    let (near, far) = tokio::io::duplex(1 << 16);
    let links = Links::new(
        node.identity(),
        Arc::new(|_, _, _| {}),
        Arc::new(Once(Mutex::new(Some(near)))),
        with_election_timeout(10),
        Supervisor::new(Threads::current()).group(Group::Node),
    );
    (links, far)
}

/// Sends a snapshot to member 2, as openraft does.
#[expect(clippy::result_large_err, reason = "the error is openraft's")]
async fn full_snapshot(
    node: &Node,
    links: Arc<Links>,
    retention: Arc<Retention>,
) -> Result<(), StreamingError<entry::Types>> {
    let mut network = Network {
        links,
        state: node.state().clone(),
        retention,
        log: node.log().clone(),
    };
    let mut client = network.new_client(2, &entry::Peer::default()).await;
    let snapshot = entry::Snapshot {
        meta: apply::snapshot::meta(&node.machine()).expect("it has members"),
        snapshot: Content(None),
    };
    let option = RPCOption::new(CHUNK_TIMEOUT);
    let sent = client.full_snapshot(node.vote(), snapshot, std::future::pending(), option);
    sent.await.map(drop)
}

/// Otherwise, the member could start with an older copy of its data, and would never be sent the entries again.
#[tokio::test]
async fn leader_expects_a_member_to_keep_an_installed_snapshot() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    put_at(&node, "k", "v").await;
    let (links, far) = one_connection(&node);
    let links = Arc::new(links);
    let meta = apply::snapshot::meta(&node.machine()).expect("it has members");
    let last = entry::log_id_record(&meta.last_log_id.expect("it has entries"));
    let sent = full_snapshot(&node, links.clone(), Arc::default());
    tokio::select! {
        sent = sent => sent.expect("all chunks are accepted"),
        () = receive(far, async |_| {}) => panic!("the connection has ended"),
    };
    assert_eq!(links.followed.acknowledged(2).0, last);
    node.shutdown().await;
}

/// A snapshot transfer to a member that does not answer would needlessly delay the purging of the log.
#[tokio::test]
async fn no_snapshot_begins_for_a_member_that_does_not_answer() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    put_at(&node, "k", "v").await;
    let retention = Arc::<Retention>::default();
    let (links, _) = one_connection(&node);
    let sent = full_snapshot(&node, Arc::new(links), retention.clone()).await;
    sent.expect_err("the member is down");
    assert_eq!(retention.held(u64::MAX, &[(2, 0)]), None);
    node.shutdown().await;
}

#[tokio::test]
async fn snapshot_sender_backs_off_if_the_receivers_disk_is_full() {
    let disk = large_disk();
    let (mut environment, _) = environment();
    environment.disk = Arc::new(disk.clone());
    let scratch = Scratch::new();
    let node = Node::start(scratch.options(), environment).await;
    let node = node.expect("the member starts");
    put_at(&node, "k", "v").await;
    leave_free(&disk, LOW);

    // The member sends the snapshot to itself.
    let (sender, link, far) = transfer(&node);
    let receiver = node.clone();
    tokio::spawn(async move { receiver.answer_all(2, Box::new(far)).await });
    tokio::time::pause();
    let start = tokio::time::Instant::now();
    let refused = sender.send(&link).await.expect_err("it is full");
    let took = start.elapsed();
    tokio::time::resume();
    assert!(
        refused.reason.contains("not enough disk space"),
        "{refused}"
    );
    assert!(took >= Duration::from_secs(10), "{took:?}");
    node.shutdown().await;
}

#[tokio::test]
async fn a_long_value_is_sent_in_several_parts() {
    const LONG: usize = 9 << 20;
    let scratch = Scratch::new();
    let mut options = scratch.options();
    options.max_request_bytes = 2 * LONG;
    let node = start(options).await;
    put_at(&node, "k", &"v".repeat(LONG)).await;

    let (sender, link, far) = transfer(&node);
    let mut received = Vec::new();
    let receiving = receive(far, async |part| {
        assert!(part.data.len() < LONG / 2, "{} bytes", part.data.len());
        received.extend_from_slice(&part.data);
    });
    tokio::select! {
        sent = sender.send(&link) => sent.expect("all chunks are accepted"),
        () = receiving => panic!("the connection has ended"),
    };
    snapshot::status(&mut &received[..]).expect("a valid snapshot");
    node.shutdown().await;
}

/// Answers the requests of a sender like a member that accepts all chunks. Calls `on_part` before each answer.
async fn receive(far: DuplexStream, mut on_part: impl AsyncFnMut(&kvpb::SnapshotPart)) {
    let (read, mut write) = tokio::io::split(far);
    let mut frames = Frames::new(read);
    while let Ok(Some((number, request))) = frames.next::<kvpb::PeerRequest>().await {
        let answer = match request.ask {
            Some(Ask::Ping(_)) => Some(Answer::Pong(kvpb::Pong::default())),
            Some(Ask::Snapshot(part)) => {
                on_part(&part).await;
                part.vote.map(Answer::Snapshot)
            }
            other => panic!("no part of a snapshot: {other:?}"),
        };
        let mut out = BytesMut::new();
        wire::write_frame(&mut out, number, &kvpb::PeerResponse { answer });
        let answered = wire::send(&mut write, &out).await;
        answered.expect("an open connection");
    }
}

#[tokio::test]
async fn compaction_finishes_while_a_snapshot_is_installed() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    fill(&node, 1).await;
    let (sender, link, far) = transfer(&node);
    let mut is_compacted = false;
    let receiving = receive(far, async |part| {
        if part.last {
            fill(&node, 2).await;
            let compacted = tokio::time::timeout(Duration::from_secs(60), compact(&node)).await;
            is_compacted = compacted.is_ok();
        }
    });
    tokio::select! {
        sent = sender.send(&link) => sent.expect("all chunks are accepted"),
        () = receiving => panic!("the connection has ended"),
    };
    assert!(is_compacted);
    node.shutdown().await;
}

#[tokio::test]
async fn compaction_continues_when_the_receiver_of_a_snapshot_stops_answering() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    fill(&node, 0).await;
    let (sender, link, far) = transfer(&node);
    let receiving = receive(far, async |_| {
        fill(&node, 1).await;
        propose_compaction(&node).await;
        tokio::time::pause();
        tokio::time::advance(CHUNK_TIMEOUT).await;
        tokio::time::resume();
        std::future::pending().await
    });
    let sent = tokio::select! {
        sent = tokio::time::timeout(2 * CHUNK_TIMEOUT, sender.send(&link)) => sent,
        () = receiving => panic!("the connection has ended"),
    };
    let error = sent.expect("the transfer ends").expect_err("no answer");
    assert_eq!(error.reason, "request timed out");
    reclaim(&node).await;
    assert!(!node.machine().store.is_reclaiming());
    node.shutdown().await;
}
