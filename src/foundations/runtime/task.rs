//! Spawns tasks. Each task has a name, for the report of a panic, and an owner that stops it.
//!
//! | spawned with | owner | the task ends |
//! |---|---|---|
//! | [`spawn`] | the holder of its [`Task`] | when the `Task` is dropped |
//! | [`Set::spawn`] | the holder of the set | when the set is dropped |
//! | [`Tracker::spawn`] | the holder of the tracker, which waits for it | when the owner signals it, so that it can clean up |
//! | [`detach`] | the one connection, call or stream that it serves | with that connection, call or stream |
//!
//! The long-lived tasks of a member are started by its [`super::supervisor`], which also reports their failures.
//!
//! Other modules do not call tokio's functions for spawning. `src/.clippy.toml` enforces that.
//!
//! All tasks are boxed, to keep the binary small. tokio instantiates the code of a task once for each of its
//! schedulers, and moves the future several times while spawning it. Without boxing, these copies were a third of the
//! binary, most of which is in memory while a server runs.

#![expect(clippy::disallowed_types, reason = "this module wraps them")]

use std::future::Future;
use std::pin::Pin;

use futures_util::FutureExt;
use tokio::runtime::{Handle, Runtime};
use tokio::task::futures::TaskLocalFuture;
use tokio::task::{JoinError, JoinHandle, JoinSet};
use tokio_util::task::{AbortOnDropHandle, LocalPoolHandle, TaskTracker};

pub type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

pub fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> Boxed<T> {
    Box::pin(task)
}

tokio::task_local! {
    static NAME: &'static str;
}

fn named<T>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> TaskLocalFuture<&'static str, Boxed<T>> {
    NAME.scope(name, boxed(task))
}

/// The name of the current task, if it has one.
pub fn name() -> Option<&'static str> {
    NAME.try_with(|name| *name).ok()
}

/// Runs `task` to completion on this thread.
pub fn run<T>(runtime: &Runtime, task: impl Future<Output = T>) -> T {
    let task: Pin<Box<dyn Future<Output = T> + '_>> = Box::pin(task);
    runtime.block_on(task)
}

/// Owns a running task, and cancels it when dropped. Awaiting it returns the task's result.
pub type Task<T = ()> = AbortOnDropHandle<T>;

/// Spawns a task on the current thread.
pub fn spawn<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> Task<T> {
    spawn_on(name, &Handle::current(), task)
}

/// Like [`spawn`], on the runtime of `thread`.
pub fn spawn_on<T: Send + 'static>(
    name: &'static str,
    thread: &Handle,
    task: impl Future<Output = T> + Send + 'static,
) -> Task<T> {
    Task::new(thread.spawn(named(name, task)))
}

/// Like [`spawn`], for a future that cannot move between threads. `create` creates it on a thread of `pool`.
pub fn spawn_in_pool<F: Future<Output: Send + 'static> + 'static>(
    name: &'static str,
    pool: &LocalPoolHandle,
    create: impl FnOnce() -> F + Send + 'static,
) -> Task<F::Output> {
    Task::new(pool.spawn_pinned(move || NAME.scope(name, create())))
}

/// Spawns a task that serves one connection, call or stream, and ends with it.
pub fn detach<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) {
    detach_on(name, &Handle::current(), task);
}

/// Like [`detach`], on the runtime of `thread`.
pub fn detach_on<T: Send + 'static>(
    name: &'static str,
    thread: &Handle,
    task: impl Future<Output = T> + Send + 'static,
) {
    thread.spawn(named(name, task.map(drop)));
}

/// Tasks whose owner collects their results. Dropping the set cancels them.
pub struct Set<T = ()>(JoinSet<T>);

impl<T> Default for Set<T> {
    fn default() -> Set<T> {
        Set(JoinSet::new())
    }
}

impl<T: Send + 'static> Set<T> {
    pub fn spawn(&mut self, name: &'static str, task: impl Future<Output = T> + Send + 'static) {
        self.0.spawn(named(name, task));
    }

    /// Waits until any task ends. Returns `None` if the set is empty.
    pub async fn join_next(&mut self) -> Option<Result<T, JoinError>> {
        self.0.join_next().await
    }

    /// Returns the results of all tasks, in the order in which they end.
    pub async fn join_all(self) -> Vec<T> {
        self.0.join_all().await
    }
}

/// Tasks that are never cancelled: their owner signals them to end, and then waits. Clones share the same tasks.
#[derive(Clone, Default)]
pub struct Tracker(TaskTracker);

impl Tracker {
    pub fn spawn<T: Send + 'static>(
        &self,
        name: &'static str,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.0.spawn(named(name, task))
    }

    /// The number of running tasks.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Waits until all tasks have ended.
    pub async fn finish(&self) {
        self.0.close();
        self.0.wait().await;
    }
}

/// Spawns the task of a request, which hyper owns and stops itself.
pub fn for_hyper(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(task);
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_task_has_its_name_and_ends_with_its_owner() {
        let (report, reported) = oneshot::channel();
        let (held, released) = oneshot::channel::<()>();
        let task = spawn("example", async move {
            let _held = held;
            report.send(name()).expect("the test waits");
            std::future::pending::<()>().await;
        });
        assert_eq!(reported.await, Ok(Some("example")));
        drop(task);
        assert!(released.await.is_err());
    }
}
