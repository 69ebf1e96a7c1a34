//! `bench mvcc put`: benchmarks the MVCC store in this process, without a server.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use kv_api::etcdserverpb::TxnRequest;
use kv_api::kvpb::Origin;
use kv_cmdline::{Failure, Voice};
use kv_interfaces::tables::Batch;
use kv_runtime::interrupt;
use kv_state::mvcc::Store;
use kv_storage::tables::Tables;

use super::flags::Global;
use super::keys::random_bytes;
use super::recorder::Recorder;
use super::report::{Outcome, Part};
use super::txn::put;

/// Bytes of values that the benchmarked MVCC store caches in memory.
const CACHE_BYTES: usize = 64 << 20;

/// Measure the store, without a server
#[derive(Args)]
pub(crate) struct Mvcc {
    /// Flush to disk at this interval
    #[arg(
        long,
        global = true,
        value_name = "MILLISECONDS",
        default_value_t = 100
    )]
    batch_interval: i64,
    /// Flush to disk after this many transactions at the latest
    #[arg(long, global = true, value_name = "N", default_value_t = 10_000)]
    batch_limit: i64,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Put(Put),
}

/// Measure writes of random keys to a temporary directory
#[derive(Args)]
#[command(override_usage = "put")]
struct Put {
    /// Run this many transactions
    #[arg(long, value_name = "N", default_value_t = 100)]
    total: i64,
    /// Use keys of this size
    #[arg(long, value_name = "BYTES", default_value_t = 64)]
    key_size: i64,
    /// Write values of this size
    #[arg(long, value_name = "BYTES", default_value_t = 64)]
    value_size: i64,
    /// Write --txn-ops keys in each transaction, instead of one
    #[arg(long)]
    txn: bool,
    /// Write this many keys in each transaction; needs --txn
    #[arg(long, value_name = "N", default_value_t = 1)]
    txn_ops: i64,
    /// No effect: kv does not write Go profiles
    #[arg(
        long,
        value_name = "FILE",
        default_value = "",
        hide_default_value = true
    )]
    cpuprofile: String,
    /// No effect: kv does not write Go profiles
    #[arg(
        long,
        value_name = "FILE",
        default_value = "",
        hide_default_value = true
    )]
    memprofile: String,
}

impl Mvcc {
    pub(crate) fn run(self, global: &Global) -> Result<Outcome, Failure> {
        let Command::Put(put) = &self.command;
        if !put.cpuprofile.is_empty() || !put.memprofile.is_empty() {
            kv_cmdline::eprint(
                "--cpuprofile and --memprofile have no effect: kv does not write Go profiles\n",
            );
        }

        let name = format!("kv-mvcc-bench-{:016x}", fastrand::u64(..));
        let dir = std::env::temp_dir().join(name);

        interrupt::defer();
        fs::create_dir_all(std::env::temp_dir())?;
        fs::create_dir(&dir)?;
        let measured = self.measure(put, &dir, global);
        fs::remove_dir_all(&dir)?;
        measured
    }

    fn measure(&self, wanted: &Put, dir: &Path, global: &Global) -> Result<Outcome, Failure> {
        let tables = &Tables::open_offline(dir)?;
        let mut store = Store::restore(tables, CACHE_BYTES)?;
        if global.voice == Voice::Etcd {
            kv_cmdline::say(r#"{"level":"info","msg":"kvstore restored","current-rev":1}"#);
        }

        let interval = Duration::from_millis(self.batch_interval.max(0) as u64);
        let puts_per_txn = if wanted.txn { wanted.txn_ops.max(0) } else { 1 };
        let start = Instant::now();
        let recorder = Recorder::new(start);
        let mut flushed = start;
        let mut waiting = 0;

        let plan = global.plan(wanted.total, 0);
        let is_due =
            |number: &u64| plan.includes(*number, start.elapsed()) && !interrupt::has_arrived();
        for _ in (0..).take_while(is_due) {
            let pairs = (0..puts_per_txn).map(|_| {
                (
                    random_bytes(wanted.key_size),
                    random_bytes(wanted.value_size),
                )
            });
            let request = TxnRequest::of(pairs.map(|(key, value)| put(key, value)));

            let due = Instant::now();
            let mut batch = Batch::default();
            let origin = Origin::default();
            let put = store.txn(&mut batch, &request, &|_| false, &origin, None);
            put.expect("a put without a lease cannot fail");
            store.end_entry();
            tables.write(batch, 0);

            waiting += 1;
            if waiting >= self.batch_limit || flushed.elapsed() >= interval {
                tables.flush()?;
                flushed = Instant::now();
                waiting = 0;
            }

            // Record each key of the transaction as one request.
            let latency = due.elapsed() / puts_per_txn.max(1) as u32;
            let now = Instant::now();
            (0..puts_per_txn).for_each(|_| recorder.latency(now, latency));
        }

        Ok(Outcome {
            parts: vec![Part::new("put", recorder.report(start.elapsed()))],
            ..Outcome::default()
        })
    }
}
