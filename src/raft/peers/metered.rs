//! Counts the bytes sent to and received from another member.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use kv_base::metrics;
use prometheus::IntCounter;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::wire::Wire;

pub(crate) struct Metered {
    wire: Box<dyn Wire>,
    sent: IntCounter,
    received: IntCounter,
}

impl Metered {
    pub(crate) fn new(wire: Box<dyn Wire>, peer: u64) -> Metered {
        let peer = format!("{peer:x}");
        Metered {
            wire,
            sent: metrics::PEER_SENT_BYTES.with_label_values(&[&peer]),
            received: metrics::PEER_RECEIVED_BYTES.with_label_values(&[&peer]),
        }
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.wire).poll_read(cx, buffer))?;
        self.received
            .inc_by((buffer.filled().len() - before) as u64);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Metered {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.wire).poll_write(cx, bytes))?;
        self.sent.inc_by(written as u64);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn bytes_are_counted_in_both_directions() {
        let (near, mut far) = tokio::io::duplex(64);
        let mut wire = Metered::new(Box::new(near), 0xabc);
        wire.write_all(b"hello").await.expect("buffer space");
        far.write_all(b"hi").await.expect("buffer space");
        let mut answer = [0; 2];
        wire.read_exact(&mut answer).await.expect("an answer");
        let text = metrics::text();
        for line in [
            "etcd_network_peer_sent_bytes_total{To=\"abc\"} 5\n",
            "etcd_network_peer_received_bytes_total{From=\"abc\"} 2\n",
        ] {
            assert!(text.contains(line), "{line}{text}");
        }
    }
}
