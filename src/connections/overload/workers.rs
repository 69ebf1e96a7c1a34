//! Runs the jobs of clients on a limited number of blocking threads, in fair order.

use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, LazyLock, Weak};
use std::thread;
use std::time::Instant;

use kv_runtime::blocking::{SimScheduler, blocking, discard};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Account, FairQueue};

/// The workers for jobs that only compute.
static CPU: LazyLock<Workers> =
    LazyLock::new(|| Workers::new(thread::available_parallelism().map_or(1, NonZero::get)));

/// Runs `work`, which only computes, such as the encoding of a message. Uses a blocking thread if it `is_long`.
pub async fn convert<T: Send + 'static>(
    client: &Arc<Account>,
    is_long: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if is_long {
        CPU.run(client, work).await
    } else {
        work()
    }
}

/// The caller owns its job until it starts, so that a cancelled call frees it at once.
type Job = Mutex<Option<Box<dyn FnOnce() + Send>>>;

#[derive(Clone)]
pub struct Workers(Arc<Mutex<State>>);

struct State {
    threads: usize,
    /// The jobs that wait, and since when.
    queue: FairQueue<(Weak<Job>, Instant)>,
    /// The flow of each running job.
    running: Vec<u64>,
}

impl Workers {
    /// One flow can use all `threads`. A job cannot be interrupted, so as many further threads serve flows that have no
    /// running job.
    pub fn new(threads: usize) -> Workers {
        Workers(Arc::new(Mutex::new(State {
            threads,
            queue: FairQueue::new(),
            running: Vec::new(),
        })))
    }

    /// Runs `work` in the turn of `client`, and returns its result. If the future is dropped, `work` is dropped too,
    /// unless it has started.
    pub async fn run<T: Send + 'static>(
        &self,
        client: &Arc<Account>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if SimScheduler::current().is_some() {
            return blocking(work).await;
        }

        let (done, result) = oneshot::channel();
        let job: Arc<Job> = Arc::new(Mutex::new(Some(Box::new(move || {
            done.send(catch_unwind(AssertUnwindSafe(work))).ok();
        }))));

        let started = {
            let mut state = self.0.lock();
            let waiting = (Arc::downgrade(&job), Instant::now());
            state.queue.push(client.clone(), waiting);
            state.next()
        };
        if started.is_some() {
            discard(Worker {
                next: started,
                state: self.0.clone(),
            });
        }

        match result.await.expect("the job is kept until it has run") {
            Ok(done) => done,
            Err(panic) => resume_unwind(panic),
        }
    }
}

impl State {
    /// Takes the next job, if a thread may run it.
    fn next(&mut self) -> Option<(Arc<Account>, Weak<Job>)> {
        let running = &self.running;
        let threads = self.threads;
        if running.len() >= 2 * threads {
            return None;
        }

        let (client, (job, since)) = self
            .queue
            .pop_if(|client, _| running.len() < threads || !running.contains(&client.flow.id))?;
        client.flow.note_wait(since.elapsed());
        self.running.push(client.flow.id);
        Some((client, job))
    }
}

/// A place in [`State::running`], and its first job.
struct Worker {
    next: Option<(Arc<Account>, Weak<Job>)>,
    state: Arc<Mutex<State>>,
}

impl Drop for Worker {
    /// Runs jobs until none is left for this thread. A runtime that shuts down drops its blocking tasks without running
    /// them, and must not lose the place: other runtimes may share these workers.
    fn drop(&mut self) {
        while let Some((client, job)) = self.next.take() {
            let start = Instant::now();
            if let Some(work) = job.upgrade().and_then(|job| job.lock().take()) {
                work();
            }
            let took = start.elapsed();
            client.flow.note_work(took);

            let mut state = self.state.lock();
            let place = state.running.iter().position(|id| *id == client.flow.id);
            state.running.swap_remove(place.expect("the job has run"));
            state.queue.spend(&client, took.as_nanos() as u64);
            self.next = state.next();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::mpsc;

    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;
    use crate::testing::accounts;

    #[tokio::test]
    async fn long_jobs_of_one_flow_do_not_delay_another() {
        let ([noisy, quiet], workers) = (accounts(1 << 20), Workers::new(2));
        let (finish, jobs): (Vec<_>, Vec<_>) = (0..10)
            .map(|_| {
                let (finish, finished) = mpsc::channel::<()>();
                (finish, workers.run(&noisy, move || finished.recv().ok()))
            })
            .unzip();
        let mut jobs = pin!(join_all(jobs));
        assert!(jobs.as_mut().now_or_never().is_none());
        assert_eq!(workers.0.lock().running.len(), 2);
        assert_eq!(workers.run(&quiet, || 7).await, 7);
        drop(finish);
        jobs.await;
    }

    #[tokio::test]
    async fn a_cancelled_job_is_freed_and_never_runs() {
        let ([client], workers) = (accounts(1 << 20), Workers::new(1));
        let (finish, finished) = mpsc::channel::<()>();
        let mut first = pin!(workers.run(&client, move || finished.recv()));
        assert!(first.as_mut().now_or_never().is_none());
        let (ran, runs) = mpsc::channel();
        let cancelled = workers.run(&client, move || ran.send(()));
        assert!(cancelled.now_or_never().is_none());
        assert_eq!(runs.try_recv(), Err(mpsc::TryRecvError::Disconnected));
        drop(finish);
        assert_eq!(workers.run(&client, || 7).await, 7);
    }

    #[tokio::test]
    async fn a_caller_that_is_not_polled_holds_no_thread() {
        let ([client], workers) = (accounts(1 << 20), Workers::new(1));
        let mut forgotten = pin!(workers.run(&client, || ()));
        let _ = forgotten.as_mut().now_or_never();
        assert_eq!(workers.run(&client, || 7).await, 7);
    }
}
