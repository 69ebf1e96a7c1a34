//! The load that each client puts on kv. etcd has no such metrics.

use std::collections::BTreeMap;

use crate::cluster::MemberProbe;

/// What one client has used with one priority.
#[derive(Debug, Default)]
pub struct Load {
    /// `user:NAME`, `cert:NAME`, an address, `local` for the member itself, or `others`.
    pub client: String,
    pub priority: String,
    /// Calls per second.
    pub calls: f64,
    /// Rejections per second.
    pub rejected: f64,
    /// The average number of threads that have worked for the client.
    pub work: f64,
    /// The average number of its calls that have waited.
    pub waiting: f64,
    /// The bytes that it holds now.
    pub memory: f64,
}

impl Load {
    /// Returns the load of each active client, summed over `nodes`. The client with the most work comes first.
    pub fn on<'a>(nodes: impl IntoIterator<Item = &'a MemberProbe>) -> Vec<Load> {
        const LABELS: [&str; 2] = ["client", "priority"];
        const COUNTERS: [&str; 4] = [
            "kv_client_calls_total",
            "kv_client_rejected_total",
            "kv_client_work_seconds_total",
            "kv_client_wait_seconds_total",
        ];

        let mut sums = BTreeMap::<_, ([f64; 4], f64)>::new();
        // Without the first sample, the totals since the start would look like those of one second.
        for node in nodes
            .into_iter()
            .filter(|node| node.before.has_prefix("kv_"))
        {
            for (at, name) in COUNTERS.into_iter().enumerate() {
                let before = BTreeMap::from_iter(node.before.by_labels(name, LABELS));
                for (labels, now) in node.metrics.by_labels(name, LABELS) {
                    let more = (now - before.get(&labels).unwrap_or(&0.0)).max(0.0);
                    sums.entry(labels).or_default().0[at] += more / node.interval();
                }
            }

            for (labels, bytes) in node.metrics.by_labels("kv_client_memory_bytes", LABELS) {
                sums.entry(labels).or_default().1 += bytes;
            }
        }
        sums.retain(|_, sum| *sum != Default::default());

        let mut loads = Vec::new();
        for ([client, priority], ([calls, rejected, work, waiting], memory)) in sums {
            loads.push(Load {
                client: client.replace(char::is_control, "?"),
                priority: priority.replace(char::is_control, "?"),
                calls,
                rejected,
                work,
                waiting,
                memory,
            });
        }

        loads.sort_by(|a, b| b.work.total_cmp(&a.work));
        loads
    }
}
