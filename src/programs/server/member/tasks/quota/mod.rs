//! `--quota-recovery`: frees space before the quota stops writes, and clears the NOSPACE alarm once its cause is gone.
//!
//! Each member acts on its own size and its own quota, because both differ between members. No step depends on the
//! leader or on an earlier step, so a restart or an election only delays the recovery. Current keys and the history of
//! the last five minutes are never removed.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest};
use kv_interfaces::tables::{self, Table};
use kv_interfaces::{Fault, Uptime};
use kv_metrics as metrics;
use kv_raft::Node;
use kv_runtime::blocking::blocking;
use kv_state::machine::Command;
use kv_state::mvcc::record::Record;
use kv_storage::tables::RECORD_OVERHEAD;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::config::Retention;
use crate::member::Member;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The history of this period is never compacted, so that watchers can reconnect and reads can page. Kubernetes keeps
/// as much.
const KEPT_HISTORY: Duration = Duration::from_secs(5 * 60);

/// The pause after a defragmentation, and after a compaction of all history that is old enough. Both can read all data,
/// and would free little if they were repeated at once.
const PAUSE: Duration = Duration::from_secs(60);

/// An alarm is cleared after the member has had space for this long. An operator who frees the space by hand has the
/// time to disarm it, and gets etcd's answers meanwhile.
const CLEAR_AFTER: Duration = Duration::from_secs(20);

/// Compactions begin at this share of the quota, and so do defragmentations.
const HIGH_PERCENT: u64 = 80;
/// Compactions end at this share of the quota.
const LOW_PERCENT: u64 = 60;
/// Below this share of the quota, a member has space again.
const CLEAR_PERCENT: u64 = 90;
/// A compaction or a defragmentation must free this share of the quota, unless less avoids or ends an alarm.
const GAIN_PERCENT: u64 = 5;

/// The value of the metric `kv_quota_recovery_seconds` if only an operator can end the alarm.
const NEVER: i64 = -1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Compact,
    Defragment,
    Disarm,
}

impl Action {
    fn label(self) -> &'static str {
        match self {
            Action::Compact => "compact",
            Action::Defragment => "defragment",
            Action::Disarm => "disarm",
        }
    }

    fn message(self) -> &'static str {
        match self {
            Action::Compact => "compacted the oldest history to stay within the quota",
            Action::Defragment => "defragmented the database to stay within the quota",
            Action::Disarm => "cleared a NOSPACE alarm, because its cause is gone",
        }
    }
}

/// Keeps the member within its quota, until `stop`.
pub(crate) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let quota = member.config.quota.limit();
    let Some(quota) = quota.filter(|_| member.config.quota_recovery) else {
        metrics::QUOTA_RECOVERY_TIME.set(NEVER);
        return stop.cancelled().await;
    };

    // Export the series from the start, so that Prometheus sees the first action as an increase.
    for action in [Action::Compact, Action::Defragment, Action::Disarm] {
        metrics::QUOTA_RECOVERIES.with_label_values(&[action.label()]);
    }

    let mut recovery = Recovery::new(member.clone(), quota);
    let work = async {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Err(error) = recovery.step(member.node.clock().uptime()).await {
                warn!(error = %error, "a step of the quota recovery has failed, and will be retried");
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

struct Recovery {
    member: Arc<Member>,
    quota: u64,
    /// True between two compactions on the way down to [`LOW_PERCENT`].
    is_compacting: bool,
    /// The earliest times of the next compaction and of the next defragmentation.
    next_compaction: Uptime,
    next_defragmentation: Uptime,
    /// Since when this member has had an alarm although it has space.
    has_space_since: Option<Uptime>,
    /// The revision at each step, back to the last step that is [`KEPT_HISTORY`] old. The stored times are not enough:
    /// imported changes have none, and wall clocks can be wrong.
    seen: VecDeque<(Uptime, i64)>,
    /// The last results of [`Recovery::gain`], by the finished compaction and the revision.
    gains: BTreeMap<(i64, i64), u64>,
}

impl Recovery {
    fn new(member: Arc<Member>, quota: u64) -> Recovery {
        Recovery {
            member,
            quota,
            is_compacting: false,
            next_compaction: Uptime::default(),
            next_defragmentation: Uptime::default(),
            has_space_since: None,
            seen: VecDeque::new(),
            gains: BTreeMap::new(),
        }
    }

    /// Takes at most one action, and reports it.
    async fn step(&mut self, now: Uptime) -> Result<Option<Action>, Error> {
        self.seen.push_back((now, self.member.data.revision()));
        while self.aged(1, now).is_some() {
            self.seen.pop_front();
        }

        let node = self.member.node.clone();
        if !node.has_leader() || node.cluster().has_alarm(AlarmType::Corrupt) {
            return Ok(None);
        }

        let before = node.size();
        let action = if self.disarm(now).await? {
            Action::Disarm
        } else if node.query_local(|machine| machine.store.is_reclaiming()) {
            // The sizes do not show yet what the last compaction frees.
            return Ok(None);
        } else if self.compact(now).await? {
            Action::Compact
        } else if self.defragment(now).await? {
            Action::Defragment
        } else {
            metrics::QUOTA_RECOVERY_TIME.set(self.forecast(now).await?);
            return Ok(None);
        };

        let counter = metrics::QUOTA_RECOVERIES.with_label_values(&[action.label()]);
        counter.inc();
        warn!(
            "previous-db-size-bytes" = before,
            "current-db-size-bytes" = node.size(),
            "current-db-size-in-use-bytes" = node.tables().live(),
            "quota-backend-bytes" = self.quota,
            "compact-revision" = self.member.data.compacted(),
            remedy = self.remedy(),
            "{}",
            action.message()
        );
        Ok(Some(action))
    }

    /// Clears this member's alarm if it has space again, or the alarm of a removed member. An alarm that a client has
    /// raised stays: operators use it to stop writes.
    async fn disarm(&mut self, now: Uptime) -> Result<bool, Error> {
        let node = &self.member.node;
        let has_space = self.has_alarm() && !self.reaches(node.size(), CLEAR_PERCENT);
        self.has_space_since = has_space.then(|| self.has_space_since.unwrap_or(now));

        let is_due = |since| now.saturating_sub(since) >= CLEAR_AFTER;
        let cluster = node.cluster();
        let cleared = cluster.full_members().find(|id| {
            if *id == node.identity().member_id {
                self.has_space_since.is_some_and(is_due)
            } else {
                node.is_leader() && cluster.member(*id).is_none()
            }
        });
        let Some(member_id) = cleared else {
            return Ok(false);
        };

        let request = AlarmRequest {
            action: AlarmAction::Deactivate as i32,
            member_id,
            alarm: AlarmType::Nospace as i32,
        };
        self.member.propose(Command::Alarm(request)).await?;
        Ok(true)
    }

    /// Compacts the older half of the history, if the data is too large. The last compaction must be reclaimed.
    async fn compact(&mut self, now: Uptime) -> Result<bool, Error> {
        let node = self.member.node.clone();
        let percent = if std::mem::take(&mut self.is_compacting) {
            LOW_PERCENT
        } else {
            HIGH_PERCENT
        };
        let reclaimed = node.query_local(|machine| machine.store.compaction_finished());
        let is_large = || self.reaches(node.tables().live(), percent);
        if now < self.next_compaction || !is_large() {
            return Ok(false);
        }

        // Deleted records count as live until they are flushed.
        let tables = node.tables().clone();
        blocking(move || tables.flush()).await?;
        if !is_large() {
            return Ok(false);
        }

        let kept_from = node.clock().wall_ms() - KEPT_HISTORY.as_millis() as i64;
        let moment = self.member.data.own_moment(kept_from).await?;
        let half = (moment.oldest + 1).midpoint(moment.newest);
        let limit = match self.aged(0, now) {
            Some(revision) => revision.min(moment.revision),
            // This process is younger than the kept history, so only the stored times are known.
            None if moment.is_exact => moment.revision,
            None => return Ok(false),
        };
        let revision = half.min(limit);
        // If another member has just compacted, that may free enough.
        if revision <= moment.oldest || moment.oldest > reclaimed.max(1) {
            return Ok(false);
        }

        let live = node.tables().live();
        let worthwhile = match self.excess(live) {
            0 => self
                .quota
                .saturating_sub(live)
                .clamp(self.share(1), self.share(GAIN_PERCENT)),
            excess => excess,
        };
        if self.gain(limit).await? < worthwhile {
            self.next_compaction = now + PAUSE;
            return Ok(false);
        }

        let request = CompactionRequest::at(revision);
        match self.member.propose(Command::Compaction(request)).await {
            Err(Error::Api(ApiError::Compacted)) => return Ok(false),
            compacted => compacted?,
        };

        self.is_compacting = revision < limit;
        if !self.is_compacting {
            self.next_compaction = now + PAUSE;
        }
        Ok(true)
    }

    /// Frees the unused space, if the files are too large. The tables by themselves rewrite only the segments that are
    /// half dead, so the files can reach the quota while the data uses little more than half of it.
    async fn defragment(&mut self, now: Uptime) -> Result<bool, Error> {
        let tables = self.member.node.tables().clone();
        let size = tables.size();
        let unused = size.saturating_sub(tables.live());
        let is_worthwhile =
            || unused >= self.share(GAIN_PERCENT) || (1..=unused).contains(&self.excess(size));
        let is_due = now >= self.next_defragmentation && self.reaches(size, HIGH_PERCENT);
        if !is_due || !is_worthwhile() {
            return Ok(false);
        }

        self.next_defragmentation = now + PAUSE;
        blocking(move || tables.defragment()).await?;
        Ok(true)
    }

    /// Returns about how many seconds this member needs to clear its alarm, [`NEVER`], or 0 if there is no alarm.
    async fn forecast(&mut self, now: Uptime) -> Result<i64, Error> {
        let node = self.member.node.clone();
        let revision = self.member.data.revision();
        if !node.cluster().has_alarm(AlarmType::Nospace) {
            return Ok(0);
        }

        let excess = self.excess(node.tables().live());
        let needs_operator = !self.has_alarm() || excess > 0 && self.gain(revision).await? < excess;
        if needs_operator {
            return Ok(NEVER);
        }

        let written = self.seen.iter().find(|(_, seen)| *seen == revision);
        let freed = match excess {
            0 => self.next_defragmentation,
            _ => written.map_or(now, |(time, _)| *time) + KEPT_HISTORY + PAUSE,
        };
        Ok((freed.saturating_sub(now) + CLEAR_AFTER).as_secs() as i64)
    }

    /// Returns the bytes that a compaction at `revision` would free.
    async fn gain(&mut self, revision: i64) -> Result<u64, Fault> {
        let node = self.member.node.clone();
        let key = (
            node.query_local(|machine| machine.store.compaction_finished()),
            revision,
        );
        if let Some(gain) = self.gains.get(&key) {
            return Ok(*gain);
        }

        let gain = match blocking(move || obsolete_bytes(&node, revision)).await {
            // Damage must not keep the member full.
            Err(fault) if fault.is_damage() => u64::MAX,
            gain => gain?,
        };

        if self.gains.len() == 2 {
            self.gains.pop_first();
        }
        Ok(*self.gains.entry(key).or_insert(gain))
    }

    /// Returns how many of `bytes` must be freed to clear this member's alarm. 0 without an alarm.
    fn excess(&self, bytes: u64) -> u64 {
        let needed = bytes + self.member.data.rejected_bytes() + 1;
        needed.saturating_sub(self.share(CLEAR_PERCENT)) * u64::from(self.has_alarm())
    }

    /// Returns the revision at `index` of [`Recovery::seen`], if it is old enough to be compacted.
    fn aged(&self, index: usize, now: Uptime) -> Option<i64> {
        let &(time, revision) = self.seen.get(index)?;
        (now.saturating_sub(time) >= KEPT_HISTORY).then_some(revision)
    }

    fn has_alarm(&self) -> bool {
        let own = self.member.identity().member_id;
        let cluster = self.member.node.cluster();
        cluster.full_members().any(|id| id == own)
    }

    /// Returns true if `bytes` reach a share of the quota. During an alarm, the write that has raised it counts too: a
    /// retry would raise the alarm again.
    fn reaches(&self, bytes: u64, percent: u64) -> bool {
        let rejected = if self.has_alarm() {
            self.member.data.rejected_bytes()
        } else {
            0
        };
        bytes + rejected >= self.share(percent)
    }

    fn share(&self, percent: u64) -> u64 {
        (u128::from(self.quota) * u128::from(percent) / 100) as u64
    }

    fn remedy(&self) -> &'static str {
        let config = &self.member.config;
        if !config.keep_history.is_zero() {
            "raise --quota-backend-bytes, or shorten --keep-history"
        } else if matches!(config.retention, Retention::Disabled) {
            "raise --quota-backend-bytes, or set --auto-compaction-retention"
        } else {
            "raise --quota-backend-bytes, or shorten --auto-compaction-retention"
        }
    }
}

/// Measures the records that a compaction at `revision` would delete. It reads all records, because the index has no sizes.
fn obsolete_bytes(node: &Node, revision: i64) -> Result<u64, Fault> {
    let mut bytes = 0;
    for page in tables::pages(&**node.tables(), Table::Revisions) {
        for (key, value) in page? {
            let size = RECORD_OVERHEAD + value.len();
            let record = Record::parse(&key, value)?;
            if !node.query_local(|machine| machine.store.survives_compaction(&record, revision)) {
                bytes += size as u64;
            }
        }
    }
    Ok(bytes)
}
