//! The hub on a real member.

use std::path::PathBuf;
use std::task::Waker;

use futures_util::future::join_all;
use kv_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, WatchResponse,
};
use kv_api::kvpb::LeaseExpireRequest;
use kv_interfaces::tables::{Table, View};
use kv_net::rpc::shared_bytes::Joined;
use kv_overload::Kind;
use kv_overload::testing::accounts;
use kv_raft::testing::Held;
use kv_requests::DataService;
use kv_runtime::blocking::blocking;
use kv_runtime::testing::wait::until;
use kv_state::auth::Caller;
use kv_state::lease::LeaseId;
use kv_state::machine::Command;
use kv_state::mvcc::record;
use kv_storage::tables::SLOW_READ_RECORDS;
use kv_storage::testing::sim_disk::SimDisk;
use prost::Message;

use super::*;
use crate::testing::single_member;
use crate::testing::single_member::{with_member, with_member_on};

/// While another watcher exists, the test writes more changes than the hub dispatches in one step.
#[tokio::test]
async fn a_new_watch_receives_no_earlier_write() {
    with_member("watch-from-now", async |node, _| {
        let (hub, mut task) = Hub::new(node, 1 << 20, false);
        let request = WatchCreateRequest {
            key: "k".into(),
            ..WatchCreateRequest::default()
        };
        let (early, _stream) = hub.open(None, Arc::default()).await.expect("a hub");
        early
            .create(request.clone(), Ok(Who::Anonymous), 1)
            .await
            .expect("a hub");
        task.step().await.expect("the store is readable");
        let puts = (0..4 * ITEMS_PER_STEP).map(|_| {
            let put = Command::Put(PutRequest {
                key: "k".into(),
                ..PutRequest::default()
            });
            node.propose(put, Caller::default())
        });
        assert!(join_all(puts).await.iter().all(Result::is_ok));

        let (late, stream) = hub.open(None, Arc::default()).await.expect("a hub");
        let newest = node.query_local(|machine| machine.store.revision());
        let created = late.create(request, Ok(Who::Anonymous), newest).await;
        created.expect("a hub");
        while task.step().await.expect("the store is readable") {}
        let count = frames(&stream).len();
        assert_eq!(count, 1, "the watch is created, and receives no old put");
    })
    .await;
}

/// The hub is busy while keys are put and then compacted.
#[tokio::test]
async fn a_new_watch_reports_writes_from_before_its_creation() {
    with_member("watch-late", async |node, _| {
        let (hub, mut task) = Hub::new(node, 1 << 20, false);
        for is_compacted in [false, true] {
            let (watch, stream) = hub.open(None, Arc::default()).await.expect("a hub");
            let newest = node.query_local(|machine| machine.store.revision());
            let created = watch.create(in_full(0), Ok(Who::Anonymous), newest).await;
            created.expect("a hub");
            put_names(node, 3).await;
            if is_compacted {
                let compaction = Command::Compaction(CompactionRequest {
                    revision: newest + 3,
                    ..CompactionRequest::default()
                });
                let compacted = node.propose(compaction, Caller::default()).await;
                compacted.expect("compacted");
            }
            while task.step().await.expect("the store is readable") {}
            while task.send_next_slice().await.expect("the store is readable") {}
            assert_eq!(frames(&stream).len(), 2, "compacted: {is_compacted}");
            put_names(node, 1).await;
            while task.step().await.expect("the store is readable") {}
            assert_eq!(frames(&stream).len(), 1, "the stream stays open");
        }
    })
    .await;
}

fn frames(stream: &Responses) -> Vec<Frame> {
    let mut context = Context::from_waker(Waker::noop());
    match stream.poll(&mut context, usize::MAX) {
        Poll::Ready(Some(Ok(frames))) => frames,
        _ => panic!("no answer"),
    }
}

fn responses(stream: &Responses) -> impl Iterator<Item = WatchResponse> {
    frames(stream).into_iter().map(decode)
}

pub(super) fn decode(frame: Frame) -> WatchResponse {
    let mut message = Joined::default();
    frame.encode(&mut message);
    WatchResponse::decode(message.finish()).expect("a response")
}

/// The number of deletions that were received. Each must have its previous value, which equals its key.
fn deletions_received(stream: &Responses) -> usize {
    let mut count = 0;
    for response in responses(stream) {
        for event in response.events.iter().filter(|event| event.r#type == 1) {
            let (kv, previous) = (event.kv.as_ref(), event.prev_kv.as_ref());
            assert_eq!(kv.map(|kv| &kv.key), previous.map(|kv| &kv.value));
            count += 1;
        }
    }
    count
}

/// A watch of all keys of the tests, with previous values.
fn in_full(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
        start_revision,
        ..WatchCreateRequest::default()
    }
}

/// A hub with one watch of all keys of the tests, with previous values.
async fn watched(node: &DataService) -> (HubTask, Responses) {
    let (hub, mut task) = Hub::new(node, 1 << 20, false);
    let (watch, stream) = hub.open(None, Arc::default()).await.expect("a hub");
    let created = watch.create(in_full(0), Ok(Who::Anonymous), 1).await;
    created.expect("a hub");
    task.step().await.expect("the store is readable");
    (task, stream)
}

/// Puts keys that have their names as values, and flushes them to the tables.
async fn put_names(node: &DataService, keys: usize) {
    let mut puts = (0..keys).map(|key| {
        let put = Command::Put(PutRequest {
            key: format!("k{key}").into(),
            value: format!("k{key}").into(),
            ..PutRequest::default()
        });
        node.propose(put, Caller::default())
    });
    while puts.len() > 0 {
        let done = join_all(puts.by_ref().take(1024)).await;
        assert!(done.iter().all(Result::is_ok));
    }
    let tables = node.tables().clone();
    let flushed = blocking(move || tables.flush()).await;
    flushed.expect("the flush succeeds");
}

async fn delete_names(node: &DataService) {
    let delete = Command::DeleteRange(DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: false,
    });
    let deleted = node.propose(delete, Caller::default()).await;
    deleted.expect("deleted");
}

/// After the compaction, the hub cannot use the in-memory history for this revision, so it reads the damaged
/// record.
#[tokio::test]
async fn damaged_revision_cancels_only_watchers_that_need_it() {
    let disk = SimDisk::new(1);
    with_member_on(disk.clone(), 0, "watch-damaged", async |node, _| {
        put_names(node, 3).await;
        let compaction = Command::Compaction(CompactionRequest {
            revision: 2,
            ..CompactionRequest::default()
        });
        let compacted = node.propose(compaction, Caller::default()).await;
        compacted.expect("compacted");
        node.tables().flush().expect("flushed");
        let stored = node.tables().get(Table::Revisions, &record::first_key(2));
        let stored = stored.expect("readable").expect("a record");
        let is_segment = |path: &PathBuf| path.extension().is_some_and(|kind| kind == "segment");
        let segment = disk
            .files()
            .into_iter()
            .find(is_segment)
            .expect("a segment");
        let bytes = disk.contents(&segment).expect("a file");
        let at = bytes.windows(stored.len()).position(|part| part == stored);
        disk.flip(&segment, 8 * at.expect("the record"));

        let (hub, mut task) = Hub::new(node, 1 << 20, false);
        let (watch, stream) = hub.open(None, Arc::default()).await.expect("a hub");
        for start_revision in [2, 3] {
            let created = watch.create(in_full(start_revision), Ok(Who::Anonymous), 4);
            created.await.expect("a hub");
        }
        while task.step().await.expect("the store is readable") {}
        while task
            .send_next_slice()
            .await
            .expect("a damaged record does not stop the hub")
        {}
        let responses = responses(&stream).filter(|response| !response.created);
        let received: Vec<_> = responses
            .map(|response| {
                (
                    response.watch_id,
                    response.compact_revision,
                    response.events.len(),
                )
            })
            .collect();
        assert_eq!(received, [(0, 3, 0), (1, 0, 2)]);
    })
    .await;
}

/// The values are loaded first for a synced watcher and then for an unsynced one.
#[tokio::test]
async fn a_large_deletion_has_all_previous_values() {
    const KEYS: usize = 4 * SLOW_READ_RECORDS;
    with_member("previous-values", async |node, _| {
        let (hub, mut task) = Hub::new(node, 1 << 20, false);
        let (early, early_stream) = hub.open(None, Arc::default()).await.expect("a hub");
        let created = early.create(in_full(0), Ok(Who::Anonymous), 1).await;
        created.expect("a hub");
        task.step().await.expect("the store is readable");
        put_names(node, KEYS).await;
        delete_names(node).await;
        while task.step().await.expect("the store is readable") {}
        assert_eq!(deletions_received(&early_stream), KEYS);

        let (late, behind) = hub.open(None, Arc::default()).await.expect("a hub");
        let created = late.create(in_full(2), Ok(Who::Anonymous), 1).await;
        created.expect("a hub");
        while task.step().await.expect("the store is readable") {}
        while task.send_next_slice().await.expect("the store is readable") {}
        assert_eq!(deletions_received(&behind), KEYS);
    })
    .await;
}

#[tokio::test]
async fn cached_previous_values_need_no_disk_read() {
    let held = Held::default();
    with_member_on(held.clone(), 1 << 20, "cached-values", async |node, _| {
        let (mut task, stream) = watched(node).await;
        for keys in [3, 4 * SLOW_READ_RECORDS] {
            put_names(node, keys).await;
            held.reads.store(true, Ordering::SeqCst);
            delete_names(node).await;
            while task.step().await.expect("the store is readable") {}
            held.reads.store(false, Ordering::SeqCst);
            assert_eq!(deletions_received(&stream), keys);
        }
    })
    .await;
}

#[tokio::test]
async fn synced_watchers_are_served_while_history_is_read() {
    let held = Held::default();
    with_member_on(held.clone(), 0, "held-history", async |node, _| {
        put_names(node, 1).await;
        delete_names(node).await;
        let (hub, task) = Hub::new(node, 1 << 20, false);
        let stop = CancellationToken::new();
        let clients = async {
            held.reads.store(true, Ordering::SeqCst);
            let (late, behind) = hub.open(None, Arc::default()).await.expect("a hub");
            late.create(in_full(3), Ok(Who::Anonymous), 3)
                .await
                .expect("a hub");
            until("a read waits", || held.has_reader.load(Ordering::SeqCst)).await;
            // The store is not locked meanwhile.
            node.change_local(|_| {});
            let (new, synced) = hub.open(None, Arc::default()).await.expect("a hub");
            new.create(in_full(0), Ok(Who::Anonymous), 3)
                .await
                .expect("a hub");
            std::future::poll_fn(|cx| synced.poll(cx, usize::MAX)).await;
            assert_eq!(deletions_received(&behind), 0);
            held.reads.store(false, Ordering::SeqCst);
            std::future::poll_fn(|cx| behind.poll(cx, usize::MAX)).await;
            stop.cancel();
        };
        let (ended, ()) = tokio::join!(task.run(stop.clone()), clients);
        ended.expect("the store is readable");
    })
    .await;
}

#[tokio::test]
async fn a_blocked_engine_does_not_block_the_hub() {
    let held = Held::default();
    with_member_on(held.clone(), 0, "held-values", async |node, _| {
        let (mut task, stream) = watched(node).await;
        put_names(node, 3).await;
        held.reads.store(true, Ordering::SeqCst);
        delete_names(node).await;
        while task.step().await.expect("the store is readable") {}
        held.reads.store(false, Ordering::SeqCst);
        assert_eq!(deletions_received(&stream), 0);
        while task.send_next_slice().await.expect("the store is readable") {}
        assert_eq!(deletions_received(&stream), 3);
    })
    .await;
}

/// Each key is deleted in its own revision. The deletions are small, so only their previous values can fill a slice.
#[tokio::test]
async fn previous_values_are_loaded_in_slices() {
    const KEYS: usize = 2 * SLOW_READ_RECORDS;
    const PER_SLICE: usize = 16;
    with_member("previous-slices", async |node, _| {
        let key = |number| format!("k{number}").into_bytes();
        for number in 0..KEYS {
            let put = Command::Put(PutRequest {
                key: key(number),
                value: vec![7; SMALL_SLICE_BYTES / PER_SLICE],
                ..PutRequest::default()
            });
            node.propose(put, Caller::default()).await.expect("stored");
        }
        let newest = node.query_local(|machine| machine.store.revision());
        let (hub, mut task) = Hub::new(node, 1 << 20, false);
        task.slice_bytes = SMALL_SLICE_BYTES;
        let watch = async |task: &mut HubTask| {
            let (watch, stream) = hub.open(None, Arc::default()).await.expect("a hub");
            let created = watch.create(in_full(newest + 1), Ok(Who::Anonymous), newest);
            created.await.expect("a hub");
            while task.step().await.expect("the store is readable") {}
            stream
        };
        let previous_values = |stream: &Responses| -> Vec<usize> {
            let responses = responses(stream).filter(|response| !response.created);
            let count = |response: WatchResponse| {
                response
                    .events
                    .iter()
                    .flat_map(|event| &event.prev_kv)
                    .count()
            };
            responses.map(count).collect()
        };
        let synced = watch(&mut task).await;
        for number in 0..KEYS {
            let delete = Command::DeleteRange(DeleteRangeRequest {
                key: key(number),
                ..DeleteRangeRequest::default()
            });
            node.propose(delete, Caller::default())
                .await
                .expect("deleted");
        }
        let unsynced = watch(&mut task).await;
        assert_eq!(previous_values(&synced), [1; KEYS]);
        for _ in 0..KEYS / PER_SLICE {
            assert!(task.send_next_slice().await.expect("the store is readable"));
            assert_eq!(previous_values(&unsynced), [PER_SLICE]);
            task.step().await.expect("the store is readable");
        }
        assert!(!task.send_next_slice().await.expect("the store is readable"));
    })
    .await;
}

/// The expiry is one change in the history, with one revision for each lease.
#[tokio::test]
async fn catching_up_advances_through_one_expiry_of_many_leases() {
    const LEASES: i64 = 4;
    with_member("expiry-slices", async |node, _| {
        let mut expiry = LeaseExpireRequest::default();
        for id in 1..=LEASES {
            let grant = Command::LeaseGrant(LeaseGrantRequest { id, ttl: 1000 });
            let put = Command::Put(PutRequest {
                key: format!("k{id}").into_bytes(),
                value: vec![7; SMALL_SLICE_BYTES],
                lease: id,
                ..PutRequest::default()
            });
            for command in [grant, put] {
                node.propose(command, Caller::default())
                    .await
                    .expect("stored");
            }
            expiry.leases.push(id);
            expiry
                .generations
                .extend(node.query_local(|machine| machine.lessor.generation(LeaseId(id))));
        }
        let newest = node.query_local(|machine| machine.store.revision());
        let expired = node.propose_in(node.term(), Command::LeaseExpire(expiry));
        expired.await.expect("applied");
        let (hub, mut task) = Hub::new(node, 1 << 20, false);
        task.slice_bytes = SMALL_SLICE_BYTES;
        let (watch, stream) = hub.open(None, Arc::default()).await.expect("a hub");
        let created = watch.create(in_full(newest + 1), Ok(Who::Anonymous), newest);
        created.await.expect("a hub");
        let mut events = 0;
        while task.step().await.expect("the store is readable") {}
        while events < LEASES as usize {
            assert!(task.send_next_slice().await.expect("the store is readable"));
            // This panics if the slice has sent nothing.
            events += responses(&stream)
                .map(|response| response.events.len())
                .sum::<usize>();
            task.step().await.expect("the store is readable");
        }
        assert_eq!(events, LEASES as usize);
    })
    .await;
}

#[tokio::test]
async fn a_watch_over_the_memory_budget_is_rejected() {
    with_member("watch-charged", async |node, _| {
        let (hub, mut task) = Hub::new(node, 1 << 20, false);
        let [account] = accounts(1 << 20);
        let (watch, stream) = hub.open(None, account.clone()).await.expect("a hub");
        let mut others = account.charge(Kind::Watches);
        for bytes in [1 << 20, 0] {
            others.set(bytes);
            let created = watch.create(in_full(0), Ok(Who::Anonymous), 1).await;
            created.expect("a hub");
        }
        task.step().await.expect("the store is readable");
        let received =
            responses(&stream).map(|response| (response.watch_id, response.cancel_reason));
        let refusal = (-1, reason(ApiError::TooManyRequests));
        assert_eq!(Vec::from_iter(received), [refusal, (0, String::new())]);
    })
    .await;
}

#[tokio::test]
async fn new_changes_have_priority_after_a_slow_slice() {
    with_member("watch-slow-slice", async |node, _| {
        put_names(node, 1).await;
        let (hub, mut task) = Hub::new(node, 1 << 20, false);
        let (watch, stream) = hub.open(None, Arc::default()).await.expect("a hub");
        let created = watch.create(in_full(2), Ok(Who::Anonymous), 2).await;
        created.expect("a hub");
        task.step().await.expect("the store is readable");
        put_names(node, CHANGES_PER_STEP + 1).await;
        task.next_slice += Duration::from_secs(3600);
        for has_history in [false, true] {
            let busy = task.step_and_send_next_slice().await;
            assert!(busy.expect("the store is readable"));
            assert_eq!(
                responses(&stream).any(|response| !response.events.is_empty()),
                has_history
            );
        }
    })
    .await;
}

#[tokio::test]
async fn previous_values_of_one_revision_are_bounded() {
    with_member("previous-bounded", async |node, _| {
        for key in [b"k1", b"k2", b"k3"] {
            single_member::put(node, key, 256 << 10).await;
        }
        let (mut tail, _) = node.tail();
        delete_names(node).await;
        let events = tail.read(1).expect("a short history")[0].events.clone();
        for (time, is_first_loaded) in [(Duration::MAX, true), (Duration::ZERO, false)] {
            let loading =
                PreviousValues::load(node.node().clone(), events.clone(), SLICE_BYTES, 1, time);
            let previous = loading.await.expect("readable").expect("no snapshot");
            let has_value: Vec<bool> = events
                .iter()
                .map(|event| previous.encode(event) != event.encoded())
                .collect();
            assert_eq!(has_value, [is_first_loaded, false, false]);
            assert_eq!(previous.incomplete, [events[0].revision()]);
        }
    })
    .await;
}

/// Another client holds the whole budget for events. The large deletion must wait, and must keep its previous values.
#[tokio::test]
async fn an_exhausted_budget_delays_only_large_responses_from_history() {
    with_member("watch-exhausted", async |node, _| {
        for key in [b"k1", b"k2"] {
            single_member::put(node, key, 256 << 10).await;
        }
        delete_names(node).await;
        put_names(node, 1).await;
        let newest = node.query_local(|machine| machine.store.revision());
        let [slow, client] = accounts(100 << 20);
        let mut unread = slow.charge(Kind::Events);
        unread.set(200 << 20);
        let (hub, mut task) = Hub::new(node, 1 << 20, false);
        let mut streams = Vec::new();
        for start_revision in [newest - 1, newest] {
            let opened = hub.open(Some(client.clone()), client.clone()).await;
            let (watch, stream) = opened.expect("a hub");
            let created = watch.create(in_full(start_revision), Ok(Who::Anonymous), newest);
            created.await.expect("a hub");
            streams.push(stream);
        }
        while task.step().await.expect("the store is readable") {}
        while task.send_next_slice().await.expect("the store is readable") {}
        let has_previous = |stream: &Responses| -> Vec<bool> {
            let events = responses(stream).flat_map(|response| response.events);
            events.map(|event| event.prev_kv.is_some()).collect()
        };
        assert!(has_previous(&streams[0]).is_empty());
        assert_eq!(has_previous(&streams[1]), [false]);

        drop(unread);
        let mut context = Context::from_waker(Waker::noop());
        assert!(streams[0].poll(&mut context, 0).is_pending());
        assert!(task.send_next_slice().await.expect("the store is readable"));
        assert_eq!(has_previous(&streams[0])[..2], [true, true]);
    })
    .await;
}

#[tokio::test]
async fn a_large_deletion_is_kept_until_its_previous_values_are_sent() {
    const KEYS: usize = MAX_SYNCED_PREVIOUS + 1;
    with_member("previous-kept", async |node, _| {
        put_names(node, KEYS).await;
        let (hub, mut task) = Hub::new(node, 1 << 20, false);
        let (watch, stream) = hub.open(None, Arc::default()).await.expect("a hub");
        let newest = node.query_local(|machine| machine.store.revision());
        watch
            .create(in_full(0), Ok(Who::Anonymous), newest)
            .await
            .expect("a hub");
        task.step().await.expect("the store is readable");
        delete_names(node).await;
        while task.step().await.expect("the store is readable") {}
        assert!(task.large_change.is_some());
        assert!(task.send_next_slice().await.expect("the store is readable"));
        assert!(!task.send_next_slice().await.expect("the store is readable"));
        assert!(task.large_change.is_none());
        assert_eq!(deletions_received(&stream), KEYS);
    })
    .await;
}

#[tokio::test]
async fn large_previous_values_are_loaded_as_history() {
    const KEYS: usize = (SLICE_BYTES >> 20) + 2;
    with_member("previous-large", async |node, _| {
        for number in 0..KEYS {
            single_member::put(node, format!("k{number}").as_bytes(), 1 << 20).await;
        }
        let (hub, mut task) = Hub::new(node, 1 << 20, false);
        let (watch, stream) = hub.open(None, Arc::default()).await.expect("a hub");
        let newest = node.query_local(|machine| machine.store.revision());
        let created = watch.create(in_full(0), Ok(Who::Anonymous), newest).await;
        created.expect("a hub");
        task.step().await.expect("the store is readable");
        delete_names(node).await;
        while task.step().await.expect("the store is readable") {}
        assert_eq!(deletions_received(&stream), 0);
        while task.send_next_slice().await.expect("the store is readable") {}
        let events = responses(&stream).flat_map(|response| response.events);
        assert_eq!(events.filter(|event| event.prev_kv.is_some()).count(), KEYS);
    })
    .await;
}

/// The range has more keys than a search may check. Its last change is followed by many slices of other keys.
#[tokio::test]
async fn quiet_watch_reads_only_the_history_with_its_events() {
    with_member("watch-quiet", async |node, _| {
        put_names(node, core::MAX_CHECKED_KEYS + 1).await;
        let last_change = node.machine().store.revision();
        for _ in 0..20 {
            single_member::put(node, b"busy", SMALL_SLICE_BYTES).await;
        }
        let compaction = Command::Compaction(CompactionRequest::at(last_change + 1));

        let slices_from = async |start| {
            let (hub, mut task) = Hub::new(node, 1 << 20, false);
            task.slice_bytes = SMALL_SLICE_BYTES;
            let (watch, _stream) = hub.open(None, Arc::default()).await.expect("a hub");
            watch
                .create(in_full(start), Ok(Who::Anonymous), last_change + 20)
                .await
                .expect("a hub");
            task.step().await.expect("the store is readable");

            let mut slices = 0;
            while task.send_next_slice().await.expect("the store is readable") {
                slices += 1;
            }
            assert_eq!(task.core.unsynced_count(), 0);
            slices
        };
        assert_eq!(slices_from(last_change + 1).await, 0);
        assert_eq!(slices_from(last_change).await, 1);
        node.propose(compaction, Caller::default())
            .await
            .expect("compacted");
        assert_eq!(slices_from(last_change + 1).await, 1);
    })
    .await;
}
