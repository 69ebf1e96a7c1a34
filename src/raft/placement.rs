//! Decides on which thread the tasks of openraft run.
//!
//! In a cluster with several members, the tasks run on the consensus thread, so that no client and no long entry delays
//! a heartbeat. The only exception is the task that applies entries: it needs the store's lock, and stays on the main
//! thread.
//!
//! A cluster of one has no heartbeats, and each change of thread would add about 15 µs to a write. Its tasks therefore
//! start on the main thread. They move when a second member is added, and never move back.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use kv_runtime::task::{Boxed, boxed, for_openraft};
use kv_runtime::threads::{Threads, run_on};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

tokio::task_local! {
    /// The member's placement, set while openraft's code runs on the main thread. A task-local is needed because
    /// openraft's `spawn` has no argument that identifies the member.
    static CURRENT: Arc<Placement>;
}

pub(crate) struct Placement {
    threads: Threads,
    is_isolated: AtomicBool,
    isolated: Notify,
    /// Set when openraft has spawned its first task, which is the one that applies entries.
    has_applier: AtomicBool,
}

impl Placement {
    pub(crate) fn new(threads: Threads) -> Arc<Placement> {
        Arc::new(Placement {
            threads,
            is_isolated: AtomicBool::new(false),
            isolated: Notify::new(),
            has_applier: AtomicBool::new(false),
        })
    }

    /// Moves the tasks to the consensus thread, each before it is polled again.
    pub(crate) fn isolate(&self) {
        if !self.is_isolated.swap(true, Ordering::SeqCst) {
            self.isolated.notify_waiters();
        }
    }

    /// Returns true once openraft's tasks must move to the consensus thread. Until then, all run on the main thread.
    pub(crate) fn is_isolated(&self) -> bool {
        self.is_isolated.load(Ordering::SeqCst)
    }

    /// Calls `start`, in which openraft spawns its tasks. Must be called on the main thread.
    pub(crate) fn start(self: &Arc<Self>, start: impl FnOnce()) {
        CURRENT.sync_scope(self.clone(), start);
    }

    /// Runs `task` on the main thread until it ends or has to move.
    async fn run_movable<T: Send + 'static>(self: Arc<Self>, mut task: Boxed<T>) -> T {
        let result = {
            let mut isolated = pin!(self.isolated.notified());
            let mut is_registered = false;
            let here = poll_fn(|context| {
                // Subscribe to the signal to change threads only at the first poll. Once is enough, because a task's
                // waker does not change. It also saves time: each write polls about ten of openraft's tasks.
                if !std::mem::replace(&mut is_registered, true) {
                    let _ = isolated.as_mut().poll(context);
                }
                if self.is_isolated() {
                    Poll::Ready(None)
                } else {
                    task.as_mut().poll(context).map(Some)
                }
            });
            CURRENT.scope(self.clone(), here).await
        };
        match result {
            Some(result) => result,
            None => run_on(&self.threads.consensus, task).await,
        }
    }
}

/// Spawns a task of openraft.
pub(crate) fn spawn<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let task = boxed(task);
    match CURRENT.try_with(Arc::clone) {
        Ok(placement) if placement.has_applier.swap(true, Ordering::Relaxed) => {
            if placement.is_isolated() {
                for_openraft(&placement.threads.consensus, task)
            } else {
                for_openraft(&Handle::current(), boxed(placement.run_movable(task)))
            }
        }
        // Spawn the task on the current thread. Either it is the task that applies entries, which never moves, or the
        // task that spawns it has no further move ahead.
        _ => for_openraft(&Handle::current(), task),
    }
}

#[cfg(test)]
mod tests {
    use kv_runtime::threads::is_consensus_thread;
    use tokio::runtime::Handle;
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    type Queries = mpsc::UnboundedSender<oneshot::Sender<[bool; 2]>>;

    /// Spawns a task that reports whether it, and a task that it spawns, run on the consensus thread.
    fn spawn_reporter() -> Queries {
        let (queries, mut received) = mpsc::unbounded_channel::<oneshot::Sender<_>>();
        spawn(async move {
            while let Some(reply) = received.recv().await {
                let child = spawn(async { is_consensus_thread() }).await.unwrap();
                reply.send([is_consensus_thread(), child]).unwrap();
            }
        });
        queries
    }

    async fn query(queries: &Queries) -> [bool; 2] {
        let (reply, replied) = oneshot::channel();
        queries.send(reply).unwrap();
        replied.await.unwrap()
    }

    #[tokio::test]
    async fn all_tasks_but_the_applier_move_to_the_consensus_thread() {
        let placement = Placement::new(Threads::start(Handle::current(), 1).unwrap());
        let mut tasks = Vec::new();
        placement.start(|| tasks.extend([spawn_reporter(), spawn_reporter()]));
        assert_eq!(query(&tasks[1]).await, [false, false]);

        placement.isolate();
        assert_eq!(query(&tasks[0]).await, [false, false]);
        assert_eq!(query(&tasks[1]).await, [true, true]);
    }
}
