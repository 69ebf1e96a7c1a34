//! A watch event: one change of one key.

use std::sync::OnceLock;

use bytes::{Bytes, BytesMut};
use kv_api::mvccpb::KeyValue;
pub use kv_api::mvccpb::event::EventType;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::index::Handle;

/// A put or a deletion. It is encoded at most once, for all its watchers.
///
/// The `kv` of a deletion has only the key and the revision of the deletion.
#[derive(Debug)]
pub struct Event {
    pub kv: KeyValue,
    pub kind: EventType,
    /// The cache handle of the key's previous value. That value may have been evicted since.
    pub before: Handle,
    encoded: OnceLock<Bytes>,
}

/// The protobuf tag of `WatchResponse.events`, length-delimited.
const EVENTS_TAG: u8 = 11 << 3 | 2;
/// The protobuf tags of `Event.kv` and `Event.prev_kv`, length-delimited.
const KV_TAG: u8 = 2 << 3 | 2;
const PREV_KV_TAG: u8 = 3 << 3 | 2;
/// The encoded field `Event.type = DELETE`. A put is the default and takes no bytes.
const DELETE: &[u8] = &[1 << 3, 1];

impl Event {
    pub fn put(kv: KeyValue) -> Event {
        Event {
            kv,
            kind: EventType::Put,
            before: Handle::NONE,
            encoded: OnceLock::new(),
        }
    }

    pub fn delete(kv: KeyValue) -> Event {
        Event {
            kind: EventType::Delete,
            ..Event::put(kv)
        }
    }

    /// Sets the cache handle of the key's previous value.
    pub(crate) fn after(self, before: Handle) -> Event {
        Event { before, ..self }
    }

    pub fn revision(&self) -> i64 {
        self.kv.mod_revision
    }

    /// Returns true if the event creates the key. Such an event has no previous value, even if the same transaction
    /// deleted the key before.
    pub fn is_creation(&self) -> bool {
        self.kv.create_revision == self.revision()
    }

    /// The bytes of this event inside an encoded `WatchResponse`: its `events` field, without `prev_kv`.
    pub fn encoded(&self) -> Bytes {
        self.encoded.get_or_init(|| self.encode(None)).clone()
    }

    /// Like [`Event::encoded`], with `prev_kv`.
    pub fn encoded_with(&self, prev_kv: &KeyValue) -> Bytes {
        self.encode(Some(prev_kv))
    }

    /// Returns true if a result of [`Event::encoded`] is a deletion.
    pub fn is_encoded_deletion(encoded: &[u8]) -> bool {
        let mut fields = encoded.get(1..).unwrap_or_default();
        decode_varint(&mut fields).is_ok() && fields.starts_with(DELETE)
    }

    fn encode(&self, prev_kv: Option<&KeyValue>) -> Bytes {
        let field = |kv: &KeyValue| {
            let length = kv.encoded_len();
            1 + encoded_len_varint(length as u64) + length
        };
        let kind: &[u8] = match self.kind {
            EventType::Put => &[],
            EventType::Delete => DELETE,
        };
        let body = kind.len() + field(&self.kv) + prev_kv.map_or(0, field);

        let mut out = BytesMut::with_capacity(1 + encoded_len_varint(body as u64) + body);
        out.extend_from_slice(&[EVENTS_TAG]);
        encode_varint(body as u64, &mut out);
        out.extend_from_slice(kind);
        for (tag, kv) in [(KV_TAG, Some(&self.kv)), (PREV_KV_TAG, prev_kv)] {
            if let Some(kv) = kv {
                out.extend_from_slice(&[tag]);
                encode_varint(kv.encoded_len() as u64, &mut out);
                kv.encode_raw(&mut out);
            }
        }
        out.freeze()
    }

    /// The event as a message, for callers that do not send encoded bytes.
    #[cfg(test)]
    pub(crate) fn message(&self, prev_kv: Option<KeyValue>) -> kv_api::mvccpb::Event {
        kv_api::mvccpb::Event {
            r#type: self.kind as i32,
            kv: Some(self.kv.clone()),
            prev_kv,
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_api::etcdserverpb::WatchResponse;

    use super::*;

    fn kv(value: &'static [u8]) -> KeyValue {
        KeyValue {
            key: Bytes::from_static(b"key"),
            create_revision: 2,
            mod_revision: 300,
            version: 3,
            value: Bytes::from_static(value),
            lease: -4,
        }
    }

    #[test]
    fn encoded_bytes_are_a_field_of_a_watch_response() {
        let gone = KeyValue {
            key: Bytes::from_static(b"key"),
            mod_revision: 300,
            ..KeyValue::default()
        };
        for event in [Event::put(kv(b"v")), Event::delete(gone)] {
            for prev_kv in [None, Some(kv(&[7; 500]))] {
                let expected = WatchResponse {
                    events: vec![event.message(prev_kv.clone())],
                    ..WatchResponse::default()
                };
                let encoded = match &prev_kv {
                    Some(prev_kv) => event.encoded_with(prev_kv),
                    None => event.encoded(),
                };
                let decoded = WatchResponse::decode(encoded).expect("a message");
                assert_eq!(decoded, expected);
            }
        }
    }

    #[test]
    fn an_event_is_encoded_once() {
        let event = Event::put(kv(b"v"));
        assert_eq!(event.encoded().as_ptr(), event.encoded().as_ptr());
    }
}
