//! SIGKILL and power cuts at random moments under load: no acknowledged write is lost, and no event is sent twice.
//!
//! Writers put, delete, commit transactions, grant leases and compact. One watcher follows all keys and resumes after
//! each kill. Its events must form a history without gaps that contains every acknowledged change at the acknowledged
//! revision. Replaying that history must give exactly the data that the restarted server serves.
//!
//! `SCALE` multiplies the number of crashes, and `SEED` repeats a run.

mod steps;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use fastrand::Rng;
use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::lease_client::LeaseClient;
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::watch_client::WatchClient;
use kv_api::etcdserverpb::watch_request::RequestUnion;
use kv_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use kv_api::mvccpb::KeyValue;
use kv_api::mvccpb::event::EventType;
use tokio::task::LocalSet;
use tonic::Status;
use tonic::transport::Channel;

use crate::harness::fuse_disk::LossyDisk;
use crate::harness::{Server, TempDir, eventually_within, inject_delay_async, scaled, test_seed};

const WRITERS: usize = 8;
const KEYS_PER_WRITER: usize = 24;
const LONG_TTL: i64 = 3600;

/// A key and its new value, or `None` for a deletion.
type Change = (Vec<u8>, Option<Vec<u8>>);

/// All acknowledged writes and all watch events, across restarts of the server.
#[derive(Default)]
struct Record {
    acknowledged: Vec<(i64, Vec<Change>)>,
    long_leases: Vec<i64>,
    seen: BTreeMap<i64, Vec<(Change, KeyValue)>>,
    next_value: u64,
}

impl Record {
    fn last_seen(&self) -> i64 {
        self.seen
            .last_key_value()
            .map_or(1, |(revision, _)| *revision)
    }

    fn fresh_value(&mut self) -> Vec<u8> {
        self.next_value += 1;
        format!("value-{}", self.next_value).into_bytes()
    }
}

type Shared = Rc<RefCell<Record>>;

fn put(key: Vec<u8>, value: Vec<u8>, lease: i64) -> PutRequest {
    PutRequest {
        key,
        value,
        lease,
        ..Default::default()
    }
}

/// Makes one random write as writer `id`. A failed call is not recorded, because its outcome is unknown.
async fn write_once(
    channel: Channel,
    id: usize,
    record: &Shared,
    random: &mut Rng,
) -> Result<(), Status> {
    let mut kv = KvClient::new(channel.clone());
    let key = |n: usize| format!("w{id}/{n:03}").into_bytes();
    let chosen = random.usize(..KEYS_PER_WRITER);
    let (revision, changes) = match random.u32(..100) {
        0..60 => {
            let value = record.borrow_mut().fresh_value();
            let reply = kv
                .put(put(key(chosen), value.clone(), 0))
                .await?
                .into_inner();
            (
                reply.header.expect("a header").revision,
                vec![(key(chosen), Some(value))],
            )
        }
        60..75 => {
            let request = DeleteRangeRequest {
                key: key(chosen),
                ..Default::default()
            };
            let reply = kv.delete_range(request).await?.into_inner();
            let deleted = (reply.deleted > 0).then(|| (key(chosen), None));
            (
                reply.header.expect("a header").revision,
                deleted.into_iter().collect(),
            )
        }
        75..92 => {
            let other = (chosen + 1) % KEYS_PER_WRITER;
            let changes: Vec<Change> = [chosen, other]
                .map(|n| (key(n), Some(record.borrow_mut().fresh_value())))
                .into();
            let puts = changes.iter().map(|(key, value)| {
                let value = value.clone().expect("a put");
                RequestOp {
                    request: Some(Request::RequestPut(put(key.clone(), value, 0))),
                }
            });
            let request = TxnRequest {
                success: puts.collect(),
                ..Default::default()
            };
            let reply = kv.txn(request).await?.into_inner();
            (reply.header.expect("a header").revision, changes)
        }
        _ => {
            let long = random.bool();
            let ttl = if long { LONG_TTL } else { 2 };
            let mut lease = LeaseClient::new(channel);
            let granted = lease
                .lease_grant(LeaseGrantRequest { ttl, id: 0 })
                .await?
                .into_inner();
            if long {
                record.borrow_mut().long_leases.push(granted.id);
            }
            let value = record.borrow_mut().fresh_value();
            let reply = kv
                .put(put(key(chosen), value.clone(), granted.id))
                .await?
                .into_inner();
            (
                reply.header.expect("a header").revision,
                vec![(key(chosen), Some(value))],
            )
        }
    };
    if !changes.is_empty() {
        record.borrow_mut().acknowledged.push((revision, changes));
    }
    Ok(())
}

/// Compacts 100 revisions behind the watcher, so that the watcher can always resume.
async fn compact_now_and_then(channel: Channel, record: Shared, mut random: Rng) {
    let mut kv = KvClient::new(channel);
    loop {
        inject_delay_async(Duration::from_millis(random.u64(5..60))).await;
        let revision = record.borrow().last_seen() - 100;
        let physical = random.bool();
        let _ = kv.compact(CompactionRequest { revision, physical }).await;
    }
}

/// Watches all keys from the first revision not yet seen, until the server is killed.
async fn watch_all(channel: Channel, record: Shared) -> Result<(), Status> {
    let create = WatchCreateRequest {
        key: vec![0],
        range_end: vec![0],
        start_revision: record.borrow().last_seen() + 1,
        ..Default::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests =
        tokio_stream::StreamExt::chain(tokio_stream::once(request), tokio_stream::pending());
    let mut stream = WatchClient::new(channel)
        .watch(requests)
        .await?
        .into_inner();
    while let Some(response) = stream.message().await? {
        assert!(!response.canceled, "the watch was cancelled: {response:?}");
        let mut record = record.borrow_mut();
        let before = record.last_seen();
        for event in response.events {
            let deleted = event.r#type() == EventType::Delete;
            let kv = event.kv.expect("an event has a key");
            assert!(
                kv.mod_revision > before,
                "revision {} came twice",
                kv.mod_revision
            );
            let change = (kv.key.to_vec(), (!deleted).then(|| kv.value.to_vec()));
            record
                .seen
                .entry(kv.mod_revision)
                .or_default()
                .push((change, kv));
        }
    }
    Ok(())
}

/// Runs the load, then kills the server. Returns a hash that the server must report again after its restart.
async fn load_then_kill(
    server: &mut Server,
    record: &Shared,
    random: &mut Rng,
) -> Option<(i64, i64, u32)> {
    let mut tasks = Vec::new();
    for id in 0..WRITERS {
        let (channel, record) = (server.channel(), record.clone());
        // Each task has its own generator, so that its choices do not depend on the order in which the tasks run.
        let mut random = random.fork();
        tasks.push(tokio::task::spawn_local(async move {
            while write_once(channel.clone(), id, &record, &mut random)
                .await
                .is_ok()
            {}
        }));
    }
    tasks.push(tokio::task::spawn_local(compact_now_and_then(
        server.channel(),
        record.clone(),
        random.fork(),
    )));
    let watch = tokio::task::spawn_local(watch_all(server.channel(), record.clone()));
    inject_delay_async(Duration::from_millis(random.u64(30..400))).await;

    let revision = record.borrow().last_seen();
    let hash = hash_at(server.channel(), revision).await;
    if random.bool() {
        inject_delay_async(Duration::from_millis(random.u64(..150))).await;
    }
    server.kill();
    for task in tasks {
        task.abort();
        if let Err(error) = task.await {
            assert!(error.is_cancelled(), "a writer failed: {error}");
        }
    }
    assert!(
        watch.await.expect("the watcher saw no fault").is_err(),
        "the watch outlived the server"
    );
    hash
}

async fn hash_at(channel: Channel, revision: i64) -> Option<(i64, i64, u32)> {
    let request = HashKvRequest { revision };
    let reply = MaintenanceClient::new(channel)
        .hash_kv(request)
        .await
        .ok()?
        .into_inner();
    Some((revision, reply.compact_revision, reply.hash))
}

/// Reads every key of the restarted server.
async fn whole_store(channel: Channel) -> (i64, Vec<KeyValue>) {
    let request = RangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..Default::default()
    };
    let reply = KvClient::new(channel)
        .range(request)
        .await
        .expect("a range")
        .into_inner();
    (reply.header.expect("a header").revision, reply.kvs)
}

/// Waits until the watcher has seen everything up to `revision`.
async fn caught_up(
    record: &Shared,
    revision: i64,
    watch: &tokio::task::JoinHandle<Result<(), Status>>,
) {
    let limit = Duration::from_secs(20);
    eventually_within(limit, "the watch catches up", async || {
        let last = record.borrow().last_seen();
        let is_behind = last < revision;
        assert!(!(is_behind && watch.is_finished()), "the watch has ended");
        if is_behind {
            Err(format!("it is at {last}, the store at {revision}"))
        } else {
            Ok(())
        }
    })
    .await;
}

/// Checks the restarted server against all acknowledged writes and watch events so far.
async fn verify(server: &Server, record: &Shared, hash: Option<(i64, i64, u32)>) {
    let watch = tokio::task::spawn_local(watch_all(server.channel(), record.clone()));
    // Short leases may expire during the check. Repeat until the read and the watcher are at the same revision.
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        let (revision, kvs) = whole_store(server.channel()).await;
        caught_up(record, revision, &watch).await;
        if record.borrow().last_seen() == revision {
            check_history(&record.borrow(), revision);
            check_store(&record.borrow(), &kvs);
            break;
        }
        assert!(Instant::now() < deadline, "the store does not come to rest");
    }
    watch.abort();
    if let Some((revision, compacted, before)) = hash
        && let Some((_, still_compacted, after)) = hash_at(server.channel(), revision).await
    {
        assert!(
            compacted != still_compacted || before == after,
            "hash at {revision} (compacted {compacted}) was {before}, is {after}"
        );
    }
    let mut lease = LeaseClient::new(server.channel());
    let granted = record.borrow().long_leases.clone();
    for id in granted.into_iter().rev().take(20) {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let reply = lease
            .lease_time_to_live(request)
            .await
            .expect("a lease")
            .into_inner();
        assert!(reply.ttl > 0, "lease {id} was granted and is gone");
    }
}

fn check_history(record: &Record, revision: i64) {
    for (expected, seen) in (2..=revision).zip(record.seen.keys()) {
        assert_eq!(expected, *seen, "a gap in the revisions");
    }
    for (revision, changes) in &record.acknowledged {
        let seen = record
            .seen
            .get(revision)
            .unwrap_or_else(|| panic!("revision {revision} is lost"));
        for change in changes {
            let found = seen.iter().any(|(other, _)| other == change);
            assert!(
                found,
                "acknowledged at {revision} and not there: {change:?}, but {seen:?}"
            );
        }
    }
}

fn check_store(record: &Record, kvs: &[KeyValue]) {
    let mut replayed: BTreeMap<&[u8], &KeyValue> = BTreeMap::new();
    for ((key, value), kv) in record.seen.values().flatten() {
        match value {
            Some(_) => replayed.insert(key, kv),
            None => replayed.remove(&key[..]),
        };
    }
    let expected: Vec<&KeyValue> = replayed.into_values().collect();
    assert_eq!(
        expected,
        kvs.iter().collect::<Vec<_>>(),
        "the store is not what its events add up to"
    );
}

/// Repeatedly kills a server under load. `after_kill` can simulate a power cut, and returns the number of bytes lost.
fn crash_repeatedly(dir: &Path, cycles: u64, after_kill: impl Fn() -> usize) {
    println!("{cycles} cycles");
    let mut random = Rng::with_seed(test_seed());
    // With frequent snapshots, kills also hit log purges. Every start loads an index checkpoint and writes a new one.
    let flags = [
        "--snapshot-count=500",
        "--snapshot-catchup-entries=100",
        "--index-checkpoint-records=100",
    ];
    let mut server = Server::start(dir, &flags);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let record = Shared::default();
    let mut restarts = Vec::new();
    let mut lost_bytes = 0;
    LocalSet::new().block_on(&runtime, async {
        for _ in 0..cycles {
            let hash = load_then_kill(&mut server, &record, &mut random).await;
            lost_bytes += after_kill();
            let start = Instant::now();
            server.restart();
            restarts.push(start.elapsed());
            verify(&server, &record, hash).await;
        }
    });
    restarts.sort();
    let record = record.borrow();
    println!(
        "{cycles} kills, {} acknowledged writes, {} revisions, 0 lost, {lost_bytes} unsynced bytes dropped, \
         restart p50 {:?} max {:?}",
        record.acknowledged.len(),
        record.last_seen(),
        restarts[restarts.len() / 2],
        restarts[restarts.len() - 1],
    );
}

#[test]
fn sigkill_loses_no_acknowledged_write() {
    let dir = TempDir::new("crash");
    crash_repeatedly(dir.path(), scaled(20), || 0);
}

#[test]
#[ignore = "full set: needs FUSE"]
fn power_cut_loses_no_acknowledged_write() {
    let dir = TempDir::new("power");
    let disk = LossyDisk::mount(&dir.path().join("disk"));
    crash_repeatedly(disk.path(), scaled(10), || disk.cut());
}
