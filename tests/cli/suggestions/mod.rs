//! Each command that kv suggests works when it is pasted.
//!
//! [`source`] parses all suggestions. The tests here provoke everyday errors, and run what they suggest.

mod source;

use kv_cmdline::suggestion;

use crate::harness::shell::{Fixture, Shell, run, text};
use crate::harness::{ask_until, binary, free_port};

/// Runs a line without `ETCDCTL_ENDPOINTS`, so that only its flags select the cluster.
fn sh(cluster: &Fixture, line: &str) -> (i32, String) {
    cluster.sh(&format!("unset ETCDCTL_ENDPOINTS; {line}"))
}

fn suggestions(shown: &str) -> Vec<String> {
    let commands = Vec::from_iter(suggestion::find(shown).map(|(_, command)| command.into()));
    assert!(!commands.is_empty(), "no suggestion in:\n{shown}");
    commands
}

/// Runs each command that `shown` suggests, with its placeholders filled in. A prompt gets the answer `secret`.
fn paste(cluster: &Fixture, shown: &str, placeholders: &[(&str, &str)]) {
    for mut command in suggestions(shown) {
        for (name, value) in placeholders {
            command = command.replace(name, value);
        }
        let (code, output) = sh(cluster, &format!("yes secret | {command}"));
        assert_eq!(code, 0, "{command}:\n{output}\nsuggested by:\n{shown}");
    }
}

/// Returns a cluster with the users root and bob, who has no role.
fn with_users(flags: &[&str]) -> Fixture {
    let cluster = Fixture::with_flags(1, &[&["--bcrypt-cost=4"], flags].concat());
    let users = "kv user add root:secret && kv user add bob:bob && kv auth enable";
    cluster.check(&[(users, 0, "Enabled")]);
    cluster
}

#[test]
fn suggestions_for_everyday_errors_run() {
    let cluster = Fixture::with_flags(1, &["--bcrypt-cost=4"]);
    let keys = "kv put 'a  b/1' 1 && kv put 'a  b/1' 2 && kv put 'a  b/1' 3";
    cluster.check(&[(keys, 0, "OK")]);

    let placeholders = [
        ("KEY", "a"),
        ("FILE", "backup.db"),
        ("REVISION", "4 --yes"),
        ("user add root", "user add root:secret"),
    ];
    for line in [
        "put",
        "put a 1 --lease=123",
        "get a --rev=99",
        "lease grant soon",
        "member remove 123",
        "undo 'a  b/'",
        "undo a --prefix",
        "check perf --prefix='a  b/'",
        "du",
        "doctor",
        "auth enable",
    ] {
        let (_, shown) = cluster.sh(&format!("kv {line}"));
        paste(&cluster, &shown, &placeholders);
    }
}

#[test]
fn suggestions_for_a_denied_user_grant_the_permission() {
    let cluster = with_users(&[]);
    let (_, shown) = cluster.sh("kv put a 1 --user=bob:bob");
    paste(&cluster, &shown, &[("ROLE", "writer"), ("KEY", "a")]);
    cluster.check(&[("kv put a 1 --user=bob:bob", 0, "OK")]);

    // The variables are still set when the command is pasted.
    let login = "export ETCDCTL_USER=bob ETCDCTL_PASSWORD=bob";
    let (_, shown) = cluster.sh(&format!("{login}; kv put b 1"));
    let grant = suggestions(&shown).remove(1).replace("KEY", "b");
    let line = format!("{login}; echo secret | {grant} && kv put b 1");
    cluster.check(&[(&line, 0, "OK")]);
}

#[test]
fn repairs_that_a_user_may_not_run_log_in_as_root() {
    let cluster = with_users(&["--quota-backend-bytes=2MB"]);
    let grant = "export ETCDCTL_USER=root:secret; kv role add all && kv user grant-role bob all && \
                 kv role grant-permission all readwrite '' --prefix && kv put a 1 && kv put a 2";
    cluster.check(&[(grant, 0, "OK")]);
    for command in ["du", "doctor"] {
        let (_, shown) = cluster.sh(&format!("kv {command} --user=bob:bob"));
        paste(&cluster, &shown, &[("FILE", "backup.db")]);
    }

    let fill = "while head -c 700000 /dev/urandom | kv put $((n+=1)) --user=bob:bob; do :; done";
    let (_, shown) = cluster.sh(fill);
    assert!(shown.contains("database space exceeded"), "{shown}");
    paste(&cluster, &shown, &[]);
}

#[test]
fn suggestion_for_a_mirror_logs_in_to_its_destination() {
    let source = Fixture::new(1);
    let destination = with_users(&[]);
    let url = destination.servers[0].client_url();
    let (_, shown) = source.sh(&format!(
        "kv put a 1 && kv make-mirror {url} --dest-user=bob:bob"
    ));
    let create = "kv role add writer --user=root:secret";
    destination.check(&[(create, 0, "created")]);
    paste(
        &source,
        &shown,
        &[("NAME", "bob"), ("ROLE", "writer"), ("KEY", "a")],
    );
}

#[test]
fn undo_of_later_changes_keeps_other_prefixes() {
    let cluster = Fixture::new(1);
    let changes = "kv put app/a 1 && kv put app/b 1 && kv del app/ --prefix && kv put app/a 2 && kv put other 1";
    cluster.check(&[(changes, 0, "OK")]);

    let (_, shown) = cluster.sh("kv undo --revision=4 --dry-run");
    paste(&cluster, &shown, &[("kv undo", "kv undo --yes")]);
    let values = cluster.sh("kv get '' --prefix").1;
    assert_eq!(values, "app/a\n1\napp/b\n1\nother\n1\n");
}

#[test]
fn shell_runs_a_pasted_suggestion() {
    let cluster = Fixture::new(1);
    let (_, shown) = cluster.sh("echo 'put a 1 --lease=123' | kv shell");
    let line = format!("echo '{}' | kv shell", suggestions(&shown)[0]);
    assert_eq!(sh(&cluster, &line), (0, "found 0 leases\n".into()));
}

#[test]
fn wrong_endpoint_is_not_suggested_again() {
    let cluster = Fixture::new(1);
    let peer = cluster.servers[0].peer_url();
    let (_, shown) = sh(&cluster, &format!("kv doctor --endpoints={peer}"));
    assert!(shown.contains("Use the port for clients"), "{shown}");
    assert!(!shown.contains("TLS"), "{shown}");

    let learner = kv_client::Cause::Api(kv_api::error::ApiError::NotSupportedForLearner);
    let advice = kv_cmdline::advice::for_cause(learner).expect("advice");
    assert_eq!(suggestion::with_flags(&advice, " --endpoints=l:1"), advice);
}

#[test]
fn suggestions_of_kv_local_name_its_directory() {
    let shown = text(&run("kv local status --dir='/no such'", false));
    assert_eq!(suggestions(&shown), ["kv local up --dir='/no such'"]);
}

#[test]
fn wide_status_has_the_name_and_the_role() {
    let (_, shown) = Fixture::new(1).sh("kv status -w wide");
    let rows = shown.lines().map(|row| row.split_whitespace().take(2));
    let cells = Vec::from_iter(rows.flatten());
    assert_eq!(cells, ["ROLE", "NAME", "leader", "m0"], "{shown}");
}

#[test]
#[ignore = "full set: needs other programs"]
fn first_command_of_a_server_with_a_cluster_key_runs() {
    let dir = crate::harness::TempDir::new("greeting");
    let (client, peer) = (free_port(), free_port());
    let line = format!(
        "{kv} cert init key && exec {kv} server --cluster-key-file=key --listen-client-urls=https://0.0.0.0:{client} \
         --advertise-client-urls=https://127.0.0.1:{client} --listen-peer-urls=https://127.0.0.1:{peer} 2>&1",
        kv = binary().display()
    );
    let mut server = Shell::start(&line, dir.path(), "");
    server.shows("Try in another terminal:");
    let shown = server.shows("Press Ctrl-C");

    let command = &suggestions(&shown)[0];
    ask_until(|| text(&run(command, false)), |output| output == "OK\n");
}
