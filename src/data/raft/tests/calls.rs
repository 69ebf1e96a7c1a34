//! Proposals and reads on one member, and the purging of its log.

use super::*;

#[tokio::test]
async fn the_log_is_purged_behind_snapshots() {
    let scratch = Scratch::new();
    let mut options = scratch.options();
    options.snapshot_count = 50;
    options.snapshot_catchup_entries = 20;
    let node = start(options.clone()).await;
    let purged = |node: &Node| {
        let (last, purged) = node.log_bounds();
        (last.unwrap_or(0), purged.unwrap_or(0))
    };
    for number in 0..800 {
        put_at(&node, "k", &number.to_string()).await;
    }
    // The bound adds up the catch-up entries and the entries between two snapshots.
    let bound = 20 + 50;
    until("purged", || {
        let (last, purged) = purged(&node);
        last - purged <= bound
    })
    .await;
    let (last, purged_upto) = purged(&node);
    assert!(last >= 800 && purged_upto <= node.tables().flushed());
    node.shutdown().await;
    drop(node);

    let node = start(options).await;
    node.read_index().await.expect("a sole voter elects itself");
    assert_eq!(get(&node, "k"), "799");
    put_at(&node, "k", "more").await;
    node.shutdown().await;
}

#[test]
fn restart_purges_no_entries_that_the_engine_has_not_flushed() {
    let scratch = Scratch::new();
    let mut options = scratch.options();
    options.tables.interval = Duration::from_secs(3600);
    until_crash(async {
        let node = start(options.clone()).await;
        for number in 0..50 {
            put_at(&node, "k", &number.to_string()).await;
            if number == 25 {
                node.tables().flush().expect("flushed");
            }
        }
        assert!(node.tables().flushed() < 35, "the rest is only in the log");
    });
    until_crash(async {
        let node = start(options.clone()).await;
        let purged = || node.log_bounds().1.unwrap_or(0);
        let asked = node.raft().trigger().purge_log(u64::MAX).await;
        asked.expect("openraft is running");
        until("purged", || purged() > 20).await;
        assert!(purged() <= node.tables().flushed());
    });
    until_crash(async {
        let node = start(options).await;
        node.read_index().await.expect("a sole voter elects itself");
        assert_eq!(get(&node, "k"), "49");
    });
}

#[tokio::test]
async fn linearizable_read_on_a_sole_voter_waits_for_committed_entries() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    node.read_index().await.expect("a sole voter elects itself");
    // Simulate the moment after another voter was removed: that voter may have acknowledged writes that are not applied
    // here.
    let next = entry::log_id(node.term(), node.status().applied + 1);
    let mut log = LogStore {
        log: node.log().clone(),
    };
    log.save_committed(Some(next)).await.expect("noted");
    let mut read = Box::pin(node.read_index());
    assert!((&mut read).now_or_never().is_none());
    put_at(&node, "k", "v").await;
    read.await.expect("it is applied");
    node.shutdown().await;
}

#[tokio::test]
async fn concurrent_proposals_are_batched_and_each_gets_a_reply() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    let mut cursor = node.recent_changes().tip();
    let puts = (0..500).map(|number| {
        let node = node.clone();
        tokio::spawn(async move { put_at(&node, &format!("{number}"), "v").await })
    });
    let mut revisions = Vec::new();
    for put in puts.collect::<Vec<_>>() {
        revisions.push(put.await.expect("an answer"));
    }
    revisions.sort_unstable();
    assert_eq!(revisions, (2..502).collect::<Vec<i64>>());
    let last = node.status().last_index;
    assert!(last < 100, "500 puts in {last} entries");

    let mut seen = Vec::new();
    while seen.len() < 500 {
        node.recent_changes().wait(cursor).await;
        for change in node
            .recent_changes()
            .read(&mut cursor, 64)
            .expect("not behind")
        {
            assert!(change.revision <= node.machine().store.revision());
            seen.extend(change.events.iter().map(|event| event.kv.mod_revision));
        }
    }
    assert_eq!(seen, (2..502).collect::<Vec<i64>>());
    assert_eq!(node.applied().borrow().revision, 501);
    node.shutdown().await;
}

#[tokio::test]
async fn linearizable_reads_wait_until_the_leader_has_applied_its_own_entry() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    let reads: Vec<_> = (0..100)
        .map(|_| {
            let node = node.clone();
            tokio::spawn(async move { node.read_index().await })
        })
        .collect();
    for read in reads {
        read.await.expect("no panic").expect("a sole voter leads");
    }
    assert!(node.is_leader() && node.has_leader());
    assert!(
        node.read_index().now_or_never().is_some(),
        "nothing to wait for"
    );
    node.shutdown().await;
    let read = node.read_index().await;
    assert!(matches!(read, Err(Error::Api(ApiError::Stopped))));
}

#[tokio::test]
async fn an_entry_that_cannot_be_applied_is_fatal() {
    let scratch = Scratch::new();
    let (environment, reasons) = environment();
    let options = scratch.options();
    let node = Node::start(options, environment).await.expect("no fault");
    put_at(&node, "k", "v").await;
    let (waiter, answer) = oneshot::channel();
    let proposal = kvpb::Proposal::default();
    assert!(node.inject(Pending::new(proposal, waiter)));
    until("fatal", || !reasons.lock().is_empty()).await;
    assert!(reasons.lock()[0].contains("log entry"), "{reasons:?}");
    drop(answer);
}

#[tokio::test]
async fn raft_stopping_is_fatal_except_during_shutdown() {
    let scratch = Scratch::new();
    let (environment, reasons) = environment();
    let options = scratch.options();
    let node = Node::start(options.clone(), environment.clone())
        .await
        .expect("no fault");
    put_at(&node, "k", "v").await;
    node.shutdown().await;
    assert!(reasons.lock().is_empty(), "{reasons:?}");
    drop(node);

    let node = Node::start(options, environment).await.expect("no fault");
    node.raft().shutdown().await.expect("no panic");
    until("fatal", || !reasons.lock().is_empty()).await;
    assert!(
        reasons.lock()[0].contains("consensus stopped"),
        "{reasons:?}"
    );
}
