//! Converts any bytes to one line of text that a terminal shows, and does not interpret.

use kv_text::go;
use unicode_width::UnicodeWidthChar;

/// Appends `bytes` to `out`, with escapes such as `\n` and `\xff`. Returns the width of the new text, in columns.
pub fn escape(bytes: &[u8], out: &mut String) -> usize {
    let is_plain = bytes.iter().all(|byte| matches!(byte, b' '..=b'~'));
    if is_plain && let Ok(text) = str::from_utf8(bytes) {
        out.push_str(text);
        return text.len();
    }

    let mut width = 0;
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if let Some(columns) = printed_width(letter) {
                out.push(letter);
                width += columns;
            } else {
                width += escape_all(letter.encode_utf8(&mut [0; 4]).as_bytes(), out);
            }
        }
        width += escape_all(chunk.invalid(), out);
    }
    width
}

/// Like [`escape`], but returns the text. Use it for each key that a person reads.
pub fn escaped(bytes: &[u8]) -> String {
    let mut text = String::new();
    escape(bytes, &mut text);
    text
}

fn escape_all(bytes: &[u8], out: &mut String) -> usize {
    let start = out.len();
    for byte in bytes {
        out.extend(byte.escape_ascii().map(char::from));
    }
    out.len() - start
}

/// Returns `None` for a character that is not printable: a control character, or one that reorders or hides text.
pub(crate) fn printed_width(letter: char) -> Option<usize> {
    // This is `None` for the C0 and C1 controls, and for DEL.
    let width = letter.width()?;

    // The exact test is slow. Only characters without a width, and Unicode's line breaks, need it.
    let is_suspect = width == 0 || matches!(letter, '\u{2028}' | '\u{2029}');
    (!is_suspect || go::is_printable(letter)).then_some(width)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printable_text_is_kept_and_measured() {
        let cases: &[(&[u8], &str, usize)] = &[
            (br#"{"a": 1}"#, r#"{"a": 1}"#, 8),
            ("北京".as_bytes(), "北京", 4),
            ("e\u{301}".as_bytes(), "e\u{301}", 1),
            (b"a\r\n\xff", r"a\r\n\xff", 9),
            ("\u{202e}".as_bytes(), r"\xe2\x80\xae", 12),
            ("\u{2028}".as_bytes(), r"\xe2\x80\xa8", 12),
        ];
        for (bytes, wanted, width) in cases {
            let mut text = String::new();
            assert_eq!(escape(bytes, &mut text), *width, "{wanted}");
            assert_eq!(text, *wanted);
        }
    }

    #[test]
    fn no_control_character_remains() {
        let mut text = String::new();
        for byte in 0..=u8::MAX {
            escape(&[byte], &mut text);
            escape(char::from(byte).to_string().as_bytes(), &mut text);
        }
        assert!(!text.contains(char::is_control), "{text:?}");
    }
}
