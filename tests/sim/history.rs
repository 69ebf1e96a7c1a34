//! Records what the clients and members of one run did and saw. The checkers read it afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::lease_checker::Lifetime;
use super::linearizability::Operation;
use super::network::Host;
use super::revision_log::{Event, RevisionLog};
use super::watch_checker::{WatchMessage, WatchSpec};

/// A shared handle to the records. Clones refer to the same records.
#[derive(Clone, Default)]
pub struct Recorder(Arc<Mutex<Records>>);

#[derive(Default)]
pub struct Records {
    /// The true simulated time. The clocks of the hosts drift from it.
    pub now: Duration,
    /// The start time, in a run with real processes.
    pub began: Option<Instant>,
    last: u64,
    early: u64,
    /// The run is ending, so clients start no new operations.
    pub closing: bool,
    /// The hosts that clients can connect to.
    pub hosts: Vec<Host>,
    /// The highest host number assigned to a member so far.
    pub last_host: Host,
    /// The highest number assigned to a client so far.
    pub last_client: u64,
    /// For how long the run has waited for progress while faults stayed. Leases need not expire in that time.
    pub outage: Duration,
    /// The revision of the last acknowledged compaction.
    pub compacted: i64,
    pub operations: Vec<Operation>,
    pub revision_log: RevisionLog,
    pub watches: Vec<Watch>,
    pub leases: BTreeMap<i64, Lifetime>,
    /// Violations that were detected during the run.
    pub violations: Vec<String>,
}

/// One watch, from its creation to its end.
pub struct Watch {
    pub wanted: WatchSpec,
    pub received: Vec<WatchMessage>,
    /// The client no longer reads this watch.
    pub lost: bool,
}

impl Watch {
    /// Returns the revision from which a new watch resumes this one.
    pub fn next(&self) -> i64 {
        let next = |message: &WatchMessage| match message {
            WatchMessage::Created(revision) if self.wanted.from == 0 => revision + 1,
            WatchMessage::Created(_) => self.wanted.from,
            WatchMessage::Events(_, events) => {
                events.last().map_or(0, |(revision, _)| revision + 1)
            }
            WatchMessage::Progress(revision) | WatchMessage::Compacted(revision) => revision + 1,
        };
        let revisions = self.received.iter().map(next);
        revisions.max().unwrap_or(0).max(self.wanted.from)
    }
}

impl Recorder {
    pub fn with<T>(&self, write: impl FnOnce(&mut Records) -> T) -> T {
        write(&mut self.0.lock())
    }

    /// Records the events that a member applied at one revision.
    pub fn applied(&self, host: Host, revision: i64, events: &[Event]) {
        let noted = self.with(|records| {
            let now = records.moment();
            records.revision_log.note(host, revision, events, now)
        });
        if let Err(wrong) = noted {
            self.report_violation(wrong);
        }
    }

    pub fn report_violation(&self, wrong: String) {
        self.with(|records| records.violations.push(wrong));
    }
}

impl Records {
    /// Returns the current time in nanoseconds. Each call returns a larger value.
    pub fn moment(&mut self) -> u64 {
        let now = self.began.map_or(self.now, |began| began.elapsed());
        self.last = (self.last + 1).max(now.as_nanos() as u64);
        self.last
    }

    /// Returns a unique time before all regular operations.
    pub fn early_moment(&mut self) -> u64 {
        self.early += 1;
        self.early
    }

    pub fn lease_is_gone(&mut self, id: i64) {
        let now = self.moment();
        self.leases.entry(id).or_default().gone.get_or_insert(now);
    }
}
