//! Implements openraft's state machine trait.
//!
//! openraft runs on the consensus thread, which must not take the store's lock. So the [`Adapter`] only queues the index
//! of committed entries. One task on the main thread reads them from the log, and applies them. openraft counts an entry as
//! applied once it is queued. That is safe, because it purges only entries that a snapshot covers.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{Stream, TryStreamExt};
use kv_base::Fault;
use kv_runtime::blocking::{blocking, discard};
use kv_runtime::threads::run_on;
use kv_storage::tables::Tables;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::apply::{Applier, Pause};
use super::install::Installer;
use super::snapshot;
use super::snapshot::Content;
use crate::log::entry::{LogId, Snapshot, SnapshotMeta, StoredMembership, Types};

/// A run of entries has about this many bytes: two full entries of small puts. Then the store's lock is released, so that
/// readers can run.
const RUN_BYTES: usize = 128 << 10;

/// While the storage engine is too far behind to accept writes, how often to check whether it has caught up.
const CAPACITY_CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// Work for the apply task. It holds no entries, so the queue stays small while apply lags.
#[derive(Default)]
struct Committed {
    /// The index after the last entry to apply.
    end: u64,
    /// These and `applied` are notified once the entries are applied.
    responders: Vec<ApplyResponder<Types>>,
    applied: Option<oneshot::Sender<()>>,
}

impl Applier {
    /// The apply task. Must run on the main thread.
    async fn apply_queued(self: Arc<Self>, mut queue: mpsc::UnboundedReceiver<Committed>) {
        let mut received = Vec::new();
        while queue.recv_many(&mut received, usize::MAX).await > 0 {
            let end = received.iter().map(|committed| committed.end).max();
            if let Err(fault) = self.apply_before(end.unwrap_or(0)).await {
                return self.fatal.stop(&fault);
            }
            for committed in received.drain(..) {
                committed
                    .responders
                    .into_iter()
                    .for_each(|responder| responder.send(()));
                if let Some(applied) = committed.applied {
                    applied.send(()).ok();
                }
            }
        }
    }

    /// Applies the entries before index `end`, which must be committed.
    pub(crate) async fn apply_before(&self, end: u64) -> Result<(), Fault> {
        let state = &self.state;
        let mut next = state
            .machine
            .read()
            .applied()
            .map_or(0, |last| last.index + 1);
        let (mut run, mut values) = (VecDeque::new(), None);
        while next < end || !run.is_empty() {
            if run.is_empty() {
                let failed = |reason: String| {
                    Fault::Stopped(format!("cannot read log entry {next}: {reason}"))
                };
                let read = self.log.read(next..end, RUN_BYTES).await;
                run = read.map_err(|error| failed(error.to_string()))?.into();
                let last = run.back().ok_or_else(|| failed("it is missing".into()))?;
                next = last.log_id.index() + 1;
            }
            match self.run(&mut run, values.take())? {
                None => continue,
                Some(Pause::Load(missing)) => {
                    // Apply does not queue behind the reads of clients.
                    let state = state.clone();
                    let load = move || {
                        missing.load_with_progress(&*state.tables, || {
                            state.loaded.fetch_add(1, Ordering::Relaxed);
                        })
                    };
                    values = Some(blocking(load).await);
                }
                Some(Pause::Full) => tokio::time::sleep(CAPACITY_CHECK_INTERVAL).await,
                Some(Pause::Yield) => tokio::task::yield_now().await,
            }
            if state.tables.has_ended() {
                // Nothing is lost, because the entries are in the log. A failure of the engine was already logged.
                return Err(Fault::Stopped("the storage engine is closed".into()));
            }
        }
        Ok(())
    }
}

pub(crate) struct Adapter {
    applier: Arc<Applier>,
    installer: Arc<Installer>,
    main: Handle,
    /// The queue of the apply task. It closes when this member stops.
    queue: mpsc::UnboundedSender<Committed>,
    /// The state that the engine had on disk at startup.
    opened: SnapshotMeta,
    /// True once openraft has finished its startup.
    has_started: Arc<AtomicBool>,
}

impl Adapter {
    /// Returns the adapter and the apply task, which the caller must run on the thread `main`.
    pub(crate) fn new(
        installer: Arc<Installer>,
        main: Handle,
        opened: SnapshotMeta,
    ) -> (Adapter, impl Future<Output = ()> + use<>) {
        let (queue, queued) = mpsc::unbounded_channel();
        let task = installer.applier.clone().apply_queued(queued);
        let adapter = Adapter {
            applier: installer.applier.clone(),
            installer,
            main,
            queue,
            opened,
            has_started: Arc::default(),
        };
        (adapter, task)
    }

    /// Returns a flag that the caller must set once openraft has finished its startup.
    pub(crate) fn has_started(&self) -> Arc<AtomicBool> {
        self.has_started.clone()
    }

    /// Describes the applied state as a snapshot.
    async fn capture(&self) -> io::Result<Snapshot<Content>> {
        let state = self.applier.state.clone();
        let meta = run_on(
            &self.main,
            async move { snapshot::meta(&state.machine.read()) },
        )
        .await?;
        Ok(Snapshot {
            meta,
            snapshot: Content(None),
        })
    }

    fn stop(&self, fault: Fault) -> io::Error {
        self.applier.fatal.stop(&fault);
        io::Error::other(fault.to_string())
    }
}

impl RaftStateMachine<Types> for Adapter {
    type SnapshotData = Content;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let meta = self.capture().await?.meta;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut committed = Committed::default();
        while let Some((entry, responder)) = entries.try_next().await? {
            committed.end = entry.log_id.index() + 1;
            committed.responders.extend(responder);
        }
        // If this member stops, its next start applies the entries.
        self.queue.send(committed).ok();
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            captured: Some(self.capture().await),
            tables: self.applier.state.tables.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        mut content: Content,
    ) -> io::Result<()> {
        let Some(received) = content.0.take() else {
            return Err(io::Error::other(
                "cannot install a snapshot that this member has created itself",
            ));
        };
        // The apply task must be idle while the state is replaced.
        let (applied, idle) = oneshot::channel();
        let last = Committed {
            applied: Some(applied),
            ..Committed::default()
        };
        self.queue.send(last).ok();
        idle.await
            .map_err(|_| io::Error::other("this member has stopped"))?;
        // Wait until queued log truncations are durable. Otherwise, a crash could leave the truncated entries next to
        // the installed snapshot.
        self.applier.log.wait_durable().await?;
        let (installer, meta) = (self.installer.clone(), meta.clone());
        let installed = blocking(move || installer.install(&meta, *received)).await;
        let old = installed.map_err(|fault| self.stop(fault))?;
        // Votes and appends wait until this function returns.
        discard(old);
        Ok(())
    }

    /// Returns a snapshot of the current state. During startup, returns the state before the replay of the log, because
    /// openraft may then purge the log up to the snapshot.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot<Content>>> {
        let mut snapshot = self.capture().await?;
        if !self.has_started.load(Ordering::Acquire) {
            snapshot.meta = self.opened.clone();
        }
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}

/// Builds a snapshot by flushing the engine up to the captured index. No data is copied: the snapshot only shows
/// openraft how far the log may be purged.
pub(crate) struct Builder {
    captured: Option<io::Result<Snapshot<Content>>>,
    tables: Arc<Tables>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Content;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot<Content>> {
        let used = || io::Error::other("the snapshot builder was already used");
        let snapshot = self.captured.take().ok_or_else(used)??;
        make_durable(&self.tables, &snapshot).await?;
        Ok(snapshot)
    }
}

/// Returns once the engine has durably stored all entries that `snapshot` covers.
async fn make_durable(tables: &Arc<Tables>, snapshot: &Snapshot<Content>) -> io::Result<()> {
    let tables = tables.clone();
    let flushed = blocking(move || tables.flush().map(|()| tables.flushed())).await;
    let flushed = flushed.map_err(|fault| io::Error::other(fault.to_string()))?;
    let upto = snapshot.meta.last_log_id.map_or(0, |id| id.index());
    assert!(
        upto <= flushed,
        "the engine ends at entry {flushed}, not {upto}"
    );
    Ok(())
}
