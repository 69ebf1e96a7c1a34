//! Error messages for common failures, each provoked on a running server. `kv` prints the cause, the relevant cluster
//! state and a command that helps. `etcdctl` prints only etcd's error line.

use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use crate::harness::shell::{run, text};
use crate::harness::{Server, TempDir, binary, free_port};

/// A directory with links named `kv`, `etcd` and `etcdctl`, and a shell prefix that points commands at the cluster.
struct Fixture {
    dir: TempDir,
    prefix: String,
}

impl Fixture {
    fn new(name: &str) -> Fixture {
        let dir = TempDir::new(name);
        for name in ["kv", "etcd", "etcdctl"] {
            symlink(binary(), dir.path().join(name)).expect("a link");
        }
        let path = dir.path().display().to_string();
        Fixture {
            dir,
            prefix: format!("export PATH={path}:$PATH; cd {path}; "),
        }
    }

    /// Creates a directory for a server.
    fn server_dir(&self) -> PathBuf {
        let server_dir = self.dir.path().join("one");
        std::fs::create_dir(&server_dir).expect("a directory");
        server_dir
    }

    fn at(&mut self, endpoints: &str) {
        self.prefix +=
            &format!("export ETCDCTL_ENDPOINTS={endpoints} ETCDCTL_COMMAND_TIMEOUT=60s; ");
    }

    fn sh(&self, line: &str) -> String {
        text(&run(&format!("{}{line}", self.prefix), false))
    }

    /// Servers print advice only at a terminal.
    fn at_terminal(&self, line: &str) -> String {
        text(&run(&format!("{}{line}", self.prefix), true))
    }

    /// Runs a failing command and returns its output, which must contain all of `wanted`.
    fn assert_prints(&self, line: &str, wanted: &[&str]) -> String {
        let shown = self.sh(line);
        for part in wanted {
            assert!(shown.contains(part), "{line}: no {part:?} in\n{shown}");
        }
        shown
    }

    /// Asserts that `kv` prints the wanted details for each failure, and that `etcdctl` prints only the `Error:` line.
    fn assert_explains(&self, cases: &[(&str, &[&str])]) {
        for (line, wanted) in cases {
            let shown = self.assert_prints(line, wanted);
            let error = shown.lines().find(|line| line.starts_with("Error: "));
            // Ignore the JSON lines in which etcd's client logs each attempt.
            let same = self.sh(&line.replace("kv ", "etcdctl "));
            let lines_shown: Vec<&str> =
                same.lines().filter(|line| !line.starts_with('{')).collect();
            assert_eq!(lines_shown, [error.unwrap_or_default()], "{line}");
        }
    }
}

#[test]
fn errors_show_the_cluster_state_that_caused_them() {
    let mut fixture = Fixture::new("advice");
    let server = Server::start(&fixture.server_dir(), &["--quota-backend-bytes=3000000"]);
    fixture.at(&server.client_url());
    fixture.sh("for n in 1 2 3 4 5; do kv put greeting $n; done; kv compaction 4");
    let peer = format!("kv member add b --peer-urls={}", server.peer_url());
    fixture.assert_explains(&[
        (
            "kv put x y --lease=123",
            &[
                "requested lease not found",
                "The cluster has no lease",
                "kv ctl lease grant 60",
            ],
        ),
        (
            "kv get greeting --rev=2",
            &[
                "has been compacted",
                "Available revisions: 4 to 6",
                "Without --rev",
            ],
        ),
        (
            "kv get greeting --rev=99",
            &["future revision", "Available revisions: 4 to 6"],
        ),
        (
            "kv member remove 123",
            &[
                "member not found",
                "default (",
                ") responds, and is the leader",
                "kv ctl member list",
            ],
        ),
        (
            &peer,
            &[
                "Peer URLs already exists",
                ") responds, and is the leader",
                "kv ctl member remove NAME",
            ],
        ),
        (
            "head -c 1900000 /dev/zero | tr '\\0' x | kv put big",
            &[
                "request is too large",
                "This request has 1.9 MB",
                "--max-request-bytes",
            ],
        ),
        (
            "(echo; for n in $(seq 130); do echo put $n x; done; echo; echo) | kv txn",
            &[
                "too many operations",
                "This transaction has 130",
                "--max-txn-ops",
            ],
        ),
        (
            "kv auth enable",
            &[
                "root user does not exist",
                "There are no users",
                "kv ctl user add root",
            ],
        ),
    ]);

    fixture.sh("while head -c 1000000 /dev/urandom | kv put key$((n+=1)); do :; done");
    fixture.assert_explains(&[(
        "kv put x y",
        &[
            "database space exceeded",
            "default uses",
            "the quota is 3.0 MB",
            "kv ctl compaction ",
        ],
    )]);
}

#[test]
fn gateway_gives_advice_on_a_used_port_only_as_kv() {
    let fixture = Fixture::new("gateway-advice");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = taken.local_addr().expect("an address");
    let error = format!("listen tcp {address}: bind: address already in use\n");

    for (program, has_advice) in [("kv proxy gateway", true), ("etcd gateway start", false)] {
        let shown = fixture.at_terminal(&format!("{program} --listen-addr={address}"));
        assert!(shown.contains(&error), "{shown}");
        assert_eq!(
            shown.contains("Another program has this port"),
            has_advice,
            "{shown}"
        );
    }
}

#[test]
#[cfg(target_os = "linux")]
fn unreadable_files_get_advice() {
    // Even root cannot read this file.
    const UNREADABLE: &str = "/proc/sys/vm/drop_caches";
    let fixture = Fixture::new("unreadable");
    fixture.sh(&format!(
        "mkdir local; ln -s {UNREADABLE} local/cluster.json"
    ));

    let client = format!("http://127.0.0.1:{}", free_port());
    let peer = format!("http://127.0.0.1:{}", free_port());
    let urls = format!(
        "--listen-client-urls={client} --advertise-client-urls={client} --listen-peer-urls={peer}"
    );
    let lines = [
        "kv local up --dir=local".to_string(),
        format!("kv server {urls} --auth-token=jwt,sign-method=HS256,priv-key={UNREADABLE}"),
    ];

    for line in lines {
        let shown = fixture.at_terminal(&line);
        assert!(shown.contains("This user has no access"), "{line}: {shown}");
    }
}

#[test]
fn invalid_input_does_not_select_advice() {
    let fixture = Fixture::new("quoted");
    for flag in ["--ttl", "--command-timeout"] {
        let line = format!("kv put k v {flag}='no space left on device'");
        let shown = fixture.assert_prints(&line, &["Error: invalid", "no space left on device"]);
        assert!(!shown.contains("The disk is full"), "{shown}");
    }
}

#[test]
fn permission_errors_show_the_users_roles() {
    let mut fixture = Fixture::new("rights");
    let server = Server::start(&fixture.server_dir(), &["--bcrypt-cost=4"]);
    fixture.at(&server.client_url());
    fixture.sh(
        "kv user add root:secret; kv user grant-role root root; kv role add reader; \
         kv role grant-permission reader read greeting; kv user add alice:pass; \
         kv user grant-role alice reader; kv auth enable",
    );
    fixture.assert_explains(&[
        (
            "kv put greeting x --user=alice:pass",
            &[
                "permission denied",
                "alice has the role reader: read greeting",
                "role grant-permission reader",
            ],
        ),
        ("kv get greeting", &["user name is empty", "--user=NAME"]),
        (
            "kv get greeting --user=alice:wrong",
            &["invalid user ID or password", "--user=NAME:PASSWORD"],
        ),
    ]);
}

#[test]
#[ignore = "full set: slow"]
fn timeouts_name_the_unreachable_members() {
    let mut fixture = Fixture::new("silence");
    let mut servers = Server::start_cluster(&fixture.server_dir(), 3, &[]);
    let endpoints: Vec<String> = servers.iter().map(Server::client_url).collect();
    fixture.at(&endpoints.join(","));
    servers[1].kill();
    servers[2].kill();
    fixture.prefix += "export ETCDCTL_COMMAND_TIMEOUT=10s; ";
    let wanted = [
        "Error: ",
        "m0 (",
        "m1 (",
        "does not respond on http://127.0.0.1:",
        "kv doctor",
    ];
    fixture.assert_prints("kv put x y", &wanted);
}

#[test]
#[ignore = "full set: needs other programs"]
fn port_in_use_error_says_how_to_find_the_other_process() {
    let fixture = Fixture::new("taken");
    let server = Server::start(&fixture.server_dir(), &[]);
    let line = format!(
        "{}kv server --data-dir=other --listen-peer-urls=http://127.0.0.1:{} --listen-client-urls={url} \
         --advertise-client-urls={url}",
        fixture.prefix,
        free_port(),
        url = server.client_url()
    );
    let shown = text(&run(&line, true));
    for part in ["address already in use", "ss -ltnp", "--listen-client-urls"] {
        assert!(shown.contains(part), "no {part:?} in\n{shown}");
    }
}

#[test]
#[ignore = "full set: needs other programs"]
fn tls_errors_name_the_mismatch() {
    let fixture = Fixture::new("names");
    let made = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 9 -subj /CN=other \
                -addext subjectAltName=DNS:other.example -keyout key.pem -out cert.pem";
    fixture.sh(made);
    let path = fixture.dir.path().display();
    let mut server = Server::prepare(
        &fixture.server_dir(),
        &[
            &format!("--cert-file={path}/cert.pem"),
            &format!("--key-file={path}/key.pem"),
        ],
    );
    let address = format!("127.0.0.1:{}", server.client_port());
    server.add_flag(format!("--listen-client-urls=https://{address}"));
    server.add_flag(format!("--advertise-client-urls=https://{address}"));
    server.restart();
    let cases = [
        (
            format!("https://{address} --cacert=cert.pem"),
            ["other.example", "Use an address from the certificate"],
        ),
        (
            format!("https://{address}"),
            ["signed by unknown authority", "--cacert=server.crt"],
        ),
        (
            format!("http://{address}"),
            ["server preface", "If it uses TLS"],
        ),
    ];
    for (endpoint, wanted) in cases {
        let line = format!("kv get x --command-timeout=10s --endpoints={endpoint}");
        fixture.assert_prints(&line, &wanted);
    }
}

#[test]
fn tls_on_a_plain_port_fails_at_once() {
    let fixture = Fixture::new("plain");
    let server = Server::start(&fixture.server_dir(), &[]);
    let port = server.client_port();
    let shown = fixture.sh(&format!(
        "kv get x --command-timeout=60s --endpoints=https://127.0.0.1:{port}"
    ));
    let missing = "The server does not use TLS on this port";
    assert!(shown.contains(missing), "{shown}");
    assert!(!shown.contains("deadline exceeded"), "{shown}");
}
