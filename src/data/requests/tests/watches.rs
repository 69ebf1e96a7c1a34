//! The start revision of a watch whose request has none.

use super::*;

#[tokio::test]
async fn a_new_watch_reports_what_is_written_after_its_request() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let nodes = net.found_with(&scratch, 3, long_election_timeout).await;
    let leads = leader(&nodes).await;
    put_at(&nodes[leads], "k", "old").await;
    until_equal(&nodes).await;
    let requests: Vec<WatchArrival> = nodes.iter().map(|node| node.arrival()).collect();
    let written = put_at(&nodes[leads], "k", "new").await;
    // The watch is created late, when all members have already applied the write.
    until_equal(&nodes).await;
    for (node, request) in nodes.iter().zip(requests) {
        assert!(node.watch_start(request).await < written);
    }
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn member_without_a_leader_creates_watches_at_once() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found(&scratch, 3).await;
    let node = nodes.remove(0);
    for other in nodes {
        net.stop(other).await;
    }
    let request = node.arrival();
    assert_eq!(node.watch_start(request).await, request.revision());
    until("a watch does not wait", || {
        let start = node.watch_start(node.arrival()).now_or_never();
        start.is_some_and(|start| start >= request.revision())
    })
    .await;
    net.stop(node).await;
}

#[tokio::test(start_paused = true)]
async fn new_watch_takes_no_round_trip() {
    with_distance::<DataService>(async |leader, follower| {
        for node in [leader, follower] {
            assert_eq!(round_trips(node.watch_start(node.arrival())).await, 0.0);
        }
    })
    .await;
}
