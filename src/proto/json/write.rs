//! Writes messages as JSON like etcd's gateway: 64-bit numbers as strings, enums by name, unset fields omitted.

use std::fmt;
use std::fmt::Write;
use std::ptr;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use super::types::Field;
use super::types::Kind;
use super::types::Type;
use super::wire;
use super::wire::Value;

/// Which characters are escaped in addition to those that JSON requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Escape {
    /// Escapes only the characters that JSON requires, like Go's `protojson`.
    Needed,
    /// Also escapes the characters that are special in HTML and JavaScript, like Go's `encoding/json`.
    Html,
}

/// Writes an encoded message, whose fields must be ordered by number. Returns `None` if it is malformed.
pub fn write(
    of: &'static Type,
    mut message: &[u8],
    escape: Escape,
    out: &mut String,
) -> Option<()> {
    out.push('{');
    let mut last: Option<&Field> = None;
    while !message.is_empty() {
        let (number, value) = wire::take(&mut message)?;
        let Some(field) = of.numbered(number).filter(|field| is_set(field, &value)) else {
            continue;
        };
        match last {
            Some(last) if field.repeated && ptr::eq(last, field) => out.push(','),
            last => {
                out.push_str(match last {
                    None => "",
                    Some(last) if last.repeated => "],",
                    Some(_) => ",",
                });
                let _ = write!(out, "\"{}\":", field.name);
                out.push_str(if field.repeated { "[" } else { "" });
            }
        }
        write_value(field, value, escape, out)?;
        last = Some(field);
    }
    out.push_str(match last {
        Some(last) if last.repeated => "]}",
        _ => "}",
    });
    Some(())
}

/// Returns true if the field must be written. A default value is omitted, except in a repeated field, or in a oneof,
/// where it identifies the chosen variant.
fn is_set(field: &Field, value: &Value<'_>) -> bool {
    match value {
        _ if field.repeated || field.oneof.is_some() => true,
        Value::Number(number) => *number != 0,
        Value::Bytes(bytes) => !bytes.is_empty() || matches!(field.kind, Kind::Message(_)),
    }
}

fn write_value(field: &Field, value: Value<'_>, escape: Escape, out: &mut String) -> Option<()> {
    match (&field.kind, value) {
        (Kind::Message(index), Value::Bytes(message)) => {
            write(Type::at(*index), message, escape, out)?;
        }
        (Kind::Bytes, Value::Bytes(bytes)) => {
            out.push('"');
            BASE64_STANDARD.encode_string(bytes, out);
            out.push('"');
        }
        (Kind::Text, Value::Bytes(text)) => {
            write_text(&String::from_utf8_lossy(text), escape, out).ok()?;
        }
        (kind, Value::Number(number)) => write_number(kind, number, out),
        _ => return None,
    }
    Some(())
}

fn write_number(kind: &Kind, number: u64, out: &mut String) {
    // Writing to a string does not fail.
    let _ = match kind {
        Kind::Bool => write!(out, "{}", number != 0),
        Kind::Int64 => write!(out, "\"{}\"", number as i64),
        Kind::Uint64 => write!(out, "\"{number}\""),
        Kind::Enum(values) => match values.iter().find(|value| value.1 == number as i32) {
            Some((name, _)) => write!(out, "\"{name}\""),
            None => write!(out, "{}", number as i32),
        },
        Kind::Int32 => write!(out, "{}", number as i32),
        _ => write!(out, "{}", number as u32),
    };
}

/// Writes a character as `\uXXXX`. Four digits are enough for every character that is escaped.
fn write_code(c: char, out: &mut impl Write) -> fmt::Result {
    let digit = |shift: u32| b"0123456789abcdef"[(u32::from(c) >> shift) as usize & 15];
    let text = [b'\\', b'u', digit(12), digit(8), digit(4), digit(0)];
    out.write_str(std::str::from_utf8(&text).map_err(|_| fmt::Error)?)
}

/// Writes a quoted and escaped string.
pub fn write_text(text: &str, escape: Escape, out: &mut impl Write) -> fmt::Result {
    let special = |c: char| match c {
        '\0'..' ' | '"' | '\\' => true,
        '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => escape == Escape::Html,
        _ => false,
    };
    out.write_char('"')?;
    let mut rest = text;
    while let Some(at) = rest.find(special) {
        out.write_str(&rest[..at])?;
        let mut from = rest[at..].chars();
        match from.next().unwrap_or_default() {
            '"' => out.write_str("\\\"")?,
            '\\' => out.write_str("\\\\")?,
            '\x08' => out.write_str("\\b")?,
            '\x0c' => out.write_str("\\f")?,
            '\n' => out.write_str("\\n")?,
            '\r' => out.write_str("\\r")?,
            '\t' => out.write_str("\\t")?,
            c => write_code(c, out)?,
        }
        rest = from.as_str();
    }
    out.write_str(rest)?;
    out.write_char('"')
}
