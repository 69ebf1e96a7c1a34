//! `kv cert` and `--cluster-key-file`, on real members. The tests with wrong clocks are in `src/connections/net/tls/cluster_key`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use kv_client::{Client, Config};
use kv_net::tls::{Issuance, Mismatch, Options, Port, mismatch};
use kv_net::{Dialer, Url};

use crate::harness::client::{TIMEOUT, put};
use crate::harness::files::contents;
use crate::harness::shell::{run, text};
use crate::harness::tls::replace;
use crate::harness::{
    LONG_REQUESTS, Server, TempDir, ask_until, eventually, free_port, initial_cluster,
};

const ISSUE_ALICE: &str = "kv cert client alice --cluster-key-file=cluster.key";

/// Runs shell commands in `dir`. Returns their output, as the error if one fails.
fn try_sh(dir: &Path, line: &str) -> Result<String, String> {
    let output = run(&format!("set -e; cd {}; {line}", dir.display()), false);
    let shown = text(&output);
    if output.status.success() {
        Ok(shown)
    } else {
        Err(shown)
    }
}

fn sh(dir: &Path, line: &str) -> String {
    try_sh(dir, line).unwrap_or_else(|shown| panic!("{line}: {shown}"))
}

fn path(dir: &Path, name: &str) -> String {
    dir.join(name).display().to_string()
}

fn https(url: String) -> String {
    url.replace("http:", "https:")
}

/// Creates `cluster.key` and the files of alice, and starts a cluster. Each member has its own copy of the key.
fn start(dir: &Path, members: usize, flags: &[&str]) -> Vec<Server> {
    sh(dir, &format!("kv cert init cluster.key; {ISSUE_ALICE}"));
    let servers = (0..members).map(|number| Server::prepare_member(dir, number, flags));
    let mut servers = Vec::from_iter(servers);
    let cluster = https(initial_cluster(&servers));
    for (number, server) in servers.iter_mut().enumerate() {
        let key = path(dir, &format!("m{number}.key"));
        // This is the mode of a Kubernetes secret that a group may read.
        sh(dir, &format!("install -m 440 cluster.key {key}"));
        let (client, peer) = (https(server.client_url()), https(server.peer_url()));
        for flag in [
            format!("--cluster-key-file={key}"),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            cluster.clone(),
        ] {
            server.add_flag(flag);
        }
        server.spawn();
    }
    for server in &mut servers {
        let ready = server.wait_ready_or_end();
        assert!(ready.is_ok(), "{}", server.log());
    }
    servers
}

/// The files of alice in `dir`.
fn alice(dir: &Path) -> Options {
    Options {
        cert: path(dir, "alice.crt"),
        key: path(dir, "alice.key"),
        trusted_ca: path(dir, "ca.crt"),
        ..Options::default()
    }
}

/// The options with which a member that has the key file `name` connects to other members.
fn member(dir: &Path, name: &str) -> Options {
    Options::default().with_cluster_key(Issuance {
        user: "",
        path: path(dir, name),
        port: Port::Peer,
        hosts: Vec::new(),
    })
}

/// Accepts any server, so that only the server can reject the connection.
fn credulous(options: Options) -> Options {
    Options {
        skip_verify: true,
        ..options
    }
}

async fn get(url: &str, page: &str, options: Options) -> std::io::Result<()> {
    let target = Url::parse(url).expect("an address").target();
    let page = Dialer::new(options).get(&target, page, TIMEOUT).await?;
    assert_eq!(page.status, 200, "{}", page.text());
    Ok(())
}

async fn connect(server: &Server, dialer: &Dialer) -> Client {
    let config = Config {
        dialer: dialer.clone(),
        dial_timeout: TIMEOUT,
        request_timeout: Some(TIMEOUT),
        ..Config::new([https(server.client_url())])
    };
    Client::connect(config).await.expect("a client")
}

#[tokio::test]
async fn each_port_accepts_only_its_own_certificates() {
    let dir = TempDir::new("key-ports");
    let (dir, metrics) = (dir.path(), format!("http://127.0.0.1:{}", free_port()));
    let servers = start(dir, 1, &[&format!("--listen-metrics-urls={metrics}")]);
    let server = &servers[0];
    sh(dir, "kv cert init other.key");
    sh(
        dir,
        "kv cert client alice --cluster-key-file=other.key --out=other",
    );
    let (clients, peers) = (https(server.client_url()), https(server.peer_url()));

    let accepted = [
        (&clients, alice(dir)),
        (&peers, member(dir, "cluster.key")),
        (&metrics, Options::default()),
    ];
    for (url, options) in accepted {
        let page = if *url == metrics {
            "/livez"
        } else {
            "/version"
        };
        get(url, page, options).await.expect(url);
    }
    let rejected = [
        (&peers, alice(dir)),
        (&peers, member(dir, "other.key")),
        (&peers, Options::default()),
        (&clients, alice(&dir.join("other"))),
        (&clients, member(dir, "cluster.key")),
        (&clients, Options::default()),
    ];
    for (url, options) in rejected {
        let case = format!("{url} {options:?}");
        let answer = get(url, "/version", credulous(options)).await;
        answer.expect_err(&case);
    }
    let error = get(&peers, "/version", member(dir, "other.key")).await;
    let error = error.expect_err("a key of another cluster");
    assert_eq!(mismatch(&error), Some(Mismatch::Key), "{error}");

    server.logged("the same --cluster-key-file").await;
    let key = fs::read_to_string(dir.join("cluster.key")).expect("a key");
    let mut secrets = key.trim().split(':').skip(2);
    assert!(!secrets.any(|secret| server.log().contains(secret)));
}

/// The certificate of alice has her permissions, and that of root has all.
fn check_users(dir: &Path, program: &str) {
    let servers = start(dir, 1, &[LONG_REQUESTS, "--bcrypt-cost=4"]);
    let url = https(servers[0].client_url());
    let run_as = |user: &str, command: &str| {
        let files = format!("--cacert=ca.crt --cert={user}.crt --key={user}.key");
        let flags = format!("--endpoints={url} --dial-timeout=60s --command-timeout=60s {files}");
        try_sh(dir, &format!("{program} {flags} {command}"))
    };
    // This replaces ca.crt with a newly derived one.
    sh(dir, "kv cert client root --cluster-key-file=cluster.key");
    for command in [
        "user add root --no-password",
        "user grant-role root root",
        "auth enable",
        "user add alice --no-password",
        "role add app",
        "role grant-permission app readwrite color",
        "user grant-role alice app",
    ] {
        run_as("root", command).expect(command);
    }
    run_as("alice", "put color red").expect("a permitted key");
    let error = run_as("alice", "put size 1").expect_err("another key");
    assert!(error.contains("permission denied"), "{error}");
}

#[test]
fn client_certificate_names_its_user() {
    check_users(TempDir::new("key-users").path(), "kv ctl");
}

#[test]
#[ignore = "needs the real etcd: make test-compat SUITE=migration"]
fn real_etcdctl_connects_with_a_client_certificate() {
    let programs = std::env::var("REAL_ETCD").expect("REAL_ETCD");
    let etcdctl = format!("{programs}/3.7/etcdctl");
    check_users(TempDir::new("key-etcdctl").path(), &etcdctl);
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn rotation_under_load_causes_no_failed_request() {
    let dir = TempDir::new("key-rotation");
    let dir = dir.path();
    // An election could fail a request, so its timeout must outlast the pauses of a busy machine.
    let mut servers = start(dir, 3, &["--election-timeout=5000"]);
    sh(dir, "mkdir old; cp cluster.key alice.* ca.crt old");
    let dialer = Dialer::new(alice(dir));
    let (writes, is_done) = (AtomicUsize::new(0), AtomicBool::new(false));
    let load = async {
        while !is_done.load(Ordering::SeqCst) {
            // Each write has a new connection, and so a new handshake.
            let server = &servers[writes.load(Ordering::SeqCst) % servers.len()];
            put(&connect(server, &dialer).await, "key").await;
            writes.fetch_add(1, Ordering::SeqCst);
        }
    };
    // One write is in progress, and may use older files. Each member serves one of the next three.
    let each_member_serves = async || {
        let wanted = writes.load(Ordering::SeqCst) + 4;
        eventually("writes", async || writes.load(Ordering::SeqCst) >= wanted).await;
    };
    let rotate = async {
        for step in ["add", "switch", "finish"] {
            sh(dir, &format!("kv cert rotate {step} cluster.key"));
            let key = fs::read_to_string(dir.join("cluster.key")).expect("a key");
            for number in 0..servers.len() {
                replace(&path(dir, &format!("m{number}.key")), &key);
                each_member_serves().await;
            }
            sh(dir, ISSUE_ALICE);
            each_member_serves().await;
        }
        is_done.store(true, Ordering::SeqCst);
    };
    tokio::join!(load, rotate);

    for server in &servers {
        let old_client = credulous(alice(&dir.join("old")));
        let answer = get(&https(server.client_url()), "/version", old_client).await;
        answer.expect_err("an old client certificate");
        let old_member = credulous(member(dir, "old/cluster.key"));
        let answer = get(&https(server.peer_url()), "/version", old_member).await;
        answer.expect_err("the old key");
    }
    // Connections between members survive a rotation. A restart needs new ones in both directions.
    servers[0].stop();
    servers[0].restart();
    put(&connect(&servers[0], &dialer).await, "key").await;
}

#[test]
#[ignore = "full set: needs other programs"]
fn commands_never_lose_a_key_by_mistake() {
    let dir = TempDir::new("key-commands");
    let dir = dir.path();
    let rejects = |line: &str, reason: &str| {
        let before = fs::read(dir.join("cluster.key")).expect("a key");
        let error = try_sh(dir, line).expect_err(line);
        assert!(error.contains(reason), "{line}: {error}");
        assert_eq!(fs::read(dir.join("cluster.key")).expect("a key"), before);
    };
    let mode = |name: &str| {
        fs::metadata(dir.join(name))
            .expect(name)
            .permissions()
            .mode()
            & 0o777
    };
    sh(dir, &format!("kv cert init cluster.key; {ISSUE_ALICE}"));
    assert_eq!([mode("cluster.key"), mode("alice.key")], [0o600; 2]);
    sh(
        dir,
        "openssl verify -x509_strict -purpose sslclient -CAfile ca.crt alice.crt",
    );

    rejects("kv cert init cluster.key", "already exists");
    rejects(&ISSUE_ALICE.replace("alice", "cluster"), "overwritten");
    rejects(&ISSUE_ALICE.replace("alice", "ca"), "invalid name");
    rejects("kv cert rotate switch cluster.key", "no rotation");
    sh(dir, "chmod 640 cluster.key; kv cert rotate add cluster.key");
    assert_eq!(mode("cluster.key"), 0o640);
    rejects("kv cert rotate add cluster.key", "in progress");
    rejects("kv cert rotate finish cluster.key", "still signs");
    // A repeated switch does not return to the old key.
    sh(
        dir,
        "for step in switch switch finish; do kv cert rotate $step cluster.key; done",
    );
    assert_eq!(sh(dir, "cut -d: -f1,2 cluster.key"), "kv1:2\n");
}

#[test]
fn cert_replaces_only_its_own_files() {
    let dir = TempDir::new("key-foreign");
    let dir = dir.path();
    sh(dir, "kv cert init cluster.key");
    let foreign_ca = crate::harness::tls::Authority::new("other").pem;
    for (file, text) in [
        ("alice.key", "0123abcd"),
        ("alice.crt", &foreign_ca),
        ("ca.crt", &foreign_ca),
    ] {
        sh(
            dir,
            &format!("rm -f alice.* ca.crt; {ISSUE_ALICE}; {ISSUE_ALICE}"),
        );
        fs::write(dir.join(file), text).expect("a file");
        let before = contents(dir);
        let error = try_sh(dir, ISSUE_ALICE).expect_err(file);
        assert!(error.contains(&format!("{file} is not from")), "{error}");
        assert_eq!(contents(dir), before);
    }
}

/// Returns a shell prefix that points commands at `server`.
fn at(server: &Server) -> String {
    let port = server.client_port();
    format!(
        "export ETCDCTL_ENDPOINTS=127.0.0.1:{port} ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s;"
    )
}

#[test]
fn key_file_acts_as_root_unless_a_user_logs_in() {
    let dir = TempDir::new("key-root");
    let servers = start(dir.path(), 1, &["--bcrypt-cost=4"]);
    let kv = |line: &str| {
        try_sh(
            dir.path(),
            &format!(
                "{} kv {line} --cluster-key-file=cluster.key",
                at(&servers[0])
            ),
        )
    };
    for line in [
        "user add root:a",
        "user add bob:b",
        "auth enable",
        "put k v",
        "status",
        "bench put --total=1",
    ] {
        kv(line).expect(line);
    }
    assert!(
        kv("get k --user=bob:b")
            .expect_err("no role")
            .contains("permission denied")
    );
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn expiring_client_and_unfinished_rotation_show_in_the_log_and_in_doctor() {
    let dir = TempDir::new("key-life");
    let (dir, servers) = (dir.path(), start(dir.path(), 1, &[]));
    let doctor = format!(
        "{} kv doctor -w json --cacert=ca.crt --cert=alice.crt --key=alice.key || true",
        at(&servers[0])
    );
    let reports = || {
        let report = sh(dir, &doctor);
        ["single-member", "client-certificate", "key-rotation"].map(|name| report.contains(name))
    };
    sh(
        dir,
        &format!("{ISSUE_ALICE} --days=1; kv cert rotate add m0.key"),
    );
    ask_until(reports, |found| *found == [true; 3]);
    servers[0]
        .logged("the certificate of a client expires soon")
        .await;
    servers[0].logged("trusts two cluster keys").await;

    sh(
        dir,
        "kv cert rotate switch m0.key; kv cert rotate finish m0.key; cp m0.key cluster.key",
    );
    sh(dir, ISSUE_ALICE);
    ask_until(reports, |found| *found == [true, false, false]);
}
