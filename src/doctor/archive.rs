//! Reports the state of an archive. A child process reads it, so that this crate needs only the network API.

use std::time::{Duration, Instant};

use kv_client::Config;
use kv_text::quote_for_shell;
use serde_json::Value;
use tokio::process::Command;

use super::{Cluster, Finding, Level};

/// How long the archive may take to reach the cluster's revision: the archiver's default interval, and an upload.
const CATCH_UP: Duration = Duration::from_secs(12);
const POLL: Duration = Duration::from_secs(2);

/// Returns a note if the archive at `url` has all revisions of `cluster` and has passed its tests, and else a risk.
pub async fn examine_archive(url: &str, cluster: &Cluster, config: &Config) -> Finding {
    let (level, problem, evidence) = match compare(url, cluster, config).await {
        Ok(status) => match lines(&status, "warnings") {
            warnings if warnings.is_empty() => {
                let summary = status["summary"].as_str().unwrap_or_default();
                (Level::Note, "The archive is up to date.", summary.into())
            }
            warnings => (
                Level::Risk,
                "The archive has earlier data that the cluster may lack.",
                warnings.join("\n"),
            ),
        },
        Err(problems) => (
            Level::Risk,
            "A restore from the archive may fail, or lose writes.",
            problems,
        ),
    };
    Finding {
        level,
        problem: problem.into(),
        evidence,
        fix: format!(
            "To see what can be restored:  kv archive status {}",
            quote_for_shell(url)
        ),
    }
}

/// Returns the status of the archive once it has the revision of `cluster`, or else its problems.
async fn compare(url: &str, cluster: &Cluster, config: &Config) -> Result<Value, String> {
    let start = Instant::now();
    let wanted = cluster.revision();
    loop {
        let status = status(url).await?;
        let summary = status["summary"].as_str().unwrap_or_default();
        let warnings = lines(&status, "warnings");
        let problem = |text: &str| Err([&[text, summary], &warnings[..]].concat().join("\n"));

        let Some(history) = history(cluster) else {
            return problem(
                "no member has identified the cluster, so the archive was not compared with it",
            );
        };
        let chains = status["chains"].as_array().into_iter().flatten();
        let own = chains.filter(|chain| {
            chain["history"]
                .as_str()
                .is_some_and(|id| id.starts_with(&history))
        });
        let last = own.max_by_key(|chain| chain["to"]["time_ms"].as_i64());

        match last.and_then(|chain| chain["to"]["revision"].as_i64()) {
            Some(end) if end < wanted && start.elapsed() < CATCH_UP => {
                tokio::time::sleep(POLL).await
            }
            Some(end) if end < wanted => {
                return problem(&format!(
                    "the archive has not reached the cluster's revision {wanted} within {CATCH_UP:?}; start `kv archive run {}`, or read its log",
                    quote_for_shell(url)
                ));
            }
            Some(end) if end == wanted || end <= Cluster::fetch_status(config).await.revision() => {
                return Ok(status);
            }
            _ => {
                return problem(
                    "the archive has the data of another cluster, or of this one before a restore",
                );
            }
        }
    }
}

/// Returns how the name of each history of `cluster` begins in an archive.
fn history(cluster: &Cluster) -> Option<String> {
    let node = cluster.running().max_by_key(|node| node.is_kv())?;
    let incarnation = node.label("kv_cluster_incarnation", "incarnation");
    let incarnation = u64::from_str_radix(incarnation.as_deref().unwrap_or("0"), 16).ok()?;
    Some(format!(
        "{:x}.",
        node.status.as_ref()?.header?.cluster_id ^ incarnation
    ))
}

/// Returns the output of `kv archive status`, or its problems.
async fn status(url: &str) -> Result<Value, String> {
    let failed = |error| format!("cannot read the status of the archive: {error}");
    let output = Command::new(std::env::current_exe().map_err(failed)?)
        .arg0("kv")
        .args(["archive", "status", "--write-out=json", "--", url])
        .env_remove("ETCDCTL_WRITE_OUT")
        .kill_on_drop(true)
        .output();
    let output = output.await.map_err(failed)?;

    let unread = |_| String::from_utf8_lossy(&output.stderr).trim().to_string();
    let status: Value = serde_json::from_slice(&output.stdout).map_err(unread)?;

    match lines(&status, "problems") {
        problems if problems.is_empty() => Ok(status),
        problems => Err([problems, lines(&status, "warnings")].concat().join("\n")),
    }
}

/// Returns the texts in a list of the status.
fn lines<'a>(status: &'a Value, list: &str) -> Vec<&'a str> {
    let texts = status[list].as_array().into_iter().flatten();
    texts.filter_map(Value::as_str).collect()
}
