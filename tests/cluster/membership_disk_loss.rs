//! Members that start with an empty data directory.
//!
//! A member that lost its disk also lost its votes and the entries it acknowledged. It must not help to elect a leader
//! that lacks acknowledged writes.

use std::fs;
use std::time::Duration;

use kv_api::etcdserverpb::MemberListRequest;
use kv_api::etcdserverpb::cluster_client::ClusterClient;
use kv_net::{Dialer, Url};
use tokio::time::timeout;

use crate::harness::cluster::{count, member_id, put, same_everywhere};
use crate::harness::{Server, TempDir, eventually, free_port, initial_cluster};

const KEYS: i64 = 20;

/// The log line that shows that a member has started, and can vote.
const STARTED: &str = "serving peer traffic";

/// A member without data logs one of these lines every five seconds, while its attempts to start fail.
const RETRY_LINES: [&str; 2] = [
    "cannot join the cluster yet",
    "this member has no data; waiting for the members",
];

/// Starts three members. The second one is stopped and lacks the latest writes.
async fn cluster_with_a_stale_member(dir: &TempDir) -> Vec<Server> {
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    servers[1].stop();
    for n in 0..KEYS {
        let key = format!("{n}");
        eventually("a put", async || put(&servers[0], &key).await.ok()).await;
    }
    servers
}

fn logged_retries(server: &Server) -> usize {
    let log = server.log();
    RETRY_LINES
        .iter()
        .map(|line| log.matches(*line).count())
        .sum()
}

/// Gives a member without data the chance to start by itself, which would be the bug.
async fn until_started_or_retrying(empty: &Server) {
    eventually("the member starts or retries", async || {
        empty.log().contains(STARTED) || logged_retries(empty) > 0
    })
    .await;
}

/// Reads from both members until the empty one has tried to start with the stale one, and has failed. Reads may fail,
/// but every successful read must return all keys.
async fn assert_no_stale_leader(stale: &Server, empty: &Server) {
    stale.logged(STARTED).await;
    // The next line may report an attempt that began before the stale member started.
    let goal = logged_retries(empty) + 2;
    eventually("the empty member keeps retrying", async || {
        for server in [stale, empty] {
            let asked = timeout(Duration::from_millis(300), count(server)).await;
            if let Ok(Ok(found)) = asked {
                assert_eq!(found, KEYS, "acknowledged writes are lost");
            }
        }
        logged_retries(empty) >= goal
    })
    .await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn member_with_an_empty_disk_rejoins_under_a_new_id() {
    let dir = TempDir::new("forgotten-existing");
    let mut servers = cluster_with_a_stale_member(&dir).await;
    let before = member_id(&servers[2]).await.expect("an id");
    servers[2].kill();
    fs::remove_dir_all(servers[2].data_dir()).expect("a directory");
    servers[2].add_flag("--initial-cluster-state=existing".into());
    servers[2].add_flag("--wait-for-disk=0s".into());
    servers[2].spawn();
    until_started_or_retrying(&servers[2]).await;
    servers[0].kill();
    servers[1].spawn();
    assert_no_stale_leader(&servers[1], &servers[2]).await;

    servers[0].spawn();
    for server in &servers {
        let found = eventually("a count", async || count(server).await.ok()).await;
        assert_eq!(found, KEYS);
    }
    let after = member_id(&servers[2]).await.expect("an id");
    assert_ne!(after, before, "it voted as another one");
}

/// In a rolling replacement, the operator takes down the next member as soon as this one serves clients.
#[tokio::test]
async fn member_with_an_empty_disk_is_a_voter_before_it_serves() {
    let dir = TempDir::new("forgotten-rolling");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    eventually("a put", async || put(&servers[0], "before").await.ok()).await;
    servers[2].kill();
    fs::remove_dir_all(servers[2].data_dir()).expect("a directory");
    servers[2].add_flag("--initial-cluster-state=existing".into());
    servers[2].add_flag("--wait-for-disk=0s".into());
    servers[2].restart();
    servers[0].kill();
    eventually("a put", async || put(&servers[1], "after").await.ok()).await;
}

#[tokio::test]
async fn process_with_copied_flags_does_not_replace_a_running_member() {
    let dir = TempDir::new("copied-existing");
    let servers = Server::start_cluster(dir.path(), 3, &[]);
    let before = member_id(&servers[1]).await.expect("an id");
    let other = dir.path().join("other");
    fs::create_dir(&other).expect("a directory");
    let flags = ["--name=m1", "--initial-cluster-state=existing"];
    let mut copy = Server::prepare(&other, &flags);
    copy.set_advertised_peer_port(servers[1].peer_port());
    copy.add_flag(initial_cluster(&servers));
    copy.add_flag("--wait-for-disk=0s".into());
    copy.spawn();
    copy.logged("cannot join the cluster yet").await;
    eventually("a put", async || put(&servers[1], "key").await.ok()).await;
    assert_eq!(member_id(&servers[1]).await.expect("an id"), before);
}

/// As after a power cut, the only member with the latest writes is the last to restart.
#[tokio::test]
#[ignore = "full set: slow"]
async fn initial_member_with_an_empty_disk_elects_no_stale_leader() {
    let dir = TempDir::new("forgotten-new");
    let mut servers = cluster_with_a_stale_member(&dir).await;
    servers[0].kill();
    servers[2].kill();
    fs::remove_dir_all(servers[2].data_dir()).expect("a directory");
    servers[2].add_flag("--wait-for-disk=0s".into());
    servers[2].spawn();
    until_started_or_retrying(&servers[2]).await;
    servers[1].spawn();
    assert_no_stale_leader(&servers[1], &servers[2]).await;

    servers[0].spawn();
    for server in &servers {
        let found = eventually("a count", async || count(server).await.ok()).await;
        assert_eq!(found, KEYS);
    }
}

/// The disk is mounted once before the cluster has replaced the member, and once after.
#[tokio::test]
#[ignore = "full set: slow"]
async fn a_member_continues_when_its_disk_is_mounted_late() {
    let dir = TempDir::new("late-disk");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    eventually("a put", async || put(&servers[0], "key").await.ok()).await;
    let (data, disk) = (servers[2].data_dir(), dir.path().join("disk"));
    // Simulate mounting by renaming. As with a real mount point, a directory always exists at the path.
    let mount = || fs::rename(&disk, &data).expect("an empty directory");
    let unmount = || {
        fs::rename(&data, &disk).expect("a directory");
        fs::create_dir(&data).expect("a mount point");
    };
    let id =
        async |server: &Server| eventually("an id", async || member_id(server).await.ok()).await;
    let before = id(&servers[2]).await;

    servers[2].kill();
    unmount();
    servers[2].spawn();
    let waits = || {
        servers[2]
            .log()
            .contains("its data is missing or must not be used")
    };
    eventually("it waits", async || waits()).await;
    mount();
    assert_eq!(id(&servers[2]).await, before);

    servers[2].kill();
    unmount();
    servers[2].add_flag("--wait-for-disk=0s".into());
    servers[2].restart();
    let other = id(&servers[2]).await;
    assert_ne!(other, before);
    fs::rename(&data, dir.path().join("covered")).expect("a directory");
    mount();
    let rejoined = async || {
        let id = member_id(&servers[2]).await.ok()?;
        (![before, other].contains(&id)).then_some(())
    };
    eventually("it joins again", rejoined).await;
    let found = eventually("a count", async || count(&servers[2]).await.ok()).await;
    assert_eq!(found, 1);
}

#[tokio::test]
async fn initial_member_can_start_late_and_keeps_its_id() {
    let dir = TempDir::new("late-founder");
    let prepared = (0..3).map(|number| Server::prepare_member(dir.path(), number, &[]));
    let mut servers: Vec<Server> = prepared.collect();
    let cluster = initial_cluster(&servers);
    for server in &mut servers {
        server.add_flag(cluster.clone());
    }
    servers[..2].iter_mut().for_each(Server::spawn);
    let put = async |server: &Server, key| {
        eventually("a put", async || put(server, key).await.ok()).await
    };
    put(&servers[0], "without it").await;
    let members = async |server: &Server| {
        let mut cluster = ClusterClient::new(server.channel());
        let list = cluster.member_list(MemberListRequest { linearizable: true });
        let members = list.await.ok()?.into_inner().members;
        Some(
            members
                .into_iter()
                .map(|member| (member.id, member.is_learner))
                .collect::<Vec<_>>(),
        )
    };
    let before = eventually("the members", async || members(&servers[0]).await).await;

    servers[2].restart();
    let revision = put(&servers[2], "through it").await;
    same_everywhere(&servers, revision).await;
    let after = eventually("the members", async || members(&servers[2]).await).await;
    assert_eq!(after, before, "it is the one that was planned");
    // The member becomes a voter as soon as it has caught up.
    let votes = || {
        servers
            .iter()
            .any(|server| server.log().contains("is now a voter"))
    };
    eventually("its vote", async || votes()).await;
    servers[0].kill();
    put(&servers[2], "with its vote").await;
}

/// Returns the status code and body of `path` at a metrics address.
async fn ask(metrics: &str, path: &str) -> Option<(u16, String)> {
    let target = Url::parse(metrics).expect("an address").target();
    let page = Dialer::default()
        .get(&target, path, Duration::from_secs(3))
        .await
        .ok()?;
    let text = String::from_utf8_lossy(&page.body).into_owned();
    Some((page.status.as_u16(), text))
}

/// Without a response to its liveness probe, a supervisor would restart the member repeatedly.
#[tokio::test]
async fn initial_member_without_quorum_is_live_but_not_ready() {
    let dir = TempDir::new("waiting-founder");
    let prepared = (0..3).map(|number| Server::prepare_member(dir.path(), number, &[]));
    let mut servers: Vec<Server> = prepared.collect();
    let cluster = initial_cluster(&servers);
    for server in &mut servers {
        server.add_flag(cluster.clone());
    }
    let metrics = format!("http://127.0.0.1:{}", free_port());
    servers[0].add_flag(format!("--listen-metrics-urls={metrics}"));
    servers[0].spawn();

    let page = async |path: &str| eventually(path, async || ask(&metrics, path).await).await;
    assert_eq!(page("/livez").await, (200, "ok\n".to_string()));
    let health = r#"{"health":"false","reason":"RAFT NO LEADER"}"#;
    assert_eq!(page("/health").await, (503, format!("{health}\n")));
    let (status, checks) = page("/readyz").await;
    assert_eq!(status, 503);
    let failed = "\n[-]linearizable_read failed: etcdserver: no leader\n";
    assert!(checks.contains(failed), "{checks}");
    let (status, figures) = page("/metrics").await;
    assert_eq!(status, 200);
    assert!(figures.contains("\netcd_server_has_leader 0\n"));

    servers[1..].iter_mut().for_each(Server::spawn);
    let ready = async || (ask(&metrics, "/readyz").await?.0 == 200).then_some(());
    eventually("a cluster", ready).await;
}

/// The member could read its own data, but it accepts clients only after the cluster has confirmed it.
#[tokio::test]
async fn restarted_member_without_quorum_is_live_but_not_ready() {
    let dir = TempDir::new("waiting-member");
    let mut servers = Server::start_cluster(dir.path(), 2, &[]);
    servers.iter_mut().for_each(Server::kill);
    let metrics = format!("http://127.0.0.1:{}", free_port());
    servers[0].add_flag(format!("--listen-metrics-urls={metrics}"));
    servers[0].spawn();
    servers[0].logged("serving metrics").await;

    let page = async |path: &str| eventually(path, async || ask(&metrics, path).await).await;
    assert_eq!(page("/livez").await, (200, "ok\n".to_string()));
    let (status, checks) = page("/readyz?exclude=linearizable_read").await;
    assert_eq!(status, 503);
    let failed =
        "\n[-]serializable_read failed: this member is starting and does not accept clients yet\n";
    assert!(checks.contains(failed), "{checks}");

    servers[1].spawn();
    let ready = async || (ask(&metrics, "/readyz").await?.0 == 200).then_some(());
    eventually("a quorum", ready).await;
}
