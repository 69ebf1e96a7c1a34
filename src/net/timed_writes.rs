//! The write timeout of client connections. Closing a connection whose client reads nothing frees its pending requests.

use std::io;
use std::io::IoSlice;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// A connection is closed if its client reads nothing for this long. With TLS, reading less than one packet may count
/// as reading nothing.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// A stream whose writes fail once the other side has read nothing for [`WRITE_TIMEOUT`].
pub(crate) struct TimedWrites<IO> {
    pub(crate) io: IO,
    /// Runs while the socket is full.
    writing: Timer,
    /// Runs while the shutdown waits for the client to read the last bytes. A flush does not restart it.
    closing: Timer,
}

#[derive(Default)]
struct Timer(Option<Pin<Box<Sleep>>>);

impl Timer {
    /// Returns `polled`, or an error if it has been pending for [`WRITE_TIMEOUT`].
    fn limit<T>(
        &mut self,
        polled: Poll<io::Result<T>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.0 = None;
            return polled;
        }
        let start = || Box::pin(tokio::time::sleep(WRITE_TIMEOUT));
        ready!(self.0.get_or_insert_with(start).as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<IO> TimedWrites<IO> {
    pub(crate) fn new(io: IO) -> TimedWrites<IO> {
        TimedWrites {
            io,
            writing: Timer::default(),
            closing: Timer::default(),
        }
    }

    /// Returns true if the socket did not accept the last write.
    pub(crate) fn is_full(&self) -> bool {
        self.writing.0.is_some()
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for TimedWrites<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for TimedWrites<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.writing.limit(polled, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write_vectored(cx, slices);
        self.writing.limit(polled, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.io).poll_flush(cx);
        self.writing.limit(polled, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.io).poll_shutdown(cx);
        self.closing.limit(polled, cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_write_times_out_only_after_the_last_read() {
        let (near, mut far) = tokio::io::duplex(1000);
        let (mut near, start) = (TimedWrites::new(near), tokio::time::Instant::now());
        let read = async {
            tokio::time::sleep(WRITE_TIMEOUT / 2).await;
            far.read_exact(&mut [0; 500]).await.expect("open");
        };
        let (written, ()) = tokio::join!(near.write_all(&[7; 5000]), read);
        let error = written.expect_err("the reader has stopped");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!(start.elapsed() >= WRITE_TIMEOUT * 3 / 2);
    }
}
