//! The threads of a member that run async tasks. Each has its own single-threaded runtime.
//!
//! | thread | runs | never does |
//! |---|---|---|
//! | main | proposals, apply, the watch hub, background tasks | |
//! | `consensus` | openraft, and the connections to other members | take the store's lock |
//! | `monitor` | accepts clients; serves the metrics addresses; handles signals; detects stalls | wait for the store's lock or a disk |
//! | `clients-1` … | client connections. With `--threads=1`, the main thread serves them | |
//!
//! Simulations and most unit tests run all of this on one runtime: see [`Threads::current`].

use std::future::Future;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::time::TimeValLike;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::task::AbortOnDropHandle;

use super::task;
use super::task::boxed;

/// The name of the consensus thread.
const CONSENSUS: &str = "consensus";

/// Maximum number of connection threads. More would mostly compete for the store's lock, and each thread uses four of
/// the reserved file descriptors.
pub const MAX_CONNECTION_THREADS: usize = 32;

/// An idle blocking thread ends after this time. Until then, it keeps its free memory, which counts against the limit.
const BLOCKING_IDLE_TIME: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Threads {
    pub main: Handle,
    pub consensus: Handle,
    pub monitor: Handle,
    /// The threads that serve client connections. Never empty.
    pub connections: Arc<[Handle]>,
}

impl Threads {
    /// Starts all threads except the main thread, which must be the caller. They run until the process ends.
    pub fn start(main: Handle, connections: usize) -> io::Result<Threads> {
        // Only the monitor thread accepts signals. The kernel delivers a signal to one thread, and a thread that waits
        // for a disk could not handle it. New threads inherit the signal mask of the thread that starts them.
        let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM]);
        // Unblock the signals before the monitor thread starts: after a restart through `exec`, the process inherits
        // the previous signal mask.
        signals.thread_unblock()?;
        let monitor = start("monitor".into())?;
        signals.thread_block()?;

        let connections = match connections {
            0 | 1 => vec![main.clone()],
            count => (1..=count)
                .map(|number| start(format!("clients-{number}")))
                .collect::<io::Result<_>>()?,
        };

        Ok(Threads {
            main,
            consensus: start(CONSENSUS.into())?,
            monitor,
            connections: connections.into(),
        })
    }

    /// Uses the current runtime for everything.
    pub fn current() -> Threads {
        let current = Handle::current();
        Threads {
            main: current.clone(),
            consensus: current.clone(),
            monitor: current.clone(),
            connections: Arc::new([current]),
        }
    }

    /// Returns the main thread and the connection threads, without duplicates.
    pub fn serving(&self) -> impl Iterator<Item = &Handle> {
        let others = self.connections.iter();
        std::iter::once(&self.main).chain(others.filter(|runtime| runtime.id() != self.main.id()))
    }

    /// The number of tasks on all threads.
    pub fn tasks(&self) -> usize {
        let all = self.serving().chain([&self.consensus, &self.monitor]);
        all.map(|runtime| runtime.metrics().num_alive_tasks()).sum()
    }
}

/// Returns the default of `--threads`, based on the CPUs that affinity and cgroup allow this process to use.
pub fn default_connection_threads() -> usize {
    connection_threads_for(thread::available_parallelism().map_or(1, usize::from))
}

/// Returns one connection thread per CPU, minus one CPU for the main thread. With two CPUs, the result of 1 means that
/// the main thread serves connections: another thread would cost more in wake-ups than it gains.
fn connection_threads_for(cpus: usize) -> usize {
    (cpus - 1).clamp(1, MAX_CONNECTION_THREADS)
}

/// Builds a single-threaded runtime for the calling thread.
pub fn runtime() -> io::Result<Runtime> {
    seed_random_numbers();
    Builder::new_current_thread()
        .enable_all()
        .thread_name("blocking")
        .thread_keep_alive(BLOCKING_IDLE_TIME)
        .on_thread_start(seed_random_numbers)
        .build()
}

fn start(name: String) -> io::Result<Handle> {
    let runtime = runtime()?;
    let handle = runtime.handle().clone();
    spawn(&name, move || {
        seed_random_numbers();
        task::run(&runtime, std::future::pending::<()>());
    })?;
    Ok(handle)
}

/// Starts a thread. It ends when `work` returns, or with the process.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = thread::Builder::new().name(name.into());
    let work: Box<dyn FnOnce() + Send> = Box::new(work);
    thread.spawn(work).map(drop)
}

/// Seeds the random numbers of this thread from the operating system. By default their seed is the time since boot, so
/// two members could draw the same IDs.
fn seed_random_numbers() {
    fastrand::seed(RandomState::new().hash_one(()));
}

/// Returns the CPU time that all threads of this process have used.
pub fn cpu_time() -> Option<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_SELF).ok()?;
    let time = usage.user_time() + usage.system_time();
    Some(Duration::from_micros(time.num_microseconds() as u64))
}

pub fn is_consensus_thread() -> bool {
    thread::current().name() == Some(CONSENSUS)
}

/// Runs `work` on another thread, and returns its result. Dropping the future cancels the work. Never returns if that
/// thread has stopped.
pub async fn run_on<T: Send + 'static>(
    thread: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    match AbortOnDropHandle::new(thread.spawn(boxed(work))).await {
        Ok(result) => result,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => std::future::pending().await,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_is_one_connection_thread_on_up_to_two_cpus() {
        let threads = [1, 2, 3, 4, 16, 128].map(connection_threads_for);
        assert_eq!(threads, [1, 1, 2, 3, 15, 32]);
    }

    #[test]
    fn random_numbers_do_not_depend_on_the_clock() {
        let numbers = [(); 2].map(|()| {
            fastrand::seed(1);
            seed_random_numbers();
            fastrand::u64(..)
        });
        assert_ne!(numbers[0], numbers[1]);
    }
}
