//! Request rates and latencies of the last hour, from each member's `/metrics`.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use kv_client::Metrics;
use kv_doctor::Cluster;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};

pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const KEPT_MS: i64 = 3_600_000;

/// The series of each member, by its name.
#[derive(Default)]
pub(crate) struct Charts(Mutex<BTreeMap<String, Series>>);

#[derive(Default)]
struct Series {
    /// The time and the metrics of the previous sample. `None` if the member did not answer then.
    previous: Option<(Instant, Metrics)>,
    points: VecDeque<Point>,
}

/// One sample in a member's charts. Rates are per second. A latency is unknown if there were no requests, or if
/// the server does not measure it.
#[derive(Serialize)]
struct Point {
    time: i64,
    requests: Option<f64>,
    reads: Option<f64>,
    writes: Option<f64>,
    p50_ms: Option<f64>,
    p99_ms: Option<f64>,
    fsync_p99_ms: Option<f64>,
}

impl Charts {
    /// Adds one point to the charts of each member. Call it every [`SAMPLE_INTERVAL`].
    pub(crate) fn sample(&self, cluster: &Cluster) {
        let nodes = cluster
            .nodes
            .iter()
            .filter(|node| node.metrics.has_prefix(""));
        let mut scraped = BTreeMap::from_iter(nodes.filter_map(|node| {
            Some((
                cluster.name_of(node),
                (node.measured_at?, node.metrics.clone()),
            ))
        }));
        let all = &mut *self.0.lock();
        let time = Timestamp::now().as_millisecond();
        for name in scraped.keys() {
            all.entry(name.clone()).or_default();
        }

        all.retain(|name, series| {
            let now = scraped.remove(name);
            if let Some((before, now)) = series.previous.as_ref().zip(now.as_ref()) {
                series.points.push_back(Point::between(before, now, time));
            }
            series.previous = now;
            series
                .points
                .retain(|point| (time - KEPT_MS..=time).contains(&point.time));
            series.previous.is_some() || !series.points.is_empty()
        });
    }

    pub(super) fn to_json(&self) -> Value {
        let all = self.0.lock();
        let members = all
            .iter()
            .map(|(name, series)| json!({ "name": name, "points": series.points }));
        json!({ "interval_ms": SAMPLE_INTERVAL.as_millis() as u64, "members": Vec::from_iter(members) })
    }
}

impl Point {
    fn between(
        (start, before): &(Instant, Metrics),
        (end, now): &(Instant, Metrics),
        time: i64,
    ) -> Point {
        let rate = |name| {
            let rate = (now.get(name)? - before.get(name)?) / (*end - *start).as_secs_f64();
            // A counter can decrease, because a restart of the member resets it.
            (rate >= 0.0).then_some(rate)
        };
        let ms = |name, share| Some(now.quantile_of_at_least(1.0, name, share, before)? * 1000.0);
        let writes = rate("etcd_mvcc_put_total").zip(rate("etcd_mvcc_delete_total"));

        Point {
            time,
            requests: rate("grpc_server_msg_received_total"),
            reads: rate("etcd_mvcc_range_total"),
            writes: writes.map(|(puts, deletes)| puts + deletes),
            p50_ms: ms("etcd_server_request_duration_seconds", 0.5),
            p99_ms: ms("etcd_server_request_duration_seconds", 0.99),
            fsync_p99_ms: ms("etcd_disk_wal_fsync_duration_seconds", 0.99),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_per_second_and_unknown_after_a_restart() {
        let start = Instant::now();
        let sample = |seconds, reads| {
            let text = format!("etcd_mvcc_range_total {reads}");
            (start + Duration::from_secs(seconds), Metrics::parse(&text))
        };
        assert_eq!(
            Point::between(&sample(0, 5), &sample(20, 105), 0).reads,
            Some(5.0)
        );
        assert_eq!(Point::between(&sample(0, 5), &sample(10, 1), 0).reads, None);
    }
}
