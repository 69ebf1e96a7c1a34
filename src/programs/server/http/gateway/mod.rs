//! JSON over HTTP under `/v3/`, like etcd's gRPC gateway: each method has a path, and the body is its request.
//!
//! No gRPC client is involved: a request is converted to a gRPC frame and handled like any other call, with the same
//! permission checks. Only its token identifies the user, never a certificate of the server or the client.

pub(crate) mod chunks;
mod metadata;
mod stream;
mod values;
mod websocket;

use std::sync::Arc;

use bytes::{Buf, Bytes};
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use kv_api::encoded::Encoded;
use kv_api::error::{Detailed, Unlisted};
use kv_api::json;
use kv_api::json::{Escape, MessageDescriptor};
use kv_api::method::Shape;
use kv_net::rpc::paths::Route;
use kv_net::rpc::shared_bytes::Data;
use kv_net::rpc::{Encoding, message, paths};
use kv_net::{BoxError, Remote, RequestBody};
use kv_overload::{Account, Kind, convert};
use tonic::{Code, Status};

use self::chunks::Chunks;
use self::values::Values;
use super::{JSON, answer};
use crate::body::Body;
use crate::grpc::Grpc;
use crate::member::Member;

/// A request body, from HTTP or from a WebSocket.
pub(crate) type Input = UnsyncBoxBody<Bytes, BoxError>;

/// Requests and v2 responses with this many bytes or more are converted on a blocking thread.
pub(crate) const LARGE_BYTES: usize = 128 << 10;

pub(crate) struct Gateway {
    member: Arc<Member>,
    grpc: Arc<Grpc>,
}

/// Answers a request whose path begins with `/v3/`.
pub(crate) async fn serve(
    gateway: &Arc<Gateway>,
    path: String,
    request: Request<RequestBody>,
    remote: Arc<Remote>,
) -> Response<Body> {
    if websocket::is_wanted(request.headers()) {
        return websocket::accept(gateway, path, request, remote);
    }
    let request = request.map(|body| body.map_err(BoxError::from).boxed_unsync());
    gateway.answer(&path, request, &remote).await
}

impl Gateway {
    pub(crate) fn new(member: Arc<Member>, grpc: Arc<Grpc>) -> Gateway {
        Gateway { member, grpc }
    }

    /// Calls the method at `path`. The request's own URI is ignored.
    async fn answer(
        &self,
        path: &str,
        request: Request<Input>,
        remote: &Arc<Remote>,
    ) -> Response<Body> {
        let answered = match paths::find(path) {
            None => Err(Unlisted::NoSuchPath.into()),
            Some(_) if request.method() != http::Method::POST => {
                Err(Unlisted::MethodNotAllowed.into())
            }
            Some(route) => self.call(route, request, remote).await,
        };
        answered.unwrap_or_else(|status| refuse(&status))
    }

    async fn call(
        &self,
        route: &'static Route,
        request: Request<Input>,
        remote: &Arc<Remote>,
    ) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let headers = metadata::of(&parts.headers);
        let timeout = metadata::timeout(&parts.headers)?;
        drop(parts);

        let charge = remote.account().charge(Kind::Requests);
        let mut values = Values::new(body, self.member.config.max_receive_bytes(), charge);
        if route.method.shape() != Shape::Unary {
            // Box the future of a streaming call, so that it does not enlarge the future of a unary call.
            return Box::pin(stream::call(self, route, headers, values, timeout, remote)).await;
        }

        let frame = first(route, &mut values).await?;
        let called = self
            .grpc
            .unary(route.method, headers, Full::new(frame), timeout, remote);
        let (frame, _, charge) = tokio::select! {
            biased;
            called = called => called?,
            Err(closed) = values.discard_rest() => return Err(closed),
        };

        let mut response = Data::from(frame).charged(charge);
        response.advance(message::PREFIX);
        let account = remote.account();
        let pieces = json::write(&route.gives, response, Escape::Needed);
        Ok(reply(Chunks::new(pieces, account).body().await?))
    }
}

/// Converts the first JSON value of a body to a gRPC frame. Ignores the rest.
async fn first(route: &'static Route, values: &mut Values) -> Result<Bytes, Status> {
    let text = values.next().await?.unwrap_or_default();
    read(&route.takes, text, values.account().clone()).await
}

/// Converts a JSON message to a gRPC frame, on a blocking thread if it is large.
async fn read(
    of: &'static MessageDescriptor,
    text: Bytes,
    client: Arc<Account>,
) -> Result<Bytes, Status> {
    let is_large = text.len() >= LARGE_BYTES;
    let start = message::PREFIX;
    let bytes = convert(&client, is_large, move || json::read(of, &text, start)).await;
    let bytes = bytes.map_err(|reason| Detailed::InvalidJson { reason })?;
    message::seal(Encoded { bytes, start }, Encoding::Identity)
}

/// Returns the response of a successful call, with the header `grpc-metadata-content-type` of etcd's gateway.
fn reply(body: Body) -> Response<Body> {
    let mut response = answer(StatusCode::OK, JSON, "").map(|_| body);
    let kind = HeaderValue::from_static("application/grpc");
    response
        .headers_mut()
        .insert("grpc-metadata-content-type", kind);
    response
}

/// Returns the gateway's HTTP response for a gRPC error.
pub(crate) fn refuse(status: &Status) -> Response<Body> {
    let mut response = answer(
        status_code(status.code()),
        JSON,
        shown(status, Escape::Needed),
    );
    if status.code() == Code::Unauthenticated
        && let Ok(text) = HeaderValue::from_str(status.message())
    {
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, text);
    }
    response
}

/// Formats an error as JSON: its code, and its message unless that is empty.
fn shown(status: &Status, escape: Escape) -> String {
    let mut text = format!("{{\"code\":{}", status.code() as i32);
    if !status.message().is_empty() {
        text.push_str(",\"message\":");
        text.push_str(&json::to_string(status.message(), escape));
    }
    text.push('}');
    text
}

/// Maps a gRPC status code to an HTTP status code.
fn status_code(code: Code) -> StatusCode {
    let number = match code {
        Code::Ok => 200,
        Code::Cancelled => 499,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
    };
    StatusCode::from_u16(number).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}
