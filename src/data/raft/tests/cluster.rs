//! Tests with several members: replication, leader failure, membership changes and snapshots for lagging members.

use futures_util::StreamExt;
use kv_interfaces::tables::View;
use kv_runtime::blocking::SimScheduler;
use kv_storage::wal;
use kv_storage::wal::Wal;
use openraft::network::RPCOption;
use openraft::raft::AppendEntriesRequest;
use openraft::{RaftNetworkFactory, RaftNetworkV2};

use super::*;
use crate::log::entry::Peer;
use crate::log::retention::Retention;
use crate::peers::link::Links;
use crate::peers::network::{Client, Network};

#[tokio::test]
async fn three_members_agree_and_one_may_fail() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found(&scratch, 3).await;
    // Every member accepts writes, and a linearizable read on every member sees them.
    for (number, node) in nodes.iter().enumerate() {
        put_at(node, &format!("k{number}"), "v").await;
        assert_eq!(get(node, &format!("k{number}")), "v");
        for node in &nodes {
            node.read_index().await.expect("there is a quorum");
            assert_eq!(get(node, &format!("k{number}")), "v");
            until("it knows the leader", || node.has_leader()).await;
        }
    }
    assert_eq!(nodes[0].machine().cluster.members().len(), 3);

    let failed = nodes.remove(leader(&nodes).await);
    net.stop(failed).await;
    until("another leader", || nodes.iter().any(Node::is_leader)).await;
    for node in &nodes {
        put_at(node, "after", "v").await;
    }
    until_equal(&nodes).await;
    assert_eq!(get(&nodes[0], "k2"), "v");
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn reader_counts_towards_the_quorum_only_as_a_voter_in_the_term_of_the_leader() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found_with(&scratch, 3, long_election_timeout).await;
    let leader = nodes.remove(leader(&nodes).await);
    put_at(&leader, "k", "v").await;
    let (own, voter) = (leader.identity().member_id, nodes[0].identity().member_id);
    for node in nodes {
        net.stop(node).await;
    }
    let term = leader.term();
    for reader in [(voter, term - 1), (voter, term + 1), (own, term), (7, term)] {
        let index = leader.confirmed_index(Some(reader)).await;
        assert!(index.is_err(), "{reader:?}");
    }
    let index = leader.confirmed_index(Some((voter, term))).await;
    assert_eq!(index.map(|end| end.index), Ok(leader.status().committed));
    net.stop(leader).await;
}

/// The round trip is longer than the heartbeat interval, and there is no other traffic.
#[tokio::test]
async fn linearizable_reads_work_with_high_latency() {
    let scratch = Scratch::new();
    let net = Net {
        3: Duration::from_millis(100),
        ..Net::default()
    };
    let slower = |options: &mut Options| {
        options.timing.heartbeat = Duration::from_millis(50);
        options.timing.election = Duration::from_secs(1);
    };
    let nodes = net.found_with(&scratch, 3, slower).await;
    put_at(&nodes[0], "k", "v").await;
    for node in &nodes {
        let read = tokio::time::timeout(Duration::from_secs(5), node.read_index());
        let read = read.await.expect("heartbeats are answered");
        read.expect("there is a quorum");
    }
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn proposals_survive_leader_failure_and_apply_exactly_once() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found(&scratch, 3).await;
    let failed = nodes.remove(leader(&nodes).await);
    let puts: Vec<_> = (0..200)
        .map(|number| {
            let node = nodes[number % 2].clone();
            tokio::spawn(async move { put_at(&node, &format!("{number}"), "v").await })
        })
        .collect();
    tokio::task::yield_now().await;
    net.stop(failed).await;
    let mut revisions = Vec::new();
    for put in puts {
        revisions.push(put.await.expect("answered by the next leader"));
    }
    revisions.sort_unstable();
    assert_eq!(revisions, (2..202).collect::<Vec<i64>>());
    until_equal(&nodes).await;
    assert_eq!(nodes[0].machine().store.revision(), 201);
    for node in nodes {
        net.stop(node).await;
    }
}

/// Time is simulated. On a busy machine, the first request for a vote can take longer than the second voter waits. Both
/// then campaign, and the split vote costs up to an election timeout.
#[tokio::test(start_paused = true)]
async fn stopped_leader_is_replaced_before_the_election_timeout() {
    SimScheduler::set(Some(SimScheduler::new(|| Duration::ZERO)));
    let (scratch, net) = (Scratch::new(), Net::default());
    let slow = |options: &mut Options| options.timing.election = Duration::from_secs(5);
    let mut nodes = net.found_with(&scratch, 3, slow).await;
    put_at(&nodes[2], "k", "v").await;
    let failed = nodes.remove(leader(&nodes).await);
    let start = tokio::time::Instant::now();
    net.stop(failed).await;
    put_at(&nodes[0], "k", "w").await;
    put_at(&nodes[1], "k", "x").await;
    let took = start.elapsed();
    assert!(took < Duration::from_secs(4), "{took:?} without a leader");
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn unreachable_leader_is_replaced() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found_with(&scratch, 3, long_election_timeout).await;
    let unanswered = nodes.remove(leader(&nodes).await);
    let id = unanswered.identity().member_id;
    net.1.lock()[&id].cancel();
    for node in &nodes {
        put_at(node, "k", "v").await;
    }
    assert!(nodes.iter().any(Node::is_leader));
    // The old leader learns of the new one as soon as it is reachable again.
    net.1.lock().remove(&id);
    nodes.push(unanswered);
    until_equal(&nodes).await;
    assert!(!nodes[2].is_leader());
    for node in nodes {
        net.stop(node).await;
    }
}

/// A large transaction that changes nothing, so the quota never rejects it.
fn no_op_txn(bytes: usize) -> Command {
    let compare = Compare {
        key: "missing".into(),
        target: CompareTarget::Version.into(),
        target_union: Some(TargetUnion::Version(7)),
        ..Default::default()
    };
    let put = PutRequest {
        key: "k".into(),
        value: vec![7; bytes],
        ..Default::default()
    };
    Command::Txn(TxnRequest {
        compare: vec![compare],
        success: vec![RequestOp {
            request: Some(Request::RequestPut(put)),
        }],
        failure: Vec::new(),
    })
}

#[tokio::test]
async fn large_entries_do_not_fill_the_log_while_a_member_is_partitioned() {
    const ENTRY: usize = 16 << 10;
    let (scratch, net) = (Scratch::new(), Net::default());
    let small = |options: &mut Options| {
        long_election_timeout(options);
        options.segment_bytes = 4 * ENTRY as u64;
        options.tables.bytes = 4 * ENTRY;
        options.kept_log_bytes = 16 * ENTRY as u64;
    };
    let mut nodes = net.found_with(&scratch, 3, small).await;
    let at = leader(&nodes).await;
    nodes.swap(0, at);
    let id = nodes[2].identity().member_id;
    net.1.lock()[&id].cancel();
    for _ in 0..150 {
        let answered = nodes[0].propose(no_op_txn(ENTRY), Caller::default()).await;
        answered.expect("two of three are a quorum");
    }
    put_at(&nodes[0], "after", "v").await;
    let is_short = |node: &Node| {
        let (last, purged) = node.log_bounds();
        last.unwrap_or(0) - purged.unwrap_or(0) < 50
    };
    until("purged", || nodes[..2].iter().all(is_short)).await;
    net.1.lock().remove(&id);
    until_equal(&nodes).await;
    assert_eq!(get(&nodes[2], "after"), "v");
    for node in nodes {
        net.stop(node).await;
    }
}

/// The crash happens after a snapshot has replaced the engine, but before the log has caught up.
#[tokio::test]
async fn force_new_cluster_works_after_a_crash_during_snapshot_installation() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let member = scratch.path.join("1/member");
    let (log, old) = (member.join("wal"), scratch.path.join("old"));
    let mut vote = Bytes::new();
    for value in ["first", "second"] {
        let nodes = net.found(&scratch, 2).await;
        put_at(&nodes[0], "k", value).await;
        until_equal(&nodes).await;
        vote = entry::encode_vote(&nodes[0].vote());
        for node in nodes {
            net.stop(node).await;
        }
        if value == "first" {
            std::fs::create_dir(&old).expect("a directory");
            for file in std::fs::read_dir(&log).expect("a log") {
                let file = file.expect("a segment");
                std::fs::copy(file.path(), old.join(file.file_name())).expect("a copy");
            }
        }
    }
    std::fs::remove_dir_all(&log).expect("a log");
    std::fs::rename(&old, &log).expect("a copy");
    std::fs::create_dir(member.join("snap/ready")).expect("a mark");
    // The member had saved the vote of the leader that sent the snapshot.
    let ignored = Box::new(|_: &Fault| {});
    let opened = Wal::open(Arc::new(RealDisk), &log, wal::Options::default(), ignored);
    opened
        .expect("no fault")
        .0
        .save_vote(vote, Box::new(|_| {}));

    let mut options = founder(&scratch, 1, 2);
    options.force_new_cluster = true;
    let node = start(options).await;
    until("the member leads", || node.is_leader()).await;
    assert_eq!(get(&node, "k"), "second");
    put_at(&node, "k", "third").await;
    node.shutdown().await;
}

#[tokio::test]
async fn entries_due_for_purging_are_not_replicated() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let nodes = net.found(&scratch, 2).await;
    put_at(&nodes[0], "k", "v").await;
    until_equal(&nodes).await;
    let leader = leader(&nodes).await;
    let (own, other) = (&nodes[leader], &nodes[1 - leader]);
    let (last, _) = own.log().bounds();
    let links = Links::new(
        own.identity(),
        Arc::new(|_, _, _| {}),
        Arc::new(net.clone()),
        with_election_timeout(10),
        Supervisor::new(Threads::current()).group(Group::Node),
    );
    let retention = Arc::new(Retention::default());
    let mut network = Network {
        links: Arc::new(links),
        state: own.state().clone(),
        retention: retention.clone(),
        log: own.log().clone(),
    };
    let to = other.identity().member_id;
    let ask = async |client: &mut Client| {
        let request = AppendEntriesRequest {
            vote: own.vote(),
            prev_log_id: last,
            entries: Vec::new(),
            leader_commit: None,
        };
        let requests = futures_util::stream::iter([request]);
        let sent = client.stream_append(requests, RPCOption::new(Duration::ZERO));
        let mut answers = sent.await.expect("the member is reachable");
        answers.next().await.expect("one response for each request")
    };
    let mut client = network.new_client(to, &Peer::default()).await;
    assert_eq!(
        ask(&mut client).await.expect("the member responds"),
        Ok(last)
    );
    let last = last.map_or(0, |id| id.index());
    retention.give_up(last);
    assert!(ask(&mut client).await.is_ok());
    retention.give_up(last + 1);
    assert!(ask(&mut client).await.is_err());
    let mut heartbeats = network.new_heartbeat_client(to, &Peer::default()).await;
    assert!(
        ask(&mut heartbeats).await.is_ok(),
        "heartbeats still succeed"
    );
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn added_member_catches_up_becomes_voter_and_removes_the_founder() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found_with(&scratch, 1, long_election_timeout).await;
    for number in 0..50 {
        put_at(&nodes[0], &format!("{number}"), "v").await;
    }
    let add = |id, url: &str, is_learner| MemberChange {
        change: Some(Change::Add(MemberAddRequest {
            peer_urls: vec![url.into()],
            is_learner,
        })),
        new_id: id,
        ..MemberChange::default()
    };
    let change = |change| MemberChange {
        change: Some(change),
        ..MemberChange::default()
    };
    nodes[0]
        .change_members(add(77, "http://new:1", false))
        .await
        .expect("a sole voter can add a member");
    put_at(&nodes[0], "meanwhile", "v").await;

    let mut options = scratch.options();
    long_election_timeout(&mut options);
    options.data_dir.push("new");
    options.initial.state = InitialState::Existing(Some(Identity {
        cluster_id: nodes[0].identity().cluster_id,
        member_id: 77,
    }));
    nodes.push(net.start(options).await);
    until("the member is a voter", || {
        let members = nodes[0].raft().voter_ids();
        members.count() == 2
    })
    .await;
    until_equal(&nodes).await;
    put_at(&nodes[1], "through the new one", "v").await;
    let named = Command::ClusterMemberAttrSet(kvpb::ClusterMemberAttrSetRequest {
        member_id: 77,
        member_attributes: Some(kvpb::Attributes {
            name: "new".into(),
            client_urls: Vec::new(),
        }),
    });
    let published = nodes[1].propose(named, Caller::default()).await;
    published.expect("a member can publish its name");
    let refused = nodes[0].change_members(add(78, "http://new:1", true)).await;
    assert!(matches!(
        refused,
        Err(Error::Api(ApiError::Unhealthy | ApiError::PeerURLExist))
    ));

    let removal = Change::Remove(MemberRemoveRequest {
        id: nodes[0].identity().member_id,
    });
    let to = nodes[1].identity().member_id;
    nodes[0]
        .transfer_leader(to)
        .await
        .expect("it has caught up");
    until("the member leads", || nodes[1].is_leader()).await;
    let rules = retry("the cluster is healthy", async || {
        match nodes[1].change_members(change(removal.clone())).await {
            Err(Error::Api(ApiError::Unhealthy)) => None,
            rules => Some(rules),
        }
    })
    .await;
    rules.expect("one member is a quorum");
    tokio::time::timeout(Duration::from_secs(10), nodes[0].removed())
        .await
        .expect("the member learns of its removal");
    put_at(&nodes[1], "alone", "v").await;
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn the_member_that_receives_a_change_decides_whether_to_be_strict() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = Vec::new();
    for number in 1..=3 {
        let mut options = founder(&scratch, number, 3);
        long_election_timeout(&mut options);
        options.rules.strict = number == 1;
        nodes.push(net.start(options).await);
    }
    let leads = leader(&nodes).await;
    put_at(&nodes[leads], "k", "v").await;
    until_equal(&nodes).await;
    if leads != 0 {
        let strict = nodes[0].identity().member_id;
        let transfer_reply = nodes[leads].transfer_leader(strict).await;
        transfer_reply.expect("the member is reachable");
    }
    until("the strict member leads", || nodes[0].is_leader()).await;
    let add = MemberChange {
        change: Some(Change::Add(MemberAddRequest {
            peer_urls: vec!["http://new:1".into()],
            is_learner: false,
        })),
        new_id: 77,
        ..MemberChange::default()
    };
    // The founders have not published their names, so they do not count as started.
    let refused = nodes[0].change_members(add.clone()).await;
    assert!(
        matches!(refused, Err(Error::Api(ApiError::MemberNotEnoughStarted))),
        "{refused:?}"
    );
    let added = nodes[1].change_members(add).await;
    added.expect("there is a quorum");
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn member_that_removes_itself_gets_a_success_response() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let rash = |options: &mut Options| options.rules.strict = false;
    let nodes = net.found_with(&scratch, 3, rash).await;
    let follower = &nodes[(leader(&nodes).await + 1) % 3];
    let removed = follower.change_members(removal(follower));
    let removed = tokio::time::timeout(Duration::from_secs(10), removed).await;
    removed.expect("an answer").expect("two members remain");
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn member_removed_before_its_first_entry_learns_of_its_removal() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = Vec::new();
    for number in 1..=2 {
        let mut options = founder(&scratch, number, 3);
        options.rules.strict = false;
        nodes.push(net.start(options).await);
    }
    until("a leader", || nodes.iter().any(Node::is_leader)).await;
    let options = founder(&scratch, 3, 3);
    let plan = options.initial.plan().expect("valid flags");
    let id = plan.identity.member_id;
    net.1.lock().entry(id).or_default().cancel();
    let last = net.start(options).await;
    let leads = leader(&nodes).await;
    let removed = nodes[leads].change_members(removal(&last)).await;
    removed.expect("two members remain");
    let ends = tokio::time::timeout(Duration::from_secs(10), last.removed());
    ends.await.expect("a peer reports the removal");
    assert_eq!(
        last.status().applied,
        0,
        "the member has received no entries"
    );
    for node in nodes.into_iter().chain([last]) {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn status_shows_the_new_leader_immediately_after_a_transfer() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let nodes = net.found_with(&scratch, 3, long_election_timeout).await;
    for _ in 0..5 {
        let from = leader(&nodes).await;
        let to = (from + 1) % nodes.len();
        let next = nodes[to].identity().member_id;
        let leads = async {
            while !nodes[to].leads() {
                tokio::task::yield_now().await;
            }
            assert_eq!(
                nodes[to].status().leader,
                next,
                "transfer to the current leader"
            );
        };
        let moved = async { tokio::join!(nodes[from].transfer_leader(next), leads) };
        let moved = tokio::time::timeout(Duration::from_secs(60), moved).await;
        let (moved, ()) = moved.expect("the transfer ends in time");
        moved.expect("the target is a live follower");
        assert_eq!(
            nodes[from].status().leader,
            next,
            "the former leader knows its successor"
        );
        until("the new leader is established", || nodes[to].is_leader()).await;
    }
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn member_behind_the_purged_log_gets_a_snapshot() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut options = scratch.options();
    options.snapshot_count = 20;
    options.snapshot_catchup_entries = 10;
    let mut joining = options.clone();
    options.initial.cluster = InitialCluster::parse("default=http://first:1");
    options.initial.advertise_peer_urls = Url::parse_list("http://first:1").expect("a URL");
    let node = net.start(options).await;
    for number in 0..600 {
        put_at(&node, &format!("{}", number % 100), &number.to_string()).await;
    }
    until("purged", || node.log_bounds().1.is_some()).await;

    joining.data_dir.push("joining");
    let id = 90;
    joining.initial.state = InitialState::Existing(Some(Identity {
        cluster_id: node.identity().cluster_id,
        member_id: id,
    }));
    let mut second = net.start(joining.clone()).await;
    put_at(&node, "before", "v").await;
    let mut seen = second.recent_changes().tip();
    let add = MemberChange {
        change: Some(Change::Add(MemberAddRequest {
            peer_urls: vec!["http://second:1".into()],
            is_learner: true,
        })),
        new_id: id,
        ..MemberChange::default()
    };
    node.change_members(add)
        .await
        .expect("a learner can be added");
    until("the learner has caught up", || {
        second.machine().store.revision() == node.machine().store.revision()
    })
    .await;
    until_equal(&[node.clone(), second.clone()]).await;
    assert_eq!(get(&second, "99"), "599");
    assert!(
        second.recent_changes().read(&mut seen, 9).is_err(),
        "the reader is behind the history"
    );
    // No other write follows, so the member must find out by itself that everything is applied.
    assert_eq!(put_at(&second, "through it", "v").await, 603);

    let ready = joining.data_dir.join("member/snap/ready");
    until("the log has reached the snapshot", || !ready.exists()).await;
    net.stop(second).await;
    joining.initial.state = InitialState::Existing(None);
    second = Node::start(joining, environment().0)
        .await
        .expect("no fault");
    assert_eq!(get(&second, "99"), "599", "after a restart");
    second.shutdown().await;
    net.stop(node).await;
}

#[tokio::test]
async fn leader_with_a_damaged_record_transfers_its_leadership() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let nodes = net.found_with(&scratch, 2, |_| {}).await;
    let first = leader(&nodes).await;
    nodes[first]
        .tables()
        .note_damage(&Fault::damaged("k", "a test"));
    until("the other member leads", || nodes[1 - first].is_leader()).await;
}
