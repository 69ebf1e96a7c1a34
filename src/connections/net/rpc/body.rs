//! The body of an HTTP response: a complete text, a unary gRPC response, or a stream.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body::{Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, StreamBody};
use kv_overload::Charge;
use tonic::Status;

use super::shared_bytes::Data;
use super::{Encoding, head};

pub enum Body {
    Text(Option<Data>),
    /// The response to a successful unary call: its message until that is sent, and then the trailers.
    Unary(Option<Data>),
    /// A body that is produced incrementally.
    Stream(UnsyncBoxBody<Data, Status>),
}

/// Returns a plain HTTP response with the content type `kind`.
pub fn answer(status: StatusCode, kind: HeaderValue, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::text(text));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

/// Returns the response to a successful unary call. `charge` lasts until the client has read the frame.
pub fn reply(frame: Bytes, encoding: Encoding, charge: Charge) -> Response<Body> {
    head::reply(encoding).map(|()| Body::Unary(Some(Data::from(frame).charged(charge))))
}

/// Returns the response to a gRPC call that fails before it has sent a message.
pub fn refuse(status: &Status) -> Response<Body> {
    head::refuse(status).map(|()| Body::empty())
}

/// Returns the trailers of a gRPC call that has succeeded, or has ended with `failure`.
pub fn trailers(failure: Option<&Status>) -> Frame<Data> {
    let mut trailers = HeaderMap::with_capacity(1);
    match failure {
        Some(status) => head::put_status(&mut trailers, status),
        None => drop(trailers.insert(head::STATUS, HeaderValue::from_static("0"))),
    }
    Frame::trailers(trailers)
}

/// Returns the body of a gRPC stream. It ends with the trailers in `frames`, or else with trailers for their first error
/// or their end.
pub fn with_trailers(
    frames: impl Stream<Item = Result<Frame<Data>, Status>> + Send + 'static,
) -> UnsyncBoxBody<Data, Status> {
    let frames = stream::unfold(Some(frames.boxed()), |frames| async move {
        let mut frames = frames?;
        let frame = match frames.next().await {
            Some(Ok(frame)) => frame,
            Some(Err(status)) => trailers(Some(&status)),
            None => trailers(None),
        };
        let rest = frame.is_data().then_some(frames);
        Some((Ok(frame), rest))
    });
    StreamBody::new(frames).boxed_unsync()
}

impl Body {
    pub fn empty() -> Body {
        Body::Text(None)
    }

    /// Keeps the charge of a call until the client has read the body. It grows by the size of a text that has no charge.
    pub fn charged(self, call: Charge) -> Body {
        match self {
            Body::Text(Some(text)) if !text.is_charged() => Body::Text(Some(text.charged(call))),
            other => other.holding(call),
        }
    }

    /// Keeps `held` until a streamed body has ended.
    pub fn holding(self, held: impl Send + 'static) -> Body {
        let Body::Stream(frames) = self else {
            return self;
        };
        let frames = frames.map_frame(move |frame| {
            let _held = &held;
            frame
        });
        Body::Stream(frames.boxed_unsync())
    }

    /// Returns a body that passes on the frames of another server's response.
    pub fn forwarded(
        body: impl http_body::Body<Data = Bytes, Error = Status> + Send + 'static,
    ) -> Body {
        Body::Stream(
            body.map_frame(|frame| frame.map_data(Data::from))
                .boxed_unsync(),
        )
    }

    pub fn text(text: impl Into<Bytes>) -> Body {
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
        let body = self.get_mut();
        match body {
            Body::Text(data) | Body::Unary(data @ Some(_)) => {
                Poll::Ready(data.take().map(|data| Ok(Frame::data(data))))
            }
            Body::Unary(None) => {
                *body = Body::empty();
                Poll::Ready(Some(Ok(trailers(None))))
            }
            Body::Stream(stream) => Pin::new(stream).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Text(text) => text.is_none(),
            Body::Unary(_) => false,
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
            Body::Unary(_) | Body::Stream(_) => SizeHint::default(),
        }
    }
}

/// Above this size, data is sent in pieces of [`PIECE_BYTES`], the usual size of an HTTP/2 frame.
const WHOLE_BYTES: usize = 128 << 10;
const PIECE_BYTES: usize = 16 << 10;

/// A body for HTTP/2. h2 gives a connection's window to its streams in order, and to each as much as it has data. A small
/// response would wait for whole large ones, so those reach h2 in pieces.
pub(crate) struct InPieces {
    body: Body,
    rest: Option<Box<Data>>,
}

impl From<Body> for InPieces {
    fn from(body: Body) -> InPieces {
        InPieces { body, rest: None }
    }
}

impl http_body::Body for InPieces {
    type Data = Data;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Data>, Status>>> {
        let mut rest = match self.rest.take() {
            Some(rest) => rest,
            None => match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.data_ref().map(Data::remaining) > Some(WHOLE_BYTES) => {
                    Box::new(frame.into_data().unwrap_or_default())
                }
                other => return Poll::Ready(other),
            },
        };

        // The last piece has the charge for all.
        if rest.remaining() <= PIECE_BYTES {
            return Poll::Ready(Some(Ok(Frame::data(*rest))));
        }

        let piece = rest.copy_to_bytes(PIECE_BYTES);
        self.rest = Some(rest);
        Poll::Ready(Some(Ok(Frame::data(piece.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
