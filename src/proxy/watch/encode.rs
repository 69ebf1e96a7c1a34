//! Encodes watch responses. Events that go to many watchers are encoded only once.

use bytes::{BufMut, Bytes};
use kv_api::etcdserverpb::watch_create_request::FilterType;
use kv_api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use kv_api::mvccpb::Event;
use kv_api::mvccpb::event::EventType;
use kv_net::rpc::shared_bytes::{Data, Joined};
use prost::Message;

use super::recent_events::{Batch, revision};

/// Larger responses are split if the watcher asked for fragments. The size is etcd's: its 1.5 MiB request limit plus
/// 512 KiB of gRPC overhead.
const FRAGMENT_BYTES: usize = (3 << 19) + (512 << 10);

/// Encodes a response as one gRPC frame.
pub(crate) fn whole(response: &WatchResponse) -> Data {
    joined(response, &Bytes::new())
}

/// Builds a gRPC frame from a response without events and the already encoded events.
fn joined(head: &WatchResponse, events: &Bytes) -> Data {
    let mut frame = Joined::default();
    frame.small().put_u8(0);
    frame
        .small()
        .put_u32((head.encoded_len() + events.len()) as u32);
    head.encode_raw(frame.small());
    frame.share(events.clone());
    frame.finish()
}

/// Encodes the events of the batch from revision `next` on that pass the watcher's filters. The result may be empty.
pub(crate) fn of_batch(
    watcher: &WatchCreateRequest,
    id: i64,
    next: i64,
    batch: &Batch,
) -> Vec<Data> {
    let head = WatchResponse {
        header: Some(batch.header),
        watch_id: id,
        ..WatchResponse::default()
    };
    let is_large = watcher.fragment && batch.encoded.len() >= FRAGMENT_BYTES;
    if watcher.filters.is_empty() && batch.is_all_from(next) && !is_large {
        return vec![joined(&head, &batch.encoded)];
    }
    let events = batch.events.iter();
    let events = events.filter(|event| revision(event) >= next && is_wanted(watcher, event));
    let response = WatchResponse {
        events: events.cloned().collect(),
        ..head
    };
    if response.events.is_empty() {
        Vec::new()
    } else {
        of_response(watcher, response)
    }
}

/// Encodes a response for one watcher. Splits a large response if the watcher asked for fragments.
pub(crate) fn of_response(watcher: &WatchCreateRequest, mut response: WatchResponse) -> Vec<Data> {
    if !watcher.fragment || response.events.len() < 2 || response.encoded_len() < FRAGMENT_BYTES {
        return vec![whole(&response)];
    }
    let mut events = std::mem::take(&mut response.events).into_iter().peekable();
    let mut pieces = Vec::new();
    while events.peek().is_some() {
        let mut size = 0;
        let fits = |event: &Event| {
            let length = event.encoded_len();
            size += length;
            size < FRAGMENT_BYTES || size == length
        };
        response.events = take_while(&mut events, fits);
        response.fragment = events.peek().is_some();
        pieces.push(whole(&response));
    }
    pieces
}

fn take_while(
    events: &mut std::iter::Peekable<std::vec::IntoIter<Event>>,
    mut fits: impl FnMut(&Event) -> bool,
) -> Vec<Event> {
    std::iter::from_fn(|| events.next_if(|event| fits(event))).collect()
}

fn is_wanted(watcher: &WatchCreateRequest, event: &Event) -> bool {
    let unwanted = match event.r#type() {
        EventType::Put => FilterType::Noput,
        EventType::Delete => FilterType::Nodelete,
    };
    !watcher.filters.contains(&(unwanted as i32))
}

#[cfg(test)]
mod tests {
    use bytes::Buf;
    use kv_api::etcdserverpb::ResponseHeader;
    use kv_api::mvccpb::KeyValue;

    use super::super::recent_events::RecentEvents;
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

    fn response(events: Vec<Event>) -> WatchResponse {
        WatchResponse {
            header: Some(ResponseHeader {
                revision: 9,
                ..ResponseHeader::default()
            }),
            events,
            ..WatchResponse::default()
        }
    }

    fn decode(mut piece: Data) -> WatchResponse {
        assert_eq!(piece.get_u8(), 0);
        assert_eq!(piece.get_u32() as usize, piece.remaining());
        WatchResponse::decode(piece).expect("a message")
    }

    fn encoded_responses(
        watcher: &WatchCreateRequest,
        next: i64,
        size: usize,
    ) -> Vec<WatchResponse> {
        let mut recent = RecentEvents::new(1, &Default::default());
        let events = vec![
            event(EventType::Put, 5, size),
            event(EventType::Delete, 7, size),
            event(EventType::Put, 8, size),
        ];
        recent.push(response(events));
        let batch = recent.read(1).expect("what was pushed");
        let pieces = of_batch(watcher, 3, next, &batch);
        pieces.into_iter().map(decode).collect()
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
        for size in [0, 512] {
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
