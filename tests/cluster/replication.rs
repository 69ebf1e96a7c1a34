//! Clusters of real members: acknowledged writes survive the loss of any member's process or files.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use kv_api::etcdserverpb::cluster_client::ClusterClient;
use kv_api::etcdserverpb::compare::CompareResult;
use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::lease_client::LeaseClient;
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    AlarmRequest, CompactionRequest, Compare, DeleteRangeRequest, LeaseKeepAliveRequest,
    MemberAddRequest, MemberListRequest, MemberRemoveRequest, MoveLeaderRequest, PutRequest,
    RangeRequest, RequestOp, StatusRequest, TxnRequest,
};

use crate::harness::cluster::{added, count, leader, member_id, put, same_everywhere};
use crate::harness::files::{corrupt_files, files_below};
use crate::harness::proxy::between;
use crate::harness::{
    Server, TempDir, eventually, initial_cluster, inject_delay, process_state, wait_until,
};

#[tokio::test]
async fn killing_each_member_loses_no_acknowledged_write() {
    let dir = TempDir::new("killed-in-turn");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    let mut acknowledged = 0;
    let mut revision = 0;
    for round in 0..6 {
        let victim = round % 3;
        servers[victim].kill();
        let alive = &servers[(victim + 1) % 3];
        for n in 0..20 {
            let key = format!("round-{round}-{n}");
            revision = eventually("a put", async || put(alive, &key).await.ok()).await;
            acknowledged += 1;
        }
        servers[victim].restart();
    }
    for server in &servers {
        let found = eventually("a count", async || count(server).await.ok()).await;
        assert_eq!(found, acknowledged);
    }
    same_everywhere(&servers, revision).await;
    assert_compare_only_txn_needs_quorum(&servers).await;
}

/// Without a quorum, a member still serves transactions with only serializable reads. A transaction with only
/// comparisons is linearizable and has to wait.
async fn assert_compare_only_txn_needs_quorum(servers: &[Server]) {
    let key = b"round-0-0".to_vec();
    let range = RangeRequest {
        key: key.clone(),
        serializable: true,
        ..Default::default()
    };
    let exists = Compare {
        key,
        result: CompareResult::NotEqual as i32,
        ..Default::default()
    };
    let compares = TxnRequest {
        compare: vec![exists],
        ..Default::default()
    };
    let reads = TxnRequest {
        success: vec![RequestOp {
            request: Some(Request::RequestRange(range)),
        }],
        ..compares.clone()
    };
    let mut kv = KvClient::new(servers[0].channel());
    kv.txn(compares.clone()).await.expect("a majority");
    for other in &servers[1..] {
        other.signal("-STOP");
    }
    let mut client = kv.clone();
    let compared = tokio::spawn(async move { client.txn(compares).await });
    for _ in 0..20 {
        let read = kv.txn(reads.clone()).await;
        assert!(read.expect("its own state").into_inner().succeeded);
    }
    assert!(!compared.is_finished(), "{compared:?}");
    for other in &servers[1..] {
        other.signal("-CONT");
    }
    let compared = compared.await.expect("no panic");
    assert!(compared.expect("a majority again").into_inner().succeeded);
}

/// While the new member receives a snapshot, the log advances by more entries than the leader retains.
#[tokio::test]
#[ignore = "full set: slow"]
async fn new_member_catches_up_under_continuous_writes() {
    let dir = TempDir::new("joins-under-load");
    let flags = ["--snapshot-count=100", "--snapshot-catchup-entries=20"];
    let servers = Server::start_cluster(dir.path(), 3, &flags);
    for n in 0..60 {
        // The key has 50 KB, and `put` writes a value of twenty times that length: 1 MB.
        let key = format!("{n:050000}");
        eventually("a large put", async || put(&servers[0], &key).await.ok()).await;
    }

    let mut late = added(&dir, &servers, &flags).await;
    let writers = (0..8).map(|writer| {
        let channel = servers[0].channel();
        tokio::spawn(async move {
            let mut kv = KvClient::new(channel);
            loop {
                let request = PutRequest {
                    key: format!("writer-{writer}").into(),
                    ..Default::default()
                };
                kv.put(request).await.ok();
            }
        })
    });
    let writers: Vec<_> = writers.collect();
    late.spawn();
    let found = eventually("the new member", async || count(&late).await.ok()).await;
    writers.iter().for_each(|writer| writer.abort());
    assert!(found >= 60, "{found} keys");
    let (log, url) = (servers[0].log(), late.peer_url());
    let is_logged = |line: &str| line.contains(r#""added member""#) && line.contains(&url);
    assert!(log.lines().any(is_logged), "{log}");
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn member_that_was_down_during_many_purges_gets_one_snapshot() {
    let dir = TempDir::new("one-snapshot");
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=10"];
    let mut servers = Server::start_cluster(dir.path(), 3, &flags);
    servers[2].kill();
    while servers[0].log().matches("saved snapshot to disk").count() < 40 {
        eventually("a put", async || put(&servers[0], "key").await.ok()).await;
    }
    servers[2].restart();
    let log = servers[2].log();
    assert_eq!(log.matches(r#""applied snapshot""#).count(), 1, "{log}");
}

async fn assert_damaged_member_is_replaced(damage: impl Fn(&Path)) {
    let dir = TempDir::new("replaced");
    let mut servers = Server::start_cluster(dir.path(), 3, &["--wait-for-disk=0s"]);
    let mut revision = 0;
    for n in 0..50 {
        revision = eventually("a put", async || {
            put(&servers[0], &format!("{n}")).await.ok()
        })
        .await;
    }
    let mut before = vec![member_id(&servers[2]).await.expect("an id")];
    // Damage and restart the member twice within a second, so that it also loses the votes and acknowledgements from
    // between the restarts.
    for _ in 0..2 {
        servers[2].kill();
        let member = servers[2].data_dir().join("member");
        // The data that the first repair has saved would forbid a second one within an hour.
        for entry in fs::read_dir(member.join("snap")).expect("a directory") {
            let entry = entry.expect("an entry");
            if entry.file_name().to_string_lossy().starts_with("old.") {
                fs::remove_dir_all(entry.path()).expect("a directory");
            }
        }
        damage(&member);
        servers[2].restart();
        before.push(member_id(&servers[2]).await.expect("an id"));
    }

    same_everywhere(&servers, revision).await;
    let after = before.pop().expect("the last one");
    assert_eq!(member_id(&servers[2]).await.expect("an id"), after);
    assert!(
        !before.contains(&after),
        "a damaged member keeps no identity"
    );
    let members = eventually("two voters and a third", async || {
        let mut cluster = ClusterClient::new(servers[2].channel());
        let answer = cluster.member_list(MemberListRequest { linearizable: true });
        let members = answer.await.ok()?.into_inner().members;
        let voters = members.iter().filter(|member| !member.is_learner).count();
        (voters == 3).then_some(members)
    })
    .await;
    assert!(members.iter().any(|member| member.id == after));
    assert!(members.iter().all(|member| !before.contains(&member.id)));
    // The new member becomes a voter once it has caught up, which a leader transfer proves. After another member is
    // killed, it is needed for the quorum.
    eventually("a new leader", async || {
        for server in &servers {
            let mut maintenance = MaintenanceClient::new(server.channel());
            let to = MoveLeaderRequest { target_id: after };
            if maintenance.move_leader(to).await.is_ok() {
                return Some(());
            }
        }
        None
    })
    .await;
    servers[0].kill();
    eventually("a put", async || put(&servers[2], "again").await.ok()).await;
}

/// kubeadm starts the first member like this.
#[tokio::test]
#[ignore = "full set: slow"]
async fn damaged_member_whose_flags_list_no_others_is_replaced() {
    let dir = TempDir::new("replaced-founder");
    let mut servers = Server::start_cluster(dir.path(), 3, &["--wait-for-disk=0s"]);
    let revision = eventually("a put", async || put(&servers[0], "k").await.ok()).await;
    let member = servers[0].data_dir().join("member");
    servers[0].stop();
    let alone = initial_cluster(&servers[..1]);
    servers[0].add_flag(alone);
    corrupt_files(&member.join("wal"));
    servers[0].restart();
    assert!(
        servers[0]
            .log()
            .contains("asking the other members to replace it")
    );
    same_everywhere(&servers, revision).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn member_with_a_corrupt_wal_is_replaced() {
    assert_damaged_member_is_replaced(|member| corrupt_files(&member.join("wal"))).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn member_that_lost_its_wal_is_replaced() {
    let remove = |member: &Path| {
        let mut segments = files_below(&member.join("wal"));
        segments.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
        for segment in segments {
            fs::remove_file(segment).expect("a segment");
        }
    };
    assert_damaged_member_is_replaced(remove).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn member_with_corrupt_files_is_replaced() {
    assert_damaged_member_is_replaced(corrupt_files).await;
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn corruption_checks_pass_on_identical_members() {
    let dir = TempDir::new("same-history");
    let flags = [
        "--feature-gates=CompactHashCheck=true,InitialCorruptCheck=true",
        "--compact-hash-check-time=100ms",
        "--corrupt-check-time=100ms",
    ];
    let mut servers = Server::start_cluster(dir.path(), 3, &flags);
    let mut revision = 0;
    for _ in 0..10 {
        revision = eventually("a put", async || put(&servers[0], "a").await.ok()).await;
    }
    let mut kv = KvClient::new(servers[0].channel());
    // A compaction at revision 0 stores a hash under 0 until the member restarts. In a hash request, 0 also means the
    // latest revision.
    for revision in [0, revision] {
        let request = CompactionRequest {
            revision,
            ..Default::default()
        };
        kv.compact(request).await.expect("a compaction");
    }
    for line in [
        "successfully checked hash on whole cluster",
        "finished peer corruption check",
    ] {
        let is_logged = || servers.iter().any(|server| server.log().contains(line));
        eventually(line, async || is_logged()).await;
    }
    servers[2].stop();
    servers[2].restart();
    let passed = "initial corruption checking passed; no corruption";
    assert!(servers[2].log().contains(passed));
    let checks = || -> usize {
        let all = r#""finished peer corruption check","number-of-peers-checked":2"#;
        let logs = servers.iter().map(Server::log);
        logs.map(|log| log.matches(all).count()).sum()
    };
    let before = checks();
    // Wait for two checks, because the first may have started before the member was back.
    let two_more = async || checks() > before + 1;
    eventually("checks of all members", two_more).await;
    let mut maintenance = MaintenanceClient::new(servers[0].channel());
    let alarms = maintenance.alarm(AlarmRequest::default()).await;
    assert_eq!(alarms.expect("an answer").into_inner().alarms, []);

    // A compaction that leaves no key changes the hash. The restarting member has not applied it yet, and must still
    // pass its initial check.
    let delete = DeleteRangeRequest {
        key: b"a".to_vec(),
        ..Default::default()
    };
    let deleted = kv.delete_range(delete).await.expect("an answer");
    servers[2].stop();
    let request = CompactionRequest {
        revision: deleted.into_inner().header.expect("a header").revision,
        ..Default::default()
    };
    kv.compact(request).await.expect("a compaction");
    servers[2].restart();
}

#[tokio::test]
async fn member_that_removes_itself_returns_the_remaining_members() {
    let dir = TempDir::new("removes-itself");
    let servers = Server::start_cluster(dir.path(), 3, &["--strict-reconfig-check=false"]);
    let mut maintenance = MaintenanceClient::new(servers[0].channel());
    let status = maintenance.status(StatusRequest {}).await;
    let leader = status.expect("it runs").into_inner().leader;
    let first = member_id(&servers[0]).await.expect("it runs");
    let follower = &servers[usize::from(first == leader)];
    let id = member_id(follower).await.expect("it runs");
    let mut cluster = ClusterClient::new(follower.channel());
    let removed = cluster.member_remove(MemberRemoveRequest { id }).await;
    let left = removed.expect("an answer").into_inner().members;
    let is_gone = left.iter().all(|member| member.id != id);
    assert!(left.len() == 2 && is_gone, "{left:?}");
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn removal_right_after_a_failure_is_rejected_if_it_would_cost_the_quorum() {
    let dir = TempDir::new("removal-after-crash");
    let servers = Server::start_cluster(dir.path(), 3, &[]);
    for signal in ["-STOP", "-KILL"] {
        // The cluster accepts a learner only after all members have been connected for a while.
        let mut cluster = ClusterClient::new(servers[0].channel());
        let learner = MemberAddRequest {
            peer_urls: vec!["http://127.0.0.1:1".into()],
            is_learner: true,
        };
        let add = async || cluster.member_add(learner.clone()).await;
        let added = eventually("a healthy cluster", add).await.into_inner();
        let id = added.member.expect("the learner").id;
        let removed = cluster.member_remove(MemberRemoveRequest { id }).await;
        removed.expect("the quorum does not need a learner");

        let at = leader(&servers).await;
        let [leader, failed, other] = [0, 1, 2].map(|n| &servers[(at + n) % 3]);
        let id = member_id(other).await.expect("it runs");
        let mut cluster = ClusterClient::new(leader.channel());
        failed.signal(signal);
        // The signal may take effect only after `kill` has returned.
        wait_until("it has failed", || {
            "TZ".contains(process_state(failed.pid()))
        });
        let removed = cluster.member_remove(MemberRemoveRequest { id }).await;
        let error = removed.expect_err("the quorum needs the member");
        assert_eq!(error.message(), "etcdserver: unhealthy cluster");
        eventually("a put", async || put(leader, "key").await).await;
        failed.signal("-CONT");
    }
}

#[tokio::test]
async fn member_without_quorum_logs_the_unreachable_members() {
    let dir = TempDir::new("alone");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    let mut cluster = ClusterClient::new(servers[2].channel());
    let known = async || {
        let members = cluster.member_list(MemberListRequest::default()).await;
        let members = members.ok()?.into_inner().members;
        members
            .iter()
            .all(|member| !member.name.is_empty())
            .then_some(())
    };
    eventually("all names", known).await;
    // Skip earlier log lines: a warning from the start would not contain the names yet.
    let before = servers[2].log().len();
    servers[0].kill();
    servers[1].kill();
    let line = eventually("a warning about the quorum", async || {
        let log = servers[2].log();
        let mut news = log[before..].lines();
        let found = news.find(|line| line.contains("writes and linearizable reads wait"));
        found.map(str::to_string).ok_or(log)
    })
    .await;
    for field in [
        r#""voting-members":3"#,
        r#""needed":2"#,
        r#""not-reached":["m"#,
        "m0 (",
        "m1 (",
    ] {
        assert!(line.contains(field), "{field} in {line}");
    }
}

/// A follower forwards each renewal to the leader, and this test delays all traffic between them.
#[tokio::test]
async fn lease_renewals_on_one_stream_are_pipelined() {
    const RENEWALS: u32 = 256;
    const DELAY: Duration = Duration::from_millis(50);
    let dir = TempDir::new("far-renewals");
    let far = |number| {
        let mut server = Server::prepare_member(dir.path(), number, &[]);
        let gate = between(server.peer_port(), |_| inject_delay(DELAY));
        server.set_advertised_peer_port(gate);
        server
    };
    let servers = Server::found((0..2).map(far).collect());
    let follower = &servers[1 - leader(&servers).await];
    let ids = 1..=i64::from(RENEWALS);
    let requests = stream::iter(ids.clone().map(|id| LeaseKeepAliveRequest { id }));
    let mut leases = LeaseClient::new(follower.channel());
    let start = Instant::now();
    let answers = leases.lease_keep_alive(requests).await;
    let answers = answers.expect("a stream").into_inner();
    let answered = answers.map(|answer| answer.expect("an answer").id);
    let answered: Vec<i64> = answered.collect().await;
    let took = start.elapsed();
    assert!(answered.iter().copied().eq(ids), "{answered:?}");
    assert!(took < DELAY * RENEWALS, "one after the other: {took:?}");
}

/// Bitnami's start script waits for this line without a time limit.
#[tokio::test]
async fn restarted_member_logs_its_peer_connection_like_etcd() {
    let dir = TempDir::new("peer-log-line");
    let mut servers = Server::start_cluster(dir.path(), 2, &[]);
    servers[0].kill();
    servers[0].spawn();
    servers[0]
        .logged("established TCP streaming connection with remote peer")
        .await;
}
