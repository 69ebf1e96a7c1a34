//! Every command of `kv` has examples in its help, and they work.

use std::fmt::Write;
use std::process::{Command, Stdio};

use clap::CommandFactory;
use clap::error::ErrorKind::{InvalidValue, ValueValidation};
use kv_cmdline::{definition, parse};

use crate::harness::shell::{run, text, without_colours};
use crate::harness::{TempDir, binary};

const EXAMPLES: &str = include_str!("../../src/commands/cmdline/examples.txt");

/// The examples that run until they are stopped, each with a command that succeeds once the example works.
#[rustfmt::skip]
const UNTIL_STOPPED: &[(&str, &str)] = &[
    ("kv server --port", "kv put a b --endpoints=localhost:4000"),
    ("kv server", "kv put a b"),
    ("kv discovery serve", "grep -q 'ready to serve' out"),
    ("kv watch", "kv put config/color red && grep -q PUT out"),
    ("kv log --follow", "grep -q REVISION out"),
    ("kv elect", "grep -q host-1 out"),
    ("kv make-mirror", "kv get config/color --endpoints=localhost:4000 | grep red"),
    ("kv adopt follow --from", "grep -q Equal out"),
    ("kv archive run", "kv archive status backups"),
    ("kv console", "grep -q token= out"),
    ("kv proxy", "kv get owner --endpoints=127.0.0.1:23790 | grep alice"),
    ("kv check perf", "kv keys /etcdctl-check-perf/ | grep -a ."),
    ("kv check datascale", "kv keys /etcdctl-check-datascale/ | grep -a ."),
];

/// Commands that prepare an example, as a user would run them in another terminal.
const BEFORE: &[(&str, &str)] = &[
    (
        "kv adopt check etcd-data",
        concat!(
            "tar --no-same-owner -xzf '",
            env!("CARGO_MANIFEST_DIR"),
            "/tests/compat/migration/fixtures/3.6.tar.gz'; mv early etcd-data; mv snapshot.db etcd-snapshot.db"
        ),
    ),
    (
        "kv make-mirror",
        "kv server --port=4000 --data-dir=second.etcd 2>second.log &",
    ),
    (
        "kv adopt follow --from",
        "kv server --port=5000 --data-dir=copy.etcd 2>copy.log &",
    ),
    (
        "kv member promote",
        "env $(grep -E '^ETCD_(NAME|INITIAL_CLUSTER)' added | tr -d '\"') kv server --port=12379 2>infra4.log &",
    ),
];

/// `retry` runs a line until it succeeds, because elections and membership changes take time.
const FUNCTIONS: &str = r#"
ip link set lo up
export ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s ETCD_BCRYPT_COST=4
retry() {
    local end=$((SECONDS + 90))
    until eval "$1" >"$2" 2>&1; do
        [ $SECONDS -lt $end ] || { echo "failed: $1"; tail -n 20 out "$2"; exit 1; }
        sleep 0.1
    done
}
"#;

fn example_lines() -> impl Iterator<Item = &'static str> {
    let lines = EXAMPLES.lines().skip_while(|line| !line.starts_with('['));
    lines.filter(|line| !line.is_empty() && !line.starts_with(['[', '#']))
}

fn script() -> String {
    let mut script = FUNCTIONS.to_string();
    for line in example_lines() {
        let find = |table: &[(&str, &'static str)]| {
            let row = table.iter().find(|(start, _)| line.starts_with(start));
            row.map(|(_, command)| *command)
        };
        let retry = |line: &str, file| format!("retry '{}' {file}", line.replace('\'', r"'\''"));
        let step = match find(UNTIL_STOPPED) {
            // Start the cluster for all later examples in the background. It is killed when the test's namespace ends.
            None if line == "kv local up" => {
                format!("{line} >up.log &\n{}", retry("grep Ready: up.log", "probe"))
            }
            None if line.starts_with("kv member add") => retry(line, "added"),
            None => retry(line, "out"),
            Some(probe) => {
                let probe = retry(probe, "probe");
                format!(": >out; {line} >out 2>&1 &\n{probe}\nkill $!; wait $!")
            }
        };
        let before = find(BEFORE).unwrap_or_default();
        writeln!(script, "{before}\n{step}").expect("a string");
    }
    script + "echo finished"
}

/// The examples use the default ports, so they run in their own network namespace.
#[test]
#[ignore = "full set: needs user namespaces"]
fn all_examples_work() {
    let dir = TempDir::new("help-examples");
    let programs = binary().parent().expect("a directory").to_path_buf();
    let path = std::env::var("PATH").unwrap_or_default();
    let output = Command::new("timeout")
        .args(["--signal=KILL", "600", "unshare", "-rn", "--pid", "--fork"])
        .args(["--kill-child", "--mount-proc", "bash", "-c", &script()])
        .current_dir(dir.path())
        .env("PATH", format!("{}:{path}", programs.display()))
        .stdin(Stdio::null())
        .output()
        .expect("timeout");
    assert_eq!(output.stdout, b"finished\n", "{}", text(&output));
}

/// Returns the entries below the headings of `help` that `is_wanted` selects, without continuation lines.
fn entries(help: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<&str> {
    let sections = help
        .split("\n\n")
        .filter_map(|section| section.split_once('\n'));
    let sections = sections.filter(|(heading, _)| is_wanted(heading));
    let lines = sections.flat_map(|(_, text)| text.lines());
    let lines = lines.filter_map(|line| line.strip_prefix("  "));
    lines.filter(|line| !line.starts_with(' ')).collect()
}

#[test]
#[ignore = "full set: needs other programs"]
fn every_help_has_a_tested_example_and_fits_80_columns() {
    let mut pending = vec!["kv".to_string()];
    let mut count = 0;
    while let Some(command) = pending.pop() {
        let output = run(&format!("stty cols 80; {command} --help"), true);
        let help = without_colours(&text(&output));
        assert!(output.status.success(), "{command}: {help}");
        let too_long = help.lines().find(|line| line.chars().count() > 80);
        assert_eq!(too_long, None, "{command}");

        let lists_commands = |heading: &str| match command.as_str() {
            "kv" => heading.starts_with("Programs"),
            _ => heading.to_lowercase().contains("commands"),
        };
        let below = entries(&help, lists_commands);
        let mut examples = entries(&help, |heading| heading == "Examples:");
        examples.retain(|line| !line.starts_with('#'));
        let short = command.replace("kv ctl", "kv");
        let runs_it = |line: &&str| line.replace("kv ctl", "kv").contains(&short);
        assert!(
            examples.iter().any(runs_it),
            "add an example of `{command}` to src/commands/cmdline/examples.txt"
        );
        for line in examples {
            assert!(
                example_lines().any(|tested| tested == line),
                "not tested: {line}"
            );
        }
        let names = below.iter().filter_map(|line| line.split(' ').next());
        pending.extend(names.map(|name| format!("{command} {name}")));
        count += 1;
    }
    assert!(count > 90, "{count}");
}

#[test]
fn short_server_help_fits_one_screen_and_agrees_with_the_full_help() {
    let short = text(&run("kv server -h", false));
    let full = text(&run("kv server --help", false));
    assert!(short.lines().count() < 24, "{short}");
    assert!(short.lines().all(|line| line.len() <= 80), "{short}");

    let (effective, inert) = full.split_once("Flags without effect:").expect("a group");
    assert!(!effective.contains("No effect") && inert.contains("--max-wals"));

    let flags = entries(&short, |heading| heading.starts_with("Common flags"));
    let examples = entries(&short, |heading| heading == "Examples:");
    assert_eq!((flags.len(), examples.len()), (12, 3));
    for name in flags.iter().filter_map(|line| line.split(' ').next()) {
        assert!(effective.contains(&format!("\n  {name} ")), "{name}");
    }
    for line in examples {
        assert!(
            example_lines().any(|tested| tested == line),
            "not tested: {line}"
        );
    }
}

/// Passes the default of each flag to the last command of `path`, and to all commands below it. Returns their number.
fn pass_defaults(path: &[&clap::Command]) -> usize {
    let (command, mut count) = (path[path.len() - 1], 0);
    for flag in command.get_arguments() {
        for (name, value) in flag.get_long().into_iter().zip(flag.get_default_values()) {
            let mut line = parse::Line::new(path.to_vec());
            let read = parse::read_flags(&mut line, vec![parse::long_flag(name, value)]);
            read.unwrap_or_else(|error| panic!("{}: {error}", definition::names(path)));
            if let Err(error) = path[0].clone().try_get_matches_from(line.normal()) {
                assert!(
                    !matches!(error.kind(), InvalidValue | ValueValidation),
                    "{error}"
                );
            }
            count += 1;
        }
    }
    let below = command
        .get_subcommands()
        .map(|next| pass_defaults(&[path, &[next]].concat()));
    count + below.sum::<usize>()
}

/// Checks the descriptions of a command, of its flags, and of all commands below it.
fn check_descriptions(command: &clap::Command) {
    let name = command.get_name();
    let about = command
        .get_about()
        .map(ToString::to_string)
        .unwrap_or_default();
    assert!(about.starts_with(char::is_uppercase), "{name}: {about}");

    for flag in command
        .get_arguments()
        .filter(|flag| !flag.is_positional() && !flag.is_hide_set())
    {
        let help = flag.get_help().map(ToString::to_string).unwrap_or_default();
        assert!(
            help.starts_with(char::is_uppercase),
            "{name} {}: {help}",
            flag.get_id()
        );

        let value = &flag.get_value_names().expect("the name of a value")[0];
        let is_switch = definition::Kind::of(flag) == definition::Kind::Bool;
        let is_named = !value.contains(char::is_lowercase) && !value.contains('_');
        assert!(
            is_switch || is_named,
            "{name} {}: set a value_name such as FILE",
            flag.get_id()
        );
    }
    command.get_subcommands().for_each(check_descriptions);
}

#[test]
fn each_flag_has_a_description_and_names_its_value() {
    check_descriptions(&kv_ctl::program(kv_cmdline::Voice::Own));
    check_descriptions(&kv_utl::Utl::command());
    check_descriptions(&kv_bench::command());
    check_descriptions(&kv_proxy::command());
    check_descriptions(&kv_adopt::command());
    check_descriptions(&kv_archive::command());
}

#[test]
fn each_flag_accepts_its_default() {
    let programs = [
        kv_ctl::program(kv_cmdline::Voice::Own),
        kv_proxy::command(),
        kv_server::discovery::serve::command(),
        kv_adopt::command(),
        kv_archive::command(),
        kv_bench::command(),
        kv_cert::command(),
        kv_utl::Utl::command().name("kv utl"),
        kv_local::command(),
    ];
    let count: usize = programs.iter().map(|root| pass_defaults(&[root])).sum();
    assert!(count > 150, "{count}");

    // The server has its own parser, which checks all values before it prints the version.
    let flags = kv_server::flags::FLAGS
        .iter()
        .filter(|flag| !flag.default.is_empty() && !flag.help.is_empty());
    let flags = flags.map(|flag| format!("--{}={}", flag.name, flag.default));
    let output = Command::new(binary())
        .arg("server")
        .args(flags)
        .arg("--version")
        .output();
    let output = output.expect("the program runs");
    assert!(output.status.success(), "{}", text(&output));
}
