//! The background tasks of a member, which end when it stops.

use std::future::Future;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::runtime::task::boxed;
use crate::runtime::threads::Threads;

/// Spawns and stops the background tasks of a member. Clones share the same tasks.
#[derive(Clone)]
pub struct Tasks {
    pub threads: Threads,
    /// Shutdown waits for the tasks in this tracker.
    pub tracker: TaskTracker,
    pub stop: CancellationToken,
}

impl Tasks {
    pub fn new(threads: Threads) -> Tasks {
        Tasks {
            threads,
            tracker: TaskTracker::new(),
            stop: CancellationToken::new(),
        }
    }

    /// Runs `task` on the main thread until the member stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(&self.threads.main, task);
    }

    /// Runs `task` on the consensus thread until the member stops. The task must not take the store's lock.
    pub fn spawn_consensus(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(&self.threads.consensus, task);
    }

    fn spawn_on(&self, thread: &Handle, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.stop.clone().run_until_cancelled_owned(task);
        self.tracker.spawn_on(boxed(task), thread);
    }
}
