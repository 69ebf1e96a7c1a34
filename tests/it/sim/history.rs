//! What the clients and the members of one run have seen and done, for the judge to read afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

use parking_lot::Mutex;

use super::lease_checker::Life;
use super::linearizability::Operation;
use super::network::Host;
use super::revision_log::Chronicle;
use super::revision_log::Event;
use super::watch_checker::Told;
use super::watch_checker::Wanted;

/// Clones are the same book.
#[derive(Clone, Default)]
pub struct Book(Arc<Mutex<Pages>>);

#[derive(Default)]
pub struct Pages {
    /// The time of the simulated world, which no clock in it shows.
    pub now: Duration,
    /// When a run of real processes began.
    pub began: Option<Instant>,
    last: u64,
    early: u64,
    /// Nobody asks for anything new any more.
    pub closing: bool,
    /// Where clients find members.
    pub hosts: Vec<Host>,
    /// The highest host that was ever to be a member.
    pub last_host: Host,
    /// Of the last compaction that was answered.
    pub compacted: i64,
    pub operations: Vec<Operation>,
    pub chronicle: Chronicle,
    pub watches: Vec<Watch>,
    pub leases: BTreeMap<i64, Life>,
    /// What needs no judge: it must not happen.
    pub wrongs: Vec<String>,
}

/// One watch, from its creation to its end.
pub struct Watch {
    pub wanted: Wanted,
    pub told: Vec<Told>,
    /// Nobody listens any more.
    pub lost: bool,
}

impl Watch {
    /// The revision to go on with in another watch.
    pub fn next(&self) -> i64 {
        let next = |told: &Told| match told {
            Told::Created(revision) if self.wanted.from == 0 => revision + 1,
            Told::Created(_) => self.wanted.from,
            Told::Events(_, events) => events.last().map_or(0, |(revision, _)| revision + 1),
            Told::Progress(revision) | Told::Compacted(revision) => revision + 1,
        };
        let told = self.told.iter().map(next);
        told.max().unwrap_or(0).max(self.wanted.from)
    }
}

impl Book {
    pub fn open<T>(&self, write: impl FnOnce(&mut Pages) -> T) -> T {
        write(&mut self.0.lock())
    }

    /// Writes down what a member applied at one revision.
    pub fn applied(&self, host: Host, revision: i64, events: &[Event]) {
        let noted = self.open(|pages| {
            let now = pages.moment();
            pages.chronicle.note(host, revision, events, now)
        });
        if let Err(wrong) = noted {
            self.blame(wrong);
        }
    }

    pub fn blame(&self, wrong: String) {
        self.open(|pages| pages.wrongs.push(wrong));
    }
}

impl Pages {
    /// The present moment in nanoseconds; never the same twice.
    pub fn moment(&mut self) -> u64 {
        let now = self.began.map_or(self.now, |began| began.elapsed());
        self.last = (self.last + 1).max(now.as_nanos() as u64);
        self.last
    }

    /// A moment before everything else.
    pub fn early_moment(&mut self) -> u64 {
        self.early += 1;
        self.early
    }

    pub fn lease_is_gone(&mut self, id: i64) {
        let now = self.moment();
        self.leases.entry(id).or_default().gone.get_or_insert(now);
    }
}
