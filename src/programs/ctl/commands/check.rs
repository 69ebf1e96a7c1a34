//! `check`: measures a cluster's write performance, and its memory use for a number of keys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use kv_api::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use kv_client::{Client, Endpoint, prefix_end};
use kv_cmdline::{Exit, Failure, Voice, progress};
use kv_context::Context;
use kv_runtime::{interrupt, task};
use kv_text::{go, quote_bytes_for_shell};
use parking_lot::Mutex;
use serde_json::json;

/// How long the performance check writes.
const PERF_TIME: Duration = Duration::from_secs(60);

/// After a signal, the writes in progress may take this long, and so may the deletion of the keys.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of bytes after `--prefix` in each key: the ID of the run, and then random bytes.
const KEY_BYTES: usize = 256;
/// Number of hexadecimal digits in the ID of a run.
const RUN_ID_BYTES: usize = 16;
/// Number of random bytes in each value.
const VALUE_BYTES: usize = 1024;

/// Pass thresholds for the latency of the slowest request, and for the standard deviation of latencies.
const MAX_LATENCY_SECONDS: f64 = 0.5;
const MAX_STDDEV_SECONDS: f64 = 0.1;

/// Test a cluster with a load of writes
#[derive(Debug, Args)]
pub(crate) struct Check {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write for 60 seconds, and judge throughput and latency
    ///
    /// The load slows down other clients. The keys are deleted at the end, but use space until the next compaction.
    #[command(override_usage = "perf [options]")]
    Perf(Perf),
    /// Write many keys, and report the memory that they need
    ///
    /// Only the first endpoint is measured. The keys are deleted at the end.
    #[command(override_usage = "datascale [options]")]
    Datascale(DataScale),
}

#[derive(Debug, Args)]
struct Perf {
    /// Choose the writes per second: s (150), m (1,000), l (8,000) or xl (15,000)
    #[arg(long, value_name = "LOAD", default_value = "s")]
    load: String,

    /// Write below this prefix, which must have no keys
    #[arg(long, value_name = "PREFIX", default_value = "/etcdctl-check-perf/")]
    prefix: String,

    #[command(flatten)]
    cleanup: Cleanup,
}

#[derive(Debug, Args)]
struct DataScale {
    /// Choose the number of keys: s (10,000), m (100,000), l (1 million) or xl (3 million)
    #[arg(long, value_name = "LOAD", default_value = "s")]
    load: String,

    /// Write below this prefix, which must have no keys
    #[arg(
        long,
        value_name = "PREFIX",
        default_value = "/etcdctl-check-datascale/"
    )]
    prefix: String,

    #[command(flatten)]
    cleanup: Cleanup,
}

#[derive(Debug, Args)]
struct Cleanup {
    /// Discard the history of all keys afterwards, including your own
    #[arg(long)]
    auto_compact: bool,

    /// Release the unused disk space of each endpoint afterwards
    #[arg(long)]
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
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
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

        let outcome = target
            .write(rate * PERF_TIME.as_secs(), Some(rate), clients)
            .await;
        clean_up(&target, &self.cleanup, context).await?;

        // After SIGINT, etcdctl judges the part that has run.
        let judges_part = context.voice == Voice::Etcd && !interrupt::is_terminated();
        if interrupt::has_arrived() && !judges_part {
            return Err(Failure::reported(Exit::Signal));
        }
        verdict(&outcome, rate, context)
    }
}

const PASS: &str = "PASS: ";
const FAIL: &str = "FAIL: ";
/// The text before the message about too low a throughput. It is empty, because etcdctl prints that message without
/// `FAIL: `.
const TOO_SLOW: &str = "";

/// Prints the errors of the writes. Returns true if there are none.
fn print_errors(outcome: &Outcome, context: &mut Context) -> Result<bool, Failure> {
    if !outcome.errors.is_empty() {
        context.reporter().note("FAIL: too many errors")?;
    }
    for (error, count) in &outcome.errors {
        context
            .reporter()
            .note(format_args!("FAIL: ERROR({error}) -> {count}"))?;
    }
    Ok(outcome.errors.is_empty())
}

/// Compares the measurements with the thresholds, and prints PASS or FAIL for each.
fn verdict(outcome: &Outcome, rate: u64, context: &mut Context) -> Result<(), Failure> {
    let mut good = print_errors(outcome, context)?;
    let mut line = |mark: &str, text: String| {
        good &= mark == PASS;
        context.reporter().note(format_args!("{mark}{text}"))
    };

    let throughput = outcome.rate() as u64 + 1;
    if outcome.rate() / rate as f64 > 0.9 {
        line(PASS, format!("Throughput is {throughput} writes/s"))?;
    } else {
        line(FAIL, format!("Throughput too low: {throughput} writes/s"))?;
    }

    let slowest = outcome.slowest();
    if slowest <= MAX_LATENCY_SECONDS {
        line(PASS, format!("Slowest request took {slowest:.6}s"))?;
    } else {
        line(
            TOO_SLOW,
            format!("Slowest request took too long: {slowest:.6}s"),
        )?;
    }

    let stddev = outcome.stddev();
    if stddev <= MAX_STDDEV_SECONDS {
        line(PASS, format!("Stddev is {stddev:.6}s"))?;
    } else {
        line(TOO_SLOW, format!("Stddev too high: {stddev:.6}s"))?;
    }

    let json = json!({
        "passed": good,
        "writes_per_second": throughput,
        "slowest_seconds": slowest,
        "stddev_seconds": stddev,
        "errors": outcome.errors,
    });
    context
        .reporter()
        .result(if good { "PASS" } else { "FAIL" }, json)?;
    Failure::reported_if(!good)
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
        let Some(before) = resident_memory(&endpoint).await else {
            return unreadable("before", context);
        };

        context.reporter().note(format_args!(
            "Start data scale check for work load [{keys} key-value pairs, {VALUE_BYTES} bytes per key-value, {clients} concurrent clients]."
        ))?;
        let outcome = target.write(keys, None, clients).await;
        let after = resident_memory(&endpoint).await;
        clean_up(&target, &self.cleanup, context).await?;
        if interrupt::has_arrived() {
            return Err(Failure::reported(Exit::Signal));
        }
        let Some(after) = after else {
            return unreadable("after", context);
        };

        let used_bytes = (after - before).max(0.0);
        let passed = print_errors(&outcome, context)?;
        context.reporter().json(json!({
            "passed": passed,
            "keys": keys,
            "memory_bytes": used_bytes as u64,
            "errors": outcome.errors,
        }))?;
        if !passed {
            return Err(Failure::reported(Exit::Error));
        }

        let used = used_bytes / (1024.0 * 1024.0);
        context.reporter().note(format_args!(
            "PASS: Approximate system memory used : {used:.2} MB."
        ))
    }
}

fn unreadable(when: &str, context: &mut Context) -> Result<(), Failure> {
    context.reporter().note(format_args!(
        "FAIL: Could not read process_resident_memory_bytes {when} the put operations."
    ))?;
    Err(Failure::reported(Exit::Error))
}

/// Deletes the written keys. Then compacts and defragments, if requested.
async fn clean_up(
    target: &TestPrefix,
    flags: &Cleanup,
    context: &mut Context,
) -> Result<(), Failure> {
    let request = DeleteRangeRequest {
        key: target.prefix.clone(),
        range_end: prefix_end(&target.prefix),
        ..Default::default()
    };
    let kv = target.client.kv();
    let deleted = tokio::select! {
        deleted = kv.delete(request) => deleted?,
        () = timeout_after_signal() => {
            let prefix = go::quote(&target.prefix);
            return Err(Failure::new(Exit::Signal, format!("the cluster does not answer, so keys may remain below {prefix}")));
        }
    };

    // A compaction also discards the user's history, which may be the reason for the signal.
    if interrupt::has_arrived() {
        return Ok(());
    }
    let revision = deleted.header.unwrap_or_default().revision;

    if flags.auto_compact {
        context
            .reporter()
            .note(format_args!("Compacting with revision {revision}"))?;
        let request = CompactionRequest {
            revision,
            physical: true,
        };
        target.client.kv().compact(request).await?;
        context
            .reporter()
            .note(format_args!("Compacted with revision {revision}"))?;
    }

    if flags.auto_defrag {
        for endpoint in context.settings()?.config.endpoints.clone() {
            let quoted = go::quote(endpoint.as_bytes());
            context
                .reporter()
                .note(format_args!("Defragmenting {quoted}"))?;
            let maintenance = context
                .client_of(&endpoint)
                .await?
                .with_timeout(None)
                .maintenance();
            maintenance.defragment(DefragmentRequest {}).await?;
            context
                .reporter()
                .note(format_args!("Defragmented {quoted}"))?;
        }
    }
    Ok(())
}

async fn timeout_after_signal() {
    interrupt::arrived().await;
    tokio::time::sleep(STOP_TIMEOUT).await;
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

/// The key prefix that a check writes to, and deletes at the end.
///
/// Another client may write below `--prefix` meanwhile. So this prefix also has a random ID of the run.
struct TestPrefix {
    voice: Voice,
    client: Client,
    prefix: Vec<u8>,
}

impl TestPrefix {
    /// Fails if `prefix` already has keys, as etcdctl does. `delete` is the command line that it suggests then.
    async fn empty(
        prefix: &str,
        delete: &str,
        context: &mut Context,
    ) -> Result<TestPrefix, Failure> {
        let mut target = TestPrefix {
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
        if response.kvs.is_empty() {
            let id = format!("{:0RUN_ID_BYTES$x}", fastrand::u64(..));
            target.prefix.extend(id.bytes());
            return Ok(target);
        }

        let advice = match context.voice {
            Voice::Etcd => format!("Delete with {delete} first"),
            Voice::Own => format!(
                "Choose another --prefix, or delete them:  kv del --prefix {}",
                quote_bytes_for_shell(&target.prefix)
            ),
        };
        Err(Failure::input(format!(
            "prefix {} has keys. {advice}",
            go::quote(&target.prefix)
        )))
    }

    /// Distributes `total` writes among `clients` tasks. With a `rate` per second, they follow a fixed schedule.
    /// Otherwise they are sent as fast as the cluster accepts them. A signal ends them early.
    async fn write(&self, total: u64, rate: Option<u64>, clients: usize) -> Outcome {
        interrupt::defer();
        let (bar, keys_per_step) = bar(self.voice, total, rate.unwrap_or(1));
        let start = Instant::now();
        let next = Arc::new(AtomicU64::new(0));
        let outcome = Arc::new(Mutex::new(Outcome::default()));

        let mut workers = task::Set::default();
        for _ in 0..clients {
            let kv = self.client.kv();
            let prefix = self.prefix.clone();
            let bar = bar.clone();
            let next = next.clone();
            let outcome = outcome.clone();
            workers.spawn("write load", async move {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= total || interrupt::has_arrived() {
                        return;
                    }

                    bar.set_position(number / keys_per_step);
                    if let Some(rate) = rate {
                        let due = start + Duration::from_secs_f64(number as f64 / rate as f64);
                        tokio::time::sleep_until(due.into()).await;
                    }

                    let begun = Instant::now();
                    let result = kv.put(put(&prefix)).await.map(drop);
                    outcome.lock().add(begun.elapsed(), result);
                }
            });
        }

        // A write that is abandoned could arrive after the deletion.
        tokio::select! {
            _ = workers.join_all() => {}
            () = timeout_after_signal() => {}
        }

        let mut whole = std::mem::take(&mut *outcome.lock());
        whole.took = start.elapsed();
        if interrupt::has_arrived() {
            bar.finish_and_clear();
        } else {
            bar.finish();
        }
        whole
    }
}

fn put(prefix: &[u8]) -> PutRequest {
    let random = |length| std::iter::repeat_with(|| fastrand::u8(..)).take(length);
    let suffix = random(KEY_BYTES - RUN_ID_BYTES);
    PutRequest {
        key: prefix.iter().copied().chain(suffix).collect(),
        value: random(VALUE_BYTES).collect(),
        ..Default::default()
    }
}

/// Returns a progress bar for `total` keys, and the number of keys in each of its steps. The bar of `kv` counts keys.
/// That of etcdctl has `keys_per_step`, so that it can count seconds.
fn bar(voice: Voice, total: u64, keys_per_step: u64) -> (ProgressBar, u64) {
    if voice == Voice::Own {
        return (progress::count(voice, "writing", total, "keys"), 1);
    }
    let bar = ProgressBar::new(total / keys_per_step);
    let style = progress::style(" {pos} / {len} [{bar:40}] {percent}% {per_sec}, {eta} left");
    (bar.with_style(style.progress_chars("->_")), keys_per_step)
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
