//! Encodes and decodes gRPC messages. Framing, compression and errors match grpc-go.
//!
//! A message that arrives in one HTTP/2 frame is decoded from that buffer, and a response is sent as one buffer. Memory
//! is allocated for the bytes received, never for the length that a client announces.
//!
//! tonic's codec reserves the announced length at once, and rejects a large message with another code than etcd.

use std::io;
use std::io::{Read, Write};
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper::body::Body;
use kv_api::encoded::{Encoded, LONGEST_BYTES, too_long};
use kv_api::error::{ApiError, Detailed, Unlisted};
use kv_api::json::wire;
use kv_api::txn;
use kv_overload::{Charge, Kind, SMALL_BYTES, call_bytes, convert};
use kv_runtime::task::{Boxed, boxed};
use prost::{DecodeError, Message};
use tonic::{Code, Status};

use super::Method;
use super::head::ENCODING;
use crate::Remote;

/// Size of a message's prefix: one byte for the compression flag, four for the length.
pub const PREFIX: usize = 5;

/// The memory in bytes of one frame in the send buffer of an HTTP/2 stream, without its data. Even short frames need a
/// charge, because HTTP/2 buffers thousands of them for each stream.
pub const BUFFERED_FRAME_BYTES: usize = 512;

/// Messages of this size or larger are compressed on a blocking thread: it takes a millisecond or more.
const LARGE_BYTES: usize = 64 << 10;

/// A message that decompresses to at most this many bytes is decompressed on its connection's thread, because that is
/// fast. A larger one moves to a blocking thread.
const SHORT_BYTES: usize = 4 << 10;

/// How the messages of a call are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Identity,
    Gzip,
}

impl Encoding {
    pub fn of(headers: &HeaderMap) -> Result<Encoding, Status> {
        match headers.get(ENCODING).map(|name| name.as_bytes()) {
            None | Some(b"" | b"identity") => Ok(Encoding::Identity),
            Some(b"gzip") => Ok(Encoding::Gzip),
            Some(name) => {
                let name = String::from_utf8_lossy(name).into_owned();
                Err(Detailed::UnknownEncoding { name }.into())
            }
        }
    }
}

/// Reads and decompresses the first message of a body. Does not read the rest.
pub async fn receive<B>(
    body: &mut B,
    encoding: Encoding,
    limit: usize,
    remote: &Remote,
) -> Result<Bytes, Status>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let frame = receive_frame(body, limit, remote).await?;
    unpack_any(frame, encoding, limit, remote).await
}

/// Removes the prefix of a frame, and decompresses the message if needed: on a blocking thread if it is large.
pub async fn unpack_any(
    frame: Bytes,
    encoding: Encoding,
    limit: usize,
    remote: &Remote,
) -> Result<Bytes, Status> {
    match encoding {
        Encoding::Identity => unpack(frame, encoding, limit),
        Encoding::Gzip => unpack_compressed(frame, limit, remote).await,
    }
}

/// Reads the first message of a body with its prefix, without decompressing it.
pub async fn receive_frame<B>(body: &mut B, limit: usize, remote: &Remote) -> Result<Bytes, Status>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let first = next_data(body).await?.unwrap_or_default();
    if let Some(end) = frame_end(&first, limit)? {
        return Ok(first.slice(..end));
    }

    // Box the future that waits for more frames, so that it does not enlarge the future of a request that arrives in
    // one frame.
    let charge = remote.anonymous.charge(Kind::Requests);
    Box::pin(gather(body, &first, limit, charge)).await
}

/// Assembles a message that arrives in several frames.
async fn gather<B>(
    body: &mut B,
    first: &[u8],
    limit: usize,
    mut charge: Charge,
) -> Result<Bytes, Status>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    // Leave room for a few more frames, because a buffer that grows is copied.
    let mut gathered = BytesMut::with_capacity(5 * first.len());
    gathered.extend_from_slice(first);

    while let Some(data) = next_data(body).await? {
        gathered.extend_from_slice(&data);
        if let Some(end) = frame_end(&gathered, limit)? {
            return Ok(gathered.split_to(end).freeze());
        }
        charge.resize(gathered.len())?;
    }
    Err(cut_short(gathered.len()))
}

/// Returns the error for a body that ends after `length` bytes of a message.
fn cut_short(length: usize) -> Status {
    Status::from(if length < PREFIX {
        Unlisted::PrefixCutShort
    } else {
        Unlisted::MessageCutShort
    })
}

/// Reads the messages of a stream. Frees the buffer after each message, unlike tonic's reader: a client may leave
/// thousands of streams open after sending a large message on each.
pub struct Inbound<B> {
    body: B,
    encoding: Encoding,
    limit: usize,
    pub remote: Arc<Remote>,
    /// Received bytes that are not decoded yet.
    gathered: BytesMut,
    /// The memory charge for the received bytes that are not decoded yet. It includes complete messages, because a
    /// stream may stop reading them.
    charge: Charge,
    /// The decompression of a received message, while it is in progress.
    unpacking: Option<Boxed<Result<Bytes, Status>>>,
}

impl<B> Inbound<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    pub fn new(body: B, encoding: Encoding, limit: usize, remote: &Arc<Remote>) -> Inbound<B> {
        Inbound {
            body,
            encoding,
            limit,
            remote: remote.clone(),
            gathered: BytesMut::new(),
            charge: remote.account().charge(Kind::Requests),
            unpacking: None,
        }
    }

    /// Returns the next message, or `None` at the end of the stream. Cancel safe.
    pub async fn message<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        loop {
            if let Some(unpacking) = &mut self.unpacking {
                let message = unpacking.await;
                self.unpacking = None;
                return decode(message?).map(Some);
            }

            if let Some(end) = frame_end(&self.gathered, self.limit)? {
                // Thousands of messages may have arrived at once, so yield to other tasks.
                tokio::task::coop::consume_budget().await;
                let frame = self.take(end);
                if self.encoding == Encoding::Gzip {
                    self.unpacking = Some(unpack_compressed(frame, self.limit, &self.remote));
                    continue;
                }
                let message = unpack(frame, self.encoding, self.limit)?;
                return decode(message).map(Some);
            }

            match next_data(&mut self.body).await? {
                Some(data) => self.gathered.extend_from_slice(&data),
                None if self.gathered.is_empty() => return Ok(None),
                None => return Err(cut_short(self.gathered.len())),
            }
            let bytes = self.buffered().max(self.charge.bytes());
            self.charge.resize(bytes)?;
        }
    }

    fn take(&mut self, end: usize) -> Bytes {
        let frame = self.gathered.split_to(end).freeze();
        if self.gathered.len() < end {
            // If only a few bytes follow the decoded message, copy them to a new buffer. Otherwise they would keep the
            // whole receive buffer allocated.
            self.gathered = BytesMut::from(&self.gathered[..]);
            self.charge.set(self.buffered());
        }
        frame
    }

    /// Returns how many bytes to charge to the memory budget for the receive buffer. Excludes the fixed amount that is
    /// already charged for every open call.
    fn buffered(&self) -> usize {
        call_bytes(self.gathered.len()) - call_bytes(0)
    }
}

/// Returns the next bytes of a body, or `None` at its end.
async fn next_data<B>(body: &mut B) -> Result<Option<Bytes>, Status>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Status::from_error(error.into()))?;
        if let Ok(data) = frame.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

/// Returns the end offset of the first message, if it is complete.
pub(super) fn frame_end(data: &[u8], limit: usize) -> Result<Option<usize>, Status> {
    let Some(mut length) = data.get(1..PREFIX) else {
        return Ok(None);
    };
    let length = length.get_u32() as usize;
    if length > limit {
        return Err(Detailed::ReceivedTooLarge { length, limit }.into());
    }
    let end = PREFIX + length;
    Ok((data.len() >= end).then_some(end))
}

/// Removes the prefix of a frame, and decompresses the message if needed.
pub fn unpack(mut frame: Bytes, encoding: Encoding, limit: usize) -> Result<Bytes, Status> {
    let format = frame[0];
    frame.advance(PREFIX);
    match (format, encoding) {
        (0, _) => Ok(frame),
        (1, Encoding::Gzip) => inflate(&frame, limit),
        (1, Encoding::Identity) => Err(Unlisted::WronglyCompressed.into()),
        _ => Err(Detailed::UnknownPayloadFormat { format }.into()),
    }
}

/// Like [`unpack`], for a call that uses gzip. A message can grow a thousandfold, so a large one is decompressed on a
/// blocking thread.
fn unpack_compressed(frame: Bytes, limit: usize, remote: &Remote) -> Boxed<Result<Bytes, Status>> {
    if frame.len() <= SHORT_BYTES || frame[0] != 1 {
        match unpack(frame.clone(), Encoding::Gzip, limit.min(SHORT_BYTES)) {
            Err(status) if status.code() == Code::ResourceExhausted => {}
            short => return boxed(std::future::ready(short)),
        }
    }

    let client = remote.anonymous.clone();
    boxed(async move {
        let mut charge = client.try_charge(Kind::Requests, frame.len())?;
        let inflate = move || {
            let message = unpack(frame, Encoding::Gzip, limit)?;
            charge.resize(message.len())?;
            Ok(charge.attach(message))
        };
        convert(&client, true, inflate).await
    })
}

fn inflate(compressed: &[u8], limit: usize) -> Result<Bytes, Status> {
    let mut message = Vec::new();
    let read = GzDecoder::new(compressed)
        .take((limit as u64).saturating_add(1))
        .read_to_end(&mut message);

    let reason = match read.map_err(|error| error.kind()) {
        _ if message.len() > limit => return Err(Detailed::DecompressedTooLarge { limit }.into()),
        Ok(_) => return Ok(message.into()),
        Err(io::ErrorKind::UnexpectedEof) => "unexpected EOF",
        Err(_) => "gzip: invalid header",
    };
    Err(Detailed::BadCompression { reason }.into())
}

/// Decodes a message. From a slice, prost copies each value twice, and from [`Bytes`] once.
pub fn decode<M: Message + Default>(message: impl Buf) -> Result<M, Status> {
    M::decode(message).map_err(refusal)
}

/// Adds the memory that the lists of a request will take to its `charge`. Call this before [`decode`]: an item of two
/// bytes can become a hundred. Also fails if a transaction has a list longer than `max_ops`.
pub fn charge_lists(
    method: Method,
    mut message: &[u8],
    max_ops: usize,
    charge: &mut Charge,
) -> Result<(), Status> {
    /// The size of a URL or a change without its text, in a list that has just doubled.
    const ITEM_BYTES: usize = 64;

    if message.len() < SMALL_BYTES {
        return Ok(());
    }

    let bytes = match method {
        Method::Txn => txn::decoded_bytes(message, max_ops).map_err(refusal)?,
        Method::MemberAdd | Method::MemberUpdate | Method::Origins => {
            let counted = std::iter::from_fn(|| wire::take(&mut message)).count();
            // The count stops at a group, which prost skips.
            let uncounted = message.len() / 2;
            (counted + uncounted) * ITEM_BYTES
        }
        _ => return Ok(()),
    };
    Ok(charge.resize(charge.bytes() + bytes)?)
}

/// Converts prost's error to the less detailed one of Go's protobuf. prost exposes the cause only as text.
fn refusal(error: DecodeError) -> Status {
    let error = error.to_string();
    if error.contains(txn::TOO_MANY) {
        return ApiError::TooManyOps.into();
    }

    let reason = if error.contains("UTF-8") {
        "string field contains invalid UTF-8"
    } else {
        "proto: cannot parse invalid wire-format data"
    };
    Detailed::MalformedRequest { reason }.into()
}

/// Encodes a message as one frame.
pub fn encode<M: Message>(message: &M, encoding: Encoding) -> Result<Bytes, Status> {
    seal(write(message)?, encoding)
}

/// Encodes a message, leaving space for its prefix.
pub fn write<M: Message>(message: &M) -> Result<Encoded, Status> {
    let length = message.encoded_len();
    check_length(length)?;

    let mut bytes = Vec::with_capacity(PREFIX + length);
    bytes.resize(PREFIX, 0);
    message.encode_raw(&mut bytes);
    Ok(Encoded {
        bytes,
        start: PREFIX,
    })
}

/// Like [`seal`], but compresses a large message on a blocking thread. That thread keeps working if the call is
/// cancelled, so it holds the message's `charge` meanwhile.
pub async fn pack(
    encoded: Encoded,
    encoding: Encoding,
    charge: Charge,
) -> Result<(Bytes, Charge), Status> {
    if encoding == Encoding::Identity {
        return Ok((seal(encoded, encoding)?, charge));
    }

    let client = charge.account().clone();
    let is_long = encoded.message().len() >= LARGE_BYTES;
    let compress = move || seal(encoded, encoding).map(|frame| (frame, charge));
    convert(&client, is_long, compress).await
}

/// Turns an encoded message into a frame: compresses it if needed, and adds the prefix.
pub fn seal(encoded: Encoded, encoding: Encoding) -> Result<Bytes, Status> {
    if encoding == Encoding::Gzip {
        return deflate(encoded.message());
    }

    let length = check_length(encoded.message().len())?;
    let Encoded { mut bytes, start } = encoded;
    let frame = start - PREFIX;
    bytes[frame] = 0;
    bytes[frame + 1..start].copy_from_slice(&length);

    let mut bytes = Bytes::from(bytes);
    bytes.advance(frame);
    Ok(bytes)
}

/// Checks the size limit and returns the length field of a frame. The limit applies to the size after compression.
pub(crate) fn check_length(length: usize) -> Result<[u8; 4], Status> {
    match length {
        ..=LONGEST_BYTES => Ok((length as u32).to_be_bytes()),
        _ => Err(too_long(length)),
    }
}

fn deflate(message: &[u8]) -> Result<Bytes, Status> {
    let mut frame = vec![0; PREFIX];
    frame[0] = 1;
    let mut encoder = GzEncoder::new(frame, Compression::default());
    encoder
        .write_all(message)
        .expect("writing to a Vec cannot fail");
    let mut frame = encoder.finish().expect("writing to a Vec cannot fail");

    let length = check_length(frame.len() - PREFIX)?;
    frame[1..PREFIX].copy_from_slice(&length);
    Ok(frame.into())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::{FutureExt, stream};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use kv_api::etcdserverpb::PutRequest;
    use kv_runtime::blocking::SimScheduler;

    use super::*;

    const LIMIT: usize = 1000;

    fn remote() -> Arc<Remote> {
        Remote::new("127.0.0.1:1".into())
    }

    fn body(chunks: &[&[u8]]) -> impl Body<Data = Bytes, Error = io::Error> + Send + Unpin + use<> {
        let frames = chunks
            .iter()
            .map(|chunk| Ok::<_, io::Error>(Frame::data(Bytes::copy_from_slice(chunk))));
        StreamBody::new(stream::iter(frames.collect::<Vec<_>>()))
    }

    fn receive_chunks(chunks: &[&[u8]], encoding: Encoding) -> Result<Vec<u8>, String> {
        let mut body = body(chunks);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        runtime
            .expect("a runtime")
            .block_on(receive(&mut body, encoding, LIMIT, &remote()))
            .map(|message| message.to_vec())
            .map_err(|status| format!("{:?}: {}", status.code(), status.message()))
    }

    #[test]
    fn a_message_is_assembled_from_frames_of_any_size() {
        let stream = [0, 0, 0, 0, 3, 1, 2, 3, 0, 0, 0];
        for step in 1..=stream.len() {
            let chunks: Vec<&[u8]> = stream.chunks(step).collect();
            let received = receive_chunks(&chunks, Encoding::Identity);
            assert_eq!(received, Ok(vec![1, 2, 3]), "in steps of {step}");
        }
    }

    #[test]
    fn invalid_frames_get_the_errors_of_grpc_go() {
        let large =
            "ResourceExhausted: grpc: received message larger than max (4294967295 vs. 1000)";
        let cases: &[(&[u8], &str)] = &[
            (&[], "Unknown: EOF"),
            (&[0, 0, 0], "Unknown: EOF"),
            (&[0, 0, 0, 0, 9, 1], "Unknown: unexpected EOF"),
            (&[0, 255, 255, 255, 255], large),
            (
                &[1, 0, 0, 0, 0],
                "Internal: grpc: compressed flag set with identity or empty encoding",
            ),
            (
                &[7, 0, 0, 0, 0],
                "Internal: grpc: received unexpected payload format 7",
            ),
        ];
        for (stream, want) in cases {
            let received = receive_chunks(&[stream], Encoding::Identity);
            assert_eq!(received, Err(want.to_string()), "{stream:?}");
        }
    }

    #[test]
    fn compressed_messages_round_trip_within_the_size_limit() {
        let frame = encode(&put(900), Encoding::Gzip).expect("a frame");
        assert!(frame.len() < 100 && frame[0] == 1);
        let message = receive_chunks(&[&frame], Encoding::Gzip).expect("a message");
        assert_eq!(decode::<PutRequest>(&message[..]).expect("a put"), put(900));
        let bomb = encode(&put(1_000_000), Encoding::Gzip).expect("a frame");
        let refusal =
            "ResourceExhausted: grpc: received message after decompression larger than max 1000";
        let small_limit_but_fits = receive_chunks(&[&bomb], Encoding::Gzip);
        assert_eq!(small_limit_but_fits, Err(refusal_for(&bomb, refusal)));
        let cut = [1, 0, 0, 0, 2, 0x1f, 0x8b];
        let refusal = "Internal: grpc: failed to decompress the message: unexpected EOF";
        assert_eq!(
            receive_chunks(&[&cut], Encoding::Gzip),
            Err(refusal.to_string())
        );
    }

    fn put(bytes: usize) -> PutRequest {
        PutRequest {
            value: vec![7; bytes],
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn a_stream_is_split_into_its_messages() {
        let frame = |bytes, encoding| {
            let frame = encode(&put(bytes), encoding);
            frame.expect("a frame").to_vec()
        };
        let (gzip, plain) = (Encoding::Gzip, Encoding::Identity);
        // A stream with gzip may also contain uncompressed messages.
        let sent = [frame(900, gzip), frame(3, plain), frame(0, gzip)].concat();
        for step in 1..=sent.len() {
            let chunks: Vec<&[u8]> = sent.chunks(step).collect();
            let mut inbound = Inbound::new(body(&chunks), gzip, LIMIT, &remote());
            for want in [Some(put(900)), Some(put(3)), Some(put(0)), None] {
                let message = inbound.message::<PutRequest>().await;
                assert_eq!(message.expect("no error"), want, "in steps of {step}");
            }
        }
        let bomb = frame(10_000, gzip);
        for (broken, code) in [
            (&bomb[..], tonic::Code::ResourceExhausted),
            (&sent[..3], tonic::Code::Unknown),
        ] {
            let mut inbound = Inbound::new(body(&[broken]), gzip, LIMIT, &remote());
            let message = inbound.message::<PutRequest>().await;
            assert_eq!(message.expect_err("a refusal").code(), code);
        }
    }

    #[tokio::test]
    async fn a_read_cancelled_during_decompression_loses_no_message() {
        // Use the simulated scheduler, so that blocking work cannot finish before the first poll.
        SimScheduler::set(Some(SimScheduler::new(|| std::time::Duration::ZERO)));

        let dense = encode(&put(100_000), Encoding::Gzip).expect("a frame");
        assert!(dense.len() < 1000);
        let open = |_| Inbound::new(body(&[&dense]), Encoding::Gzip, 1 << 20, &remote());
        let mut streams: Vec<_> = (0..10).map(open).collect();
        for inbound in &mut streams {
            let message = inbound.message::<PutRequest>().now_or_never();
            assert!(
                message.is_none(),
                "the message must not be decompressed inline"
            );
        }
        while let Some(mut inbound) = streams.pop() {
            for want in [Some(put(100_000)), None] {
                let message = inbound.message::<PutRequest>().await;
                assert_eq!(message.expect("no error"), want);
            }
        }
        SimScheduler::set(None);
    }

    #[tokio::test]
    async fn reading_many_buffered_messages_yields_to_other_tasks() {
        let frame = encode(&put(0), Encoding::Identity).expect("a frame");
        let sent = frame.repeat(1000);
        let mut inbound = Inbound::new(body(&[&sent]), Encoding::Identity, LIMIT, &remote());
        let at_once = std::iter::from_fn(|| inbound.message::<PutRequest>().now_or_never());
        let read = at_once.take(1000).count();
        assert!((1..1000).contains(&read), "{read} messages");
        let message = inbound.message::<PutRequest>().await;
        assert_eq!(message.expect("no error"), Some(put(0)));
    }

    #[tokio::test]
    async fn a_stream_frees_its_buffer_after_a_message() {
        let long = encode(&put(1 << 20), Encoding::Identity).expect("a frame");
        // The first two bytes of the next message follow.
        let sent = [&long[..], &[0, 0]].concat();
        let mut inbound = Inbound::new(body(&[&sent]), Encoding::Identity, 2 << 20, &remote());
        let message = inbound.message::<PutRequest>().await;
        assert_eq!(message.expect("no error"), Some(put(1 << 20)));
        assert_eq!(inbound.gathered, b"\0\0"[..]);
        assert!(inbound.gathered.capacity() < 100);
    }

    #[tokio::test]
    async fn buffered_messages_are_charged_until_they_are_read() {
        let sent = encode(&put(900), Encoding::Identity).expect("a frame");
        let remote = remote();
        let mut inbound = Inbound::new(
            body(&[&sent.repeat(50)]),
            Encoding::Identity,
            LIMIT,
            &remote,
        );
        for unread in (0..50).rev() {
            let message = inbound.message::<PutRequest>().await;
            assert_eq!(message.expect("no error"), Some(put(900)));
            assert_eq!(remote.account().used(Kind::Requests) > 40_000, unread > 0);
        }
    }

    #[tokio::test]
    async fn long_messages_are_compressed_on_a_blocking_thread() {
        let mut random = fastrand::Rng::with_seed(1);
        let bytes: Vec<u8> = std::iter::repeat_with(|| random.u8(..))
            .take(LARGE_BYTES)
            .collect();
        let encoded = |length| Encoded {
            bytes: [&[0; PREFIX][..], &bytes[..length]].concat(),
            start: PREFIX,
        };
        let charge = || remote().account().charge(Kind::Responses);
        // Use the simulated scheduler, so that blocking work cannot finish before the first poll.
        SimScheduler::set(Some(SimScheduler::new(|| Duration::ZERO)));
        for (length, encoding, at_once) in [
            (LARGE_BYTES, Encoding::Identity, true),
            (LARGE_BYTES, Encoding::Gzip, false),
        ] {
            let packed = pack(encoded(length), encoding, charge()).now_or_never();
            assert_eq!(packed.is_some(), at_once, "{length} bytes, {encoding:?}");
        }
        let packed = pack(encoded(LARGE_BYTES), Encoding::Gzip, charge()).await;
        let remote = remote();
        let mut body = body(&[&packed.expect("a frame").0]);
        let mut received = Box::pin(receive(&mut body, Encoding::Gzip, 2 * LARGE_BYTES, &remote));
        assert!(received.as_mut().now_or_never().is_none());
        assert_eq!(received.await.expect("a message"), bytes);
        SimScheduler::set(None);
    }

    /// Returns the expected error. The compressed frame may itself exceed the limit, which gives another error.
    fn refusal_for(frame: &[u8], inflated: &str) -> String {
        let length = frame.len() - PREFIX;
        if length > LIMIT {
            format!(
                "ResourceExhausted: grpc: received message larger than max ({length} vs. {LIMIT})"
            )
        } else {
            inflated.to_string()
        }
    }

    #[test]
    fn decode_errors_have_gos_text() {
        let cases: &[(&[u8], &str)] = &[
            (b"\x0a\xff", "proto: cannot parse invalid wire-format data"),
            (b"\x02\x01a", "proto: cannot parse invalid wire-format data"),
        ];
        for (message, want) in cases {
            let status = decode::<PutRequest>(*message).expect_err("a refusal");
            assert_eq!(
                status.message(),
                format!("grpc: error unmarshalling request: {want}")
            );
        }
        type Named = kv_api::etcdserverpb::AuthUserGetRequest;
        let status = decode::<Named>(&b"\x0a\x02\xff\xfe"[..]).expect_err("a refusal");
        assert!(status.message().ends_with("contains invalid UTF-8"));
    }

    #[test]
    fn a_response_too_long_for_the_length_prefix_is_rejected() {
        assert_eq!(check_length(258).expect("a length"), [0, 0, 1, 2]);
        assert!(check_length(LONGEST_BYTES).is_ok());
        for length in [LONGEST_BYTES + 1, (1 << 32) + 7] {
            let status = check_length(length).expect_err("a refusal");
            assert_eq!(status.code(), tonic::Code::ResourceExhausted);
            let text =
                format!("grpc: trying to send message larger than max ({length} vs. 2147483647)");
            assert_eq!(status.message(), text);
        }
    }
}
