//! `du`: shows the number and size of keys per prefix, and how often they were written.

use std::collections::HashMap;
use std::ffi::OsString;

use clap::Args;

use crate::cli::failure::Failure;
use crate::cli::parse;
use crate::cli::progress;
use crate::cli::render::Format;
use crate::cli::render::Page;
use crate::cli::render::Render;
use crate::cli::voice;
use crate::client::prefix_end;
use crate::etcdctl::complete::group;
use crate::etcdctl::context::Context;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::json::Json;
use crate::proto::mvccpb::KeyValue;
use crate::text::human_size;
use crate::text::table::Grid;

/// Keys per range request.
const PAGE: i64 = 500;

/// Maximum number of prefixes counted separately. Further prefixes are added to `OTHERS`.
const MAX_PREFIXES: usize = 10_000;

/// Name of the row that sums up the remaining prefixes.
const OTHERS: &str = "(others)";

/// Show the number and the size of the keys below each prefix
///
/// It reads all keys, page by page, at one revision. WRITES is the number of writes to these keys since they were
/// created: old versions also use space until they are compacted.
#[derive(Debug, Args)]
#[command(override_usage = "du [options] [prefix]", next_help_heading = voice::OWN)]
pub struct Du {
    #[arg(value_name = "prefix")]
    words: Vec<OsString>,

    /// Number of prefixes to show, largest first; 0 means all
    #[arg(long, value_name = "int", default_value = "20")]
    limit: i64,
}

impl Du {
    pub async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let prefix = match &parse::bytes(self.words)[..] {
            [] => Vec::new(),
            [prefix] => prefix.clone(),
            _ => return Err(Failure::args("du accepts only one prefix")),
        };
        let kv = context.client_without_timeout().await?.kv();
        let (mut key, range_end) = match prefix.is_empty() {
            true => (vec![0], vec![0]),
            false => (prefix.clone(), prefix_end(&prefix)),
        };
        let bar = progress::keys(context.voice, "reading", 0);
        let mut usage = Usage::default();
        let mut revision = 0;
        loop {
            let request = RangeRequest {
                key,
                range_end: range_end.clone(),
                limit: PAGE,
                // The read is linearizable, because another member may serve this page and must have the revision.
                revision,
                ..Default::default()
            };
            let page = kv.range(request).await?;
            if revision == 0 {
                revision = page.header.unwrap_or_default().revision;
                bar.set_length(page.count.max(0) as u64);
            }
            page.kvs.iter().for_each(|kv| usage.add(kv, prefix.len()));
            bar.inc(page.kvs.len() as u64);
            match page.kvs.last().filter(|_| page.more) {
                Some(last) => key = [&last.key[..], &[0]].concat(),
                None => break,
            }
        }
        bar.finish_and_clear();
        let most = usize::try_from(self.limit).ok().filter(|limit| *limit > 0);
        context.print(&usage.largest(most.unwrap_or(usize::MAX)))
    }
}

/// Totals for a group of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Sum {
    bytes: u64,
    keys: u64,
    writes: u64,
}

impl Sum {
    fn add(&mut self, other: Sum) {
        self.bytes += other.bytes;
        self.keys += other.keys;
        self.writes += other.writes;
    }
}

#[derive(Default)]
struct Usage(HashMap<String, Sum>);

impl Usage {
    fn add(&mut self, kv: &KeyValue, typed: usize) {
        let name = group(&kv.key, typed).escape_ascii().to_string();
        let is_known = self.0.len() < MAX_PREFIXES || self.0.contains_key(&name);
        let name = if is_known { name } else { OTHERS.into() };
        self.0.entry(name).or_default().add(Sum {
            bytes: (kv.key.len() + kv.value.len()) as u64,
            keys: 1,
            writes: kv.version.max(0) as u64,
        });
    }

    /// Returns the `most` largest prefixes in descending order, and one row for the rest.
    fn largest(self, most: usize) -> Report {
        let mut rows: Vec<(String, Sum)> = self.0.into_iter().collect();
        rows.sort_by(|a, b| (b.1, &a.0).cmp(&(a.1, &b.0)));
        let mut total = Sum::default();
        rows.iter().for_each(|(_, sum)| total.add(*sum));
        let rest = rows.split_off(most.min(rows.len()));
        if !rest.is_empty() {
            let mut others = Sum::default();
            rest.iter().for_each(|(_, sum)| others.add(*sum));
            rows.push((OTHERS.into(), others));
        }
        Report { rows, total }
    }
}

struct Report {
    rows: Vec<(String, Sum)>,
    total: Sum,
}

impl Render for Report {
    fn formats(&self) -> &'static [Format] {
        &[Format::Simple, Format::Json, Format::Table]
    }

    fn simple(&self, page: &mut Page) {
        page.line(format_args!(
            "{:>9} {:>9} {:>9}  PREFIX",
            "SIZE", "KEYS", "WRITES"
        ));
        let total = ("total".to_string(), self.total);
        for (name, sum) in self.rows.iter().chain([&total]) {
            let size = human_size(sum.bytes);
            page.line(format_args!(
                "{size:>9} {:>9} {:>9}  {name}",
                sum.keys, sum.writes
            ));
        }
    }

    fn table(&self) -> Grid {
        let row = |(name, sum): &(String, Sum)| {
            vec![
                name.clone(),
                human_size(sum.bytes),
                sum.keys.to_string(),
                sum.writes.to_string(),
            ]
        };
        Grid {
            heading: &["PREFIX", "SIZE", "KEYS", "WRITES"],
            rows: self.rows.iter().map(row).collect(),
        }
    }

    fn json(&self, _: bool) -> Json {
        let sum = |name: &str, sum: &Sum| {
            Json::object([
                ("prefix", Json::text(name)),
                ("bytes", Json::Uint(sum.bytes)),
                ("keys", Json::Uint(sum.keys)),
                ("writes", Json::Uint(sum.writes)),
            ])
        };
        Json::List(self.rows.iter().map(|(name, it)| sum(name, it)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let report = usage.largest(2);
        let names: Vec<&str> = report.rows.iter().map(|(name, _)| &name[..]).collect();
        assert_eq!(names, ["/b/", "/a/", OTHERS]);
        assert_eq!((report.total.keys, report.total.writes), (5, 9));
        assert_eq!(report.rows[1].1.bytes, 28);
    }
}
