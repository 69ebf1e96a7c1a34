//! `check`: measures a cluster's write performance, and its memory use for a number of keys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::Instant;

use clap::Args;
use clap::Subcommand;
use indicatif::ProgressBar;
use indicatif::ProgressStyle;

use crate::context::Context;
use kv_api::etcdserverpb::CompactionRequest;
use kv_api::etcdserverpb::DefragmentRequest;
use kv_api::etcdserverpb::DeleteRangeRequest;
use kv_api::etcdserverpb::PutRequest;
use kv_api::etcdserverpb::RangeRequest;
use kv_base::text::go;
use kv_cli::failure::Exit;
use kv_cli::failure::Failure;
use kv_cli::progress;
use kv_cli::voice::Voice;
use kv_client::Client;
use kv_client::Endpoint;
use kv_client::prefix_end;
use kv_runtime::task;

/// How long the performance check writes.
const PERF_TIME: Duration = Duration::from_secs(60);

/// Number of random bytes after the prefix of each key.
const KEY_BYTES: usize = 256;
/// Number of random bytes in each value.
const VALUE_BYTES: usize = 1024;

/// Pass thresholds for the latency of the slowest request, and for the standard deviation of latencies.
const MAX_LATENCY_SECONDS: f64 = 0.5;
const MAX_STDDEV_SECONDS: f64 = 0.1;

/// commands for checking properties of the etcd cluster
#[derive(Debug, Args)]
pub struct Check {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check the performance of the etcd cluster
    #[command(override_usage = "perf [options]")]
    Perf(Perf),
    /// Check the memory usage of holding data for different workloads on a given server endpoint.
    ///
    /// It checks only the first endpoint.
    #[command(override_usage = "datascale [options]", verbatim_doc_comment)]
    Datascale(DataScale),
}

#[derive(Debug, Args)]
struct Perf {
    /// The workload: s(small), m(medium), l(large) or xl(xLarge), which differ in clients and rate
    #[arg(long, value_name = "string", default_value = "s")]
    load: String,

    /// The prefix of the keys to write
    #[arg(long, value_name = "string", default_value = "/etcdctl-check-perf/")]
    prefix: String,

    /// Compact storage with last revision after test is finished.
    #[arg(long, verbatim_doc_comment)]
    auto_compact: bool,

    /// Defragment storage after test is finished.
    #[arg(long, verbatim_doc_comment)]
    auto_defrag: bool,
}

#[derive(Debug, Args)]
struct DataScale {
    /// The workload: s(small), m(medium), l(large) or xl(xLarge), which differ in clients and keys
    #[arg(long, value_name = "string", default_value = "s")]
    load: String,

    /// The prefix of the keys to write
    #[arg(
        long,
        value_name = "string",
        default_value = "/etcdctl-check-datascale/"
    )]
    prefix: String,

    /// Compact storage with last revision after test is finished.
    #[arg(long, verbatim_doc_comment)]
    auto_compact: bool,

    /// Defragment storage after test is finished.
    #[arg(long, verbatim_doc_comment)]
    auto_defrag: bool,
}

/// Returns the index of a workload size, given its short or long name.
fn load(name: &str) -> Result<usize, Failure> {
    const NAMES: [[&str; 2]; 4] = [
        ["s", "small"],
        ["m", "medium"],
        ["l", "large"],
        ["xl", "xLarge"],
    ];
    let known = NAMES.iter().position(|names| names.contains(&name));
    known.ok_or_else(|| Failure::feature(format!("unknown load option {name}")))
}

impl Check {
    pub async fn run(self, context: &mut Context) -> Result<(), Failure> {
        match self.command {
            Command::Perf(command) => command.run(context).await,
            Command::Datascale(command) => command.run(context).await,
        }
    }
}

impl Perf {
    async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let size = load(&self.load)?;
        let rate = [150, 1000, 8000, 15_000][size];
        let clients = [50, 200, 500, 1000][size];
        let delete = format!("'etcdctl del --prefix {}'", self.prefix);
        let target = TestPrefix::empty(&self.prefix, &delete, context).await?;
        let outcome = target.write_for(PERF_TIME, rate, clients).await;
        let revision = target.clean().await?;
        compact_and_defrag(
            self.auto_compact,
            self.auto_defrag,
            revision,
            &target.client,
            context,
        )
        .await?;
        verdict(&outcome, rate, context)
    }
}

const PASS: &str = "PASS: ";
const FAIL: &str = "FAIL: ";
/// The text before the message about too low a throughput. It is empty, because etcdctl prints that message without
/// `FAIL: `.
const TOO_SLOW: &str = "";

/// Compares the measurements with the thresholds, and prints PASS or FAIL for each.
fn verdict(outcome: &Outcome, rate: u64, context: &mut Context) -> Result<(), Failure> {
    let mut good = true;
    let mut line = |mark: &str, text: String| {
        good &= mark == PASS;
        context.line(format_args!("{mark}{text}"))
    };
    if !outcome.errors.is_empty() {
        line(FAIL, "too many errors".into())?;
        for (error, count) in &outcome.errors {
            line(FAIL, format!("ERROR({error}) -> {count}"))?;
        }
    }
    let throughput = outcome.rate() as u64 + 1;
    match outcome.rate() / rate as f64 > 0.9 {
        true => line(PASS, format!("Throughput is {throughput} writes/s"))?,
        false => line(FAIL, format!("Throughput too low: {throughput} writes/s"))?,
    }
    let slowest = outcome.slowest();
    match slowest <= MAX_LATENCY_SECONDS {
        true => line(PASS, format!("Slowest request took {slowest:.6}s"))?,
        false => line(
            TOO_SLOW,
            format!("Slowest request took too long: {slowest:.6}s"),
        )?,
    }
    let stddev = outcome.stddev();
    match stddev <= MAX_STDDEV_SECONDS {
        true => line(PASS, format!("Stddev is {stddev:.6}s"))?,
        false => line(TOO_SLOW, format!("Stddev too high: {stddev:.6}s"))?,
    }
    context.line(if good { "PASS" } else { "FAIL" })?;
    match good {
        true => Ok(()),
        false => Err(Failure::reported(Exit::Error)),
    }
}

impl DataScale {
    async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let size = load(&self.load)?;
        let keys = [10_000, 100_000, 1_000_000, 3_000_000][size];
        let clients = [50, 200, 500, 1000][size];
        let delete = format!("etcdctl del --prefix {}", self.prefix);
        let target = TestPrefix::empty(&self.prefix, &delete, context).await?;
        let config = &context.settings()?.config;
        let endpoint = config.endpoint(&config.endpoints[0]);
        let before = resident_memory(&endpoint).await;
        let before = match before {
            Some(bytes) => bytes,
            None => return unreadable("before", context),
        };
        context.line(format_args!(
            "Start data scale check for work load [{keys} key-value pairs, {VALUE_BYTES} bytes per key-value, {clients} concurrent clients]."
        ))?;
        let outcome = target.write(keys, clients).await;
        let after = resident_memory(&endpoint).await;
        let revision = target.clean().await?;
        compact_and_defrag(
            self.auto_compact,
            self.auto_defrag,
            revision,
            &target.client,
            context,
        )
        .await?;
        let Some(after) = after else {
            return unreadable("after", context);
        };
        if !outcome.errors.is_empty() {
            context.line("FAIL: too many errors")?;
            for (error, count) in &outcome.errors {
                context.line(format_args!("FAIL: ERROR({error}) -> {count}"))?;
            }
            return Err(Failure::reported(Exit::Error));
        }
        let used = (after - before).max(0.0) / (1024.0 * 1024.0);
        context.line(format_args!(
            "PASS: Approximate system memory used : {used:.2} MB."
        ))
    }
}

fn unreadable(when: &str, context: &mut Context) -> Result<(), Failure> {
    context.line(format_args!(
        "FAIL: Could not read process_resident_memory_bytes {when} the put operations."
    ))?;
    Err(Failure::reported(Exit::Error))
}

/// Compacts and defragments after a check, if requested.
async fn compact_and_defrag(
    compact: bool,
    defrag: bool,
    revision: i64,
    client: &Client,
    context: &mut Context,
) -> Result<(), Failure> {
    if compact {
        context.line(format_args!("Compacting with revision {revision}"))?;
        let request = CompactionRequest {
            revision,
            physical: true,
        };
        client.kv().compact(request).await?;
        context.line(format_args!("Compacted with revision {revision}"))?;
    }
    if defrag {
        for endpoint in context.settings()?.config.endpoints.clone() {
            let quoted = go::quote(endpoint.as_bytes());
            context.line(format_args!("Defragmenting {quoted}"))?;
            let maintenance = context
                .client_of(&endpoint)
                .await?
                .with_timeout(None)
                .maintenance();
            maintenance.defragment(DefragmentRequest {}).await?;
            context.line(format_args!("Defragmented {quoted}"))?;
        }
    }
    Ok(())
}

/// The latencies and errors of the writes that a check has sent.
#[derive(Default)]
struct Outcome {
    took: Duration,
    /// Latency of each successful write, in seconds.
    latencies: Vec<f64>,
    errors: BTreeMap<String, u64>,
}

impl Outcome {
    fn add(&mut self, took: Duration, result: kv_client::Result<()>) {
        match result {
            Ok(()) => self.latencies.push(took.as_secs_f64()),
            Err(error) => *self.errors.entry(error.to_string()).or_default() += 1,
        }
    }

    fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.took.as_secs_f64().max(f64::MIN_POSITIVE)
    }

    fn slowest(&self) -> f64 {
        self.latencies.iter().copied().fold(0.0, f64::max)
    }

    fn stddev(&self) -> f64 {
        let count = self.latencies.len().max(1) as f64;
        let mean = self.latencies.iter().sum::<f64>() / count;
        let squares = self.latencies.iter().map(|value| (value - mean).powi(2));
        (squares.sum::<f64>() / count).sqrt()
    }
}

/// The key prefix that a check writes to.
struct TestPrefix {
    voice: Voice,
    client: Client,
    prefix: Vec<u8>,
}

impl TestPrefix {
    /// Fails if the prefix already has keys, because the performance check would count them and then delete them.
    /// `delete` is the command line that the error suggests for removing them.
    async fn empty(
        prefix: &str,
        delete: &str,
        context: &mut Context,
    ) -> Result<TestPrefix, Failure> {
        let target = TestPrefix {
            voice: context.voice,
            client: context.client_without_timeout().await?,
            prefix: prefix.as_bytes().to_vec(),
        };
        let request = RangeRequest {
            key: target.prefix.clone(),
            range_end: prefix_end(&target.prefix),
            limit: 1,
            ..Default::default()
        };
        let response = target.client.kv().range(request).await?;
        match response.kvs.is_empty() {
            true => Ok(target),
            false => Err(Failure::input(format!(
                "prefix {} has keys. Delete with {delete} first",
                go::quote(&target.prefix)
            ))),
        }
    }

    /// Deletes the written keys. Returns the revision of the deletion.
    async fn clean(&self) -> Result<i64, Failure> {
        let request = DeleteRangeRequest {
            key: self.prefix.clone(),
            range_end: prefix_end(&self.prefix),
            ..Default::default()
        };
        let response = self.client.kv().delete(request).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// Writes `rate` keys per second for `time`, on a fixed schedule.
    async fn write_for(&self, time: Duration, rate: u64, clients: usize) -> Outcome {
        let (bar, step) = bar(self.voice, time.as_secs(), rate);
        let (total, start) = (rate * time.as_secs(), Instant::now());
        let due = move |number: u64| start + Duration::from_secs_f64(number as f64 / rate as f64);
        let tick = bar.clone();
        let outcome = self
            .run(total, clients, move |number| {
                tick.set_position(number * step / rate);
                Some(due(number))
            })
            .await;
        bar.finish();
        outcome
    }

    /// Writes `total` keys as fast as the cluster accepts them.
    async fn write(&self, total: u64, clients: usize) -> Outcome {
        let (bar, _) = bar(self.voice, total, 1);
        let tick = bar.clone();
        let outcome = self
            .run(total, clients, move |number| {
                tick.set_position(number);
                None
            })
            .await;
        bar.finish();
        outcome
    }

    /// Distributes `total` writes among `clients` tasks. `due` returns the start time of each write.
    async fn run(
        &self,
        total: u64,
        clients: usize,
        due: impl Fn(u64) -> Option<Instant> + Send + Sync + 'static,
    ) -> Outcome {
        let start = Instant::now();
        let (due, next) = (Arc::new(due), Arc::new(AtomicU64::new(0)));
        let mut workers = task::Set::default();
        for _ in 0..clients {
            let (kv, prefix) = (self.client.kv(), self.prefix.clone());
            let (due, next) = (due.clone(), next.clone());
            workers.spawn("write load", async move {
                let mut outcome = Outcome::default();
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= total {
                        return outcome;
                    }
                    if let Some(moment) = due(number) {
                        tokio::time::sleep_until(moment.into()).await;
                    }
                    let begun = Instant::now();
                    let result = kv.put(put(&prefix)).await.map(drop);
                    outcome.add(begun.elapsed(), result);
                }
            });
        }
        let mut whole = Outcome::default();
        for outcome in workers.join_all().await {
            whole.latencies.extend(outcome.latencies);
            for (error, count) in outcome.errors {
                *whole.errors.entry(error).or_default() += count;
            }
        }
        whole.took = start.elapsed();
        whole
    }
}

fn put(prefix: &[u8]) -> PutRequest {
    let random = |length| std::iter::repeat_with(|| fastrand::u8(..)).take(length);
    PutRequest {
        key: prefix.iter().copied().chain(random(KEY_BYTES)).collect(),
        value: random(VALUE_BYTES).collect(),
        ..Default::default()
    }
}

/// Returns a progress bar for `length` steps that write `keys` keys each, and the amount to add to the bar per step.
/// The bar of `kv` counts keys, and that of etcdctl counts steps.
fn bar(voice: Voice, length: u64, keys: u64) -> (ProgressBar, u64) {
    if voice == Voice::Own {
        return (progress::keys(voice, "writing", length * keys), keys);
    }
    let bar = ProgressBar::new(length);
    let style =
        ProgressStyle::with_template(" {pos} / {len} [{bar:40}] {percent}% {per_sec}, {eta} left");
    let bar = bar.with_style(
        style
            .unwrap_or(ProgressStyle::default_bar())
            .progress_chars("->_"),
    );
    (bar, 1)
}

/// Timeout for fetching `/metrics`.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the server's resident memory in bytes from `/metrics`.
async fn resident_memory(endpoint: &Endpoint) -> Option<f64> {
    let metrics = endpoint.metrics(METRICS_TIMEOUT).await?;
    metrics.get("process_resident_memory_bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loads_have_short_and_long_names() {
        assert_eq!(load("s"), Ok(0));
        assert_eq!(load("xLarge"), Ok(3));
        assert_eq!(load("zz"), Err(Failure::feature("unknown load option zz")));
    }

    #[test]
    fn outcome_reports_rate_maximum_and_stddev() {
        let outcome = Outcome {
            took: Duration::from_secs(2),
            latencies: vec![1.0, 3.0],
            ..Default::default()
        };
        assert_eq!(
            (outcome.rate(), outcome.slowest(), outcome.stddev()),
            (1.0, 3.0, 1.0)
        );
    }
}
