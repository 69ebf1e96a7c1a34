//! Counts the round trips between distant members. The time is simulated, so only the network takes any.

use kv_runtime::blocking::SimScheduler;

use super::*;
use crate::apply;
use crate::log::retention::Retention;
use crate::peers::sender::Sender;

/// Puts 28 MB at once.
async fn burst(node: &Node) {
    let value = "v".repeat(140_000);
    join_all((0..200).map(|_| put_at(node, "large", &value))).await;
}

#[tokio::test(start_paused = true)]
async fn put_does_not_wait_for_earlier_commits() {
    with_distance::<Node>(async |leader, follower| {
        for (node, needed) in [(leader, 1.0), (follower, 2.0)] {
            let puts = (0..200).map(async |number| {
                inject_delay_async(number * Duration::from_millis(2)).await;
                round_trips(put_at(node, "key", "value")).await
            });
            let trips = join_all(puts).await;
            assert!(trips.iter().all(|trips| *trips < needed + 0.1), "{trips:?}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn burst_of_large_puts_takes_few_round_trips() {
    with_distance::<Node>(async |_, follower| {
        let trips = round_trips(burst(follower)).await;
        assert!(trips < 25.0, "{trips}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_takes_few_round_trips() {
    with_distance::<Node>(async |leader, follower| {
        burst(leader).await;
        let (to, retention) = (
            follower.identity().member_id,
            Arc::new(Retention::default()),
        );
        let meta = apply::snapshot::meta(&leader.machine()).expect("a state");
        let sender = Sender::new(leader.state(), &retention, leader.vote(), &meta, to);
        let link = leader.links().separate(to);
        let trips = round_trips(async { sender.send(&link).await.expect("it is sent") }).await;
        assert!(trips < 4.5, "{trips}");
    })
    .await;
}

/// Each loss of the quorum restarts the TTLs, so no lease would expire.
#[tokio::test(start_paused = true)]
async fn leader_keeps_its_quorum_and_followers_read_at_most_of_an_election_timeout() {
    SimScheduler::set(Some(SimScheduler::new(|| Duration::ZERO)));
    let scratch = Scratch::new();
    let net = Net {
        3: Duration::from_millis(350),
        ..Net::default()
    };
    let nodes = net
        .found_with(&scratch, 5, |options| options.timing = Timing::default())
        .await;
    let leads = leader(&nodes).await;

    let mut leadership = nodes[leads].leadership();
    leadership.mark_unchanged();
    for node in &nodes {
        node.read_index().await.expect("there is a quorum");
    }
    assert!(!leadership.has_changed().expect("it runs"));

    for node in nodes {
        net.stop(node).await;
    }
}
