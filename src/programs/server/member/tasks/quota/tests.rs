//! Quota recovery on members in one process. The tests move the wall clock and run the steps, so nothing waits for
//! minutes. The members' own tasks for the recovery are off.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicI64, Ordering};

use futures_util::future::BoxFuture;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    MemberRemoveRequest, PutRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use kv_api::kvpb::MemberChange;
use kv_api::kvpb::member_change::Change;
use kv_api::release::VERSION;
use kv_net::Url;
use kv_raft::testing::cluster::TestMember;
use kv_raft::{
    Connect, Environment, Fatal, Identity, InitialCluster, InitialFlags, Lane, Node, Options, Wire,
};
use kv_requests::DataService;
use kv_runtime::clock::{Clock, RealClock};
use kv_runtime::testing::wait::{retry, until};
use kv_state::auth::{Caller, Who};
use kv_state::machine::command::Quota;
use parking_lot::Mutex;

use super::*;
use crate::config::tests::config;
use crate::logins::Logins;
use crate::member::Security;
use crate::startup::running::Running;
use crate::tls::Tls;

const QUOTA: u64 = 4_000_000;

/// A write has this many puts, and takes about 1 % of the quota.
const PUTS: usize = 50;
const VALUE_BYTES: usize = 730;

/// The network of pipes, and a wall clock that only the test moves.
#[derive(Default)]
struct World {
    nodes: Mutex<HashMap<u64, DataService>>,
    real: RealClock,
    passed_ms: AtomicI64,
}

impl Clock for World {
    fn uptime(&self) -> Uptime {
        self.real.uptime()
    }

    fn wall_ms(&self) -> i64 {
        1_800_000_000_000 + self.passed_ms.load(Ordering::SeqCst)
    }
}

impl Connect for World {
    fn learn(&self, _: u64, _: &[String]) {}

    fn open(
        &self,
        from: Identity,
        to: u64,
        lane: Lane,
    ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let there = self.nodes.lock().get(&to).cloned();
        Box::pin(async move {
            let there = there.ok_or(io::ErrorKind::ConnectionRefused)?;
            let (near, far) = tokio::io::duplex(1 << 16);
            tokio::spawn(async move {
                match lane {
                    Lane::Hello => there.answer_all(from.member_id, Box::new(far)).await,
                    _ => there.serve(from.member_id, Box::new(far)).await,
                }
            });
            Ok(Box::new(near) as Box<dyn Wire>)
        })
    }
}

struct Cluster {
    world: Arc<World>,
    /// The quota of each member, for its next start.
    quotas: Vec<u64>,
    members: Vec<(Running, Recovery)>,
    dir: tempfile::TempDir,
}

impl Cluster {
    async fn start(quotas: &[u64]) -> Cluster {
        let mut cluster = Cluster {
            world: Arc::default(),
            quotas: quotas.to_vec(),
            members: Vec::new(),
            dir: tempfile::tempdir().expect("a directory"),
        };
        for number in 0..quotas.len() {
            cluster.start_member(number).await;
        }
        cluster.settle().await;
        cluster
    }

    async fn start_member(&mut self, number: usize) {
        let url = |number| format!("http://m{number}:1");
        let names = (0..self.quotas.len()).map(|number| format!("m{number}={}", url(number)));
        let mut options = Options {
            data_dir: self.dir.path().join(number.to_string()),
            initial: InitialFlags {
                name: format!("m{number}"),
                cluster: InitialCluster::parse(&Vec::from_iter(names).join(",")),
                advertise_peer_urls: Url::parse_list(&url(number)).expect("a URL"),
                ..InitialFlags::default()
            },
            segment_bytes: 1 << 20,
            no_sync: true,
            version: VERSION.to_string(),
            ..Options::default()
        };
        options.timing.election = Duration::from_secs(2);
        options.rules.strict = false;
        options.tables.min_file_bytes = 64 << 10;
        options.machine.quota = Quota::Bytes(self.quotas[number]);
        let environment = Environment {
            clock: self.world.clone(),
            fatal: Fatal::new(|fault| panic!("{fault}")),
            ..Environment::real(self.world.clone())
        };
        let node = DataService::new(Node::start(options, environment).await.expect("a member"));
        let id = node.identity().member_id;
        self.world.nodes.lock().insert(id, node.clone());
        let config = config("--quota-recovery=false");
        let security = Security {
            tls: Tls::default(),
            logins: Logins::open(&config).expect("the default flags are valid"),
        };
        let running = Running::new(config, node, security, Vec::new(), Vec::new());
        let recovery = Recovery::new(running.member.clone(), self.quotas[number]);
        self.members.insert(number, (running, recovery));
    }

    /// Ends a member without a leadership transfer, and without waiting for its background tasks.
    async fn kill(&mut self, number: usize) {
        let node = self.members.remove(number).0.node.clone();
        self.world.nodes.lock().remove(&node.identity().member_id);
        node.shutdown().await;
    }

    async fn restart(&mut self, number: usize) {
        self.kill(number).await;
        self.start_member(number).await;
        self.settle().await;
    }

    async fn stop(mut self) {
        while !self.members.is_empty() {
            self.kill(0).await;
        }
    }

    fn node(&self, number: usize) -> &DataService {
        &self.members[number].0.member.data
    }

    async fn leader(&self) -> usize {
        let leads = |(running, _): &(Running, Recovery)| running.node.is_leader();
        retry("a leader", async || self.members.iter().position(leads)).await
    }

    /// Waits until each member has a leader, has applied all writes, and has reclaimed all compactions.
    async fn settle(&self) {
        for (Running { node, .. }, _) in &self.members {
            retry("a read", async || node.read_index().await.ok()).await;
            let is_reclaiming = || node.query_local(|machine| machine.store.is_reclaiming());
            until("the member is idle", || {
                node.has_leader() && !is_reclaiming()
            })
            .await;
        }
    }

    /// Puts the keys with these numbers in one revision.
    async fn write(&self, keys: impl Iterator<Item = usize>) -> Result<(), Error> {
        let put = |key| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: format!("k{key}").into(),
                value: vec![7; VALUE_BYTES],
                ..PutRequest::default()
            })),
        };
        let txn = Command::Txn(TxnRequest {
            success: keys.map(put).collect(),
            ..TxnRequest::default()
        });
        self.node(0).propose(txn, Caller::default()).await.map(drop)
    }

    /// Writes until there is an alarm. `overwritten` keys of each write are the same, and the others are new.
    async fn fill(&self, overwritten: usize) {
        for round in 1.. {
            let new = round * PUTS + overwritten..(round + 1) * PUTS;
            match self.write((0..overwritten).chain(new)).await {
                Err(Error::Api(ApiError::NoSpace)) => break,
                written => written.expect("a write"),
            }
        }
        self.settle().await;
    }

    async fn alarm(&self, action: AlarmAction, kind: AlarmType) {
        let request = Command::Alarm(AlarmRequest {
            action: action as i32,
            member_id: self.node(0).identity().member_id,
            alarm: kind as i32,
        });
        let done = self.node(0).propose(request, Caller::default()).await;
        done.expect("a change of an alarm");
    }

    fn has_alarm(&self) -> bool {
        self.node(0).cluster().has_alarm(AlarmType::Nospace)
    }

    fn advance(&self, seconds: i64) {
        self.world
            .passed_ms
            .fetch_add(seconds * 1000, Ordering::SeqCst);
    }

    async fn step(&mut self, number: usize) -> Option<Action> {
        let passed = self.world.passed_ms.load(Ordering::SeqCst);
        let now = Uptime(Duration::from_millis(passed as u64));
        self.members[number].1.step(now).await.expect("a step")
    }

    /// Lets `rounds` times 6 seconds pass, each with one step of every member. Returns the actions.
    async fn run(&mut self, rounds: usize) -> Vec<Action> {
        let mut actions = Vec::new();
        for _ in 0..rounds {
            self.advance(6);
            for number in 0..self.members.len() {
                if let Some(action) = self.step(number).await {
                    actions.push(action);
                    self.settle().await;
                }
            }
        }
        actions
    }
}

/// The load is half a quota in five minutes.
#[tokio::test]
async fn overwrites_never_fill_the_quota_and_a_watcher_misses_none() {
    let quotas = kv_runtime::testing::seed::scaled(2) as usize;
    let mut cluster = Cluster::start(&[QUOTA; 3]).await;
    let member = cluster.members[1].0.member.clone();
    let (watches, responses) = member.hub.open(None, Arc::default()).await.expect("a hub");
    let request = WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..WatchCreateRequest::default()
    };
    let created = watches.create(request, Ok(Who::Anonymous), 1).await;
    created.expect("a watch");

    for round in 0..quotas * 100 {
        let keys = (round * PUTS..(round + 1) * PUTS).map(|key| key % 1000);
        cluster.write(keys).await.expect("a write");
        let mut events = 0;
        while events < PUTS {
            let next = std::future::poll_fn(|cx| responses.poll(cx, usize::MAX));
            let next = tokio::time::timeout(Duration::from_secs(60), next).await;
            for frame in next.expect("events").expect("a stream").expect("no error") {
                events += frame.events.as_slice().len();
            }
        }
        assert_eq!(events, PUTS);
        let actions = cluster.run(1).await;
        assert!(
            round > 60 || actions.is_empty(),
            "{actions:?} far below the quota"
        );
        // Five minutes are 50 writes.
        let (revision, compacted) = (member.data.revision(), member.data.compacted());
        assert!(
            compacted <= (revision - 49).max(0),
            "{compacted} of {revision}"
        );
    }
    assert!(!cluster.has_alarm());
    cluster.stop().await;
}

#[tokio::test]
async fn recovery_completes_although_the_leader_is_killed_at_each_step() {
    let mut cluster = Cluster::start(&[QUOTA; 3]).await;
    // No segment becomes half dead, so only a defragmentation frees the space.
    cluster.fill(PUTS * 3 / 10).await;
    assert_eq!(cluster.run(49).await, [], "the history is too recent");
    cluster.advance(6);
    let mut actions = Vec::new();
    for round in 0..3 * 40 {
        cluster.advance(2);
        let Some(action) = cluster.step(round % 3).await else {
            continue;
        };
        if !actions.contains(&action) {
            actions.push(action);
            let leader = cluster.leader().await;
            cluster.restart(leader).await;
        }
        cluster.settle().await;
    }
    assert_eq!(actions.len(), 3, "{actions:?}");
    cluster.write(0..PUTS).await.expect("a write");
    cluster.stop().await;
}

#[tokio::test]
async fn alarm_for_current_keys_stays_until_the_quota_is_raised() {
    let mut cluster = Cluster::start(&[QUOTA / 4]).await;
    cluster.fill(0).await;
    assert_eq!(cluster.run(100).await, []);
    assert!(cluster.has_alarm());

    cluster.quotas[0] = QUOTA;
    cluster.restart(0).await;
    assert_eq!(cluster.run(4).await, [], "an operator has time to disarm");
    assert_eq!(cluster.run(1).await, [Action::Disarm]);
    cluster.write(0..PUTS).await.expect("a write");
    cluster.stop().await;
}

#[tokio::test]
async fn alarm_stays_if_a_client_has_raised_it_or_its_write_still_does_not_fit() {
    let mut cluster = Cluster::start(&[QUOTA]).await;
    cluster
        .alarm(AlarmAction::Activate, AlarmType::Nospace)
        .await;
    cluster.restart(0).await;
    assert_eq!(cluster.run(100).await, []);
    assert!(cluster.has_alarm());
    cluster
        .alarm(AlarmAction::Deactivate, AlarmType::Nospace)
        .await;

    let (data, put) = (cluster.node(0).clone(), || {
        Command::Put(PutRequest::default())
    });
    let checked = data.check_space(&Who::Anonymous, QUOTA, Some(QUOTA), put);
    assert!(checked.await.is_err());
    assert_eq!(cluster.run(100).await, []);
    assert!(cluster.has_alarm());
    cluster.stop().await;
}

#[tokio::test]
async fn nothing_happens_during_a_corrupt_alarm() {
    let mut cluster = Cluster::start(&[QUOTA / 4]).await;
    cluster.fill(PUTS).await;
    cluster
        .alarm(AlarmAction::Activate, AlarmType::Corrupt)
        .await;
    assert_eq!(cluster.run(100).await, []);
    cluster
        .alarm(AlarmAction::Deactivate, AlarmType::Corrupt)
        .await;
    assert_eq!(cluster.run(1).await, [Action::Compact]);
    cluster.stop().await;
}

#[tokio::test]
async fn follower_with_a_smaller_quota_compacts_and_its_alarm_ends_with_its_removal() {
    let mut cluster = Cluster::start(&[100 * QUOTA; 3]).await;
    // Member 0 takes the writes, so it must not be the one that is removed.
    let small = if cluster.leader().await == 1 { 2 } else { 1 };
    cluster.quotas[small] = QUOTA / 4;
    cluster.restart(small).await;
    cluster.fill(PUTS).await;
    cluster.advance(300);
    assert_eq!(cluster.step(small).await, Some(Action::Compact));

    let id = cluster.node(small).identity().member_id;
    cluster.kill(small).await;
    let removal = MemberChange {
        change: Some(Change::Remove(MemberRemoveRequest { id })),
        ..MemberChange::default()
    };
    let node = cluster.node(0);
    retry("the member is removed", async || {
        node.change_members(removal.clone()).await.ok();
        node.cluster().is_removed(id).then_some(())
    })
    .await;
    cluster.settle().await;
    cluster.leader().await;
    assert_eq!(cluster.run(1).await, [Action::Disarm]);
    cluster.write(0..PUTS).await.expect("a write");
    cluster.stop().await;
}

#[tokio::test]
async fn alarm_stays_if_a_client_has_raised_it_too() {
    let mut cluster = Cluster::start(&[QUOTA / 4]).await;
    cluster.fill(0).await;
    cluster
        .alarm(AlarmAction::Activate, AlarmType::Nospace)
        .await;
    cluster.quotas[0] = QUOTA;
    cluster.restart(0).await;
    assert_eq!(cluster.run(10).await, []);
    assert!(cluster.has_alarm());
    cluster.stop().await;
}

#[tokio::test]
async fn step_of_the_clock_removes_no_recent_history() {
    let mut cluster = Cluster::start(&[QUOTA / 4]).await;
    cluster.run(51).await;
    cluster.fill(PUTS).await;
    cluster.advance(3600);
    let now = Uptime(Duration::from_secs(310));
    let action = cluster.members[0].1.step(now).await.expect("a step");
    assert_ne!(action, Some(Action::Compact));
    cluster.stop().await;
}

#[tokio::test]
async fn history_without_times_stays_for_five_minutes() {
    let mut cluster = Cluster::start(&[QUOTA / 4]).await;
    // Changes get the time 0, as in an import.
    cluster.advance(-1_800_000_000);
    cluster.fill(PUTS).await;
    cluster.advance(1_800_000_000);
    assert!(!cluster.run(49).await.contains(&Action::Compact));
    assert!(cluster.run(5).await.contains(&Action::Compact));
    cluster.stop().await;
}

#[tokio::test]
async fn history_stays_if_a_compaction_would_free_little() {
    let mut cluster = Cluster::start(&[QUOTA]).await;
    for round in 0..85 {
        cluster
            .write(round * PUTS..(round + 1) * PUTS)
            .await
            .expect("a write");
    }
    cluster.write(0..10).await.expect("a write");
    assert!(cluster.node(0).size() > QUOTA * HIGH_PERCENT / 100);
    assert_eq!(cluster.run(100).await, []);
    for _ in 0..6 {
        cluster.write(0..PUTS).await.expect("a write");
    }
    assert!(cluster.run(100).await.contains(&Action::Compact));
    cluster.stop().await;
}

#[tokio::test]
async fn forecast_says_whether_and_when_the_alarm_ends() {
    for (overwritten, ends) in [(1, false), (PUTS / 2, true)] {
        let mut cluster = Cluster::start(&[QUOTA]).await;
        cluster.fill(overwritten).await;
        let seconds = cluster.members[0]
            .1
            .forecast(Uptime::default())
            .await
            .expect("a forecast");
        assert_eq!(seconds != NEVER, ends);
        let actions = cluster
            .run(if ends { seconds as usize / 6 } else { 100 })
            .await;
        assert_eq!(
            (!cluster.has_alarm(), actions.contains(&Action::Compact)),
            (ends, ends)
        );
        cluster.stop().await;
    }
}
