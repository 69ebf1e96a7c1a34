//! The JSON forms of keys, values and origins.

use std::fmt::Write;
use std::ops::Deref;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use kv_api::kvpb::Origin;
use kv_api::kvpb::origin::Kind;
use kv_api::mvccpb::KeyValue;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

/// A gzip value that expands to more than this many bytes is not decoded. The console shows it as binary data.
const MAX_UNPACKED_BYTES: usize = 4 << 20;

/// A Kubernetes object of more than this many bytes is not decoded, because that needs too much memory. The console
/// shows it as binary data.
const MAX_OBJECT_BYTES: usize = 512 << 10;

/// If a list of keys cannot be paged, each key is cut to this many bytes, so that the response stays small.
pub(crate) const LISTED_KEY_BYTES: usize = 1024;

/// Number of characters in the preview of a value.
const PREVIEW_CHARS: usize = 120;

/// A key in a request, in the form that [`escape`] returns.
#[derive(Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Key(Vec<u8>);

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl TryFrom<String> for Key {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Key, &'static str> {
        let digit = |byte: u8| char::from(byte).to_digit(16);
        let mut key = Vec::new();
        let mut rest = text.as_bytes();
        loop {
            let (byte, length) = match *rest {
                [] => return Ok(Key(key)),
                [b'\\', b'\\', ..] => (Some(b'\\'), 2),
                [b'\\', b'x', high, low, ..] => {
                    let digits = digit(high).zip(digit(low));
                    (digits.map(|(high, low)| (16 * high + low) as u8), 4)
                }
                [byte, ..] => (Some(byte).filter(|byte| *byte != b'\\'), 1),
            };
            key.push(byte.ok_or(r"in a key, write \\ for a backslash, and \xNN for any byte")?);
            rest = &rest[length..];
        }
    }
}

/// Converts a key to text without loss. Invisible characters become `\xNN`, so that one key cannot look like another.
pub(crate) fn escape(key: &[u8]) -> String {
    let mut text = String::with_capacity(key.len());
    let hex = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            write!(text, "\\x{byte:02x}").expect("a string accepts all writes");
        }
    };

    for chunk in key.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => text.push_str(r"\\"),
                c if is_invisible(c) => hex(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes()),
                c => text.push(c),
            }
        }
        hex(&mut text, chunk.invalid());
    }
    text
}

/// Like [`escape`], but cuts off a long key. The result is then not a valid [`Key`], so it cannot name another key.
pub(crate) fn abbreviate(key: &[u8]) -> String {
    if key.len() > LISTED_KEY_BYTES {
        escape(&key[..LISTED_KEY_BYTES]) + r"\…"
    } else {
        escape(key)
    }
}

/// Returns true for control characters, line separators, and Unicode's default ignorable code points.
fn is_invisible(c: char) -> bool {
    c.is_control()
        || matches!(c,
            '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}' | '\u{1160}' | '\u{17b4}' | '\u{17b5}' | '\u{180b}'..='\u{180f}'
            | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{3164}'
            | '\u{fe00}'..='\u{fe0f}' | '\u{feff}' | '\u{ffa0}' | '\u{fff0}'..='\u{fff8}' | '\u{1bca0}'..='\u{1bca3}'
            | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e0fff}')
}

pub(crate) fn id(id: u64) -> Option<String> {
    (id != 0).then(|| format!("{id:x}"))
}

/// Describes a key without its value. The size is unknown if only the key was read.
pub(crate) fn entry(kv: &KeyValue, has_value: bool) -> Value {
    json!({
        "key": escape(&kv.key),
        "size": has_value.then_some(kv.value.len()),
        "lease": id(kv.lease as u64),
        "version": kv.version,
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
    })
}

/// Describes a value as JSON, and decodes it. The result also contains the stored bytes, unless its `text` field is
/// identical to them.
pub(crate) fn value(stored: &[u8]) -> Value {
    let unpacked = kv_value_formats::is_packed(stored)
        .then(|| kv_value_formats::unpack(stored, MAX_UNPACKED_BYTES))
        .flatten();
    let plain = unpacked.as_deref().unwrap_or(stored);

    let is_object = !kv_value_formats::is_packed(plain)
        && kv_value_formats::is_object(plain)
        && plain.len() <= MAX_OBJECT_BYTES;
    let object = is_object.then(|| kv_value_formats::decode(plain));
    let (format, text) = match (object.flatten(), as_text(plain)) {
        (Some(object), _) => ("kubernetes", serde_json::to_string(&object).ok()),
        (None, Some(text)) if is_json(text) => ("json", Some(text.into())),
        (None, Some(text)) => ("text", Some(text.into())),
        (None, None) => ("binary", None),
    };

    let is_exact = text.as_ref().is_some_and(|text| text.as_bytes() == stored);
    json!({
        "size": stored.len(),
        "format": format,
        "gzip": unpacked.is_some() && kv_value_formats::is_gzip(stored),
        "text": text,
        "base64": (!is_exact).then(|| BASE64_STANDARD.encode(stored)),
    })
}

pub(crate) fn preview(value: &[u8]) -> Option<String> {
    Some(as_text(value)?.chars().take(PREVIEW_CHARS).collect())
}

/// Returns the bytes as text, or `None` if they are binary. Accepts some characters that are unsafe on a terminal,
/// because the web page marks invisible characters.
fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_binary = |byte: &u8| *byte < b' ' && !b"\t\n\r\x1b".contains(byte);
    str::from_utf8(bytes)
        .ok()
        .filter(|_| !bytes.iter().any(is_binary))
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

pub(crate) fn origin(origin: Option<&Origin>) -> Option<Value> {
    let origin = origin?;
    let known = |text: &str| (!text.is_empty()).then(|| escape(text.as_bytes()));
    Some(json!({
        "kind": (origin.kind() != Kind::Unknown).then(|| origin.kind().as_str_name().to_lowercase()),
        "user": known(&origin.user),
        "certificate": known(&origin.certificate),
        "address": known(&origin.address),
        "time": Some(origin.wall_time_ms).filter(|time| *time != 0),
        "lease": id(origin.lease as u64),
    }))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::Compression;
    use flate2::read::GzEncoder;

    use super::*;

    #[test]
    fn escaped_keys_are_visible_and_lose_nothing() {
        let cases: [(&[u8], &str); 4] = [
            ("/grün/<b>".as_bytes(), "/grün/<b>"),
            (b"a\\x00\0\n\xff", r"a\\x00\x00\x0a\xff"),
            ("a\u{202e}b".as_bytes(), r"a\xe2\x80\xaeb"),
            (b"", ""),
        ];
        for (key, text) in cases {
            assert_eq!(escape(key), text);
            assert_eq!(*Key::try_from(text.to_string()).unwrap(), *key);
        }
        for invalid in [r"\", r"a\b", r"\x1", r"\x+1", r"\xü"] {
            assert!(Key::try_from(invalid.to_string()).is_err(), "{invalid}");
        }
    }

    #[test]
    fn stored_bytes_are_sent_unless_the_text_is_exact() {
        let packed = |bytes: &[u8]| {
            let mut packed = Vec::new();
            GzEncoder::new(bytes, Compression::fast())
                .read_to_end(&mut packed)
                .unwrap();
            packed
        };
        let cases = [
            (b" [1]".to_vec(), "json", false, false),
            (b"[1".to_vec(), "text", false, false),
            (Vec::new(), "text", false, false),
            ("a\u{200d}\r\n".into(), "text", false, false),
            (b"a\0".to_vec(), "binary", false, true),
            (packed(b"{}"), "json", true, true),
            (
                packed(&vec![b'a'; MAX_UNPACKED_BYTES + 1]),
                "binary",
                false,
                true,
            ),
        ];
        for (stored, format, gzip, has_bytes) in cases {
            let shown = value(&stored);
            assert_eq!(
                (&shown["format"], &shown["gzip"]),
                (&json!(format), &json!(gzip))
            );
            assert_eq!(shown["base64"].is_string(), has_bytes, "{format}");
        }
    }
}
