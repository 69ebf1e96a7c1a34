//! Shows the difference between two values, line by line.

use std::io;
use std::time::{Duration, Instant};

use kv_cmdline::terminal::{Colour, Terminal};
use kv_text::{go, human_size};
use serde_json::Value;
use similar::{Algorithm, ChangeTag};

/// Number of unchanged lines that are shown before and after a change.
const CONTEXT_LINES: usize = 2;

/// Maximum number of lines of a difference that are shown on a terminal. Further lines are only counted.
const MAX_SHOWN_LINES: usize = 12;

/// Number of characters that are shown before the first difference when the start of a long line is cut off.
const CONTEXT_CHARS: usize = 20;

/// Binary values up to this size are escaped. Larger ones are only described.
const MAX_ESCAPED_BYTES: usize = 64;

/// A value is shown undecoded if its decoded form exceeds this size. Decompression or indentation can expand a small
/// value to any size.
const MAX_DECODED_BYTES: usize = 2 << 20;

/// Time limit for finding the shortest diff of two values. After it, the diff is still correct, but shows more lines as
/// changed.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the diff of two values, as indented lines that begin with `-`, `+` or a space. A value is `None` if the key
/// does not exist.
pub(crate) fn difference(
    old: Option<&[u8]>,
    new: Option<&[u8]>,
    terminal: Option<Terminal>,
) -> String {
    if old == new {
        return "    (the same value)\n".into();
    }

    let mut texts =
        [old, new].map(|value| value.map(|bytes| decoded(bytes).unwrap_or_else(|| plain(bytes))));
    if texts[0] == texts[1] {
        // The decoded values are equal, so compare the raw values to show how their encoding differs.
        texts = [old, new].map(|value| value.map(plain));
    }

    let [old, new] = texts
        .each_ref()
        .map(|text| Vec::from_iter(text.iter().flat_map(|text| text.split('\n'))));
    let deadline = Some(Instant::now() + DIFF_TIMEOUT);
    let edits = similar::capture_diff_slices_deadline(Algorithm::Myers, &old, &new, deadline);

    // The lines near a change, each with the number of its hunk.
    let mut lines = Vec::new();
    for (hunk, edits) in similar::group_diff_ops(edits, CONTEXT_LINES)
        .iter()
        .enumerate()
    {
        let changes = edits.iter().flat_map(|edit| edit.iter_changes(&old, &new));
        lines.extend(changes.map(|change| (hunk, change.tag(), change.value())));
    }

    let [removed, added] = [ChangeTag::Delete, ChangeTag::Insert].map(|wanted| {
        let first = lines.iter().find(|(_, sign, _)| *sign == wanted);
        first.map_or("", |(_, _, line)| *line).chars()
    });
    let same = removed.zip(added).take_while(|(a, b)| a == b);
    let skipped = same.count().saturating_sub(CONTEXT_CHARS);

    let limit = terminal.map_or(usize::MAX, |_| MAX_SHOWN_LINES);
    let mut text = String::new();
    let mut previous = 0;
    for &(hunk, sign, line) in lines.iter().take(limit) {
        if hunk != previous {
            text += "    …\n";
            previous = hunk;
        }
        text += &format_line(sign, line, skipped, terminal);
    }

    match lines.len().saturating_sub(limit) {
        0 => text,
        rest => text + &format!("    … and {}\n", kv_text::counted(rest, "more line")),
    }
}

/// Formats a line. If it is too long for the terminal, omits its first `skipped` characters and its end.
fn format_line(sign: ChangeTag, line: &str, skipped: usize, terminal: Option<Terminal>) -> String {
    let width = terminal.map_or(usize::MAX, |terminal| terminal.width - "  + ".len());
    let is_cut = sign != ChangeTag::Equal && line.chars().count() > width.max(skipped);
    let skipped = if is_cut { skipped } else { 0 };

    let mut text = String::from(if skipped > 0 { "…" } else { "" });
    for letter in line.chars().skip(skipped).take(width.saturating_add(1)) {
        let is_printable = !letter.is_control() && (letter.is_ascii() || go::is_printable(letter));
        if is_printable {
            text.push(letter);
        } else {
            text.extend(letter.escape_default());
        }
    }
    if text.chars().count() > width {
        text = text.chars().take(width - 1).chain(['…']).collect();
    }

    let colour = match sign {
        ChangeTag::Delete => Colour::Error,
        ChangeTag::Insert => Colour::Success,
        ChangeTag::Equal => Colour::Faint,
    };
    Terminal::paint(terminal, colour, &format!("  {sign} {text}")) + "\n"
}

/// Decodes a value such as JSON into one field per line, unless the result exceeds `MAX_DECODED_BYTES`.
fn decoded(value: &[u8]) -> Option<String> {
    if kv_value_formats::is_packed(value) {
        kv_value_formats::unpack(value, MAX_DECODED_BYTES)?;
    }

    let mut buffer = vec![0; MAX_DECODED_BYTES];
    let mut text = io::Cursor::new(&mut buffer[..]);
    match kv_value_formats::decode(value)? {
        Value::String(text) => return Some(text),
        json if kv_value_formats::is_object(value) => {
            yaml_serde::to_writer(&mut text, &json).ok()?
        }
        json => serde_json::to_writer_pretty(&mut text, &json).ok()?,
    }
    let length = text.position() as usize;
    Some(str::from_utf8(&buffer[..length]).ok()?.trim_end().into())
}

fn plain(value: &[u8]) -> String {
    match str::from_utf8(value) {
        Ok(text) => text.into(),
        Err(_) if value.len() <= MAX_ESCAPED_BYTES => kv_cmdline::terminal::escaped(value),
        Err(_) => {
            let size = human_size(value.len() as u64);
            let checksum = crc32c::crc32c(value);
            format!(
                "({}, {size}, CRC-32C {checksum:08x})",
                kv_value_formats::kind(value)
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    const NARROW: Option<Terminal> = Some(Terminal {
        width: 40,
        colours: false,
    });

    #[test]
    fn differences_show_what_changed_and_nothing_raw() {
        let cases: &[(&[u8], &[u8], &str)] = &[
            (b"a", b"a", "    (the same value)\n"),
            (b"a\nb\nc", b"b\nc\nd", "  - a\n    b\n    c\n  + d\n"),
            (
                b"{\"a\":1}",
                b"{\"a\":2}",
                "    {\n  -   \"a\": 1\n  +   \"a\": 2\n    }\n",
            ),
            (
                b"a\n1\n2\n3\n4\n5\nb",
                b"1\n2\n3\n4\n5",
                "  - a\n    1\n    2\n    …\n    4\n    5\n  - b\n",
            ),
            (b"[1]", b"[ 1]", "  - [1]\n  + [ 1]\n"),
            (b"\x1b[2J\r", b"\xff", "  - \\u{1b}[2J\\r\n  + \\xff\n"),
        ];
        for (old, new, wanted) in cases {
            assert_eq!(difference(Some(old), Some(new), NARROW), *wanted);
        }
    }

    #[test]
    fn a_value_that_expands_too_much_is_not_decoded() {
        let lines = io::repeat(b'\n').take(MAX_DECODED_BYTES as u64 + 1);
        let (mut packed, fast) = (Vec::new(), flate2::Compression::fast());
        flate2::read::GzEncoder::new(lines, fast)
            .read_to_end(&mut packed)
            .unwrap();
        assert_eq!(decoded(&packed), None);
        let nested = format!(
            "{}{}0{}",
            "[".repeat(100),
            "0,".repeat(20_000),
            "]".repeat(100)
        );
        assert_eq!(decoded(nested.as_bytes()), None);
    }

    #[test]
    fn a_terminal_gets_the_changed_part_of_a_large_value() {
        let [old, new] = ["old", "new"].map(|word| format!("{0}{word}{0}", "x".repeat(500)));
        let (before, after) = ("x".repeat(20), "x".repeat(11));
        assert_eq!(
            difference(Some(old.as_bytes()), Some(new.as_bytes()), NARROW),
            format!("  - …{before}old{after}…\n  + …{before}new{after}…\n")
        );
        let [old, new] = ["a\n", "b\n"].map(|line| line.repeat(2000));
        let shown = |terminal| difference(Some(old.as_bytes()), Some(new.as_bytes()), terminal);
        assert!(shown(NARROW).ends_with("  - a\n    … and 3989 more lines\n"));
        assert_eq!(shown(None).lines().count(), 4001);
    }
}
