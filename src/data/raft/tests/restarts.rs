//! Restarts after a crash or a shutdown: acknowledged writes survive, and damage is detected.

use kv_interfaces::tables::View;
use kv_storage::checkpoint::Writer;
use kv_storage::testing::sim_disk::SimDisk;

use super::*;
use crate::start::open::Opened;

#[tokio::test]
async fn acknowledged_writes_survive_a_restart() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    let mut leadership = node.leadership();
    let led = leadership
        .wait_for(|view| view.is_established)
        .await
        .expect("openraft is running");
    let first_term = led.term;
    drop(led);
    for number in 0..50 {
        assert_eq!(put_at(&node, "k", &number.to_string()).await, 2 + number);
    }
    let status = node.status();
    assert_eq!(status.id, 0x8e9e_05c5_2164_694d);
    assert_eq!(status.cluster_id, 0xcdf8_1819_4e3a_8c32);
    assert_eq!(status.leader, status.id);
    assert_eq!(status.applied, status.committed);
    assert!(status.term >= first_term && !status.is_learner);
    node.shutdown().await;
    let stopped = node.propose(put("k", "late"), Caller::default()).await;
    assert!(matches!(stopped, Err(Error::Api(ApiError::Stopped))));
    drop(node);

    let mut options = scratch.options();
    options.initial.name = "ignored on a restart".into();
    let node = start(options).await;
    node.read_index().await.expect("a sole voter elects itself");
    assert_eq!(get(&node, "k"), "49");
    assert_eq!(node.machine().store.revision(), 51);
    assert_eq!(node.identity().member_id, status.id);
    assert!(
        node.term() > status.term,
        "a restarted leader is elected again"
    );
    node.shutdown().await;
    drop(node);

    // With the memory engine only the log survives a restart, so none of it may be purged.
    let node = start(scratch.options()).await;
    node.read_index().await.expect("a sole voter elects itself");
    assert_eq!(get(&node, "k"), "49");
    node.shutdown().await;
}

#[tokio::test]
async fn force_new_cluster_accepts_a_founder_that_stopped_before_it_applied_an_entry() {
    // Columns: the founders, whether the log was created, and whether it has the first entry.
    for (members, has_log, has_entry) in [
        (1, false, false),
        (1, true, false),
        (3, true, false),
        (3, true, true),
    ] {
        let scratch = Scratch::new();
        let mut options = founder(&scratch, 1, members);
        if has_entry {
            start(options.clone()).await.shutdown().await;
        } else if has_log {
            let opened = Opened::open(&options, &environment().0).expect("a new directory");
            opened.log.close().expect("closed");
        }
        options.force_new_cluster = true;
        let node = start(options).await;
        assert_eq!(put_at(&node, "k", "v").await, 2);
        assert_eq!(node.cluster().members().len(), 1);
        node.shutdown().await;
    }
}

#[tokio::test]
async fn member_that_has_voted_ignores_the_initial_flags() {
    let scratch = Scratch::new();
    let options = scratch.options();
    let opened = Opened::open(&options, &environment().0).expect("a new directory");
    let identity = opened.identity;
    opened.log.close().expect("closed");
    drop(opened);

    // The member stopped before it received any entry, as a damaged member's replacement may.
    let mut others = options.clone();
    others.initial.token = "another".into();
    let refused = Opened::open(&others, &environment().0).err();
    let refused = refused.expect("refused").to_string();
    assert!(refused.contains("the flags describe member"), "{refused}");

    let opened = Opened::open(&options, &environment().0).expect("its own flags");
    let mut store = LogStore {
        log: opened.log.clone(),
    };
    let vote = entry::Vote::new(3, 7);
    store.save_vote(&vote).await.expect("no disk error");
    opened.log.close().expect("closed");
    drop((store, opened));

    let opened = Opened::open(&others, &environment().0).expect("the flags do not count");
    assert_eq!(opened.identity, identity);
    assert!(opened.plan.is_none(), "it waits for the others");
}

/// On the main thread, reading a lot of data would block responses and shutdown signals.
#[tokio::test]
async fn storage_is_opened_on_a_blocking_thread() {
    let scratch = Scratch::new();
    let held = Held::default();
    let (mut environment, _) = environment();
    environment.disk = Arc::new(held.clone());
    let node = Node::start(scratch.options(), environment).await;
    let opener = held.opener.get().expect("it was opened");
    assert_ne!(*opener, std::thread::current().id());
    node.expect("the member starts").shutdown().await;
}

#[tokio::test]
async fn canceled_start_releases_the_directory() {
    let scratch = Scratch::new();
    let options = scratch.options();
    let given_up = Node::start(options.clone(), environment().0);
    assert!(given_up.now_or_never().is_none());
    let node = loop {
        match Node::start(options.clone(), environment().0).await {
            Err(Fault::InUse(_)) => tokio::task::yield_now().await,
            started => break started.expect("the member starts"),
        }
    };
    assert_eq!(put_at(&node, "k", "v").await, 2);
    node.shutdown().await;
}

#[test]
fn acknowledged_writes_survive_a_crash() {
    let scratch = Scratch::new();
    let mut expected = 1;
    let options = scratch.options();
    for round in 0..3 {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime");
        runtime.block_on(async {
            let node = start(options.clone()).await;
            node.read_index().await.expect("a sole voter elects itself");
            assert_eq!(node.machine().store.revision(), expected);
            for number in 0..40 {
                let key = format!("{round}/{number}");
                expected = put_at(&node, &key, "v").await;
            }
            for number in 0..40 * (round + 1) {
                let key = format!("{}/{}", number / 40, number % 40);
                assert_eq!(get(&node, &key), "v", "{key}");
            }
        });
        // Nothing is shut down: every task dies with its runtime.
    }
}

#[test]
fn a_crash_is_followed_by_a_start_from_the_checkpoint() {
    let scratch = Scratch::new();
    let mut options = scratch.options();
    options.checkpoint_records = 10;
    let mut revision = 1;
    for round in 0..3 {
        let (environment, reasons) = environment();
        until_crash(async {
            let node = Node::start(options.clone(), environment).await;
            let node = node.expect("the member starts");
            node.read_index().await.expect("a sole voter elects itself");
            let store = |of: fn(&kv_state::mvcc::Store) -> Option<i64>| of(&node.machine().store);
            let found = store(kv_state::mvcc::Store::last_checkpoint);
            assert_eq!(found.is_some(), round > 0);
            assert_eq!(node.machine().store.revision(), revision);
            for number in 0..40 {
                put_at(&node, &format!("{round}/{number}"), "v").await;
            }
            until("a checkpoint", || {
                store(kv_state::mvcc::Store::last_checkpoint) > found
            })
            .await;
            revision = put_at(&node, &format!("{round}/tail"), "v").await;
            assert_eq!(live_keys(&node), 41 * (round + 1));
            for number in 0..40 * (round + 1) {
                let key = format!("{}/{}", number / 40, number % 40);
                assert_eq!(get(&node, &key), "v", "{key}");
            }
        });
        assert!(reasons.lock().is_empty(), "{:?}", reasons.lock());
    }
}

#[tokio::test]
async fn unfinished_compaction_does_not_block_checkpoints() {
    let scratch = Scratch::new();
    let mut options = scratch.options();
    options.checkpoint_records = 1;
    let node = start(options).await;
    // No task reclaims the compacted revisions in this test, so the compaction never finishes.
    let revision = put_at(&node, "first", "v").await;
    let compaction = Command::Compaction(CompactionRequest {
        revision,
        ..Default::default()
    });
    let compacted = node.propose(compaction, Caller::default()).await;
    assert!(matches!(compacted, Ok(Reply::Compaction(_))));
    let mut last = revision;
    for number in 0..40 {
        last = put_at(&node, &number.to_string(), "v").await;
    }
    until("a checkpoint", || {
        node.machine().store.last_checkpoint() >= Some(last)
    })
    .await;
}

/// Runs a member until it has a checkpoint, and shuts it down.
async fn with_checkpoint(options: &Options) -> u64 {
    let mut options = options.clone();
    options.checkpoint_records = 10;
    let node = start(options).await;
    for number in 0..40 {
        put_at(&node, &number.to_string(), "v").await;
    }
    node.shutdown().await;
    node.tables().id()
}

#[tokio::test]
async fn unusable_checkpoint_is_removed_without_data_loss() {
    let scratch = Scratch::new();
    let options = scratch.options();
    let snap = scratch.path.join("member/snap");
    let index = snap.join("index");
    let owner = with_checkpoint(&options).await;
    let sound = std::fs::read(&index).expect("written at the end");
    let writer = |owner, commits| {
        let writer = Writer::create(Arc::new(RealDisk), &snap);
        let mut writer = writer.expect("a file");
        writer.finish(owner, commits).expect("finished");
        writer.publish().expect("published");
    };
    let spoil: [&dyn Fn(); 4] = [
        &|| {
            let mut wrong = sound.clone();
            wrong[sound.len() / 2] ^= 1;
            std::fs::write(&index, wrong).expect("written");
        },
        &|| std::fs::write(&index, &sound[..sound.len() / 2]).expect("written"),
        &|| writer(7, 1),
        &|| writer(owner, 1 << 40),
    ];
    for spoil in spoil {
        spoil();
        let node = start(options.clone()).await;
        assert_eq!(node.machine().store.last_checkpoint(), None);
        assert!(!index.exists());
        assert_eq!(live_keys(&node), 40);
        node.shutdown().await;
    }
    std::fs::write(&index, &sound).expect("written");
    let node = start(options.clone()).await;
    assert!(node.machine().store.last_checkpoint().is_some());
    node.shutdown().await;
}

/// The key whose record [`damage_record`] damages.
const DAMAGED_KEY: &str = "20";

/// A transaction that puts `key` if the damaged key has its original value.
fn put_if_undamaged(key: &str) -> Command {
    txn_if(DAMAGED_KEY, "v", put_op(key, "v"))
}

/// Damages the value of [`DAMAGED_KEY`] in the files of a stopped member.
fn damage_record(options: &Options) {
    let tables = kv_storage::tables::Tables::open_offline(&options.data_dir.join("member/snap"))
        .expect("opened");
    let all = tables.scan(Table::Revisions, b"", None, 100);
    let (_, record) = &all.expect("readable")[20];
    let path = options.data_dir.join("member/snap/db/00000001.segment");
    let mut bytes = std::fs::read(&path).expect("a segment");
    let at = bytes.windows(record.len()).position(|part| part == record);
    bytes[at.expect("the record") + 5] ^= 1;
    std::fs::write(path, bytes).expect("written");
}

/// The transaction may have been acknowledged, so a local fault must not change its result.
#[test]
fn committed_entry_that_depends_on_a_damaged_record_stops_the_member() {
    let scratch = Scratch::new();
    let options = scratch.options();
    until_crash(with_checkpoint(&options));
    until_crash(async {
        let mut options = options.clone();
        options.tables.interval = Duration::from_secs(3600);
        let node = start(options).await;
        let done = node.propose(put_if_undamaged("before"), Caller::default());
        assert!(matches!(done.await, Ok(Reply::Txn(reply)) if reply.succeeded));
    });
    damage_record(&options);
    for force_new_cluster in [false, true] {
        until_crash(async {
            let options = Options {
                force_new_cluster,
                ..options.clone()
            };
            let (environment, reasons) = environment();
            // The entry is applied during the start if its commit was saved, and otherwise after it.
            let reason = match Node::start(options, environment).await {
                Err(fault) => fault.to_string(),
                Ok(_node) => {
                    until("it stops", || !reasons.lock().is_empty()).await;
                    reasons.lock()[0].clone()
                }
            };
            assert!(reason.contains("revision 22.0"), "{reason}");
        });
    }
}

#[tokio::test]
async fn missing_record_fails_a_replay_of_events_and_counts_as_damage() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    for key in ["a", "b", "c"] {
        put_at(&node, key, "v").await;
    }
    let (tables, mut batch) = (&**node.tables(), Writes::default());
    let records = tables
        .scan(Table::Revisions, b"", None, 9)
        .expect("readable");
    batch.delete(Table::Revisions, records[1].0.clone());
    tables.write(batch, node.status().applied);
    let next_after = |from| {
        let mut past = node.machine().store.past(from, 4).expect("not compacted");
        Some(past.read(tables, 9, 1 << 20).ok()??.1)
    };
    assert_eq!([2, 3, 4].map(next_after), [Some(3), None, Some(5)]);
    assert!(tables.damage().is_some());
    node.shutdown().await;
}

/// A member that has published, and then restarts without the incarnation, is rejected as foreign forever.
#[tokio::test]
async fn member_whose_log_has_failed_must_not_publish() {
    let (scratch, disk) = (Scratch::new(), SimDisk::new(1));
    let net = Net::default();
    let node = net
        .start_on(Arc::new(disk.clone()), scratch.options())
        .await;
    assert!(node.founded().await);
    disk.cut_power();
    assert!(
        node.propose(put("k", "v"), Caller::default())
            .await
            .is_err()
    );
    assert!(!node.founded().await);
}
