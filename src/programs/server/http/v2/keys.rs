//! `/v2/keys`: parses reads, writes and watches, and builds their responses.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use kv_api::error::{ApiError, Error};
use kv_api::kvpb::{V2Action, V2Event, V2Request};
use kv_net::rpc::shared_bytes::Data;
use kv_overload::{Account, Charge, Kind, SMALL_BYTES, convert};
use kv_state::v2;
use kv_state::v2::tree::MAX_TTL_SECONDS;
use kv_state::v2::watchers::WatchOptions;
use kv_state::v2::{Code, INSUFFICIENT, NodePath, V2Error, page};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::mpsc;

use super::auth::{Login, Use};
use super::form::Form;
use super::{BufferedRequest, ETCD_INDEX, auth, form, propose_for, registry, unavailable};
use crate::body::Body;
use crate::http::gateway::LARGE_BYTES;
use crate::http::gateway::chunks::Chunks;
use crate::http::{JSON, answer, method_not_allowed};
use crate::member::Member;

const RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
const RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");

/// Maximum number of queued events for a streaming watch, as in etcd.
const QUEUED_EVENTS: usize = 100;
/// A watch without `stream` ends after its first event, so it needs one slot.
const QUEUED_EVENTS_ONCE: usize = 1;

/// An event in the queue of a watcher, and the charge for its memory.
type Queued = (Arc<V2Event>, Charge);

pub(crate) async fn serve(member: &Arc<Member>, request: BufferedRequest) -> Response<Body> {
    let method = request.method().clone();
    let known = matches!(
        method,
        Method::HEAD | Method::GET | Method::PUT | Method::POST | Method::DELETE
    );
    if !known {
        return method_not_allowed("HEAD,GET,PUT,POST,DELETE");
    }

    let response = run(member, request, &method).await;
    response.unwrap_or_else(|refusal| refuse(&refusal))
}

pub(crate) fn refuse(refusal: &V2Error) -> Response<Body> {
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
) -> Result<Response<Body>, V2Error> {
    let login = Login::of(&request);
    let path = request.uri().path();
    let path = key(path.strip_prefix("/v2/keys").unwrap_or(path))?;
    if member.config.serves_discovery && registry::is_list(&path) {
        return Err(V2Error::of_request(Code::Unauthorized, INSUFFICIENT));
    }

    let form = Form::read(&request)?;
    let (operation, recursive) = parse(method, &path, &form)?;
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
        return Err(V2Error::of_request(Code::Unauthorized, INSUFFICIENT));
    }

    // The check of the permissions has verified the user.
    let account = &auth::account(&request);
    match operation {
        Operation::Get { recursive } => {
            get(member, &path, recursive, reads_children, account).await
        }
        Operation::Watch(watch_options) => {
            let listener = Listener {
                member: member.clone(),
                login,
                path,
                recursive,
                account: account.clone(),
            };
            watch(listener, watch_options)
        }
        Operation::Change { mut request, quiet } => {
            request.protects_children = !writes_children;
            let refresh = request.refresh;
            let mut applied = propose_for(member, request, account).await;
            if !reads {
                hide_stored_value(&mut applied, refresh);
            }
            Ok(changed(member, applied?, quiet, account).await)
        }
    }
}

/// Removes the value that a write has found, for a client that may not read it. A `refresh` repeats that value.
fn hide_stored_value(applied: &mut Result<Arc<V2Event>, V2Error>, refresh: bool) {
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
fn key(path: &str) -> Result<String, V2Error> {
    let refuse = |reason: String| V2Error::of_request(Code::InvalidField, reason);
    let path = form::decode(path, false).map_err(refuse)?;
    if path.contains('\0') {
        return Err(refuse("a key must not contain a NUL byte".into()));
    }

    let inside = NodePath::new(&path).to_string();
    Ok(format!("{}{}", v2::KEYS, inside.trim_end_matches('/')))
}

fn parse(method: &Method, path: &str, form: &Form) -> Result<(Operation, bool), V2Error> {
    let prev_index = form.number("prevIndex", Code::IndexNotNumber)?;
    let since = form.number("waitIndex", Code::IndexNotNumber)?;
    let switches = ["recursive", "sorted", "wait", "dir", "quorum", "stream"];
    let [recursive, _, wait, dir, quorum, stream] = switches.map(|name| form.bool(name));
    let recursive = recursive?;
    let wait = wait?;
    let dir = dir?;
    let quorum = quorum?;
    let stream = stream?;
    form.bool("sorted")?;

    if wait && method != Method::GET {
        let cause = r#""wait" can only be used with GET requests"#;
        return Err(V2Error::of_request(Code::InvalidField, cause));
    }
    if form.get("prevValue") == Some("") {
        let cause = r#""prevValue" cannot be empty"#;
        return Err(V2Error::of_request(Code::PrevValueRequired, cause));
    }

    let quiet = form.bool("noValueOnSuccess")?;
    let ttl = ttl(form)?;
    let exist = form.bool("prevExist")?;
    let refresh = form.bool("refresh")?;
    if refresh && !form.text("value").is_empty() {
        let cause = "A value was provided on a refresh";
        return Err(V2Error::of_request(Code::RefreshValue, cause));
    }
    if refresh && ttl.is_none() {
        let cause = "No TTL value set";
        return Err(V2Error::of_request(Code::RefreshTtlRequired, cause));
    }

    let is_watch = method == Method::GET && wait && !quorum;
    if is_watch {
        let watch_options = WatchOptions {
            node_path: NodePath::new(path),
            recursive,
            stream,
            since,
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
fn ttl(form: &Form) -> Result<Option<u64>, V2Error> {
    if form.text("ttl").is_empty() {
        return Ok(None);
    }

    let ttl = form.number("ttl", Code::TtlNotNumber)?;
    if ttl > MAX_TTL_SECONDS {
        let cause = format!("\"ttl\" exceeds the limit of {MAX_TTL_SECONDS} seconds");
        return Err(V2Error::of_request(Code::TtlNotNumber, cause));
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
) -> Result<Response<Body>, V2Error> {
    // Wait before the listing starts, because it keeps old nodes in memory. Its chunks never wait.
    let bytes = member.node.machine().v2.read(path).map(str::len);
    let bytes = bytes.unwrap_or(SMALL_BYTES);
    if let Err(error) = account.charge(Kind::Responses).wait(bytes).await {
        return Ok(unavailable(error));
    }

    let (listing, index) = member.data.v2_get(path, recursive)?;
    let listing = listing.with_values_of_children(reads_children);
    let chunks = Chunks::new(listing.map(Some), account.clone());
    let body = chunks.body().await.expect("every piece has a text");
    Ok(respond(member, index, body))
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

/// Builds the response to an applied write.
async fn changed(
    member: &Member,
    event: Arc<V2Event>,
    quiet: bool,
    account: &Arc<Account>,
) -> Response<Body> {
    use V2Action::*;
    let action = event.action();
    let is_new = action == Create || (action == Set && event.previous.is_none());
    let index = event.node.as_ref().map_or(0, |node| node.modified_index);

    let text = if quiet && matches!(action, Set | Create | Update | CompareAndSwap) {
        page::short(&event)
    } else {
        let is_large = event.encoded_len() >= LARGE_BYTES;
        convert(account, is_large, move || page::event(&event)).await
    };

    let mut response = respond(member, index, Body::text(text));
    if is_new {
        *response.status_mut() = StatusCode::CREATED;
    }
    response
}

/// The client of a watch, with the credentials to check its permission again.
struct Listener {
    member: Arc<Member>,
    login: Login,
    path: String,
    recursive: bool,
    account: Arc<Account>,
}

impl Listener {
    /// Returns true if the client may still read the path. Users and roles may have changed since the watch started.
    async fn may_read(&self) -> bool {
        let path = v2::shown(&self.path);
        let recursive = self.recursive;
        auth::may_use(&self.member, &self.login, path, [Use::Read { recursive }]).await == [true]
    }
}

/// Starts a watch. Sends the headers immediately, and each event when it happens.
fn watch(listener: Listener, watch_options: WatchOptions) -> Result<Response<Body>, V2Error> {
    let member = listener.member.clone();
    let account = listener.account.clone();
    let (sender, mut queue) = mpsc::channel(if watch_options.stream {
        QUEUED_EVENTS
    } else {
        QUEUED_EVENTS_ONCE
    });
    let sink = Box::new(move |event: &Arc<V2Event>| enqueue(&sender, &account, event));
    let watch = member.node.machine().v2.watch(&watch_options, sink)?;
    let index = watch.index;
    let stopped = member.stop.clone().cancelled_owned();

    // The queue ends when the store drops the watcher, for example because the queue is full.
    let registration = watch.registration;
    let queued = stream::poll_fn(move |cx| {
        let _registered = &registration;
        queue.poll_recv(cx)
    });
    let events = stream::iter(watch.past).chain(queued.map(|(event, _)| event));

    let pieces = stream::unfold((events, listener), async |(mut events, listener)| {
        let event = tokio::select! {
            biased;
            event = events.next() => Ok(event?),
            _ = listener.member.node.stalls().stuck() => Err(ApiError::NoLeader),
        };
        // If the event cannot be sent, abort the response. After a normal end, the client would wait again, and miss
        // it.
        let page = async { charged_page(event?, &listener.account).await }.await;
        let page = if listener.may_read().await {
            page
        } else {
            Err(ApiError::PermissionDenied.into())
        };
        Some((page, (events, listener)))
    });

    let frames = pieces
        .take_until(stopped)
        .map(|piece| Ok(Frame::data(piece?)));
    let body = Body::Stream(StreamBody::new(frames).boxed_unsync());
    Ok(respond(&member, index, body))
}

/// Queues an event for a watcher. Returns false if the queue is full, or if the budget has no memory for the event.
fn enqueue(queue: &mpsc::Sender<Queued>, account: &Arc<Account>, event: &Arc<V2Event>) -> bool {
    // Charge only a backlog: thousands of watchers that keep up share one copy of the event.
    let is_empty = queue.capacity() == queue.max_capacity();
    let bytes = if is_empty { 0 } else { event.encoded_len() };
    let charge = account.try_charge(Kind::Events, bytes);
    charge.is_ok_and(|charge| queue.try_send((event.clone(), charge)).is_ok())
}

/// Waits for memory, then serializes an event for a watcher.
async fn charged_page(event: Arc<V2Event>, account: &Arc<Account>) -> Result<Data, Error> {
    let bytes = event.encoded_len();
    let mut charge = account.charge(Kind::Responses);
    charge.wait(bytes).await?;
    let page = convert(account, bytes >= LARGE_BYTES, move || page_of(&event)).await;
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use kv_overload::testing::accounts;

    use super::*;

    fn large_event() -> Arc<V2Event> {
        Arc::new(V2Event {
            path: "x".repeat(700_000),
            ..Default::default()
        })
    }

    #[test]
    fn a_backlog_of_events_is_limited_by_the_budget() {
        let ([account], event) = (accounts(10_000_000), large_event());
        let (queue, _events) = mpsc::channel(QUEUED_EVENTS);
        let queued = (0..QUEUED_EVENTS).filter(|_| enqueue(&queue, &account, &event));
        assert!((2..20).contains(&queued.count()));
    }

    #[test]
    fn watchers_share_one_serialized_event() {
        let events: [Arc<V2Event>; 2] = Default::default();
        let pages = [0, 0, 1].map(|at| page_of(&events[at]));
        let [first, again, other] = pages.each_ref().map(|page| page.as_ptr());
        assert!(first == again && first != other);
    }

    #[tokio::test]
    async fn an_event_is_not_serialized_without_memory() {
        let ([account], event) = (accounts(10_000_000), large_event());
        let _unread = account.charge(Kind::Responses).unsent(10_000_000);
        assert!(charged_page(event, &account).now_or_never().is_none());
        assert_eq!(account.used(Kind::Responses), 10_000_000);
    }
}
