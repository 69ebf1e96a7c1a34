//! Parses a command line by the rules of pflag and cobra, and normalises it for clap.
//!
//! etcdctl accepts any unambiguous prefix of a command name, flags in any position, `--switch=false`, and combined
//! shorthands and values. Its error messages are fixed. The clap definitions only supply the flags and their types;
//! this module applies the rules.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::ops::RangeInclusive;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use clap::{Arg, ArgAction, Command, FromArgMatches};
use kv_text::go;

use crate::definition::{Kind, arity, flags, help_flag, names};
use crate::failure::Failure;
use crate::help;
use crate::voice::Voice;

/// A parsed command line.
#[derive(Debug)]
pub struct Line<'a> {
    /// The program and its subcommands, outermost first.
    pub path: Vec<&'a Command>,
    /// The values of the flags that were given, by long name, checked against their types.
    pub flags: BTreeMap<String, Vec<OsString>>,
    pub words: Vec<OsString>,
    /// Number of positional arguments before `--`.
    pub dash: Option<usize>,
    /// True if the line ends at a group of commands. A program that also runs without a command clears this.
    pub lacks_command: bool,
}

impl<'a> Line<'a> {
    /// Returns the line of a command without flags and arguments.
    pub fn new(path: Vec<&'a Command>) -> Line<'a> {
        Line {
            lacks_command: path[path.len() - 1].has_subcommands(),
            path,
            flags: BTreeMap::new(),
            words: Vec::new(),
            dash: None,
        }
    }

    /// Lets clap fill in the program's type. This fails only for rules that this module does not check.
    pub fn to_command<T: FromArgMatches>(&self) -> Result<T, String> {
        let matches = self.path_only().try_get_matches_from(self.normal());
        let command = matches.and_then(|matches| T::from_arg_matches(&matches));
        command.map_err(|error| {
            error
                .to_string()
                .trim_start_matches("error: ")
                .trim_end()
                .into()
        })
    }

    /// Returns the program without the commands that the line does not name. clap would copy the global flags into each
    /// of them, which takes longer than a request.
    fn path_only(&self) -> Command {
        let parents = self.path.iter().rev().skip(1);
        parents.fold(self.command().clone(), |command, parent| {
            Command::new(parent.get_name().to_string())
                .disable_help_subcommand(true)
                .args(parent.get_arguments())
                .subcommand(command)
        })
    }

    /// Returns the arguments for clap: full names, one value per flag, positional arguments after `--`.
    pub fn normal(&self) -> Vec<OsString> {
        let names = self.path.iter().map(|command| command.get_name().into());
        let mut line: Vec<OsString> = names.collect();

        let flags = flags(&self.path);
        for (name, values) in self.flags.iter().filter(|(name, _)| *name != "help") {
            let is_switch = flags.iter().any(|flag| {
                flag.get_long() == Some(name) && matches!(flag.get_action(), ArgAction::SetTrue)
            });
            if is_switch {
                line.extend((values[0] == "true").then(|| format!("--{name}").into()));
                continue;
            }
            line.extend(values.iter().map(|value| long_flag(name, value)));
        }

        line.push("--".into());
        // etcd's tools ignore extra arguments.
        let most = *arity(self.command()).end();
        line.extend(self.words.iter().take(most).cloned());
        line
    }

    /// Returns true if the line has `--help`, or lacks a command.
    pub fn shows_help(&self) -> bool {
        let help = self.flags.get("help");
        self.lacks_command || help.is_some_and(|values| values[0] == "true")
    }

    /// Returns the innermost subcommand.
    pub fn command(&self) -> &Command {
        self.path[self.path.len() - 1]
    }
}

/// Returns the argument `--name=value`.
pub fn long_flag(name: &str, value: &OsStr) -> OsString {
    OsString::from_iter([format!("--{name}=").as_ref(), value])
}

/// Why the flags of a command line are invalid.
#[derive(Debug, thiserror::Error)]
pub enum FlagError {
    /// An unknown long flag, with its name.
    #[error("unknown flag: --{0}")]
    Unknown(String),
    /// An unknown letter, and the letters from there on.
    #[error("unknown shorthand flag: '{0}' in -{1}")]
    UnknownShorthand(char, String),
    /// Invalid syntax, or a missing or invalid value, with the message.
    #[error("{0}")]
    Invalid(String),
}

/// Parses a command line. The first argument is the program name and is skipped.
pub fn parse<'a>(root: &'a Command, args: &[OsString]) -> Result<Line<'a>, Failure> {
    let (mut line, rest) = find_command(root, args)?;
    read_flags(&mut line, rest).map_err(|error| flag_error(&line, &error))?;
    Ok(line)
}

/// The first step of [`parse`]. Also returns the arguments that are left for [`read_flags`].
pub fn find_command<'a>(
    root: &'a Command,
    args: &[OsString],
) -> Result<(Line<'a>, Vec<OsString>), Failure> {
    let voice = Voice::of_program(root);
    let mut path = vec![root];
    let mut rest = args.get(1..).unwrap_or_default().to_vec();
    while let Some(at) = first_word(&rest, &flags(&path)) {
        let Some(command) = find(voice, path[path.len() - 1], &rest[at]) else {
            break;
        };
        rest.remove(at);
        path.push(command);
    }

    let line = Line::new(path);
    // For an unknown subcommand below the top level, etcd's tools print the help and succeed.
    let strict = line.path.len() == 1 || (voice == Voice::Own && line.command().has_subcommands());
    if strict && let Some(at) = first_word(&rest, &flags(&line.path)) {
        return Err(unknown_command(&line.path, &rest[at]));
    }
    Ok((line, rest))
}

/// Returns the index of the first argument that is neither a flag nor a flag's value.
pub fn first_word(args: &[OsString], flags: &[&Arg]) -> Option<usize> {
    let mut at = 0;
    while at < args.len() {
        let bytes = args[at].as_bytes();
        match bytes {
            b"--" => return None,
            [b'-', b'-', name @ ..] if !name.contains(&b'=') => {
                at += usize::from(!is_switch(flags, |flag| {
                    flag.get_long().is_some_and(|long| long.as_bytes() == name)
                }));
            }
            [b'-', letter] if *letter != b'-' => {
                at += usize::from(!is_switch(flags, |flag| {
                    flag.get_short() == Some(*letter as char)
                }));
            }
            [b'-', _, ..] | [] => {}
            _ => return Some(at),
        }
        at += 1;
    }
    None
}

/// Returns true if the flag is known and takes no value. Every command has `--help`.
fn is_switch(flags: &[&Arg], named: impl Fn(&Arg) -> bool) -> bool {
    named(&help_flag())
        || flags
            .iter()
            .any(|flag| named(flag) && Kind::of(flag) == Kind::Bool)
}

/// Finds a subcommand by its name, an alias, or an unambiguous prefix.
pub(crate) fn find<'a>(voice: Voice, parent: &'a Command, word: &OsStr) -> Option<&'a Command> {
    let word = word.to_str()?;
    let known = parent.get_subcommands();
    let names = |command: &&'a Command| command.get_name_and_visible_aliases();
    let exact = known
        .filter(|command| voice.has_command(command))
        .find(|command| command.get_name() == word || command.get_all_aliases().any(|a| a == word));

    let mut beginning = voice
        .commands(parent)
        .filter(|command| names(command).iter().any(|name| name.starts_with(word)));
    let only = beginning.next().filter(|_| beginning.next().is_none());
    exact.or(only)
}

/// Fails if a required flag is missing.
pub fn check_required(line: &Line<'_>) -> Result<(), Failure> {
    let required = flags(&line.path).into_iter();
    let names = required
        .filter(|flag| flag.is_required_set())
        .filter_map(Arg::get_long);
    let missing = names.filter(|name| !line.flags.contains_key(*name));
    let mut missing: Vec<String> = missing.map(|name| format!("{name:?}")).collect();
    if missing.is_empty() {
        return Ok(());
    }

    missing.sort();
    Err(usage_error(
        line,
        format_args!("required flag(s) {} not set", missing.join(", ")),
    ))
}

/// As `kv`, fails if there are more arguments than the command has fields for. etcd's tools ignore most of them, so
/// `put msg hello world` stores `hello`.
pub fn check_extra_words(line: &Line<'_>) -> Result<(), Failure> {
    let voice = Voice::of_program(line.path[0]);
    let name = names(&line.path);
    limit_words(voice, &name, &line.words, arity(line.command()))
}

/// Like [`check_extra_words`], for the command `name` that receives its arguments as a list.
pub fn limit_words(
    voice: Voice,
    name: &str,
    words: &[OsString],
    arity: RangeInclusive<usize>,
) -> Result<(), Failure> {
    let (required, allowed) = arity.into_inner();
    if voice == Voice::Etcd || words.len() <= allowed {
        return Ok(());
    }
    if allowed == 0 {
        return Err(Failure::args(format!("`{name}` takes no arguments")));
    }

    // Suggest quoting the last required argument, which most likely contains spaces: the value of `put`, or the key of
    // `get`.
    let rest = words[required.saturating_sub(1)..].join(OsStr::new(" "));
    let quoted = rest.to_string_lossy().replace('\'', r"'\''");
    let message = format!(
        "too many arguments: `{name}` takes at most {allowed}, but got {}",
        words.len()
    );
    let hint = format!("If this is one argument, put it in quotes:  '{quoted}'");
    Err(Failure::args(message).with_hint(&hint))
}

/// Returns cobra's error for a command that takes exactly one argument.
pub fn not_one_argument(line: &Line<'_>) -> Failure {
    let count = line.words.len();
    usage_error(line, format!("accepts 1 arg(s), received {count}"))
}

/// Builds a usage error. Under etcd's names it includes the usage; as `kv` it points to `--help`.
pub fn usage_error(line: &Line<'_>, message: impl fmt::Display) -> Failure {
    let failure = Failure::from(message.to_string());
    if Voice::of_program(line.path[0]) == Voice::Etcd {
        return failure.with_usage(format!("{}\n", help::usage(&line.path)));
    }
    let name = names(&line.path);
    failure.with_usage(format!("  `{name} --help` shows how it is used.\n"))
}

/// Builds the usage error for invalid flags. As `kv`, it suggests what the user may have meant.
fn flag_error(line: &Line<'_>, error: &FlagError) -> Failure {
    let known = || flags(&line.path).into_iter().filter_map(Arg::get_long);
    let has_endpoints = known().any(|name| name == "endpoints");
    let likely = match error {
        _ if Voice::of_program(line.path[0]) == Voice::Etcd => None,
        FlagError::Unknown(name) if has_endpoints && (name == "host" || name == "port") => {
            Some("  To select a server:  --endpoints=HOST:PORT\n".into())
        }
        FlagError::Unknown(name) => {
            closest(name, known()).map(|name| format!("  Did you mean --{name}?\n"))
        }
        FlagError::UnknownShorthand(..) => {
            Some("  If this is an argument and not a flag, write -- before it.\n".into())
        }
        FlagError::Invalid(_) => None,
    };

    let mut failure = usage_error(line, error);
    failure.usage.insert_str(0, &likely.unwrap_or_default());
    failure
}

/// Returns the known name that a misspelled word most likely stands for.
///
/// Two wrong letters are allowed: one in short words, and more in long ones, such as `initial_advertise_peer_urls`.
pub fn closest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let distances = known
        .into_iter()
        .map(|name| (strsim::osa_distance(word, name), name));
    let (distance, name) = distances.min_by_key(|(distance, _)| *distance)?;
    let allowed = if word.len() <= 4 {
        1
    } else {
        (word.len() / 6).max(2)
    };
    (distance <= allowed && distance < word.len()).then_some(name)
}

/// Returns the command that does what `word` does in other tools.
pub fn synonym(word: &str) -> Option<&'static str> {
    match word {
        "delete" | "remove" | "rm" => Some("del"),
        "edit" => Some("put"),
        "get" => Some("range"),
        _ => None,
    }
}

fn unknown_command(path: &[&Command], word: &OsStr) -> Failure {
    let root = path[path.len() - 1];
    let name = names(path);
    let word = word.to_string_lossy();
    let voice = Voice::of_program(path[0]);
    let mut message = format!(
        "unknown command {} for \"{name}\"",
        go::quote(word.as_bytes())
    );

    let likely: Vec<&str> = voice
        .commands(root)
        .map(Command::get_name)
        // As in cobra, `help` is never suggested.
        .filter(|name| *name != "help")
        .filter(|name| {
            let word = word.to_lowercase();
            let name = name.to_lowercase();
            let is_synonym = voice == Voice::Own && synonym(&word) == Some(&name);
            is_synonym || strsim::levenshtein(&word, &name) <= 2 || name.starts_with(&word)
        })
        .collect();
    if !likely.is_empty() {
        message += &format!("\n\nDid you mean this?\n\t{}\n", likely.join("\n\t"));
    }

    let failure = Failure::error(message).with_usage(format!("Run '{name} --help' for usage.\n"));
    failure.with_hint(match (&name[..], &word[..]) {
        ("kv ctl" | "kv ctl snapshot", "restore") => {
            "Snapshots are restored without a server:  kv utl snapshot restore FILE --data-dir=NEW"
        }
        ("kv ctl snapshot", "status") => {
            "Snapshots are checked without a server:  kv utl snapshot status FILE -w table"
        }
        _ => "",
    })
}

/// Reads flags and positional arguments in any order. All arguments after `--` are positional.
pub fn read_flags(line: &mut Line<'_>, args: Vec<OsString>) -> Result<(), FlagError> {
    let help = help_flag();
    let mut known = flags(&line.path);
    known.push(&help);

    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        match arg.as_bytes() {
            b"--" => {
                line.dash = Some(line.words.len());
                line.words.extend(args);
                return Ok(());
            }
            [b'-', b'-', ..] => read_long(line, &known, &arg, &mut args)?,
            [b'-', _, ..] => read_short(line, &known, &arg, &mut args)?,
            _ => line.words.push(arg),
        }
    }
    Ok(())
}

fn read_long(
    line: &mut Line<'_>,
    known: &[&Arg],
    arg: &OsStr,
    args: &mut impl Iterator<Item = OsString>,
) -> Result<(), FlagError> {
    let bytes = &arg.as_bytes()[2..];
    if matches!(bytes[0], b'-' | b'=') {
        return Err(FlagError::Invalid(format!(
            "bad flag syntax: {}",
            arg.display()
        )));
    }

    let (name, value) = match bytes.iter().position(|byte| *byte == b'=') {
        Some(at) => (
            &bytes[..at],
            Some(OsStr::from_bytes(&bytes[at + 1..]).to_owned()),
        ),
        None => (bytes, None),
    };

    let name = String::from_utf8_lossy(name);
    let flag = known.iter().find(|flag| flag.get_long() == Some(&name));
    let flag = flag.ok_or_else(|| FlagError::Unknown(name.to_string()))?;

    let value = match value {
        Some(value) => value,
        None if Kind::of(flag) == Kind::Bool => "true".into(),
        None => args
            .next()
            .ok_or_else(|| FlagError::Invalid(format!("flag needs an argument: --{name}")))?,
    };
    set(line, &name, flag, value)
}

fn read_short(
    line: &mut Line<'_>,
    known: &[&Arg],
    arg: &OsStr,
    args: &mut impl Iterator<Item = OsString>,
) -> Result<(), FlagError> {
    let mut letters = &arg.as_bytes()[1..];
    while let [letter, rest @ ..] = letters {
        let letter = *letter as char;
        let joined = String::from_utf8_lossy(letters);
        let flag = known.iter().find(|flag| flag.get_short() == Some(letter));
        let flag = flag.ok_or_else(|| FlagError::UnknownShorthand(letter, joined.to_string()))?;

        let value = match rest {
            [b'=', value @ ..] if !value.is_empty() => Some(OsStr::from_bytes(value).to_owned()),
            _ if Kind::of(flag) == Kind::Bool => None,
            [] => Some(args.next().ok_or_else(|| {
                FlagError::Invalid(format!("flag needs an argument: '{letter}' in -{joined}"))
            })?),
            value => Some(OsStr::from_bytes(value).to_owned()),
        };

        let name = flag.get_long().unwrap_or_default();
        letters = if value.is_some() { &[] } else { rest };
        set(line, name, flag, value.unwrap_or("true".into()))?;
    }
    Ok(())
}

/// Records a flag's value. A repeated flag replaces the earlier value, except that list flags append.
fn set(line: &mut Line<'_>, name: &str, flag: &Arg, value: OsString) -> Result<(), FlagError> {
    let kind = Kind::of(flag);
    let voice = Voice::of_program(line.path[0]);
    let values = crate::definition::values(flag, &value, voice).map_err(|why| {
        let short = flag.get_short().map(|letter| format!("-{letter}, "));
        let shown = go::quote(value.as_bytes());
        let label = format!("{}--{name}", short.unwrap_or_default());
        FlagError::Invalid(format!(
            "invalid argument {shown} for \"{label}\" flag: {why}"
        ))
    })?;

    let known = line.flags.entry(name.to_string()).or_default();
    if kind != Kind::List {
        known.clear();
    }
    known.extend(values);
    Ok(())
}

/// Converts arguments to bytes. They need not be UTF-8.
pub fn bytes(words: Vec<OsString>) -> Vec<Vec<u8>> {
    words.into_iter().map(OsString::into_vec).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_names_are_recognised() {
        let known = ["ctl", "get", "server", "put", "initial-advertise-peer-urls"];
        let cases = [
            ("gte", Some("get")),
            ("sevrer", Some("server")),
            ("ctrl", Some("ctl")),
            ("initial_advertise_peer_urls", Some(known[4])),
            ("zebra", None),
            ("x", None),
        ];
        for (word, meant) in cases {
            assert_eq!(closest(word, known), meant, "{word}");
        }
    }

    #[test]
    fn arguments_are_ignored_if_the_command_takes_none() {
        let takes = Command::new("put").arg(Arg::new("key"));
        let root = Command::new("etcdctl").subcommands([takes, Command::new("list")]);
        for (name, left) in [("put", 1), ("list", 0)] {
            let typed = ["etcdctl", name, "x"].map(OsString::from);
            let line = parse(&root, &typed).expect("good words").normal();
            assert_eq!(line.len(), 3 + left, "{line:?}");
        }
    }
}
