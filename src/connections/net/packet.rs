//! A write buffer that combines small writes, because a socket write costs more than copying the bytes.
//!
//! The caller decides when to send the packet.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::AsyncWrite;

/// Capacity of the write buffer: the most bytes that the kernel handles as one packet.
pub const FULL_BYTES: usize = 64 << 10;

#[derive(Default)]
pub struct Packet {
    bytes: Vec<u8>,
    sent: usize,
}

impl Packet {
    pub const fn new() -> Packet {
        Packet {
            bytes: Vec::new(),
            sent: 0,
        }
    }

    /// Returns true if the buffer is allocated. It stays allocated after sending.
    pub(crate) fn has_buffer(&self) -> bool {
        self.bytes.capacity() > 0
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns true if the write buffer is full, and must be sent before it accepts more bytes.
    pub fn is_full(&self) -> bool {
        self.bytes.len() >= FULL_BYTES
    }

    /// Returns the buffered bytes, or `None` if some of them were already written to the socket.
    pub(crate) fn unsent(&self) -> Option<&[u8]> {
        (self.sent == 0).then_some(&self.bytes)
    }

    /// Appends as many bytes as fit, and returns their number.
    pub fn push(&mut self, bytes: &[u8]) -> usize {
        let taken = bytes.len().min(FULL_BYTES - self.bytes.len());
        self.bytes.extend_from_slice(&bytes[..taken]);
        taken
    }

    /// Writes the unsent bytes of the buffer to the stream, flushes the stream, and empties the buffer.
    pub fn poll_send(
        &mut self,
        io: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.sent < self.bytes.len() {
            let rest = &self.bytes[self.sent..];
            match ready!(Pin::new(&mut *io).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.sent += written,
            }
        }

        // Flush, because a TLS stream buffers writes.
        ready!(Pin::new(&mut *io).poll_flush(cx))?;
        self.sent = 0;
        self.bytes.clear();
        Poll::Ready(Ok(()))
    }
}
