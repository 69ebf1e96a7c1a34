//! Members whose disks become full.

use kv_runtime::blocking::blocking;
use kv_storage::testing::sim_disk::SimDisk;

use super::*;

const DISK: u64 = 1 << 30;

async fn start_on(disk: &SimDisk, net: &Net, options: Options) -> Node {
    disk.set_capacity(Some(DISK));
    let (mut environment, _) = environment();
    environment.disk = Arc::new(disk.clone());
    environment.connect = Arc::new(net.clone());
    let node = Node::start(options, environment).await;
    let node = node.expect("the member starts");
    net.0.lock().insert(node.identity().member_id, node.clone());
    node
}

/// Lets files of other programs take all but `free` bytes of the disk.
fn leave_free(disk: &SimDisk, free: u64) {
    disk.set_others(0);
    let (all, _) = disk.free(Path::new("/")).expect("a size");
    disk.set_others(all - free);
}

async fn start_three(scratch: &Scratch, net: &Net) -> ([SimDisk; 3], Vec<Node>) {
    let disks = [1, 2, 3].map(SimDisk::new);
    let mut nodes = Vec::new();
    for (number, disk) in (1..).zip(&disks) {
        nodes.push(start_on(disk, net, founder(scratch, number, 3)).await);
    }
    (disks, nodes)
}

async fn leave_space_only_to_compact(disk: &SimDisk, node: &Node) {
    leave_free(disk, 0);
    until("the reserve is freed", || {
        node.is_disk_low() && node.free_space().free() > 0
    })
    .await;
    leave_free(disk, 19 << 20);
    until("little space", || node.free_space().deletion_room() == 0).await;
}

fn is_no_space(result: &Result<Reply, Error>) -> bool {
    matches!(result, Err(Error::Api(ApiError::NoSpace)))
}

/// The members with an alarm, as this member reports them.
fn alarms(node: &Node) -> Vec<u64> {
    let alarms = node.alarms();
    alarms.iter().map(|alarm| alarm.member_id).collect()
}

#[tokio::test]
async fn full_disk_rejects_writes_until_there_is_space() {
    let (disk, scratch) = (SimDisk::new(1), Scratch::new());
    let options = scratch.options(Kind::Sled);
    let node = start_on(&disk, &Net::default(), options).await;
    put_at(&node, "k", "v").await;

    leave_free(&disk, 0);
    let own = node.identity().member_id;
    until("the alarm", || alarms(&node) == [own]).await;
    let refused = node.propose(put("k", "w"), Caller::default()).await;
    assert!(is_no_space(&refused), "{refused:?}");
    assert_eq!(get(&node, "k"), "v");
    let long = Command::DeleteRange(DeleteRangeRequest {
        key: vec![b'k'; 1 << 20],
        ..DeleteRangeRequest::default()
    });
    let refused = node.propose(long, Caller::default()).await;
    assert!(is_no_space(&refused), "{refused:?}");
    let delete = Command::DeleteRange(DeleteRangeRequest {
        key: "k".into(),
        ..DeleteRangeRequest::default()
    });
    let deleted = node.propose(delete, Caller::default()).await;
    deleted.expect("deletions need no new space");
    let tables = node.tables().clone();
    let flushed = blocking(move || tables.flush()).await;
    flushed.expect("the reserve has space for the storage engine");

    disk.set_others(0);
    until("the end of the alarm", || alarms(&node).is_empty()).await;
    put_at(&node, "k", "w").await;
    node.shutdown().await;
}

#[tokio::test]
async fn deletions_leave_the_last_space_to_a_compaction() {
    let (disk, scratch) = (SimDisk::new(1), Scratch::new());
    let node = start_on(&disk, &Net::default(), scratch.options(Kind::Sled)).await;
    let revision = put_at(&node, "k", "v").await;
    leave_space_only_to_compact(&disk, &node).await;
    until("the alarm", || node.lacks_space()).await;
    for key in ["k", "missing"] {
        let delete = Command::DeleteRange(DeleteRangeRequest {
            key: key.into(),
            ..DeleteRangeRequest::default()
        });
        let refused = node.propose(delete, Caller::default()).await;
        let reason = refused.expect_err("rejected").to_string();
        assert!(reason.contains("not enough disk space"), "{reason}");
    }
    let change = Command::AuthUserDelete(Default::default());
    assert!(is_no_space(&node.propose(change, Caller::default()).await));
    let compaction = Command::Compaction(CompactionRequest {
        revision,
        ..CompactionRequest::default()
    });
    let compacted = node.propose(compaction, Caller::default()).await;
    compacted.expect("there is space for it");
    node.shutdown().await;
}

#[tokio::test]
async fn deletions_leave_the_last_space_of_a_majority_to_a_compaction() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (disks, nodes) = start_three(&scratch, &net).await;
    let revision = put_at(&nodes[0], "k", "v").await;
    for at in [1, 2] {
        assert!(nodes[0].has_space_to_delete(1));
        leave_space_only_to_compact(&disks[at], &nodes[at]).await;
        let id = nodes[at].identity().member_id;
        until("a ping", || nodes[0].peers().is_disk_low(id)).await;
    }
    until("deletions are rejected", || {
        !nodes[0].has_space_to_delete(1)
    })
    .await;
    let compaction = Command::Compaction(CompactionRequest {
        revision,
        ..CompactionRequest::default()
    });
    let compacted = nodes[0].propose(compaction, Caller::default()).await;
    compacted.expect("there is space for it");
    disks[1].set_others(0);
    until("deletions are accepted", || nodes[0].has_space_to_delete(1)).await;
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn member_starts_without_any_free_space() {
    let (disk, scratch) = (SimDisk::new(1), Scratch::new());
    let options = scratch.options(Kind::Sled);
    let node = start_on(&disk, &Net::default(), options.clone()).await;
    put_at(&node, "k", "v").await;
    node.shutdown().await;
    drop(node);
    // Other programs also take the reserve of disk space.
    disk.set_others(DISK);
    let node = start_on(&disk, &Net::default(), options).await;
    assert_eq!(get(&node, "k"), "v");
    node.shutdown().await;
}

#[tokio::test]
async fn alarm_for_the_quota_outlives_a_full_disk() {
    let (disk, scratch) = (SimDisk::new(1), Scratch::new());
    let node = start_on(&disk, &Net::default(), scratch.options(Kind::Sled)).await;
    let own = node.identity().member_id;
    node.raise_alarm(AlarmType::Nospace, own).await;
    leave_free(&disk, 0);
    until("a full disk", || node.lacks_space()).await;
    assert_eq!(alarms(&node), [own]);
    disk.set_others(0);
    until("free space", || !node.lacks_space()).await;
    assert_eq!(alarms(&node), [own]);
    node.shutdown().await;
}

#[tokio::test]
async fn cluster_writes_while_a_majority_has_disk_space() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (disks, nodes) = start_three(&scratch, &net).await;
    until("a leader", || nodes.iter().any(Node::is_leader)).await;
    let first = nodes.iter().position(Node::is_leader).expect("a leader");
    let (second, third) = ((first + 1) % 3, (first + 2) % 3);
    leave_free(&disks[first], 0);
    let others = [&nodes[second], &nodes[third]];
    until("another leader", || {
        others.iter().any(|node| node.is_leader())
    })
    .await;
    put_at(others[1], "k", "v").await;
    assert!(alarms(others[1]).is_empty());

    leave_free(&disks[second], 0);
    until("the alarms", || alarms(others[1]).len() == 2).await;
    let refused = others[1].propose(put("k", "w"), Caller::default()).await;
    assert!(is_no_space(&refused), "{refused:?}");

    disks[second].set_others(0);
    until("the end of the alarms", || alarms(others[1]).is_empty()).await;
    put_at(others[1], "k", "w").await;
    disks[first].set_others(0);
    until("all data", || get(&nodes[first], "k") == "w").await;
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn member_with_a_full_disk_purges_the_entries_that_no_running_member_needs() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let disks = [1, 2].map(SimDisk::new);
    let mut nodes = Vec::new();
    for (number, disk) in (1..).zip(&disks) {
        // The third member never starts.
        let mut options = founder(&scratch, number, 3);
        (options.engine, options.snapshot_count) = (Kind::Sled, 10);
        nodes.push(start_on(disk, &net, options).await);
    }
    // The leader is the harder case: it postpones the purge for the third member, and then gives up its leadership.
    let full = leader(&nodes).await;
    let (node, disk) = (&nodes[full], &disks[full]);
    for _ in 0..30 {
        put_at(node, "k", "v").await;
    }
    // Only entries in a snapshot can be purged, and a full disk has no space for one.
    let metrics = node.raft().data_metrics();
    until("a snapshot", || metrics.borrow_watched().snapshot.is_some()).await;
    assert_eq!(node.log_bounds().1, None);
    leave_free(disk, 0);
    until("the log is purged", || node.log_bounds().1.is_some()).await;
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn member_with_a_full_disk_neither_leads_nor_becomes_needed_for_the_quorum() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (disks, nodes) = start_three(&scratch, &net).await;
    join_all(nodes.iter().map(super::restore::publish)).await;
    let first = leader(&nodes).await;
    let (full, healthy) = ((first + 1) % 3, (first + 2) % 3);
    leave_free(&disks[full], 0);
    let (peers, clock) = (nodes[first].peers(), nodes[first].clock());
    let ids = [full, healthy].map(|at| nodes[at].identity().member_id);
    until("the leader knows both members", || {
        peers.is_disk_low(ids[0]) && ids.iter().all(|id| peers.is_settled(*id, clock.uptime()))
    })
    .await;

    let refused = nodes[first].transfer_leader(ids[0]).await;
    assert!(
        matches!(refused, Err(Error::Api(ApiError::BadLeaderTransferee))),
        "{refused:?}"
    );
    let refused = nodes[first].change_members(removal(&nodes[healthy])).await;
    assert!(
        matches!(refused, Err(Error::Api(ApiError::Unhealthy))),
        "{refused:?}"
    );
    let removed = nodes[first].change_members(removal(&nodes[full])).await;
    removed.expect("the others have space");
    for node in nodes {
        net.stop(node).await;
    }
}

/// Starts a member that has an index checkpoint, and a later tombstone that is compacted but not reclaimed yet.
async fn with_tombstone_after_the_checkpoint(disk: &SimDisk, scratch: &Scratch) -> Node {
    let mut options = scratch.options(Kind::Sled);
    options.checkpoint_records = 10;
    let node = start_on(disk, &Net::default(), options).await;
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

async fn reclaim_all_but_one_record(node: &Node) {
    until("the tombstone is deleted", || {
        node.reclaim_slice(usize::MAX);
        node.release_tombstones(usize::MAX);
        let store = &node.machine().store;
        !store.is_reclaiming() && store.records() == 1
    })
    .await;
}

#[tokio::test]
async fn compacted_tombstone_is_deleted_without_further_writes() {
    let (disk, scratch) = (SimDisk::new(1), Scratch::new());
    let node = with_tombstone_after_the_checkpoint(&disk, &scratch).await;
    reclaim_all_but_one_record(&node).await;
    assert!(node.machine().store.last_checkpoint().is_some());
    node.shutdown().await;
}

#[tokio::test]
async fn compacted_tombstone_is_deleted_if_no_checkpoint_fits() {
    let (disk, scratch) = (SimDisk::new(1), Scratch::new());
    let node = with_tombstone_after_the_checkpoint(&disk, &scratch).await;
    leave_free(&disk, 0);
    until("the reserve is freed", || {
        node.free_space().free() > 0 && node.is_disk_low()
    })
    .await;
    leave_free(&disk, 0);
    reclaim_all_but_one_record(&node).await;
    assert_eq!(node.machine().store.last_checkpoint(), None);
    disk.set_others(0);
    node.shutdown().await;
}

#[tokio::test]
async fn member_is_not_replaced_while_the_others_cannot_commit() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (disks, mut nodes) = start_three(&scratch, &net).await;
    put_at(&nodes[0], "k", "v").await;
    let at = leader(&nodes).await;
    let (first, full) = (nodes[at].clone(), (at + 1) % 3);
    leave_space_only_to_compact(&disks[full], &nodes[full]).await;
    leave_free(&disks[full], 8 << 20);
    until("a full disk", || nodes[full].free_space().is_full()).await;
    let gone = nodes.remove((at + 2) % 3);
    let id = gone.identity().member_id;
    net.stop(gone).await;
    let change = MemberChange {
        change: Some(Change::Replace(id)),
        new_id: 99,
        ..MemberChange::default()
    };
    until("silence", || !first.peers().is_active(id)).await;

    let replaced = tokio::time::timeout(2 * first.timing().election, first.lead_change(&change));
    assert!(!matches!(replaced.await, Ok(Ok(_))));
    assert!(first.raft().voter_ids().any(|voter| voter == id));
}
