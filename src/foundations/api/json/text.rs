//! Serializes values with the same escapes as Go.

use std::io;
use std::ops::BitOr;

use serde::Serialize;
use serde_json::Serializer;
use serde_json::ser::Formatter;

/// Which characters are escaped in addition to those that JSON requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Escape {
    /// Escapes only the characters that JSON requires, like Go's `protojson`.
    Needed,
    /// Also escapes the characters that are special in HTML and JavaScript, like Go's `encoding/json`.
    Html,
}

/// Returns a string or a [`serde_json::Value`] as JSON on one line.
pub fn to_string(value: &(impl Serialize + ?Sized), escape: Escape) -> String {
    let mut text = Vec::new();
    let written = value.serialize(&mut Serializer::with_formatter(&mut text, escape));
    written.expect("a string or a JSON value can be serialized");
    String::from_utf8(text).expect("JSON is UTF-8")
}

impl Formatter for Escape {
    fn write_string_fragment<W>(&mut self, out: &mut W, fragment: &str) -> io::Result<()>
    where
        W: io::Write + ?Sized,
    {
        // Most strings have no such character. Without an early exit, the compiler checks many bytes at once.
        let is_suspect = |byte: u8| matches!(byte, b'<' | b'>' | b'&') || !byte.is_ascii();
        let suspects = fragment.bytes().map(is_suspect);

        let mut start = 0;
        if *self == Escape::Html && suspects.fold(false, BitOr::bitor) {
            for (at, character) in fragment.char_indices() {
                if matches!(character, '<' | '>' | '&' | '\u{2028}' | '\u{2029}') {
                    write!(
                        out,
                        "{}\\u{:04x}",
                        &fragment[start..at],
                        u32::from(character)
                    )?;
                    start = at + character.len_utf8();
                }
            }
        }
        out.write_all(&fragment.as_bytes()[start..])
    }
}
