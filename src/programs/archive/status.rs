//! `kv archive status`: the restorable periods, the gaps, and the results of the test restores.

use std::time::Duration;

use clap::Args;
use kv_cmdline::{Exit, Failure};
use kv_context::Context;
use kv_text::{format_duration, quote_for_shell};
use serde_json::{Value, json};

use super::bucket::Bucket;
use super::catalog::{Catalog, Chain, EMPTY, History, Moment};
use super::{age, format_time, parse_duration};

/// Show what can be restored, and the last test restore
///
/// Needs neither the cluster nor the key. The exit code is 1 if the archive is stale or damaged, if a test has failed,
/// or if the archiver follows a cluster that a recovery has replaced.
#[derive(Debug, Args)]
#[command(override_usage = "status <url> [options]")]
pub(super) struct Status {
    #[arg(value_name = "url")]
    url: String,

    /// The archive is stale if it ends longer ago than this
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    max_age: Duration,

    /// Succeed only if the archive has no chain, as before the first start of a cluster
    #[arg(long)]
    expect_empty: bool,
}

impl Status {
    pub(super) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        // Reject an unknown format.
        context.format()?;
        let catalog = Catalog::read(&Bucket::open(&self.url)?).await?;
        if self.expect_empty {
            let is_empty = catalog.chains.is_empty() && catalog.broken.is_empty();
            let reason =
                "the archive has a backup; restore it, or give a new cluster another archive";
            return is_empty.then_some(()).ok_or_else(|| Failure::error(reason));
        }

        let summary = summary(&catalog);
        let problems = problems(&catalog, self.max_age);

        let lines = problems
            .iter()
            .map(|problem| format!("\nProblem: {problem}"));
        let warnings = warnings(&catalog, &self.url);
        let lines = lines.chain(warnings.iter().map(|text| format!("\nWarning: {text}")));
        let text = format!("{}{summary}{}", periods(&catalog), String::from_iter(lines));
        let chains = Value::from_iter(catalog.chains.iter().map(to_json));
        let json = json!({"summary": summary, "problems": problems, "warnings": warnings, "chains": chains});
        context.reporter().result(text, json)?;

        if problems.is_empty() {
            Ok(())
        } else {
            Err(Failure::reported(Exit::Error))
        }
    }
}

/// Lists the chains of each history, and the gaps between them.
pub(super) fn periods(catalog: &Catalog) -> String {
    let mut text = String::new();
    for history in catalog.histories() {
        text += &format!("History {history}\n");
        let mut covered: Option<Moment> = None;
        for chain in catalog.chains_of(history) {
            let (start, end) = (chain.manifest.base, chain.end);
            if let Some(last) = covered.filter(|last| last.time_ms < start.time_ms) {
                text += &format!("  gap from {last} to {start}\n");
            }
            covered = covered.max(Some(end));

            let test = match &chain.test {
                _ if chain.problem().is_some() => "damaged",
                Some(test) if test.compared_with.is_some() => {
                    "tested, and equal to the next snapshot"
                }
                Some(_) => "tested",
                None => "not tested yet",
            };
            text += &format!("  {}: {test}\n    from {start}\n    to   {end}\n", chain.id);
        }
    }
    text
}

fn summary(catalog: &Catalog) -> String {
    let Some(chain) = catalog.newest() else {
        return "Nothing can be restored.".into();
    };

    let tests = catalog
        .chains
        .iter()
        .filter_map(|chain| chain.test.as_ref());
    let tested = tests.map(|test| test.time_ms).max().map(format_time);
    format!(
        "The cluster {:x} is archived up to {}.\nLast test restore: {}.",
        chain.manifest.cluster_id,
        chain.end,
        tested.as_deref().unwrap_or("none")
    )
}

pub(super) fn problems(catalog: &Catalog, max_age: Duration) -> Vec<String> {
    let stale = match catalog.newest().map(|chain| age(chain.end.time_ms)) {
        None => Some(EMPTY.into()),
        Some(age) => (age > max_age).then(|| {
            let age = format_duration(Duration::from_secs(age.as_secs()));
            format!("the archive ended {age} ago; start `kv archive run URL`, or read its log")
        }),
    };
    let damaged = catalog.damage().map(|reason| {
        format!("{reason}; restart the archiver for a new chain, and move the damaged one out of the archive")
    });
    let misled = catalog.return_to_a_replaced_cluster().map(|reason| {
        format!(
            "{reason}; each may have writes that the other lacks, so delete nothing. If you have returned to the old data on \
             purpose, move the chains of the newer history out of the archive. Otherwise stop the members that have their \
             old data, and move that aside"
        )
    });
    stale.into_iter().chain(damaged).chain(misled).collect()
}

/// Describes each history that retention keeps, and how to go on.
pub(super) fn warnings(catalog: &Catalog, url: &str) -> Vec<String> {
    let followed = catalog.newest().map(|chain| chain.manifest.history);
    let mut kept = catalog.histories();
    kept.retain(|history| Some(*history) != followed && !catalog.is_continued(*history));

    let warning = |history: History| {
        let last = catalog.end_of(history);
        let folders = Vec::from_iter(catalog.chains_of(history).map(|chain| &chain.id[..]));
        format!(
            "no later history is known to have the data of {history} in {}, so its last chain does not expire.\n\
             To get that data back:  kv archive restore {} before.db --chain={}\n\
             If it is no longer needed, move these folders out of the archive: {}",
            last.end,
            quote_for_shell(url),
            last.id,
            folders.join(" ")
        )
    };
    kept.into_iter().map(warning).collect()
}

fn to_json(chain: &Chain) -> Value {
    json!({
        "id": chain.id,
        "history": chain.manifest.history.to_string(),
        "from": chain.manifest.base,
        "to": chain.end,
        "test": chain.test,
    })
}
