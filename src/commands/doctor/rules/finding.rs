//! What a rule returns.

use kv_api::etcdserverpb::StatusResponse;

use crate::cluster::{Cluster, MemberProbe};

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
    /// Advice that is right only if no member names another cause. The ranking adds it to the fix, or drops it.
    pub(super) guess: Option<String>,
}

pub(super) fn finding(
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
        guess: None,
    }
}

impl Finding {
    pub(super) fn with_guess(self, guess: impl Into<String>) -> Finding {
        Finding {
            guess: Some(guess.into()),
            ..self
        }
    }
}

/// Runs `test` for each server that runs, with its name. It may have sent only `/health` and `/metrics`.
pub(super) fn each(
    cluster: &Cluster,
    test: impl Fn(&MemberProbe, String) -> Option<Finding>,
) -> Vec<Finding> {
    let running = cluster.running();
    Vec::from_iter(running.filter_map(|node| test(node, cluster.name_of(node))))
}

/// Like [`each`], for the servers that have sent their status.
pub(super) fn each_status(
    cluster: &Cluster,
    test: impl Fn(&MemberProbe, &StatusResponse, String) -> Option<Finding>,
) -> Vec<Finding> {
    each(cluster, |node, name| {
        test(node, node.status.as_ref()?, name)
    })
}
