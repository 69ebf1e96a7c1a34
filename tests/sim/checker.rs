//! Runs all checks on the records of a run: revisions, leases, linearizability and watches.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::history::Records;
use super::lease_checker::Renewal;
use super::linearizability::{Operation, Outcome};
use super::model::{Body, Keys, ModelError, Request, Response, State};
use super::revision_log::Event;
use super::{lease_checker, linearizability, watch_checker};

/// How long a lease may outlive its TTL, because each new leader restarts the full TTL.
const LEASE_GRACE: Duration = Duration::from_secs(20);

const ALL: Keys = Keys {
    from: '\0',
    to: Some(char::MAX),
};

/// Returns all violations. `fastest` is the rate of the fastest clock, in thousandths.
pub fn check_run(records: &mut Records, fastest: u32) -> Vec<String> {
    let mut violations = std::mem::take(&mut records.violations);
    let mut note = |what: &str, wrong: Result<(), String>| {
        if let Err(wrong) = wrong {
            violations.push(format!("{what}: {wrong}"));
        }
    };
    note("revisions", records.revision_log.check());
    if let Some(value) = records.revision_log.repeated().first() {
        note("revisions", Err(format!("{value} was written twice")));
    }
    let ends = end_leases(records, fastest, &mut note);
    let mut history = std::mem::take(&mut records.operations);
    records.revision_log.complete(&mut history);
    history.extend(ends);
    history.push(final_read(records));
    let applied = |before: &State, after: &State| {
        let applied = records.revision_log.since(after.revision()).next();
        applied.is_some_and(|(_, events)| same(events, changes(before, after)))
    };
    if let Err(stuck) = linearizability::check_against(&applied, &history) {
        if std::env::var_os("SIM_LOG").is_some() {
            history.sort_by_key(|operation| operation.call);
            for operation in &history {
                eprintln!("{operation}");
            }
        }
        let next = records.revision_log.since(stuck.revision + 1).next();
        note(
            "answers",
            Err(format!("{}  the members have {next:?}", stuck.text)),
        );
    }
    let last = records.revision_log.last();
    for watch in &records.watches {
        let upto = (!watch.lost).then_some(last);
        let checked =
            watch_checker::check(&records.revision_log, &watch.wanted, &watch.received, upto);
        let checked = checked.map(drop).map_err(|wrong| {
            let end = &watch.received[watch.received.len().saturating_sub(2)..];
            format!("{wrong}: {:?}, received {end:?}", watch.wanted)
        });
        note("watch", checked);
    }
    violations
}

/// Checks the lifetime of each lease. Returns the expiries as revoke operations, which belong in the history too.
fn end_leases(
    records: &mut Records,
    fastest: u32,
    note: &mut impl FnMut(&str, Result<(), String>),
) -> Vec<Operation> {
    let ended = records.revision_log.ended_leases();
    let now = records.moment();
    let refused = |lease: fn(&Request) -> Option<i64>| -> BTreeSet<i64> {
        let no_lease = Outcome::Answered(Err(ModelError::NoLease));
        let operations = records.operations.iter();
        let refused = operations.filter(|operation| operation.outcome == no_lease);
        refused
            .filter_map(|operation| lease(&operation.request))
            .collect()
    };
    let missed = refused(|request| match request {
        Request::Put(_, _, lease) | Request::Revoke(lease) => Some(*lease),
        _ => None,
    });
    // The lease expired before the client's revocation arrived.
    let revoked_too_late = refused(|request| match request {
        Request::Revoke(lease) => Some(*lease),
        _ => None,
    });
    let grace = LEASE_GRACE + records.outage;
    let mut ends = Vec::new();
    for (id, life) in &mut records.leases {
        for renewal in &mut life.renewals {
            renewal.ttl = renewal.ttl * 1000 / u64::from(fastest);
        }
        let end = ended.get(id);
        let gone = [life.gone, end.map(|(_, at)| *at)].into_iter().flatten();
        life.gone = gone.min();
        if end.is_some() || life.gone.is_some() {
            let checked = lease_checker::check(life, now, grace.as_nanos() as u64);
            note(&format!("lease {id}"), checked);
        }
        let deadline = |renewal: &Renewal| renewal.call + renewal.ttl;
        let call = life.renewals.iter().map(deadline).max().unwrap_or(0);
        let outcome = match end {
            Some((revision, _)) => Outcome::Seen(*revision),
            None if missed.contains(id) => Outcome::Unknown,
            None => continue,
        };
        if life.revoked.is_none() || revoked_too_late.contains(id) {
            ends.push(Operation {
                call,
                end: u64::MAX,
                request: Request::Revoke(*id),
                outcome,
            });
        }
    }
    ends
}

/// Returns the events that turn `before` into `after`.
fn changes(before: &State, after: &State) -> Vec<Event> {
    let (before, after) = (before.keys(&ALL), after.keys(&ALL));
    let gone = before
        .iter()
        .filter(|kv| after.iter().all(|kept| kept.key != kv.key));
    let gone = gone.map(|kv| Event {
        key: kv.key,
        kv: None,
    });
    let new = after.iter().filter(|kv| !before.contains(kv));
    let new = new.map(|kv| Event {
        key: kv.key,
        kv: Some(*kv),
    });
    gone.chain(new).collect()
}

fn same(events: &[Event], mut others: Vec<Event>) -> bool {
    let mut events = events.to_vec();
    events.sort_by_key(|event| event.key);
    others.sort_by_key(|event| event.key);
    events == others
}

/// Returns a final read of all keys, with the result that follows from the applied revisions.
fn final_read(records: &mut Records) -> Operation {
    let mut keys = BTreeMap::new();
    for event in records.revision_log.since(0).flat_map(|(_, events)| events) {
        match event.kv {
            Some(kv) => keys.insert(event.key, kv),
            None => keys.remove(&event.key),
        };
    }
    let response = Response {
        revision: records.revision_log.last(),
        body: Body::Kvs(keys.into_values().collect()),
    };
    Operation {
        call: records.moment(),
        end: records.moment(),
        request: Request::Get(ALL, 0),
        outcome: Outcome::Answered(Ok(response)),
    }
}
