//! Chooses the start revision of a watch whose request has none.
//!
//! The watch reports changes after the higher of two revisions:
//! - the revision that this member had applied when the request arrived,
//! - the revision that the leader had applied shortly before the request arrived.
//!
//! *No event is lost.* A write that is committed after the request arrived has a higher revision than both.
//!
//! *No old event is reported*, not even by a member that lags. The leader's revision covers all writes that were
//! acknowledged more than "shortly" before the request. Without a leader, only this member's own revision counts.
//!
//! "Shortly" is half a heartbeat interval, which is longer than most round trips. This margin has two reasons. First,
//! the leader cannot know exactly when the request arrived here. Second, the request may have waited for this process
//! to be scheduled, while other members committed a later write. The margin grows if the leader responds more slowly.

use std::collections::VecDeque;
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use kv_api::error::{ApiError, Error};
use kv_api::kvpb;
use kv_base::Uptime;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Node;
use crate::peers::link::{Answer, Ask};
use crate::state::Applied;

/// This many responses of the leader are kept, which covers about a minute. Watch requests that have waited in their
/// streams are handled out of order, and each would otherwise need its own round trip.
const KEPT_ANSWERS: usize = 1024;

/// The state of this member when a watch request arrived.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    at: Uptime,
    applied: Applied,
    committed: u64,
}

impl Arrival {
    /// The store's revision.
    pub fn revision(&self) -> i64 {
        self.applied.revision
    }
}

/// The leader's report of how far it has applied the log. It is valid for watch requests that arrived between
/// `from` and `until`.
#[derive(Clone, Copy)]
struct LeaderAnswer {
    from: Uptime,
    until: Uptime,
    /// How far the leader had applied the log. `None` if the leader did not respond in time.
    applied: Option<kvpb::Applied>,
}

impl LeaderAnswer {
    /// `at` is the arrival of the watch request, and `waited` is the time during which the leader was asked.
    fn new(
        at: Uptime,
        shortly: Duration,
        waited: Range<Uptime>,
        applied: Option<kvpb::Applied>,
    ) -> LeaderAnswer {
        let until = match applied {
            // A response must be valid for at least as long as it took. Otherwise watch requests could arrive faster
            // than they are served, and their delay would grow without limit.
            Some(_) => at + shortly.max(waited.end.saturating_sub(waited.start)),
            // Cache the result even if the leader did not respond. Otherwise each waiting watch request would ask the
            // leader again, one after the other.
            None => waited.end,
        };
        LeaderAnswer {
            from: at,
            until,
            applied,
        }
    }
}

/// Lets watch requests that arrive together share one request to the leader about their start revision.
pub(super) struct WatchStarts {
    /// One permit: one request to the leader is in flight at a time. The watch requests that wait meanwhile can often
    /// use its response.
    request: Semaphore,
    /// The leader's last responses, newest first. Only the holder of the permit reads or writes them.
    answers: Mutex<VecDeque<LeaderAnswer>>,
}

impl WatchStarts {
    pub(super) fn new() -> WatchStarts {
        WatchStarts {
            request: Semaphore::new(1),
            answers: Mutex::default(),
        }
    }

    fn keep(&self, answer: LeaderAnswer) {
        let mut answers = self.answers.lock();
        answers.truncate(KEPT_ANSWERS - 1);
        answers.push_front(answer);
    }

    /// Returns a response that is valid for a request that arrived at `at`.
    fn find(&self, at: Uptime) -> Option<LeaderAnswer> {
        let answers = self.answers.lock();
        answers
            .iter()
            .find(|answer| (answer.from..=answer.until).contains(&at))
            .copied()
    }
}

impl Node {
    /// Captures this member's state for a watch request. Must be called as soon as the request has been read.
    pub fn arrival(&self) -> Arrival {
        Arrival {
            at: self.clock().uptime(),
            applied: *self.0.state.applied.borrow(),
            committed: self.0.log.committed(),
        }
    }

    /// Returns the revision after which a watch without a start revision reports changes. This member has applied that
    /// revision.
    pub async fn watch_start(&self, request: Arrival) -> i64 {
        let (limit, missed) = (self.timing().request(), &self.0.missed);
        let newest = if self.is_leader() && self.has_recent_quorum() {
            // Wait for the entries that were committed when the request arrived. Followers may have applied them before
            // the leader.
            self.apply_within(limit, request.committed, missed).await;
            let recent_changes = &self.0.state.recent_changes;
            let last = recent_changes.last(|change| change.index <= request.committed);
            last.map_or(0, |last| last.revision)
        } else {
            let leader = self.leader_before(request.at).await;
            self.apply_within(limit, leader.index, missed).await;
            if self.0.state.index() >= leader.index {
                leader.revision
            } else {
                0
            }
        };
        newest.max(request.applied.revision)
    }

    /// Returns what the leader had applied shortly before `at`, or zeros if no leader responds. Watch requests that
    /// arrive together share one request to the leader.
    async fn leader_before(&self, at: Uptime) -> kvpb::Applied {
        let starts = &self.0.watch_starts;
        let _one_at_a_time = starts.request.acquire().await;
        if let Some(answer) = starts.find(at) {
            return answer.applied.unwrap_or_default();
        }
        let last = starts.answers.lock().front().copied();
        if let Some(last) = last {
            let last_contact = self.0.role.last_contact_of_any_leader().unwrap_or_default();
            if last.applied.is_none() && !self.has_leader() && last_contact <= last.until {
                return kvpb::Applied::default();
            }
        }
        let (shortly, start) = (self.timing().heartbeat / 2, self.clock().uptime());
        let asked = self.ask_applied_before(at, shortly);
        let asked = pin!(tokio::time::timeout(self.timing().election, asked));
        let applied = asked.await.ok().and_then(Result::ok);
        let waited = start..self.clock().uptime();
        starts.keep(LeaderAnswer::new(at, shortly, waited, applied));
        applied.unwrap_or_default()
    }

    /// Asks the leader how far it had applied the log shortly before the time `at`, at most `margin` earlier. The
    /// margin doubles on each retry.
    async fn ask_applied_before(
        &self,
        at: Uptime,
        mut margin: Duration,
    ) -> Result<kvpb::Applied, Error> {
        loop {
            let sent = self.clock().uptime();
            let ago = (sent.saturating_sub(at) + margin).as_micros() as u64;
            let here = || async move { self.applied_before(ago).await.map(Answer::Applied) };
            let answer = self.ask_leader(Ask::AppliedBefore(ago), here).await?;
            let Answer::Applied(applied) = answer else {
                return Err(ApiError::LeaderChanged.into());
            };
            // If the round trip took longer than `margin`, the response may describe a time after `at`.
            if self.clock().uptime() <= sent + margin {
                return Ok(applied);
            }
            margin *= 2;
        }
    }

    /// Returns how far this member had applied the log `ago` microseconds ago, if it leads.
    pub(super) async fn applied_before(&self, ago: u64) -> Result<kvpb::Applied, Error> {
        let now = self.clock().uptime();
        let then = now.0.checked_sub(Duration::from_micros(ago)).map(Uptime);
        if !self.is_leader() {
            return Err(ApiError::NoLeader.into());
        }
        // Confirm the leadership first: a deposed leader would not know the writes that its successor has acknowledged.
        self.confirm_leadership().await?;
        let recent_changes = &self.0.state.recent_changes;
        let last = then.and_then(|then| recent_changes.last(|change| change.at <= then));
        Ok(
            last.map_or_else(kvpb::Applied::default, |last| kvpb::Applied {
                index: last.index,
                revision: last.revision,
            }),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_out_of_order_reuse_earlier_responses() {
        let (starts, at) = (WatchStarts::new(), |ms| Uptime(Duration::from_millis(ms)));
        for from in [0, 100] {
            starts.keep(LeaderAnswer {
                from: at(from),
                until: at(from + 50),
                applied: None,
            });
        }
        let found = [10, 110, 70].map(|ms| starts.find(at(ms)).map(|answer| answer.from));
        assert_eq!(found, [Some(at(0)), Some(at(100)), None]);
    }

    /// A watch request arrives every 10 ms, and asking the leader takes two round trips of 70 ms.
    #[test]
    fn watch_requests_do_not_pile_up_behind_a_distant_leader() {
        let (shortly, took) = (Duration::from_millis(50), Duration::from_millis(140));
        let (starts, mut now) = (WatchStarts::new(), Uptime(Duration::ZERO));
        for number in 0..1000 {
            let at = Uptime(Duration::from_millis(10 * number));
            now = now.max(at);
            if starts.find(at).is_none() {
                let applied = Some(kvpb::Applied::default());
                starts.keep(LeaderAnswer::new(at, shortly, now..now + took, applied));
                now = now + took;
            }
            assert!(now <= at + took, "request {number}");
        }
    }
}
