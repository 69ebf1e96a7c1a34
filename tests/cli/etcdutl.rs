//! Tests of `etcdutl`: golden files in `tests/cli/transcripts/utl`, and servers that start from the data it restores.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command as Process, Stdio};
use std::sync::Arc;

use aws_lc_rs::digest;
use kv_api::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use kv_api::kvpb::{ClusterVersionSetRequest, Origin, Vote};
use kv_interfaces::tables;
use kv_interfaces::tables::{Memory, Table};
use kv_runtime::testing::transcript;
use kv_state::machine::snapshot::Export;
use kv_state::machine::{Command, EntryContext, Machine, Options, command};
use kv_storage::disk::RealDisk;
use kv_storage::tables::Tables;
use kv_storage::wal;
use kv_storage::wal::Wal;
use prost::Message;

use crate::harness::{Server, TempDir, binary};

/// Runs `etcdctl` or `etcdutl` (the first word is `ctl` or `utl`) in `dir`. Returns its output and exit code.
fn run(dir: &Path, words: &[&str]) -> String {
    // Invoked as `etcdctl` or `etcdutl`, the program prints the messages of etcd's tool.
    let name = format!("etcd{}", words[0]);
    let output = Process::new(binary())
        .arg0(name)
        .args(&words[1..])
        .current_dir(dir)
        .stdin(Stdio::null())
        .output()
        .expect("the program runs");
    let place = dir.canonicalize().expect("a directory");
    transcript::transcript_of(&output).replace(&place.display().to_string(), "<dir>")
}

/// Writes a snapshot of a member that has applied `steps`: `a=1`, `-a`, `compact=3`.
fn save(path: &Path, steps: &[&str]) {
    let engine = Memory::default();
    let mut machine = Machine::restore(&engine, &Options::default()).expect("empty tables");
    let version = ClusterVersionSetRequest {
        ver: "3.7.0".into(),
    };
    let commands = steps.iter().map(|step| match step.split_once('=') {
        Some(("compact", revision)) => Command::Compaction(CompactionRequest {
            revision: revision.parse().expect("a revision"),
            physical: false,
        }),
        Some((key, value)) => Command::Put(PutRequest {
            key: key.into(),
            value: value.into(),
            ..PutRequest::default()
        }),
        None => Command::DeleteRange(DeleteRangeRequest {
            key: step.trim_start_matches('-').into(),
            ..DeleteRangeRequest::default()
        }),
    });
    let commands = [Command::ClusterVersionSet(version)]
        .into_iter()
        .chain(commands);
    for (index, command) in (1..).zip(commands) {
        let context = EntryContext {
            index,
            term: 5,
            ..EntryContext::default()
        };
        let proposal = command::proposal(index, None, command, Origin::default());
        let effect = machine.apply(context, &[proposal], None).expect("no fault");
        engine.commit(&effect.writes);
    }
    let mut export = Export::begin(&machine);
    let mut bytes = Vec::new();
    while let Some(piece) = export.next(&engine).expect("more bytes") {
        bytes.extend_from_slice(&piece);
    }
    let digest = digest::digest(&digest::SHA256, &bytes);
    bytes.extend_from_slice(digest.as_ref());
    fs::write(path, bytes).expect("a writable file");
}

/// Describes a data directory: its member and cluster IDs, its log positions and the contents of its tables.
fn describe(data_dir: &Path) -> String {
    let nothing = |fault: &kv_interfaces::Fault| panic!("{fault}");
    let options = wal::Options::default();
    let log = Wal::open(
        Arc::new(RealDisk),
        &data_dir.join("member/wal"),
        options,
        Box::new(nothing),
    );
    let (log, found) = log.expect("a sound log");
    log.close().expect("a sound log");
    let vote = Vote::decode(found.vote.expect("a vote")).expect("a vote");
    let snap = data_dir.join("member/snap");
    let tables = Tables::open_offline(&snap).expect("sound tables");
    let machine = Machine::restore(&tables, &Options::default()).expect("sound tables");
    let mut sum = digest::Context::new(&digest::SHA256);
    for table in Table::ALL {
        for (key, value) in tables::whole_table(&tables, table).expect("readable") {
            sum.update(&[table as u8]);
            sum.update(&key);
            sum.update(&value);
        }
    }
    let members = machine.member_list();
    let members = members.iter().map(|member| {
        let urls = member.peer_urls.join(",");
        format!("  {:x} {} {urls}\n", member.id, member.name)
    });
    let applied = machine.applied().expect("an entry");
    format!(
        "member {:x} of cluster {:x}\n\
         applied {}.{}, purged {:?}, last {:?}, vote in term {}\n\
         revision {}, compacted {}, {} keys\n\
         tables {}, state {:x}\n{}",
        found.member_id,
        found.cluster_id,
        applied.term,
        applied.index,
        found.purged.map(|position| (position.term, position.index)),
        found.last.map(|position| (position.term, position.index)),
        vote.term,
        machine.store.revision(),
        machine.store.compacted(),
        machine.store.live_keys(),
        sum.finish().as_ref()[..8]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>(),
        machine.state_hash(),
        members.collect::<String>(),
    )
}

fn rewrite(path: &Path, change: impl FnOnce(&mut Vec<u8>)) -> String {
    let mut bytes = fs::read(path).expect("a file");
    change(&mut bytes);
    fs::write(path, bytes).expect("a writable file");
    String::new()
}

#[test]
fn commands_print_the_golden_texts() {
    transcript::replay("tests/cli/transcripts/utl", || {
        let dir = TempDir::new("utl");
        move |line| {
            let dir = dir.path();
            let words: Vec<&str> = line.split_whitespace().collect();
            let number = |at: usize| words[at].parse::<usize>().expect("a number");
            match words[0] {
                "save" => {
                    save(&dir.join(words[1]), &words[2..]);
                    String::new()
                }
                "etcdutl" => run(dir, &[&["utl"], &words[1..]].concat()),
                "describe" => describe(&dir.join(words[1])),
                "cut" => rewrite(&dir.join(words[1]), |bytes| {
                    bytes.truncate(bytes.len() - number(2));
                }),
                "flip" => rewrite(&dir.join(words[1]), |bytes| bytes[number(2)] ^= 1),
                "bbolt" => {
                    let mut page = vec![0; 4096 + 32];
                    page[16..20].copy_from_slice(&[0xED, 0xDA, 0x0C, 0xED]);
                    fs::write(dir.join(words[1]), page).expect("a writable file");
                    String::new()
                }
                "mkdir" => {
                    fs::create_dir_all(dir.join(words[1])).expect("a directory");
                    String::new()
                }
                "ls" => {
                    let entries = fs::read_dir(dir).expect("readable");
                    let name = |entry: fs::DirEntry| entry.file_name().into_string().expect("text");
                    let mut names: Vec<_> = entries
                        .map(|entry| name(entry.expect("readable")))
                        .collect();
                    names.sort();
                    names.join(" ")
                }
                other => panic!("no such command: {other}"),
            }
        }
    });
}

/// Asserts that `etcdutl` logs these messages with their fields, in this order. Other messages may be between them.
fn check_log(dir: &Path, words: &str, expected: &[&str]) {
    let output = Process::new(binary())
        .arg0("etcdutl")
        .args(words.split(' '))
        .current_dir(dir)
        .stdin(Stdio::null())
        .output()
        .expect("the program runs");
    let log = String::from_utf8_lossy(&output.stderr);
    let mut lines = log.lines();
    for message in expected {
        let end = format!("\t{message}");
        let found = lines.any(|line| line.ends_with(&end));
        assert!(found, "no {message:?} in its place:\n{log}");
    }
}

#[test]
fn log_messages_match_those_of_etcdutl() {
    let dir = TempDir::new("utl-log");
    let dir = dir.path();
    save(&dir.join("snap.db"), &["a=1"]);
    check_log(
        dir,
        "snapshot restore snap.db --bump-revision 1000 --mark-compacted",
        &[
            "Trimming membership information from the backend...",
            "bumping latest revision\t{\"latest-revision\": 2, \"bump-amount\": 1000, \"new-latest-revision\": 1002}",
            "marking revision compacted\t{\"revision\": 1002}",
        ],
    );
    check_log(
        dir,
        "migrate --data-dir default.etcd --target-version 3.5",
        &[
            "updated storage version\t{\"new-storage-version\": \"3.6.0\"}",
            "updated storage version\t{\"new-storage-version\": \"3.5.0\"}",
        ],
    );
}

fn ctl(server: &Server, words: &str) -> String {
    let endpoint = format!("--endpoints={}", server.client_url());
    let words: Vec<&str> = words.split_whitespace().collect();
    run(
        TempDir::new("utl").path(),
        &[&["ctl", &endpoint, "--command-timeout=60s"], &words[..]].concat(),
    )
}

/// Restores `file` into the data directory of a server that is not started yet.
fn restore(file: &Path, server: &Server, flags: &[&str]) -> String {
    let url = server.peer_url();
    let words = [
        "utl".into(),
        "snapshot".into(),
        "restore".into(),
        file.display().to_string(),
        format!("--data-dir={}", server.data_dir().display()),
        format!("--initial-cluster=default={url}"),
        format!("--initial-advertise-peer-urls={url}"),
    ];
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    run(TempDir::new("utl").path(), &[&words[..], flags].concat())
}

#[test]
fn a_restored_member_serves_what_was_saved() {
    let dir = TempDir::new("utl-restore");
    let file = dir.path().join("snap.db");
    let before = dir.path().join("before");
    fs::create_dir(&before).expect("a directory");
    let mut old = Server::start(&before, &[]);
    for words in ["put a 1", "put a 2", "put b 3", "lease grant 1000"] {
        assert!(!ctl(&old, words).contains('!'), "{words}");
    }
    let saved = ctl(&old, &format!("snapshot save {}", file.display()));
    assert!(saved.starts_with("Snapshot saved"), "{saved}");
    assert_eq!(ctl(&old, "put late 1"), "OK\n");
    let hash = ctl(&old, "endpoint hashkv --rev 4").replace(&old.client_url(), "");
    let leases = ctl(&old, "lease list");

    // The data directory of a running member is locked.
    let db = old.data_dir().join("member/snap/db");
    let db = db.to_string_lossy();
    let data = old.data_dir().display().to_string();
    for words in [&["hashkv", &db][..], &["defrag", "--data-dir", &data]] {
        let busy = run(dir.path(), &[&["utl", "--timeout=1ms"], words].concat());
        assert!(
            busy.starts_with("! panic: failed to open database\n"),
            "{busy}"
        );
        assert!(busy.contains("is in use by another process"), "{busy}");
        assert!(busy.ends_with("[2]\n"), "{busy}");
    }
    old.stop();

    let mut new = Server::prepare(dir.path(), &[]);
    assert_eq!(restore(&file, &new, &[]), "");
    new.restart();
    assert_eq!(ctl(&new, "get a --rev=2"), "a\n1\n");
    assert_eq!(ctl(&new, "get a --from-key"), "a\n2\nb\n3\n");
    let restored = ctl(&new, "endpoint hashkv --rev 4").replace(&new.client_url(), "");
    assert_eq!(restored, hash);
    assert_eq!(ctl(&new, "lease list"), leases);
    assert_eq!(ctl(&new, "put c 1"), "OK\n");
    // The restored data also survives a restart.
    new.stop();
    new.restart();
    assert_eq!(ctl(&new, "get c"), "c\n1\n");
    new.stop();

    // The offline commands also work on the database of a stopped member.
    let db = new.data_dir().join("member/snap/db");
    let status = run(
        dir.path(),
        &["utl", "snapshot", "status", &db.to_string_lossy()],
    );
    assert!(status.contains(", 5, 3, "), "{status}");
    let data = new.data_dir().display().to_string();
    assert_eq!(run(dir.path(), &["utl", "defrag", "--data-dir", &data]), "");
    new.restart();
    assert_eq!(ctl(&new, "get c"), "c\n1\n");
}

/// A member acknowledges a write once it is in the WAL, and writes it to the tables later.
#[test]
fn restore_includes_the_wal_of_a_crashed_member_or_warns() {
    let dir = TempDir::new("utl-crashed");
    let place = |name: &str| {
        let place = dir.path().join(name);
        fs::create_dir(&place).expect("a directory");
        place
    };
    let mut old = Server::start(&place("old"), &[]);
    assert_eq!(ctl(&old, "put a 1"), "OK\n");
    old.stop();
    // From now on, the tables are written only when the member stops cleanly.
    old.add_flag("--backend-batch-interval=1h".into());
    old.restart();
    assert_eq!(ctl(&old, "put a 2"), "OK\n");
    // The next entry records that the put is committed.
    assert_eq!(ctl(&old, "put b 1"), "OK\n");
    old.kill();

    let db = old.data_dir().join("member/snap/db");
    let restored = |name: &str| {
        let mut new = Server::prepare(&place(name), &[]);
        let output = restore(&db, &new, &["--skip-hash-check"]);
        new.restart();
        (output, ctl(&new, "get a"))
    };
    assert_eq!(restored("replayed").1, "a\n2\n");

    let wal = old.data_dir().join("member/wal");
    let elsewhere = dir.path().join("wal");
    fs::rename(&wal, &elsewhere).expect("a log");
    fs::write(&wal, "not a log").expect("a file");
    let (output, found) = restored("lacking");
    fs::remove_file(&wal).expect("a file");
    fs::rename(&elsewhere, &wal).expect("a log");
    assert!(
        output.starts_with("! Warning: the write-ahead log in "),
        "{output}"
    );
    assert!(
        output.contains("start and stop the member once"),
        "{output}"
    );
    // The warning is one line, and the exit code is 0.
    assert_eq!((output.lines().count(), &*found), (1, "a\n1\n"));

    old.restart();
    assert_eq!(ctl(&old, "get a"), "a\n2\n");
    old.stop();
    assert_eq!(restored("whole"), (String::new(), "a\n2\n".into()));
}

#[test]
fn bumped_restore_rejects_old_revisions_as_compacted() {
    let dir = TempDir::new("utl-bump");
    let file = dir.path().join("snap.db");
    save(&file, &["a=1", "a=2", "b=1", "-b"]);
    let mut server = Server::prepare(dir.path(), &[]);
    let bump = ["--bump-revision=1000", "--mark-compacted"];
    assert_eq!(restore(&file, &server, &bump), "");
    server.restart();
    let compacted = "! Error: etcdserver: mvcc: required revision has been compacted\n[1]\n";
    assert_eq!(ctl(&server, "get a"), "a\n2\n");
    assert_eq!(ctl(&server, "get a --rev=5"), compacted);
    assert_eq!(ctl(&server, "get a --rev=1005"), "a\n2\n");
    let watch = ctl(&server, "watch a --rev=3");
    assert!(
        watch.contains("required revision has been compacted"),
        "{watch}"
    );
    let put = ctl(&server, "put a 3 -w json");
    assert!(put.contains("\"revision\":1006,"), "{put}");
}

/// A server started on the remains of a killed restore must fail with an error, not serve part of the data.
#[test]
fn server_refuses_to_start_from_an_interrupted_restore() {
    let dir = TempDir::new("utl-killed");
    let file = dir.path().join("snap.db");
    let value = |key| "v".repeat(if key == 250 { 5 << 20 } else { 100_000 });
    let steps: Vec<String> = (0..500)
        .map(|key| format!("{key}={}", value(key)))
        .collect();
    let steps: Vec<&str> = steps.iter().map(String::as_str).collect();
    save(&file, &steps);
    let mut server = Server::prepare(dir.path(), &[]);
    let url = server.peer_url();
    // The kernel kills the restore when a file exceeds 4 MiB, the size of the log's files. The large value causes that.
    let restore = Process::new("sh")
        .args(["-c", r#"ulimit -c 0; ulimit -f 8192; exec "$0" "$@""#])
        .arg(binary())
        .args(["utl", "snapshot", "restore"])
        .arg(&file)
        .arg(format!("--data-dir={}", server.data_dir().display()))
        .arg(format!("--initial-cluster=default={url}"))
        .arg(format!("--initial-advertise-peer-urls={url}"))
        .output()
        .expect("the program runs");
    assert_eq!(restore.status.code(), None, "{restore:?}");
    server.spawn();
    let ended = server.wait_ready_or_end().expect_err("there is no member");
    assert_eq!(ended.code(), Some(1));
    let log = server.log();
    assert!(log.contains("but the engine is empty"), "{log}");

    let db = server.data_dir().join("member/snap/db");
    let status = run(
        dir.path(),
        &["utl", "snapshot", "status", &db.to_string_lossy()],
    );
    assert!(status.contains("they are incomplete"), "{status}");
}

#[test]
fn database_with_a_missing_record_is_rejected() {
    let dir = TempDir::new("utl-pair");
    save(&dir.path().join("snap.db"), &["a=1", "b=2"]);
    let restore = ["utl", "snapshot", "restore", "snap.db"];
    assert_eq!(run(dir.path(), &restore), "");
    let segment = dir
        .path()
        .join("default.etcd/member/snap/db/00000001.segment");
    let bytes = fs::read(&segment).expect("a segment");
    fs::write(&segment, &bytes[..bytes.len() - 20]).expect("a shorter segment");
    for words in [
        "snapshot status",
        "snapshot restore --skip-hash-check --data-dir new",
        "hashkv",
    ] {
        let words = ["utl"].into_iter().chain(words.split(' '));
        let words: Vec<&str> = words.chain(["default.etcd/member/snap/db"]).collect();
        let output = run(dir.path(), &words);
        assert!(
            output.contains("00000001.segment: it is truncated"),
            "{output}"
        );
    }
}
