//! What `kv` accepts or rejects unlike `etcdctl` and `etcd`: aliases, `--ttl`, names, extra arguments, and `du`.

use crate::harness::shell::Fixture;
use crate::harness::{Server, ask_until, free_port, free_ports};

#[test]
fn extra_arguments_are_rejected_with_a_suggestion() {
    Fixture::new(1).check(&[
        ("kv put msg hello world", 128, "in quotes:  'hello world'\n"),
        ("kv put msg \"it's\" me", 128, r"'it'\''s me'"),
        ("kv get my long key", 128, "'my long key'"),
        ("kv watch my long key -- true", 128, "'my long key'"),
        ("kv adopt follow --from=a:1 b:1", 128, "takes no arguments"),
        ("kv defrag now", 128, "`kv ctl defrag` takes no arguments"),
        (r#"echo 'put msg {"a": 1}' | kv shell"#, 1, r#"'{"a": 1}'"#),
        (r"printf '\nput msg a b\n\n\n' | kv txn", 3, "in quotes"),
        ("kv keys | wc -l", 0, "0\n"),
        ("kv put msg -5", 1, "write -- before it"),
        (
            "kv put",
            128,
            "For example:  kv put config/color blue --endpoints=",
        ),
        ("kv lock name echo one two three", 0, "one two three\n"),
        (
            "etcdctl put msg hello world && kv get msg",
            0,
            "msg\nhello\n",
        ),
    ]);
}

#[test]
#[ignore = "full set: slow"]
fn lock_ends_its_command_when_the_lease_is_lost() {
    let fixture = Fixture::new(1);
    let revoke = "kv lease revoke ${ETCD_LOCK_KEY#*/}";
    // The client notices the loss at its next renewal, after a third of the TTL.
    let line = format!("etcdctl lock a --ttl=6 -- sh -c '{revoke}; sleep 3; echo survived'");
    fixture.check(&[(&line, 0, "survived")]);
    for lose in [revoke, &format!("kill -STOP {}", fixture.servers[0].pid())] {
        // The output is complete only when the command and its child have ended. Both ignore SIGTERM.
        let command = format!(r#"trap "" TERM; ({lose}; sleep 100; echo survived) & wait"#);
        let (code, shown) = fixture.sh(&format!("kv lock a --ttl=6 -- sh -c '{command}'"));
        assert!(code == 1 && shown.contains("the lock is lost"), "{shown}");
        assert!(!shown.contains("survived"), "{shown}");
    }
}

#[test]
fn compressed_values_of_kubernetes_are_decoded() {
    let get =
        |base64: &str| format!("echo {base64} | base64 -d | kv put a; kv get a --decode=auto");
    Fixture::new(1).check(&[
        (
            &get("AGs4cwGfoJKNGMu2KGbg4uRiKjMUYg7ITxFi52LlYi5PTQIA"),
            0,
            "kind: Pod\nmetadata:\n  name: web\n",
        ),
        // A value that Deflate cannot shrink is only framed. The second one has a wrong checksum.
        (&get("AGs4cwC9nv8FeyJhIjoxfQ=="), 0, "\"a\": 1"),
        (&get("AGs4cwC9nv8FeyJhIjoyfQ=="), 0, "{\"a\":2}"),
    ]);
}

#[test]
fn only_root_may_ask_for_the_user_with_the_empty_name() {
    let users =
        "kv user add root:x; kv user grant-role root root; kv user add alice:x; kv auth enable";
    Fixture::with_flags(1, &["--bcrypt-cost=4"]).check(&[
        (users, 0, "Authentication Enabled"),
        ("etcdctl user get '' --user=alice:x", 1, "permission denied"),
        (
            "etcdctl user get '' --user=root:x",
            1,
            "user name not found",
        ),
        ("etcdctl user get ''", 1, "user name not found"),
    ]);
}

#[test]
fn a_flag_overrides_its_variable() {
    let fixture = Fixture::new(1);
    let flag = format!("--endpoints={}", fixture.servers[0].client_url());
    let wrong = format!("ETCDCTL_ENDPOINTS=127.0.0.1:{}", free_port());
    let shown = fixture.sh(&format!("{wrong} kv put a b {flag}"));
    assert_eq!(shown, (0, "OK\n".into()));
    fixture.check(&[(&format!("etcdctl put a b {flag}"), 1, "is shadowed")]);
}

#[test]
fn a_key_with_a_ttl_expires_and_names_its_lease() {
    let fixture = Fixture::new(1);
    fixture.check(&[
        ("kv put a b --ttl=600", 0, "OK\n"),
        // The key `a` is also a valid hexadecimal lease ID. `kv` reads it as a key, and etcdctl as an ID.
        ("kv lease timetolive a", 0, "granted with TTL(600s)"),
        ("etcdctl lease timetolive a", 0, "already expired"),
        (
            "kv put same x --lease=a && kv ttl same --keys",
            0,
            "([a same])",
        ),
        ("kv put long x --ttl=1h && kv ttl long", 0, "TTL(3600s)"),
        (
            "kv put plain x && kv ttl plain",
            128,
            "the key \"plain\" has no lease, so it does not expire",
        ),
        ("kv ttl missing", 128, "is neither a key nor a lease ID"),
        (
            "kv ttl plain --endpoints=127.0.0.1:1 --command-timeout=1s",
            1,
            "127.0.0.1:1",
        ),
        ("kv put x y --ttl=0", 128, "invalid --ttl"),
        ("kv put x y --ttl=soon", 128, "invalid --ttl"),
        ("kv put x y --ttl=5 --lease=1", 128, "cannot be combined"),
        ("etcdctl put x y --ttl=5", 1, "unknown flag: --ttl"),
        (
            r"printf '\nput x y --ttl=5\n\n\n' | kv txn",
            3,
            "invalid txn",
        ),
        ("kv lease revoke a", 1, "lease not found"),
        ("kv lease revoke same && kv put short x --ttl=1", 0, "OK\n"),
    ]);
    ask_until(|| fixture.sh("kv keys").1, |keys| keys == "long\nplain\n");
}

#[test]
fn words_from_other_tools_run_the_right_command() {
    Fixture::new(1).check(&[
        (
            "kv set user:1 a && kv set user:2 b && kv set z c",
            0,
            "OK\n",
        ),
        (
            "kv keys 'user:*' | xargs echo all",
            0,
            "all user:1 user:2\n",
        ),
        ("kv del user:1 && kv ls", 0, "1\nuser:2\nz\n"),
        ("kv -w json status", 0, "\"dbSize\""),
        ("kv health", 0, "is healthy"),
        ("kv backup b.db && kv restore b.db && ls", 0, "default.etcd"),
        ("echo restore b.db | kv shell", 1, "kv utl snapshot restore"),
        ("echo cd app | kv shell", 1, "below a prefix:  ls PREFIX"),
        ("echo help | kv shell | head -1", 0, "Everyday commands:"),
        ("echo --help | kv shell", 0, "move-leader"),
        ("etcdctl set a b", 1, "unknown command \"set\""),
        ("etcdctl keys", 1, "unknown command \"keys\""),
    ]);
}

#[test]
fn port_sets_all_addresses_of_a_server() {
    let port = free_ports(2);
    let session = format!(
        "kv server --port={port} 2>log & kv member list --endpoints=localhost:{port}; kill $!"
    );
    let member = format!(
        "default, http://localhost:{}, http://localhost:{port}",
        port + 1
    );
    Fixture::new(0).check(&[
        (&session, 0, &member),
        ("etcd --port=4000", 2, "not defined: -port"),
        (
            "kv server --listen-client-urls=127.0.0.1:1",
            2,
            "http://HOST",
        ),
    ]);
}

#[test]
fn snapshot_comes_from_a_follower_that_responds() {
    let mut fixture = Fixture::new(3);
    let urls = Vec::from_iter(fixture.servers.iter().map(Server::client_url));
    // Each `move-leader` has only its target in `--endpoints`, so at least one of the two must find the leader by
    // itself.
    for number in [1, 0] {
        let line = format!("kv move-leader m{number} --endpoints={}", urls[number]);
        ask_until(|| fixture.sh(&line), |(code, _)| *code == 0);
    }
    fixture.check(&[("etcdctl snapshot save b.db", 5, "one selected node")]);
    fixture.servers[1].kill();
    // Repeat the transfer, because a busy machine can cause an election.
    let line = "kv move-leader m0; kv snapshot save b.db";
    let source = format!("\"endpoint\":\"{}\"", urls[2]);
    ask_until(
        || fixture.sh(line),
        |(code, shown)| *code == 0 && shown.contains(&source),
    );
    fixture.servers.iter_mut().for_each(Server::kill);
    fixture.check(&[("kv snapshot save b.db", 5, "no endpoint is a voting member")]);
}

#[test]
fn du_counts_the_versions_that_a_compaction_deletes() {
    // Each version has a key of 3 bytes and a value of 97 bytes.
    let fill = "for key in a/1 a/1 a/1 a/2 b/1; do printf %097d 0 | kv put $key; done; kv del b/1";
    Fixture::new(1).check(&[
        (fill, 0, "1\n"),
        (
            "kv du | tr -s ' '",
            0,
            "\na/ 200 B 2 200 B 2 4\nb/ 0 B 0 103 B 1 0\n",
        ),
        ("kv du b/", 0, "at least 303 B. Their changes could then not be undone.\nTo delete them:  kv compaction 7 --endpoints="),
        (
            "kv du b/ -w json",
            0,
            r#"[{"prefix":"b/1","bytes":0,"keys":0,"writes":0,"old_bytes":103,"old_versions":1}]"#,
        ),
        ("kv compaction 3 && kv du", 0, "would free at least 203 B"),
        (
            "kv compaction 7 && kv du",
            0,
            "There are no old versions.\n",
        ),
    ]);
}
