//! Three members behind a proxy. If one member fails, the proxy's clients notice only higher latency.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kv_api::etcdserverpb::{
    LeaseGrantRequest, MoveLeaderRequest, PutRequest, RangeRequest, StatusRequest,
};
use kv_client::Client;

use crate::harness::client::{TIMEOUT, connect, metric, put, read_in_json, revisions, watch};
use crate::harness::cluster::leader;
use crate::harness::proxy::{NOTIFIED, Proxy, between};
use crate::harness::{Server, TempDir, eventually, eventually_within, inject_delay};

async fn calls(server: &Server, method: &str) -> f64 {
    let labels =
        format!(r#"grpc_method="{method}",grpc_service="etcdserverpb.KV",grpc_type="unary""#);
    metric(server, &format!("grpc_server_started_total{{{labels}}}")).await
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn writes_go_to_the_leader_and_reads_to_all_nearby_members() {
    let dir = TempDir::new("proxy-leader");
    let servers = Server::start_cluster(dir.path(), 3, &[]);
    let proxy = Proxy::in_front_of(&servers, dir.path(), &[]);
    let client = proxy.client().await;
    for round in 0..2 {
        // Retry, because the proxy may not know the leader yet.
        eventually("twenty changes at the leader", async || {
            let leads = leader(&servers).await;
            let others = async || {
                let mut sum = 0.0;
                for server in servers
                    .iter()
                    .filter(|server| !std::ptr::eq(*server, &servers[leads]))
                {
                    sum += calls(server, "Put").await;
                }
                sum
            };
            let before = others().await;
            for _ in 0..20 {
                put(&client, "a").await;
            }
            others().await == before
        })
        .await;
        if round == 0 {
            eventually("another leader", async || {
                let leads = leader(&servers).await;
                let next = connect(&servers[(leads + 1) % 3].client_url()).await;
                let next = next.maintenance().status(StatusRequest {}).await;
                let header = next.expect("a status").header.expect("a header");
                let current = connect(&servers[leads].client_url()).await;
                let request = MoveLeaderRequest {
                    target_id: header.member_id,
                };
                let moved = current.maintenance().move_leader(request).await;
                moved.is_ok()
            })
            .await;
        }
    }
    eventually("reads at every member", async || {
        read(&client).await;
        let mut all = servers.iter();
        let mut asked = true;
        while let (true, Some(server)) = (asked, all.next()) {
            asked = calls(server, "Range").await > 0.0;
        }
        asked
    })
    .await;
}

async fn read(client: &Client) -> i64 {
    let request = RangeRequest {
        key: b"a".to_vec(),
        ..Default::default()
    };
    let answer = client.kv().range(request).await.expect("a range");
    answer.kvs.first().map_or(0, |kv| kv.mod_revision)
}

/// How the leader fails.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Killed,
    /// Stopped with SIGSTOP: its connections stay open, but it does not respond.
    Paused,
}

/// The leader fails while there are readers, a writer, watchers and a lease. Only a write in flight may get an error,
/// and no client waits for the old leader to return.
#[tokio::test]
#[ignore = "full set: slow"]
async fn leader_failure_causes_only_a_short_delay() {
    let dir = TempDir::new("proxy-failover");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    let proxy = Proxy::in_front_of(&servers, dir.path(), &[]);
    let client = proxy.client().await;
    let first = put(&client, "a").await;
    let mut watchers = Vec::new();
    for _ in 0..6 {
        watchers.push(watch(&proxy.client().await, first).await);
    }
    let grant = LeaseGrantRequest { ttl: 20, id: 7 };
    client.lease().grant(grant).await.expect("a lease");
    let mut renewals = client.lease().keep_alive(7);
    for fault in [Fault::Killed, Fault::Paused] {
        let lost = leader(&servers).await;
        let reader = tokio::spawn({
            let client = proxy.client().await;
            async move {
                let mut last = 0;
                loop {
                    let seen = read(&client).await;
                    assert!(seen >= last, "{seen} after {last}");
                    last = seen;
                }
            }
        });
        match fault {
            Fault::Killed => servers[lost].kill(),
            Fault::Paused => servers[lost].signal("-STOP"),
        }
        // The following checks must all pass while the old leader is still down.
        eventually_within(TIMEOUT, "a change without the old leader", async || {
            let request = PutRequest {
                key: b"a".to_vec(),
                ..Default::default()
            };
            let client = client.with_timeout(Some(Duration::from_secs(2)));
            client.kv().put(request).await.is_ok()
        })
        .await;
        let written = put(&client, "a").await;
        assert_eq!(read(&client).await, written);
        for _ in 0..9 {
            assert_eq!(read_in_json(&proxy.address).await.status(), 200);
        }
        for watcher in &mut watchers {
            while revisions(watcher, 1).await != [written] {}
        }
        let renewed = tokio::time::timeout(TIMEOUT, renewals.next()).await;
        assert_eq!(renewed.expect("in time").expect("a lease").id, 7);
        assert!(!reader.is_finished(), "{:?} after {fault:?}", reader.await);
        reader.abort();
        match fault {
            Fault::Killed => servers[lost].restart(),
            Fault::Paused => servers[lost].signal("-CONT"),
        }
    }
}

/// Without a quorum, only a serializable read can succeed.
#[tokio::test]
async fn serializable_ordering_also_applies_to_a_namespace() {
    let dir = TempDir::new("ordering");
    let mut servers = Server::start_cluster(dir.path(), 2, &[]);
    let flags = ["--namespace=/n/", "--experimental-serializable-ordering"];
    let proxy = Proxy::in_front_of(&servers[..1], dir.path(), &flags);
    let client = proxy.client().await;
    let other = Proxy::in_front_of(&servers[..1], dir.path(), &flags[..1]);
    let unordered = other.client().await;
    put(&client, "a").await;
    servers[1].kill();

    let request = RangeRequest {
        key: b"a".to_vec(),
        serializable: true,
        ..Default::default()
    };
    let read = unordered.kv().range(request.clone()).await;
    assert_eq!(read.expect("no quorum is needed").count, 1);

    let client = client.with_timeout(Some(Duration::from_secs(1)));
    let read = client.kv().range(request).await;
    assert_eq!(read, Err(kv_client::Error::DeadlineExceeded));
}

/// While this is switched on, it holds back the bytes in a TCP proxy.
#[derive(Clone, Default)]
struct Blockage(Arc<AtomicBool>);

impl Blockage {
    fn set(&self, is_on: bool) {
        self.0.store(is_on, Ordering::SeqCst);
    }

    fn is_on(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    fn hold_if(&self, is_affected: bool) {
        while is_affected && self.is_on() {
            inject_delay(Duration::from_millis(10));
        }
    }
}

/// Large packets to a follower vanish, so it gets heartbeats but no entries.
#[tokio::test]
#[ignore = "full set: slow"]
async fn watches_and_reads_leave_a_member_that_gets_no_entries() {
    let dir = TempDir::new("proxy-starved");
    let blockages: [Blockage; 3] = Default::default();
    let prepare = |number: usize| {
        let mut server = Server::prepare_member(dir.path(), number, &[]);
        let blockage = blockages[number].clone();
        let gate = between(server.peer_port(), move |bytes| {
            blockage.hold_if(bytes.len() > 1400)
        });
        server.set_advertised_peer_port(gate);
        server
    };
    let servers = Server::found((0..3).map(prepare).collect());
    let leads = leader(&servers).await;
    let follows = (leads + 1) % 3;

    // The proxy prefers the follower, because the leader is far away.
    let near = servers[follows].client_url();
    let far = between(servers[leads].client_port(), |_| {
        inject_delay(Duration::from_millis(50))
    });
    let endpoints = format!("--endpoints={near},http://127.0.0.1:{far}");
    let proxy = Proxy::start(dir.path(), &[&endpoints], NOTIFIED);
    let client = proxy.client().await.with_required_leader();
    let mut watcher = eventually("a watch at the follower", async || {
        let watcher = watch(&client, 0).await;
        let count = metric(&servers[follows], "etcd_debugging_mvcc_watcher_total").await;
        (count > 0.0).then_some(watcher)
    })
    .await;

    blockages[follows].set(true);
    let large_key = "a".repeat(10_000);
    let writer = connect(&servers[leads].client_url()).await;
    let written = [put(&writer, &large_key).await, put(&writer, "a").await];

    assert_eq!(revisions(&mut watcher, 2).await, written);
    assert_eq!(read(&client).await, written[1]);
    blockages[follows].set(false);
}

/// Starts a proxy for `server`. The blockage affects only the connections that were used before it was switched on.
fn proxy_behind_firewall(server: &Server, dir: &TempDir) -> (Proxy, Blockage) {
    let blockage = Blockage::default();
    let firewall = blockage.clone();
    // Each connection gets its own copy.
    let is_old = OnceLock::new();
    let port = between(server.client_port(), move |_| {
        firewall.hold_if(*is_old.get_or_init(|| !firewall.is_on()));
    });

    let endpoints = format!("--endpoints=http://127.0.0.1:{port}");
    (Proxy::start(dir.path(), &[&endpoints], NOTIFIED), blockage)
}

/// Keepalive pings alone would notice the loss after 16 s, when the lease has expired.
#[tokio::test]
#[ignore = "full set: slow"]
async fn leases_and_watches_survive_a_silently_dropped_connection() {
    let dir = TempDir::new("proxy-dropped");
    let server = Server::start(dir.path(), &[]);
    let (proxy, blockage) = proxy_behind_firewall(&server, &dir);
    let client = proxy.client().await;
    let mut watcher = watch(&client, 0).await;
    let grant = LeaseGrantRequest { ttl: 6, id: 7 };
    client.lease().grant(grant).await.expect("a lease");
    client.lease().keep_alive_once(7).await.expect("a renewal");

    blockage.set(true);
    let renewed = client.lease().keep_alive_once(7).await;
    renewed.expect("the lease has not expired");
    let written = put(&client, "a").await;
    assert_eq!(revisions(&mut watcher, 1).await, [written]);
    blockage.set(false);
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn write_on_a_slow_connection_succeeds_once_although_that_is_replaced() {
    let dir = TempDir::new("proxy-slow");
    let server = Server::start(dir.path(), &[]);
    let (proxy, blockage) = proxy_behind_firewall(&server, &dir);
    let client = proxy.client().await;
    let first = put(&client, "a").await;

    blockage.set(true);
    let unblock_after_replacement = async {
        read(&client).await;
        blockage.set(false);
    };
    let (second, ()) = tokio::join!(put(&client, "a"), unblock_after_replacement);
    assert_eq!(second, first + 1);
    assert_eq!(read(&client).await, second);
}
