//! Reads the book of a run and says what was wrong, if anything.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;

use super::history::Pages;
use super::lease_checker;
use super::lease_checker::Renewal;
use super::linearizability;
use super::linearizability::Operation;
use super::linearizability::Outcome;
use super::model::Body;
use super::model::Keys;
use super::model::Refusal;
use super::model::Request;
use super::model::Response;
use super::model::State;
use super::revision_log::Event;
use super::watch_checker;

/// How long a lease may outlive its time: a new leader begins anew with the whole of it.
const GRACE: Duration = Duration::from_secs(20);

const ALL: Keys = Keys {
    from: '\0',
    to: Some(char::MAX),
};

/// Everything that was wrong. `fastest` is how fast the fastest clock ran, in thousandths.
pub fn judge(pages: &mut Pages, fastest: u32) -> Vec<String> {
    let mut wrongs = std::mem::take(&mut pages.wrongs);
    let mut note = |what: &str, wrong: Result<(), String>| {
        if let Err(wrong) = wrong {
            wrongs.push(format!("{what}: {wrong}"));
        }
    };
    note("revisions", pages.chronicle.check());
    if let Some(value) = pages.chronicle.repeated().first() {
        note("revisions", Err(format!("{value} was written twice")));
    }
    let ends = end_leases(pages, fastest, &mut note);
    let mut history = std::mem::take(&mut pages.operations);
    pages.chronicle.complete(&mut history);
    history.extend(ends);
    history.push(last_look(pages));
    let applied = |before: &State, after: &State| {
        let told = pages.chronicle.since(after.revision()).next();
        told.is_some_and(|(_, events)| same(events, changes(before, after)))
    };
    if let Err(stuck) = linearizability::check_against(&applied, &history) {
        if let Some(path) = std::env::var_os("KV_SIM_HISTORY") {
            history.sort_by_key(|it| it.call);
            let lines: Vec<String> = history.iter().map(|it| it.to_string()).collect();
            std::fs::write(path, lines.join("\n")).expect("written");
        }
        let next = pages.chronicle.since(stuck.revision + 1).next();
        note(
            "answers",
            Err(format!("{}  the members have {next:?}", stuck.text)),
        );
    }
    let last = pages.chronicle.last();
    for watch in &pages.watches {
        let upto = (!watch.lost).then_some(last);
        let heard = watch_checker::check(&pages.chronicle, &watch.wanted, &watch.told, upto);
        let heard = heard.map(drop).map_err(|wrong| {
            let end = &watch.told[watch.told.len().saturating_sub(2)..];
            format!("{wrong}: {:?}, told {end:?}", watch.wanted)
        });
        note("watch", heard);
    }
    wrongs
}

/// Checks the lives of the leases. Their ends, which nobody asked for, are operations of the history too.
fn end_leases(
    pages: &mut Pages,
    fastest: u32,
    note: &mut impl FnMut(&str, Result<(), String>),
) -> Vec<Operation> {
    let ended = pages.chronicle.ended_leases();
    let now = pages.moment();
    let refused = |lease: fn(&Request) -> Option<i64>| -> BTreeSet<i64> {
        let no_lease = Outcome::Answered(Err(Refusal::NoLease));
        let operations = pages.operations.iter();
        let refused = operations.filter(|operation| operation.outcome == no_lease);
        refused
            .filter_map(|operation| lease(&operation.request))
            .collect()
    };
    let missed = refused(|request| match request {
        Request::Put(_, _, lease) | Request::Revoke(lease) => Some(*lease),
        _ => None,
    });
    // Time was quicker than whoever asked for the end.
    let in_vain = refused(|request| match request {
        Request::Revoke(lease) => Some(*lease),
        _ => None,
    });
    let mut ends = Vec::new();
    for (id, life) in &mut pages.leases {
        for renewal in &mut life.renewals {
            renewal.ttl = renewal.ttl * 1000 / u64::from(fastest);
        }
        let end = ended.get(id);
        let gone = [life.gone, end.map(|(_, at)| *at)].into_iter().flatten();
        life.gone = gone.min();
        if end.is_some() || life.gone.is_some() {
            let checked = lease_checker::check(life, now, GRACE.as_nanos() as u64);
            note(&format!("lease {id}"), checked);
        }
        let deadline = |renewal: &Renewal| renewal.call + renewal.ttl;
        let call = life.renewals.iter().map(deadline).max().unwrap_or(0);
        let outcome = match end {
            Some((revision, _)) => Outcome::Seen(*revision),
            None if missed.contains(id) => Outcome::Unknown,
            None => continue,
        };
        if life.revoked.is_none() || in_vain.contains(id) {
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

/// What became of the keys between two states.
fn changes(before: &State, after: &State) -> Vec<Event> {
    let (before, after) = (before.keys(&ALL), after.keys(&ALL));
    let gone = before
        .iter()
        .filter(|kv| after.iter().all(|it| it.key != kv.key));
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

/// A read of everything at the end, as the members would answer it.
fn last_look(pages: &mut Pages) -> Operation {
    let mut keys = BTreeMap::new();
    for event in pages.chronicle.since(0).flat_map(|(_, events)| events) {
        match event.kv {
            Some(kv) => keys.insert(event.key, kv),
            None => keys.remove(&event.key),
        };
    }
    let response = Response {
        revision: pages.chronicle.last(),
        body: Body::Kvs(keys.into_values().collect()),
    };
    Operation {
        call: pages.moment(),
        end: pages.moment(),
        request: Request::Get(ALL, 0),
        outcome: Outcome::Answered(Ok(response)),
    }
}
