//! Leadership transfer, slow and full disks, removed members, `--force-new-cluster`, and leases without a quorum.

use kv_api::kvpb::LeaseExpireRequest;
use tonic::{Code, Status};

use super::*;
use crate::peers::link::{Answer, Ask, ask_once};

fn id(node: &Node) -> u64 {
    node.identity().member_id
}

/// Starts three members. Returns the leader and the followers.
async fn three_members(
    scratch: &Scratch,
    net: &Net,
    adapt: impl Fn(&mut Options),
) -> (Node, Vec<Node>) {
    let mut nodes = net.found_with(scratch, 3, adapt).await;
    let leader = nodes.remove(leader(&nodes).await);
    put_at(&leader, "k", "v").await;
    (leader, nodes)
}

#[tokio::test]
async fn no_member_campaigns_during_a_leadership_transfer() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let nodes = net.found_with(&scratch, 3, long_election_timeout).await;
    for _ in 0..6 {
        let leads = leader(&nodes).await;
        let (from, to) = (&nodes[leads], &nodes[(leads + 1) % 3]);
        let (revision, term) = (put_at(from, "k", "v").await, from.term());
        until("all have the entry", || {
            let has_it = |node: &Node| node.applied().borrow().revision == revision;
            nodes.iter().all(has_it)
        })
        .await;
        // A member without a leader considers a campaign in each round of pings.
        let rounds = async {
            loop {
                nodes
                    .iter()
                    .for_each(|node| node.peers().changed.notify_one());
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            moved = from.transfer_leader(id(to)) => moved.expect("the target leads"),
            () = rounds => {}
        }
        put_at(to, "k", "w").await;
        assert_eq!(to.term(), term + 1);
    }
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn leadership_is_not_transferred_to_a_stopped_or_unknown_member() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (leader, mut others) = three_members(&scratch, &net, long_election_timeout).await;
    let gone = others.remove(0);
    let to = id(&gone);
    net.stop(gone).await;
    for to in [to, 1] {
        let refused = leader.transfer_leader(to).await;
        assert!(
            matches!(refused, Err(Error::Api(ApiError::BadLeaderTransferee))),
            "{refused:?}"
        );
    }
    let term = leader.term();
    put_at(&leader, "k", "w").await;
    assert!(leader.is_leader() && leader.term() == term);
    net.stop(others.remove(0)).await;
    net.stop(leader).await;
}

/// The client cancels the removal while it is in openraft's queue, so the transfer has no target.
#[tokio::test]
async fn writes_continue_after_a_transfer_to_a_member_whose_removal_is_queued() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let lenient = |options: &mut Options| {
        long_election_timeout(options);
        options.rules.strict = false;
    };
    let mut nodes = net.found_with(&scratch, 2, lenient).await;
    let leader = nodes.remove(leader(&nodes).await);
    let target = nodes.remove(0);
    put_at(&leader, "k", "v").await;

    let (resume, paused) = std::sync::mpsc::channel::<()>();
    let pause = leader.raft().external_request(move |_| {
        paused.recv().ok();
    });
    pause.await.expect("openraft is running");
    let removed = leader.change_members(removal(&target)).now_or_never();
    assert!(removed.is_none(), "{removed:?}");
    let resumed = async move { drop(resume) };
    let (begun, ()) = tokio::join!(leader.hand_over(id(&target)), resumed);

    begun.expect("openraft is running");
    put_at(&leader, "k", "w").await;
    for node in [target, leader] {
        net.stop(node).await;
    }
}

/// The writes keep the leader applying entries, so it does not count as stalled.
#[tokio::test]
async fn leader_with_many_unapplied_entries_transfers_leadership() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found_with(&scratch, 3, long_election_timeout).await;
    let behind = nodes.remove(leader(&nodes).await);
    behind.log().raise_committed(1 << 30);
    retry("another leader", async || {
        put_at(&nodes[0], "k", "v").await;
        nodes.iter().any(Node::is_leader).then_some(())
    })
    .await;
    for node in nodes.into_iter().chain([behind]) {
        net.stop(node).await;
    }
}

/// The target of the leadership transfer responds to pings, but no longer accepts entries.
#[tokio::test]
async fn leadership_is_not_transferred_to_a_lagging_member() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let patient = |options: &mut Options| options.timing.election = Duration::from_secs(5);
    let mut nodes = net.found_with(&scratch, 3, patient).await;
    let leader = nodes.remove(leader(&nodes).await);
    let behind = &nodes[0];
    behind.raft().shutdown().await.expect("no panic");
    for _ in 0..=1000 {
        put_at(&leader, "k", "v").await;
    }
    let refused = leader.transfer_leader(id(behind)).await;
    assert!(
        matches!(refused, Err(Error::Api(ApiError::BadLeaderTransferee))),
        "{refused:?}"
    );
    for node in nodes.into_iter().chain([leader]) {
        net.stop(node).await;
    }
}

/// The transfer's target has stopped, and the other follower would not start an election by itself.
#[tokio::test]
async fn leader_campaigns_again_after_a_failed_transfer() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found_with(&scratch, 3, long_election_timeout).await;
    // Make the member with the smallest ID the leader. With equal logs only that member campaigns, so no follower will.
    nodes.sort_by_key(id);
    let first = id(&nodes[0]);
    let present = &nodes[leader(&nodes).await];
    if id(present) != first {
        present
            .transfer_leader(first)
            .await
            .expect("the member is reachable");
        until("the member leads", || nodes[0].is_leader()).await;
    }
    let [leader, next, gone] = &nodes[..] else {
        unreachable!("three were started");
    };
    let equal = || next.peers().active().contains(&(first, next.log_end()));
    until("they are equal", equal).await;
    next.raft().runtime_config().elect(false);
    net.stop(gone.clone()).await;

    leader.hand_over(id(gone)).await.expect("the member leads");
    put_at(next, "k", "v").await;
    until("the member leads again", || leader.is_leader()).await;
    for node in &nodes[..2] {
        net.stop(node.clone()).await;
    }
}

#[tokio::test]
async fn leader_keeps_its_quorum_while_the_followers_sync_slowly() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (nodes, disks) = with_disks(&scratch, &net).await;
    let leads = leader(&nodes).await;
    let node = &nodes[leads];
    put_at(node, "k", "v").await;
    let mut leadership = node.leadership();
    leadership.mark_unchanged();
    let (election, _) = node.timing().millis();
    for other in [1, 2] {
        disks[(leads + other) % 3].slow_down(election * 3 / 2);
    }
    for _ in 0..2 {
        put_at(node, "k", "v").await;
    }
    assert!(
        !leadership.has_changed().expect("it runs"),
        "this restarts all leases"
    );
}

/// The member only has to write a vote, and openraft waits for that write.
#[tokio::test]
async fn member_whose_disk_hangs_rejects_entries_and_snapshots() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (nodes, mut disks) = with_disks(&scratch, &net).await;
    let leads = leader(&nodes).await;
    put_at(&nodes[leads], "k", "v").await;
    until_equal(&nodes).await;
    let (former, next) = (nodes[leads].clone(), nodes[(leads + 1) % 3].clone());
    let (hung, disk) = (&nodes[(leads + 2) % 3], disks.remove((leads + 2) % 3));
    until("the log is written", || !hung.log().is_writing()).await;
    disk.slow_down(3_600_000);
    let transfer_reply = former.transfer_leader(id(&next)).await;
    transfer_reply.expect("the member is reachable");
    until("the stall is detected", || hung.disk_hangs()).await;

    let append = kvpb::Append {
        vote: Some(entry::vote_record(&next.vote())),
        entries: vec![kvpb::EntryRecord::default()],
        ..Default::default()
    };
    let part = kvpb::SnapshotPart {
        vote: append.vote,
        ..Default::default()
    };
    for ask in [Ask::Append(append), Ask::Snapshot(part)] {
        let wire = next.links().open(id(hung)).await;
        let asked = ask_once(wire.expect("the member is reachable"), ask);
        let answer = tokio::time::timeout(Duration::from_secs(10), asked).await;
        let answer = answer.expect("in time").expect("an answer");
        let expected = "disk writes of this member hang";
        assert!(
            matches!(&answer, Answer::Refusal(refusal) if refusal.reason == expected),
            "{answer:?}"
        );
    }

    disk.recover(hung);
    put_at(&next, "k", "w").await;
    until_equal(&nodes).await;
    for node in nodes {
        net.stop(node).await;
    }
}

/// The candidate saves its vote, and then the voter saves its own. Together this takes over half an election timeout.
#[tokio::test]
async fn members_with_slow_disks_elect_a_leader() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let disk = SlowDisk::new();
    let usual = |options: &mut Options| options.timing = Timing::default();
    let mut nodes = net.found_with(&scratch, 3, usual).await;
    put_at(&nodes[0], "k", "v").await;
    until_equal(&nodes).await;
    let former = nodes.remove(leader(&nodes).await);
    let [one, other] = &nodes[..] else {
        unreachable!("three were started");
    };
    let knows = |node: &Node, of: &Node| node.peers().active().contains(&(id(of), of.log_end()));
    until("they are equal", || knows(one, other) && knows(other, one)).await;
    // Disable openraft's own timeouts. They are random, and a short one would abort such a slow election.
    for node in &nodes {
        node.raft().runtime_config().elect(false);
    }
    // Simulate a lost machine: the other members are not notified that the process has exited.
    net.1.lock().entry(id(&former)).or_default().cancel();
    former.shutdown().await;
    disk.slow_down(300);
    until("another one leads", || nodes.iter().any(Node::is_leader)).await;
    disk.slow_down(0);
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn removed_leader_hands_over_without_an_election_timeout() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (former, others) = three_members(&scratch, &net, |options| {
        options.rules.strict = false;
        options.timing.election = Duration::from_secs(5);
    })
    .await;
    let removed = former.change_members(removal(&former)).await;
    removed.expect("two members remain");
    let start = Instant::now();
    until("another one leads", || others.iter().any(Node::is_leader)).await;
    assert!(start.elapsed() < Duration::from_secs(4));
    put_at(&others[0], "k", "w").await;
    former.removed().await;
    for node in others.into_iter().chain([former]) {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn removed_member_is_notified_before_the_removal_returns() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (leader, others) = three_members(&scratch, &net, |options| {
        options.rules.strict = false;
        // The leader waits for the removed member for one heartbeat interval.
        options.timing.heartbeat = Duration::from_millis(500);
        options.timing.election = Duration::from_secs(5);
    })
    .await;
    let removed = leader.change_members(removal(&others[0])).await;
    removed.expect("two members remain");
    assert!(others[0].removed().now_or_never().is_some());
    for node in others.into_iter().chain([leader]) {
        net.stop(node).await;
    }
}

/// Uses a persistent engine, for members that are restarted.
fn persistent(options: &mut Options) {
    options.timing.election = Duration::from_secs(2);
}

/// Restarts one of three founders with its data.
async fn restart_founder(scratch: &Scratch, net: &Net, number: usize, forced: bool) -> Node {
    let mut options = founder(scratch, number, 3);
    persistent(&mut options);
    options.force_new_cluster = forced;
    if forced {
        // Keep the start short: `--force-new-cluster` looks for a leader among the other members for two election
        // timeouts.
        options.timing.election = Duration::from_millis(200);
    }
    net.start(options).await
}

/// Starts three members and stops the followers. Returns the leader and the members' numbers, the leader's first.
async fn leader_without_quorum(scratch: &Scratch, net: &Net) -> (Node, [usize; 3]) {
    let mut nodes = net.found_with(scratch, 3, persistent).await;
    let leads = leader(&nodes).await;
    put_at(&nodes[leads], "k", "v").await;
    until_equal(&nodes).await;
    let last = nodes.remove(leads);
    for node in nodes {
        net.stop(node).await;
    }
    (last, [leads, leads + 1, leads + 2].map(|at| at % 3 + 1))
}

#[tokio::test]
async fn force_new_cluster_is_rejected_while_the_others_have_a_leader() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found_with(&scratch, 3, persistent).await;
    until_equal(&nodes).await;
    net.stop(nodes.remove(0)).await;
    leader(&nodes).await;
    let mut options = founder(&scratch, 1, 3);
    persistent(&mut options);
    options.force_new_cluster = true;
    let mut environment = environment().0;
    environment.connect = Arc::new(net.clone());
    let reason = refusal(Node::start(options, environment).await);
    assert!(
        reason.contains("the other members have a leader"),
        "{reason}"
    );
    for node in nodes {
        net.stop(node).await;
    }
}

/// The former members are a majority, and have the higher term and the longer log.
#[tokio::test]
async fn former_members_do_not_disturb_a_forced_new_cluster() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (last, [number, one, other]) = leader_without_quorum(&scratch, &net).await;
    net.stop(last).await;
    let forced = restart_founder(&scratch, &net, number, true).await;
    put_at(&forced, "k", "alone").await;
    let term = forced.term();
    let one = restart_founder(&scratch, &net, one, false).await;
    let former = [one, restart_founder(&scratch, &net, other, false).await];
    let old_leader = &former[leader(&former).await];
    for _ in 0..5 {
        put_at(old_leader, "k", "former").await;
    }
    let link = old_leader.links().to(id(&forced), Lane::Control);
    let answer = link.ask(Ask::Ping(kvpb::Ping {})).await;
    let is_refused = matches!(&answer, Ok(Answer::Refusal(refusal)) if refusal.foreign);
    assert!(is_refused, "{answer:?}");
    put_at(&forced, "other", "v").await;
    assert_eq!((forced.term(), get(&forced, "k")), (term, "alone".into()));
    for node in former.into_iter().chain([forced]) {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn member_that_returns_to_a_leader_ignores_a_forced_new_cluster() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (leader, [_, mistaken, other]) = leader_without_quorum(&scratch, &net).await;
    let mistaken = restart_founder(&scratch, &net, mistaken, true).await;
    let members = mistaken.machine().cluster.members().len();
    assert_eq!(members, 1, "before the others can reach it");
    put_at(&mistaken, "k", "alone").await;
    let other = restart_founder(&scratch, &net, other, false).await;
    until("the member has a leader", || other.has_leader()).await;
    put_at(&other, "k", "w").await;
    for node in [&leader, &other] {
        assert!(node.removed().now_or_never().is_none());
    }
    for node in [leader, mistaken, other] {
        net.stop(node).await;
    }
}

/// The errors differ as in etcd, which does not start a proposal while there is no leader.
#[tokio::test]
async fn proposals_before_and_after_quorum_loss_get_different_errors() {
    let (scratch, net) = (Scratch::new(), Net::default());
    // A proposal without a quorum times out after five seconds plus two election timeouts.
    let quick = |options: &mut Options| options.timing.election = Duration::from_secs(1);
    let (leader, others) = three_members(&scratch, &net, quick).await;
    // Partition all members from each other.
    for node in others.iter().chain([&leader]) {
        net.1.lock().entry(id(node)).or_default().cancel();
    }
    let propose = |command| leader.propose(command, Caller::default());
    let compaction = Command::Compaction(CompactionRequest {
        revision: 1,
        ..Default::default()
    });
    let late = async {
        until("the quorum is lost", || !leader.has_leader()).await;
        propose(put("k", "late")).await
    };
    let answers = tokio::join!(propose(put("k", "w")), propose(compaction), late);
    let timed_out = (Code::Unavailable, "etcdserver: request timed out");
    let no_leader = (Code::DeadlineExceeded, "context deadline exceeded");
    for (answer, expected) in [
        (answers.0, timed_out),
        (answers.1, timed_out),
        (answers.2, no_leader),
    ] {
        let status = Status::from(answer.expect_err("no quorum"));
        assert_eq!((status.code(), status.message()), expected);
    }
    for node in others.into_iter().chain([leader]) {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn lease_ttls_restart_when_the_quorum_returns() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let nodes = net.found(&scratch, 2).await;
    let leads = leader(&nodes).await;
    let (leader, other) = (&nodes[leads], &nodes[1 - leads]);
    let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 1 });
    let granted = leader.propose(grant, Caller::default()).await;
    granted.expect("there is a quorum");
    net.stop(other.clone()).await;
    until("the leader has no quorum", || !leader.is_leader()).await;
    let ended = leader.clock().uptime() + Duration::from_secs(2);
    until("the TTL has passed", || leader.clock().uptime() > ended).await;

    let other = net.start(founder(&scratch, 2 - leads, 2)).await;
    let settled = || [leader, &other].into_iter().any(Node::is_leader);
    until("there is a quorum again", settled).await;
    for node in [leader, &other] {
        let due = node
            .machine()
            .lessor
            .expired_if(node.clock().uptime(), 1, |_| true);
        assert_eq!(due, []);
        net.stop(node.clone()).await;
    }
}

/// An entry that expires a lease is in the log of a leader without a quorum. When the quorum returns, the lease must
/// not be renewed before that entry is applied.
#[tokio::test]
async fn lease_with_a_logged_expiry_is_not_restarted_when_the_quorum_returns() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let nodes = net.found_with(&scratch, 2, long_election_timeout).await;
    let leads = leader(&nodes).await;
    let (leader, other) = (&nodes[leads], &nodes[1 - leads]);
    let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 });
    let granted = leader.propose(grant, Caller::default()).await;
    granted.expect("there is a quorum");
    let (last, _) = leader.log_bounds();
    net.1.lock().entry(id(other)).or_default().cancel();
    let ending = leader.clone();
    let ending = tokio::spawn(async move {
        let expire = Command::LeaseExpire(LeaseExpireRequest {
            leases: vec![7],
            ..Default::default()
        });
        ending.propose_in(ending.term(), expire).await
    });
    until("it is in the log", || leader.log_bounds().0 > last).await;
    until("the leader has no quorum", || !leader.is_leader()).await;
    assert!(leader.machine().lessor.exists(LeaseId(7)));

    net.1.lock().remove(&id(other));
    until("there is a quorum again", || leader.is_leader()).await;
    assert!(!leader.machine().lessor.exists(LeaseId(7)));
    ending.await.expect("no panic").ok();
    for node in nodes {
        net.stop(node).await;
    }
}
