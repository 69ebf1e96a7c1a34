//! The threads that run TLS handshakes.
//!
//! A signature takes a millisecond, and a thousand clients may connect at once, for example after they restart. So
//! handshakes run on dedicated threads with a lower priority.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::task::Poll;
use std::{io, thread};

use kv_runtime::task;
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use super::accept::Endpoint;
use crate::Permits;
use crate::memory::Account;

/// The niceness of the handshake threads, so that threads with established connections have priority.
const NICENESS: i32 = 5;

/// Maximum number of handshake threads. More would only take CPU time from other work.
const MAX_THREADS: usize = 4;

static THREADS: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    Builder::new_multi_thread()
        .worker_threads(processors.div_ceil(2).min(MAX_THREADS))
        .thread_name("tls")
        .on_thread_start(|| {
            // On Linux this affects only the calling thread. If it fails, handshakes run at normal priority.
            let _ = rustix::process::setpriority_process(None, NICENESS);
        })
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

/// The queues for the handshakes of one kind of listener. A flood of clients must not delay a member with the same address.
struct Steps {
    /// One permit for each step of a handshake that may be ready to run. One address can use all threads.
    unsigned: Permits,
    /// The same for signed handshakes. Behind a flood of new ones, they would time out and waste their signature.
    signed: Permits,
}

impl Steps {
    fn of(endpoint: Endpoint) -> &'static Steps {
        static ALL: [OnceLock<Steps>; 3] = [const { OnceLock::new() }; 3];
        ALL[endpoint as usize].get_or_init(|| Steps {
            unsigned: Permits::new(2 * MAX_THREADS),
            signed: Permits::new(2 * MAX_THREADS),
        })
    }
}

/// Takes a permit of `client` for each poll of `handshake`, so that a flood does not delay other clients. A handshake
/// that waits for the network holds no permit. It sets `is_signed` in the step that answers the client's hello.
pub(crate) async fn in_steps<T>(
    endpoint: Endpoint,
    client: Arc<Account>,
    is_signed: Arc<AtomicBool>,
    handshake: impl Future<Output = T>,
) -> T {
    let mut handshake = pin!(handshake);
    loop {
        let steps = if is_signed.load(Ordering::Relaxed) {
            &Steps::of(endpoint).signed
        } else {
            &Steps::of(endpoint).unsigned
        };
        let permit = steps.acquire(&client).await;
        // Yield with the permit, so that the client's other handshakes move from the run queue to the semaphore.
        tokio::task::yield_now().await;
        let polled = poll_fn(|cx| Poll::Ready(handshake.as_mut().poll(cx))).await;
        drop(permit);
        if let Poll::Ready(result) = polled {
            return result;
        }
        // Wait until the handshake wakes this task.
        let mut next = Poll::Pending;
        poll_fn(|_| std::mem::replace(&mut next, Poll::Ready(()))).await;
    }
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

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::SeqCst;

    use tokio::sync::oneshot;

    use super::*;
    use crate::Remote;

    fn client(from: &str) -> Arc<Account> {
        Remote::new(from.into()).memory.clone()
    }

    #[tokio::test]
    async fn flood_of_handshakes_does_not_delay_another_address_or_a_peer() {
        let finished = Arc::new(AtomicUsize::new(0));
        let start = |endpoint, from: &str| {
            let finished = finished.clone();
            let handshake = async move { finished.fetch_add(1, SeqCst) };
            tokio::spawn(in_steps(endpoint, client(from), Arc::default(), handshake))
        };
        let _flood: Vec<_> = (0..200)
            .map(|_| start(Endpoint::Client, "10.0.0.1:1"))
            .collect();
        let peer = start(Endpoint::Peer, "10.0.0.1:1");
        assert!(start(Endpoint::Client, "10.0.0.2:1").await.unwrap() < 50);
        assert!(peer.await.unwrap() < 50);
    }

    #[tokio::test]
    async fn handshakes_that_wait_for_the_network_do_not_block_their_address() {
        let client = || client("10.0.0.3:1");
        let start = |_| {
            let (sender, received) = oneshot::channel::<()>();
            (
                sender,
                tokio::spawn(in_steps(
                    Endpoint::Client,
                    client(),
                    Arc::default(),
                    received,
                )),
            )
        };
        let slow: Vec<_> = (0..2 * MAX_THREADS).map(start).collect();
        tokio::spawn(in_steps(
            Endpoint::Client,
            client(),
            Arc::default(),
            async {},
        ))
        .await
        .unwrap();
        for (sender, handshake) in slow {
            sender.send(()).unwrap();
            handshake.await.unwrap().unwrap();
        }
    }

    #[tokio::test]
    async fn signed_handshake_ends_before_a_flood_of_new_ones() {
        let finished = Arc::new(AtomicUsize::new(0));
        let start = |is_signed: bool| {
            let finished = finished.clone();
            let handshake = async move { finished.fetch_add(1, SeqCst) };
            let is_signed = Arc::new(AtomicBool::new(is_signed));
            tokio::spawn(in_steps(
                Endpoint::Client,
                client("10.0.0.4:1"),
                is_signed,
                handshake,
            ))
        };
        let _flood: Vec<_> = (0..200).map(|_| start(false)).collect();
        assert!(start(true).await.unwrap() < 50);
    }
}
