//! The clients of the simulated cluster. Each uses one member until a call fails, then picks a member again. All
//! requests and responses are recorded.

use std::time::Duration;

use fastrand::Rng;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use kv_api::etcdserverpb::watch_create_request::FilterType;
use kv_api::etcdserverpb::watch_request::RequestUnion;
use kv_api::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use kv_api::mvccpb::event::EventType;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use super::calls;
use super::client::Client;
use super::history::{Recorder, Watch};
use super::lease_checker::Renewal;
use super::linearizability::{Operation, Outcome};
use super::model::{Compare, Keys, Request, Txn};
use super::network::Host;
use super::revision_log::Event;
use super::transport::Transport;
use super::watch_checker::{WatchMessage, WatchSpec};

/// The keys that all clients contend for.
const SHARED: std::ops::Range<char> = 'a'..'h';
/// The keys that are attached to leases.
const LEASED: std::ops::Range<char> = 'p'..'t';

/// Timeout for a connection or a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// The handles that every client needs.
#[derive(Clone)]
pub struct ClientContext {
    pub transport: Transport,
    pub recorder: Recorder,
}

/// Passes all clients to `spawn`: four that read and write, two that only read, two that use leases, and three
/// watchers.
pub fn spawn_clients(context: &ClientContext, mut spawn: impl FnMut(BoxFuture<'static, ()>)) {
    for number in 1..=11 {
        let worker = Worker::new(context.clone());
        spawn(match number {
            1..=4 => Box::pin(worker.read_and_write()),
            5..=6 => Box::pin(worker.read()),
            7..=8 => Box::pin(worker.lease()),
            _ => Box::pin(worker.watch()),
        });
    }
}

/// Renews another client's lease on `host` five times a second for 3 s, so that an early end is noticed at once.
pub async fn keep_lease(context: ClientContext, host: Host, id: i64) {
    let Ok(client) = context.transport.connect(host).await else {
        return;
    };
    let worker = Worker::new(context);
    for _ in 0..15 {
        if worker.renew(&client, id).await != Some(true) {
            return;
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Asks `host` for a large write, a linearizable read and the event of that write. Repeats this until it succeeds, or
/// `served` is closed. `round_trip` is that between the members.
pub async fn probe(
    context: ClientContext,
    host: Host,
    round_trip: Duration,
    served: watch::Sender<bool>,
) {
    let mut worker = Worker::new(context);
    worker.call_timeout += 4 * round_trip;
    while !served.is_closed() {
        if worker.probe_once(host).await.is_some() {
            served.send_replace(true);
            return;
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Writes `count` large values on `host`, without pauses.
pub async fn write_burst(context: ClientContext, host: Host, count: i64) {
    let Ok(client) = context.transport.connect(host).await else {
        return;
    };
    let mut worker = Worker::new(context);
    for _ in 0..count {
        if worker.is_closing() || worker.put_large(&client).await.is_none() {
            return;
        }
    }
}

/// Watches the key of [`write_burst`] on `host` for a few seconds.
pub async fn watch_burst(context: ClientContext, host: Host) {
    let Ok(client) = context.transport.connect(host).await else {
        return;
    };
    let worker = Worker::new(context);
    let wanted = large_puts_from(0);
    let index = worker.begin_watch(wanted);
    timeout(2 * CALL_TIMEOUT, worker.listen(&client, &wanted, index))
        .await
        .ok();
    worker.end_watch(index);
}

fn large_puts_from(from: i64) -> WatchSpec {
    WatchSpec {
        keys: SHARED.start.into(),
        from,
        puts: true,
        deletes: false,
    }
}

struct Worker {
    context: ClientContext,
    rng: Rng,
    /// The client's number, which makes its values and lease IDs unique.
    number: u64,
    count: u64,
    /// The highest revision that this client has seen.
    revision: i64,
    call_timeout: Duration,
}

impl Worker {
    fn new(context: ClientContext) -> Worker {
        let number = context.recorder.with(|records| {
            records.last_client += 1;
            records.last_client
        });
        let rng = Rng::with_seed(fastrand::u64(..));
        Worker {
            context,
            rng,
            number,
            count: 0,
            revision: 1,
            call_timeout: CALL_TIMEOUT,
        }
    }

    fn unique(&mut self) -> u64 {
        self.count += 1;
        self.number << 32 | self.count
    }

    fn millis(&mut self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.u64(range))
    }

    fn is_closing(&self) -> bool {
        self.context.recorder.with(|records| records.closing)
    }

    async fn connect(&mut self) -> Client {
        loop {
            let hosts = self.context.recorder.with(|records| records.hosts.clone());
            let to = hosts[self.rng.usize(..hosts.len())];
            let opened = timeout(CALL_TIMEOUT, self.context.transport.connect(to)).await;
            if let Ok(Ok(client)) = opened {
                return client;
            }
            let pause = self.millis(1..100);
            sleep(pause).await;
        }
    }

    /// Only reads. Unlike a writer, it therefore stays on a member that cannot commit, where stale reads would occur.
    async fn read(mut self) {
        loop {
            let client = self.connect().await;
            loop {
                let pause = self.millis(1..100);
                sleep(pause).await;
                if self.is_closing() {
                    return;
                }
                let request = Request::Get(self.any_keys(), 0);
                if self.ask(&client, request, 0, false).await == Outcome::Unknown {
                    break;
                }
            }
        }
    }

    /// Reads and writes the shared keys.
    async fn read_and_write(mut self) {
        loop {
            let client = self.connect().await;
            for _ in 0..self.rng.u32(1..200) {
                let pause = self.millis(1..60);
                sleep(pause).await;
                if self.is_closing() {
                    return;
                }
                let request = self.any_request();
                let serializable = matches!(request, Request::Get(..)) && self.rng.u8(..3) == 0;
                if self.ask(&client, request, 0, serializable).await == Outcome::Unknown {
                    break;
                }
            }
        }
    }

    /// Returns the revision of the put, or `None` if it has failed.
    async fn put_large(&mut self, client: &Client) -> Option<i64> {
        self.count = (self.count + 1).next_multiple_of(calls::LARGE_VALUE_STEP) - 1;
        let put = Request::Put(SHARED.start, self.unique(), 0);
        match self.ask(client, put, 0, false).await {
            Outcome::Answered(Ok(response)) => Some(response.revision),
            _ => None,
        }
    }

    async fn probe_once(&mut self, host: Host) -> Option<()> {
        let opened = timeout(CALL_TIMEOUT, self.context.transport.connect(host)).await;
        let client = opened.ok()?.ok()?;
        let revision = self.put_large(&client).await?;

        let wanted = large_puts_from(revision);
        let read = Request::Get(wanted.keys, 0);
        if self.ask(&client, read, 0, false).await == Outcome::Unknown {
            return None;
        }

        let index = self.begin_watch(wanted);
        let recorder = &self.context.recorder;
        let event = async {
            while recorder.with(|records| records.watches[index].next()) <= revision {
                sleep(Duration::from_millis(5)).await;
            }
        };
        let received = tokio::select! {
            biased;
            _ = self.listen(&client, &wanted, index) => None,
            waited = timeout(CALL_TIMEOUT, event) => waited.ok(),
        };
        self.end_watch(index);
        received
    }

    fn any_request(&mut self) -> Request {
        let key = self.rng.char(SHARED);
        match self.rng.u32(..200) {
            0..80 => Request::Put(key, self.unique(), 0),
            80..90 => Request::Delete(self.any_keys()),
            90..120 => Request::Txn(self.any_txn()),
            120..122 => {
                // Do not compact revisions that are not recorded yet.
                let last = self
                    .context
                    .recorder
                    .with(|records| records.revision_log.last());
                let last = last.min(self.revision);
                Request::Compact((last - self.rng.i64(5..40)).max(1))
            }
            122..140 => {
                let compacted = self.context.recorder.with(|records| records.compacted);
                let at = match self.rng.u8(..3) {
                    0 if compacted > 0 => compacted,
                    _ => (self.revision - self.rng.i64(0..30)).max(2),
                };
                Request::Get(self.any_keys(), at)
            }
            _ => Request::Get(self.any_keys(), 0),
        }
    }

    fn any_keys(&mut self) -> Keys {
        let from = self.rng.char(SHARED);
        let to = self.rng.char(SHARED);
        Keys {
            from,
            to: (from < to).then_some(to),
        }
    }

    /// Each branch either writes a unique value or changes nothing, so that a lost response can be resolved later.
    fn any_txn(&mut self) -> Txn {
        let keys: Vec<char> = SHARED.collect();
        let at = self.rng.usize(..keys.len() - 1);
        let (one, other) = (keys[at], keys[at + 1]);
        let compare = match self.rng.u8(..3) {
            0 => Compare::Version(one, 0),
            1 => Compare::Version(one, self.rng.i64(1..4)),
            _ => Compare::Modified(one, self.revision),
        };
        let mut success = vec![
            Request::Put(one, self.unique(), 0),
            Request::Put(other, self.unique(), 0),
        ];
        if self.rng.bool() {
            let rest = keys.get(at + 2).copied().unwrap_or('z');
            success.push(Request::Delete(rest.into()));
        }
        let failure = if self.rng.bool() {
            vec![Request::Put(other, self.unique(), 0)]
        } else {
            vec![Request::Get(self.any_keys(), 0)]
        };
        Txn {
            compare: vec![compare],
            success,
            failure,
        }
    }

    async fn ask(
        &mut self,
        client: &Client,
        request: Request,
        ttl: i64,
        serializable: bool,
    ) -> Outcome {
        let call = self.context.recorder.with(|records| {
            if serializable {
                // A serializable read may return any earlier state, so it is recorded as called before everything else.
                records.early_moment()
            } else {
                records.moment()
            }
        });
        let answer = calls::call(client, &request, ttl, serializable);
        let outcome = timeout(self.call_timeout, answer).await;
        let Some(outcome) = outcome.unwrap_or(Some(Outcome::Unknown)) else {
            // The history lacks this write. So if it is applied after all, no order of the operations explains its revision.
            return Outcome::Unknown;
        };
        if let Outcome::Answered(Ok(response)) = &outcome {
            self.revision = self.revision.max(response.revision);
        }
        self.context.recorder.with(|records| {
            let end = match outcome {
                Outcome::Unknown => u64::MAX,
                _ => records.moment(),
            };
            if let (Request::Compact(at), Outcome::Answered(Ok(_))) = (&request, &outcome) {
                records.compacted = *at;
            }
            records.operations.push(Operation {
                call,
                end,
                request,
                outcome: outcome.clone(),
            });
        });
        outcome
    }

    /// Grants leases, attaches keys, renews the leases, and then revokes them or lets them expire.
    async fn lease(mut self) {
        loop {
            let client = self.connect().await;
            while self.lease_once(&client).await.is_some() {
                if self.is_closing() {
                    return;
                }
                let pause = self.millis(1..500);
                sleep(pause).await;
            }
        }
    }

    /// Returns `None` if a call got no response, so that the client reconnects.
    async fn lease_once(&mut self, client: &Client) -> Option<()> {
        let id = self.unique() as i64;
        let ttl = self.rng.i64(2..5);
        let call = self.context.recorder.with(|records| records.moment());
        let known = |outcome| (outcome != Outcome::Unknown).then_some(());
        known(self.ask(client, Request::Grant(id), ttl, false).await)?;
        self.renewed(id, call, ttl);
        for _ in 0..self.rng.u8(1..3) {
            let put = Request::Put(self.rng.char(LEASED), self.unique(), id);
            known(self.ask(client, put, 0, false).await)?;
        }
        for _ in 0..self.rng.u8(..5) {
            let end = ttl as u64 * 1000;
            // Often renew at the last moment, to race with the expiry.
            let pause = if self.rng.bool() {
                self.millis(100..end)
            } else {
                self.millis(end - 300..end)
            };
            sleep(pause).await;
            if !self.renew(client, id).await? {
                return Some(());
            }
        }
        if self.rng.bool() {
            self.context.recorder.with(|records| {
                let asked = records.moment();
                records.leases.entry(id).or_default().revoked = Some(asked);
            });
            known(self.ask(client, Request::Revoke(id), 0, false).await)?;
        }
        Some(())
    }

    /// Renews a lease, and returns whether it exists. Returns `None` if the call got no response.
    async fn renew(&self, client: &Client, id: i64) -> Option<bool> {
        let recorder = &self.context.recorder;
        let call = recorder.with(|records| records.moment());
        let left = timeout(CALL_TIMEOUT, keep_alive(client, id)).await;
        let left = left.ok().flatten()?;
        match left {
            0 => recorder.with(|records| records.lease_is_gone(id)),
            _ => self.renewed(id, call, left),
        }
        Some(left != 0)
    }

    fn renewed(&self, id: i64, call: u64, ttl: i64) {
        self.context.recorder.with(|records| {
            let end = records.moment();
            let ttl = Duration::from_secs(ttl as u64).as_nanos() as u64;
            let life = records.leases.entry(id).or_default();
            life.renewals.push(Renewal { call, end, ttl });
        });
    }

    /// Watches some keys, and resumes from the next revision when a stream breaks.
    async fn watch(mut self) {
        let all = Keys {
            from: SHARED.start,
            to: Some('z'),
        };
        let keys = if self.rng.bool() {
            all
        } else {
            self.any_keys()
        };
        let filter = self.rng.u8(..6);
        let mut wanted = WatchSpec {
            keys,
            from: self.rng.i64(0..3),
            puts: filter != 0,
            deletes: filter != 1,
        };
        loop {
            let client = self.connect().await;
            let index = self.begin_watch(wanted);
            let lifetime = self.millis(500..20_000);
            let listening = self.listen(&client, &wanted, index);
            // After a random time, the client closes the watch itself.
            timeout(lifetime, listening).await.ok();
            wanted.from = self.end_watch(index);
        }
    }

    /// Records a new watch, and returns its index.
    fn begin_watch(&self, wanted: WatchSpec) -> usize {
        self.context.recorder.with(|records| {
            records.watches.push(Watch {
                wanted,
                received: Vec::new(),
                lost: false,
            });
            records.watches.len() - 1
        })
    }

    /// Records that a watch is no longer read. Returns the revision from which to resume it.
    fn end_watch(&self, index: usize) -> i64 {
        self.context.recorder.with(|records| {
            let watch = &mut records.watches[index];
            watch.lost = true;
            watch.next()
        })
    }

    async fn listen(&self, client: &Client, wanted: &WatchSpec, index: usize) -> Option<()> {
        let (key, range_end) = calls::bounds(&wanted.keys);
        let filters = [
            (wanted.puts, FilterType::Noput),
            (wanted.deletes, FilterType::Nodelete),
        ];
        let filters = filters.into_iter().filter(|(wanted, _)| !wanted);
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: wanted.from,
            filters: filters.map(|(_, filter)| filter as i32).collect(),
            ..WatchCreateRequest::default()
        };
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let progress = WatchRequest {
            request_union: Some(RequestUnion::ProgressRequest(Default::default())),
        };
        let again = futures_util::stream::repeat(progress).then(|progress| async {
            sleep(Duration::from_secs(1)).await;
            progress
        });
        let requests = tokio_stream::once(create).chain(again);
        let opened = client.stream("/etcdserverpb.Watch/Watch", requests);
        let mut responses: Streaming<WatchResponse> = opened.await.ok()?;
        loop {
            let response = responses.message().await.ok()??;
            let message = parse_response(&response);
            let last = matches!(message, WatchMessage::Compacted(_));
            self.context
                .recorder
                .with(|records| records.watches[index].received.push(message));
            if last {
                return None;
            }
        }
    }
}

async fn keep_alive(client: &Client, id: i64) -> Option<i64> {
    let request = tokio_stream::once(LeaseKeepAliveRequest { id });
    // Keep the request stream open until the response has arrived.
    let requests = request.chain(tokio_stream::pending());
    let opened = client.stream("/etcdserverpb.Lease/LeaseKeepAlive", requests);
    let mut responses: Streaming<LeaseKeepAliveResponse> = opened.await.ok()?;
    Some(responses.message().await.ok()??.ttl)
}

pub fn parse_response(response: &WatchResponse) -> WatchMessage {
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    if response.created {
        return WatchMessage::Created(revision);
    }
    if response.canceled {
        return WatchMessage::Compacted(response.compact_revision);
    }
    if response.events.is_empty() {
        return WatchMessage::Progress(revision);
    }
    let events = response.events.iter().map(|event| {
        let kv = calls::read_kv(event.kv.as_ref().expect("every event has a key"));
        let put = event.r#type == EventType::Put as i32;
        let event = Event {
            key: kv.key,
            kv: put.then_some(kv),
        };
        (kv.modified, event)
    });
    WatchMessage::Events(revision, events.collect())
}
