//! Charges the request data that an HTTP/2 connection has received, but that no call has read yet.
//!
//! The HTTP/2 library buffers up to a whole flow-control window for each connection, and does not report how much it
//! holds. So [`Reader`] counts the DATA frames that come from the socket, and [`RequestBody`] subtracts those that a call
//! takes. If the budget does not allow the difference, the socket is not read until the calls have caught up.
//!
//! The library discards data for a call that has ended, which makes the count too high. So the count is reset whenever
//! all calls wait for more data, or have read everything: nothing is buffered then.
//!
//! The library also decodes all requests that it can read before the first of their calls runs and is charged. So one
//! poll of a connection reads only a few of them, and none while that many wait to start. The library also keeps the
//! last frames of ended calls while the socket is full. These are charged like unread request data.
//!
//! For a SETTINGS or GOAWAY frame of a few bytes, the library visits every stream of the connection. So a connection
//! that sends many of these frames is closed.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use kv_runtime::task;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};
use tracing::warn;

use super::Turns;
use super::memory::{CONNECTIONS, Charge, Kind, SMALL_BYTES};
use super::remote::Remote;

/// The timeout for receiving one gRPC message, or the body of another request.
pub const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// What the HTTP/2 library needs for each buffered frame, in addition to its payload.
pub(crate) const FRAME_OVERHEAD: usize = 256;

const PREFACE_BYTES: usize = 24;
const HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;

/// The limit on the SETTINGS and GOAWAY frames of a connection in one second. With 16,384 streams, each takes about
/// half a millisecond. grpc-go sends at most 22 in total, while it enlarges its windows.
const SWEEPS_PER_SECOND: usize = 32;

/// One poll of a connection stops reading after this many new calls. The decoded headers of a call can take 36 KiB.
const CALLS_PER_POLL: usize = 64;

/// Headers count as one more call for this many bytes. Each byte can be a field, which the HTTP/2 library decodes even
/// if the headers are already invalid.
const HEADER_BYTES_PER_CALL: usize = 1 << 10;

/// One poll also stops after this many DATA frames, so that the calls can take them. The HTTP/2 library closes a
/// connection with about 35,000 unread ones.
const FRAMES_PER_POLL: usize = 2048;

/// One read takes at most this many bytes after the current frame, so that it cannot contain thousands of calls.
const READ_AHEAD_BYTES: usize = 8 << 10;

/// What the HTTP/2 library keeps for an ended call until its status is sent: the stream, and the headers or trailers.
const ENDED_CALL_BYTES: usize = 2 << 10;

/// How often a connection that is paused for lack of memory checks whether it may read again.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A paused connection is closed if its calls read nothing for this long. They may be waiting for a frame that is still
/// in the socket.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The unread request data of one connection.
#[derive(Default)]
pub(crate) struct Unread {
    bytes: AtomicUsize,
    /// Counts the signs that a request body may have buffered data: see [`RequestBody::is_active`] and
    /// [`Arrival::has_data`]. Zero means that the calls of this connection have read all received data.
    busy: AtomicUsize,
    /// The number of calls that have ended since the last poll of the connection.
    ended: AtomicUsize,
    /// The number of calls that have not run yet, and so are not charged. They can wait for many [`Turns`].
    unstarted: AtomicUsize,
}

/// Runs the calls of one connection in its turns, and counts those that have not started or have ended.
#[derive(Clone)]
pub(crate) struct Calls(pub Arc<Unread>, pub Arc<Turns>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Calls {
    fn execute(&self, call: F) {
        let unread = self.0.clone();
        unread.unstarted.fetch_add(1, Relaxed);
        // Box the call first: it has kilobytes, and each combinator would copy it.
        let (mut call, mut has_started) = (task::boxed(call), false);
        let counted = poll_fn(move |cx| {
            if !std::mem::replace(&mut has_started, true) {
                unread.unstarted.fetch_sub(1, Relaxed);
            }
            ready!(call.as_mut().poll(cx));
            unread.ended.fetch_add(1, Relaxed);
            Poll::Ready(())
        });
        task::for_hyper(self.1.clone().run(counted));
    }
}

fn frame_bytes(payload: usize) -> usize {
    match payload {
        0 => 0,
        _ => payload + FRAME_OVERHEAD,
    }
}

/// The body of a request.
pub struct RequestBody {
    body: Incoming,
    /// The connection's count of unread bytes. `None` with HTTP/1, where the socket is read only on demand.
    unread: Option<Arc<Unread>>,
    /// False if the last poll of the body found no data, or reached its end.
    is_active: bool,
    arrival: Option<Arc<Arrival>>,
}

/// The waker of a request body that waits for data. It records that data has arrived, even if the call never polls the
/// body again.
struct Arrival {
    unread: Arc<Unread>,
    has_data: AtomicBool,
    call: AtomicWaker,
}

impl Unread {
    /// Updates the counter `busy` when one of the flags that it counts changes from `was` to `is`.
    fn count(&self, was: bool, is: bool) {
        match (was, is) {
            (false, true) => drop(self.busy.fetch_add(1, Relaxed)),
            (true, false) => drop(self.busy.fetch_sub(1, Relaxed)),
            _ => {}
        }
    }
}

impl Arrival {
    fn set(&self, has_data: bool) {
        self.unread
            .count(self.has_data.swap(has_data, Relaxed), has_data);
    }
}

impl Wake for Arrival {
    fn wake(self: Arc<Self>) {
        self.set(true);
        self.call.wake();
    }
}

impl Drop for Arrival {
    fn drop(&mut self) {
        self.set(false);
    }
}

type Polled = Poll<Option<Result<Frame<Bytes>, hyper::Error>>>;

impl RequestBody {
    /// Reads the whole body. Returns `None` if it exceeds `most` bytes, arrives too slowly, or the memory budget for
    /// requests is exhausted.
    pub async fn read(mut self, most: usize, remote: &Remote) -> Option<Bytes> {
        let (mut bytes, mut charge) = (BytesMut::new(), remote.memory.charge(Kind::Requests));
        let read = async {
            while let Some(frame) = self.frame().await {
                bytes.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
                charge
                    .resize(bytes.len())
                    .ok()
                    .filter(|_| bytes.len() <= most)?;
            }
            Some(())
        };
        tokio::time::timeout(RECEIVE_TIMEOUT, read).await.ok()??;
        Some(charge.attach(bytes.freeze()))
    }

    pub(super) fn new(body: Incoming, unread: Option<Arc<Unread>>) -> RequestBody {
        let mut body = RequestBody {
            body,
            unread,
            is_active: false,
            arrival: None,
        };
        body.set_active(true);
        body
    }

    fn set_active(&mut self, is_active: bool) {
        if let Some(unread) = &self.unread {
            unread.count(std::mem::replace(&mut self.is_active, is_active), is_active);
        }
    }

    /// Polls the body with an [`Arrival`] as the waker. That waker is allocated on first use, because most bodies never
    /// wait.
    fn poll_arrival(&mut self, cx: &mut Context<'_>) -> Polled {
        let Some(unread) = &self.unread else {
            return Poll::Pending;
        };
        let arrival = self.arrival.get_or_insert_with(|| {
            Arc::new(Arrival {
                unread: unread.clone(),
                has_data: AtomicBool::new(false),
                call: AtomicWaker::new(),
            })
        });
        arrival.call.register(cx.waker());
        let waker = Waker::from(arrival.clone());
        Pin::new(&mut self.body).poll_frame(&mut Context::from_waker(&waker))
    }
}

impl From<Incoming> for RequestBody {
    /// Wraps a body whose unread data is not counted.
    fn from(body: Incoming) -> RequestBody {
        RequestBody::new(body, None)
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        self.set_active(true);
        if let Some(arrival) = &self.arrival {
            arrival.set(false);
        }
        let mut polled = Pin::new(&mut self.body).poll_frame(cx);
        if polled.is_pending() {
            polled = self.poll_arrival(cx);
        }
        match (&polled, &self.unread) {
            (Poll::Ready(Some(Ok(frame))), Some(unread)) => {
                let taken = frame_bytes(frame.data_ref().map_or(0, Bytes::len));
                let subtract = |bytes: usize| bytes.saturating_sub(taken);
                unread.bytes.update(Relaxed, Relaxed, subtract);
            }
            _ => self.set_active(false),
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        self.set_active(false);
    }
}

/// Finds the frames in the bytes that a client sends.
struct Scanner {
    /// How many bytes remain of the HTTP/2 preface, or of the current frame's payload.
    skip: usize,
    /// The size in bytes of the DATA frame that is being received. It is counted as unread only once the frame is
    /// complete, because no call can read it earlier.
    pending: usize,
    header: [u8; HEADER_BYTES],
    header_len: usize,
    /// The numbers of HEADERS and DATA frames in the current poll of the connection.
    calls: usize,
    frames: usize,
    /// The number of SETTINGS and GOAWAY frames that [`Reader::limit_sweeps`] has not counted yet.
    sweeps: usize,
}

impl Scanner {
    fn new() -> Scanner {
        Scanner {
            skip: PREFACE_BYTES,
            pending: 0,
            header: [0; HEADER_BYTES],
            header_len: 0,
            calls: 0,
            frames: 0,
            sweeps: 0,
        }
    }

    /// Scans the next `bytes` from the socket. Returns the total size of the HTTP/2 DATA frames that these bytes
    /// complete.
    fn scan(&mut self, mut bytes: &[u8]) -> usize {
        let mut total = 0;
        while let Some(rest) = bytes.get(self.skip..) {
            total += std::mem::take(&mut self.pending);
            self.skip = 0;
            let count = rest.len().min(HEADER_BYTES - self.header_len);
            self.header[self.header_len..][..count].copy_from_slice(&rest[..count]);
            self.header_len += count;
            bytes = &rest[count..];
            if self.header_len < HEADER_BYTES {
                break;
            }
            let [high, middle, low, kind, ..] = self.header;
            self.header_len = 0;
            self.skip = u32::from_be_bytes([0, high, middle, low]) as usize;
            if matches!(kind, HEADERS | CONTINUATION) {
                self.calls += 1 + self.skip / HEADER_BYTES_PER_CALL;
            }
            self.sweeps += usize::from(matches!(kind, SETTINGS | GOAWAY));
            if kind == DATA {
                self.frames += 1;
                self.pending = frame_bytes(self.skip);
            }
        }
        self.skip -= bytes.len();
        total
    }
}

/// The stream of an HTTP/2 connection. Reads only while the budget allows the connection's unread data.
pub(crate) struct Reader<IO> {
    io: IO,
    remote: Arc<Remote>,
    unread: Arc<Unread>,
    scanner: Scanner,
    /// The estimated bytes of the calls that have ended while the socket was full. Written bytes are subtracted, so that
    /// it does not grow for a client that keeps reading large responses.
    unsent: usize,
    charge: Charge,
    pause: Option<Box<Pause>>,
    /// Wakes the connection while all connections are held.
    hold: Option<Pin<Box<Sleep>>>,
    /// True if the last read of the socket found no data. Only then is it certain that the HTTP/2 library has processed
    /// all received frames, and has created their request bodies.
    has_waited: bool,
    /// The number of SETTINGS and GOAWAY frames in the second after `sweeps_since`.
    sweeps: usize,
    sweeps_since: Instant,
}

/// The state of a connection whose socket is not read, because the memory budget does not cover its unread data.
struct Pause {
    /// The bytes of unread request data at the start of the pause. If the calls read some of them, the pause restarts.
    unread: usize,
    /// The connection is closed if the pause lasts until this time.
    deadline: Instant,
    retry: Pin<Box<Sleep>>,
}

impl<IO> Reader<IO> {
    pub(crate) fn new(io: IO, remote: Arc<Remote>, unread: Arc<Unread>) -> Reader<IO> {
        Reader {
            io,
            charge: remote.memory.charge(Kind::Unread),
            remote,
            unread,
            scanner: Scanner::new(),
            unsent: 0,
            pause: None,
            hold: None,
            has_waited: false,
            sweeps: 0,
            sweeps_since: Instant::now(),
        }
    }

    /// Fails if the last read has exceeded [`SWEEPS_PER_SECOND`].
    fn limit_sweeps(&mut self) -> io::Result<()> {
        let new = std::mem::take(&mut self.scanner.sweeps);
        if new > 0 && self.sweeps_since.elapsed() >= Duration::from_secs(1) {
            (self.sweeps, self.sweeps_since) = (0, Instant::now());
        }
        self.sweeps += new;
        if self.sweeps > SWEEPS_PER_SECOND {
            Err(io::Error::other("too many SETTINGS or GOAWAY frames"))
        } else {
            Ok(())
        }
    }

    /// Call this after each poll of the connection. `is_full` is true if the socket has not taken all pending frames.
    /// Fails if the connection must be closed.
    pub(crate) fn end_poll(&mut self, is_full: bool, cx: &mut Context<'_>) -> io::Result<()> {
        (self.scanner.calls, self.scanner.frames) = (0, 0);
        let ended = self.unread.ended.swap(0, Relaxed);
        let before = std::mem::take(&mut self.unsent);
        if is_full {
            self.unsent = before + ended * ENDED_CALL_BYTES;
        }
        // Do not leave the charge to the next read: the library may not read again while the socket is full.
        let was_paused = self.pause.is_some();
        if self.unsent.max(before) > 0 && self.poll_charge(cx)?.is_ready() && was_paused {
            // The pause has ended, and its timer no longer wakes the connection.
            cx.waker().wake_by_ref();
        }
        Ok(())
    }

    /// Waits until the memory budget covers the connection's unread request data. Fails if the connection's calls read
    /// nothing for [`PAUSE_TIMEOUT`].
    fn poll_charge(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let unread = self.unread.bytes.load(Relaxed) + self.unsent;
            // Round the unread bytes down, so that small requests do not change the memory charge.
            if self.charge.resize(unread - unread % SMALL_BYTES).is_ok() {
                self.pause = None;
                return Poll::Ready(Ok(()));
            }
            let now = Instant::now();
            self.pause.take_if(|pause| unread < pause.unread);
            let pause = self.pause.get_or_insert_with(|| {
                Box::new(Pause {
                    unread,
                    deadline: now + PAUSE_TIMEOUT,
                    retry: Box::pin(tokio::time::sleep(RETRY_INTERVAL)),
                })
            });
            if now >= pause.deadline {
                warn!(
                    remote = self.remote.address,
                    "closing a connection: the client sends requests but does not read its responses, and memory is short"
                );
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            ready!(pause.retry.as_mut().poll(cx));
            pause.retry.as_mut().reset(now + RETRY_INTERVAL);
        }
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for Reader<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if std::mem::replace(&mut self.has_waited, true) && self.unread.busy.load(Relaxed) == 0 {
            self.unread.bytes.store(0, Relaxed);
        }
        ready!(self.poll_charge(cx))?;
        while CONNECTIONS.are_held() {
            let sleep = || Box::pin(tokio::time::sleep(RETRY_INTERVAL));
            ready!(self.hold.get_or_insert_with(sleep).as_mut().poll(cx));
            self.hold = None;
        }
        if self.scanner.calls.max(self.unread.unstarted.load(Relaxed)) >= CALLS_PER_POLL
            || self.scanner.frames >= FRAMES_PER_POLL
        {
            // The connection is polled again after the other ready tasks, which include the new calls.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let (start, most) = (buffer.filled().len(), self.scanner.skip + READ_AHEAD_BYTES);
        let mut limited = AsyncReadExt::take(&mut self.io, most as u64);
        ready!(Pin::new(&mut limited).poll_read(cx, buffer))?;
        self.has_waited = false;
        let received = self.scanner.scan(&buffer.filled()[start..]);
        self.unread.bytes.fetch_add(received, Relaxed);
        let allowed = self.limit_sweeps();
        if allowed.is_err() {
            // A read that fails must not return bytes.
            buffer.set_filled(start);
        }
        Poll::Ready(allowed)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Reader<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.io).poll_write(cx, bytes))?;
        self.unsent = self.unsent.saturating_sub(written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::AsyncWriteExt;

    use super::*;

    fn frame(kind: u8, length: usize) -> Vec<u8> {
        let header = [&(length as u32).to_be_bytes()[1..], &[kind, 0, 0, 0, 0, 1]];
        [header.concat(), vec![0; length]].concat()
    }

    fn end_poll<IO>(reader: &mut Reader<IO>, is_full: bool) {
        let ended = reader.end_poll(is_full, &mut Context::from_waker(Waker::noop()));
        ended.expect("within the budget");
    }

    #[test]
    fn one_poll_reads_only_a_part_of_a_flood_of_calls() {
        let flood = [vec![b'P'; PREFACE_BYTES], frame(HEADERS, 3).repeat(10_000)].concat();
        let mut reader = Reader::new(&flood[..], Remote::new("@".into()), Arc::default());
        let mut buffer = vec![0; flood.len()];
        for _ in 0..3 {
            let read = reader.read(&mut buffer).now_or_never().expect("a new poll");
            assert!((1..2 * READ_AHEAD_BYTES).contains(&read.expect("bytes")));
            assert!(reader.read(&mut buffer).now_or_never().is_none());
            end_poll(&mut reader, false);
        }
    }

    #[tokio::test]
    async fn socket_is_not_read_until_a_flood_of_calls_has_started() {
        let (bytes, unread) = ([b'P'; PREFACE_BYTES], Arc::<Unread>::default());
        let mut reader = Reader::new(&bytes[..], Remote::new("@".into()), unread.clone());
        for _ in 0..CALLS_PER_POLL {
            let call = std::future::pending::<()>();
            hyper::rt::Executor::execute(&Calls(unread.clone(), Arc::default()), call);
        }
        let mut buffer = [0; PREFACE_BYTES];
        assert!(reader.read(&mut buffer).now_or_never().is_none());
        let read = reader.read(&mut buffer).await;
        assert_eq!(read.expect("the calls have started"), PREFACE_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn flood_of_frames_that_visit_all_streams_closes_the_connection() {
        for kind in [SETTINGS, GOAWAY] {
            let (near, mut far) = tokio::io::duplex(READ_AHEAD_BYTES);
            let mut reader = Reader::new(near, Remote::new("@".into()), Arc::default());
            far.write_all(&[b'P'; PREFACE_BYTES]).await.expect("open");
            for (millis, count, is_allowed) in [
                (0, SWEEPS_PER_SECOND, true),
                (1000, SWEEPS_PER_SECOND, true),
                (500, 1, false),
            ] {
                tokio::time::advance(Duration::from_millis(millis)).await;
                let frames = frame(kind, 8).repeat(count);
                far.write_all(&frames).await.expect("open");
                let read = reader.read(&mut [0; READ_AHEAD_BYTES]).await;
                assert_eq!(read.is_ok(), is_allowed, "after {millis} ms");
            }
        }
    }

    #[tokio::test]
    async fn ended_calls_are_charged_while_the_socket_is_full() {
        let (remote, unread) = (Remote::new("@".into()), Arc::<Unread>::default());
        let mut reader = Reader::new(tokio::io::sink(), remote.clone(), unread.clone());
        for _ in 0..64 {
            hyper::rt::Executor::execute(&Calls(unread.clone(), Arc::default()), async {});
        }
        while unread.ended.load(Relaxed) < 64 {
            tokio::task::yield_now().await;
        }
        end_poll(&mut reader, true);
        assert_eq!(remote.memory.used(Kind::Unread), 64 * ENDED_CALL_BYTES);
        let response = vec![0; 32 * ENDED_CALL_BYTES];
        reader.write_all(&response).await.expect("a sink");
        end_poll(&mut reader, true);
        assert_eq!(remote.memory.used(Kind::Unread), 32 * ENDED_CALL_BYTES);
        end_poll(&mut reader, false);
        assert_eq!(remote.memory.used(Kind::Unread), 0);
    }

    #[test]
    fn data_frames_count_when_complete_however_the_bytes_are_split() {
        let frames = [(4, 0), (DATA, 5), (DATA, 0), (1, 30), (DATA, 300)];
        let frames = frames.map(|(kind, length)| frame(kind, length));
        let bytes = [vec![b'P'; PREFACE_BYTES], frames.concat()].concat();
        let (last, before) = bytes.split_last().expect("not empty");
        for size in 1..=before.len() {
            let mut scanner = Scanner::new();
            let counted: usize = before.chunks(size).map(|chunk| scanner.scan(chunk)).sum();
            assert_eq!(counted, 5 + FRAME_OVERHEAD, "{size} bytes at a time");
            assert_eq!(scanner.scan(&[*last]), 300 + FRAME_OVERHEAD);
        }
    }

    #[test]
    fn long_headers_count_as_many_calls() {
        let mut scanner = Scanner::new();
        scanner.scan(&[b'P'; PREFACE_BYTES]);
        scanner.scan(&frame(HEADERS, 200));
        assert_eq!(scanner.calls, 1);
        scanner.scan(&frame(CONTINUATION, 60_000));
        assert!(scanner.calls > CALLS_PER_POLL / 2);
    }
}
