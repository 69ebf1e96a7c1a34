//! Listening sockets: binding, accepting and closing.
//!
//! Connections wait in the backlog until they are accepted, so a member can bind its addresses long before it is ready.
//! One task accepts, and one task serves each connection. The stop token ends all of them.

use std::error::Error;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use kv_interfaces::os_text;
use kv_overload::Remote;
use kv_overload::connections::{ClientAddress, Seldom, Slot, connection_limit};
use kv_runtime::task::{Boxed, Tracker, boxed};
use kv_runtime::{os, process_memory};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::http::{Connection, DynService, PREFACE, Settings};
use super::stream::{FIRST_BYTES, Stream};
use super::url::Url;

/// The listen backlog, at Linux's default maximum, because all clients may reconnect at once.
const BACKLOG: i32 = 4096;
/// The kernel takes no more bytes for a connection while it has this many that it cannot send yet. By default, it takes
/// 4 MiB. They count against a container's memory, but are not charged.
/// Bytes in flight are not limited, so a distant client keeps its throughput.
const KERNEL_UNSENT_BYTES: u32 = 128 << 10;

/// The receive buffer of a client's connection under a small memory limit. Linux doubles this value. By default, a buffer
/// grows to several MiB, which cgroup v2 counts against the container.
const SMALL_RECEIVE_BUFFER_BYTES: usize = 64 << 10;
/// A memory limit is small up to this size. Larger members keep the default, because a small buffer slows distant clients.
const SMALL_MEMORY_BYTES: usize = 192 << 20;

/// A socket that is bound, but does not accept connections yet.
pub struct Bound {
    socket: Listener,
    /// The address in the form that is logged.
    pub address: String,
    /// Whether the socket accepts plain connections, TLS connections, or both.
    pub is_plain: bool,
    pub is_secure: bool,
}

enum Listener {
    Tcp(std::net::TcpListener),
    /// The socket file is dropped before the socket: once the socket is closed, another file may reuse its inode
    /// number.
    Unix(Option<SocketFile>, std::os::unix::net::UnixListener),
}

impl Bound {
    /// Binds the address of `url`. The error reads like Go's.
    pub fn bind(url: &Url, reuse_port: bool) -> io::Result<Bound> {
        let address = address(url);
        let describe = |error: io::Error| {
            let network = if url.is_unix() { "unix" } else { "tcp" };
            let text = format!("listen {network} {address}: bind: {}", os_text(&error));
            io::Error::new(error.kind(), text)
        };

        let socket = if url.is_unix() {
            bind_unix(url.socket_file(), reuse_port).map_err(describe)?
        } else {
            Listener::Tcp(bind_tcp(url, reuse_port).map_err(describe)?)
        };

        Ok(Bound {
            socket,
            address,
            is_plain: !url.is_secure(),
            is_secure: url.is_secure(),
        })
    }

    /// Binds several addresses. Plain and encrypted connections may share one.
    pub fn bind_all(urls: &[Url], reuse_port: bool) -> io::Result<Vec<Bound>> {
        let mut all: Vec<Bound> = Vec::new();
        for url in urls {
            let address = address(url);
            let shared = all
                .iter_mut()
                .find(|bound| bound.address == address && bound.is_secure != url.is_secure());
            match shared {
                Some(bound) => (bound.is_plain, bound.is_secure) = (true, true),
                None => all.push(Bound::bind(url, reuse_port)?),
            }
        }
        Ok(all)
    }

    /// Returns the TCP port. The kernel chooses it if the URL has port 0.
    pub fn port(&self) -> Option<u16> {
        match &self.socket {
            Listener::Tcp(socket) => Some(socket.local_addr().ok()?.port()),
            Listener::Unix(..) => None,
        }
    }

    /// Duplicates the listening socket, so that a temporary server can accept connections on the same address.
    pub fn try_clone(&self) -> io::Result<Bound> {
        let socket = match &self.socket {
            Listener::Tcp(socket) => Listener::Tcp(socket.try_clone()?),
            // Only the original listener removes the socket file.
            Listener::Unix(_, socket) => Listener::Unix(None, socket.try_clone()?),
        };
        Ok(Bound {
            socket,
            address: self.address.clone(),
            ..*self
        })
    }
}

/// Returns the address to bind, without the scheme.
fn address(url: &Url) -> String {
    if url.is_unix() {
        url.socket_file().display().to_string()
    } else {
        url.address().to_string()
    }
}

fn bind_tcp(url: &Url, reuse_port: bool) -> io::Result<std::net::TcpListener> {
    let port: u16 = url
        .port()
        .parse()
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "invalid port"))?;
    // As in Go, an empty host means all addresses.
    let host = Some(url.host())
        .filter(|host| !host.is_empty())
        .unwrap_or("0.0.0.0");

    let mut addresses: Vec<SocketAddr> = match (host, port).to_socket_addrs() {
        Ok(addresses) => addresses.collect(),
        // Resolve `localhost` here if the system cannot: a container may have no /etc/hosts.
        Err(_) if url.host() == "localhost" => vec![(Ipv4Addr::LOCALHOST, port).into()],
        Err(error) => return Err(error),
    };
    addresses.sort_by_key(SocketAddr::is_ipv6);
    let address = *addresses
        .first()
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no such host"))?;

    if address.ip().is_unspecified() {
        // As in Go, a wildcard address listens on both IPv4 and IPv6. Falls back if the machine has no IPv6.
        let wildcard = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        if let Ok(socket) = bind_address(wildcard, reuse_port) {
            return Ok(socket);
        }
    }
    bind_address(address, reuse_port)
}

fn bind_address(address: SocketAddr, reuse_port: bool) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;

    // Go sets `SO_REUSEADDR` for every listener, so that old connections do not block a restart.
    // `--socket-reuse-address` therefore changes nothing.
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    if address.is_ipv6() {
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }

    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Binds a Unix socket, and replaces a stale socket file. With `reuse_port`, also replaces a file that is in use: the
/// previous process has released the data directory, but its listeners may still be closing.
fn bind_unix(path: PathBuf, reuse_port: bool) -> io::Result<Listener> {
    if !reuse_port && is_served(&path) {
        return Err(Errno::ADDRINUSE.into());
    }

    let _ = fs::remove_file(&path);
    let listener = std::os::unix::net::UnixListener::bind(&path)?;
    listener.set_nonblocking(true)?;
    Ok(Listener::Unix(SocketFile::of(path).ok(), listener))
}

fn is_served(path: &Path) -> bool {
    let connected = Socket::new(Domain::UNIX, Type::STREAM, None).and_then(|socket| {
        // Connect without blocking: if the socket's listen backlog is full, a blocking connect would wait.
        socket.set_nonblocking(true)?;
        socket.connect(&SockAddr::unix(path)?)
    });
    match connected {
        Ok(()) => true,
        Err(error) => error.kind() == io::ErrorKind::WouldBlock,
    }
}

/// Accepts connections until `stop`, then waits until all of them have ended.
pub fn serve(
    bound: Bound,
    service: Arc<dyn DynService>,
    settings: Settings,
    stop: CancellationToken,
) -> Boxed<io::Result<()>> {
    boxed(serve_with(bound, service, settings, stop, run))
}

/// Like [`serve`], but `run` creates the task for each connection.
pub(super) async fn serve_with<F: Future<Output = ()> + Send + 'static>(
    bound: Bound,
    service: Arc<dyn DynService>,
    settings: Settings,
    stop: CancellationToken,
    run: impl FnOnce(Connection, Accepted) -> F + Clone + Send + 'static,
) -> io::Result<()> {
    let connections = Tracker::default();
    let tls = settings.tls.clone().filter(|_| bound.is_secure);
    let is_plain = bound.is_plain;
    let start = |socket: Accepted, remote: Arc<Remote>| {
        let connection = Connection {
            service: service.clone(),
            settings: settings.clone(),
            remote,
            tls: tls.clone(),
            is_plain,
            stop: stop.clone(),
        };
        connections.spawn("connection", run.clone()(connection, socket));
    };

    // Report a failed listener at once. Waiting for its connections first would delay the report until `stop`.
    accept(bound.socket, settings.is_essential, &stop, start).await?;
    connections.finish().await;
    Ok(())
}

/// Serves a connection on the calling thread until it ends.
pub(super) async fn run(connection: Connection, socket: Accepted) {
    let remote = connection.remote.address.clone();
    let served = match socket.register() {
        Ok(stream) => boxed(connection.run(stream)).await,
        Err(error) => Err(error.into()),
    };
    let Err(error) = served else { return };

    static WARNINGS: Seldom = Seldom::new();
    match protocol_error(&*error).filter(|_| WARNINGS.is_due()) {
        Some(error) => {
            warn!(remote, error = %error, "closed a connection after a protocol error; check this client")
        }
        None => debug!(remote, error = %error, "client connection failed"),
    }
}

/// Returns the cause of `error`, if the client has violated HTTP.
fn protocol_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source()).find(|error| {
        error.downcast_ref().is_some_and(hyper::Error::is_parse)
            || error.downcast_ref().is_some_and(h2::Error::is_library)
            || error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::InvalidData)
    })
}

async fn accept(
    listener: Listener,
    is_essential: bool,
    stop: &CancellationToken,
    start: impl Fn(Accepted, Arc<Remote>),
) -> io::Result<()> {
    let limit = connection_limit();
    let has_small_buffers = !is_essential && process_memory::limit() <= SMALL_MEMORY_BYTES;
    let acceptor = Acceptor::new(listener)?;

    loop {
        let stream = tokio::select! {
            stream = acceptor.accept() => stream,
            () = stop.cancelled() => return Ok(()),
        };
        let (stream, address) = match stream {
            Ok(accepted) => accepted,
            Err(error) if is_transient(&error) => {
                warn!(error = %os_text(&error), "failed to accept a connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
            Err(error) => return Err(error),
        };

        if has_small_buffers && let Accepted::Tcp(socket) = &stream {
            SockRef::from(socket)
                .set_recv_buffer_size(SMALL_RECEIVE_BUFFER_BYTES)
                .ok();
        }

        let ip = address.map(|address| address.ip());
        if let Some(slot) = Slot::open(ClientAddress { ip, is_essential }, limit) {
            let address = address.map_or("@".into(), |address| address.to_string());
            start(stream, Remote::accepted(address, Some(Arc::new(slot))));
        }
    }
}

/// Raises the soft limit of open files to the hard limit, as Go programs do. The default is low only for the sake of
/// programs that use `select`.
pub fn raise_file_limit() {
    /// macOS reports no hard limit, but guarantees only this many files.
    const OPEN_MAX: u64 = 10_240;

    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum.or(Some(OPEN_MAX)),
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        debug!(error = %error, "cannot raise the limit of open files; keeping the current limit");
    }
}

/// Returns true unless the listening socket itself is broken. Linux also reports the network errors of a new connection
/// and the refusals of a firewall through `accept`, so no list of the harmless errors would be complete.
fn is_transient(error: &io::Error) -> bool {
    const BROKEN: [Errno; 3] = [Errno::BADF, Errno::INVAL, Errno::NOTSOCK];
    Errno::from_io_error(error).is_some_and(|errno| !BROKEN.contains(&errno))
}

/// An accepted connection that is not assigned to a thread yet.
pub(super) enum Accepted {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

impl Accepted {
    /// Returns true if the client has sent the preface of HTTP/2 over plain TCP.
    pub(crate) fn is_plain_http2(&self) -> bool {
        let mut first = [0; FIRST_BYTES];
        matches!(self, Accepted::Tcp(socket) if socket.peek(&mut first).is_ok() && first == *PREFACE)
    }

    /// Registers the socket with the runtime of the calling thread.
    fn register(self) -> io::Result<Stream> {
        match self {
            Accepted::Tcp(socket) => {
                os::limit_unsent_bytes(&socket, KERNEL_UNSENT_BYTES);
                Stream::tcp(TcpStream::from_std(socket)?)
            }
            Accepted::Unix(socket) => Ok(Stream::unix(UnixStream::from_std(socket)?)),
        }
    }
}

enum Acceptor {
    Tcp(TcpListener),
    Unix {
        _file: Option<SocketFile>,
        listener: UnixListener,
    },
}

/// Removes the socket file on drop, unless another file has replaced it.
struct SocketFile {
    path: PathBuf,
    id: (u64, u64),
}

impl SocketFile {
    fn of(path: PathBuf) -> io::Result<SocketFile> {
        let id = file_id(&path)?;
        Ok(SocketFile { path, id })
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if file_id(&self.path).is_ok_and(|id| id == self.id) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Returns the inode and device numbers.
fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    let found = fs::symlink_metadata(path)?;
    Ok((found.ino(), found.dev()))
}

impl Acceptor {
    fn new(listener: Listener) -> io::Result<Acceptor> {
        Ok(match listener {
            Listener::Tcp(listener) => Acceptor::Tcp(TcpListener::from_std(listener)?),
            Listener::Unix(file, listener) => Acceptor::Unix {
                _file: file,
                listener: UnixListener::from_std(listener)?,
            },
        })
    }

    async fn accept(&self) -> io::Result<(Accepted, Option<SocketAddr>)> {
        match self {
            Acceptor::Tcp(listener) => {
                let (stream, address) = listener.accept().await?;
                // Report an IPv4 client by its IPv4 address, not by the IPv4-mapped IPv6 address.
                let address = SocketAddr::new(address.ip().to_canonical(), address.port());
                let socket = Accepted::Tcp(stream.into_std()?);
                Ok((socket, Some(address)))
            }
            Acceptor::Unix { listener, .. } => {
                let (stream, _) = listener.accept().await?;
                Ok((Accepted::Unix(stream.into_std()?), None))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn only_a_broken_socket_ends_the_listener() {
        for errno in [Errno::HOSTUNREACH, Errno::PERM, Errno::MFILE] {
            assert!(is_transient(&io::Error::from(errno)), "{errno}");
        }
        assert!(!is_transient(&io::Error::from(Errno::INVAL)));
    }

    #[tokio::test]
    async fn kernel_holds_few_bytes_for_a_client_that_does_not_read() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let _client = std::net::TcpStream::connect(address).expect("a connection");
        let (socket, _) = listener.accept().expect("a connection");
        socket.set_nonblocking(true).expect("a socket");
        let Ok(Stream::Tcp(stream)) = &Accepted::Tcp(socket).register() else {
            panic!("the socket must be registered");
        };
        stream.writable().await.expect("an open socket");
        let taken: usize = std::iter::from_fn(|| stream.try_write(&[0; 4096]).ok()).sum();
        // This includes the receive buffer of the client.
        assert!(taken < 1 << 20, "{taken} bytes");
    }

    #[test]
    fn unix_socket_in_use_is_replaced_only_with_reuse_port() {
        let temporary = tempfile::tempdir().expect("a directory");
        let path = temporary.path().join("socket");
        let url = Url::parse(&format!("unix://{}", path.display())).expect("an address");
        // A stale socket file, as a killed process leaves it.
        drop(UnixListener::bind(&path).expect("a socket"));
        let first = Bound::bind(&url, false).expect("the socket is unused");
        let refused = Bound::bind(&url, false)
            .err()
            .map(|error| error.to_string());
        let text = "bind: address already in use";
        assert_eq!(
            refused,
            Some(format!("listen unix {}: {text}", path.display()))
        );
        UnixStream::connect(&path).expect("the socket file still exists");

        let successor = Bound::bind(&url, true).expect("reuse_port allows a second bind");
        drop(first);
        UnixStream::connect(&path).expect("the second listener keeps the socket file");
        drop(successor);
        assert!(!path.exists());
    }
}
