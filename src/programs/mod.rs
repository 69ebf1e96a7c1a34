//! The command line definitions of all programs in this binary, and their shell completion.

pub(crate) mod about;
pub(crate) mod allocator;
mod manual;
mod reference;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::{Arg, ArgAction, Command, CommandFactory};
use kv_cmdline::Voice;
use kv_cmdline::complete::shells::PartialLine;
use kv_cmdline::complete::{Candidate, Cursor, shells};
use kv_ctl::Ctl;
use kv_server::discovery::serve;
use kv_server::flags;
use kv_server::flags::{Flag, Kind, Support};
use kv_utl::Utl;

/// The names under which the executable can be invoked.
pub(crate) const NAMES: [&str; 5] = ["kv", "etcd", "etcdctl", "etcdutl", "benchmark"];

/// Returns the definition of each program, with the argument of `kv` that selects it.
pub(crate) fn family() -> [(&'static str, Command); 10] {
    let port = Arg::new("port").long("port");
    let port = port.help("Port for clients on localhost; other members use the next one");
    [
        ("server", server().arg(port)),
        ("ctl", kv_ctl::program(Voice::Own)),
        ("utl", Utl::command().name("kv utl")),
        ("adopt", kv_adopt::command()),
        ("archive", kv_archive::command()),
        ("proxy", kv_proxy::command()),
        ("bench", kv_bench::command()),
        ("cert", kv_cert::command()),
        ("local", kv_local::command()),
        ("discovery", serve::command()),
    ]
}

/// Converts the server's flag table to a clap command. The server itself does not parse its flags with clap.
fn server() -> Command {
    let served = flags::FLAGS.iter().filter(|flag| {
        let hidden = matches!(flag.name, "config-file" | "version");
        flag.support == Support::Full || hidden
    });
    let arg = |flag: &'static Flag| {
        let arg = Arg::new(flag.name).long(flag.name).help(flag.help);
        match flag.kind {
            Kind::Bool => arg.action(ArgAction::SetTrue),
            Kind::Choice(known) => arg.value_parser(known.to_vec()),
            _ => arg,
        }
    };
    Command::new("etcd")
        .about("Run a member of a cluster")
        .args(served.map(arg))
}

/// The description that shell completion shows for each program. A program's flags are completed only after its name.
const ABOUT: &[(&str, &str)] = &[
    ("server", "Run a member of a cluster, or a single server"),
    ("ctl", "Command line client; `ctl` is optional"),
    ("utl", "Tool for snapshots and data of stopped members"),
    ("adopt", "Move from etcd to kv, and back"),
    ("archive", "Back up continuously, and restore to any second"),
    ("proxy", "Proxy between a cluster and many clients"),
    ("bench", "Measure the performance of a cluster"),
    ("cert", "Create a cluster key and client certificates"),
    ("local", "Run a cluster on this machine"),
    ("discovery", "Discovery service for new clusters"),
];

/// The short forms that `kv --help` lists: the word, the command that it runs, and its description.
const SHORT_FORMS: &[(&str, &str, &str)] = &[
    (
        "status",
        "ctl endpoint status",
        "Show the state of each member",
    ),
    (
        "health",
        "ctl endpoint health",
        "Check the health of each member",
    ),
    ("backup", "ctl snapshot save", "Save all data to a file"),
    (
        "restore",
        "utl snapshot restore",
        "Create a member from a backup",
    ),
];

/// Returns the definitions for the executable `name`. `kv` accepts its programs, and client commands without `ctl`.
pub(crate) fn definitions(name: &str) -> Command {
    match name {
        "etcd" => server().subcommands(kv_proxy::command_of_etcd().get_subcommands().cloned()),
        "etcdctl" => Ctl::command(),
        "etcdutl" => Utl::command(),
        "benchmark" => kv_bench::program(Voice::Etcd),
        _ => {
            let short_forms = SHORT_FORMS.iter().map(|(name, _, about)| (*name, *about));
            let programs = ABOUT.iter().copied().chain(short_forms);
            let programs = programs.map(|(name, about)| Command::new(name).about(about));
            let questions = [
                Command::new("completions")
                    .about("Print the completion script for a shell")
                    .override_usage("completions <bash|zsh|fish|powershell> [kv|etcd|etcdctl|etcdutl|benchmark]"),
                Command::new("man")
                    .about("Print a manual page")
                    .override_usage("man [kv|etcd|etcdctl|etcdutl|benchmark]"),
            ];
            let client = kv_ctl::program(Voice::Own)
                .mut_subcommand("completion", |command| command.hide(true));
            client.subcommands(programs).subcommands(questions)
        }
    }
}

/// Prints completion candidates. `asked` holds the arguments from the shell's script.
pub(crate) fn complete(name: &str, asked: &[OsString]) -> ExitCode {
    let asked: Vec<String> = asked
        .iter()
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let [_, line, ..] = &asked[..] else {
        return ExitCode::FAILURE;
    };
    let typed = PartialLine::read(line);
    let mut words = typed.words.get(1..).unwrap_or_default().to_vec();
    let is_kv = !NAMES[1..].contains(&name);

    if is_kv
        && words.len() > 1
        && let Some((_, command, _)) = SHORT_FORMS.iter().find(|(word, ..)| *word == words[0])
    {
        words.splice(..1, command.split(' ').map(String::from));
    }
    let words = &words[..];

    // In a line such as `kv server --name`, complete only the flags of the program that the first word names.
    let program = match words {
        [program, _, ..] if is_kv => {
            let mut family = family().into_iter();
            family.find(|(known, _)| known == program)
        }
        _ => None,
    };
    let (root, words) = match program {
        Some((_, program)) => (program, &words[1..]),
        None => (definitions(name), words),
    };

    let cursor = Cursor::find(&root, words);
    let candidates = cursor.candidates(|what| ask(name, what, &cursor));
    match kv_cmdline::write(shells::answer(&asked, &typed, candidates).as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Prints completion candidates for cobra's scripts, which pass the words after the program name.
pub(crate) fn complete_for_cobra(name: &str, words: &[OsString]) -> ExitCode {
    let words = words.iter().map(|word| word.to_string_lossy().into_owned());
    let words: Vec<String> = words.collect();
    let root = definitions(name);
    let cursor = Cursor::find(&root, &words);
    let candidates = cursor.candidates(|what| ask(name, what, &cursor));
    let typed = words.last().map_or("", String::as_str);
    match kv_cmdline::write(shells::for_cobra(typed, &candidates).as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Returns the candidates for the placeholder `what`. `name` is the name of the executable.
fn ask(name: &str, what: &str, cursor: &Cursor<'_>) -> Vec<Candidate> {
    let voice = Voice::of(&[OsString::from(name)]);
    let is_local = cursor
        .path
        .iter()
        .any(|command| command.get_name() == "local");
    match (is_local, what) {
        (false, _) => return kv_ctl::complete::live(voice, what, cursor),
        (true, "NAME") => {}
        (true, _) => return Vec::new(),
    }

    let dir = cursor.flags.get("dir").and_then(|values| values.last());
    let dir = dir.map_or(Path::new(kv_local::DEFAULT_DIR), Path::new);
    let names = kv_local::names(dir)
        .into_iter()
        .map(|name| Candidate::new(name, ""));
    let leader = Candidate::new("leader", "current leader");
    names.chain([leader]).collect()
}
