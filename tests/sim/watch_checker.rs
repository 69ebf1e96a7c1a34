//! Checks that a watcher received every event exactly once and in order.

use super::model::Keys;
use super::revision_log::{Event, RevisionLog};

/// The parameters of a watch.
#[derive(Clone, Copy, Debug)]
pub struct WatchSpec {
    pub keys: Keys,
    /// The start revision; 0 means the next revision.
    pub from: i64,
    pub puts: bool,
    pub deletes: bool,
}

impl WatchSpec {
    fn includes(&self, event: &Event) -> bool {
        let kind = if event.kv.is_some() {
            self.puts
        } else {
            self.deletes
        };
        kind && self.keys.contains(event.key)
    }
}

/// A watch response. Except in `Compacted`, the first field is the revision in its header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchMessage {
    Created(i64),
    /// Events, each with its mod revision.
    Events(i64, Vec<(i64, Event)>),
    /// All events up to this revision have been sent.
    Progress(i64),
    /// The watch was cancelled, because the history is compacted up to this revision.
    Compacted(i64),
}

/// Checks all responses of one watch. For a watch that is still open, `upto` is a revision whose events it must have
/// received. Returns the revision from which to resume.
pub fn check(
    revision_log: &RevisionLog,
    wanted: &WatchSpec,
    received: &[WatchMessage],
    upto: Option<i64>,
) -> Result<i64, String> {
    let mut first = wanted.from;
    let mut rest = received.iter();
    if !received.is_empty() {
        let Some(WatchMessage::Created(revision)) = rest.next() else {
            return Err(format!("it began with {:?}", received[0]));
        };
        if first == 0 {
            first = revision + 1;
        }
    }
    let expected = revision_log.since(first).flat_map(|(revision, events)| {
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
            WatchMessage::Created(_) => return Err("it was created twice".into()),
            WatchMessage::Events(header, events) => {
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
                if let Some(later) = expected.peek().filter(|(later, _)| later <= header) {
                    return Err(format!("a header with {header} came before {later:?}"));
                }
            }
            WatchMessage::Progress(revision) => {
                if let Some(missed) = expected.peek().filter(|(missed, _)| missed <= revision) {
                    return Err(format!("progress to {revision} without {missed:?}"));
                }
                next = next.max(revision + 1);
            }
            WatchMessage::Compacted(revision) => {
                if *revision < next {
                    return Err(format!("compacted at {revision}, but it needs {next}"));
                }
                ended = true;
            }
        }
    }
    match (expected.peek(), upto) {
        (Some(missed), Some(upto)) if missed.0 <= upto && !ended => {
            Err(format!("it never received {missed:?}"))
        }
        _ => Ok(next),
    }
}
