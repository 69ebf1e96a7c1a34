//! After a bit flip in any file of a member, the member never serves wrong data.
//!
//! A member is filled with data, then stopped or killed. Each flip is made on a copy of its data directory. The member
//! may refuse to start, fail the reads that reach the damage, or not notice it if the bit was unused.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::lease_client::LeaseClient;
use kv_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
};
use kv_api::mvccpb::KeyValue;
use tonic::Status;
use tonic::transport::Channel;

use crate::harness::cluster::same_everywhere;
use crate::harness::files::files_below;
use crate::harness::shell::Fixture;
use crate::harness::{
    Server, TempDir, block_on, eventually, inject_delay_async, scaled, test_seed,
};

const KEYS: usize = 150;
const WRITES: usize = 1500;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Harmless,
    Refused,
    ReadFailed,
    WrongData,
}

/// Writes values of several sizes, deletions and leases, and compacts part of the history.
async fn load(channel: Channel) {
    let mut kv = KvClient::new(channel.clone());
    let mut leases = LeaseClient::new(channel);
    let lease = leases
        .lease_grant(LeaseGrantRequest { ttl: 36_000, id: 7 })
        .await
        .expect("a lease")
        .into_inner()
        .id;
    for write in 0..WRITES {
        let key = format!("key/{:04}", fastrand::usize(..KEYS)).into_bytes();
        if write % 20 == 19 {
            let request = DeleteRangeRequest {
                key,
                ..Default::default()
            };
            kv.delete_range(request).await.expect("a deletion");
            continue;
        }
        let size = [10, 100, 1000, 6000][fastrand::usize(..4)];
        let letters = std::iter::repeat_with(|| fastrand::alphanumeric() as u8);
        let request = PutRequest {
            key,
            value: letters.take(size).collect(),
            lease: if write % 7 == 0 { lease } else { 0 },
            ..Default::default()
        };
        kv.put(request).await.expect("a put");
        if write == WRITES / 2 {
            let request = CompactionRequest {
                revision: write as i64 / 2,
                physical: true,
            };
            kv.compact(request).await.expect("a compaction");
        }
    }
}

/// Reads all keys at the current revision and at an older one.
async fn read_all(channel: Channel) -> Result<Vec<Vec<KeyValue>>, Status> {
    let mut kv = KvClient::new(channel);
    let mut found = Vec::new();
    for revision in [0, WRITES as i64 / 2] {
        let request = RangeRequest {
            key: b"k".into(),
            range_end: b"l".into(),
            revision,
            ..Default::default()
        };
        let call = tokio::time::timeout(Duration::from_secs(20), kv.range(request));
        let answer = call
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer")));
        found.push(answer?.into_inner().kvs);
    }
    Ok(found)
}

fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    let copied = Command::new("cp")
        .args(["-a", "--sparse=always"])
        .args([from, to])
        .status();
    assert!(copied.expect("cp runs").success());
}

/// Groups the non-empty files by kind: WAL segments are one group, and each kind of engine file is another.
fn kinds(dir: &Path) -> BTreeMap<PathBuf, Vec<PathBuf>> {
    let mut kinds: BTreeMap<PathBuf, Vec<PathBuf>> = BTreeMap::new();
    for path in files_below(dir) {
        if fs::metadata(&path).is_ok_and(|metadata| metadata.len() > 0) {
            let parent = path.parent().unwrap_or(dir).to_path_buf();
            let alone = parent.ends_with("snap") || parent.ends_with("db");
            let kind = if alone { path.clone() } else { parent };
            kinds.entry(kind).or_default().push(path);
        }
    }
    kinds
}

/// Flips one bit in a random file of a random kind, not in the zeros at its end. Returns a description of the flip.
fn flip(dir: &Path) -> String {
    let kinds = kinds(dir);
    let kind = fastrand::usize(..kinds.len());
    let files = kinds.values().nth(kind).expect("a kind of file");
    let path = &files[fastrand::usize(..files.len())];
    let bytes = fs::read(path).expect("a readable file");
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1;
    let (offset, bit) = (fastrand::usize(..end), fastrand::u8(..8));
    let file = fs::File::options().write(true).open(path);
    let file = file.expect("a file to damage");
    file.write_all_at(&[bytes[offset] ^ 1 << bit], offset as u64)
        .expect("a writable file");
    let name = path.strip_prefix(dir).unwrap_or(path);
    format!("bit {bit} at {offset} of {}", name.display())
}

fn try_flip(saved: &Path, dir: &Path, expected: &[Vec<KeyValue>]) -> (Outcome, String) {
    let mut server = Server::prepare(dir, &[]);
    copy(saved, &server.data_dir());
    let what = flip(&server.data_dir());
    server.spawn();
    if let Err(status) = server.wait_ready_or_end() {
        assert!(!status.success(), "{what}: ended as if all were well");
        return (Outcome::Refused, what);
    }
    let found = block_on(async { read_all(server.channel()).await });
    let outcome = match found {
        Err(_) => Outcome::ReadFailed,
        Ok(found) if found == expected => Outcome::Harmless,
        Ok(_) => Outcome::WrongData,
    };
    (outcome, what)
}

#[test]
#[ignore = "full set: slow"]
fn flipped_bits_are_never_served() {
    let flips = scaled(16);
    println!("{flips} flips");
    fastrand::seed(test_seed());
    let dir = TempDir::new("flips");
    for part in ["whole", "flipped"] {
        fs::create_dir_all(dir.path().join(part)).expect("a directory");
    }
    let mut server = Server::start(
        &dir.path().join("whole"),
        &["--snapshot-count=200", "--index-checkpoint-records=100"],
    );
    block_on(async { load(server.channel()).await });
    let expected = block_on(async { read_all(server.channel()).await }).expect("an answer");
    let (killed, stopped) = (dir.path().join("killed"), dir.path().join("stopped"));
    server.kill();
    copy(&server.data_dir(), &killed);
    server.restart();
    server.stop();
    copy(&server.data_dir(), &stopped);
    let mut outcomes: BTreeMap<Outcome, usize> = BTreeMap::new();
    for round in 0..flips {
        let saved = if round % 2 == 0 { &killed } else { &stopped };
        let (outcome, what) = try_flip(saved, &dir.path().join("flipped"), &expected);
        assert_ne!(outcome, Outcome::WrongData, "wrong data was served: {what}");
        *outcomes.entry(outcome).or_default() += 1;
    }
    println!("{flips} flips: {outcomes:?}");
}

/// Writes a checkpoint at each stop, so that the next start does not read the records.
pub(super) const CHECKPOINTS: &[&str] = &["--index-checkpoint-records=1", "--snapshot-count=20"];

/// Returns random bytes, which compression leaves as they are.
fn value_of(key: u8, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    fastrand::Rng::with_seed(key.into()).fill(&mut value);
    value
}

pub(super) async fn put(server: &Server, key: u8, bytes: usize) -> Result<(), Status> {
    let request = PutRequest {
        key: vec![key],
        value: value_of(key, bytes),
        ..PutRequest::default()
    };
    KvClient::new(server.channel()).put(request).await.map(drop)
}

pub(super) async fn get(server: &Server, key: u8) -> Result<Vec<u8>, Status> {
    let request = RangeRequest {
        key: vec![key],
        ..RangeRequest::default()
    };
    let found = KvClient::new(server.channel()).range(request).await?;
    Ok(found.into_inner().kvs[0].value.to_vec())
}

/// Writes the keys 0 to 99, stops the member, and flips a bit of key 50's value in its files.
async fn damage_value(server: &mut Server) {
    for key in 0..100 {
        put(server, key, 4000).await.expect("a put");
    }
    server.stop();
    flip_value(&server.data_dir(), 50);
}

pub(super) fn flip_value(data_dir: &Path, key: u8) {
    let part = &value_of(key, 4000)[1000..1032];
    let files = files_below(&data_dir.join("member/snap"));
    for path in files {
        let mut bytes = fs::read(&path).expect("a readable file");
        while let Some(at) = bytes.windows(part.len()).position(|window| window == part) {
            bytes[at] ^= 1;
            fs::write(&path, &bytes).expect("a writable file");
        }
    }
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn damaged_record_of_a_sole_member_blocks_no_other_key() {
    for flags in [CHECKPOINTS, &[]] {
        check_damaged_record(flags).await;
    }
}

async fn check_damaged_record(flags: &[&str]) {
    let dir = TempDir::new("damaged-alone");
    let mut server = Server::start(dir.path(), flags);
    damage_value(&mut server).await;
    for _ in 0..2 {
        server.restart();
        let failed = get(&server, 50).await.expect_err("it is damaged");
        assert!(failed.message().contains("member/snap"), "{failed}");
        let keep_value = PutRequest {
            key: vec![50],
            ignore_value: true,
            ..PutRequest::default()
        };
        let kept = KvClient::new(server.channel()).put(keep_value).await;
        kept.expect_err("it depends on the damaged value");
        for key in (0..100).filter(|key| *key != 50) {
            let found = get(&server, key).await.expect("another record");
            assert_eq!(found, value_of(key, 4000));
            put(&server, key, 4000).await.expect("a put");
        }
        let probe = TcpStream::connect(("127.0.0.1", server.client_port()));
        let mut probe = probe.expect("a connection");
        probe
            .write_all(b"GET /health HTTP/1.0\r\n\r\n")
            .expect("sent");
        let health = std::io::read_to_string(probe).expect("a response");
        assert!(health.contains("DAMAGED"), "{health}");
        server.stop();
    }
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn damaged_record_is_repaired_once_the_others_have_a_quorum() {
    let dir = TempDir::new("damaged-needed");
    let mut servers = Server::start_cluster(dir.path(), 3, CHECKPOINTS);
    let [healthy, damaged, away] = &mut servers[..] else {
        panic!("three members");
    };
    away.stop();
    damage_value(damaged).await;
    damaged.restart();
    get(damaged, 50).await.expect_err("it is damaged");
    eventually("a put", async || put(healthy, 0, 1).await.is_ok()).await;
    assert!(!damaged.log().contains("restarting this member"));

    away.restart();
    let repaired = eventually("a repair", async || get(damaged, 50).await.ok()).await;
    assert_eq!(repaired, value_of(50, 4000));
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn doctor_reports_damage_on_two_members_and_the_quorum_stays() {
    let mut cluster = Fixture::with_flags(3, CHECKPOINTS);
    for key in 0..100 {
        eventually("a put", async || put(&cluster.servers[0], key, 4000).await).await;
    }
    same_everywhere(&cluster.servers, 101).await;
    for (server, key) in cluster.servers.iter_mut().zip([50, 60]) {
        server.stop();
        flip_value(&server.data_dir(), key);
        server.restart();
    }
    cluster.check(&[("kv doctor", 1, "has damaged data")]);
    // A damaged member considers a repair each second.
    for _ in 0..20 {
        eventually("a put", async || put(&cluster.servers[2], 0, 1).await).await;
        inject_delay_async(std::time::Duration::from_millis(200)).await;
    }
}

/// Flips a bit in the directory of the first block of records.
fn flip_directory(data_dir: &Path) {
    let path = data_dir.join("member/snap/db/00000001.segment");
    let mut bytes = fs::read(&path).expect("a segment");
    bytes[10] ^= 1;
    fs::write(path, bytes).expect("a writable file");
}

#[tokio::test]
async fn steps_of_the_guide_heal_a_damaged_block() {
    let mut member = Fixture::new(1);
    for key in b'a'..=b'j' {
        put(&member.servers[0], key, 3000).await.expect("a put");
    }
    // After a restart, no value is cached.
    member.servers[0].stop();
    member.servers[0].restart();
    flip_directory(&member.servers[0].data_dir());
    member.check(&[("kv get a", 1, "records from revision 2 on")]);
    member.servers[0].stop();
    member.servers[0].restart();
    member.check(&[
        (
            "kv get '' --prefix --keys-only --min-mod-rev=2 --sort-by=MODIFY --limit=2",
            0,
            "a\n\nb\n",
        ),
        // The block stays while it has the current value of a key.
        (
            "kv put b 2 && kv compaction 12 --physical && kv get a",
            1,
            "the block with",
        ),
        (
            "kv put a 1 && kv compaction 13 --physical && kv snapshot save saved.db",
            0,
            "Snapshot saved",
        ),
    ]);
    member.servers[0].stop();
    fs::remove_file(member.servers[0].data_dir().join("member/snap/index")).expect("a checkpoint");
    member.servers[0].restart();
    member.check(&[
        ("kv get a c", 0, "a\n1\nb\n2\n"),
        (
            "kv get '' --prefix >/dev/null && kv endpoint health",
            0,
            "is healthy",
        ),
    ]);
}
