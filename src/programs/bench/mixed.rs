//! `kv bench --mix …`: sends several request types concurrently.
//!
//! The keys have a random prefix, and are deleted at the end. One watcher receives every put, and measures the time from
//! put to event.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures_util::future::select_ok;
use kv_api::error::Detailed;
use kv_api::etcdserverpb::{PutRequest, RangeRequest, TxnRequest, WatchResponse};
use kv_api::mvccpb::KeyValue;
use kv_client::{Client, Keys, Watcher};
use kv_cmdline::{Failure, OWN};
use kv_runtime::interrupt;
use tokio::sync::watch;

use super::flags::Global;
use super::keys::{KeySpace, random_bytes};
use super::load::{Run, STALL_TIMEOUT, Shares};
use super::recorder::Recorder;
use super::report::Outcome;
use super::txn::put;

/// The number of keys in one range request.
const KEYS_PER_RANGE: u64 = 100;

/// Maximum number of puts per transaction while the keys are created.
const PUTS_PER_TXN: usize = 100;
/// Maximum total size of the values per transaction while the keys are created.
const BYTES_PER_TXN: usize = 1 << 20;

/// Bytes at the start of each value that hold the scheduled send time of its put.
const STAMP_BYTES: usize = 8;

#[derive(clap::Args)]
#[command(next_help_heading = OWN)]
pub(crate) struct Mixed {
    /// Send a mix of requests, given as shares of put, get, range and watch
    #[arg(
        long,
        value_name = "SHARES",
        default_value = "put=20,get=60,range=5,watch=15"
    )]
    mix: String,
    /// Send this many requests per second; 0 means as many as possible
    #[arg(long, value_name = "N", default_value_t = 0)]
    rate: i64,
    /// Send this many requests in all
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    total: i64,
    /// Spread the requests over this many keys
    #[arg(long, value_name = "N", default_value_t = 1000)]
    key_space_size: i64,
    /// Write values of this size
    #[arg(long, value_name = "BYTES", default_value_t = 256)]
    val_size: i64,
    /// Skew the choice of keys by Zipf's law: 0 uses all equally, 1 uses a few most of the time
    #[arg(long, value_name = "EXPONENT", default_value_t = 0.0)]
    zipf: f64,
}

const KINDS: [&str; 4] = ["put", "get", "range", "watch"];

/// Parses `--mix`.
fn shares(text: &str) -> Result<Shares<{ KINDS.len() }>, Failure> {
    let mut shares = [0.0; KINDS.len()];
    for part in text.split(',') {
        let (name, share) = part.split_once('=').unwrap_or((part, "1"));
        let kind = KINDS.iter().position(|kind| *kind == name.trim());
        let share = share.trim().parse::<u32>().ok();
        let (Some(kind), Some(share)) = (kind, share) else {
            return Err(Failure::error(format!(
                "invalid --mix {part:?}: expected one of {} with its share, such as put=20",
                KINDS.join(", ")
            )));
        };
        shares[kind] += f64::from(share);
    }

    if shares.iter().any(|share| *share > 0.0) {
        Ok(Shares(shares))
    } else {
        Err(Failure::error("--mix needs at least one share above 0"))
    }
}

/// The state that all requests of the mix share.
struct Workload {
    prefix: String,
    keys: KeySpace,
    /// The number of random bytes after the time stamp of each value.
    filler: i64,
    start: Instant,
    /// For each key, the revision of the newest acknowledged write.
    revisions: Vec<Cell<i64>>,
}

impl Mixed {
    pub(crate) async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        let mix = shares(&self.mix)?;
        let keys = KeySpace::new(self.key_space_size, false, self.zipf)?;
        let clients = global.connect().await?;
        let control_client = clients[0].with_new_connections()?;
        let watches: Vec<kv_client::Watch> = clients.iter().map(Client::watch).collect();

        let workload = Workload {
            prefix: format!("bench/{:08x}/", fastrand::u32(..)),
            keys,
            filler: (self.val_size - STAMP_BYTES as i64).max(0),
            start: Instant::now(),
            revisions: vec![Cell::new(0); keys.size() as usize],
        };

        interrupt::defer();
        let (mut watcher, created) = match workload.prepare(global, &control_client).await {
            Ok(prepared) => prepared,
            Err(failure) => {
                if let Err(kept) = workload
                    .delete_keys(global, &control_client, STALL_TIMEOUT)
                    .await
                {
                    kv_cmdline::remark(format_args!("Warning: {}", kept.text()));
                }
                return Err(failure);
            }
        };
        // The revision up to which the watcher has received the events.
        let (reached, mut progress) = watch::channel(created);

        let names = ["put", "get", "range", "watch", "put-to-watch"];
        let (run, recorders) = Run::begin(global, names).await?;
        let requests = async {
            let plan = global.plan(self.total, self.rate);
            run.drive(plan, clients.len(), |job| {
                let index = job.worker % clients.len();
                let client = &clients[index];
                let watch = &watches[index];
                let kind = mix.pick();
                let key = workload.keys.pick(job.n);
                let workload = &workload;
                let recorder = &recorders[kind];
                recorder.measure(job.due, async move {
                    match KINDS[kind] {
                        "put" => workload.put(client, key, job.due).await,
                        "get" => workload.read(client, key, 1).await,
                        "range" => workload.read(client, key, KEYS_PER_RANGE).await,
                        _ => workload.watch(watch, key).await,
                    }
                })
            })
            .await;

            let newest = workload.revisions.iter().map(Cell::get).max();
            let received = progress.wait_for(|reached| Some(*reached) >= newest);
            if run.limit(received).await.is_none() {
                recorders[4].failure("events are missing");
            }
        };
        let listening = async {
            let Err(error) = workload.listen(&mut watcher, &recorders[4], reached).await;
            recorders[4].failure(&error.to_string());
            std::future::pending().await
        };
        tokio::select! {
            () = requests => {}
            () = listening => {}
        }
        drop(watcher);

        let deletion = workload.delete_keys(global, &control_client, run.clean_up_timeout());
        let (outcome, deleted) = tokio::join!(run.end(), deletion);
        let mut outcome = outcome.own_load();
        outcome.failure = deleted.err().or(outcome.failure);
        Ok(outcome)
    }
}

impl Workload {
    fn key(&self, number: u64) -> Vec<u8> {
        format!("{}{number:010}", self.prefix).into()
    }

    fn all_keys(&self) -> Keys {
        Keys::prefix(self.prefix.as_bytes())
    }

    fn value(&self, due: Instant) -> Vec<u8> {
        let due = (due - self.start).as_nanos() as u64;
        [&due.to_be_bytes()[..], &random_bytes(self.filler)].concat()
    }

    /// Writes every key once, and watches the later changes. Also returns the revision of the last write.
    async fn prepare(&self, global: &Global, client: &Client) -> Result<(Watcher, i64), Failure> {
        let keys: Vec<u64> = (0..self.keys.size()).collect();
        // Put only as many keys into one transaction as stay below the server's request size limit.
        let fitting = BYTES_PER_TXN / (self.filler as usize + STAMP_BYTES);

        let mut revision = 0;
        for keys in keys.chunks(fitting.clamp(1, PUTS_PER_TXN)) {
            let puts = keys
                .iter()
                .map(|key| put(self.key(*key), self.value(self.start)));
            let answer = global
                .prepare(client.kv().txn(TxnRequest::of(puts)))
                .await?;
            revision = answer.header.unwrap_or_default().revision;
            for key in keys {
                self.revisions[*key as usize].set(revision);
            }
            interrupt::check()?;
        }

        let request = self.all_keys().watch_from(revision + 1);
        let watcher = global.prepare(client.watch().create(request)).await?;
        Ok((watcher, revision))
    }

    /// Sends the deletion once for each endpoint, because a member may hang. The client uses its endpoints in turn.
    async fn delete_keys(
        &self,
        global: &Global,
        client: &Client,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let kv = client.with_timeout(Some(timeout)).kv();
        let attempts = global
            .endpoints
            .iter()
            .map(|_| Box::pin(kv.delete(self.all_keys().deletion())));
        let deleted = select_ok(attempts).await;

        let kept = |error| {
            let prefix = &self.prefix;
            global
                .deletion
                .get_or_init(|| format!("kv del --prefix {prefix}"));
            format!("keys may remain below {prefix}: {error}").into()
        };
        deleted.map(drop).map_err(kept)
    }

    async fn put(&self, client: &Client, key: u64, due: Instant) -> kv_client::Result<()> {
        let request = PutRequest::new(self.key(key), self.value(due));
        let answer = client.kv().put(request).await?;
        let revision = answer.header.unwrap_or_default().revision;
        self.revisions[key as usize].update(|newest| newest.max(revision));
        Ok(())
    }

    async fn read(&self, client: &Client, key: u64, span: u64) -> kv_client::Result<()> {
        let end = (key + span).min(self.keys.size());
        let request = RangeRequest {
            key: self.key(key),
            range_end: if span == 1 { Vec::new() } else { self.key(end) },
            ..Default::default()
        };
        client.kv().range(request).await.map(drop)
    }

    /// Starts a watcher at the revision of a known write, and waits for its event.
    async fn watch(&self, watch: &kv_client::Watch, key: u64) -> kv_client::Result<()> {
        let request = Keys::one(&self.key(key)).watch_from(self.revisions[key as usize].get());
        let mut watcher = watch.start(request)?;
        while next(&mut watcher).await?.events.is_empty() {}
        Ok(())
    }

    /// Records the latency of each event, and publishes its revision in `reached`.
    async fn listen(
        &self,
        watcher: &mut Watcher,
        received: &Recorder,
        reached: watch::Sender<i64>,
    ) -> kv_client::Result<!> {
        let due = |kv: &KeyValue| {
            let nanos = u64::from_be_bytes(*kv.value.first_chunk()?);
            Some(self.start + Duration::from_nanos(nanos))
        };

        loop {
            let response = next(watcher).await?;
            let now = Instant::now();
            let mut kvs = response.events.iter().filter_map(|event| event.kv.as_ref());
            received.latencies(now, kvs.clone().filter_map(due).map(|due| now - due));
            if let Some(last) = kvs.next_back() {
                reached.send_replace(last.mod_revision);
            }
        }
    }
}

/// Waits for the watcher's next response. Fails if the server cancels the watcher.
async fn next(watcher: &mut Watcher) -> kv_client::Result<WatchResponse> {
    let response = watcher.next().await.ok_or(kv_client::Error::Canceled)??;
    if response.canceled {
        let reason = response.cancel_reason;
        return Err(Detailed::WatchEnded { reason }.into());
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mix_flag_is_parsed_into_shares() {
        let mix = shares("get=3, put").unwrap_or_else(|error| panic!("{error:?}"));
        assert_eq!(mix.0, [1.0, 3.0, 0.0, 0.0]);
        for wrong in ["", "put=x", "delete=1", "put=0", "put=-1"] {
            assert!(shares(wrong).is_err(), "{wrong}");
        }
    }
}
