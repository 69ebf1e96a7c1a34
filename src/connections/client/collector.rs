//! The subset of the OpenTelemetry protocol (OTLP) that is needed to export spans to a collector.

use kv_api::method::RetryPolicy;

use crate::channel::Route;
use crate::{Client, Result};

/// This method is outside the etcd API. It is treated as not idempotent.
const EXPORT: Route = Route {
    path: "/opentelemetry.proto.collector.trace.v1.TraceService/Export",
    repeats: RetryPolicy::Once,
};

/// The collector's response. Its fields are ignored.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Exported {}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Export {
    #[prost(message, repeated, tag = "1")]
    pub resources: Vec<ResourceSpans>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ResourceSpans {
    #[prost(message, optional, tag = "1")]
    pub resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    pub scopes: Vec<ScopeSpans>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Resource {
    #[prost(message, repeated, tag = "1")]
    pub attributes: Vec<Attribute>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ScopeSpans {
    #[prost(message, optional, tag = "1")]
    pub scope: Option<Scope>,
    #[prost(message, repeated, tag = "2")]
    pub spans: Vec<Span>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Scope {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub version: String,
}

/// One traced operation.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Span {
    #[prost(bytes = "vec", tag = "1")]
    pub trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub span_id: Vec<u8>,
    #[prost(string, tag = "3")]
    pub trace_state: String,
    #[prost(bytes = "vec", tag = "4")]
    pub parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    pub name: String,
    #[prost(int32, tag = "6")]
    pub kind: i32,
    /// The span's start time, in nanoseconds since 1970.
    #[prost(fixed64, tag = "7")]
    pub start: u64,
    #[prost(fixed64, tag = "8")]
    pub end: u64,
    #[prost(message, repeated, tag = "9")]
    pub attributes: Vec<Attribute>,
    #[prost(message, optional, tag = "15")]
    pub status: Option<SpanStatus>,
}

impl Span {
    /// `SPAN_KIND_SERVER`: the span covers the handling of a request.
    pub const SERVER: i32 = 2;
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SpanStatus {
    #[prost(string, tag = "2")]
    pub message: String,
    #[prost(int32, tag = "3")]
    pub code: i32,
}

impl SpanStatus {
    pub const ERROR: i32 = 2;
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Attribute {
    #[prost(string, tag = "1")]
    pub(crate) key: String,
    #[prost(message, optional, tag = "2")]
    pub(crate) value: Option<AnyValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AnyValue {
    #[prost(oneof = "Value", tags = "1, 3")]
    pub(crate) value: Option<Value>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Value {
    #[prost(string, tag = "1")]
    Text(String),
    #[prost(int64, tag = "3")]
    Int(i64),
}

impl Attribute {
    pub fn text(key: &str, value: &str) -> Attribute {
        Attribute::new(key, Value::Text(value.to_string()))
    }

    pub fn int(key: &str, value: i64) -> Attribute {
        Attribute::new(key, Value::Int(value))
    }

    fn new(key: &str, value: Value) -> Attribute {
        Attribute {
            key: key.to_string(),
            value: Some(AnyValue { value: Some(value) }),
        }
    }
}

impl Client {
    /// Sends spans to the collector that this client is connected to.
    pub async fn export(&self, request: &Export) -> Result<()> {
        self.unary::<Exported>(EXPORT, request).await.map(drop)
    }
}
