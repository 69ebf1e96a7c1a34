//! Passes the responses of the cluster to the clients, and charges them until they are read.
//!
//! All clients share the connections to the members, so unread data on them can delay every client. A response
//! therefore never waits for memory while it arrives.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http::{HeaderMap, Response};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, BodyStream};
use kv_api::error::{Detailed, Unlisted};
use kv_api::method::RetryPolicy;
use kv_client::{Client, Meter, ResponseBody};
pub(crate) use kv_net::rpc::body::Body;
use kv_net::rpc::body::with_trailers;
use kv_net::rpc::message::PREFIX;
use kv_net::rpc::shared_bytes::Data;
use kv_net::rpc::{Encoding, Method, head};
use kv_overload::{Account, Charge, Kind};
use parking_lot::Mutex;
use tonic::Status;

/// HTTP/2 stream window towards the cluster: the bytes of one response that can arrive before the client reads them.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// Forwards a call, and relays its response. A read whose response finds no memory waits, and is then sent again.
pub(crate) async fn relay(
    client: &Client,
    method: Method,
    headers: &HeaderMap,
    frame: &Bytes,
    max_bytes: usize,
    account: &Arc<Account>,
) -> Result<Response<Body>, Status> {
    let mut charge = account.charge(Kind::Responses);
    loop {
        let mut answer = client.relay(method, headers, frame).await?;
        if let Some(first) = receive(answer.body_mut(), max_bytes, &mut charge).await? {
            return Ok(answer.map(|rest| follow(first, rest, account).holding(charge)));
        }

        // The cluster has applied a write already, so its error must not make the client retry.
        if method.repeats() != RetryPolicy::Read {
            return Err(Unlisted::ResponseTooLarge.into());
        }

        drop(answer);
        charge.retry().await?;
    }
}

/// Receives all of a response that fits into the stream window: the member sends that in full anyway. Of a larger one,
/// receives only the start, and leaves `charge` at what can still arrive unread. Returns `None` without memory.
async fn receive(
    body: &mut ResponseBody,
    limit: usize,
    charge: &mut Charge,
) -> Result<Option<Vec<Frame<Data>>>, Status> {
    const WINDOW: usize = STREAM_WINDOW_BYTES as usize;

    let mut frames = Vec::new();
    let mut received = 0;
    let mut size = 0;
    while size <= WINDOW
        && !frames.last().is_some_and(Frame::is_trailers)
        && let Some(frame) = body.frame().await
    {
        let frame = frame?;
        if let Some(data) = frame.data_ref() {
            // The response starts with the gRPC prefix, which has the length of the message.
            if let (0, Some(mut length)) = (received, data.get(1..PREFIX)) {
                let length = length.get_u32() as usize;
                if length > limit {
                    return Err(Detailed::ReceivedTooLarge { length, limit }.into());
                }
                size = PREFIX + length;
            }
            received += data.len();
            size = size.max(received);
        }

        let needed = size.min(received + WINDOW);
        if charge.reserve(needed, needed).is_err() {
            return Ok(None);
        }
        frames.push(frame);
    }

    let frames = frames
        .into_iter()
        .map(|frame| charged(frame, charge.account()))
        .collect();
    *charge = charge.take().unsent(if size > WINDOW { WINDOW } else { 0 });
    Ok(Some(frames))
}

fn charged(frame: Frame<Bytes>, account: &Arc<Account>) -> Frame<Data> {
    frame.map_data(|data| Data::from(data).charged_frame(account.charge(Kind::Responses)))
}

/// Sends the `first` frames of a response, and then the `rest` as fast as the client reads.
pub(crate) fn follow(first: Vec<Frame<Data>>, rest: ResponseBody, account: &Arc<Account>) -> Body {
    // A rejected call has its status in the headers.
    if first.is_empty() && rest.is_end_stream() {
        return Body::empty();
    }

    let account = account.clone();
    let rest = BodyStream::new(rest).map_ok(move |frame| charged(frame, &account));
    // A response that ends without trailers is incomplete.
    let broken = stream::once(async { Err(Status::from(Unlisted::StreamClosed)) });
    Body::Stream(with_trailers(
        stream::iter(first).map(Ok).chain(rest).chain(broken),
    ))
}

/// The memory of a response that the proxy decodes. It is charged until this value and its meter are dropped.
pub(crate) struct Decoded {
    charge: Charge,
    needed: usize,
    was_refused: bool,
}

impl Decoded {
    /// The response exists as received, as decoded, and as encoded again.
    const COPIES: usize = 3;

    /// Returns the memory, and the meter that adds to `charge` while the response arrives.
    pub(crate) fn metered(method: Method, charge: Charge) -> (Arc<Mutex<Decoded>>, Meter) {
        let memory = Arc::new(Mutex::new(Decoded {
            charge,
            needed: 0,
            was_refused: false,
        }));
        let for_meter = memory.clone();
        let meter = Arc::new(move |bytes| for_meter.lock().grow(method, bytes));
        (memory, meter)
    }

    fn grow(&mut self, method: Method, received: usize) -> Result<(), Status> {
        self.needed += Self::COPIES * received;
        if self.charge.reserve(self.needed, self.needed).is_ok() {
            return Ok(());
        }

        self.was_refused = true;
        self.charge.set(0);
        Err(Status::from(if method.writes_keys() {
            Unlisted::ResponseTooLarge
        } else {
            Unlisted::ResponseDropped
        }))
    }

    /// If the response has found no memory, returns the bytes that it needed up to then.
    pub(crate) fn refused_bytes(&self) -> Option<usize> {
        self.was_refused.then_some(self.needed)
    }
}

/// Builds a streaming response from the proxy itself. An error in `messages` ends the stream with that status.
pub(crate) fn stream(
    messages: impl Stream<Item = Result<Data, Status>> + Send + 'static,
    open: Charge,
) -> Response<Body> {
    let frames = with_trailers(messages.map_ok(Frame::data));
    head::reply(Encoding::Identity).map(|()| Body::Stream(frames).holding(open))
}
