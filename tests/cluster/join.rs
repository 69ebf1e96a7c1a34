//! `--join` grows a cluster, and replaces dead machines. `src/raft/tests/join_flag.rs` has the cases with long timers.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fastrand::Rng;
use kv_api::etcdserverpb::cluster_client::ClusterClient;
use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_api::etcdserverpb::{MemberListRequest, MoveLeaderRequest, PutRequest, RangeRequest};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::harness::client::TIMEOUT;
use crate::harness::cluster::{count, leader, member_id, put, same_everywhere};
use crate::harness::tls::{Authority, files, secure};
use crate::harness::{
    Server, TempDir, eventually, free_port, inject_delay_async, scaled, test_seed,
};

const JOINED: &str = "this member has joined the cluster";
const ADDED: &str = "added a member that asked to join";

/// Gives a server `--join` instead of `--initial-cluster`.
fn set_join(server: &mut Server, addresses: &str) {
    server.add_flag("--initial-cluster=".into());
    server.add_flag(format!("--join={addresses}"));
}

fn peer_urls(servers: &[Server]) -> String {
    Vec::from_iter(servers.iter().map(Server::peer_url)).join(",")
}

/// Waits until `joiner` votes. The API shows a joiner as a voter from the start, but only a real voter can lead.
async fn until_voter(servers: &[Server], joiner: &Server) {
    let target_id = eventually("an ID", async || member_id(joiner).await).await;
    eventually("the joiner leads", async || {
        for server in servers {
            let mut maintenance = MaintenanceClient::new(server.channel());
            let moved = maintenance.move_leader(MoveLeaderRequest { target_id });
            if moved.await.is_ok() {
                return true;
            }
        }
        false
    })
    .await;
}

/// Asserts that the cluster consists of exactly these servers.
async fn assert_members(servers: &[Server]) {
    let list = eventually("the members", async || {
        let mut cluster = ClusterClient::new(servers[0].channel());
        let request = MemberListRequest { linearizable: true };
        cluster.member_list(request).await
    });
    let members = list.await.into_inner().members.into_iter();
    let mut listed = Vec::from_iter(members.flat_map(|member| member.peer_ur_ls));
    let mut wanted = Vec::from_iter(servers.iter().map(Server::peer_url));
    listed.sort();
    wanted.sort();
    assert_eq!(listed, wanted);
}

/// As in a StatefulSet, each joiner lists itself, the other joiners, and an address where nothing runs.
#[tokio::test]
#[ignore = "full set: slow"]
async fn four_joiners_at_once_become_voters() {
    let dir = TempDir::new("join-four");
    let prepared = (0..5).map(|number| Server::prepare_member(dir.path(), number, &[]));
    let mut servers = Vec::from_iter(prepared);
    let addresses = format!("{},localhost:{}", peer_urls(&servers), free_port());
    for server in &mut servers[1..] {
        set_join(server, &addresses);
        server.spawn();
    }
    servers[1].logged("no address of --join answers").await;
    let start = Instant::now();
    let alone = format!("--initial-cluster=m0={}", servers[0].peer_url());
    servers[0].add_flag(alone);
    servers[0].restart();
    for joiner in &servers[1..] {
        eventually("a count", async || count(joiner).await).await;
    }
    for joiner in &servers[1..] {
        until_voter(&servers, joiner).await;
    }
    // Only the long test has an idle machine.
    let is_timed = scaled(1) > 1;
    assert!(!is_timed || start.elapsed() < Duration::from_secs(60));
    assert_members(&servers).await;

    // The founder keeps its identity with `--join`, and without its data it replaces itself.
    eventually("a put", async || put(&servers[0], "key").await).await;
    let before = member_id(&servers[0]).await.expect("an ID");
    set_join(&mut servers[0], &addresses);
    servers[0].add_flag("--wait-for-disk=0s".into());
    servers[0].kill();
    servers[0].restart();
    let id = async |server: &Server| eventually("an ID", async || member_id(server).await).await;
    assert_eq!(id(&servers[0]).await, before);
    servers[0].kill();
    fs::remove_dir_all(servers[0].data_dir()).expect("a directory");
    servers[0].restart();
    assert_ne!(id(&servers[0]).await, before);
    let found = eventually("a count", async || count(&servers[0]).await).await;
    assert_eq!(found, 1);
    assert_members(&servers).await;
}

#[tokio::test]
async fn join_with_certificates_names_each_mistake_and_changes_nothing() {
    let dir = TempDir::new("join-tls");
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let prepare = |number: usize, signer: &Authority, trusted: &Authority| {
        let mut server = Server::prepare_member(dir.path(), number, &[]);
        let name = format!("m{number}");
        secure(&mut server, &files(dir.path(), &name, signer, trusted));
        server
    };
    let mut founder = prepare(0, &ours, &ours);
    let address = format!("127.0.0.1:{}", founder.peer_port());
    founder.add_flag(format!("--initial-cluster=m0=https://{address}"));
    founder.restart();

    let mut namesake = prepare(1, &ours, &ours);
    namesake.add_flag("--name=m0".into());
    for (mut joiner, reason) in [
        (namesake, "is in use by the running member"),
        (prepare(2, &ours, &theirs), "signed by unknown authority"),
        (prepare(3, &theirs, &ours), "remote error: tls"),
    ] {
        set_join(&mut joiner, &address);
        joiner.spawn();
        assert!(!joiner.wait_exit(TIMEOUT).success());
        let log = joiner.log();
        let is_error = |line: &str| line.contains("cannot join: ") && line.contains(reason);
        assert!(log.lines().any(is_error), "{log}");
    }

    let mut joiner = prepare(4, &ours, &ours);
    set_join(&mut joiner, &address);
    let nowhere = format!("https://127.0.0.1:{}", free_port());
    joiner.add_flag(format!("--initial-advertise-peer-urls={nowhere}"));
    joiner.spawn();
    let unreached = format!("the leader cannot reach this member at {nowhere}");
    joiner.logged(&unreached).await;
    joiner.kill();
    assert!(!founder.log().contains(ADDED));

    let url = joiner.peer_url().replace("http", "https");
    joiner.add_flag(format!("--initial-advertise-peer-urls={url}"));
    joiner.restart();
    let is_addition = |line: &str| [ADDED, "m4", &url].iter().all(|part| line.contains(part));
    eventually(ADDED, async || founder.log().lines().any(is_addition)).await;
}

/// The members that a writer uses, and the keys that they have acknowledged.
#[derive(Default)]
struct Load {
    channels: Mutex<Vec<Channel>>,
    acknowledged: Mutex<BTreeSet<Vec<u8>>>,
}

async fn write(load: Arc<Load>) {
    for number in 0_usize.. {
        let channels = load.channels.lock().clone();
        let mut kv = KvClient::new(channels[number % channels.len()].clone());
        let key = number.to_string().into_bytes();
        let request = PutRequest {
            key: key.clone(),
            ..PutRequest::default()
        };
        if let Ok(Ok(_)) = timeout(Duration::from_secs(2), kv.put(request)).await {
            load.acknowledged.lock().insert(key);
        }
        inject_delay_async(Duration::from_millis(30)).await;
    }
}

/// Each replacement takes 30 seconds. `SCALE=60` replaces each member 20 times.
#[tokio::test]
#[ignore = "full set: slow"]
async fn replacements_at_new_addresses_lose_no_write() {
    let mut rng = Rng::with_seed(test_seed());
    let dir = TempDir::new("join-replace");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    let load = Arc::new(Load::default());
    let use_members = |servers: &[Server]| {
        *load.channels.lock() = servers.iter().map(Server::channel).collect();
    };
    use_members(&servers);
    let writer = tokio::spawn(write(load.clone()));
    eventually("a write", async || !load.acknowledged.lock().is_empty()).await;

    let mut replaced = None;
    for round in 0..scaled(1) as usize {
        replaced.insert(servers.remove(0)).kill();
        let leading = leader(&servers).await;
        let mut joiner = Server::prepare_member(dir.path(), 3 + round, &[]);
        joiner.add_flag(format!("--name=m{}", round % 3));
        set_join(&mut joiner, &peer_urls(&servers));
        joiner.spawn();
        servers.push(joiner);
        use_members(&servers);

        // Kill the leader or the joiner while the joiner waits, or while it receives the data.
        if rng.bool() {
            servers[2].logged(JOINED).await;
        }
        inject_delay_async(Duration::from_millis(rng.u64(..500))).await;
        let victim = &mut servers[if rng.bool() { leading } else { 2 }];
        victim.kill();
        victim.spawn();
        for server in &servers {
            eventually("a count", async || count(server).await).await;
        }
        until_voter(&servers, &servers[2]).await;
        assert_members(&servers).await;
    }
    writer.abort();

    let revision = eventually("a put", async || put(&servers[0], "last").await).await;
    same_everywhere(&servers, revision).await;
    let all = eventually("the keys", async || {
        let request = RangeRequest {
            key: vec![0],
            range_end: vec![0],
            keys_only: true,
            ..RangeRequest::default()
        };
        KvClient::new(servers[2].channel()).range(request).await
    });
    let stored = all.await.into_inner().kvs.into_iter();
    let stored = BTreeSet::from_iter(stored.map(|kv| kv.key.to_vec()));
    let lost = &*load.acknowledged.lock() - &stored;
    assert!(lost.is_empty(), "{lost:?}");

    let mut returned = replaced.expect("at least one round");
    returned.spawn();
    returned.wait_exit(TIMEOUT);
    assert!(returned.log().contains("permanently removed"));
    assert_members(&servers).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn replaced_founder_is_told_to_join() {
    let dir = TempDir::new("join-founder");
    let mut founder = Server::prepare_member(dir.path(), 0, &[]);
    founder.add_flag(format!("--initial-cluster=m0={}", founder.peer_url()));
    founder.restart();
    let mut servers = vec![founder];
    for number in 1..3 {
        let mut joiner = Server::prepare_member(dir.path(), number, &[]);
        set_join(&mut joiner, &peer_urls(&servers));
        joiner.restart();
        servers.push(joiner);
        until_voter(&servers, &servers[number]).await;
    }
    let mut founder = servers.remove(0);
    founder.kill();
    let mut new = Server::prepare_member(dir.path(), 3, &[]);
    new.add_flag("--name=m0".into());
    set_join(&mut new, &peer_urls(&servers));
    new.restart();
    founder.spawn();
    founder.wait_exit(TIMEOUT);
    assert!(founder.log().contains("add --join"), "{}", founder.log());
}
