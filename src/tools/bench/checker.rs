//! Checks the server's responses for linearizability, using revisions as the order of operations.
//!
//! Every response has a revision. Each key is linearizable if two rules hold. First, revisions respect real time: no
//! response is older than one that arrived before its request was sent. Second, each response matches the writes up to
//! its revision. The checker learns the writes from a watch, which must deliver each of them once and in order.
//!
//! A response is checked and dropped as soon as the watch reaches its revision. Key versions are dropped once no
//! pending request can return them.

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::collections::VecDeque;
use std::ops::Range;

/// Maximum number of violations that are described. All are counted.
const MAX_DESCRIBED: usize = 10;

/// The state of a key after one write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Version {
    /// The sequence number that the load generator gave to the write that produced this version.
    pub write: u64,
    pub modified: i64,
    pub created: i64,
    /// etcd's `version`: the number of writes since the key was created.
    pub count: i64,
}

/// Tracks a request from the moment it is sent until its response is checked.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Ticket {
    number: u64,
    /// The newest revision that any request had returned when this one was sent.
    seen: i64,
}

/// The requested keys and the result of a read.
pub struct Read {
    pub keys: Range<u64>,
    pub found: Vec<(u64, Version)>,
}

/// A write whose response or watch event has not arrived yet. Stores the revisions of the response and of the event as
/// they arrive.
#[derive(Clone, Copy, Debug)]
struct Write {
    key: u64,
    answered: Option<i64>,
    delivered: Option<i64>,
}

/// The checker's model of one cluster.
pub struct Checker {
    /// For each key, the versions that a pending request may still return, oldest first.
    keys: Vec<VecDeque<Version>>,
    /// The watch has delivered all events up to this revision.
    delivered: i64,
    /// The newest revision of any response.
    seen: i64,
    writes: HashMap<u64, Write>,
    /// Acknowledged writes that the watch has not delivered yet, ordered by revision.
    undelivered: BTreeMap<(i64, u64), u64>,
    /// Reads at revisions that the watch has not reached yet.
    reads: BTreeMap<(i64, u64), (Ticket, Read)>,
    /// For each request in flight, by its ticket number, the oldest revision that it may return.
    open: BTreeMap<u64, i64>,
    tickets: u64,
    checked: u64,
    faults: u64,
    descriptions: Vec<String>,
}

impl Checker {
    /// Creates a checker for the keys `0..keys`, none of which exists at `revision`.
    pub fn new(keys: u64, revision: i64) -> Checker {
        Checker {
            keys: vec![VecDeque::new(); keys as usize],
            delivered: revision,
            seen: revision,
            writes: HashMap::new(),
            undelivered: BTreeMap::new(),
            reads: BTreeMap::new(),
            open: BTreeMap::new(),
            tickets: 0,
            checked: 0,
            faults: 0,
            descriptions: Vec::new(),
        }
    }

    /// Records that a request is about to be sent.
    pub fn begin(&mut self) -> Ticket {
        let ticket = Ticket {
            number: self.tickets,
            seen: self.seen,
        };
        self.tickets += 1;
        self.open.insert(ticket.number, ticket.seen);
        ticket
    }

    /// Records that write number `write` to `key` is about to be sent.
    pub fn begin_write(&mut self, write: u64, key: u64) -> Ticket {
        let (answered, delivered) = (None, None);
        let new = Write {
            key,
            answered,
            delivered,
        };
        self.writes.insert(write, new);
        self.begin()
    }

    /// Records that a request got no response. A write may have been applied once, or may still be applied.
    pub fn lost(&mut self, ticket: Ticket) {
        self.open.remove(&ticket.number);
    }

    /// Checks the response to a write.
    pub fn check_write(&mut self, ticket: Ticket, write: u64, revision: i64) {
        self.open.remove(&ticket.number);
        self.checked += 1;
        if revision <= ticket.seen {
            return self.fault(format!(
                "write {write} returned revision {revision}, but an earlier request had returned revision {}",
                ticket.seen
            ));
        }
        self.seen = self.seen.max(revision);
        let Some(Write { key, delivered, .. }) = self.writes.get(&write).copied() else {
            return self.fault(format!("write {write} was confirmed twice"));
        };
        if let Some(delivered) = delivered {
            self.writes.remove(&write);
            return self.same(write, revision, delivered);
        }
        if revision <= self.delivered {
            self.writes.remove(&write);
            return self.fault(format!(
                "the watch skipped write {write} to key {key}, which returned revision {revision}"
            ));
        }
        let answered = Some(revision);
        self.writes.insert(
            write,
            Write {
                key,
                answered,
                delivered,
            },
        );
        self.undelivered.insert((revision, write), key);
    }

    fn same(&mut self, write: u64, answered: i64, delivered: i64) {
        if answered != delivered {
            self.fault(format!(
                "write {write} returned revision {answered}, but its event has revision {delivered}"
            ));
        }
    }

    /// Checks the response to a read, or queues it until the watch reaches its revision.
    pub fn read(&mut self, ticket: Ticket, revision: i64, read: Read) {
        if revision < ticket.seen {
            self.open.remove(&ticket.number);
            return self.fault(format!(
                "a read of the keys from {} on returned revision {revision}, but an earlier request had returned revision {}",
                read.keys.start, ticket.seen
            ));
        }
        self.seen = self.seen.max(revision);
        if revision <= self.delivered {
            return self.compare(ticket, revision, &read);
        }
        self.reads.insert((revision, ticket.number), (ticket, read));
    }

    /// Checks a batch of watch events. It must contain all events after the previous batch, up to revision `upto`.
    pub fn check_events(&mut self, upto: i64, changes: impl IntoIterator<Item = (u64, Version)>) {
        for (key, version) in changes {
            self.change(key, version);
        }
        self.deliver(upto);
    }

    fn change(&mut self, key: u64, version: Version) {
        self.checked += 1;
        let Version {
            write, modified, ..
        } = version;
        if modified <= self.delivered {
            let delivered = self.delivered;
            return self.fault(format!(
                "the watch sent write {write} with revision {modified} after revision {delivered}"
            ));
        }
        // Report acknowledged writes with earlier revisions as skipped, if the watch has not delivered them.
        self.deliver(modified - 1);
        match self.writes.remove(&write) {
            Some(known) if known.key == key && known.delivered.is_none() => match known.answered {
                Some(answered) => {
                    self.undelivered.remove(&(answered, write));
                    self.same(write, answered, modified);
                }
                None => {
                    let delivered = Some(modified);
                    self.writes.insert(write, Write { delivered, ..known });
                }
            },
            _ => {
                return self.fault(format!(
                    "the watch sent write {write} to key {key}, which is unknown or was sent before"
                ));
            }
        }
        let before = self.keys[key as usize].back().copied();
        let created = before.map_or(modified, |before| before.created);
        let count = before.map_or(1, |before| before.count + 1);
        if (version.created, version.count) != (created, count) {
            self.fault(format!(
                "the watch sent key {key} at revision {modified} with version {} and create revision {}; expected {count} and {created}",
                version.count, version.created
            ));
        }
        self.add(key, version);
    }

    fn add(&mut self, key: u64, version: Version) {
        let oldest = self.open.values().next().copied().unwrap_or(self.seen);
        let versions = &mut self.keys[key as usize];
        versions.push_back(version);
        while versions.get(1).is_some_and(|next| next.modified <= oldest) {
            versions.pop_front();
        }
    }

    /// Records that the watch has reached revision `upto`. Reports acknowledged writes that it has skipped, and checks
    /// the reads that were queued until this revision.
    fn deliver(&mut self, upto: i64) {
        while let Some(entry) = self.undelivered.first_entry()
            && entry.key().0 <= upto
        {
            let ((revision, write), key) = entry.remove_entry();
            self.writes.remove(&write);
            self.fault(format!(
                "the watch skipped write {write} to key {key}, which returned revision {revision}"
            ));
            // Add the write that the watch skipped to the checker's model anyway. Otherwise every read of that write
            // would be reported as another violation.
            let before = self.keys[key as usize].back().copied().unwrap_or_default();
            let version = Version {
                write,
                modified: revision,
                created: if before.count == 0 {
                    revision
                } else {
                    before.created
                },
                count: before.count + 1,
            };
            self.add(key, version);
        }
        self.delivered = self.delivered.max(upto);
        while let Some(entry) = self.reads.first_entry()
            && entry.key().0 <= upto
        {
            let ((revision, _), (ticket, read)) = entry.remove_entry();
            self.compare(ticket, revision, &read);
        }
    }

    /// Compares the result of a read with the model at its revision.
    fn compare(&mut self, ticket: Ticket, revision: i64, read: &Read) {
        self.open.remove(&ticket.number);
        self.checked += 1;
        let at = |key: u64| {
            let versions = self.keys.get(key as usize)?.iter();
            let version = versions
                .rev()
                .find(|version| version.modified <= revision)?;
            Some((key, *version))
        };
        let mut wanted = read.keys.clone().filter_map(at);
        let mut found = read.found.iter().copied();
        let difference = loop {
            match (wanted.next(), found.next()) {
                (None, None) => return,
                (wanted, found) if wanted == found => {}
                pair => break pair,
            }
        };
        let describe = |side: Option<(u64, Version)>| match side {
            Some((key, version)) => format!(
                "key {key} as written by {} at revision {}",
                version.write, version.modified
            ),
            None => "nothing more".into(),
        };
        let (wanted, found) = (describe(difference.0), describe(difference.1));
        self.fault(format!(
            "a read at revision {revision} returned {found}; expected {wanted}"
        ));
    }

    /// Records a violation.
    pub fn fault(&mut self, description: String) {
        self.faults += 1;
        if self.descriptions.len() < MAX_DESCRIBED {
            self.descriptions.push(description);
        }
    }

    /// Returns the number of checked responses and events, and the violations. The watch must have finished, because
    /// undelivered writes count as skipped.
    pub fn verdict(mut self) -> Verdict {
        self.deliver(i64::MAX);
        Verdict {
            checked: self.checked,
            faults: self.faults,
            descriptions: self.descriptions,
        }
    }

    #[cfg(test)]
    fn versions(&self) -> usize {
        self.keys.iter().map(VecDeque::len).sum()
    }
}

pub struct Verdict {
    pub checked: u64,
    pub faults: u64,
    /// Descriptions of the first violations.
    pub descriptions: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state of key 0 after `count` writes at consecutive revisions, starting at revision 2.
    fn version(count: i64) -> Version {
        Version {
            write: count as u64,
            modified: 1 + count,
            created: 2,
            count,
        }
    }

    type Found<'a> = &'a [(u64, Version)];

    fn read(found: Found<'_>) -> Read {
        Read {
            keys: 0..1,
            found: found.to_vec(),
        }
    }

    /// Returns a checker that has seen the responses and events of writes `1..=writes` to key 0.
    fn after(writes: i64) -> Checker {
        let mut checker = Checker::new(2, 1);
        for count in 1..=writes {
            let ticket = checker.begin_write(count as u64, 0);
            checker.check_write(ticket, count as u64, 1 + count);
            checker.check_events(1 + count, [(0, version(count))]);
        }
        checker
    }

    fn faults(checker: Checker) -> String {
        let verdict = checker.verdict();
        assert_eq!(verdict.faults as usize, verdict.descriptions.len());
        verdict.descriptions.join("; ")
    }

    #[test]
    fn linearizable_history_has_no_violations() {
        let mut checker = after(3);
        // The event arrives before the response.
        let ticket = checker.begin_write(4, 0);
        checker.check_events(5, [(0, version(4))]);
        checker.check_write(ticket, 4, 5);
        // A read returns a concurrent write before the watch delivers it.
        let reading = checker.begin();
        let writing = checker.begin_write(5, 0);
        checker.read(reading, 6, read(&[(0, version(5))]));
        checker.check_events(6, [(0, version(5))]);
        checker.check_write(writing, 5, 6);
        // A write without a response may or may not have been applied.
        for write in [6, 7] {
            let ticket = checker.begin_write(write, 0);
            checker.lost(ticket);
        }
        checker.check_events(7, [(0, version(6))]);
        assert_eq!(faults(checker), "");
    }

    #[test]
    fn stale_or_wrong_reads_are_violations() {
        let old = [(0, version(2))];
        let cases: [(i64, Found<'_>, &str); 5] = [
            (4, &[(0, version(3))], ""),
            (3, &old, "but an earlier request had returned revision"),
            (
                4,
                &old,
                "returned key 0 as written by 2 at revision 3; expected key 0 as written by 3",
            ),
            (4, &[], "returned nothing more; expected key 0"),
            (5, &[(0, version(4))], "returned key 0 as written by 4"),
        ];
        for (revision, found, fault) in cases {
            let mut checker = after(3);
            let ticket = checker.begin();
            checker.read(ticket, revision, read(found));
            let faults = faults(checker);
            assert!(faults.contains(fault), "{revision}: {faults}");
            assert_eq!(faults.is_empty(), fault.is_empty(), "{revision}: {faults}");
        }
    }

    #[test]
    fn skipped_or_repeated_events_are_violations() {
        let write = |checker: &mut Checker, number: u64| {
            let ticket = checker.begin_write(number, 0);
            checker.check_write(ticket, number, 1 + number as i64);
        };
        let mut left_out = after(1);
        write(&mut left_out, 2);
        write(&mut left_out, 3);
        left_out.check_events(4, [(0, version(3))]);
        assert!(faults(left_out).starts_with("the watch skipped write 2 to key 0"));

        let mut never = after(1);
        write(&mut never, 2);
        assert!(faults(never).starts_with("the watch skipped write 2 to key 0"));

        let mut twice = after(2);
        twice.check_events(3, [(0, version(2))]);
        assert!(faults(twice).contains("after revision 3"));

        let mut repeated = after(2);
        let again = Version {
            write: 2,
            ..version(3)
        };
        repeated.check_events(4, [(0, again)]);
        assert!(faults(repeated).contains("which is unknown or was sent before"));
    }

    #[test]
    fn write_with_an_old_revision_is_a_violation() {
        let mut checker = after(3);
        let ticket = checker.begin_write(4, 0);
        checker.check_write(ticket, 4, 3);
        assert!(faults(checker).starts_with(
            "write 4 returned revision 3, but an earlier request had returned revision 4"
        ));
    }

    #[test]
    fn versions_are_kept_only_for_pending_requests() {
        let mut checker = after(100);
        assert!(checker.versions() <= 2, "{}", checker.versions());
        let ticket = checker.begin();
        for count in 101..=150 {
            let writing = checker.begin_write(count as u64, 0);
            checker.check_write(writing, count as u64, 1 + count);
            checker.check_events(1 + count, [(0, version(count))]);
        }
        // A read that started before these writes may still return the old state.
        checker.read(ticket, 101, read(&[(0, version(100))]));
        assert_eq!(faults(checker), "");
    }
}
