//! The quota, and the space that a compaction frees.

use kv_storage::testing::sim_disk::SimDisk;

use super::*;

#[tokio::test]
async fn member_over_its_quota_raises_the_alarm_without_local_writes() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = Vec::new();
    for number in 1..=3 {
        let mut options = founder(&scratch, number, 3);
        options.machine.quota = Quota::from_flag(i64::from(number == 1));
        nodes.push(net.start(options).await);
    }
    let full = nodes[0].identity().member_id;
    let _ = nodes[1].propose(put("k", "v"), Caller::default()).await;
    until("an alarm", || nodes[1].has_alarm(AlarmType::Nospace, full)).await;
    let alarms = nodes[1].machine().cluster.alarms(AlarmType::None as i32);
    assert_eq!(alarms.len(), 1, "{alarms:?}");
    for node in nodes {
        net.stop(node).await;
    }
}

/// Starts a member that has an index checkpoint, and a later tombstone that is compacted but not reclaimed yet.
async fn with_tombstone_after_the_checkpoint(disk: &SimDisk, scratch: &Scratch) -> DataService {
    let mut options = scratch.options();
    options.checkpoint_records = 10;
    let (mut environment, _) = environment();
    environment.disk = Arc::new(disk.clone());
    let node = start_in(options, environment).await;
    while node.machine().store.records() < 10 {
        put_at(&node, "k", "v").await;
    }
    until("a checkpoint", || {
        node.machine().store.last_checkpoint().is_some()
    })
    .await;
    let delete = Command::DeleteRange(DeleteRangeRequest {
        key: "k".into(),
        ..DeleteRangeRequest::default()
    });
    let deleted = node.propose(delete, Caller::default()).await;
    deleted.expect("deleted");
    let compaction = Command::Compaction(CompactionRequest {
        revision: put_at(&node, "other", "v").await,
        ..CompactionRequest::default()
    });
    let compacted = node.propose(compaction, Caller::default()).await;
    compacted.expect("compacted");
    node
}

async fn reclaim_all_but_one_record(node: &DataService) {
    until("the tombstone is deleted", || {
        reclaim_slice(node, usize::MAX);
        let store = &node.machine().store;
        !store.is_reclaiming() && store.records() == 1
    })
    .await;
}

#[tokio::test]
async fn compacted_tombstone_is_deleted_without_further_writes() {
    let (disk, scratch) = (SimDisk::new(1), Scratch::new());
    disk.set_capacity(Some(1 << 30));
    let node = with_tombstone_after_the_checkpoint(&disk, &scratch).await;
    reclaim_all_but_one_record(&node).await;
    assert!(node.machine().store.last_checkpoint().is_some());
    node.shutdown().await;
}
