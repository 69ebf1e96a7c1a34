//! A cluster restored from a snapshot must never exchange data with members of the earlier cluster that still have
//! their data.

use std::fs;
use std::path::Path;

use kv_api::etcdserverpb::MoveLeaderRequest;
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;

use crate::harness::cluster::{added, count, member_id, put, restore, same_everywhere, save};
use crate::harness::{Server, TempDir, eventually, initial_cluster};

/// The text that a member without a leader logs about members of another cluster.
const OTHER_CLUSTER: &str = "other members belong to another cluster";

/// Transfers leadership to a member. Each transfer also raises the term.
async fn move_leader_to(servers: &[Server], number: usize) {
    let target_id = member_id(&servers[number]).await.expect("it runs");
    let asked = async |server: &Server| {
        let mut maintenance = MaintenanceClient::new(server.channel());
        let moved = maintenance.move_leader(MoveLeaderRequest { target_id });
        moved.await.is_ok()
    };
    eventually("another leader", async || {
        for server in servers {
            if asked(server).await {
                return Some(());
            }
        }
        None
    })
    .await;
}

/// In the first round, the third member has the data from before the restore. In the second round, the same file is
/// restored again, and the third member has the data of the first restored cluster.
#[tokio::test]
#[ignore = "full set: slow"]
async fn an_old_member_does_not_undo_a_restore() {
    let dir = TempDir::new("restore-undone");
    let mut servers = Server::start_cluster(dir.path(), 3, &[]);
    eventually("a put", async || put(&servers[0], "saved").await.ok()).await;
    let file = dir.path().join("backup.db");
    let file = Path::to_str(&file).expect("a name in UTF-8");
    save(&servers[0], file);

    for _ in 0..2 {
        // Give the old cluster the higher term and the longer log, so that it would win an election.
        for number in [0, 2] {
            move_leader_to(&servers, number).await;
        }
        for n in 0..20 {
            let key = format!("lost-{n}");
            eventually("a put", async || put(&servers[2], &key).await.ok()).await;
        }
        servers.iter_mut().for_each(Server::kill);

        for number in 0..2 {
            restore(&servers, number, file);
            servers[number].spawn();
        }
        for n in 0..10 {
            let key = format!("kept-{n}");
            eventually("a put", async || put(&servers[0], &key).await.ok()).await;
        }
        servers[2].spawn();
        servers[2].logged(OTHER_CLUSTER).await;
        servers[0]
            .logged("refusing members of another cluster")
            .await;
        let revision = eventually("a put", async || put(&servers[1], "last").await.ok()).await;
        for server in &servers[..2] {
            assert_eq!(count(server).await.expect("an answer"), 12);
        }

        // Follow the advice in the log: delete the data and rejoin.
        servers[2].kill();
        fs::remove_dir_all(servers[2].data_dir()).expect("a directory");
        servers[2].add_flag("--initial-cluster-state=existing".into());
        servers[2].restart();
        same_everywhere(&servers, revision).await;
        assert_eq!(count(&servers[2]).await.expect("an answer"), 12);
    }

    // Restore one member while the others keep running.
    servers[0].kill();
    restore(&servers, 0, file);
    servers[0].spawn();
    servers[0].logged(OTHER_CLUSTER).await;
    assert_eq!(count(&servers[1]).await.expect("an answer"), 12);
}

/// The same backup is restored twice, and a member that joined the first restored cluster still runs.
#[tokio::test]
async fn a_member_of_another_cluster_does_not_stop_a_single_member() {
    let dir = TempDir::new("restored-twice");
    let mut servers = Server::start_cluster(dir.path(), 1, &[]);
    eventually("a put", async || put(&servers[0], "saved").await.ok()).await;
    let file = dir.path().join("backup.db");
    let file = Path::to_str(&file).expect("a name in UTF-8");
    save(&servers[0], file);
    servers[0].kill();
    restore(&servers, 0, file);
    servers[0].restart();
    let mut leftover = added(&dir, &servers, &[]).await;
    leftover.restart();
    eventually("a put", async || put(&leftover, "lost").await.ok()).await;

    servers[0].kill();
    restore(&servers, 0, file);
    servers[0].restart();
    servers[0]
        .logged("refusing members of another cluster")
        .await;
    eventually("a put", async || put(&servers[0], "kept").await.ok()).await;
    assert_eq!(count(&servers[0]).await.expect("an answer"), 2);
}

/// The restored copies have the names and peer URLs of the original cluster, so they connect to it.
#[tokio::test]
async fn running_cluster_rejects_restored_copies_of_its_members() {
    let dir = TempDir::new("restored-copies");
    let servers = Server::start_cluster(dir.path(), 3, &[]);
    eventually("a put", async || put(&servers[0], "saved").await.ok()).await;
    let file = dir.path().join("backup.db");
    let file = Path::to_str(&file).expect("a name in UTF-8");
    save(&servers[0], file);

    let copies = servers.iter().enumerate().map(|(number, server)| {
        let mut copy = Server::prepare_member(&dir.path().join("copies"), number, &[]);
        copy.set_advertised_peer_port(server.peer_port());
        copy.add_flag(initial_cluster(&servers));
        fs::create_dir(copy.data_dir()).expect("a directory");
        copy
    });
    let mut copies: Vec<Server> = copies.collect();
    for number in 1..3 {
        restore(&copies, number, file);
    }
    copies[1..].iter_mut().for_each(Server::spawn);
    servers[0]
        .logged("refusing members of another cluster")
        .await;
}
