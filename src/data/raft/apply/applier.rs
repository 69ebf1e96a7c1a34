//! Applies committed entries.
//!
//! openraft runs on the consensus thread, which must not take the store's lock. So the [`Adapter`] only queues the index
//! of committed entries. One task on the main thread reads them from the log, and applies them. openraft counts an entry as
//! applied once it is queued. That is safe, because it purges only entries that a snapshot covers.
//!
//! Entries are applied in *runs*: several entries under one acquisition of the write lock. The changes of a run are
//! visible, and among the recent changes, before responses are sent. Watchers are notified last.
//!
//! Nothing is read from disk under this lock. If an entry depends on stored values that are not in memory, the run ends
//! before that entry. The next run begins when the values are loaded.
//!
//! A fault stops the process, because a member must not skip an entry. That includes damage to a record that an entry
//! depends on. If only the reply needs the record, the entry is applied, and the reply is an error.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, mem};

use futures_util::{Stream, TryStreamExt};
use kv_api::error::Error;
use kv_interfaces::Fault;
use kv_interfaces::tables::Batch;
use kv_metrics as metrics;
use kv_runtime::blocking::{blocking, discard};
use kv_runtime::clock::Clock;
use kv_runtime::telemetry::raw;
use kv_runtime::threads::run_on;
use kv_state::cluster::Cluster;
use kv_state::machine::{Command, EntryContext, Machine, Unfilled};
use kv_state::mvcc::Values;
use kv_storage::tables::Tables;
use kv_text as text;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{info, warn};

use super::install::Installer;
use super::recent_changes::{AppliedChange, RecentChanges};
use super::snapshot::Content;
use super::waiters::{Waiter, Waiters};
use super::{Applied, State, snapshot};
use crate::fatal::Fatal;
use crate::identity::Identity;
use crate::log::entry::{
    Entry, LogId, ProposalBatch, Snapshot, SnapshotMeta, StoredMembership, Types,
};
use crate::log::{Log, entry};

/// Applies entries to the state, and sends the results to their waiters.
pub(crate) struct Applier {
    pub(crate) identity: Identity,
    pub(crate) state: Arc<State>,
    pub(crate) log: Arc<Log>,
    /// The local requests that wait for proposals which were submitted to openraft or forwarded to the leader.
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) clock: Arc<dyn Clock>,
    /// Gets a message for each proposal that exceeds the quota, with the response to send once the alarm is raised.
    pub(crate) out_of_space: mpsc::UnboundedSender<Option<PendingReply>>,
    /// A warning is logged for entries that take longer than this to apply.
    pub(crate) warn_apply: Duration,
    pub(crate) fatal: Fatal,
}

/// Receives a message each time that an applied proposal finds this member over its quota.
pub type OverQuota = mpsc::UnboundedReceiver<Option<PendingReply>>;

/// The waiter of a proposal, and the result to send to it.
pub(crate) type PendingReply = (Waiter, Result<Unfilled, Error>);

/// The work that remains after entries were applied and the store's lock was released.
#[derive(Default)]
struct RunResults {
    /// Set if a recovery has skipped revisions before `changes`. Watchers must not read across that gap.
    gap: Option<AppliedChange>,
    changes: Vec<AppliedChange>,
    answers: Vec<PendingReply>,
    out_of_space: Vec<Option<PendingReply>>,
    /// True if at least one entry was applied.
    applied: bool,
}

/// After applying entries for this long without a break, the applier yields to other tasks.
const MAX_RUN_TIME: Duration = Duration::from_millis(10);

/// The reason why the applier has paused before it applied all entries.
enum Pause {
    /// The next entry depends on stored values, and some of them must first be loaded from disk.
    Load(Box<Values>),
    /// The tables have no capacity for more changes.
    Full,
    /// The applier has run for long enough, and yields the thread to other tasks.
    Yield,
}

/// A run of entries has about this many bytes: two full entries of small puts. Then the store's lock is released, so that
/// readers can run.
const RUN_BYTES: usize = 128 << 10;

/// While the tables are too far behind to accept writes, how often to check whether they have caught up.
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
                for responder in committed.responders {
                    responder.send(());
                }
                if let Some(applied) = committed.applied {
                    applied.send(()).ok();
                }
            }
        }
    }

    /// Applies the entries before index `end`, which must be committed.
    pub(crate) async fn apply_before(&self, end: u64) -> Result<(), Fault> {
        let state = &self.state;
        let applied = state.machine.read().applied();
        let mut next = applied.map_or(0, |last| last.index + 1);

        let mut run = VecDeque::new();
        let mut values = None;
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
                None if next >= end => break,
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
                // The watch hub must read the changes of a run before later ones evict them.
                None | Some(Pause::Yield) => tokio::task::yield_now().await,
            }

            if state.tables.has_ended() {
                // Nothing is lost, because the entries are in the log. A failure of the tables was already logged.
                return Err(Fault::Stopped("the tables are closed".into()));
            }
        }
        Ok(())
    }

    /// Applies entries, and removes them from `items`. Returns the reason for a pause, or `None` if all are applied.
    /// `values` are the preloaded values for the first entry.
    fn run(
        &self,
        items: &mut VecDeque<Entry>,
        mut values: Option<Values>,
    ) -> Result<Option<Pause>, Fault> {
        let state = &*self.state;
        let mut results = RunResults::default();
        let mut pause = None;
        let start = self.clock.uptime();

        let changed;
        // Freeing the evicted changes can take long, so they outlive the lock.
        let _evicted;
        {
            let mut machine = state.machine.write();
            while let Some(entry) = items.front() {
                if results.applied && self.clock.uptime().saturating_sub(start) > MAX_RUN_TIME {
                    pause = Some(Pause::Yield);
                    break;
                }
                pause = self.apply_entry(&mut machine, entry, values.take(), &mut results)?;
                if pause.is_some() {
                    break;
                }

                state
                    .hashes
                    .note(entry.log_id.index(), machine.state_hash());
                items.pop_front();
            }
            debug_assert_eq!(
                pause.is_none(),
                items.is_empty(),
                "a run leaves entries unapplied if and only if it pauses"
            );

            changed = !results.changes.is_empty();
            assert!(
                results.applied || !changed,
                "a run with changes publishes them"
            );

            // Publish the new state only after the waiters of the applied entries were collected. Publishing a new term
            // makes `take_lost` propose again every proposal that still has a waiter from an earlier term, which would
            // apply these proposals twice.
            let push = |recent_changes: &RecentChanges| {
                if let Some(gap) = results.gap {
                    recent_changes.restart(gap);
                }
                recent_changes.push(results.changes)
            };
            _evicted = results.applied.then(|| self.publish(&machine, push));
        }

        for (waiter, result) in results.answers {
            // Ignore a send error: the caller may have cancelled the request.
            waiter.send(result).ok();
        }
        for answer in results.out_of_space {
            // Ignore a send error: the receiver is dropped when the node stops.
            self.out_of_space.send(answer).ok();
        }

        // Watchers are woken last, so that many of them do not delay the response to the writer.
        if changed {
            state.recent_changes.notify();
        }
        Ok(pause)
    }

    /// Publishes the state that can be read without the lock. The caller holds the write lock, so a thread that has
    /// seen a change in `machine` also sees it in the published state.
    ///
    /// The order matters. Permissions are published before the events (`extend`), because the watch hub checks
    /// permissions after it has read events. `applied` comes last, because a thread that waits for it then reads the
    /// rest.
    pub(crate) fn publish<T>(
        &self,
        machine: &Machine,
        extend: impl FnOnce(&RecentChanges) -> T,
    ) -> T {
        let state = &self.state;
        let last = machine.applied().unwrap_or_default();
        self.log.set_applied(last.index);
        if !Arc::ptr_eq(&state.cluster.load(), &machine.cluster) {
            state.cluster.store(machine.cluster.clone());
        }
        send_if_changed(&state.compacted, machine.store.compacted());
        send_if_changed(&state.auth, machine.auth.epoch());

        let result = extend(&state.recent_changes);
        send_if_changed(&state.term, last.term);
        state.applied.send_replace(Applied {
            term: last.term,
            index: last.index,
            revision: machine.store.revision(),
        });
        metrics::PROPOSALS_APPLIED.set(last.index as i64);
        result
    }

    /// Applies the next entry, or returns why that has to wait.
    fn apply_entry(
        &self,
        machine: &mut Machine,
        entry: &Entry,
        values: Option<Values>,
        results: &mut RunResults,
    ) -> Result<Option<Pause>, Fault> {
        if !self.state.tables.has_capacity() {
            return Ok(Some(Pause::Full));
        }

        let context = EntryContext {
            index: entry.log_id.index(),
            term: entry::term(&entry.log_id),
            now: self.clock.uptime(),
            size: self.state.tables.size(),
        };

        let payload = &entry.payload;
        let writes = match (&payload.batch, &payload.membership) {
            (Some(batch), None) => {
                let mut values = values.or_else(|| machine.values(batch.proposals()));
                if let Some(values) = values.take_if(|values| values.missing() > 0) {
                    return Ok(Some(Pause::Load(Box::new(values))));
                }
                self.apply_batch(machine, context, batch, values, results)?
            }
            (None, membership) => {
                let before = membership.as_ref().map(|_| machine.cluster.clone());
                let record = membership.as_ref().map(entry::membership_record);
                let writes = machine.skip(
                    context,
                    record.as_ref(),
                    payload.incarnation,
                    payload.revision,
                );
                if payload.revision != 0 {
                    results.changes.clear();
                    results.gap = Some(AppliedChange {
                        index: context.index,
                        revision: machine.store.revision(),
                        at: context.now,
                        events: Vec::new(),
                    });
                }

                if let Some(before) = before {
                    self.log_member_changes(&before, &machine.cluster);
                }
                writes
            }
            (Some(_), Some(_)) => {
                let place = format!("log entry {}", context.index);
                let reason = "contains both proposals and a membership";
                return Err(Fault::Unsupported(format!("{place} {reason}")));
            }
        };

        self.state.tables.write(writes, context.index);
        results.applied = true;
        Ok(None)
    }

    fn apply_batch(
        &self,
        machine: &mut Machine,
        context: EntryContext,
        batch: &ProposalBatch,
        values: Option<Values>,
        results: &mut RunResults,
    ) -> Result<Batch, Fault> {
        let proposals = batch.proposals();
        let start = self.clock.uptime();
        let effect = machine.apply(context, proposals, values)?;
        assert_eq!(
            effect.outcomes.len(),
            proposals.len(),
            "each proposal has one outcome"
        );
        self.record_duration(batch, self.clock.uptime().saturating_sub(start));

        for (proposal, result) in proposals.iter().zip(effect.outcomes) {
            let waiter = self.waiters.take(proposal);
            let ranges = result.ranges;
            let reply = result.reply.map(|reply| Unfilled { reply, ranges });
            if !result.events.is_empty() {
                results.changes.push(AppliedChange {
                    index: context.index,
                    revision: result.revision,
                    at: context.now,
                    events: result.events,
                });
            }

            match (waiter, result.out_of_space) {
                (Some(waiter), false) => results.answers.push((waiter, reply)),
                (None, false) => {}
                (waiter, true) => {
                    let answer = waiter.map(|waiter| (waiter, reply));
                    results.out_of_space.push(answer);
                }
            }
        }

        Ok(effect.writes)
    }

    /// Logs added, changed and removed members with etcd's messages.
    fn log_member_changes(&self, before: &Cluster, now: &Cluster) {
        let cluster = format!("{:x}", self.identity.cluster_id);
        let own = format!("{:x}", self.identity.member_id);

        for member in now.members() {
            let id = format!("{:x}", member.id);
            match before.member(member.id) {
                None => info!(
                    "cluster-id" = cluster,
                    "local-member-id" = own,
                    "added-peer-id" = id,
                    "added-peer-peer-urls" = ?raw(member.peer_urls.clone()),
                    "added-peer-is-learner" = member.is_learner,
                    "added member"
                ),
                Some(old) if old.is_learner && !member.is_learner => info!(
                    "cluster-id" = cluster,
                    "local-member-id" = own,
                    "promoted-member-id" = id,
                    "promote member"
                ),
                Some(old) if old.peer_urls != member.peer_urls => info!(
                    "cluster-id" = cluster,
                    "local-member-id" = own,
                    "updated-remote-peer-id" = id,
                    "updated-remote-peer-urls" = ?raw(member.peer_urls.clone()),
                    "updated-remote-peer-is-learner" = member.is_learner,
                    "updated member"
                ),
                Some(_) => {}
            }
        }

        for member in before
            .members()
            .filter(|member| now.member(member.id).is_none())
        {
            info!(
                "cluster-id" = cluster,
                "local-member-id" = own,
                "removed-remote-peer-id" = format!("{:x}", member.id),
                "removed-remote-peer-urls" = ?raw(member.peer_urls.clone()),
                "removed-remote-peer-is-learner" = member.is_learner,
                "removed member"
            );
        }
    }

    fn record_duration(&self, batch: &ProposalBatch, took: Duration) {
        let first = batch.proposals().first();
        let command = first.and_then(|proposal| proposal.request.as_ref()?.command.as_ref());
        let op = command.map_or("None", operation);
        metrics::APPLY_DURATION
            .with_label_values(&["v3", op, "true"])
            .observe(took.as_secs_f64());

        if took > self.warn_apply {
            metrics::SLOW_APPLIES.inc();
            warn!(
                took = %text::format_duration(took),
                "expected-duration" = %text::format_duration(self.warn_apply),
                prefix = "",
                request = op,
                response = format!("proposals:{}", batch.proposals().len()),
                "apply request took too long"
            );
        }
    }
}

/// Returns the name of a command in etcd's metrics.
fn operation(command: &Command) -> &'static str {
    match command {
        Command::Put(_) => "Put",
        Command::DeleteRange(_) => "DeleteRange",
        Command::Txn(_) => "Txn",
        Command::Compaction(_) => "Compaction",
        Command::LeaseGrant(_) => "LeaseGrant",
        Command::LeaseRevoke(_) | Command::LeaseExpire(_) => "LeaseRevoke",
        Command::LeaseCheckpoint(_) => "LeaseCheckpoint",
        Command::Alarm(_) => "Alarm",
        Command::ClusterVersionSet(_) => "ClusterVersionSet",
        Command::ClusterMemberAttrSet(_) => "ClusterMemberAttrSet",
        Command::DowngradeInfoSet(_) => "DowngradeInfoSet",
        Command::Follow(_) => "Follow",
        Command::V2(_) | Command::V2Expire(_) => "V2",
        Command::Authenticate(_) => "Authenticate",
        Command::AuthEnable(_) => "AuthEnable",
        Command::AuthDisable(_) => "AuthDisable",
        Command::AuthUserAdd(_) => "AuthUserAdd",
        Command::AuthUserDelete(_) => "AuthUserDelete",
        Command::AuthUserChangePassword(_) => "AuthUserChangePassword",
        Command::AuthUserGrantRole(_) => "AuthUserGrantRole",
        Command::AuthUserRevokeRole(_) => "AuthUserRevokeRole",
        Command::AuthRoleAdd(_) => "AuthRoleAdd",
        Command::AuthRoleDelete(_) => "AuthRoleDelete",
        Command::AuthRoleGrantPermission(_) => "AuthRoleGrantPermission",
        Command::AuthRoleRevokePermission(_) => "AuthRoleRevokePermission",
    }
}

fn send_if_changed<T: Copy + PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|known| mem::replace(known, value) != value);
}

/// Implements openraft's state machine trait.
pub(crate) struct Adapter {
    applier: Arc<Applier>,
    installer: Arc<Installer>,
    main: Handle,
    /// The queue of the apply task. It closes when this member stops.
    queue: mpsc::UnboundedSender<Committed>,
    /// The state that the tables had on disk at startup.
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

        let installer = self.installer.clone();
        let meta = meta.clone();
        let installed = blocking(move || installer.install(&meta, *received)).await;
        let installed = installed.inspect_err(|fault| self.applier.fatal.stop(fault));
        let old = installed.map_err(io::Error::other)?;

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

/// Builds a snapshot by flushing the tables up to the captured index. No data is copied: the snapshot only shows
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
        let tables = self.tables.clone();
        blocking(move || tables.flush())
            .await
            .map_err(io::Error::other)?;

        let upto = snapshot.meta.last_log_id.map_or(0, |id| id.index());
        assert!(
            upto <= self.tables.flushed(),
            "the tables end before entry {upto}"
        );
        Ok(snapshot)
    }
}
