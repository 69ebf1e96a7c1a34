//! Distributed tracing: exports a span for each sampled call to an OpenTelemetry collector.
//!
//! A call with a `traceparent` header follows the sampling decision in it. Other calls are sampled at random. Spans
//! wait in a bounded queue and are dropped when it is full, so a slow or unreachable collector never delays a call.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::HeaderMap;
use kv_api::release::VERSION;
use kv_client::collector::{
    Attribute, Export, Resource, ResourceSpans, Scope, ScopeSpans, Span, SpanStatus,
};
use kv_client::{Client, Config};
use kv_net::rpc::Method;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tracing::warn;

use crate::flags::FlagValues;

/// Maximum number of spans that wait to be exported: the default of OpenTelemetry's batch processor, which etcd uses.
const MAX_QUEUED_SPANS: usize = 2048;
/// Maximum number of spans in one export request.
const MAX_BATCH_SPANS: usize = 512;
const _: () = assert!(MAX_BATCH_SPANS <= MAX_QUEUED_SPANS);
/// How long a span waits for its batch to fill.
const BATCH_DELAY: Duration = Duration::from_secs(5);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between warnings about failed exports.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Samples calls and queues their spans.
#[derive(Clone, Debug)]
pub(crate) struct Traces {
    spans: mpsc::Sender<Span>,
    /// Sampling rate per million, for calls without a `traceparent` header.
    rate: u32,
}

/// A span that has started but not ended.
#[derive(Debug)]
pub(crate) struct OpenSpan {
    span: Span,
    spans: mpsc::Sender<Span>,
}

/// The content of a `traceparent` header.
#[derive(Debug, PartialEq, Eq)]
struct Parent {
    trace: [u8; 16],
    span: [u8; 8],
    sampled: bool,
}

impl Parent {
    /// Parses `00-<trace>-<span>-<flags>`. A malformed header is treated as absent.
    fn read(headers: &HeaderMap) -> Option<Parent> {
        let text = headers.get("traceparent")?.to_str().ok()?;
        let mut parts = text.splitn(5, '-');
        let version = parts.next()?;
        let trace = parts.next()?;
        let span = parts.next()?;
        let flags = parts.next()?;
        let is_extended = parts.next().is_some() || flags.len() != 2;
        if version == "ff" || version == "00" && is_extended {
            return None;
        }

        let [version] = hex::<1>(version)?;
        let [flags] = hex::<1>(flags.get(..2)?)?;
        let parent = Parent {
            trace: hex(trace)?,
            span: hex(span)?,
            sampled: flags & 1 == 1,
        };

        let has_ids = parent.trace != [0; 16] && parent.span != [0; 8];
        (version < u8::MAX && has_ids).then_some(parent)
    }
}

fn hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    if text.len() != 2 * N || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }

    let mut bytes = [0; N];
    for (byte, at) in bytes.iter_mut().zip((0..).step_by(2)) {
        *byte = u8::from_str_radix(&text[at..at + 2], 16).ok()?;
    }
    Some(bytes)
}

impl Traces {
    /// Creates the sampler, and the task that exports the queued spans until `stop`.
    pub(crate) fn new(
        flags: FlagValues,
        rate: u32,
        stop: CancellationToken,
    ) -> (Traces, impl Future<Output = ()> + Send) {
        let (spans, waiting) = mpsc::channel(MAX_QUEUED_SPANS);
        (Traces { spans, rate }, export(flags, waiting, stop))
    }

    /// Starts the span of a call, or returns `None` if the call is not sampled.
    pub(crate) fn begin(&self, method: Method, headers: &HeaderMap) -> Option<Box<OpenSpan>> {
        let parent = Parent::read(headers);
        let chosen = match &parent {
            Some(parent) => parent.sampled,
            None => fastrand::u32(..1_000_000) < self.rate,
        };
        if !chosen {
            return None;
        }

        let trace = parent.as_ref().map(|parent| parent.trace);
        let trace = trace.unwrap_or_else(|| fastrand::u128(1..).to_be_bytes());
        let path = method.path().trim_start_matches('/');
        let span = Span {
            trace_id: trace.to_vec(),
            span_id: fastrand::u64(1..).to_be_bytes().to_vec(),
            parent_span_id: parent.map_or_else(Vec::new, |parent| parent.span.to_vec()),
            name: path.to_string(),
            kind: Span::SERVER,
            start: now(),
            attributes: vec![
                Attribute::text("rpc.system", "grpc"),
                Attribute::text("rpc.service", method.service()),
                Attribute::text("rpc.method", method.name()),
            ],
            ..Span::default()
        };

        let spans = self.spans.clone();
        Some(Box::new(OpenSpan { span, spans }))
    }
}

impl OpenSpan {
    pub(crate) fn end(mut self, code: Code) {
        self.span.end = now();
        let code = code as i32;
        let attribute = Attribute::int("rpc.grpc.status_code", code.into());
        self.span.attributes.push(attribute);

        // OpenTelemetry marks a server span as failed only for codes that indicate a server error.
        let server_errors = [
            Code::Unknown,
            Code::DeadlineExceeded,
            Code::Unimplemented,
            Code::Internal,
            Code::Unavailable,
            Code::DataLoss,
        ];
        self.span.status = server_errors.contains(&code.into()).then(|| SpanStatus {
            message: Code::from(code).description().to_string(),
            code: SpanStatus::ERROR,
        });

        // The span is dropped if the queue is full.
        let _ = self.spans.try_send(self.span);
    }
}

fn now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |now| u64::try_from(now.as_nanos()).unwrap_or(u64::MAX))
}

async fn export(flags: FlagValues, mut waiting: mpsc::Receiver<Span>, stop: CancellationToken) {
    let config = Config {
        request_timeout: Some(EXPORT_TIMEOUT),
        ..Config::new([flags.distributed_tracing_address.clone()])
    };
    let client = match Client::connect(config).await {
        Ok(client) => client,
        Err(error) => {
            return warn!(error = %error, "cannot connect to the trace collector; no traces are exported until the next start");
        }
    };

    let mut last_warning: Option<Instant> = None;
    while let Some(spans) = batch(&mut waiting, &stop).await {
        let count = spans.len();
        let Err(error) = client.export(&envelope(&flags, spans)).await else {
            continue;
        };

        if last_warning.is_none_or(|last_warning| last_warning.elapsed() > WARN_INTERVAL) {
            last_warning = Some(Instant::now());
            warn!(
                address = flags.distributed_tracing_address,
                spans = count,
                error = %error,
                "cannot export traces to the collector; these spans are lost"
            );
        }
    }
}

/// Waits for a span, then up to `BATCH_DELAY` for more. Returns `None` if the server stops and the queue is empty.
async fn batch(waiting: &mut mpsc::Receiver<Span>, stop: &CancellationToken) -> Option<Vec<Span>> {
    let first = tokio::select! {
        biased;
        first = waiting.recv() => first?,
        () = stop.cancelled() => return None,
    };

    let mut spans = vec![first];
    let full = async {
        while spans.len() < MAX_BATCH_SPANS {
            match waiting.recv().await {
                Some(span) => spans.push(span),
                None => return,
            }
        }
    };
    tokio::select! {
        () = full => {}
        () = tokio::time::sleep(BATCH_DELAY) => {}
        () = stop.cancelled() => {}
    }
    Some(spans)
}

fn envelope(flags: &FlagValues, spans: Vec<Span>) -> Export {
    let instance = &flags.distributed_tracing_instance_id;
    let mut attributes = vec![
        Attribute::text("service.name", &flags.distributed_tracing_service_name),
        Attribute::text("service.version", VERSION),
    ];
    if !instance.is_empty() {
        attributes.push(Attribute::text("service.instance.id", instance));
    }

    let scope = Scope {
        name: "kv".to_string(),
        version: env!("CARGO_PKG_VERSION").to_string(),
    };
    Export {
        resources: vec![ResourceSpans {
            resource: Some(Resource { attributes }),
            scopes: vec![ScopeSpans {
                scope: Some(scope),
                spans,
            }],
        }],
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    const TRACED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn headers(parent: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let parent = HeaderValue::from_str(parent).expect("a header value");
        headers.insert("traceparent", parent);
        headers
    }

    #[test]
    fn a_malformed_traceparent_is_ignored() {
        let cases = [
            (TRACED.to_string(), Some(true)),
            (TRACED.replace("-01", "-00"), Some(false)),
            (TRACED.replace("00-0a", "cc-0a") + "-more", Some(true)),
            (TRACED.to_string() + "-more", None),
            (TRACED.replace("00-0a", "ff-0a"), None),
            (TRACED.replace("0af7", "0ag7"), None),
            (TRACED.replace("b7ad6b7169203331", "0000000000000000"), None),
            ("00".to_string(), None),
            ("-".repeat(10_000), None),
        ];
        for (parent, sampled) in cases {
            let read = Parent::read(&headers(&parent));
            assert_eq!(read.map(|parent| parent.sampled), sampled, "{parent:.80}");
        }
    }

    #[test]
    fn the_sampling_rate_applies_only_without_a_traceparent() {
        let begins = |rate, parent: Option<&str>| {
            let (spans, mut waiting) = mpsc::channel(1);
            let headers = parent.map(headers).unwrap_or_default();
            let begun = Traces { spans, rate }.begin(Method::Put, &headers)?;
            begun.end(Code::Ok);
            waiting.try_recv().ok()
        };
        let untraced = TRACED.replace("-01", "-00");
        assert!(begins(0, None).is_none());
        assert!(begins(1_000_000, None).is_some());
        assert!(begins(1_000_000, Some(&untraced)).is_none());
        let span = begins(0, Some(TRACED)).expect("the traceparent header requests sampling");
        assert_eq!(span.parent_span_id, 0xb7ad_6b71_6920_3331_u64.to_be_bytes());
        assert_eq!(span.name, "etcdserverpb.KV/Put");
        assert!(span.end >= span.start && span.status.is_none());
    }
}
