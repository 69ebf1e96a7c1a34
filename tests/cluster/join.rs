//! `--join` grows a cluster, and replaces dead machines. `src/data/raft/tests/join_flag.rs` has the cases with long timers.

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
use crate::harness::files::files_below;
use crate::harness::shell::{run, text};
use crate::harness::tls::{Authority, files, secure};
use crate::harness::{
    Server, TempDir, ask_until, eventually, free_port, inject_delay_async, scaled, test_seed,
};

const JOINED: &str = "this member has joined the cluster";
const ADDED: &str = "added a member that asked to join";

/// Gives a server `--join` instead of `--initial-cluster`.
pub(super) fn set_join(server: &mut Server, addresses: &str) {
    server.add_flag("--initial-cluster=".into());
    server.add_flag(format!("--join={addresses}"));
}

/// Creates a cluster with `--init`, and starts its first member.
fn found(server: &mut Server, addresses: &str) {
    set_join(server, addresses);
    let output = server.init();
    assert!(output.status.success(), "{}", text(&output));
    server.restart();
}

/// Prepares members that all have the same `--join`.
pub(super) fn with_one_configuration(dir: &TempDir, members: usize) -> Vec<Server> {
    let prepare = |number| Server::prepare_member(dir.path(), number, &["--wait-for-disk=0s"]);
    let mut servers = Vec::from_iter((0..members).map(prepare));
    let addresses = peer_urls(&servers);
    for server in &mut servers {
        set_join(server, &addresses);
    }
    servers
}

fn assert_fails(server: &mut Server, reason: &str) {
    assert!(!server.wait_exit(TIMEOUT).success());
    assert!(server.log().contains(reason), "{}", server.log());
}

fn peer_urls(servers: &[Server]) -> String {
    Vec::from_iter(servers.iter().map(Server::peer_url)).join(",")
}

/// Waits until `joiner` votes. Only a voter can lead.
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
    let mut listed = Vec::from_iter(members.flat_map(|member| member.peer_urls));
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
    for joiner in &servers[1..] {
        joiner.logged("no address of --join answers").await;
    }
    let start = Instant::now();
    found(&mut servers[0], &addresses);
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

    // The founder keeps its identity, and without its data it replaces itself.
    eventually("a put", async || put(&servers[0], "key").await).await;
    let before = member_id(&servers[0]).await.expect("an ID");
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
    founder.add_flag("--peer-cert-allowed-cn=m1,m4".into());
    found(&mut founder, &address);

    // The founder closes this connection without an alert. That is no proof that no cluster runs.
    let mut elsewhere = prepare(5, &ours, &ours);
    let file = |extension| format!("{}/m5.{extension}", dir.path().display());
    ours.issue_for("10.9.9.9", "m4", &file("crt"), &file("key"));
    set_join(&mut elsewhere, &address);
    assert!(text(&elsewhere.init()).contains("may have a cluster"));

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
    for number in 0..usize::MAX {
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

async fn assert_nothing_is_lost(servers: &[Server], load: &Load) {
    let revision = eventually("a put", async || put(&servers[0], "last").await).await;
    same_everywhere(servers, revision).await;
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

    assert_nothing_is_lost(&servers, &load).await;

    let mut returned = replaced.expect("at least one round");
    returned.spawn();
    returned.wait_exit(TIMEOUT);
    assert!(returned.log().contains("permanently removed"));
    assert_members(&servers).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn member_that_would_found_again_accepts_no_joiner() {
    let dir = TempDir::new("join-founder");
    let mut founder = Server::start_cluster(dir.path(), 1, &[]).remove(0);
    put(&founder, "key").await.expect("a put");
    let (mut joiner, address) = (
        Server::prepare_member(dir.path(), 1, &[]),
        founder.peer_url(),
    );
    set_join(&mut joiner, &address);
    joiner.spawn();
    assert_fails(&mut joiner, "Restart that member with --join");

    founder.stop();
    set_join(&mut founder, &address);
    founder.restart();
    joiner.restart();
    assert_eq!(
        eventually("a count", async || count(&joiner).await).await,
        1
    );
}

#[tokio::test]
async fn init_creates_one_cluster_for_the_members_that_wait() {
    let dir = TempDir::new("join-init");
    let mut servers = with_one_configuration(&dir, 2);
    let refusal = |server: &Server| {
        let output = server.init();
        assert!(!output.status.success());
        text(&output)
    };
    servers[0].spawn();
    servers[0].logged(" --init").await;
    assert!(servers[0].init().status.success());
    eventually("a put", async || put(&servers[0], "key").await).await;
    assert!(refusal(&servers[0]).contains("already has a member"));
    assert!(refusal(&servers[1]).contains("a cluster already runs"));
    assert!(!servers[1].data_dir().exists());
    servers[0].add_flag(format!("--data-dir={}/other", dir.path().display()));
    assert!(refusal(&servers[0]).contains("a cluster already runs"));
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn recovery_works_beside_running_members_and_overwrites_no_data() {
    let dir = TempDir::new("join-recover");
    let mut servers = with_one_configuration(&dir, 2);
    let expect = |server: &Server, flag: &str, message: &str| {
        let output = text(&server.run_with(flag));
        assert!(output.contains(message), "{flag}: {output}");
    };
    let lose_disk = |server: &mut Server| {
        server.kill();
        fs::remove_dir_all(server.data_dir()).expect("a data directory");
    };
    let keys = async |server: &Server| eventually("a count", async || count(server).await).await;
    assert!(servers[0].init().status.success());
    servers.iter_mut().for_each(Server::restart);
    until_voter(&servers, &servers[1]).await;
    eventually("a put", async || put(&servers[1], "saved").await).await;
    let file = format!("{}/saved.db", dir.path().display());
    let url = servers[1].client_url();
    let saved = run(&format!("kv snapshot save {file} --endpoints={url}"), false);
    assert!(saved.status.success());
    eventually("a put", async || put(&servers[1], "later").await).await;
    let restore = format!("--recover-from={file}");
    expect(&servers[0], "--recover", "has data; if");
    expect(&servers[0], &restore, "this member has data");

    lose_disk(&mut servers[1]);
    servers[1].spawn();
    expect(&servers[1], "--recover", "this member has no data");
    expect(&servers[1], &restore, "has data; if");
    expect(&servers[0], "--recover", kv_interfaces::RECOVER_LOSS);
    assert_eq!(keys(&servers[1]).await, 2);
    let revision = eventually("a put", async || put(&servers[1], "new").await).await;
    assert!(revision > 1_000_000_000, "no revision is used twice");

    servers.iter_mut().for_each(lose_disk);
    servers.iter_mut().for_each(Server::spawn);
    expect(&servers[0], &restore, kv_interfaces::RESTORE_LOSS);
    expect(&servers[1], &restore, "has data; if");
    assert_eq!(keys(&servers[1]).await, 1);
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn lone_member_beside_another_lone_member_stops_only_without_a_write() {
    let dir = TempDir::new("join-lone");
    let mut servers = with_one_configuration(&dir, 2);
    let [lone, other] = &mut servers[..] else {
        panic!("two members");
    };
    assert!(lone.init().status.success() && other.init().status.success());
    lone.restart();
    put(lone, "key").await.expect("a put");
    other.spawn();
    assert_fails(other, "--join leads to another one");

    assert!(!other.log().contains("ready to serve"));

    // A member with data does not yield to a cluster that was founded empty, even if that has more writes.
    lone.kill();
    set_join(other, &other.peer_url());
    other.restart();
    for key in ["one", "two"] {
        put(other, key).await.expect("a put");
    }
    lone.restart();
    assert_eq!(count(lone).await.expect("a count"), 1);
}

/// An operator tries a server on one machine, and later gives it the configuration of a cluster.
#[tokio::test]
#[ignore = "full set: slow"]
async fn server_that_ran_alone_does_not_serve_beside_the_cluster_of_join() {
    let dir = TempDir::new("join-tried");
    let mut servers = with_one_configuration(&dir, 3);
    let addresses = peer_urls(&servers);
    let (tried, others) = servers.split_first_mut().expect("three members");
    found(tried, &tried.peer_url());
    put(tried, "key").await.expect("a put");
    tried.kill();

    found(&mut others[0], &addresses);
    others[1].restart();
    until_voter(others, &others[1]).await;

    set_join(tried, &addresses);
    tried.spawn();
    assert_fails(tried, "--join leads to another one");

    // The error advises this if the other cluster is unrelated.
    set_join(tried, &tried.peer_url());
    tried.restart();
    assert_eq!(count(tried).await.expect("a count"), 1);
}

/// The power fails, and each subset of the members loses its disk. `SCALE` repeats that, with other orders of the starts.
#[tokio::test]
#[ignore = "full set: slow"]
async fn no_loss_of_disks_creates_a_second_cluster() {
    let mut rng = Rng::with_seed(test_seed());
    for subset in (0..8_u8).cycle().take(7 + scaled(1) as usize) {
        let dir = TempDir::new("join-wipes");
        let mut servers = with_one_configuration(&dir, 3);
        assert!(servers[0].init().status.success());
        let load = Arc::new(Load::default());
        *load.channels.lock() = servers.iter().map(Server::channel).collect();
        let writer = tokio::spawn(write(load.clone()));
        servers.iter_mut().for_each(Server::restart);
        for joiner in &servers[1..] {
            until_voter(&servers, joiner).await;
        }
        eventually("a write", async || !load.acknowledged.lock().is_empty()).await;
        servers.iter_mut().for_each(Server::kill);

        let is_wiped = |at: &usize| subset >> at & 1 == 1;
        let away = |server: &Server| server.data_dir().with_extension("away");
        let mut order = [0, 1, 2];
        rng.shuffle(&mut order);
        println!("wiped: {subset:03b}, order: {order:?}");
        for at in order {
            if is_wiped(&at) {
                fs::rename(servers[at].data_dir(), away(&servers[at])).expect("a directory");
            }
            servers[at].spawn();
            // Longer than a founder waits for other members.
            inject_delay_async(Duration::from_secs(1)).await;
        }
        if subset.count_ones() > 1 {
            // There is no quorum until the disks return. The writes of a second cluster would then be missing.
            for at in (0..3).filter(is_wiped) {
                servers[at].kill();
                assert!(!servers[at].data_dir().exists(), "m{at} has started");
            }
            for at in (0..3).filter(is_wiped) {
                fs::rename(away(&servers[at]), servers[at].data_dir()).expect("a directory");
                servers[at].spawn();
            }
        }
        for server in &servers {
            eventually("a count", async || count(server).await).await;
        }
        writer.abort();
        assert_nothing_is_lost(&servers, &load).await;
    }
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn stale_join_allows_a_repair_but_no_new_member() {
    let dir = TempDir::new("join-stale");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    let revision = eventually("a put", async || put(&servers[0], "key").await).await;
    servers[2].stop();
    for file in files_below(&servers[2].data_dir().join("member/wal")) {
        if file.extension().is_some_and(|extension| extension == "wal") {
            fs::remove_file(file).expect("a file");
        }
    }
    set_join(&mut servers[2], &format!("127.0.0.1:{}", free_port()));
    servers[2].restart();
    same_everywhere(&servers, revision).await;

    servers[2].stop();
    fs::remove_dir_all(servers[2].data_dir()).expect("a directory");
    servers[2].add_flag("--wait-for-disk=0s".into());

    // Without files, it could be a new machine at a reused address. It only names the cluster that calls it.
    let caller = servers[0].peer_url();
    servers[2].spawn();
    servers[2]
        .logged(&format!("{caller} calls this address"))
        .await;
    servers[2].kill();
    assert!(!servers[2].data_dir().exists());

    set_join(&mut servers[2], &caller);
    servers[2].restart();
    same_everywhere(&servers, revision).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn old_copy_of_a_removed_first_member_does_not_serve() {
    let dir = TempDir::new("join-copy");
    let mut servers = with_one_configuration(&dir, 2);
    let (data, endpoint) = (servers[0].data_dir(), servers[1].client_url());
    let sh = |line: String| run(&line, false).status.success();
    assert!(servers[0].init().status.success());
    assert!(sh(format!("cp -r {0} {0}.copy", data.display())));
    servers.iter_mut().for_each(Server::restart);
    let removal = format!("kv member remove m0 --endpoints={endpoint} --command-timeout=60s");
    eventually("the removal", async || sh(removal.clone())).await;
    servers[0].wait_exit(TIMEOUT);
    servers[0].add_flag(format!("--data-dir={}.copy", data.display()));
    servers[0].spawn();
    assert_fails(&mut servers[0], "--join leads to another one");
}

#[tokio::test]
async fn clients_certificate_from_a_shared_ca_needs_member_add() {
    let (dir, ca) = (TempDir::new("join-client"), Authority::new("shared"));
    let [mut founder, mut alice] = [(0, "m0"), (1, "alice")].map(|(number, name)| {
        let mut server = Server::prepare_member(dir.path(), number, &[]);
        secure(&mut server, &files(dir.path(), name, &ca, &ca));
        server
    });
    let address = format!("127.0.0.1:{}", founder.peer_port());
    found(&mut founder, &address);
    set_join(&mut alice, &address);
    alice.spawn();
    let advice = format!(
        "kv member add m1 --peer-urls=https://127.0.0.1:{}",
        alice.peer_port()
    );
    assert_fails(&mut alice, &advice);
    let is_logged = |message: &str| {
        let parts = [message, "MemberJoin", r#""certificate":"alice""#];
        founder
            .log()
            .lines()
            .any(|line| parts.iter().all(|part| line.contains(part)))
    };
    eventually("a denial", async || is_logged("denied a request")).await;

    let as_operator = |command: &str| {
        let (dir, port) = (dir.path().display(), founder.client_port());
        let flags = "--cacert=m0.ca --cert=m0.crt --key=m0.key --command-timeout=60s";
        text(&run(
            &format!("cd {dir}; {command} --endpoints=127.0.0.1:{port} {flags}"),
            false,
        ))
    };
    ask_until(
        || as_operator("kv doctor -w json"),
        |report| report.contains("shared-ca"),
    );
    assert!(as_operator(&advice).contains("added"));
    alice.restart();
    eventually("a join", async || is_logged("administrative request")).await;
}
