//! The events that members applied at each revision. All members must agree on them.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::linearizability::{Operation, Outcome};
use super::model::{Key, Kv, Request, Value};

/// A change of one key: its new state, or `None` for a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    pub key: Key,
    pub kv: Option<Kv>,
}

#[derive(Debug, Default)]
pub struct RevisionLog {
    revisions: BTreeMap<i64, Revision>,
}

#[derive(Debug)]
struct Revision {
    /// The time at which the first member applied the revision.
    at: u64,
    events: Vec<Event>,
}

impl RevisionLog {
    /// Records what one member applied, and fails if it differs from an earlier record. A restarted member reports the
    /// same revisions again.
    pub fn note(
        &mut self,
        member: usize,
        revision: i64,
        events: &[Event],
        at: u64,
    ) -> Result<(), String> {
        let known = self.revisions.entry(revision).or_insert_with(|| Revision {
            at,
            events: events.to_vec(),
        });
        if known.events == events {
            Ok(())
        } else {
            Err(format!(
                "member {member} applied {events:?} at revision {revision}, another one {:?}",
                known.events
            ))
        }
    }

    /// The newest revision; an empty store has 1.
    pub fn last(&self) -> i64 {
        self.revisions.last_key_value().map_or(1, |(last, _)| *last)
    }

    /// The revisions from `first` on with their events.
    pub fn since(&self, first: i64) -> impl Iterator<Item = (i64, &[Event])> {
        let later = self.revisions.range(first..);
        later.map(|(number, revision)| (*number, revision.events.as_slice()))
    }

    /// Fails if a revision is missing.
    pub fn check(&self) -> Result<(), String> {
        let missing = (2..)
            .zip(self.revisions.keys())
            .find(|(want, have)| want != *have);
        match missing {
            Some((want, have)) => Err(format!("revision {want} is missing before {have}")),
            None => Ok(()),
        }
    }

    /// Resolves the outcomes of operations without a response. Values are unique, so a write is found by its value. A
    /// write that is not found never happened, and is removed.
    pub fn complete(&self, history: &mut Vec<Operation>) {
        let written = self.written().map(|kv| (kv.value, kv.modified));
        let written: HashMap<Value, i64> = written.collect();
        history.retain_mut(|operation| {
            if operation.outcome != Outcome::Unknown {
                return true;
            }
            let Some(values) = values(&operation.request) else {
                // Remove reads without a response: they constrain nothing.
                return !matches!(operation.request, Request::Get(..));
            };
            let found = values.iter().find_map(|value| written.get(value));
            operation.outcome = found.map_or(Outcome::Unknown, |at| Outcome::Seen(*at));
            found.is_some()
        });
    }

    /// Returns the values that were written more than once. Clients send each value only once.
    pub fn repeated(&self) -> Vec<Value> {
        let mut seen = HashSet::new();
        let values = self.written().map(|kv| kv.value);
        values.filter(|value| !seen.insert(*value)).collect()
    }

    fn written(&self) -> impl Iterator<Item = Kv> {
        let events = self
            .revisions
            .values()
            .flat_map(|revision| &revision.events);
        events.filter_map(|event| event.kv)
    }

    /// Returns the leases whose end deleted keys, each with the revision and the time at which it was first applied.
    pub fn ended_leases(&self) -> BTreeMap<i64, (i64, u64)> {
        let (mut holders, mut ended) = (BTreeMap::new(), BTreeMap::new());
        for (number, revision) in &self.revisions {
            for event in &revision.events {
                match event.kv {
                    Some(kv) => drop(holders.insert(event.key, kv.lease)),
                    None => {
                        let lease = holders.remove(&event.key).unwrap_or(0);
                        ended.insert(lease, (*number, revision.at));
                    }
                }
            }
        }
        ended.remove(&0);
        ended
    }
}

/// Returns the values of which a request writes one if it has any effect. Returns `None` if it can have an effect
/// without writing a value.
fn values(request: &Request) -> Option<Vec<Value>> {
    let put = |request: &Request| match request {
        Request::Put(_, value, _) => Some(*value),
        _ => None,
    };
    let Request::Txn(txn) = request else {
        return put(request).map(|value| vec![value]);
    };
    let mut values = Vec::new();
    for branch in [&txn.success, &txn.failure] {
        match branch.iter().find_map(put) {
            Some(value) => values.push(value),
            None if branch
                .iter()
                .all(|request| matches!(request, Request::Get(..))) => {}
            None => return None,
        }
    }
    Some(values)
}
