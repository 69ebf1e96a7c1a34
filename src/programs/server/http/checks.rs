//! Health checks: `/health`, `/livez`, `/readyz`, and the paths of the individual checks.

use std::fmt::Write;
use std::sync::atomic::Ordering;

use http::{Response, StatusCode};
use kv_api::error::ApiError;
use kv_api::etcdserverpb::AlarmType;
use kv_interfaces::disk_space;
use kv_metrics as metrics;
use kv_raft::Stall;
use tracing::{debug, warn};

use super::{TEXT, answer, not_found, parameters};
use crate::body::Body;
use crate::member::Member;

const LIVE: &[&str] = &["serializable_read"];
const READY: &[&str] = &[
    "data_corruption",
    "serializable_read",
    "linearizable_read",
    "non_learner",
];

/// The checks that a path selects: all of `/livez` or `/readyz`, or `only` one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Root<'a> {
    kind: &'static str,
    checks: &'static [&'static str],
    only: Option<&'a str>,
}

impl Root<'_> {
    pub(crate) fn of(path: &str) -> Option<Root<'_>> {
        let (kind, checks, rest) = if let Some(rest) = path.strip_prefix("/livez") {
            ("livez", LIVE, rest)
        } else {
            ("readyz", READY, path.strip_prefix("/readyz")?)
        };
        let only = match rest {
            "" => None,
            rest => Some(rest.strip_prefix('/')?),
        };
        Some(Root { kind, checks, only })
    }
}

/// Runs the selected checks. `member` is `None` during startup.
pub(crate) async fn run(member: Option<&Member>, root: Root<'_>, query: &str) -> Response<Body> {
    let excluded: Vec<&str> = parameters(query, "exclude")
        .filter(|_| root.only.is_none())
        .collect();
    if let Some(unknown) = unknown(&excluded, root.checks) {
        debug!(checks = unknown, "some health checks cannot be excluded");
    }

    let mut chosen = root.checks.to_vec();
    chosen.retain(|name| root.only.is_none_or(|only| only == *name));
    if chosen.is_empty() {
        return not_found();
    }

    let mut lines = String::new();
    let mut failed = false;
    for name in chosen.into_iter().filter(|name| !excluded.contains(name)) {
        let result = match member {
            Some(member) => check(member, root.kind, name).await,
            None => check_during_startup(root.kind, name),
        };
        note(root.kind, name, result.is_ok());
        match result {
            Ok(()) => {
                let _ = writeln!(lines, "[+]{name} ok");
            }
            Err(reason) => {
                failed = true;
                let _ = writeln!(lines, "[-]{name} failed: {reason}");
            }
        }
    }

    if failed {
        return super::error(StatusCode::SERVICE_UNAVAILABLE, &lines);
    }

    let verbose = parameters(query, "verbose").next().is_some();
    let lines = if verbose { lines } else { String::new() };
    // A success has the same headers as an error.
    super::error(StatusCode::OK, &(lines + "ok"))
}

/// Lists the excluded names that are not checks, for one log line. A URL can have thousands, so most are omitted.
fn unknown(excluded: &[&str], checks: &[&str]) -> Option<String> {
    const MAX_CHARS: usize = 200;
    let unknown = excluded.iter().filter(|name| !checks.contains(name));
    let unknown: Vec<&str> = unknown.copied().collect();
    (!unknown.is_empty()).then(|| unknown.join(",").chars().take(MAX_CHARS).collect())
}

fn note(kind: &str, name: &str, good: bool) {
    metrics::HEALTHCHECK
        .with_label_values(&[kind, name])
        .set(i64::from(good));
    let status = if good { "success" } else { "error" };
    metrics::HEALTHCHECKS
        .with_label_values(&[kind, name, status])
        .inc();
}

/// During startup, a member is alive but cannot serve reads.
fn check_during_startup(kind: &str, name: &str) -> Result<(), String> {
    match name {
        "linearizable_read" => Err(ApiError::NoLeader.to_string()),
        "serializable_read" if kind == "readyz" => Err(ApiError::NoLeader.to_string()),
        _ => Ok(()),
    }
}

async fn check(member: &Member, kind: &str, name: &str) -> Result<(), String> {
    let is_starting = kind == "readyz" && !member.is_open.load(Ordering::Relaxed);
    match name {
        "serializable_read" | "linearizable_read" if is_starting => {
            Err("this member is starting and does not accept clients yet".to_string())
        }
        "data_corruption" => {
            let corrupt = member.node.cluster().has_alarm(AlarmType::Corrupt);
            let raised = "alarm activated: CORRUPT".to_string();
            (!corrupt).then_some(()).ok_or(raised)
        }
        "linearizable_read" => {
            check_progress(member, false).map_err(|stall| stall.to_string())?;
            if let Some(blocked) = member.node.blocked() {
                return Err(blocked.to_string());
            }

            let read = member.node.read_index().await;
            read.map_err(|error| error.to_string())
        }
        "non_learner" => {
            let learner = member.node.status().is_learner;
            let refused = "not supported for learner".to_string();
            (!learner).then_some(()).ok_or(refused)
        }
        _ => check_progress(member, true).map_err(|stall| stall.to_string()),
    }
}

/// Fails if the member is stalled. A serializable read does not need the log, so its check fails only if a thread is
/// blocked.
fn check_progress(member: &Member, is_serializable: bool) -> Result<(), Stall> {
    match member.node.stall() {
        Some(stall) if stall == Stall::Thread || !is_serializable => Err(stall),
        _ => Ok(()),
    }
}

/// Serves `/health`. With `quiet`, which kv's own tools pass, a failure is not logged.
pub(crate) async fn health(member: Option<&Member>, query: &str) -> Response<Body> {
    let Some((reason, cause)) = unhealthy_reason(member, query).await else {
        metrics::HEALTH_SUCCESS.inc();
        return answer(StatusCode::OK, TEXT, r#"{"health":"true","reason":""}"#);
    };

    if parameters(query, "quiet").next().is_none() {
        warn!(reason, "serving /health false{cause}");
    }
    metrics::HEALTH_FAILURES.inc();
    let text = serde_json::json!({"health": "false", "reason": reason});
    super::error(StatusCode::SERVICE_UNAVAILABLE, &text.to_string())
}

/// Returns the reason for the page, and the end of the message for the log.
async fn unhealthy_reason(member: Option<&Member>, query: &str) -> Option<(String, &'static str)> {
    let excluded: Vec<&str> = parameters(query, "exclude").collect();
    let alarms = member.map(|member| member.data.alarms());
    for alarm in alarms.unwrap_or_default() {
        let kind = match AlarmType::try_from(alarm.alarm) {
            Ok(AlarmType::Nospace) => "NOSPACE",
            Ok(AlarmType::Corrupt) => "CORRUPT",
            _ => "UNKNOWN",
        };
        if !excluded.contains(&kind) {
            return Some((format!("ALARM {kind}"), " due to an alarm"));
        }
    }

    // A full disk raises no alarm, but has the same effect on clients.
    let is_full = member.is_some_and(|member| member.node.rejects_writes_for_space());
    if is_full && !excluded.contains(&"NOSPACE") {
        let reason = format!("NOSPACE:{}", disk_space::WRITES_FAIL);
        return Some((reason, "; a disk is nearly full"));
    }

    let is_serializable = parameters(query, "serializable").next() == Some("true");
    if let Some(Err(stall)) = member.map(|member| check_progress(member, is_serializable)) {
        return Some((format!("STALLED:{stall}"), "; this member is stalled"));
    }
    if is_serializable {
        return None;
    }

    if let Some(damage) = member.and_then(|member| member.admin.damage()) {
        return Some((
            format!("DAMAGED:{damage}"),
            "; this member has damaged data",
        ));
    }
    let Some(member) = member.filter(|member| member.node.has_leader()) else {
        return Some(("RAFT NO LEADER".into(), "; no leader"));
    };
    if let Some(blocked) = member.node.blocked() {
        return Some((
            format!("BLOCKED:{blocked}"),
            "; a link to another member is broken",
        ));
    }
    if !member.node.has_vote(member.identity().member_id) && !member.node.is_learner() {
        return Some(("NO VOTE".into(), "; this member has no vote yet"));
    }

    let error = member.node.read_index().await.err()?;
    Some((
        format!("RANGE ERROR:{error}"),
        "; the linearizable read failed",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_name_a_page_or_one_check() {
        let only = |path| Root::of(path).map(|root| (root.kind, root.only));
        let cases = [
            ("/livez", Some(("livez", None))),
            ("/readyz/non_learner", Some(("readyz", Some("non_learner")))),
            ("/livezz", None),
            ("/health", None),
        ];
        for (path, want) in cases {
            assert_eq!(only(path), want, "{path}");
        }
    }

    #[test]
    fn unknown_exclusions_make_one_short_log_line() {
        assert_eq!(unknown(LIVE, READY), None);
        assert_eq!(
            unknown(&["a", "non_learner", "b"], READY).as_deref(),
            Some("a,b")
        );
        assert!(unknown(&["x"; 1000], READY).is_some_and(|line| line.len() < 1000));
    }
}
