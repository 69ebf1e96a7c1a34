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

use crate::proto::kvpb;
use crate::raft::log::entry;
use crate::raft::log::entry::LogId;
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
    acknowledged: BTreeMap<u64, Acknowledged>,
}

/// The entries that a follower has synced. They are kept after this member has lost its leadership.
#[derive(Clone, Copy, Debug, Default)]
struct Acknowledged {
    /// The last term in which the follower has accepted this leader.
    term: u64,
    /// The last entry that the follower has acknowledged in `term`.
    last: Option<LogId>,
    /// The last acknowledged entry that is known to be committed.
    committed: Option<LogId>,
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

    /// Records that member `id` has accepted a request of this leader. `synced` is the last entry of the request, if
    /// the member has appended it. `commit` is the commit position in the request.
    pub fn accepted(
        &self,
        id: u64,
        term: u64,
        sent: Sent,
        synced: Option<LogId>,
        commit: Option<LogId>,
    ) {
        let mut requests = self.requests.lock();
        let last = requests.accepted.entry(id).or_insert((term, sent));
        *last = (*last).max((term, sent));
        let known = requests.acknowledged.entry(id).or_default();
        (known.term, known.last) = (known.term, known.last).max((term, synced));
        // Both entries must come from the log of one leader. An entry that was acknowledged in an earlier term may have
        // been truncated before it was committed.
        if known.term == term {
            known.committed = known.committed.max(known.last.min(commit));
        }
        drop(requests);
        self.changed.notify_waiters();
    }

    /// Returns two entries that member `id` has acknowledged, or zeros: the last one that is known to be committed, and
    /// the last one if this member created it in the same term.
    pub fn acknowledged(&self, id: u64) -> (kvpb::LogId, kvpb::LogId) {
        let requests = self.requests.lock();
        let known = requests.acknowledged.get(&id).copied().unwrap_or_default();
        let own = known.last.filter(|last| entry::term(last) == known.term);
        let record = |it: Option<LogId>| it.as_ref().map(entry::log_id_record).unwrap_or_default();
        (record(known.committed), record(own))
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
            followed.accepted(id, 7, before, None, None);
            followed.accepted(id, 6, after, None, None);
        }
        assert!((&mut majority).now_or_never().is_none());
        followed.accepted(2, 7, after, None, None);
        assert!(
            (&mut majority).now_or_never().is_none(),
            "both voter sets need a majority"
        );
        followed.accepted(4, 7, after, None, None);
        assert!(majority.now_or_never().is_some());
        followed.accepted(4, 7, before, None, None);
        assert!(
            followed.is_majority(1, &voters, 7, since),
            "a late response changes nothing"
        );
    }

    #[test]
    fn entry_is_kept_as_committed_only_if_its_commit_is_known_in_the_term_of_its_acknowledgement() {
        let followed = Followed::default();
        let id = |term, index| Some(entry::log_id(term, index));
        let steps = [
            // Columns: the leader's term, the synced entry, the commit position, and the expected entries.
            (4, id(3, 8), id(4, 10), [(3, 8), (0, 0)]),
            (4, id(4, 12), id(4, 10), [(4, 10), (4, 12)]),
            (4, None, id(4, 11), [(4, 11), (4, 12)]),
            // A late response changes nothing.
            (4, id(4, 9), id(3, 8), [(4, 11), (4, 12)]),
            // The leader of term 5 may have truncated entry 12.
            (6, None, id(6, 20), [(4, 11), (0, 0)]),
            (6, id(6, 22), id(6, 20), [(6, 20), (6, 22)]),
            (4, id(4, 30), id(4, 11), [(6, 20), (6, 22)]),
        ];
        for (term, synced, commit, expected) in steps {
            followed.accepted(2, term, followed.next(), synced, commit);
            let (committed, own) = followed.acknowledged(2);
            assert_eq!([committed, own].map(|it| (it.term, it.index)), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn response_that_is_read_after_a_pause_is_not_recent() {
        let (followed, limit) = (Followed::default(), Duration::from_secs(1));
        let is_recent = |term| followed.is_recent_majority(1, &[1, 2, 3], term, limit);
        let before_pause = followed.next();
        tokio::time::advance(limit).await;
        let after_pause = followed.next();
        followed.accepted(2, 7, before_pause, None, None);
        assert!(!is_recent(7));
        followed.accepted(2, 7, after_pause, None, None);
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
                    followed.accepted(id, 7, before, None, None);
                    followed.accepted(id, 7, followed.next(), None, None);
                })
            };
            let _followers = [follower(2), follower(3)];
            let voters = [BTreeSet::from([1, 2, 3, 4, 5])];
            shuttle::future::block_on(followed.by_majority(1, &voters, 7, since));
            assert_eq!(followed.now(), since + 2, "both have sent a later request");
        });
    }
}
