//! Tests of `kv doctor` against real clusters that are full, without quorum, misconfigured, slow, overloaded or
//! unprotected.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::try_join_all;
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    AlarmRequest, AlarmType, HashKvRequest, HashKvResponse, LeaseGrantRequest, PutRequest,
    RequestOp, TxnRequest, WatchCreateRequest,
};
use kv_client::{Client, Config};
use kv_raft::testing::relay;
use prost::Message;
use serde_json::Value;
use tokio::net::TcpListener;

use crate::harness::files::corrupt_files;
use crate::harness::fuse_disk::LossyDisk;
use crate::harness::proxy::between;
use crate::harness::shell::{run, text};
use crate::harness::tls::{Authority, files, named, replace, secure};
use crate::harness::{
    LONG_REQUESTS, Server, TempDir, ask_until, block_on, initial_cluster, inject_delay, wait_within,
};

/// A timeout that is long enough for a slow machine.
const TIMEOUT: Duration = Duration::from_secs(300);

/// A shell prefix that points commands at a cluster.
struct Target(String);

impl Target {
    fn of<'a>(servers: impl IntoIterator<Item = &'a Server>) -> Target {
        let urls: Vec<String> = servers.into_iter().map(Server::client_url).collect();
        Target(format!("export ETCDCTL_ENDPOINTS={}; ", urls.join(",")))
    }

    fn sh(&self, line: &str) -> String {
        text(&run(&format!("{}{line}", self.0), false))
    }

    /// Returns the names of the conditions that `kv doctor` reports.
    fn conditions(&self) -> BTreeSet<String> {
        let output = run(&format!("{}kv doctor -w json", self.0), false);
        let report: Value = serde_json::from_slice(&output.stdout).expect("a report");
        let findings = report["findings"].as_array().expect("findings").iter();
        let names =
            findings.map(|finding| finding["condition"].as_str().expect("a name").to_string());
        let names: BTreeSet<String> = names.collect();
        let is_broken = report.to_string().contains("\"broken\"");
        assert_eq!(output.status.success(), !is_broken, "{report}");
        names
    }

    /// Runs `kv doctor` until it has reported each of these conditions at least once.
    fn wait_for(&self, wanted: &[&str]) {
        let mut missing: BTreeSet<&str> = wanted.iter().copied().collect();
        wait_within(TIMEOUT, "the doctor reports all conditions", || {
            let last = self.conditions();
            missing.retain(|name| !last.contains(*name));
            missing
                .is_empty()
                .then_some(())
                .ok_or_else(|| format!("no {missing:?}, but {last:?}"))
        });
    }
}

async fn client(server: &Server) -> Client {
    let config = Config {
        request_timeout: Some(TIMEOUT),
        ..Config::new([server.client_url()])
    };
    Client::connect(config).await.expect("a client")
}

fn put(key: String) -> PutRequest {
    PutRequest {
        key: key.into_bytes(),
        value: b"x".to_vec(),
        ..Default::default()
    }
}

#[test]
fn reports_a_nearly_full_and_a_full_store() {
    let dir = TempDir::new("doctor-full");
    let server = Server::start(dir.path(), &["--quota-backend-bytes=1000000"]);
    let target = Target::of([&server]);
    let alone = BTreeSet::from(["single-member".to_string()]);
    // Retry, because the doctor would also report a single slow read.
    ask_until(|| target.conditions(), |seen| *seen == alone);
    target.sh("for n in 1 2 3 4 5 6 7 8 9; do head -c 95000 /dev/urandom | kv put key$n; done");
    target.wait_for(&["nearly-full", "never-compacted"]);
    target.sh(
        "n=0; while head -c 95000 /dev/urandom | kv put more$n 2>/dev/null; do n=$((n+1)); done",
    );
    target.wait_for(&["no-space"]);
}

#[test]
#[ignore = "full set: slow"]
fn full_store_recovers_after_a_deletion_and_a_compaction_unless_that_is_off() {
    let dirs = ["doctor-no-recovery", "doctor-recovery"].map(TempDir::new);
    let quota = "--quota-backend-bytes=3000000";
    let off = Server::start(dirs[0].path(), &[quota, "--quota-recovery=false"]);
    let on = Server::start(dirs[1].path(), &[quota]);
    let targets = [Target::of([&off]), Target::of([&on])];
    for target in &targets {
        // The two prefixes alternate, so that the deletion empties no segment.
        let fill =
            "n=0; while head -c 95000 /dev/urandom | kv put half$((n % 2))/$n; do n=$((n+1)); done";
        ask_until(|| target.sh(fill), |shown| shown.contains("space exceeded"));
        let deleted = target.sh("kv del --prefix half0/ -w json");
        let deleted: Value = serde_json::from_str(&deleted).expect(&deleted);
        target.sh(&format!("kv compaction {}", deleted["header"]["revision"]));
    }

    block_on(on.logged("cleared a NOSPACE alarm"));
    ask_until(
        || targets[1].sh("kv put key value"),
        |shown| shown == "OK\n",
    );
    targets[1].wait_for(&["quota-recovery"]);
    // This member has had space for even longer.
    targets[0].wait_for(&["no-space"]);
}

#[test]
#[ignore = "full set: slow"]
fn pasted_commands_free_a_full_store_despite_a_slow_compaction() {
    let dir = TempDir::new("doctor-paste");
    let flags = [
        "--quota-backend-bytes=4000000",
        "--compaction-batch-limit=1",
        "--compaction-sleep-interval=100ms",
    ];
    let server = Server::start(dir.path(), &flags);
    let mut target = Target::of([&server]);
    target.0 += "export ETCDCTL_COMMAND_TIMEOUT=300s; ";
    let put = "head -c 95000 /dev/urandom | kv put key";
    target.sh(&format!("while {put}; do :; done"));
    let report = ask_until(
        || target.sh("kv doctor"),
        |output| output.contains("alarm NOSPACE"),
    );
    let lines = report.lines().map(str::trim);
    let commands = lines
        .skip_while(|line| !line.contains("kv compaction"))
        .take(3);
    let commands = Vec::from_iter(commands.map(|line| line.trim_start_matches("fix:")));
    // The commands must also reach the cluster in a shell that does not name it.
    let shown = target.sh(&format!(
        "(unset ETCDCTL_ENDPOINTS\n{}); {put}",
        commands.join("\n")
    ));
    assert!(shown.contains("\nOK\n"), "{report}{shown}");
}

#[test]
#[ignore = "full set: slow"]
fn reports_unreachable_members_and_lost_quorum() {
    let dir = TempDir::new("doctor-lost");
    let quick = ["--heartbeat-interval=50", "--election-timeout=500"];
    let mut servers = Server::start_cluster(dir.path(), 3, &quick);
    let target = Target::of(&servers);
    servers[2].kill();
    target.wait_for(&["unreachable", "no-redundancy"]);
    servers[1].kill();
    target.wait_for(&["no-quorum"]);

    // Without a quorum, these proposals cannot be committed.
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let client = runtime.block_on(client(&servers[0]));
    for number in 0..2000 {
        let kv = client.kv();
        runtime.spawn(async move {
            loop {
                let _ = kv.put(put(format!("key{number}"))).await;
            }
        });
    }
    target.wait_for(&["proposals-wait", "proposals-fail"]);
    runtime.shutdown_background();
}

#[test]
fn damage_is_repaired_without_a_wait_for_the_disk_and_then_reported() {
    let dir = TempDir::new("doctor-damage");
    let mut servers = Server::start_cluster(dir.path(), 3, &["--wait-for-disk=1h"]);
    servers[2].kill();
    corrupt_files(&servers[2].data_dir().join("member/wal"));
    servers[2].restart();
    assert!(
        !servers[2].log().contains("mounted"),
        "{}",
        servers[2].log()
    );
    Target::of(&servers).wait_for(&["damaged"]);
}

#[test]
fn reports_a_lost_quorum_although_the_login_fails() {
    let dir = TempDir::new("doctor-login");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    let mut target = Target::of(&servers);
    let enable = "kv user add root:secret; kv user grant-role root root; kv auth enable";
    ask_until(
        || target.sh(enable),
        |output| output.contains("Enabled") || output.contains("user name is empty"),
    );
    target.0 += "export ETCDCTL_USER=root:secret; ";
    servers[0].kill();
    servers[1].kill();
    let survivor = format!(
        "continue with {}, which is at revision 1",
        servers[2].client_url()
    );
    ask_until(
        || target.sh("kv doctor"),
        |output| output.contains("broken: No quorum") && output.contains(&survivor),
    );
}

#[test]
#[ignore = "full set: slow"]
fn names_the_reason_why_a_running_member_does_not_answer() {
    let dir = TempDir::new("doctor-waits");
    let mut servers = Server::start_cluster(dir.path(), 3, &["--wait-for-disk=1h"]);
    let target = Target::of(&servers);
    let reports =
        |words: &str| ask_until(|| target.sh("kv doctor"), |output| output.contains(words));
    reports("3 of 3 members answer");
    servers[2].signal("-STOP");
    reports("it accepts connections, but does not serve clients");
    servers[2].kill();
    std::fs::remove_dir_all(servers[2].data_dir()).expect("a data directory");
    servers[2].spawn();
    reports("it runs, but has no usable data");

    // A member of another cluster of two, which has no quorum.
    servers[2].kill();
    let other = TempDir::new("doctor-waits-other");
    let second = Server::prepare_member(other.path(), 1, &["--initial-cluster-token=other"]);
    let mut foreign = servers.pop().expect("a member");
    foreign.add_flag(format!(
        "--data-dir={}",
        other.path().join("data").display()
    ));
    foreign.add_flag("--name=m0".into());
    foreign.add_flag("--initial-cluster-token=other".into());
    servers.iter().for_each(|server| server.signal("-STOP"));
    let mut pair = Server::found(vec![foreign, second]);
    pair.iter_mut().for_each(Server::kill);
    pair[0].spawn();
    servers.iter().for_each(|server| server.signal("-CONT"));
    reports("Another cluster runs beside this one");
}

#[test]
#[ignore = "full set: slow"]
fn reports_misconfigured_members() {
    let dir = TempDir::new("doctor-odd");
    let mut servers: Vec<Server> = (0..2)
        .map(|number| {
            Server::prepare_member(dir.path(), number, &["--strict-reconfig-check=false"])
        })
        .collect();
    let elsewhere = format!("http://127.0.0.2:{}", servers[1].client_port());
    servers[1].add_flag(format!("--advertise-client-urls={elsewhere}"));
    let mut servers = Server::found(servers);
    let target = Target::of(&servers);
    target.wait_for(&[
        "even-members",
        "wrong-address",
        "local-address",
        "unguarded",
    ]);

    let added = target.sh("kv member add later --learner --peer-urls=http://127.0.0.1:1");
    assert!(added.contains("added as learner"), "{added}");
    target.wait_for(&["never-started", "learner"]);

    let id = |name: &str| {
        let line = format!("kv member list | grep ' {name},' | cut -d, -f1");
        target.sh(&line).trim().to_string()
    };
    for name in ["m1", "m0", "m1", "m0", "m1"] {
        target.sh(&format!("kv move-leader {}", id(name)));
    }
    target.wait_for(&["elections"]);
    servers[1].stop();
    servers[1].add_flag("--name=m0".into());
    servers[1].restart();
    target.wait_for(&["same-name"]);

    let began = target.sh("kv downgrade enable 3.6");
    assert!(began.contains("Downgrade enable success"), "{began}");
    target.wait_for(&["downgrade"]);
}

#[test]
#[ignore = "full set: needs other programs"]
fn reports_an_overloaded_member() {
    let dir = TempDir::new("doctor-overrun");
    let small = vec!["prlimit".into(), "--nofile=2000:2000".into()];
    let mut server = Server::prepare(dir.path(), &[LONG_REQUESTS]).behind(small);
    server.restart();
    let target = Target::of([&server]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let writer = runtime.block_on(client(&server));
    runtime.block_on(async {
        for page in 0..100 {
            let keys = (0..120).map(|key| put(format!("/logs/{page}/{key}")));
            let success = keys.map(|put| RequestOp {
                request: Some(Request::RequestPut(put)),
            });
            let request = TxnRequest {
                success: success.collect(),
                ..Default::default()
            };
            writer.kv().txn(request).await.expect("a transaction");
        }
    });
    target.wait_for(&["heavy-prefix"]);

    let unread = runtime.block_on(async {
        let all = WatchCreateRequest {
            key: vec![0],
            range_end: vec![0],
            ..Default::default()
        };
        let reader = client(&server).await;
        reader.watch().create(all).await.expect("a watch")
    });
    let writers = tokio::runtime::Runtime::new().expect("a runtime");
    keep_writing(&writers, &writer, 64);
    target.wait_for(&["watchers-behind"]);
    writers.shutdown_background();
    drop(unread);

    runtime.block_on(async {
        let leases = writer.lease();
        let grants = (0..600).map(|_| leases.grant(LeaseGrantRequest { ttl: 600, id: 0 }));
        try_join_all(grants).await.expect("leases");
    });
    runtime.shutdown_background();

    // A busy machine cannot grant them within a second. So every third sample of the metrics gets the earlier count.
    let samples = Arc::new(AtomicUsize::new(0));
    let port = between(server.client_port(), move |bytes| {
        overwrite(bytes, b"lease_granted_total 600", |after| {
            let earlier = b"lease_granted_total 000";
            if samples.fetch_add(1, Relaxed).is_multiple_of(3) {
                after[..earlier.len()].copy_from_slice(earlier);
            }
        });
    });
    Target(format!("export ETCDCTL_ENDPOINTS=127.0.0.1:{port}; ")).wait_for(&["lease-storm"]);

    let address = ("127.0.0.1", server.client_port());
    // Use over 80% of the file descriptors, but stay below the connection limit: the doctor has to connect too.
    let idle = (0..1600).map(|_| TcpStream::connect(address).expect("a connection"));
    let idle: Vec<TcpStream> = idle.collect();
    target.wait_for(&["few-files"]);
    drop(idle);
}

#[test]
#[ignore = "full set: needs FUSE"]
fn reports_a_slow_disk() {
    let dir = TempDir::new("doctor-slow");
    let disk = LossyDisk::mount(&dir.path().join("disk"));
    let mut server = Server::start(disk.path(), &["--backend-batch-interval=100ms"]);
    let target = Target::of([&server]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let writer = runtime.block_on(client(&server));
    disk.slow_down(Duration::from_millis(300));
    keep_writing(&runtime, &writer, 8);
    target.wait_for(&["slow-log", "slow-storage"]);
    runtime.shutdown_background();
    disk.slow_down(Duration::ZERO);
    server.kill();
}

#[test]
#[ignore = "full set: slow"]
fn reports_a_slow_network_and_a_lagging_member() {
    let dir = TempDir::new("doctor-far");
    // The doctor measures lag in log entries, and concurrent writes share one entry. To build up lag, use few writers,
    // no fsync, and a network that needs half a second per entry.
    let near = Server::prepare_member(dir.path(), 0, &["--unsafe-no-fsync"]);
    let near = Server::found(vec![near]).remove(0);
    let mut far = Server::prepare_member(dir.path(), 1, &["--initial-cluster-state=existing"]);
    far.set_advertised_peer_port(between(far.peer_port(), |bytes| {
        inject_delay(Duration::from_millis(100 + bytes.len() as u64 / 10));
    }));
    far.add_flag(initial_cluster([&near, &far]));
    let target = Target::of([&near, &far]);
    target.sh(&format!(
        "kv member add m1 --learner --peer-urls={}",
        far.peer_url()
    ));
    far.restart();
    target.wait_for(&["slow-network"]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let writer = runtime.block_on(client(&near));
    keep_writing(&runtime, &writer, 2);
    target.wait_for(&["lagging"]);
    runtime.shutdown_background();
}

#[test]
#[ignore = "full set: slow"]
fn reports_a_member_that_the_others_cannot_dial() {
    let dir = TempDir::new("doctor-one-way");
    let prepare = |number| Server::prepare_member(dir.path(), number, &[]);
    let mut servers: Vec<Server> = (0..3).map(prepare).collect();

    // The proxy in front of the last member's peer port forwards nothing while the test holds this lock.
    let gate = Arc::new(Mutex::new(()));
    let proxy_gate = gate.clone();
    let port = between(servers[2].peer_port(), move |_| drop(proxy_gate.lock()));
    servers[2].set_advertised_peer_port(port);
    let servers = Server::found(servers);

    // The doctor must find the other members through this one.
    let target = Target::of([&servers[0]]);
    let closed = gate.lock().expect("an unpoisoned lock");
    ask_until(
        || target.sh("kv doctor"),
        |report| report.contains("broken: m0 and m1 cannot reach m2;"),
    );

    drop(closed);
    ask_until(|| target.conditions(), |seen| !seen.contains("broken-link"));
}

/// A proxy falsifies the first member's responses: its clock, its version and the hash of its data.
#[test]
fn reports_differing_clocks_versions_and_hashes() {
    let dir = TempDir::new("doctor-time");
    let servers = Server::start_cluster(dir.path(), 3, &[]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let answer = runtime.block_on(async {
        let maintenance = client(&servers[0]).await.maintenance();
        let request = HashKvRequest { revision: 1 };
        maintenance.hash_kv(request).await.expect("a hash")
    });
    let hash = HashKvResponse {
        hash: answer.hash,
        ..Default::default()
    };
    let hash = hash.encode_to_vec();
    let port = between(servers[0].client_port(), move |bytes| {
        overwrite(bytes, &hash, |after| after[1] ^= 1);
        overwrite(bytes, b"3.7.", |after| after[..4].copy_from_slice(b"3.6."));
        let then = jiff::Timestamp::now() - jiff::SignedDuration::from_hours(1);
        let printer = jiff::fmt::rfc2822::DateTimePrinter::new();
        let date = printer.timestamp_to_rfc9110_string(&then).expect("a date");
        let line = format!("Date: {date}");
        overwrite(bytes, b"Date: ", |after| {
            if let Some(old) = after.get_mut(..line.len()) {
                old.copy_from_slice(line.as_bytes());
            }
        });
    });
    let urls = servers[1..].iter().map(Server::client_url);
    let urls: Vec<String> = urls.collect();
    let endpoints = format!("http://127.0.0.1:{port},{}", urls.join(","));
    let target = Target(format!("export ETCDCTL_ENDPOINTS={endpoints}; "));
    target.wait_for(&["clock", "versions-differ", "data-differs"]);
}

/// Keeps putting 4 KiB values from `together` concurrent writers until the runtime shuts down.
fn keep_writing(runtime: &tokio::runtime::Runtime, writer: &Client, together: usize) {
    for number in 0..together {
        let kv = writer.kv();
        runtime.spawn(async move {
            let request = PutRequest {
                value: vec![b'x'; 4096],
                ..put(format!("key{number}"))
            };
            while kv.put(request.clone()).await.is_ok() {}
        });
    }
}

/// Calls `change` at each occurrence of `words`, with the bytes from there to the end.
fn overwrite(bytes: &mut [u8], words: &[u8], change: impl Fn(&mut [u8])) {
    let starts = bytes.windows(words.len());
    let places: Vec<usize> = starts
        .enumerate()
        .filter_map(|(at, window)| (window == words).then_some(at))
        .collect();
    for at in places {
        change(&mut bytes[at..]);
    }
}

#[test]
fn reports_endpoints_of_different_clusters() {
    let dirs = [TempDir::new("doctor-one"), TempDir::new("doctor-other")];
    let servers = dirs.each_ref().map(|dir| Server::start(dir.path(), &[]));
    let target = Target::of(&servers);
    target.wait_for(&["clusters-differ"]);
}

#[test]
#[ignore = "full set: slow"]
fn shows_both_clusters_when_lost_members_return_after_a_recovery() {
    let dir = TempDir::new("doctor-returned");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    servers.iter_mut().for_each(Server::kill);
    servers[2].add_flag("--force-new-cluster".into());
    // The old members would exit if they reached this one.
    servers[2].add_flag(format!(
        "--listen-peer-urls=http://127.0.0.1:{}",
        crate::harness::free_port()
    ));
    servers[2].restart();
    Target::of([&servers[2]]).sh("kv put newest write --command-timeout=60s");
    servers[0].spawn();
    servers[1].restart();
    let target = Target::of(&servers);
    let report = crate::harness::ask_until(
        || target.sh("kv doctor"),
        |report| report.contains("different clusters"),
    );
    let survivor = format!(": {} at revision 2\n", servers[2].client_url());
    assert!(
        report.contains(&survivor) && report.contains("at revision 1"),
        "{report}"
    );
    assert!(!report.contains("Replac"), "{report}");
}

#[test]
#[cfg(target_os = "linux")]
fn reports_plaintext_passwords_and_the_corrupt_alarm() {
    let dir = TempDir::new("doctor-corrupt");
    let mut server = Server::prepare(dir.path(), &[]);
    // Passwords sent to the usual loopback address are not reported. The doctor treats 127.0.0.2 as a network address.
    let port = server.client_port();
    let urls = format!("http://127.0.0.1:{port},http://127.0.0.2:{port}");
    server.add_flag(format!("--listen-client-urls={urls}"));
    server.add_flag(format!("--advertise-client-urls=http://127.0.0.2:{port}"));
    server.restart();
    let target = Target::of([&server]);
    target.sh("kv user add root:secret; kv user grant-role root root; kv auth enable");
    target.wait_for(&["unknown-caller"]);
    let root = Target(format!("{}export ETCDCTL_USER=root:secret; ", target.0));
    root.wait_for(&["plain-passwords"]);
    target.sh("kv --user=root:secret auth disable");

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let maintenance = client(&server).await.maintenance();
        let raise = AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: 0,
            alarm: AlarmType::Corrupt.into(),
        };
        maintenance.alarm(raise).await.expect("an alarm");
    });
    target.wait_for(&["corrupt"]);
}

/// A command whose certificate is rejected must fail without waiting for its timeout, because a retry would fail too.
#[test]
#[cfg(target_os = "linux")]
fn rejected_certificates_are_reported_at_once() {
    let dir = TempDir::new("doctor-tls");
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let own = files(dir.path(), "server", &ours, &ours);
    let mut server = Server::prepare(dir.path(), &[]);
    secure(&mut server, &own);
    let peer = server.peer_url().replace("http", "https");
    server.add_flag(format!("--initial-cluster=default={peer}"));
    server.restart();

    let path = |name: &str| dir.path().join(name).display().to_string();
    let sign = |name: &str, authority: &Authority, params| {
        let (cert, key) = (path(&format!("{name}.crt")), path(&format!("{name}.key")));
        authority.sign(params, &cert, &key);
        format!("--cert={cert} --key={key}")
    };
    let valid = || named("alice", &["127.0.0.1"]);
    let (mut expired, mut early) = (valid(), valid());
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
    early.not_before = rcgen::date_time_ymd(3000, 1, 1);
    let trusted = &own.trusted_ca;
    let unknown = path("theirs.ca");
    replace(&unknown, &theirs.pem);
    let cases = [
        (
            trusted,
            String::new(),
            "Pass a certificate and its key:  --cert=",
        ),
        (
            trusted,
            sign("expired", &ours, expired),
            "expired.crt: issued by ours, valid from ",
        ),
        (
            trusted,
            sign("early", &ours, early),
            "valid from 3000-01-01",
        ),
        (
            trusted,
            sign("foreign", &theirs, valid()),
            "does not trust the CA that issued the client certificate",
        ),
        (
            &unknown,
            sign("good", &ours, valid()),
            "was issued by a CA that this client does not trust",
        ),
    ];
    let url = server.client_url().replace("http", "https");
    for (authority, certificate, wanted) in cases {
        let flags =
            format!("--endpoints={url} --cacert={authority} {certificate} --command-timeout=1h");
        for command in ["get x", "doctor"] {
            let output = run(&format!("timeout 60 kv {command} {flags}"), false);
            let shown = text(&output);
            assert!(shown.contains(wanted), "{command} {flags}: {shown}");
            assert_eq!(output.status.code(), Some(1), "{command} {flags}: {shown}");
        }
    }
}

#[test]
#[ignore = "full set: slow"]
fn reports_a_peer_certificate_from_another_ca() {
    let dir = TempDir::new("doctor-peers");
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let own = files(dir.path(), "own", &ours, &ours);
    let foreign = files(dir.path(), "foreign", &theirs, &theirs);
    let mut servers: Vec<Server> = (0..3)
        .map(|number| Server::prepare_member(dir.path(), number, &[]))
        .collect();
    let cluster = initial_cluster(&servers).replace("http", "https");
    for (number, server) in servers.iter_mut().enumerate() {
        secure(server, &own);
        server.add_flag(cluster.clone());
        if number == 2 {
            server.add_flag(format!("--peer-cert-file={}", foreign.cert));
            server.add_flag(format!("--peer-key-file={}", foreign.key));
            server.add_flag(format!("--peer-trusted-ca-file={}", foreign.trusted_ca));
        }
        server.spawn();
    }
    for server in &mut servers[..2] {
        server.wait_ready_or_end().expect("a member that runs");
    }
    let flags = format!(
        "--cacert={} --cert={} --key={}",
        own.trusted_ca, own.cert, own.key
    );
    let url = servers[0].client_url().replace("http", "https");
    let target = Target(format!(
        "kv() {{ command kv \"$@\" {flags} --endpoints={url}; }}; "
    ));
    target.wait_for(&["peer-certificates"]);

    // The rejected member retries many times a second, but its rejection is logged only once a minute.
    let log = servers[0].log();
    let rejected = log.lines().filter(|line| {
        line.contains("rejected connection on peer endpoint")
            && line.contains("unknown certificate authority")
    });
    assert!((1..4).contains(&rejected.count()), "{log}");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn reports_an_expiring_certificate_and_low_disk_space() {
    let dir = TempDir::new("doctor-disk");
    let made = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 9 -subj /CN=member";
    let path = dir.path().display();
    let files = format!("-keyout {path}/key.pem -out {path}/cert.pem");
    run(&format!("{made} {files}"), false);

    // Mount a small file system that exists only as long as the server runs.
    std::fs::create_dir(dir.path().join("data")).expect("a directory");
    let mount = format!("mount -t tmpfs -o size=300m none {path}/data && exec \"$@\"");
    let words = ["unshare", "-rm", "sh", "-c", &mount, "-"];
    let flags = [
        format!("--cert-file={path}/cert.pem"),
        format!("--key-file={path}/key.pem"),
    ];
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let mut server = Server::prepare(dir.path(), &flags).behind(words.map(String::from).to_vec());
    let url = format!("https://127.0.0.1:{}", server.client_port());
    server.add_flag(format!("--listen-client-urls={url}"));
    server.add_flag(format!("--advertise-client-urls={url}"));
    server.restart();
    let flags = "export ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true";
    let target = Target(format!("export ETCDCTL_ENDPOINTS={url}; {flags}; "));
    target.wait_for(&["certificate", "disk-full"]);
}

/// Forwards each connection of `gate` to the local `port`, with `delay` in each direction.
async fn delay_connections(gate: TcpListener, port: u16, delay: Duration) {
    while let Ok((caller, _)) = gate.accept().await {
        let Ok(member) = tokio::net::TcpStream::connect(("127.0.0.1", port)).await else {
            continue;
        };
        let (requests, to_caller) = caller.into_split();
        let (responses, to_member) = member.into_split();
        tokio::spawn(relay(requests, to_member, delay));
        tokio::spawn(relay(responses, to_caller, delay));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "full set: slow"]
async fn log_and_doctor_name_the_election_timeout_if_peers_answer_too_slowly() {
    let dir = TempDir::new("doctor-distance");
    let mut servers = Vec::new();
    for number in 0..2 {
        let mut server = Server::prepare_member(dir.path(), number, &["--election-timeout=2000"]);
        let gate = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        server.set_advertised_peer_port(gate.local_addr().expect("an address").port());
        tokio::spawn(delay_connections(
            gate,
            server.peer_port(),
            Duration::from_millis(150),
        ));
        servers.push(server);
    }
    let mut servers = Server::found(servers);

    // The other member keeps its long timeout, so that this one gets a leader, and opens its client port.
    let hasty = &mut servers[0];
    hasty.kill();
    hasty.add_flag("--heartbeat-interval=50".into());
    hasty.add_flag("--election-timeout=250".into());
    hasty.restart();

    let target = Target::of(&servers);
    let report = ask_until(
        || target.sh("kv doctor"),
        |report| report.contains("Peers answer too slowly"),
    );
    assert!(report.contains("raise --election-timeout"), "{report}");

    servers[1].kill();
    servers[1].add_flag("--heartbeat-interval=50".into());
    servers[1].add_flag("--election-timeout=250".into());
    servers[1].spawn();
    servers[0]
        .logged("the peers answer too slowly; relieve the network, or raise --election-timeout")
        .await;
}
