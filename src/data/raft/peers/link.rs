//! A link to another member: a queue of requests, and the task that keeps a [`Connection`] for them.
//!
//! Requests are sent in order. If the connection breaks, all pending requests fail, and the next request opens a new one.
//!
//! New connections can fail while old ones work, for example if DNS is down or a certificate has expired. So links are
//! opened before they are needed, and a silent connection is closed only once its replacement is open. The exception is one
//! with forwarded writes or a change of members on it, which would arrive long after their clients have given up.
//!
//! A link does not limit the time for a response. The caller or the receiver does.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
pub(crate) use kv_api::kvpb::peer_request::Ask;
pub(crate) use kv_api::kvpb::peer_response::Answer;
use kv_api::kvpb::{Hello, PeerRequest, PeerResponse, SavedTerm};
use kv_metrics as metrics;
use kv_runtime::supervisor::Tasks;
use openraft::base::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::connection::{Connection, Step};
use super::followed::Followed;
use super::traffic::Appends;
use super::wire::{Connect, Frames, Lane, RECEIPT, Wire, send, write_frame};
use crate::identity::Identity;
use crate::timing::Timing;

/// The shared links that pings do not use.
const WORK_LANES: [Lane; 2] = [Lane::Append, Lane::Clients];

/// A request to another member has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("member {to:x} is unreachable: {reason}")]
pub(crate) struct LinkError {
    pub(crate) to: u64,
    pub(crate) reason: String,
    /// True if the request may have reached the other member. False if it certainly has not, and never will.
    pub(crate) sent: bool,
    /// True if the request failed because the other member belongs to a different cluster.
    pub(crate) foreign: bool,
}

impl LinkError {
    /// Creates the error for a request that was sent, but got no usable response.
    pub(crate) fn after(to: u64, reason: impl Into<String>) -> LinkError {
        LinkError {
            to,
            reason: reason.into(),
            sent: true,
            foreign: false,
        }
    }
}

/// Adds the sender's incarnation to a request, and an introduction to the first request of a connection. The arguments
/// are the receiver's ID, the acknowledgements if the request is the first, and the request.
pub(crate) type Introducer = Arc<dyn Fn(u64, Option<&Followed>, &mut PeerRequest) + Send + Sync>;

pub(super) type Waiter = oneshot::Sender<Result<Answer, LinkError>>;

/// Returns true if a queued request should still be sent.
type Condition = Box<dyn Fn() -> bool + Send + Sync>;

struct Request {
    ask: Ask,
    waiter: Option<Waiter>,
    condition: Option<Condition>,
}

/// A small request that the receiver answers at once.
const PROBE: Request = Request {
    ask: Ask::SavedTerm(SavedTerm {}),
    waiter: None,
    condition: None,
};

/// Whether requests get through on a link.
#[derive(Default)]
struct Health {
    /// Since when no response has arrived, and the latest error.
    failing: Option<(Instant, String)>,
    /// Until this time, the link counts as broken, because new connections open and then become silent. That happens if
    /// only small packets get through.
    hangs_until: Option<Instant>,
    /// When [`Links::keep_open`] last sent a probe.
    probed: Option<Instant>,
}

/// One connection to one member. Cloning shares it.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) to: u64,
    queue: mpsc::UnboundedSender<Request>,
    health: Arc<Mutex<Health>>,
}

impl Link {
    /// Queues the request at once, even if the future is polled later. Callers must limit their pending requests.
    pub(crate) fn ask(
        &self,
        ask: Ask,
    ) -> impl Future<Output = Result<Answer, LinkError>> + Send + use<> {
        self.ask_if(ask, None)
    }

    /// Like [`Link::ask`], but the request fails if its `condition` is false when a connection can take it.
    pub(crate) fn ask_if(
        &self,
        ask: Ask,
        condition: Option<Condition>,
    ) -> impl Future<Output = Result<Answer, LinkError>> + Send + use<> {
        let (waiter, answer) = oneshot::channel();
        let waiter = Some(waiter);
        let sent = self
            .queue
            .send(Request {
                ask,
                waiter,
                condition,
            })
            .is_ok();
        let to = self.to;
        async move {
            answer.await.unwrap_or_else(|_| {
                let stopping = LinkError::after(to, "this member is stopping");
                Err(LinkError { sent, ..stopping })
            })
        }
    }

    /// Like [`Link::ask`], but fails after `ttl`.
    pub(crate) async fn ask_within(&self, ask: Ask, ttl: Duration) -> Result<Answer, LinkError> {
        let answered = tokio::time::timeout(ttl, self.ask(ask)).await;
        answered.unwrap_or_else(|_| Err(LinkError::after(self.to, "request timed out")))
    }
}

/// The links to the other members, created on first use.
pub(crate) struct Links {
    own: Identity,
    sign: Introducer,
    connect: Arc<dyn Connect>,
    pub(super) timing: Timing,
    /// The link for each member and [`Lane`]. All callers share these links.
    links: Mutex<HashMap<(u64, Lane), Link>>,
    pub(crate) appends: Appends,
    /// No heartbeats or entries of this term are sent: see `node/step_down.rs`. 0 if there is no pause.
    pub(crate) paused_term: AtomicU64,
    pub(crate) followed: Arc<Followed>,
    tasks: Tasks,
}

impl Links {
    pub(crate) fn new(
        own: Identity,
        sign: Introducer,
        connect: Arc<dyn Connect>,
        timing: Timing,
        tasks: Tasks,
    ) -> Links {
        Links {
            own,
            sign,
            connect,
            timing,
            links: Mutex::default(),
            appends: Appends::default(),
            paused_term: AtomicU64::new(0),
            followed: Arc::default(),
            tasks,
        }
    }

    pub(crate) fn to(&self, id: u64, lane: Lane) -> Link {
        let mut links = self.links.lock();
        let link = links.entry((id, lane));
        let silence = match lane {
            Lane::Append => self.timing.append_silence(),
            _ => self.timing.silence(),
        };
        link.or_insert_with(|| self.create(id, lane, silence))
            .clone()
    }

    /// Returns a dedicated link for a snapshot. Dropping the link closes its connection, which cancels the transfer.
    pub(crate) fn separate(&self, id: u64) -> Link {
        self.create(id, Lane::Snapshot, self.timing.separate_silence())
    }

    /// Opens and probes the other links to a member that has answered a ping. `has_returned` is true if the ping before
    /// has failed.
    pub(crate) fn keep_open(&self, id: u64, has_returned: bool) {
        for lane in WORK_LANES {
            let link = self.to(id, lane);
            let mut health = link.health.lock();
            if has_returned {
                // The failures so far say nothing about this link in particular.
                *health = Health::default();
            }

            let is_due = health
                .probed
                .is_none_or(|at| at.elapsed() >= Timing::KEEP_OPEN);
            if is_due || health.failing.is_some() {
                health.probed = Some(Instant::now());
                link.queue.send(PROBE).ok();
            }
        }
    }

    /// Returns the reason if one of the shared links to a member is broken.
    pub(crate) fn fault(&self, id: u64) -> Option<String> {
        let limit = self.timing.broken();
        let links = self.links.lock();

        WORK_LANES
            .into_iter()
            .chain([Lane::Control])
            .find_map(|lane| {
                let health = links.get(&(id, lane))?.health.lock();
                if health
                    .hangs_until
                    .is_some_and(|until| Instant::now() < until)
                {
                    return Some("connections open, but then hang".to_string());
                }
                let (since, error) = health.failing.as_ref()?;
                (since.elapsed() >= limit).then(|| error.clone())
            })
    }

    /// Closes the links to the members that `is_needed` rejects, once no request uses them.
    pub(crate) fn retain(&self, is_needed: impl Fn(u64) -> bool) {
        self.links.lock().retain(|(id, _), _| is_needed(*id));
    }

    /// Sets the peer URLs of a member for future connections.
    pub(crate) fn learn(&self, id: u64, peer_urls: &[String]) {
        self.connect.learn(id, peer_urls);
    }

    /// Opens a connection that belongs to no link.
    pub(crate) fn open(&self, to: u64) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        self.connect.open(self.own, to, Lane::Control)
    }

    /// Returns the ID of the member that responds at the address of member `id`. The request is sent as `sender`, which
    /// must be an ID that no founding member knows. Otherwise a waiting founder would count the sender as a co-founder,
    /// and start a cluster.
    pub(crate) async fn member_at_address(&self, id: u64, sender: u64) -> io::Result<u64> {
        let sender = Identity {
            member_id: sender,
            ..self.own
        };
        let opening = self.connect.open(sender, id, Lane::Hello);
        let hello = Ask::Hello(Hello { non_founder: false });
        let asked = async { ask_once(opening.await?, hello).await };
        match tokio::time::timeout(self.timing.connect(), asked).await?? {
            Answer::Greeting(greeting) => Ok(greeting.member_id),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    fn create(&self, to: u64, lane: Lane, silence: Duration) -> Link {
        // The queue of requests is unbounded, because `Link::ask` never waits. Callers limit their pending requests.
        let (queue, requests) = mpsc::unbounded_channel();
        let health = Arc::<Mutex<Health>>::default();
        let task = LinkTask {
            own: self.own,
            sign: self.sign.clone(),
            followed: self.followed.clone(),
            connect: self.connect.clone(),
            to,
            lane,
            timing: self.timing,
            silence,
            requests,
            health: health.clone(),
            replaced: None,
        };

        self.tasks.spawn_consensus("peer link", task.run());
        Link { to, queue, health }
    }
}

/// The task that opens the connections of a [`Link`], and passes its requests to them.
struct LinkTask {
    own: Identity,
    followed: Arc<Followed>,
    sign: Introducer,
    connect: Arc<dyn Connect>,
    to: u64,
    lane: Lane,
    timing: Timing,
    /// After this time, a connection counts as silent.
    silence: Duration,
    requests: mpsc::UnboundedReceiver<Request>,
    health: Arc<Mutex<Health>>,
    /// When a silent connection was last replaced at the first attempt.
    replaced: Option<Instant>,
}

impl LinkTask {
    async fn run(mut self) {
        while let Some(first) = self.requests.recv().await {
            let start = Instant::now();
            let mut connection = match self.dial().await {
                Ok(connection) => connection,
                Err(error) => {
                    self.record_failure(start, &error);
                    self.fail(first.waiter, &error, false);
                    self.refuse_queued(&error);
                    continue;
                }
            };

            self.push(&mut connection, first);
            if let Err(error) = self.use_connection(&mut connection).await {
                self.record_failure(Instant::now(), &error);
                self.fail(connection.take_waiters(), &error, true);
            }
        }
    }

    /// A slow attempt continues beside new ones. It may hang at a host that has vanished, and a member that returns there
    /// without its data must learn of its cluster quickly.
    async fn dial(&self) -> io::Result<Connection> {
        let opening = async {
            let mut attempts = FuturesUnordered::new();
            loop {
                attempts.push(self.connect.open(self.own, self.to, self.lane));
                if let Ok(Some(first)) =
                    tokio::time::timeout(Timing::TCP_CONNECT, attempts.next()).await
                {
                    return first;
                }
            }
        };

        let wire = tokio::time::timeout(self.timing.connect(), opening).await??;
        Ok(Connection::new(wire, self.to))
    }

    /// Uses a connection and its replacements, until one breaks or the link is dropped.
    async fn use_connection(&mut self, connection: &mut Connection) -> io::Result<()> {
        loop {
            let deadline = connection.deadline(self.silence);
            let is_late = async {
                tokio::time::sleep_until(deadline?).await;
                Some(())
            };

            // Requests stay in the queue during a write, because they may be cancelled meanwhile.
            tokio::select! {
                biased;
                step = connection.step() => if step? == Step::Received {
                    self.health.lock().failing = None;
                },
                request = self.requests.recv(), if connection.is_flushed() => {
                    let Some(request) = request else {
                        return Ok(());
                    };
                    self.push(connection, request);
                    while connection.has_room() && let Ok(request) = self.requests.try_recv() {
                        self.push(connection, request);
                    }
                }
                Some(()) = is_late => if connection.is_probed() {
                    self.replace(connection).await?;
                } else {
                    self.push(connection, PROBE);
                },
            }
        }
    }

    /// Dials until a silent connection has a replacement, or responds after all. Each failed attempt fails all requests.
    async fn replace(&mut self, connection: &mut Connection) -> io::Result<()> {
        let silence = io::Error::new(io::ErrorKind::TimedOut, "the connection is silent");
        self.record_failure(connection.quiet_since(), &silence);

        let has_writes = connection.has_writes();
        let abandon = connection.quiet_since() + self.timing.abandon();

        let noticed = Instant::now();
        let mut next_attempt = noticed;
        let mut has_failed = false;
        while !self.requests.is_closed() {
            let dial = async {
                tokio::time::sleep_until(next_attempt).await;
                next_attempt = Instant::now() + Timing::RETRY;
                self.dial().await
            };
            let dialed = tokio::select! {
                biased;
                received = connection.received() => return received.map(|()| self.health.lock().failing = None),
                dialed = dial => dialed,
                () = tokio::time::sleep_until(abandon), if has_writes => break,
            };
            self.fail(connection.take_waiters(), &silence, true);

            match dialed {
                Ok(replacement) => {
                    if !has_failed {
                        self.record_hang(noticed);
                    }
                    *connection = replacement;
                    self.push(connection, PROBE);
                    return Ok(());
                }
                Err(error) => {
                    has_failed = true;
                    self.record_failure(Instant::now(), &error);
                    self.refuse_queued(&error);
                }
            }
        }
        Err(silence)
    }

    fn push(
        &self,
        connection: &mut Connection,
        Request {
            ask,
            waiter,
            condition,
        }: Request,
    ) {
        // A cancelled request would only delay others on a slow network.
        let is_cancelled = waiter.as_ref().is_some_and(Waiter::is_closed);
        if is_cancelled || condition.is_some_and(|holds| !holds()) {
            return;
        }

        let mut request = PeerRequest {
            ask: Some(ask),
            ..PeerRequest::default()
        };
        let followed = connection.is_unused().then_some(&*self.followed);
        (self.sign)(self.to, followed, &mut request);
        connection.push(&request, waiter);
    }

    fn record_failure(&self, since: Instant, error: &io::Error) {
        let mut health = self.health.lock();
        let since = health.failing.take().map_or(since, |(earlier, _)| earlier);
        health.failing = Some((since, error.to_string()));
    }

    /// Records that a connection was silent at the time `noticed`, although a new one then opened. A single such case is
    /// harmless: a firewall may have forgotten the connection.
    fn record_hang(&mut self, noticed: Instant) {
        let now = Instant::now();
        let period = 2 * self.silence;
        if self
            .replaced
            .replace(now)
            .is_some_and(|last| noticed < last + period)
        {
            self.health.lock().hangs_until = Some(now + period);
        }
    }

    /// Fails all queued requests after a failed attempt to connect.
    fn refuse_queued(&mut self, error: &io::Error) {
        while let Ok(request) = self.requests.try_recv() {
            self.fail(request.waiter, error, false);
        }
    }

    fn fail(&self, waiters: impl IntoIterator<Item = Waiter>, error: &io::Error, sent: bool) {
        for waiter in waiters {
            metrics::PEER_SENT_FAILURES
                .with_label_values(&[&format!("{:x}", self.to)])
                .inc();
            let unreached = LinkError {
                to: self.to,
                reason: error.to_string(),
                sent,
                foreign: error.kind() == io::ErrorKind::PermissionDenied,
            };
            waiter.send(Err(unreached)).ok();
        }
    }
}

/// The timeout for one response from another member. Within it, a join must open a connection in each direction.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends one request over a new connection. For a member that does not run yet, and so has no [`Links`].
pub(crate) async fn ask_member(
    connect: &dyn Connect,
    own: Identity,
    to: u64,
    lane: Lane,
    ask: Ask,
) -> io::Result<Answer> {
    let request = PeerRequest {
        ask: Some(ask),
        ..PeerRequest::default()
    };
    request_member(connect, own, to, lane, request).await
}

/// Like [`ask_member`], for a request with further fields.
pub(crate) async fn request_member(
    connect: &dyn Connect,
    own: Identity,
    to: u64,
    lane: Lane,
    request: PeerRequest,
) -> io::Result<Answer> {
    let asked = async { exchange(connect.open(own, to, lane).await?, request).await };
    let answered = tokio::time::timeout(RESPONSE_TIMEOUT, asked).await;
    answered.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Sends one request over `wire`, and returns the response.
pub(crate) async fn ask_once(wire: Box<dyn Wire>, ask: Ask) -> io::Result<Answer> {
    let request = PeerRequest {
        ask: Some(ask),
        ..PeerRequest::default()
    };
    exchange(wire, request).await
}

async fn exchange(mut wire: Box<dyn Wire>, request: PeerRequest) -> io::Result<Answer> {
    let mut out = BytesMut::new();
    write_frame(&mut out, 1, &request);
    send(&mut wire, &out).await?;

    let mut frames = Frames::new(wire);
    while let Some((number, response)) = frames.next::<PeerResponse>().await? {
        if number != RECEIPT {
            return response
                .answer
                .ok_or_else(|| io::ErrorKind::InvalidData.into());
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

#[cfg(test)]
mod tests {
    use kv_api::kvpb::{Append, Appended, EntryRecord, Forward, MemberChange};
    use kv_runtime::supervisor::{Group, Supervisor};
    use kv_runtime::threads::Threads;
    use tokio::io::{AsyncReadExt, AsyncWrite, DuplexStream};

    use super::*;

    /// A `Connect` that returns one in-memory connection, whose other end the test holds.
    struct Once(Mutex<Option<DuplexStream>>);

    impl Connect for Once {
        fn learn(&self, _: u64, _: &[String]) {}

        fn open(
            &self,
            _: Identity,
            _: u64,
            _: Lane,
        ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
            let near = self.0.lock().take();
            Box::pin(async {
                let near = near.ok_or(io::ErrorKind::NotConnected)?;
                Ok(Box::new(near) as Box<dyn Wire>)
            })
        }
    }

    const TIMEOUT: Duration = Duration::from_secs(1);

    /// Returns a link, and the other end of its connection.
    fn link() -> (Link, DuplexStream) {
        let (links, far) = links();
        (links.to(2, Lane::Control), far)
    }

    fn links() -> (Links, DuplexStream) {
        let (near, far) = tokio::io::duplex(64 << 10);
        let links = Links::new(
            Identity {
                cluster_id: 7,
                member_id: 1,
            },
            Arc::new(|_, _, _| {}),
            Arc::new(Once(Mutex::new(Some(near)))),
            Timing::default(),
            Supervisor::new(Threads::current()).group(Group::Node),
        );
        (links, far)
    }

    fn append(bytes: usize) -> Ask {
        let entry = EntryRecord {
            data: vec![7; bytes].into(),
            ..Default::default()
        };
        Ask::Append(Append {
            entries: vec![entry],
            ..Default::default()
        })
    }

    async fn answer(far: &mut (impl AsyncWrite + Unpin), number: u64) {
        let mut out = BytesMut::new();
        let answer = Some(Answer::Appended(Appended::default()));
        write_frame(&mut out, number, &PeerResponse { answer });
        send(far, &out).await.expect("an open connection");
    }

    #[tokio::test(start_paused = true)]
    async fn append_fails_after_three_election_timeouts_of_silence() {
        let ((links, _far), start) = (links(), Instant::now());
        let asked = links.to(2, Lane::Append).ask(append(1)).await;
        asked.expect_err("the peer does not respond");
        assert!((3 * TIMEOUT..5 * TIMEOUT).contains(&start.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn link_waits_for_a_slow_response_while_probes_are_answered() {
        let (link, far) = link();
        let (read, mut write) = tokio::io::split(far);
        let mut frames = Frames::new(read);

        let start = Instant::now();
        let slow = async {
            while start.elapsed() < 10 * TIMEOUT {
                let next = frames.next::<PeerRequest>().await.expect("a valid frame");
                if let Some((number @ 2.., _)) = next {
                    answer(&mut write, number).await;
                }
            }
            answer(&mut write, 1).await;
        };
        let (answer, ()) = tokio::join!(link.ask(append(1)), slow);
        assert!(answer.is_ok(), "{answer:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_link_to_a_removed_member_is_closed() {
        let (links, mut far) = links();
        let asked = links.to(2, Lane::Append).ask(append(1));
        links.retain(|id| id == 2);
        let answering = async {
            far.read_u8().await.expect("a request");
            answer(&mut far, 1).await;
        };
        tokio::join!(asked, answering)
            .0
            .expect("the link stays open");
        links.retain(|id| id != 2);
        let mut rest = Vec::new();
        let closed = tokio::time::timeout(10 * TIMEOUT, far.read_to_end(&mut rest)).await;
        assert!(closed.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn write_or_member_change_cannot_arrive_long_after_its_timeout() {
        for ask in [
            Ask::Forward(Forward::default()),
            Ask::Change(MemberChange::default()),
        ] {
            let (link, mut far) = link();
            link.ask(ask).await.expect_err("the peer does not respond");

            // A real connection discards its unsent bytes when it is closed.
            let mut sent = Vec::new();
            let limit = Timing::default().request();
            let closed = tokio::time::timeout(limit, far.read_to_end(&mut sent)).await;
            assert!(
                closed.is_ok(),
                "no replacement opens, so it has stayed open"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_request_is_not_sent() {
        let (link, far) = link();
        let first = link.ask(append(5));
        drop(link.ask(append(6)));
        let last = link.ask(append(7));
        let (read, mut write) = tokio::io::split(far);
        let mut frames = Frames::new(read);
        let answering = async {
            for (number, bytes) in [(1, 5), (2, 7)] {
                let next = frames.next::<PeerRequest>().await.expect("a valid frame");
                let request = next.expect("another request").1;
                assert_eq!(request.ask, Some(append(bytes)));
                answer(&mut write, number).await;
            }
        };
        let (first, last, ()) = tokio::join!(first, last, answering);
        assert!(first.is_ok() && last.is_ok(), "{first:?} {last:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn completed_requests_do_not_extend_the_timeout() {
        let (link, far) = link();
        let (read, mut write) = tokio::io::split(far);
        let mut frames = Frames::new(read);
        for number in 1..=100 {
            let answering = async {
                let next = frames.next::<PeerRequest>().await;
                assert!(next.expect("a valid frame").is_some());
                answer(&mut write, number).await;
            };
            let (answer, ()) = tokio::join!(link.ask(append(1 << 20)), answering);
            assert!(answer.is_ok(), "{answer:?}");
        }
        let start = Instant::now();
        link.ask(append(1))
            .await
            .expect_err("the peer does not respond");
        assert!(start.elapsed() <= 3 * TIMEOUT);
    }
}
