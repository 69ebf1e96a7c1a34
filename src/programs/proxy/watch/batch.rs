//! The events of one response from the cluster. They are encoded once for all their watchers.

use bytes::Bytes;
use kv_api::etcdserverpb::watch_create_request::FilterType;
use kv_api::etcdserverpb::{ResponseHeader, WatchCreateRequest};
use kv_api::mvccpb::Event;
use kv_api::mvccpb::event::EventType;
use kv_streams::outbox::Outbox;
use kv_streams::watch_frame::{Events, Frame, header};
use prost::encoding::message;

/// Larger responses are split if the watcher asked for fragments. The size is etcd's: its 1.5 MiB request limit plus
/// 512 KiB of gRPC overhead.
const FRAGMENT_BYTES: usize = (3 << 19) + (512 << 10);

/// The number of the field `WatchResponse.events`.
const EVENTS_FIELD: u32 = 11;

/// A revision is never split across batches.
pub(crate) struct Batch {
    pub(crate) header: ResponseHeader,
    encoded_header: Bytes,
    /// The revision of each event, the filter that drops it, and its encoding as a field of a watch response.
    pub(crate) events: Vec<(i64, FilterType, Bytes)>,
    /// The revision of the last event.
    pub(crate) last: i64,
    /// The memory of the batch in bytes.
    pub(crate) bytes: usize,
}

pub(crate) fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

impl Batch {
    pub(crate) fn new(of: ResponseHeader, events: Vec<Event>) -> Batch {
        let last = events.last().map_or(0, revision);
        let mut bytes = size_of::<Batch>();
        let encode = |event: Event| {
            let mut encoded = Vec::with_capacity(message::encoded_len(EVENTS_FIELD, &event));
            message::encode(EVENTS_FIELD, &event, &mut encoded);
            bytes += size_of::<Event>() + encoded.len();
            let filter = match event.r#type() {
                EventType::Put => FilterType::Noput,
                EventType::Delete => FilterType::Nodelete,
            };
            (revision(&event), filter, encoded.into())
        };

        Batch {
            header: of,
            encoded_header: header(&of),
            events: events.into_iter().map(encode).collect(),
            last,
            bytes,
        }
    }

    /// Queues the events from revision `next` on that pass the watcher's filters, if there are any.
    pub(crate) fn send(&self, watcher: &WatchCreateRequest, id: i64, next: i64, outbox: &Outbox) {
        let wanted = self.events.iter().filter(|(revision, filter, _)| {
            *revision >= next && !watcher.filters.contains(&(*filter as i32))
        });
        let events = Vec::from_iter(wanted.map(|(.., encoded)| encoded.clone()));
        if !events.is_empty() {
            let frame = Frame::events(self.encoded_header.clone(), id, Events::new(events));
            outbox.push_fragments(frame, watcher.fragment.then_some(FRAGMENT_BYTES));
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::task::{Context, Poll, Waker};

    use kv_api::etcdserverpb::WatchResponse;
    use kv_api::mvccpb::KeyValue;
    use kv_net::rpc::shared_bytes::Joined;
    use prost::Message;

    use super::*;

    fn event(kind: EventType, mod_revision: i64, size: usize) -> Event {
        Event {
            r#type: kind as i32,
            kv: Some(KeyValue {
                key: "k".into(),
                value: vec![7; size].into(),
                mod_revision,
                ..KeyValue::default()
            }),
            ..Event::default()
        }
    }

    /// Takes all queued responses.
    pub(crate) fn take(outbox: &Outbox) -> Vec<WatchResponse> {
        let mut context = Context::from_waker(Waker::noop());
        let Poll::Ready(Some(Ok(frames))) = outbox.poll(&mut context, usize::MAX) else {
            return Vec::new();
        };
        let decode = |frame: Frame| {
            let mut message = Joined::default();
            frame.encode(&mut message);
            WatchResponse::decode(message.finish()).expect("a message")
        };
        frames.into_iter().map(decode).collect()
    }

    fn encoded_responses(
        watcher: &WatchCreateRequest,
        next: i64,
        size: usize,
    ) -> Vec<WatchResponse> {
        let events = vec![
            event(EventType::Put, 5, size),
            event(EventType::Delete, 7, size),
            event(EventType::Put, 8, size),
        ];
        let outbox = Outbox::new(Default::default());
        Batch::new(ResponseHeader::default(), events).send(watcher, 3, next, &outbox);
        take(&outbox)
    }

    #[test]
    fn watcher_receives_only_new_events_that_pass_its_filters() {
        let only = |filter: &[FilterType]| WatchCreateRequest {
            filters: filter.iter().map(|kind| *kind as i32).collect(),
            ..WatchCreateRequest::default()
        };
        let cases: &[(&[FilterType], i64, &[i64])] = &[
            (&[], 5, &[5, 7, 8]),
            (&[], 6, &[7, 8]),
            (&[FilterType::Noput], 1, &[7]),
            (&[FilterType::Nodelete], 6, &[8]),
            (&[FilterType::Nodelete, FilterType::Noput], 1, &[]),
        ];
        for size in [0, 1000] {
            for (filters, next, want) in cases {
                let responses = encoded_responses(&only(filters), *next, size);
                assert_eq!(responses.len(), usize::from(!want.is_empty()));
                for response in responses {
                    assert_eq!((response.watch_id, response.fragment), (3, false));
                    let seen: Vec<i64> = response.events.iter().map(revision).collect();
                    assert_eq!(seen, *want, "{filters:?} from {next}");
                }
            }
        }
    }

    #[test]
    fn large_responses_are_fragmented_only_on_request() {
        let mut watcher = WatchCreateRequest::default();
        assert_eq!(encoded_responses(&watcher, 1, FRAGMENT_BYTES / 2).len(), 1);
        watcher.fragment = true;
        assert_eq!(encoded_responses(&watcher, 1, 10).len(), 1);
        let pieces = encoded_responses(&watcher, 1, FRAGMENT_BYTES / 2 - 100);
        let shape: Vec<(usize, bool)> = pieces
            .iter()
            .map(|piece| (piece.events.len(), piece.fragment))
            .collect();
        assert_eq!(shape, [(2, true), (1, false)]);
        assert_eq!(encoded_responses(&watcher, 1, FRAGMENT_BYTES + 1).len(), 3);
    }
}
