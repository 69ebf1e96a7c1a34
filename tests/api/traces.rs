//! Distributed tracing: calls with a sampled `traceparent` header are exported to the collector.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kv_api::etcdserverpb::PutRequest;
use kv_api::etcdserverpb::kv_client::KvClient;
use kv_client::collector::{Export, Span};
use kv_net::Remote;
use kv_net::rpc::{Encoding, message};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::harness::{Server, TempDir};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts an OTLP collector. Returns its port and a channel with the exports that it receives.
async fn collector() -> (u16, mpsc::UnboundedReceiver<Export>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let (sender, exports) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.expect("a member");
        let answer = service_fn(move |request: Request<Incoming>| {
            let sender = sender.clone();
            async move {
                let path = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
                assert_eq!(request.uri().path(), path);
                let mut body = request.into_body();
                let remote = Remote::new("a member".into());
                let message = message::receive(&mut body, Encoding::Identity, 1 << 20, &remote);
                let message = message.await.expect("a message");
                let _ = sender.send(message::decode(&message[..]).expect("spans"));
                let mut trailers = HeaderMap::new();
                trailers.insert("grpc-status", HeaderValue::from_static("0"));
                let empty = Frame::data(Bytes::from_static(&[0; 5]));
                let frames = [Ok::<_, !>(empty), Ok(Frame::trailers(trailers))];
                let body = StreamBody::new(futures_util::stream::iter(frames));
                let mut response = Response::new(body);
                let kind = HeaderValue::from_static("application/grpc");
                response.headers_mut().insert("content-type", kind);
                Ok::<_, !>(response)
            }
        });
        let server = http2::Builder::new(TokioExecutor::new());
        let _ = server.serve_connection(TokioIo::new(stream), answer).await;
    });
    (port, exports)
}

#[tokio::test]
async fn a_traced_call_reaches_the_collector() {
    let (port, mut exports) = collector().await;
    let dir = TempDir::new("traces");
    let address = format!("--distributed-tracing-address=127.0.0.1:{port}");
    let flags = [
        "--enable-distributed-tracing",
        "--distributed-tracing-instance-id=one",
        &address,
    ];
    let server = Server::start(dir.path(), &flags);
    let put = |parent: Option<&'static str>| {
        let mut request = tonic::Request::new(PutRequest {
            key: b"k".to_vec(),
            ..PutRequest::default()
        });
        if let Some(parent) = parent {
            let parent = parent.parse().expect("a header value");
            request.metadata_mut().insert("traceparent", parent);
        }
        let mut client = KvClient::new(server.channel());
        async move { client.put(request).await.expect("a put") }
    };
    // This call has no trace context and the sampling rate is zero, so it is not exported.
    put(None).await;
    put(Some(
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
    ))
    .await;
    let export = tokio::time::timeout(TIMEOUT, exports.recv()).await;
    let export = export.expect("in time").expect("spans");
    let resource = &export.resources[0];
    let spans: Vec<&Span> = resource
        .scopes
        .iter()
        .flat_map(|scope| &scope.spans)
        .collect();
    assert_eq!(spans.len(), 1, "{spans:?}");
    assert_eq!(spans[0].name, "etcdserverpb.KV/Put");
    assert_eq!(spans[0].trace_id[..2], [0x0a, 0xf7]);
    assert_eq!(spans[0].parent_span_id[..2], [0xb7, 0xad]);
    let attributes = format!("{:?}", resource.resource);
    assert!(
        attributes.contains("service.instance.id") && attributes.contains("one"),
        "{attributes}"
    );
}
