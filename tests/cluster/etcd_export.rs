//! Tests of the export to etcd's formats. kv reads the files back here; `make test-compat SUITE=migration` gives them
//! to the real etcd.

use std::fs;
use std::process::Command as Process;

use kv_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseCheckpoint, LeaseGrantRequest, PutRequest,
};
use kv_api::kvpb::{LeaseCheckpointRequest, LeaseRecord, Membership, membership};
use kv_etcd_files::export::Export;
use kv_interfaces::tables::Memory;
use kv_state::machine::{Command, EntryContext, Machine, command};
use kv_storage::disk::is_bbolt;
use prost::Message;

use crate::harness::shell::{run, text};
use crate::harness::{Server, TempDir};

/// Runs shell commands in the directory of `server`, and returns their output.
fn shell(server: &Server, line: &str) -> String {
    let dir = server.data_dir().with_file_name("");
    let (dir, url) = (dir.display(), server.client_url());
    let setup = format!("cd {dir}; export ETCDCTL_ENDPOINTS={url} ETCDCTL_COMMAND_TIMEOUT=60s");
    text(&run(&format!("{setup}; {line}"), false))
}

/// Prints the data without the response headers, which depend on the term and the cluster.
const DATA: &str = "kv get '' --prefix -w fields | tail -n +5; kv endpoint hashkv; kv lease list; kv user get alice";

#[test]
fn an_export_has_the_writes_that_are_only_in_the_log() {
    let dir = TempDir::new("export-log");
    let mut server = Server::start(dir.path(), &["--bcrypt-cost=4"]);
    shell(&server, "kv put a 1; kv put b 1");
    server.stop();
    server.add_flag("--backend-batch-interval=1h".into());
    server.restart();
    // The transaction compares a value that must be loaded from the tables.
    let writes = r#"printf 'value("a") = "1"\n\nput a 2\n\n\n' | kv txn; kv del b; kv lease grant 900; kv user add alice:x"#;
    shell(&server, writes);
    let all = format!("{DATA}; kv member list");
    let before = shell(&server, &all);
    assert!(before.contains(r#""Value" : "2""#), "{before}");
    server.kill();

    let printed = shell(
        &server,
        "kv utl export --data-dir=data --to=out 2>/dev/null",
    );
    assert!(
        printed.contains("Exported revision 5: 1 keys, 1 leases, 1 users"),
        "{printed}"
    );
    // A copy of the tables has no log that the command would apply.
    let status = shell(
        &server,
        "cp -R data/member/snap tables; kv utl snapshot status tables/db -w fields",
    );
    assert!(
        status.contains(r#""Revision" : 3"#),
        "the source changed: {status}"
    );
    server.add_flag(format!("--data-dir={}/out", dir.path().display()));
    server.restart();
    assert_eq!(shell(&server, &all), before);
}

#[test]
#[ignore = "full set: needs other programs"]
fn a_rejected_export_writes_nothing() {
    let dir = TempDir::new("export-rejected");
    let mut server = Server::start(dir.path(), &[]);
    let export = |server: &Server, flags: &str| {
        shell(server, &format!("kv utl export --timeout=1ms {flags}"))
    };
    let rejected = |server: &Server, flags: &str, reason: &str| {
        let printed = export(server, flags);
        assert!(printed.contains(reason), "{printed}");
        assert!(!dir.path().join("out").exists());
    };
    rejected(
        &server,
        "--data-dir=data --to=out",
        "in use by another process",
    );
    let v2 = format!("{}/v2/keys/old", server.client_url());
    let put = Process::new("curl")
        .args(["-fsXPUT", &v2, "-dvalue=1"])
        .output();
    assert!(put.expect("curl").status.success());
    server.stop();
    rejected(&server, "--data-dir=data", "pass --to");
    rejected(&server, "--data-dir=missing --to=out", "no data of kv");
    rejected(
        &server,
        "--data-dir=data --wal-dir=missing --to=out",
        "pass the member's --wal-dir",
    );
    rejected(&server, "--data-dir=data --to=out", "pass --skip-v2");
    rejected(&server, "--data-dir=data --to=data --skip-v2", "not empty");
    assert!(!dir.path().join("missing").exists());

    // The files of an interrupted export are replaced.
    shell(
        &server,
        "mkdir -p out/export.part/member/snap; echo x >out/export.part/member/snap/db",
    );
    export(&server, "--data-dir=data --to=out --skip-v2");
    assert_eq!(
        shell(&server, "ls out out/member"),
        "out:\nmember\n\nout/member:\nsnap\nwal\n"
    );
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn a_snapshot_has_the_format_of_etcd_and_ignores_a_later_compaction() {
    let dir = TempDir::new("export-snapshot");
    let mut server = Server::start(dir.path(), &["--bcrypt-cost=4"]);
    // The large values come first, and exceed all buffers. So the server reads the other keys after the compaction.
    let large =
        "for i in $(seq 30); do head -c 1000000 /dev/zero | kv put large; done; kv del large";
    let small =
        "kv put a 1; kv put a 2; kv del a; kv put b 1; kv lease grant 900; kv user add alice:x";
    shell(
        &server,
        &format!("kv put old 1; kv put old 2; kv compaction 3; {large}; {small}"),
    );
    let before = shell(&server, DATA);
    let client = crate::harness::client::connect(&server.client_url()).await;
    let mut parts = client.maintenance().snapshot(None).await.expect("a stream");
    let compacted = shell(&server, "kv put b 2; kv compaction 39");
    assert!(compacted.contains("compacted revision"), "{compacted}");
    let mut file = Vec::new();
    while let Some(part) = parts.next().await.expect("a whole snapshot") {
        file.extend(part.blob);
    }
    assert!(is_bbolt(&file));
    fs::write(dir.path().join("saved.db"), file).expect("written");
    let status = shell(&server, "kv utl snapshot status saved.db -w json");
    assert!(
        status.contains(r#""revision":38,"totalKey":2,"#),
        "{status}"
    );
    server.stop();
    shell(
        &server,
        "rm -r data; kv utl snapshot restore saved.db --data-dir=data",
    );
    server.restart();
    assert_eq!(shell(&server, DATA), before);
}

#[test]
fn the_client_chooses_the_format_of_a_snapshot_before_the_server() {
    let saves = [
        "./etcdctl snapshot save s.db",
        "kv snapshot save s.db",
        "kv snapshot save s.db --format=etcd",
        "kv snapshot save s.db --format=kv",
    ];
    for (flags, wanted) in [
        (&[][..], [true, false, true, false]),
        (&["--snapshot-format=kv"], [false, false, true, false]),
    ] {
        let dir = TempDir::new("export-format");
        let server = Server::start(dir.path(), flags);
        shell(&server, "ln -s $(command -v kv) etcdctl");
        let found = saves.map(|save| {
            let shown = shell(&server, &format!("rm -f s.db; {save}"));
            is_bbolt(&fs::read(dir.path().join("s.db")).expect(&shown))
        });
        assert_eq!(found, wanted, "{flags:?}");
    }
}

/// Applies `commands` without reclaiming anything, and returns the database for etcd.
fn exported(commands: impl IntoIterator<Item = Command>) -> Vec<u8> {
    let view = Memory::default();
    let mut machine = Machine::restore(&view, &Default::default()).expect("empty tables");
    let membership = Membership {
        configs: vec![membership::Config { voters: vec![1] }],
        nodes: vec![membership::Node {
            id: 1,
            ..Default::default()
        }],
    };
    let first = EntryContext {
        index: 1,
        ..EntryContext::default()
    };
    let writes = machine.skip(first, Some(&membership), 0, 0);
    view.commit(&writes);
    for (index, command) in (2..).zip(commands) {
        let context = EntryContext {
            index,
            ..EntryContext::default()
        };
        let proposal = command::proposal(index, None, command, Default::default());
        let effect = machine.apply(context, &[proposal], None).expect("no fault");
        view.commit(&effect.writes);
    }
    let dir = TempDir::new("export-state");
    let export = Export {
        machine: &machine,
        view: &view,
        progress: &|_| Ok(()),
    };
    export.directories(1, dir.path()).expect("written");
    fs::read(dir.path().join("member/snap/db")).expect("a file")
}

#[test]
fn compacted_records_are_left_out_before_they_are_reclaimed() {
    let put = |key: &str, value: &str| {
        Command::Put(PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        })
    };
    let delete = |key: &str| {
        Command::DeleteRange(DeleteRangeRequest {
            key: key.into(),
            ..Default::default()
        })
    };
    let commands = [
        put("a", "overwritten"),
        put("a", "oldest"),
        put("deleted before", "1"),
        delete("deleted before"),
        put("deleted at", "dropped"),
        delete("deleted at"),
        put("a", "newest"),
        Command::Compaction(CompactionRequest {
            revision: 7,
            physical: false,
        }),
    ];
    let written = exported(commands);
    let written = String::from_utf8_lossy(&written);
    let texts = [
        "overwritten",
        "deleted before",
        "dropped",
        "oldest",
        "deleted at",
        "newest",
    ];
    assert_eq!(
        texts.map(|text| written.matches(text).count()),
        [0, 0, 0, 1, 1, 1]
    );
}

#[test]
fn lease_checkpoints_are_left_out() {
    let (id, ttl, remaining_ttl) = (0x1234_5678, 900, 10);
    let written = exported([
        Command::LeaseGrant(LeaseGrantRequest { id, ttl }),
        Command::LeaseCheckpoint(LeaseCheckpointRequest {
            generations: Vec::new(),
            checkpoints: vec![LeaseCheckpoint { id, remaining_ttl }],
        }),
    ]);
    let has = |remaining_ttl| {
        let record = LeaseRecord {
            id,
            ttl,
            remaining_ttl,
            generation: 0,
        }
        .encode_to_vec();
        written.windows(record.len()).any(|window| window == record)
    };
    assert!(has(0) && !has(remaining_ttl));
}

#[test]
fn a_cluster_is_exported_only_from_the_chosen_log() {
    let dir = TempDir::new("export-cluster");
    let mut server = Server::start(dir.path(), &[]);
    let added = shell(
        &server,
        "kv member add other --learner --peer-urls=http://127.0.0.1:1",
    );
    assert!(added.contains("added"), "{added}");
    server.stop();
    let export = "kv utl export --data-dir=data --to=out";
    for (flags, reason) in [
        ("", "--log-end=TERM:INDEX"),
        ("--log-end=1:1", "does not end at"),
    ] {
        let printed = shell(&server, &format!("{export} {flags}"));
        assert!(
            printed.contains(reason) && !dir.path().join("out").exists(),
            "{printed}"
        );
    }
    let end = format!(r"{export} --dry-run | sed -E 's/.*term ([0-9]+), index ([0-9]+)\./\1:\2/'");
    let printed = shell(&server, &format!("{export} --log-end=$({end})"));
    let members = fs::read_dir(dir.path().join("out")).expect(&printed);
    assert_eq!(members.count(), 2);
    assert!(
        printed.contains("--data-dir=out/default --name=default\n"),
        "{printed}"
    );
}
