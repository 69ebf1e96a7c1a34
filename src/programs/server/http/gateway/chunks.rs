//! Converts a response message to text while the client reads it.
//!
//! The text can be several times as large as its message, and watchers share one message. So the text is built only as
//! far as the memory budget allows. The rest follows when the client has read that chunk.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use kv_api::error::Unlisted;
use kv_net::rpc::shared_bytes::Data;
use kv_overload::{Account, Charge, Kind};
use tonic::Status;

use crate::body::Body;

/// This much text is built before it is charged, and before the task yields. It takes about 0.1 ms.
const STEP_BYTES: usize = 32 << 10;

/// A chunk ends at this size even if there is memory. Some clients of etcd expect each message of a stream in one HTTP
/// chunk, so it is enough for the largest value and its previous value.
const CHUNK_BYTES: usize = 5 << 20;

/// The chunks of a response body, each with its memory charge.
pub(crate) type Texts = Pin<Box<dyn Stream<Item = Result<Data, Status>> + Send>>;

/// The part of a message's text that is not built yet.
pub(crate) struct Chunks {
    /// The text in pieces of a few kilobytes. A piece is `None` if the message is malformed.
    pieces: Box<dyn Iterator<Item = Option<String>> + Send>,
    account: Arc<Account>,
}

impl Chunks {
    pub(crate) fn new(
        pieces: impl Iterator<Item = Option<String>> + Send + 'static,
        account: Arc<Account>,
    ) -> Chunks {
        let pieces = Box::new(pieces);
        Chunks { pieces, account }
    }

    /// Returns the next chunk, and the rest of the text.
    async fn split(mut self) -> Result<(Data, Option<Chunks>), Status> {
        let mut text = String::new();
        let mut charge = self.account.charge(Kind::Responses);
        while let Some(piece) = self.pieces.next() {
            text.push_str(&piece.ok_or(Unlisted::AnswerNotJson)?);
            if text.len() >= charge.bytes() + STEP_BYTES {
                charge.set(text.len());
                tokio::task::yield_now().await;
                if text.len() >= CHUNK_BYTES || self.account.room(Kind::Responses) == 0 {
                    return Ok((finish(text, charge), Some(self)));
                }
            }
        }
        Ok((finish(text, charge), None))
    }

    pub(crate) fn texts(self) -> Texts {
        Box::pin(stream::try_unfold(Some(self), next_chunk))
    }

    /// Returns the text as a whole response body. Its length is known only if it has a single chunk.
    pub(crate) async fn body(self) -> Result<Body, Status> {
        Ok(match self.split().await? {
            (whole, None) => Body::Text(Some(whole)),
            (first, Some(rest)) => streamed(first, rest.texts()),
        })
    }
}

async fn next_chunk(rest: Option<Chunks>) -> Result<Option<(Data, Option<Chunks>)>, Status> {
    match rest {
        Some(rest) => rest.split().await.map(Some),
        None => Ok(None),
    }
}

fn finish(mut text: String, charge: Charge) -> Data {
    text.shrink_to_fit();
    Data::from(Bytes::from(text)).charged_frame(charge)
}

pub(crate) fn streamed(first: Data, rest: Texts) -> Body {
    let all = stream::iter([Ok::<Data, Status>(first)]).chain(rest);
    Body::Stream(StreamBody::new(all.map_ok(Frame::data)).boxed_unsync())
}

#[cfg(test)]
mod tests {
    use bytes::Buf;
    use kv_net::rpc::message::BUFFERED_FRAME_BYTES;
    use kv_overload::testing::accounts;

    use super::*;

    const TEXT_BYTES: usize = 4 << 20;

    fn chunks(account: &Arc<Account>) -> Chunks {
        let pieces = std::iter::repeat_n(Some("x".repeat(1024)), TEXT_BYTES / 1024);
        Chunks::new(pieces, account.clone())
    }

    #[tokio::test]
    async fn text_is_built_only_as_far_as_the_budget_allows() {
        let [account] = accounts(1 << 20);
        let (mut texts, mut total) = (chunks(&account).texts(), 0);
        while let Some(chunk) = texts.next().await {
            let chunk = chunk.expect("well formed");
            assert!((chunk.remaining()..1 << 20).contains(&account.used(Kind::Responses)));
            total += chunk.remaining();
        }
        assert_eq!((total, account.used(Kind::Responses)), (TEXT_BYTES, 0));
    }

    #[tokio::test]
    async fn text_stays_in_one_chunk_if_there_is_memory() {
        let [account] = accounts(1 << 30);
        let body = chunks(&account).body().await;
        assert!(matches!(&body, Ok(Body::Text(Some(text))) if text.remaining() == TEXT_BYTES));
        assert_eq!(
            account.used(Kind::Responses),
            BUFFERED_FRAME_BYTES + TEXT_BYTES
        );
    }
}
