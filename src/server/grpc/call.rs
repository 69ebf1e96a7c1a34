//! What is done alike for every stream: its requests are counted, and its response is put under watch.

use std::pin::Pin;
use std::task::Context;
use std::task::Poll;
use std::task::ready;

use bytes::Bytes;
use http_body::Frame;
use http_body::SizeHint;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use tonic::Status;

use super::super::body::Body;
use super::counted::Call;
use super::counted::Cut;
use super::counted::Messages;
use super::counted::Prefixes;
use super::counted::Watched;
use super::counted::note_received;
use crate::net::memory::Charge;
use crate::rpc::Method;

/// The request side of a call.
pub struct Received {
    inner: UnsyncBoxBody<Bytes, Status>,
    method: Method,
    prefixes: Prefixes,
}

impl Received {
    pub fn new<B>(inner: B, method: Method) -> Received
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let inner = inner.map_err(|error| Status::from_error(error.into()));
        Received {
            inner: inner.boxed_unsync(),
            method,
            prefixes: Prefixes::default(),
        }
    }
}

impl http_body::Body for Received {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            let method = self.method;
            self.prefixes
                .scan(data, |length| note_received(method, length));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Puts the response of a call under watch.
pub fn watch(
    response: http::Response<Messages>,
    mut call: Call,
    cut: Option<Cut>,
    open: Charge,
) -> http::Response<Body> {
    // A refusal without messages has its status among the headers.
    if let Some(status) = Status::from_header_map(response.headers()) {
        call.end(status.code());
    }
    response.map(|inner| Body::Grpc(Box::new(Watched::new(inner, call, cut, open))))
}
