//! The short cut of a sole voter: what it has on its disk is committed, so it is applied and answered at once.
//!
//! openraft makes an entry durable, counts who has it, and hands it to the state machine, each in a task of its own.
//! For a lone write to a cluster with one voter, the way from task to task takes longer than the write. So whoever
//! appends such an entry may also write it to the disk, applies it, and lets the answer leave; only then openraft's
//! work goes on. When it brings the entry, that is passed over.
//!
//! Why nothing is lost, and nothing happens twice:
//!
//! 1. **The entry is committed.** It is durable here, and nobody else has a say. What counts is the newest membership
//!    from the moment on in which it is appended, and openraft appends none before the last one is committed. So the
//!    only other membership by which somebody could still be elected is the one before, and each of its majorities
//!    has this member in it.
//! 2. **It is the next one.** Here as everywhere entries are applied in the order of the log. If those before it are
//!    not applied yet, it waits for openraft as well.
//! 3. **It is applied once.** [`SoleVoter::has_applied`] tells which entries went this way. They hold proposals and
//!    never a membership, so openraft is at no time wrong about who votes.
//! 4. **A crash changes nothing.** The next start applies what the log has and the engine has not, as always.
//!
//! With more than one request in flight all go openraft's way: there they share entries and syncs, which is quicker.
//!
//! The fast path applies entries from openraft's core task, so that task must be on the main thread, like the one that
//! applies all other entries. The path therefore ends before the core task moves: see `placement.rs`.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use super::log::entry::Entry;
use super::log::entry::Membership;
use crate::util::metrics;

/// Whether this member is the only one that votes, and what has gone the short way.
pub struct SoleVoter {
    member_id: u64,
    votes_alone: AtomicBool,
    is_alone: AtomicBool,
    has_fast_path: AtomicBool,
    /// Memberships of the log by index: what holds from there on.
    memberships: Mutex<Vec<(u64, Standing)>>,
    /// Proposals that wait for an answer on this member.
    in_flight: AtomicUsize,
    /// Entries below this index are applied, as far as they went the short way.
    applied_below: AtomicU64,
}

/// What a membership says of this member.
#[derive(Clone, Copy, Default)]
struct Standing {
    /// It is the only voter.
    votes_alone: bool,
    /// It is the only member.
    is_alone: bool,
}

impl SoleVoter {
    pub fn new(member_id: u64) -> SoleVoter {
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

    /// True while this member is the only voter: what it has committed, no other member can contradict.
    pub fn votes_alone(&self) -> bool {
        self.votes_alone.load(Ordering::Acquire)
    }

    /// True while this member is the only one, as far as the log says: no other member applies its entries.
    pub fn is_alone(&self) -> bool {
        self.is_alone.load(Ordering::Acquire)
    }

    /// Takes over the membership that holds before the first one which is appended from now on.
    pub fn begin(&self, effective: &Membership) {
        let mut memberships = self.memberships.lock();
        memberships.clear();
        memberships.push((0, self.standing(effective)));
        self.publish(&memberships);
    }

    /// Takes over a membership as soon as it is appended.
    pub fn appended(&self, index: u64, membership: &Membership) {
        let mut memberships = self.memberships.lock();
        memberships.push((index, self.standing(membership)));
        self.publish(&memberships);
    }

    /// The entries from `first` on were cut off.
    pub fn truncated(&self, first: u64) {
        let mut memberships = self.memberships.lock();
        // The oldest mark is of the time before these entries.
        while memberships.len() > 1 && memberships.last().is_some_and(|(at, _)| *at >= first) {
            memberships.pop();
        }
        self.publish(&memberships);
    }

    /// The entries up to `last` were purged. The newest membership among them still holds.
    pub fn purged(&self, last: u64) {
        let mut memberships = self.memberships.lock();
        while memberships.len() > 1 && memberships[1].0 <= last {
            memberships.remove(0);
        }
    }

    fn standing(&self, membership: &Membership) -> Standing {
        let mut configs = membership.get_joint_config().iter();
        let votes_alone = configs.len() > 0
            && configs.all(|voters| voters.len() == 1 && voters.contains(&self.member_id));
        Standing {
            votes_alone,
            is_alone: votes_alone && membership.nodes().count() == 1,
        }
    }

    fn publish(&self, memberships: &[(u64, Standing)]) {
        let (_, now) = memberships.last().copied().unwrap_or_default();
        self.votes_alone.store(now.votes_alone, Ordering::Release);
        self.is_alone.store(now.is_alone, Ordering::Release);
    }

    /// Counts a proposal as in flight while the value lives.
    pub fn in_flight(&self) -> InFlight<'_> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        metrics::PROPOSALS_PENDING.inc();
        InFlight(self)
    }

    /// Turns the fast path off until the next start.
    pub fn end_fast_path(&self) {
        self.has_fast_path.store(false, Ordering::Release);
    }

    /// Returns true if the core task may write and sync a lone entry itself, and apply it at once.
    pub fn commits_by_writing(&self) -> bool {
        self.has_fast_path.load(Ordering::Acquire)
            && self.in_flight.load(Ordering::Relaxed) <= 1
            && self.votes_alone()
    }

    /// The entry at `index` was applied before openraft has brought it.
    pub fn note_applied(&self, index: u64) {
        let before = self.applied_below.swap(index + 1, Ordering::Release);
        assert!(before <= index, "entry {index} applied twice");
    }

    pub fn has_applied(&self, index: u64) -> bool {
        index < self.applied_below.load(Ordering::Acquire)
    }
}

/// A proposal that waits for an answer.
pub struct InFlight<'a>(&'a SoleVoter);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
        metrics::PROPOSALS_PENDING.dec();
    }
}

/// True for an entry with one proposal and nothing else.
pub fn is_lone(entry: &Entry) -> bool {
    let batch = entry.payload.plain();
    batch.is_some_and(|batch| batch.proposals().len() == 1)
}

/// Lets the answer leave before openraft goes on with the entry.
///
/// Appending happens inside of openraft's core task, at the end of `RaftCore::run_append_entries`. The callback that tells it
/// of the sync, `IOFlushed::io_completed`, has woken that very task by now, so that tokio runs it again right behind who
/// is ready already: that uses up the first yield. The second one lasts until nobody else on this thread has anything to
/// do, and by then the answer is on its way.
pub async fn let_answer_leave() {
    tokio::task::yield_now().await;
    tokio::task::yield_now().await;
}
