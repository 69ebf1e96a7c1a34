//! Reads and writes the protobuf wire format field by field, without generated types.
//!
//! prost needs the length of a nested message before its content, but the JSON parser knows it only afterwards.

use bytes::Buf;
use prost::encoding;
use prost::encoding::WireType;

/// The wire value of a field.
pub enum Raw<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Consumes the next field and returns its number and value. Returns `None` if the input is malformed.
pub fn take<'a>(message: &mut &'a [u8]) -> Option<(u32, Raw<'a>)> {
    let (number, wire) = encoding::decode_key(message).ok()?;
    let value = match wire {
        WireType::Varint => Raw::Number(encoding::decode_varint(message).ok()?),
        WireType::LengthDelimited => {
            let length = encoding::decode_varint(message).ok()?;
            let (value, rest) = message.split_at_checked(usize::try_from(length).ok()?)?;
            *message = rest;
            Raw::Bytes(value)
        }
        WireType::SixtyFourBit => Raw::Number(message.try_get_u64_le().ok()?),
        WireType::ThirtyTwoBit => Raw::Number(message.try_get_u32_le().ok()?.into()),
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    Some((number, value))
}

/// A message that is written sequentially. The length of a nested message is known only after its content, so `finish`
/// inserts all lengths in one pass. The cost therefore does not grow with the nesting depth.
#[derive(Default)]
pub(crate) struct Draft {
    bytes: Vec<u8>,
    inner: Vec<Inner>,
    /// The total size of the length prefixes of the closed nested messages, in bytes.
    lengths: usize,
}

struct Inner {
    at: usize,
    length: usize,
}

impl Draft {
    /// Starts a message after `headroom` zero bytes.
    pub(crate) fn with_headroom(headroom: usize) -> Draft {
        Draft {
            bytes: vec![0; headroom],
            ..Draft::default()
        }
    }

    pub(crate) fn number(&mut self, field: u32, value: u64) {
        encoding::encode_key(field, WireType::Varint, &mut self.bytes);
        encoding::encode_varint(value, &mut self.bytes);
    }

    pub(crate) fn text(&mut self, field: u32, value: &[u8]) {
        self.head(field, value.len()).extend_from_slice(value);
    }

    /// Writes the key and length of a field. The caller appends `length` bytes to the returned buffer.
    pub(crate) fn head(&mut self, field: u32, length: usize) -> &mut Vec<u8> {
        encoding::encode_key(field, WireType::LengthDelimited, &mut self.bytes);
        encoding::encode_varint(length as u64, &mut self.bytes);
        &mut self.bytes
    }

    /// Starts a nested message, and returns its handle for `close`.
    pub(crate) fn open(&mut self, field: u32) -> usize {
        encoding::encode_key(field, WireType::LengthDelimited, &mut self.bytes);
        self.inner.push(Inner {
            at: self.bytes.len(),
            length: self.lengths,
        });
        self.inner.len() - 1
    }

    /// Ends the nested message that [`open`](Draft::open) started.
    pub(crate) fn close(&mut self, opened: usize) {
        let inner = &mut self.inner[opened];
        inner.length = self.bytes.len() - inner.at + self.lengths - inner.length;
        self.lengths += encoding::encoded_len_varint(inner.length as u64);
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        if self.inner.is_empty() {
            return self.bytes;
        }

        let mut whole = Vec::with_capacity(self.bytes.len() + self.lengths);
        let mut taken = 0;
        for inner in &self.inner {
            whole.extend_from_slice(&self.bytes[taken..inner.at]);
            encoding::encode_varint(inner.length as u64, &mut whole);
            taken = inner.at;
        }
        whole.extend_from_slice(&self.bytes[taken..]);
        whole
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outer_length_includes_nested_length_prefixes() {
        let mut draft = Draft::with_headroom(1);
        let outer = draft.open(1);
        let inner = draft.open(2);
        draft.text(3, &[7; 126]);
        draft.close(inner);
        draft.number(4, 300);
        draft.close(outer);
        let whole = draft.finish();
        let mut message = &whole[1..];
        let Some((1, Raw::Bytes(mut outer))) = take(&mut message) else {
            panic!("{whole:?}");
        };
        assert!(message.is_empty());
        let Some((2, Raw::Bytes(mut inner))) = take(&mut outer) else {
            panic!("{outer:?}");
        };
        assert!(matches!(take(&mut inner), Some((3, Raw::Bytes(text))) if text == [7; 126]));
        assert!(matches!(take(&mut outer), Some((4, Raw::Number(300)))));
        assert!(inner.is_empty() && outer.is_empty());
    }

    #[test]
    fn malformed_fields_are_rejected() {
        for broken in [
            &[0x0a, 5, 1][..],
            &[0x0a, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1],
            &[0x0b],
            &[0x08],
        ] {
            let mut message = broken;
            assert!(take(&mut message).is_none(), "{broken:?}");
        }
    }
}
