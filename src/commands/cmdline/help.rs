//! Help and usage in the layout of etcdctl and etcdutl, written from the clap definitions.
//!
//! If a program has an `options` command, its help lists global flags only there, groups the root commands, and starts
//! with the command's description. Otherwise, help is the usage with plain lists of commands and flags.
//!
//! clap's help templates cannot change the layout of a flag's line.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Arg, Command, Parser};

use crate::definition::{COMPLETION, Kind, flags, help_flag, synopsis};
use crate::failure::Failure;
use crate::terminal::{Colour, Terminal};
use crate::voice::Voice;
use crate::{examples, terminal, voice};

/// Minimum width of the column of command names.
const NAME_WIDTH: usize = 11;

/// The heading under which the program's top-level help lists a command. Stored as the command's `display_order`.
#[derive(Clone, Copy)]
pub enum Group {
    KeyValue,
    Maintenance,
    Concurrency,
    Authentication,
    Utility,
    /// Commands that etcdctl does not have.
    Own,
}

impl Group {
    /// Returns the help heading for a group of commands that only `kv` has. Commands with this heading are hidden under
    /// etcd's program names. Returns `None` for a group that etcd's programs have too.
    pub fn own_heading(self) -> Option<&'static str> {
        matches!(self, Group::Own).then_some(voice::OWN)
    }
}

/// The headings of the command groups, in the order of the root help.
const HEADINGS: [(Group, &str); 6] = [
    (Group::KeyValue, "Key-value commands"),
    (Group::Maintenance, "Cluster maintenance commands"),
    (Group::Concurrency, "Concurrency commands"),
    (Group::Authentication, "Authentication commands"),
    (Group::Utility, "Utility commands"),
    (Group::Own, voice::OWN),
];

/// Pairs of a phrase in the help and the phrase that replaces it when the program runs as `kv`.
const KV_REPLACEMENTS: &[(&str, &str)] = &[
    ("etcdctl ", "kv ctl "),
    ("etcdutl ", "kv utl "),
    (
        "simple, table, json",
        "simple, table, wide (a table that cuts nothing), json, pretty-json, yaml",
    ),
];

/// Returns the output of `--help`: the command's description, then its usage.
pub fn help(path: &[&Command]) -> String {
    let root = path[0];
    let command = path[path.len() - 1];
    let about = command.get_long_about().or(command.get_about());
    let about = about.map(ToString::to_string).unwrap_or_default();
    let voice = Voice::of_program(root);
    let name = root.get_name();
    let about = reword(voice, about.trim_end());
    let usage = reword(voice, &usage(path));

    match (voice, has_options(root)) {
        (Voice::Etcd, false) => usage,
        (Voice::Etcd, true) => format!(
            "{about}\n\n{usage}Use \"{name} options\" for the flags of all commands, such as --endpoints.\n"
        ),
        (Voice::Own, false) => present(&format!("{about}\n\n{usage}")),
        (Voice::Own, true) => {
            // If the command has subcommands, its usage already ends with a `Use "…"` hint. Put the hint about `kv
            // options` directly below that one.
            let gap = if command.has_subcommands() { "" } else { "\n" };
            present(&format!(
                "{about}\n\n{usage}{gap}Use \"kv options\" for the flags of all commands, such as --endpoints.\n"
            ))
        }
    }
}

fn reword(voice: Voice, text: &str) -> String {
    let replacements = KV_REPLACEMENTS.iter().filter(|_| voice == Voice::Own);
    replacements.fold(text.to_string(), |text, (etcd, own)| {
        text.replace(etcd, own)
    })
}

/// Prepares a help text of `kv` for standard output. At a terminal, it is wrapped, and its headings are bold.
pub fn present(text: &str) -> String {
    let terminal = Terminal::output();
    let text = terminal::wrap(text, terminal);
    let lines: Vec<&str> = text.lines().collect();
    let painted = lines.iter().enumerate().map(|(at, line)| {
        let begins_section = at == 0 || lines[at - 1].is_empty();
        let has_entries = lines.get(at + 1).is_some_and(|next| next.starts_with("  "));
        let line = match line.starts_with(' ') {
            false if begins_section && has_entries => Terminal::paint(terminal, Colour::Bold, line),
            true if line.starts_with("  # ") => Terminal::paint(terminal, Colour::Faint, line),
            _ => line.to_string(),
        };
        line + "\n"
    });
    painted.collect()
}

/// Parses the arguments of a program that only `kv` has, by clap's rules. Its help and its errors look like those of
/// the other programs. `args` begins with the program's name, and an error is the exit code.
pub fn parse_own<T: Parser>(args: impl IntoIterator<Item = OsString>) -> Result<T, ExitCode> {
    let root = T::command();
    let name = format!("kv {}", root.get_name());
    let matches = in_own_layout(root, &name).try_get_matches_from(args);
    let error = match matches.and_then(|matches| T::from_arg_matches(&matches)) {
        Ok(parsed) => return Ok(parsed),
        Err(error) => error,
    };

    let text = error.render().to_string();
    match text.strip_prefix("error: ") {
        Some(message) => crate::print_error(Voice::Own, &Failure::error(message.trim_end())),
        None => {
            let text = text.replace("\nCommands:", "\nAvailable Commands:");
            crate::show(&present(&text.replace("\nOptions:", "\nFlags:")));
        }
    }
    Err(ExitCode::from(error.exit_code() as u8))
}

fn in_own_layout(command: Command, name: &str) -> Command {
    let examples = examples::section(name);
    // Turn off clap's line wrapping, because `present` wraps the help text.
    let layout = format!("{{about}}\n\nUsage:\n  {{usage}}\n{examples}\n{{all-args}}");
    let command = command.help_template(layout).term_width(0);
    command.mut_subcommands(|below| {
        let name = format!("{name} {}", below.get_name());
        in_own_layout(below, &name)
    })
}

/// Returns the usage text, which also follows the error about an invalid flag.
pub fn usage(path: &[&Command]) -> String {
    let command = path[path.len() - 1];
    let names: Vec<&str> = path.iter().map(|command| command.get_name()).collect();
    let name = names.join(" ");
    let mut out = format!("Usage:\n  {}\n", usage_line(&names, command));

    let voice = Voice::of_program(path[0]);
    if voice == Voice::Own && !examples::of(&name).is_empty() {
        out.push_str(&examples::section(&name));
    } else if let Some(examples) = command.get_after_help() {
        out.push_str(&format!("\nExamples:\n{examples}\n"));
    }

    let is_group = command.has_subcommands();
    let lists_globals_apart = has_options(path[0]);
    if path.len() == 1 && lists_globals_apart {
        out.push_str(&root_commands(command));
    } else if is_group {
        let commands = list(voice, voice.commands(command).collect());
        out.push_str(&format!("\nAvailable Commands:\n{commands}"));
    }

    // Omit the flags from the help of `kv adopt` and `kv archive`: the many connection flags would push the list of
    // subcommands off the screen. The help of each subcommand lists them.
    let omits_flags = name == "kv adopt" || name == "kv archive";
    let has_flags = path.len() > 1 || !lists_globals_apart;
    if has_flags && !omits_flags {
        let own = Vec::from_iter(command.get_arguments().filter(|arg| is_listed(voice, arg)));
        let mut inherited = flags(if lists_globals_apart {
            &path[1..]
        } else {
            path
        });
        inherited.retain(|flag| is_listed(voice, flag) && !own.contains(flag));
        out.push_str(&format!("\nFlags:\n{}", table(voice, &own, true)));
        if !inherited.is_empty() {
            out.push_str(&format!(
                "\nGlobal Flags:\n{}",
                table(voice, &inherited, false)
            ));
        }
    }

    if is_group {
        out.push_str(&format!(
            "\nUse \"{name} [command] --help\" for the details of a command.\n"
        ));
    }
    out
}

fn has_options(root: &Command) -> bool {
    root.find_subcommand("options").is_some()
}

/// Returns the output of `options`: the global flags.
pub fn options(root: &Command) -> String {
    let voice = Voice::of_program(root);
    let flags = Vec::from_iter(root.get_arguments().filter(|arg| is_listed(voice, arg)));
    let flags = reword(voice, &table(voice, &flags, false));
    match voice {
        Voice::Etcd => format!("The following options can be passed to any command:\n\n{flags}"),
        Voice::Own => present(&format!(
            "Each flag also has a variable, such as ETCDCTL_ENDPOINTS. The flag overrides it.\n\n\
             Flags of all commands:\n{flags}"
        )),
    }
}

fn is_listed(voice: Voice, arg: &Arg) -> bool {
    arg.get_long().is_some() && !arg.is_hide_set() && voice.has_flag(arg)
}

fn usage_line(names: &[&str], command: &Command) -> String {
    if command.has_subcommands() {
        return format!("{} [command]", names.join(" "));
    }

    let parents = names[..names.len() - 1].join(" ");
    if parents.starts_with("kv ") {
        let own = synopsis(command).replace(" [options]", "");
        return format!("{parents} {own} [flags]");
    }

    let own = command.clone().render_usage().to_string();
    let own = own.strip_prefix("Usage: ").unwrap_or(&own);
    // The usage line of `completion` has no `[flags]` suffix.
    let flags = if command.get_name() == COMPLETION {
        ""
    } else {
        " [flags]"
    };
    format!("{parents} {own}{flags}")
}

fn root_commands(root: &Command) -> String {
    let mut out = String::new();
    let voice = Voice::of_program(root);
    for (group, heading) in HEADINGS {
        let in_group = |command: &&Command| command.get_display_order() == group as usize;
        let commands = voice.commands(root).filter(in_group).collect();
        let commands = list(voice, commands);
        if !commands.is_empty() {
            out.push_str(&format!("\n{heading}\n{commands}"));
        }
    }
    out
}

/// Lists commands with their descriptions. A group also names its commands.
fn list(voice: Voice, mut commands: Vec<&Command>) -> String {
    commands.sort_by_key(|command| command.get_name());
    // `kv` separates columns by two spaces, because its line wrapping finds columns that way.
    let gap = if voice == Voice::Own { "  " } else { " " };
    let names = commands.iter().map(|command| command.get_name().len());
    let width = names.max().unwrap_or_default().max(NAME_WIDTH);

    let line = |command: &&Command| {
        let name = command.get_name();
        let about = command
            .get_about()
            .map(ToString::to_string)
            .unwrap_or_default();
        let more = if command.has_subcommands() {
            let below = Vec::from_iter(command.get_subcommands().map(Command::get_name));
            format!(": {}", below.join(", "))
        } else {
            String::new()
        };
        format!("  {name:width$}{gap}{about}{more}\n")
    };
    commands.iter().map(line).collect()
}

/// Flags in alphabetical order, with the name of their value, meaning and default.
fn table(voice: Voice, flags: &[&Arg], with_help: bool) -> String {
    let help = with_help.then(|| help_flag().help("Print this help"));
    let mut flags = Vec::from_iter(flags.iter().copied().chain(&help));
    flags.sort_by_key(|flag| flag.get_long());

    let widths = flags.iter().map(|flag| left_column(flag).len());
    let width = widths.max().unwrap_or_default();
    // If the names take more than half of the terminal, each description goes below its flag.
    let terminal = Terminal::output().filter(|_| voice == Voice::Own);
    let is_narrow = terminal.is_some_and(|terminal| width > terminal.width / 2);

    let line = |flag: &Arg| {
        let left = left_column(flag);
        let right = description(flag);
        let line = if is_narrow {
            format!("{left}\n          {right}")
        } else {
            format!("{left:width$}   {right}")
        };
        format!("{}\n", line.trim_end())
    };
    flags.into_iter().map(line).collect()
}

fn left_column(flag: &Arg) -> String {
    let short = flag.get_short().map(|letter| format!("-{letter},"));
    let name = flag.get_long().unwrap_or_default();
    let value = match flag.get_value_names() {
        Some([value, ..]) if Kind::of(flag) != Kind::Bool => value.as_str(),
        _ => "",
    };

    let column = format!("  {:3} --{name} {value}", short.unwrap_or_default());
    column.trim_end().into()
}

/// Returns a flag's help text with its default value. Like pflag, omits a zero default.
pub(crate) fn description(flag: &Arg) -> String {
    let text = flag.get_help().map(ToString::to_string).unwrap_or_default();
    let defaults = flag.get_default_values();
    let values: Vec<String> = defaults
        .iter()
        .map(|value| value.to_string_lossy().into_owned())
        .collect();
    let value = values.join(",");

    let shown = match Kind::of(flag) {
        _ if values.is_empty() => return text,
        Kind::Bool if value == "false" => return text,
        Kind::Int | Kind::Uint | Kind::Float if value == "0" => return text,
        Kind::Duration if value == "0s" => return text,
        Kind::Text if value.is_empty() => return text,
        Kind::Text => format!("{value:?}"),
        Kind::List => format!("[{value}]"),
        _ => value,
    };
    format!("{text} (default {shown})")
}
