//! Writes messages as JSON like etcd's gateway: 64-bit numbers as strings, enums by name, unset fields omitted.
//!
//! `prost-reflect` and `pbjson` need the whole decoded message, but this code converts the encoded bytes piece by piece.

use std::fmt::Write;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Buf;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use super::text::{Escape, to_string};

/// Long values are converted in pieces of this many bytes. It is a multiple of 3, so that base64 needs no padding.
pub(crate) const PIECE_BYTES: usize = 6 << 10;

/// Returns the JSON of an encoded message in pieces of a few kilobytes. The fields must be ordered by number. The last
/// piece is `None` if the message is malformed.
pub fn write<B: Buf>(of: &MessageDescriptor, message: B, escape: Escape) -> Writer<B> {
    Writer {
        message,
        escape,
        start: "{",
        open: vec![Level::new(of.clone(), 0)],
        value_bytes: 0,
    }
}

pub struct Writer<B> {
    message: B,
    escape: Escape,
    /// The start of the next piece.
    start: &'static str,
    /// The messages that are not written completely, from the outermost to the innermost.
    open: Vec<Level>,
    /// How much of the current `bytes` field is not written yet.
    value_bytes: usize,
}

struct Level {
    of: MessageDescriptor,
    /// The number of input bytes that follow this message.
    end: usize,
    last: Option<FieldDescriptor>,
}

impl Level {
    fn new(of: MessageDescriptor, end: usize) -> Level {
        Level {
            of,
            end,
            last: None,
        }
    }

    /// Writes what precedes a value of `field`.
    fn begin(&mut self, field: FieldDescriptor, out: &mut String) {
        match &self.last {
            Some(last) if field.is_list() && last.number() == field.number() => out.push(','),
            last => {
                out.push_str(match last {
                    None => "",
                    Some(last) if last.is_list() => "],",
                    Some(_) => ",",
                });
                let _ = write!(out, "\"{}\":", field.name());
                out.push_str(if field.is_list() { "[" } else { "" });
            }
        }
        self.last = Some(field);
    }
}

impl<B: Buf> Iterator for Writer<B> {
    type Item = Option<String>;

    fn next(&mut self) -> Option<Option<String>> {
        if self.open.is_empty() {
            return None;
        }

        let mut out = String::with_capacity(self.message.remaining().min(PIECE_BYTES) * 2 + 128);
        out.push_str(std::mem::take(&mut self.start));
        while out.len() < PIECE_BYTES && !self.open.is_empty() {
            if self.value_bytes > 0 {
                self.write_bytes(&mut out);
            } else if self.write_field(&mut out).is_none() {
                self.open.clear();
                return Some(None);
            }
        }
        Some(Some(out))
    }
}

impl<B: Buf> Writer<B> {
    /// Writes the next field or its start, or the end of the innermost message.
    fn write_field(&mut self, out: &mut String) -> Option<()> {
        let level = self.open.last_mut()?;
        if self.message.remaining() == level.end {
            let is_list = level.last.as_ref().is_some_and(FieldDescriptor::is_list);
            out.push_str(if is_list { "]}" } else { "}" });
            self.open.pop();
            return Some(());
        }

        let (number, wire) = decode_key(&mut self.message).ok()?;
        let value = decode_varint(&mut self.message).ok()?;
        let length = match wire {
            WireType::Varint => 0,
            WireType::LengthDelimited => usize::try_from(value).ok()?,
            _ => return None,
        };
        let end = self.message.remaining().checked_sub(length);
        let end = end.filter(|end| *end >= level.end)?;

        let field = level.of.get_field(number);
        let Some(field) = field.filter(|field| is_set(field, value)) else {
            self.message.advance(length);
            return Some(());
        };

        let kind = field.kind();
        level.begin(field, out);
        match (kind, wire) {
            (kind, WireType::Varint) => write_number(&kind, value, out),
            (Kind::Message(of), _) => {
                out.push('{');
                self.open.push(Level::new(of, end));
            }
            (Kind::Bytes, _) => {
                out.push('"');
                self.value_bytes = length;
                self.write_bytes(out);
            }
            (Kind::String, _) => {
                let text = self.message.copy_to_bytes(length);
                out.push_str(&to_string(&String::from_utf8_lossy(&text), self.escape));
            }
            _ => return None,
        }
        Some(())
    }

    /// Writes the next piece of a `bytes` field.
    fn write_bytes(&mut self, out: &mut String) {
        let length = self.value_bytes.min(PIECE_BYTES);
        BASE64_STANDARD.encode_string(self.message.copy_to_bytes(length), out);
        self.value_bytes -= length;
        if self.value_bytes == 0 {
            out.push('"');
        }
    }
}

/// Returns true if a field with this number or length must be written. A default value is omitted, except in a repeated
/// field, or in a oneof, where it identifies the chosen variant.
fn is_set(field: &FieldDescriptor, value: u64) -> bool {
    value != 0 || field.is_list() || field.supports_presence()
}

fn write_number(kind: &Kind, number: u64, out: &mut String) {
    // Writing to a string does not fail.
    let _ = match kind {
        Kind::Bool => write!(out, "{}", number != 0),
        Kind::Int64 => write!(out, "\"{}\"", number as i64),
        Kind::Uint64 => write!(out, "\"{number}\""),
        Kind::Enum(values) => match values.get_value(number as i32) {
            Some(value) => write!(out, "\"{}\"", value.name()),
            None => write!(out, "{}", number as i32),
        },
        Kind::Int32 => write!(out, "{}", number as i32),
        _ => write!(out, "{}", number as u32),
    };
}
