//! The background tasks of a member, which end when it stops.

use std::future::Future;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::runtime::task::Tracker;
use crate::runtime::threads::Threads;

/// Spawns and stops the background tasks of a member. Clones share the same tasks.
#[derive(Clone)]
pub struct Tasks {
    pub threads: Threads,
    tracker: Tracker,
    pub stop: CancellationToken,
}

impl Tasks {
    pub fn new(threads: Threads) -> Tasks {
        Tasks {
            threads,
            tracker: Tracker::default(),
            stop: CancellationToken::new(),
        }
    }

    /// Runs `task` on the main thread, and cancels it when the member stops.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(name, &self.threads.main, task);
    }

    /// Like [`Tasks::spawn`], on the consensus thread. The task must not take the store's lock.
    pub fn spawn_consensus(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn_on(name, &self.threads.consensus, task);
    }

    /// Runs `task` on the current thread, and never cancels it. The task has to end when `stop` is cancelled.
    pub fn spawn_graceful<T: Send + 'static>(
        &self,
        name: &'static str,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.tracker.spawn(name, task)
    }

    /// Waits until all tasks have ended. Cancel `stop` first.
    pub async fn finish(&self) {
        debug_assert!(self.stop.is_cancelled(), "the tasks would never end");
        self.tracker.finish().await;
    }

    fn spawn_on(
        &self,
        name: &'static str,
        thread: &Handle,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let task = self.stop.clone().run_until_cancelled_owned(task);
        let _on_thread = thread.enter();
        self.tracker.spawn(name, task);
    }
}
