//! Converts between protobuf messages and JSON, based on the message descriptors.
//!
//! [`to_value`] and [`to_string`] print like Go's `encoding/json`, which etcd's command line tools use: fields in order
//! and exact 64-bit numbers. [`mod@read`] and [`mod@write`] convert between JSON and encoded messages like etcd's gateway.

mod descriptors;
mod extent;
mod read;
mod text;
pub mod wire;
mod write;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost::Message;
use prost_reflect::Kind;
pub use prost_reflect::MessageDescriptor;
use serde_json::{Value, json};

use self::descriptors::find_message;
pub use self::descriptors::find_method;
pub use self::extent::Extent;
pub use self::read::read;
pub use self::text::{Escape, to_string};
use self::wire::Raw;
pub use self::write::write;

/// Converts a `bytes` field, for which JSON has no type.
pub type ShowBytes = fn(&[u8]) -> Value;

/// Converts bytes as Go does.
pub fn to_base64(bytes: &[u8]) -> Value {
    BASE64_STANDARD.encode(bytes).into()
}

/// Converts the `etcdserverpb` message `name`. Unset fields are omitted, and enums become numbers.
pub fn to_value(name: &str, message: &impl Message, show: ShowBytes) -> Value {
    let of = find_message(&format!("etcdserverpb.{name}")).expect("a message that proto/ declares");
    of_message(&of, &message.encode_to_vec(), show).unwrap_or_default()
}

/// Converts an encoded protobuf message to JSON. Returns `None` if the bytes are not a message of type `of`.
fn of_message(of: &MessageDescriptor, mut message: &[u8], show: ShowBytes) -> Option<Value> {
    let mut object = json!({});
    while !message.is_empty() {
        let (number, raw) = wire::take(&mut message)?;
        let field = of.get_field(number)?;
        let value = of_field(field.kind(), raw, show)?;
        match &mut object[field.name()] {
            Value::Array(items) => items.push(value),
            unset if field.is_list() => *unset = Value::Array(vec![value]),
            unset => *unset = value,
        }
    }
    Some(object)
}

fn of_field(kind: Kind, raw: Raw<'_>, show: ShowBytes) -> Option<Value> {
    Some(match (kind, raw) {
        (Kind::Message(of), Raw::Bytes(bytes)) => of_message(&of, bytes, show)?,
        (Kind::String, Raw::Bytes(text)) => String::from_utf8_lossy(text).into(),
        (_, Raw::Bytes(bytes)) => show(bytes),
        (Kind::Bool, Raw::Number(number)) => (number != 0).into(),
        (Kind::Int32 | Kind::Int64 | Kind::Enum(_), Raw::Number(number)) => (number as i64).into(),
        (_, Raw::Number(number)) => number.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::write::PIECE_BYTES;
    use super::*;
    use crate::etcdserverpb::{RangeResponse, ResponseHeader, StatusResponse};
    use crate::mvccpb::KeyValue;

    #[test]
    fn strings_are_escaped_as_in_go() {
        let text = "a\"\\\n\x01<b>&\u{2028}ü";
        assert_eq!(
            to_string(text, Escape::Html),
            r#""a\"\\\n\u0001\u003cb\u003e\u0026\u2028ü""#
        );
    }

    #[test]
    fn messages_print_with_field_names_and_omit_unset_fields() {
        let range = RangeResponse {
            header: Some(ResponseHeader {
                cluster_id: 14543574347469084500,
                ..Default::default()
            }),
            kvs: vec![KeyValue {
                key: "foo".into(),
                lease: -1,
                ..Default::default()
            }],
            count: 1,
            ..Default::default()
        };
        assert_eq!(
            to_value("RangeResponse", &range, to_base64).to_string(),
            r#"{"header":{"cluster_id":14543574347469084500},"kvs":[{"key":"Zm9v","lease":-1}],"count":1}"#
        );
        let status = StatusResponse {
            db_size: 5,
            errors: vec!["x".into(), "y".into()],
            downgrade_info: Some(Default::default()),
            ..Default::default()
        };
        assert_eq!(
            to_value("StatusResponse", &status, to_base64).to_string(),
            r#"{"dbSize":5,"errors":["x","y"],"downgradeInfo":{}}"#
        );
    }
    /// Converts JSON to a message and back, as the gateway does.
    fn round_trip(name: &str, text: &str) -> String {
        let of = find_message(name).expect("a message");
        let message = read(&of, text.as_bytes(), 0).expect("well formed");
        let pieces =
            write(&of, &message[..], Escape::Needed).map(|piece| piece.expect("a message"));
        let pieces = pieces.inspect(|piece| assert!(piece.len() < 3 * PIECE_BYTES));
        pieces.collect()
    }

    #[test]
    fn long_lists_and_values_are_written_in_small_pieces() {
        let value = BASE64_STANDARD.encode(vec![7; 10 * PIECE_BYTES + 1]);
        let keys = r#"{"key":"YQ=="},"#.repeat(10_000);
        let text = format!(r#"{{"kvs":[{keys}{{"value":"{value}"}}],"count":"1"}}"#);
        assert!(round_trip("etcdserverpb.RangeResponse", &text) == text);
    }

    #[test]
    fn gateway_writes_64_bit_numbers_as_strings_and_enums_by_name() {
        let cases = [
            (
                "etcdserverpb.RangeResponse",
                r#"{"header":{"cluster_id":14543574347469084500,"revision":0},"kvs":[{"key":"/+8=","lease":-1},{}],"count":"1"}"#,
                r#"{"header":{"cluster_id":"14543574347469084500"},"kvs":[{"key":"/+8=","lease":"-1"},{}],"count":"1"}"#,
            ),
            (
                "etcdserverpb.AlarmResponse",
                r#"{"alarms":[{"memberID":7,"alarm":1},{"alarm":"CORRUPT"},{"alarm":9}]}"#,
                r#"{"alarms":[{"memberID":"7","alarm":"NOSPACE"},{"alarm":"CORRUPT"},{"alarm":9}]}"#,
            ),
            (
                "etcdserverpb.Compare",
                r#"{"target":"VERSION","key":"YQ==","version":0}"#,
                r#"{"key":"YQ==","version":"0"}"#,
            ),
            (
                "etcdserverpb.StatusResponse",
                r#"{"version":"<\"\n\u0001ü>","errors":["x","y"],"isLearner":true,"downgradeInfo":{}}"#,
                r#"{"version":"<\"\n\u0001ü>","errors":["x","y"],"isLearner":true,"downgradeInfo":{}}"#,
            ),
            (
                "etcdserverpb.HashResponse",
                r#"{"hash":4294967295}"#,
                r#"{"hash":4294967295}"#,
            ),
        ];
        for (name, text, want) in cases {
            assert_eq!(round_trip(name, text), want);
        }
    }
}
