//! The queue of responses for one client. It is bounded by count and by bytes, because a response can exceed 1 MiB.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Buf;
use kv_net::flow::{Account, Charge, Kind};
use kv_net::rpc::shared_bytes::Data;

/// With this many responses queued for a client, the proxy stops reading events for it. This is enough to keep the
/// connection busy, and more would only cost memory.
pub(crate) const MAX_UNREAD: usize = 16;
/// With this many bytes of responses queued for a client, the proxy also stops reading events for it.
pub(crate) const MAX_UNREAD_BYTES: u32 = 1 << 20;

pub(crate) struct Unread {
    pieces: VecDeque<Data>,
    /// The memory charge for the queued responses. It equals their total size.
    charge: Charge,
}

impl Unread {
    pub(crate) fn new(account: &Arc<Account>) -> Unread {
        Unread {
            pieces: VecDeque::new(),
            charge: account.charge(Kind::Events),
        }
    }

    /// Returns true if no more events should be queued. If memory is short, this can be true for an empty queue.
    pub(crate) fn is_full(&self) -> bool {
        self.pieces.len() >= MAX_UNREAD
            || self.charge.bytes() >= MAX_UNREAD_BYTES as usize
            || self.charge.account().room(Kind::Events) == 0
    }

    /// The size of the next response, in bytes.
    pub(crate) fn next_size(&self) -> Option<usize> {
        self.pieces.front().map(Buf::remaining)
    }

    pub(crate) fn push(&mut self, piece: Data) {
        self.charge.set(self.charge.bytes() + piece.remaining());
        self.pieces.push_back(piece);
    }

    /// Takes the next response. It stays charged until the connection has sent it.
    pub(crate) fn pop(&mut self) -> Option<Data> {
        let piece = self.pieces.pop_front()?;
        self.charge.set(self.charge.bytes() - piece.remaining());
        let charge = self.charge.account().charge(Kind::Events);
        Some(piece.charged_frame(charge))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_is_bounded_by_count_and_bytes() {
        for (size, most) in [(10, MAX_UNREAD), (300 << 10, 4), (16 << 20, 1)] {
            let mut unread = Unread::new(&Arc::default());
            let mut count = 0;
            while !unread.is_full() {
                unread.push(bytes::Bytes::from(vec![7; size]).into());
                count += 1;
            }
            assert_eq!(count, most, "of {size} bytes");
            assert_eq!(unread.next_size(), Some(size));
            while unread.pop().is_some() {}
            assert!(!unread.is_full() && unread.charge.bytes() == 0);
        }
    }

    #[test]
    fn responses_are_charged_until_they_are_sent() {
        let [account] = kv_net::testing::accounts(1 << 20);
        let mut unread = Unread::new(&account);
        unread.push(bytes::Bytes::from(vec![7; 1 << 20]).into());
        let unsent = unread.pop();
        assert!(unread.is_full());
        drop(unsent);
        assert!(!unread.is_full());
    }
}
