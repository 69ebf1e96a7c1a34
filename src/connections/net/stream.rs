//! A connection over TCP, a Unix socket or TLS.

use std::io;
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio_rustls::TlsStream;

use super::url::Address;
use super::{hosts, tls};

/// The idle time before a TCP keepalive probe, and the interval between probes.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(30);

/// After this time, the next address of a host is tried too, as in Go.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(300);

/// Bytes needed to detect the protocol: HTTP/2 begins with `PRI`, and no HTTP/1 method does.
pub(crate) const FIRST_BYTES: usize = 3;

/// A TCP, Unix or TLS connection. An enum, so that reads and writes need no dynamic dispatch.
pub enum Stream {
    Tcp(TcpStream),
    Unix(PeekableUnix),
    Tls(Box<TlsStream<Stream>>),
}

impl Stream {
    /// Wraps an outgoing or accepted socket, and enables `TCP_NODELAY` and keepalive.
    pub(crate) fn tcp(stream: TcpStream) -> io::Result<Stream> {
        stream.set_nodelay(true)?;
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_AFTER)
            .with_interval(KEEPALIVE_AFTER);
        SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
        Ok(Stream::Tcp(stream))
    }

    pub(crate) fn unix(stream: UnixStream) -> Stream {
        Stream::Unix(PeekableUnix {
            first: [0; FIRST_BYTES],
            taken: 0,
            seen: 0,
            stream,
        })
    }

    /// Connects to `address`, from the local address `from` if it is given.
    pub(crate) async fn connect(address: &Address, from: Option<IpAddr>) -> io::Result<Stream> {
        match address {
            Address::Tcp(host) => {
                Stream::tcp(connect_any(hosts::resolve(host).await?, from).await?)
            }
            Address::Unix(path) => Ok(Stream::unix(UnixStream::connect(path).await?)),
        }
    }

    /// Waits for bytes, and copies them to `first` without consuming them. Returns their number, or 0 at the end of the
    /// stream.
    pub(crate) async fn peek(&mut self, first: &mut [u8; FIRST_BYTES]) -> io::Result<usize> {
        match self {
            Stream::Tcp(stream) => stream.peek(first).await,
            Stream::Unix(stream) => stream.peek(first).await,
            Stream::Tls(stream) => {
                let bytes = stream.fill_buf().await?;
                let seen = bytes.len().min(FIRST_BYTES);
                first[..seen].copy_from_slice(&bytes[..seen]);
                Ok(seen)
            }
        }
    }

    /// Lets the kernel discard the unsent bytes when the stream is dropped. By default, it keeps sending them for minutes.
    pub fn reset_on_drop(&self) -> io::Result<()> {
        match self {
            Stream::Tcp(stream) => SockRef::from(stream).set_linger(Some(Duration::ZERO)),
            Stream::Unix(_) => Ok(()),
            Stream::Tls(stream) => stream.get_ref().0.reset_on_drop(),
        }
    }

    /// Returns the peer's IP address. `None` for a Unix socket.
    pub(crate) fn remote(&self) -> Option<IpAddr> {
        self.ends().map(|(remote, _)| remote.ip())
    }

    /// Returns the remote and the local address.
    pub fn ends(&self) -> Option<(SocketAddr, SocketAddr)> {
        match self {
            Stream::Tcp(stream) => Some((stream.peer_addr().ok()?, stream.local_addr().ok()?)),
            Stream::Unix(_) => None,
            Stream::Tls(stream) => stream.get_ref().0.ends(),
        }
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Stream::Tcp(stream) => stream.as_fd(),
            Stream::Unix(unix) => unix.stream.as_fd(),
            Stream::Tls(stream) => stream.get_ref().0.as_fd(),
        }
    }
}

/// Tries the `addresses` in order, but only those with the same IP version as `from`. An attempt that is slow continues
/// beside the next ones, because its address may drop all packets.
async fn connect_any(
    mut addresses: Vec<SocketAddr>,
    from: Option<IpAddr>,
) -> io::Result<TcpStream> {
    addresses.retain(|address| from.is_none_or(|from| address.is_ipv4() == from.is_ipv4()));
    let mut addresses = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failed = io::Error::from(io::ErrorKind::AddrNotAvailable);

    loop {
        attempts.extend(addresses.next().map(|address| connect_to(address, from)));
        tokio::select! {
            biased;
            attempt = attempts.next() => match attempt {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => failed = error,
                None => return Err(failed),
            },
            () = tokio::time::sleep(NEXT_ADDRESS_AFTER), if addresses.len() > 0 => {}
        }
    }
}

async fn connect_to(address: SocketAddr, from: Option<IpAddr>) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let Some(from) = from {
        socket.bind(SocketAddr::new(from, 0))?;
    }
    socket.connect(address).await
}

/// Runs `$work` on the writer of a stream. The peeked bytes of a Unix socket concern only reads.
macro_rules! each {
    ($stream:expr, $io:ident => $work:expr) => {
        match $stream.get_mut() {
            Stream::Tcp($io) => $work,
            Stream::Unix(PeekableUnix { stream: $io, .. }) => $work,
            Stream::Tls($io) => $work,
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Tcp(io) => Pin::new(io).poll_read(cx, buffer),
            Stream::Unix(io) => Pin::new(io).poll_read(cx, buffer),
            Stream::Tls(io) => Pin::new(io).poll_read(cx, buffer).map_err(tls::reworded),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        each!(self, io => Pin::new(io).poll_write(cx, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, io => Pin::new(io).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, io => Pin::new(io).poll_shutdown(cx))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        each!(self, io => Pin::new(io).poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Stream::Tcp(io) => io.is_write_vectored(),
            Stream::Unix(io) => io.stream.is_write_vectored(),
            Stream::Tls(io) => io.is_write_vectored(),
        }
    }
}

/// A Unix socket that buffers its first bytes, because tokio's `UnixStream` has no `peek`.
pub struct PeekableUnix {
    first: [u8; FIRST_BYTES],
    /// How many of the peeked bytes in `first` the reader has consumed. The next read starts with `first[taken..seen]`.
    taken: usize,
    seen: usize,
    stream: UnixStream,
}

impl PeekableUnix {
    async fn peek(&mut self, first: &mut [u8; FIRST_BYTES]) -> io::Result<usize> {
        if self.seen < FIRST_BYTES {
            let read = self.stream.read(&mut self.first[self.seen..]).await?;
            if read == 0 {
                return Ok(0);
            }
            self.seen += read;
        }
        *first = self.first;
        Ok(self.seen)
    }
}

impl AsyncRead for PeekableUnix {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let left = &self.first[self.taken..self.seen];
        if left.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }

        let take = left.len().min(buffer.remaining());
        buffer.put_slice(&left[..take]);
        self.taken += take;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn peeked_bytes_are_read_again() {
        let (near, mut far) = UnixStream::pair().expect("two sockets");
        let mut stream = Stream::unix(near);
        let mut first = [0; FIRST_BYTES];
        far.write_all(b"PR").await.expect("buffer space");
        assert_eq!(stream.peek(&mut first).await.expect("bytes"), 2);
        far.write_all(b"I * HTTP").await.expect("buffer space");
        drop(far);
        assert_eq!(stream.peek(&mut first).await.expect("bytes"), 3);
        assert_eq!(&first, b"PRI");
        let mut all = String::new();
        stream.read_to_string(&mut all).await.expect("the rest");
        assert_eq!(all, "PRI * HTTP");
    }

    /// Returns a stream with unsent bytes, its other end, and the number of written bytes.
    async fn full_stream() -> (Stream, TcpStream, usize) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let address = listener.local_addr().expect("an address");
        let far = TcpStream::connect(address).await.expect("a connection");
        let (near, _) = listener.accept().await.expect("a connection");
        near.writable().await.expect("an open socket");
        let written = std::iter::from_fn(|| near.try_write(&[0; 4096]).ok()).sum();
        (Stream::Tcp(near), far, written)
    }

    #[tokio::test]
    async fn shutdown_delivers_all_bytes() {
        let (mut near, mut far, written) = full_stream().await;
        let close = async move { near.shutdown().await.expect("an open socket") };
        let mut all = Vec::new();
        let ((), read) = tokio::join!(close, far.read_to_end(&mut all));
        assert_eq!(read.expect("no reset"), written);
    }

    #[tokio::test]
    async fn a_silent_address_does_not_hide_the_next_one() {
        let listen = || {
            let socket = TcpSocket::new_v4().expect("a socket");
            socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
            socket.listen(0).expect("a listener")
        };
        let listeners = [listen(), listen()];
        let [silent, open] = listeners
            .each_ref()
            .map(|listener| listener.local_addr().expect("an address"));
        // With a full backlog, the kernel drops further attempts.
        let _queued = TcpStream::connect(silent).await.expect("a connection");
        let stream = connect_any(vec![silent, open], None)
            .await
            .expect("a connection");
        assert_eq!(stream.peer_addr().expect("an address"), open);
    }
}
