//! Fetches the state of an archive. A child process reads it, so that this crate needs only the network API.

use std::time::{Duration, Instant};

use kv_client::Config;
use kv_text::quote_for_shell;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::cluster::{ArchiveState, Cluster};

/// How long the archive may take to reach the cluster's revision: the archiver's default interval, and an upload.
const CATCH_UP: Duration = Duration::from_secs(12);
const POLL: Duration = Duration::from_secs(2);

impl Cluster {
    /// Fetches the status of the archive at `url`, and waits until it has this cluster's revision.
    pub async fn compare_archive(&mut self, url: &str, config: &Config) {
        let start = Instant::now();
        self.archive = Some(loop {
            let status = status(url)
                .await
                .unwrap_or_else(|error| json!({ "problems": [error] }));
            let mut state = ArchiveState {
                url: url.into(),
                summary: status["summary"].as_str().unwrap_or_default().into(),
                problems: lines(&status, "problems"),
                warnings: lines(&status, "warnings"),
            };
            if !state.problems.is_empty() {
                break state;
            }

            let wanted = self.revision();
            let problem = match history(self).map(|history| end_of(&history, &status)) {
                None => {
                    "no member has identified the cluster, so the archive was not compared with it"
                        .into()
                }
                Some(Some(end)) if end < wanted && start.elapsed() < CATCH_UP => {
                    tokio::time::sleep(POLL).await;
                    continue;
                }
                Some(Some(end)) if end < wanted => format!(
                    "the archive has not reached the cluster's revision {wanted} within {CATCH_UP:?}; start `kv archive run {}`, or read its log",
                    quote_for_shell(url)
                ),
                Some(Some(end))
                    if end == wanted || end <= Cluster::fetch_status(config).await.revision() =>
                {
                    break state;
                }
                Some(_) => {
                    "the archive has the data of another cluster, or of this one before a restore"
                        .into()
                }
            };
            state.problems.push(problem);
            break state;
        });
    }
}

/// Returns the last revision of the chains whose history begins with `history`.
fn end_of(history: &str, status: &Value) -> Option<i64> {
    let is_own = |chain: &&Value| {
        chain["history"]
            .as_str()
            .is_some_and(|id| id.starts_with(history))
    };
    let own = status["chains"].as_array()?.iter().filter(is_own);
    let last = own.max_by_key(|chain| chain["to"]["time_ms"].as_i64())?;
    last["to"]["revision"].as_i64()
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

/// Returns the output of `kv archive status`, or why there is none.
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
    serde_json::from_slice(&output.stdout).map_err(unread)
}

/// Returns the texts in a list of the status.
fn lines(status: &Value, list: &str) -> Vec<String> {
    let texts = status[list].as_array().into_iter().flatten();
    Vec::from_iter(texts.filter_map(Value::as_str).map(String::from))
}
