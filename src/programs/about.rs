//! Top-level commands of `kv`: help, version, completion scripts and manual pages.

use std::ffi::OsString;
use std::process::ExitCode;

use kv_cmdline::complete::shells;
use kv_cmdline::{Failure, Voice, examples, help, parse};

use super::{manual, reference};
use crate::programs;

const HELP: &str = "\
kv: a distributed key-value store, compatible with etcd 3.7

Usage:
  kv <command> [arguments]

Examples:
  kv server
  # Then, in another terminal:
  kv put greeting hello
  kv get greeting

Everyday commands (all: kv ctl --help):
  put, get, del, keys  Write, read, delete and list keys
  watch                Print changes as they happen
  lock, elect          Run a command under a lock, or elect a leader
  history, log, blame  Show who changed what, and when
  undo                 Undo the changes of a key, or of a prefix
  shell                Type commands, with history and completion
  status, health       Show the state of each member
  doctor               Find problems, and suggest a fix for each
  top, du              Show the load, and what uses the space
  console              Browse keys, history and members in a web page
  backup, restore      Save all data to a file, and create a member from it

Programs:
  server       Run a member of a cluster, or a single server (like etcd)
  ctl          Command line client (like etcdctl); the word ctl is optional
  utl          Work with snapshots and stopped members (like etcdutl)
  adopt        Move from etcd to kv, and back
  archive      Back up continuously, and restore to any second
  proxy        Proxy between a cluster and many clients
  bench        Measure the performance of a cluster (like benchmark)
  cert         Create the key of a cluster, and certificates for its clients
  local        Run a cluster on this machine, for learning and for tests
  discovery    Let the members of a new cluster find each other
  completions  Print the completion script for bash, zsh, fish or powershell
  man          Print a manual page: kv man | man -l -

Use \"kv <command> --help\" for examples, and \"kv --version\" for the version.
";

/// First arguments that [`main`] handles.
const COMMANDS: &[&str] = &[
    "--help",
    "-h",
    "help",
    "--version",
    "-V",
    "version",
    "man",
    "completion",
    "completions",
];

/// Returns true if `word` is a top-level command or flag of `kv`, such as `help` or `--version`.
pub(crate) fn is_command(word: &str) -> bool {
    COMMANDS.contains(&word)
}

/// Runs a top-level command. Any other word is reported as an unknown command.
pub(crate) fn main(word: &str, words: &[OsString]) -> ExitCode {
    match (word, words) {
        ("--help" | "-h" | "help", _) => print(help::present(HELP).as_bytes()),
        ("man" | "completions", [flag]) if flag == "--help" || flag == "-h" => {
            let root = programs::definitions("kv");
            let mut command = root.find_subcommand(word).expect("defined there").clone();
            let about = command.get_about().cloned().unwrap_or_default();
            let usage = command.render_usage().to_string().replace(": ", ":\n  kv ");
            let examples = examples::section(word);
            print(help::present(&format!("{about}\n\n{usage}\n{examples}")).as_bytes())
        }
        ("--version" | "-V" | "version", _) => {
            print(concat!("kv ", env!("CARGO_PKG_VERSION"), " (etcd 3.7.5)\n").as_bytes())
        }
        ("man", [] | [_]) => match manual::page(&program_name(words)) {
            Some(page) => print(page.as_bytes()),
            None => usage_error(&format!(
                "unknown manual page: use one of {}",
                programs::NAMES.join(", ")
            )),
        },
        ("completions", [shell, rest @ ..]) if rest.len() < 2 => {
            let name = program_name(rest);
            let script = shells::script(&shell.to_string_lossy(), &name);
            match script.filter(|_| programs::NAMES.contains(&&name[..])) {
                Some(script) => print(script.as_bytes()),
                None => usage_error(
                    "unknown shell or program: use bash, zsh, fish or powershell, and kv, etcd, etcdctl, etcdutl or benchmark",
                ),
            }
        }
        ("completions", _) => {
            usage_error("completions needs a shell: bash, zsh, fish or powershell")
        }
        (reference::COMMAND, []) => print(format!("{:#}\n", reference::tables()).as_bytes()),
        (other, _) => usage_error(&format!("unknown command {other:?}{}", suggestion(other))),
    }
}

/// Returns the program name in the first argument, or `kv` if there are no arguments.
fn program_name(words: &[OsString]) -> String {
    let name = words
        .first()
        .map(|name| name.to_string_lossy().into_owned());
    name.unwrap_or_else(|| "kv".into())
}

/// Returns a "Did you mean" line with the program or subcommand closest to `word`, or an empty string.
fn suggestion(word: &str) -> String {
    let family = programs::family();
    let programs = family.iter().flat_map(|(name, program)| {
        let below = program.get_subcommands().map(move |command| {
            let command = command.get_name();
            (command, format!("kv {name} {command}"))
        });
        std::iter::once((*name, format!("kv {name}"))).chain(below)
    });
    let known: Vec<(&str, String)> = programs.collect();

    let names = known.iter().map(|(name, _)| *name);
    let completed = names
        .clone()
        .find(|name| word.len() > 2 && name.starts_with(word));
    let closest = parse::synonym(word).or(completed);
    let closest = closest.or_else(|| parse::closest(word, names));
    let line = closest.and_then(|closest| known.iter().find(|(name, _)| *name == closest));
    line.map_or(String::new(), |(_, line)| {
        format!("\nDid you mean `{line}`?")
    })
}

fn print(bytes: &[u8]) -> ExitCode {
    kv_cmdline::end(Voice::Own, kv_cmdline::write_unescaped(bytes))
}

fn usage_error(message: &str) -> ExitCode {
    let usage = "Run 'kv --help' for usage.\n".into();
    kv_cmdline::end(Voice::Own, Err(Failure::error(message).with_usage(usage)))
}
