//! `/v2/keys`: parses reads, writes and watches, and builds their responses.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use kv_api::error::{ApiError, Unlisted};
use kv_api::kvpb::{V2Action, V2Event, V2Request};
use kv_net::Remote;
use kv_net::flow::convert;
use kv_net::flow::{Account, BUDGET, Charge, Kind, SMALL_BYTES, call_bytes};
use kv_net::rpc::message::BUFFERED_FRAME_BYTES;
use kv_net::rpc::shared_bytes::Data;
use kv_state::v2;
use kv_state::v2::page::Listing;
use kv_state::v2::store::MAX_TTL_SECONDS;
use kv_state::v2::watchers::WatchOptions;
use kv_state::v2::{Code, INSUFFICIENT, NodePath, Refusal, Watch, page};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::mpsc;
use tonic::Status;

use super::auth::{Login, Use};
use super::form::Form;
use super::{BufferedRequest, ETCD_INDEX, auth, form, propose_for, registry, unavailable};
use crate::body::Body;
use crate::http::gateway::LARGE_BYTES;
use crate::http::gateway::chunks::streamed;
use crate::http::{JSON, answer, head_bytes, method_not_allowed};
use crate::member::Member;

const RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
const RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");

/// Maximum number of queued events for a streaming watch, as in etcd.
const QUEUED_EVENTS: usize = 100;
/// A watch without `stream` ends after its first event, so it needs one slot.
const QUEUED_EVENTS_ONCE: usize = 1;

/// About this many events can be in the backlogs of all watchers together. Sending them takes about 0.3 s.
const BACKLOG_EVENTS: usize = 100_000;

/// An event in the queue of a watcher, and the charge for its memory.
type Queued = (QueuedEvent, Charge);

enum QueuedEvent {
    Kept(Arc<V2Event>),
    /// A large event without a charge. It is lost once the store's history drops it.
    InHistory(Weak<V2Event>),
}

pub(crate) async fn serve(member: &Arc<Member>, request: BufferedRequest) -> Response<Body> {
    let method = request.method().clone();
    let known = matches!(
        method,
        Method::HEAD | Method::GET | Method::PUT | Method::POST | Method::DELETE
    );
    if !known {
        return method_not_allowed("HEAD,GET,PUT,POST,DELETE");
    }
    let remote = request.extensions().get::<Arc<Remote>>();
    let account = remote.expect("`route` has added it").account();
    match run(member, request, &method, &account).await {
        Ok(response) => response,
        Err(mut refusal) => {
            // The cause of a failed comparison contains the stored value.
            let mut charge = account.charge(Kind::Responses);
            if reserve(&mut charge, refusal.cause.len()).is_err() {
                refusal.cause.clear();
            }
            let bytes = refusal.cause.len();
            let (response, _) = serialize(bytes, charge, move || refuse(&refusal)).await;
            response
        }
    }
}

pub(crate) fn refuse(refusal: &Refusal) -> Response<Body> {
    let status = StatusCode::from_u16(refusal.code.status());
    let status = status.expect("the table has only valid HTTP status codes");
    let mut response = answer(status, JSON, format!("{refusal}\n"));
    set(response.headers_mut(), ETCD_INDEX, refusal.index);
    response
}

fn set(headers: &mut HeaderMap, name: HeaderName, number: u64) {
    headers.insert(name, HeaderValue::from(number));
}

/// The operation that a validated `/v2/keys` request asks for.
enum Operation {
    Get { recursive: bool },
    Watch(WatchOptions),
    Change { request: V2Request, quiet: bool },
}

async fn run(
    member: &Arc<Member>,
    request: BufferedRequest,
    method: &Method,
    account: &Arc<Account>,
) -> Result<Response<Body>, Refusal> {
    let login = Login::of(&request);
    let path = request.uri().path();
    let path = key(path.strip_prefix("/v2/keys").unwrap_or(path))?;
    if member.config.serves_discovery && registry::is_list(&path) {
        return Err(Refusal::of_request(Code::Unauthorized, INSUFFICIENT));
    }
    let form = Form::read(&request, account).await?;
    let (operation, recursive) = parse(
        method,
        &path,
        &form,
        std::ptr::from_ref(account.flow()).addr(),
    )?;
    // Free the parsed parameters now: they may be large, and the request may wait for a long time.
    drop(form);
    let uses = [
        Use::Read { recursive },
        Use::Write { recursive },
        Use::ReadChildren,
        Use::WriteChildren,
    ];
    let [reads, writes, reads_children, writes_children] =
        auth::may_use(member, &login, v2::shown(&path), uses).await;
    let is_allowed = match operation {
        Operation::Change { .. } => writes,
        _ => reads,
    };
    if !is_allowed {
        return Err(Refusal::of_request(Code::Unauthorized, INSUFFICIENT));
    }
    match operation {
        Operation::Get { recursive } => {
            get(member, &path, recursive, reads_children, account).await
        }
        Operation::Watch(watch_options) => {
            if watch_options.since > 0 {
                // Searching the history can compare 16 MiB of paths.
                account.next_step().await;
            }
            // A watch keeps its stream, its credentials and two copies of its path.
            let bytes = call_bytes(head_bytes(&request) + path.len());
            let memory = match account.try_charge(Kind::Watches, bytes) {
                Ok(memory) => memory,
                Err(error) => return Ok(unavailable(error)),
            };
            let listener = Listener {
                member: member.clone(),
                login,
                path,
                recursive,
                memory,
            };
            watch(listener, watch_options, account.clone())
        }
        Operation::Change { mut request, quiet } => {
            request.protects_children = !writes_children;
            let refresh = request.refresh;
            let mut applied = propose_for(member, request, account).await;
            if !reads {
                hide_stored_value(&mut applied, refresh);
            }
            let event = applied?;
            changed(member, event, quiet, account).await.map_err(|_| {
                let status: Status = Unlisted::ResponseTooLarge.into();
                Refusal::of_request(Code::RaftInternal, status.message())
            })
        }
    }
}

/// Removes the value that a write has found, for a client that may not read it. A `refresh` repeats that value.
fn hide_stored_value(applied: &mut Result<Arc<V2Event>, Refusal>, refresh: bool) {
    match applied {
        Ok(event) => {
            let event = Arc::make_mut(event);
            let repeated = event.node.iter_mut().filter(|_| refresh);
            repeated
                .chain(&mut event.previous)
                .for_each(|node| node.value = None);
        }
        Err(refusal) if refusal.code == Code::TestFailed => refusal.cause.clear(),
        Err(_) => {}
    }
}

/// Converts a key from the URL to its path in the store. `..` is resolved before the prefix is added, so a client
/// cannot escape from the key space.
fn key(path: &str) -> Result<String, Refusal> {
    let refuse = |reason: String| Refusal::of_request(Code::InvalidField, reason);
    let path = form::decode(path, false).map_err(refuse)?;
    if path.contains('\0') {
        return Err(refuse("a key must not contain a NUL byte".into()));
    }
    let inside = NodePath::new(&path).to_string();
    Ok(format!("{}{}", v2::KEYS, inside.trim_end_matches('/')))
}

fn parse(
    method: &Method,
    path: &str,
    form: &Form,
    group: usize,
) -> Result<(Operation, bool), Refusal> {
    let prev_index = form.number("prevIndex", Code::IndexNotNumber)?;
    let since = form.number("waitIndex", Code::IndexNotNumber)?;
    let switches = ["recursive", "sorted", "wait", "dir", "quorum", "stream"];
    let [recursive, _, wait, dir, quorum, stream] = switches.map(|name| form.bool(name));
    let (recursive, wait, dir) = (recursive?, wait?, dir?);
    let (quorum, stream) = (quorum?, stream?);
    form.bool("sorted")?;
    if wait && method != Method::GET {
        let cause = r#""wait" can only be used with GET requests"#;
        return Err(Refusal::of_request(Code::InvalidField, cause));
    }
    if form.get("prevValue") == Some("") {
        let cause = r#""prevValue" cannot be empty"#;
        return Err(Refusal::of_request(Code::PrevValueRequired, cause));
    }
    let quiet = form.bool("noValueOnSuccess")?;
    let ttl = ttl(form)?;
    let exist = form.bool("prevExist")?;
    let refresh = form.bool("refresh")?;
    if refresh && !form.text("value").is_empty() {
        let cause = "A value was provided on a refresh";
        return Err(Refusal::of_request(Code::RefreshValue, cause));
    }
    if refresh && ttl.is_none() {
        let cause = "No TTL value set";
        return Err(Refusal::of_request(Code::RefreshTtlRequired, cause));
    }
    if method == Method::GET && wait && !quorum {
        let watch_options = WatchOptions {
            node_path: NodePath::new(path),
            recursive,
            stream,
            since,
            group,
        };
        return Ok((Operation::Watch(watch_options), recursive));
    }
    if method == Method::GET || method == Method::HEAD {
        return Ok((Operation::Get { recursive }, recursive));
    }
    let exist = form.get("prevExist").map(|_| exist);
    let compares = prev_index > 0 || !form.text("prevValue").is_empty();
    let request = V2Request {
        action: action(method, exist, compares) as i32,
        path: path.to_string(),
        value: form.text("value").to_string(),
        dir,
        recursive,
        in_order: method == Method::POST,
        prev_value: form.text("prevValue").to_string(),
        prev_index,
        ttl,
        refresh,
        protects_children: false,
    };
    Ok((Operation::Change { request, quiet }, recursive))
}

/// Parses the `ttl` parameter, in seconds.
fn ttl(form: &Form) -> Result<Option<u64>, Refusal> {
    if form.text("ttl").is_empty() {
        return Ok(None);
    }
    let ttl = form.number("ttl", Code::TtlNotNumber)?;
    if ttl > MAX_TTL_SECONDS {
        let cause = format!("\"ttl\" exceeds the limit of {MAX_TTL_SECONDS} seconds");
        return Err(Refusal::of_request(Code::TtlNotNumber, cause));
    }
    Ok(Some(ttl))
}

fn action(method: &Method, exist: Option<bool>, compares: bool) -> V2Action {
    match (method, exist) {
        (&Method::POST, _) | (&Method::PUT, Some(false)) => V2Action::Create,
        (&Method::PUT, _) if compares => V2Action::CompareAndSwap,
        (&Method::PUT, Some(true)) => V2Action::Update,
        (&Method::PUT, None) => V2Action::Set,
        _ if compares => V2Action::CompareAndDelete,
        _ => V2Action::Delete,
    }
}

async fn get(
    member: &Member,
    path: &str,
    recursive: bool,
    reads_children: bool,
    account: &Arc<Account>,
) -> Result<Response<Body>, Refusal> {
    // Thousands of directory listings can start at once. Wait first, because a listing keeps old nodes in memory.
    if member
        .node
        .query_local(|machine| machine.v2.read(path).is_none())
    {
        account.next_step().await;
    }
    let now_ms = member.node.clock().wall_ms();
    let (listing, index) = member.node.query_local(|machine| {
        let listing = machine.v2.get(path, recursive, now_ms);
        listing.map(|listing| (listing, machine.v2.index()))
    })?;
    let listing = listing.with_values_of_children(reads_children);
    Ok(match listing_body(listing, account).await {
        Ok(body) => respond(member, index, body),
        Err(error) => unavailable(error),
    })
}

/// Returns the body for the listing of a v2 directory, which is serialized while it is sent.
async fn listing_body(
    listing: Listing,
    account: &Arc<Account>,
) -> Result<Body, kv_api::error::Error> {
    let (first, listing) = next_chunk(listing, account.charge(Kind::Responses)).await?;
    // Stream the body only if the JSON of the directory listing has more than one chunk. Most listings have one.
    if listing.is_done() {
        return Ok(Body::Text(Some(first)));
    }
    let state = (listing, account.clone());
    let rest = stream::try_unfold(state, |(listing, account)| async move {
        if listing.is_done() {
            return Ok(None);
        }
        // A fast client would otherwise keep this thread busy for the whole listing.
        account.next_step().await;
        let (chunk, listing) = next_chunk(listing, account.charge(Kind::Responses)).await?;
        Ok::<_, Status>(Some((chunk, (listing, account))))
    });
    Ok(streamed(first, Box::pin(rest)))
}

/// Waits for memory, then serializes the next chunk.
async fn next_chunk(
    mut listing: Listing,
    mut charge: Charge,
) -> Result<(Data, Listing), kv_api::error::Error> {
    let bytes = listing.next_bytes();
    if reserve(&mut charge, bytes).is_err() {
        charge.retry().await?;
    }
    let build = move || (listing.next().unwrap_or_default(), listing);
    let ((chunk, listing), charge) = serialize(bytes, charge, build).await;
    Ok((Data::from(Bytes::from(chunk)).charged(charge), listing))
}

/// Reserves memory for the JSON of a text with this many bytes. Never waits.
fn reserve(charge: &mut Charge, bytes: usize) -> Result<(), ApiError> {
    let most = bytes * page::MAX_EXPANSION;
    // Few texts reach the upper bound, so do not reject a text only because that bound exceeds the whole share.
    charge.reserve(most.min(bytes + SMALL_BYTES), most)
}

/// Builds the JSON of a text with this many bytes, on a blocking thread if it is large. Holds `charge` until the JSON
/// is built, even if the call is cancelled.
async fn serialize<T: Send + 'static>(
    bytes: usize,
    charge: Charge,
    build: impl FnOnce() -> T + Send + 'static,
) -> (T, Charge) {
    let client = charge.account().clone();
    convert(&client, bytes >= LARGE_BYTES, move || (build(), charge)).await
}

/// Builds a response body that sends each of `pieces` as soon as it is ready.
fn streamed_body(
    pieces: impl Stream<Item = Result<Data, kv_api::error::Error>> + Send + 'static,
) -> Body {
    let frames = pieces.map(|piece| Ok(Frame::data(piece?)));
    Body::Stream(StreamBody::new(frames).boxed_unsync())
}

/// A successful response with etcd's three index headers.
fn respond(member: &Member, index: u64, body: Body) -> Response<Body> {
    let status = member.node.status();
    let mut response = answer(StatusCode::OK, JSON, Bytes::new());
    *response.body_mut() = body;
    let headers = response.headers_mut();
    set(headers, ETCD_INDEX, index);
    set(headers, RAFT_INDEX, status.applied);
    set(headers, RAFT_TERM, status.term);
    response
}

/// Builds the response to an applied write. Does not wait for memory, because the event is not charged meanwhile.
async fn changed(
    member: &Member,
    event: Arc<V2Event>,
    quiet: bool,
    account: &Arc<Account>,
) -> Result<Response<Body>, ApiError> {
    use V2Action::*;
    let action = event.action();
    let is_new = action == Create || (action == Set && event.previous.is_none());
    let index = event.node.as_ref().map_or(0, |node| node.modified_index);
    let text = if quiet && matches!(action, Set | Create | Update | CompareAndSwap) {
        page::short(&event)
    } else {
        let (bytes, mut charge) = (page::event_bytes(&event), account.charge(Kind::Responses));
        reserve(&mut charge, bytes)?;
        let (text, _) = serialize(bytes, charge, move || page::event(&event)).await;
        text
    };
    let mut response = respond(member, index, Body::text(text));
    if is_new {
        *response.status_mut() = StatusCode::CREATED;
    }
    Ok(response)
}

/// The client of a watch, with the credentials to check its permission again.
struct Listener {
    member: Arc<Member>,
    login: Login,
    path: String,
    recursive: bool,
    /// The charge for the watch, which is released when its response ends.
    memory: Charge,
}

impl Listener {
    /// Returns true if the client may still read the path. Users and roles may have changed since the watch started.
    async fn may_read(&self) -> bool {
        let (path, recursive) = (v2::shown(&self.path), self.recursive);
        auth::may_use(&self.member, &self.login, path, [Use::Read { recursive }]).await == [true]
    }
}

/// Starts a watch. Sends the headers immediately, and each event when it happens.
fn watch(
    listener: Listener,
    watch_options: WatchOptions,
    account: Arc<Account>,
) -> Result<Response<Body>, Refusal> {
    let member = listener.member.clone();
    let (sender, events) = mpsc::channel(if watch_options.stream {
        QUEUED_EVENTS
    } else {
        QUEUED_EVENTS_ONCE
    });
    let sink = Box::new(move |event: &Arc<V2Event>| enqueue(&sender, &account, event));
    let watch = member
        .node
        .query_local(|machine| machine.v2.watch(&watch_options, sink))?;
    let index = watch.index;
    let stopped = member.stop.clone().cancelled_owned();
    let events = Box::pin(watch_events(watch, events, listener.memory.account()));
    let pieces = stream::unfold((events, listener), async |(mut events, listener)| {
        let event = tokio::select! {
            biased;
            event = events.next() => event?,
            _ = listener.member.node.stuck() => Err(ApiError::NoLeader),
        };
        // If the event cannot be sent, abort the response. After a normal end, the client would wait again, and miss
        // it.
        let page = async { charged_page(event?, listener.memory.account()).await }.await;
        let page = if listener.may_read().await {
            page
        } else {
            Err(ApiError::PermissionDenied.into())
        };
        Some((page, (events, listener)))
    });
    Ok(respond(
        &member,
        index,
        streamed_body(pieces.take_until(stopped)),
    ))
}

/// Queues an event for a watcher. Returns false if the queue is full, or if the budget has no memory for the event.
fn enqueue(queue: &mpsc::Sender<Queued>, account: &Arc<Account>, event: &Arc<V2Event>) -> bool {
    // Charge only a backlog: thousands of watchers that keep up share one copy of the event.
    let is_empty = queue.capacity() == queue.max_capacity();
    let bytes = if is_empty {
        0
    } else {
        // The minimum limits the work that a burst of small writes causes for many watchers.
        ((BUDGET.capacity() / 10) / BACKLOG_EVENTS).max(event.encoded_len())
    };
    let charge = account.try_charge(Kind::Events, bytes);
    let queued = if is_empty && page::event_bytes(event) >= SMALL_BYTES {
        QueuedEvent::InHistory(Arc::downgrade(event))
    } else {
        QueuedEvent::Kept(event.clone())
    };
    charge.is_ok_and(|charge| queue.try_send((queued, charge)).is_ok())
}

/// Waits for memory, then serializes an event for a watcher.
async fn charged_page(
    mut event: Arc<V2Event>,
    account: &Arc<Account>,
) -> Result<Data, kv_api::error::Error> {
    let (bytes, mut charge) = (page::event_bytes(&event), account.charge(Kind::Responses));
    if reserve(&mut charge, bytes).is_err() {
        // Nothing is charged during the wait, so leave the event to the store's history.
        let waiting = Arc::downgrade(&event);
        drop(event);
        charge.retry().await?;
        event = waiting.upgrade().ok_or(ApiError::TooManyRequests)?;
    } else if charge.bytes() == 0 {
        // `reserve` ignores a short text, but HTTP/2 buffers thousands of short events for each watch.
        let most = BUFFERED_FRAME_BYTES + bytes * page::MAX_EXPANSION;
        charge.wait(most).await?;
    }
    let (page, charge) = serialize(bytes, charge, move || page_of(&event)).await;
    Ok(Data::from(page).charged_frame(charge))
}

/// Serializes an event. Caches the last result, because thousands of watchers may receive the same event.
fn page_of(event: &Arc<V2Event>) -> Bytes {
    /// The most recently serialized watch event, and its JSON.
    static LAST: Mutex<Option<(Arc<V2Event>, Bytes)>> = Mutex::new(None);
    if let Some((known, page)) = &*LAST.lock()
        && Arc::ptr_eq(known, event)
    {
        return page.clone();
    }
    // Do not hold the lock here: a large event would block the threads that serialize small ones.
    let page = Bytes::from(page::event(event));
    *LAST.lock() = Some((event.clone(), page.clone()));
    page
}

/// Yields past events, then new ones. Ends early if the budget has no memory for the past events, or when the store
/// drops the watcher, for example because its queue is full.
fn watch_events(
    watch: Watch,
    events: mpsc::Receiver<Queued>,
    account: &Arc<Account>,
) -> impl Stream<Item = Result<Arc<V2Event>, ApiError>> + Send + use<> {
    let count = watch.past.len();
    let charged = watch.past.into_iter().enumerate().map_while(|(at, event)| {
        let bytes = if at == 0 { 0 } else { event.encoded_len() };
        let charge = account.try_charge(Kind::Events, bytes).ok()?;
        Some((QueuedEvent::Kept(event), charge))
    });
    let past: Vec<Queued> = charged.collect();
    let queue = (past.len() == count).then_some((events, watch.registration));
    let next = stream::unfold(queue, async |mut queue| {
        let (events, _registration) = queue.as_mut()?;
        Some((events.recv().await?, queue))
    });
    stream::iter(past).chain(next).map(|(event, charge)| {
        charge.account().note_sent(charge.bytes());
        match event {
            QueuedEvent::Kept(event) => Ok(event),
            QueuedEvent::InHistory(event) => event.upgrade().ok_or(ApiError::TooManyRequests),
        }
    })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use kv_api::kvpb::V2Node;
    use kv_net::testing::accounts;

    use super::super::propose;
    use super::*;
    use crate::testing::single_member::{server, with_member};

    #[test]
    fn a_backlog_of_events_is_limited_by_the_budget() {
        // The share for events is 1 MB.
        let [account] = accounts(10_000_000);
        let node = V2Node {
            value: Some("x".repeat(700_000)),
            ..Default::default()
        };
        let event = Arc::new(V2Event {
            node: Some(node),
            ..Default::default()
        });
        let (queue, _events) = mpsc::channel(QUEUED_EVENTS);
        let queued = [(); 3].map(|()| enqueue(&queue, &account, &event));
        assert_eq!(queued, [true, true, false]);
    }

    #[tokio::test]
    async fn watch_ends_after_the_past_events_that_fit_into_the_budget() {
        // The share for events is 1 MB.
        let [account] = accounts(10_000_000);
        let event = Arc::new(V2Event {
            path: "x".repeat(700_000),
            ..Default::default()
        });
        let watch = Watch {
            index: 0,
            past: vec![event.clone(); 3],
            registration: None,
        };
        let (queue, events) = mpsc::channel(QUEUED_EVENTS);
        assert!(enqueue(&queue, &account, &event));
        assert_eq!(watch_events(watch, events, &account).count().await, 2);
    }

    #[tokio::test]
    async fn unread_watch_does_not_keep_a_large_event_without_a_charge() {
        let [account] = accounts(10_000_000);
        let event = Arc::new(V2Event {
            node: Some(V2Node {
                value: Some("x".repeat(SMALL_BYTES)),
                ..Default::default()
            }),
            ..Default::default()
        });
        let (queue, events) = mpsc::channel(QUEUED_EVENTS);
        assert!(enqueue(&queue, &account, &event));
        drop((event, queue));
        let watch = Watch {
            index: 0,
            past: Vec::new(),
            registration: None,
        };
        let sent: Vec<_> = watch_events(watch, events, &account).collect().await;
        assert!(matches!(sent[..], [Err(_)]));
    }

    #[test]
    fn a_burst_of_short_events_has_a_limited_backlog_for_all_watchers() {
        const WATCHERS: usize = 2000;
        let [account] = accounts(BUDGET.limit());
        let queues = (0..WATCHERS).map(|_| mpsc::channel::<Queued>(QUEUED_EVENTS));
        let (queues, event) = (queues.collect::<Vec<_>>(), Arc::<V2Event>::default());
        let burst = queues.iter().cycle().take(WATCHERS * QUEUED_EVENTS);
        let queued = burst.filter(|(queue, _)| enqueue(queue, &account, &event));
        assert!((10 * WATCHERS..BACKLOG_EVENTS).contains(&queued.count()));
    }

    #[tokio::test]
    async fn unread_listings_are_limited_by_the_budget() {
        // The share for responses is 5 MB, and each listing has 3 MB.
        let [account] = accounts(10_000_000);
        let request = V2Request {
            action: V2Action::Set as i32,
            path: "/1/a".into(),
            value: "\x01".repeat(500_000),
            ..Default::default()
        };
        let mut store = v2::Store::default();
        let mut batch = kv_base::tables::Batch::default();
        store.apply(&mut batch, &request, 0).expect("a new key");
        let listing = store.get("/1/a", false, 0).expect("the key");
        let unread = listing_body(listing.clone(), &account).await;
        let mut waiting = Box::pin(listing_body(listing.clone(), &account));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(unread);
        let body = waiting.await.expect("free memory");
        let sent = body.collect().await.expect("all chunks").to_bytes();
        assert!(sent == listing.collect::<String>());
    }

    /// Returns true if `work` needs more than a few yields.
    fn waits(work: impl Future) -> bool {
        let mut work = Box::pin(work);
        (0..10).all(|_| work.as_mut().now_or_never().is_none())
    }

    #[tokio::test]
    async fn long_reads_wait_for_the_other_reads_of_their_connection() {
        with_member("v2-steps", async |node, _| {
            let (server, [account]) = (server(node), accounts(1 << 30));
            let request = V2Request {
                action: V2Action::Set as i32,
                path: "/1/a".into(),
                value: "x".repeat(40_000),
                ..Default::default()
            };
            propose(&server.member, request).await.expect("a new key");
            let mut others: Vec<_> = (0..50).map(|_| Box::pin(account.next_step())).collect();
            for other in &mut others {
                assert!(other.as_mut().now_or_never().is_none());
            }
            let method = Method::GET;
            let call = |url: &'static str| {
                let request = http::Request::get(url).body(None).expect("a valid URL");
                run(&server.member, request, &method, &account)
            };
            assert!(waits(call("/v2/keys/")));
            assert!(waits(call("/v2/keys/a?wait=true&waitIndex=1000")));
            assert!(!waits(call("/v2/keys/a?wait=true")));
            let first = call("/v2/keys/a").now_or_never().expect("a single key");
            let body = first.expect("the key exists").into_body();
            assert!(waits(body.collect()), "the second chunk");
        })
        .await;
    }

    #[test]
    fn watchers_share_one_serialized_event() {
        let events: [Arc<V2Event>; 2] = Default::default();
        let pages = [0, 0, 1].map(|at| page_of(&events[at]));
        let [first, again, other] = pages.each_ref().map(|page| page.as_ptr());
        assert!(first == again && first != other);
    }

    #[tokio::test]
    async fn a_short_event_waits_for_memory() {
        let [account] = accounts(1 << 20);
        let _unread = account.charge(Kind::Responses).unsent(1 << 20);
        let page = charged_page(Arc::default(), &account);
        assert!(page.now_or_never().is_none());
    }

    #[tokio::test]
    async fn an_event_is_not_serialized_without_memory() {
        // The share for responses is 5 MB.
        let [account] = accounts(10_000_000);
        let node = V2Node {
            value: Some("\x01".repeat(100_000)),
            ..Default::default()
        };
        let event = Arc::new(V2Event {
            node: Some(node),
            ..Default::default()
        });
        assert!(page::event(&event).len() <= page::event_bytes(&event) * page::MAX_EXPANSION);
        let _unread = account
            .try_charge(Kind::Responses, 4_000_000)
            .expect("fits");
        let mut waiting = Box::pin(charged_page(event.clone(), &account));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!(Arc::strong_count(&event), 1, "it is not charged");
    }
}
