//! Combines the small writes of an HTTP/2 connection into one packet.
//!
//! The HTTP/2 library writes the headers, the message and the end of a call in separate polls. Each write would be a
//! packet that wakes the server. So writes are buffered for one round of the scheduler. By then the message has
//! followed its headers, and the writes of other calls share the packet.

use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use kv_net::packet::Packet;
use kv_net::tls::Cause;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, oneshot};

/// A connection yields after reading this many bytes, so that its calls take what has arrived. Until then, the proxy
/// cannot charge a response to its budget.
const YIELD_BYTES: usize = 64 << 10;

/// Wraps the socket of an HTTP/2 connection, and buffers its writes. In every poll, the connection must read before it
/// writes.
pub(crate) struct Outgoing<IO> {
    io: IO,
    packet: Packet,
    /// True if the connection has been polled once since the first write was buffered. The next poll sends the buffered
    /// writes.
    is_due: bool,
    bytes_since_yield: usize,
    /// Notified when the server's first bytes arrive.
    greeted: Option<oneshot::Sender<()>>,
    /// Notified whenever bytes arrive.
    pub(super) received: Arc<Notify>,
    /// Why a read has failed, if TLS is the cause. h2 passes on only the text of the error.
    pub(super) tls_failure: Arc<OnceLock<Cause>>,
}

impl<IO> Outgoing<IO> {
    /// Wraps a socket. Also returns a receiver that resolves when the server's first bytes arrive.
    pub(crate) fn new(io: IO) -> (Outgoing<IO>, oneshot::Receiver<()>) {
        let (greeted, greeting) = oneshot::channel();
        let outgoing = Outgoing {
            io,
            packet: Packet::new(),
            is_due: false,
            bytes_since_yield: 0,
            received: Arc::default(),
            tls_failure: Arc::default(),
            greeted: Some(greeted),
        };
        (outgoing, greeting)
    }
}

impl<IO: AsyncWrite + Unpin> Outgoing<IO> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.packet.poll_send(&mut self.io, cx))?;
        self.is_due = false;
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Outgoing<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.packet.is_full() {
            ready!(self.poll_send(cx))?;
        }
        if self.packet.is_empty() {
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(self.packet.push(bytes)))
    }

    /// Flushing does nothing, because more writes may follow. `poll_read` sends the buffered data.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncRead for Outgoing<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_due {
            if let Poll::Ready(sent) = self.poll_send(cx) {
                sent?;
            }
        } else if !self.packet.is_empty() {
            self.is_due = true;
            cx.waker().wake_by_ref();
        }

        if self.bytes_since_yield >= YIELD_BYTES {
            self.bytes_since_yield = 0;
            // With `wake_by_ref`, the connection would run dozens of times before the next turn of the calls.
            ready!(pin!(tokio::task::yield_now()).poll(cx));
        }

        let before = buffer.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buffer);
        if let Poll::Ready(Err(error)) = &read
            && let Some(cause) = Cause::of(error)
        {
            self.tls_failure.get_or_init(|| cause);
        }

        if buffer.filled().len() > before {
            self.bytes_since_yield += buffer.filled().len() - before;
            self.received.notify_one();
            if let Some(greeted) = self.greeted.take() {
                let _ = greeted.send(());
            }
        }
        read
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use kv_net::packet::FULL_BYTES;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;

    /// Polls the stream three times like an HTTP/2 connection: each poll reads, then writes the next of `parts`.
    async fn write_parts(stream: &mut Outgoing<DuplexStream>, parts: &[&[u8]]) {
        let mut parts = parts.iter();
        let mut polls = 0;
        poll_fn(|cx| {
            let mut unread = [0; 8];
            let read = Pin::new(&mut *stream).poll_read(cx, &mut ReadBuf::new(&mut unread));
            assert!(read.is_pending(), "the server has sent nothing");
            if let Some(part) = parts.next() {
                let written = Pin::new(&mut *stream).poll_write(cx, part);
                assert!(matches!(written, Poll::Ready(Ok(all)) if all == part.len()));
            }
            polls += 1;
            match polls {
                ..3 => Poll::Pending,
                _ => Poll::Ready(()),
            }
        })
        .await;
    }

    #[tokio::test]
    async fn writes_of_consecutive_polls_share_a_packet() {
        let (near, mut far) = tokio::io::duplex(4 * FULL_BYTES);
        let (mut stream, _) = Outgoing::new(near);
        write_parts(&mut stream, &[b"headers", b"message"]).await;
        let mut sent = [0; 64];
        let read = far.read(&mut sent).await.expect("an open stream");
        assert_eq!(&sent[..read], b"headersmessage");
    }

    #[tokio::test]
    async fn large_write_arrives_intact_through_a_small_buffer() {
        let (near, mut far) = tokio::io::duplex(1000);
        let (mut stream, _) = Outgoing::new(near);
        let sent: Vec<u8> = (0..5 * FULL_BYTES + 7).map(|at| (at % 251) as u8).collect();
        let writing = async {
            stream.write_all(&sent).await.expect("an open stream");
            stream.shutdown().await.expect("an open stream");
        };
        let mut all = Vec::new();
        let ((), read) = tokio::join!(writing, far.read_to_end(&mut all));
        read.expect("all of it");
        assert!(all == sent, "{} bytes of {}", all.len(), sent.len());
    }

    #[tokio::test]
    async fn reading_does_not_outrun_calls_that_take_turns() {
        const TURNS: usize = 20;
        let responses = tokio::io::repeat(7).take((TURNS * YIELD_BYTES) as u64);
        let (mut stream, _) = Outgoing::new(tokio::io::join(responses, tokio::io::sink()));
        let connection =
            tokio::spawn(async move { tokio::io::copy(&mut stream, &mut tokio::io::sink()).await });

        let mut turns = 0;
        while !connection.is_finished() {
            tokio::task::yield_now().await;
            turns += 1;
        }
        assert!(turns >= TURNS, "{turns} turns");
    }

    #[tokio::test]
    async fn closed_connection_fails_the_next_read() {
        let (near, far) = tokio::io::duplex(1000);
        let (mut stream, _) = Outgoing::new(near);
        stream.write_all(b"never read").await.expect("buffered");
        drop(far);
        let mut unread = [0; 8];
        let mut read = async || stream.read(&mut unread).await;
        assert_eq!(read().await.expect("the end"), 0);
        assert!(read().await.is_err());
    }
}
