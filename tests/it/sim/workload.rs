//! The clients of the simulated cluster: each does what it does with one member until that fails, then goes to
//! another. Everything they ask and hear is written into the book.

use std::time::Duration;

use fastrand::Rng;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use kv::proto::etcdserverpb::LeaseKeepAliveRequest;
use kv::proto::etcdserverpb::LeaseKeepAliveResponse;
use kv::proto::etcdserverpb::WatchCreateRequest;
use kv::proto::etcdserverpb::WatchRequest;
use kv::proto::etcdserverpb::WatchResponse;
use kv::proto::etcdserverpb::watch_create_request::FilterType;
use kv::proto::etcdserverpb::watch_request::RequestUnion;
use kv::proto::mvccpb::event::EventType;
use tokio::time::sleep;
use tokio::time::timeout;
use tonic::Streaming;

use super::calls;
use super::client::Client;
use super::history::Book;
use super::history::Watch;
use super::lease_checker::Renewal;
use super::linearizability::Operation;
use super::linearizability::Outcome;
use super::model::Compare;
use super::model::Keys;
use super::model::Request;
use super::model::Txn;
use super::revision_log::Event;
use super::transport::Reach;
use super::watch_checker::Told;
use super::watch_checker::Wanted;

/// The keys that everybody fights for.
const SHARED: std::ops::Range<char> = 'a'..'h';
/// Keys that live and die with a lease.
const LEASED: std::ops::Range<char> = 'p'..'t';

/// After this a client no longer waits for an answer.
const PATIENCE: Duration = Duration::from_secs(4);

/// What every client has.
#[derive(Clone)]
pub struct Surroundings {
    pub reach: Reach,
    pub book: Book,
}

/// Hands over everybody who uses a cluster: some read and write, some only read, some have leases, some watch.
pub fn everybody(around: &Surroundings, mut spawn: impl FnMut(BoxFuture<'static, ()>)) {
    for number in 1..=11 {
        let visitor = Visitor::new(around.clone(), number);
        spawn(match number {
            1..=4 => Box::pin(visitor.read_and_write()),
            5..=6 => Box::pin(visitor.read()),
            7..=8 => Box::pin(visitor.lease()),
            _ => Box::pin(visitor.watch()),
        });
    }
}

struct Visitor {
    around: Surroundings,
    rng: Rng,
    /// Makes values and leases unique.
    number: u64,
    count: u64,
    /// The newest revision it has heard of.
    revision: i64,
}

impl Visitor {
    fn new(around: Surroundings, number: u64) -> Visitor {
        let rng = Rng::with_seed(fastrand::u64(..));
        Visitor {
            around,
            rng,
            number,
            count: 0,
            revision: 1,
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
        self.around.book.open(|pages| pages.closing)
    }

    async fn connect(&mut self) -> Client {
        loop {
            let hosts = self.around.book.open(|pages| pages.hosts.clone());
            let to = hosts[self.rng.usize(..hosts.len())];
            let opened = timeout(PATIENCE, self.around.reach.connect(to)).await;
            if let Ok(Ok(client)) = opened {
                return client;
            }
            let pause = self.millis(1..100);
            sleep(pause).await;
        }
    }

    /// Only reads, and so stays with a member that writes would have left.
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

    fn any_request(&mut self) -> Request {
        let key = self.rng.char(SHARED);
        match self.rng.u32(..200) {
            0..80 => Request::Put(key, self.unique(), 0),
            80..90 => Request::Delete(self.any_keys()),
            90..120 => Request::Txn(self.any_txn()),
            120..122 => {
                // Not what the judge has yet to hear of.
                let last = self.around.book.open(|pages| pages.chronicle.last());
                let last = last.min(self.revision);
                Request::Compact((last - self.rng.i64(5..40)).max(1))
            }
            122..140 => {
                let compacted = self.around.book.open(|pages| pages.compacted);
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

    /// Whichever branch runs, it writes something that shows, or nothing at all.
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
        let failure = match self.rng.bool() {
            true => vec![Request::Put(other, self.unique(), 0)],
            false => vec![Request::Get(self.any_keys(), 0)],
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
        let call = self.around.book.open(|pages| match serializable {
            // It may show any state that there ever was.
            true => pages.early_moment(),
            false => pages.moment(),
        });
        let answer = calls::call(client, &request, ttl, serializable);
        let outcome = timeout(PATIENCE, answer).await.unwrap_or(Outcome::Unknown);
        if let Outcome::Answered(Ok(response)) = &outcome {
            self.revision = self.revision.max(response.revision);
        }
        self.around.book.open(|pages| {
            let end = match outcome {
                Outcome::Unknown => u64::MAX,
                _ => pages.moment(),
            };
            if let (Request::Compact(at), Outcome::Answered(Ok(_))) = (&request, &outcome) {
                pages.compacted = *at;
            }
            pages.operations.push(Operation {
                call,
                end,
                request,
                outcome: outcome.clone(),
            });
        });
        outcome
    }

    /// Keeps keys alive with leases, and lets them go.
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

    /// `None` if the connection is of no use any more.
    async fn lease_once(&mut self, client: &Client) -> Option<()> {
        let id = self.unique() as i64;
        let ttl = self.rng.i64(2..5);
        let call = self.around.book.open(|pages| pages.moment());
        let known = |outcome| (outcome != Outcome::Unknown).then_some(());
        known(self.ask(client, Request::Grant(id), ttl, false).await)?;
        self.renewed(id, call, ttl);
        for _ in 0..self.rng.u8(1..3) {
            let put = Request::Put(self.rng.char(LEASED), self.unique(), id);
            known(self.ask(client, put, 0, false).await)?;
        }
        for _ in 0..self.rng.u8(..5) {
            let end = ttl as u64 * 1000;
            // Often at the last moment, when the end may be on its way.
            let pause = match self.rng.bool() {
                true => self.millis(100..end),
                false => self.millis(end - 300..end),
            };
            sleep(pause).await;
            let call = self.around.book.open(|pages| pages.moment());
            let left = timeout(PATIENCE, keep_alive(client, id))
                .await
                .ok()
                .flatten()?;
            if left == 0 {
                self.around.book.open(|pages| pages.lease_is_gone(id));
                return Some(());
            }
            self.renewed(id, call, left);
        }
        if self.rng.bool() {
            self.around.book.open(|pages| {
                let asked = pages.moment();
                pages.leases.entry(id).or_default().revoked = Some(asked);
            });
            known(self.ask(client, Request::Revoke(id), 0, false).await)?;
        }
        Some(())
    }

    fn renewed(&self, id: i64, call: u64, ttl: i64) {
        self.around.book.open(|pages| {
            let end = pages.moment();
            let ttl = Duration::from_secs(ttl as u64).as_nanos() as u64;
            let life = pages.leases.entry(id).or_default();
            life.renewals.push(Renewal { call, end, ttl });
        });
    }

    /// Watches some keys, and goes on where it was when a stream breaks.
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
        let mut wanted = Wanted {
            keys,
            from: self.rng.i64(0..3),
            puts: filter != 0,
            deletes: filter != 1,
        };
        loop {
            let client = self.connect().await;
            let place = self.around.book.open(|pages| {
                pages.watches.push(Watch {
                    wanted,
                    told: Vec::new(),
                    lost: false,
                });
                pages.watches.len() - 1
            });
            let patience = self.millis(500..20_000);
            let heard = self.listen(&client, &wanted, place);
            // Now and then it leaves by itself.
            timeout(patience, heard).await.ok();
            wanted.from = self.around.book.open(|pages| {
                let watch = &mut pages.watches[place];
                watch.lost = true;
                watch.next()
            });
        }
    }

    async fn listen(&self, client: &Client, wanted: &Wanted, place: usize) -> Option<()> {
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
            let told = told(&response);
            let last = matches!(told, Told::Compacted(_));
            self.around
                .book
                .open(|pages| pages.watches[place].told.push(told));
            if last {
                return None;
            }
        }
    }
}

async fn keep_alive(client: &Client, id: i64) -> Option<i64> {
    let request = tokio_stream::once(LeaseKeepAliveRequest { id });
    // The stream stays open until the answer is there.
    let requests = request.chain(tokio_stream::pending());
    let opened = client.stream("/etcdserverpb.Lease/LeaseKeepAlive", requests);
    let mut responses: Streaming<LeaseKeepAliveResponse> = opened.await.ok()?;
    Some(responses.message().await.ok()??.ttl)
}

pub fn told(response: &WatchResponse) -> Told {
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    if response.created {
        return Told::Created(revision);
    }
    if response.canceled {
        return Told::Compacted(response.compact_revision);
    }
    if response.events.is_empty() {
        return Told::Progress(revision);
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
    Told::Events(revision, events.collect())
}
