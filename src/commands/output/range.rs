//! Renders the response to a `get`, which can have millions of keys.
//!
//! Other replies are rendered beside their commands. This one is here because `make run` optimizes this crate.

use kv_api::etcdserverpb::RangeResponse;
use kv_api::mvccpb::KeyValue;
use kv_cmdline::Format;
use prost::Message;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;

use crate::render::{JsonStyle, Page, Render, encode};

impl Render for RangeResponse {
    fn simple(&self, page: &mut Page) {
        self.kvs.iter().for_each(|kv| page.key_value(kv));
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.header);
        self.kvs.iter().for_each(|kv| page.pair("", kv));
        page.field("More", self.more);
        page.field("Count", self.count);
    }

    fn json(&self, style: JsonStyle) -> Value {
        style.message("RangeResponse", self)
    }

    fn json_text(&self, style: JsonStyle, format: Format) -> String {
        encode(&Styled(self, style), format)
    }

    fn protobuf(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

/// A message that is serialized like the result of [`JsonStyle::message`]: in field order, and without unset fields.
struct Styled<'a, M>(&'a M, JsonStyle);

impl Serialize for Styled<'_, RangeResponse> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Styled(response, style) = *self;
        let mut map = serializer.serialize_map(None)?;

        if let Some(header) = &response.header {
            map.serialize_entry("header", &style.message("ResponseHeader", header))?;
        }
        if !response.kvs.is_empty() {
            let kvs = Vec::from_iter(response.kvs.iter().map(|kv| Styled(kv, style)));
            map.serialize_entry("kvs", &kvs)?;
        }
        if response.more {
            map.serialize_entry("more", &true)?;
        }
        number(&mut map, "count", response.count)?;
        map.end()
    }
}

impl Serialize for Styled<'_, KeyValue> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Styled(kv, style) = *self;
        let mut map = serializer.serialize_map(None)?;

        if !kv.key.is_empty() {
            map.serialize_entry("key", &style.bytes(&kv.key))?;
        }
        number(&mut map, "create_revision", kv.create_revision)?;
        number(&mut map, "mod_revision", kv.mod_revision)?;
        number(&mut map, "version", kv.version)?;
        if !kv.value.is_empty() {
            map.serialize_entry("value", &style.bytes(&kv.value))?;
        }
        number(&mut map, "lease", kv.lease)?;
        map.end()
    }
}

fn number<M: SerializeMap>(map: &mut M, name: &str, value: i64) -> Result<(), M::Error> {
    if value == 0 {
        return Ok(());
    }
    map.serialize_entry(name, &value)
}

#[cfg(test)]
mod tests {
    use kv_api::etcdserverpb::ResponseHeader;

    use super::*;
    use crate::RenderOptions;

    #[test]
    fn text_has_the_fields_that_the_api_declares() {
        // Without `..Default::default()`, a new field of the API does not compile until it is added here.
        let kv = |value: &'static [u8]| KeyValue {
            key: "<a>\u{2028}".into(),
            create_revision: 1,
            mod_revision: 2,
            version: 3,
            value: value.into(),
            lease: -4,
        };
        let values = [&b"12"[..], b"a\nb", b"\xff", br#"{"a":[{},1.5]}"#, b""];
        let full = RangeResponse {
            header: Some(ResponseHeader {
                cluster_id: u64::MAX,
                ..Default::default()
            }),
            kvs: Vec::from_iter(values.map(kv).into_iter().chain([KeyValue::default()])),
            more: true,
            count: 9,
        };

        for response in [full, RangeResponse::default()] {
            for format in [Format::Json, Format::PrettyJson, Format::Yaml] {
                for decode in [false, true] {
                    let options = RenderOptions {
                        decode,
                        ..RenderOptions::default()
                    };
                    let style = JsonStyle::new(format, options);
                    let declared = encode(&response.json(style), format);
                    assert_eq!(response.json_text(style, format), declared);
                }
            }
        }
    }
}
