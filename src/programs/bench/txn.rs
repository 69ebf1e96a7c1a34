//! `bench txn-put` and `bench txn-mixed`: write transactions, alone or mixed with read transactions.

use std::ffi::OsString;
use std::sync::atomic::{AtomicU64, Ordering};

use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};
use kv_cmdline::{Failure, OWN, parse};

use super::flags::Global;
use super::keys::KeySpace;
use super::load;
use super::load::Run;
use super::range::{announce, bounds};
use super::report::Outcome;

pub(super) fn put(key: Vec<u8>, value: Vec<u8>) -> Request {
    Request::RequestPut(PutRequest::new(key, value))
}

/// Measure transactions that write several keys
#[derive(clap::Args)]
#[command(override_usage = "txn-put")]
pub(crate) struct TxnPut {
    /// Use keys of this size
    #[arg(long, value_name = "BYTES", default_value_t = 8)]
    key_size: i64,
    /// Write values of this size
    #[arg(long, value_name = "BYTES", default_value_t = 8)]
    val_size: i64,
    /// Write this many keys in each transaction; at most --key-space-size
    #[arg(long, value_name = "N", default_value_t = 1)]
    txn_ops: i64,
    /// Send this many transactions per second; 0 means as many as possible
    #[arg(long, value_name = "N", default_value_t = 0)]
    rate: i64,
    /// Send this many transactions in all
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    total: i64,
    /// Spread the writes over this many keys
    #[arg(long, value_name = "N", default_value_t = 1)]
    key_space_size: i64,
}

impl TxnPut {
    pub(crate) async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        let keys = KeySpace::new(self.key_space_size, true, 0.0)?;
        if self.txn_ops > self.key_space_size {
            return Err(Failure::error(format!(
                "expected --txn-ops no larger than --key-space-size, got txn-ops({}) key-space-size({})",
                self.txn_ops, self.key_space_size
            )));
        }

        let clients = global.connect().await?;
        let key_names = global.key_names("", self.key_size, keys.size());
        let value = global.values(self.val_size);
        let puts_per_txn = u64::try_from(self.txn_ops).unwrap_or_default();

        let plan = global.plan(self.total, self.rate);
        let measured = load::run(global, "txn-put", &clients, plan, |client, n| {
            let numbers = n * puts_per_txn..(n + 1) * puts_per_txn;
            let puts = numbers.map(|n| put(key_names.key(keys.pick(n)), value()));
            let request = TxnRequest::of(puts);
            async move { client.kv().txn(request).await.map(drop) }
        });
        Ok(measured.await?.with_blank_lines())
    }
}

/// Measure reading and writing transactions side by side
#[derive(clap::Args)]
#[command(override_usage = "txn-mixed key [end-range]")]
pub(crate) struct TxnMixed {
    #[arg(value_name = "key")]
    words: Vec<OsString>,
    /// Use keys of this size
    #[arg(long, value_name = "BYTES", default_value_t = 8)]
    key_size: i64,
    /// Write values of this size
    #[arg(long, value_name = "BYTES", default_value_t = 8)]
    val_size: i64,
    /// Send this many transactions per second; 0 means as many as possible
    #[arg(long, value_name = "N", default_value_t = 0)]
    rate: i64,
    /// Send this many transactions in all
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    total: i64,
    /// End each read before this key; without an end, the key is a prefix
    #[arg(long, value_name = "KEY", default_value = "")]
    end_key: String,
    /// Read at most this many keys in each transaction; 0 means all
    #[arg(long, value_name = "N", default_value_t = 1000)]
    limit: i64,
    /// Spread the writes over this many keys
    #[arg(long, value_name = "N", default_value_t = 1)]
    key_space_size: i64,
    /// Choose l for reads that a quorum confirms, or s for reads of the member's own copy
    #[arg(long, value_name = "LEVEL", default_value = "l")]
    consistency: String,
    /// Send this many reads for each write, on average
    #[arg(long, value_name = "RATIO", default_value_t = 1.0)]
    rw_ratio: f64,
    /// Skew the written keys by Zipf's law; 0 writes them in turn
    #[arg(long, value_name = "EXPONENT", default_value_t = 0.0, help_heading = OWN)]
    zipf: f64,
}

impl TxnMixed {
    fn read(&self, serializable: bool) -> TxnRequest {
        let mut words = parse::bytes(self.words.clone()).into_iter();
        let (first, last) = (words.next().unwrap_or_default(), words.next());
        let last = last.or_else(|| (!self.end_key.is_empty()).then(|| self.end_key.clone().into()));
        let (key, range_end) = bounds(first, last, true);
        TxnRequest::of([Request::RequestRange(RangeRequest {
            key,
            range_end,
            limit: self.limit,
            serializable,
            ..Default::default()
        })])
    }

    pub(crate) async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        let keys = KeySpace::new(self.key_space_size, self.zipf == 0.0, self.zipf)?;
        let linearizable = announce(&self.consistency, global)?;
        let clients = global.connect().await?;
        let key_names = global.key_names("", self.key_size, keys.size());
        let value = global.values(self.val_size);
        let read = self.read(!linearizable);
        let counts = [AtomicU64::new(0), AtomicU64::new(0)];

        let names = ["txn-mixed-read", "txn-mixed-write"];
        let (run, recorders) = Run::begin(global, names).await?;
        let plan = global.plan(self.total, self.rate);
        run.drive(plan, clients.len(), |job| {
            let writes = fastrand::f64() >= self.rw_ratio / (1.0 + self.rw_ratio);
            let request = if writes {
                TxnRequest::of([put(key_names.key(keys.pick(job.n)), value())])
            } else {
                read.clone()
            };

            counts[usize::from(writes)].fetch_add(1, Ordering::Relaxed);
            let recorder = &recorders[usize::from(writes)];
            let kv = clients[job.worker % clients.len()].kv();
            recorder.measure(job.due, async move { kv.txn(request).await })
        })
        .await;

        let [reads, writes] = counts.map(AtomicU64::into_inner);
        let headings = [
            format!("Total Read Ops: {reads}\nDetails:"),
            format!("Total Write Ops: {writes}\nDetails:"),
        ];
        Ok(run.end().await.with_headings(headings).with_blank_lines())
    }
}
