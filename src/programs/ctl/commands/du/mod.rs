//! `du`: shows the number and size of keys and of their old versions per prefix, and what a compaction would free.

mod history;

use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use clap::Args;
use jiff::SignedDuration;
use kv_api::etcdserverpb::{RangeRequest, StatusRequest, StatusResponse};
use kv_api::mvccpb::KeyValue;
use kv_client::Client;
use kv_client::history::{Keys, bounds};
use kv_cmdline::complete::keys::group;
use kv_cmdline::{Failure, Format, Grid, Voice, progress, suggestion, terminal};
use kv_context::Context;
use kv_output::{JsonStyle, Page, Render};
use kv_text::human_size;
use serde_json::{Value, json};

use self::history::Retention;
use crate::commands::keys::next_page;
use crate::long_call::size;

/// Number of keys that `du` reads per range request.
const PAGE: i64 = 500;

/// Maximum number of prefixes counted separately. Further prefixes are added to `OTHERS`.
const MAX_PREFIXES: usize = 10_000;

/// Name of the row that sums up the remaining prefixes.
const OTHERS: &str = "(others)";

/// Without `--history`, `du` reads old versions only if the history has at most this many revisions, and at most
/// `SHORT_HISTORY_BYTES`. A long history is expensive: for every 1000 revisions that etcd sends, it loads all later
/// ones into memory.
const SHORT_HISTORY_REVISIONS: i64 = 20_000;
const SHORT_HISTORY_BYTES: i64 = 200_000_000;

/// `du` estimates the writes per day only from a history that is at least this old. Kubernetes keeps at least this much
/// history.
const MIN_AGE_FOR_RATE: Duration = Duration::from_secs(5 * 60);

/// Show which prefixes use the space, and what a compaction would free
///
/// It reads all keys at one revision. OLD VERSIONS are values that were overwritten or deleted: they use space until
/// the next compaction. WRITES is the number of writes to the existing keys since they were created.
#[derive(Debug, Args)]
#[command(override_usage = "du [options] [prefix]")]
pub(crate) struct Du {
    prefix: Option<OsString>,

    /// Show this many prefixes, largest first; 0 means all
    #[arg(long, value_name = "N", default_value = "20")]
    limit: i64,

    /// Read the old versions even if there are many. This puts load on the server
    #[arg(long)]
    history: bool,
}

impl Du {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let prefix = self.prefix.unwrap_or_default().into_vec();
        let client = context.client_without_timeout().await?;
        let keys = Keys::prefix(&prefix);
        let request = RangeRequest {
            limit: PAGE,
            ..keys.at(0)
        };
        let (mut usage, revision) = Usage::read(&client, request, prefix.len()).await?;

        let client = client.with_timeout(Some(context.command_timeout()?));
        // Ignore an error, because etcd returns the status only to root.
        let status = client.maintenance().status(StatusRequest {}).await.ok();
        let oldest = bounds(&client, &Keys::one(&keys.key))
            .await?
            .oldest
            .min(revision);
        let retention = history::retention(&client).await.unwrap_or_default();

        let in_use = status.as_ref().map_or(0, |status| status.db_size_in_use);
        let is_short =
            revision - oldest <= SHORT_HISTORY_REVISIONS && in_use <= SHORT_HISTORY_BYTES;
        let reads_history = self.history || is_short || oldest == revision;
        let old_bytes = if reads_history {
            usage
                .add_history(&client, &prefix, (oldest, revision), retention)
                .await
        } else {
            let argument = suggestion::key(&prefix);
            Err(format!(
                "the history is large ({} revisions). To read it anyway:  kv du --history{argument}",
                revision - oldest
            ))
        };

        let most = usize::try_from(self.limit).ok().filter(|limit| *limit > 0);
        let (rows, total) = usage.largest(most.unwrap_or(usize::MAX));
        let report = Report {
            rows,
            total,
            revision,
            old_bytes,
            status,
            retention,
        };

        match context.table_style()? {
            Some(style) => context.line(report.table().draw(style.terminal))?,
            None => context.print(&report)?,
        }
        if !context.format()?.is_json() {
            let terminal = context.render_options()?.terminal;
            let config = context.client_config().await?;
            let flags = kv_doctor::flags_for_repairs(&config, context.connection_flags()).await;
            let summary = suggestion::with_flags(&report.summary(), &flags);
            context.write(terminal::wrap(&summary, terminal).as_bytes())?;
        }
        Ok(())
    }
}

/// Totals for a group of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Sum {
    bytes: u64,
    keys: u64,
    writes: u64,
    old_bytes: u64,
    old_versions: u64,
}

impl Sum {
    fn add(&mut self, other: Sum) {
        self.bytes += other.bytes;
        self.keys += other.keys;
        self.writes += other.writes;
        self.old_bytes += other.old_bytes;
        self.old_versions += other.old_versions;
    }
}

#[derive(Clone, Default)]
struct Usage(HashMap<String, Sum>);

impl Usage {
    /// Reads a range page by page, and returns its usage and its revision. `typed` is the length of its prefix.
    async fn read(
        client: &Client,
        mut request: RangeRequest,
        typed: usize,
    ) -> kv_client::Result<(Usage, i64)> {
        let bar = progress::count(Voice::Own, "reading", 0, "keys");
        let mut usage = Usage::default();
        loop {
            // Read each page linearizably. Another member may serve it, and must have reached the revision of the first
            // page.
            let page = client.kv().range(request.clone()).await?;
            if request.revision == 0 {
                bar.set_length(page.count.max(0) as u64);
            }
            page.kvs.iter().for_each(|kv| usage.add(kv, typed));
            bar.inc(page.kvs.len() as u64);
            if !next_page(&mut request, &page) {
                return Ok((usage, request.revision));
            }
        }
    }

    fn add(&mut self, kv: &KeyValue, typed: usize) {
        let sum = self.sum_of(&kv.key, typed);
        sum.bytes += (kv.key.len() + kv.value.len()) as u64;
        sum.keys += 1;
        sum.writes += kv.version.max(0) as u64;
    }

    /// Adds the sizes of the old key versions below `prefix` to the per-prefix totals. Returns the size of the old
    /// versions of all keys. Adds nothing on an error.
    async fn add_history(
        &mut self,
        client: &Client,
        prefix: &[u8],
        revisions: (i64, i64),
        retention: Retention,
    ) -> Result<OldBytes, String> {
        let mut usage = self.clone();
        let mut old = OldBytes::default();
        let add = |change: &KeyValue, bytes| {
            old.all += bytes;
            if !retention.period.is_zero() && change.mod_revision > retention.kept_after {
                old.kept += bytes;
            }
            if change.key.starts_with(prefix) {
                let sum = usage.sum_of(&change.key, prefix.len());
                sum.old_bytes += bytes;
                sum.old_versions += 1;
            }
        };

        let read = history::old_versions(client, revisions, add).await;
        read.map_err(|error| error.to_string())?;
        *self = usage;
        Ok(old)
    }

    fn sum_of(&mut self, key: &[u8], typed: usize) -> &mut Sum {
        let name = terminal::escaped(group(key, typed));
        let is_known = self.0.len() < MAX_PREFIXES || self.0.contains_key(&name);
        let name = if is_known { name } else { OTHERS.into() };
        self.0.entry(name).or_default()
    }

    /// Returns the `most` largest prefixes in descending order with one row for the rest, and the total.
    fn largest(mut self, most: usize) -> (Vec<(String, Sum)>, Sum) {
        let mut others = self.0.remove(OTHERS);
        let mut rows: Vec<(String, Sum)> = self.0.into_iter().collect();
        let size = |sum: &Sum| sum.bytes + sum.old_bytes;
        rows.sort_by(|a, b| (size(&b.1), &a.0).cmp(&(size(&a.1), &b.0)));

        for (_, sum) in rows.split_off(most.min(rows.len())) {
            others.get_or_insert_default().add(sum);
        }
        rows.extend(others.map(|sum| (OTHERS.into(), sum)));

        let mut total = Sum::default();
        rows.iter().for_each(|(_, sum)| total.add(*sum));
        (rows, total)
    }
}

/// The size of the old versions in the whole database.
#[derive(Clone, Copy, Default)]
struct OldBytes {
    all: u64,
    /// Bytes of old versions that `--keep-history` protects from compaction.
    kept: u64,
}

struct Report {
    rows: Vec<(String, Sum)>,
    total: Sum,
    revision: i64,
    /// The size of the old versions, or the reason why they were not read.
    old_bytes: Result<OldBytes, String>,
    retention: Retention,
    status: Option<StatusResponse>,
}

impl Report {
    /// Returns the lines below the table: the size of the database, and how to reduce it.
    fn summary(&self) -> String {
        let mut text = "\n".to_string();
        if let Some(status) = &self.status {
            let all = size(status.db_size);
            let used = size(status.db_size_in_use);
            text += &format!("The database has {all} on disk, of which {used} are in use.\n");
        }

        let freed = match &self.old_bytes {
            Ok(OldBytes { all: 0, .. }) => return text + "There are no old versions.\n",
            Ok(old) => {
                text += &cost_of_history(*old, self.retention);
                if old.kept == old.all {
                    return text + "A compaction would free nothing.\n";
                }
                // Each version also has metadata, whose size a client cannot see.
                format!("at least {}", human_size(old.all - old.kept))
            }
            Err(reason) => {
                text += &format!("Old versions are not listed: {reason}\n");
                let Some(status) = &self.status else {
                    return text;
                };
                let rest = status.db_size_in_use - self.total.bytes as i64;
                format!("at most {}", size(rest))
            }
        };

        let which = if self.retention.period.is_zero() {
            "all old versions"
        } else {
            "the versions from before --keep-history"
        };
        format!(
            "{text}Deleting {which} would free {freed}. Their changes could then not be undone.\n\
             To delete them:  kv compaction {}\n\
             Then return the free space to the file system:  kv defrag --cluster\n",
            self.revision
        )
    }
}

/// Returns a line about the space that `--keep-history` uses, or would use.
fn cost_of_history(old: OldBytes, Retention { period, age, .. }: Retention) -> String {
    let mut text = String::new();
    if !period.is_zero() {
        let period = SignedDuration::try_from(period).unwrap_or_default();
        let kept = human_size(old.kept);
        text += &format!(
            "--keep-history keeps the old versions of the last {period:#}: about {kept}.\n"
        );
    }
    if age >= MIN_AGE_FOR_RATE {
        let daily = human_size((old.all as f64 * 86_400.0 / age.as_secs_f64()) as u64);
        text += &format!("At the current rate, each day of --keep-history needs about {daily}.\n");
    }
    text
}

impl Render for Report {
    fn formats(&self) -> &'static [Format] {
        &[Format::Simple, Format::Json, Format::Table]
    }

    fn simple(&self, page: &mut Page) {
        page.line(self.table().draw(None));
    }

    fn table(&self) -> Grid {
        let old = |text: String| self.old_bytes.as_ref().map_or(String::new(), |_| text);
        let row = |(name, sum): &(String, Sum)| {
            vec![
                name.clone(),
                human_size(sum.bytes),
                sum.keys.to_string(),
                old(human_size(sum.old_bytes)),
                old(sum.old_versions.to_string()),
                sum.writes.to_string(),
            ]
        };
        let total = ("total".to_string(), self.total);
        Grid {
            heading: &[
                "PREFIX",
                "SIZE",
                "KEYS",
                "OLD SIZE",
                "OLD VERSIONS",
                "WRITES",
            ],
            rows: self.rows.iter().chain([&total]).map(row).collect(),
        }
    }

    fn json(&self, _: JsonStyle) -> Value {
        let old = |number: u64| self.old_bytes.is_ok().then_some(number);
        let row = |(name, sum): &(String, Sum)| {
            json!({
                "prefix": name,
                "bytes": sum.bytes,
                "keys": sum.keys,
                "writes": sum.writes,
                "old_bytes": old(sum.old_bytes),
                "old_versions": old(sum.old_versions),
            })
        };
        self.rows.iter().map(row).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_daily_cost_of_history_follows_from_its_age() {
        let old = OldBytes {
            all: 1_000_000,
            kept: 0,
        };
        let cost = |seconds| {
            cost_of_history(
                old,
                Retention {
                    age: Duration::from_secs(seconds),
                    ..Retention::default()
                },
            )
        };
        assert!(cost(3600).ends_with("needs about 24 MB.\n"));
        assert_eq!(cost(10), "");
    }

    #[test]
    fn the_largest_prefix_comes_first_and_none_is_lost() {
        let mut usage = Usage::default();
        for (key, value, version) in [
            ("/a/1", 10, 1),
            ("/a/2", 10, 5),
            ("/b/1", 50, 1),
            ("c:1", 1, 1),
            ("c:2", 1, 1),
        ] {
            let kv = KeyValue {
                key: key.into(),
                value: vec![0; value].into(),
                version,
                ..Default::default()
            };
            usage.add(&kv, 0);
        }
        assert_eq!(usage.0["c:"].keys, 2);
        let (rows, total) = usage.largest(2);
        let names: Vec<&str> = rows.iter().map(|(name, _)| &name[..]).collect();
        assert_eq!(names, ["/b/", "/a/", OTHERS]);
        assert_eq!((total.keys, total.writes), (5, 9));
        assert_eq!(rows[1].1.bytes, 28);
    }
}
