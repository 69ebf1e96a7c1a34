//! Rules about performance: slow disks and networks, lagging members, and overload.

use std::time::Duration;

use kv_text::human_size;

use super::finding::{Finding, Level, each, each_status, finding};
use crate::Load;
use crate::cluster::{Cluster, MemberProbe};
use crate::text::rounded_duration;

/// Minimum number of samples for the 99th percentile. With fewer, one outlier such as the first operation after startup
/// can dominate it.
const MIN_SAMPLES_FOR_P99: f64 = 1000.0;

/// Minimum number of samples for a reliable median.
const MIN_SAMPLES_FOR_MEDIAN: f64 = 20.0;

/// A sync of this many seconds can cause timeouts and elections. The default election timeout is twice as long.
const HARMFUL_SYNC: f64 = 0.5;

/// For this long, a sync of over a second counts as current. Such a disk may finish none between two samples.
const RECENT: Duration = Duration::from_secs(15);

pub(crate) fn stalled(cluster: &Cluster) -> Vec<Finding> {
    each(cluster, |node, name| {
        Some(finding(
            Level::Broken,
            format!("{name} makes no progress: {}", node.stall()?),
            "it reports that itself, in /health or in the metric kv_stalled",
            "Check its disk:  dmesg | tail; iostat -x 1\n\
             It continues by itself once the disk responds, and loses no write.\n\
             All steps:  docs/guides/monitoring.md#a-member-makes-no-progress",
        ))
    })
}

/// A time in a histogram that exceeds its limit.
struct Slowness {
    seconds: f64,
    is_current: bool,
    evidence: String,
}

/// Checks the histogram `metric` against `limit` seconds. Uses the operations between the two samples, or all since the
/// start if those were too few.
fn slowness(node: &MemberProbe, metric: &str, limit: f64) -> Option<Slowness> {
    let count = node.metrics.get(&format!("{metric}_count"));
    let count = count.unwrap_or_default();
    let recent = |share| node.metrics.quantile(metric, share, &node.before);
    let ever = |share| node.metrics.quantile(metric, share, &Default::default());
    // One or two operations count only if each was far above the limit.
    let fastest = node
        .metrics
        .quantile_of_at_least(1.0, metric, 0.01, &node.before);

    // Very slow operations produce few samples. If there are too few for the 99th percentile, use the median.
    let (seconds, share, is_current) = match (recent(0.99), recent(0.5), fastest) {
        (Some(value), ..) => (value, "p99", true),
        (_, Some(value), _) => (value, "median", true),
        (.., Some(value)) if value > 2.0 * limit => (value, "each", true),
        _ if count >= MIN_SAMPLES_FOR_P99 => (ever(0.99)?, "p99", false),
        _ if count >= MIN_SAMPLES_FOR_MEDIAN => (ever(0.5)?, "median", false),
        _ => return None,
    };

    let when = if is_current {
        "just now".to_string()
    } else {
        let age = node.age_of("process_start_time_seconds")?;
        format!("since its start {} ago", rounded_duration(age))
    };
    // A histogram gives the upper bound of a bucket. Each bucket is twice as long as the one before.
    let evidence = format!("{share} over {} ms {when} ({metric})", seconds * 500.0);
    (seconds > limit).then_some(Slowness {
        seconds,
        is_current,
        evidence,
    })
}

pub(crate) fn slow_log(cluster: &Cluster) -> Vec<Finding> {
    each(cluster, |node, name| {
        let last_slow = node.age_of("kv_slow_sync_timestamp_seconds");
        let (is_harmful, evidence) = match last_slow.filter(|age| *age < RECENT) {
            Some(age) => (
                true,
                format!("a sync took over a second {} ago", rounded_duration(age)),
            ),
            None => {
                let slow = slowness(node, "etcd_disk_wal_fsync_duration_seconds", 0.064)?;
                (
                    slow.is_current && slow.seconds >= HARMFUL_SYNC,
                    slow.evidence,
                )
            }
        };

        let is_cause = is_harmful && cluster.has_failures();
        Some(finding(
            if is_cause { Level::Broken } else { Level::Risk },
            format!("{name}: the disk syncs writes slowly"),
            evidence,
            "Find out what else uses the disk:  iostat -x 1\n\
             Or use a faster disk, or a separate one for the write-ahead log (--wal-dir).",
        ))
    })
}

fn slow(cluster: &Cluster, metric: &str, limit: f64, what: &str, fix: &str) -> Vec<Finding> {
    each(cluster, |node, name| {
        let evidence = slowness(node, metric, limit)?.evidence;
        Some(finding(
            Level::Risk,
            format!("{name}: {what}"),
            evidence,
            fix,
        ))
    })
}

pub(crate) fn slow_storage(cluster: &Cluster) -> Vec<Finding> {
    slow(
        cluster,
        "etcd_disk_backend_commit_duration_seconds",
        0.256,
        "the tables are written slowly",
        "Find out what else uses the disk:  iostat -x 1",
    )
}

pub(crate) fn slow_network(cluster: &Cluster) -> Vec<Finding> {
    slow(
        cluster,
        "etcd_network_peer_round_trip_time_seconds",
        0.1,
        "the network to the other members is slow",
        "If the members are far apart, raise --heartbeat-interval and --election-timeout on all of them.",
    )
}

pub(crate) fn lagging(cluster: &Cluster) -> Vec<Finding> {
    const ENTRIES_BEHIND: u64 = 1000;
    let newest = cluster
        .alive()
        .map(|(_, status)| status.raft_index)
        .max()
        .unwrap_or_default();
    each_status(cluster, |_, status, name| {
        let behind = newest.saturating_sub(status.raft_index);
        (behind > ENTRIES_BEHIND).then(|| {
            finding(
                Level::Risk,
                format!("{name} is behind the other members"),
                format!("{behind} log entries are missing"),
                "It catches up by itself, unless its disk or network is too slow for the writes.",
            )
        })
    })
}

pub(crate) fn slow_apply(cluster: &Cluster) -> Vec<Finding> {
    const ENTRIES_UNAPPLIED: u64 = 5000;
    each_status(cluster, |_, status, name| {
        let waiting = status.raft_index.saturating_sub(status.raft_applied_index);
        (waiting > ENTRIES_UNAPPLIED).then(|| {
            finding(
                Level::Broken,
                format!("{name} is overloaded, and rejects requests with \"too many requests\""),
                format!("{waiting} log entries are committed but not applied"),
                "Write less, or use a faster machine. To find the busiest keys:  kv top --keys",
            )
        })
    })
}

pub(crate) fn proposals_wait(cluster: &Cluster) -> Vec<Finding> {
    const PROPOSALS_WAITING: f64 = 1000.0;
    each(cluster, |node, name| {
        let waiting = node.metrics.get("etcd_server_proposals_pending")?;
        (waiting > PROPOSALS_WAITING).then(|| {
            finding(
                Level::Risk,
                format!("Writes queue up at {name}"),
                format!("{waiting} are pending"),
                "Disks or network are too slow for the writes:  kv top",
            )
        })
    })
}

/// Finds members whose memory is full in both samples. A burst can fill it for a moment.
pub(crate) fn memory_full(cluster: &Cluster) -> Vec<Finding> {
    each(cluster, |node, name| {
        let samples = [&node.before, &node.metrics];
        let stays_full = samples
            .iter()
            .all(|sample| sample.get("kv_memory_full") == Some(1.0));
        let limit = human_size(node.metrics.get("kv_memory_limit_bytes")? as u64);

        stays_full.then(|| {
            finding(
                Level::Broken,
                format!("{name} rejects writes for lack of memory"),
                format!("its data takes over 95% of the memory limit of {limit}"),
                "Raise --memory-limit, or delete keys and compact. To find many or large keys:  kv du",
            )
        })
    })
}

pub(crate) fn client_rejected(cluster: &Cluster) -> Vec<Finding> {
    each(cluster, |node, name| {
        let loads = Load::on([node]).into_iter();
        let load = loads.max_by(|a, b| a.rejected.total_cmp(&b.rejected))?;
        let held = human_size(load.memory as u64);

        (load.rejected > 0.0).then(|| {
            finding(
                Level::Risk,
                format!("{name} rejects calls of {} for lack of memory", load.client),
                format!("{:.1} each second; the client holds {held}", load.rejected),
                "Let the client send less at a time and read in pages, or raise --memory-limit. To see all clients:  kv top",
            )
        })
    })
}

/// Finds a client that takes most of the work or of the memory, while others wait.
pub(crate) fn noisy_client(cluster: &Cluster) -> Vec<Finding> {
    // Below these averages, the member is nearly idle: a quarter of a thread, and a tenth of a waiting call.
    const MIN_WORK: f64 = 0.25;
    const MIN_WAITING: f64 = 0.1;

    each(cluster, |node, name| {
        let loads = Load::on([node]);
        let all = |part: fn(&Load) -> f64| loads.iter().map(part).sum::<f64>();
        let work = all(|load| load.work);
        let memory = all(|load| load.memory);
        let others_waiting = |load: &Load| all(|load| load.waiting) - load.waiting;
        let min_memory = node.metrics.get("kv_memory_limit_bytes")? / 8.0;

        let noisy = loads.iter().find(|load| {
            let takes_most =
                load.work > MIN_WORK.max(work / 2.0) || load.memory > min_memory.max(memory / 2.0);
            let can_be_lowered = load.priority != "low" && load.client != "local";
            takes_most && can_be_lowered && others_waiting(load) > MIN_WAITING
        })?;

        let client = &noisy.client;
        let fix = if client.starts_with("user:") || client.starts_with("cert:") {
            format!("To serve other clients first, start all members with --priority={client}=low")
        } else {
            "To serve other keys first, start all members with --priority=prefix:PREFIX=low\n\
             To find the prefix:  kv top --keys"
                .into()
        };
        let evidence = format!(
            "{:.0} calls per second, {:.0}% of a thread and {} of memory; {:.1} other calls wait on average",
            noisy.calls,
            noisy.work * 100.0,
            human_size(noisy.memory as u64),
            others_waiting(noisy),
        );

        let problem = format!("{client} takes most of {name}, and other clients wait");
        Some(finding(Level::Note, problem, evidence, fix))
    })
}

pub(crate) fn watchers_behind(cluster: &Cluster) -> Vec<Finding> {
    each(cluster, |node, name| {
        let slow = node.metrics.get("etcd_debugging_mvcc_slow_watcher_total")?;
        let all = node.metrics.get("etcd_debugging_mvcc_watcher_total")?;
        (slow > 0.0 && slow >= all / 10.0).then(|| {
            finding(
                Level::Note,
                format!("Watchers at {name} are behind"),
                format!("{slow} of {all} have not received the newest events"),
                "Their clients read too slowly, or started at an old revision.",
            )
        })
    })
}

pub(crate) fn lease_storm(cluster: &Cluster) -> Vec<Finding> {
    const GRANTS_PER_SECOND: f64 = 500.0;
    each_status(cluster, |node, status, name| {
        let granted = node.rate("etcd_debugging_lease_granted_total")?;
        let leads = node.id() == Some(status.leader);
        (leads && granted > GRANTS_PER_SECOND).then(|| {
            finding(
                Level::Risk,
                "Clients create very many leases",
                format!("{granted:.0} each second, counted by {name}"),
                "A client should keep one lease alive and attach all of its keys to it.",
            )
        })
    })
}

pub(crate) fn low_file_limit(cluster: &Cluster) -> Vec<Finding> {
    each(cluster, |node, name| {
        let open = node.metrics.get("process_open_fds")?;
        let most = node.metrics.get("process_max_fds")?;
        (open > most * 0.8).then(|| {
            finding(
                Level::Risk,
                format!("{name} is near its limit of open files, and will reject connections"),
                format!("{open} of {most} are open"),
                "Raise LimitNOFILE= in its systemd unit, or ulimit -n.",
            )
        })
    })
}
