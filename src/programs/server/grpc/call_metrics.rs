//! The metrics and log lines of calls: their start, their messages and their end.
//!
//! For a streaming call, this module wraps the request body and the response body. The response wrapper reads the
//! status from the trailers, and can end the stream early.

use std::future::Future;
use std::pin::Pin;
use std::sync::{LazyLock, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use http::HeaderMap;
use http_body::{Body as _, Frame};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use kv_api::error::{ApiError, CODE_NAMES};
use kv_api::etcdserverpb::RangeRequest;
use kv_api::method::Shape;
use kv_metrics as metrics;
use kv_net::rpc::body::trailers;
use kv_net::rpc::shared_bytes::Data;
use kv_net::rpc::{Method, head};
use kv_overload::Charge;
use kv_text as text;
use prometheus::{Histogram, IntCounter};
use tonic::{Code, Status};
use tracing::{debug, warn};

use super::super::traces::OpenSpan;
use crate::call::Call;
use crate::member::Member;

fn label(shape: Shape) -> &'static str {
    match shape {
        Shape::Unary => "unary",
        Shape::ServerStream => "server_stream",
        Shape::Bidirectional => "bidi_stream",
    }
}

/// The metrics of a method.
struct Counters {
    started: IntCounter,
    received: IntCounter,
    sent: IntCounter,
    handled: Vec<IntCounter>,
    /// Two histograms of call durations: for failed calls, then for successful calls.
    duration: Option<[Histogram; 2]>,
}

impl Counters {
    fn new(method: Method) -> Counters {
        let shape = label(method.shape());
        let service = method.service();
        let name = method.name();
        let labels = [shape, service, name];
        let handled = CODE_NAMES
            .iter()
            .map(|code| metrics::GRPC_HANDLED.with_label_values(&[shape, service, name, code]));
        let duration =
            |kind, success| metrics::REQUEST_DURATION.with_label_values(&[kind, success]);

        Counters {
            started: metrics::GRPC_STARTED.with_label_values(&labels),
            received: metrics::GRPC_RECEIVED.with_label_values(&labels),
            sent: metrics::GRPC_SENT.with_label_values(&labels),
            handled: handled.collect(),
            duration: method
                .timed_as()
                .map(|kind| [duration(kind, "false"), duration(kind, "true")]),
        }
    }

    fn of(method: Method) -> &'static Counters {
        COUNTERS[method as usize].get_or_init(|| Counters::new(method))
    }
}

static COUNTERS: LazyLock<Vec<OnceLock<Counters>>> =
    LazyLock::new(|| Method::ALL.iter().map(|_| OnceLock::new()).collect());

/// Creates the counters of every method, so that they are exported before the first call. As in etcd, the counters of
/// locks and elections are created only at their first call.
pub(crate) fn register() {
    let core =
        |method: &&Method| !matches!(method.service(), "v3lockpb.Lock" | "v3electionpb.Election");
    Method::ALL.iter().filter(core).for_each(|method| {
        Counters::of(*method);
    });
}

/// Finds the length prefixes of messages in a stream of frames.
#[derive(Default)]
struct Prefixes {
    /// The five-byte length prefix of the next gRPC message. It may be incomplete.
    prefix: [u8; 5],
    seen: usize,
    /// Bytes of the current message that have not arrived yet.
    rest: usize,
}

impl Prefixes {
    /// Calls the callback `begins` with the length of each gRPC message that starts in the bytes `data`.
    fn scan(&mut self, mut data: &[u8], mut begins: impl FnMut(usize)) {
        while !data.is_empty() {
            if self.rest > 0 {
                let take = self.rest.min(data.len());
                data.advance(take);
                self.rest -= take;
                continue;
            }

            let take = (self.prefix.len() - self.seen).min(data.len());
            self.prefix[self.seen..self.seen + take].copy_from_slice(&data[..take]);
            data.advance(take);
            self.seen += take;

            if self.seen == self.prefix.len() {
                let [_, length @ ..] = self.prefix;
                self.rest = u32::from_be_bytes(length) as usize;
                self.seen = 0;
                begins(self.rest);
            }
        }
    }
}

/// Updates the metrics for one received gRPC message of `bytes` bytes.
pub(crate) fn note_received(method: Method, bytes: usize) {
    Counters::of(method).received.inc();
    metrics::GRPC_RECEIVED_BYTES.inc_by(bytes as u64);
}

/// Updates the metrics for one sent gRPC message of `bytes` bytes.
pub(crate) fn note_sent(method: Method, bytes: usize) {
    Counters::of(method).sent.inc();
    metrics::GRPC_SENT_BYTES.inc_by(bytes as u64);
}

/// Validates and counts the `client-api-version` header.
pub(crate) fn note_version(headers: &HeaderMap, unary: bool) -> Result<(), ApiError> {
    let given = headers.get(head::API_VERSION);
    let version = given.map_or(Ok("unknown"), |value| str::from_utf8(value.as_bytes()));
    let version = version.map_err(|_| ApiError::InvalidClientAPIVersion)?;

    let kind = if unary { "unary" } else { "stream" };
    metrics::CLIENT_REQUESTS
        .with_label_values(&[kind, version_label(version)])
        .inc();
    Ok(())
}

/// Returns the label for a client's version. A series is never removed, so only the first few short versions get one.
fn version_label(version: &str) -> &str {
    const MAX_VERSION_BYTES: usize = 32;
    static KNOWN: [OnceLock<String>; 32] = [const { OnceLock::new() }; 32];

    let claims = |slot: &OnceLock<String>| slot.get_or_init(|| version.into()) == version;
    if version.len() <= MAX_VERSION_BYTES && KNOWN.iter().any(claims) {
        version
    } else {
        "others"
    }
}

/// The fields of etcd's log line "request stats".
pub(crate) struct Sizes {
    pub(crate) requests: i64,
    pub(crate) request_bytes: usize,
    pub(crate) responses: i64,
    pub(crate) response_bytes: usize,
    pub(crate) content: String,
}

/// Logs a call that was slow. At level debug, logs every call.
pub(crate) fn log_stats(
    call: &Call,
    method: Method,
    start: Instant,
    sizes: impl FnOnce() -> Sizes,
) {
    let took = start.elapsed();
    let is_slow = took > call.member.config.warn_unary;
    if !is_slow && !tracing::enabled!(tracing::Level::DEBUG) {
        return;
    }

    let sizes = sizes();
    let began = jiff::Timestamp::now() - took;
    macro_rules! log {
        ($level:ident) => {
            $level!(
                "start time" = %began,
                "time spent" = %text::format_duration(took),
                remote = call.remote.address,
                "response type" = method.path(),
                "request count" = sizes.requests,
                "request size" = sizes.request_bytes,
                "response count" = sizes.responses,
                "response size" = sizes.response_bytes,
                "request content" = sizes.content,
                "request stats"
            )
        };
    }

    if is_slow { log!(warn) } else { log!(debug) }
}

/// The log shows at most this many bytes of a key. A compressed request of 2 KB could otherwise log 20 MB.
const LOGGED_KEY_BYTES: usize = 1 << 10;

/// A key range in the text form of Go's protobuf. Long keys are cut off.
pub(crate) fn describe(key: &[u8], end: &[u8]) -> String {
    let [key, end] = [key, end].map(|bytes| &bytes[..bytes.len().min(LOGGED_KEY_BYTES)]);
    let key = format!("key:\"{}\" ", key.escape_ascii());
    match end {
        [] => key,
        _ => format!("{key}range_end:\"{}\" ", end.escape_ascii()),
    }
}

/// Records the duration of a range request. `count` is `None` if the request failed.
pub(crate) fn note_range(
    member: &Member,
    request: &RangeRequest,
    took: Duration,
    count: Option<i64>,
) {
    let success = if count.is_some() { "true" } else { "false" };
    metrics::RANGE_DURATION
        .with_label_values(&[success])
        .observe(took.as_secs_f64());

    if took > member.config.warn_apply {
        metrics::SLOW_APPLIES.inc();
        warn!(
            took = %text::format_duration(took),
            "expected-duration" = %text::format_duration(member.config.warn_apply),
            prefix = "read-only range ",
            request = describe(&request.key, &request.range_end),
            response = format!("range_response_count:{}", count.unwrap_or(0)),
            "apply request took too long"
        );
    }
}

/// Records the metrics of one call. If it is dropped before the call ends, the call counts as cancelled.
pub(crate) struct CallMetrics {
    method: Method,
    start: Instant,
    extensive: bool,
    /// The call's span. `None` if the call is not traced or has ended.
    span: Option<Box<OpenSpan>>,
    ended: bool,
}

impl CallMetrics {
    pub(crate) fn start(
        method: Method,
        extensive: bool,
        span: Option<Box<OpenSpan>>,
    ) -> CallMetrics {
        Counters::of(method).started.inc();
        CallMetrics {
            method,
            start: Instant::now(),
            extensive,
            span,
            ended: false,
        }
    }

    pub(crate) fn end(&mut self, code: Code) {
        if std::mem::replace(&mut self.ended, true) {
            return;
        }

        if let Some(span) = self.span.take() {
            span.end(code);
        }

        let method = self.method;
        let counters = Counters::of(method);
        counters.handled[code as usize].inc();

        let elapsed = self.start.elapsed().as_secs_f64();
        if let Some(durations) = &counters.duration {
            durations[usize::from(code == Code::Ok)].observe(elapsed);
        }
        if self.extensive {
            let labels = [label(method.shape()), method.service(), method.name()];
            metrics::GRPC_HANDLING
                .with_label_values(&labels)
                .observe(elapsed);
        }

        if method.shape() == Shape::Bidirectional && !matches!(code, Code::Ok | Code::Unavailable) {
            let api = if method == Method::Watch {
                "watch"
            } else {
                "lease-keepalive"
            };
            metrics::STREAM_FAILURES
                .with_label_values(&["receive", api])
                .inc();
        }
    }
}

impl Drop for CallMetrics {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

/// A future that completes when the server must end a response stream early. Its output is the gRPC status for the
/// client.
pub(crate) type EarlyEnd = Pin<Box<dyn Future<Output = Status> + Send>>;

/// The body of a streaming gRPC response: its messages, then its trailers.
pub(crate) type Messages = UnsyncBoxBody<Data, Status>;

/// A request body that counts the received messages.
pub(crate) struct Received {
    inner: UnsyncBoxBody<Bytes, Status>,
    method: Method,
    prefixes: Prefixes,
}

impl Received {
    pub(crate) fn new<B>(inner: B, method: Method) -> Received
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let inner = inner.map_err(|error| Status::from_error(error.into()));
        Received {
            inner: inner.boxed_unsync(),
            method,
            prefixes: Prefixes::default(),
        }
    }
}

impl http_body::Body for Received {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = std::task::ready!(Pin::new(&mut self.inner).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            let method = self.method;
            self.prefixes
                .scan(data, |length| note_received(method, length));
        }
        Poll::Ready(frame)
    }
}

/// A response body that counts the sent messages and records the end of the call.
pub(crate) struct CountedResponse {
    /// The wrapped response body. `None` once the trailers are sent.
    inner: Option<Messages>,
    call: CallMetrics,
    prefixes: Prefixes,
    cut: Option<EarlyEnd>,
    _open: Charge,
}

impl CountedResponse {
    pub(super) fn new(
        inner: Messages,
        call: CallMetrics,
        cut: Option<EarlyEnd>,
        open: Charge,
    ) -> CountedResponse {
        CountedResponse {
            inner: (!inner.is_end_stream()).then_some(inner),
            call,
            prefixes: Prefixes::default(),
            cut,
            _open: open,
        }
    }

    /// Ends the stream with this status.
    fn finish(&mut self, status: &Status) -> Option<Result<Frame<Data>, Status>> {
        self.inner = None;
        self.call.end(status.code());
        Some(Ok(trailers(Some(status))))
    }
}

impl http_body::Body for CountedResponse {
    type Data = Data;
    type Error = Status;

    fn is_end_stream(&self) -> bool {
        self.inner.is_none()
    }

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Data>, Status>>> {
        let this = self.get_mut();
        let Some(inner) = &mut this.inner else {
            return Poll::Ready(None);
        };

        if let Some(cut) = &mut this.cut
            && let Poll::Ready(status) = cut.as_mut().poll(cx)
        {
            return Poll::Ready(this.finish(&status));
        }

        let frame = match std::task::ready!(Pin::new(inner).poll_frame(cx)) {
            Some(Ok(frame)) => frame,
            Some(Err(status)) => return Poll::Ready(this.finish(&status)),
            None => {
                this.inner = None;
                return Poll::Ready(None);
            }
        };

        if let Some(data) = frame.data_ref() {
            let method = this.call.method;
            data.each(&mut |piece| {
                this.prefixes
                    .scan(piece, |length| note_sent(method, length));
            });
        }

        if let Some(trailers) = frame.trailers_ref() {
            let code = Status::from_header_map(trailers).map_or(Code::Ok, |status| status.code());
            this.call.end(code);
            this.inner = None;
        }
        Poll::Ready(Some(Ok(frame)))
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn long_keys_are_cut_off_in_the_log() {
        assert_eq!(describe(b"a", b"b"), r#"key:"a" range_end:"b" "#);
        let long = vec![b'k'; 1 << 20];
        assert!(describe(&long, &long).len() < 3 * LOGGED_KEY_BYTES);
    }

    #[test]
    fn versions_must_be_text() {
        let cases: &[(&[u8], bool)] = &[(b"3.7", true), ("3.é".as_bytes(), true), (b"\xff", false)];
        for (value, good) in cases {
            let mut headers = HeaderMap::new();
            let value = HeaderValue::from_bytes(value).expect("a header value");
            headers.insert("client-api-version", value);
            assert_eq!(note_version(&headers, true).is_ok(), *good);
        }
    }

    #[test]
    fn message_lengths_are_found_across_frames() {
        let stream = [0, 0, 0, 0, 3, 1, 2, 3, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 9];
        for step in 1..=stream.len() {
            let mut prefixes = Prefixes::default();
            let mut lengths = Vec::new();
            for frame in stream.chunks(step) {
                prefixes.scan(frame, |length| lengths.push(length));
            }
            assert_eq!(lengths, [3, 0, 256], "in steps of {step}");
        }
    }
}
