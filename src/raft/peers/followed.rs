//! Tracks which requests of this leader each member has accepted. A linearizable read may be served once a quorum has
//! accepted a request that was sent after the read arrived.
//!
//! openraft tracks this too, but counts a response for every request that ends with the same entry, including later
//! requests. So a leader that was paused and deposed could count old responses as a quorum, and serve stale data. In
//! this module, a response counts only for its own request.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use crate::runtime::sync::Mutex;
use crate::runtime::sync::Notify;

/// Identifies a request of this leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sent {
    number: u64,
    at: Instant,
}

/// The last request that a member has accepted, with its term.
type Accepted = (u64, Sent);

#[derive(Debug, Default)]
pub struct Followed {
    /// The number of the last request sent, and the last request that each follower accepted.
    requests: Mutex<Requests>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct Requests {
    sent: u64,
    accepted: BTreeMap<u64, Accepted>,
    /// The term and index of the last entry of this leader that each follower has acknowledged.
    acknowledged: BTreeMap<u64, (u64, u64)>,
}

impl Followed {
    /// Numbers a request that is about to be sent.
    pub fn next(&self) -> Sent {
        let mut requests = self.requests.lock();
        requests.sent += 1;
        Sent {
            number: requests.sent,
            at: Instant::now(),
        }
    }

    /// Returns the number of the last request so far. Requests with higher numbers are sent after this call.
    pub fn now(&self) -> u64 {
        self.requests.lock().sent
    }

    /// Records that member `id` has accepted a request of this leader.
    pub fn accepted(&self, id: u64, term: u64, sent: Sent) {
        let mut requests = self.requests.lock();
        let last = requests.accepted.entry(id).or_insert((term, sent));
        *last = (*last).max((term, sent));
        drop(requests);
        self.changed.notify_waiters();
    }

    /// Records that member `id` has synced entry `index`, which this member created as the leader of `term`.
    pub fn acknowledge(&self, id: u64, term: u64, index: u64) {
        let mut requests = self.requests.lock();
        let last = requests.acknowledged.entry(id).or_default();
        *last = (*last).max((term, index));
    }

    /// Returns the term and index of the last entry that member `id` has acknowledged, or zeros.
    pub fn acknowledged(&self, id: u64) -> (u64, u64) {
        let requests = self.requests.lock();
        requests.acknowledged.get(&id).copied().unwrap_or_default()
    }

    /// Returns once a majority of each set of `voters` has accepted a request of `term` that was sent after `since`.
    pub async fn by_majority(&self, own: u64, voters: &[BTreeSet<u64>], term: u64, since: u64) {
        loop {
            let changed = self.changed.notified();
            if self.is_majority(own, voters, term, since) {
                return;
            }
            changed.await;
        }
    }

    /// Returns true if a majority of `voters` has accepted a request of `term` that was sent less than `limit` ago.
    pub fn is_recent_majority(&self, own: u64, voters: &[u64], term: u64, limit: Duration) -> bool {
        let requests = self.requests.lock();
        requests.has_majority(own, voters.iter(), term, |sent| sent.at.elapsed() < limit)
    }

    fn is_majority(&self, own: u64, voters: &[BTreeSet<u64>], term: u64, since: u64) -> bool {
        let requests = self.requests.lock();
        let is_later = |sent: Sent| sent.number > since;
        let mut sets = voters.iter();
        sets.all(|voters| requests.has_majority(own, voters.iter(), term, is_later))
    }
}

impl Requests {
    /// Returns true if a majority of `voters` has accepted a request of `term` for which `counts` is true. The leader
    /// `own` always counts.
    fn has_majority<'a>(
        &self,
        own: u64,
        voters: impl ExactSizeIterator<Item = &'a u64>,
        term: u64,
        counts: impl Fn(Sent) -> bool,
    ) -> bool {
        let follows = |id: &&u64| {
            let last = self.accepted.get(id);
            **id == own || last.is_some_and(|last| last.0 == term && counts(last.1))
        };
        let all = voters.len();
        voters.filter(follows).count() * 2 > all
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::runtime::sync::explore;

    #[test]
    fn response_to_an_earlier_request_does_not_confirm_a_read() {
        let followed = Followed::default();
        let voters = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 3, 4])];
        let before = followed.next();
        let since = followed.now();
        let mut majority = Box::pin(followed.by_majority(1, &voters, 7, since));
        let after = followed.next();
        for id in [2, 3, 4] {
            followed.accepted(id, 7, before);
            followed.accepted(id, 6, after);
        }
        assert!((&mut majority).now_or_never().is_none());
        followed.accepted(2, 7, after);
        assert!(
            (&mut majority).now_or_never().is_none(),
            "both voter sets need a majority"
        );
        followed.accepted(4, 7, after);
        assert!(majority.now_or_never().is_some());
        followed.accepted(4, 7, before);
        assert!(
            followed.is_majority(1, &voters, 7, since),
            "a late response changes nothing"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn response_that_is_read_after_a_pause_is_not_recent() {
        let (followed, limit) = (Followed::default(), Duration::from_secs(1));
        let is_recent = |term| followed.is_recent_majority(1, &[1, 2, 3], term, limit);
        let before_pause = followed.next();
        tokio::time::advance(limit).await;
        let after_pause = followed.next();
        followed.accepted(2, 7, before_pause);
        assert!(!is_recent(7));
        followed.accepted(2, 7, after_pause);
        assert!(is_recent(7) && !is_recent(8));
    }

    #[test]
    fn read_is_confirmed_by_a_later_request_and_no_earlier_one_in_random_schedules() {
        explore(|| {
            let followed = std::sync::Arc::new(Followed::default());
            let before = followed.next();
            let since = followed.now();
            let follower = |id| {
                let followed = followed.clone();
                shuttle::thread::spawn(move || {
                    followed.accepted(id, 7, before);
                    followed.accepted(id, 7, followed.next());
                })
            };
            let _followers = [follower(2), follower(3)];
            let voters = [BTreeSet::from([1, 2, 3, 4, 5])];
            shuttle::future::block_on(followed.by_majority(1, &voters, 7, since));
            assert_eq!(followed.now(), since + 2, "both have sent a later request");
        });
    }
}
