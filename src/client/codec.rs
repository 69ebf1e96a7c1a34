//! The client's gRPC codec. Requests are already encoded. Responses are checked against a size limit and decoded.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes};
use futures_util::StreamExt;
use kv_api::error::Detailed;
use tokio_stream::Stream;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Status, Streaming};

use crate::error::Error;

/// The responses of an open stream.
pub struct Responses<R> {
    stream: Streaming<R>,
    /// Resolves when the stream should be reopened on another server, because its server is unhealthy or was removed.
    failover: Pin<Box<dyn Future<Output = Status> + Send>>,
}

impl<R> Stream for Responses<R> {
    type Item = Result<R, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match Pin::new(&mut self.stream).poll_next(cx) {
            Poll::Pending => self
                .failover
                .as_mut()
                .poll(cx)
                .map(|status| Some(Err(status.into()))),
            ready => ready.map_err(Error::from),
        }
    }
}

impl<R> Responses<R> {
    pub(super) fn new(
        stream: Streaming<R>,
        failover: Pin<Box<dyn Future<Output = Status> + Send>>,
    ) -> Responses<R> {
        Responses { stream, failover }
    }

    /// Waits for the next response. Returns `None` once the server has ended the stream.
    pub async fn next(&mut self) -> Result<Option<R>, Error> {
        StreamExt::next(self).await.transpose()
    }
}

/// A codec that sends encoded bytes and decodes responses of at most `max_receive` bytes.
pub(crate) struct Messages<R> {
    max_receive: usize,
    message: PhantomData<fn() -> R>,
}

impl<R> Messages<R> {
    pub(crate) fn new(max_receive: usize) -> Messages<R> {
        Messages {
            max_receive,
            message: PhantomData,
        }
    }
}

impl<R: prost::Message + Default + 'static> Codec for Messages<R> {
    type Encode = Bytes;
    type Decode = R;
    type Encoder = AsIs;
    type Decoder = Limited<R>;

    fn encoder(&mut self) -> AsIs {
        AsIs
    }

    fn decoder(&mut self) -> Limited<R> {
        Limited {
            max: self.max_receive,
            message: PhantomData,
        }
    }
}

pub(crate) struct AsIs;

impl Encoder for AsIs {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

pub(crate) struct Limited<R> {
    max: usize,
    message: PhantomData<fn() -> R>,
}

impl<R: prost::Message + Default> Decoder for Limited<R> {
    type Item = R;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<R>, Status> {
        let (length, limit) = (buffer.remaining(), self.max);
        if length > limit {
            return Err(Detailed::ReceivedTooLarge { length, limit }.into());
        }
        R::decode(buffer).map(Some).map_err(|error| {
            let reason = error.to_string();
            Detailed::MalformedResponse { reason }.into()
        })
    }
}
