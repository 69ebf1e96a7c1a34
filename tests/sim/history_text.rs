//! A text format for histories, used in test tables and in failure messages.
//!
//! `1-4 put a=7 -> 2` was called at time 1 and answered at time 4 with revision 2. `?` means no response. `seen 5`
//! means no response, but other clients saw the write at revision 5.
//!
//! `a=7@2` is key `a` with value 7 and mod revision 2. A suffix `/1/3/9` gives its create revision, version and lease.
//! It is omitted if they are the mod revision, 1 and 0.

use std::fmt;
use std::fmt::{Display, Formatter};

use super::linearizability::{Operation, Outcome};
use super::model::{Answer, Body, Compare, Key, Keys, Kv, ModelError, Request, Response, Txn};

const REFUSALS: [(ModelError, &str); 4] = [
    (ModelError::Compacted, "compacted"),
    (ModelError::Future, "future"),
    (ModelError::NoLease, "no lease"),
    (ModelError::LeaseExists, "lease exists"),
];

/// Displays items with a separator.
struct Joined<'a, T>(&'a [T], &'a str);

impl<T: Display> Display for Joined<'_, T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for (at, item) in self.0.iter().enumerate() {
            let between = if at > 0 { self.1 } else { "" };
            write!(f, "{between}{item}")?;
        }
        Ok(())
    }
}

impl Display for Keys {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.to {
            Some(to) => write!(f, "{}..{to}", self.from),
            None => write!(f, "{}", self.from),
        }
    }
}

impl Display for Kv {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}@{}", self.key, self.value, self.modified)?;
        match (self.created, self.version, self.lease) {
            (created, 1, 0) if created == self.modified => Ok(()),
            (created, version, lease) => write!(f, "/{created}/{version}/{lease}"),
        }
    }
}

impl Display for Compare {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Compare::Modified(key, revision) => write!(f, "{key}@{revision}"),
            Compare::Version(key, version) => write!(f, "{key}#{version}"),
        }
    }
}

impl Display for Request {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Request::Get(keys, 0) => write!(f, "get {keys}"),
            Request::Get(keys, at) => write!(f, "get {keys} at {at}"),
            Request::Put(key, value, 0) => write!(f, "put {key}={value}"),
            Request::Put(key, value, lease) => write!(f, "put {key}={value} lease {lease}"),
            Request::Delete(keys) => write!(f, "delete {keys}"),
            Request::Txn(txn) => {
                let compare = Joined(&txn.compare, " ");
                let success = Joined(&txn.success, "; ");
                write!(
                    f,
                    "txn {compare} ? {success} : {}",
                    Joined(&txn.failure, "; ")
                )
            }
            Request::Compact(revision) => write!(f, "compact {revision}"),
            Request::Grant(lease) => write!(f, "grant {lease}"),
            Request::Revoke(lease) => write!(f, "revoke {lease}"),
        }
    }
}

impl Display for Body {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Body::Done | Body::Put(None) => Ok(()),
            Body::Put(Some(kv)) => kv.fmt(f),
            Body::Kvs(kvs) | Body::Deleted(kvs) => Joined(kvs, " ").fmt(f),
            Body::Txn(true, bodies) => write!(f, "yes {}", Joined(bodies, "; ")),
            Body::Txn(false, bodies) => write!(f, "no {}", Joined(bodies, "; ")),
        }
    }
}

impl Display for Outcome {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Unknown => f.write_str("?"),
            Outcome::Seen(revision) => write!(f, "seen {revision}"),
            Outcome::Answered(Ok(response)) => write!(f, "{} {}", response.revision, response.body),
            Outcome::Answered(Err(refusal)) => {
                let (_, text) = REFUSALS
                    .iter()
                    .find(|(known, _)| known == refusal)
                    .expect("known");
                f.write_str(text)
            }
        }
    }
}

impl Display for Operation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Operation {
            call, end, request, ..
        } = self;
        match end {
            &u64::MAX => write!(f, "{call}- {request} -> {}", self.outcome),
            end => write!(f, "{call}-{end} {request} -> {}", self.outcome),
        }
    }
}

/// Parses a history with one operation per line.
pub fn history(text: &str) -> Vec<Operation> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    lines.map(operation).collect()
}

fn number<T: std::str::FromStr>(text: &str) -> T {
    let parsed = text.trim().parse().ok();
    parsed.unwrap_or_else(|| panic!("a number, not {text:?}"))
}

fn operation(line: &str) -> Operation {
    let (when, rest) = line.split_once(' ').expect("moments and a request");
    let (call, end) = when.split_once('-').expect("two moments");
    let (asked, result) = rest.split_once("->").expect("a request and an answer");
    let (request, result) = (request(asked.trim()), result.trim());
    let outcome = match result.strip_prefix("seen ") {
        Some(revision) => Outcome::Seen(number(revision)),
        None if result == "?" => Outcome::Unknown,
        None => Outcome::Answered(answer(&request, result)),
    };
    Operation {
        call: number(call),
        end: if end.is_empty() {
            u64::MAX
        } else {
            number(end)
        },
        request,
        outcome,
    }
}

fn keys(text: &str) -> Keys {
    let mut letters = text.chars();
    let from = letters.next().expect("a key");
    Keys {
        from,
        to: text
            .contains("..")
            .then(|| letters.next_back().expect("an end")),
    }
}

fn request(text: &str) -> Request {
    let (verb, rest) = text.split_once(' ').expect("a verb and its object");
    match verb {
        "get" => match rest.split_once(" at ") {
            Some((range, revision)) => Request::Get(keys(range), number(revision)),
            None => Request::Get(keys(rest), 0),
        },
        "put" => {
            let (pair, lease) = rest.split_once(" lease ").unwrap_or((rest, "0"));
            let (key, value) = pair.split_once('=').expect("key=value");
            Request::Put(keys(key).from, number(value), number(lease))
        }
        "delete" => Request::Delete(keys(rest)),
        "txn" => {
            let (compare, branches) = rest.split_once('?').expect("a condition");
            let (success, failure) = branches.split_once(" :").expect("two branches");
            Request::Txn(Txn {
                compare: compare.split_whitespace().map(self::compare).collect(),
                success: requests(success),
                failure: requests(failure),
            })
        }
        "compact" => Request::Compact(number(rest)),
        "grant" => Request::Grant(number(rest)),
        "revoke" => Request::Revoke(number(rest)),
        other => panic!("no verb {other:?}"),
    }
}

fn requests(text: &str) -> Vec<Request> {
    let items = text
        .split(';')
        .map(str::trim)
        .filter(|item| !item.is_empty());
    items.map(request).collect()
}

fn compare(text: &str) -> Compare {
    let key = keys(text).from;
    match text.split_once('@') {
        Some((_, revision)) => Compare::Modified(key, number(revision)),
        None => Compare::Version(key, number(&text[2..])),
    }
}

fn answer(request: &Request, text: &str) -> Answer {
    if let Some((refusal, _)) = REFUSALS.iter().find(|(_, known)| *known == text) {
        return Err(*refusal);
    }
    let (revision, rest) = text.split_once(' ').unwrap_or((text, ""));
    Ok(Response {
        revision: number(revision),
        body: body(request, rest.trim()),
    })
}

fn body(request: &Request, text: &str) -> Body {
    let kvs: fn(&str) -> Vec<Kv> = |text| text.split_whitespace().map(kv).collect();
    match request {
        Request::Get(..) => Body::Kvs(kvs(text)),
        Request::Put(..) => Body::Put(kvs(text).first().copied()),
        Request::Delete(_) => Body::Deleted(kvs(text)),
        Request::Txn(txn) => {
            let (holds, rest) = text.split_once(' ').unwrap_or((text, ""));
            let branch = if holds == "yes" {
                &txn.success
            } else {
                &txn.failure
            };
            let bodies = branch.iter().zip(rest.split(';'));
            let bodies = bodies.map(|(request, text)| body(request, text.trim()));
            Body::Txn(holds == "yes", bodies.collect())
        }
        Request::Compact(_) | Request::Grant(_) | Request::Revoke(_) => Body::Done,
    }
}

/// Parses `a=7@2` or `a=7@2/1/3/9`.
pub fn kv(text: &str) -> Kv {
    let (key, rest) = text.split_once('=').expect("key=value");
    let (value, rest) = rest.split_once('@').expect("value@revision");
    let mut numbers = rest.split('/').map(number::<i64>);
    let modified = numbers.next().expect("a revision");
    Kv {
        key: key.parse::<Key>().expect("one letter"),
        value: number(value),
        created: numbers.next().unwrap_or(modified),
        modified,
        version: numbers.next().unwrap_or(1),
        lease: numbers.next().unwrap_or(0),
    }
}
