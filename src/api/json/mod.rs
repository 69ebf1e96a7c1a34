//! Converts between protobuf messages and JSON, based on the message descriptors.
//!
//! [`Json`] prints like Go's `encoding/json`, which etcd's command line tools use: fields in order, exact 64-bit
//! numbers, bytes in base64. [`read`] and [`write`] convert between JSON and encoded messages like etcd's gateway.

mod descriptors;
mod extent;
mod read;
mod wire;
mod write;

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost::Message;
use prost_reflect::Kind;

use self::descriptors::find_message;
use self::wire::Value;

pub use prost_reflect::MessageDescriptor;

pub use self::descriptors::find_method;
pub use self::extent::Extent;
pub use self::read::read;
pub use self::write::Escape;
pub use self::write::PIECE_BYTES;
pub use self::write::write;
pub use self::write::write_text;

/// A JSON value whose objects keep their order.
#[derive(Clone, Debug, PartialEq)]
pub enum Json {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Real(f64),
    Text(String),
    /// Bytes, printed in base64.
    Bytes(Vec<u8>),
    List(Vec<Json>),
    Object(Vec<(String, Json)>),
}

impl Json {
    pub fn text(text: impl Into<String>) -> Json {
        Json::Text(text.into())
    }

    pub fn bytes(bytes: &[u8]) -> Json {
        Json::Bytes(bytes.to_vec())
    }

    pub fn object<const N: usize>(pairs: [(&str, Json); N]) -> Json {
        let pairs = pairs.into_iter();
        Json::Object(
            pairs
                .map(|(name, value)| (name.to_string(), value))
                .collect(),
        )
    }

    /// Returns a list, or `null` if it is empty, like a nil slice in Go.
    pub fn list_or_null(items: Vec<Json>) -> Json {
        if items.is_empty() {
            Json::Null
        } else {
            Json::List(items)
        }
    }

    /// Converts an `etcdserverpb` message. Unset fields are omitted, and enums become numbers.
    pub fn message(name: &str, message: &impl Message) -> Json {
        Json::of(&format!("etcdserverpb.{name}"), message)
    }

    /// Like [`Json::message`], but `name` includes the package.
    pub fn of(name: &str, message: &impl Message) -> Json {
        let of = find_message(name).expect("a message that proto/ declares");
        of_message(&of, &message.encode_to_vec()).unwrap_or(Json::Null)
    }

    /// Returns the fields of an object, or an empty list for any other value.
    pub fn into_fields(self) -> Vec<(String, Json)> {
        match self {
            Json::Object(fields) => fields,
            _ => Vec::new(),
        }
    }
}

/// Prints like Go's `encoding/json`. With `{:#}`, HTML characters are not escaped.
impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let escape = match f.alternate() {
            true => Escape::Needed,
            false => Escape::Html,
        };
        match self {
            Json::Null => f.write_str("null"),
            Json::Bool(value) => write!(f, "{value}"),
            Json::Int(value) => write!(f, "{value}"),
            Json::Uint(value) => write!(f, "{value}"),
            Json::Real(value) => write!(f, "{value:?}"),
            Json::Text(text) => write_text(text, escape, f),
            Json::Bytes(bytes) => write!(f, "\"{}\"", BASE64_STANDARD.encode(bytes)),
            Json::List(items) => {
                f.write_str("[")?;
                for (at, item) in items.iter().enumerate() {
                    f.write_str(if at > 0 { "," } else { "" })?;
                    item.fmt(f)?;
                }
                f.write_str("]")
            }
            Json::Object(pairs) => {
                f.write_str("{")?;
                for (at, (name, value)) in pairs.iter().enumerate() {
                    f.write_str(if at > 0 { "," } else { "" })?;
                    write_text(name, escape, f)?;
                    f.write_str(":")?;
                    value.fmt(f)?;
                }
                f.write_str("}")
            }
        }
    }
}

/// Converts an encoded protobuf message to JSON. Returns `None` if the bytes are not a message of type `of`.
fn of_message(of: &MessageDescriptor, mut message: &[u8]) -> Option<Json> {
    let mut values: BTreeMap<u32, Vec<Json>> = BTreeMap::new();
    while !message.is_empty() {
        let (number, value) = wire::take(&mut message)?;
        let value = of_field(of.get_field(number)?.kind(), value)?;
        values.entry(number).or_default().push(value);
    }
    let fields = of.fields().filter_map(|field| {
        let mut found = values.remove(&field.number())?;
        let value = match field.is_list() {
            true => Json::List(found),
            false => found.pop()?,
        };
        Some((field.name().to_string(), value))
    });
    Some(Json::Object(fields.collect()))
}

fn of_field(kind: Kind, value: Value<'_>) -> Option<Json> {
    Some(match (kind, value) {
        (Kind::Message(of), Value::Bytes(bytes)) => of_message(&of, bytes)?,
        (Kind::String, Value::Bytes(text)) => Json::text(String::from_utf8_lossy(text)),
        (_, Value::Bytes(bytes)) => Json::bytes(bytes),
        (Kind::Bool, Value::Number(number)) => Json::Bool(number != 0),
        (Kind::Int32 | Kind::Int64 | Kind::Enum(_), Value::Number(number)) => {
            Json::Int(number as i64)
        }
        (_, Value::Number(number)) => Json::Uint(number),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcdserverpb::RangeResponse;
    use crate::etcdserverpb::ResponseHeader;
    use crate::etcdserverpb::StatusResponse;
    use crate::mvccpb::KeyValue;

    #[test]
    fn strings_are_escaped_as_in_go() {
        let json = Json::text("a\"\\\n\x01<b>&\u{2028}ü");
        assert_eq!(
            json.to_string(),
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
            Json::message("RangeResponse", &range).to_string(),
            r#"{"header":{"cluster_id":14543574347469084500},"kvs":[{"key":"Zm9v","lease":-1}],"count":1}"#
        );
        let status = StatusResponse {
            db_size: 5,
            errors: vec!["x".into(), "y".into()],
            downgrade_info: Some(Default::default()),
            ..Default::default()
        };
        assert_eq!(
            Json::message("StatusResponse", &status).to_string(),
            r#"{"dbSize":5,"errors":["x","y"],"downgradeInfo":{}}"#
        );
    }
    /// Converts JSON to a message and back, as the gateway does.
    fn round_trip(name: &str, text: &str) -> String {
        let of = find_message(name).expect("a message");
        let message = read(&of, text.as_bytes(), 0).expect("well formed");
        let pieces = write(&of, &message[..], Escape::Needed).map(|it| it.expect("a message"));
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
