//! Reads the flags, names and usage lines of commands from their clap definitions.

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::{Arg, ArgAction, Command};
use kv_text::go;
use kv_text::units::Unit;

use crate::voice::Voice;

/// The help heading of an argument that the command expects, but whose absence it handles itself.
pub const EXPECTED: &str = "Expected arguments";

pub(crate) const HELP: &str = "help";
pub(crate) const COMPLETION: &str = "completion";

/// The types a flag can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Bool,
    Int,
    Uint,
    Float,
    Duration,
    Text,
    List,
}

impl Kind {
    pub fn of(flag: &Arg) -> Kind {
        let value = flag.get_value_parser().type_id();
        match flag.get_action() {
            ArgAction::SetTrue | ArgAction::Help => Kind::Bool,
            ArgAction::Append => Kind::List,
            // Such a flag has its own parser.
            _ if value_name(flag) == Some("SIZE") => Kind::Text,
            _ if value == TypeId::of::<bool>() => Kind::Bool,
            _ if value == TypeId::of::<i64>() => Kind::Int,
            _ if value == TypeId::of::<u64>() => Kind::Uint,
            _ if value == TypeId::of::<f64>() => Kind::Float,
            _ if value == TypeId::of::<Duration>() => Kind::Duration,
            _ => Kind::Text,
        }
    }

    /// Validates a value and normalises it for clap.
    pub fn values(self, value: &OsStr) -> Result<Vec<OsString>, String> {
        let text = value.to_string_lossy();
        Ok(match self {
            Kind::Bool => vec![go::parse_bool(&text)?.to_string().into()],
            Kind::Int => vec![go::parse_int(&text, 0)?.to_string().into()],
            Kind::Uint => vec![go::parse_uint(&text, 0)?.to_string().into()],
            Kind::Float => vec![go::parse_float(&text)?.to_string().into()],
            Kind::Duration => {
                go::parse_duration(&text)?;
                vec![value.into()]
            }
            Kind::Text => vec![value.into()],
            Kind::List => go::split_csv(&text)?
                .into_iter()
                .map(OsString::from)
                .collect(),
        })
    }
}

fn value_name(flag: &Arg) -> Option<&str> {
    Some(flag.get_value_names()?.first()?.as_str())
}

/// Like [`Kind::values`]. As `kv`, a size or a time can have a unit.
pub fn values(flag: &Arg, value: &OsStr, voice: Voice) -> Result<Vec<OsString>, String> {
    let kind = Kind::of(flag);
    let unit = match (voice, kind, value_name(flag)) {
        (Voice::Own, Kind::Duration, _) => Unit::Duration,
        (Voice::Own, _, Some("BYTES")) => Unit::Bytes,
        (Voice::Own, _, Some("SECONDS")) => Unit::Seconds,
        (Voice::Own, _, Some("MILLISECONDS")) => Unit::Milliseconds,
        _ => return kind.values(value),
    };
    kind.values(unit.to_plain(&value.to_string_lossy())?.as_ref())
}

/// Returns the flags of the last command in `path`: its own, and the global flags of its parents.
pub fn flags<'a>(path: &[&'a Command]) -> Vec<&'a Arg> {
    let last = path.len() - 1;
    let voice = Voice::of_program(path[0]);
    let all = path.iter().enumerate().flat_map(|(level, command)| {
        let flags = command
            .get_arguments()
            .filter(move |arg| arg.get_long().is_some() && voice.has_flag(arg));
        flags.filter(move |flag| level == last || flag.is_global_set())
    });
    all.collect()
}

/// Returns the full name of a command, such as `kv ctl lease grant`.
pub fn names(path: &[&Command]) -> String {
    let names: Vec<&str> = path.iter().map(|command| command.get_name()).collect();
    names.join(" ")
}

/// Returns a command's usage line without its label, and without a remark in parentheses.
pub(crate) fn synopsis(command: &Command) -> String {
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage: ");
    usage.split(" (").next().unwrap_or_default().into()
}

/// Returns the placeholders in a usage line: `key` and `range_end` for `get [options] <key> [range_end]`.
pub(crate) fn placeholders(usage: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut rest = usage;
    while let Some(start) = rest.find(['<', '[']) {
        let inside = &rest[start + 1..];
        let end = inside.find(['>', ']']).unwrap_or(inside.len());
        let name = inside[..end].to_string();
        if !matches!(&name[..], "options" | "OPTIONS" | "flags" | "--") {
            names.push(name);
        }
        rest = &inside[end..];
    }
    names
}

/// Returns how many positional arguments a command expects.
pub fn arity(command: &Command) -> RangeInclusive<usize> {
    let all = || command.get_positionals();
    let expected =
        all().filter(|arg| arg.is_required_set() || arg.get_help_heading() == Some(EXPECTED));
    let has_list = all().any(|arg| Kind::of(arg) == Kind::List);
    expected.count()..=if has_list { usize::MAX } else { all().count() }
}

/// Returns the flag that every command has.
pub(crate) fn help_flag() -> Arg {
    Arg::new("help")
        .long("help")
        .short('h')
        .action(ArgAction::SetTrue)
}
