//! The current leader, as this member knows it.
//!
//! openraft reports the leader from its vote. This member acts as the leader only once it has applied an entry of its
//! own term. Until then, its state may lack writes that the previous leader has acknowledged.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kv_base::Uptime;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Whether this member leads, and in which term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// True once this member leads and has applied an entry of its term, for as long as it has a quorum.
    pub leader: bool,
    pub term: u64,
}

/// The destination of proposals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Route {
    #[default]
    Nowhere,
    /// This member leads in `term`, so proposals go to the local openraft.
    Here { term: u64 },
    /// Another member leads in `term`, so proposals are forwarded to it.
    To { leader: u64, term: u64 },
}

/// The current term and leader. The most used fields are readable without a lock.
pub(crate) struct Role {
    member_id: u64,
    term: AtomicU64,
    /// The ID of the most recently elected leader that this member knows; 0 if there is none.
    leader: AtomicU64,
    leads: AtomicBool,
    established: AtomicBool,
    /// When the leader last changed, and when it last contacted this member.
    times: Mutex<Times>,
    leadership: watch::Sender<Leadership>,
    route: watch::Sender<Route>,
}

#[derive(Default)]
struct Times {
    /// When this member learned of the current leader.
    elected: Option<Uptime>,
    /// When this member last went from having a leader to having none.
    vacant: Option<Uptime>,
    /// The sender and the time of the last message from a leader.
    last_contact: Option<(u64, Uptime)>,
}

/// The input from which the role is derived, mostly from openraft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) term: u64,
    pub(crate) leader: u64,
    /// True if this member is the leader according to openraft.
    pub(crate) leads: bool,
    /// Term of the last applied entry.
    pub(crate) applied_term: u64,
    /// True if this leader has had no quorum for an election timeout, or has not yet applied the entries that it
    /// appended during that time.
    pub(crate) no_quorum: bool,
}

impl Report {
    fn route(&self, member_id: u64) -> Route {
        let term = self.term;
        match self.leader {
            _ if self.leads => Route::Here { term },
            0 => Route::Nowhere,
            // This member is elected, but openraft does not report it as the leader yet.
            leader if leader == member_id => Route::Nowhere,
            leader => Route::To { leader, term },
        }
    }
}

/// How a report changes this member's leadership. The lessor is promoted or demoted accordingly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transition {
    None,
    /// This member became the leader, possibly again in a later term. Other members may have led in between.
    Promoted,
    /// This member no longer leads, has no quorum, or leads in a new term whose first entry is not applied yet.
    Demoted,
}

impl Role {
    pub(crate) fn new(member_id: u64, term: u64) -> Role {
        let leadership = Leadership {
            leader: false,
            term,
        };
        Role {
            member_id,
            term: AtomicU64::new(term),
            leader: AtomicU64::new(0),
            leads: AtomicBool::new(false),
            established: AtomicBool::new(false),
            times: Mutex::default(),
            leadership: watch::Sender::new(leadership),
            route: watch::Sender::new(Route::Nowhere),
        }
    }

    pub(crate) fn term(&self) -> u64 {
        self.term.load(Ordering::Acquire)
    }

    pub(crate) fn leader(&self) -> u64 {
        self.leader.load(Ordering::Acquire)
    }

    /// Returns true while this member leads according to openraft, even if [`Role::is_established`] is false.
    pub(crate) fn leads(&self) -> bool {
        self.leads.load(Ordering::Acquire)
    }

    /// Returns true while this member leads, has applied an entry of its term, and has a quorum.
    pub(crate) fn is_established(&self) -> bool {
        self.established.load(Ordering::Acquire)
    }

    pub(crate) fn elected(&self) -> Option<Uptime> {
        self.times.lock().elected
    }

    /// Records a message from another member that acts as the leader.
    pub(crate) fn record_leader_contact(&self, leader: u64, now: Uptime) {
        self.times.lock().last_contact = Some((leader, now));
    }

    /// Returns when the current leader last contacted this member. `None` if this member leads.
    pub(crate) fn last_contact(&self) -> Option<Uptime> {
        let last_contact = self.times.lock().last_contact;
        last_contact
            .filter(|(id, _)| *id == self.leader())
            .map(|(_, at)| at)
    }

    /// Returns when any leader, current or former, last contacted this member.
    pub(crate) fn last_contact_of_any_leader(&self) -> Option<Uptime> {
        self.times.lock().last_contact.map(|(_, at)| at)
    }

    /// Returns the last member that has acted as the leader, unless it was silent for `limit`.
    pub(crate) fn last_sender(&self, now: Uptime, limit: Duration) -> Option<u64> {
        let (id, at) = self.times.lock().last_contact?;
        (now.saturating_sub(at) < limit).then_some(id)
    }

    /// Returns since when there is no leader. `None` if there is one, or there never was one.
    pub(crate) fn vacant(&self) -> Option<Uptime> {
        let vacant = self.times.lock().vacant;
        vacant.filter(|_| self.leader() == 0)
    }

    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    pub(crate) fn route(&self) -> watch::Receiver<Route> {
        self.route.subscribe()
    }

    /// Updates the role from a [`Report`], without notifying subscribers yet.
    pub(crate) fn record(&self, report: Report, now: Uptime) -> Transition {
        let known = self.leader.swap(report.leader, Ordering::AcqRel);
        let term = self.term.swap(report.term, Ordering::AcqRel);
        if report.leader != known || (report.leader != 0 && term != report.term) {
            self.times.lock().elected = (report.leader != 0).then_some(now);
        }
        if report.leader == 0 && known != 0 {
            self.times.lock().vacant = Some(now);
        }
        self.leads.store(report.leads, Ordering::Release);
        let established = report.leads && report.applied_term == report.term && !report.no_quorum;
        let was = self.established.load(Ordering::Acquire);
        match (was, established) {
            (true, true) if term != report.term => Transition::Promoted,
            (false, true) => Transition::Promoted,
            (true, false) => Transition::Demoted,
            (true, true) | (false, false) => Transition::None,
        }
    }

    /// Notifies subscribers of a transition. The caller must have promoted or demoted the lessor before.
    pub(crate) fn announce(&self, report: Report, transition: Transition) {
        debug_assert!(transition != Transition::Promoted || report.leads);
        match transition {
            Transition::Promoted => self.established.store(true, Ordering::Release),
            Transition::Demoted => self.established.store(false, Ordering::Release),
            Transition::None => {}
        }
        let now = Leadership {
            leader: self.is_established(),
            term: report.term,
        };
        let changed = |known: &mut Leadership| std::mem::replace(known, now) != now;
        self.leadership.send_if_modified(changed);
        let route = report.route(self.member_id);
        let moved = |known: &mut Route| std::mem::replace(known, route) != route;
        self.route.send_if_modified(moved);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_is_established_only_after_applying_an_entry_of_its_term() {
        let at = |seconds| Uptime(Duration::from_secs(seconds));
        let role = Role::new(7, 1);
        let watch = role.leadership();
        let report = |term, leader, leads, applied_term| Report {
            term,
            leader,
            leads,
            applied_term,
            no_quorum: false,
        };
        use Route::*;
        let here = |term| Here { term };
        let there = To { leader: 8, term: 3 };
        let steps = [
            // Columns: report, expected transition, announced leadership and term, route of proposals.
            (
                report(1, 0, false, 1),
                Transition::None,
                (false, 1),
                Nowhere,
            ),
            (
                report(2, 7, false, 1),
                Transition::None,
                (false, 2),
                Nowhere,
            ),
            (report(2, 7, true, 1), Transition::None, (false, 2), here(2)),
            (
                report(2, 7, true, 2),
                Transition::Promoted,
                (true, 2),
                here(2),
            ),
            (report(2, 7, true, 2), Transition::None, (true, 2), here(2)),
            (
                report(3, 8, false, 2),
                Transition::Demoted,
                (false, 3),
                there,
            ),
            (
                report(4, 7, true, 4),
                Transition::Promoted,
                (true, 4),
                here(4),
            ),
            (
                report(5, 7, true, 4),
                Transition::Demoted,
                (false, 5),
                here(5),
            ),
            (
                report(5, 7, true, 5),
                Transition::Promoted,
                (true, 5),
                here(5),
            ),
            (
                report(7, 7, true, 7),
                Transition::Promoted,
                (true, 7),
                here(7),
            ),
            (
                Report {
                    no_quorum: true,
                    ..report(7, 7, true, 7)
                },
                Transition::Demoted,
                (false, 7),
                here(7),
            ),
            (
                report(7, 7, true, 7),
                Transition::Promoted,
                (true, 7),
                here(7),
            ),
        ];
        for (second, (report, transition, (leader, term), route)) in steps.into_iter().enumerate() {
            assert_eq!(
                role.record(report, at(second as u64)),
                transition,
                "{report:?}"
            );
            role.announce(report, transition);
            assert_eq!(*watch.borrow(), Leadership { leader, term });
            assert_eq!(*role.route().borrow(), route);
        }
        assert_eq!(role.elected(), Some(at(9)));
    }
}
