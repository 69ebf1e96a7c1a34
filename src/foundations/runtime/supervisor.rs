//! The supervisor starts the long-lived tasks of a member, reports their failures, and stops them group by group.
//!
//! A task fails if it returns a [`Fault`] or panics. The supervisor logs the task's name and the fault, and
//! [`Supervisor::failed`] returns. The server then stops all groups, in the order of [`Group`].

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use kv_interfaces::Fault;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, warn};

use super::task::{Boxed, Tracker, boxed};
use super::threads::Threads;

/// Tasks that stop together. The groups are listed in the order in which they stop.
#[derive(Clone, Copy, Debug)]
pub enum Group {
    /// Listeners that serve peers and health probes until the Raft node runs.
    Startup,
    /// Client and metrics listeners.
    Clients,
    /// The watch hub, lease expiry, compaction and the other tasks that client calls depend on.
    Background,
    /// Proposals, reads, pings, checkpoints and connections to other members.
    Node,
    /// Peer listeners.
    Peers,
    /// The stall checks. They have to detect a shutdown that hangs, so they run until the node is dropped.
    Stalls,
}

const GROUP_COUNT: usize = Group::Stalls as usize + 1;

/// Starts and stops the long-lived tasks of a member. All clones of a supervisor share the same tasks.
#[derive(Clone)]
pub struct Supervisor(Arc<Inner>);

struct Inner {
    threads: Threads,
    groups: [GroupState; GROUP_COUNT],
    /// The fault of the first task that failed.
    failure: watch::Sender<Option<Fault>>,
}

#[derive(Default)]
struct GroupState {
    stop: CancellationToken,
    tracker: Tracker,
    /// The tasks that end by themselves at shutdown, so that they can clean up. Locked only to add a task, or to abort
    /// all.
    graceful: Mutex<Vec<AbortHandle>>,
}

impl Supervisor {
    pub fn new(threads: Threads) -> Supervisor {
        Supervisor(Arc::new(Inner {
            threads,
            groups: Default::default(),
            failure: watch::Sender::new(None),
        }))
    }

    pub fn group(&self, group: Group) -> Tasks {
        Tasks {
            supervisor: self.clone(),
            threads: self.0.threads.clone(),
            stop: self.0.groups[group as usize].stop.clone(),
            group,
        }
    }

    /// Waits until a task of any group has failed, and returns the first fault.
    pub async fn failed(&self) -> Fault {
        let mut failure = self.0.failure.subscribe();
        let first = failure.wait_for(Option::is_some).await;
        let first = first.ok().and_then(|fault| (*fault).clone());
        first.expect("the supervisor holds the sender")
    }

    async fn supervise(self, name: &'static str, task: Boxed<Result<(), Fault>>) {
        let ended = AssertUnwindSafe(task).catch_unwind().await;
        let fault = match ended {
            Ok(Ok(())) => return debug!(task = name, "a server task ended"),
            Ok(Err(fault)) => fault,
            Err(_) => Fault::Stopped(format!("the task {name:?} panicked")),
        };

        error!(task = name, error = %fault, "a server task failed");
        self.0.failure.send_modify(|first| {
            first.get_or_insert(fault);
        });
    }
}

/// The return type of a supervised task: `()` if the task cannot fail, or else a `Result`.
pub trait Outcome: Send + 'static {
    fn into_result(self) -> Result<(), Fault>;
}

impl Outcome for () {
    fn into_result(self) -> Result<(), Fault> {
        Ok(())
    }
}

impl Outcome for Result<(), Fault> {
    fn into_result(self) -> Result<(), Fault> {
        self
    }
}

/// The supervisor's handle for one [`Group`]. Clones share the same tasks.
#[derive(Clone)]
pub struct Tasks {
    pub supervisor: Supervisor,
    pub threads: Threads,
    /// The token that is cancelled when this group of tasks has to stop.
    pub stop: CancellationToken,
    group: Group,
}

impl Tasks {
    /// Runs `task` on the main thread, and cancels it when the group stops.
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

    /// Like [`Tasks::spawn`], on the runtime of `thread`.
    pub fn spawn_on(
        &self,
        name: &'static str,
        thread: &Handle,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let task = self.stop.clone().run_until_cancelled_owned(task);
        self.start(name, thread, boxed(task.map(|_| Ok(()))));
    }

    /// Runs `task` on the current thread. The task has to end by itself when `stop` is cancelled, so it can clean up.
    pub fn spawn_graceful(
        &self,
        name: &'static str,
        task: impl Future<Output: Outcome> + Send + 'static,
    ) {
        self.spawn_graceful_on(name, &Handle::current(), task);
    }

    /// Like [`Tasks::spawn_graceful`], on the runtime of `thread`.
    pub fn spawn_graceful_on(
        &self,
        name: &'static str,
        thread: &Handle,
        task: impl Future<Output: Outcome> + Send + 'static,
    ) {
        let task = boxed(task.map(|outcome| outcome.into_result()));
        let handle = self.start(name, thread, task);
        self.state().graceful.lock().push(handle);
    }

    /// Waits until all tasks of this group have ended. The caller must first cancel the `stop` token.
    pub async fn finish(&self) {
        debug_assert!(self.stop.is_cancelled(), "the tasks would never end");
        self.state().tracker.finish().await;
    }

    /// Cancels `stop`, and waits up to `limit` for all tasks. Then aborts those that still run.
    pub async fn shut_down(&self, limit: Duration) {
        self.stop.cancel();
        if tokio::time::timeout(limit, self.finish()).await.is_err() {
            let left = self.state().tracker.count();
            warn!(
                tasks = left,
                "shutdown timeout: cancelling tasks that are still running"
            );
            self.abort();
            self.finish().await;
        }
    }

    /// Aborts the tasks from [`Tasks::spawn_graceful`] without waiting for their clean-up.
    pub fn abort(&self) {
        let handles = std::mem::take(&mut *self.state().graceful.lock());
        for handle in handles {
            handle.abort();
        }
    }

    fn start(
        &self,
        name: &'static str,
        thread: &Handle,
        task: Boxed<Result<(), Fault>>,
    ) -> AbortHandle {
        let _on_thread = thread.enter();
        let task = self.supervisor.clone().supervise(name, task);
        self.state().tracker.spawn(name, task).abort_handle()
    }

    fn state(&self) -> &GroupState {
        &self.supervisor.0.groups[self.group as usize]
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[tokio::test]
    async fn the_first_failure_of_any_group_is_reported() {
        let supervisor = Supervisor::new(Threads::current());
        for (group, text) in [(Group::Node, "first"), (Group::Peers, "second")] {
            let tasks = supervisor.group(group);
            let result: Result<(), Fault> = Err(Fault::Stopped(text.into()));
            tasks.spawn_graceful("failing", ready(result));
            tasks.shut_down(Duration::from_secs(600)).await;
        }
        assert_eq!(supervisor.failed().await.to_string(), "first");
    }

    #[tokio::test]
    async fn a_panic_is_reported_with_the_name_of_the_task() {
        async fn broken() {
            panic!("injected bug");
        }
        let supervisor = Supervisor::new(Threads::current());
        supervisor.group(Group::Node).spawn("pings", broken());
        let fault = supervisor.failed().await;
        assert_eq!(fault.to_string(), "the task \"pings\" panicked");
    }

    #[tokio::test(start_paused = true)]
    async fn a_shutdown_aborts_the_late_tasks_of_its_own_group_only() {
        let supervisor = Supervisor::new(Threads::current());
        let [mut client, mut peer] = [Group::Clients, Group::Peers].map(|group| {
            let (held, released) = oneshot::channel::<()>();
            supervisor.group(group).spawn_graceful("late", async move {
                let _held = held;
                pending::<()>().await;
            });
            released
        });
        let clients = supervisor.group(Group::Clients);
        clients.shut_down(Duration::from_secs(1)).await;
        assert_eq!(client.try_recv(), Err(TryRecvError::Closed));
        assert_eq!(peer.try_recv(), Err(TryRecvError::Empty));
    }
}
