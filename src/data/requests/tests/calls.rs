//! Proposals and reads on one member: their order, their limits, and slow tables.

use kv_runtime::testing::manual_clock::ManualClock;

use super::*;

#[tokio::test]
async fn slow_engine_blocks_writes_but_not_other_tasks() {
    let scratch = Scratch::new();
    let held = Arc::new(AtomicBool::new(true));
    let (mut environment, _) = environment();
    let disk = Held {
        flushes: held.clone(),
        ..Held::default()
    };
    environment.disk = Arc::new(disk.clone());
    let mut options = scratch.options();
    // A long election timeout lengthens the request timeout. The last put needs that, because it waits for all other
    // puts.
    options.timing.election = Duration::from_secs(10);
    let node = start_in(options, environment).await;
    let value = "v".repeat(1 << 20);
    let puts = (0..80).map(|key| node.propose(put(&key.to_string(), &value), Caller::default()));
    let full = async {
        let is_behind = || node.status().committed > node.status().applied;
        let is_full = || disk.is_stuck.load(Ordering::SeqCst) && !node.tables().has_capacity();
        until("writes wait for the engine", || is_full() && is_behind()).await;
        let start = Instant::now();
        // The applier runs on this thread. Yield, so that it tries to write to the full buffer.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        held.store(false, Ordering::SeqCst);
        assert!(
            start.elapsed() < Duration::from_secs(10),
            "the thread was blocked"
        );
    };
    let (answers, ()) = tokio::join!(join_all(puts), full);
    assert!(answers.iter().all(Result::is_ok));
    assert_eq!(live_keys(&node), 80);
    node.shutdown().await;
}

/// Runs `work` on a leader with lease 7 while its engine is blocked, so that it has committed more than it has applied.
async fn while_behind(held: &Arc<AtomicBool>, work: impl AsyncFnOnce(&DataService)) {
    let scratch = Scratch::new();
    let (mut environment, _) = environment();
    let disk = Held {
        flushes: held.clone(),
        ..Held::default()
    };
    environment.disk = Arc::new(disk.clone());
    let mut options = scratch.options();
    // A long election timeout also lengthens the request timeout for the puts that fill the write buffer.
    options.timing.election = Duration::from_secs(2);
    // The recent changes hold all of these puts, so that a test can look up their revisions.
    options.history_bytes = 64 << 20;
    let node = start_in(options, environment).await;
    let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 600 });
    let granted = node.propose(grant, Caller::default()).await;
    granted.expect("the member leads");
    held.store(true, Ordering::SeqCst);
    let value = "v".repeat(1 << 20);
    let puts = (0..40).map(|key| node.propose(put(&key.to_string(), &value), Caller::default()));
    let worked = async {
        // Until the engine is blocked, it keeps draining the write buffer.
        let is_stuck = || disk.is_stuck.load(Ordering::SeqCst);
        until("it is full", || is_stuck() && !node.tables().has_capacity()).await;
        let behind = || node.status().committed > node.status().applied;
        until("more is committed than applied", behind).await;
        work(&node).await;
        held.store(false, Ordering::SeqCst);
    };
    let (answers, ()) = tokio::join!(join_all(puts), worked);
    assert!(answers.iter().all(Result::is_ok));
    node.shutdown().await;
}

/// One stream may renew many leases, and each renewal must be handled in time.
#[tokio::test]
async fn a_leader_that_is_behind_renews_many_leases() {
    let held = Arc::new(AtomicBool::new(false));
    while_behind(&held, async |node| {
        let renewals = async {
            for _ in 0..50 {
                let renewed = node.renew_own(LeaseId(7)).await;
                assert_eq!(renewed.expect("the member leads"), 600);
            }
        };
        let renewed = tokio::time::timeout(Duration::from_secs(10), renewals).await;
        renewed.expect("answers in time");
        assert!(node.status().committed > node.status().applied);
    })
    .await;
}

#[tokio::test]
async fn forwarded_requests_are_read_while_many_wait_for_apply() {
    let held = Arc::new(AtomicBool::new(false));
    while_behind(&held, async |node| {
        let waiting = std::iter::repeat_n(Ask::TimeToLive(Default::default()), 2048);
        let asks = waiting.chain([Ask::ReadIndex(Default::default())]);
        let first = first_response(node, asks).await;
        assert_eq!(first.expect("a frame").expect("a response").0, 2048);
    })
    .await;
}

/// Other members may have applied and acknowledged what this leader has not applied yet.
#[tokio::test]
async fn a_watch_on_a_leader_that_is_behind_starts_after_what_was_committed() {
    let held = Arc::new(AtomicBool::new(false));
    while_behind(&held, async |node| {
        let request = node.arrival();
        let committed = node.status().committed;
        let mut later = std::pin::pin!(node.propose(put("later", ""), Caller::default()));
        assert!((&mut later).now_or_never().is_none());
        // Unlike a watch, a lease renewal does not wait until everything is applied.
        node.renew_own(LeaseId(7)).await.expect("the member leads");
        let mut start = std::pin::pin!(node.watch_start(request));
        let longer_than_a_lease = node.timing().election * 3 / 4;
        let early = tokio::time::timeout(longer_than_a_lease, &mut start).await;
        assert!(early.is_err(), "entries are not applied yet");
        held.store(false, Ordering::SeqCst);
        let start = start.await;
        let last = node.revision_at(committed);
        assert_eq!(start, last.expect("a change"));
        later.await.expect("the member leads");
        assert!(start < node.machine().store.revision());
    })
    .await;
}

#[tokio::test]
async fn lease_is_not_renewed_after_its_revocation() {
    let held = Arc::new(AtomicBool::new(false));
    while_behind(&held, async |node| {
        let revoke = Command::LeaseRevoke(LeaseRevokeRequest { id: 7 });
        let mut revoked = std::pin::pin!(node.propose(revoke, Caller::default()));
        assert!((&mut revoked).now_or_never().is_none());
        let renewed = async {
            let renewed = node.renew_own(LeaseId(7));
            held.store(false, Ordering::SeqCst);
            let lives = renewed.await.expect("the member leads") > 0;
            assert_eq!(lives, node.machine().lessor.exists(LeaseId(7)));
        };
        tokio::join!(revoked, renewed).0.expect("it existed");
    })
    .await;
}

#[tokio::test]
async fn requests_are_measured_as_etcd_measures_them() {
    let scratch = Scratch::new();
    let mut options = scratch.options();
    options.max_request_bytes = 1000;
    let node = start(options).await;
    let large = node.propose(put("k", &"v".repeat(1000)), Caller::default());
    assert!(matches!(
        large.await,
        Err(Error::Api(ApiError::RequestTooLarge))
    ));
    let user = Caller {
        who: Who::user("root", 3),
        ..Caller::default()
    };
    let fits = node.propose(put("k", &"v".repeat(900)), user).await;
    assert!(fits.is_ok(), "{fits:?}");
    node.shutdown().await;
}

/// Returns true while large proposals are pending.
fn has_long_proposals(node: &DataService) -> bool {
    node.account().used(kv_overload::Kind::Requests) > 0
}

#[tokio::test]
async fn a_cancelled_proposal_is_charged_until_it_leaves_the_queue() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    put_at(&node, "k", "v").await;
    let given_up = node.propose(put("k", &"v".repeat(100_000)), Caller::default());
    assert!(given_up.now_or_never().is_none());
    assert!(has_long_proposals(&node));
    until("it is freed", || !has_long_proposals(&node)).await;
    node.shutdown().await;
}

/// Puts with `ignore_value` rewrite stored values, which can be much larger than the request. Such a transaction must
/// not use up the capacity for other writes.
#[tokio::test]
async fn transaction_with_many_ignore_value_puts_leaves_capacity_for_others() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    let keep = |number: usize| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: number.to_string().into(),
            ignore_value: true,
            ..PutRequest::default()
        })),
    };
    let keep = Command::Txn(TxnRequest {
        success: (0..1000).map(keep).collect(),
        ..TxnRequest::default()
    });
    let mut keeping = Box::pin(node.propose(keep, Caller::default()));
    assert!((&mut keeping).now_or_never().is_none());
    put_at(&node, "k", &"v".repeat(100_000)).await;
    assert!(keeping.await.is_err(), "there is nothing to keep");
    node.shutdown().await;
}

#[tokio::test]
async fn put_does_not_wait_for_the_transactions_of_another_client() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    let before = put_at(&node, "k", "v").await;
    let with_previous = |key: u8| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            prev_kv: true,
            ..put_request(&key.to_string(), "v")
        })),
    };
    let txn = Command::Txn(TxnRequest {
        success: (0..20).map(with_previous).collect(),
        ..TxnRequest::default()
    });
    let mut calls = Vec::new();
    for _ in 0..300 {
        let call = node.propose(txn.clone(), Caller::default());
        let mut call = Box::pin(tokio::task::coop::unconstrained(call));
        assert!((&mut call).now_or_never().is_none());
        calls.push(call);
    }
    let [client] = kv_overload::testing::accounts(1 << 20);
    let mut memory = client.charge(kv_overload::Kind::Responses);
    let written = node.propose_for(put("k", "w"), Caller::default(), &mut memory);
    let Ok(Reply::Put(written)) = written.await else {
        panic!("the put has failed");
    };
    let revision = written.header.expect("a header").revision;
    assert!(revision <= before + 2, "{revision}");
    assert!(join_all(calls).await.iter().all(Result::is_ok));
    node.shutdown().await;
}

#[tokio::test]
async fn other_tasks_run_while_many_ranges_are_read() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    put_at(&node, "k", "v").await;
    let read = async |ranges: usize| {
        let range = RangeRequest {
            key: "k".into(),
            // A slow load of a value would move the next ones to another thread.
            count_only: true,
            ..RangeRequest::default()
        };
        let start = |_| RangeScan::start(&node.machine().store, &range).expect("readable");
        let scans = (0..ranges).map(start).collect();
        let mut memory = node.account().charge(kv_overload::Kind::Responses);
        node.read_ranges(scans, &mut memory).await
    };
    assert!(read(10).now_or_never().is_some());
    assert!(read(100).now_or_never().is_none());
    assert_eq!(read(100).await.expect("readable").len(), 100);
    node.shutdown().await;
}

#[tokio::test]
async fn few_reads_of_a_connection_run_before_another_task() {
    const READS: usize = 1000;
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    put_at(&node, "k", "v").await;
    let range = RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        keys_only: true,
        ..RangeRequest::default()
    };
    let read = async || {
        let scan = RangeScan::start(&node.machine().store, &range).expect("readable");
        let mut memory = node.account().charge(kv_overload::Kind::Responses);
        node.read_ranges(vec![scan], &mut memory).await
    };
    let mut reads: Vec<_> = (0..READS).map(|_| Box::pin(read())).collect();
    // The second round polls the waiting reads first, so that they get no permit that is released in that round.
    let mut round = || {
        let before = reads.len();
        reads.reverse();
        reads.retain_mut(|read| {
            tokio::task::coop::unconstrained(read)
                .now_or_never()
                .is_none()
        });
        before - reads.len()
    };
    assert_eq!(round(), 0, "a read yields before its first step");
    assert!((1..READS / 10).contains(&round()));
    drop(reads);
    node.shutdown().await;
}

#[tokio::test]
async fn only_long_responses_to_writes_wait_for_memory() {
    const KEYS: usize = 1000;
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    let puts = (0..KEYS).map(|number| put_op(&format!("{number:03}"), "v"));
    let puts = Command::Txn(TxnRequest {
        success: puts.collect(),
        ..TxnRequest::default()
    });
    node.propose(puts, Caller::default()).await.expect("stored");
    let [client, other] = kv_overload::testing::accounts(1 << 20);
    let mut others = other.charge(kv_overload::Kind::Responses);
    others.set(2 << 20);
    let unread = client.charge(kv_overload::Kind::Responses).unsent(64 << 10);
    let (node, client) = (&node, &client);
    let delete = |key: &str, range_end: &str| {
        let delete = Command::DeleteRange(DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            prev_kv: true,
        });
        Box::pin(async move {
            let mut memory = client.charge(kv_overload::Kind::Responses);
            node.propose_for(delete, Caller::default(), &mut memory)
                .await
        })
    };
    let previous = |reply| match reply {
        Ok(Reply::DeleteRange(response)) => response.prev_kvs.len(),
        reply => panic!("{reply:?}"),
    };
    assert_eq!(previous(delete("000", "010").await), 10);
    let mut long = delete("0", "a");
    assert!((&mut long).now_or_never().is_none());
    until("the keys are deleted", || live_keys(node) == 0).await;
    assert!((&mut long).now_or_never().is_none());
    drop((others, unread));
    assert_eq!(previous(long.await), KEYS - 10);
    node.shutdown().await;
}

#[tokio::test]
async fn a_member_over_its_quota_raises_the_alarm_before_it_answers() {
    let scratch = Scratch::new();
    let mut options = scratch.options();
    options.machine.quota = Quota::from_flag(1);
    let node = start(options).await;
    let refused = node.propose(put("k", "v"), Caller::default()).await;
    assert!(
        matches!(refused, Err(Error::Api(ApiError::NoSpace))),
        "{refused:?}"
    );
    assert!(node.machine().cluster.has_alarm(AlarmType::Nospace));
    assert_eq!(
        get(&node, "k"),
        "v",
        "the write that exceeded the quota was applied"
    );
    let refused = node.propose(put("k", "w"), Caller::default()).await;
    assert!(
        matches!(refused, Err(Error::Api(ApiError::NoSpace))),
        "{refused:?}"
    );
    assert_eq!(get(&node, "k"), "v");
    node.shutdown().await;
}

/// The test blocks reads of the tables until another task has run.
#[tokio::test]
async fn other_tasks_run_while_values_are_loaded() {
    let scratch = Scratch::new();
    let (mut environment, _) = environment();
    let held = Held::default();
    environment.disk = Arc::new(held.clone());
    let node = start_in(scratch.options(), environment).await;
    let hold = async || {
        let tables = node.tables().clone();
        let flushed = tokio::task::spawn_blocking(move || tables.flush()).await;
        flushed.expect("no panic").expect("flushed");
        held.reads.store(true, Ordering::SeqCst);
    };
    let mut revision = put_at(&node, "k", "new").await;
    // Fewer values are read on the calling thread.
    let count = kv_storage::tables::SLOW_READ_RECORDS;
    for number in 0..count {
        revision = put_at(&node, &format!("a{number}"), "old").await;
    }

    // A deletion with `prev_kv` needs the old values only for its response.
    hold().await;
    let delete = Command::DeleteRange(DeleteRangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        prev_kv: true,
    });
    let applied = async {
        until("a read waits", || held.has_reader.load(Ordering::SeqCst)).await;
        assert_eq!(node.machine().store.revision(), revision + 1);
        held.reads.store(false, Ordering::SeqCst);
    };
    let (reply, ()) = tokio::join!(node.propose(delete, Caller::default()), applied);
    let Ok(Reply::DeleteRange(reply)) = reply else {
        panic!("{reply:?}");
    };
    let old = reply.prev_kvs.iter().filter(|kv| kv.value == "old");
    assert_eq!(old.count(), count);

    // Applying the transaction needs the value. The value is not preloaded, as if another member had proposed the
    // entry.
    hold().await;
    let txn = txn_if("k", "new", put_op("done", "yes"));
    let committed = async {
        let is_waiting = || node.status().committed > node.status().applied;
        until("the transaction is committed", is_waiting).await;
        held.reads.store(false, Ordering::SeqCst);
    };
    let (applied, ()) = tokio::join!(node.propose_in(node.term(), txn), committed);
    applied.expect("it still leads");
    assert_eq!(get(&node, "done"), "yes");
    node.shutdown().await;
}

#[tokio::test]
async fn transactions_are_charged_with_their_decoded_size_while_they_are_queued() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    let empty = RequestOp {
        request: Some(Request::RequestTxn(TxnRequest::default())),
    };
    // The operations take 4 KB when they are encoded.
    let txn = Command::Txn(TxnRequest {
        success: vec![empty; 1000],
        ..Default::default()
    });
    let mut proposed = Box::pin(node.propose(txn, Caller::default()));
    assert!((&mut proposed).now_or_never().is_none());
    let charged = node.account().used(kv_overload::Kind::Requests);
    assert!(charged > 900 * size_of::<RequestOp>());
    proposed.await.expect("applied");
    node.shutdown().await;
}

#[tokio::test]
async fn loads_use_blocking_threads_for_as_long_as_a_slow_load_took() {
    let scratch = Scratch::new();
    let (mut environment, _) = environment();
    let clock = Arc::new(ManualClock::default());
    environment.clock = clock.clone();
    let node = start_in(scratch.options(), environment).await;
    let (client, thread) = (node.account(), || std::thread::current().id());
    assert_eq!(node.load(client, 1, thread).await, thread());
    let (took, slow) = (Duration::from_millis(5), clock.clone());
    node.load(client, 1, move || slow.advance(took)).await;
    assert_ne!(node.load(client, 1, thread).await, thread());
    assert_eq!(node.load(client, 0, thread).await, thread());
    clock.advance(took);
    assert_eq!(node.load(client, 1, thread).await, thread());
    node.shutdown().await;
}

#[tokio::test]
async fn responses_without_capacity_fail_and_the_write_is_applied() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    put_at(&node, "k", &"v".repeat(200_000)).await;
    let range = RequestOp {
        request: Some(Request::RequestRange(RangeRequest {
            key: "k".into(),
            ..Default::default()
        })),
    };
    let [client] = kv_overload::testing::accounts(10 << 20);
    let update = async |value: &str, ranges: usize| {
        let mut success = vec![range.clone(); ranges];
        success.push(put_op("k", value));
        let txn = Command::Txn(TxnRequest {
            success,
            ..Default::default()
        });
        let mut memory = client.charge(kv_overload::Kind::Responses);
        node.propose_for(txn, Caller::default(), &mut memory).await
    };
    let refused = update("new", 100).await.expect_err("there is no capacity");
    assert!(refused.to_string().contains("too large to return"));
    assert_eq!(get(&node, "k"), "new");
    let succeeded = kv_api::error::Succeeded::of(&refused.into()).expect("it has a revision");
    assert_eq!(
        succeeded.0,
        node.query_local(|machine| machine.store.revision())
    );
    assert!(update("newest", 100).await.is_ok());
    node.shutdown().await;
}

#[tokio::test]
async fn a_write_may_compare_more_than_a_thousand_values() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    let propose = |txn| node.propose(Command::Txn(txn), Caller::default());
    let puts = TxnRequest {
        success: (0..=1000)
            .map(|number| put_op(&format!("k{number:04}"), "v"))
            .collect(),
        ..TxnRequest::default()
    };
    propose(puts).await.expect("stored");
    let compare_until = |end: &str| TxnRequest {
        compare: vec![Compare {
            key: "k".into(),
            range_end: end.into(),
            target: CompareTarget::Value as i32,
            target_union: Some(TargetUnion::Value("v".into())),
            ..Compare::default()
        }],
        success: vec![put_op("done", "yes")],
        ..TxnRequest::default()
    };
    let reply = propose(compare_until("l")).await;
    assert!(matches!(reply, Ok(Reply::Txn(txn)) if txn.succeeded));
    node.shutdown().await;
}

#[tokio::test]
async fn permitted_renewal_from_a_member_with_older_roles_is_accepted() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 600 });
    node.propose(grant, Caller::default())
        .await
        .expect("granted");
    let (older, who) = (node.machine().auth.epoch() - 1, Caller::default().who);
    let renewed = node.renew_for(LeaseId(7), Some(older), &who);
    assert_eq!(renewed.await.expect("it is permitted"), 600);
    node.shutdown().await;
}
