//! Groups of named server tasks: spawns them, reports their failures, and waits for them at shutdown.

use std::future::Future;
use std::time::Duration;

use tokio::runtime::Handle;
use tracing::error;
use tracing::warn;

use crate::error::Fault;
use crate::runtime::task;

/// Tasks that are shut down together.
#[derive(Default)]
pub struct Tasks {
    running: task::Set<(&'static str, Result<(), Fault>)>,
}

impl Tasks {
    pub fn spawn(
        &mut self,
        name: &'static str,
        task: impl Future<Output = Result<(), Fault>> + Send + 'static,
    ) {
        self.running.spawn(name, async move { (name, task.await) });
    }

    /// Like [`Tasks::spawn`], on the runtime of `thread`.
    pub fn spawn_on(
        &mut self,
        name: &'static str,
        thread: &Handle,
        task: impl Future<Output = Result<(), Fault>> + Send + 'static,
    ) {
        let _on_thread = thread.enter();
        self.spawn(name, task);
    }

    /// Waits until a task fails, and returns its name and the fault.
    pub async fn failed(&mut self) -> (&'static str, Fault) {
        loop {
            match self.running.join_next().await {
                Some(Ok((_, Ok(())))) => {}
                Some(Ok((name, Err(fault)))) => return (name, fault),
                Some(Err(error)) => return ("task", Fault::Stopped(error.to_string())),
                None => std::future::pending().await,
            }
        }
    }

    /// Waits up to `limit` for all tasks, then cancels those that still run.
    pub async fn finish(mut self, limit: Duration) {
        let all = async {
            while let Some(ended) = self.running.join_next().await {
                if let Ok((name, Err(fault))) = ended {
                    error!(task = name, error = %fault, "a server task failed during shutdown");
                }
            }
        };
        if tokio::time::timeout(limit, all).await.is_err() {
            let left = self.running.count();
            warn!(
                tasks = left,
                "shutdown timeout: cancelling tasks that are still running"
            );
            self.running.shutdown().await;
        }
    }
}
