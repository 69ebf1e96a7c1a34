//! Tests of the checkers, with histories that are known to be correct or incorrect.

use fastrand::Rng;

use super::history_text::history;
use super::lease_checker::{Lifetime, Renewal};
use super::linearizability::{Operation, Outcome};
use super::model::{Body, Compare, Keys, Request, State, Txn};
use super::revision_log::{Event, RevisionLog};
use super::watch_checker::{WatchMessage, WatchSpec};
use super::{history_text, lease_checker, linearizability, watch_checker};

/// A description, whether the history is linearizable, and the history.
const HISTORIES: &[(&str, bool, &str)] = &[
    ("nothing happened", true, ""),
    (
        "one after the other",
        true,
        "1-2 put a=1 -> 2
         3-4 get a -> 2 a=1@2
         5-6 put a=2 -> 3 a=1@2
         7-8 delete a -> 4 a=2@3/2/2/0
         9-10 get a..z -> 4",
    ),
    (
        "a stale read after an answered write",
        false,
        "1-2 put a=1 -> 2
         3-4 put a=2 -> 3 a=1@2
         5-6 get a -> 2 a=1@2",
    ),
    (
        "the same read while the write is under way",
        true,
        "1-2 put a=1 -> 2
         3-6 put a=2 -> 3 a=1@2
         4-5 get a -> 2 a=1@2",
    ),
    (
        "two readers disagree about what is newer",
        false,
        "1-2 put a=1 -> 2
         3-20 put a=2 -> 3 a=1@2
         4-5 get a -> 3 a=2@3/2/2/0
         6-7 get a -> 2 a=1@2",
    ),
    (
        "an answered write that is lost",
        false,
        "1-2 put a=1 -> 2
         3-4 put b=2 -> 3
         5-6 get a..c -> 3 b=2@3",
    ),
    (
        "a revision given twice",
        false,
        "1-2 put a=1 -> 2
         3-4 put b=2 -> 2",
    ),
    (
        "a revision without a write",
        false,
        "1-2 put a=1 -> 2
         3-4 put b=2 -> 4",
    ),
    (
        "a value that was never written",
        false,
        "1-2 put a=1 -> 2
         3-4 get a -> 2 a=7@2",
    ),
    (
        "revisions against the order of time",
        false,
        "1-2 put a=1 -> 3
         3-4 put b=2 -> 2",
    ),
    (
        "revisions in any order while both are under way",
        true,
        "1-4 put a=1 -> 3
         2-3 put b=2 -> 2",
    ),
    (
        "a write without an answer that happened later",
        true,
        "1- put a=1 -> ?
         2-3 get a -> 1
         4-5 get a -> 2 a=1@2",
    ),
    (
        "a write without an answer that never happened",
        true,
        "1- put a=1 -> ?
         2-3 put a=2 -> 2
         4-5 get a -> 2 a=2@2",
    ),
    (
        "a write without an answer that came and went",
        false,
        "1- put a=1 -> ?
         2-3 get a -> 2 a=1@2
         4-5 get a -> 1",
    ),
    (
        "a write without an answer that happened twice",
        false,
        "1- put a=1 -> ?
         2-3 put a=2 -> 3 a=1@2
         4-5 get a -> 4 a=1@4/2/3/0",
    ),
    (
        "a write that took effect before it was asked for",
        false,
        "1-2 get a -> 2 a=1@2
         3- put a=1 -> ?",
    ),
    (
        "a write that others saw at its revision",
        true,
        "1- put a=1 -> seen 3
         2- put a=2 -> seen 2
         3-4 get a -> 3 a=1@3/2/2/0",
    ),
    (
        "a write that others saw at another one's revision",
        false,
        "1- put a=1 -> seen 2
         3-4 put b=2 -> 2",
    ),
    (
        "one of many writes without answers filled the gap",
        true,
        "1- put a=1 -> ?
         2- put a=2 -> ?
         3- put a=3 -> ?
         4- delete a -> ?
         5-6 put b=4 -> 4
         7-8 get a..c -> 4 a=2@3/2/2/0 b=4@4",
    ),
    (
        "no write without an answer explains the gap",
        false,
        "1- put a=1 -> ?
         2- put a=2 -> ?
         3-4 put b=4 -> 4
         5-6 get a..c -> 4 b=4@4",
    ),
    (
        "a transaction sees all of another one",
        true,
        "1-5 txn a#0 ? put a=1; put b=2 : get a -> 2 yes ;
         2-3 get a..c -> 1
         6-7 txn b@2 ? get a; put b=3 : get b -> 3 yes a=1@2; b=2@2",
    ),
    (
        "several things at one moment",
        true,
        "1-4 put a=1 -> 2
         4-6 put a=2 -> 3 a=1@2
         4-6 get a -> 3 a=2@3/2/2/0
         6-7 put a=3 -> 4 a=2@3/2/2/0",
    ),
    (
        "half a transaction",
        false,
        "1-5 txn a#0 ? put a=1; put b=2 : get a -> 2 yes ;
         2-3 get a..c -> 2 a=1@2",
    ),
    (
        "two winners of one comparison",
        false,
        "1-4 txn a#0 ? put a=1 : get a -> 2 yes
         2-3 txn a#0 ? put a=2 : get a -> 3 yes a=1@2",
    ),
    (
        "a loser that saw the winner",
        true,
        "1-4 txn a#0 ? put a=1 : get a -> 2 yes
         2-3 txn a#0 ? put a=2 : get a -> 2 no a=1@2",
    ),
    (
        "a recreated key starts at version 1",
        true,
        "1-2 put a=1 -> 2
         3-4 delete a -> 3 a=1@2
         5-6 put a=2 -> 4
         7-8 get a -> 4 a=2@4",
    ),
    (
        "a recreated key that kept its version",
        false,
        "1-2 put a=1 -> 2
         3-4 delete a -> 3 a=1@2
         5-6 put a=2 -> 4
         7-8 get a -> 4 a=2@4/2/2/0",
    ),
    (
        "the past stays what it was until it is compacted",
        true,
        "1-2 put a=1 -> 2
         3-4 put a=2 -> 3 a=1@2
         5-6 get a at 2 -> 3 a=1@2
         7-8 compact 3 -> 3
         9-10 get a at 2 -> compacted
         11-12 get a at 3 -> 3 a=2@3/2/2/0
         13-14 get a at 4 -> future
         15-16 compact 3 -> compacted",
    ),
    (
        "a past that changed",
        false,
        "1-2 put a=1 -> 2
         3-4 put a=2 -> 3 a=1@2
         5-6 get a at 2 -> 3 a=2@2",
    ),
    (
        "a revision is reported as compacted without a compaction",
        false,
        "1-2 put a=1 -> 2
         3-4 put a=2 -> 3 a=1@2
         5-6 get a at 2 -> compacted",
    ),
    (
        "a lease takes its keys along",
        true,
        "1-2 grant 7 -> 1
         3-4 put a=1 lease 7 -> 2
         5-6 put b=2 lease 7 -> 3
         9- revoke 7 -> ?
         10-11 get a..c -> 4
         12-13 put a=3 lease 7 -> no lease",
    ),
    (
        "a lease that ended too early",
        false,
        "1-2 grant 7 -> 1
         3-4 put a=1 lease 7 -> 2
         9- revoke 7 -> ?
         5-8 get a..c -> 3",
    ),
    (
        "a lease that took only one of its keys",
        false,
        "1-2 grant 7 -> 1
         3-4 put a=1 lease 7 -> 2
         5-6 put b=2 lease 7 -> 3
         9- revoke 7 -> ?
         10-11 get a..c -> 4 b=2@3/3/1/7",
    ),
    (
        "a revoked lease takes its keys along",
        true,
        "1-2 grant 7 -> 1
         3-4 put a=1 lease 7 -> 2
         5-6 revoke 7 -> 3
         7-8 put a=2 -> 4",
    ),
    (
        "a key that has left its lease stays",
        true,
        "1-2 grant 7 -> 1
         3-4 put a=1 lease 7 -> 2
         5-6 put a=2 -> 3 a=1@2/2/1/7
         7-8 revoke 7 -> 3
         9-10 get a -> 3 a=2@3/2/2/0",
    ),
    (
        "a lease granted twice",
        false,
        "1-2 grant 7 -> 1
         3-4 grant 7 -> 1",
    ),
];

#[test]
fn known_histories_are_classified_as_linearizable_or_not() {
    for (name, good, text) in HISTORIES {
        let history = history(text);
        match linearizability::check(&history) {
            Ok(order) => assert!(good, "{name}: found {order:?}"),
            Err(stuck) => assert!(!good, "{name}: {}", stuck.text),
        }
        let printed: Vec<String> = history
            .iter()
            .map(|operation| format!("{operation}"))
            .collect();
        assert_eq!(
            history_text::history(&printed.join("\n")),
            history,
            "{name}"
        );
    }
}

#[test]
fn unanswered_operations_are_linearized_only_where_needed() {
    let open: String = (10..40)
        .map(|lease| format!("{lease}- grant {lease} -> ?\n"))
        .collect();
    let text = format!(
        "1-2 put a=1 -> 2
         3-4 put a=2 -> 3 a=1@2
         5- compact 3 -> ?
         6- delete a -> ?
         {open}
         50-51 get a at 2 -> 3 a=1@2
         52-53 put a=3 -> 5
         54-55 get a at 2 -> compacted"
    );
    let order =
        linearizability::check(&history(&text)).unwrap_or_else(|stuck| panic!("{}", stuck.text));
    assert_eq!(order, [0, 1, 34, 3, 35, 2, 36]);
}

#[test]
fn unanswered_grants_are_linearized_just_before_their_first_use() {
    let lost: String = (10..50)
        .map(|lease| {
            format!("{lease}- grant {lease} -> ?\n{lease}- put z={lease} lease {lease} -> ?\n")
        })
        .collect();
    let text = format!("{lost}60-61 get z -> 2 z=49@2/2/1/49");
    let order =
        linearizability::check(&history(&text)).unwrap_or_else(|stuck| panic!("{}", stuck.text));
    assert_eq!(order, [78, 79, 80]);
}

/// Generates the history of a correct store with concurrent clients. Some responses are lost.
fn correct_history(rng: &mut Rng, operations: usize) -> Vec<Operation> {
    const CLIENTS: usize = 8;
    let mut free = [0; CLIENTS];
    // Each operation takes effect between its call and its response.
    let mut planned: Vec<(u64, Operation)> = (0..operations)
        .map(|number| {
            let client = rng.usize(..CLIENTS);
            let call = free[client] + rng.u64(1..500);
            let effect = call + rng.u64(1..500);
            let lost = rng.u8(..10) == 0;
            free[client] = effect + rng.u64(1..500);
            let spread =
                |moment: u64, part: u64| (moment * operations as u64 + number as u64) * 3 + part;
            let operation = Operation {
                call: spread(call, 0),
                end: if lost {
                    u64::MAX
                } else {
                    spread(free[client], 2)
                },
                request: any_request(rng, number as u64),
                outcome: Outcome::Unknown,
            };
            let late = if lost { rng.u64(..5000) } else { 0 };
            (spread(effect + late, 1), operation)
        })
        .collect();
    planned.sort_by_key(|(effect, _)| *effect);
    let mut state = State::default();
    for (_, operation) in &mut planned {
        let lost = operation.end == u64::MAX;
        if lost && rng.bool() {
            continue;
        }
        let (answer, next) = state.run(&operation.request);
        state = next;
        if !lost {
            operation.outcome = Outcome::Answered(answer);
        }
    }
    planned
        .into_iter()
        .map(|(_, operation)| operation)
        .collect()
}

fn any_request(rng: &mut Rng, value: u64) -> Request {
    let key = rng.char('a'..='f');
    match rng.u8(..10) {
        0..4 => Request::Put(key, value, 0),
        4 => Request::Delete(key.into()),
        5 => Request::Txn(Txn {
            compare: vec![Compare::Version(key, rng.i64(..3))],
            success: vec![Request::Put(key, value, 0), Request::Delete('f'.into())],
            failure: vec![Request::Get(key.into(), 0)],
        }),
        6 => match rng.u8(..5) {
            0 => Request::Compact(value as i64 / 4),
            1 => Request::Grant(value as i64),
            _ => Request::Get(key.into(), value as i64 / 4),
        },
        _ => {
            let to = rng.bool().then_some('g');
            Request::Get(Keys { from: key, to }, 0)
        }
    }
}

#[test]
#[ignore = "full set: slow"]
fn random_correct_history_is_linearizable_until_a_response_is_changed() {
    for seed in 0..40 {
        let mut rng = Rng::with_seed(seed);
        let mut history = correct_history(&mut rng, 300);
        linearizability::check(&history)
            .unwrap_or_else(|stuck| panic!("seed {seed}: {}", stuck.text));
        let answers = history
            .iter_mut()
            .filter_map(|operation| match &mut operation.outcome {
                Outcome::Answered(Ok(response)) => Some(response),
                _ => None,
            });
        let mut answers: Vec<_> = answers.collect();
        let at = rng.usize(..answers.len());
        match &mut answers[at].body {
            Body::Kvs(kvs) if !kvs.is_empty() => kvs[0].value += 1000,
            _ => answers[at].revision += 1000,
        }
        assert!(linearizability::check(&history).is_err(), "seed {seed}");
    }
}

/// Parses `2 a=1; 3 -a b=2` into the events of each revision.
fn changes(text: &str) -> Vec<(i64, Vec<Event>)> {
    let revisions = text
        .split(';')
        .map(str::trim)
        .filter(|text| !text.is_empty());
    let read = revisions.map(|text| {
        let mut words = text.split_whitespace();
        let revision = words.next().expect("a revision").parse().expect("a number");
        let event = |word: &str| match word.strip_prefix('-') {
            Some(key) => Event {
                key: key.parse().expect("one letter"),
                kv: None,
            },
            None => {
                let kv = history_text::kv(&format!("{word}@{revision}"));
                Event {
                    key: kv.key,
                    kv: Some(kv),
                }
            }
        };
        (revision, words.map(event).collect())
    });
    read.collect()
}

/// Parses the messages that a watcher received: `created 1, 2 a=1; 3 -a, progress 5`.
fn watch_messages(text: &str) -> Vec<WatchMessage> {
    let messages = text.split(',').map(|message| {
        let (word, rest) = message.trim().split_once(' ').expect("two words");
        let number = || rest.parse().expect("a revision");
        match word {
            "created" => WatchMessage::Created(number()),
            "progress" => WatchMessage::Progress(number()),
            "compacted" => WatchMessage::Compacted(number()),
            _ => {
                let (message, header) = message.split_once(" header ").unwrap_or((message, ""));
                let revisions = changes(message);
                let last = revisions.last().expect("a revision").0;
                let header = header.parse().unwrap_or(last);
                let events = revisions.iter();
                let events =
                    events.flat_map(|(at, events)| events.iter().map(|event| (*at, *event)));
                WatchMessage::Events(header, events.collect())
            }
        }
    });
    messages.collect()
}

const PAST: &str = "2 a=1; 3 b=2; 4 a=3 c=4; 5 -a; 6 z=5; 7 b=6";

#[test]
fn watch_checker_requires_every_event_once_and_in_order() {
    let mut past = RevisionLog::default();
    for (revision, events) in changes(PAST) {
        past.note(1, revision, &events, 0).expect("no conflict");
    }
    past.check().expect("no gap");
    let cases = [
        // Start revision, received messages, and the revision to resume from (`None` if the messages are wrong).
        (
            2,
            "created 7, 2 a=1; 3 b=2; 4 a=3 c=4; 5 -a, 7 b=6",
            Some(8),
        ),
        (
            2,
            "created 7, 2 a=1, 3 b=2, 4 a=3 c=4, 5 -a, 7 b=6",
            Some(8),
        ),
        (0, "created 4, 5 -a, progress 6, 7 b=6", Some(8)),
        (0, "created 7", Some(8)),
        (3, "created 7, compacted 5", Some(3)),
        // Events are missing: in the middle, at the start, at the end, within one revision.
        (2, "created 7, 2 a=1, 4 a=3 c=4, 5 -a, 7 b=6", None),
        (2, "created 7, 3 b=2, 4 a=3 c=4, 5 -a, 7 b=6", None),
        (2, "created 7, 2 a=1, 3 b=2, 4 a=3 c=4, 5 -a", None),
        (2, "created 7, 2 a=1, 3 b=2, 4 a=3, 5 -a, 7 b=6", None),
        (7, "created 7", None),
        // Events are repeated, reordered, split across responses, outside the range, or wrong.
        (4, "created 7, 4 a=3 c=4, 5 -a, 5 -a, 7 b=6", None),
        (4, "created 7, 5 -a, 4 a=3 c=4, 7 b=6", None),
        (4, "created 7, 4 a=3, 4 c=4, 5 -a, 7 b=6", None),
        (6, "created 7, 6 z=5, 7 b=6", None),
        (7, "created 7, 7 b=7", None),
        // A header may pass the revisions of other keys, but no event that is still to come.
        (5, "created 7, 5 -a header 6, 7 b=6", Some(8)),
        (5, "created 7, 5 -a header 7, 7 b=6", None),
        // Progress skips an event, or a compaction or creation message is out of place.
        (4, "created 7, progress 4, 4 a=3 c=4, 5 -a, 7 b=6", None),
        (6, "created 7, compacted 5", None),
        (3, "created 7, compacted 5, 7 b=6", None),
        (2, "progress 1, created 7", None),
    ];
    for (from, text, next) in cases {
        let wanted = WatchSpec {
            keys: Keys {
                from: 'a',
                to: Some('d'),
            },
            from,
            puts: true,
            deletes: true,
        };
        let verdict = watch_checker::check(&past, &wanted, &watch_messages(text), Some(7));
        assert_eq!(verdict.clone().ok(), next, "{from}: {text}: {verdict:?}");
    }
}

#[test]
fn revision_log_rejects_gaps_and_diverging_members() {
    let mut past = RevisionLog::default();
    let noted = |past: &mut RevisionLog, member, text: &str| {
        let mut changes = changes(text).into_iter();
        changes.try_for_each(|(revision, events)| past.note(member, revision, &events, 0))
    };
    noted(&mut past, 1, "2 a=1; 3 b=2").expect("the first to tell");
    noted(&mut past, 2, "2 a=1; 3 b=2; 5 b=3").expect("the same and more");
    assert!(past.check().is_err(), "4 is missing");
    noted(&mut past, 1, "4 -a").expect("it was late");
    past.check().expect("complete");
    for other in ["3 b=3", "3 -b", "3 b=2 c=3", "4 -b"] {
        assert!(noted(&mut past, 3, other).is_err(), "{other}");
    }
    assert!(past.repeated().is_empty());
    noted(&mut past, 1, "6 a=1").expect("new");
    assert_eq!(past.repeated(), [1]);
}

#[test]
fn unknown_outcomes_are_resolved_from_the_revision_log() {
    let mut past = RevisionLog::default();
    for (revision, events) in changes("2 a=1; 3 b=2; 4 -a") {
        past.note(1, revision, &events, 0).expect("no conflict");
    }
    let mut lost = history(
        "1- put b=2 -> ?
         2- put b=3 -> ?
         3- delete a -> ?
         4- txn a#0 ? put a=9 : put a=1 -> ?
         5-6 put a=1 -> 2",
    );
    past.complete(&mut lost);
    let completed = history(
        "1- put b=2 -> seen 3
         3- delete a -> ?
         4- txn a#0 ? put a=9 : put a=1 -> seen 2
         5-6 put a=1 -> 2",
    );
    assert_eq!(lost, completed);
}

#[test]
fn lease_checker_rejects_early_and_late_expiry() {
    let renewal = |call, end| Renewal { call, end, ttl: 10 };
    let cases = [
        // Renewals, time of revocation, time at which the lease was gone, and whether that is correct.
        (vec![renewal(0, 2)], None, Some(10), true),
        (vec![renewal(0, 2)], None, Some(9), false),
        (vec![renewal(0, 2), renewal(5, 7)], None, Some(15), true),
        (vec![renewal(0, 2), renewal(5, 7)], None, Some(12), false),
        (vec![renewal(0, 2), renewal(12, 14)], None, Some(11), false),
        (vec![renewal(0, 2)], Some(3), Some(4), true),
        (vec![renewal(0, 2)], Some(5), Some(4), false),
        (vec![renewal(0, 2)], None, None, false),
        (vec![renewal(0, 2), renewal(90, 91)], None, None, true),
        (vec![renewal(90, 91)], Some(92), None, true),
        (vec![renewal(70, 95)], Some(71), None, false),
    ];
    for (renewals, revoked, gone, right) in cases {
        let life = Lifetime {
            renewals,
            revoked,
            gone,
        };
        assert_eq!(
            lease_checker::check(&life, 100, 20).is_ok(),
            right,
            "{life:?}"
        );
    }
}
