//! Reads user input: lines, words and passwords.
//!
//! Words are not split by `shlex`, because etcdctl accepts Go's escapes in double quotes, such as `\x00`.

use std::io::BufRead;

pub(crate) use kv_cmdline::ask_password;
use kv_cmdline::{Exit, Failure};
use kv_text::go;

/// Asks on standard error, and fails unless the user answers yes.
pub(crate) fn confirm(question: &str, input: &mut impl BufRead) -> Result<(), Failure> {
    kv_cmdline::eprint(&format!("{question} [y/N] "));
    let mut answer = String::new();
    let read = input.read_line(&mut answer);
    read.map_err(Failure::input)?;
    if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        return Ok(());
    }

    // The answer is no error, but the exit code must still stop a chain of commands.
    kv_cmdline::remark("Nothing was changed.");
    Err(Failure::reported(Exit::Error))
}

/// Splits a line at ASCII whitespace. `"…"` is unquoted as in Go, and `'…'` is taken literally.
pub(crate) fn words(line: &[u8]) -> Result<Vec<Vec<u8>>, Failure> {
    let mut words = Vec::new();
    let mut rest = line;
    while let Some(first) = rest.first() {
        rest = match first {
            byte if byte.is_ascii_whitespace() => &rest[1..],
            b'"' => match closing_quote(rest) {
                Some(end) => {
                    let quoted = String::from_utf8_lossy(&rest[..=end]);
                    let (word, _) = go::unquote_prefix(&quoted)
                        .ok_or_else(|| Failure::input("invalid syntax"))?;
                    words.push(word);
                    &rest[end + 1..]
                }
                None => &rest[1..],
            },
            b'\'' => match rest[1..].iter().position(|byte| *byte == b'\'') {
                Some(length) => {
                    words.push(rest[1..=length].to_vec());
                    &rest[length + 2..]
                }
                None => &rest[1..],
            },
            _ => {
                let end = rest.iter().position(u8::is_ascii_whitespace);
                let end = end.unwrap_or(rest.len());
                words.push(rest[..end].to_vec());
                &rest[end..]
            }
        };
    }
    Ok(words)
}

/// Returns the position of the double quote that closes the one at the start of `text`.
fn closing_quote(text: &[u8]) -> Option<usize> {
    let mut escaped = false;
    let inside = text.iter().enumerate().skip(1);
    for (at, byte) in inside {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'"' => return Some(at),
            _ => {}
        }
    }
    None
}

/// Reads one line. End of input before the newline is an error.
pub(crate) fn line(input: &mut impl BufRead) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    input
        .read_until(b'\n', &mut bytes)
        .map_err(Failure::input)?;
    if bytes.pop() != Some(b'\n') {
        return Err(Failure::input("EOF"));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_split_into_words() {
        let cases: &[(&str, &[&str])] = &[
            ("put a b", &["put", "a", "b"]),
            ("  put  a\tb ", &["put", "a", "b"]),
            (r#"put "a \"b\"\t" c"#, &["put", "a \"b\"\t", "c"]),
            (r"put 'a \n b'", &["put", r"a \n b"]),
            (r#"put d plain\nword"#, &["put", "d", r"plain\nword"]),
            (r#"put "open word"#, &["put", "open", "word"]),
            (r#"a"b c"#, &[r#"a"b"#, "c"]),
            ("put e ''", &["put", "e", ""]),
            ("put f one\u{3000}word", &["put", "f", "one\u{3000}word"]),
        ];
        for (line, wanted) in cases {
            let words = words(line.as_bytes()).unwrap();
            let words: Vec<&str> = words.iter().map(|w| str::from_utf8(w).unwrap()).collect();
            assert_eq!(words, *wanted, "{line}");
        }
        assert!(words(br#"put "\q""#).is_err());
        assert_eq!(words(b"a\xff 'b\xfe'").unwrap(), [b"a\xff", b"b\xfe"]);
    }
}
