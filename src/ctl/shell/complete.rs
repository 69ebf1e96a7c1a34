//! TAB completion in the shell: commands, flags, keys and names.

use std::time::Duration;

use clap::Command;
use rustyline::Context;
use rustyline::Helper;
use rustyline::completion::Pair;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use tokio::runtime::Runtime;

use crate::cli::complete::Choice;
use crate::cli::complete::Place;
use crate::cli::complete::shells::Typed;
use crate::client::Config;
use crate::ctl::complete;
use crate::util::go;

/// Timeout for fetching candidates from the cluster. It is short because the user is waiting.
const PATIENCE: Duration = Duration::from_millis(500);

pub struct Completer<'a> {
    pub root: &'a Command,
    pub runtime: &'a Runtime,
    pub config: Config,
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
        let Typed { words, width, .. } = Typed::read(before);
        let word = before.chars().rev().take(width);
        let start = cursor - word.map(char::len_utf8).sum::<usize>();
        Ok((start, candidates(self.choices(&words))))
    }
}

impl Completer<'_> {
    fn choices(&self, words: &[String]) -> Vec<Choice> {
        let place = Place::find(self.root, words);
        place.choices(|what| {
            let config = self.config.clone();
            let asking = complete::ask(what, &place.typed, config, PATIENCE);
            self.runtime.block_on(asking)
        })
    }
}

/// Quotes the candidates so that each is parsed as one word. If one needs quotes, all are quoted, because the editor
/// inserts their common prefix.
fn candidates(choices: Vec<Choice>) -> Vec<Pair> {
    let is_special = |letter: char| letter.is_whitespace() || matches!(letter, '"' | '\'' | '\\');
    let needs_quotes = choices
        .iter()
        .any(|choice| choice.word.contains(is_special));
    let is_only = choices.len() == 1;
    let candidate = |choice: Choice| {
        let mut replacement = match needs_quotes {
            true => go::quote(choice.word.as_bytes()),
            false => choice.word.clone(),
        };
        if is_only && !choice.is_part() {
            replacement.push(' ');
        } else if needs_quotes {
            // The word is incomplete, so omit the closing quote.
            replacement.pop();
        }
        Pair {
            display: choice.word,
            replacement,
        }
    };
    choices.into_iter().map(candidate).collect()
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
            let choices = words.iter().map(|word| Choice::new(*word, "")).collect();
            let found = candidates(choices).into_iter().map(|it| it.replacement);
            assert_eq!(found.collect::<Vec<_>>(), *wanted);
        }
    }
}
