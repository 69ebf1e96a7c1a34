//! Writes to the members of a cluster, compares them, adds one, and restores one from a snapshot.

use std::fs;
use std::process::Command;
use std::time::Duration;

use kv_api::etcdserverpb::cluster_client::ClusterClient;
use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_api::etcdserverpb::{
    HashKvRequest, MemberAddRequest, PutRequest, RangeRequest, StatusRequest,
};
use tonic::Status;

use crate::harness::client::connect;
use crate::harness::{Server, TempDir, binary, eventually, initial_cluster};

pub async fn put(server: &Server, key: &str) -> Result<i64, Status> {
    let request = PutRequest {
        key: key.into(),
        value: key.repeat(20).into(),
        ..Default::default()
    };
    let mut kv = KvClient::new(server.channel());
    let answer = tokio::time::timeout(Duration::from_secs(10), kv.put(request)).await;
    let answer = answer.map_err(|_| Status::deadline_exceeded("the test's own"))??;
    Ok(answer.into_inner().header.unwrap_or_default().revision)
}

pub async fn count(server: &Server) -> Result<i64, Status> {
    let request = RangeRequest {
        key: vec![0],
        range_end: vec![0],
        count_only: true,
        ..Default::default()
    };
    let mut kv = KvClient::new(server.channel());
    Ok(kv.range(request).await?.into_inner().count)
}

/// Returns the compact revision of this member, and the hash of its own data up to `revision`.
async fn hash(server: &Server, revision: i64) -> Result<(i64, u32), Status> {
    let mut maintenance = MaintenanceClient::new(server.channel());
    let answer = maintenance.hash_kv(HashKvRequest { revision }).await?;
    let answer = answer.into_inner();
    Ok((answer.compact_revision, answer.hash))
}

pub async fn member_id(server: &Server) -> Result<u64, Status> {
    let mut maintenance = MaintenanceClient::new(server.channel());
    let answer = maintenance.status(StatusRequest {}).await?.into_inner();
    Ok(answer.header.unwrap_or_default().member_id)
}

/// Asserts that all members have the same hash at `revision`, once they have reached it.
pub async fn same_everywhere(servers: &[Server], revision: i64) {
    for server in &servers[1..] {
        // A hash depends on the compact revision, which an automatic compaction can change between two calls.
        let comparable = async || {
            let first = hash(&servers[0], revision).await.ok()?;
            let own = hash(server, revision).await.ok()?;
            (own.0 == first.0).then_some((own, first))
        };
        let (own, first) = eventually("hashes with one compact revision", comparable).await;
        assert_eq!(own, first, "{}", server.client_url());
    }
}

/// Adds a member to the cluster and returns it, not yet started.
pub async fn added(dir: &TempDir, servers: &[Server], flags: &[&str]) -> Server {
    let flags = [flags, &["--initial-cluster-state=existing"]].concat();
    let mut late = Server::prepare_member(dir.path(), servers.len(), &flags);
    late.add_flag(initial_cluster(servers.iter().chain([&late])));
    let addition = MemberAddRequest {
        peer_urls: vec![late.peer_url()],
        is_learner: false,
    };
    // Retry: the addition is rejected until the members have been connected for a while.
    let members = ClusterClient::new(servers[0].channel());
    let add = async || {
        let added = members.clone().member_add(addition.clone()).await;
        added.ok()
    };
    eventually("an addition", add).await;
    late
}

/// Returns the index of the leader.
pub async fn leader(servers: &[Server]) -> usize {
    eventually("a leader", async || {
        for (at, server) in servers.iter().enumerate() {
            let client = connect(&server.client_url()).await;
            let status = client.maintenance().status(StatusRequest {}).await;
            let status = status.expect("a status");
            let id = status.header.expect("a header").member_id;
            if status.leader == id {
                return Some(at);
            }
        }
        None
    })
    .await
}

fn run(words: &[&str]) {
    let output = Command::new(binary()).args(words).output();
    let output = output.expect("the program runs");
    assert!(output.status.success(), "{words:?}: {output:?}");
}

pub fn save(server: &Server, file: &str) {
    let endpoint = format!("--endpoints={}", server.client_url());
    run(&["ctl", &endpoint, "snapshot", "save", file]);
}

/// Replaces the data directory of a stopped member with one restored from a snapshot.
pub fn restore(servers: &[Server], number: usize, file: &str) {
    let server = &servers[number];
    fs::remove_dir_all(server.data_dir()).expect("a directory");
    run(&[
        "utl",
        "snapshot",
        "restore",
        file,
        &format!("--name=m{number}"),
        &format!("--data-dir={}", server.data_dir().display()),
        &format!("--initial-advertise-peer-urls={}", server.peer_url()),
        &initial_cluster(servers),
    ]);
}
