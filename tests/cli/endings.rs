//! Each run ends well: after a signal, a dead server, a full quota or a full disk.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use crate::harness::cluster::leader;
use crate::harness::process::{Process, signal};
use crate::harness::shell::{Fixture, Shell};
use crate::harness::{ask_until, binary, block_on, wait_for_moment, wait_until};

fn end_of(process: &mut Process) -> ExitStatus {
    wait_until("the command ends", || process.exited())
}

fn wait_for_revision(cluster: &Fixture, revision: i64) {
    ask_until(
        || cluster.sh(&format!("kv get a --rev={revision}")),
        |(code, _)| *code == 0,
    );
}

fn assert_no_keys(cluster: &Fixture) {
    assert_eq!(
        cluster.sh("kv get --prefix '' --keys-only"),
        (0, String::new())
    );
}

#[test]
fn interrupted_load_removes_its_keys() {
    for (words, report) in [
        (
            "bench --duration=1h --rate=50 --key-space-size=10",
            "PER SECOND",
        ),
        ("check perf", ""),
    ] {
        let cluster = Fixture::new(1);
        let mut load = cluster.spawn(words);
        wait_for_revision(&cluster, 5);

        signal("-INT", load.pid());
        assert_eq!(end_of(&mut load).signal(), Some(libc::SIGINT));
        assert!(load.log().contains(report), "{}", load.log());
        assert_no_keys(&cluster);
    }
}

#[test]
fn killed_check_never_passes_and_keeps_the_keys_of_other_clients() {
    for program in ["kv", "etcdctl"] {
        let line = format!(
            "{program} check perf --prefix=app/ >out 2>&1 & \
             until kv get a --rev=5 2>/dev/null; do sleep 0.1; done; kv put app/mine 1; kill $!; wait $!"
        );
        let cluster = Fixture::new(1);
        cluster.check(&[(&line, 128 + libc::SIGTERM, ""), ("grep PASS out", 1, "")]);
        assert_eq!(cluster.sh("kv get --prefix ''").1, "app/mine\n1\n");
    }
}

#[test]
fn bench_leaves_text_keys_and_ends_with_the_command_that_deletes_them() {
    let cluster = Fixture::new(1);
    let others = ["-a/mine", "@benjamin", "bench/mine", "watchkey"];
    for key in others {
        cluster.check(&[(&format!("kv put -- {key} mine"), 0, "OK")]);
    }
    let before = cluster.sh("kv get --prefix ''");

    for (load, key_bytes) in [
        ("put --total=5", 8),
        ("put --total=50 --key-space-size=1000000", 8),
        ("put --total=5 --key-size=3 --prefix=-a/ -w json", 6),
        ("txn-put --total=2 --txn-ops=62 --key-space-size=62", 8),
        ("txn-mixed a --total=5 --rw-ratio=0 --key-size=40", 40),
        ("stm --total=5 --keys=4 --keys-per-txn=2", 16),
        ("watch --streams=1 --watch-per-stream=1 --put-total=5", 32),
        ("watch-latency --streams=1 --put-total=5", 32),
        ("watch-get --watchers=1", 8),
    ] {
        let (code, report) = cluster.sh(&format!("kv bench {load}"));
        assert_eq!(code, 0, "{report}");

        let keys = cluster.sh("kv keys").1;
        let left = Vec::from_iter(keys.lines().filter(|key| !others.contains(key)));
        let is_text = |key: &str| key.bytes().all(|byte| byte.is_ascii_graphic());
        let is_right = |key: &&str| key.len() == key_bytes && is_text(key);
        assert!(!left.is_empty() && left.iter().all(is_right), "{keys:?}");

        let last = report
            .lines()
            .last()
            .and_then(|line| line.split_once(":  "));
        let (_, command) = last.expect("a command");
        cluster.check(&[(&format!("unset ETCDCTL_ENDPOINTS; {command}"), 0, "")]);
        assert_eq!(cluster.sh("kv get --prefix ''"), before, "{load}");
    }
}

#[test]
#[ignore = "full set: slow"]
fn bench_reports_no_outage_while_its_puts_go_to_unwatched_keys() {
    // The one watcher gets the first and the last put, 32 s apart.
    let line = "kv bench watch --streams=1 --watch-per-stream=1 --watched-key-total=160 --key-space-size=160 \
                --sequential-keys --put-total=161 --put-rate=5 -w json";
    let (code, report) = Fixture::new(1).sh(line);
    assert!(code == 0 && !report.contains("missing"), "{report}");
}

#[test]
fn bench_reports_when_the_server_is_silent_at_the_end_of_its_duration() {
    let cluster = Fixture::new(1);
    // The lock is taken, so no transaction gets an answer.
    let holder = cluster.spawn("lock stmlock --ttl=1h");
    ask_until(|| holder.log(), |log| log.contains("stmlock/"));
    let line = "kv bench stm --stm-locker=lock-rpc --duration=500ms";
    cluster.check(&[(line, 1, "no answer before the end of the run")]);
}

#[test]
#[ignore = "full set: slow"]
fn bench_without_a_duration_reports_after_the_server_has_died() {
    let mut cluster = Fixture::new(1);
    let mut load = cluster.spawn("bench put --total=100000000");
    wait_for_revision(&cluster, 5);

    cluster.servers[0].kill();
    assert_eq!(end_of(&mut load).code(), Some(1));
    assert!(load.log().contains("Requests/sec"), "{}", load.log());
}

#[test]
fn bench_reports_a_full_quota_and_fails_without_a_success() {
    let cluster = Fixture::with_flags(1, &["--quota-backend-bytes=2MB"]);
    cluster.check(&[
        (
            "kv bench --key-space-size=50 --val-size=100kB",
            1,
            "[1]\tetcdserver: mvcc: database space exceeded",
        ),
        (
            "kv bench put --total=1 --val-size=1.8MB",
            1,
            "no request has succeeded",
        ),
    ]);
    assert_no_keys(&cluster);
}

#[test]
#[ignore = "full set: slow"]
fn bench_removes_its_keys_while_a_follower_hangs() {
    let cluster = Fixture::new(3);
    let follower = &cluster.servers[(block_on(leader(&cluster.servers)) + 1) % 3];
    let urls = Vec::from_iter(cluster.servers.iter().map(|server| server.client_url())).join(",");
    let mut load = cluster.spawn(&format!(
        "bench --duration=1h --rate=20 --key-space-size=10 --endpoints={urls}"
    ));
    wait_for_revision(&cluster, 5);

    follower.signal("-STOP");
    signal("-TERM", load.pid());
    end_of(&mut load);
    assert_no_keys(&cluster);
}

#[test]
fn backup_in_the_background_of_a_script_ignores_sigint() {
    let line = "kv backup a.db --endpoints=127.0.0.1:1 --command-timeout=1h & \
                until [ -e a.db.part ]; do sleep 0.1; done; kill -INT $!; kv get a; kill $!; wait $!";
    Fixture::new(1).check(&[(line, 128 + libc::SIGTERM, "")]);
}

#[test]
fn interrupted_commands_leave_no_temporary_files() {
    let cluster = Fixture::new(1);
    let has_file = |name| cluster.sh("ls").1.contains(name);
    for (words, file) in [
        ("bench mvcc put --duration=1h", "kv-mvcc-bench"),
        (
            "backup a.db --endpoints=127.0.0.1:1 --command-timeout=1h",
            "a.db",
        ),
    ] {
        let mut command = cluster.spawn(words);
        wait_until("the file exists", || has_file(file));
        signal("-TERM", command.pid());
        assert_eq!(end_of(&mut command).signal(), Some(libc::SIGTERM));
        assert!(!has_file(file), "{words}");
    }
}

#[test]
fn interrupted_restore_can_be_repeated() {
    let cluster = Fixture::new(1);
    let fill = "kv bench put --total=8 --val-size=1MB && kv backup a.db";
    cluster.check(&[(fill, 0, "saved")]);

    // A restore that is almost complete ignores the signal.
    wait_until("a signal arrives in time", || {
        cluster.check(&[("rm -rf new && mkdir new", 0, "")]);
        let mut restore = cluster.spawn("restore a.db --data-dir=new");
        wait_for_moment("the restore writes", || {
            cluster.dir().join("new/member").exists()
        });
        signal("-TERM", restore.pid());
        !end_of(&mut restore).success()
    });
    cluster.check(&[(
        "test -d new && kv restore a.db --data-dir=new",
        0,
        "restored snapshot",
    )]);
}

#[test]
fn second_signal_ends_a_lock_and_its_command() {
    let cluster = Fixture::new(1);
    cluster.check(&[("mkfifo pipe; echo 'exec sleep 600 >pipe' >job", 0, "")]);
    let mut lock = cluster.spawn("lock name sh job");
    let pipe = std::fs::File::open(cluster.dir().join("pipe")).expect("a pipe");

    wait_until("a signal ends the command", || {
        signal("-TERM", lock.pid());
        lock.exited()
    });
    let reader = std::thread::spawn(|| std::io::read_to_string(pipe));
    wait_until("the child closes its pipe", || reader.is_finished());
}

#[test]
#[cfg(target_os = "linux")]
fn failed_write_to_standard_output_is_reported() {
    let full = "cannot write to standard output: no space left on device";
    Fixture::new(1).check(&[
        ("kv put a 1 >/dev/full", 1, full),
        ("kv --help >/dev/full", 1, full),
        ("etcdctl get a >/dev/full", 0, full),
    ]);
}

#[test]
#[ignore = "full set: needs other programs"]
fn terminal_is_restored_however_a_command_ends() {
    let cluster = Fixture::new(1);
    for (words, screen, end) in [
        ("user add bob", "Password", "-TERM"),
        ("user add bob", "Password", "-QUIT"),
        ("shell", "kv> ", "-TERM"),
        ("shell", "kv> ", "-HUP"),
        ("top", "members answer", "-TERM"),
        ("top", "members answer", "-QUIT"),
        ("top", "members answer", "-HUP"),
        ("top", "members answer", "q"),
        (
            "bench put --rate=5 --duration=1h",
            "0 failed  put ",
            "-TERM",
        ),
    ] {
        // A test run in the background of a script inherits an ignored SIGQUIT.
        let program = format!("env --default-signal {}", binary().display());
        let kv = format!("sh -c 'echo $$ >pid; exec {program} {words}'");
        let line = format!(
            "ulimit -c 0; before=$(stty -g); {kv}; [ $(stty -g) = $before ] && echo restored"
        );
        let mut shell = Shell::start(&line, cluster.dir(), &cluster.servers[0].client_url());
        shell.shows(screen);
        match end {
            "q" => shell.types(end),
            signal => cluster.check(&[(&format!("kill {signal} $(cat pid)"), 0, "")]),
        }
        shell.shows("restored");
    }
}
