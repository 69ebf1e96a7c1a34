//! Calls any gRPC method with an encoded message, and builds common requests.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::{StreamExt, stream};
use http::Uri;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use kv_api::authpb::Permission;
use kv_api::authpb::permission::Type;
use kv_api::etcdserverpb::*;
use kv_api::method::Shape;
use kv_net::rpc::Method;
use kv_net::{Dialer, Target, Url};
use prost::Message;
use prost::bytes::{Buf, BufMut};
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

/// A codec that leaves messages as bytes, so that one function can call every method.
#[derive(Default)]
pub struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let mut message = vec![0; from.remaining()];
        from.copy_to_slice(&mut message);
        Ok(Some(message))
    }
}

/// Sends one request message and returns the first response message.
pub async fn call(
    channel: &Channel,
    method: Method,
    token: Option<&str>,
    message: Vec<u8>,
) -> Result<Vec<u8>, Status> {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.expect("a connection");
    // A bidirectional stream stays open. All other methods need the end of the request stream.
    let rest = match method.shape() {
        Shape::Bidirectional => stream::pending().left_stream(),
        _ => stream::empty().right_stream(),
    };
    let mut request = Request::new(stream::iter([message]).chain(rest));
    if let Some(token) = token {
        let token = token.parse().expect("a header value");
        request.metadata_mut().insert("token", token);
    }
    let path = PathAndQuery::from_static(method.path());
    let answers = grpc.streaming(request, path, RawCodec).await?;
    let first = answers.into_inner().message().await?;
    let first = first.ok_or_else(|| Status::unknown("no answer"))?;
    match method {
        Method::Watch => check_watch_created(first),
        _ => Ok(first),
    }
}

/// Turns a rejected watch into an error. The server reports the rejection in the first response, not as a status.
fn check_watch_created(message: Vec<u8>) -> Result<Vec<u8>, Status> {
    let response = WatchResponse::decode(&message[..]).expect("a response");
    assert!(response.created);
    if response.canceled {
        Err(Status::unknown(response.cancel_reason))
    } else {
        Ok(message)
    }
}

/// A connector that uses TLS below a channel that is configured for plain HTTP.
#[derive(Clone)]
struct TlsConnector {
    dialer: Dialer,
    target: Target,
}

impl tower_service::Service<Uri> for TlsConnector {
    type Response = TokioIo<kv_net::Stream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let TlsConnector { dialer, target } = self.clone();
        Box::pin(async move { Ok(TokioIo::new(dialer.connect(&target, true).await?)) })
    }
}

/// Returns a channel to an https address that presents the dialer's client certificate.
pub fn secure_channel(url: &str, dialer: Dialer) -> Channel {
    let target = Url::parse(url).expect("an address").target();
    Endpoint::from_static("http://kv").connect_with_connector_lazy(TlsConnector { dialer, target })
}

pub fn login(name: &str, password: &str) -> AuthenticateRequest {
    AuthenticateRequest {
        name: name.into(),
        password: password.into(),
    }
}

pub fn allow(role: &str, kind: Type, key: &str, end: &str) -> AuthRoleGrantPermissionRequest {
    AuthRoleGrantPermissionRequest {
        name: role.into(),
        perm: Some(Permission {
            perm_type: kind as i32,
            key: key.into(),
            range_end: end.into(),
        }),
    }
}

pub fn range(key: &str, end: &str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        range_end: end.into(),
        ..Default::default()
    }
}

pub fn put(key: &str, lease: i64, prev_kv: bool) -> PutRequest {
    PutRequest {
        key: key.into(),
        lease,
        prev_kv,
        ..Default::default()
    }
}

/// Returns a put with a value that cannot be compressed.
pub fn put_random(key: &str, bytes: usize) -> PutRequest {
    let mut value = vec![0; bytes];
    fastrand::Rng::new().fill(&mut value);
    PutRequest {
        value,
        ..put(key, 0, false)
    }
}

pub fn watch(key: &str, end: &str) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.into(),
        range_end: end.into(),
        ..Default::default()
    }
}

pub fn create(request: WatchCreateRequest) -> WatchRequest {
    WatchRequest {
        request_union: Some(watch_request::RequestUnion::CreateRequest(request)),
    }
}

/// Encodes a result as one character: `.` served, `E` user name is empty, `T` invalid token, `D` permission denied, `!`
/// any other error.
pub fn letter(answer: &Result<Vec<u8>, Status>) -> char {
    let Err(status) = answer else {
        return '.';
    };
    let text = status.message();
    match () {
        () if text.contains("user name is empty") => 'E',
        () if text.contains("invalid auth token") => 'T',
        () if text.contains("permission denied") => 'D',
        () => '!',
    }
}
