//! The threads that run TLS handshakes.
//!
//! A signature takes a millisecond, and a thousand clients may connect at once, for example after they restart. So
//! handshakes run on dedicated threads with a lower priority.

use std::sync::LazyLock;
use std::{io, thread};

use kv_runtime::{os, task};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

/// The niceness of the handshake threads, so that threads with established connections have priority.
const NICENESS: i32 = 5;

/// Maximum number of handshake threads. More would only take CPU time from other work.
const MAX_THREADS: usize = 4;

static THREADS: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    Builder::new_multi_thread()
        .worker_threads(processors.div_ceil(2).min(MAX_THREADS))
        .thread_name("tls")
        .on_thread_start(|| os::set_thread_niceness(NICENESS))
        .build()
});

/// Runs a handshake on the TLS threads. Dropping the future cancels the handshake.
pub(crate) async fn run<T: Send + 'static>(
    handshake: impl Future<Output = io::Result<T>> + Send + 'static,
) -> io::Result<T> {
    let threads = THREADS.as_ref().map_err(|error| {
        let text = format!("cannot start the threads for TLS handshakes: {error}");
        io::Error::new(error.kind(), text)
    })?;
    let running = task::spawn_on("TLS handshake", threads.handle(), handshake);
    running.await.map_err(io::Error::other)?
}

/// Cancels the handshake at `deadline`.
pub(crate) async fn until<T>(
    deadline: Instant,
    handshake: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let ended = tokio::time::timeout_at(deadline, handshake).await;
    ended.unwrap_or_else(|_| {
        let text = "tls: handshake timed out";
        Err(io::Error::new(io::ErrorKind::TimedOut, text))
    })
}
