//! Applies committed entries.
//!
//! Entries are applied in *runs*: several entries under one acquisition of the write lock. The changes of a run are
//! visible, and in the history, before responses are sent. Watchers are notified last.
//!
//! Nothing is read from disk under this lock. If an entry depends on stored values that are not in memory, the run ends
//! before that entry. The next run begins when the values are loaded.
//!
//! A fault stops the process, because a member must not skip an entry. That includes damage to a record that an entry
//! depends on. If only the reply needs the record, the entry is applied, and the reply is an error.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use kv_api::error::Error;
use kv_base::tables::Batch as Writes;
use kv_base::{Fault, metrics, text};
use kv_runtime::clock::Clock;
use kv_runtime::telemetry::raw;
use kv_state::cluster::Cluster;
use kv_state::machine::{Command, Context, Machine, Unfilled};
use kv_state::mvcc::Values;
use tokio::sync::mpsc;
use tracing::{info, warn};

use super::State;
use super::recent_changes::{Change, RecentChanges};
use super::schedule::SnapshotSchedule;
use crate::fatal::Fatal;
use crate::identity::Identity;
use crate::log::entry::{Batch, Entry};
use crate::log::{Log, entry};
use crate::propose::{Waiter, Waiters};

/// Applies entries to the state, and sends the results to their waiters.
pub(crate) struct Applier {
    pub(crate) identity: Identity,
    pub(crate) state: Arc<State>,
    pub(crate) log: Arc<Log>,
    /// The local requests that wait for proposals which were submitted to openraft or forwarded to the leader.
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) schedule: Arc<SnapshotSchedule>,
    pub(crate) clock: Arc<dyn Clock>,
    /// Gets a message for each proposal that exceeds the quota, with the response to send once the alarm is raised.
    pub(crate) out_of_space: mpsc::UnboundedSender<Option<Answer>>,
    /// A warning is logged for entries that take longer than this to apply.
    pub(crate) warn_apply: Duration,
    pub(crate) fatal: Fatal,
}

/// The waiter of a proposal, and the result to send to it.
pub(crate) type Answer = (Waiter, Result<Unfilled, Error>);

/// The work that remains after entries were applied and the store's lock was released.
#[derive(Default)]
struct Outcome {
    changes: Vec<Change>,
    answers: Vec<Answer>,
    out_of_space: Vec<Option<Answer>>,
    /// True if at least one entry was applied.
    applied: bool,
}

/// After applying entries for this long without a break, the applier yields to other tasks.
const MAX_RUN_TIME: Duration = Duration::from_millis(10);

/// The reason why the applier has paused before it applied all entries.
pub(super) enum Pause {
    /// The next entry depends on stored values, and some of them must first be loaded from disk.
    Load(Box<Values>),
    /// The storage engine has no capacity for more changes.
    Full,
    /// The applier has run for long enough, and yields the thread to other tasks.
    Yield,
}

impl Applier {
    /// Applies entries, and removes them from `items`. Returns the reason for a pause, or `None` if all are applied.
    /// `values` are the preloaded values for the first entry.
    pub(super) fn run(
        &self,
        items: &mut VecDeque<Entry>,
        mut values: Option<Values>,
    ) -> Result<Option<Pause>, Fault> {
        let state = &*self.state;
        let (mut outcome, mut pause) = (Outcome::default(), None);
        let start = self.clock.uptime();
        let (changed, _evicted);
        {
            let mut machine = state.machine.write();
            while let Some(entry) = items.front() {
                if outcome.applied && self.clock.uptime().saturating_sub(start) > MAX_RUN_TIME {
                    pause = Some(Pause::Yield);
                    break;
                }
                pause = self.apply_entry(&mut machine, entry, values.take(), &mut outcome)?;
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
            changed = !outcome.changes.is_empty();
            assert!(
                outcome.applied || !changed,
                "a run with changes publishes them"
            );
            // Publish the new state only after the waiters of the applied entries were collected. Publishing a new term
            // makes `take_lost` propose again every proposal that still has a waiter from an earlier term, which would
            // apply these proposals twice.
            let push = |recent_changes: &RecentChanges| recent_changes.push(outcome.changes);
            _evicted = outcome.applied.then(|| self.publish(&machine, push));
        }
        for (waiter, result) in outcome.answers {
            // Ignore a send error: the caller may have cancelled the request.
            waiter.send(result).ok();
        }
        for answer in outcome.out_of_space {
            // Ignore a send error: the receiver is dropped when the node stops.
            self.out_of_space.send(answer).ok();
        }
        // Watchers are woken last, so that many of them do not delay the response to the writer.
        if changed {
            state.recent_changes.notify();
        }
        Ok(pause)
    }

    /// Publishes the state that can be read without the store's lock. See [`State::publish`].
    pub(super) fn publish<T>(
        &self,
        machine: &Machine,
        extend: impl FnOnce(&RecentChanges) -> T,
    ) -> T {
        let index = machine.applied().map_or(0, |last| last.index);
        self.log.set_applied(index);
        let result = self.state.publish(machine, extend);
        self.schedule.passed(index, self.log.appended());
        result
    }

    /// Applies the next entry, or returns why that has to wait.
    fn apply_entry(
        &self,
        machine: &mut Machine,
        entry: &Entry,
        values: Option<Values>,
        outcome: &mut Outcome,
    ) -> Result<Option<Pause>, Fault> {
        if !self.state.tables.has_capacity() {
            return Ok(Some(Pause::Full));
        }
        let context = Context {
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
                self.apply_batch(machine, context, batch, values, outcome)?
            }
            (None, membership) => {
                let before = membership.as_ref().map(|_| machine.cluster.clone());
                let record = membership.as_ref().map(entry::membership_record);
                let number = payload.incarnation;
                let writes = machine.skip(context, record.as_ref(), number);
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
        outcome.applied = true;
        Ok(None)
    }

    fn apply_batch(
        &self,
        machine: &mut Machine,
        context: Context,
        batch: &Batch,
        values: Option<Values>,
        outcome: &mut Outcome,
    ) -> Result<Writes, Fault> {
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
                outcome.changes.push(Change {
                    index: context.index,
                    revision: result.revision,
                    at: context.now,
                    events: result.events,
                });
            }
            match (waiter, result.out_of_space) {
                (Some(waiter), false) => outcome.answers.push((waiter, reply)),
                (None, false) => {}
                (waiter, true) => {
                    let answer = waiter.map(|waiter| (waiter, reply));
                    outcome.out_of_space.push(answer);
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
                    "added-peer-peer-urls" = ?raw(member.peer_ur_ls.clone()),
                    "added-peer-is-learner" = member.is_learner,
                    "added member"
                ),
                Some(old) if old.is_learner && !member.is_learner => info!(
                    "cluster-id" = cluster,
                    "local-member-id" = own,
                    "promoted-member-id" = id,
                    "promote member"
                ),
                Some(old) if old.peer_ur_ls != member.peer_ur_ls => info!(
                    "cluster-id" = cluster,
                    "local-member-id" = own,
                    "updated-remote-peer-id" = id,
                    "updated-remote-peer-urls" = ?raw(member.peer_ur_ls.clone()),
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
                "removed-remote-peer-urls" = ?raw(member.peer_ur_ls.clone()),
                "removed-remote-peer-is-learner" = member.is_learner,
                "removed member"
            );
        }
    }

    fn record_duration(&self, batch: &Batch, took: Duration) {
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
