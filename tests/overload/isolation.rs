//! No request of a client causes an election, and a member whose disk hangs can still be observed and stopped.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::time::{Duration, Instant};

use kv_api::error::ApiError;
use kv_api::etcdserverpb::cluster_client::ClusterClient;
use kv_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    Compare, DeleteRangeRequest, MemberRemoveRequest, PutRequest, RangeRequest, RequestOp,
    StatusRequest, TxnRequest,
};

use crate::harness::cluster::{added, count, leader, member_id, put};
use crate::harness::fuse_disk::LossyDisk;
use crate::harness::http::{get, metric};
use crate::harness::{Server, TempDir, eventually, scaled};

/// The number of puts in one transaction.
const BATCH: u64 = 2000;

async fn fill(server: &Server, keys: u64) {
    let mut kv = KvClient::new(server.channel());
    for first in (0..keys).step_by(BATCH as usize) {
        let put = |number| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: format!("/many/{number:09}").into(),
                ..Default::default()
            })),
        };
        let txn = TxnRequest {
            success: (first..first + BATCH).map(put).collect(),
            ..Default::default()
        };
        kv.txn(txn).await.expect("a majority runs");
    }
}

async fn term(server: &Server) -> u64 {
    let mut maintenance = MaintenanceClient::new(server.channel());
    let status = maintenance.status(StatusRequest {}).await;
    status.expect("a status").into_inner().raft_term
}

/// The CPU time, in clock ticks, of the threads whose names begin with `prefix`.
fn cpu_times(server: &Server, prefix: &str) -> Vec<u64> {
    let threads = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("its threads");
    let stats =
        threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("stat")).ok());
    let named = stats.filter(|stat| stat.contains(&format!("({prefix}")));
    let ticks = |stat: String| {
        let fields = stat.split(' ').skip(13).take(2);
        fields
            .map(|field| field.parse::<u64>().expect("ticks"))
            .sum()
    };
    named.map(ticks).collect()
}

/// The cluster starts with one member and grows.
#[tokio::test]
#[ignore = "full set: slow"]
async fn large_deletion_causes_no_election() {
    let keys = scaled(60_000);
    let dir = TempDir::new("deletion");
    let flags = [
        &format!("--max-txn-ops={BATCH}"),
        "--strict-reconfig-check=false",
    ];
    let mut servers = Server::start_cluster(dir.path(), 1, &flags);
    for _ in 0..2 {
        let mut next = added(&dir, &servers, &flags).await;
        next.restart();
        servers.push(next);
    }
    fill(&servers[0], keys).await;
    let before = term(&servers[0]).await;

    let start = Instant::now();
    let all = DeleteRangeRequest {
        key: "/many/".into(),
        range_end: "/many0".into(),
        prev_kv: false,
    };
    let deleted = KvClient::new(servers[0].channel()).delete_range(all).await;
    assert_eq!(deleted.expect("deleted").into_inner().deleted, keys as i64);
    println!("deleted {keys} keys in {:?}", start.elapsed());

    for server in &servers {
        put(server, "after").await.expect("a majority runs");
        assert_eq!(count(server).await.expect("a count"), 1);
        assert_eq!(term(server).await, before);
    }
}

/// Each member compares two million values in one step. `SCALE=2` reaches the limit of four million.
#[tokio::test]
#[ignore = "full set: slow"]
async fn very_expensive_transaction_causes_no_election() {
    let keys = scaled(20_000).min(40_000);
    let dir = TempDir::new("expensive");
    let servers = Server::start_cluster(dir.path(), 3, &[&format!("--max-txn-ops={BATCH}")]);
    fill(&servers[0], keys).await;
    let before = term(&servers[0]).await;

    let all_are_empty = Compare {
        key: "/many/".into(),
        range_end: "/many0".into(),
        target: CompareTarget::Value as i32,
        target_union: Some(TargetUnion::Value(Vec::new())),
        ..Default::default()
    };
    let done = Request::RequestPut(PutRequest {
        key: "done".into(),
        ..Default::default()
    });
    let txn = TxnRequest {
        compare: vec![all_are_empty; 100],
        success: vec![RequestOp {
            request: Some(done),
        }],
        ..Default::default()
    };
    // On a busy machine, the call times out while the members apply it.
    if let Err(status) = KvClient::new(servers[0].channel()).txn(txn).await {
        assert_eq!(ApiError::from_status(&status), Some(ApiError::Timeout));
    }

    for server in &servers {
        let is_applied = async || count(server).await.ok() == Some(keys as i64 + 1);
        eventually("the transaction is applied", is_applied).await;
    }
    for server in &servers {
        put(server, "after").await.expect("a majority runs");
        assert_eq!(term(server).await, before);
    }
}

#[tokio::test]
async fn connections_are_spread_over_the_threads() {
    let dir = TempDir::new("threads");
    let server = Server::start(dir.path(), &["--threads=3"]);
    let mut clients: Vec<_> = (0..3).map(|_| KvClient::new(server.channel())).collect();
    let request = RangeRequest {
        key: "k".into(),
        ..Default::default()
    };
    eventually("work on each thread", async || {
        for client in &mut clients {
            for _ in 0..20 {
                client.range(request.clone()).await.expect("a read");
            }
        }
        let times = cpu_times(&server, "clients-");
        assert_eq!(times.len(), 3);
        times.iter().all(|ticks| *ticks > 0)
    })
    .await;
}

/// Prepares a member whose log is on a disk that can hang.
fn with_log_disk(dir: &TempDir, server: &mut Server) -> LossyDisk {
    let disk = LossyDisk::mount(&dir.path().join("disk"));
    server.add_flag(format!("--wal-dir={}/wal", disk.path().display()));
    disk
}

async fn assert_hang_is_reported(server: &Server) {
    server.logged("disk writes of this member hang").await;
    let health = get(server, "/health");
    assert!(health.contains(" 503 "), "{health}");
    assert!(
        health.contains("disk writes of this member hang"),
        "{health}"
    );
    assert_eq!(metric(server, "kv_stalled"), 1.0);
}

#[tokio::test]
#[ignore = "full set: needs FUSE"]
async fn single_member_with_a_hanging_disk_serves_reads_reports_it_and_obeys_sigterm() {
    let dir = TempDir::new("hang");
    let mut server = Server::prepare(dir.path(), &[]);
    let disk = with_log_disk(&dir, &mut server);
    server.restart();
    put(&server, "k").await.expect("a put");

    let hang = disk.hang();
    tokio::select! {
        put = put(&server, "lost") => assert!(put.is_err(), "acknowledged without a sync"),
        () = server.logged("disk writes of this member hang") => {}
    }
    assert_hang_is_reported(&server).await;
    let stale = RangeRequest {
        key: "k".into(),
        serializable: true,
        ..Default::default()
    };
    let read = KvClient::new(server.channel()).range(stale).await;
    assert_eq!(read.expect("a read").into_inner().count, 1);

    server.signal("-TERM");
    server.logged("exiting without a clean shutdown").await;
    // End the disk's hang, because the process cannot exit until its last system call returns.
    drop(hang);
    let status = server.wait_exit(Duration::from_secs(60));
    assert_eq!(status.signal(), Some(15));
}

/// A key file that is a FIFO blocks the main thread, as a hanging disk does.
#[tokio::test]
async fn member_obeys_sigterm_if_a_read_hangs_during_startup() {
    let dir = TempDir::new("hang");
    let key = dir.path().join("key");
    rustix::fs::mkfifoat(rustix::fs::CWD, &key, rustix::fs::Mode::RWXU).expect("a FIFO");
    let token = format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={}",
        key.display()
    );
    let mut server = Server::prepare(dir.path(), &[&token]);
    server.spawn();
    // Opening the FIFO for writing blocks until the member has opened it for reading.
    let _writer = std::fs::File::options()
        .write(true)
        .open(&key)
        .expect("the FIFO");

    server.signal("-TERM");
    let status = server.wait_exit(Duration::from_secs(60));
    assert_eq!(status.signal(), Some(15));
    assert!(server.log().contains("exiting without a clean shutdown"));
}

#[tokio::test]
#[ignore = "full set: needs FUSE"]
async fn removed_member_with_a_hanging_disk_exits_without_a_signal() {
    let dir = TempDir::new("hang");
    let flags = ["--strict-reconfig-check=false"];
    let prepare = |number| Server::prepare_member(dir.path(), number, &flags);
    let mut servers: Vec<Server> = (0..3).map(prepare).collect();
    let disk = with_log_disk(&dir, &mut servers[0]);
    let mut servers = Server::found(servers);
    let id = member_id(&servers[0]).await.expect("it runs");

    let hang = disk.hang();
    eventually("another leader", async || {
        let is_written = put(&servers[1], "during").await.is_ok();
        is_written && leader(&servers).await != 0
    })
    .await;
    let mut cluster = ClusterClient::new(servers[1].channel());
    let removed = cluster.member_remove(MemberRemoveRequest { id }).await;
    removed.expect("two members remain");
    servers[0].logged("exiting without a clean shutdown").await;

    drop(hang);
    let status = servers[0].wait_exit(Duration::from_secs(60));
    assert_eq!(status.code(), Some(1));
    // Stop the servers before the disk is unmounted.
    drop(servers);
}

#[tokio::test]
#[ignore = "full set: needs FUSE"]
async fn follower_with_a_hanging_disk_serves_reads_and_recovers() {
    let dir = TempDir::new("hang");
    let prepare = |number| Server::prepare_member(dir.path(), number, &[]);
    let mut servers: Vec<Server> = (0..3).map(prepare).collect();
    let disk = with_log_disk(&dir, &mut servers[0]);
    let servers = Server::found(servers);
    put(&servers[0], "before").await.expect("a put");

    let hang = disk.hang();
    // If the member with the hanging disk was the leader, it must transfer its leadership.
    eventually("another leader", async || {
        let is_written = put(&servers[1], "during").await.is_ok();
        is_written && leader(&servers).await != 0
    })
    .await;
    assert_hang_is_reported(&servers[0]).await;
    let stale = RangeRequest {
        key: "before".into(),
        serializable: true,
        ..Default::default()
    };
    let read = KvClient::new(servers[0].channel()).range(stale).await;
    assert_eq!(read.expect("a read").into_inner().count, 1);

    drop(hang);
    servers[0].logged("this member makes progress again").await;
    let count = eventually("a read", async || count(&servers[0]).await.ok()).await;
    assert_eq!(count, 2);
    // Stop the servers before the disk is unmounted.
    drop(servers);
}
