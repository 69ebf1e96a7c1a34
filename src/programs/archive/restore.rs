//! `kv archive restore`: writes the snapshot of one moment. It is exact, or there is no file.

use std::path::{Path, PathBuf};

use clap::Args;
use kv_client::history::{self, Point};
use kv_cmdline::Failure;
use kv_interfaces::RESTORE_LOSS;
use kv_output::Reporter;
use kv_snapshot_files::scratch::Scratch;
use kv_state::machine::founding::unused_revision;
use kv_text::quote_for_shell;
use serde_json::json;

use super::catalog::{Catalog, Chain, History, Moment, Timeline, start_of};
use super::replay::Replayer;
use super::{Archive, Error, Location, Result, format_time, now_ms, status};

/// A list of histories replays at most this many untested chains, to count their keys. Each replay downloads a base.
const MAX_COUNTED: usize = 3;

/// Write a snapshot of the latest or of an earlier moment
///
/// Restore the cluster from this file with `kv server --recover-from=FILE`. A restore loses all writes after the snapshot.
/// The file's directory needs space for three times the database.
#[derive(Debug, Args)]
#[command(override_usage = "restore <url> <filename> [options]")]
pub(super) struct Restore {
    #[command(flatten)]
    location: Location,

    #[arg(value_name = "filename")]
    file: PathBuf,

    /// A revision, or a time such as '10 minutes ago', 14:05 or '2026-03-01 14:05' (default: the latest revision)
    #[arg(long, value_name = "WHEN")]
    to: Option<String>,

    /// Use this chain; needed if several histories have that moment, or if an earlier one may have more data
    #[arg(long, value_name = "ID")]
    chain: Option<String>,

    /// Format of the file: `etcd` can be restored by etcd 3.5 to 3.7 and by kv (default: that of the archived cluster)
    #[arg(long, value_name = "FORMAT", value_parser = ["kv", "etcd"])]
    format: Option<String>,
}

impl Restore {
    pub(super) async fn run(self, reporter: Reporter) -> std::result::Result<(), Failure> {
        let command = self.command_without_moment();
        let to = self
            .to
            .map(|text| Point::parse(&text, &history::now()))
            .transpose();
        let request = Request {
            to: to.map_err(|reason| Failure::args(format!("invalid --to: {reason}")))?,
            chain: self.chain.as_deref(),
            is_for_etcd: self.format.map(|format| format == "etcd"),
            command: &command,
        };

        let Restored {
            moment,
            keys,
            is_for_etcd,
            bump,
            base_without_auth,
            other_histories,
        } = restore(&self.location.open()?, &request, &self.file).await?;

        if !other_histories.is_empty() {
            kv_cmdline::remark(format_args!(
                "The archive also has other histories. To restore one, pass its --chain and another file name.{other_histories}"
            ));
        }

        // The archive does not show whether authentication was enabled after the base, so always warn.
        if let Some(base) = base_without_auth {
            kv_cmdline::remark(format_args!(
                "Warning: AUTHENTICATION IS OFF in the snapshot, as it was at {base}.\n\
                 If it was enabled later, add the users and enable it again before clients can connect."
            ));
        }

        let json = json!({
            "path": self.file.to_string_lossy(),
            "moment": moment,
            "keys": keys,
            "bump_revision": bump,
        });

        let file = quote_for_shell(&self.file.to_string_lossy());
        let next = if is_for_etcd {
            format!(
                "Next, on each member, with its --name, --data-dir and cluster flags:\n  \
                 etcdutl snapshot restore {file} --bump-revision={bump} --mark-compacted"
            )
        } else {
            format!(
                "{RESTORE_LOSS}. Continue only if no member has the data that you want.\n\
                 Next, stop all members, and move their data aside. Then, on one member, add its usual flags to this:\n  \
                 kv server --recover-from={file}"
            )
        };
        let keys = kv_text::counted(keys as usize, "key");
        let text = format!("Restored {moment} to {file}: {keys}.\n{next}");
        reporter.result(text, json)
    }

    /// Returns this command, without `--to` and `--chain`.
    fn command_without_moment(&self) -> String {
        let quote = |path: &Path| quote_for_shell(&path.to_string_lossy());
        let url = quote_for_shell(&self.location.url);
        let mut command = format!("kv archive restore {url} {}", quote(&self.file));
        if let Some(path) = &self.location.key_file {
            command += &format!(" --key-file={}", quote(path));
        }
        if let Some(format) = &self.format {
            command += &format!(" --format={format}");
        }
        command
    }
}

#[derive(Default)]
pub(super) struct Request<'a> {
    /// `None` is the latest revision.
    pub(super) to: Option<Point>,
    pub(super) chain: Option<&'a str>,
    pub(super) is_for_etcd: Option<bool>,
    /// The command to suggest with a `--chain`.
    pub(super) command: &'a str,
}

pub(super) struct Restored {
    pub(super) moment: Moment,
    pub(super) keys: u64,
    pub(super) is_for_etcd: bool,
    /// The value for `--bump-revision`.
    pub(super) bump: i64,
    /// The moment from which the users come, if authentication was off then.
    pub(super) base_without_auth: Option<Moment>,
    /// Lines about the histories that were not restored.
    pub(super) other_histories: String,
}

/// Writes the snapshot `file`.
pub(super) async fn restore(
    archive: &Archive,
    request: &Request<'_>,
    file: &Path,
) -> Result<Restored> {
    let scratch = Scratch::beside(file)?;
    let catalog = Catalog::read(&archive.bucket).await?;
    if let Some(reason) = need_for_a_choice(&catalog, request) {
        let mut text = format!("{reason}; choose a chain with --chain");
        let mut replays = 0;
        for (chain, began_empty) in last_chains(&catalog) {
            let mut keys = counted_keys(chain);
            if keys.is_none() && replays < MAX_COUNTED {
                replays += 1;
                keys = count_keys(archive, chain, file).await.ok();
            }

            let summary = summary(&catalog, chain, began_empty, keys);
            let command = request.command;
            text += &format!(
                "\n{summary}\n  To restore its end:  {command} --chain={}",
                chain.id
            );
        }
        if request.to.is_some() {
            text += &format!(
                "\nThe chains for --to:\n{}",
                status::periods(&catalog).trim_end()
            );
        }
        return Err(Error::Failed(text));
    }

    let (chain, point) = choose(&catalog, request)?;
    let mut others = last_chains(&catalog);
    others.retain(|(other, _)| other.manifest.history != chain.manifest.history);
    let line = |(other, began_empty): (&Chain, bool)| {
        let summary = summary(&catalog, other, began_empty, counted_keys(other));
        format!("\n{summary}:  --chain={}", other.id)
    };
    let other_histories = others.into_iter().map(line).collect();

    let explain = |error, intact| match error {
        Error::Damaged(reason) => Error::Damaged(reason + &nearest(&catalog, chain, intact, point)),
        other => other,
    };

    let loaded = Replayer::load(archive, chain, scratch).await;
    let mut replayer = loaded.map_err(|error| explain(error, None))?;
    let advanced = replayer.advance(point).await;
    let intact = Some(replayer.intact);
    if !advanced.map_err(|error| explain(error, intact))? {
        let reason = format!("the segments of {} end before that point", chain.id);
        return Err(explain(Error::Damaged(reason), intact));
    }

    let is_for_etcd = request.is_for_etcd.unwrap_or(replayer.is_of_etcd);
    let (temporary, moment, keys) = replayer.save(is_for_etcd).await?;
    let highest = catalog.chains.iter().map(|chain| chain.newest).max();

    // Revision 1 is that of a cluster without any write.
    let is_exact = request.chain.is_some() || matches!(request.to, Some(Point::Revision(_)));
    if keys == 0 && highest > Some(1) && !is_exact {
        return Err(Error::Failed(format!(
            "the cluster had no keys in {moment}; choose another moment with --to\n{}\
             To write the empty snapshot:  {} --chain={} --to={}",
            status::periods(&catalog),
            request.command,
            chain.id,
            moment.revision
        )));
    }
    Scratch::publish(&temporary, file)?;

    let bump = unused_revision(highest.unwrap_or(0), now_ms()) - moment.revision;
    let has_auth = replayer.is_auth_enabled().await;
    Ok(Restored {
        moment,
        keys,
        is_for_etcd,
        bump,
        base_without_auth: (!has_auth).then_some(chain.manifest.base),
        other_histories,
    })
}

/// Returns why the request must name a chain, if the archive has several histories.
pub(super) fn need_for_a_choice(catalog: &Catalog, request: &Request<'_>) -> Option<String> {
    if request.chain.is_some() {
        return None;
    }

    if let Some(reason) = catalog.return_to_a_replaced_cluster() {
        return Some(reason);
    }

    let chosen = chain_at(catalog, request.to)?.manifest.history;
    let mut others = catalog.histories();
    others.retain(|other| *other != chosen);

    let has_point = |other: &History| {
        let mut chains = catalog.chains_of(*other);
        chains.any(|chain| request.to.is_some_and(|point| chain.covers(point)))
    };
    if others.iter().any(has_point) {
        return Some(
            "several histories have that point, because the cluster was restored or replaced"
                .into(),
        );
    }

    others.retain(|other| !catalog.ends_before(chosen, *other));
    let continued = catalog.continued_by(chosen);
    let doubted = others.iter().rfind(|other| !continued.contains(other))?;

    let timeline = Timeline::of(catalog.chains_of(*doubted));
    let how = if timeline.is_missing_from(catalog.first_of(chosen)) {
        "began empty, without"
    } else {
        "is not known to have all of"
    };
    Some(format!(
        "the history {chosen} {how} the data that {doubted} had in {}",
        catalog.end_of(*doubted).end
    ))
}

/// Returns the last chain that has the point `to`. Without a point, it is the last chain of the newest history.
fn chain_at(catalog: &Catalog, to: Option<Point>) -> Option<&Chain> {
    match to {
        Some(point) => catalog.chains.iter().rfind(|chain| chain.covers(point)),
        None => catalog.chains_of(catalog.newest()?.manifest.history).last(),
    }
}

/// Returns the last chain of each history, and whether that history began without any earlier data. The newest is
/// first, but those that began empty are last.
pub(super) fn last_chains(catalog: &Catalog) -> Vec<(&Chain, bool)> {
    let timeline = Timeline::of(&catalog.chains);
    let mut ends = Vec::new();
    for history in catalog.histories().into_iter().rev() {
        let began_empty = timeline.is_missing_from(catalog.first_of(history));
        ends.push((catalog.end_of(history), began_empty));
    }

    ends.sort_by_key(|(_, began_empty)| *began_empty);
    ends
}

/// Describes the history that `last` ends, with `keys` keys.
fn summary(catalog: &Catalog, last: &Chain, began_empty: bool, keys: Option<u64>) -> String {
    let history = last.manifest.history;
    let began = if began_empty {
        "began empty at"
    } else {
        "is archived from"
    };

    let since = format_time(catalog.first_of(history).base.time_ms);
    let keys = keys.map(|keys| format!(" with {}", kv_text::counted(keys as usize, "key")));
    format!(
        "History {history} {began} {since}, and ends{} in {}",
        keys.unwrap_or_default(),
        last.end
    )
}

/// Returns the number of keys at the end of `chain`, if a test has counted them.
fn counted_keys(chain: &Chain) -> Option<u64> {
    let test = chain.test.as_ref()?;
    test.keys.filter(|_| test.revision == chain.end.revision)
}

/// Returns the number of keys at the end of `chain`. Replays it beside `file`.
async fn count_keys(archive: &Archive, chain: &Chain, file: &Path) -> Result<u64> {
    let mut replayer = Replayer::load(archive, chain, Scratch::beside(file)?).await?;
    replayer.advance(Point::Revision(i64::MAX)).await?;
    Ok(replayer.keys().await)
}

/// Returns the chain with the shortest way to the requested point, and that point.
fn choose<'a>(catalog: &'a Catalog, request: &Request<'_>) -> Result<(&'a Chain, Point)> {
    let with_periods = |reason: String| {
        Error::Failed(
            format!("{reason}\n{}", status::periods(catalog))
                .trim_end()
                .into(),
        )
    };

    let mut chains = catalog
        .select(request.chain)
        .map_err(|error| with_periods(error.to_string()))?;
    if request.chain.is_none() {
        let history = only_history(catalog, request.to);
        let history = history
            .map_err(|reason| with_periods(format!("{reason}; choose a chain with --chain")))?;
        chains.retain(|chain| history.is_none_or(|history| chain.manifest.history == history));
    }

    let newest = chains
        .iter()
        .max_by_key(|chain| chain.newest)
        .expect("a chain is selected");
    let point = request.to.unwrap_or(Point::Revision(newest.newest));
    if let Some(chain) = chains.iter().rfind(|chain| chain.covers(point)) {
        if let (Some(reason), None) = (chain.failed_test(), request.chain) {
            return Err(Error::Failed(format!(
                "{reason}; to use it anyway, pass --chain={}{}",
                chain.id,
                nearest(catalog, chain, None, point)
            )));
        }
        return Ok((chain, point));
    }

    let before = chains
        .iter()
        .rfind(|chain| chain.manifest.base.compare(point).is_le());
    let chain = before.unwrap_or(newest);
    let reason = chain
        .damage
        .as_deref()
        .unwrap_or("the archive does not have that point");
    Err(Error::Failed(format!(
        "{reason}{}",
        nearest(catalog, chain, Some(chain.end), point)
    )))
}

/// Returns the history that has the point `to`, if any. Fails with the reason if a broken chain may have it too.
fn only_history(
    catalog: &Catalog,
    to: Option<Point>,
) -> std::result::Result<Option<History>, &str> {
    let last = chain_at(catalog, to);
    let history = last.map(|chain| chain.manifest.history);

    // Of a broken chain, only the time in its ID is known. A later chain has replaced it.
    let is_replaced = |id: &str| last.is_some_and(|last| start_of(&last.id) > start_of(id));
    let broken = catalog.broken.iter().find(|(id, _)| !is_replaced(id));
    broken.map_or(Ok(history), |(_, reason)| Err(reason))
}

/// Names the restorable points before and after `point`. The chain `used` is restorable only up to `intact`.
fn nearest(catalog: &Catalog, used: &Chain, intact: Option<Moment>, point: Point) -> String {
    let related = catalog
        .chains
        .iter()
        .filter(|chain| chain.manifest.history == used.manifest.history)
        .filter(|chain| chain.id == used.id || chain.failed_test().is_none());
    let periods = related.filter_map(|chain| {
        let end = if chain.id == used.id {
            intact?
        } else {
            chain.end
        };
        Some((&chain.id, chain.manifest.base, end))
    });
    let (earlier, later): (Vec<_>, Vec<_>) =
        periods.partition(|(_, start, _)| start.compare(point).is_le());

    let before = earlier.into_iter().map(|(id, _, end)| (end, id)).max();
    if let Some((_, id)) = before.filter(|(end, id)| **id != used.id && end.compare(point).is_ge())
    {
        return format!("\nAnother chain has that point:  --chain={id}");
    }

    let after = later.into_iter().map(|(id, start, _)| (start, id)).min();
    let line = |(moment, id): (Moment, _)| {
        format!(
            "\nNearest restorable point: {moment}:  --chain={id} --to={}",
            moment.revision
        )
    };
    before.into_iter().chain(after).map(line).collect()
}
