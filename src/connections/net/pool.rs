//! Distributes accepted connections over threads.
//!
//! A connection goes to the thread with the fewest connections, and stays there. That thread may be blocked, by a disk that
//! hangs or by a long log entry. Health checks and metrics must work then, and they share their port with gRPC. So the
//! accepting thread takes back a connection that has waited too long, and answers its probes itself.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use http_body::Body as _;
use http_body_util::{BodyExt, StreamBody};
use kv_runtime::task::{self, Boxed};
use kv_runtime::threads::run_on;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::http::{Connection, DynService};
use super::listen::Accepted;
use super::rpc::body::Body;
use super::{Bound, Remote, RequestBody, Service, Settings, listen};

/// How long a new connection waits for the thread that should serve it, before the accepting thread takes it back.
/// Kubernetes gives a probe one second by default.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(500);

/// A connection that still waits for its thread after this time is closed. Otherwise reconnecting clients would use up
/// the file descriptors. A connection that was taken back is closed after this time too: its client may ignore GOAWAY
/// or keep a stream open, and its traffic would delay the other work of the accepting thread.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(30);

/// Threads that serve connections. Each connection clones its thread's `Arc`, so the reference count is the load.
#[derive(Clone)]
pub struct Pool(Arc<[Arc<Handle>]>);

impl Pool {
    pub fn new(threads: &[Handle]) -> Pool {
        assert!(!threads.is_empty(), "a pool needs a thread");
        Pool(threads.iter().cloned().map(Arc::new).collect())
    }

    /// Like [`serve`](super::serve), but the calling thread only accepts connections. The pool's threads serve them.
    pub fn serve(
        self,
        bound: Bound,
        service: Arc<dyn DynService>,
        settings: Settings,
        stop: CancellationToken,
    ) -> Boxed<io::Result<()>> {
        let run =
            move |connection: Connection, socket: Accepted| self.hand_over(connection, socket);
        Box::pin(listen::serve_with(bound, service, settings, stop, run))
    }

    fn hand_over(
        &self,
        connection: Connection,
        socket: Accepted,
    ) -> impl Future<Output = ()> + Send + use<> {
        let thread = self.0.iter().min_by_key(|thread| Arc::strong_count(thread));
        let thread = thread.expect("a pool has a thread").clone();
        async move {
            // The pool thread and the accepting thread share this slot. The first one to take the connection serves it.
            let slot = Arc::new(Mutex::new(Some((connection, socket))));
            let offered = slot.clone();
            let (running, mut ended) = oneshot::channel::<()>();
            task::detach_on("pooled connection", &thread, async move {
                let taken = offered.lock().take();
                if let Some((connection, socket)) = taken {
                    listen::run(connection, socket).await;
                }
                drop(running);
            });

            if tokio::time::timeout(HAND_OVER_TIMEOUT, &mut ended)
                .await
                .is_ok()
            {
                return;
            }

            // Leave a plain HTTP/2 connection to its blocked thread: it always carries gRPC calls, which the accepting
            // thread cannot serve anyway.
            let waiting = slot.lock().take_if(|(_, socket)| !socket.is_plain_http2());
            match waiting {
                Some((connection, socket)) => {
                    let served = listen::run(Fallback::wrap(connection, &thread), socket);
                    let _ = tokio::time::timeout(ABANDON_TIMEOUT, served).await;
                }
                None => {
                    if tokio::time::timeout(ABANDON_TIMEOUT, &mut ended)
                        .await
                        .is_err()
                    {
                        let abandoned = slot.lock().take();
                        if abandoned.is_none() {
                            let _ = ended.await;
                        }
                    }
                }
            }
        }
    }
}

/// Serves a connection on the accepting thread, which answers only probes itself. Any other request still runs on the
/// blocked thread. The connection is then closed, so that the client reconnects.
struct Fallback {
    service: Arc<dyn DynService>,
    thread: Handle,
    close: CancellationToken,
}

impl Fallback {
    fn wrap(connection: Connection, thread: &Handle) -> Connection {
        let close = connection.stop.child_token();
        Connection {
            service: Arc::new(Fallback {
                service: connection.service,
                thread: thread.clone(),
                close: close.clone(),
            }),
            stop: close,
            ..connection
        }
    }
}

impl Service for Fallback {
    async fn call(&self, request: Request<RequestBody>, remote: Arc<Remote>) -> Response<Body> {
        if self.service.is_probe(&request) {
            let Ok(response) = self.service.clone().respond(request, remote).await;
            return response;
        }

        self.close.cancel();
        let service = self.service.clone();
        let client = remote.clone();
        let call = async move {
            let Ok(response) = service.respond(request, remote.clone()).await;
            response.map(|body| {
                if body.is_end_stream() {
                    body
                } else {
                    pipe(body, remote)
                }
            })
        };
        run_on(&self.thread, client.in_turns(Box::pin(call))).await
    }
}

/// A piped body is only one frame ahead of its connection, so that a slow client causes back-pressure at once.
const QUEUED_FRAMES: usize = 1;

/// Polls a response `body` in a task on the calling thread, and returns a body that receives its frames. A streaming
/// response does its work when it is polled, so that work then stays on this thread.
fn pipe(mut body: Body, remote: Arc<Remote>) -> Body {
    let (frames, received) = mpsc::channel(QUEUED_FRAMES);
    let forward = Box::pin(async move {
        while let Ok(capacity) = frames.reserve().await {
            let frame = tokio::select! {
                frame = body.frame() => frame,
                () = frames.closed() => None,
            };
            let Some(frame) = frame else {
                return;
            };
            capacity.send(frame);
        }
    });

    task::detach("response body", remote.in_turns(forward));
    Body::Stream(StreamBody::new(ReceiverStream::new(received)).boxed_unsync())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;
    use std::sync::mpsc::channel;
    use std::thread;

    use futures_util::{StreamExt, stream};
    use http_body::Frame;
    use kv_runtime::testing::wait::inject_delay;
    use kv_runtime::threads::Threads;
    use tempfile::TempDir;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;

    use super::*;
    use crate::Url;

    /// Responds with the name of the thread that polls the body.
    struct ThreadName;

    impl Service for ThreadName {
        async fn call(&self, _: Request<RequestBody>, _: Arc<Remote>) -> Response<Body> {
            let name = |()| format!("<{}>", thread::current().name().unwrap_or_default());
            let frames = stream::iter([()]).map(move |()| Ok(Frame::data(name(()).into())));
            Response::new(Body::forwarded(StreamBody::new(frames)))
        }

        fn is_probe(&self, request: &Request<RequestBody>) -> bool {
            request.uri().path() == "/health"
        }
    }

    /// Blocks its thread for a millisecond in each call, and counts the calls.
    #[derive(Default)]
    struct Slow(AtomicUsize);

    impl Service for Slow {
        async fn call(&self, _: Request<RequestBody>, _: Arc<Remote>) -> Response<Body> {
            inject_delay(Duration::from_millis(1));
            self.0.fetch_add(1, Relaxed);
            Response::new(Body::empty())
        }
    }

    async fn get(socket: &mut UnixStream, path: &str) {
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
    }

    async fn response(socket: &mut UnixStream) -> String {
        let mut text = Vec::new();
        while !text.ends_with(b"0\r\n\r\n") {
            assert_ne!(socket.read_buf(&mut text).await.unwrap(), 0);
        }
        String::from_utf8(text).unwrap()
    }

    fn bind(dir: &TempDir) -> (PathBuf, Bound, Settings) {
        let path = dir.path().join("socket:0");
        let url = Url::parse(&format!("unix://{}", path.display())).unwrap();
        let settings = Settings {
            is_essential: false,
            max_concurrent_streams: 10,
            keepalive_interval: Duration::ZERO,
            keepalive_timeout: Duration::ZERO,
            http1: true,
            http2: true,
            tls: None,
        };
        (path, Bound::bind(&url, false).unwrap(), settings)
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_ignores_goaway_does_not_stay_on_the_accepting_thread() {
        // No thread runs this runtime.
        let blocked = kv_runtime::threads::runtime().unwrap();
        let dir = TempDir::new().unwrap();
        let (path, bound, settings) = bind(&dir);
        let pool = Pool::new(std::slice::from_ref(blocked.handle()));
        let stop = CancellationToken::new();
        let served = tokio::spawn(pool.serve(bound, Arc::new(ThreadName), settings, stop.clone()));

        let mut socket = UnixStream::connect(&path).await.unwrap();
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        // Empty SETTINGS, then the HEADERS of `GET /`.
        let frames = b"\0\0\0\x04\0\0\0\0\0\0\0\x03\x01\x05\0\0\0\x01\x82\x86\x84";
        let sent = [&preface[..], &frames[..]].concat();
        socket.write_all(&sent).await.unwrap();
        // The first byte arrives when the connection has been taken back.
        let _ = socket.read_u8().await;
        let mut rest = Vec::new();
        let closed = tokio::time::timeout(2 * ABANDON_TIMEOUT, socket.read_to_end(&mut rest)).await;
        blocked.shutdown_background();
        assert!(closed.is_ok(), "the connection must be closed");

        stop.cancel();
        served.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn pipelined_requests_do_not_keep_a_thread_from_its_other_sockets() {
        const CALLS: usize = 64;
        let dir = TempDir::new().unwrap();
        let ((path, bound, settings), stop) = (bind(&dir), CancellationToken::new());
        let mut socket = UnixStream::connect(&path).await.unwrap();
        let requests = "GET / HTTP/1.1\r\nHost: x\r\n\r\n".repeat(CALLS);
        socket.write_all(requests.as_bytes()).await.unwrap();
        let (pool, slow) = (Pool::new(&[Handle::current()]), Arc::<Slow>::default());
        let served = tokio::spawn(pool.serve(bound, slow.clone(), settings, stop.clone()));

        let mut seen = 0;
        while seen < CALLS {
            // This returns when tokio has checked the sockets.
            tokio::task::yield_now().await;
            let before = std::mem::replace(&mut seen, slow.0.load(Relaxed));
            assert!(seen - before <= CALLS / 2, "from {before} to {seen}");
        }

        drop(socket);
        stop.cancel();
        served.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn blocked_thread_delays_all_requests_but_probes() {
        let threads = Threads::start(Handle::current(), 2).unwrap();
        let (unblock, blocked) = channel::<()>();
        threads.connections[0].spawn(async move { blocked.recv() });
        let dir = TempDir::new().unwrap();
        let ((path, bound, settings), stop) = (bind(&dir), CancellationToken::new());
        let pool = Pool::new(&threads.connections[..1]);
        let served = pool.serve(bound, Arc::new(ThreadName), settings, stop.clone());
        let served = threads.monitor.spawn(served);

        let mut socket = UnixStream::connect(&path).await.unwrap();
        get(&mut socket, "/health").await;
        assert!(response(&mut socket).await.contains("<monitor>"));
        get(&mut socket, "/other").await;
        drop(unblock);
        assert!(response(&mut socket).await.contains("<clients-1>"));
        assert_eq!(
            socket.read(&mut [0]).await.unwrap(),
            0,
            "the connection must be closed"
        );

        stop.cancel();
        served.await.unwrap().unwrap();
    }
}
