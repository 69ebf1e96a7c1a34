//! Calls that respond with a stream of messages.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use http::{HeaderMap, Response};
use http_body::Frame;
use http_body_util::BodyExt;
use kv_api::encoded::Encoded;
use kv_api::error::{ApiError, Unlisted};
use kv_api::keyed_methods;
use kv_api::keyless_methods;
use kv_api::method::Shape;
use kv_net::Remote;
use kv_net::rpc::shared_bytes::Data;
use kv_net::rpc::{Encoding, Inbound, Method, head, message};
use kv_overload::{Charge, Kind, call_bytes};
use tonic::Status;

use super::{BoxError, Grpc, Result, decode, election, health, kv, lease, snapshot, watch};
use crate::audit;
use crate::body::{Body, with_trailers};
use crate::call::Call;
use crate::grpc::call_metrics::{CountedResponse, EarlyEnd, Messages, Received};

impl Grpc {
    /// Answers a call that is not unary.
    pub(crate) async fn stream<B>(
        &self,
        method: Method,
        headers: HeaderMap,
        body: B,
        timeout: Option<Duration>,
        remote: &Arc<Remote>,
    ) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let (mut metrics, call, mut charge) =
            match self.begin(method, &headers, timeout, remote).await {
                Ok(begun) => begun,
                Err(status) => return super::refuse(&status),
            };

        let cut = cut(&call, method, super::needs_leader(&headers));
        let encoding = Encoding::of(&headers);
        let deadline = call.deadline;
        let format = snapshot::Format::of(&call, &headers);
        drop(headers);

        let body = Received::new(body, method);
        let opened = {
            let opened =
                pin!(async { open(call, method, body, encoding?, format, &mut charge).await });
            super::until(deadline, opened).await
        };

        let response = opened.unwrap_or_else(|status| {
            metrics.end(status.code());
            status.into_http()
        });
        response.map(|messages| {
            Body::Stream(CountedResponse::new(messages, metrics, cut, charge).boxed_unsync())
        })
    }
}

/// Returns a future that ends the stream: at its deadline, without a leader, or when the member stops.
fn cut(call: &Call, method: Method, needs_leader: bool) -> Option<EarlyEnd> {
    // At shutdown, cancel only the streams that never end by themselves. Other streams may finish.
    let is_endless = method.shape() == Shape::Bidirectional
        || matches!(method, Method::HealthWatch | Method::Observe);
    let is_watch = matches!(method, Method::Watch | Method::Observe);
    let member = call.member.clone();
    let deadline = call.deadline;
    let can_end_early = is_endless || needs_leader || deadline.is_some();
    if !can_end_early {
        return None;
    }

    Some(Box::pin(async move {
        let expired = async {
            tokio::time::sleep_until(deadline?).await;
            Some(())
        };
        tokio::select! {
            () = member.stop.cancelled(), if is_endless => ApiError::Stopped.into(),
            status = member.leader_lost(method), if needs_leader => status,
            error = member.node.stalls().stuck(), if is_watch && !needs_leader => error.into(),
            Some(()) = expired => Unlisted::ContextDeadline.into(),
        }
    }))
}

/// Authorises a call, and starts its service. Adds the request to `charge`, which lasts as long as the stream.
async fn open(
    mut call: Call,
    method: Method,
    mut body: Received,
    encoding: Encoding,
    format: snapshot::Format,
    charge: &mut Charge,
) -> Result<Response<Messages>> {
    let limit = call.member.config.max_receive_bytes();
    if method.shape() == Shape::Bidirectional {
        call.enter_stream(method, charge)?;
        // The Watch and Lease services authorise each request of the stream themselves.
        let requests = Inbound::new(body, encoding, limit, &call.remote);
        let responses = if method == Method::Watch {
            watch::watch(call, requests).await?
        } else {
            lease::keep_alive(call, requests)
        };
        return Ok(head::reply(Encoding::Identity).map(|()| responses));
    }

    // Receive the request before checking the permission, because the user may lose the permission during the wait.
    let message = message::receive(&mut body, encoding, limit, &call.remote).await?;
    drop(body);

    let held = call.credentials.bytes() + message.len();
    charge.set(call_bytes(held));
    match super::authorize(&mut call, method, &message, charge).await {
        // For an unauthorised Observe call, etcd ends the stream without an error.
        Err(_) if method == Method::Observe => {
            return Ok(frames(Encoding::Identity, stream::empty()));
        }
        authorized => authorized?,
    }

    // Only an authorised client may reserve memory. After a wait for memory, check the permission again.
    if method == Method::Snapshot
        && !matches!(snapshot::reserve(&mut call).now_or_never(), Some(Ok(())))
    {
        snapshot::reserve(&mut call).await?;
        call.authorize(method).await?;
    }

    let account = call.account().clone();
    let charged = move |encoded: Result<Encoded>| {
        let encoded = encoded?;
        let mut charge = account.charge(Kind::Responses);
        charge.set(encoded.message().len());
        Ok((encoded, charge))
    };

    Ok(match method {
        Method::RangeStream => {
            let client = call.fork();
            let chunks = kv::range_stream(call, decode(message)?).await;
            audit::end(None, &client, method, chunks.as_ref().err());
            frames(encoding, chunks?)
        }
        Method::Observe => frames(
            encoding,
            election::observe(call, decode(message)?).map(charged),
        ),
        Method::Snapshot => {
            let entry = audit::begin(&call, method, &message);
            let client = call.fork();
            let chunks = snapshot::snapshot(call, decode(message)?, format).await;
            audit::end(entry, &client, method, chunks.as_ref().err());
            frames(Encoding::Identity, chunks?.map(charged))
        }
        Method::HealthWatch => {
            let states = health::watch(call, decode(message)?);
            frames(Encoding::Identity, states.map(charged))
        }
        Method::Watch | Method::LeaseKeepAlive | keyed_methods!() | keyless_methods!() => {
            return Err(super::unimplemented(method));
        }
    })
}

/// A response with one frame for each message. A message keeps its charge until the client has read it.
fn frames(
    encoding: Encoding,
    messages: impl Stream<Item = Result<(Encoded, Charge)>> + Send + 'static,
) -> Response<Messages> {
    let frames = messages.then(move |message| async move {
        let (encoded, charge) = message?;
        let (frame, charge) = message::pack(encoded, encoding, charge).await?;
        Ok::<_, Status>(Frame::data(Data::from(frame).charged(charge)))
    });
    head::reply(encoding).map(|()| with_trailers(frames))
}
