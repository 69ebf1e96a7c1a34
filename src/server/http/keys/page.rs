//! Paginated reads of a prefix, and the JSON format of a key.

use std::fmt::Write;
use std::iter::once;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::Response;
use http::StatusCode;
use prost::Message;
use tonic::Status;

use super::super::JSON;
use super::super::answer;
use super::super::gateway::chunks::Chunks;
use super::super::gateway::chunks::Pieces;
use super::Client;
use super::request::KeyRequest;
use super::request::encode;
use crate::body::Body;
use kv_api::etcdserverpb::RangeRequest;
use kv_api::etcdserverpb::RangeResponse;
use kv_api::json::Escape;
use kv_api::json::Json;
use kv_api::json::PIECE_BYTES;
use kv_api::json::write_text;
use kv_api::mvccpb::KeyValue;
use kv_base::text::go;
use kv_net::memory::Kind;
use kv_net::rpc::Method;

/// Returns one page. All pages are read at the same revision, and each but the last has the URL of the next.
pub async fn get(client: &Client<'_>, asked: &KeyRequest) -> Result<Response<Body>, Status> {
    let (mut key, range_end) = asked.range();
    if let Some(after) = asked.after.as_ref().filter(|after| **after >= key) {
        key = [&after[..], &[0]].concat();
    }
    let request = RangeRequest {
        key,
        range_end,
        revision: asked.revision,
        limit: asked.limit,
        ..Default::default()
    };
    let (found, charge): (RangeResponse, _) = client.call(Method::Range, request).await?;
    let source = charge.unsent(found.encoded_len() + found.kvs.len() * size_of::<KeyValue>());
    let chunks = Chunks::new(page(found, asked), source, Kind::Responses);
    let body = chunks.body().await?;
    Ok(answer(StatusCode::OK, JSON, "").map(|_| body))
}

fn page(found: RangeResponse, asked: &KeyRequest) -> Pieces {
    let revision = match asked.revision {
        0 => found.header.map_or(0, |header| header.revision),
        revision => revision,
    };
    let next = found.kvs.last().filter(|_| found.more).map(|last| {
        let encoded = |key: Bytes| slices(key, false).map(|slice| encode(&slice));
        let limit = asked.limit;
        once(r#","next":"/v1/kv/"#.to_string())
            .chain(encoded(
                last.key.slice(..asked.key.len().min(last.key.len())),
            ))
            .chain([format!("?prefix&limit={limit}&revision={revision}&after=")])
            .chain(encoded(last.key.clone()))
            .chain(["\"".to_string()])
    });
    let pairs = found.kvs.into_iter().enumerate().flat_map(|(at, shown)| {
        let comma = (at > 0).then(|| ",".to_string());
        comma.into_iter().chain(pair(shown))
    });
    let pieces = once(format!(r#"{{"revision":{revision},"keys":["#))
        .chain(pairs)
        .chain(["]".to_string()])
        .chain(next.into_iter().flatten())
        .chain(["}\n".to_string()]);
    Box::new(pieces.map(Some))
}

/// Formats a key with its value and metadata, in pieces.
pub fn pair(pair: KeyValue) -> impl Iterator<Item = String> + Send {
    let (mut value, mut end) = (None, String::new());
    // Ignore the results: writing to a `String` cannot fail.
    if pair.version > 0 {
        value = Some(field(",\"value", pair.value));
        let (version, created) = (pair.version, pair.create_revision);
        let _ = write!(end, r#","version":{version},"create_revision":{created}"#);
    }
    let _ = write!(end, r#","mod_revision":{}"#, pair.mod_revision);
    if pair.lease != 0 {
        let _ = write!(end, r#","lease":"{}""#, go::lease_id(pair.lease));
    }
    end.push('}');
    let key = field("{\"key", pair.key);
    key.chain(value.into_iter().flatten()).chain([end])
}

/// Formats a field. `start` is its JSON up to the end of its name. UTF-8 is shown as text, other bytes as base64.
fn field(start: &'static str, bytes: Bytes) -> impl Iterator<Item = String> + Send {
    let is_text = std::str::from_utf8(&bytes).is_ok();
    let suffix = if is_text { "" } else { "_base64" };
    let pieces = slices(bytes, is_text).map(move |slice| {
        if !is_text {
            return BASE64_STANDARD.encode(slice);
        }
        let mut quoted = String::new();
        let _ = write_text(
            &String::from_utf8_lossy(&slice),
            Escape::Needed,
            &mut quoted,
        );
        quoted[1..quoted.len() - 1].to_string()
    });
    let start = format!("{start}{suffix}\":\"");
    once(start).chain(pieces).chain(["\"".to_string()])
}

/// Splits `bytes` into slices of [`PIECE_BYTES`]. With `is_text`, a slice extends to the end of its last character.
fn slices(mut bytes: Bytes, is_text: bool) -> impl Iterator<Item = Bytes> + Send {
    std::iter::from_fn(move || {
        let mut end = bytes.len().min(PIECE_BYTES);
        while is_text && matches!(bytes.get(end), Some(0x80..=0xbf)) {
            end += 1;
        }
        (end > 0).then(|| bytes.split_to(end))
    })
}

/// Returns the response to a delete, with the number of deleted keys.
pub fn deleted(deleted: i64, revision: i64) -> Response<Body> {
    let fields = [
        ("deleted", Json::Int(deleted)),
        ("revision", Json::Int(revision)),
    ];
    answer(StatusCode::OK, JSON, format!("{}\n", Json::object(fields)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_keys_and_values_are_formatted_in_small_pieces() {
        let (key, value) = (vec![0xff_u8; 100_000], "a€\x01".repeat(100_000));
        let shown = KeyValue {
            key: key.clone().into(),
            value: value.clone().into(),
            version: 1,
            ..KeyValue::default()
        };
        let found = RangeResponse {
            kvs: vec![shown; 2],
            more: true,
            ..RangeResponse::default()
        };
        let asked = KeyRequest {
            key: vec![0xff],
            ..KeyRequest::default()
        };
        let pieces: Vec<String> = page(found, &asked).flatten().collect();
        assert!(pieces.iter().all(|piece| piece.len() <= 6 * PIECE_BYTES));
        let page: serde_json::Value = serde_json::from_str(&pieces.concat()).expect("JSON");
        assert!(page["keys"][1]["key_base64"] == BASE64_STANDARD.encode(&key));
        assert!(page["keys"][1]["value"] == value);
        let next = format!(
            "/v1/kv/%FF?prefix&limit=0&revision=0&after={}",
            encode(&key)
        );
        assert!(page["next"] == next);
    }

    #[test]
    fn invalid_utf8_is_shown_as_base64() {
        let mut shown = KeyValue {
            key: "a".into(),
            value: vec![0xff].into(),
            version: 1,
            create_revision: 2,
            mod_revision: 2,
            lease: 0x1f,
        };
        let want = r#"{"key":"a","value_base64":"/w==","version":1,"create_revision":2,"mod_revision":2,"lease":"000000000000001f"}"#;
        assert_eq!(pair(shown).collect::<String>(), want);
        shown = KeyValue {
            key: "a".into(),
            mod_revision: 3,
            ..KeyValue::default()
        };
        let want = r#"{"key":"a","mod_revision":3}"#;
        assert_eq!(pair(shown).collect::<String>(), want);
    }
}
