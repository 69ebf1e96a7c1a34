//! After a bit flip in any file of a member, the member never serves wrong data, and nearly all keys survive.
//!
//! A member is filled with data, then stopped or killed. Each flip is made on a copy of its data directory. The member
//! may fail the reads that reach the damage, or not notice it if the bit was unused. If it refuses to start, it is salvaged.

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
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};
use kv_api::mvccpb::KeyValue;
use tonic::Status;
use tonic::transport::Channel;

use crate::harness::cluster::same_everywhere;
use crate::harness::files::files_below;
use crate::harness::shell::{self, Fixture};
use crate::harness::{
    Server, TempDir, block_on, eventually, inject_delay_async, scaled, test_seed,
};

/// The number of all keys, and of those that are changed again.
const ALL_KEYS: usize = 5000;
const KEYS: usize = 150;
const WRITES: usize = 1500;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Harmless,
    ReadFailed,
    Salvaged,
    SalvagedWithLoss,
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
    for first in (0..ALL_KEYS).step_by(100) {
        let put = |number: usize| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: format!("key/{number:04}").into(),
                value: number.to_string().into(),
                ..Default::default()
            })),
        };
        let request = TxnRequest {
            success: (first..first + 100).map(put).collect(),
            ..Default::default()
        };
        kv.txn(request).await.expect("a transaction");
    }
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

async fn read(
    channel: Channel,
    key: &[u8],
    end: &[u8],
    revision: i64,
) -> Result<Vec<KeyValue>, Status> {
    let request = RangeRequest {
        key: key.into(),
        range_end: end.into(),
        revision,
        ..Default::default()
    };
    Ok(KvClient::new(channel)
        .range(request)
        .await?
        .into_inner()
        .kvs)
}

/// Reads all keys at the current revision and at an older one.
fn read_all(server: &Server) -> [Result<Vec<KeyValue>, Status>; 2] {
    [0, WRITES as i64 / 2]
        .map(|revision| block_on(async { read(server.channel(), b"k", b"l", revision).await }))
}

/// Returns how many of the `expected` keys cannot be read. The others must be right.
fn count_unreadable(server: &Server, expected: &[KeyValue]) -> usize {
    let (first, end) = (
        &expected[0].key,
        [&expected[expected.len() - 1].key[..], &[0]].concat(),
    );
    match block_on(async { read(server.channel(), first, &end, 0).await }) {
        Ok(found) => {
            assert!(found == expected, "wrong data was served");
            0
        }
        Err(_) if expected.len() == 1 => 1,
        Err(_) => expected
            .chunks(expected.len().div_ceil(2))
            .map(|half| count_unreadable(server, half))
            .sum(),
    }
}

fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    let copied = Command::new("cp")
        .args(["-a", "--sparse=always"])
        .args([from, to])
        .status();
    assert!(copied.expect("cp runs").success());
}

/// Groups the non-empty files by kind.
fn kinds(dir: &Path) -> BTreeMap<String, Vec<PathBuf>> {
    let mut kinds: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for path in files_below(dir) {
        if fs::metadata(&path).is_ok_and(|metadata| metadata.len() > 0) {
            let catalog = path.iter().find(|part| *part == "catalog");
            let kind = catalog
                .or(path.extension())
                .or(path.file_name())
                .expect("a name");
            kinds
                .entry(kind.display().to_string())
                .or_default()
                .push(path);
        }
    }
    kinds
}

/// Returns an offset before the zeros at the end of a file. Half of the offsets are near a key, because the headers and
/// directories there are small, and their damage costs most.
fn random_offset(bytes: &[u8]) -> usize {
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1;
    let offset = fastrand::usize(..end);
    let key = bytes[..offset].windows(4).rposition(|part| part == b"key/");
    match (key, fastrand::bool()) {
        (Some(key), true) => fastrand::usize(key.saturating_sub(80)..end.min(key + 24)),
        _ => offset,
    }
}

/// Flips one bit in a random file of a random kind. Returns the kind.
fn flip(dir: &Path) -> String {
    let kinds = kinds(dir);
    let kind = fastrand::usize(..kinds.len());
    let (kind, files) = kinds.into_iter().nth(kind).expect("a kind of file");
    let path = &files[fastrand::usize(..files.len())];
    let bytes = fs::read(path).expect("a readable file");
    let (offset, bit) = (random_offset(&bytes), fastrand::u8(..8));
    let file = fs::File::options().write(true).open(path);
    let file = file.expect("a file to damage");
    file.write_all_at(&[bytes[offset] ^ 1 << bit], offset as u64)
        .expect("a writable file");
    let name = path.strip_prefix(dir).unwrap_or(path);
    println!("bit {bit} at {offset} of {}", name.display());
    kind
}

/// Replaces the data of a stopped member by what `salvage` saves, and starts it. Returns the report.
pub(super) fn salvage(server: &mut Server) -> String {
    let (dir, url) = (server.data_dir(), server.peer_url());
    let run = |line: &str| {
        let output = shell::run(&format!("cd {}/.. && {line}", dir.display()), false);
        assert!(output.status.success(), "{line}: {}", shell::text(&output));
        shell::text(&output)
    };
    let state = || run("find data -printf '%p %s %T@ %C@\\n'");
    let (before, report) = (state(), run("kv utl salvage data salvaged.db"));
    assert_eq!(state(), before, "the directory has changed");
    run(&format!(
        "rm -r data && kv utl snapshot restore salvaged.db --data-dir=data --initial-cluster=default={url} \
         --initial-advertise-peer-urls={url} && rm salvaged.db"
    ));
    server.restart();
    report
}

/// Returns true if the report of a salvage says that the change of `kv` is lost.
fn is_reported(report: &str, kv: &KeyValue) -> bool {
    report.lines().any(|line| {
        let numbers = line.split([' ', '.']).filter_map(|word| word.parse().ok());
        let numbers: Vec<i64> = numbers.collect();
        line.contains(&format!("\"{}\"", String::from_utf8_lossy(&kv.key)))
            || line.contains("unknown keys")
                && (numbers[0]..=numbers[numbers.len() - 1]).contains(&kv.mod_revision)
    })
}

/// Starts a damaged member, or salvages it. Also returns the number of lost keys.
fn recover(server: &mut Server, expected: &[Vec<KeyValue>; 2]) -> (Outcome, usize) {
    server.spawn();
    let Err(status) = server.wait_ready_or_end() else {
        let found = read_all(server);
        for (found, expected) in found.iter().zip(expected) {
            assert!(
                found.iter().all(|found| found == expected),
                "wrong data was served"
            );
        }
        return match found {
            [Ok(_), Ok(_)] => (Outcome::Harmless, 0),
            _ => (Outcome::ReadFailed, count_unreadable(server, &expected[0])),
        };
    };
    assert!(!status.success(), "it ended as if all were well");
    assert!(server.log().contains("kv utl salvage"), "{}", server.log());
    let report = salvage(server);
    let [found, older] = read_all(server);
    let found = found.expect("the current keys");
    if report.contains("No loss was found") {
        assert!(
            [found, older.expect("the history")] == *expected,
            "{report}"
        );
        return (Outcome::Salvaged, 0);
    }
    let mut found = BTreeMap::from_iter(found.into_iter().map(|kv| (kv.key, kv.value)));
    let lost = expected[0]
        .iter()
        .filter(|kv| found.remove(&kv.key).as_ref() != Some(&kv.value));
    let lost = lost
        .inspect(|kv| assert!(is_reported(&report, kv), "{:?}: {report}", kv.key))
        .count();
    assert!(
        found.is_empty() || report.contains("although it was deleted"),
        "{report}"
    );
    (Outcome::SalvagedWithLoss, lost + found.len())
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
        &[
            "--snapshot-count=200",
            "--snapshot-catchup-entries=10",
            "--index-checkpoint-records=100",
        ],
    );
    block_on(async { load(server.channel()).await });
    let expected = read_all(&server).map(|keys| keys.expect("an answer"));
    let (killed, stopped) = (dir.path().join("killed"), dir.path().join("stopped"));
    server.kill();
    copy(&server.data_dir(), &killed);
    server.restart();
    server.stop();
    copy(&server.data_dir(), &stopped);
    let (mut outcomes, mut most_lost) = (BTreeMap::<String, BTreeMap<Outcome, usize>>::new(), 0);
    for round in 0..flips {
        let mut server = Server::prepare(&dir.path().join("flipped"), &[]);
        copy(
            if round % 2 == 0 { &killed } else { &stopped },
            &server.data_dir(),
        );
        if round % 4 < 2 {
            fs::remove_file(server.data_dir().join("member/snap/index")).ok();
        }
        let kind = flip(&server.data_dir());
        let (outcome, lost) = recover(&mut server, &expected);
        assert!(lost <= ALL_KEYS / 100, "{lost} keys are lost");
        most_lost = most_lost.max(lost);
        *outcomes
            .entry(kind)
            .or_default()
            .entry(outcome)
            .or_default() += 1;
    }
    println!("{flips} flips, at most {most_lost} keys lost: {outcomes:?}");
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
        inject_delay_async(Duration::from_millis(200)).await;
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
