//! Paginated reads of a prefix, and the JSON format of a key.

use bytes::Bytes;
use http::Response;
use http::StatusCode;
use tonic::Status;

use super::super::JSON;
use super::super::answer;
use super::Client;
use super::request::KeyRequest;
use super::request::encode;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::RangeResponse;
use crate::proto::json::Json;
use crate::proto::mvccpb::KeyValue;
use crate::rpc::Method;
use crate::runtime::blocking::blocking;
use crate::server::body::Body;
use crate::server::data::Data;
use crate::text::go;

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
    let (found, charge): (RangeResponse, _) = client.call(Method::Range, &request).await?;
    let read_at = found.header.map_or(0, |header| header.revision);
    let revision = match asked.revision {
        0 => read_at,
        revision => revision,
    };
    let next = found.kvs.last().filter(|_| found.more).map(|last| {
        let (key, after, limit) = (encode(&asked.key), encode(&last.key), asked.limit);
        format!("/v1/kv/{key}?prefix&limit={limit}&revision={revision}&after={after}")
    });
    // Format the page on a blocking thread, because it can be large.
    let text = blocking(move || write(&found.kvs, revision, next)).await;
    let text = Data::from(Bytes::from(text)).charged(charge);
    Ok(answer(StatusCode::OK, JSON, "").map(|_| Body::Text(Some(text))))
}

fn write(pairs: &[KeyValue], revision: i64, next: Option<String>) -> String {
    let mut page = vec![
        ("revision".to_string(), Json::Int(revision)),
        (
            "keys".to_string(),
            Json::List(pairs.iter().map(pair).collect()),
        ),
    ];
    page.extend(next.map(|next| ("next".to_string(), Json::Text(next))));
    format!("{:#}\n", Json::Object(page))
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
