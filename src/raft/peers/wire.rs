//! The transport between members: frames over bidirectional byte streams. Simulations replace it through [`Connect`].
//!
//! ```text
//! frame = payload length (u32 LE) | CRC-32C (u32 LE) of number and payload | number (u64 LE) | payload
//! ```

use std::io;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kv_metrics as metrics;
use openraft::base::BoxFuture;
use prometheus::IntCounter;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

use crate::identity::Identity;

/// Selects one of the connections to a member. With separate connections, heartbeats and small requests never wait
/// behind entries or proposals, and entries and proposals never wait behind a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    Control,
    /// The connection for requests on behalf of clients, such as lease renewals. It is separate, so that many such
    /// requests cannot delay a ping or a vote.
    Clients,
    Append,
    Snapshot,
    /// A connection for a single request to the process at a member's address, whichever member ID that process has.
    Hello,
}

/// A two-way stream of bytes to another member.
pub trait Wire: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Wire for T {}

/// Writes frames, and flushes them, because a TLS stream may buffer data.
pub(crate) async fn send(wire: &mut (impl AsyncWrite + Unpin), frames: &[u8]) -> io::Result<()> {
    wire.write_all(frames).await?;
    wire.flush().await
}

/// Opens connections to other members.
pub trait Connect: Send + Sync + 'static {
    /// Sets the peer URLs of a member for future connections.
    fn learn(&self, id: u64, peer_urls: &[String]);

    /// Opens a connection to another member, where `Node::serve_peer` handles it.
    /// Fails with `PermissionDenied` if a member of another cluster runs there.
    fn open(
        &self,
        from: Identity,
        to: u64,
        lane: Lane,
    ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>>;
}

/// The length of a frame's header in bytes: payload length, checksum and request number.
const HEAD_BYTES: usize = 16;

/// The size limit of a frame. A longer frame counts as damaged, because a log entry is never much larger than the
/// largest client request.
const MAX_FRAME_BYTES: usize = 1 << 30;
// The size limit of a frame must fit into the four bytes of the length field.
const _: () = assert!(MAX_FRAME_BYTES <= u32::MAX as usize);

/// The read timeout in the middle of a frame. It detects a damaged length field, which could otherwise block a snapshot
/// connection for minutes. It is longer than TCP's retransmission delay after a short outage.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);

/// A full receive buffer gets this many bytes of free space. It is never sized by a frame's length field, which may be
/// damaged.
const READ_BYTES: usize = 64 << 10;

/// The receive buffer counts as full with fewer free bytes than this. Until then, further frames share it: an entry in
/// the log's memory keeps the whole buffer allocated, but counts only with its own size.
const MIN_READ_BYTES: usize = 4 << 10;

/// Appends a message to `out` as one frame.
pub(crate) fn write_frame(out: &mut BytesMut, number: u64, message: &impl Message) {
    let start = out.len();
    out.put_bytes(0, 8);
    out.put_u64_le(number);
    message.encode(out).expect("the buffer grows");

    let length = out.len() - start - HEAD_BYTES;
    let sum = crc32c::crc32c(&out[start + 8..]);
    out[start..start + 4].copy_from_slice(&(length as u32).to_le_bytes());
    out[start + 4..start + 8].copy_from_slice(&sum.to_le_bytes());
}

/// Reads frames from a stream.
pub(crate) struct Frames<R> {
    wire: R,
    buffer: BytesMut,
    /// When the last bytes arrived.
    last_read: Instant,
    /// Counts the bytes that arrive.
    received: Option<IntCounter>,
}

impl<R: AsyncRead + Unpin> Frames<R> {
    pub(crate) fn new(wire: R) -> Frames<R> {
        Frames {
            wire,
            buffer: BytesMut::new(),
            last_read: Instant::now(),
            received: None,
        }
    }

    /// Counts the bytes in etcd's metric for the member `peer`.
    pub(crate) fn counted(mut self, peer: u64) -> Frames<R> {
        self.received =
            Some(metrics::PEER_RECEIVED_BYTES.with_label_values(&[&format!("{peer:x}")]));
        self
    }

    /// Returns the next message and its number, or `None` if the stream ends between frames. Cancel safe.
    pub(crate) async fn next<M: Message + Default>(&mut self) -> io::Result<Option<(u64, M)>> {
        loop {
            if let Some((number, payload)) = take_frame(&mut self.buffer)? {
                let message = M::decode(payload).map_err(|error| damaged(&error.to_string()))?;
                return Ok(Some((number, message)));
            }

            if self.buffer.capacity() - self.buffer.len() < MIN_READ_BYTES {
                self.buffer.reserve(READ_BYTES);
            }
            let is_between = self.buffer.is_empty();
            let read = self.wire.read_buf(&mut self.buffer);
            let read = if is_between {
                read.await?
            } else {
                tokio::time::timeout_at(self.last_read + FRAME_TIMEOUT, read).await??
            };

            self.last_read = Instant::now();
            if let Some(received) = &self.received {
                received.inc_by(read as u64);
            }

            if read == 0 {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(io::ErrorKind::UnexpectedEof.into())
                };
            }
        }
    }
}

fn take_frame(buffer: &mut BytesMut) -> io::Result<Option<(u64, Bytes)>> {
    if buffer.len() < HEAD_BYTES {
        return Ok(None);
    }

    let mut head = &buffer[..HEAD_BYTES];
    let length = head.get_u32_le();
    let sum = head.get_u32_le();
    let number = head.get_u64_le();
    let length = length as usize;
    if length > MAX_FRAME_BYTES {
        return Err(damaged("the frame is too long"));
    }
    if buffer.len() < HEAD_BYTES + length {
        return Ok(None);
    }

    let frame = buffer.split_to(HEAD_BYTES + length).freeze();
    if crc32c::crc32c(&frame[8..]) != sum {
        return Err(damaged("the frame has a wrong checksum"));
    }
    Ok(Some((number, frame.slice(HEAD_BYTES..))))
}

fn damaged(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use kv_api::kvpb::{EntryRecord, LogId};

    use super::*;

    fn id(index: u64) -> LogId {
        LogId { term: 7, index }
    }

    #[tokio::test]
    async fn frames_are_reassembled_from_partial_reads() {
        let mut bytes = BytesMut::new();
        for number in 0..3 {
            write_frame(&mut bytes, number, &id(1 << (20 * number)));
        }
        for cut in [1, 15, 16, 17, bytes.len()] {
            let (near, mut far) = tokio::io::duplex(cut);
            let sent = bytes.clone();
            let writing = async move {
                tokio::io::AsyncWriteExt::write_all(&mut far, &sent)
                    .await
                    .expect("it is read");
            };
            let reading = async move {
                let mut frames = Frames::new(near);
                for number in 0..3 {
                    let next = frames.next::<LogId>().await.expect("no fault");
                    assert_eq!(next, Some((number, id(1 << (20 * number)))));
                }
                let end = frames.next::<LogId>().await.expect("a clean end");
                assert_eq!(end, None);
            };
            tokio::join!(writing, reading);
        }
    }

    #[tokio::test]
    async fn received_bytes_are_counted() {
        let mut bytes = BytesMut::new();
        write_frame(&mut bytes, 5, &id(9));
        let mut frames = Frames::new(&bytes[..]).counted(0xabc);
        frames.next::<LogId>().await.expect("no fault");
        let line = format!(
            "etcd_network_peer_received_bytes_total{{From=\"abc\"}} {}\n",
            bytes.len()
        );
        assert!(metrics::text().contains(&line), "{line}");
    }

    #[tokio::test]
    async fn small_entries_from_separate_reads_share_a_buffer() {
        let (near, mut far) = tokio::io::duplex(1 << 10);
        let mut frames = Frames::new(near);
        let record = EntryRecord {
            data: Bytes::from_static(b"put"),
            ..EntryRecord::default()
        };
        let mut bytes = BytesMut::new();
        write_frame(&mut bytes, 1, &record);
        let mut kept = Vec::new();
        for _ in 0..2 {
            send(&mut far, &bytes).await.expect("it is read");
            let next = frames.next::<EntryRecord>().await.expect("no fault");
            kept.push(next.expect("a frame").1.data);
        }
        assert_eq!(kept[0].as_ptr().wrapping_add(bytes.len()), kept[1].as_ptr());
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_frame_times_out() {
        let (near, mut far) = tokio::io::duplex(1 << 10);
        let mut frames = Frames::new(near);
        let mut bytes = BytesMut::new();
        write_frame(&mut bytes, 5, &id(9));
        let next = async {
            tokio::time::sleep(10 * FRAME_TIMEOUT).await;
            send(&mut far, &bytes).await.expect("it is read");
            frames.next::<LogId>().await
        };
        assert!(next.await.is_ok(), "there is no timeout between frames");
        // Damage the length field.
        bytes[1] ^= 1;
        send(&mut far, &bytes).await.expect("it is read");
        let error = frames
            .next::<LogId>()
            .await
            .expect_err("the frame is incomplete");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn damaged_or_truncated_frame_is_rejected() {
        let mut intact = BytesMut::new();
        write_frame(&mut intact, 5, &id(9));
        for at in 0..intact.len() {
            let mut bytes = intact.clone();
            bytes[at] ^= 0x40;
            let found = Frames::new(&bytes[..]).next::<LogId>().await;
            assert!(found.is_err(), "byte {at}: {found:?}");
        }
        let torn = Frames::new(&intact[..intact.len() - 1])
            .next::<LogId>()
            .await;
        assert!(torn.is_err(), "{torn:?}");
    }
}
