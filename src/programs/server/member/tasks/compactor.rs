//! Auto compaction, and the deletion of compacted records.
//!
//! A task on the leader proposes compactions according to a schedule that does no I/O. Another task, on every member,
//! deletes ("reclaims") the compacted records in short slices, so that other work can run in between.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::CompactionRequest;
use kv_interfaces::{Fault, Uptime};
use kv_metrics as metrics;
use kv_raft::Node;
use kv_runtime::blocking::blocking;
use kv_state::machine::Command;
use kv_state::mvcc::Progress;
use kv_text as text;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::keep_history;
use crate::config::{Config, Retention};
use crate::member::Member;
use crate::member::admin::hash_page;

const HOUR: Duration = Duration::from_secs(3600);
/// Interval of auto compaction in revision mode, as in etcd.
const REVISION_INTERVAL: Duration = Duration::from_secs(300);
/// Retry interval for deleting compacted records while a reader or the index checkpoint needs them.
const HELD_RETRY: Duration = Duration::from_millis(50);
/// After this many deletions, a compaction waits for a flush. The flush may read a block from disk for each of them, and
/// the buffer must take all writes of clients meanwhile.
const DELETIONS_PER_FLUSH: usize = 8192;
/// The schedule of auto compaction in periodic mode, which keeps one period of history.
///
/// The revision is sampled ten times per period, or per hour if that is shorter. The oldest sample in the window is the
/// revision of one period ago.
pub(crate) struct Periodic {
    period: Duration,
    window: VecDeque<i64>,
    last_revision: i64,
    last_success: Uptime,
    /// Minimum time between auto compactions: the whole retention period before the first one, then at most an hour.
    wait: Duration,
}

impl Periodic {
    pub(crate) fn new(period: Duration, now: Uptime) -> Periodic {
        Periodic {
            period,
            window: VecDeque::new(),
            last_revision: 0,
            last_success: now,
            wait: period,
        }
    }

    /// Time between two samples of the store's revision.
    pub(crate) fn interval(&self) -> Duration {
        (self.period.min(HOUR) / 10).max(Duration::from_millis(1))
    }

    fn window_size(&self) -> usize {
        let samples = self.period.as_nanos() / self.interval().as_nanos().max(1);
        usize::try_from(samples).unwrap_or(usize::MAX - 1) + 1
    }

    pub(crate) fn sample(&mut self, revision: i64) {
        self.window.push_back(revision);
        if self.window.len() > self.window_size() {
            self.window.pop_front();
        }
    }

    /// Returns the revision to compact at, if a compaction is due. Call it one sampling interval after the store's
    /// revision was last sampled.
    pub(crate) fn due(&mut self, now: Uptime) -> Option<i64> {
        let revision = *self.window.front()?;
        if revision == self.last_revision || now.saturating_sub(self.last_success) < self.wait {
            return None;
        }

        self.wait = self.period.min(HOUR);
        Some(revision)
    }

    pub(crate) fn done(&mut self, revision: i64, now: Uptime) {
        self.last_revision = revision;
        self.last_success = now;
    }
}

/// The schedule of auto compaction in revision mode: every five minutes, compact all but the last `keep` revisions.
pub(crate) struct Revisions {
    keep: i64,
    last: i64,
}

impl Revisions {
    pub(crate) fn new(keep: i64) -> Revisions {
        Revisions { keep, last: 0 }
    }

    pub(crate) fn due(&self, current: i64) -> Option<i64> {
        let revision = current.saturating_sub(self.keep);
        (revision > 0 && revision != self.last).then_some(revision)
    }

    pub(crate) fn done(&mut self, revision: i64) {
        self.last = revision;
    }
}

/// Runs auto compaction with the configured retention until `stop`.
pub(crate) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let work = async {
        match member.config.retention {
            Retention::Disabled => std::future::pending().await,
            Retention::Period(period) => run_periodic(&member, period).await,
            Retention::Revisions(keep) => run_revisions(&member, keep).await,
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = work => {}
        () = keep_history::continue_postponed(&member) => {}
    }
}

async fn run_periodic(member: &Member, period: Duration) {
    let clock = member.node.clock();
    let mut schedule = Periodic::new(period, clock.uptime());
    loop {
        schedule.sample(member.data.revision());
        tokio::time::sleep(schedule.interval()).await;
        if !member.node.is_leader() {
            continue;
        }
        let Some(revision) = schedule.due(clock.uptime()) else {
            continue;
        };

        info!(
            revision,
            "compact-period" = %text::format_duration(period),
            "starting auto periodic compaction"
        );

        let start = Instant::now();
        match compact(member, revision).await {
            Ok(()) => {
                schedule.done(revision, clock.uptime());
                info!(
                    revision,
                    "compact-period" = %text::format_duration(period),
                    took = %text::format_duration(start.elapsed()),
                    "completed auto periodic compaction"
                );
            }
            Err(error) => warn!(
                revision,
                "compact-period" = %text::format_duration(period),
                "retry-interval" = %text::format_duration(schedule.interval()),
                error = %error,
                "failed auto periodic compaction"
            ),
        }
    }
}

async fn run_revisions(member: &Member, keep: i64) {
    let mut schedule = Revisions::new(keep);
    loop {
        tokio::time::sleep(REVISION_INTERVAL).await;
        if !member.node.is_leader() {
            continue;
        }
        let Some(revision) = schedule.due(member.data.revision()) else {
            continue;
        };

        info!(
            revision,
            "revision-compaction-retention" = keep,
            "starting auto revision compaction"
        );

        let start = Instant::now();
        match compact(member, revision).await {
            Ok(()) => {
                schedule.done(revision);
                info!(
                    revision,
                    "revision-compaction-retention" = keep,
                    took = %text::format_duration(start.elapsed()),
                    "completed auto revision compaction"
                );
            }
            Err(error) => warn!(
                revision,
                "revision-compaction-retention" = keep,
                error = %error,
                "failed auto revision compaction"
            ),
        }
    }
}

/// Proposes a compaction. Also succeeds if the store is already compacted at this or a later revision.
pub(crate) async fn compact(member: &Member, revision: i64) -> Result<(), Error> {
    let Some(revision) = keep_history::limit(member, revision).await? else {
        return Ok(());
    };
    let request = CompactionRequest::at(revision);
    match member.propose(Command::Compaction(request)).await {
        Ok(_) | Err(Error::Api(ApiError::Compacted)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Limits how fast compacted records are deleted. They are deleted in batches ("slices"). By default, a batch has no
/// extra size limit, and there is no pause between batches.
#[derive(Clone, Copy)]
pub(crate) struct ReclaimLimits {
    /// Maximum number of compacted records that are deleted in one batch.
    records: usize,
    /// The pause between two batches of deletions of compacted records.
    pause: Duration,
}

impl ReclaimLimits {
    pub(crate) fn of(config: &Config) -> ReclaimLimits {
        ReclaimLimits {
            records: config.compaction_batch,
            pause: config.compaction_pause,
        }
    }
}

/// Deletes compacted records until `stop`. Publishes the revision of the last finished compaction in `reclaimed`.
pub(crate) async fn reclaim(
    node: Node,
    limits: ReclaimLimits,
    reclaimed: watch::Sender<i64>,
    stop: CancellationToken,
) -> Result<(), Fault> {
    let mut compacted = node.compacted();
    loop {
        let work = async {
            reclaim_all(&node, limits, &reclaimed).await?;
            let _ = compacted.changed().await;
            Ok(())
        };
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            done = work => done?,
        }
    }
}

async fn reclaim_all(
    node: &Node,
    limits: ReclaimLimits,
    reclaimed: &watch::Sender<i64>,
) -> Result<(), Fault> {
    let mut unflushed = 0;
    while node.query_local(|machine| machine.store.is_reclaiming()) {
        let hash = remember_hash(node).await?;
        let start = Instant::now();
        let before = node.query_local(|machine| machine.store.compaction_finished());

        let finished = loop {
            if unflushed >= DELETIONS_PER_FLUSH || !node.tables().has_capacity() {
                let tables = node.tables().clone();
                blocking(move || tables.flush()).await?;
                unflushed = 0;
            }

            let slice = Instant::now();
            let records = limits.records.min(DELETIONS_PER_FLUSH - unflushed);
            let (progress, deleted) = kv_requests::reclaim_slice(node, records);
            let finished = node.query_local(|machine| machine.store.compaction_finished());
            unflushed += deleted;
            metrics::DB_COMPACTION_PAUSE.observe(slice.elapsed().as_secs_f64() * 1e3);

            if finished > before && node.tables().damage().is_some() {
                remove_damaged(node.clone()).await?;
            }
            reclaimed.send_replace(finished);

            match progress {
                _ if finished > before => break finished,
                // A snapshot from another member has replaced the store's data during the deletion.
                Progress::Done => break finished,
                Progress::Held => tokio::time::sleep(HELD_RETRY).await,
                Progress::More if limits.pause.is_zero() => tokio::task::yield_now().await,
                Progress::More => tokio::time::sleep(limits.pause).await,
            }
        };

        let took = start.elapsed();
        metrics::DB_COMPACTION_TOTAL.observe(took.as_secs_f64() * 1e3);
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        metrics::DB_COMPACTION_LAST.set(now.map_or(0, |now| now.as_secs() as i64));
        info!(
            "compact-revision" = finished,
            took = %text::format_duration(took),
            hash = hash.unwrap_or_default(),
            "current-db-size-bytes" = node.size(),
            "finished scheduled compaction"
        );
    }

    let finished = node.query_local(|machine| machine.store.compaction_finished());
    reclaimed.send_replace(finished);

    // The size in use falls only with a flush. Scripts read it next, to decide on a defragmentation.
    if unflushed > 0 {
        let tables = node.tables().clone();
        blocking(move || tables.flush()).await?;
    }
    Ok(())
}

/// Removes the damaged blocks that the finished compaction has made obsolete. The member can then save a snapshot again.
async fn remove_damaged(node: Node) -> Result<(), Fault> {
    blocking(move || {
        let is_deleted = |keys: &_| node.query_local(|machine| machine.store.has_reclaimed(keys));
        node.tables().remove_damaged(is_deleted)
    })
    .await
}

/// Computes and stores the hash that members compare for the next compaction, before that compaction deletes any
/// revisions.
async fn remember_hash(node: &Node) -> Result<Option<u32>, Fault> {
    let scan = node.query_local(|machine| machine.store.compaction_hash());
    let Some(mut scan) = scan else {
        return Ok(None);
    };

    loop {
        let shared = node.clone();
        let (next, fed) = match blocking(move || hash_page(&shared, scan)).await {
            // The hash cannot be computed if a record is damaged. Continue the compaction without a hash.
            Err(fault) if fault.is_damage() => return Ok(None),
            page => page?,
        };
        match fed {
            Ok(Some(hash)) => {
                drop(next);
                node.machine_mut().store.compaction_hashed(hash);
                return Ok(Some(hash.hash));
            }
            Ok(None) => tokio::task::yield_now().await,
            // A snapshot has replaced the data. Skip the hash: the member that sent the snapshot had already started
            // this compaction.
            Err(_) => return Ok(None),
        }
        scan = next;
    }
}

#[cfg(test)]
mod tests {
    use kv_api::etcdserverpb::PutRequest;
    use kv_runtime::clock::Clock;
    use kv_runtime::testing::manual_clock::ManualClock;
    use kv_state::auth::Caller;

    use super::*;
    use crate::testing::single_member::with_member;

    /// Simulates a store that gains one revision per interval. Returns the interval and revision of each compaction.
    fn compactions(period: Duration, intervals: i64) -> Vec<(i64, i64)> {
        let clock = ManualClock::default();
        let mut schedule = Periodic::new(period, clock.uptime());
        let mut compacted = Vec::new();
        for at in 1..=intervals {
            schedule.sample(at);
            clock.advance(schedule.interval());
            if let Some(revision) = schedule.due(clock.uptime()) {
                schedule.done(revision, clock.uptime());
                compacted.push((at, revision));
            }
        }
        compacted
    }

    #[test]
    fn periodic_mode_keeps_one_to_two_periods_up_to_an_hour() {
        for minutes in [1, 30, 60] {
            let period = Duration::from_secs(60 * minutes);
            assert_eq!(
                compactions(period, 35),
                [(10, 1), (20, 10), (30, 20)],
                "{minutes} minutes"
            );
        }
    }

    #[test]
    fn a_longer_period_is_compacted_every_hour() {
        let period = 3 * HOUR;
        assert_eq!(compactions(period, 55), [(30, 1), (40, 10), (50, 20)]);
    }

    #[test]
    fn an_idle_store_is_compacted_once() {
        let clock = ManualClock::default();
        let mut schedule = Periodic::new(HOUR, clock.uptime());
        let mut compacted = Vec::new();
        for _ in 0..50 {
            schedule.sample(7);
            clock.advance(schedule.interval());
            if let Some(revision) = schedule.due(clock.uptime()) {
                schedule.done(revision, clock.uptime());
                compacted.push(revision);
            }
        }
        assert_eq!(compacted, [7]);
    }

    #[test]
    fn a_failed_compaction_is_retried_at_the_next_sample() {
        let clock = ManualClock::default();
        let mut schedule = Periodic::new(HOUR, clock.uptime());
        let mut tried = Vec::new();
        for at in 1..=12 {
            schedule.sample(at);
            clock.advance(schedule.interval());
            tried.extend(schedule.due(clock.uptime()));
        }
        assert_eq!(tried, [1, 1, 2]);
    }

    #[test]
    fn revision_mode_keeps_the_configured_number_of_revisions() {
        let mut schedule = Revisions::new(100);
        let cases = [
            (50, None),
            (100, None),
            (101, Some(1)),
            (101, None),
            (250, Some(150)),
        ];
        for (current, want) in cases {
            let due = schedule.due(current);
            assert_eq!(due, want, "at {current}");
            due.into_iter().for_each(|revision| schedule.done(revision));
        }
    }

    #[tokio::test]
    async fn a_compaction_hash_is_kept_after_the_next_compaction() {
        with_member("compaction-hashes", async |node, _| {
            let propose = async |command| {
                let done = node.propose(command, Caller::default()).await;
                done.expect("accepted");
            };
            let (reclaimed, _) = watch::channel(0);
            let compact = async || {
                for _ in 0..3 {
                    let put = PutRequest {
                        key: "k".into(),
                        ..PutRequest::default()
                    };
                    propose(Command::Put(put)).await;
                }
                let revision = node.query_local(|machine| machine.store.revision());
                let request = CompactionRequest {
                    revision,
                    physical: false,
                };
                propose(Command::Compaction(request)).await;
                let limits = ReclaimLimits {
                    records: usize::MAX,
                    pause: Duration::ZERO,
                };
                reclaim_all(node, limits, &reclaimed).await.expect("sound");
                revision
            };
            let revision = compact().await;
            compact().await;
            let result =
                node.query_local(|machine| machine.store.hash_kv(&**node.tables(), revision));
            assert!(result.is_ok(), "{result:?}");
        })
        .await;
    }
}
