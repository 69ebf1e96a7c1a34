//! `bench watch`, `watch-latency` and `watch-get`: measure how fast events reach watchers.
//!
//! Each value starts with the time at which its put was due, so that a watcher can compute the latency of an event.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kv_api::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest};
use kv_api::mvccpb::Event;
use kv_client::{Cause, Client, Keys, MAX_UNREAD_BYTES, MAX_UNREAD_RESPONSES};
use kv_cmdline::{Failure, Voice};
use kv_runtime::{interrupt, task};

use super::flags::Global;
use super::keys::{KeySpace, random_bytes};
use super::load::Run;
use super::pacer::Plan;
use super::recorder::Recorder;
use super::report::Outcome;

/// If a stream receives nothing for this long after the last put, its remaining events count as missing.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
const STAMP_BYTES: usize = 8;

/// Measure how fast watchers are created and receive events
#[derive(clap::Args)]
#[command(override_usage = "watch")]
pub(crate) struct Watch {
    /// Open this many watch streams
    #[arg(long, value_name = "N", default_value_t = 10)]
    streams: i64,
    /// Create this many watchers on each stream
    #[arg(long, value_name = "N", default_value_t = 100)]
    watch_per_stream: i64,
    /// Spread the watchers and writes over this many keys
    #[arg(long, value_name = "N", default_value_t = 1)]
    watched_key_total: i64,
    /// Send this many writes per second; 0 means as many as possible
    #[arg(long, value_name = "N", default_value_t = 0)]
    put_rate: i64,
    /// Send this many writes in all
    #[arg(long, value_name = "N", default_value_t = 1000)]
    put_total: i64,
    /// Use keys of this size
    #[arg(long, value_name = "BYTES", default_value_t = 32)]
    key_size: i64,
    /// Choose the watched keys from this many different ones
    #[arg(long, value_name = "N", default_value_t = 1)]
    key_space_size: i64,
    /// Choose the keys in turn instead of at random
    #[arg(long)]
    sequential_keys: bool,
}

/// Measure the time from a write to its event
#[derive(clap::Args)]
#[command(override_usage = "watch-latency")]
pub(crate) struct WatchLatency {
    /// Open this many watch streams
    #[arg(long, value_name = "N", default_value_t = 10)]
    streams: i64,
    /// Create this many watchers on each stream, all for the same key
    #[arg(long, value_name = "N", default_value_t = 10)]
    watchers_per_stream: i64,
    /// Ask for the previous value with each event
    #[arg(long)]
    prevkv: bool,
    /// Send this many writes in all
    #[arg(long, value_name = "N", default_value_t = 1000)]
    put_total: i64,
    /// Send this many writes per second; 0 means as many as possible
    #[arg(long, value_name = "N", default_value_t = 100)]
    put_rate: i64,
    /// Use keys of this size
    #[arg(long, value_name = "BYTES", default_value_t = 32)]
    key_size: i64,
    /// Write values of this size
    #[arg(long, value_name = "BYTES", default_value_t = 32)]
    val_size: i64,
}

/// Measure reads while many watchers catch up on history
#[derive(clap::Args)]
#[command(override_usage = "watch-get")]
pub(crate) struct WatchGet {
    /// Create this many watchers in all
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    watchers: i64,
    /// Spread the watchers over this many streams
    #[arg(long, value_name = "N", default_value_t = 1)]
    streams: i64,
    /// Write this many changes first, for each watcher to catch up on
    #[arg(long, value_name = "N", default_value_t = 8)]
    events: i64,
}

/// A fan-out load: the watchers, their keys, and the puts to these keys.
struct FanOut {
    streams: i64,
    watchers_per_stream: i64,
    /// Watchers and puts use these keys round-robin. The list can contain duplicates.
    keys: Vec<Vec<u8>>,
    prev_kv: bool,
    /// Returns the bytes that follow the timestamp in a value.
    filler: Box<dyn Fn() -> Vec<u8>>,
    puts: Plan,
}

impl Watch {
    pub(crate) async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        let keys = KeySpace::new(self.key_space_size, self.sequential_keys, 0.0)?;
        let names = global.key_names("", self.key_size, keys.size());
        let keys = (0..self.watched_key_total.max(1) as u64).map(|n| keys.pick(n));
        let fan_out = FanOut {
            streams: self.streams,
            watchers_per_stream: self.watch_per_stream,
            keys: keys.map(|n| names.key(n)).collect(),
            prev_kv: false,
            filler: Box::new(Vec::new),
            puts: global.plan(self.put_total, self.put_rate).counted()?,
        };

        let clients = global.connect().await?;
        let (creation, streams) = fan_out.create(global, &clients).await?;
        let Some(streams) = streams else {
            return Ok(creation);
        };

        let (run, [received]) = Run::begin(global, ["watch-put"]).await?;
        fan_out
            .put(&clients, streams, &run, None, &received)
            .await?;

        Ok(creation.then(run.end().await).with_headings([
            "Watch creation summary:\n".into(),
            "Watch events received summary:\n".into(),
        ]))
    }
}

impl WatchLatency {
    pub(crate) async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        let key = match global.voice {
            Voice::Own => global.random_key(self.key_size),
            Voice::Etcd => random_bytes(self.key_size),
        };
        let fan_out = FanOut {
            streams: self.streams,
            watchers_per_stream: self.watchers_per_stream,
            keys: vec![key],
            prev_kv: self.prevkv,
            filler: Box::new(global.values(self.val_size - STAMP_BYTES as i64)),
            puts: global.plan(self.put_total, self.put_rate).counted()?,
        };

        let clients = global.connect().await?;
        let (creation, streams) = fan_out.create(global, &clients).await?;
        let Some(streams) = streams else {
            return Ok(creation);
        };

        let names = ["watch-latency-put", "watch-latency-watch"];
        let (run, [put, received]) = Run::begin(global, names).await?;
        let first = &clients[..1];
        fan_out
            .put(first, streams, &run, Some(&put), &received)
            .await?;

        Ok(run.end().await.with_headings([
            "\nPut summary:\n".into(),
            "\nWatch events summary:\n".into(),
        ]))
    }
}

impl WatchGet {
    pub(crate) async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        const ETCD_KEY: &[u8] = b"watchkey";
        let key = match global.voice {
            Voice::Own => global.key_names("", ETCD_KEY.len() as i64, 1).key(0),
            Voice::Etcd => ETCD_KEY.to_vec(),
        };

        let clients = global.connect().await?;
        let mut first = 0;
        for n in 0..self.events.max(1) {
            let request = PutRequest::new(key.clone(), n.to_string());
            let response = global.prepare(clients[0].kv().put(request)).await?;
            let revision = response.header.unwrap_or_default().revision;
            if n == 0 {
                first = revision;
            }
        }

        let request = RangeRequest {
            key: b"abc".to_vec(),
            serializable: true,
            ..Default::default()
        };
        let reader = clients[0].with_new_connections()?;
        // Warm up, because the first request also waits for the connection.
        global.prepare(reader.kv().range(request.clone())).await?;

        let streams =
            (0..self.streams.max(1) as usize).map(|n| Stream::open(&clients[n % clients.len()]));
        let mut streams: Vec<Stream> = streams.collect();
        let (run, [reads]) = Run::begin(global, ["watch-get"]).await?;
        for n in 0..self.watchers.max(0) as usize {
            let stream = n % streams.len();
            let request = Keys::one(&key).watch_from(first);
            streams[stream].add(request, self.events.max(1) as u64)?;
        }

        let received = Recorder::new(run.start);
        let is_over = Cell::new(false);
        let listening = async {
            let received = listen(streams, &run, &received, Arc::default()).await;
            is_over.set(true);
            received
        };
        let reading = async {
            // Send at least one range request, even if the watchers finish before the first response.
            loop {
                let due = Instant::now();
                reads.measure(due, reader.kv().range(request.clone())).await;
                if is_over.get() {
                    break;
                }
            }
        };

        let (received, _) = tokio::join!(listening, run.limit(reading));
        received?;
        let headings = ["Get during watch summary:\n".into()];
        Ok(run.end().await.with_headings(headings))
    }
}

impl FanOut {
    /// Measures the creation of the watchers. Returns no streams if that has ended early.
    async fn create(
        &self,
        global: &Global,
        clients: &[Client],
    ) -> Result<(Outcome, Option<Vec<Stream>>), Failure> {
        let (mut run, [created]) = Run::begin(global, ["watch-make"]).await?;
        // `--duration` applies to the puts.
        run.duration = Duration::ZERO;

        let streams = tokio::select! {
            streams = run.limit(self.open_streams(clients, &created)) => streams.transpose()?,
            () = interrupt::arrived() => None,
        };
        Ok((run.end().await, streams))
    }

    /// Creates the watchers one at a time, and records how long each creation takes.
    async fn open_streams(
        &self,
        clients: &[Client],
        created: &Recorder,
    ) -> Result<Vec<Stream>, Failure> {
        let mut puts: HashMap<&[u8], u64> = HashMap::new();
        let keys = self.keys.len() as u64;
        for (n, key) in self.keys.iter().enumerate() {
            let own = (self.puts.total.saturating_add(keys - 1 - n as u64)) / keys;
            *puts.entry(key).or_default() += own;
        }

        let mut streams = Vec::new();
        for n in 0..self.streams.max(0) as usize {
            let mut stream = Stream::open(&clients[n % clients.len()]);
            for watcher in 0..self.watchers_per_stream.max(0) as usize {
                let number = n * self.watchers_per_stream as usize + watcher;
                let key = &self.keys[number % self.keys.len()];
                let request = WatchCreateRequest {
                    key: key.clone(),
                    prev_kv: self.prev_kv,
                    ..Default::default()
                };

                let due = Instant::now();
                stream.add(request, puts[&key[..]])?;
                stream.created().await?;
                created.success(due);
            }
            streams.push(stream);
        }
        Ok(streams)
    }

    /// Sends the puts, each stamped with its due time, and waits until all watchers have received their events.
    async fn put(
        &self,
        clients: &[Client],
        streams: Vec<Stream>,
        run: &Run,
        puts: Option<&Recorder>,
        received: &Recorder,
    ) -> Result<(), Failure> {
        let putting = run.drive(self.puts, clients.len(), |job| {
            let stamp = (job.due - run.start).as_nanos() as u64;
            let key = self.keys[job.n as usize % self.keys.len()].clone();
            let value = [&stamp.to_be_bytes()[..], &(self.filler)()].concat();
            let request = PutRequest::new(key, value);
            let kv = clients[job.worker % clients.len()].kv();

            async move {
                let answer = kv.put(request);
                if let Some(puts) = puts {
                    return puts.measure(job.due, answer).await;
                }
                match answer.await {
                    Ok(_) => run.count_unmeasured_success(),
                    Err(error) => received.failure(&error.to_string()),
                }
            }
        });

        let is_putting = Arc::new(AtomicBool::new(true));
        let putting = async {
            putting.await;
            is_putting.store(false, Ordering::Relaxed);
        };
        let listening = listen(streams, run, received, is_putting.clone());
        let ((), listened) = tokio::join!(putting, listening);
        listened
    }
}

/// Reads all streams until each has received its expected events. After a signal, their puts are no longer sent.
async fn listen(
    streams: Vec<Stream>,
    run: &Run,
    received: &Recorder,
    is_putting: Arc<AtomicBool>,
) -> Result<(), Failure> {
    let mut readers = task::Set::default();
    for stream in streams {
        let reader = stream.read(run.start, received.clone(), is_putting.clone());
        readers.spawn("read events", reader);
    }

    let reading = async {
        while let Some(reader) = readers.join_next().await {
            reader.map_err(|error| error.to_string())?;
        }
        Ok::<_, Failure>(())
    };
    tokio::select! {
        read = run.limit(reading) => match read {
            Some(read) => read?,
            None => received.failure("events are missing"),
        },
        () = interrupt::arrived() => {}
    }
    Ok(())
}

/// A watch stream whose watchers share one queue. A queue and a task per watcher would use more CPU time than handling
/// the events.
struct Stream {
    watch: kv_client::Watch,
    output: kv_client::Output,
    responses: kv_client::Inbox,
    expected: u64,
}

impl Stream {
    fn open(client: &Client) -> Stream {
        let (output, responses) = kv_client::Output::new(MAX_UNREAD_RESPONSES, MAX_UNREAD_BYTES);
        Stream {
            watch: client.watch(),
            output,
            responses,
            expected: 0,
        }
    }

    /// Starts a watcher that expects `events` events.
    fn add(&mut self, request: WatchCreateRequest, events: u64) -> Result<(), Failure> {
        self.watch.feed(request, self.output.clone())?;
        self.expected = self.expected.saturating_add(events);
        Ok(())
    }

    /// Waits until the server has created the watcher that was added last.
    async fn created(&mut self) -> Result<(), Failure> {
        let response = self
            .responses
            .recv()
            .await
            .expect("the stream holds a sender");
        match response? {
            refused if refused.canceled => {
                let reason = &refused.cancel_reason;
                Err(Failure::caused(Cause::from_remote(reason), reason))
            }
            _ => Ok(()),
        }
    }

    /// Reads the expected events, and records the time from each put's due time to its arrival.
    async fn read(mut self, start: Instant, received: Recorder, is_putting: Arc<AtomicBool>) {
        let mut seen = 0;
        let mut arrived = Vec::new();
        let mut ages = Vec::new();
        while seen < self.expected {
            let more = async {
                arrived.extend(self.responses.recv().await);
                while arrived.len() < MAX_UNREAD_RESPONSES
                    && let Some(next) = self.responses.try_recv()
                {
                    arrived.push(next);
                }
            };
            // The puts may go to the keys of other streams for a long time.
            let is_due = !is_putting.load(Ordering::Relaxed);
            if tokio::time::timeout(EVENT_TIMEOUT, more).await.is_err() && is_due {
                return received.failure("events are missing");
            }

            let now = Instant::now();
            let age = |event: &Event| {
                let stamp = event.kv.as_ref()?.value.first_chunk::<STAMP_BYTES>()?;
                let due = start + Duration::from_nanos(u64::from_be_bytes(*stamp));
                Some(now - due)
            };

            let mut fault = None;
            for response in arrived.drain(..) {
                match response {
                    Ok(ended) if ended.canceled => fault = Some("events are missing".to_string()),
                    Err(error) => fault = Some(error.to_string()),
                    Ok(response) => {
                        seen += response.events.len() as u64;
                        ages.extend(response.events.iter().filter_map(age));
                    }
                }
            }

            received.latencies(now, ages.drain(..));
            if let Some(fault) = fault {
                return received.failure(&fault);
            }
        }
    }
}
