//! Manual pages, one per executable name.
//!
//! `man/sections/` has the written text of each page. A line `.\" generate WHAT PROGRAM` in it stands for the options or
//! the commands of a program, which are rendered from its definitions.

use std::io;

use clap::{Arg, Command};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use kv_cmdline::Voice;
use kv_server::flags;
use kv_server::flags::Support;

use crate::programs;

/// Which options and commands of a program a page lists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Those that etcd's program has.
    Etcd,
    /// Those that etcd's program does not have.
    Additions,
    All,
}

/// Returns the roff source of a program's page, or `None` for an unknown name.
pub(crate) fn page(name: &str) -> Option<String> {
    let written = match name {
        "kv" => include_str!("../../man/sections/kv.roff"),
        "etcd" => include_str!("../../man/sections/etcd.roff"),
        "etcdctl" => include_str!("../../man/sections/etcdctl.roff"),
        "etcdutl" => include_str!("../../man/sections/etcdutl.roff"),
        "benchmark" => include_str!("../../man/sections/benchmark.roff"),
        _ => return None,
    };

    let title = name.to_uppercase();
    let source = concat!("kv ", env!("CARGO_PKG_VERSION"));
    let mut page = Roff::new()
        .control("TH", [title.as_str(), "1", "\"\"", source])
        .render();

    for line in written.lines() {
        page += &match line.strip_prefix(".\\\" generate ") {
            Some(request) => generate(request).expect("the request names a known program"),
            None => format!("{line}\n"),
        };
    }
    Some(page)
}

/// Renders a request such as `options kv bench`. Returns `None` if it is invalid.
fn generate(request: &str) -> Option<String> {
    let (what, path) = request.split_once(' ')?;
    let (program, scope) = match path.strip_prefix("kv ") {
        Some(name) => {
            let mut family = programs::family().into_iter();
            let (_, program) = family.find(|(known, _)| *known == name)?;
            match name {
                "ctl" | "utl" | "bench" => (program, Scope::Additions),
                _ => (program, Scope::All),
            }
        }
        None => (programs::definitions(path), Scope::Etcd),
    };

    match what {
        "flags" => Some(server_flags()),
        "options" => Some(options(&program, scope)),
        // The client's commands work without the word `ctl`.
        "commands" => Some(commands(&program, path.trim_end_matches(" ctl"), scope)),
        _ => None,
    }
}

/// Renders one section for each group of the server's flags.
fn server_flags() -> String {
    let shown = flags::FLAGS.iter();
    let shown =
        Vec::from_iter(shown.filter(|flag| matches!(flag.support, Support::Full | Support::Inert)));

    let mut text = String::new();
    for group in shown.chunk_by(|a, b| a.group == b.group) {
        let args = group.iter().map(|flag| {
            let arg = Arg::new(flag.name).long(flag.name).help(flag.help);
            arg.default_value(flag.default)
        });
        text += &format!(".SH \"{} OPTIONS\"\n", group[0].group.to_uppercase());
        text += &options(&Command::new("etcd").args(args), Scope::All);
    }
    text
}

/// Renders one subsection for each command below `parent`. `path` is the command line that selects `parent`.
fn commands(parent: &Command, path: &str, scope: Scope) -> String {
    let mut text = String::new();
    for command in parent
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
    {
        let scope = match scope {
            _ if Voice::Etcd.has_command(command) => scope,
            Scope::Etcd => continue,
            Scope::Additions | Scope::All => Scope::All,
        };

        let options = options(command, scope);
        let is_listed_without_options = scope != Scope::Additions && !command.has_subcommands();
        if !options.is_empty() || is_listed_without_options {
            let usage = command.clone().render_usage().to_string();
            let title = roman(format!("{path} {}", usage.trim_start_matches("Usage: ")));
            text += &Roff::new().control("SS", []).text([title]).to_roff();
            text += &section(command.clone(), Man::render_description_section);
            text += &options;
        }
        text += &commands(command, &format!("{path} {}", command.get_name()), scope);
    }
    text
}

fn options(command: &Command, scope: Scope) -> String {
    let shown = command.get_arguments().filter(|flag| {
        let is_in_scope =
            scope == Scope::All || Voice::Etcd.has_flag(flag) == (scope == Scope::Etcd);
        is_in_scope && flag.get_long().is_some_and(|long| long != "help")
    });
    let shown = shown.map(|flag| {
        let is_unset =
            matches!(flag.get_default_values(), [value] if value.is_empty() || *value == "false");
        flag.clone()
            .hide_default_value(is_unset && flag.get_action().takes_values())
    });

    let listed = Command::new("options").disable_help_flag(true).args(shown);
    section(listed, Man::render_options_section)
}

/// Renders a section without its headings and without the definitions that a page needs only once.
fn section(command: Command, render: fn(&Man, &mut dyn io::Write) -> io::Result<()>) -> String {
    let mut bytes = Vec::new();
    render(&Man::new(command), &mut bytes).expect("a write to memory succeeds");
    let text = String::from_utf8_lossy(&bytes).replace(&Roff::new().render(), "");
    let lines = text.split_inclusive('\n');
    lines.filter(|line| !line.starts_with(".SH")).collect()
}
