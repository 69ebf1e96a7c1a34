//! The rules of `doctor`: one function per condition, which returns the problem, its evidence and a fix.
//!
//! [`RULES`] lists all of them. An operator reads the texts during an incident, so they are short: the problem is one
//! sentence, the evidence is numbers and names, and the fix is commands.

mod addresses;
mod consensus;
mod data;
mod members;
mod network;
mod performance;
#[cfg(test)]
mod tests;

use std::time::Duration;

use kv_api::etcdserverpb::StatusResponse;
use kv_cmdline::suggestion;
use serde_json::{Value, json};

use super::cluster::{Cluster, MemberProbe};
use super::links::Link;

/// How urgent a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Requests fail now.
    Broken,
    /// Requests will fail after the next fault, or when a limit is reached.
    Risk,
    /// No immediate action is needed.
    Note,
}

impl Level {
    pub fn name(self) -> &'static str {
        match self {
            Level::Broken => "broken",
            Level::Risk => "risk",
            Level::Note => "note",
        }
    }
}

/// One problem that `doctor` has found. Its evidence and its fix may each have several lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub level: Level,
    pub problem: String,
    pub evidence: String,
    pub fix: String,
}

fn finding(
    level: Level,
    problem: impl Into<String>,
    evidence: impl Into<String>,
    fix: impl Into<String>,
) -> Finding {
    Finding {
        level,
        problem: problem.into(),
        evidence: evidence.into(),
        fix: fix.into(),
    }
}

type Rule = fn(&Cluster) -> Vec<Finding>;

/// Every rule, with its name in the JSON output. Findings of equal urgency appear in this order, so causes are listed
/// before their consequences.
pub(crate) const RULES: &[(&str, Rule)] = &[
    ("clusters-differ", consensus::clusters_differ),
    ("mixed-programs", members::mixed_programs),
    ("proxy", addresses::proxy),
    ("tls", addresses::tls),
    ("unknown-caller", addresses::unknown_caller),
    ("peer-certificates", addresses::peer_certificates),
    (
        "unsupported-certificate",
        addresses::unsupported_certificate,
    ),
    ("no-quorum", consensus::no_quorum),
    ("quorum-unknown", consensus::quorum_unknown),
    ("disk-full", data::disk_full),
    ("unreachable", addresses::unreachable),
    ("not-a-member", addresses::not_a_member),
    ("broken-link", network::broken_link),
    ("blocked", network::blocked),
    ("unhealthy", addresses::unhealthy),
    ("data-differs", data::data_differs),
    ("corrupt", data::corrupt),
    ("damaged", data::damaged),
    ("migration", data::migration),
    ("no-space", data::no_space),
    ("memory-full", performance::memory_full),
    ("no-leader", consensus::no_leader),
    ("leaders-differ", consensus::leaders_differ),
    ("no-agreement", consensus::no_agreement),
    ("reads-fail", consensus::reads_fail),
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
    ("force-flag", members::force_flag),
    ("same-name", members::same_name),
    ("learner", members::learner),
    ("client-rejected", performance::client_rejected),
    ("noisy-client", performance::noisy_client),
    ("lagging", performance::lagging),
    ("slow-apply", performance::slow_apply),
    ("versions-differ", members::versions_differ),
    ("downgrade", members::downgrade),
    ("clock", addresses::clock),
    ("certificate", addresses::certificate),
    ("client-certificate", addresses::client_certificate),
    ("key-rotation", addresses::key_rotation),
    ("unfinished-tls", addresses::unfinished_tls),
    ("shared-ca", addresses::shared_ca),
    ("wrong-address", addresses::wrong_address),
    ("wrong-peer-url", addresses::wrong_peer_url),
    ("local-address", addresses::local_address),
    ("slow-log", performance::slow_log),
    ("slow-storage", performance::slow_storage),
    ("slow-network", performance::slow_network),
    ("elections", consensus::elections),
    ("proposals-wait", performance::proposals_wait),
    ("proposals-fail", consensus::proposals_fail),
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

/// All findings, the most urgent first.
pub fn examine(cluster: &Cluster) -> Vec<(&'static str, Finding)> {
    let found = RULES.iter().flat_map(|(name, rule)| {
        let findings = rule(cluster).into_iter();
        findings.map(move |finding| (*name, finding))
    });
    let mut found: Vec<_> = found.collect();

    // The other rules assume one cluster of one program. Their advice could delete the only copy of some writes.
    if let Some(("clusters-differ" | "mixed-programs", _)) = found.first() {
        found.truncate(1);
    } else if cluster.is_behind_proxy() {
        found.retain(|(name, _)| *name == "proxy");
    }

    found.sort_by_key(|(_, finding)| finding.level);
    found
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

/// Runs `test` for each member that answered, and collects the findings.
fn each(
    cluster: &Cluster,
    test: impl Fn(&MemberProbe, &StatusResponse, String) -> Option<Finding>,
) -> Vec<Finding> {
    let alive = cluster.alive();
    alive
        .filter_map(|(node, status)| test(node, status, cluster.name_of(node)))
        .collect()
}

/// Joins names as in `m1, m2 and m3`.
pub(crate) fn list<T: AsRef<str>>(names: &[T]) -> String {
    join(names, "and")
}

/// Joins names with commas, and the last one with `conjunction`.
fn join<T: AsRef<str>>(names: &[T], conjunction: &str) -> String {
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    match names.split_last() {
        Some((last, [])) => last.to_string(),
        Some((last, others)) => format!("{} {conjunction} {last}", others.join(", ")),
        None => String::new(),
    }
}

/// Formats a duration in one unit: seconds, minutes, hours or days.
fn rounded_duration(time: Duration) -> String {
    let seconds = time.as_secs();
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}
