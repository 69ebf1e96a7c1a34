//! Tables of member and client statistics.

use std::collections::HashMap;

use kv_api::etcdserverpb::StatusResponse;
use kv_cmdline::Grid;
use kv_doctor::{Cluster, Load, MemberProbe};
use kv_text::human_size;

use crate::commands::endpoint::role;

pub(crate) fn members(cluster: &Cluster) -> Grid {
    let row = |node: &MemberProbe| match &node.status {
        Some(status) => figures(cluster, node, status),
        None => vec![node.endpoint.clone(), "no reply".into()],
    };
    let alive = cluster.alive().map(|(node, _)| node);
    let silent = cluster.nodes.iter().filter(|node| node.status.is_none());
    Grid {
        heading: &[
            "MEMBER",
            "ROLE",
            "BEHIND",
            "WRITES/S",
            "WRITTEN/S",
            "READS/S",
            "P99 LATENCY",
            "DB SIZE",
            "CERT DAYS",
            "LOG SYNC",
            "CPU",
            "MEMORY",
            "WATCHERS",
            "EVENTS/S",
            "LEASES/S",
            "VERSION",
            "RAFT TERM",
        ],
        rows: alive.chain(silent).map(row).collect(),
    }
}

fn figures(cluster: &Cluster, node: &MemberProbe, status: &StatusResponse) -> Vec<String> {
    let rate = |name| {
        node.rate(name)
            .map_or(String::new(), |rate| format!("{rate:.0}"))
    };
    let now = |name| node.metrics.get(name);
    let writes = node
        .rate("etcd_mvcc_put_total")
        .zip(node.rate("etcd_mvcc_delete_total"));
    let slowest = |name| {
        let seconds = node
            .metrics
            .quantile_of_at_least(1.0, name, 0.99, &node.before);
        seconds.map_or(String::new(), |seconds| {
            format!("{:.0} ms", seconds * 1000.0)
        })
    };
    let newest = cluster.alive().map(|(_, status)| status.raft_index).max();
    let behind = newest
        .unwrap_or_default()
        .saturating_sub(status.raft_applied_index);
    let days = node.certificate_days().map(|(_, days)| days);
    let memory = now("process_resident_memory_bytes");
    vec![
        cluster.name_of(node),
        role(status).into(),
        behind.to_string(),
        writes.map_or(String::new(), |(puts, deletes)| {
            format!("{:.0}", puts + deletes)
        }),
        node.rate("etcd_debugging_mvcc_total_put_size_in_bytes")
            .map_or(String::new(), |bytes| human_size(bytes.max(0.0) as u64)),
        rate("etcd_mvcc_range_total"),
        slowest("etcd_server_request_duration_seconds"),
        human_size(status.db_size.max(0) as u64),
        days.map_or(String::new(), |days| format!("{days:.0}")),
        slowest("etcd_disk_wal_fsync_duration_seconds"),
        node.rate("process_cpu_seconds_total")
            .map_or(String::new(), |cpu| format!("{:.0}%", cpu * 100.0)),
        memory.map_or(String::new(), |bytes| human_size(bytes as u64)),
        now("etcd_debugging_mvcc_watcher_total").map_or(String::new(), |all| all.to_string()),
        rate("etcd_debugging_mvcc_events_total"),
        rate("etcd_debugging_lease_granted_total"),
        node.metrics.kv_version().unwrap_or(status.version.clone()),
        status.raft_term.to_string(),
    ]
}

/// Returns who is served and who waits, summed over all members. etcd has no metric per client, so there it returns
/// the methods.
pub(crate) fn clients(cluster: &Cluster) -> Grid {
    let nodes = || cluster.alive().map(|(node, _)| node);
    if nodes().any(|node| node.metrics.has_prefix("etcd_") && !node.is_kv()) {
        return methods(cluster);
    }
    let row = |load: Load| {
        vec![
            load.client,
            load.priority,
            format!("{:.0}", load.calls),
            format!("{:.0}%", load.work * 100.0),
            format!("{:.1}", load.waiting),
            human_size(load.memory as u64),
            format!("{:.0}", load.rejected),
        ]
    };
    Grid {
        heading: &[
            "CLIENT",
            "PRIORITY",
            "CALLS/S",
            "WORK",
            "WAITING",
            "MEMORY",
            "REJECTED/S",
        ],
        rows: Load::on(nodes()).into_iter().map(row).collect(),
    }
}

/// Returns the requests per second of each method that was ever called, including those on streams.
fn methods(cluster: &Cluster) -> Grid {
    let (metric, label) = ("grpc_server_msg_received_total", "grpc_method");
    let mut rates: HashMap<String, f64> = HashMap::new();
    for (node, _) in cluster.alive() {
        let now = node.metrics.by_label(metric, label);
        let mut before = HashMap::<String, f64>::new();
        for (name, calls) in node.before.by_label(metric, label) {
            *before.entry(name).or_default() += calls;
        }
        for (name, calls) in now.into_iter().filter(|(_, calls)| *calls > 0.0) {
            let earlier = before.remove(&name).unwrap_or_default();
            *rates.entry(name).or_default() += calls - earlier;
        }
    }
    let mut rates: Vec<(String, f64)> = rates.into_iter().collect();
    rates.sort_by(|a, b| b.1.total_cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
    let row = |(method, rate): (String, f64)| vec![format!("{rate:.0}"), method];
    Grid {
        heading: &["CALLS/S", "METHOD (etcd does not name its clients)"],
        rows: rates.into_iter().map(row).collect(),
    }
}
