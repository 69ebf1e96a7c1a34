//! The guards against a second cluster do no harm: see the rules in `docs/internals/start.md`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};

use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_api::etcdserverpb::watch_client::WatchClient;
use kv_api::etcdserverpb::{StatusRequest, WatchCreateRequest};
use tokio_stream::StreamExt;

use super::join::{set_join, with_one_configuration};
use crate::harness::cluster::{added, count, put, restore, same_everywhere, save};
use crate::harness::files::corrupt_files;
use crate::harness::shell::{run, text};
use crate::harness::{Server, TempDir, eventually, rpc, wait_until};

const FORCE: &str = "--force-new-cluster";

/// Starts members with `--init` and `--join`, and writes one key.
async fn joined(dir: &TempDir, members: usize) -> Vec<Server> {
    let mut servers = with_one_configuration(dir, members);
    assert!(servers[0].init().status.success());
    servers.iter_mut().for_each(Server::restart);
    let revision = eventually("a put", async || put(&servers[0], "key").await).await;
    same_everywhere(&servers, revision).await;
    servers
}

/// Connects to the peer port of `server`, and claims to be a member of its cluster at `urls`.
async fn call_as_member(server: &Server, urls: &str) {
    let status = MaintenanceClient::new(server.channel())
        .status(StatusRequest {})
        .await;
    let header = status.expect("a status").into_inner().header;
    let cluster_id = header.expect("a header").cluster_id;

    let claims =
        format!("X-Etcd-Cluster-Id: {cluster_id:x}\r\nX-Server-From: 1\r\nX-PeerURLs: {urls}");
    let mut stream = TcpStream::connect(("127.0.0.1", server.peer_port())).expect("a connection");
    write!(
        stream,
        "GET /raft/wire HTTP/1.1\r\nHost: x\r\n{claims}\r\n\r\n"
    )
    .expect("a request");
    BufReader::new(stream)
        .read_line(&mut String::new())
        .expect("a response");
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn each_refused_start_leaves_the_data_as_it_was() {
    let dir = TempDir::new("refused-starts");
    let mut servers = joined(&dir, 3).await;
    servers[0].kill();
    eventually("a put", async || put(&servers[1], "later").await).await;

    let before = servers[0].data();
    for flag in [
        "--init",
        "--recover",
        "--recover-from=file",
        "--raise-revision",
    ] {
        assert!(!servers[0].run_with(flag).status.success(), "{flag}");
        assert_eq!(servers[0].data(), before, "{flag}");
    }
    servers[0].add_flag(FORCE.into());
    servers[0].assert_refuses("the other members have a leader");

    // A second forced member finds the first one through `--join`, and also through its own data.
    servers.iter_mut().for_each(Server::kill);
    let forced = servers[0].peer_url();
    servers[0].restart();
    servers[1].add_flag(FORCE.into());
    servers[1].assert_refuses("would become a second cluster");
    servers[1].add_flag("--join=".into());
    servers[1].assert_refuses("another member was forced before");

    let mut lone = Server::prepare_member(dir.path(), 3, &[]);
    let own = lone.peer_url();
    set_join(&mut lone, &own);
    assert!(lone.init().status.success());
    set_join(&mut lone, &forced);
    lone.assert_refuses("--join leads to another one");
    lone.add_flag(FORCE.into());
    lone.assert_refuses("would become a second cluster");
}

/// Starts a single member with one key, and another cluster that lists its address.
async fn claimed_member(dir: &TempDir) -> (Server, Server) {
    let member = joined(dir, 1).await.remove(0);
    let other = Server::start(dir.path(), &[]);
    let add = format!(
        "kv member add victim --peer-urls={} --endpoints={} --command-timeout=60s",
        member.peer_url(),
        other.client_url()
    );
    let output = run(&add, false);
    assert!(output.status.success(), "{}", text(&output));
    (member, other)
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn another_cluster_does_not_replace_damaged_data() {
    let dir = TempDir::new("claimed");
    let (mut member, other) = claimed_member(&dir).await;
    member.stop();
    corrupt_files(&member.data_dir().join("member/snap/db"));
    set_join(&mut member, &other.peer_url());
    member.assert_refuses("they belong to another cluster");

    // Now the other cluster is only a caller, and the log no longer names a cluster.
    corrupt_files(&member.data_dir().join("member/wal"));
    let own = member.peer_url();
    set_join(&mut member, &own);
    member.assert_refuses("the other members cannot replace it");
}

#[tokio::test]
async fn caller_neither_stops_a_single_member_nor_replaces_its_data() {
    let dir = TempDir::new("caller");
    let (mut member, other) = claimed_member(&dir).await;

    // The second request to this address shows that the member has judged the answers of the first round.
    let probe = TcpListener::bind("127.0.0.1:0").expect("a port");
    probe.set_nonblocking(true).expect("a socket");
    let address = probe.local_addr().expect("an address");
    call_as_member(&member, &format!("{},http://{address}", other.peer_url())).await;
    for _ in 0..2 {
        wait_until("the member asks its caller", || probe.accept());
    }

    member.kill();
    member.restart();
    assert_eq!(count(&member).await.expect("a count"), 1);
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn old_member_without_a_quorum_does_not_stop_a_restored_one() {
    let dir = TempDir::new("old-member");
    let mut servers = joined(&dir, 2).await;
    let file = format!("{}/saved.db", dir.path().display());
    save(&servers[0], &file);
    servers.iter_mut().for_each(Server::kill);

    servers[1].spawn();
    servers[1].logged("serving peer traffic").await;
    restore(&servers[..1], 0, &file);
    servers[0].restart();
    servers[0]
        .logged("refusing members of another cluster")
        .await;
    put(&servers[0], "new").await.expect("a put");
}

/// Waits until `server` reports another cluster, in its log and as the first finding of a doctor that sees only it.
async fn reports_other_cluster(server: &Server) {
    server.logged("another cluster runs beside this one").await;
    let doctor = format!("kv doctor -w json --endpoints={}", server.client_url());
    eventually("the doctor's first finding", async || {
        let report: serde_json::Value = serde_json::from_slice(&run(&doctor, false).stdout).ok()?;
        (report["findings"][0]["condition"] == "other-cluster").then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn member_and_its_restored_backup_both_serve_and_report_each_other() {
    let dir = TempDir::new("backup-next-door");
    let mut servers = with_one_configuration(&dir, 2);
    assert!(servers[0].init().status.success());
    servers[0].restart();
    let file = format!("{}/saved.db", dir.path().display());
    save(&servers[0], &file);
    put(&servers[0], "newer").await.expect("a put");

    // The backup's flags list no other member, so only a call can show it the first cluster.
    let own = servers[1].peer_url();
    set_join(&mut servers[1], &own);
    let data = servers[1].data_dir();
    let restored = run(
        &format!("kv restore {file} --data-dir={}", data.display()),
        false,
    );
    assert!(restored.status.success(), "{}", text(&restored));
    servers[1].restart();
    for server in &servers {
        reports_other_cluster(server).await;
    }

    servers[0].kill();
    servers[0].restart();
    assert_eq!(count(&servers[0]).await.expect("a count"), 1);
    reports_other_cluster(&servers[0]).await;
    servers[1].kill();
    servers[0].logged("no longer finds another cluster").await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn stale_recovery_does_not_stop_a_cluster_that_was_restored_later() {
    let dir = TempDir::new("stale-recovery");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    let file = format!("{}/saved.db", dir.path().display());
    save(&servers[0], &file);
    servers.iter_mut().for_each(Server::kill);
    servers[2].add_flag(FORCE.into());
    servers[2].restart();
    servers[2].kill();

    // The restored members have the IDs that the recovery has removed.
    for number in [0, 1] {
        restore(&servers, number, &file);
        servers[number].spawn();
    }
    eventually("a put", async || put(&servers[0], "restored").await).await;
    servers[2].add_flag(format!("{FORCE}=false"));
    servers[2].restart();
    for server in &servers {
        reports_other_cluster(server).await;
        eventually("a put", async || put(server, "later").await).await;
    }
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn old_copy_with_a_learner_of_its_own_keeps_its_writes_and_both_sides_report() {
    let dir = TempDir::new("copy-with-learner");
    let mut servers = with_one_configuration(&dir, 3);
    let data = servers[0].data_dir();
    let sh = |line: String| run(&line, false).status.success();
    assert!(servers[0].init().status.success());
    assert!(sh(format!("cp -r {0} {0}.copy", data.display())));
    servers.iter_mut().for_each(Server::restart);
    servers.iter_mut().for_each(Server::kill);

    let own = servers[0].peer_url();
    set_join(&mut servers[0], &own);
    servers[0].add_flag(format!("--data-dir={}.copy", data.display()));
    servers[0].restart();
    let endpoint = servers[0].client_url();
    let add = format!(
        "kv member add new --learner --peer-urls=http://127.0.0.1:1 --endpoints={endpoint}"
    );
    assert!(sh(format!("{add} --command-timeout=60s")));
    put(&servers[0], "only here").await.expect("a put");

    servers[1..].iter_mut().for_each(Server::spawn);
    for server in &servers {
        server.logged("another cluster runs beside this one").await;
    }
    assert_eq!(count(&servers[0]).await.expect("a count"), 1);
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn old_copy_reports_a_call_stops_for_its_flags_and_keeps_its_writes() {
    let dir = TempDir::new("old-copy");
    let mut servers = with_one_configuration(&dir, 3);
    let data = servers[0].data_dir();
    assert!(servers[0].init().status.success());
    // A forced member ignores its former peers, but not its later ones.
    servers[0].add_flag(FORCE.into());
    servers[0].restart();
    servers[0].kill();
    servers[0].add_flag(format!("{FORCE}=false"));
    assert!(
        run(&format!("cp -r {0} {0}.copy", data.display()), false)
            .status
            .success()
    );
    servers.iter_mut().for_each(Server::restart);
    servers.iter_mut().for_each(Server::kill);

    fs::remove_dir_all(&data).expect("a directory");
    fs::rename(data.with_extension("copy"), &data).expect("a directory");
    let own = servers[0].peer_url();
    set_join(&mut servers[0], &own);
    servers[0].restart();
    put(&servers[0], "only here").await.expect("a put");
    servers[1..].iter_mut().for_each(Server::spawn);
    reports_other_cluster(&servers[0]).await;
    assert_eq!(count(&servers[0]).await.expect("a count"), 1);

    servers[0].kill();
    let other = servers[1].peer_url();
    set_join(&mut servers[0], &other);
    servers[0].assert_refuses("while the others were unreachable");

    servers.iter_mut().for_each(Server::kill);
    servers[0].add_flag(FORCE.into());
    servers[0].restart();
    assert_eq!(count(&servers[0]).await.expect("a count"), 1);
}

/// Returns true if a watch from `start_revision` ends as compacted, and false if it gets events.
async fn is_compacted(server: &Server, start_revision: i64) -> bool {
    let create = rpc::create(WatchCreateRequest {
        start_revision,
        ..rpc::watch("\0", "\0")
    });
    let requests = tokio_stream::once(create).chain(tokio_stream::pending());
    let watch = WatchClient::new(server.channel()).watch(requests).await;
    let mut responses = watch.expect("a stream").into_inner();
    eventually("events or an error", async || {
        let response = responses.message().await.ok()??;
        (response.canceled || !response.events.is_empty()).then_some(response.compact_revision > 0)
    })
    .await
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn resumed_watch_notices_the_recovery_from_a_lagging_survivor() {
    let dir = TempDir::new("lagging-survivor");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    let kept = eventually("a put", async || put(&servers[0], "kept").await).await;
    servers[0].kill();
    let seen = eventually("a put", async || put(&servers[1], "lost").await).await;
    let reused = servers[1].data_dir();
    servers.truncate(1);
    fs::remove_dir_all(reused).expect("a directory");

    servers[0].add_flag(FORCE.into());
    servers[0].restart();
    servers[0].logged("their revisions are used again").await;
    servers[0].kill();

    servers[0].add_flag("--raise-revision".into());
    servers[0].restart();
    let new = put(&servers[0], "new").await.expect("a put");
    let mut joiner = added(&dir, &servers, &[]).await;
    joiner.restart();
    servers.push(joiner);

    same_everywhere(&servers, new).await;
    for server in &servers {
        assert_eq!(count(server).await.expect("a count"), 2);
        assert!(is_compacted(server, kept).await);
        assert!(is_compacted(server, seen + 1).await);
        assert!(!is_compacted(server, new).await);
    }
}

/// The log before the recovery is too large for one message, so a joiner could apply only a part of it.
#[tokio::test]
#[ignore = "full set: slow"]
async fn member_joins_a_forced_cluster_with_a_long_log() {
    let dir = TempDir::new("forced-long-log");
    let mut servers = Server::start_cluster(dir.path(), 1, &[]);
    let mut kv = KvClient::new(servers[0].channel());
    for _ in 0..12 {
        eventually("a put", async || {
            kv.put(rpc::put_random("large", 500_000)).await
        })
        .await;
    }

    servers[0].kill();
    servers[0].add_flag(FORCE.into());
    servers[0].restart();

    let mut joiner = added(&dir, &servers, &[]).await;
    joiner.restart();
    assert_eq!(
        eventually("a count", async || count(&joiner).await).await,
        1
    );
}
