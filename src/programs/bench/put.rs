//! `bench put`: writes one key per request.

use std::time::{Duration, Instant};

use kv_api::etcdserverpb::{CompactionRequest, HashKvRequest, PutRequest, StatusRequest};
use kv_client::{Client, Keys};
use kv_cmdline::{Failure, OWN};
use kv_runtime::{interrupt, task};
use kv_text::{format_duration, go, human_size};

use super::flags::Global;
use super::keys::KeySpace;
use super::load;
use super::recorder::UNANSWERED;
use super::report::Outcome;

/// Measure writes of single keys
///
/// The keys stay in the cluster. Without --key-space-size, all requests write the same key.
#[derive(clap::Args)]
#[command(override_usage = "put")]
pub(crate) struct Put {
    /// Use keys of this size
    #[arg(long, value_name = "BYTES", default_value_t = 8)]
    key_size: i64,
    /// Write values of this size
    #[arg(long, value_name = "BYTES", default_value_t = 8)]
    val_size: i64,
    /// Send this many writes per second; 0 means as many as possible
    #[arg(long, value_name = "N", default_value_t = 0)]
    rate: i64,
    /// Send this many writes in all
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    total: i64,
    /// Spread the writes over this many keys
    #[arg(long, value_name = "N", default_value_t = 1)]
    key_space_size: i64,
    /// Choose the keys in turn instead of at random
    #[arg(long)]
    sequential_keys: bool,
    /// Discard the history of all keys at this interval; 0 means never
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = go::parse_duration)]
    compact_interval: Duration,
    /// Keep this many revisions at each compaction
    #[arg(long, value_name = "N", default_value_t = 1000)]
    compact_index_delta: i64,
    /// Also time a checksum of the first endpoint's data, after the load
    #[arg(long)]
    check_hashkv: bool,
    /// Begin every key with this
    #[arg(long, value_name = "PREFIX", default_value = "", help_heading = OWN)]
    prefix: String,
    /// Skew the choice of keys by Zipf's law: 0 uses all equally, 1 uses a few most of the time
    #[arg(long, value_name = "EXPONENT", default_value_t = 0.0, help_heading = OWN)]
    zipf: f64,
}

impl Put {
    pub(crate) async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        let keys = KeySpace::new(self.key_space_size, self.sequential_keys, self.zipf)?;
        let clients = global.connect().await?;
        let names = global.key_names(&self.prefix, self.key_size, keys.size());
        let value = global.values(self.val_size);
        let compactor = (!self.compact_interval.is_zero()).then(|| {
            let interval = self.compact_interval;
            let delta = self.compact_index_delta;
            task::spawn("compact", compact(clients[0].clone(), interval, delta))
        });

        let plan = global.plan(self.total, self.rate);
        let measured = load::run(global, "put", &clients, plan, |client, n| {
            let request = PutRequest::new(names.key(keys.pick(n)), value());
            async move { client.kv().put(request).await.map(drop) }
        });
        let mut outcome = measured.await?.with_blank_lines();
        drop(compactor);

        let is_answering = !outcome.parts[0].report.errors.contains_key(UNANSWERED);
        if self.check_hashkv && is_answering {
            tokio::select! {
                biased;
                () = interrupt::arrived() => {}
                hashed = hash(global) => match hashed {
                    Ok(remarks) => outcome.remarks = remarks,
                    Err(failure) => outcome.failure = Some(failure),
                },
            }
        }
        Ok(outcome)
    }
}

async fn compact(client: Client, interval: Duration, delta: i64) {
    loop {
        tokio::time::sleep(interval).await;
        let here = Keys::one(b"compact").count_at(0);
        let Ok(reply) = client.kv().range(here).await else {
            continue;
        };

        let revision = reply.header.map_or(0, |header| header.revision) - delta;
        if revision > 0 {
            let request = CompactionRequest::at(revision);
            // Ignore errors: the revision may already be compacted.
            let _ = client.kv().compact(request).await;
        }
    }
}

/// Reports the KV hash and database size of the first endpoint, and how long the requests took.
async fn hash(global: &Global) -> Result<String, Failure> {
    let one = global.first();
    let maintenance = one.connect().await?[0].maintenance();
    let start = Instant::now();
    let hash = maintenance.hash_kv(HashKvRequest { revision: 0 }).await?;
    let status = maintenance.status(StatusRequest {}).await?;
    Ok(format!(
        "HashKV Summary:\n\tHashKV: {}\n\tEndpoint: {}\n\tTime taken to get hashkv: {}\n\tDB size: {}\n",
        hash.hash,
        one.endpoints.concat(),
        format_duration(start.elapsed()),
        human_size(status.db_size.max(0) as u64),
    ))
}
