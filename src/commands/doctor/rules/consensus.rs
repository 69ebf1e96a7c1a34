//! Rules about consensus: cluster identity, quorum, leader and elections.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_interfaces::RECOVER_LOSS;
use kv_text::{format_duration, quote_for_shell};

use super::finding::{Finding, Level, each, each_status, finding};
use crate::cluster::{Cluster, Silence, age};
use crate::text::{list, rounded_duration};

const FIX_OTHERS: &str = "Fix the other problems in this list first.";

/// Returns the number of voters that may run, the total number of voters, and the quorum size.
fn quorum(cluster: &Cluster) -> (usize, usize, usize) {
    let all = cluster.voters().count();
    let alive = cluster
        .voters()
        .filter(|voter| cluster.may_run(voter))
        .count();
    (alive, all, all / 2 + 1)
}

/// Returns the names of the servers that report in `/health` that they have no leader.
fn leaderless(cluster: &Cluster) -> Vec<String> {
    let nodes = cluster.unhealthy().filter(|node| node.lacks_leader());
    nodes.map(|node| cluster.name_of(node)).collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Quorum {
    /// Also if no member answers, which other rules report.
    Likely,
    /// It depends on members that cannot be seen from here.
    Unknown,
    Lost,
}

/// A failed handshake or login never counts against the quorum. Otherwise a missing certificate would lead to a forced
/// recovery beside members that accept writes.
fn judge_quorum(cluster: &Cluster) -> Quorum {
    // A successful linearizable read proves a quorum, even if this client cannot reach a majority itself.
    if matches!(cluster.read, Some(Ok(_))) || cluster.nodes.iter().any(|node| node.is_healthy) {
        return Quorum::Likely;
    }

    let (alive, all, needed) = quorum(cluster);
    let answering = cluster.voters().filter(|voter| cluster.answers(voter));
    match all {
        0 => judge_without_member_list(cluster),
        _ if answering.count() >= needed => Quorum::Likely,
        _ if alive >= needed => Quorum::Unknown,
        _ => Quorum::Lost,
    }
}

/// With passwords, even the member list needs a quorum, for the login. A member without a leader may be the only one
/// that is cut off, so its metrics must show that too many of the others are down.
fn judge_without_member_list(cluster: &Cluster) -> Quorum {
    let leaderless = leaderless(cluster).len();
    let down = cluster
        .nodes
        .iter()
        .filter(|node| node.is_silent() && !node.is_unseen());
    let sizes = cluster
        .running()
        .filter_map(|node| node.metrics.get("etcd_network_known_peers"));
    let all = sizes
        .map(|size| size as usize)
        .max()
        .unwrap_or(cluster.nodes.len());

    match all.saturating_sub(down.count()) {
        _ if leaderless == 0 => Quorum::Likely,
        remaining if remaining > all / 2 => Quorum::Unknown,
        _ => Quorum::Lost,
    }
}

pub(crate) fn quorum_unknown(cluster: &Cluster) -> Vec<Finding> {
    if judge_quorum(cluster) != Quorum::Unknown {
        return Vec::new();
    }

    let unseen = Vec::from_iter(cluster.unseen().map(|node| cluster.name_of(node)));
    let (evidence, fix) = match &unseen[..] {
        [] => (
            format!(
                "no leader at {}, and the other members were not asked",
                list(&leaderless(cluster))
            ),
            "Run kv doctor with all members in --endpoints.",
        ),
        names => (
            format!(
                "a handshake or a login fails at {}, which may accept writes",
                list(names)
            ),
            "Run kv doctor with the certificate or the user that these members require. Force no recovery.",
        ),
    };
    let problem = "It cannot be seen from here whether the cluster has a quorum";
    vec![finding(Level::Risk, problem, evidence, fix)]
}

pub(crate) fn no_quorum(cluster: &Cluster) -> Vec<Finding> {
    if judge_quorum(cluster) != Quorum::Lost {
        return Vec::new();
    }

    // A member that has restarted without a quorum serves no clients, so neither its cause nor its revision is known here.
    let waiting = cluster.nodes.iter();
    let waiting = waiting.filter(|node| node.silence == Some(Silence::NotServing));
    let waiting = Vec::from_iter(waiting.map(|node| cluster.name_of(node)));
    let (alive, all, needed) = quorum(cluster);
    if all > 0 && alive + waiting.len() >= needed {
        return vec![finding(
            Level::Broken,
            "Too few members serve clients, and the cause cannot be seen from here",
            format!(
                "connections are accepted, but no clients are served at {}",
                list(&waiting)
            ),
            "Start the members that are down. For the others, find the last error of their logs here:  \
             docs/guides/members.md#if-a-member-does-not-start\n\
             A member that has lost its data does not count for the quorum. If too few have data:  \
             docs/guides/members.md#recover-from-a-lost-quorum",
        )];
    }

    let down = cluster.voters().filter(|member| !cluster.may_run(member));
    let down: Vec<String> = down.map(|member| cluster.name(member.id)).collect();
    let (problem, evidence) = match all {
        0 => (
            "No quorum: logins, writes and linearizable reads fail".into(),
            format!("no leader at {}", list(&leaderless(cluster))),
        ),
        _ => (
            format!(
                "No quorum: {alive} of {all} members answer, {needed} are needed. Writes and linearizable reads fail"
            ),
            format!("no answer from {}", list(&down)),
        ),
    };

    let mut guess = "If they run, repair the network.".to_string();
    let voters = cluster
        .running()
        .filter(|node| !node.status.as_ref().is_some_and(|status| status.is_learner));
    let revisions = voters.filter_map(|node| Some((node.revision()?, node)));
    if let Some((revision, node)) = revisions.max_by_key(|(revision, _)| *revision) {
        let name = cluster.name_of(node);
        let steps = if cluster.runs_kv() {
            format!(
                "{RECOVER_LOSS}. Disable the services of the lost members. Then, as the user of this member, run its usual \
                 command once with one more flag, for example:  kv server --config-file=FILE --recover"
            )
        } else {
            format!(
                "{RECOVER_LOSS}. Stop this member, and copy its data directory. Disable all others. Then start it once with \
                 --force-new-cluster."
            )
        };

        let choice = match &waiting[..] {
            [] => format!("{name}, which is at revision {revision}"),
            waiting => format!(
                "the member that has the highest revision. {name} is at {revision}. That of {} cannot be seen from \
                 here: read it in the log line \"no quorum\" there",
                list(waiting)
            ),
        };
        guess += &format!(
            "\nOnly if they are lost for good, continue with {choice}. {steps}\n\
             Restore a backup only if no member is left: that loses all writes since the backup."
        );
    }

    guess += "\nAll steps:  docs/guides/members.md#recover-from-a-lost-quorum";
    let fix = "Start the members that are down. That loses no write.";
    vec![finding(Level::Broken, problem, evidence, fix).with_guess(guess)]
}

pub(crate) fn no_redundancy(cluster: &Cluster) -> Vec<Finding> {
    let (alive, all, needed) = quorum(cluster);
    let has_lost_redundancy = all >= 3 && alive == needed && alive != all;
    if !has_lost_redundancy {
        return Vec::new();
    }

    // In kv, an added member votes once it has caught up. The member list does not tell it from a founder.
    let has_unstarted = cluster.voters().any(|voter| voter.name.is_empty());
    let (outcome, needed) = if has_unstarted && cluster.runs_kv() {
        let doubt = "and one that has never started counts only if it is a founder";
        ("may lose", doubt.into())
    } else {
        ("loses", format!("{needed} are needed"))
    };
    vec![finding(
        Level::Risk,
        format!("If one more member fails, the cluster {outcome} its quorum"),
        format!("{alive} of {all} members answer, {needed}"),
        if cluster.runs_kv() {
            "Start the member that is down, with the same command as always. If it has lost its disk, it gets the \
                 data from the others.\n\
                 Remove it only if its machine is lost:  docs/guides/members.md#replace-a-lost-machine"
        } else {
            "Start the member that is down. If its data is lost, remove it from the cluster, and add it again."
        },
    )]
}

pub(crate) fn no_leader(cluster: &Cluster) -> Vec<Finding> {
    if judge_quorum(cluster) == Quorum::Lost {
        return Vec::new();
    }
    each(cluster, |node, name| {
        let evidence = match &node.status {
            Some(status) => format!("its status names none, in raft term {}", status.raft_term),
            None => "its /health reports that".into(),
        };
        let guess = "Check that the members reach each other at their peer addresses:  kv member list -w table";
        let found = finding(Level::Broken, format!("{name} has no leader"), evidence, "");
        node.lacks_leader().then(|| found.with_guess(guess))
    })
}

pub(crate) fn leaders_differ(cluster: &Cluster) -> Vec<Finding> {
    let leaders = cluster.alive().map(|(_, status)| status.leader);
    let leaders: BTreeSet<u64> = leaders.filter(|leader| *leader != 0).collect();
    if leaders.len() < 2 {
        return Vec::new();
    }

    let names: Vec<String> = leaders.iter().map(|id| cluster.name(*id)).collect();
    vec![finding(
        Level::Risk,
        "The members follow different leaders",
        list(&names),
        "Check again in a few seconds. If this stays, some members cannot reach the others.",
    )]
}

pub(crate) fn clusters_differ(cluster: &Cluster) -> Vec<Finding> {
    if !cluster.is_split() {
        return Vec::new();
    }

    let backups = cluster
        .clusters()
        .into_iter()
        .zip(1..)
        .map(|(nodes, number)| {
            let newest = nodes
                .iter()
                .max_by_key(|node| (matches!(node.read, Some(Ok(_))), node.revision()));
            let endpoint = quote_for_shell(&newest.unwrap_or(&nodes[0]).endpoint);
            format!("\nkv snapshot save cluster-{number}.db --endpoints={endpoint}")
        });
    vec![finding(
        Level::Broken,
        "The endpoints belong to different clusters",
        cluster.describe_clusters(),
        format!(
            "Pass the endpoints of one cluster in --endpoints or ETCDCTL_ENDPOINTS.\n\
             If they should be one cluster, delete nothing: each may have writes that the other lacks.\n\
             Save each one, and then stop all but one:{}",
            String::from_iter(backups)
        ),
    )]
}

/// Finds a cluster that is not among the endpoints, but that a member has met.
pub(crate) fn other_cluster(cluster: &Cluster) -> Vec<Finding> {
    let mut evidence = Vec::new();
    for node in cluster.running() {
        let name = cluster.name_of(node);
        let labels = ["peer_urls", "has_leader"];
        for ([urls, has_leader], _) in node.metrics.by_labels("kv_other_cluster", labels) {
            let state = if has_leader == "true" {
                "has a leader"
            } else {
                "has no leader"
            };
            evidence.push(format!(
                "{name} finds a cluster that {state}, with the peer URLs {urls}"
            ));
        }
    }
    if evidence.is_empty() {
        return Vec::new();
    }

    vec![finding(
        Level::Broken,
        "Another cluster runs beside this one",
        evidence.join("\n"),
        "If it is unrelated, correct the address by which one reaches the other: in a member list, --join or --initial-cluster.\n\
         If they should be one cluster, delete nothing: each may have writes that the other lacks.\n\
         To compare them, run this command again with the client URLs of both in --endpoints. A member that has had no \
         leader since its start does not answer there: its log has its revision, in the line \"no quorum\".\n\
         This finding ends when you stop the side that you do not need. Its writes then stay only in its files: \
         docs/guides/outage.md",
    )]
}

pub(crate) fn no_agreement(cluster: &Cluster) -> Vec<Finding> {
    let Some(Err(problem)) = &cluster.read else {
        return Vec::new();
    };
    if cluster.alive().next().is_none() || judge_quorum(cluster) != Quorum::Likely {
        return Vec::new();
    }

    vec![finding(
        Level::Broken,
        "Linearizable reads fail",
        problem,
        format!(
            "{FIX_OTHERS} Until then, one member can serve reads, which may be outdated:  kv get KEY --consistency=s"
        ),
    )]
}

/// Finds members at which a read fails, while it may work at another. [`no_agreement`] reports that it works at none.
pub(crate) fn reads_fail(cluster: &Cluster) -> Vec<Finding> {
    if !matches!(cluster.read, Some(Ok(_))) && judge_quorum(cluster) != Quorum::Unknown {
        return Vec::new();
    }

    each_status(cluster, |node, status, name| {
        let error = node.read.as_ref()?.as_ref().err()?;
        let is_reported = status.leader == 0 || node.stall().or(node.blocked()).is_some();
        (!is_reported).then(|| {
            finding(
                Level::Broken,
                format!("Linearizable reads at {name} fail"),
                error,
                format!("{FIX_OTHERS} If there are none, read its log."),
            )
        })
    })
}

pub(crate) fn slow_agreement(cluster: &Cluster) -> Vec<Finding> {
    const SLOW_READ: Duration = Duration::from_millis(500);
    let Some(Ok(took)) = cluster.read else {
        return Vec::new();
    };
    if took < SLOW_READ {
        return Vec::new();
    }

    vec![finding(
        Level::Risk,
        "Linearizable reads are slow",
        format!("a read took {}", format_duration(took)),
        "Check disk, network and load of the leader:  kv top",
    )]
}

pub(crate) fn elections(cluster: &Cluster) -> Vec<Finding> {
    const CHANGES_PER_HOUR: f64 = 3.0;
    each(cluster, |node, name| {
        let changes = node.metrics.get("etcd_server_leader_changes_seen_total")?;
        let up = age(node.metrics.get("process_start_time_seconds")?);
        let hours = (up.as_secs_f64() / 3600.0).max(1.0);

        (changes / hours > CHANGES_PER_HOUR).then(|| {
            finding(
                Level::Risk,
                "The leader changes often, and writes wait each time",
                format!(
                    "{changes} changes in {}, counted by {name}",
                    rounded_duration(up)
                ),
                "Look for a slow disk, a slow network or an overloaded processor.",
            )
        })
    })
    .into_iter()
    .take(1)
    .collect()
}

pub(crate) fn proposals_fail(cluster: &Cluster) -> Vec<Finding> {
    each(cluster, |node, name| {
        let failing = node.rate("etcd_server_proposals_failed_total")?;
        (failing > 0.0).then(|| {
            finding(
                Level::Broken,
                format!("Writes at {name} fail"),
                format!("{failing:.1} fail each second"),
                FIX_OTHERS,
            )
        })
    })
}
