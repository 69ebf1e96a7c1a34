//! Splits a request body into JSON values as it arrives.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use kv_api::error::Detailed;
use kv_api::json::Extent;
use kv_overload::{Account, Charge};
use tonic::Status;

use super::Input;

/// A JSON request may be this many times larger than the size limit for protobuf messages. Base64 adds a third, and
/// short fields grow several times in JSON.
pub(crate) const TEXT_PER_BYTE: usize = 4;

/// An oversized JSON value is read and discarded, so that the client can receive the error. Reading stops at this
/// multiple of the size limit.
const MAX_TIMES_LONGEST: usize = 16;

pub(crate) struct Values {
    body: Input,
    ended: bool,
    /// The bytes of the request body that were received but not returned yet. They start with the next JSON value.
    text: BytesMut,
    /// The number of buffered bytes that were already scanned for the end of the next JSON value.
    seen: usize,
    extent: Extent,
    /// Bytes of an oversized value that were discarded.
    dropped: usize,
    longest: usize,
    /// Covers the buffer, and the last returned value until the next one is read.
    charge: Charge,
}

impl Values {
    /// Creates a reader for the JSON values in `body`. `longest` is the size limit for a protobuf message, in bytes.
    pub(crate) fn new(body: Input, longest: usize, charge: Charge) -> Values {
        Values {
            body,
            ended: false,
            text: BytesMut::new(),
            seen: 0,
            extent: Extent::default(),
            dropped: 0,
            longest,
            charge,
        }
    }

    pub(crate) fn account(&self) -> &Arc<Account> {
        self.charge.account()
    }

    /// Reads the body to its end. Only then does hyper notice that an HTTP/1 client has disconnected, and cancel its call.
    pub(crate) async fn discard_rest(mut self) -> Result<(), Status> {
        self.forget();
        while !self.ended {
            let frame = self.body.frame().await;
            self.ended = frame.transpose().map_err(Status::from_error)?.is_none();
        }
        Ok(())
    }

    /// Returns the next JSON value of the body. If the body ends in the middle of a value, returns that incomplete
    /// value.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(end) = self.extent.scan(&self.text[self.seen..]) {
                return self.take(end).map(Some);
            }

            self.seen = self.text.len();
            let is_oversized = self.dropped > 0 || self.seen > self.longest * TEXT_PER_BYTE;
            if self.extent.is_blank() || is_oversized {
                self.forget();
            }

            if self.ended && self.extent.is_blank() {
                return Ok(None);
            }
            if self.ended || self.dropped > self.longest * MAX_TIMES_LONGEST {
                return self.take(0).map(Some);
            }

            match self.body.frame().await {
                Some(Ok(frame)) => {
                    let data = frame.into_data().unwrap_or_default();
                    self.text.extend_from_slice(&data);
                    self.charge.resize(self.text.len())?;
                }
                Some(Err(error)) => return Err(Status::from_error(error)),
                None => self.ended = true,
            }
        }
    }

    /// Discards the buffered text, which is whitespace or part of an oversized value.
    fn forget(&mut self) {
        if !self.extent.is_blank() {
            self.dropped += self.seen;
        }
        // Replace the buffer, because `clear` would not free its memory.
        self.text = BytesMut::new();
        self.charge.set(0);
        self.seen = 0;
    }

    /// Removes the next JSON value from the buffer and returns it. The value ends `end` bytes after the part that was
    /// already scanned.
    fn take(&mut self, end: usize) -> Result<Bytes, Status> {
        let value = self.text.split_to(self.seen + end).freeze();
        self.seen = 0;
        self.extent = Extent::default();

        match std::mem::take(&mut self.dropped) {
            0 => Ok(value),
            // The error reports the approximate size as protobuf: three quarters of the JSON text, as if all of it were
            // base64.
            dropped => {
                let length = (dropped + value.len()) * 3 / 4;
                let limit = self.longest;
                Err(Detailed::ReceivedTooLarge { length, limit }.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, stream};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use kv_overload::Kind;
    use kv_overload::testing::accounts;

    use super::*;

    fn values(pieces: Vec<Bytes>, longest: usize) -> Vec<Result<Bytes, String>> {
        let frames = pieces.into_iter().map(|piece| Ok(Frame::data(piece)));
        let body = StreamBody::new(stream::iter(frames)).boxed_unsync();
        let [account] = accounts(1 << 30);
        let mut values = Values::new(body, longest, account.charge(Kind::Requests));
        let next = || {
            let next = values.next().now_or_never();
            let next = next.expect("all of the body is there").transpose();
            next.map(|value| value.map_err(|status| status.message().to_string()))
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn dropped_text_frees_its_memory() {
        let open = Bytes::from(format!("\"{}", "a".repeat(1000)));
        let frames = stream::iter([Ok(Frame::data(open))]);
        let body = StreamBody::new(futures_util::StreamExt::chain(frames, stream::pending()));
        let [account] = accounts(1 << 30);
        let mut values = Values::new(body.boxed_unsync(), 100, account.charge(Kind::Requests));
        assert!(values.next().now_or_never().is_none());
        assert_eq!((values.dropped, values.text.capacity()), (1001, 0));
    }

    #[test]
    fn body_is_split_into_json_values() {
        let text = br#" {"a":1}{"b":"}"} 7 {"cut":"#;
        for step in 1..=text.len() {
            let pieces = text.chunks(step).map(Bytes::copy_from_slice).collect();
            let found: Vec<Bytes> = values(pieces, 1000).into_iter().flatten().collect();
            let found: Vec<&[u8]> = found.iter().map(|value| value.trim_ascii()).collect();
            let want: [&[u8]; 4] = [br#"{"a":1}"#, br#"{"b":"}"}"#, b"7", br#"{"cut":"#];
            assert_eq!(found, want, "in steps of {step}");
        }
    }

    #[test]
    fn a_value_that_is_too_long_is_refused_and_not_kept() {
        let piece = |text: &str| Bytes::from(text.repeat(100));
        let long = vec![
            piece(" "),
            Bytes::from("[\""),
            piece("aa"),
            piece("aa"),
            piece("aa"),
            Bytes::from("\"]{}"),
        ];
        let found = values(long, 100);
        assert!(
            found[0]
                .as_ref()
                .is_err_and(|text| text.contains("larger than max (453 vs. 100)")),
            "{found:?}"
        );
        assert_eq!(found[1], Ok(Bytes::from("{}")));
        // A JSON value that never ends must cause an error instead of being read forever.
        let endless = std::iter::repeat_n(piece("["), 1000);
        assert!(values(endless.collect(), 100)[0].is_err());
    }
}
