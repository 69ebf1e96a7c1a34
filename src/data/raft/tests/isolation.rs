//! Consensus does not depend on the main thread or on the store's lock.

use openraft::network::RPCOption;
use openraft::raft::AppendEntriesRequest;
use openraft::{RaftNetworkFactory, RaftNetworkV2};

use super::*;
use crate::log::entry::Peer;
use crate::peers::link::Links;
use crate::peers::network::Network;

#[tokio::test]
async fn blocked_main_threads_cause_no_election() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let nodes = net.found_with(&scratch, 3, long_election_timeout).await;
    let leader = &nodes[leader(&nodes).await];
    put_at(leader, "k", "v").await;
    let vote = leader.vote();

    block_main_threads(&nodes, leader);

    for node in &nodes {
        put_at(node, "k", "w").await;
        assert_eq!(node.vote(), vote);
    }
    for node in nodes {
        net.stop(node).await;
    }
}

/// The leader has its own main thread, so that the other members are not blocked.
#[tokio::test]
async fn leader_with_a_blocked_main_thread_is_replaced() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let options = |number| {
        let mut options = founder(&scratch, number, 3);
        long_election_timeout(&mut options);
        options
    };
    let main = Threads::start(Handle::current(), 2).expect("threads");
    let main = &main.connections[0];
    let (other_net, first) = (net.clone(), options(1));
    let blocked = main.spawn(async move { other_net.start(first).await });
    let blocked = blocked.await.expect("no panic");
    let others = [net.start(options(2)).await, net.start(options(3)).await];
    put_at(&blocked, "k", "v").await;
    retry("the first member leads", async || {
        if blocked.is_leader() {
            return Some(());
        }
        for other in &others {
            let _ = other.transfer_leader(blocked.identity().member_id).await;
        }
        None
    })
    .await;

    let (unblock, wait) = std::sync::mpsc::channel::<()>();
    main.spawn(async move { wait.recv() });
    assert_eq!(blocked.stalls().stalled().await, Stall::Thread);
    until("another leader", || others.iter().any(Node::is_leader)).await;
    put_at(&others[0], "k", "w").await;

    drop(unblock);
    until("it has caught up", || get(&blocked, "k") == "w").await;
    until("it is not stalled", || blocked.stall().is_none()).await;
    for node in others.into_iter().chain([blocked]) {
        net.stop(node).await;
    }
}

/// The leader must stop appending early, because an append to a full log queue would block the consensus thread.
#[tokio::test]
async fn leader_with_a_slow_disk_appends_no_entry_while_its_log_has_a_backlog() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (disks, mut nodes) = ([(); 3].map(|()| Held::default()), Vec::new());
    for (index, disk) in disks.iter().enumerate() {
        let mut options = founder(&scratch, index + 1, 3);
        // A leader whose disk stalls for a few election timeouts hands over.
        options.timing.election = Duration::from_secs(60);
        nodes.push(net.start_on(Arc::new(disk.clone()), options).await);
    }
    let first = leader(&nodes).await;
    let (leader, disk, value) = (&nodes[first], &disks[first], "v".repeat(1 << 20));
    put_at(leader, "k", "v").await;

    disk.writes.store(true, Ordering::SeqCst);
    while !leader.log().has_backlog() {
        put_at(leader, "k", &value).await;
    }
    let last = leader.status().last_index;
    {
        let mut next = std::pin::pin!(put_at(leader, "k", &value));
        let heartbeats = leader.appends().0 + 10;
        tokio::select! {
            _ = &mut next => panic!("the put did not wait"),
            () = until("heartbeats", || leader.appends().0 >= heartbeats) => {
                assert_eq!(leader.status().last_index, last);
                disk.writes.store(false, Ordering::SeqCst);
                next.await;
            }
        }
    }
    disk.writes.store(false, Ordering::SeqCst);
    for node in nodes {
        net.stop(node).await;
    }
}

/// A read on the leader waits for `committed`, and must not miss a write that a learner has acknowledged.
#[tokio::test]
async fn commit_index_is_raised_before_it_is_sent() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    node.read_index().await.expect("a sole voter elects itself");
    let links = Links::new(
        node.identity(),
        Arc::new(|_, _, _| {}),
        Arc::new(Alone),
        with_election_timeout(10),
        Supervisor::new(Threads::current()).group(Group::Node),
    );
    let mut network = Network {
        links: Arc::new(links),
        state: node.state().clone(),
        retention: Arc::default(),
        log: node.log().clone(),
    };
    let next = entry::log_id(node.term(), node.status().applied + 1);
    let request = AppendEntriesRequest {
        vote: node.vote(),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: Some(next),
    };
    let mut learner = network.new_client(7, &Peer::default()).await;
    let sent = learner.append_entries(request, RPCOption::new(Duration::ZERO));
    sent.await.expect_err("there is no such member");

    assert_eq!(node.status().committed, next.index());
    node.shutdown().await;
}
