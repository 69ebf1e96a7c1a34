//! Members with outdated or foreign data: restored from a snapshot, or reverted to a disk image.

use std::collections::BTreeSet;

use kv_api::kvpb::{Attributes, ClusterMemberAttrSetRequest};
use kv_interfaces::Uptime;
use kv_state::machine::snapshot;
use kv_state::machine::snapshot::{ReadError, Status};

use super::*;
use crate::start::restore::Planned;

/// Restores member `number` of three from a snapshot. Returns the options to start it with.
fn restore(scratch: &Scratch, number: usize, snapshot: &[u8]) -> Options {
    let url = |number| format!("http://m{number}:1");
    let cluster: Vec<String> = (1..=3)
        .map(|number| format!("m{number}={}", url(number)))
        .collect();
    let mut options = scratch.options();
    options.data_dir.push(number.to_string());
    options.initial = InitialFlags {
        name: format!("m{number}"),
        cluster: InitialCluster::parse(&cluster.join(",")),
        advertise_peer_urls: Url::parse_list(&url(number)).expect("a URL"),
        ..InitialFlags::default()
    };
    let restore = Restore {
        data_dir: options.data_dir.clone(),
        wal_dir: None,
        initial: options.initial.clone(),
        skipped: 0,
    };
    let planned = restore.plan().expect("the directory is usable");
    let status = snapshot::status(&mut &snapshot[..]).expect("a valid snapshot");
    run(&planned, &status, &mut &snapshot[..]).expect("a valid snapshot");
    options
}

/// Restores a snapshot in kv's format.
fn run(planned: &Planned, status: &Status, source: &mut dyn io::Read) -> Result<(), ReadError> {
    planned.run_from(status, &mut |keep| snapshot::read(source, keep))
}

#[tokio::test]
async fn members_restored_from_one_snapshot_form_a_cluster() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut options = scratch.options();
    options.data_dir.push("old");
    let old = start(options).await;
    for number in 0..100 {
        put_at(&old, &format!("k{}", number % 10), &number.to_string()).await;
    }
    let snapshot = export(&old);
    put_at(&old, "late", "v").await;
    old.shutdown().await;

    let mut nodes = Vec::new();
    for number in 1..=3 {
        nodes.push(net.start(restore(&scratch, number, &snapshot)).await);
    }
    until("a leader", || nodes.iter().any(Node::is_leader)).await;
    for node in &nodes {
        node.read_index().await.expect("there is a quorum");
        assert_eq!(
            (get(node, "k9"), get(node, "late")),
            ("99".into(), "".into())
        );
        assert_eq!(node.machine().cluster.members().len(), 3);
        assert!(node.term() > 1);
    }
    assert_eq!(put_at(&nodes[0], "k9", "new").await, 102);
    until_equal(&nodes).await;

    let failed = nodes.remove(leader(&nodes).await);
    net.stop(failed).await;
    until("another leader", || nodes.iter().any(Node::is_leader)).await;
    assert_eq!(put_at(&nodes[1], "k9", "newer").await, 103);
    until_equal(&nodes).await;
    for node in nodes {
        net.stop(node).await;
    }
}

/// The command with which a member publishes its client URLs.
fn attributes(node: &Node) -> Command {
    let attributes = Attributes {
        name: "started".into(),
        client_urls: vec!["http://client:1".into()],
    };
    Command::ClusterMemberAttrSet(ClusterMemberAttrSetRequest {
        member_id: node.identity().member_id,
        member_attributes: Some(attributes),
    })
}

/// Publishes the client URLs of a member, as each does when it starts.
pub(super) async fn publish(node: &Node) {
    assert!(node.founded().await);
    let published = node.propose(attributes(node), Caller::member()).await;
    published.expect("there is a leader");
}

/// Two of three founders lose their data while the third is down. They found a new cluster with the same IDs.
#[tokio::test]
async fn two_clusters_that_were_founded_with_the_same_flags_do_not_mix() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let nodes = net.found(&scratch, 3).await;
    join_all(nodes.iter().map(publish)).await;
    put_at(&nodes[2], "k", "old").await;
    until_equal(&nodes).await;
    let (old, term) = (nodes[2].identity(), nodes[2].term());
    for node in nodes {
        net.stop(node).await;
    }

    let mut nodes = Vec::new();
    for number in 1..=2 {
        let mut options = founder(&scratch, number, 3);
        options.data_dir.push("empty");
        nodes.push(net.start(options).await);
    }
    join_all(nodes.iter().map(publish)).await;
    // Write to the new cluster. The older cluster would win an election if its log were the newer one.
    put_at(&nodes[0], "k", "new").await;
    let third = net.start(founder(&scratch, 3, 3)).await;
    assert_eq!(third.identity(), old);
    for _ in 0..2 {
        let elected = third.raft().trigger().elect(false).await;
        elected.expect("openraft is running");
    }
    // Advance the time by an hour for each call, because foreign members are reported at most once a minute.
    let hours = AtomicU64::new(1);
    let later = || {
        Uptime(Duration::from_secs(
            3600 * hours.fetch_add(1, Ordering::Relaxed),
        ))
    };
    let met = |node: &Node, ids: &Mutex<BTreeSet<u64>>| {
        let mut ids = ids.lock();
        ids.extend(node.peers().foreign.take_due(later()).unwrap_or_default());
        ids.len()
    };
    let (refusing, refused) = (Mutex::default(), Mutex::default());
    until("the old one is refused", || met(&third, &refusing) == 2).await;
    until("it refuses the others", || met(&nodes[0], &refused) == 1).await;
    until("the member campaigns", || third.term() > term).await;
    assert!(!third.has_leader());
    put_at(&nodes[1], "k", "newer").await;
    until_equal(&nodes).await;
    assert_eq!(
        (get(&nodes[0], "k"), get(&third, "k")),
        ("newer".into(), "old".into())
    );
    for node in nodes.into_iter().chain([third]) {
        net.stop(node).await;
    }
}

/// Copies the directory of a stopped member.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("readable");
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).expect("a copy");
        }
    }
}

#[tokio::test]
async fn member_with_outdated_data_stops_when_the_leader_connects() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found(&scratch, 3).await;
    put_at(&nodes[0], "k", "v").await;
    until_equal(&nodes).await;
    let image = scratch.path.join("image");
    net.stop(nodes.remove(0)).await;
    let options = founder(&scratch, 1, 3);
    copy(&options.data_dir, &image);

    // The member stays a follower, because only a leader records what it acknowledges.
    leader(&nodes).await;
    let mut patient = options.clone();
    long_election_timeout(&mut patient);
    nodes.push(net.start(patient).await);
    let revision = put_at(&nodes[0], "k", "w").await;
    until_equal(&nodes).await;
    let id = nodes[2].identity().member_id;
    let applied = nodes[2].status().applied;
    let remembers = |node: &Node| node.links().followed.acknowledged(id).0.index >= applied;
    until("the leader has the acknowledgement", || {
        nodes[..2].iter().any(remembers)
    })
    .await;
    net.stop(nodes.remove(2)).await;

    let (mut environment, reasons) = environment();
    environment.connect = Arc::new(net.clone());
    let older = Options {
        data_dir: image,
        ..options
    };
    let node = Node::start(older, environment)
        .await
        .expect("the member starts");
    net.0.lock().insert(id, node.clone());
    until("the member reports a fatal error", || {
        !reasons.lock().is_empty()
    })
    .await;
    assert!(reasons.lock()[0].contains("an older copy"), "{reasons:?}");
    assert!(put_at(&nodes[0], "k", "x").await > revision);
    assert_eq!(get(&node, "k"), "v", "it takes no entries");
    for node in nodes.into_iter().chain([node]) {
        net.stop(node).await;
    }
}

/// With the memory engine, only the log has to be kept.
#[tokio::test]
async fn member_with_its_log_and_an_empty_data_directory_is_not_outdated() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let with_log = |options: &mut Options| {
        options.wal_dir = Some(options.data_dir.with_extension("log"));
    };
    let mut nodes = net.found_with(&scratch, 3, with_log).await;
    join_all(nodes.iter().map(publish)).await;
    until_equal(&nodes).await;
    net.stop(nodes.remove(0)).await;
    let mut options = founder(&scratch, 1, 3);
    with_log(&mut options);
    std::fs::remove_dir_all(&options.data_dir).expect("a directory");
    nodes.push(net.start(options).await);
    publish(&nodes[2]).await;
    until_equal(&nodes).await;
    for node in nodes {
        net.stop(node).await;
    }
}

#[tokio::test]
async fn partly_restored_member_does_not_start() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    put_at(&node, "k", "v").await;
    let snapshot = export(&node);
    node.shutdown().await;
    drop(node);
    std::fs::remove_dir_all(&scratch.path).expect("a directory");

    let options = scratch.options();
    let restore = Restore {
        data_dir: options.data_dir.clone(),
        wal_dir: None,
        initial: options.initial.clone(),
        skipped: 0,
    };
    let planned = restore.plan().expect("the directory is usable");
    let status = snapshot::status(&mut &snapshot[..]).expect("a valid snapshot");
    let cut = &snapshot[..snapshot.len() - 300];
    assert!(run(&planned, &status, &mut &*cut).is_err());
    assert!(!scratch.path.exists(), "nothing is left behind");
    let dir = planned.open().expect("the directory is usable");
    let filled = planned.fill(&dir, &status, &mut |keep| {
        kv_state::machine::snapshot::read(&mut &*cut, keep)
    });
    assert!(filled.is_err());
    assert!(run(&planned, &status, &mut &*cut).is_err(), "it is in use");
    drop(dir);
    assert!(
        run(&planned, &status, &mut &*snapshot).is_err(),
        "it is not empty"
    );
    let reason = refusal(Node::start(options, environment().0).await);
    assert!(reason.contains("but the engine is empty"), "{reason}");
}

#[test]
fn failed_restore_does_not_block_the_next_attempt() {
    let scratch = Scratch::new();
    let data_dir = scratch.path.join("data");
    std::fs::create_dir(&scratch.path).expect("a directory");
    // A dangling symlink makes creating the directory fail.
    std::os::unix::fs::symlink("nowhere", &data_dir).expect("a link");
    let restore = Restore {
        data_dir,
        wal_dir: Some(scratch.path.join("log")),
        initial: scratch.options().initial,
        skipped: 0,
    };
    for _ in 0..2 {
        let planned = restore.clone().plan().expect("the directory is usable");
        assert!(run(&planned, &Status::default(), &mut io::empty()).is_err());
    }
}

#[test]
fn failed_restore_removes_only_its_own_files() {
    for existed in [false, true] {
        let scratch = Scratch::new();
        let data_dir = scratch.path.join("data");
        let log = scratch.path.join("log");
        let existing = if existed { &data_dir } else { &scratch.path };
        std::fs::create_dir_all(existing).expect("a directory");
        let restore = Restore {
            data_dir: data_dir.clone(),
            wal_dir: Some(log.clone()),
            initial: scratch.options().initial,
            skipped: 0,
        };

        let planned = restore.plan().expect("the directory is usable");
        let failed = planned.run_from(&Status::default(), &mut |_| {
            for dir in [&data_dir, &log] {
                std::fs::write(dir.join("member.key"), "secret").expect("a file");
            }
            Err(kv_interfaces::Fault::Stopped("interrupted".into()).into())
        });

        assert!(failed.is_err());
        for dir in [&data_dir, &log] {
            let entries = std::fs::read_dir(dir).expect("a directory").flatten();
            let names = Vec::from_iter(entries.map(|entry| entry.file_name()));
            assert_eq!(names, ["member.key"]);
        }
    }
}
