//! What people type and read: addresses, units, keys in any script, and suggested commands.

use crate::harness::shell::{Fixture, run, text};
use crate::harness::{ask_until, free_port};

#[test]
fn suggestions_address_the_named_cluster_without_a_password() {
    let cluster = Fixture::new(1);
    let flags = format!("--endpoints={} --user=bob", cluster.servers[0].client_url());
    cluster.check(&[("kv put a 1 && kv put a 2", 0, "OK")]);

    for (command, suggested) in [
        ("du", "kv compaction 3"),
        ("get a --rev=9", "kv ctl get KEY -w json"),
        ("check perf --prefix=a", "kv del --prefix a"),
    ] {
        let (_, shown) = cluster.sh(&format!("kv {command} --user=bob:secret"));
        assert!(shown.contains(&format!("{suggested} {flags}")), "{shown}");
        assert!(!shown.contains("secret"), "{shown}");
    }
}

#[test]
fn error_of_a_mirrors_destination_suggests_nothing_for_its_source() {
    let source = Fixture::new(1);
    let full = Fixture::with_flags(1, &["--quota-backend-bytes=1"]);
    let url = full.servers[0].client_url();
    let line = format!("kv put a 1 && kv make-mirror {url}");
    source.check(&[(
        &line,
        1,
        &format!("kv ctl compaction REVISION --endpoints={url}\n"),
    )]);
}

#[test]
fn chinese_keys_are_readable_beside_a_binary_one() {
    Fixture::new(1).check(&[
        (
            r#"kv put /服务/a 1 && kv put "$(printf '/服务/\377')" 1"#,
            0,
            "OK",
        ),
        (
            "kv del --prefix /服务 --dry-run",
            0,
            "  /服务/a\n  /服务/\\xff",
        ),
        ("kv du", 0, "/服务/"),
    ]);
}

#[test]
#[ignore = "full set: needs other programs"]
fn terminal_shows_keys_and_the_format_of_a_snapshot() {
    let cluster = Fixture::new(1);
    let settings = format!(
        "export ETCDCTL_ENDPOINTS={} ETCDCTL_COMMAND_TIMEOUT=60s; cd {}",
        cluster.servers[0].client_url(),
        cluster.dir().display()
    );
    for (line, wanted) in [
        (
            r"key=$(printf '服\001'); kv put $key 1 --ttl=1h; kv ttl $key --keys",
            r"keys([服\x01])",
        ),
        ("kv backup a.db", "add --format=etcd"),
        ("kv backup a.db --format=etcd", "has etcd's format"),
    ] {
        let shown = text(&run(&format!("{settings}; {line}"), true));
        assert!(shown.contains(wanted), "{line}: {shown}");
    }
}

#[test]
fn empty_host_means_this_machine() {
    let cluster = Fixture::new(1);
    // Where there is IPv6, another user could listen here. This listener never answers.
    let _other = std::net::TcpListener::bind(("::1", cluster.servers[0].client_port()));
    let port = free_port();
    let proxy = cluster.spawn(&format!(
        "proxy --endpoints=:{} --listen-addr=:{port} --metrics-addr=http://:{}",
        cluster.servers[0].client_port(),
        free_port()
    ));
    ask_until(|| proxy.log(), |log| log.contains("started gRPC proxy"));
    cluster.check(&[(
        &format!("ETCDCTL_ENDPOINTS=:{port} etcdctl put a 1"),
        0,
        "OK",
    )]);
}

#[test]
fn only_kv_takes_units() {
    Fixture::with_flags(
        1,
        &[
            "--quota-backend-bytes=8 GiB",
            "--keep-history=1d12h",
            "--auto-compaction-retention=7d",
        ],
    )
    .check(&[
        ("kv endpoint status -w json", 0, "8589934592"),
        ("kv lease grant 2m", 0, "TTL(120s)"),
        ("kv lock --ttl=1m name echo held", 0, "held"),
        ("kv bench put --total=1 --val-size=1KiB", 0, "Requests/sec"),
        ("kv get --prefix '' --count-only -w json", 0, "\"count\":1"),
        (
            "kv get --prefix '' --count-only -w table",
            0,
            "COUNT\n    1",
        ),
        ("etcdctl lock --ttl=1m name true", 1, "strconv.ParseInt"),
        ("etcd --quota-backend-bytes=8GiB", 2, "parse error"),
        ("etcd --auto-compaction-retention=7d", 1, "unknown unit"),
    ]);
}

#[test]
fn unusable_value_is_rejected_with_an_example() {
    for line in [
        "kv server --memory-limit=512",
        "kv server --quota-backend-bytes=big",
        "kv proxy --memory-limit=512",
        "kv proxy --listen-addr=http://127.0.0.1:1",
        "kv endpoint health --endpoints=",
        "kv get a --endpoints=localhost",
        "kv get a --command-timeout=5",
        "kv bench put --val-size=100GiB",
    ] {
        let output = run(line, false);
        assert!(
            !output.status.success() && text(&output).contains("such as"),
            "{line}: {output:?}"
        );
    }
}
