//! `--keep-history`: lowers the revision of each compaction, so that the changes of a recent period remain.
//!
//! The member remembers the revision that was requested, and compacts towards it as the changes get older. The history
//! is not worth an outage: as soon as the store is short of space or memory, the member completes that compaction.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::AlarmType;
use kv_overload::BUDGET;
use kv_text as text;
use tokio::time::Instant;
use tracing::{info, warn};

use super::compactor;
use crate::member::Member;

/// How often the member checks whether the store is short of space or memory. It is short, so that writes cannot fill
/// the last quarter of the quota between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The pause after a failed compaction, so that an alarm or a missing leader does not fill the log.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Returns the revision to compact at instead of `requested`, so that the changes of the `--keep-history` period
/// remain. Returns `None` if nothing can be compacted yet.
pub(crate) async fn limit(member: &Member, requested: i64) -> Result<Option<i64>, Error> {
    let node = &member.node;
    let period = member.config.keep_history;
    if period.is_zero() {
        return Ok(Some(requested));
    }

    let give_up = |reason: &str| {
        warn!(
            revision = requested,
            reason, "compacting without regard to --keep-history"
        );
        Ok(Some(requested))
    };
    if let Some(reason) = shortage(member) {
        return give_up(reason);
    }

    let period_ms = period.as_millis() as i64;
    let since = node.clock().wall_ms().saturating_sub(period_ms);
    let moment = match member.data.own_moment(since).await {
        Err(Error::Fault(fault)) if fault.is_damage() => return give_up(&fault.to_string()),
        moment => moment?,
    };
    if requested > moment.newest {
        return Err(ApiError::FutureRev.into());
    }

    let allowed = moment.revision.max(moment.oldest);
    if requested <= allowed {
        return Ok(Some(requested));
    }

    let earlier = member.postponed.fetch_max(requested, Ordering::Relaxed);
    if earlier < requested {
        info!(
            requested,
            revision = allowed,
            "keep-history" = %text::format_duration(period),
            "postponed a part of a compaction to keep the recent history"
        );
    }
    Ok(Some(allowed).filter(|allowed| *allowed > moment.oldest))
}

/// Continues a compaction that `--keep-history` has postponed: ten times per `--keep-history` period, and at once if
/// the store is short of space or memory. Never returns.
pub(crate) async fn continue_postponed(member: &Member) {
    let period = member.config.keep_history;
    if period.is_zero() {
        return std::future::pending().await;
    }

    let mut last = Instant::now();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let revision = member.postponed.load(Ordering::Relaxed);
        let compacted = member.data.compacted();
        if revision <= compacted.max(0) {
            continue;
        }

        if last.elapsed() >= period / 10 || shortage(member).is_some() {
            last = Instant::now();
            if let Err(error) = compactor::compact(member, revision).await {
                warn!(revision, error = %error, "failed to continue a postponed compaction");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// If the store is short of space or memory, returns a text that names the resource and the remedy. The memory size of
/// the process is not checked: any client could raise it by opening connections, and so cause the history to be
/// removed.
fn shortage(member: &Member) -> Option<&'static str> {
    let node = &member.node;
    let quota = member.config.quota.limit();
    let mut alarms = member.data.alarms().into_iter();
    if quota.is_some_and(|quota| node.size() > quota / 4 * 3) {
        Some("the store uses 75 % of its quota; raise --quota-backend-bytes or shorten the period")
    } else if node.is_disk_low() || alarms.any(|alarm| alarm.alarm() == AlarmType::Nospace) {
        Some("a member is short of space; free some or shorten the period")
    } else if node.query_local(|machine| machine.store.index_bytes()) > BUDGET.limit() / 3 {
        Some(
            "the index uses a third of the memory limit; raise --memory-limit or shorten the period",
        )
    } else {
        None
    }
}
