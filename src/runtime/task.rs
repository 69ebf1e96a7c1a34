//! Spawns boxed tasks, to keep the binary small.
//!
//! tokio instantiates the code of a task once for each of its schedulers, and moves the future several times while
//! spawning it. A boxed future is compiled once and is not moved. Without boxing, these copies were a third of the
//! binary, most of which is in memory while a server runs.

use std::future::Future;
use std::pin::Pin;

use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

pub type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

pub fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> Boxed<T> {
    Box::pin(task)
}

tokio::task_local! {
    static NAME: &'static str;
}

/// Boxes a background task, and gives it a name for the report of a panic.
pub fn named<T>(name: &'static str, task: impl Future<Output = T> + Send + 'static) -> Boxed<T> {
    boxed(NAME.scope(name, task))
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

/// Like `tokio::spawn`, but boxes the task.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(task))
}

/// The executor on which hyper spawns a task for each request.
#[derive(Clone, Copy)]
pub struct Executor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, task: F) {
        spawn(task);
    }
}
