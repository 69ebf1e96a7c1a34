//! Finds the end of a JSON value in text that arrives in chunks.
//!
//! `serde_json` cannot pause at the end of a chunk, so it would parse a long value again for each chunk.

/// Finds the end of one JSON value. It does not validate the syntax; the parser does that later.
#[derive(Debug, Default)]
pub struct Extent {
    state: State,
    /// The number of open objects and arrays.
    depth: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// Only whitespace was scanned so far.
    #[default]
    Before,
    Between,
    Text,
    Escape,
    /// The scan is inside a number, `true`, `false` or `null`. The end of such a value is known only at the next byte.
    Word,
}

impl Extent {
    /// Scans the next chunk. If the value ends in it, returns how many of the chunk's bytes belong to the value.
    pub fn scan(&mut self, text: &[u8]) -> Option<usize> {
        let mut at = 0;
        while at < text.len() {
            if self.state == State::Text {
                let special = |byte: &u8| matches!(byte, b'"' | b'\\');
                at += text[at..].iter().position(special)?;
            }

            if self.ends_before(text[at]) {
                return Some(at);
            }
            at += 1;
            if self.ends_with(text[at - 1]) {
                return Some(at);
            }
        }
        None
    }

    /// Returns true if only whitespace was scanned so far.
    pub fn is_blank(&self) -> bool {
        self.state == State::Before
    }

    fn ends_before(&self, byte: u8) -> bool {
        self.depth == 0 && self.state == State::Word && !is_of_word(byte)
    }

    fn ends_with(&mut self, byte: u8) -> bool {
        self.state = match (self.state, byte) {
            (State::Escape, _) => State::Text,
            (State::Text, b'\\') => State::Escape,
            (State::Text, b'"') => State::Between,
            (State::Text, _) => return false,
            (state, b' ' | b'\t' | b'\r' | b'\n') => {
                self.state = state;
                return false;
            }
            (_, b'"') => {
                self.state = State::Text;
                return false;
            }
            (_, b'{' | b'[') => {
                self.depth += 1;
                State::Between
            }
            (_, b'}' | b']') => {
                self.depth = self.depth.saturating_sub(1);
                State::Between
            }
            (_, byte) if is_of_word(byte) => State::Word,
            _ => State::Between,
        };
        self.depth == 0 && self.state == State::Between
    }
}

fn is_of_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'+' | b'-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_of_value_is_found_for_every_chunk_size() {
        let cases = [
            (r#"{"a":[1,{"b":"}\"]"}]}{"c":2}"#, Some(22)),
            (" \n{} x", Some(4)),
            (r#""{\\" "#, Some(5)),
            ("12.5e+3 7", Some(7)),
            ("null{}", Some(4)),
            ("}{", Some(1)),
            (",{}", Some(1)),
            (r#"{"a":"#, None),
            (" \n\t", None),
        ];
        for (text, want) in cases {
            for step in 1..=text.len() {
                let (mut extent, mut before) = (Extent::default(), 0);
                let found = text.as_bytes().chunks(step).find_map(|piece| {
                    let end = extent.scan(piece).map(|end| before + end);
                    before += piece.len();
                    end
                });
                assert_eq!(found, want, "{text} in steps of {step}");
            }
        }
    }
}
