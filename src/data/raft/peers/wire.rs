//! The transport between members: frames over bidirectional byte streams. Simulations replace it through [`Connect`].
//!
//! ```text
//! frame = payload length (u32) | its complement (u32) | CRC-32C (u32) of number and payload | number (u64) | payload
//! ```
//!
//! Integers are little-endian. The length has its own check: if it were damaged, the receiver would take all later frames
//! for parts of a long one.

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
    /// The connection for requests on behalf of clients, such as lease renewals and changes of members. It is
    /// separate, so that many such requests cannot delay a ping.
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

/// The length of a frame's header in bytes: the fields before the payload.
const HEAD_BYTES: usize = 20;

/// The offset of a frame's number, where its checksummed bytes begin.
const NUMBER_AT: usize = 12;

/// The number of a response that belongs to no request. It tells the sender that its bytes arrive.
pub(crate) const RECEIPT: u64 = u64::MAX;

/// The MTU of a network with jumbo frames. A longer message fills at least one packet on any network.
pub(crate) const MAX_PACKET_BYTES: usize = 9000;

/// The size limit of a frame. A longer frame counts as damaged, because a log entry is never much larger than the
/// largest client request.
const MAX_FRAME_BYTES: usize = 1 << 30;
// The size limit of a frame must fit into the four bytes of the length field.
const _: () = assert!(MAX_FRAME_BYTES <= u32::MAX as usize);

/// The read timeout in the middle of a frame. It frees a connection whose sender has given up, but could not close it. It
/// is longer than TCP's retransmission delay after a short outage.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);

/// A full receive buffer gets this many bytes of free space. It grows with the bytes that arrive, not with the length
/// that a frame announces.
const READ_BYTES: usize = 64 << 10;

/// The receive buffer counts as full with fewer free bytes than this. Until then, further frames share it: an entry in
/// the log's memory keeps the whole buffer allocated, but counts only with its own size.
const MIN_READ_BYTES: usize = 4 << 10;

/// Appends a message to `out` as one frame.
pub(crate) fn write_frame(out: &mut BytesMut, number: u64, message: &impl Message) {
    let start = out.len();
    out.put_bytes(0, NUMBER_AT);
    out.put_u64_le(number);
    message.encode(out).expect("the buffer grows");

    let length = (out.len() - start - HEAD_BYTES) as u32;
    let (mut head, checked) = out[start..].split_at_mut(NUMBER_AT);
    head.put_u32_le(length);
    head.put_u32_le(!length);
    head.put_u32_le(crc32c::crc32c(checked));
}

/// The result of [`Frames::read`].
pub(crate) enum Arrival<M> {
    /// A message and its number.
    Frame(u64, M),
    /// More of a frame has arrived, and this many of its bytes are here now.
    Part(usize),
    /// The stream has ended between frames.
    End,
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
            match self.read().await? {
                Arrival::Frame(number, message) => return Ok(Some((number, message))),
                Arrival::Part(_) => {}
                Arrival::End => return Ok(None),
            }
        }
    }

    /// Like [`Frames::next`], but also returns for each part of a frame. Cancel safe.
    pub(crate) async fn read<M: Message + Default>(&mut self) -> io::Result<Arrival<M>> {
        let mut frame = take_frame(&mut self.buffer)?;
        if frame.is_none() {
            match self.fill().await? {
                0 if self.buffer.is_empty() => return Ok(Arrival::End),
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                _ => frame = take_frame(&mut self.buffer)?,
            }
        }

        let Some((number, payload)) = frame else {
            return Ok(Arrival::Part(self.buffer.len()));
        };
        let message = M::decode(payload).map_err(|error| damaged(&error.to_string()))?;
        Ok(Arrival::Frame(number, message))
    }

    /// Reads once from the stream, and returns the number of new bytes.
    async fn fill(&mut self) -> io::Result<usize> {
        if self.buffer.capacity() - self.buffer.len() < MIN_READ_BYTES {
            self.buffer.reserve(READ_BYTES);
        }

        let is_between_frames = self.buffer.is_empty();
        let read = self.wire.read_buf(&mut self.buffer);
        let count = if is_between_frames {
            read.await?
        } else {
            tokio::time::timeout_at(self.last_read + FRAME_TIMEOUT, read).await??
        };

        self.last_read = Instant::now();
        if let Some(received) = &self.received {
            received.inc_by(count as u64);
        }
        Ok(count)
    }
}

fn take_frame(buffer: &mut BytesMut) -> io::Result<Option<(u64, Bytes)>> {
    let Some(mut head) = buffer.get(..HEAD_BYTES) else {
        return Ok(None);
    };
    let length = head.get_u32_le();
    let complement = head.get_u32_le();
    let sum = head.get_u32_le();
    let number = head.get_u64_le();

    if complement != !length || length as usize > MAX_FRAME_BYTES {
        return Err(damaged("the frame has a wrong length"));
    }
    let end = HEAD_BYTES + length as usize;
    if buffer.len() < end {
        return Ok(None);
    }

    let frame = buffer.split_to(end).freeze();
    if crc32c::crc32c(&frame[NUMBER_AT..]) != sum {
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
        for cut in [1, HEAD_BYTES - 1, HEAD_BYTES, HEAD_BYTES + 1, bytes.len()] {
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
        bytes.truncate(HEAD_BYTES + 1);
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
            let error = found.expect_err("the frame is damaged");
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "byte {at}");
        }
        let torn = Frames::new(&intact[..intact.len() - 1])
            .next::<LogId>()
            .await;
        assert!(torn.is_err(), "{torn:?}");
    }
}
