//! Did a watcher hear everything, once, and in order?

use super::model::Keys;
use super::revision_log::Chronicle;
use super::revision_log::Event;

/// What a watcher asked for.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    pub keys: Keys,
    /// The first revision; 0 is the next one.
    pub from: i64,
    pub puts: bool,
    pub deletes: bool,
}

impl Wanted {
    fn includes(&self, event: &Event) -> bool {
        let kind = if event.kv.is_some() {
            self.puts
        } else {
            self.deletes
        };
        kind && self.keys.contains(event.key)
    }
}

/// What it was told, each with the revision in the header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    Created(i64),
    /// Events with the revision each one says it is of.
    Events(i64, Vec<(i64, Event)>),
    /// Everything up to the header's revision has been told.
    Progress(i64),
    /// The history it needs is gone up to this revision, and the watch with it.
    Compacted(i64),
}

/// Checks one watch from its creation on. `upto` is a revision whose events it must have heard by now, for a
/// watch that nothing has ended. The answer is the revision to go on from.
pub fn check(
    chronicle: &Chronicle,
    wanted: &Wanted,
    told: &[Told],
    upto: Option<i64>,
) -> Result<i64, String> {
    let mut first = wanted.from;
    let mut rest = told.iter();
    if !told.is_empty() {
        let Some(Told::Created(revision)) = rest.next() else {
            return Err(format!("it began with {:?}", told[0]));
        };
        if first == 0 {
            first = revision + 1;
        }
    }
    let expected = chronicle.since(first).flat_map(|(revision, events)| {
        let events = events.iter().filter(|event| wanted.includes(event));
        events.map(move |event| (revision, *event))
    });
    let mut expected = expected.peekable();
    let (mut next, mut ended) = (first, false);
    for message in rest {
        if ended {
            return Err(format!("{message:?} after the end"));
        }
        match message {
            Told::Created(_) => return Err("it was created twice".into()),
            Told::Events(header, events) => {
                for (revision, event) in events {
                    if expected.next_if_eq(&(*revision, *event)).is_none() {
                        let wanted = expected.peek();
                        return Err(format!("{event:?} of {revision} came, not {wanted:?}"));
                    }
                    next = revision + 1;
                }
                if events.is_empty() || *header < next - 1 {
                    return Err(format!("{message:?} makes no sense"));
                }
                if expected
                    .peek()
                    .is_some_and(|(revision, _)| *revision < next)
                {
                    return Err(format!("revision {} came in part", next - 1));
                }
            }
            Told::Progress(revision) => {
                if let Some(missed) = expected.peek().filter(|(missed, _)| missed <= revision) {
                    return Err(format!("progress to {revision} without {missed:?}"));
                }
                next = next.max(revision + 1);
            }
            Told::Compacted(revision) => {
                if *revision < next {
                    return Err(format!("compacted at {revision}, but it needs {next}"));
                }
                ended = true;
            }
        }
    }
    match (expected.peek(), upto) {
        (Some(missed), Some(upto)) if missed.0 <= upto && !ended => {
            Err(format!("it never heard of {missed:?}"))
        }
        _ => Ok(next),
    }
}
