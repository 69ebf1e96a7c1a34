//! Leases while the leader changes, is busy, or has no quorum.

use super::*;

/// The leadership is lost while the request waits for committed entries to be applied.
#[tokio::test]
async fn deposed_leader_does_not_report_lease_ttls() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    until("the member leads", || node.is_leader()).await;
    let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 });
    let granted = node.propose(grant, Caller::default()).await;
    granted.expect("a sole voter commits alone");
    let request = LeaseTimeToLiveRequest { id: 7, keys: false };
    let response = node.time_to_live_here(&request).await;
    assert!((58..=60).contains(&response.expect("the member leads").ttl));
    node.machine_mut().lessor.demote();
    let response = node.time_to_live_here(&request).await;
    assert!(
        matches!(response, Err(Error::Api(ApiError::NoLeader))),
        "{response:?}"
    );
    node.shutdown().await;
}

#[tokio::test]
async fn leader_whose_disk_hangs_transfers_leadership() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (mut nodes, mut disks) = with_disks(&scratch, &net).await;
    let leads = leader(&nodes).await;
    let (former, disk) = (nodes.remove(leads), disks.remove(leads));
    disk.slow_down(3_600_000);
    put_at(&nodes[0], "k", "v").await;
    until("another one leads", || {
        nodes.iter().any(|node| node.is_leader())
    })
    .await;
    let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 100 });
    nodes[0]
        .propose(grant, Caller::default())
        .await
        .expect("granted");

    // The former leader cannot save the new term, so openraft never reports the new leader to it.
    let stuck = tokio::time::timeout(20 * former.timing().election, former.stalls().stuck());
    stuck.await.expect("its watches and lock calls end");
    assert_eq!(former.renew_own(LeaseId(7)).await.expect("forwarded"), 100);

    disk.recover(&former);
    nodes.push(former);
    until_equal(&nodes).await;
    for node in nodes {
        net.stop(node).await;
    }
}

/// The other members can elect a new leader immediately, before this leader's own timeout expires.
#[tokio::test]
async fn leader_renews_no_lease_without_a_quorum_round() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let patient = |options: &mut Options| options.timing.election = Duration::from_secs(5);
    let mut nodes = net.found_with(&scratch, 3, patient).await;
    let leader = nodes.remove(leader(&nodes).await);
    let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 });
    let granted = leader.propose(grant, Caller::default()).await;
    granted.expect("there is a quorum");
    let renewal = kvpb::Renewal {
        id: 7,
        ..Default::default()
    };
    leader
        .renew_here(&renewal)
        .await
        .expect("there is a quorum");
    for node in nodes {
        net.stop(node).await;
    }
    assert!(leader.is_leader());
    assert!(leader.renew_here(&renewal).await.is_err());
    net.stop(leader).await;
}

/// For part of the election timeout, the removed leader does not know that another member leads.
#[tokio::test]
async fn removed_leader_rejects_lease_renewals() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let rash = |options: &mut Options| {
        options.rules.strict = false;
        options.timing.election = Duration::from_secs(1);
    };
    let mut nodes = net.found_with(&scratch, 3, rash).await;
    let former = nodes.remove(leader(&nodes).await);
    let removed = former.change_members(removal(&former)).await;
    removed.expect("two members remain");
    until("another one leads", || {
        nodes.iter().any(|node| node.is_leader())
    })
    .await;
    let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 });
    let granted = nodes[0].propose(grant, Caller::default()).await;
    granted.expect("there is a quorum");
    let renewal = kvpb::Renewal {
        id: 7,
        epoch: None,
        user: None,
    };
    let renewed = former.renew_here(&renewal).await;
    assert!(renewed.is_err(), "{renewed:?}");
    for node in nodes.into_iter().chain([former]) {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn forwarded_renewal_counts_although_the_leader_was_too_busy_to_answer() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let nodes = net.found_with(&scratch, 3, long_election_timeout).await;
    let at = leader(&nodes).await;
    let (leader, follower) = (&nodes[at], &nodes[(at + 1) % 3]);
    let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 100 });
    let granted = leader.propose(grant, Caller::default()).await;
    granted.expect("granted");

    let renewal = Ask::Renew(kvpb::Renewal {
        id: 7,
        epoch: None,
        user: None,
    });
    let answer = follower.ask(leader.identity().member_id, renewal);
    block_main_threads(&nodes, leader);
    answer.await.expect("an open connection");

    let now = leader.scan_leases();
    let remaining = leader.machine().lessor.remaining(LeaseId(7), now);
    assert!(remaining >= Some(99), "{remaining:?}");
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn requests_to_a_removed_member_fail_as_stopped() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let rash = |options: &mut Options| options.rules.strict = false;
    let nodes = net.found_with(&scratch, 3, rash).await;
    let leads = leader(&nodes).await;
    let (leader, follower) = (&nodes[leads], &nodes[(leads + 1) % 3]);
    let removed = leader.change_members(removal(follower)).await;
    removed.expect("two members remain");
    let asked = async {
        tokio::join!(
            follower.propose(put("k", "v"), Caller::default()),
            follower.read_index(),
            follower.renew_own(LeaseId(7)),
        )
    };
    let asked = tokio::time::timeout(Duration::from_secs(30), asked).await;
    let (written, read, renewed) = asked.expect("answers");
    for error in [written.err(), read.err(), renewed.err()] {
        let is_stopped = matches!(error, Some(Error::Api(ApiError::Stopped)));
        assert!(is_stopped, "{error:?}");
    }
    for node in nodes {
        net.stop(node).await;
    }
}
