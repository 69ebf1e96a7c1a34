//! The programs reveal no secret in files or logs, ignore no security flag, and treat stored text as hostile.

use crate::harness::shell::{Fixture, run, text};
use crate::harness::{Server, TempDir, ask_until};

#[test]
#[ignore = "full set: needs other programs"]
fn keys_values_and_names_cannot_control_the_terminal() {
    let dir = TempDir::new("controls");
    let server = Server::start(dir.path(), &[]);
    let settings = format!(
        r#"export ETCDCTL_ENDPOINTS={} ETCDCTL_COMMAND_TIMEOUT=60s; x=$(printf 'hostile\033]0;\302\233')"#,
        server.client_url()
    );

    for line in [
        r#"kv put "$x" '["hostile\u009b"]'; kv get --prefix h --decode=auto"#,
        "kv get --prefix h -w pretty-json",
        "kv ls",
        "kv du",
        "kv log",
        r#"kv role add "$x"; kv role list"#,
        r#"kv role grant-permission "$x" read "$x"; kv role get "$x""#,
        r#"kv user add --no-password "$x"; kv user list"#,
    ] {
        let shown = text(&run(&format!("{settings}; {line}"), true));
        let has_controls = shown.contains("\x1b]") || shown.contains('\u{9b}');
        assert!(
            shown.contains("hostile") && !has_controls,
            "{line}: {shown:?}"
        );
    }
}

#[test]
fn security_flags_without_effect_are_reported() {
    Fixture::new(1).check(&[
        (
            "kv proxy --listen-addr=invalid --trusted-ca-file=ca",
            1,
            "needs --cert-file",
        ),
        (
            "kv proxy --listen-addr=invalid --metrics-addr=https://127.0.0.1:1",
            1,
            "needs --cert-file",
        ),
        (
            "kv proxy --listen-addr=invalid --client-crl-file=crl",
            1,
            "no effect",
        ),
        (
            "kv proxy --listen-addr=invalid --tls-min-version=TLS1.3",
            1,
            "no effect",
        ),
        (
            "kv proxy gateway --listen-addr=invalid --trusted-ca-file=ca",
            1,
            "no effect",
        ),
        (
            "kv server --auth-token=invalid --trusted-ca-file=ca",
            1,
            "no effect",
        ),
        ("kv server --auth-token=jwt,tll=1m", 1, "no effect"),
        ("kv get a --insecure-transport=false", 0, "no effect"),
        ("kv get a --password=a", 0, "no effect"),
    ]);
}

#[test]
fn files_with_data_are_private_in_a_directory_that_existed() {
    let mut cluster = Fixture::new(1);
    let online = "set -e; umask 0; mkdir -p out/archive out/restored out/exported; kv put a b
        kv snapshot save out/saved.db
        kv archive run out/archive 2>log & until grep -qs passed log; do kill -0 $!; sleep 0.1; done; kill $!; wait";
    cluster.check(&[(online, 0, "")]);
    cluster.servers[0].stop();

    let offline = "set -e; umask 0; kv archive restore out/archive out/archived.db
        kv utl snapshot restore out/saved.db --data-dir=out/restored
        kv utl salvage m0/data out/salvaged.db
        kv utl export --data-dir=m0/data --to=out/exported";
    cluster.check(&[(offline, 0, "")]);

    let open_files =
        "chmod 755 m0/data; find out m0/data -perm 700 -prune -o -type f ! -perm 600 -print";
    assert_eq!(cluster.sh(open_files), (0, String::new()));
}

#[test]
fn passwords_reach_no_log() {
    let cluster = Fixture::new(1);
    for line in [
        "ETCD_DISCOVERY_PASSWORD=hunter2 ETCD_ROOT_PASSWORD=hunter2 etcd --discovery-user me:hunter2 --auth-token=invalid",
        "ETCDCTL_PASSWD=hunter2 kv get a --debug --user=me:hunter2",
        "etcdctl get a --debug --user=me --password=hunter2",
        "ETCDCTL_API=2 etcdctl --debug user add me:hunter2",
    ] {
        let (_, shown) = cluster.sh(line);
        assert!(
            shown.contains("***") && !shown.contains("hunter2"),
            "{line}: {shown}"
        );
    }
}

#[test]
fn restore_warns_if_it_lacks_the_authentication_of_the_cluster() {
    let cluster = Fixture::with_flags(1, &["--bcrypt-cost=4"]);
    let archive = |dir: &str| {
        let line = format!(
            "kv archive run {dir} --user=root:pw 2>{dir}.log &
             until grep -qs passed {dir}.log; do kill -0 $! || exit; sleep 0.1; done; kill $!; wait"
        );
        cluster.check(&[(&line, 0, "")]);
    };
    archive("before");
    cluster.check(&[("kv user add root:pw && kv auth enable", 0, "")]);
    archive("after");

    for (dir, warns) in [("before", true), ("after", false)] {
        let (code, shown) = cluster.sh(&format!("kv archive restore {dir} {dir}.db"));
        assert_eq!(
            (code, shown.contains("AUTHENTICATION IS OFF")),
            (0, warns),
            "{shown}"
        );
    }
}

#[test]
fn doctor_warns_if_clients_need_credentials_and_peers_do_not() {
    let cluster = Fixture::with_flags(1, &["--bcrypt-cost=4"]);
    cluster.check(&[("kv user add root:pw && kv auth enable", 0, "")]);
    let report = || cluster.sh("kv doctor --user=root:pw -w json").1;
    ask_until(report, |report| report.contains("open-peer-port"));
}
