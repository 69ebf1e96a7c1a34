//! Decodes values for display: JSON, gzip-compressed text and Kubernetes objects, also compressed ones.

mod kubernetes;

use std::io::Read;

use flate2::read::{DeflateDecoder, MultiGzDecoder};
use kv_api::json::to_base64;
use serde_json::{Value, json};

/// Limit on the decompressed size, because a small gzip value can expand to any size.
const MAX_DECOMPRESSED_BYTES: usize = 64 << 20;

/// Prefix of a value that Kubernetes 1.38 has compressed.
const FRAME_MAGIC: &[u8] = b"\0k8s";

/// Returns the decoded value, or `None` if its format is not recognised.
pub fn decode(value: &[u8]) -> Option<Value> {
    if is_packed(value) {
        let unpacked = unpack(value, MAX_DECOMPRESSED_BYTES)?;
        // Decompress only once, because a gzip file can contain itself.
        return decode_plain(&unpacked).or_else(|| text(&unpacked).map(Value::from));
    }
    decode_plain(value)
}

/// Decompresses a value. Returns `None` if it is invalid, or expands to more than `max_bytes`.
pub fn unpack(value: &[u8], max_bytes: usize) -> Option<Vec<u8>> {
    let mut unpacked = Vec::new();
    let decoder = if is_gzip(value) {
        Box::new(MultiGzDecoder::new(value))
    } else {
        open_frame(value)?
    };
    let mut decoder = decoder.take(max_bytes as u64 + 1);
    (decoder.read_to_end(&mut unpacked).ok()? <= max_bytes).then_some(unpacked)
}

/// Opens a compressed value of Kubernetes: the prefix, an algorithm, a CRC-32C of all other bytes, and the body.
fn open_frame(value: &[u8]) -> Option<Box<dyn Read + '_>> {
    let (&algorithm, rest) = value.strip_prefix(FRAME_MAGIC)?.split_first()?;
    let (checksum, mut body) = rest.split_first_chunk()?;
    let head = crc32c::crc32c(&value[..=FRAME_MAGIC.len()]);
    if crc32c::crc32c_append(head, body).to_le_bytes() != *checksum {
        return None;
    }

    match algorithm {
        0 => Some(Box::new(body)),
        // The inflated length precedes the Deflate stream.
        1 => {
            prost::encoding::decode_varint(&mut body).ok()?;
            Some(Box::new(DeflateDecoder::new(body)))
        }
        _ => None,
    }
}

/// Returns true if the value has a format for [`unpack`].
pub fn is_packed(value: &[u8]) -> bool {
    is_gzip(value) || value.starts_with(FRAME_MAGIC)
}

pub fn is_gzip(value: &[u8]) -> bool {
    value.starts_with(&[0x1f, 0x8b])
}

fn decode_plain(value: &[u8]) -> Option<Value> {
    if let Some(object) = kubernetes::decode(value) {
        return Some(object);
    }
    let begins = value.iter().find(|byte| !byte.is_ascii_whitespace())?;
    match begins {
        b'{' | b'[' => serde_json::from_slice(value).ok(),
        _ => None,
    }
}

/// Returns true if the value is a protobuf-encoded Kubernetes object, also if Kubernetes has compressed it.
pub fn is_object(value: &[u8]) -> bool {
    let mut head = [0; kubernetes::MAGIC.len()];
    let mut plain = open_frame(value).unwrap_or(Box::new(value));
    plain.read_exact(&mut head).is_ok() && head == kubernetes::MAGIC
}

/// Describes the format of a value that cannot be printed.
pub fn kind(value: &[u8]) -> &'static str {
    match value {
        _ if is_gzip(value) => "gzip",
        _ if is_object(value) => "a Kubernetes object",
        _ => "binary data",
    }
}

/// Returns the bytes as text if they are UTF-8 without control characters, other than newline and tab.
pub fn text(bytes: &[u8]) -> Option<&str> {
    let text = str::from_utf8(bytes).ok()?;
    let is_harmless = |c: char| matches!(c, '\n' | '\t') || !c.is_control();
    text.chars().all(is_harmless).then_some(text)
}

/// Converts bytes to text, or to a `base64` object if they are binary.
pub fn readable(bytes: &[u8]) -> Value {
    text(bytes).map_or_else(|| json!({ "base64": to_base64(bytes) }), Value::from)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    fn packed(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn the_format_is_detected_from_the_content() {
        let cases = [
            (
                b"{\"b\":1,\"a\":[true]}".to_vec(),
                Some(r#"{"b":1,"a":[true]}"#),
            ),
            (packed(b"[1]"), Some("[1]")),
            (packed(b"words"), Some(r#""words""#)),
            (b"words".to_vec(), None),
            (b"{not json".to_vec(), None),
            (b"\x1f\x8bbroken".to_vec(), None),
            (Vec::new(), None),
        ];
        for (value, wanted) in cases {
            let found = decode(&value).map(|json| json.to_string());
            assert_eq!(found.as_deref(), wanted, "{value:?}");
        }
    }

    #[test]
    fn decompressed_size_is_limited() {
        assert_eq!(
            decode(&packed(&vec![b' '; MAX_DECOMPRESSED_BYTES + 1])),
            None
        );
    }

    #[test]
    fn control_characters_are_not_treated_as_text() {
        for (bytes, shown) in [
            (&b"a\tb\n"[..], true),
            ("ü€".as_bytes(), true),
            (b"\x1b]0;title\x07", false),
            (b"\xff", false),
            ("\u{9b}31m".as_bytes(), false),
        ] {
            assert_eq!(text(bytes).is_some(), shown, "{bytes:?}");
        }
    }
}
