//! The buffer for response bytes. Large pieces are shared with other responses, small ones are copied into one buffer.

use std::vec;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kv_overload::Charge;

use crate::rpc::message::BUFFERED_FRAME_BYTES;

/// Pieces of this size or larger are shared. Copying a smaller piece is cheaper than tracking it separately.
const SHARED_BYTES: usize = 512;
/// If the copies for one response would exceed this many bytes, only pieces below [`TINY_BYTES`] are copied. Tracking
/// a piece takes 40 bytes.
const MAX_COPIED_BYTES: usize = 256 << 10;
const TINY_BYTES: usize = 96;

/// The bytes of a response, in several buffers. Small pieces are copied into the buffer `own`. Large pieces are shared
/// with other responses, and are sent between the copied pieces.
#[derive(Default)]
pub struct Data {
    own: Bytes,
    /// The number of copied bytes that must still be read before the next shared piece.
    gap: usize,
    next: Bytes,
    later: vec::IntoIter<Piece>,
    /// The number of bytes of the response that have not been read yet.
    left: usize,
    /// The memory charge for the response's bytes. Released when the last byte is written to the socket.
    charge: Option<Charge>,
}

/// A piece that is shared with other responses. `gap` is the number of copied bytes between the previous shared piece
/// and this one.
struct Piece {
    gap: usize,
    shared: Bytes,
}

impl From<Bytes> for Data {
    fn from(own: Bytes) -> Data {
        Data {
            gap: own.len(),
            left: own.len(),
            own,
            ..Data::default()
        }
    }
}

impl Data {
    /// Keeps `charge` until the client has read all bytes.
    pub fn charged(mut self, charge: Charge) -> Data {
        self.charge = Some(charge.unsent(self.left));
        self
    }

    /// Like [`Data::charged`], for one of the many frames of a stream. Also charges its overhead in the send buffer.
    pub fn charged_frame(mut self, charge: Charge) -> Data {
        self.charge = Some(charge.unsent(BUFFERED_FRAME_BYTES + self.left));
        self
    }

    pub(crate) fn is_charged(&self) -> bool {
        self.charge.is_some()
    }

    /// Calls `visit` with each piece, in order.
    pub fn each(&self, visit: &mut dyn FnMut(&[u8])) {
        let (first, mut own) = self.own.split_at(self.gap);
        visit(first);
        visit(&self.next);
        for piece in self.later.as_slice() {
            let (before, rest) = own.split_at(piece.gap);
            own = rest;
            visit(before);
            visit(&piece.shared);
        }
    }
}

impl Buf for Data {
    fn remaining(&self) -> usize {
        self.left
    }

    fn chunk(&self) -> &[u8] {
        match self.gap {
            0 => &self.next,
            gap => &self.own[..gap],
        }
    }

    /// Copies only if the bytes are in several buffers.
    fn copy_to_bytes(&mut self, count: usize) -> Bytes {
        if count > self.chunk().len() {
            let mut joined = BytesMut::with_capacity(count);
            joined.put(Buf::take(self, count));
            return joined.freeze();
        }

        let bytes = match self.gap {
            0 => self.next.slice(..count),
            _ => self.own.slice(..count),
        };
        self.advance(count);
        bytes
    }

    fn advance(&mut self, mut count: usize) {
        assert!(count <= self.left, "{count} bytes of {}", self.left);
        self.left -= count;
        if let Some(charge) = &self.charge {
            charge.account().note_sent(count);
        }

        loop {
            let own = count.min(self.gap);
            self.own.advance(own);
            self.gap -= own;
            count -= own;
            if self.gap > 0 || count < self.next.len() {
                return self.next.advance(count);
            }

            count -= self.next.len();
            let Some(piece) = self.later.next() else {
                return self.next.clear();
            };
            self.gap = piece.gap;
            self.next = piece.shared;
        }
    }
}

/// Builds a [`Data`] from pieces.
#[derive(Default)]
pub struct Joined {
    own: Vec<u8>,
    pieces: Vec<Piece>,
    /// The offset in the buffer of copied bytes at which the last shared piece was inserted.
    before: usize,
    /// The total size of the shared pieces, in bytes.
    shared: usize,
}

impl Joined {
    /// Returns the buffer to which the caller appends the bytes that belong only to this response.
    pub fn small(&mut self) -> &mut Vec<u8> {
        &mut self.own
    }

    /// Appends bytes that other responses may also send. Copies them only if they are small.
    pub fn share(&mut self, bytes: Bytes) {
        self.share_from(SHARED_BYTES, bytes);
    }

    /// Like [`Joined::share`], for the events of one response. A large deletion can have hundreds of megabytes.
    pub fn share_all(&mut self, all: Vec<Bytes>) {
        let copied = |least: usize| {
            all.iter()
                .map(Bytes::len)
                .filter(move |length| *length < least)
        };

        let mut least = SHARED_BYTES;
        if copied(least).sum::<usize>() > MAX_COPIED_BYTES {
            least = TINY_BYTES;
            // Growing buffers would hold their old contents for a moment.
            self.own.reserve(copied(least).sum());
            self.pieces.reserve(all.len() - copied(least).count() + 1);
        }

        all.into_iter()
            .for_each(|bytes| self.share_from(least, bytes));
    }

    fn share_from(&mut self, least: usize, bytes: Bytes) {
        if bytes.len() < least {
            return self.own.put_slice(&bytes);
        }
        self.shared += bytes.len();
        self.push(bytes);
    }

    fn push(&mut self, shared: Bytes) {
        let gap = self.own.len() - self.before;
        self.before = self.own.len();
        self.pieces.push(Piece { gap, shared });
    }

    pub fn finish(mut self) -> Data {
        if self.before < self.own.len() {
            self.push(Bytes::new());
        }

        let left = self.own.len() + self.shared;
        let mut data = Data {
            own: self.own.into(),
            later: self.pieces.into_iter(),
            left,
            ..Data::default()
        };
        data.advance(0);
        data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a `Data` with pieces of these sizes, and its expected content.
    fn joined(sizes: &[usize]) -> (Data, Vec<u8>) {
        let (mut joined, mut all) = (Joined::default(), Vec::new());
        for (at, size) in sizes.iter().enumerate() {
            let piece = Bytes::from(vec![at as u8; *size]);
            all.extend_from_slice(&piece);
            joined.share(piece);
        }
        (joined.finish(), all)
    }

    #[test]
    fn content_is_the_same_for_every_read_size() {
        for sizes in [
            &[][..],
            &[0],
            &[1],
            &[600],
            &[3, 600, 4, 5, 700, 800],
            &[600, 0, 2],
        ] {
            for step in [1, 7, 512, 5000] {
                let (mut data, all) = joined(sizes);
                let mut seen = Vec::new();
                data.each(&mut |piece| seen.extend_from_slice(piece));
                assert_eq!(seen, all);
                let mut read = Vec::new();
                while data.has_remaining() {
                    assert_eq!(data.remaining(), all.len() - read.len());
                    assert!(!data.chunk().is_empty());
                    let part = data.copy_to_bytes(step.min(data.remaining()));
                    read.extend_from_slice(&part);
                }
                assert_eq!(read, all, "{sizes:?} in steps of {step}");
            }
        }
    }

    #[test]
    fn large_pieces_are_not_copied() {
        let large = Bytes::from(vec![7; SHARED_BYTES]);
        let mut joined = Joined::default();
        joined.small().extend_from_slice(b"head");
        joined.share(large.clone());
        let mut data = joined.finish();
        data.advance(4);
        assert_eq!(data.copy_to_bytes(SHARED_BYTES).as_ptr(), large.as_ptr());
    }

    #[test]
    fn a_large_response_copies_only_its_tiny_events() {
        let events = [Bytes::from(vec![1; 400]), Bytes::from(vec![2; 10])];
        let events: Vec<Bytes> = events.into_iter().cycle().take(2000).collect();
        let mut joined = Joined::default();
        joined.share_all(events.clone());
        let mut data = joined.finish();
        assert_eq!(data.own.len(), 1000 * 10);
        assert!(data.copy_to_bytes(data.remaining()) == events.concat());
    }
}
