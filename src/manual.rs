//! Manual pages, one per executable name. They combine the clap definitions with hand-written sections.

use std::fmt::Write;

use clap::Arg;
use clap::Command;
use clap::CommandFactory;

use kv_cli::help;
use kv_cli::parse::Kind;
use kv_cli::voice::OWN;
use kv_cli::voice::Voice;
use kv_ctl::Ctl;
use kv_server::discovery::serve;
use kv_server::flags;
use kv_server::flags::Support;
use kv_tools::adopt;
use kv_tools::bench;
use kv_tools::etcdutl::Utl;
use kv_tools::local;

use crate::programs;

/// The hand-written sections of a page. An entry is a term and its description.
struct Sections {
    about: &'static str,
    synopsis: &'static [&'static str],
    description: &'static str,
    examples: &'static [Entry],
    files: &'static [Entry],
    environment: &'static [Entry],
    exit: &'static [Entry],
}

type Entry = (&'static str, &'static str);

const KV: Sections = Sections {
    about: "etcd 3.7 in one binary",
    synopsis: &["kv PROGRAM [ARGUMENTS]", "kv COMMAND [ARGUMENTS]"],
    description: "A distributed key-value store that is compatible with etcd. One binary contains the server, the client, a proxy, a \
        benchmark and a tool for data files. The commands of the client also work without the word ctl: kv get is short \
        for kv ctl get.\n\n\
        Installed under the name etcd, etcdctl, etcdutl or benchmark, it prints exactly what that program of etcd prints. \
        As kv, it has the same exit codes and the same output in pipes, but clearer errors, tables and prompts.",
    examples: &[
        (
            "kv server",
            "Run a server on 127.0.0.1:2379, with its data in default.etcd.",
        ),
        ("kv put greeting hello", "Write a key."),
        ("kv get greeting", "Read the key."),
        (
            "kv doctor",
            "Find problems of the cluster, and suggest a fix for each.",
        ),
        (
            "kv get --prefix / --limit 10 -w yaml --decode=auto",
            "Show the first 10 keys below /, with decoded values.",
        ),
    ],
    files: &[
        (
            "default.etcd",
            "Data directory of a server without --name and --data-dir, in the directory where it was started.",
        ),
        (
            "local.etcd",
            "Cluster of kv local: data, logs, and the list of members in cluster.json.",
        ),
        ("~/.local/state/kv/history", "Command history of kv shell."),
    ],
    environment: &[
        (
            "ETCDCTL_ENDPOINTS, …",
            "Options of the client, see etcdctl(1). An option overrides its variable. kv bench also uses ETCDCTL_ENDPOINTS.",
        ),
        ("ETCD_NAME, …", "Options of the server, see etcd(1)."),
        (
            "KV_TABLE",
            "If set to ascii, the borders of -w table in a pipe consist of +, - and |.",
        ),
        (
            "KV_NAME_SERVERS",
            "DNS servers for SRV records, as address:port, separated by commas.",
        ),
        ("NO_COLOR", "If set, the output has no colours."),
    ],
    exit: &[
        ("0", "Success. For kv doctor: no errors found."),
        (
            "1",
            "Failure. The last lines of the output contain the reason and a solution.",
        ),
        ("others", "See etcdctl(1)."),
    ],
};

const ETCD: Sections = Sections {
    about: "a member of a distributed key-value store",
    synopsis: &[
        "etcd [--FLAG VALUE]...",
        "etcd --config-file FILE",
        "etcd grpc-proxy start [--FLAG VALUE]...",
        "etcd gateway start [--FLAG VALUE]...",
    ],
    description: "Runs a member of a cluster. Without flags, it is a cluster of one member that only clients on the same \
        machine can reach. SIGTERM and SIGINT stop it; a leader first transfers its leadership. New certificate files take \
        effect without a restart.",
    examples: &[
        ("etcd", "Run a cluster of one member on 127.0.0.1:2379."),
        (
            "etcd --name a --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380 \
             --initial-advertise-peer-urls http://10.0.0.1:2380 --listen-peer-urls http://10.0.0.1:2380 \
             --advertise-client-urls http://10.0.0.1:2379 --listen-client-urls http://10.0.0.1:2379",
            "Run the first of three members. The others need their own --name and addresses.",
        ),
        (
            "etcd --auto-compaction-retention 8",
            "Compact revisions that are older than eight hours.",
        ),
    ],
    files: &[
        (
            "NAME.etcd",
            "Data directory, unless --data-dir is set. Each member needs its own.",
        ),
        (
            "FILE of --config-file",
            "Flags without the leading dashes, as YAML. All other flags are then ignored.",
        ),
    ],
    environment: &[
        (
            "ETCD_NAME, ETCD_DATA_DIR, …",
            "Every flag has a variable. A flag on the command line takes precedence.",
        ),
        (
            "NOTIFY_SOCKET",
            "Socket through which the member reports to systemd that it is ready.",
        ),
    ],
    exit: &[
        ("0", "It printed the help or the version."),
        (
            "1",
            "It could not start or continue. The last line of the log contains the reason.",
        ),
        ("2", "Unknown flag or invalid value."),
        ("128 + N", "Signal N stopped it."),
    ],
};

const ETCDCTL: Sections = Sections {
    about: "command line client of etcd",
    synopsis: &["etcdctl [OPTIONS] COMMAND [ARGUMENTS]"],
    description: "Reads and writes keys, and manages the cluster. Options can be anywhere on the command line. Commands \
        can be abbreviated if the abbreviation is unique.",
    examples: &[
        ("etcdctl put greeting hello", "Write a key."),
        (
            "etcdctl get --prefix gree --keys-only",
            "List the keys with a prefix.",
        ),
        (
            "etcdctl lease grant 60",
            "Create a lease for 60 seconds, and print its ID for put --lease.",
        ),
        (
            "etcdctl member list -w table",
            "List the members of the cluster.",
        ),
        (
            "etcdctl endpoint health --cluster",
            "Check that all members can process requests.",
        ),
        (
            "etcdctl snapshot save backup.db",
            "Save a snapshot of all data to a file.",
        ),
        (
            "etcdctl del greeting",
            "Delete a key, and print the number of deleted keys.",
        ),
    ],
    files: &[],
    environment: &[
        (
            "ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, …",
            "Every option has a variable. Setting both is an error.",
        ),
        (
            "ETCDCTL_API",
            "If set to 2, etcdctl has the commands of the v2 API: see etcdctl help.",
        ),
        (
            "ETCDCTL_WATCH_KEY, ETCDCTL_WATCH_RANGE_END",
            "Key and end of the range for watch without arguments.",
        ),
    ],
    exit: &[
        ("0", "Success."),
        ("1", "The server rejected the request or did not respond."),
        ("2", "Cannot connect to the cluster."),
        ("3", "Invalid input from standard input."),
        (
            "4",
            "Invalid value of an option, or unsupported output format.",
        ),
        ("5", "Interrupted."),
        ("128", "Invalid arguments."),
        (
            "others",
            "Exit status of the command that lock or watch ran.",
        ),
    ],
};

const ETCDUTL: Sections = Sections {
    about: "tool for snapshots and data directories of etcd",
    synopsis: &["etcdutl [OPTIONS] COMMAND [ARGUMENTS]"],
    description: "Verifies snapshots and restores members from them. It works without a server. The member that owns a data \
        directory must be stopped.",
    examples: &[
        (
            "etcdutl snapshot status backup.db -w table",
            "Verify a snapshot, and print its revision, keys and size.",
        ),
        (
            "etcdutl snapshot restore backup.db --data-dir new.etcd",
            "Create the data directory of a new member.",
        ),
        (
            "etcdutl defrag --data-dir new.etcd",
            "Free unused disk space.",
        ),
    ],
    files: &[(
        "NAME.etcd",
        "Data directory that a restore creates, unless --data-dir is set.",
    )],
    environment: &[],
    exit: &[
        ("0", "Success."),
        ("1", "Failure, or the file is corrupt."),
        ("2", "The data directory is in use by a running member."),
        ("128", "Invalid arguments."),
    ],
};

const BENCHMARK: Sections = Sections {
    about: "measure the performance of etcd",
    synopsis: &["benchmark COMMAND [OPTIONS]"],
    description: "Sends requests from many clients at once, and reports requests per second and latencies. With --rate, a \
        latency starts at the time when the request was due, so that it includes the delay from earlier slow requests. \
        The benchmark does not delete the keys that it writes.",
    examples: &[
        (
            "benchmark put --total 1000 --clients 10",
            "Send 1000 writes from 10 clients.",
        ),
        (
            "benchmark range greeting --total 1000",
            "Send 1000 reads of one key.",
        ),
        (
            "benchmark put --total 1000 --rate 500",
            "Send 1000 writes at a rate of 500 per second.",
        ),
    ],
    files: &[],
    environment: &[],
    exit: &[
        (
            "0",
            "The benchmark has finished. The report contains failed requests.",
        ),
        ("1", "Cannot connect to the server."),
        ("2", "Invalid arguments."),
    ],
};

/// Returns the roff source of a program's page, or `None` for an unknown name.
pub fn page(name: &str) -> Option<String> {
    let words = match name {
        "kv" => KV,
        "etcd" => ETCD,
        "etcdctl" => ETCDCTL,
        "etcdutl" => ETCDUTL,
        "benchmark" => BENCHMARK,
        _ => return None,
    };
    let mut page = Page::default();
    page.line(format_args!(
        ".TH {} 1 \"\" \"kv {}\"",
        name.to_uppercase(),
        env!("CARGO_PKG_VERSION")
    ));
    page.section("NAME");
    page.text(&format!("{name} - {}", words.about));
    page.section("SYNOPSIS");
    for line in words.synopsis {
        page.text(line);
        page.line(".br");
    }
    page.section("DESCRIPTION");
    page.text(words.description);
    match name {
        "kv" => page.of_kv(),
        "etcd" => page.of_etcd(),
        "etcdctl" => page.of_tool(&Ctl::command(), "etcdctl"),
        "etcdutl" => page.of_tool(&Utl::command(), "etcdutl"),
        _ => page.of_tool(&bench::program(Voice::Etcd), "benchmark"),
    }
    page.entries("ENVIRONMENT", words.environment);
    page.entries("FILES", words.files);
    page.entries("EXIT STATUS", words.exit);
    page.entries("EXAMPLES", words.examples);
    page.section("SEE ALSO");
    let others = programs::NAMES.iter().filter(|other| **other != name);
    let others: Vec<String> = others.map(|other| format!("{other}(1)")).collect();
    page.text(&others.join(", "));
    Some(page.0)
}

#[derive(Default)]
struct Page(String);

impl Page {
    fn line(&mut self, text: impl std::fmt::Display) {
        writeln!(self.0, "{text}").expect("a string takes everything");
    }

    fn section(&mut self, title: &str) {
        self.line(format_args!(".SH \"{title}\""));
    }

    /// Writes paragraphs. In `text`, an empty line separates them.
    fn text(&mut self, text: &str) {
        for (number, paragraph) in text.trim().split("\n\n").enumerate() {
            if number > 0 {
                self.line(".PP");
            }
            paragraph
                .lines()
                .for_each(|line| self.line(roff(line.trim())));
        }
    }

    fn entry(&mut self, name: &str, text: &str) {
        self.line(format_args!(".TP\n\\fB{}\\fR", roff(name)));
        self.text(text);
    }

    fn entries(&mut self, title: &str, entries: &[Entry]) {
        if !entries.is_empty() {
            self.section(title);
        }
        entries
            .iter()
            .for_each(|(name, text)| self.entry(name, text));
    }

    fn of_kv(&mut self) {
        self.section("PROGRAMS");
        let pages = [
            ("server", "Run a member of a cluster; see etcd(1)."),
            ("ctl", "Command line client; see etcdctl(1)."),
            (
                "utl",
                "Tool for snapshots and data directories; see etcdutl(1).",
            ),
            (
                "bench",
                "Measure the performance of a cluster; see benchmark(1).",
            ),
            ("adopt", "Move from etcd to kv, and back; see below."),
            ("local", "Run a cluster on this machine; see below."),
            (
                "proxy",
                "Proxy between a cluster and many clients; see below.",
            ),
            (
                "discovery",
                "Discovery service for new clusters; see below.",
            ),
            (
                "completions SHELL [NAME]",
                "Print the completion script for bash, zsh, fish or powershell.",
            ),
            (
                "man [NAME]",
                "Print this page, or that of etcd, etcdctl, etcdutl or benchmark.",
            ),
        ];
        pages.iter().for_each(|(name, text)| self.entry(name, text));
        let client = kv_ctl::program(Voice::Own);
        self.section("CLIENT COMMANDS THAT ETCDCTL DOES NOT HAVE");
        let own = client.get_subcommands();
        own.filter(|it| it.get_next_help_heading() == Some(OWN))
            .for_each(|it| self.command(it, "kv", Voice::Own));
        self.section("CLIENT OPTIONS THAT ETCDCTL DOES NOT HAVE");
        let shared = client.get_subcommands();
        let shared = shared.filter(|it| it.get_next_help_heading() != Some(OWN));
        let below = shared.flat_map(|it| {
            let place = format!("kv {} ", it.get_name());
            it.get_arguments().map(move |flag| (place.clone(), flag))
        });
        let all = client.get_arguments().map(|flag| (String::new(), flag));
        for (place, flag) in all.chain(below) {
            if flag.get_help_heading() == Some(OWN) {
                self.flag(flag, &place);
            }
        }
        self.section("KV BENCH");
        self.text("It has all commands of benchmark(1), and these:");
        let bench = bench::command();
        let own = bench.get_subcommands();
        own.filter(|it| it.get_next_help_heading() == Some(OWN))
            .for_each(|it| self.command(it, "kv bench", Voice::Own));
        self.section("KV ADOPT");
        self.text("Its commands also take the global options of etcdctl(1).");
        self.commands(&adopt::command(), "kv adopt", Voice::Own);
        self.section("KV LOCAL");
        self.commands(&local::command(), "kv local", Voice::Own);
        self.flags(&local::command(), Voice::Own);
        self.section("KV DISCOVERY");
        self.commands(&serve::command(), "kv discovery", Voice::Own);
        self.section("KV PROXY");
        self.flags(&kv_proxy::command(), Voice::Own);
        self.commands(&kv_proxy::command(), "kv proxy", Voice::Own);
    }

    fn of_etcd(&mut self) {
        let shown = flags::FLAGS
            .iter()
            .filter(|flag| matches!(flag.support, Support::Full | Support::Inert));
        let mut group = "";
        for flag in shown {
            if flag.group != group {
                group = flag.group;
                self.section(&format!("{} OPTIONS", group.to_uppercase()));
            }
            let default = match flag.default {
                "" | "false" => String::new(),
                default => format!(" (default {default})"),
            };
            let text = format!("{}{default}", flag.help);
            self.entry(&format!("--{}", flag.name), &text);
        }
    }

    /// Writes the commands and the global options of a program.
    fn of_tool(&mut self, root: &Command, name: &str) {
        self.section("COMMANDS");
        self.commands(root, name, Voice::Etcd);
        self.section("OPTIONS OF EVERY COMMAND");
        self.flags(root, Voice::Etcd);
    }

    fn commands(&mut self, parent: &Command, path: &str, voice: Voice) {
        let commands = parent.get_subcommands();
        for command in commands.filter(|it| !it.is_hide_set() && voice.has_command(it)) {
            match command.has_subcommands() {
                true => self.commands(command, &format!("{path} {}", command.get_name()), voice),
                false => self.command(command, path, voice),
            }
        }
    }

    fn command(&mut self, command: &Command, path: &str, voice: Voice) {
        let usage = command.clone().render_usage().to_string();
        let usage = usage.trim_start_matches("Usage: ");
        self.line(format_args!(".SS \"{}\"", roff(&format!("{path} {usage}"))));
        let about = command.get_long_about().or(command.get_about());
        self.text(&about.map(ToString::to_string).unwrap_or_default());
        self.flags(command, voice);
    }

    fn flags(&mut self, command: &Command, voice: Voice) {
        let flags = command.get_arguments();
        let flags = flags.filter(|flag| {
            flag.get_long().is_some_and(|long| long != "help") && !flag.is_hide_set()
        });
        flags
            .filter(|flag| voice.has_flag(flag))
            .for_each(|flag| self.flag(flag, ""));
    }

    fn flag(&mut self, flag: &Arg, place: &str) {
        let short = flag.get_short();
        let short = short.map_or(String::new(), |short| format!("-{short}, "));
        let kind = Kind::of(flag).name().to_uppercase();
        let long = flag.get_long().unwrap_or_default();
        let name = format!("{place}{short}--{long} {kind}");
        self.entry(name.trim_end(), &help::description(flag));
    }
}

/// Escapes text for roff, so that hyphens stay ASCII and no line is read as a roff request.
fn roff(text: &str) -> String {
    let text = text
        .replace('\\', "\\e")
        .replace('-', "\\-")
        .replace('"', "\\(dq");
    match text.starts_with(['.', '\'']) {
        true => format!("\\&{text}"),
        false => text,
    }
}
