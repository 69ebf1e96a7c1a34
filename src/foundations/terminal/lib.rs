//! Terminal size, colours, line wrapping and tables.
//!
//! A table can have millions of cells, so this crate is optimized in every profile, unlike the commands that use it.

#![expect(
    clippy::disallowed_methods,
    reason = "this crate measures the standard streams"
)]

mod escape;
mod table;

use std::io;
use std::io::IsTerminal;
use std::os::fd::AsFd;

pub use escape::{escape, escaped};
pub use table::{Column, Table};

/// Properties of the terminal that an output stream is connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Terminal {
    /// Width in columns.
    pub width: usize,
    pub colours: bool,
}

/// Minimum width for formatting, in columns. A narrower terminal wraps the lines itself.
const MIN_WIDTH: usize = 40;

/// Size to assume if the terminal reports none.
const DEFAULT_WIDTH: usize = 80;
const DEFAULT_HEIGHT: usize = 24;

impl Terminal {
    /// Returns the terminal of standard output, or `None` for a pipe or file.
    pub fn output() -> Option<Terminal> {
        Terminal::of(io::stdout())
    }

    /// Returns the terminal of standard error, or `None` for a pipe or file.
    pub fn errors() -> Option<Terminal> {
        Terminal::of(io::stderr())
    }

    fn of(stream: impl IsTerminal + AsFd) -> Option<Terminal> {
        if !stream.is_terminal() {
            return None;
        }

        let size = rustix::termios::tcgetwinsize(stream).ok();
        let width = size.map(|size| usize::from(size.ws_col));
        let set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        Some(Terminal {
            width: width
                .filter(|width| *width > 0)
                .unwrap_or(DEFAULT_WIDTH)
                .max(MIN_WIDTH),
            colours: !set("NO_COLOR") && !dumb,
        })
    }

    /// Returns the same terminal for a table that cuts nothing.
    pub fn unlimited(self) -> Terminal {
        let width = usize::MAX;
        Terminal { width, ..self }
    }

    fn limit(self) -> Option<usize> {
        (self != self.unlimited()).then_some(self.width)
    }

    /// Colours `text` if the terminal supports colours.
    pub fn paint(terminal: Option<Terminal>, colour: Colour, text: &str) -> String {
        match terminal {
            Some(Terminal { colours: true, .. }) => format!("\x1b[{}m{text}\x1b[0m", colour as u8),
            _ => text.to_string(),
        }
    }
}

/// Returns the number of rows of the terminal.
pub fn height() -> usize {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok();
    let rows = size.map(|size| usize::from(size.ws_row));
    rows.filter(|rows| *rows > 0).unwrap_or(DEFAULT_HEIGHT)
}

/// Text styles, named by their meaning. The numbers are the ANSI SGR codes for red, green, yellow, cyan, faint and
/// bold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Colour {
    Error = 31,
    Success = 32,
    Warning = 33,
    Leader = 36,
    Faint = 2,
    Bold = 1,
}

/// Escapes control characters as JSON does, because keys, values and names must not control the terminal. Keeps line
/// breaks, tabs and the codes of [`Terminal::paint`].
pub fn escape_controls(text: &str) -> String {
    const STYLES: [&str; 7] = ["[0m", "[1m", "[2m", "[31m", "[32m", "[33m", "[36m"];

    let mut escaped = String::with_capacity(text.len());
    for (at, letter) in text.char_indices() {
        let is_harmless = match letter {
            '\n' | '\t' => true,
            '\x1b' => STYLES.iter().any(|style| text[at + 1..].starts_with(style)),
            _ => !letter.is_control(),
        };
        if is_harmless {
            escaped.push(letter);
        } else {
            escaped += &format!("\\u{:04x}", u32::from(letter));
        }
    }
    escaped
}

/// Wraps `text` between words if it goes to a terminal.
pub fn wrap(text: &str, terminal: Option<Terminal>) -> String {
    terminal.map_or_else(|| text.to_string(), |terminal| fit(text, terminal.width))
}

/// Wraps lines at `width`.
///
/// The text after a colon and two spaces is a command. If the line is too long, the command gets its own line, and is
/// never broken, so that it can be copied. Neither is a command with flags that is a whole line, or stands in backticks:
/// its first part alone could change another cluster.
pub fn fit(text: &str, width: usize) -> String {
    let mut out = String::new();
    for line in text.lines() {
        let is_command =
            line.trim_start().starts_with("kv ") && line.contains(" --") && !line.ends_with('.');
        match line.split_once(":  ") {
            None if is_command => out.push_str(&format!("{line}\n")),
            Some((label, command)) if line.chars().count() > width => {
                fit_line(&format!("{label}:"), width, &mut out);
                let margin = &line[..line.len() - line.trim_start().len()];
                out.push_str(&format!("{margin}  {}\n", command.trim_start()));
            }
            _ => fit_line(line, width, &mut out),
        }
    }
    out
}

/// Appends a wrapped line to `out`. Continuation lines are aligned with the start of the line's last column.
fn fit_line(line: &str, width: usize, out: &mut String) {
    let indent = last_column(line).filter(|indent| *indent + 20 <= width);
    let mut rest = line;
    let mut before = 0;
    while before + rest.chars().count() > width {
        let Some(at) = break_before(rest, width.saturating_sub(before)) else {
            break;
        };

        out.push_str(rest[..at].trim_end());
        out.push('\n');
        before = indent.unwrap_or_else(|| line.len() - line.trim_start().len());
        out.push_str(&" ".repeat(before));
        rest = rest[at..].trim_start();
    }
    out.push_str(rest);
    out.push('\n');
}

/// Returns the offset of a line's last column. Columns are separated by two or more spaces.
fn last_column(line: &str) -> Option<usize> {
    let at = line.trim_end().rfind("  ")? + 2;
    Some(line[..at].chars().count())
}

/// Returns the position of the last space within `width` characters that follows a word. If the first word is longer,
/// returns its end. A command in backticks counts as one word.
fn break_before(text: &str, width: usize) -> Option<usize> {
    let limit = text
        .char_indices()
        .nth(width)
        .map_or(text.len(), |(at, _)| at);
    let first = text.len() - text.trim_start().len();
    let is_in_command = |at: usize| {
        let backtick = text[..at].rfind('`');
        backtick.is_some_and(|start| text[start..].starts_with("`kv "))
    };

    let spaces = text.match_indices(' ').map(|(at, _)| at);
    let mut spaces = spaces.filter(|at| *at > first && !is_in_command(*at));
    let after_first = spaces.next()?;
    let last = spaces.take_while(|at| *at <= limit).last();
    last.or(Some(after_first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapped_lines_align_with_the_last_column() {
        let text = "  --a   one two three four five six seven\nshort\n  plain words that go on\n";
        let wanted =
            "  --a   one two three four\n        five six seven\nshort\n  plain words that go on\n";
        assert_eq!(fit(text, 28), wanted);
        assert_eq!(fit("averyveryverylongword", 10), "averyveryverylongword\n");
        assert_eq!(fit("averyverylongword a b", 10), "averyverylongword\na b\n");
    }

    #[test]
    fn commands_are_not_broken() {
        let text = "  To fix it:  kv defrag --cluster\n";
        assert_eq!(fit(text, 40), text);
        assert_eq!(fit(text, 20), "  To fix it:\n    kv defrag --cluster\n");

        let line = "kv defrag --endpoints=a:1\n";
        assert_eq!(fit(line, 20), line);
        assert_eq!(
            fit("run `kv defrag --endpoints=a:1`, and wait", 20),
            "run\n`kv defrag --endpoints=a:1`,\nand wait\n"
        );
    }

    #[test]
    fn only_the_own_colours_reach_the_terminal() {
        use Colour::*;
        let terminal = Some(Terminal {
            width: 80,
            colours: true,
        });
        for colour in [Error, Success, Warning, Leader, Faint, Bold] {
            let painted = Terminal::paint(terminal, colour, "ä\tb\n");
            assert_eq!(escape_controls(&painted), painted);
        }

        let escaped = escape_controls("\x1b[8m\r\u{9b}2J\x1b");
        assert_eq!(escaped, r"\u001b[8m\u000d\u009b2J\u001b");
    }
}
