//! Tables of member and client statistics.

use std::collections::HashMap;

use kv_api::etcdserverpb::StatusResponse;
use kv_cmdline::Column::{Name, Number, State};
use kv_doctor::{Cluster, Load, MemberProbe};
use serde_json::Value;

use super::sheet::Sheet;
use super::sheet::Unit::{Average, Bytes, Plain, Seconds, Share};
use crate::commands::endpoint::{absence, role};

pub(crate) fn members(cluster: &Cluster) -> Sheet {
    let row = |node: &MemberProbe| match &node.status {
        Some(status) => figures(cluster, node, status),
        None => vec![cluster.name_of(node).into(), absence(node).into()],
    };
    let alive = cluster.alive().map(|(node, _)| node);
    let silent = cluster.nodes.iter().filter(|node| node.status.is_none());

    Sheet {
        name: "members",
        figures: &[
            (Name("MEMBER"), "member", Plain),
            (State("ROLE"), "role", Plain),
            (Number("BEHIND"), "entries_behind", Plain),
            (Number("WRITES/S"), "writes_per_second", Plain),
            (Number("WRITTEN/S"), "written_bytes_per_second", Bytes),
            (Number("READS/S"), "reads_per_second", Plain),
            (Number("P99 LATENCY"), "p99_latency_seconds", Seconds),
            (Number("DB SIZE"), "db_bytes", Bytes),
            (Number("CERT DAYS"), "certificate_days", Plain),
            (Number("LOG SYNC"), "p99_log_sync_seconds", Seconds),
            (Number("CPU"), "cpu_cores", Share),
            (Number("MEMORY"), "memory_bytes", Bytes),
            (Number("WATCHERS"), "watchers", Plain),
            (Number("EVENTS/S"), "events_per_second", Plain),
            (Number("LEASES/S"), "leases_per_second", Plain),
            (Name("VERSION"), "version", Plain),
            (Number("RAFT TERM"), "raft_term", Plain),
        ],
        rows: alive.chain(silent).map(row).collect(),
    }
}

fn figures(cluster: &Cluster, node: &MemberProbe, status: &StatusResponse) -> Vec<Value> {
    let rate = |name| Value::from(node.rate(name));
    let now = |name| Value::from(node.metrics.get(name));
    let writes = node
        .rate("etcd_mvcc_put_total")
        .zip(node.rate("etcd_mvcc_delete_total"));
    let slowest = |name| {
        let seconds = node
            .metrics
            .quantile_of_at_least(1.0, name, 0.99, &node.before);
        Value::from(seconds)
    };

    let days = node.certificate_days().map(|(_, days)| days);
    let version = node.metrics.kv_version().unwrap_or(status.version.clone());

    vec![
        cluster.name_of(node).into(),
        role(status).into(),
        cluster.entries_behind(node).into(),
        writes.map(|(puts, deletes)| puts + deletes).into(),
        rate("etcd_debugging_mvcc_total_put_size_in_bytes"),
        rate("etcd_mvcc_range_total"),
        slowest("etcd_server_request_duration_seconds"),
        status.db_size.into(),
        days.into(),
        slowest("etcd_disk_wal_fsync_duration_seconds"),
        rate("process_cpu_seconds_total"),
        now("process_resident_memory_bytes"),
        now("etcd_debugging_mvcc_watcher_total"),
        rate("etcd_debugging_mvcc_events_total"),
        rate("etcd_debugging_lease_granted_total"),
        version.into(),
        status.raft_term.into(),
    ]
}

/// Returns who is served and who waits, summed over all members. etcd has no metric per client, so there it returns
/// the methods.
pub(crate) fn clients(cluster: &Cluster) -> Sheet {
    let nodes = || cluster.alive().map(|(node, _)| node);
    if nodes().any(MemberProbe::is_etcd) {
        return methods(cluster);
    }

    let row = |load: Load| {
        vec![
            load.client.into(),
            load.priority.into(),
            load.calls.into(),
            load.work.into(),
            load.waiting.into(),
            load.memory.into(),
            load.rejected.into(),
        ]
    };

    Sheet {
        name: "clients",
        figures: &[
            (Name("CLIENT"), "client", Plain),
            (Name("PRIORITY"), "priority", Plain),
            (Number("CALLS/S"), "calls_per_second", Plain),
            (Number("WORK"), "working_threads", Share),
            (Number("WAITING"), "waiting_calls", Average),
            (Number("MEMORY"), "memory_bytes", Bytes),
            (Number("REJECTED/S"), "rejected_per_second", Plain),
        ],
        rows: Load::on(nodes()).into_iter().map(row).collect(),
    }
}

/// Returns the requests per second of each method that was ever called, including those on streams.
fn methods(cluster: &Cluster) -> Sheet {
    let metric = "grpc_server_msg_received_total";
    let label = "grpc_method";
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
    let row = |(method, rate): (String, f64)| vec![rate.into(), method.into()];
    Sheet {
        name: "methods",
        figures: &[
            (Number("CALLS/S"), "calls_per_second", Plain),
            (
                Name("METHOD (etcd does not name its clients)"),
                "method",
                Plain,
            ),
        ],
        rows: rates.into_iter().map(row).collect(),
    }
}
