//! Rules about membership: cluster size, names, learners, versions and restarts.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_api::etcdserverpb::Member;

use super::addresses::is_no_member;
use super::finding::{Finding, Level, each, finding};
use crate::cluster::{Cluster, MemberProbe, Silence, age};
use crate::text::{join, list, rounded_duration};

/// Finds a move between etcd and kv that has stopped halfway. The links between the two programs then look broken.
pub(crate) fn mixed_programs(cluster: &Cluster) -> Vec<Finding> {
    let names = |is_program: fn(&MemberProbe) -> bool| {
        let running = Vec::from_iter(cluster.running().filter(|node| is_program(node)));
        // A member of the minority does not serve clients after its start, so only its peer port has answered.
        let waiting = cluster
            .nodes
            .iter()
            .filter(|node| node.silence == Some(Silence::OtherProgram));
        let waiting = waiting.filter(|_| running.is_empty());
        let nodes = waiting.chain(running.iter().copied());
        Vec::from_iter(BTreeSet::from_iter(nodes.map(|node| cluster.name_of(node))))
    };
    let (kv, etcd) = (names(MemberProbe::is_kv), names(MemberProbe::is_etcd));
    if kv.is_empty() || etcd.is_empty() {
        return Vec::new();
    }

    vec![finding(
        Level::Broken,
        "Some members run etcd and others kv, and the two cannot talk to each other",
        format!("kv runs on {}, and etcd on {}", list(&kv), list(&etcd)),
        format!(
            "To finish the move, stop etcd on {}, and start kv there with the same flags:  docs/guides/cluster-from-etcd.md\n\
             To return to etcd instead:  docs/guides/back-to-etcd.md",
            list(&etcd)
        ),
    )]
}

pub(crate) fn single_member(cluster: &Cluster) -> Vec<Finding> {
    if cluster.voters().count() != 1 {
        return Vec::new();
    }
    vec![finding(
        Level::Note,
        "All data is on one member",
        "the cluster has one voting member",
        "Add members:  docs/guides/members.md\nOr take backups:  kv snapshot save FILE",
    )]
}

pub(crate) fn even_members(cluster: &Cluster) -> Vec<Finding> {
    let all = cluster.voters().count();
    if all == 0 || all % 2 == 1 {
        return Vec::new();
    }

    // Nothing is known about the data of a member that does not answer.
    let fix = if cluster.voters().all(|voter| cluster.has_status(voter)) {
        "Add a member, or remove one:  docs/guides/members.md"
    } else {
        "Fix the other problems in this list first."
    };
    vec![finding(
        Level::Note,
        format!("{all} members tolerate no more failures than {}", all - 1),
        "the number of voting members is even",
        fix,
    )]
}

pub(crate) fn never_started(cluster: &Cluster) -> Vec<Finding> {
    let absent = cluster
        .members
        .iter()
        .filter(|member| member.name.is_empty());
    let report = |member: &Member| {
        finding(
            Level::Risk,
            format!("Member {:x} has never started", member.id),
            format!(
                "it has no name; its peer address is {}",
                member.peer_urls.join(", ")
            ),
            format!(
                "If it runs, read its log. \
                 Check that it runs the same program as the others: etcd and kv cannot form one cluster. \
                 Otherwise start it with --initial-cluster-state=existing.\n\
                 Whether it has data cannot be seen from here. If this cluster was founded again or recovered, that may be \
                 the only copy of some writes.\n\
                 Only if its address is wrong, or its machine has no data, remove it:  kv member remove {:x}",
                member.id
            ),
        )
    };
    absent.map(report).collect()
}

pub(crate) fn force_flag(cluster: &Cluster) -> Vec<Finding> {
    const FIX: &str = "Remove it and --raise-revision from the member's unit or configuration file, and restart the member.";
    let strangers = cluster
        .nodes
        .iter()
        .filter(|node| is_no_member(cluster, node) && node.is_silent());
    let strangers = Vec::from_iter(strangers.map(|node| node.endpoint.clone()));

    each(cluster, |node, name| {
        node.metrics
            .get("kv_force_new_cluster")
            .filter(|is_set| *is_set == 1.0)?;
        let problem = format!("{name} runs with --force-new-cluster");
        if strangers.is_empty() {
            let evidence = "at its next start, the flag removes all other members again";
            return Some(finding(Level::Risk, problem, evidence, FIX));
        }
        Some(finding(
            Level::Broken,
            problem + ", which has removed all other members",
            format!("no member has the address {}", join(&strangers, "or")),
            format!(
                "{FIX}\nThe removed members may have writes that it lacks, so delete none of their data.\n\
                 To read it, and to add them again:  docs/guides/members.md#if-a-member-does-not-start"
            ),
        ))
    })
}

pub(crate) fn next_start(cluster: &Cluster) -> Vec<Finding> {
    each(cluster, |node, name| {
        let parts = node.metrics.by_label("kv_next_start_fails", "part");
        let (part, _) = parts.into_iter().find(|(_, is_broken)| *is_broken > 0.0)?;
        let fix = if part == "log" {
            "Restart or replace no other member. First save its data:  kv snapshot save FILE --endpoints=ITS_URL\n\
             If the others have a quorum without it, then restart it: it gets all data from them. If it does not start, \
             move its directories aside, and start it with --initial-cluster-state=existing.\n\
             Without that quorum, stop the clients, save its data again, and restore that file:  docs/guides/backup.md#restore-a-cluster"
        } else {
            "Put back or correct the files, and restart no member before this finding is gone."
        };

        Some(finding(
            Level::Risk,
            format!("The next start of {name} would fail, because it cannot use its {part}"),
            "it has read them again; its log has the error, in the line \"the next start of this member would fail\"",
            fix,
        ))
    })
}

/// Finds members that have lost their data. That is a risk for a day: the disk may only not be mounted.
pub(crate) fn rebuilt(cluster: &Cluster) -> Vec<Finding> {
    each(cluster, |node, name| {
        let since = node.age_of("process_start_time_seconds")?;
        let is_recent = since < Duration::from_secs(24 * 3600);
        (node.metrics.get("kv_rebuilt_from_empty_directory") == Some(1.0)).then(|| {
            finding(
                if is_recent { Level::Risk } else { Level::Note },
                format!("{name} has found its data directory empty, and has rebuilt itself from the other members"),
                format!("it has started {} ago, and has got a new ID", rounded_duration(since)),
                "If you have replaced its disk, all is well. Otherwise check that its volume is mounted:  findmnt -T DATA_DIR\n\
                 If it is not, stop the member, mount the volume, and start it. It then gets all data again. Do that for one \
                 member at a time, and before any reboot.",
            )
        })
    })
}

pub(crate) fn same_name(cluster: &Cluster) -> Vec<Finding> {
    let mut seen = BTreeSet::new();
    let named = cluster
        .members
        .iter()
        .filter(|member| !member.name.is_empty());
    let again = named.filter(|member| !seen.insert(&member.name));
    let report = |member: &Member| {
        finding(
            Level::Note,
            format!("Two members have the name {}", member.name),
            format!("one of them is {:x}", member.id),
            "Start one of them with another --name.",
        )
    };
    again.map(report).collect()
}

pub(crate) fn learner(cluster: &Cluster) -> Vec<Finding> {
    let learners = cluster.members.iter().filter(|member| member.is_learner);
    let report = |member: &Member| {
        let promote =
            |member: String| format!("When it has received all data:  kv member promote {member}");
        let fix = if member.name.is_empty() {
            promote(format!("{:x}", member.id))
        } else if member.client_urls.is_empty() {
            "It is still joining. If this stays, read its log: its disk may be nearly full.".into()
        } else {
            promote(kv_text::quote_for_shell(&member.name))
        };

        finding(
            Level::Note,
            format!("{} is a learner: it has no vote", cluster.name(member.id)),
            format!("its ID is {:x}", member.id),
            fix,
        )
    };
    learners.map(report).collect()
}

pub(crate) fn versions_differ(cluster: &Cluster) -> Vec<Finding> {
    let of_kv = cluster
        .alive()
        .filter_map(|(node, status)| node.metrics.versions(&status.version));
    let mut versions = BTreeSet::from_iter(of_kv);
    // etcd, and a member whose metrics cannot be read, show only the version of the API.
    if versions.len() < 2 {
        versions = cluster
            .alive()
            .map(|(_, status)| status.version.clone())
            .collect();
    }
    if versions.len() < 2 {
        return Vec::new();
    }

    vec![finding(
        Level::Note,
        "The members run different versions",
        list(&Vec::from_iter(versions)),
        "Finish the upgrade, one member at a time: docs/guides/upgrade.md",
    )]
}

pub(crate) fn downgrade(cluster: &Cluster) -> Vec<Finding> {
    let downgrades = cluster
        .alive()
        .filter_map(|(_, status)| status.downgrade_info.as_ref());
    let under_way = downgrades.into_iter().find(|info| info.enabled);
    let report = |version: &str| {
        finding(
            Level::Note,
            format!("A downgrade to {version} is in progress"),
            "the members' status",
            "Finish it, or cancel it:  kv downgrade cancel",
        )
    };
    under_way
        .map(|info| report(&info.target_version))
        .into_iter()
        .collect()
}

/// Finds members that restarted while others kept running. A recent start of the whole cluster is not reported.
pub(crate) fn recent_restarts(cluster: &Cluster) -> Vec<Finding> {
    const JUST_STARTED: Duration = Duration::from_secs(60);
    let ages = cluster.alive().filter_map(|(node, _)| {
        let start = node.metrics.get("process_start_time_seconds")?;
        Some((cluster.name_of(node), age(start)))
    });
    let (young, old): (Vec<_>, Vec<_>) = ages.partition(|(_, age)| *age < JUST_STARTED);
    if young.is_empty() || old.is_empty() {
        return Vec::new();
    }

    let since = young
        .iter()
        .map(|(name, age)| format!("{name} {} ago", rounded_duration(*age)));
    vec![finding(
        Level::Note,
        "A member was restarted",
        Vec::from_iter(since).join(", "),
        "If this was not planned, read its log. To check for lack of memory:  dmesg | grep -i oom",
    )]
}
