//! Reports the state of an archive. A child process reads it, so that this crate needs only the network API.

use kv_base::text::quote_for_shell;
use serde_json::Value;
use tokio::process::Command;

use super::{Finding, Level};

/// Returns a note if the archive at `url` is current and has passed its tests, and else a risk.
pub(crate) async fn examine_archive(url: &str) -> Finding {
    let (level, problem, evidence) = match status(url).await {
        Ok(summary) => (Level::Note, "The archive is up to date.", summary),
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

/// Returns the summary of `kv archive status`, or its problems.
async fn status(url: &str) -> Result<String, String> {
    let failed = |error| format!("cannot run `kv archive status`: {error}");
    let output = Command::new(std::env::current_exe().map_err(failed)?)
        .arg0("kv")
        .args(["archive", "status", "--write-out=json", "--", url])
        .env_remove("ETCDCTL_WRITE_OUT")
        .kill_on_drop(true)
        .output();
    let output = output.await.map_err(failed)?;
    let unread = |_| String::from_utf8_lossy(&output.stderr).trim().to_string();
    let status: Value = serde_json::from_slice(&output.stdout).map_err(unread)?;
    let problems = status["problems"].as_array().into_iter().flatten();
    match Vec::from_iter(problems.filter_map(Value::as_str)) {
        problems if problems.is_empty() => {
            Ok(status["summary"].as_str().unwrap_or_default().into())
        }
        problems => Err(problems.join("\n")),
    }
}
