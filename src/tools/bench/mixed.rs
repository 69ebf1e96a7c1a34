//! `kv bench --mix …`: sends several request types concurrently, and optionally checks all responses.
//!
//! The keys have a random prefix, and are deleted at the end. One watcher receives every put. It measures the time from
//! put to event, and with `--check` its events are the reference for checking the responses.

use std::cell::Cell;
use std::cell::RefCell;
use std::time::Duration;
use std::time::Instant;

use super::checker::Checker;
use super::checker::Read;
use super::checker::Ticket;
use super::checker::Verdict;
use super::checker::Version;
use super::flags::Global;
use super::keys::KeySpace;
use super::keys::seeded_bytes;
use super::load::Run;
use super::load::Shares;
use super::recorder::Recorder;
use super::report::Outcome;
use super::txn::put;
use super::txn::txn;
use kv_api::error::Detailed;
use kv_api::etcdserverpb::DeleteRangeRequest;
use kv_api::etcdserverpb::PutRequest;
use kv_api::etcdserverpb::RangeRequest;
use kv_api::etcdserverpb::WatchCreateRequest;
use kv_api::etcdserverpb::WatchResponse;
use kv_api::mvccpb::KeyValue;
use kv_cli::failure::Failure;
use kv_cli::voice;
use kv_client::Client;
use kv_client::Watcher;
use kv_client::prefix_end;

/// The number of keys in one range request.
const KEYS_PER_RANGE: u64 = 100;

/// Maximum number of puts per transaction while the keys are created.
const PUTS_PER_TXN: usize = 100;
/// Maximum total size of the values per transaction while the keys are created.
const BYTES_PER_TXN: usize = 1 << 20;

/// Bytes at the start of each value that hold the sequence number of its write and the scheduled send time.
const STAMP_BYTES: usize = 16;

/// Timeout for an expected watch event while the cluster serves other requests. It must exceed the 16 s that a client
/// needs to detect an unresponsive member.
const EVENT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(clap::Args)]
#[command(next_help_heading = voice::OWN)]
pub struct Mixed {
    /// Send a mix of requests, given as shares of put, get, range and watch
    #[arg(long, default_value = "put=20,get=60,range=5,watch=15")]
    mix: String,
    /// Check every response: keys must be linearizable, and watches complete and in order
    #[arg(long)]
    check: bool,
    /// Maximum requests per second of the mix (0 is no limit)
    #[arg(long, default_value_t = 0)]
    rate: i64,
    /// Total number of requests of the mix
    #[arg(long, default_value_t = 10_000)]
    total: i64,
    /// Number of keys that the mix uses
    #[arg(long, default_value_t = 1000)]
    key_space_size: i64,
    /// Value size of the puts in the mix
    #[arg(long, default_value_t = 256)]
    val_size: i64,
    /// Skew of the key distribution (exponent of Zipf's law): 0 uses all keys equally, 1 uses a few keys most of the time
    #[arg(long, default_value_t = 0.0)]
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
    match shares.iter().any(|share| *share > 0.0) {
        true => Ok(Shares(shares)),
        false => Err(Failure::error("--mix needs at least one share above 0")),
    }
}

/// The state that all requests of the mix share.
struct Workload {
    prefix: String,
    keys: KeySpace,
    /// The number of bytes after the header of each value. They follow from the number of the write.
    filler: i64,
    start: Instant,
    /// The number of the next write.
    writes: Cell<u64>,
    /// For each key, the number and revision of the newest acknowledged write.
    newest: RefCell<Vec<(u64, i64)>>,
    checker: Option<RefCell<Checker>>,
    /// True once all writes have been sent.
    is_written: Cell<bool>,
}

impl Mixed {
    /// Creates the shared state of a mixed load. `revision` is the cluster's revision before the load's first write.
    fn workload(&self, keys: KeySpace, prefix: String, revision: i64) -> Workload {
        let checker = Checker::new(keys.size(), revision);
        Workload {
            keys,
            filler: (self.val_size - STAMP_BYTES as i64).max(0),
            start: Instant::now(),
            writes: Cell::new(0),
            newest: RefCell::new(vec![(0, 0); keys.size() as usize]),
            checker: self.check.then(|| RefCell::new(checker)),
            is_written: Cell::new(false),
            prefix,
        }
    }

    pub async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        let mix = shares(&self.mix)?;
        let keys = KeySpace::new(self.key_space_size, false, self.zipf)?;
        let clients = global.connect().await?;
        let control_client = clients[0].with_new_connections()?;
        let watches: Vec<kv_client::Watch> = clients.iter().map(Client::watch).collect();
        let prefix = format!("bench/{:08x}/", fastrand::u32(..));
        let everything = WatchCreateRequest {
            key: prefix.clone().into(),
            range_end: prefix_end(prefix.as_bytes()),
            start_revision: revision(&control_client, &prefix).await? + 1,
            ..Default::default()
        };
        let workload = self.workload(keys, prefix, everything.start_revision - 1);
        let mut watcher = control_client.watch().create(everything.clone()).await?;
        let silent = Recorder::new(workload.start);
        tokio::try_join!(
            workload.create_keys(&control_client),
            workload.listen(&control_client, &mut watcher, &silent)
        )?;

        let names = ["put", "get", "range", "watch", "put-to-watch"];
        let (run, recorders) = Run::begin(global, names).await?;
        let requests = async {
            let plan = global.plan(self.total, self.rate);
            run.drive(plan, clients.len(), |job| {
                let client = job.worker % clients.len();
                let (client, watch) = (&clients[client], &watches[client]);
                let (kind, key) = (mix.pick(), workload.keys.pick(job.n));
                let (workload, recorder) = (&workload, &recorders[kind]);
                async move {
                    let done = match KINDS[kind] {
                        "put" => workload.put(client, key, job.due).await,
                        "get" => workload.read(client, key, 1).await,
                        "range" => workload.read(client, key, KEYS_PER_RANGE).await,
                        _ => workload.watch(client, watch, key).await,
                    };
                    recorder.ended(job.due, &done);
                }
            })
            .await;
            let ended = workload.end(&control_client).await;
            workload.is_written.set(true);
            ended
        };
        let ended = tokio::try_join!(
            requests,
            workload.listen(&control_client, &mut watcher, &recorders[4])
        );
        let mut outcome = run.end().await.own_load();
        let all = DeleteRangeRequest {
            key: everything.key,
            range_end: everything.range_end,
            prev_kv: false,
        };
        control_client.kv().delete(all).await?;
        ended?;
        if let Some(checker) = workload.checker {
            report_verdict(&checker.into_inner().verdict(), &mut outcome);
        }
        Ok(outcome)
    }
}

/// Adds the result of `--check` to the outcome.
fn report_verdict(verdict: &Verdict, outcome: &mut Outcome) {
    let (checked, faults) = (verdict.checked, verdict.faults);
    if faults == 0 {
        outcome.remarks = format!("\nAll {checked} responses and events are correct.\n");
        return;
    }
    outcome.remarks = format!("\nIncorrect:\n  {}\n", verdict.descriptions.join("\n  "));
    outcome.fault = Some(format!(
        "{faults} of {checked} responses and events are incorrect"
    ));
}

/// Returns the cluster's current revision.
async fn revision(client: &Client, key: &str) -> kv_client::Result<i64> {
    let request = RangeRequest {
        key: key.into(),
        count_only: true,
        ..Default::default()
    };
    let answer = client.kv().range(request).await?;
    Ok(answer.header.unwrap_or_default().revision)
}

impl Workload {
    fn key(&self, number: u64) -> Vec<u8> {
        format!("{}{number:010}", self.prefix).into()
    }

    /// Returns the key that marks the end of the load. It is written after all other keys, so its event is the last
    /// one.
    fn last_key(&self) -> Vec<u8> {
        format!("{}end", self.prefix).into()
    }

    fn value(&self, write: u64, due: Instant) -> Vec<u8> {
        let due = (due - self.start).as_nanos() as u64;
        [
            &write.to_be_bytes()[..],
            &due.to_be_bytes(),
            &seeded_bytes(self.filler, write),
        ]
        .concat()
    }

    fn next_write(&self) -> u64 {
        self.writes.replace(self.writes.get() + 1)
    }

    /// Parses the key number and version of a key-value pair. Returns `None` if this load cannot have written it.
    fn version(&self, kv: &KeyValue) -> Option<(u64, Version)> {
        let key = kv.key.strip_prefix(self.prefix.as_bytes())?;
        let key = str::from_utf8(key).ok()?.parse().ok()?;
        let (stamp, filler) = kv.value.split_first_chunk::<STAMP_BYTES>()?;
        let version = Version {
            write: u64::from_be_bytes(*stamp.first_chunk()?),
            modified: kv.mod_revision,
            created: kv.create_revision,
            count: kv.version,
        };
        (filler == seeded_bytes(self.filler, version.write)).then_some((key, version))
    }

    fn checker<T>(&self, checker: impl FnOnce(&mut Checker) -> T) -> Option<T> {
        self.checker
            .as_ref()
            .map(|it| checker(&mut it.borrow_mut()))
    }

    /// Passes the outcome of a request to the checker, if checking is on.
    fn record_outcome(&self, ticket: Option<Ticket>, how: impl FnOnce(&mut Checker, Ticket)) {
        if let Some(ticket) = ticket {
            self.checker(|checker| how(checker, ticket));
        }
    }

    /// Parses the versions in a response. A key or value that this load never wrote is a violation.
    fn versions<'a>(&self, kvs: impl IntoIterator<Item = &'a KeyValue>) -> Vec<(u64, Version)> {
        let version = |kv: &KeyValue| {
            let version = self.version(kv);
            if version.is_none() {
                let key = kv.key.escape_ascii();
                self.checker(|checker| {
                    checker.fault(format!("{key} has a value that was never written"))
                });
            }
            version
        };
        kvs.into_iter().filter_map(version).collect()
    }

    /// Writes every key once.
    async fn create_keys(&self, client: &Client) -> kv_client::Result<()> {
        let keys: Vec<u64> = (0..self.keys.size()).collect();
        // Put only as many keys into one transaction as stay below the server's request size limit.
        let fitting = BYTES_PER_TXN / (self.filler as usize + STAMP_BYTES);
        for keys in keys.chunks(fitting.clamp(1, PUTS_PER_TXN)) {
            let now = Instant::now();
            let writes = keys.iter().map(|key| (*key, self.next_write()));
            let writes: Vec<(u64, u64)> = writes.collect();
            let begin = |(key, write): &(u64, u64)| {
                self.checker(|checker| checker.begin_write(*write, *key))
            };
            let tickets: Vec<_> = writes.iter().map(begin).collect();
            let puts = writes
                .iter()
                .map(|(key, write)| put(self.key(*key), self.value(*write, now)));
            let answer = client.kv().txn(txn(puts)).await?;
            let revision = answer.header.unwrap_or_default().revision;
            for ((key, write), ticket) in writes.iter().zip(tickets) {
                self.newest.borrow_mut()[*key as usize] = (*write, revision);
                self.record_outcome(ticket, |checker, ticket| {
                    checker.check_write(ticket, *write, revision)
                });
            }
        }
        self.end(client).await
    }

    /// Writes the key that marks the end of the load. Its watch event stops `listen`.
    async fn end(&self, client: &Client) -> kv_client::Result<()> {
        let last = PutRequest {
            key: self.last_key(),
            ..Default::default()
        };
        client.kv().put(last).await.map(drop)
    }

    async fn put(&self, client: &Client, key: u64, due: Instant) -> kv_client::Result<()> {
        let write = self.next_write();
        let request = PutRequest {
            key: self.key(key),
            value: self.value(write, due),
            ..Default::default()
        };
        let ticket = self.checker(|checker| checker.begin_write(write, key));
        let answer = client.kv().put(request).await;
        let Ok(answer) = answer else {
            self.record_outcome(ticket, Checker::lost);
            return answer.map(drop);
        };
        let revision = answer.header.unwrap_or_default().revision;
        let newest = &mut self.newest.borrow_mut()[key as usize];
        if revision > newest.1 {
            *newest = (write, revision);
        }
        self.record_outcome(ticket, |checker, ticket| {
            checker.check_write(ticket, write, revision)
        });
        Ok(())
    }

    async fn read(&self, client: &Client, key: u64, span: u64) -> kv_client::Result<()> {
        let end = (key + span).min(self.keys.size());
        let request = RangeRequest {
            key: self.key(key),
            range_end: if span == 1 { Vec::new() } else { self.key(end) },
            ..Default::default()
        };
        let ticket = self.checker(Checker::begin);
        let answer = client.kv().range(request).await;
        let (Ok(answer), Some(ticket)) = (&answer, ticket) else {
            self.record_outcome(ticket, Checker::lost);
            return answer.map(drop);
        };
        let read = Read {
            keys: key..end,
            found: self.versions(&answer.kvs),
        };
        let revision = answer.header.unwrap_or_default().revision;
        self.checker(|checker| checker.read(ticket, revision, read));
        Ok(())
    }

    /// Waits for the watcher's next response. Returns `None` if none arrives although the cluster serves other
    /// requests.
    async fn next(
        &self,
        client: &Client,
        watcher: &mut Watcher,
    ) -> kv_client::Result<Option<WatchResponse>> {
        if let Ok(response) = tokio::time::timeout(EVENT_TIMEOUT, watcher.next()).await {
            return response.ok_or(kv_client::Error::Canceled)?.map(Some);
        }
        // If the whole cluster is stalled, a missing event is not a violation.
        let answered = tokio::time::timeout(EVENT_TIMEOUT, revision(client, &self.prefix)).await;
        if !matches!(answered, Ok(Ok(_))) {
            return Err(kv_client::Error::DeadlineExceeded);
        }
        match tokio::time::timeout(EVENT_TIMEOUT, watcher.next()).await {
            Ok(response) => response.ok_or(kv_client::Error::Canceled)?.map(Some),
            Err(_) => Ok(None),
        }
    }

    /// Starts a watcher at the revision of a known write, and checks that this write is its first event.
    async fn watch(
        &self,
        client: &Client,
        watch: &kv_client::Watch,
        key: u64,
    ) -> kv_client::Result<()> {
        let (write, revision) = self.newest.borrow()[key as usize];
        let request = WatchCreateRequest {
            key: self.key(key),
            start_revision: revision,
            ..Default::default()
        };
        let mut watcher = watch.start(request)?;
        let first = loop {
            let Some(response) = self.next(client, &mut watcher).await? else {
                self.checker(|checker| {
                    checker.fault(format!(
                        "a watch of key {key} from revision {revision} received no event"
                    ))
                });
                return Err(kv_client::Error::DeadlineExceeded);
            };
            if response.canceled {
                let reason = response.cancel_reason;
                return Err(Detailed::WatchEnded { reason }.into());
            }
            if let Some(first) = response.events.into_iter().next() {
                break first.kv.unwrap_or_default();
            }
        };
        let found = self
            .version(&first)
            .map(|(key, version)| (key, version.write, version.modified));
        if found != Some((key, write, revision)) {
            let event_revision = first.mod_revision;
            self.checker(|checker| {
                checker.fault(format!(
                    "a watch of key {key} from revision {revision} started with an event of revision {event_revision}"
                ))
            });
        }
        Ok(())
    }

    /// Receives all events up to the end marker, and records their latencies.
    async fn listen(
        &self,
        client: &Client,
        watcher: &mut Watcher,
        received: &Recorder,
    ) -> kv_client::Result<()> {
        let last_key = self.last_key();
        loop {
            let is_written = self.is_written.get();
            let response = match self.next(client, watcher).await {
                Ok(Some(response)) => response,
                // While the load is running, a timeout does not prove that an event is missing.
                Ok(None) | Err(kv_client::Error::DeadlineExceeded) if !is_written => continue,
                // End without an error: the checker reports the missing events as violations.
                Ok(None) if self.checker.is_some() => return Ok(()),
                Ok(None) => return Err(kv_client::Error::DeadlineExceeded),
                Err(error) => return Err(error),
            };
            let now = Instant::now();
            if response.canceled {
                return Err(kv_client::Error::Canceled);
            }
            let kvs: Vec<KeyValue> = response
                .events
                .into_iter()
                .filter_map(|event| event.kv)
                .collect();
            let Some(upto) = kvs.last().map(|kv| kv.mod_revision) else {
                continue;
            };
            let is_last = kvs.last().is_some_and(|kv| kv.key == last_key);
            let changes = &kvs[..kvs.len() - usize::from(is_last)];
            let due = |kv: &KeyValue| {
                let due = kv.value.get(8..)?.first_chunk()?;
                Some(self.start + Duration::from_nanos(u64::from_be_bytes(*due)))
            };
            received.latencies(now, changes.iter().filter_map(due).map(|due| now - due));
            if self.checker.is_some() {
                let versions = self.versions(changes);
                self.checker(|checker| checker.check_events(upto, versions));
            }
            if is_last {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mix_flag_is_parsed_into_shares() {
        let mix = shares("get=3, put").unwrap_or_else(|it| panic!("{it:?}"));
        assert_eq!(mix.0, [1.0, 3.0, 0.0, 0.0]);
        for wrong in ["", "put=x", "delete=1", "put=0", "put=-1"] {
            assert!(shares(wrong).is_err(), "{wrong}");
        }
    }
}
