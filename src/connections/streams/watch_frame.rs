//! One response of a watch stream. It shares its encoded header and events with the responses to other watchers.

use bytes::{BufMut, Bytes};
use kv_api::etcdserverpb::{ResponseHeader, WatchResponse};
use kv_net::rpc::shared_bytes::Joined;
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

const HEADER_TAG: u8 = 1 << 3 | 2;
const WATCH_ID_TAG: u8 = 2 << 3;
/// The encoded field `fragment = true`.
const FRAGMENT: &[u8] = &[7 << 3, 1];

/// A `WatchResponse` in pieces that are shared with other responses.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The encoded `header` field.
    pub header: Bytes,
    pub watch_id: i64,
    /// The encoded fields of a response without events, such as `created` and `canceled`.
    pub control: Bytes,
    pub fragment: bool,
    /// The encoded `events` fields.
    pub events: Events,
}

/// The encoded events of a response. Most responses have one event, which is stored without a `Vec`.
#[derive(Clone, Debug)]
pub enum Events {
    None,
    One(Bytes),
    Many(Vec<Bytes>),
}

impl Events {
    pub fn new(mut events: Vec<Bytes>) -> Events {
        match events.len() {
            0 => Events::None,
            1 => events.pop().map_or(Events::None, Events::One),
            _ => Events::Many(events),
        }
    }

    pub fn as_slice(&self) -> &[Bytes] {
        match self {
            Events::None => &[],
            Events::One(event) => std::slice::from_ref(event),
            Events::Many(events) => events,
        }
    }

    pub fn bytes(&self) -> usize {
        self.as_slice().iter().map(Bytes::len).sum()
    }
}

/// Encodes a header as the field of a response.
pub fn header(header: &ResponseHeader) -> Bytes {
    let length = header.encoded_len();
    let mut out = Vec::with_capacity(2 + length);
    out.push(HEADER_TAG);
    encode_varint(length as u64, &mut out);
    header.encode_raw(&mut out);
    out.into()
}

impl Frame {
    /// A response without events. `response` has all fields except the header and the watch ID.
    pub fn control(header: Bytes, watch_id: i64, response: &WatchResponse) -> Frame {
        Frame {
            header,
            watch_id,
            control: response.encode_to_vec().into(),
            fragment: false,
            events: Events::None,
        }
    }

    pub fn events(header: Bytes, watch_id: i64, events: Events) -> Frame {
        Frame {
            header,
            watch_id,
            control: Bytes::new(),
            fragment: false,
            events,
        }
    }

    /// Returns the size of the encoded response in bytes.
    pub fn size(&self) -> usize {
        let id = match self.watch_id {
            0 => 0,
            id => 1 + encoded_len_varint(id as u64),
        };
        let fragment = if self.fragment { FRAGMENT.len() } else { 0 };
        self.header.len() + id + self.control.len() + fragment + self.events.bytes()
    }

    /// Splits a response into fragments smaller than `limit`. The last one is not marked as a fragment.
    ///
    /// A larger event gets a fragment of its own.
    pub(super) fn split(self, limit: usize) -> Vec<Frame> {
        let Events::Many(events) = &self.events else {
            return vec![self];
        };
        if self.size() < limit {
            return vec![self];
        }

        let piece = Frame {
            fragment: true,
            events: Events::None,
            ..self.clone()
        };
        let empty = piece.size();

        let mut pieces = Vec::new();
        let mut gathered = Vec::new();
        let mut size = empty;
        for event in events {
            if size + event.len() >= limit && !gathered.is_empty() {
                pieces.push(Frame {
                    events: Events::new(std::mem::take(&mut gathered)),
                    ..piece.clone()
                });
                size = empty;
            }
            size += event.len();
            gathered.push(event.clone());
        }

        pieces.push(Frame {
            fragment: false,
            events: Events::new(gathered),
            ..piece
        });
        pieces
    }

    pub fn encode(self, out: &mut Joined) {
        let small = out.small();
        small.put_slice(&self.header);
        if self.watch_id != 0 {
            small.put_u8(WATCH_ID_TAG);
            encode_varint(self.watch_id as u64, small);
        }
        small.put_slice(&self.control);
        if self.fragment {
            small.put_slice(FRAGMENT);
        }

        match self.events {
            Events::None => {}
            Events::One(event) => out.share(event),
            Events::Many(events) => out.share_all(events),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf;
    use kv_api::mvccpb::{Event, KeyValue};

    use super::*;

    fn event(key: &str, value: usize) -> Bytes {
        let kv = KeyValue {
            key: key.to_string().into(),
            value: vec![7; value].into(),
            mod_revision: 5,
            ..KeyValue::default()
        };
        let event = Event {
            kv: Some(kv),
            ..Event::default()
        };
        let response = WatchResponse {
            events: vec![event],
            ..WatchResponse::default()
        };
        response.encode_to_vec().into()
    }

    fn decode(frame: &Frame) -> WatchResponse {
        let mut out = Joined::default();
        frame.clone().encode(&mut out);
        let out = out.finish();
        assert_eq!(out.remaining(), frame.size());
        WatchResponse::decode(out).expect("a message")
    }

    #[test]
    fn frames_decode_as_watch_responses() {
        let told = ResponseHeader {
            cluster_id: u64::MAX,
            member_id: 1,
            revision: 0,
            raft_term: 3,
            leader_id: 4,
        };
        let created = WatchResponse {
            created: true,
            canceled: true,
            cancel_reason: "why".into(),
            ..WatchResponse::default()
        };
        for watch_id in [0, 7, -1] {
            let expected = WatchResponse {
                header: Some(told),
                watch_id,
                ..created.clone()
            };
            let frame = Frame::control(header(&told), watch_id, &created);
            assert_eq!(decode(&frame), expected);
        }
        let frame = Frame::events(
            header(&told),
            3,
            Events::new(vec![event("a", 1), event("b", 2)]),
        );
        let decoded = decode(&frame);
        let keys: Vec<_> = decoded
            .events
            .iter()
            .filter_map(|event| event.kv.as_ref())
            .map(|kv| kv.key.clone())
            .collect();
        assert_eq!(keys, ["a", "b"]);
        assert_eq!(decoded.watch_id, 3);
    }

    #[test]
    fn fragments_stay_below_the_limit_and_keep_every_event() {
        let told = header(&ResponseHeader::default());
        let cases: &[(&[usize], usize, usize)] = &[
            (&[10, 10, 10], 1000, 1),
            (&[400, 400, 400], 1000, 2),
            (&[400, 2000, 400], 1000, 3),
            (&[2000], 1000, 1),
            (&[700; 7], 2048, 4),
        ];
        for (sizes, limit, pieces) in cases {
            let events: Vec<Bytes> = sizes.iter().map(|size| event("k", *size)).collect();
            let frame = Frame::events(told.clone(), 5, Events::new(events.clone()));
            let split = frame.split(*limit);
            assert_eq!(split.len(), *pieces, "{sizes:?}");
            let all: Vec<Bytes> = split
                .iter()
                .flat_map(|piece| piece.events.as_slice().to_vec())
                .collect();
            assert_eq!(all, events);
            for (at, piece) in split.iter().enumerate() {
                assert_eq!(piece.fragment, at + 1 < split.len());
                assert!(piece.size() < *limit || piece.events.as_slice().len() == 1);
            }
        }
    }
}
