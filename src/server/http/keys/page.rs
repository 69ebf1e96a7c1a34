//! Paginated reads of a prefix, and the JSON format of a key.

use std::fmt::Write;

use bytes::Bytes;
use http::Response;
use http::StatusCode;
use prost::Message;
use tonic::Status;

use super::super::JSON;
use super::super::answer;
use super::Client;
use super::request::KeyRequest;
use super::request::encode;
use crate::error::ApiError;
use crate::net::memory::Charge;
use crate::net::memory::Kind;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::RangeResponse;
use crate::proto::json::Json;
use crate::proto::mvccpb::KeyValue;
use crate::rpc::Method;
use crate::runtime::blocking::blocking;
use crate::runtime::blocking::blocking_if;
use crate::server::body::Body;
use crate::server::data::Data;
use crate::text::go;

/// An upper bound on the bytes of a key in JSON, without its name and value: field names, three numbers and a lease.
const FIELD_BYTES: usize = 176;

/// A page is read at most this many times. It is read again if other calls have taken the memory to format it.
const MAX_READS: usize = 32;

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
    let (found, text_bytes, charge) = read(client, &request).await?;
    let read_at = found.header.map_or(0, |header| header.revision);
    let revision = match asked.revision {
        0 => read_at,
        revision => revision,
    };
    let next = found.kvs.last().filter(|_| found.more).map(|last| {
        let (key, after, limit) = (encode(&asked.key), encode(&last.key), asked.limit);
        format!("/v1/kv/{key}?prefix&limit={limit}&revision={revision}&after={after}")
    });
    // Format the page on a blocking thread, because it can be large. The charge moves to that thread, which continues
    // if the call is cancelled.
    let format = move || {
        let text = write(&found.kvs, revision, next, text_bytes);
        Data::from(Bytes::from(text)).charged(charge)
    };
    let text = blocking(format).await;
    Ok(answer(StatusCode::OK, JSON, "").map(|_| Body::Text(Some(text))))
}

/// Reads a page, and reserves the memory to format it. Also returns an upper bound on the bytes of its keys in JSON.
async fn read(
    client: &Client<'_>,
    request: &RangeRequest,
) -> Result<(RangeResponse, usize, Charge), Status> {
    for _ in 0..MAX_READS {
        let (found, charge): (RangeResponse, Charge) = client.call(Method::Range, request).await?;
        let is_large = charge.is_large();
        let measure = move || {
            let text_bytes: usize = found.kvs.iter().map(pair_bytes).sum();
            // Formatting copies one key and its value at a time.
            let copy = found.kvs.iter().map(Message::encoded_len).max();
            let needed = found.encoded_len() + copy.unwrap_or(0) + text_bytes;
            (found, text_bytes, needed, charge)
        };
        let (found, text_bytes, needed, charge) = blocking_if(is_large, measure).await;
        // A small response is charged as a request, so replace the charge instead of growing it.
        drop(charge);
        let mut charge = client.remote.memory.charge(Kind::Responses);
        if charge.reserve(needed, needed).is_ok() {
            return Ok((found, text_bytes, charge));
        }
        // Free the page before waiting. Otherwise waiting calls could hold all the memory that they wait for.
        drop(found);
        charge.retry().await?;
    }
    Err(ApiError::TooManyRequests.into())
}

fn write(pairs: &[KeyValue], revision: i64, next: Option<String>, text_bytes: usize) -> String {
    let next = next.map(|next| format!(r#","next":{:#}"#, Json::Text(next)));
    let next = next.unwrap_or_default();
    let mut text = String::with_capacity(FIELD_BYTES + text_bytes + next.len());
    // Ignore the results: writing to a `String` cannot fail.
    let _ = write!(text, r#"{{"revision":{revision},"keys":["#);
    for (at, shown) in pairs.iter().enumerate() {
        let comma = if at > 0 { "," } else { "" };
        let _ = write!(text, "{comma}{:#}", pair(shown));
    }
    let _ = writeln!(text, "]{next}}}");
    text.shrink_to_fit();
    text
}

/// Returns an upper bound on the bytes that [`pair`] has in JSON.
fn pair_bytes(pair: &KeyValue) -> usize {
    let escaped = |byte: &u8| -> usize {
        match *byte {
            b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
            byte if byte < b' ' => 6,
            _ => 1,
        }
    };
    let shown = |bytes: &[u8]| -> usize {
        match std::str::from_utf8(bytes) {
            Ok(_) => bytes.iter().map(escaped).sum(),
            Err(_) => bytes.len().div_ceil(3) * 4,
        }
    };
    FIELD_BYTES + shown(&pair.key[..]) + shown(&pair.value[..])
}

/// Formats a key with its value and metadata. Valid UTF-8 is shown as text, other bytes as base64.
pub fn pair(pair: &KeyValue) -> Json {
    let mut fields = vec![bytes("key", &pair.key)];
    if pair.version > 0 {
        fields.push(bytes("value", &pair.value));
        fields.push(("version".to_string(), Json::Int(pair.version)));
        fields.push((
            "create_revision".to_string(),
            Json::Int(pair.create_revision),
        ));
    }
    fields.push(("mod_revision".to_string(), Json::Int(pair.mod_revision)));
    if pair.lease != 0 {
        fields.push(("lease".to_string(), Json::text(go::lease_id(pair.lease))));
    }
    Json::Object(fields)
}

fn bytes(name: &str, bytes: &[u8]) -> (String, Json) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (name.to_string(), Json::text(text)),
        Err(_) => (format!("{name}_base64"), Json::bytes(bytes)),
    }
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
    fn reserved_bytes_cover_the_json_of_every_byte() {
        for byte in 0..=u8::MAX {
            let shown = KeyValue {
                key: [byte; 100].into_iter().collect(),
                value: vec![byte; 1000].into(),
                version: i64::MAX,
                create_revision: i64::MAX,
                mod_revision: i64::MAX,
                lease: i64::MAX,
            };
            let text = format!("{:#},", pair(&shown));
            assert!(text.len() <= pair_bytes(&shown), "byte {byte}");
        }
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
        assert_eq!(pair(&shown).to_string(), want);
        shown = KeyValue {
            key: "a".into(),
            mod_revision: 3,
            ..KeyValue::default()
        };
        assert_eq!(pair(&shown).to_string(), r#"{"key":"a","mod_revision":3}"#);
    }
}
