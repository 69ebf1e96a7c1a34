//! Decides which log entries are kept for followers that receive a snapshot.
//!
//! The log grows during a snapshot transfer. With normal purging, the entries after the snapshot would be gone when the
//! snapshot arrives, and the follower would need one snapshot after another. So purging waits during the transfer, and
//! until the follower has the entries to be purged. Purging does not wait for a follower that makes no progress. A
//! restarted transfer counts as progress only once it gets further than the earlier attempts.
//!
//! Purging never waits once the log is larger than the data, because a snapshot is then cheaper to send.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_base::Uptime;
use openraft::metrics::RaftDataMetrics;
use parking_lot::Mutex;

use super::entry::Types;

/// How long purging waits for a follower that makes no progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Retention {
    /// The log may always grow to this many bytes. If the stored data is larger, the log may grow to the size of the
    /// data.
    min_bytes: u64,
    /// The log's size limit never exceeds this many bytes, however large the stored data is, so that the log does not
    /// fill its disk.
    max_bytes: u64,
    /// Entries up to this index are purged even if a follower still needs them.
    given_up: AtomicU64,
    /// The state of the snapshot transfers. The tasks that send snapshots write it, and purging reads it.
    followers: Mutex<Followers>,
}

#[derive(Default)]
struct Followers {
    /// The members that were sent a snapshot and have not yet caught up.
    receivers: BTreeMap<u64, Receiver>,
}

#[derive(Default)]
struct Receiver {
    /// The number of snapshot transfers to this follower that are in progress.
    transfers: usize,
    /// The most snapshot bytes that the follower has received in one transfer, counted since its log last grew.
    taken: u64,
    /// How long purging waits for this follower while it makes no progress.
    timeout: Duration,
    /// The follower's best progress so far: its match index, and the snapshot bytes that it has received. `since` is
    /// the time at which either last grew.
    seen: Option<(u64, u64)>,
    since: Uptime,
}

impl Retention {
    pub(crate) fn new(min_bytes: u64, max_bytes: u64) -> Retention {
        Retention {
            min_bytes,
            max_bytes,
            ..Retention::default()
        }
    }

    /// Returns the size limit of the log in bytes, if the tables have `data` bytes.
    pub(crate) fn max_bytes(&self, data: u64) -> u64 {
        data.max(self.min_bytes).min(self.max_bytes)
    }

    /// Records a snapshot transfer to a member, until the guard is dropped.
    pub(crate) fn sending(&self, to: u64) -> Sending<'_> {
        let mut followers = self.followers.lock();
        let receiver = followers.receivers.entry(to).or_default();
        receiver.transfers += 1;
        receiver.timeout = PROGRESS_TIMEOUT;
        Sending {
            retention: self,
            to,
        }
    }

    /// Returns true if purging up to `upto` must wait for a follower. `matched` returns the match index of a member.
    pub(crate) fn holds(&self, upto: u64, matched: impl Fn(u64) -> u64, now: Uptime) -> bool {
        let mut held = false;
        // Keep tracking a follower that makes no progress. Otherwise its next snapshot transfer would count as its
        // first, and delay purging again.
        self.followers.lock().receivers.retain(|id, receiver| {
            let matched = matched(*id);
            let waits = receiver.transfers > 0 || matched < upto;
            held |= receiver.makes_progress(matched, now) && waits;
            waits
        });
        held
    }

    /// Sets the index up to which entries are purged even if a follower needs them. A snapshot must cover these
    /// entries.
    pub(crate) fn give_up(&self, upto: u64) {
        self.given_up.store(upto, Ordering::Relaxed);
    }

    /// True if a member whose log ends at `matched` is to be sent a snapshot instead of entries.
    pub(crate) fn is_given_up(&self, matched: u64) -> bool {
        matched < self.given_up.load(Ordering::Relaxed)
    }
}

impl Receiver {
    fn makes_progress(&mut self, matched: u64, now: Uptime) -> bool {
        if self.seen.is_some_and(|(before, _)| before < matched) {
            self.taken = 0;
        }
        let seen = Some((matched, self.taken));
        if self.seen < seen {
            (self.seen, self.since) = (seen, now);
        }
        now.saturating_sub(self.since) < self.timeout
    }
}

/// Guard for a snapshot transfer in progress.
pub(crate) struct Sending<'a> {
    retention: &'a Retention,
    to: u64,
}

impl Sending<'_> {
    /// Records how many bytes of the snapshot the follower has received.
    pub(crate) fn taken(&self, bytes: u64) {
        self.change(|receiver| receiver.taken = receiver.taken.max(bytes));
    }

    /// Records that the snapshot transfer is complete after the time `took`. Log purging then waits at least that long
    /// again, so that the follower can install the snapshot.
    pub(crate) fn arrived(&self, took: Duration) {
        self.change(|receiver| receiver.timeout = took.max(PROGRESS_TIMEOUT));
    }

    fn change(&self, change: impl FnOnce(&mut Receiver)) {
        let mut followers = self.retention.followers.lock();
        let receiver = followers.receivers.get_mut(&self.to);
        change(receiver.expect("a receiver is kept during its transfer"));
    }
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        self.change(|receiver| receiver.transfers -= 1);
    }
}

/// Returns the match index of a member. `None` if it is unknown, or this member does not lead.
pub(crate) fn matched(metrics: &RaftDataMetrics<Types>, id: u64) -> Option<u64> {
    let progress = metrics.replication.as_ref()?.get(&id)?;
    progress.map(|last| last.index())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Uptime {
        Uptime(Duration::from_secs(seconds))
    }

    #[test]
    fn entries_are_kept_until_the_follower_has_them_or_stalls() {
        let retention = Retention::default();
        let holds = |seconds, matched| retention.holds(100, |_| matched, at(seconds));
        assert!(!holds(0, 0), "no transfer is in progress");
        let sending = retention.sending(7);
        for part in 1..100 {
            sending.taken(part);
            assert!(
                holds(20 * part, 0),
                "a transfer that makes progress has no time limit"
            );
        }
        drop(sending);
        assert!(holds(2009, 0));
        assert!(
            holds(2009, 50) && holds(2038, 50),
            "the follower makes progress"
        );
        assert!(!holds(2039, 50), "the follower makes no progress");
        let _again = retention.sending(7);
        assert!(holds(2040, 100));
    }

    #[test]
    fn entries_are_replicated_again_when_the_purge_limit_decreases() {
        let retention = Retention::default();
        retention.give_up(10);
        assert!(retention.is_given_up(9) && !retention.is_given_up(10));
        retention.give_up(0);
        assert!(!retention.is_given_up(9));
    }

    #[test]
    fn paused_follower_delays_purging_only_until_the_timeout() {
        let retention = Retention::default();
        let sending = retention.sending(7);
        let holds = |seconds| retention.holds(100, |_| 0, at(seconds));
        sending.taken(1000);
        assert!(holds(100) && holds(129));
        assert!(!holds(130) && !holds(700));
        sending.taken(2000);
        assert!(holds(701), "the transfer continues");
    }

    #[test]
    fn restarted_transfer_is_progress_only_beyond_earlier_attempts() {
        let retention = Retention::default();
        let attempt = |second, bytes, matched| {
            let sending = retention.sending(7);
            sending.taken(bytes);
            let held = retention.holds(100, |_| matched, at(second));
            drop(sending);
            held
        };
        let held = (0..3600).filter(|second| attempt(*second, 5000, 0)).count();
        assert_eq!(held, 30);
        assert!(attempt(3600, 5001, 0), "a little further");
        assert!(!attempt(3630, 5001, 0));
        // Once the follower's log has grown, the next transfer is measured from zero.
        assert!(attempt(3631, 10, 50) && attempt(3650, 20, 50) && attempt(3670, 30, 50));
    }

    #[test]
    fn installation_may_take_as_long_as_the_transfer() {
        let retention = Retention::default();
        let sending = retention.sending(7);
        let holds = |seconds| retention.holds(100, |_| 0, at(seconds));
        sending.taken(1000);
        assert!(holds(300));
        sending.arrived(Duration::from_secs(300));
        assert!(holds(599) && !holds(600));
        drop(sending);
        let _again = retention.sending(7);
        assert!(!holds(601));
    }

    #[test]
    fn nothing_is_held_for_a_receiver_that_has_caught_up() {
        let retention = Retention::default();
        let (first, second) = (retention.sending(7), retention.sending(8));
        let holds =
            |has: [u64; 2]| retention.holds(100, |id| has[id as usize - 7], Uptime::default());
        assert!(holds([100, 100]));
        drop(first);
        assert!(holds([100, 100]));
        drop(second);
        assert!(holds([100, 99]));
        assert!(!holds([100, 100]));
    }
}
