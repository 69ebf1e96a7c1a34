//! Shell completion: called as the completion scripts call it, and typed into the installed shells.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use crate::harness::shell::{Shell, run, text};
use crate::harness::{Server, TempDir, binary, block_on, cluster};

const NAMES: [&str; 5] = ["kv", "etcd", "etcdctl", "etcdutl", "benchmark"];

/// Each shell, its command, and the line that loads the completion of the program NAME.
const SHELLS: [(&str, &str, &str); 3] = [
    (
        "bash",
        "bash --noprofile --norc -i",
        "source <(NAME completion bash)\n",
    ),
    (
        "zsh",
        "zsh -f -i -o interactivecomments",
        "autoload -Uz compinit; compinit -u -D; source <(NAME completion zsh)\n",
    ),
    (
        "fish",
        "fish --no-config -i -C 'function fish_prompt; echo -n \"ready> \"; end'",
        "NAME completion fish | source\n",
    ),
];

/// Creates a symbolic link to the program in `dir` for each of its names.
fn link_names(dir: &Path) {
    for name in NAMES {
        symlink(binary(), dir.join(name)).expect("a link");
    }
}

/// Returns the completions offered to fish. The timeout is raised, because the default is too short for a busy machine.
fn offered(dir: &Path, line: &str) -> Vec<String> {
    let name = line.split(' ').next().unwrap_or_default();
    let output = Command::new(dir.join(name))
        .args(["__words", "fish", line])
        .current_dir(dir)
        .env("ETCDCTL_COMMAND_TIMEOUT", "60s")
        .output()
        .expect("the program runs");
    let text = String::from_utf8(output.stdout).expect("text");
    let words = text
        .lines()
        .map(|line| line.split('\t').next().unwrap_or_default());
    words.map(String::from).collect()
}

#[test]
fn each_program_completes_commands_flags_and_values() {
    let dir = TempDir::new("words");
    link_names(dir.path());
    std::fs::create_dir_all(dir.path().join("data/member")).expect("directories");
    std::fs::write(dir.path().join("data/backup.db"), "").expect("a file");
    let cases: &[(&str, &[&str])] = &[
        ("kv ge", &["get"]),
        ("kv ctl ge", &["get"]),
        ("kv se", &["server"]),
        ("kv sta", &["status"]),
        ("kv hea", &["health"]),
        ("kv bac", &["backup"]),
        ("kv res", &["restore"]),
        ("kv backup --form", &["--format"]),
        ("kv restore data/b", &["data/backup.db"]),
        ("kv lease gr", &["grant"]),
        ("kv get --or", &["--order"]),
        ("kv get --order ", &["ASCEND", "DESCEND"]),
        ("kv get --order=D", &["--order=DESCEND"]),
        ("kv get -w y", &["yaml"]),
        ("etcdctl get -w y", &[]),
        ("etcdctl doc", &[]),
        ("kv get --decode ", &["auto", "none"]),
        ("kv server --data-dir da", &["data/"]),
        ("etcd --wal-d", &["--wal-dir"]),
        ("etcd --wal-dir=data/", &["--wal-dir=data/member/"]),
        ("etcd grpc-", &["grpc-proxy"]),
        ("etcdutl snapshot status data/b", &["data/backup.db"]),
        ("etcdutl snap", &["snapshot"]),
        ("benchmark watch-lat", &["watch-latency"]),
        ("kv bench put --write-out j", &["json"]),
        ("kv role grant-permission r rea", &["read", "readwrite"]),
        ("kv completions f", &["fish"]),
        ("kv man etcdu", &["etcdutl"]),
        ("kv nothing ", &[]),
    ];
    for (line, wanted) in cases {
        assert_eq!(offered(dir.path(), line), *wanted, "{line}");
    }
}

#[test]
fn etcdctl_supports_cobra_completion_scripts() {
    let dir = TempDir::new("cobra");
    link_names(dir.path());
    let output = Command::new(dir.path().join("etcdctl"))
        .args(["__complete", "lease", "gr"])
        .output()
        .expect("the program runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!(
        stdout,
        "grant\tCreate a lease that lasts a number of seconds, and print its ID\n:4\n"
    );
}

#[test]
#[ignore = "full set: slow"]
fn keys_leases_members_and_users_are_completed_from_the_cluster() {
    let dir = TempDir::new("live");
    link_names(dir.path());
    let server = Server::start(dir.path(), &[]);
    let at = format!("--endpoints={}", server.client_url());
    let sh = |line: &str| {
        text(&run(
            &format!("export ETCDCTL_ENDPOINTS={}; {line}", server.client_url()),
            false,
        ))
    };
    sh(
        "for key in /registry/pods/a /registry/pods/b /registry/nodes/n '/with blank' plain; do kv put \"$key\" x; done",
    );
    sh("kv user add alice:pass; kv role add reader");
    let lease = sh("kv lease grant 600 | cut -d' ' -f2").trim().to_string();
    let member = sh("kv member list | cut -d, -f1").trim().to_string();
    let revision = sh("kv get plain -w fields | grep '^\"Revision' | cut -d' ' -f3");
    let cases = [
        ("get ", vec!["/registry/", "/with blank", "plain"]),
        (
            "get /registry/",
            vec!["/registry/nodes/", "/registry/pods/"],
        ),
        (
            "get /registry/pods/",
            vec!["/registry/pods/a", "/registry/pods/b"],
        ),
        ("del plain p", vec!["plain"]),
        ("watch pl", vec!["plain"]),
        ("put x y --lease ", vec![&lease[..]]),
        ("lease revoke ", vec![&lease[..]]),
        ("member remove ", vec![&member[..]]),
        ("user delete ", vec!["alice"]),
        ("user grant-role alice ", vec!["reader"]),
        ("role get ", vec!["reader"]),
        ("compaction ", vec![revision.trim()]),
    ];
    for (line, wanted) in cases {
        for name in ["kv", "kv ctl", "etcdctl"] {
            let line = format!("{name} {at} {line}");
            assert_eq!(offered(dir.path(), &line), wanted, "{line}");
        }
    }
}

fn is_installed(shell: &str) -> bool {
    let found = Command::new(shell).arg("--version").output();
    found.is_ok_and(|output| output.status.success())
}

#[test]
#[ignore = "full set: needs other programs"]
fn tab_completes_in_the_real_shells() {
    let dir = TempDir::new("shells");
    link_names(dir.path());
    let server = Server::start(dir.path(), &[]);
    let at = server.client_url();
    run(
        &format!("kv put /registry/pods/a found-it --endpoints={at}"),
        false,
    );
    run(
        &format!("kv put '/odd & key' found-odd --endpoints={at}"),
        false,
    );
    for (shell, command, set_up) in SHELLS {
        assert!(is_installed(shell), "{shell} must be installed");
        for name in ["kv", "etcdctl"] {
            let mut shell_session = Shell::start(command, dir.path(), &at);
            shell_session.shows("ready> ");
            shell_session.types(&set_up.replace("NAME", name));
            shell_session.shows("ready> ");
            shell_session.types(&format!("{name} ge\t--print-value-o\t/re\tpo\t\t\n"));
            shell_session.shows("found-it");
            shell_session.shows("ready> ");
            shell_session.types(&format!("{name} get --print-value-only /o\t\n"));
            shell_session.shows("found-odd");
            eprintln!("{shell}: {name} is completed");
        }
    }
}

#[test]
#[ignore = "full set: needs other programs"]
fn the_client_shell_completes_commands_and_keeps_its_history() {
    let dir = TempDir::new("client-shell");
    link_names(dir.path());
    let server = Server::start(dir.path(), &[]);
    let at = server.client_url();
    run(
        &format!("kv put /registry/pods/a found-it --endpoints={at}"),
        false,
    );
    let mut session = Shell::start("kv shell", dir.path(), &at);
    session.shows("kv> ");
    session.types("ge\t--print-value-o\t/re\tpo\t\t\r");
    session.shows("found-it");
    session.shows("kv> ");
    session.types("exit\r");
    session.shows("exit");
    // The history file is written when the session ends.
    session.child.wait().expect("an end");
    let mut session = Shell::start("kv shell", dir.path(), &at);
    session.shows("kv> ");
    // Press Ctrl-P twice, because the last line in the history is `exit`.
    session.types("\x10\x10\r");
    session.shows("found-it");
}

/// Each key creates the file `ran` if a shell runs it. The first letter selects the key.
const HOSTILE_KEYS: [&str; 8] = [
    "a$(touch ran)",
    "b`touch ran`",
    "c;touch ran;",
    "d(touch ran)",
    "e';touch ran;'",
    "f\";touch ran;\"",
    "g\\';touch ran;#",
    "h\ntouch ran",
];

#[test]
#[ignore = "full set: needs other programs"]
fn no_shell_runs_a_completed_or_suggested_key() {
    let dir = TempDir::new("hostile-keys");
    link_names(dir.path());
    let server = Server::start(dir.path(), &[]);
    let at = server.client_url();
    for key in HOSTILE_KEYS.into_iter().chain(["--endpoints=other"]) {
        block_on(cluster::put(&server, key)).expect("a put");
    }
    let words = offered(dir.path(), &format!("kv --endpoints={at} get "));
    assert_eq!(words, ["c;touch ran;", "d(touch ran)"]);

    for (shell, command, set_up) in SHELLS {
        let mut session = Shell::start(command, dir.path(), &at);
        session.shows("ready> ");
        session.types(&set_up.replace("NAME", "kv"));
        session.shows("ready> ");

        for key in HOSTILE_KEYS {
            // A shell may have closed the quote. If so, the next one is in a comment.
            let completed = ["", "\"", "'"].map(|quote| format!("{quote}{}\t #{quote}", &key[..1]));
            let suggested = kv_text::quote_for_shell(key);
            for word in completed.into_iter().chain([suggested]) {
                session.types(&format!("kv -w json get {word}\n"));
                session.shows("cluster_id");
                session.shows("ready> ");
                assert!(!dir.path().join("ran").exists(), "{shell}: {word}");
            }
        }
    }
}
