//! The body of an HTTP response: a complete text, a unary gRPC response, a gRPC stream, or any other stream.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use http::{HeaderMap, HeaderValue};
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use kv_net::flow::Charge;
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

    /// Keeps the charge of a call until the client has read the body. It grows by the size of a text that has no charge.
    pub(crate) fn charged(self, call: Charge) -> Body {
        match self {
            Body::Text(Some(text)) if !text.is_charged() => Body::Text(Some(text.charged(call))),
            other => other.holding(call),
        }
    }

    /// Keeps `held` until a streamed body has ended.
    pub(crate) fn holding(self, held: impl Send + 'static) -> Body {
        let Body::Stream(frames) = self else {
            return self;
        };
        let frames = frames.map_frame(move |frame| {
            let _held = &held;
            frame
        });
        Body::Stream(frames.boxed_unsync())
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
