//! `--write-out` under the name `kv`: every command has every format, and tables are safe to show.

use std::collections::BTreeSet;
use std::process::Command;

use clap::CommandFactory;
use kv_cmdline::{Format, Voice};
use serde_json::{Deserializer, Value};

use self::Run::*;
use crate::harness::process::Process;
use crate::harness::shell::{Fixture, run, text};
use crate::harness::{ask_until, binary, free_ports};

/// How a command of the tour runs.
#[derive(Clone, Copy, PartialEq)]
enum Run {
    /// It prints a result, and has nothing to list.
    Once,
    /// It lists something, in a table that has this heading.
    Lists(&'static str),
    /// It fails until a new member has caught up.
    Retried,
    /// It is stopped as soon as this shell line succeeds. Its output is in the file `out`.
    Until(&'static str),
    /// It prints the same text in all formats.
    Help,
}

const HAS_OUTPUT: Run = Until("test -s out");

/// Commands and their arguments, in an order in which all succeed.
#[rustfmt::skip]
const TOUR: &[(&str, &str, Run)] = &[
    ("ctl put", "a 1", Once),
    ("ctl put", "a 2 --prev-kv", Once),
    ("ctl put", "session 1 --ttl=1h", Once),
    ("ctl get", "a", Lists("MODIFIED")),
    ("ctl keys", "", Lists("MODIFIED")),
    ("ctl watch", "a --rev=1", HAS_OUTPUT),
    ("ctl txn", "-i <txn", Once),
    ("ctl shell", "<script", Lists("MODIFIED")),
    ("ctl history", "a", Lists("VALUE")),
    ("ctl log", "", Lists("CHANGE")),
    ("ctl blame", "", Lists("AUTHOR")),
    ("ctl du", "", Lists("PREFIX")),
    ("ctl del", "a --dry-run", Once),
    ("ctl del", "a", Once),
    ("ctl undo", "a --yes", Once),
    ("ctl lease grant", "600", Once),
    ("ctl lease list", "", Lists("REMAINING")),
    ("ctl lease timetolive", "session", Lists("REMAINING")),
    ("ctl lease keep-alive", "session --once", Once),
    ("ctl lease revoke", "session", Once),
    ("ctl lock", "door", HAS_OUTPUT),
    ("ctl elect", "chair me", HAS_OUTPUT),
    ("ctl make-mirror", "$ETCDCTL_ENDPOINTS --prefix=a --dest-prefix=copy", Until("kv keys | grep copy")),
    ("ctl console", "", HAS_OUTPUT),
    ("ctl top", "--keys", Lists("WRITES/S")),
    ("ctl doctor", "", Lists("LEVEL")),
    ("ctl endpoint health", "", Lists("HEALTH")),
    ("ctl endpoint status", "", Lists("DB SIZE")),
    ("ctl endpoint hashkv", "", Lists("HASH")),
    ("ctl alarm list", "", Once),
    ("ctl alarm disarm", "", Once),
    ("ctl compaction", "2", Once),
    ("ctl defrag", "", Once),
    ("ctl snapshot save", "saved.db", Once),
    ("utl snapshot status", "saved.db", Lists("TOTAL KEYS")),
    ("utl hashkv", "saved.db", Lists("HASH")),
    ("utl snapshot restore", "saved.db --data-dir=restored", Once),
    ("utl defrag", "--data-dir=restored", Once),
    ("utl migrate", "--data-dir=restored --target-version=3.6", Once),
    ("utl salvage", "restored salvaged.db", Once),
    ("utl export", "--data-dir=restored --to=exported", Once),
    ("archive run", "archive", Until("kv archive status archive")),
    ("archive status", "archive", Once),
    ("archive verify", "archive", Once),
    ("archive restore", "archive archived.db", Once),
    ("ctl role add", "reader", Once),
    ("ctl role grant-permission", "reader read a", Once),
    ("ctl role get", "reader", Lists("ACCESS")),
    ("ctl role list", "", Lists("ACCESS")),
    ("ctl user add", "root <passwords", Once),
    ("ctl user passwd", "root <passwords", Once),
    ("ctl user grant-role", "root reader", Once),
    ("ctl user get", "root", Lists("ROLES")),
    ("ctl user get", "root --detail", Lists("ACCESS")),
    ("ctl user list", "", Lists("ROLES")),
    ("ctl auth enable", "", Once),
    ("ctl auth status", "--user=root <passwords", Once),
    ("ctl auth disable", "--user=root:secret", Once),
    ("ctl user revoke-role", "root reader", Once),
    ("ctl user delete", "root", Once),
    ("ctl role revoke-permission", "reader a", Once),
    ("ctl role delete", "reader", Once),
    ("ctl move-leader", "m0", Once),
    ("ctl member list", "", Lists("PEER ADDRS")),
    ("ctl member add", "new --learner --peer-urls=$PEER", Retried),
    ("ctl member promote", "new", Retried),
    ("ctl member update", "new --peer-urls=$PEER", Retried),
    ("ctl member remove", "new", Retried),
    ("ctl downgrade validate", "3.6", Retried),
    ("ctl downgrade enable", "3.6", Once),
    ("ctl downgrade cancel", "", Retried),
    ("ctl check perf", "--prefix=perf/", Until("kv keys perf/ | grep -a perf")),
    ("ctl check datascale", "--prefix=scale/", Until("kv keys scale/ | grep -a scale")),
    ("ctl version", "", Once),
    ("utl version", "", Once),
    ("ctl options", "", Help),
    ("ctl help", "", Help),
    ("utl help", "", Help),
    ("ctl completion", "bash", Help),
    ("utl completion", "bash", Help),
];

/// Returns the full names of the commands that `command` consists of.
fn leaves(command: &clap::Command, name: &str) -> Vec<String> {
    if !command.has_subcommands() {
        return vec![name.into()];
    }
    let below = command.get_subcommands();
    below
        .flat_map(|next| leaves(next, &format!("{name} {}", next.get_name())))
        .collect()
}

#[test]
fn the_tour_has_every_command() {
    let defined = [
        leaves(&kv_ctl::program(Voice::Own), "ctl"),
        leaves(&kv_utl::Utl::command(), "utl"),
        leaves(&kv_archive::command(), "archive"),
    ];
    let toured = BTreeSet::from_iter(TOUR.iter().map(|(command, ..)| *command));
    for command in defined.concat() {
        assert!(toured.contains(&command[..]), "add `{command}` to TOUR");
    }
}

#[test]
#[ignore = "full set: slow"]
fn every_command_works_in_every_format() {
    Format::all(Voice::Own).for_each(tour);
}

fn tour(format: Format) {
    let fixture = Fixture::with_flags(1, &["--bcrypt-cost=4", "--strict-reconfig-check=false"]);
    fixture.sh(
        r"printf '\nget a\n\n\n' >txn; echo get a >script; printf 'secret\nsecret\n' >passwords",
    );
    let port = free_ports(2);
    let peer = format!("http://localhost:{}", port + 1);
    let mut new_members = Vec::new();

    for &(command, arguments, how) in TOUR {
        let line = format!(
            "kv {command} -w {} >out {}",
            format.name(),
            arguments.replace("$PEER", &peer)
        );
        match how {
            Retried => drop(ask_until(
                || (&line, fixture.sh(&line)),
                |(_, (code, _))| *code == 0,
            )),
            Until(probe) => {
                let _running = spawn(&fixture, &line);
                ask_until(|| (&line, fixture.sh(probe)), |(_, (code, _))| *code == 0);
            }
            _ => fixture.check(&[(&line, 0, "")]),
        }

        let (_, output) = fixture.sh("cat out; rm out");
        assert!(has_format(&output, format, how), "{line}: {output}");

        if command == "ctl member add" {
            let cluster = format!("m0={},new={peer}", fixture.servers[0].peer_url());
            let flags = format!("--initial-cluster={cluster} --initial-cluster-state=existing");
            new_members.push(spawn(
                &fixture,
                &format!("kv server --name=new --port={port} {flags}"),
            ));
        }
    }
}

/// Starts a line that begins with `kv`. The process is killed when it is dropped.
fn spawn(fixture: &Fixture, line: &str) -> Process {
    let mut command = Command::new("sh");
    command
        .args(["-c", &line.replacen("kv", "exec \"$0\"", 1)])
        .arg(binary())
        .current_dir(fixture.dir())
        .env("ETCDCTL_ENDPOINTS", fixture.servers[0].client_url())
        .env("ETCDCTL_COMMAND_TIMEOUT", "60s");
    Process::spawn(&mut command, fixture.dir().join("spawned.log"))
}

fn has_format(output: &str, format: Format, how: Run) -> bool {
    match (format, how) {
        (_, Help) => !output.is_empty(),
        (Format::Table | Format::Wide, Lists(heading)) => output.contains(heading),
        (Format::Json | Format::PrettyJson, _) => {
            let mut values = Deserializer::from_str(output).into_iter::<Value>();
            let may_be_empty = matches!(how, Until(_));
            values.all(|value| value.is_ok()) && (may_be_empty || !output.is_empty())
        }
        _ => true,
    }
}

/// Runs lines with `ETCDCTL_WRITE_OUT=table`. The output of each must contain its text, with single spaces.
fn check_tables(fixture: &Fixture, steps: &[(&str, &str)]) {
    for (line, wanted) in steps {
        let line = format!("export ETCDCTL_WRITE_OUT=table; {{ {line}; }} >out && tr -s ' ' <out");
        fixture.check(&[(&line, 0, wanted)]);
    }
}

#[test]
#[rustfmt::skip]
fn tables_show_keys_events_and_leases() {
    check_tables(&Fixture::new(1), &[
        ("kv lease list", "found 0 leases\n"),
        (r#"kv put a 1 && kv put a '{ "b": 2 }' && kv put session x --ttl=1h"#, "OK\nOK\nOK\n"),
        ("kv get a --decode=auto", "KEY VALUE VERSION CREATED MODIFIED LEASE\na {\"b\":2} 2 2 3 -\n"),
        ("kv get a --rev=2 --hex", "\n\\x61 \\x31 1 2 2 -\n"),
        ("kv get a --keys-only", "KEY VERSION CREATED MODIFIED\na 2 2 3\n"),
        ("echo [$(kv get session --print-value-only)$(kv get missing)]", "[x]"),
        ("kv keys", "\na 2 2 3\nsession 1 4 4\n"),
        ("kv history a", " create 1 1 B -\n"),
        // The failure of its command ends the watch.
        ("! kv watch a --rev=3 --prev-kv -- false", "REVISION EVENT KEY VALUE PREVIOUS\n 3 PUT a { \"b\": 2 } 1\n"),
        ("kv get session | grep $(kv lease list -w simple | tail -n 1)", "session x 1 4 4 "),
        ("kv lease list", " 1h0m0s "),
        ("kv ttl session", "s 1 session\n"),
        ("kv ttl 0000000000000007", "already expired\n"),
    ]);
}

#[test]
#[rustfmt::skip]
fn tables_show_permissions_and_respect_them() {
    let grants = "for grant in 'read a' 'write b --prefix' 'read c e' 'readwrite x --from-key'; do \
                  kv role grant-permission app $grant; done";
    let permissions = "app read key a\napp write prefix b\napp read range [c, e)\napp readwrite from-key x\n";
    check_tables(&Fixture::with_flags(1, &["--bcrypt-cost=4"]), &[
        ("kv role add app && kv role add idle && kv user add root:x && kv user add bob:x", "User bob created\n"),
        (grants, "Role app updated\n"),
        ("kv role list", &format!("ROLE ACCESS SCOPE KEYS\n{permissions}idle none - -\n")),
        ("kv user grant-role bob app && kv user grant-role bob idle && kv user list", "bob app, idle\nroot -\n"),
        ("kv user grant-role root root && kv user get root --detail", "root readwrite all -\n"),
        ("kv put secret 1 --ttl=1h && kv lease list -w simple >ids && kv auth enable", "Enabled\n"),
        ("kv ttl $(tail -n 1 ids) --user=bob:x", "s - (permission denied)\n"),
    ]);
}

#[test]
fn only_kv_prints_json_in_place_of_sentences() {
    Fixture::new(1).check(&[
        ("kv version -w json", 0, r#""api":"3.7"}"#),
        (
            "ETCDCTL_WRITE_OUT=json kv compaction 1",
            0,
            "{\"revision\":1}\n",
        ),
        ("etcdctl version -w json", 0, "etcdctl version: "),
        ("etcdctl defrag -w json", 0, "Finished defragmenting"),
        ("kv put a b -w tabel", 4, "unsupported output format"),
        ("echo [$(kv keys)]", 0, "[]"),
    ]);
}

#[test]
#[ignore = "full set: needs other programs"]
fn tables_fit_a_terminal_and_have_no_control_characters() {
    let fixture = Fixture::with_flags(1, &["--bcrypt-cost=4"]);
    let name = r"name=$(printf '\033]0;\007\302\233\r\n\t%0120d' 7)";
    let fill = r#"kv put "$name" "$name" --ttl=1h && kv user add "$name:x" && kv role add "$name" &&
                  kv user grant-role "$name" "$name" && kv role grant-permission "$name" read "$name""#;
    fixture.check(&[(&format!("{name}; {fill}"), 0, "")]);

    let url = fixture.servers[0].client_url();
    let settings =
        format!("ETCDCTL_ENDPOINTS={url} ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_WRITE_OUT=table");
    let commands = [
        r#"get "$name""#,
        r#"history "$name""#,
        r#"watch "$name" --rev=1 -- false"#,
        "keys",
        "log",
        "blame",
        "du",
        "lease list",
        "user list",
        "role list",
    ];
    for command in commands {
        let line = format!("export {settings} NO_COLOR=1; {name}; kv {command} 2>/dev/null");
        let [piped, shown] = [false, true].map(|terminal| text(&run(&line, terminal)));
        for output in [&piped, &shown] {
            assert!(
                !output.replace('\n', "").contains(char::is_control),
                "{command}: {output:?}"
            );
        }

        let fits = shown.lines().all(|line| line.chars().count() <= 100);
        assert!(fits && shown.contains('…'), "{command}: {shown}");
        assert!(piped.contains(&format!("{:0120}", 7)), "{command}: {piped}");
    }
}
