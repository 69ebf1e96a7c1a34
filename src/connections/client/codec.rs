//! The client's gRPC codec. It passes encoded messages, so that tonic's code is compiled once for all methods.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes};
use futures_util::StreamExt;
use kv_api::error::Detailed;
use kv_runtime::task::Boxed;
use tokio_stream::Stream;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Status, Streaming};

use crate::error::Error;

/// The responses of an open stream.
pub struct Responses<R> {
    stream: Streaming<Bytes>,
    /// Resolves when the stream should be reopened on another server, because its server is unhealthy or was removed.
    failover: Boxed<Status>,
    message: PhantomData<fn() -> R>,
}

impl<R: prost::Message + Default> Stream for Responses<R> {
    type Item = Result<R, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match Pin::new(&mut self.stream).poll_next(cx) {
            Poll::Pending => self
                .failover
                .as_mut()
                .poll(cx)
                .map(|status| Some(Err(status.into()))),
            Poll::Ready(next) => Poll::Ready(next.map(|message| Ok(decode(message?)?))),
        }
    }
}

impl<R: prost::Message + Default> Responses<R> {
    pub(super) fn new(stream: Streaming<Bytes>, failover: Boxed<Status>) -> Responses<R> {
        Responses {
            stream,
            failover,
            message: PhantomData,
        }
    }

    /// Waits for the next response. Returns `None` once the server has ended the stream.
    pub async fn next(&mut self) -> Result<Option<R>, Error> {
        StreamExt::next(self).await.transpose()
    }
}

pub(crate) fn decode<R: prost::Message + Default>(message: Bytes) -> Result<R, Status> {
    R::decode(message).map_err(|error| {
        let reason = error.to_string();
        Detailed::MalformedResponse { reason }.into()
    })
}

/// A codec for encoded messages. It rejects a response of more than `max_receive` bytes.
#[derive(Clone, Copy)]
pub(crate) struct BytesCodec {
    pub(crate) max_receive: usize,
}

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = BytesCodec;
    type Decoder = BytesCodec;

    fn encoder(&mut self) -> BytesCodec {
        *self
    }

    fn decoder(&mut self) -> BytesCodec {
        *self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let length = buffer.remaining();
        let limit = self.max_receive;
        if length > limit {
            return Err(Detailed::ReceivedTooLarge { length, limit }.into());
        }
        Ok(Some(buffer.copy_to_bytes(length)))
    }
}
