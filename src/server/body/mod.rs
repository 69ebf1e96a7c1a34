//! The body of an HTTP response: a complete text, a unary gRPC response, a gRPC stream, or any other stream.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use http::{HeaderMap, HeaderValue};
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use kv_net::flow::{Account, Kind, SMALL_BYTES};
use kv_net::rpc::head;
use kv_net::rpc::shared_bytes::Data;
use tonic::Status;

use crate::grpc::call_metrics::CountedResponse;

pub(crate) enum Body {
    Text(Option<Data>),
    Unary(Unary),
    Grpc(Box<CountedResponse>),
    /// A body that is produced incrementally.
    Stream(UnsyncBoxBody<Data, Status>),
}

/// The frame that the response to a successful unary call sends next: the message, then the trailers.
pub(crate) enum Unary {
    Message(Data),
    Trailers,
    Done,
}

impl Unary {
    fn next(&mut self) -> Option<Frame<Data>> {
        match std::mem::replace(self, Unary::Done) {
            Unary::Message(message) => {
                *self = Unary::Trailers;
                Some(Frame::data(message))
            }
            Unary::Trailers => Some(trailers()),
            Unary::Done => None,
        }
    }
}

/// Returns the trailers of a successful gRPC call.
pub(crate) fn trailers() -> Frame<Data> {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(head::STATUS, HeaderValue::from_static("0"));
    Frame::trailers(trailers)
}

impl Body {
    pub(crate) fn empty() -> Body {
        Body::Text(None)
    }

    /// Charges the body to the memory budget of a connection until the client has read it. Not used for gRPC responses,
    /// which their calls charge. Frames below `SMALL_BYTES` are not charged.
    pub(crate) fn charged(self, account: &Arc<Account>) -> Body {
        let account = account.clone();
        let charge = move |data: Data| match data.remaining() {
            ..SMALL_BYTES => data,
            _ => data.charged(account.charge(Kind::Responses)),
        };
        match self {
            Body::Text(text) => Body::Text(text.map(charge)),
            Body::Stream(stream) => {
                let charged = stream.map_frame(move |frame| frame.map_data(&charge));
                Body::Stream(charged.boxed_unsync())
            }
            other => other,
        }
    }

    pub(crate) fn text(text: impl Into<Bytes>) -> Body {
        let text = text.into();
        Body::Text(Some(text).filter(|text| !text.is_empty()).map(Data::from))
    }
}

impl http_body::Body for Body {
    type Data = Data;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Data>, Status>>> {
        match self.get_mut() {
            Body::Text(text) => Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
            Body::Unary(rest) => Poll::Ready(rest.next().map(Ok)),
            Body::Grpc(watched) => watched.poll_frame(cx),
            Body::Stream(stream) => Pin::new(stream).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Text(text) => text.is_none(),
            Body::Unary(rest) => matches!(rest, Unary::Done),
            Body::Grpc(watched) => watched.is_done(),
            Body::Stream(stream) => stream.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Text(text) => {
                SizeHint::with_exact(text.as_ref().map_or(0, |text| text.remaining() as u64))
            }
            // Give no size hint for gRPC and streams, so that no content-length header is sent: a wrong length would
            // fail the call.
            Body::Unary(_) | Body::Grpc(_) | Body::Stream(_) => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt, stream};
    use http_body_util::StreamBody;

    use super::*;

    #[tokio::test]
    async fn a_stream_is_charged_until_it_is_read() {
        let account = Arc::<Account>::default();
        let bits = vec![Bytes::from(vec![7; 1 << 20]); 200];
        let frames = stream::iter(bits).map(|bit| Ok(Frame::data(bit.into())));
        let mut body = Body::Stream(StreamBody::new(frames).boxed_unsync()).charged(&account);
        let mut unread = Vec::new();
        while let Some(frame) = body.frame().await {
            unread.push(frame);
        }
        assert_eq!(account.used(Kind::Responses), 200 << 20);
        drop(unread);
        assert_eq!(account.used(Kind::Responses), 0);
    }
}
