//! Members whose disks become full.

use kv_storage::testing::sim_disk::SimDisk;

use super::*;

/// Free bytes that count as low, but are enough for the writes of a test.
pub(super) const LOW: u64 = 50 << 20;

pub(super) fn large_disk() -> SimDisk {
    let disk = SimDisk::new(1);
    disk.set_capacity(Some(1 << 30));
    disk
}

async fn start_on(disk: &SimDisk, net: &Net, options: Options) -> Node {
    let (mut environment, _) = environment();
    environment.disk = Arc::new(disk.clone());
    environment.connect = Arc::new(net.clone());
    let node = Node::start(options, environment).await;
    let node = node.expect("the member starts");
    net.0.lock().insert(node.identity().member_id, node.clone());
    node
}

/// Lets files of other programs take all but `free` bytes of the disk.
pub(super) fn leave_free(disk: &SimDisk, free: u64) {
    disk.set_others(0);
    let (all, _) = disk.free(Path::new("/")).expect("a size");
    disk.set_others(all - free);
}

async fn start_three(scratch: &Scratch, net: &Net) -> ([SimDisk; 3], Vec<Node>) {
    let disks = [(); 3].map(|()| large_disk());
    let mut nodes = Vec::new();
    for (number, disk) in (1..).zip(&disks) {
        nodes.push(start_on(disk, net, founder(scratch, number, 3)).await);
    }
    (disks, nodes)
}

async fn make_low(disk: &SimDisk, node: &Node) {
    leave_free(disk, LOW);
    until("a low disk", || node.is_disk_low()).await;
}

async fn make_space(disk: &SimDisk, node: &Node) {
    disk.set_others(0);
    until("free space", || !node.is_disk_low()).await;
}

fn delete(key: &'static str) -> Command {
    Command::DeleteRange(DeleteRangeRequest {
        key: key.into(),
        ..DeleteRangeRequest::default()
    })
}

fn is_no_space(result: &Result<Reply, Error>) -> bool {
    matches!(result, Err(Error::Api(ApiError::NoSpace)))
}

#[tokio::test]
async fn low_disk_rejects_writes_until_there_is_space() {
    let (disk, scratch) = (large_disk(), Scratch::new());
    let node = start_on(&disk, &Net::default(), scratch.options()).await;
    let revision = put_at(&node, "k", "v").await;

    make_low(&disk, &node).await;
    let refused = node.propose(put("k", "w"), Caller::default()).await;
    assert!(is_no_space(&refused), "{refused:?}");
    assert_eq!(get(&node, "k"), "v");
    until("the log is purged", || node.log_bounds().1.is_some()).await;
    let compaction = Command::Compaction(CompactionRequest {
        revision,
        ..CompactionRequest::default()
    });
    for command in [delete("k"), compaction] {
        let done = node.propose(command, Caller::default()).await;
        done.expect("it adds no data");
    }

    make_space(&disk, &node).await;
    until("writes are accepted", || !node.lacks_space()).await;
    put_at(&node, "k", "w").await;
    node.shutdown().await;
}

#[tokio::test]
async fn cluster_writes_while_a_majority_has_disk_space() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (disks, nodes) = start_three(&scratch, &net).await;
    let first = leader(&nodes).await;
    make_low(&disks[first], &nodes[first]).await;
    let others = [1, 2].map(|step| &nodes[(first + step) % 3]);
    until("another leader", || {
        others.iter().any(|node| node.is_leader()) && !nodes[first].is_leader()
    })
    .await;
    for node in &nodes {
        put_at(node, "k", "v").await;
        assert!(!node.rejects_writes_for_space());
    }
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn low_leader_rejects_forwarded_puts_and_takes_the_deletions_between_them() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (disks, nodes) = start_three(&scratch, &net).await;
    put_at(&nodes[0], "k", "v").await;
    let first = leader(&nodes).await;
    // The leader is the last, so that it finds no successor.
    for at in [1, 2, 3].map(|step| (first + step) % 3) {
        make_low(&disks[at], &nodes[at]).await;
    }
    let follower = &nodes[(first + 1) % 3];
    until("the follower knows", || follower.rejects_writes_for_space()).await;
    let commands = [put("new", "v"), delete("k"), put("new", "v")];
    let proposed = commands.map(|command| follower.propose(command, Caller::default()));
    let results = join_all(proposed).await;
    assert!(is_no_space(&results[0]), "{results:?}");
    assert!(results[1].is_ok(), "{results:?}");
    assert!(is_no_space(&results[2]), "{results:?}");
    let alone = follower.propose(put("new", "v"), Caller::default()).await;
    assert!(is_no_space(&alone), "{alone:?}");
    assert_eq!(follower.machine().store.live_keys(), 0);
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn leader_with_space_rejects_writes_while_its_followers_are_low() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let (disks, nodes) = start_three(&scratch, &net).await;
    let first = leader(&nodes).await;
    let (node, followers) = (&nodes[first], [1, 2].map(|step| (first + step) % 3));
    for at in followers {
        make_low(&disks[at], &nodes[at]).await;
    }
    until("writes are rejected", || node.lacks_space()).await;
    let refused = node.propose(put("k", "v"), Caller::default()).await;
    assert!(is_no_space(&refused), "{refused:?}");
    let deleted = node.propose(delete("k"), Caller::default()).await;
    deleted.expect("it adds no data");

    disks[followers[0]].set_others(0);
    until("writes are accepted", || !node.lacks_space()).await;
    put_at(node, "k", "v").await;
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
    leave_free(&disks[full], LOW);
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
