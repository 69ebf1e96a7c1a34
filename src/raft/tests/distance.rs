//! Counts the round trips between distant members. The time is simulated, so only the network takes any.

use kv_base::Uptime;
use kv_runtime::clock::Clock;
use tokio::time::Instant;

use super::*;
use crate::apply;
use crate::log::retention::Retention;
use crate::peers::sender::Sender;

const ROUND_TRIP: Duration = Duration::from_millis(50);

/// The clock of tokio, from this start on.
pub(super) struct PausedClock(pub(super) Instant);

impl Clock for PausedClock {
    fn uptime(&self) -> Uptime {
        Uptime(self.0.elapsed())
    }

    fn wall_ms(&self) -> i64 {
        self.0.elapsed().as_millis() as i64
    }
}

/// Runs `test` with the leader and a follower of three members.
async fn with_distance(test: impl AsyncFnOnce(&Node, &Node)) {
    SimScheduler::set(Some(SimScheduler::new(|| Duration::ZERO)));
    let (scratch, net) = (
        Scratch::new(),
        Net(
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
    put_at(&nodes[(leads + 1) % 3], "first", "").await;
    until_equal(&nodes).await;
    test(&nodes[leads], &nodes[(leads + 1) % 3]).await;
    for node in nodes {
        net.stop(node).await;
    }
}

async fn round_trips(work: impl Future) -> f64 {
    let start = Instant::now();
    work.await;
    start.elapsed().div_duration_f64(ROUND_TRIP)
}

/// Puts 28 MB at once.
async fn burst(node: &Node) {
    let value = "v".repeat(140_000);
    join_all((0..200).map(|_| put_at(node, "large", &value))).await;
}

#[tokio::test(start_paused = true)]
async fn new_watch_takes_no_round_trip() {
    with_distance(async |leader, follower| {
        for node in [leader, follower] {
            assert_eq!(
                round_trips(watch_start(node, node.store().arrival())).await,
                0.0
            );
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn put_does_not_wait_for_earlier_commits() {
    with_distance(async |leader, follower| {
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
    with_distance(async |_, follower| {
        let trips = round_trips(burst(follower)).await;
        assert!(trips < 25.0, "{trips}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_takes_few_round_trips() {
    with_distance(async |leader, follower| {
        burst(leader).await;
        let (to, retention) = (
            follower.identity().member_id,
            Arc::new(Retention::default()),
        );
        let meta = apply::snapshot::meta(&leader.machine()).expect("a state");
        let sender = Sender::new(leader.state(), &retention, leader.vote(), &meta, to);
        let link = leader.links().separate(to, Lane::Snapshot);
        let trips = round_trips(async { sender.send(&link).await.expect("it is sent") }).await;
        assert!(trips < 4.5, "{trips}");
    })
    .await;
}
