//! The fast path of a sole voter: an entry on its disk is committed, so it is applied and acknowledged at once.
//!
//! openraft syncs an entry, counts the replicas and applies the entry in separate tasks. For a single write to a
//! cluster with one voter, these task switches take longer than the write. So the task that appends such an entry may
//! also write it to disk, apply it, and let the response be sent. Only then does openraft continue. The entry is
//! skipped when openraft later delivers it for applying.
//!
//! Why no entry is lost or applied twice:
//!
//! 1. **The entry is committed.** It is durable here, and there is no other voter. A membership takes effect when it is
//!    appended, and openraft appends none before the previous one is committed. So the only other membership under
//!    which a leader could still be elected is the previous one, and each of its majorities contains this member.
//! 2. **It is applied in log order.** If earlier entries are not applied yet, the entry takes the normal path.
//! 3. **It is applied once.** [`SoleVoter::has_applied`] identifies the entries that took the fast path. They contain
//!    proposals and never a membership, so openraft always knows the correct voters.
//! 4. **A crash changes nothing.** As always, the next start applies the entries that the engine lacks.
//!
//! With more than one request in flight, all requests take the normal path, which is then faster because they share
//! entries and syncs.
//!
//! The fast path applies entries from openraft's core task, so that task must be on the main thread, like the one that
//! applies all other entries. The path therefore ends before the core task moves: see `placement.rs`.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use kv_base::metrics;
use parking_lot::Mutex;

use super::log::entry::{Entry, Membership};

/// Tracks whether this member is the only voter, and which entries took the fast path.
pub(crate) struct SoleVoter {
    member_id: u64,
    votes_alone: AtomicBool,
    is_alone: AtomicBool,
    has_fast_path: AtomicBool,
    /// The memberships in the log, each with the index at which it takes effect.
    memberships: Mutex<Vec<(u64, VoterStatus)>>,
    /// The number of proposals that wait for a response on this member.
    in_flight: AtomicUsize,
    /// One more than the index of the last entry that took the fast path.
    applied_below: AtomicU64,
}

/// Whether this member is alone in a membership.
#[derive(Clone, Copy, Default)]
struct VoterStatus {
    /// True if this member is the only voter.
    votes_alone: bool,
    /// True if there is no other member, not even a learner.
    is_alone: bool,
}

impl SoleVoter {
    pub(crate) fn new(member_id: u64) -> SoleVoter {
        SoleVoter {
            member_id,
            votes_alone: AtomicBool::new(false),
            is_alone: AtomicBool::new(false),
            has_fast_path: AtomicBool::new(true),
            memberships: Mutex::default(),
            in_flight: AtomicUsize::new(0),
            applied_below: AtomicU64::new(0),
        }
    }

    /// Returns true while this member is the only voter, so that no other member can overwrite its entries.
    pub(crate) fn votes_alone(&self) -> bool {
        self.votes_alone.load(Ordering::Acquire)
    }

    /// Returns true while the newest membership in the log has no other member, not even a learner.
    pub(crate) fn is_alone(&self) -> bool {
        self.is_alone.load(Ordering::Acquire)
    }

    /// Sets the membership that is in effect until the next one is appended.
    pub(crate) fn begin(&self, effective: &Membership) {
        let mut memberships = self.memberships.lock();
        memberships.clear();
        memberships.push((0, self.standing(effective)));
        self.publish(&memberships);
    }

    /// Records an appended membership, which takes effect at once.
    pub(crate) fn appended(&self, index: u64, membership: &Membership) {
        let mut memberships = self.memberships.lock();
        // Memberships must be recorded in log order. The oldest one is exempt: it survives a log truncation, so a new
        // membership may have a lower index.
        debug_assert!(
            memberships.len() <= 1 || memberships[memberships.len() - 1].0 < index,
            "memberships are recorded in log order"
        );
        memberships.push((index, self.standing(membership)));
        self.publish(&memberships);
    }

    /// Records that the entries from `first` on were truncated.
    pub(crate) fn truncated(&self, first: u64) {
        let mut memberships = self.memberships.lock();
        // Always keep the oldest membership: it was in effect before the truncated entries.
        while memberships.len() > 1 && memberships.last().is_some_and(|(at, _)| *at >= first) {
            memberships.pop();
        }
        self.publish(&memberships);
    }

    /// Records that the entries up to `last` were purged. The newest membership among them is kept.
    pub(crate) fn purged(&self, last: u64) {
        let mut memberships = self.memberships.lock();
        while memberships.len() > 1 && memberships[1].0 <= last {
            memberships.remove(0);
        }
    }

    fn standing(&self, membership: &Membership) -> VoterStatus {
        let mut configs = membership.get_joint_config().iter();
        let votes_alone = configs.len() > 0
            && configs.all(|voters| voters.len() == 1 && voters.contains(&self.member_id));
        VoterStatus {
            votes_alone,
            is_alone: votes_alone && membership.nodes().count() == 1,
        }
    }

    fn publish(&self, memberships: &[(u64, VoterStatus)]) {
        let (_, now) = memberships.last().copied().unwrap_or_default();
        self.votes_alone.store(now.votes_alone, Ordering::Release);
        self.is_alone.store(now.is_alone, Ordering::Release);
    }

    /// Counts a proposal as in flight until the guard is dropped.
    pub(crate) fn in_flight(&self) -> InFlight<'_> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        metrics::PROPOSALS_PENDING.inc();
        InFlight(self)
    }

    /// Returns true if the cluster has had no other member since this process started.
    pub(crate) fn has_fast_path(&self) -> bool {
        self.has_fast_path.load(Ordering::Acquire)
    }

    /// Turns the fast path off until the next start.
    pub(crate) fn end_fast_path(&self) {
        self.has_fast_path.store(false, Ordering::Release);
    }

    /// Returns true if openraft's core task may itself write, sync and apply an entry that has a single proposal.
    pub(crate) fn commits_by_writing(&self) -> bool {
        self.has_fast_path() && self.in_flight.load(Ordering::Relaxed) <= 1 && self.votes_alone()
    }

    /// Records that the entry at `index` was applied on the fast path.
    pub(crate) fn mark_applied(&self, index: u64) {
        let before = self.applied_below.swap(index + 1, Ordering::Release);
        assert!(before <= index, "entry {index} applied twice");
    }

    pub(crate) fn has_applied(&self, index: u64) -> bool {
        index < self.applied_below.load(Ordering::Acquire)
    }
}

/// Guard for a proposal that waits for its response.
pub(crate) struct InFlight<'a>(&'a SoleVoter);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let before = self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
        debug_assert!(before > 0, "each guard is counted as in flight");
        metrics::PROPOSALS_PENDING.dec();
    }
}

/// Returns true if the entry has one proposal and nothing else.
pub(crate) fn is_lone(entry: &Entry) -> bool {
    let batch = entry.payload.plain();
    batch.is_some_and(|batch| batch.proposals().len() == 1)
}

/// Yields, so that the response is sent before openraft continues with the entry.
///
/// Two yields are needed. The append runs in openraft's core task, at the end of `RaftCore::run_append_entries`. The
/// sync callback, `IOFlushed::io_completed`, has already woken that task, so the first yield ends right after the tasks
/// that were ready. The second yield lasts until no other task on this thread is ready, and by then the response is
/// sent.
pub(crate) async fn yield_for_response() {
    tokio::task::yield_now().await;
    tokio::task::yield_now().await;
}
