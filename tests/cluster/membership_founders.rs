//! Members that start with an empty data directory and the state `new`, while a cluster runs at the same addresses.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::{PutRequest, RangeRequest};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::harness::cluster::{added, count, member_id, put, restore, save};
use crate::harness::{Server, TempDir, eventually, initial_cluster, inject_delay_async, scaled};

const MISMATCH: &str = "cluster ID mismatch";

/// Starts a member whose `--initial-cluster` lists only itself, and writes one key.
async fn first_member(dir: &TempDir) -> Vec<Server> {
    let servers = Server::start_cluster(dir.path(), 1, &["--wait-for-disk=0s"]);
    eventually("a put", async || put(&servers[0], "old").await).await;
    servers
}

async fn grow_to_three(dir: &TempDir, servers: &mut Vec<Server>) {
    while servers.len() < 3 {
        let mut next = added(dir, servers, &["--wait-for-disk=0s"]).await;
        next.restart();
        servers.push(next);
    }
}

fn wipe(server: &mut Server) {
    server.kill();
    fs::remove_dir_all(server.data_dir()).expect("a directory");
}

/// Writes distinct keys through one member until `stop`, and returns those that were acknowledged.
async fn write(channel: Channel, name: usize, stop: CancellationToken) -> Vec<Vec<u8>> {
    let mut acknowledged = Vec::new();
    for number in (0..).take_while(|_| !stop.is_cancelled()) {
        let request = PutRequest {
            key: format!("{name}/{number}").into(),
            ..PutRequest::default()
        };
        let (key, mut kv) = (request.key.clone(), KvClient::new(channel.clone()));
        if let Ok(Ok(_)) = timeout(Duration::from_secs(2), kv.put(request)).await {
            acknowledged.push(key);
        }
        inject_delay_async(Duration::from_millis(5)).await;
    }
    acknowledged
}

async fn keys(server: &Server) -> BTreeSet<Vec<u8>> {
    let all = RangeRequest {
        key: vec![0],
        range_end: vec![0],
        keys_only: true,
        ..RangeRequest::default()
    };
    let mut kv = KvClient::new(server.channel());
    let found = eventually("all keys", async || kv.range(all.clone()).await).await;
    let found = found.into_inner().kvs.into_iter();
    found.map(|pair| pair.key.to_vec()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "full set: slow"]
async fn first_member_with_an_empty_disk_rejoins_and_loses_no_write() {
    let dir = TempDir::new("first-wiped");
    let mut servers = first_member(&dir).await;
    grow_to_three(&dir, &mut servers).await;
    let stop = CancellationToken::new();
    let writer = |name: usize| tokio::spawn(write(servers[name].channel(), name, stop.clone()));
    let writers = [0, 1, 2].map(writer);

    let (wipes, mut ids) = (scaled(3), BTreeSet::new());
    for round in 0..wipes {
        wipe(&mut servers[0]);
        servers[0].restart();
        assert!(keys(&servers[0]).await.contains(&b"old"[..]), "{round}");
        assert!(ids.insert(member_id(&servers[0]).await.expect("it runs")));
    }

    stop.cancel();
    let mut acknowledged = BTreeSet::new();
    for writer in writers {
        acknowledged.extend(writer.await.expect("no panic"));
    }
    assert!(!acknowledged.is_empty());
    for server in &servers {
        assert_eq!((&acknowledged - &keys(server).await).len(), 0, "lost");
    }
    println!(
        "{wipes} wipes, {} acknowledged writes, none lost",
        acknowledged.len()
    );
}

/// The ID of a restored cluster differs from the one in the flags.
#[tokio::test]
#[ignore = "full set: slow"]
async fn first_member_of_a_restored_cluster_rejoins() {
    let dir = TempDir::new("first-restored");
    let mut servers = first_member(&dir).await;
    let file = dir.path().join("backup.db");
    let file = file.to_str().expect("a name in UTF-8");
    save(&servers[0], file);
    servers[0].kill();
    restore(&servers, 0, file);
    servers[0].restart();
    grow_to_three(&dir, &mut servers).await;
    // The second time, only the ID of a removed member shows the token.
    for _ in 0..2 {
        wipe(&mut servers[0]);
        servers[0].restart();
        assert_eq!(keys(&servers[0]).await.len(), 1);
    }
    assert_stops_when_the_others_return(&mut servers).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn empty_first_member_stops_although_the_other_has_no_quorum() {
    let dir = TempDir::new("first-of-two");
    let mut servers = first_member(&dir).await;
    servers.push(added(&dir, &servers, &[]).await);
    servers[1].restart();
    assert_stops_when_the_others_return(&mut servers).await;
}

/// Starts the first member without its data, while the others are down.
fn found_again(servers: &mut [Server]) {
    servers.iter_mut().for_each(Server::kill);
    wipe(&mut servers[0]);
    servers[0].restart();
}

async fn assert_stops_when_the_others_return(servers: &mut [Server]) {
    found_again(servers);
    assert_eq!(keys(&servers[0]).await.len(), 0);
    servers[1..].iter_mut().for_each(Server::spawn);
    assert_exits_with(&mut servers[0], "while the others were unreachable");
}

fn assert_exits_with(server: &mut Server, text: &str) {
    assert!(!server.wait_exit(Duration::from_secs(60)).success());
    assert!(server.log().contains(text), "{}", server.log());
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn empty_first_member_stops_when_the_others_return() {
    let dir = TempDir::new("first-alone");
    let mut servers = first_member(&dir).await;
    grow_to_three(&dir, &mut servers).await;
    // After this, the others know the first member under an ID that its flags do not describe.
    wipe(&mut servers[0]);
    servers[0].restart();

    assert_stops_when_the_others_return(&mut servers).await;

    // A supervisor restarts it. It serves nothing, also while the others are down again.
    servers.iter_mut().for_each(Server::kill);
    servers[0].spawn();
    assert_exits_with(&mut servers[0], "while the others were unreachable");

    // The log describes how to continue.
    wipe(&mut servers[0]);
    let all = initial_cluster(&servers);
    servers[0].add_flag(all);
    servers.iter_mut().for_each(Server::spawn);
    assert_eq!(keys(&servers[0]).await, BTreeSet::from([b"old".into()]));
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn first_member_that_founded_again_keeps_its_writes_and_both_sides_report() {
    let dir = TempDir::new("first-written");
    let mut servers = first_member(&dir).await;
    grow_to_three(&dir, &mut servers).await;
    found_again(&mut servers);
    put(&servers[0], "stray").await.expect("it knows no others");

    servers[1..].iter_mut().for_each(Server::spawn);
    for server in &servers {
        server.logged("another cluster runs beside this one").await;
    }
    assert_eq!(keys(&servers[0]).await, BTreeSet::from([b"stray".into()]));
    assert_eq!(keys(&servers[1]).await, BTreeSet::from([b"old".into()]));

    // The guide describes how to give up those writes.
    wipe(&mut servers[0]);
    let all = initial_cluster(&servers);
    servers[0].add_flag(all);
    servers[0].spawn();
    assert_eq!(keys(&servers[0]).await, BTreeSet::from([b"old".into()]));
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn first_member_with_another_token_founds_a_new_cluster() {
    let dir = TempDir::new("first-token");
    let mut servers = first_member(&dir).await;
    grow_to_three(&dir, &mut servers).await;
    wipe(&mut servers[0]);
    servers[0].add_flag("--initial-cluster-token=second".into());
    servers[0].restart();
    servers[0].logged("refusing members of another").await;
    assert_eq!(keys(&servers[0]).await.len(), 0);
    assert_eq!(keys(&servers[1]).await.len(), 1);
}

/// The same happens after a restore with another token, or after `member update`.
#[tokio::test]
async fn first_member_with_the_default_token_does_not_found_beside_a_cluster_that_it_was_in() {
    let dir = TempDir::new("first-default-token");
    let mut servers = Server::start_cluster(dir.path(), 1, &["--initial-cluster-token=first"]);
    grow_to_three(&dir, &mut servers).await;
    wipe(&mut servers[0]);
    servers[0].add_flag("--initial-cluster-token=etcd-cluster".into());
    servers[0].spawn();
    assert_exits_with(&mut servers[0], MISMATCH);
}

/// An operator tries to grow a cluster of one without `member add`.
#[tokio::test]
#[ignore = "full set: slow"]
async fn single_member_keeps_its_data_if_others_found_a_cluster_with_its_address() {
    let dir = TempDir::new("grown-wrongly");
    let mut servers = first_member(&dir).await;
    servers[0].kill();
    servers.extend((1..3).map(|number| Server::prepare_member(dir.path(), number, &[])));
    let all = initial_cluster(&servers);
    for server in &mut servers {
        server.add_flag(all.clone());
    }
    servers[1..].iter_mut().for_each(Server::spawn);
    assert_eq!(keys(&servers[1]).await.len(), 0);
    servers[0].restart();
    servers[0].logged("refusing members of another").await;
    assert_eq!(keys(&servers[0]).await.len(), 1);
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn members_with_a_new_token_found_an_empty_cluster_at_the_same_addresses() {
    let dir = TempDir::new("new-token");
    let mut servers = Server::start_cluster(dir.path(), 3, &["--wait-for-disk=0s"]);
    eventually("a put", async || put(&servers[0], "old").await).await;
    let replace = |server: &mut Server| {
        wipe(server);
        server.add_flag("--initial-cluster-token=second".into());
        server.spawn();
    };
    replace(&mut servers[0]);
    servers[0].logged(MISMATCH).await;
    assert_eq!(keys(&servers[1]).await.len(), 1);
    // As in etcd, a majority of the new members is enough.
    for number in 1..3 {
        replace(&mut servers[number]);
        for server in &servers[..=number] {
            assert_eq!(eventually("a count", async || count(server).await).await, 0);
        }
    }
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn founder_with_a_mistyped_token_reports_the_mismatch_and_does_not_join() {
    let dir = TempDir::new("mistyped-token");
    let prepared = (0..3).map(|number| Server::prepare_member(dir.path(), number, &[]));
    let mut servers: Vec<Server> = prepared.collect();
    let cluster = initial_cluster(&servers);
    servers[2].add_flag("--initial-cluster-token=etcd-clutser".into());
    for server in &mut servers {
        server.add_flag(cluster.clone());
        server.spawn();
    }
    eventually("a put", async || put(&servers[0], "key").await).await;
    let mismatches = || servers[2].log().matches("does not join it").count();
    let goal = mismatches() + 2;
    eventually("further attempts", async || mismatches() >= goal).await;
    let log = servers[2].log();
    assert!(log.contains(MISMATCH) && !log.contains("ready to serve"));
    servers[0].logged("--initial-cluster-token is wrong").await;

    servers[2].kill();
    servers[2].add_flag("--initial-cluster-token=etcd-cluster".into());
    servers[2].restart();
    assert_eq!(keys(&servers[2]).await.len(), 1);
}
