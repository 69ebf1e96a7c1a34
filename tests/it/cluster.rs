//! Three real members: what they acknowledged outlives each of them, its process and its files.

use std::fs;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;
use std::time::Instant;

use futures_util::StreamExt;
use futures_util::stream;
use kv::proto::etcdserverpb::AlarmRequest;
use kv::proto::etcdserverpb::CompactionRequest;
use kv::proto::etcdserverpb::Compare;
use kv::proto::etcdserverpb::DeleteRangeRequest;
use kv::proto::etcdserverpb::HashKvRequest;
use kv::proto::etcdserverpb::LeaseKeepAliveRequest;
use kv::proto::etcdserverpb::MemberAddRequest;
use kv::proto::etcdserverpb::MemberListRequest;
use kv::proto::etcdserverpb::MemberRemoveRequest;
use kv::proto::etcdserverpb::MoveLeaderRequest;
use kv::proto::etcdserverpb::PutRequest;
use kv::proto::etcdserverpb::RangeRequest;
use kv::proto::etcdserverpb::RequestOp;
use kv::proto::etcdserverpb::StatusRequest;
use kv::proto::etcdserverpb::TxnRequest;
use kv::proto::etcdserverpb::cluster_client::ClusterClient;
use kv::proto::etcdserverpb::compare::CompareResult;
use kv::proto::etcdserverpb::kv_client::KvClient;
use kv::proto::etcdserverpb::lease_client::LeaseClient;
use kv::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kv::proto::etcdserverpb::request_op::Request;
use tonic::Status;

use crate::disk_faults::files_below;
use crate::doctor::between;
use crate::proxy_cluster::leader;
use crate::support::Server;
use crate::support::TempDir;
use crate::support::initial_cluster;

/// Some lines are logged once a minute.
const WITHIN: Duration = Duration::from_secs(180);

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

/// The hash of everything up to `revision`, from this member's own state.
async fn hash(server: &Server, revision: i64) -> Result<u32, Status> {
    let mut maintenance = MaintenanceClient::new(server.channel());
    let answer = maintenance.hash_kv(HashKvRequest { revision }).await?;
    Ok(answer.into_inner().hash)
}

pub async fn member_id(server: &Server) -> Result<u64, Status> {
    let mut maintenance = MaintenanceClient::new(server.channel());
    let answer = maintenance.status(StatusRequest {}).await?.into_inner();
    Ok(answer.header.unwrap_or_default().member_id)
}

/// Asks again until the answer is `Some`; says what was missing when time is up.
pub async fn eventually<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + WITHIN;
    loop {
        let found = tokio::time::timeout_at(deadline.into(), ask()).await;
        if let Ok(Some(found)) = found {
            return found;
        }
        assert!(Instant::now() < deadline, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until every member has the same data up to `revision`.
pub async fn same_everywhere(servers: &[Server], revision: i64) {
    let first = eventually("a hash", async || hash(&servers[0], revision).await.ok()).await;
    for server in &servers[1..] {
        let own = eventually("a hash", async || hash(server, revision).await.ok()).await;
        assert_eq!(own, first, "{}", server.client_url());
    }
}

#[tokio::test]
async fn members_killed_in_turn_lose_nothing() {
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
    comparing_takes_a_majority(&servers).await;
}

/// A member that is cut off tells what it has to those who take that. Whoever only compares has to wait.
async fn comparing_takes_a_majority(servers: &[Server]) {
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

/// Turns bits over in the middle of each file below `place`.
pub fn rot(place: &Path) {
    for path in files_below(place) {
        let length = fs::metadata(&path).expect("a file").len();
        let file = OpenOptions::new().read(true).write(true).open(&path);
        let file = file.expect("a file to damage");
        for at in (0..length).step_by(512) {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).expect("a byte");
            file.write_all_at(&[byte[0] ^ 0x10], at).expect("a byte");
        }
    }
}

/// One more member, which the others know, and which is to be started.
pub async fn added(dir: &TempDir, servers: &[Server], flags: &[&str]) -> Server {
    let flags = [flags, &["--initial-cluster-state=existing"]].concat();
    let mut late = Server::prepare_member(dir.path(), servers.len(), &flags);
    late.add_flag(initial_cluster(servers.iter().chain([&late])));
    let addition = MemberAddRequest {
        peer_ur_ls: vec![late.peer_url()],
        is_learner: false,
    };
    // Members must know each other for a while first.
    let members = ClusterClient::new(servers[0].channel());
    let add = async || {
        let added = members.clone().member_add(addition.clone()).await;
        added.ok()
    };
    eventually("an addition", add).await;
    late
}

/// The log goes on by more than it keeps while the new member is sent a snapshot.
#[tokio::test]
async fn a_member_joins_a_cluster_that_never_rests() {
    let dir = TempDir::new("joins-under-load");
    let flags = ["--snapshot-count=100", "--snapshot-catchup-entries=20"];
    let servers = Server::start_cluster(dir.path(), 3, &flags);
    for n in 0..60 {
        // What is put is twenty times as long.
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
    let told = |line: &str| line.contains(r#""added member""#) && line.contains(&url);
    assert!(log.lines().any(told), "{log}");
}

async fn a_damaged_member_is_replaced(damage: impl Fn(&Path)) {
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
    // Again and again within a second: what it promised in between is lost as well.
    for _ in 0..2 {
        servers[2].kill();
        damage(&servers[2].data_dir().join("member"));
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
    // It votes once it has caught up, and only who votes can lead. With another member gone, it is needed.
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

#[tokio::test]
async fn a_member_with_a_rotten_log_is_replaced() {
    a_damaged_member_is_replaced(|member| rot(&member.join("wal"))).await;
}

#[tokio::test]
async fn a_member_that_has_lost_its_log_is_replaced() {
    let remove = |member: &Path| {
        let mut segments = files_below(&member.join("wal"));
        segments.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
        for segment in segments {
            fs::remove_file(segment).expect("a segment");
        }
    };
    a_damaged_member_is_replaced(remove).await;
}

#[tokio::test]
async fn a_member_with_rotten_files_is_replaced() {
    a_damaged_member_is_replaced(rot).await;
}

#[tokio::test]
async fn members_with_the_same_history_find_no_corruption() {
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
    // That at 0 leaves a hash under the number that also asks for the newest one, until a member is started again.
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
        let told = || servers.iter().any(|server| server.log().contains(line));
        eventually(line, async || told().then_some(())).await;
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
    // One may have begun before the member was back.
    let two_more = async || (checks() > before + 1).then_some(());
    eventually("checks of all members", two_more).await;
    let mut maintenance = MaintenanceClient::new(servers[0].channel());
    let alarms = maintenance.alarm(AlarmRequest::default()).await;
    assert_eq!(alarms.expect("an answer").into_inner().alarms, []);

    // A compaction where no key is left changes the hash, and the member that starts has not heard of it yet.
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
async fn a_member_that_removes_itself_says_who_is_left() {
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
async fn a_member_that_is_left_alone_says_whom_it_misses() {
    let dir = TempDir::new("alone");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    let mut cluster = ClusterClient::new(servers[2].channel());
    let known = async || {
        let members = cluster.member_list(MemberListRequest::default()).await;
        let members = members.ok()?.into_inner().members;
        members.iter().all(|it| !it.name.is_empty()).then_some(())
    };
    eventually("all names", known).await;
    // If it missed them at the start, it had no names for them yet.
    let before = servers[2].log().len();
    servers[0].kill();
    servers[1].kill();
    let deadline = Instant::now() + WITHIN;
    let line = loop {
        let log = servers[2].log();
        let mut news = log[before..].lines();
        let told = news.find(|line| line.contains("writes and linearizable reads wait"));
        if let Some(line) = told {
            break line.to_string();
        }
        assert!(Instant::now() < deadline, "{log}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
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

/// A follower asks the leader about each renewal, and here every word between them takes its time.
#[tokio::test]
async fn renewals_on_one_stream_do_not_wait_for_each_other() {
    const RENEWALS: u32 = 256;
    const DELAY: Duration = Duration::from_millis(50);
    let dir = TempDir::new("far-renewals");
    let far = |number| {
        let mut server = Server::prepare_member(dir.path(), number, &[]);
        let gate = between(server.peer_port(), |_| std::thread::sleep(DELAY));
        server.set_gate(gate);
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
