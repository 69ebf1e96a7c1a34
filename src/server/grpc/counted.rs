//! What is counted of each call: that it came, its messages, and how it ended.
//!
//! The response side of a streaming call passes through here frame by frame. It learns the status from the trailers, and
//! can end a stream from outside (deadline, no leader, server stop).

use std::future::Future;
use std::pin::Pin;
use std::sync::LazyLock;
use std::sync::OnceLock;
use std::task::Context;
use std::task::Poll;
use std::time::Instant;

use bytes::Buf;
use http_body::Body as _;
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use prometheus::Histogram;
use prometheus::IntCounter;
use tonic::Code;
use tonic::Status;

use super::super::data::Data;
use super::super::traces::Begun;
use crate::net::memory::Charge;
use crate::rpc::Method;
use crate::rpc::Shape;
use crate::util::metrics;

/// The code names of Prometheus' gRPC metrics, by number.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

fn label(shape: Shape) -> &'static str {
    match shape {
        Shape::Unary => "unary",
        Shape::ServerStream => "server_stream",
        Shape::Bidirectional => "bidi_stream",
    }
}

/// What is counted for a method.
struct Counters {
    started: IntCounter,
    received: IntCounter,
    sent: IntCounter,
    handled: Vec<IntCounter>,
    /// Of calls that failed, and of those that went well.
    duration: Option<[Histogram; 2]>,
}

impl Counters {
    fn new(method: Method) -> Counters {
        let (shape, service, name) = (label(method.shape()), method.service(), method.name());
        let labels = [shape, service, name];
        let handled = CODES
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

/// Creates the counters of every method, so that they show before the first call. Those of locks and elections show from
/// their first call on, as in etcd.
pub fn register() {
    let core =
        |method: &&Method| !matches!(method.service(), "v3lockpb.Lock" | "v3electionpb.Election");
    Method::ALL.iter().filter(core).for_each(|method| {
        Counters::of(*method);
    });
}

/// Follows the length prefixes through a stream of frames.
#[derive(Default)]
pub(super) struct Prefixes {
    /// The prefix of the next message, as far as it has come.
    prefix: [u8; 5],
    seen: usize,
    /// How much of the current message is still to come.
    rest: usize,
}

impl Prefixes {
    /// Visits the length of each message that begins in `data`.
    pub(super) fn scan(&mut self, mut data: &[u8], mut begins: impl FnMut(usize)) {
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

/// Counts a message that came in.
pub fn note_received(method: Method, bytes: usize) {
    Counters::of(method).received.inc();
    metrics::GRPC_RECEIVED_BYTES.inc_by(bytes as u64);
}

/// Counts a message that goes out.
pub fn note_sent(method: Method, bytes: usize) {
    Counters::of(method).sent.inc();
    metrics::GRPC_SENT_BYTES.inc_by(bytes as u64);
}

/// One call from its start to its end. Dropped without an end, it was cancelled.
pub struct Call {
    method: Method,
    start: Instant,
    extensive: bool,
    /// Until the end, if the call is traced.
    span: Option<Box<Begun>>,
    ended: bool,
}

impl Call {
    pub fn start(method: Method, extensive: bool, span: Option<Box<Begun>>) -> Call {
        Counters::of(method).started.inc();
        Call {
            method,
            start: Instant::now(),
            extensive,
            span,
            ended: false,
        }
    }

    pub fn method(&self) -> Method {
        self.method
    }

    pub fn end(&mut self, code: Code) {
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

impl Drop for Call {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

/// What ends a stream from outside, with the status that it ends with.
pub type Cut = Pin<Box<dyn Future<Output = Status> + Send>>;

/// The messages of a response, and its trailers.
pub type Messages = UnsyncBoxBody<Data, Status>;

/// The response side of a call.
pub struct Watched {
    /// `None` once the trailers are out.
    inner: Option<Messages>,
    call: Call,
    prefixes: Prefixes,
    cut: Option<Cut>,
    _open: Charge,
}

impl Watched {
    pub(super) fn new(inner: Messages, call: Call, cut: Option<Cut>, open: Charge) -> Watched {
        Watched {
            inner: (!inner.is_end_stream()).then_some(inner),
            call,
            prefixes: Prefixes::default(),
            cut,
            _open: open,
        }
    }

    pub fn is_done(&self) -> bool {
        self.inner.is_none()
    }

    pub fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Data>, Status>>> {
        let Some(inner) = &mut self.inner else {
            return Poll::Ready(None);
        };
        if let Some(cut) = &mut self.cut
            && let Poll::Ready(status) = cut.as_mut().poll(cx)
        {
            return Poll::Ready(self.finish(&status));
        }
        let frame = match std::task::ready!(Pin::new(inner).poll_frame(cx)) {
            Some(Ok(frame)) => frame,
            Some(Err(status)) => return Poll::Ready(self.finish(&status)),
            None => {
                self.inner = None;
                return Poll::Ready(None);
            }
        };
        if let Some(data) = frame.data_ref() {
            let method = self.call.method;
            data.each(&mut |piece| {
                self.prefixes
                    .scan(piece, |length| note_sent(method, length));
            });
        }
        if let Some(trailers) = frame.trailers_ref() {
            let code = Status::from_header_map(trailers).map_or(Code::Ok, |status| status.code());
            self.call.end(code);
            self.inner = None;
        }
        Poll::Ready(Some(Ok(frame)))
    }

    /// Ends the stream with trailers of our own.
    fn finish(&mut self, status: &Status) -> Option<Result<Frame<Data>, Status>> {
        self.inner = None;
        self.call.end(status.code());
        let mut trailers = http::HeaderMap::new();
        Some(
            status
                .add_header(&mut trailers)
                .map(|()| Frame::trailers(trailers)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
