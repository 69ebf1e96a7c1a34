//! Coalesces the writes of a connection into few system calls.
//!
//! The HTTP/2 library writes each larger response separately, and a socket write costs more than building the response.
//! A server with many small reads would spend half of its time writing. So everything that a connection writes during
//! one poll is buffered, and sent when the poll ends or the packet is full.
//!
//! A lone PING acknowledgement is delayed until there is other data, for at most [`PONG_DELAY`]. grpc-go sends a PING
//! with nearly every request, to estimate the bandwidth. An immediate acknowledgement would cost an extra write, and
//! wake the client between its request and the response.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use crate::authority::Corrector;
use crate::packet::Packet;

/// How long the acknowledgement of an HTTP/2 PING may wait for other data, so that both are sent in one write.
const PONG_DELAY: Duration = Duration::from_millis(10);

/// A connection yields after reading this many bytes, so that its calls take what has arrived. The HTTP/2 library closes
/// a connection with too many unread frames.
const READ_BYTES: usize = 64 << 10;

/// The size of an HTTP/2 PING acknowledgement in bytes: a frame header, and 8 bytes of payload.
const PONG_BYTES: usize = 17;
/// The frame header of a PING acknowledgement: length 8, type PING, flag ACK, stream 0.
const PONG: [u8; 9] = [0, 0, 8, 6, 1, 0, 0, 0, 0];

thread_local! {
    /// A buffer that the connections of this thread reuse. A connection keeps it only while it has unsent data.
    static SPARE: Cell<Packet> = const { Cell::new(Packet::new()) };
}

/// A stream that buffers all writes until its [`Sender`] sends them. The two share the buffer and the socket behind one
/// lock.
pub(crate) struct Outgoing<IO>(Arc<Mutex<Buffered<IO>>>);

/// Polls the connection that writes to an [`Outgoing`], and sends what it wrote.
pub(crate) struct Sender<IO>(Arc<Mutex<Buffered<IO>>>);

struct Buffered<IO> {
    io: IO,
    /// The bytes that the current poll of the connection has read.
    read: usize,
    /// `None` once the connection is known to need none.
    corrector: Option<Box<Corrector>>,
    packet: Packet,
    /// The timer for a delayed PING acknowledgement.
    pong_timer: Pin<Box<Sleep>>,
    is_delaying_pong: bool,
}

pub(crate) fn gather<IO>(io: IO) -> (Outgoing<IO>, Sender<IO>) {
    let gathered = Arc::new(Mutex::new(Buffered {
        io,
        read: 0,
        corrector: Some(Box::default()),
        packet: Packet::new(),
        pong_timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        is_delaying_pong: false,
    }));
    (Outgoing(gathered.clone()), Sender(gathered))
}

impl<IO: AsyncWrite + Unpin> Sender<IO> {
    /// Runs a connection until it ends, or sending fails.
    pub(crate) async fn run<T>(
        &self,
        mut connection: Pin<&mut impl Future<Output = T>>,
    ) -> io::Result<T> {
        poll_fn(|cx| {
            let polled = connection.as_mut().poll(cx);
            let mut gathered = self.0.lock();
            gathered.read = 0;

            match polled {
                Poll::Ready(ended) => {
                    // The connection has ended. If an error ended it, data may still be buffered: try once to send
                    // that.
                    let _ = gathered.poll_send(cx);
                    Poll::Ready(Ok(ended))
                }
                Poll::Pending => match gathered.poll_finish(cx) {
                    Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
                    Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
                },
            }
        })
        .await
    }
}

impl<IO: AsyncWrite + Unpin> Buffered<IO> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.packet.poll_send(&mut self.io, cx))?;
        self.is_delaying_pong = false;
        if self.packet.has_buffer() {
            SPARE.set(std::mem::take(&mut self.packet));
        }
        Poll::Ready(Ok(()))
    }

    /// Sends the buffered data, unless it is only a PING acknowledgement that may still wait.
    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let is_pong = |bytes: &[u8]| bytes.len() == PONG_BYTES && bytes.starts_with(&PONG);
        if self.packet.unsent().is_some_and(is_pong) {
            if !self.is_delaying_pong {
                self.pong_timer.as_mut().reset(Instant::now() + PONG_DELAY);
                self.is_delaying_pong = true;
            }
            ready!(self.pong_timer.as_mut().poll(cx));
        }
        self.poll_send(cx)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Outgoing<IO> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut gathered = self.0.lock();
        if gathered.packet.is_full() {
            ready!(gathered.poll_send(cx))?;
        }
        if !gathered.packet.has_buffer() {
            gathered.packet = SPARE.take();
        }
        Poll::Ready(Ok(gathered.packet.push(bytes)))
    }

    /// Flushing does nothing: [`Sender`] sends the buffered data when the connection's poll ends.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut gathered = self.0.lock();
        ready!(gathered.poll_send(cx))?;
        Pin::new(&mut gathered.io).poll_shutdown(cx)
    }
}

impl<IO: AsyncRead + Unpin> Buffered<IO> {
    fn poll_corrected(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.corrector.take_if(|corrector| corrector.is_done());
        let Some(corrector) = &mut self.corrector else {
            return Pin::new(&mut self.io).poll_read(cx, buffer);
        };

        while corrector.output.is_empty() {
            let mut read = buffer.take(buffer.remaining());
            ready!(Pin::new(&mut self.io).poll_read(cx, &mut read))?;
            if read.filled().is_empty() {
                break;
            }
            corrector.push(read.filled())?;
        }

        let length = corrector.output.len().min(buffer.remaining());
        buffer.put_slice(&corrector.output.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for Outgoing<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut gathered = self.0.lock();
        let before = buffer.filled().len();
        if gathered.read >= READ_BYTES {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        ready!(gathered.poll_corrected(cx, buffer))?;
        gathered.read += buffer.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;
    use crate::packet::FULL_BYTES;

    const ONE: [u8; PONG_BYTES] = [0, 0, 8, 6, 1, 0, 0, 0, 0, 1, 1, 1, 1, 1, 1, 1, 1];
    const TWO: [u8; PONG_BYTES] = [0, 0, 8, 6, 1, 0, 0, 0, 0, 2, 2, 2, 2, 2, 2, 2, 2];

    /// Returns what the peer receives with one read.
    async fn received(peer: &mut DuplexStream) -> Vec<u8> {
        let mut bytes = vec![0; 2 * FULL_BYTES];
        let read = peer.read(&mut bytes).await.expect("an open stream");
        bytes.truncate(read);
        bytes
    }

    /// Writes each element of `parts` in a separate poll, and then waits forever.
    async fn write_parts(mut stream: Outgoing<DuplexStream>, parts: &[&[&[u8]]]) {
        for polled in parts {
            for part in *polled {
                stream.write_all(part).await.expect("an open stream");
                stream.flush().await.expect("an open stream");
            }
            tokio::task::yield_now().await;
        }
        std::future::pending().await
    }

    /// Returns the bytes of the first write to the socket.
    async fn first_of(parts: &[&[&[u8]]]) -> Vec<u8> {
        let (near, mut far) = tokio::io::duplex(4 * FULL_BYTES);
        let (stream, sender) = gather(near);
        let connection = pin!(write_parts(stream, parts));
        tokio::select! {
            biased;
            _ = sender.run(connection) => unreachable!("the connection never ends"),
            bytes = received(&mut far) => bytes,
        }
    }

    #[tokio::test]
    async fn one_poll_is_one_write() {
        assert_eq!(
            first_of(&[&[b"headers", b"data"], &[b"more"]]).await,
            b"headersdata"
        );
    }

    #[tokio::test]
    async fn ping_ack_is_sent_with_the_next_write() {
        let others: [&[u8]; 3] = [b"headers and data", &TWO, &[7; 17]];
        for next in others {
            assert_eq!(
                first_of(&[&[&ONE], &[next]]).await,
                [&ONE[..], next].concat()
            );
        }
    }

    #[tokio::test]
    async fn lone_ping_ack_is_sent_after_the_delay() {
        assert_eq!(first_of(&[&[&ONE]]).await, ONE);
    }

    #[tokio::test]
    async fn large_write_arrives_intact_through_a_small_buffer() {
        let (near, mut far) = tokio::io::duplex(1000);
        let (mut stream, sender) = gather(near);
        let sent: Vec<u8> = (0..5 * FULL_BYTES + 7).map(|at| (at % 251) as u8).collect();
        let expected = sent.clone();
        let connection = pin!(async move {
            stream.write_all(&sent).await.expect("an open stream");
            stream.shutdown().await.expect("an open stream");
        });
        let mut all = Vec::new();
        let (ended, read) = tokio::join!(sender.run(connection), far.read_to_end(&mut all));
        ended.expect("an open stream");
        read.expect("a complete snapshot");
        assert!(all == expected, "{} bytes of {}", all.len(), expected.len());
    }

    #[tokio::test]
    async fn a_client_that_left_ends_the_connection() {
        let (near, far) = tokio::io::duplex(1000);
        let (stream, sender) = gather(near);
        drop(far);
        let ended = sender.run(pin!(write_parts(stream, &[&[b"lost"]]))).await;
        assert!(ended.is_err());
    }

    #[tokio::test]
    async fn buffered_data_is_sent_when_the_connection_ends() {
        let (near, mut far) = tokio::io::duplex(1000);
        let (mut stream, sender) = gather(near);
        let connection = async move { stream.write_all(&ONE).await };
        let ended = sender.run(pin!(connection)).await.expect("an open stream");
        ended.expect("buffer space");
        assert_eq!(received(&mut far).await, ONE);
    }
}
