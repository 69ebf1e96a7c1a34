//! `watch --interactive`: starts a watch for each line of standard input.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;

use clap::{CommandFactory, Parser};
use kv_api::etcdserverpb::WatchCreateRequest;
use kv_cmdline::{Failure, parse};
use kv_context::Context;
use kv_runtime::{task, threads};
use tokio::sync::mpsc;

use super::printer::Printer;
use super::{Variables, Watch};
use crate::input;

/// Lines are executed one at a time, so reading further ahead would only use memory.
const QUEUED_LINES: usize = 1;

/// A line of interactive input.
#[derive(Debug, Parser)]
#[command(name = "watch")]
struct Line {
    #[command(flatten)]
    watch: Watch,
}

/// Reads watch commands from standard input. As in etcdctl, end of input is an error.
pub(super) async fn run(variables: Variables, context: &mut Context) -> Result<(), Failure> {
    let stream = context
        .client_without_timeout()
        .await?
        .with_required_leader()
        .watch();
    let mut lines = lines(context)?;
    let mut watches = task::Set::default();

    loop {
        let line = tokio::select! {
            line = lines.recv() => line,
            Some(ended) = watches.join_next() => {
                if let Ok(Err(failure)) = ended {
                    return Err(failure);
                }
                continue;
            }
        };
        let Some(line) = line else {
            return Err(Failure::input("error reading watch request line: EOF"));
        };

        match instruction(&line, &variables)? {
            Instruction::Watch(request, command) => {
                let printer = Printer::new(&request, context)?;
                let watcher = stream.start(request)?;
                watches.spawn("print events", printer.follow(watcher, command));
            }
            Instruction::Progress => stream.request_progress(),
            Instruction::Invalid(text) => kv_cmdline::remark(text),
        }
    }
}

/// Reads lines of standard input on a separate thread, because a blocking read cannot be cancelled.
fn lines(context: &mut Context) -> io::Result<mpsc::Receiver<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel(QUEUED_LINES);
    let mut input = context.input();
    threads::spawn("input", move || {
        while let Ok(line) = input::line(&mut input) {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    })?;
    Ok(receiver)
}

enum Instruction {
    Watch(WatchCreateRequest, Vec<OsString>),
    Progress,
    Invalid(String),
}

fn instruction(line: &[u8], variables: &Variables) -> Result<Instruction, Failure> {
    let words = input::words(line)?;
    let line = String::from_utf8_lossy(line);
    let Some(name) = words.first() else {
        return Ok(Instruction::Invalid(format!(
            "Invalid command: {line} (watch and progress supported)"
        )));
    };

    match &name[..] {
        b"watch" if words.len() < 2 && variables.key.is_empty() => Ok(Instruction::Invalid(
            format!("Invalid command {line} (command type or key is not provided)"),
        )),
        b"watch" => {
            let words: Vec<OsString> = words[1..].iter().cloned().map(OsString::from_vec).collect();
            let command = Line::command();
            let mut parsed = parse::Line::new(vec![&command]);
            parse::read_flags(&mut parsed, words).map_err(Failure::args)?;
            let watch: Line = parsed.to_command().map_err(Failure::args)?;
            let (words, command) = watch.watch.words(parsed.dash, variables)?;
            Ok(match watch.watch.request(words) {
                Ok(request) => Instruction::Watch(request, command),
                Err(why) => Instruction::Invalid(format!("Invalid command {line} ({why})")),
            })
        }
        b"progress" => Ok(Instruction::Progress),
        _ => Ok(Instruction::Invalid(format!(
            "Invalid command {line} (only support watch)"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str, key: &str) -> Result<Instruction, Failure> {
        let variables = Variables {
            key: key.into(),
            range_end: String::new(),
        };
        instruction(line.as_bytes(), &variables)
    }

    #[test]
    fn watch_lines_are_split_into_range_and_command() {
        let Ok(Instruction::Watch(request, command)) =
            parse("watch --rev=3 'a b' c -- echo -n x", "")
        else {
            panic!("a watch");
        };
        assert_eq!(
            (&request.key[..], &request.range_end[..]),
            (&b"a b"[..], &b"c"[..])
        );
        assert_eq!(request.start_revision, 3);
        assert_eq!(command, ["echo", "-n", "x"]);
        assert!(matches!(parse("progress", ""), Ok(Instruction::Progress)));
    }

    #[test]
    fn bad_watch_lines_are_explained() {
        let complaints = [
            ("", "Invalid command:  (watch and progress supported)"),
            ("foo", "Invalid command foo (only support watch)"),
            (
                "watch",
                "Invalid command watch (command type or key is not provided)",
            ),
            (
                "watch -- echo",
                "Invalid command watch -- echo (bad number of arguments)",
            ),
            (
                "watch a b --prefix",
                "Invalid command watch a b --prefix (`range_end` and `--prefix` are mutually exclusive)",
            ),
        ];
        for (line, wanted) in complaints {
            let Ok(Instruction::Invalid(text)) = parse(line, "") else {
                panic!("a complaint about {line}");
            };
            assert_eq!(text, wanted);
        }
        let failures = [
            (
                "watch foo --",
                "",
                "bad number of arguments (found separator --, but no commands)",
            ),
            ("watch --prefix", "", "bad number of arguments"),
            (
                "watch a",
                "k",
                "bad number of arguments (found conflicting environment key)",
            ),
            ("watch --nosuch a", "", "unknown flag: --nosuch"),
        ];
        for (line, key, wanted) in failures {
            let failure = parse(line, key).err();
            assert_eq!(failure, Some(Failure::args(wanted)), "{line}");
        }
    }
}
