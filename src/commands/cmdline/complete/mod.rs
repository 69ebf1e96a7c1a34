//! Shell completion: finds the candidates for the word at the cursor.
//!
//! Commands, flags and fixed values come from the clap definitions. For placeholders in a usage line, such as `<key>`
//! or `<leaseID>`, a callback supplies the candidates. [`shells`] implements the protocol of each shell.
//!
//! `clap_complete` supports such callbacks only as an unstable feature, and does not answer cobra's scripts.

pub mod keys;
pub mod shells;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;

use clap::{Arg, Command};

use crate::definition::Kind;
use crate::format::Format;
use crate::voice::Voice;
use crate::{definition, parse};

/// Allowed values of flags and arguments whose clap definitions do not list them.
const SETS: &[(&str, &[&str])] = &[
    ("--auto-compaction-mode", &["periodic", "revision"]),
    ("--consistency", &["l", "s"]),
    ("--load", &["s", "m", "l", "xl"]),
    ("--log-format", &["json", "console"]),
    (
        "--log-level",
        &["debug", "info", "warn", "error", "panic", "fatal"],
    ),
    ("--logger", &["zap"]),
    ("--metrics", &["basic", "extensive"]),
    ("--order", &["ASCEND", "DESCEND"]),
    (
        "--sort-by",
        &["CREATE", "KEY", "MODIFY", "VALUE", "VERSION"],
    ),
    ("--tls-max-version", &["TLS1.2", "TLS1.3"]),
    ("--tls-min-version", &["TLS1.2", "TLS1.3"]),
    ("permission type", &["read", "write", "readwrite"]),
];

/// A flag or argument whose name ends with one of these suffixes is completed with file names.
const FILES: &[&str] = &["file", "filename", "cert", "--key", "-key"];
/// A flag or argument whose name ends with one of these suffixes is completed with directory names.
const DIRECTORIES: &[&str] = &["dir"];

/// Maximum number of file names from one directory that completion offers.
const MAX_FILES: usize = 1000;

/// A completion candidate and its description.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Candidate {
    pub word: String,
    pub about: String,
}

impl Candidate {
    pub fn new(word: impl Into<String>, about: impl Into<String>) -> Candidate {
        Candidate {
            word: word.into(),
            about: about.into(),
        }
    }

    /// Returns true if the word is incomplete, so that the shell must not append a space.
    pub fn is_partial(&self) -> bool {
        self.word.ends_with(['/', '='])
    }
}

/// The cursor on a partly typed command line: the command and flags before it, and the kind of word expected.
pub struct Cursor<'a> {
    /// The program and its subcommands, outermost first.
    pub path: Vec<&'a Command>,
    /// The flags that were given, by long name.
    pub flags: BTreeMap<String, Vec<OsString>>,
    /// The text that is already typed. Every completion candidate must start with it.
    pub typed: String,
    /// The part of the current word that precedes the candidate, such as `--order=`.
    before: String,
    next: Next<'a>,
}

enum Next<'a> {
    Command,
    Flag,
    Value(&'a Arg),
    /// The cursor is on the positional argument with this index.
    Word(usize),
}

impl<'a> Cursor<'a> {
    /// Parses a partial command line. `words` are the arguments after the program name; the last one is unfinished.
    pub fn find(root: &'a Command, words: &[String]) -> Cursor<'a> {
        let (last, done) = words
            .split_last()
            .map_or(("", &[][..]), |(last, done)| (&last[..], done));
        let mut cursor = Cursor {
            path: vec![root],
            flags: BTreeMap::new(),
            typed: last.to_string(),
            before: String::new(),
            next: Next::Command,
        };

        let mut waiting = None;
        let mut position = 0;
        let mut only_words = false;
        for word in done {
            if let Some(flag) = waiting.take() {
                cursor.set(flag, word);
            } else if word == "--" && !only_words {
                only_words = true;
            } else if word.starts_with('-') && !only_words {
                let (name, value) = word
                    .split_once('=')
                    .map_or((&word[..], None), |(name, value)| (name, Some(value)));
                match (cursor.flag(name), value) {
                    (Some(flag), Some(value)) => cursor.set(flag, value),
                    (Some(flag), None) if Kind::of(flag) == Kind::Bool => cursor.set(flag, "true"),
                    (flag, _) => waiting = flag,
                }
            } else {
                let command = cursor.path[cursor.path.len() - 1];
                let voice = Voice::of_program(root);
                match parse::find(voice, command, word.as_ref()).filter(|_| position == 0) {
                    Some(command) => cursor.path.push(command),
                    None => position += 1,
                }
            }
        }

        let given = last.split_once('=').filter(|_| last.starts_with("--"));
        let given = given.and_then(|(name, value)| Some((cursor.flag(name)?, value)));
        cursor.next = match (waiting, given) {
            (Some(flag), _) => Next::Value(flag),
            (None, _) if only_words => Next::Word(position),
            (None, Some((flag, value))) => {
                cursor.cut(last.len() - value.len());
                Next::Value(flag)
            }
            (None, None) if last.starts_with('-') => Next::Flag,
            (None, None) if position == 0 && cursor.command().has_subcommands() => Next::Command,
            (None, None) => Next::Word(position),
        };

        if matches!(cursor.next, Next::Value(flag) if Kind::of(flag) == Kind::List) {
            cursor.cut(cursor.typed.rfind(',').map_or(0, |comma| comma + 1));
        }
        cursor
    }

    /// Splits off the first `at` bytes of the typed word, such as `--order=`, so that only the rest is completed.
    fn cut(&mut self, at: usize) {
        let rest = self.typed.split_off(at);
        self.before.push_str(&self.typed);
        self.typed = rest;
    }

    pub(crate) fn command(&self) -> &'a Command {
        self.path[self.path.len() - 1]
    }

    /// Finds a flag by its long or short name. Ignores the number of dashes, because server flags may have only one.
    fn flag(&self, name: &str) -> Option<&'a Arg> {
        let name = name.trim_start_matches('-');
        let letter = name.chars().next().filter(|_| name.len() == 1);
        definition::flags(&self.path).into_iter().find(|flag| {
            flag.get_long() == Some(name) || letter.is_some() && flag.get_short() == letter
        })
    }

    fn set(&mut self, flag: &Arg, value: &str) {
        let name = flag.get_long().unwrap_or_default().to_string();
        let kind = Kind::of(flag);
        // Ignore an invalid value. It is reported when the command runs.
        if let Ok(values) = kind.values(value.as_ref()) {
            self.flags.insert(name, values);
        }
    }

    /// Returns the sorted candidates. `ask` supplies them for a placeholder, given its name in the usage line.
    pub fn candidates(&self, ask: impl FnOnce(&str) -> Vec<Candidate>) -> Vec<Candidate> {
        let mut candidates = match &self.next {
            Next::Command => self.commands(),
            Next::Flag => self.all_flags(),
            Next::Value(flag) => {
                let known = flag.get_possible_values();
                let known = known
                    .iter()
                    .map(|value| Candidate::new(value.get_name(), ""));
                let known: Vec<Candidate> = known.collect();
                if known.is_empty() || Kind::of(flag) == Kind::Bool {
                    let name = format!("--{}", flag.get_long().unwrap_or_default());
                    self.values(&name, ask)
                } else {
                    known
                }
            }
            Next::Word(at) => {
                let words = arguments(self.command());
                match words.get(*at).or(words.last().filter(|_| self.repeats())) {
                    Some(name) => self.values(name, ask),
                    None if words.is_empty() => self.all_flags(),
                    None => Vec::new(),
                }
            }
        };

        candidates.retain(|candidate| {
            candidate.word.starts_with(&self.typed) && !candidate.word.contains(char::is_control)
        });
        candidates.sort();
        candidates.dedup_by(|a, b| a.word == b.word);
        for candidate in &mut candidates {
            candidate.word.insert_str(0, &self.before);
        }
        candidates
    }

    fn commands(&self) -> Vec<Candidate> {
        Voice::of_program(self.path[0])
            .commands(self.command())
            .map(|command| Candidate::new(command.get_name(), first_line(command.get_about())))
            .collect()
    }

    fn all_flags(&self) -> Vec<Candidate> {
        let flags = definition::flags(&self.path).into_iter();
        let flags = flags.filter(|flag| !flag.is_hide_set());
        let named = flags.filter_map(|flag| {
            let name = format!("--{}", flag.get_long()?);
            Some(Candidate::new(name, first_line(flag.get_help())))
        });
        named.collect()
    }

    /// Returns true if the command's last positional argument may be given more than once.
    fn repeats(&self) -> bool {
        definition::synopsis(self.command())
            .trim_end()
            .ends_with("...")
    }

    /// Returns the candidates for the flag or placeholder `name`.
    fn values(&self, name: &str, ask: impl FnOnce(&str) -> Vec<Candidate>) -> Vec<Candidate> {
        let named = |words: &[&str]| words.iter().map(|word| Candidate::new(*word, "")).collect();
        let is = |ends: &[&str]| ends.iter().any(|end| name.ends_with(end));
        if let Some((_, known)) = SETS.iter().find(|(set, _)| *set == name) {
            return named(known);
        }
        match name {
            "--write-out" => {
                let voice = Voice::of_program(self.path[0]);
                named(&Vec::from_iter(Format::all(voice).map(Format::name)))
            }
            _ if name.contains('|') => named(&Vec::from_iter(name.split('|'))),
            _ if is(FILES) => files(&self.typed, false),
            _ if is(DIRECTORIES) => files(&self.typed, true),
            _ => ask(name),
        }
    }
}

fn first_line(text: Option<&clap::builder::StyledStr>) -> String {
    let text = text.map(ToString::to_string).unwrap_or_default();
    text.lines().next().unwrap_or_default().to_string()
}

fn arguments(command: &Command) -> Vec<String> {
    definition::placeholders(&definition::synopsis(command))
}

/// The files, or only the directories, whose path begins with `typed`.
fn files(typed: &str, only_directories: bool) -> Vec<Candidate> {
    let (directory, name) = typed.split_at(typed.rfind('/').map_or(0, |slash| slash + 1));
    let home = std::env::var("HOME").unwrap_or_default();
    let path = match directory.strip_prefix("~/") {
        Some(rest) => format!("{home}/{rest}"),
        None if directory.is_empty() => ".".into(),
        None => directory.into(),
    };

    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let named = entries.filter_map(|entry| {
        let file = entry.file_name().into_string().ok()?;
        let is_directory = fs::metadata(entry.path()).is_ok_and(|metadata| metadata.is_dir());
        let fits = file.starts_with(name) && (name.starts_with('.') || !file.starts_with('.'));
        let end = if is_directory { "/" } else { "" };
        let wanted = fits && (is_directory || !only_directories);
        wanted.then(|| Candidate::new(format!("{directory}{file}{end}"), ""))
    });
    named.take(MAX_FILES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_read_from_the_usage_line() {
        let cases: &[(&str, &[&str])] = &[
            ("get [options] <key> [range_end]", &["key", "range_end"]),
            ("list", &[]),
            ("completion [bash|zsh|fish]", &["bash|zsh|fish"]),
            ("kill [OPTIONS] <NAME>...", &["NAME"]),
        ];
        for (line, wanted) in cases {
            let command = Command::new("x").override_usage(*line);
            assert_eq!(arguments(&command), *wanted, "{line}");
        }
    }
}
