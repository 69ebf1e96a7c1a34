//! Runs the rules of `doctor`, and ranks their findings. A rule is a plain function of the [`Cluster`].
//!
//! An operator reads the texts during an incident, so they are short: the problem is one sentence, the evidence is numbers
//! and names, and the fix is commands.
//!
//! Many causes look alike from outside. With two hanging disks, the leader cannot commit, as with two broken links. So
//! what a member says about itself comes first, and advice about the network or a recovery is only a [guess](Finding::guess).

mod addresses;
mod consensus;
mod data;
mod finding;
mod members;
mod network;
mod performance;
#[cfg(test)]
mod tests;

use kv_cmdline::suggestion;
use serde_json::{Value, json};

pub use self::finding::{Finding, Level};
use crate::cluster::{Cluster, MemberProbe};
use crate::links::Link;

/// A rule, with its name in the JSON output.
type Rule = (&'static str, fn(&Cluster) -> Vec<Finding>);

/// The other rules assume one cluster of one program. Here, their advice could delete the only copy of some writes.
const EXCLUSIVE: &[Rule] = &[
    ("clusters-differ", consensus::clusters_differ),
    ("other-cluster", consensus::other_cluster),
    ("mixed-programs", members::mixed_programs),
];

/// The causes of an outage that are shown beside another cluster, because their advice replaces no member's data.
const BESIDE_OTHER_CLUSTER: &[&str] = &["certificate", "disk-full", "no-space", "memory-full"];

/// Causes that a member reports, or that its certificate or its data shows.
const CAUSES: &[Rule] = &[
    ("stalled", performance::stalled),
    ("certificate", addresses::certificate),
    ("peer-certificates", addresses::peer_certificates),
    (
        "unsupported-certificate",
        addresses::unsupported_certificate,
    ),
    ("stale-key", addresses::stale_key),
    ("disk-full", data::disk_full),
    ("data-differs", data::data_differs),
    ("corrupt", data::corrupt),
    ("damaged", data::damaged),
    ("migration", data::migration),
    ("no-space", data::no_space),
    ("memory-full", performance::memory_full),
    ("wrong-peer-url", addresses::wrong_peer_url),
    ("slow-log", performance::slow_log),
    ("slow-storage", performance::slow_storage),
    ("slow-apply", performance::slow_apply),
    ("client-rejected", performance::client_rejected),
    ("compacted", data::compacted),
    ("next-start", members::next_start),
    ("force-flag", members::force_flag),
    ("rebuilt", members::rebuilt),
];

/// All other rules. What the doctor cannot reach or see comes before the links, and those before their consequences.
const OTHERS: &[Rule] = &[
    ("proxy", addresses::proxy),
    ("tls", addresses::tls),
    ("no-quorum", consensus::no_quorum),
    ("unreachable", addresses::unreachable),
    ("unmeasured", addresses::unmeasured),
    ("not-a-member", addresses::not_a_member),
    ("broken-link", network::broken_link),
    ("blocked", network::blocked),
    ("unknown-caller", addresses::unknown_caller),
    ("quorum-unknown", consensus::quorum_unknown),
    ("no-leader", consensus::no_leader),
    ("unhealthy", addresses::unhealthy),
    ("no-agreement", consensus::no_agreement),
    ("reads-fail", consensus::reads_fail),
    ("proposals-fail", consensus::proposals_fail),
    ("slow-network", performance::slow_network),
    ("noisy-client", performance::noisy_client),
    ("leaders-differ", consensus::leaders_differ),
    ("slow-agreement", consensus::slow_agreement),
    ("not-compared", data::not_compared),
    ("nearly-full", data::nearly_full),
    ("quotas-differ", data::quotas_differ),
    ("quota-recovery", data::quota_recovery),
    ("unused-space", data::unused_space),
    ("no-redundancy", consensus::no_redundancy),
    ("single-member", members::single_member),
    ("even-members", members::even_members),
    ("never-started", members::never_started),
    ("same-name", members::same_name),
    ("learner", members::learner),
    ("lagging", performance::lagging),
    ("versions-differ", members::versions_differ),
    ("downgrade", members::downgrade),
    ("clock", addresses::clock),
    ("client-certificate", addresses::client_certificate),
    ("key-rotation", addresses::key_rotation),
    ("unfinished-tls", addresses::unfinished_tls),
    ("shared-ca", addresses::shared_ca),
    ("wrong-address", addresses::wrong_address),
    ("local-address", addresses::local_address),
    ("elections", consensus::elections),
    ("proposals-wait", performance::proposals_wait),
    ("watchers-behind", performance::watchers_behind),
    ("lease-storm", performance::lease_storm),
    ("never-compacted", data::never_compacted),
    ("few-files", performance::low_file_limit),
    ("heavy-prefix", data::heavy_prefix),
    ("plain-passwords", addresses::plain_passwords),
    ("open-peer-port", addresses::open_peer_port),
    ("unguarded", addresses::unguarded),
    ("hidden-members", addresses::hidden_members),
    ("young", members::recent_restarts),
];

/// The archive is judged in any case: it may be what is left.
const ARCHIVE: &[Rule] = &[("archive", data::archive)];

/// All findings, the most urgent first. Those of equal urgency have the order of their rules.
pub fn examine(cluster: &Cluster) -> Vec<(&'static str, Finding)> {
    let mut found = run(EXCLUSIVE, cluster);
    found.truncate(1);
    if found.is_empty() {
        found = run(CAUSES, cluster);
        let has_cause = found.iter().any(|(_, cause)| cause.level == Level::Broken);
        found.extend(run(OTHERS, cluster));
        for (_, finding) in &mut found {
            settle_guess(finding, has_cause);
        }
    }
    if matches!(found[..], [("other-cluster", _)]) {
        let mut causes = run(CAUSES, cluster);
        causes.retain(|(name, _)| BESIDE_OTHER_CLUSTER.contains(name));
        found.extend(causes);
    }
    if cluster.is_behind_proxy() {
        found.retain(|(name, _)| ["proxy", "clusters-differ"].contains(name));
    }
    found.extend(run(ARCHIVE, cluster));

    if let Some(endpoints) = working_endpoints(cluster) {
        let flag = suggestion::flag("endpoints", &endpoints);
        for (_, finding) in &mut found {
            finding.fix = suggestion::with_flags(&finding.fix, &flag);
        }
    }
    found.sort_by_key(|(_, finding)| finding.level);
    found
}

fn run(rules: &[Rule], cluster: &Cluster) -> Vec<(&'static str, Finding)> {
    let found = rules.iter().flat_map(|(name, rule)| {
        let findings = rule(cluster).into_iter();
        findings.map(move |finding| (*name, finding))
    });
    found.collect()
}

fn settle_guess(finding: &mut Finding, has_cause: bool) {
    let advice = match finding.guess.take() {
        None => return,
        Some(_) if has_cause => {
            "Fix the first problem in this list, which can cause this one. Then check again.".into()
        }
        Some(guess) => {
            format!("No member that answers names a cause, so the following is a guess.\n{guess}")
        }
    };
    finding.fix = format!("{}\n{advice}", finding.fix).trim_start().into();
}

/// Returns the members that can carry out a suggested command, if one of the user's endpoints cannot.
fn working_endpoints(cluster: &Cluster) -> Option<String> {
    let works = |node: &&MemberProbe| {
        let status = node.status.as_ref();
        let is_voter = status.is_some_and(|status| status.leader != 0 && !status.is_learner);
        let is_stuck = node.stall().or(node.blocked()).is_some();
        is_voter
            && !is_stuck
            && node.distrust.is_none()
            && addresses::served_peer_urls(node).is_none()
    };
    let mut named = cluster.nodes.iter().filter(|node| node.is_named);
    if cluster.is_split() || named.all(|node| works(&node)) {
        return None;
    }

    let working = cluster.nodes.iter().filter(works);
    Some(Vec::from_iter(working.map(|node| &node.endpoint[..])).join(","))
}

/// Adds the connection flags to the commands in the findings. Without them, a fix could change another cluster.
pub fn add_flags(findings: &mut [(&str, Finding)], flags: &str) {
    for (_, finding) in findings {
        finding.evidence = suggestion::with_flags(&finding.evidence, flags);
        finding.fix = suggestion::with_flags(&finding.fix, flags);
    }
}

/// The findings as JSON, for `kv doctor` and the console. If a link is broken, `links` lists all links.
pub fn to_json(cluster: &Cluster, findings: &[(&str, Finding)]) -> Value {
    let findings = findings.iter().map(|(name, finding)| {
        json!({
            "condition": name,
            "level": finding.level.name(),
            "problem": finding.problem,
            "evidence": finding.evidence,
            "fix": finding.fix,
        })
    });
    let mut report = json!({ "summary": cluster.summary(), "findings": Vec::from_iter(findings) });

    let links = cluster.links();
    if links.iter().any(Link::is_broken) {
        report["links"] = links.iter().map(|link| link.to_json(cluster)).collect();
    }
    report
}
