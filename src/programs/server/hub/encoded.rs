//! The encoded events of a change or of a slice of history. Each event is encoded once for all its watchers.

use std::sync::Arc;

use bytes::Bytes;
use kv_state::mvcc::Event;
use kv_streams::watch_frame::Events;

/// This many events are encoded or freed in about 2 ms.
pub(crate) const EVENTS_PER_STEP: usize = 16_384;

/// Encodes an event with the previous value of its key, if that is available.
pub(crate) type EncodeWithPrevious<'a> = dyn FnMut(&Event) -> Bytes + Send + 'a;

/// Events and their encodings, which are built on first use.
pub(crate) struct Encoded<'a, 'b> {
    events: &'a [Arc<Event>],
    /// The events, each encoded with the previous value of its key, in the order of `events`. Empty until a watcher
    /// with `prev_kv` needs them.
    with_previous: Vec<Option<Bytes>>,
    previous: &'a mut EncodeWithPrevious<'b>,
}

impl<'a, 'b> Encoded<'a, 'b> {
    pub(crate) fn new(
        events: &'a [Arc<Event>],
        previous: &'a mut EncodeWithPrevious<'b>,
    ) -> Encoded<'a, 'b> {
        Encoded {
            events,
            with_previous: Vec::new(),
            previous,
        }
    }

    pub(crate) fn take(&mut self, wanted: &[usize], prev_kv: bool) -> Events {
        match wanted {
            [at] => Events::One(self.one(*at, prev_kv)),
            _ => Events::new(wanted.iter().map(|at| self.one(*at, prev_kv)).collect()),
        }
    }

    /// Like [`Encoded::take`], but lets other tasks run after each [`EVENTS_PER_STEP`].
    pub(crate) async fn take_in_steps(&mut self, wanted: &[usize], prev_kv: bool) -> Events {
        let mut events = Vec::with_capacity(wanted.len());
        for step in wanted.chunks(EVENTS_PER_STEP) {
            events.extend(step.iter().map(|at| self.one(*at, prev_kv)));
            tokio::task::yield_now().await;
        }
        Events::new(events)
    }

    fn one(&mut self, at: usize, prev_kv: bool) -> Bytes {
        let event = &self.events[at];
        if !prev_kv {
            return event.encoded();
        }

        self.with_previous.resize(self.events.len(), None);
        let encoded = self.with_previous[at].get_or_insert_with(|| (self.previous)(event));
        encoded.clone()
    }
}
