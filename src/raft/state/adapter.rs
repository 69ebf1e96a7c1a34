//! Implements openraft's state machine trait.
//!
//! Entries that were applied on the fast path (`sole_voter.rs`) are skipped when openraft delivers them.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{FutureExt, Stream, StreamExt};
use kv_base::Fault;
use kv_runtime::blocking::{blocking, discard};
use kv_storage::buffer::Tables;
use openraft::storage::RaftStateMachine;
use openraft::{OptionalSend, RaftSnapshotBuilder};

use super::apply::{Applier, Item, Pause};
use super::install::Installer;
use super::snapshot;
use super::snapshot::Content;
use crate::log::entry::{LogId, Snapshot, SnapshotMeta, StoredMembership, Types};
use crate::log::{decoded_bytes, entry};

/// How many proposals are applied before the store's lock is released, so that readers can run. The value equals two
/// full log entries.
const PROPOSALS_PER_LOCK: usize = 512;

/// An entry counts as at least one proposal for this many decoded bytes. So a run ends once it has 8 MiB of them.
const BYTES_PER_PROPOSAL: usize = 16 << 10;

/// While the storage engine is too far behind to accept writes, how often to check whether it has caught up.
const CAPACITY_CHECK_INTERVAL: Duration = Duration::from_millis(1);


fn weight((entry, _): &Item) -> usize {
    let batch = entry.payload.batch.as_ref();
    let proposals = batch.map_or(1, |batch| batch.proposals().len());
    let encoded = batch.map_or(0, |batch| batch.encoded_len());
    proposals.max((encoded + decoded_bytes(entry)) / BYTES_PER_PROPOSAL)
}

pub(crate) struct Adapter {
    applier: Arc<Applier>,
    installer: Arc<Installer>,
    /// The last entry that openraft knows to be applied.
    last: Option<LogId>,
    /// The state that the engine had on disk at startup.
    opened: SnapshotMeta,
    /// True once openraft has finished its startup.
    has_started: Arc<AtomicBool>,
}

impl Adapter {
    pub(crate) fn new(
        applier: Arc<Applier>,
        installer: Arc<Installer>,
        opened: SnapshotMeta,
    ) -> Adapter {
        let last = applier.state.machine.read().applied();
        Adapter {
            last: last.as_ref().map(entry::log_id_from),
            applier,
            installer,
            opened,
            has_started: Arc::default(),
        }
    }

    /// Returns a flag that the caller must set once openraft has finished its startup.
    pub(crate) fn has_started(&self) -> Arc<AtomicBool> {
        self.has_started.clone()
    }

    /// Describes the state as a snapshot at `last`.
    ///
    /// The state may be ahead of `last` because of the fast path, which never changes the membership. That is harmless.
    /// The receiver takes its log position from the data itself. The sender relies on `last`, so at worst it sends
    /// entries that the receiver already has.
    fn capture(&self) -> io::Result<Snapshot<Content>> {
        let mut meta = snapshot::meta(&self.applier.state.machine.read())?;
        debug_assert!(self.last <= meta.last_log_id, "not applied yet");
        meta.last_log_id = self.last;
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
        let meta = snapshot::meta(&self.applier.state.machine.read())?;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<Item>> + Unpin + OptionalSend,
    {
        while let Some(first) = entries.next().await {
            let first = first?;
            let mut weight = weight(&first);
            let mut run = vec![first];
            while weight < PROPOSALS_PER_LOCK
                && let Some(Some(next)) = entries.next().now_or_never()
            {
                let next = next?;
                weight += self::weight(&next);
                run.push(next);
            }
            self.last = run.last().map(|(entry, _)| entry.log_id);
            let (mut run, mut values) = (VecDeque::from(run), None);
            loop {
                let paused = self.applier.run(&mut run, values.take());
                let state = &self.applier.state;
                match paused.map_err(|fault| self.stop(fault))? {
                    None => break,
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
                    // Fail if the engine is closed. Nothing is lost, because the entries are in the log. A failure of
                    // the engine was already logged.
                    return Err(io::Error::other("the storage engine is closed"));
                }
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            captured: Some(self.capture()),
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
        // Wait until queued log truncations are durable. Otherwise, a crash could leave the truncated entries next to
        // the installed snapshot.
        self.applier.log.wait_durable().await?;
        self.last = meta.last_log_id;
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
        let mut snapshot = self.capture()?;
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
