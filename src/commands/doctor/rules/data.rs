//! Rules about stored data: corruption, quota, compaction and disk space.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_api::etcdserverpb::{AlarmType, HashKvResponse};
use kv_api::fence::{Fence, Stage};
use kv_client::Metrics;
use kv_interfaces::disk_space;
use kv_text::{human_size, quote_for_shell};

use super::addresses::NAME_ALL_MEMBERS;
use super::finding::{Finding, Level, each, each_status, finding};
use crate::cluster::{Cluster, HashError, MemberProbe, age};
use crate::text::{list, rounded_duration};

/// Returns the names of the members that have raised the alarm `kind`.
fn alarm(cluster: &Cluster, kind: AlarmType) -> Vec<String> {
    let raised = cluster.alarms.iter().filter(|alarm| alarm.alarm() == kind);
    let raised = raised.filter(|alarm| Fence::of(alarm).is_none());
    raised.map(|alarm| cluster.name(alarm.member_id)).collect()
}

/// Returns a warning and, in a line of its own, the command that compacts all history.
fn compaction(cluster: &Cluster) -> String {
    let revision = cluster.revision();
    let compacted = |node: &MemberProbe| node.metrics.get("etcd_debugging_mvcc_compact_revision");
    if cluster
        .running()
        .any(|node| compacted(node) >= Some(revision as f64))
    {
        // A second compaction at this revision would fail.
        "The history is already compacted.".into()
    } else {
        format!(
            "A compaction keeps the current values, but deletes all older versions. They can then no longer be read, \
             watched or restored with kv undo.\nkv compaction {revision}"
        )
    }
}

/// Returns how to save the data of a member that differs, how to replace it, and what that loses.
fn replacement(cluster: &Cluster) -> String {
    let steps = if cluster.runs_kv() {
        "stop it, move its data directory away, and start it with the same command as always."
    } else {
        "remove it from the cluster, move its data directory away, and add it again."
    };
    format!(
        "Which data is right cannot be seen from here. The member that differs may have the only copy of some writes.\n\
         First save its data:  kv snapshot save FILE --endpoints=ITS_URL\n\
         To read from one member:  kv get KEY --consistency=s --endpoints=ITS_URL\n\
         Replacing a member loses the writes that only this member has, even acknowledged ones. Only if you need none \
         of them, {steps}"
    )
}

pub(crate) fn no_space(cluster: &Cluster) -> Vec<Finding> {
    let names = alarm(cluster, AlarmType::Nospace);
    if names.is_empty() {
        return Vec::new();
    }
    vec![finding(
        Level::Broken,
        "The database has reached its quota, and writes fail",
        format!("alarm NOSPACE of {}", list(&names)),
        format!(
            "{}\n{}\nkv defrag --cluster\nkv alarm disarm\n\
             To keep the history, start the members with a higher --quota-backend-bytes, and only disarm the alarm.\n\
             To see which keys take the space:  kv du",
            forecast(cluster),
            compaction(cluster)
        ),
    )]
}

/// Says whether and when the members clear their NOSPACE alarms.
fn forecast(cluster: &Cluster) -> String {
    let alarms = cluster
        .alarms
        .iter()
        .filter(|alarm| alarm.alarm() == AlarmType::Nospace);
    let times = alarms.map(|alarm| {
        let node = cluster.running().find(|node| {
            cluster
                .member_of(node)
                .is_some_and(|own| own.id == alarm.member_id)
        })?;
        u64::try_from(node.metrics.get("kv_quota_recovery_seconds")? as i64).ok()
    });

    match Option::<Vec<u64>>::from_iter(times) {
        None => "The cluster will not recover by itself. If the current keys fill the quota, delete some first, and run the \
                 doctor again: the steps below free only the history.".into(),
        Some(times) if times.contains(&0) => {
            "The members are still checking whether they can recover by themselves.".into()
        }
        Some(times) => format!(
            "The cluster will recover by itself within about {} s. To recover at once, take these steps.",
            times.iter().max().unwrap_or(&0)
        ),
    }
}

pub(crate) fn corrupt(cluster: &Cluster) -> Vec<Finding> {
    let names = alarm(cluster, AlarmType::Corrupt);
    if names.is_empty() {
        return Vec::new();
    }
    vec![finding(
        Level::Broken,
        "Members have different data, and writes fail",
        format!("alarm CORRUPT of {}", list(&names)),
        format!(
            "{}\nFinally, allow writes again:  kv alarm disarm",
            replacement(cluster)
        ),
    )]
}

/// Finds members that have damaged records, or whose damaged data was replaced within the last day.
pub(crate) fn damaged(cluster: &Cluster) -> Vec<Finding> {
    each(cluster, |node, name| {
        // The hash reads all data, so it can find damage that the earlier status lacks.
        let from_hash = cluster.hashes.iter().find_map(|(id, hash)| match hash {
            Err(HashError::Damaged(error)) if Some(*id) == node.id() => Some(&error[..]),
            _ => None,
        });
        if let Some(error) = node.damage().or(from_hash) {
            let problem = format!("{name} has damaged data");
            let fix = "Follow this guide:  docs/guides/damage.md";
            return Some(finding(Level::Broken, problem, error, fix));
        }

        let since = node.age_of("kv_damage_repaired_timestamp_seconds")?;
        (since < Duration::from_secs(24 * 3600)).then(|| {
            finding(
                Level::Risk,
                format!("{name} had damaged data, or an older copy of its data"),
                format!(
                    "the other members replaced its data {} ago",
                    rounded_duration(since)
                ),
                "Keep its former files, in member/snap/old.* and member/wal/old.*. If other members have lost data too, they \
                 may have the only copy of some writes.\n\
                 Its log names the cause. After damage, check its disk:  dmesg | grep -i 'i/o error'",
            )
        })
    })
}

/// Explains the CORRUPT alarms that `kv adopt follow` raises on purpose, to block writes during a migration.
pub(crate) fn migration(cluster: &Cluster) -> Vec<Finding> {
    let stages = cluster
        .alarms
        .iter()
        .filter_map(Fence::of)
        .map(|fence| fence.stage);
    let (problem, fix) = match stages.max() {
        None => return Vec::new(),
        Some(Stage::Following) => (
            "This cluster is a copy that follows another one, and writes fail",
            "To let it take over:  kv adopt follow --cut-over --from=SOURCE --to=COPY",
        ),
        Some(Stage::Blocked) => (
            "A cut-over to another cluster has not finished, and writes fail",
            "Run the same command again:  kv adopt follow --from=SOURCE --to=COPY",
        ),
        Some(Stage::Retired) => (
            "Another cluster has taken over: writes fail, and reads are outdated",
            "Move the clients to that cluster. To return, run kv adopt follow with this cluster as --to. Do not \
             disarm the alarm: the other cluster would lack the writes to this one.",
        ),
    };

    let evidence = "alarm CORRUPT, raised by kv adopt follow; the data is not damaged";
    vec![finding(Level::Broken, problem, evidence, fix)]
}

/// Finds members whose hashes differ at the same revision.
pub(crate) fn data_differs(cluster: &Cluster) -> Vec<Finding> {
    let hashes = cluster.hashes.iter();
    let hashes: Vec<(u64, &HashKvResponse)> = hashes
        .filter_map(|(id, hash)| Some((*id, hash.as_ref().ok()?)))
        .collect();

    // Hashes are comparable only after the same compaction, and members do not all compact at the same moment.
    let compactions: BTreeSet<i64> = hashes
        .iter()
        .map(|(_, response)| response.compact_revision)
        .collect();
    let clusters = cluster.alive().filter_map(|(_, status)| status.header);
    let clusters: BTreeSet<u64> = clusters.map(|header| header.cluster_id).collect();

    let agree = |hash: u32| {
        hashes
            .iter()
            .filter(|(_, response)| response.hash == hash)
            .count()
    };
    let most = hashes
        .iter()
        .map(|(_, response)| agree(response.hash))
        .max();
    let most = most.unwrap_or_default();
    let are_comparable = compactions.len() == 1 && clusters.len() == 1;
    let all_agree = most == hashes.len();
    if !are_comparable || all_agree {
        return Vec::new();
    }

    let lines = hashes.iter().map(|(id, response)| {
        let name = cluster.name(*id);
        format!(
            "{name}: hash {:08x} at revision {}",
            response.hash, response.hash_revision
        )
    });

    let wrong = hashes
        .iter()
        .filter(|(_, response)| agree(response.hash) < most);
    let wrong: Vec<String> = wrong.map(|(id, _)| cluster.name(*id)).collect();
    let problem = if most > cluster.members.len() / 2 {
        format!("{} has other data than the majority", list(&wrong))
    } else {
        "The members have different data".to_string()
    };

    let evidence = Vec::from_iter(lines).join("\n");
    let fix = format!("{} Replace one member at a time.", replacement(cluster));
    vec![finding(Level::Broken, problem, evidence, fix)]
}

pub(crate) fn not_compared(cluster: &Cluster) -> Vec<Finding> {
    let mut lines = Vec::new();
    let mut all_denied = true;
    for (id, hash) in &cluster.hashes {
        if let Err(HashError::Denied(error) | HashError::Other(error)) = hash {
            lines.push(format!("{}: {error}", cluster.name(*id)));
            all_denied &= matches!(hash, Err(HashError::Denied(_)));
        }
    }
    if lines.is_empty() {
        return Vec::new();
    }

    let distrusted = cluster.alive().filter(|(node, _)| node.distrust.is_some());
    let distrusted: Vec<u64> = distrusted.filter_map(|(node, _)| node.id()).collect();
    let mut hashes = cluster.hashes.iter();
    let is_withheld = hashes.all(|(id, hash)| hash.is_ok() || distrusted.contains(id));

    vec![finding(
        Level::Note,
        "It is unknown whether all members have the same data",
        lines.join("\n"),
        match all_denied {
            true if is_withheld => NAME_ALL_MEMBERS,
            true => "Only a user with the role root can compare them:  --user=root",
            false => {
                "To compare them with more time:  kv endpoint hashkv --cluster --command-timeout=1m"
            }
        },
    )]
}

pub(crate) fn nearly_full(cluster: &Cluster) -> Vec<Finding> {
    each_status(cluster, |_, status, name| {
        let used = status.db_size_in_use.max(0);
        let quota = status.db_size_quota;
        let near = quota > 0 && used > quota / 5 * 4;
        near.then(|| {
            let used = human_size(used as u64);
            let quota = human_size(quota as u64);
            finding(
                Level::Risk,
                format!("The database of {name} is nearly full; at its quota, writes fail"),
                format!("{used} of {quota} are in use"),
                format!(
                    "{}\nTo compact regularly, start the members with --auto-compaction-retention.",
                    compaction(cluster)
                ),
            )
        })
    })
}

pub(crate) fn quotas_differ(cluster: &Cluster) -> Vec<Finding> {
    let mut quotas: BTreeMap<i64, Vec<String>> = BTreeMap::new();
    for (node, status) in cluster
        .alive()
        .filter(|(_, status)| status.db_size_quota != 0)
    {
        quotas
            .entry(status.db_size_quota)
            .or_default()
            .push(cluster.name_of(node));
    }
    if quotas.len() < 2 {
        return Vec::new();
    }

    let lines = quotas
        .iter()
        .map(|(quota, names)| match u64::try_from(*quota) {
            Ok(bytes) => format!("{}: {}", list(names), human_size(bytes)),
            Err(_) => format!("{}: no quota", list(names)),
        });
    vec![finding(
        Level::Risk,
        "The members have different quotas, and the lowest one stops the writes of all",
        Vec::from_iter(lines).join("\n"),
        "Start all members with the same --quota-backend-bytes, one at a time.",
    )]
}

/// Finds members that have compacted, defragmented or cleared an alarm by themselves since they started.
pub(crate) fn quota_recovery(cluster: &Cluster) -> Vec<Finding> {
    each(cluster, |node, name| {
        let actions = node.metrics.by_label("kv_quota_recoveries_total", "action");
        let taken = actions.iter().filter(|(_, count)| *count > 0.0);
        let taken: Vec<String> = taken
            .map(|(action, count)| format!("{action} {count}"))
            .collect();

        (!taken.is_empty()).then(|| {
            finding(
                Level::Note,
                format!("{name} has come near its quota, and has started a recovery"),
                format!("actions since its start: {}", taken.join(", ")),
                "To choose how much history is kept, start the members with --auto-compaction-retention.\n\
                 To keep more, raise --quota-backend-bytes. To see which keys take the space:  kv du",
            )
        })
    })
}

pub(crate) fn unused_space(cluster: &Cluster) -> Vec<Finding> {
    const UNUSED_BYTES: i64 = 100 << 20;
    each_status(cluster, |node, status, name| {
        let unused = status.db_size - status.db_size_in_use;
        let much = unused > UNUSED_BYTES && unused > status.db_size / 2;
        much.then(|| {
            let unused = unused as u64;
            let all = status.db_size as u64;
            finding(
                Level::Note,
                format!("The database of {name} has much unused space"),
                format!("{} of {}", human_size(unused), human_size(all)),
                format!("kv defrag --endpoints={}", quote_for_shell(&node.endpoint)),
            )
        })
    })
}

pub(crate) fn never_compacted(cluster: &Cluster) -> Vec<Finding> {
    const REVISIONS_KEPT: i64 = 100_000;
    const LONGEST_INTERVAL: Duration = Duration::from_secs(24 * 3600);
    each_status(cluster, |node, status, _| {
        let revision = status.header.unwrap_or_default().revision;
        let last = node.metrics.get("etcd_debugging_mvcc_db_compaction_last");
        let compacted = node.metrics.get("etcd_debugging_mvcc_compact_revision")?;
        let kept = revision - compacted.max(0.0) as i64;

        let is_half_full = status.db_size_quota > 0 && status.db_size_in_use > status.db_size_quota / 2;
        let is_much = kept > REVISIONS_KEPT || is_half_full;
        let last = last.unwrap_or_default();
        let is_first = last == 0.0 && compacted <= 0.0;

        // A compaction is overdue after a day. A restarted member has forgotten its last compaction, so count from its
        // start.
        let start = node.metrics.get("process_start_time_seconds").unwrap_or_default();
        let since = age(last.max(start));
        let is_late = kept > REVISIONS_KEPT && last.max(start) > 0.0 && since > LONGEST_INTERVAL;

        let evidence = if is_first {
            format!("{revision} revisions, and no compaction")
        } else {
            format!("{kept} revisions, and no compaction for {}", rounded_duration(since))
        };
        (is_much && is_first || is_late).then(|| {
            finding(
                Level::Risk,
                "Old revisions are not removed, and will fill the database",
                evidence,
                format!(
                    "{}\nTo compact regularly, start the members with --auto-compaction-retention=8h.",
                    compaction(cluster)
                ),
            )
        })
    })
    .into_iter()
    .take(1)
    .collect()
}

pub(crate) fn disk_full(cluster: &Cluster) -> Vec<Finding> {
    const LITTLE_BYTES: u64 = 1 << 30;
    let report = |node: &MemberProbe| {
        let name = cluster.name_of(node);
        let free = node
            .metrics
            .get("kv_disk_free_bytes")
            .map(|bytes| bytes as u64);
        let evidence = free.map_or("its status reports that".into(), |free| {
            format!("{} are free for its data or its log", human_size(free))
        });
        let fix = "Delete or move other files, or enlarge the disk:  df -h";

        let is_full = node.has_full_disk();
        if !is_full && free? >= disk_space::LOW_BYTES {
            let problem = format!("The disk of {name} has less than 1 GiB of free space");
            return (free? < LITTLE_BYTES).then(|| finding(Level::Risk, problem, evidence, fix));
        }

        let consequence = if is_full && node.lacks_disk_space() {
            ", and writes fail"
        } else {
            ""
        };
        Some(finding(
            if is_full { Level::Broken } else { Level::Risk },
            format!("The disk of {name} is nearly full{consequence}"),
            evidence,
            format!(
                "{fix}\nIf that is impossible, delete keys and history:  docs/guides/monitoring.md#a-disk-is-full"
            ),
        ))
    };
    cluster.running().filter_map(report).collect()
}

/// Finds clients that keep asking for old revisions. A single such error is normal, and its client reads again.
pub(crate) fn compacted(cluster: &Cluster) -> Vec<Finding> {
    let failed_reads = |sample: &Metrics| {
        let calls = sample.by_labels("grpc_server_handled_total", ["grpc_method", "grpc_code"]);
        let failed = calls
            .iter()
            .filter(|(labels, _)| *labels == ["Range", "OutOfRange"]);
        failed.map(|(_, count)| count).sum::<f64>()
    };

    each(cluster, |node, name| {
        let oldest = node.metrics.get("etcd_debugging_mvcc_compact_revision")?;
        let reads = (failed_reads(&node.metrics) - failed_reads(&node.before)) / node.interval();
        let watches = node.rate("kv_watches_compacted_total").unwrap_or_default();
        (oldest > 0.0 && reads + watches > 0.0).then(|| {
            finding(
                Level::Risk,
                format!("Clients of {name} ask for revisions that are compacted, or that do not exist yet"),
                format!("{reads:.1} reads and {watches:.1} watches fail each second; the oldest revision is {oldest}"),
                "Such a client must read its keys again, and watch from the revision of that read. Restart it if it does not.\n\
                 To keep more history, raise --auto-compaction-retention.",
            )
        })
    })
}

pub(crate) fn archive(cluster: &Cluster) -> Vec<Finding> {
    let Some(archive) = &cluster.archive else {
        return Vec::new();
    };

    let (level, problem) = match (&archive.problems[..], &archive.warnings[..]) {
        ([], []) => (Level::Note, "The archive is up to date."),
        ([], _) => (
            Level::Risk,
            "The archive has earlier data that the cluster may lack.",
        ),
        _ => (
            Level::Risk,
            "A restore from the archive may fail, or lose writes.",
        ),
    };
    let lines = archive
        .problems
        .iter()
        .chain([&archive.summary])
        .chain(&archive.warnings);
    let lines = Vec::from_iter(lines.map(String::as_str).filter(|line| !line.is_empty()));
    let fix = format!(
        "To see what can be restored:  kv archive status {}",
        quote_for_shell(&archive.url)
    );
    vec![finding(level, problem, lines.join("\n"), fix)]
}

pub(crate) fn heavy_prefix(cluster: &Cluster) -> Vec<Finding> {
    let report = |(prefix, keys, all): &(String, i64, i64)| {
        finding(
            Level::Note,
            format!("Most keys begin with {prefix}"),
            format!("{keys} of {all} keys"),
            "If this is not intended, find the client that writes them:  kv top --keys\nTo see how much space they take:  kv du",
        )
    };
    cluster.heaviest.iter().map(report).collect()
}
