//! TAB completion in the shell: commands, flags, keys and names.

use std::time::Duration;

use clap::Command;
use kv_client::Config;
use kv_cmdline::Voice;
use kv_cmdline::complete::shells::PartialLine;
use kv_cmdline::complete::{Candidate, Cursor};
use kv_text::go;
use rustyline::completion::Pair;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};

use crate::complete;
use crate::complete::Query;

/// Timeout for fetching candidates from the cluster. It is short because the user is waiting.
const TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct Completer<'a> {
    pub(crate) voice: Voice,
    pub(crate) root: &'a Command,
    pub(crate) config: Config,
}

impl Helper for Completer<'_> {}
impl Highlighter for Completer<'_> {}
impl Validator for Completer<'_> {}
impl Hinter for Completer<'_> {
    type Hint = String;
}

impl rustyline::completion::Completer for Completer<'_> {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        cursor: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let before = &line[..cursor];
        let PartialLine { words, width, .. } = PartialLine::read(before);
        let word = before.chars().rev().take(width);
        let start = cursor - word.map(char::len_utf8).sum::<usize>();
        Ok((start, replacements(self.candidates(&words))))
    }
}

impl Completer<'_> {
    fn candidates(&self, words: &[String]) -> Vec<Candidate> {
        let place = Cursor::find(self.root, words);
        place.candidates(|what| {
            let config = self.config.clone();
            let query = Query {
                voice: self.voice,
                what,
                typed: &place.typed,
            };
            complete::ask(query, config, TIMEOUT)
        })
    }
}

/// Quotes the candidates so that each is parsed as one word. If one candidate needs quotes, all get them, because the
/// line editor inserts their common prefix.
fn replacements(candidates: Vec<Candidate>) -> Vec<Pair> {
    let is_special = |letter: char| letter.is_whitespace() || matches!(letter, '"' | '\'' | '\\');
    let needs_quotes = candidates
        .iter()
        .any(|candidate| candidate.word.contains(is_special));
    let is_only = candidates.len() == 1;

    let pair = |candidate: Candidate| {
        let mut replacement = if needs_quotes {
            go::quote(candidate.word.as_bytes())
        } else {
            candidate.word.clone()
        };
        if is_only && !candidate.is_partial() {
            replacement.push(' ');
        } else if needs_quotes {
            // The completed word can continue, so omit the closing quote.
            replacement.pop();
        }
        Pair {
            display: candidate.word,
            replacement,
        }
    };
    candidates.into_iter().map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidates_are_quoted_together() {
        let cases: &[(&[&str], &[&str])] = &[
            (&["/a/b"], &["/a/b "]),
            (&["/a/"], &["/a/"]),
            (&["/a b/"], &["\"/a b/"]),
            (&["/a b/c"], &["\"/a b/c\" "]),
            (&["/a b/c", "/a"], &["\"/a b/c", "\"/a"]),
            (&["/users' \"data"], &["\"/users' \\\"data\" "]),
        ];
        for (words, wanted) in cases {
            let candidates = words.iter().map(|word| Candidate::new(*word, "")).collect();
            let found = replacements(candidates)
                .into_iter()
                .map(|suggestion| suggestion.replacement);
            assert_eq!(found.collect::<Vec<_>>(), *wanted);
        }
    }
}
