//! Failures that people meet, each made on a running server: the cause, the state that was seen, the command to type.
//! And to whoever calls `etcdctl`, etcd's line and nothing else.

use std::os::unix::fs::symlink;
use std::path::PathBuf;

use crate::support::Server;
use crate::support::TempDir;
use crate::support::binary;
use crate::support::free_port;
use crate::usability::run;
use crate::usability::text;

/// Where the program has all its names, and a shell that knows the cluster.
struct Desk {
    dir: TempDir,
    prefix: String,
}

impl Desk {
    fn new(name: &str) -> Desk {
        let dir = TempDir::new(name);
        for name in ["kv", "etcdctl"] {
            symlink(binary(), dir.path().join(name)).expect("a link");
        }
        let path = dir.path().display().to_string();
        Desk {
            dir,
            prefix: format!("export PATH={path}:$PATH; cd {path}; "),
        }
    }

    /// Where a server can be.
    fn place(&self) -> PathBuf {
        let place = self.dir.path().join("one");
        std::fs::create_dir(&place).expect("a directory");
        place
    }

    fn at(&mut self, endpoints: &str) {
        self.prefix += &format!("export ETCDCTL_ENDPOINTS={endpoints}; ");
    }

    fn sh(&self, line: &str) -> String {
        text(&run(&format!("{}{line}", self.prefix), false))
    }

    /// Types a line that fails, and returns what is printed. What the cluster does not tell in time is left out, so the
    /// line is typed again while something is missing.
    fn tells(&self, line: &str, wanted: &[&str]) -> String {
        let mut attempts = 1..5;
        loop {
            let shown = self.sh(line);
            let missing: Vec<&&str> = wanted
                .iter()
                .filter(|part| !shown.contains(**part))
                .collect();
            if missing.is_empty() {
                return shown;
            }
            let again = attempts.next();
            assert!(again.is_some(), "{line}: no {missing:?} in\n{shown}");
        }
    }

    /// Each failure is told with what was seen and what to type; etcd's name gets its first line alone.
    fn explains(&self, cases: &[(&str, &[&str])]) {
        for (line, wanted) in cases {
            let shown = self.tells(line, wanted);
            let error = shown.lines().find(|line| line.starts_with("Error: "));
            // etcd's client also logs each attempt.
            let same = self.sh(&line.replace("kv ", "etcdctl "));
            let told: Vec<&str> = same.lines().filter(|line| !line.starts_with('{')).collect();
            assert_eq!(told, [error.unwrap_or_default()], "{line}");
        }
    }
}

#[test]
fn a_refusal_comes_with_the_state_that_led_to_it() {
    let mut desk = Desk::new("advice");
    let server = Server::start(&desk.place(), &["--quota-backend-bytes=3000000"]);
    desk.at(&server.client_url());
    desk.sh("for n in 1 2 3 4 5; do kv put greeting $n; done; kv compaction 4");
    let peer = format!("kv member add b --peer-urls={}", server.peer_url());
    desk.explains(&[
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

    desk.sh("while head -c 1000000 /dev/urandom | kv put key$((n+=1)); do :; done");
    desk.explains(&[(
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
fn who_may_not_is_told_what_he_may() {
    let mut desk = Desk::new("rights");
    let server = Server::start(&desk.place(), &["--bcrypt-cost=4"]);
    desk.at(&server.client_url());
    desk.sh(
        "kv user add root:secret; kv user grant-role root root; kv role add reader; \
         kv role grant-permission reader read greeting; kv user add alice:pass; \
         kv user grant-role alice reader; kv auth enable",
    );
    desk.explains(&[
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
fn silence_comes_with_who_is_silent() {
    let mut desk = Desk::new("silence");
    let mut servers = Server::start_cluster(&desk.place(), 3, &[]);
    let endpoints: Vec<String> = servers.iter().map(Server::client_url).collect();
    desk.at(&endpoints.join(","));
    servers[1].kill();
    servers[2].kill();
    desk.prefix += "export ETCDCTL_COMMAND_TIMEOUT=2s; ";
    let wanted = [
        "Error: ",
        "m0 (",
        "m1 (",
        "does not respond on http://127.0.0.1:",
        "kv doctor",
    ];
    desk.tells("kv put x y", &wanted);
}

#[test]
fn a_server_that_cannot_start_says_who_is_in_the_way() {
    let desk = Desk::new("taken");
    let server = Server::start(&desk.place(), &[]);
    let line = format!(
        "{}kv server --data-dir=other --listen-peer-urls=http://127.0.0.1:{} --listen-client-urls={url} \
         --advertise-client-urls={url}",
        desk.prefix,
        free_port(),
        url = server.client_url()
    );
    let shown = text(&run(&line, true));
    let holder = format!(
        "Port {} is used by process {}: ",
        server.client_port(),
        server.pid()
    );
    for part in ["address already in use", &holder, "--listen-client-urls"] {
        assert!(shown.contains(part), "no {part:?} in\n{shown}");
    }
}

#[test]
fn a_certificate_that_does_not_fit_is_named() {
    let desk = Desk::new("names");
    let made = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 9 -subj /CN=other \
                -addext subjectAltName=DNS:other.example -keyout key.pem -out cert.pem";
    desk.sh(made);
    let path = desk.dir.path().display();
    let mut server = Server::prepare(
        &desk.place(),
        &[
            &format!("--cert-file={path}/cert.pem"),
            &format!("--key-file={path}/key.pem"),
        ],
    );
    let place = format!("127.0.0.1:{}", server.client_port());
    server.add_flag(format!("--listen-client-urls=https://{place}"));
    server.add_flag(format!("--advertise-client-urls=https://{place}"));
    server.restart();
    let cases = [
        (
            format!("https://{place} --cacert=cert.pem"),
            ["other.example", "Use an address from the certificate"],
        ),
        (
            format!("https://{place}"),
            ["signed by unknown authority", "--cacert=server.crt"],
        ),
        (
            format!("http://{place}"),
            ["server preface", "If it uses TLS"],
        ),
    ];
    for (endpoint, wanted) in cases {
        let line = format!("kv get x --command-timeout=2s --endpoints={endpoint}");
        desk.tells(&line, &wanted);
    }
}

#[test]
fn tls_on_a_plain_port_fails_at_once() {
    let desk = Desk::new("plain");
    let server = Server::start(&desk.place(), &[]);
    let port = server.client_port();
    let shown = desk.sh(&format!(
        "kv get x --command-timeout=60s --endpoints=https://127.0.0.1:{port}"
    ));
    let missing = "The server does not use TLS on this port";
    assert!(shown.contains(missing), "{shown}");
    assert!(!shown.contains("deadline exceeded"), "{shown}");
}
