//! What a new user sees: output at a terminal, errors without a server, and suggestions after a typing mistake.

use crate::harness::shell::{Shell, run, text, without_colours};
use crate::harness::{Server, TempDir, ask_until, binary, free_port};

#[test]
fn usage_errors_suggest_the_right_command() {
    let port = free_port();
    let cases = [
        (
            format!("kv get x --endpoints=127.0.0.1:{port}"),
            format!(
                "Error: nothing listens on 127.0.0.1:{port}\n\n  Start a server here:        kv server\n"
            ),
        ),
        (
            format!("kv bench put --total=5 --endpoints=127.0.0.1:{port}"),
            format!(
                "Error: nothing listens on 127.0.0.1:{port}\n\n  Start a server here:        kv server\n"
            ),
        ),
        ("kv sevrer".into(), "Did you mean `kv server`?\n".into()),
        ("kv delete a".into(), "Did you mean `kv ctl del`?\n".into()),
        ("kv edit a".into(), "Did you mean `kv ctl put`?\n".into()),
        ("kv bench get".into(), "\trange\n".into()),
        ("kv compact 5".into(), "`kv ctl compaction`?\n".into()),
        ("kv get a --port=1".into(), "--endpoints=HOST:PORT\n".into()),
        ("kv hashkv".into(), "Did you mean `kv utl hashkv`?\n".into()),
        (
            "kv get --prefx a".into(),
            "  Did you mean --prefix?\n".into(),
        ),
        (
            "kv ctl snapshot restore b.db".into(),
            "kv utl snapshot restore FILE --data-dir=NEW\n".into(),
        ),
        (
            "kv server --snapshot-count=0x --log-level=error".into(),
            "Run `kv server --help` for a list of flags.\n".into(),
        ),
        (
            "kv server --heartbeat-interval=0 --log-level=error".into(),
            "--heartbeat-interval must be >0 (set to 0ms)".into(),
        ),
    ];
    for (line, wanted) in cases {
        let output = run(&line, false);
        let shown = text(&output);
        assert!(shown.contains(&wanted), "{line}: {shown}");
        assert!(!output.status.success(), "{line}");
    }
}

#[test]
#[ignore = "full set: needs other programs"]
fn server_prints_three_lines_at_a_terminal() {
    let dir = TempDir::new("calm");
    let (client, peer) = (free_port(), free_port());
    let data = dir.path().join("data");
    let flags = format!(
        "--data-dir={} --listen-client-urls=http://127.0.0.1:{client} \
         --advertise-client-urls=http://127.0.0.1:{client} --listen-peer-urls=http://127.0.0.1:{peer}",
        data.display()
    );
    let put = format!("kv put greeting hello --endpoints=127.0.0.1:{client} >/dev/null 2>&1");
    let line = format!("kv server {flags} & until {put}; do :; done; kill $!; wait");
    let shown = text(&run(&line, true));
    // Ignore warnings about slow operations, which a busy machine can cause during startup.
    let is_slow = |line: &str| line.contains(" warn: ") && line.contains("-duration=");
    let lines = shown.split_inclusive('\n');
    let calm: String = lines.filter(|line| !is_slow(line)).collect();
    let wanted = format!(
        "kv {} is listening on 127.0.0.1:{client}. Data directory: {}\n\
         Try in another terminal:  kv put greeting hello --endpoints=127.0.0.1:{client}\n\
         Press Ctrl-C to stop. For the full log, start it with --log-format=json.\n",
        env!("CARGO_PKG_VERSION"),
        data.display()
    );
    assert!(calm.starts_with(&wanted), "{shown}");
}

#[test]
fn client_commands_work_without_the_ctl_prefix() {
    let dir = TempDir::new("short");
    let server = Server::start(dir.path(), &[]);
    let line = format!(
        "export ETCDCTL_ENDPOINTS={}; kv put greeting hello && kv -w json get none >/dev/null && kv get greeting",
        server.client_url()
    );
    assert_eq!(text(&run(&line, false)), "OK\ngreeting\nhello\n");
}

/// Returns a shell prefix that points commands at `server`.
fn at(server: &Server) -> String {
    format!("export ETCDCTL_ENDPOINTS={}; ", server.client_url())
}

#[test]
#[ignore = "full set: needs other programs"]
fn output_formats_are_readable_at_a_terminal() {
    let dir = TempDir::new("terminal");
    let server = Server::start(dir.path(), &[]);
    let at = at(&server);
    let bell = r"printf '\033[31m' | kv put red >/dev/null; ";
    let json = r#"kv put json '{"a": [1]}' >/dev/null; "#;
    let cases = [
        (
            format!("{bell} kv get red --print-value-only"),
            true,
            r"\x1b[31m".to_string(),
        ),
        (
            format!("{bell} kv get red --print-value-only"),
            false,
            "\u{1b}[31m\n".into(),
        ),
        (
            format!("{json} kv get json --decode=auto"),
            false,
            "json\n{\n  \"a\": [\n    1\n  ]\n}\n".into(),
        ),
        (
            format!("{json} kv get json -w yaml"),
            false,
            "  value: '{\"a\": [1]}'\n".into(),
        ),
        (
            format!("{json} kv get json -w yaml --decode=auto"),
            false,
            "  value:\n    a:\n    - 1\n".into(),
        ),
        (
            "kv endpoint status -w table".into(),
            true,
            "ROLE    ERRORS  BEHIND ".into(),
        ),
        ("kv member list".into(), true, "NAME     STATUS".into()),
        (
            "kv member list -w simple".into(),
            true,
            ", started, ".into(),
        ),
        ("kv member list".into(), false, ", started, ".into()),
        (
            "kv member list -w table".into(),
            false,
            "│ STATUS  │".into(),
        ),
        (
            "kv endpoint status -w wide".into(),
            true,
            "DOWNGRADE ENABLED".into(),
        ),
        (
            "etcdctl get x -w yaml".into(),
            false,
            "Error: unsupported output format\n".into(),
        ),
        (
            "etcdctl get x --decode=auto".into(),
            false,
            "Error: unknown flag: --decode\nUsage:\n".into(),
        ),
        (
            "etcdctl doctor".into(),
            false,
            "Error: unknown command \"doctor\" for \"etcdctl\"\n".into(),
        ),
    ];
    std::os::unix::fs::symlink(binary(), dir.path().join("etcdctl")).expect("a link");
    let path = format!("PATH={}:$PATH; ", dir.path().display());
    for (line, terminal, wanted) in cases {
        let shown = text(&run(&format!("{path}{at}{line}"), terminal));
        assert!(shown.contains(&wanted), "{line}: {shown}");
        let plain = without_colours(&shown);
        let widest = plain.lines().map(|line| line.chars().count()).max();
        let is_wide = line.contains("wide");
        assert!(
            !terminal || is_wide || widest < Some(101),
            "{line}: {shown}"
        );
    }
}

#[test]
#[ignore = "full set: needs other programs"]
fn range_delete_supports_dry_run_and_yes() {
    let dir = TempDir::new("delete");
    let server = Server::start(dir.path(), &[]);
    let at = at(&server);
    let fill = "for n in 1 2 3; do kv put a/$n x; done >/dev/null; ";
    let url = server.client_url();
    let deleted = format!("3\nTo undo this:  kv undo --endpoints={url} --revision=5 --prefix a/\n");
    let steps = [
        (
            format!("{fill} kv del --prefix a/ --dry-run"),
            false,
            "3 keys to delete\n  a/1\n  a/2\n  a/3\n",
        ),
        (
            "echo n | kv get --prefix a/ --keys-only | grep -c a/".into(),
            false,
            "3\n",
        ),
        ("kv del --prefix a/ --yes".into(), true, deleted.as_str()),
    ];
    for (line, terminal, wanted) in steps {
        assert_eq!(
            text(&run(&format!("{at}{line}"), terminal)),
            wanted,
            "{line}"
        );
    }
}

#[test]
#[ignore = "full set: slow"]
fn doctor_reports_a_full_store_and_lost_members() {
    let dir = TempDir::new("doctor");
    let mut servers = Server::start_cluster(dir.path(), 3, &["--quota-backend-bytes=300000"]);
    let endpoints: Vec<String> = servers.iter().map(Server::client_url).collect();
    let at = format!("export ETCDCTL_ENDPOINTS={}; ", endpoints.join(","));
    // Retry, because the doctor also reports a member that was paused for a moment.
    let doctor_says = |wanted: &dyn Fn(&str, bool) -> bool| {
        let ask = || {
            let output = run(&format!("{at} kv doctor"), false);
            (text(&output), output.status.success())
        };
        ask_until(ask, |(shown, well)| wanted(shown, *well));
    };
    doctor_says(&|shown, well| {
        let complains = shown.contains("broken:") || shown.contains("risk:");
        shown.contains("3 of 3 members answer, m") && well && !complains
    });

    // Write until the quota is exceeded.
    let fill = "for n in $(seq 100); do shown=$(head -c 100000 /dev/urandom | kv put key 2>&1); \
                case $shown in *exceeded*) break;; esac; done; echo \"$shown\"";
    let shown = text(&run(&format!("{at}{fill}"), false));
    assert!(
        shown.contains("database space exceeded") && shown.contains("kv ctl alarm disarm"),
        "{shown}"
    );
    doctor_says(&|shown, well| shown.contains("The database has reached its quota") && !well);

    servers[2].kill();
    doctor_says(&|shown, _| shown.contains("If one more member fails"));
    servers[1].kill();
    doctor_says(&|shown, well| {
        // The root cause must be the first finding.
        shown.contains("\n\nbroken: No quorum: 1 of 3 members answer, 2 are needed") && !well
    });
}

#[test]
fn shell_and_top_work_without_a_terminal() {
    let dir = TempDir::new("shell");
    let server = Server::start(dir.path(), &[]);
    let at = at(&server);
    let cases = [
        (
            "printf 'put a \"b c\"\\nget a\\n' | kv shell",
            "OK\na\nb c\n",
        ),
        ("kv top | grep -c leader", "1\n"),
    ];
    for (line, wanted) in cases {
        let ask = || text(&run(&format!("{at}{line}"), false));
        ask_until(ask, |shown| shown == wanted);
    }
}

#[test]
fn top_shows_the_latency_of_a_few_requests() {
    let dir = TempDir::new("top");
    let server = Server::start(dir.path(), &[]);
    // The pauses limit the load to five writes per second.
    let load = "for write in $(seq 10); do kv put a b >/dev/null; sleep 0.2; done";
    let line = format!("{}{load} & kv top | grep leader; wait", at(&server));
    // The latency is the column before the size of the database.
    let has_latency = |row: &String| {
        let cells = Vec::from_iter(row.split_whitespace());
        cells
            .windows(3)
            .any(|window| window[0] == "ms" && window[2].ends_with('B'))
    };
    ask_until(|| text(&run(&line, false)), has_latency);
}

#[test]
#[ignore = "full set: needs other programs"]
fn top_refreshes_until_ctrl_c_and_leaves_the_terminal_usable() {
    let dir = TempDir::new("top");
    std::os::unix::fs::symlink(binary(), dir.path().join("kv")).expect("a link");
    let server = Server::start(dir.path(), &[]);
    let line = "trap : INT; kv top --prefix=/logs/; echo over $?; stty -a";
    let mut top = Shell::start(line, dir.path(), &server.client_url());
    top.shows("1 of 1 members answer");
    top.shows("leader");
    top.shows("KEY PREFIX");
    let put = "while kv put /logs/today/a b; do :; done >/dev/null 2>&1";
    let at = server.client_url();
    let writer =
        std::thread::spawn(move || run(&format!("export ETCDCTL_ENDPOINTS={at}; {put}"), false));
    top.shows("/logs/today/");
    top.shows("WAITING");
    top.shows("127.0.0.1");
    top.types("\x03");
    top.shows("over 0");
    top.shows(" icanon");
    top.shows(" echo ");
    drop(server);
    writer.join().expect("an end");
}

#[test]
#[ignore = "full set: needs other programs"]
fn server_flag_overrides_its_variable_only_at_a_terminal() {
    // The flag's value is invalid, so the error shows which value was used.
    let line = "ETCD_HEARTBEAT_INTERVAL=100 kv server --heartbeat-interval=0";
    let shown = text(&run(line, true));
    assert!(
        shown.contains("overrides ETCD_HEARTBEAT_INTERVAL"),
        "{shown}"
    );
    assert!(shown.contains("--heartbeat-interval must be >0"), "{shown}");
    let logged = text(&run(line, false));
    assert!(
        logged.contains("conflicting environment variable"),
        "{logged}"
    );
}

#[test]
#[ignore = "full set: slow"]
fn backup_of_one_endpoint_warns_without_a_quorum() {
    let dir = TempDir::new("lone-backup");
    let mut servers = Server::start_cluster(dir.path(), 2, &[]);
    let line = format!("{}kv backup {}/b.db", at(&servers[0]), dir.path().display());
    let save = || text(&run(&line, false));
    let warning = "may lack the latest writes";
    ask_until(save, |shown| {
        shown.contains("Snapshot saved") && !shown.contains(warning)
    });
    servers[1].kill();
    ask_until(save, |shown| {
        shown.contains("Snapshot saved") && shown.contains(warning)
    });
}

#[test]
#[ignore = "full set: needs other programs"]
fn status_lists_the_members_without_a_quorum() {
    let dir = TempDir::new("lone-status");
    let mut servers = Server::start_cluster(dir.path(), 2, &[]);
    let line = format!("{}kv status", at(&servers[0]));
    let status = || text(&run(&line, true));
    ask_until(status, |shown| shown.matches("http://").count() == 2);
    let version = concat!("kv ", env!("CARGO_PKG_VERSION"));
    ask_until(status, |shown| shown.matches(version).count() == 2);
    servers[1].kill();
    ask_until(status, |shown| shown.contains("no reply"));
}

#[test]
#[ignore = "full set: needs other programs"]
fn defrag_reports_sizes_only_at_a_terminal() {
    let dir = TempDir::new("defrag");
    let server = Server::start(dir.path(), &[]);
    let line = format!("{}kv defrag --command-timeout=2m", at(&server));
    for terminal in [true, false] {
        let shown = text(&run(&line, terminal));
        assert!(shown.contains("Finished defragmenting"), "{shown}");
        assert_eq!(shown.contains(" on disk before, "), terminal, "{shown}");
    }
}
