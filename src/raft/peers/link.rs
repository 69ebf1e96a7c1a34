//! A persistent connection to another member. Responses are matched to requests by number.
//!
//! Requests are sent in order. The first request opens the connection. If it breaks, all pending requests fail, and the
//! next request opens a new one.

use std::collections::{BTreeMap, HashMap};
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
pub(crate) use kv_api::kvpb::peer_request::Ask;
pub(crate) use kv_api::kvpb::peer_response::Answer;
use kv_api::kvpb::{Hello, PeerRequest, PeerResponse};
use kv_metrics as metrics;
use kv_runtime::supervisor::Tasks;
use openraft::base::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::followed::Followed;
use super::traffic::Appends;
use super::wire::{Connect, Frames, Lane, Wire, send, write_frame};
use crate::identity::Identity;

/// Queued requests are combined into one socket write until the write has this many bytes. Combining them saves system
/// calls.
const WRITE_BYTES: usize = 256 << 10;

/// The lowest supported bandwidth, in bytes per second. Timeouts are extended by the transmission time at this rate.
/// Otherwise a large entry could time out on every attempt, and no later entry would be committed.
const MIN_BYTES_PER_SECOND: u64 = 128 << 10;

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

type Waiter = oneshot::Sender<Result<Answer, LinkError>>;

struct Request {
    ask: Ask,
    waiter: Waiter,
}

/// One connection to one member. Cloning shares it.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) to: u64,
    queue: mpsc::UnboundedSender<Request>,
}

impl Link {
    /// Queues the request at once, even if the future is polled later. Callers must limit their pending requests.
    pub(crate) fn ask(
        &self,
        ask: Ask,
    ) -> impl Future<Output = Result<Answer, LinkError>> + Send + use<> {
        let (waiter, answer) = oneshot::channel();
        let sent = self.queue.send(Request { ask, waiter }).is_ok();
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
    /// The timeout for connecting, and for a response.
    timeout: Duration,
    /// The link for each member and [`Lane`]. All callers share these links.
    links: Mutex<HashMap<(u64, Lane), Link>>,
    pub(crate) appends: Appends,
    pub(crate) followed: Arc<Followed>,
    tasks: Tasks,
}

/// The timeout of a request that has a connection of its own. It is long, because the last chunk of a snapshot gets its
/// response only after the whole snapshot is installed.
const SEPARATE_TIMEOUT: Duration = Duration::from_secs(600);

/// Entries and forwarded proposals may take this many election timeouts. Their responses wait for up to two syncs, or
/// for a long entry.
const APPEND_TIMEOUTS: u32 = 3;

impl Links {
    pub(crate) fn new(
        own: Identity,
        sign: Introducer,
        connect: Arc<dyn Connect>,
        timeout: Duration,
        tasks: Tasks,
    ) -> Links {
        Links {
            own,
            sign,
            connect,
            timeout,
            links: Mutex::default(),
            appends: Appends::default(),
            followed: Arc::default(),
            tasks,
        }
    }

    pub(crate) fn to(&self, id: u64, lane: Lane) -> Link {
        let mut links = self.links.lock();
        let link = links.entry((id, lane));
        let timeout = match lane {
            Lane::Append => APPEND_TIMEOUTS * self.timeout,
            _ => self.timeout,
        };
        link.or_insert_with(|| self.create(id, lane, timeout))
            .clone()
    }

    /// Returns a dedicated link for a request whose response may take long. On a shared link, the request would time
    /// out after one election timeout and fail all other requests. The connection is closed when the link is dropped.
    pub(crate) fn separate(&self, id: u64, lane: Lane) -> Link {
        self.create(id, lane, SEPARATE_TIMEOUT)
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
        match tokio::time::timeout(self.timeout, asked).await?? {
            Answer::Greeting(greeting) => Ok(greeting.member_id),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    fn create(&self, to: u64, lane: Lane, timeout: Duration) -> Link {
        // The queue of requests is unbounded, because `Link::ask` never waits. Callers limit their pending requests.
        let (queue, requests) = mpsc::unbounded_channel();
        let task = LinkTask {
            own: self.own,
            sign: self.sign.clone(),
            followed: self.followed.clone(),
            connect: self.connect.clone(),
            to,
            lane,
            connect_timeout: self.timeout,
            timeout,
            requests,
            number: 0,
        };
        self.tasks.spawn_consensus("peer link", task.run());
        Link { to, queue }
    }
}

/// The task that opens the connection of a [`Link`], sends its requests and reads the responses.
struct LinkTask {
    own: Identity,
    followed: Arc<Followed>,
    sign: Introducer,
    connect: Arc<dyn Connect>,
    to: u64,
    lane: Lane,
    connect_timeout: Duration,
    timeout: Duration,
    requests: mpsc::UnboundedReceiver<Request>,
    /// The sequence number of the last request on this link.
    number: u64,
}

/// The pending requests, shared by the writing and the reading half of a connection.
type Waiting = Mutex<PendingRequests>;

#[derive(Default)]
struct PendingRequests {
    /// The pending requests by number. Each has its size in bytes, its latest expected arrival at the peer, and its
    /// waiter.
    requests: BTreeMap<u64, (u64, Instant, Waiter)>,
    /// The total size of the pending requests. They are transmitted in sequence, so each waits for the earlier ones.
    bytes: u64,
}

impl PendingRequests {
    fn add(&mut self, number: u64, bytes: u64, waiter: Waiter) {
        self.bytes += bytes;
        let takes = Duration::from_micros(self.bytes * 1_000_000 / MIN_BYTES_PER_SECOND);
        let asked = (bytes, Instant::now() + takes, waiter);
        self.requests.insert(number, asked);
    }

    fn remove(&mut self, number: u64) -> Option<Waiter> {
        let (bytes, _, waiter) = self.requests.remove(&number)?;
        self.bytes -= bytes;
        debug_assert!(!self.requests.is_empty() || self.bytes == 0);
        Some(waiter)
    }
}

impl LinkTask {
    async fn run(mut self) {
        while let Some(first) = self.requests.recv().await {
            let opening = self.connect.open(self.own, self.to, self.lane);
            let opened = tokio::time::timeout(self.connect_timeout, opening).await;
            match opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(wire) => self.use_connection(wire, first).await,
                Err(error) => self.refuse(first, &error),
            }
        }
    }

    /// Fails all queued requests after a failed attempt to connect.
    fn refuse(&mut self, first: Request, error: &io::Error) {
        let mut next = Some(first);
        while let Some(request) = next {
            self.fail(request.waiter, error, false);
            next = self.requests.try_recv().ok();
        }
    }

    fn fail(&self, waiter: Waiter, error: &io::Error, sent: bool) {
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

    /// Uses a connection until it breaks.
    async fn use_connection(&mut self, wire: Box<dyn Wire>, first: Request) {
        let (read, write) = tokio::io::split(wire);
        let frames = Frames::new(read).counted(self.to);
        let waiting = Waiting::default();
        let timeout = self.timeout;
        let interval = self.connect_timeout;

        let error = tokio::select! {
            biased;
            error = read_responses(frames, &waiting, timeout, interval) => error,
            error = self.write_requests(write, &waiting, first) => error,
        };

        for (_, _, waiter) in waiting.into_inner().requests.into_values() {
            self.fail(waiter, &error, true);
        }
    }

    async fn write_requests(
        &mut self,
        mut write: WriteHalf<Box<dyn Wire>>,
        waiting: &Waiting,
        first: Request,
    ) -> io::Error {
        let mut out = BytesMut::new();
        let mut next = Some(first);
        let mut is_first = true;
        let sent = metrics::PEER_SENT_BYTES.with_label_values(&[&format!("{:x}", self.to)]);

        loop {
            while let Some(Request { ask, waiter }) = next {
                // Skip cancelled requests, which would only delay others on a slow network.
                if !waiter.is_closed() {
                    self.number += 1;
                    let before = out.len();
                    // The timeout counts the size of forwarded proposals three times, because the leader responds only
                    // after it has replicated them.
                    let ways = if matches!(ask, Ask::Forward(_)) { 3 } else { 1 };
                    let mut request = PeerRequest {
                        ask: Some(ask),
                        ..PeerRequest::default()
                    };
                    (self.sign)(self.to, is_first.then_some(&*self.followed), &mut request);
                    is_first = false;

                    write_frame(&mut out, self.number, &request);
                    let bytes = (out.len() - before) as u64 * ways;
                    waiting.lock().add(self.number, bytes, waiter);
                }

                next = if out.len() < WRITE_BYTES {
                    self.requests.try_recv().ok()
                } else {
                    None
                };
            }

            if let Err(error) = send(&mut write, &out).await {
                return error;
            }
            sent.inc_by(out.len() as u64);
            out.clear();

            next = self.requests.recv().await;
            if next.is_none() {
                return io::ErrorKind::NotConnected.into();
            }
        }
    }
}

/// The timeout for one response from another member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends one request over a new connection. For a member that does not run yet, and so has no [`Links`].
pub(crate) async fn ask_member(
    connect: &dyn Connect,
    own: Identity,
    to: u64,
    lane: Lane,
    ask: Ask,
) -> io::Result<Answer> {
    let asked = async { ask_once(connect.open(own, to, lane).await?, ask).await };
    let answered = tokio::time::timeout(RESPONSE_TIMEOUT, asked).await;
    answered.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Sends one request over `wire`, and returns the response.
pub(crate) async fn ask_once(mut wire: Box<dyn Wire>, ask: Ask) -> io::Result<Answer> {
    let mut out = BytesMut::new();
    let request = PeerRequest {
        ask: Some(ask),
        ..PeerRequest::default()
    };
    write_frame(&mut out, 1, &request);
    send(&mut wire, &out).await?;

    let answered = Frames::new(wire).next::<PeerResponse>().await?;
    let answer = answered.and_then(|(_, response)| response.answer);
    answer.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Returns when the connection fails, or a request is older than `timeout`. That is checked at least once per `interval`.
async fn read_responses(
    mut frames: Frames<ReadHalf<Box<dyn Wire>>>,
    waiting: &Waiting,
    timeout: Duration,
    interval: Duration,
) -> io::Error {
    loop {
        let next = tokio::time::timeout(interval, frames.next::<PeerResponse>()).await;
        match next {
            Ok(Ok(Some((number, response)))) => {
                let waiter = waiting.lock().remove(number);
                if let (Some(waiter), Some(answer)) = (waiter, response.answer) {
                    waiter.send(Ok(answer)).ok();
                }
            }
            Ok(Ok(None)) => return io::ErrorKind::ConnectionReset.into(),
            Ok(Err(error)) => return error,
            Err(_) => {}
        }

        let oldest = waiting
            .lock()
            .requests
            .first_key_value()
            .map(|(_, (_, arrived, _))| *arrived);
        if oldest.is_some_and(|arrived| arrived.elapsed() >= timeout) {
            return io::ErrorKind::TimedOut.into();
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_api::kvpb::{Append, Appended, EntryRecord};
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
            TIMEOUT,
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
    async fn timeout_is_extended_for_a_large_entry() {
        let (link, mut far) = link();
        let ask = append(1 << 20);
        let mut frame = BytesMut::new();
        let request = PeerRequest {
            ask: Some(ask.clone()),
            ..PeerRequest::default()
        };
        write_frame(&mut frame, 1, &request);
        let slow = async {
            let mut left = frame.len();
            let mut piece = vec![0; 64 << 10];
            while left > 0 {
                tokio::time::sleep(TIMEOUT / 4).await;
                left -= far.read(&mut piece).await.expect("an open connection");
            }
            answer(&mut far, 1).await;
        };
        let (answer, ()) = tokio::join!(link.ask(ask), slow);
        assert!(matches!(answer, Ok(Answer::Appended(_))), "{answer:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn append_times_out_after_three_election_timeouts() {
        let ((links, _far), start) = (links(), Instant::now());
        let asked = links.to(2, Lane::Append).ask(append(1)).await;
        asked.expect_err("the peer does not respond");
        assert!((3 * TIMEOUT..5 * TIMEOUT).contains(&start.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_separate_link_waits_for_a_slow_response() {
        let (links, mut far) = links();
        let link = links.separate(2, Lane::Control);
        let slow = async {
            tokio::time::sleep(10 * TIMEOUT).await;
            answer(&mut far, 1).await;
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
