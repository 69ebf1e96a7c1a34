//! Corrupt files, full disks and locked or read-only directories.
//!
//! A member that refuses to start logs one clear line that names the file, exits with a non-zero status, and leaves the
//! data unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use futures_util::future::join_all;
use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_api::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    RangeRequest,
};
use tonic::{Code, Status};

use crate::harness::files::{corrupt_files, files_below};
use crate::harness::fuse_disk::LossyDisk;
use crate::harness::{
    Server, TempDir, ask_until, block_on, eventually, free_port, shell, wait_until,
};

/// Puts keys `from..to` with `bytes` bytes each, until a put fails. Returns the number acknowledged, and the error.
fn fill(server: &Server, from: usize, to: usize, bytes: usize) -> (usize, Option<Status>) {
    block_on(async {
        let mut kv = KvClient::new(server.channel());
        for n in from..to {
            let key = format!("key-{n:06}").into_bytes();
            let value = vec![b'a' + (n % 26) as u8; bytes];
            if let Err(status) = kv
                .put(PutRequest {
                    key,
                    value,
                    ..Default::default()
                })
                .await
            {
                return (n - from, Some(status));
            }
        }
        (to - from, None)
    })
}

fn count(server: &Server) -> i64 {
    block_on(async {
        let request = RangeRequest {
            key: vec![0],
            range_end: vec![0],
            count_only: true,
            ..Default::default()
        };
        KvClient::new(server.channel())
            .range(request)
            .await
            .expect("a count")
            .into_inner()
            .count
    })
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    files_below(dir)
        .into_iter()
        .filter(|path| path.file_name().is_some_and(|name| name != "LOCK"))
        .map(|path| (path.clone(), fs::read(&path).expect("readable")))
        .collect()
}

/// Reads the files below `dir`, except sled's metadata journal. sled compacts that journal when it opens, before it can
/// detect a damaged value.
fn values(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = contents(dir);
    files.retain(|path, _| {
        !path
            .parent()
            .is_some_and(|parent| parent.ends_with("db/metadata"))
    });
    files
}

/// Asserts that the files below `dir` are unchanged, ignoring the empty lock files.
fn assert_untouched(dir: &Path, before: &BTreeMap<PathBuf, Vec<u8>>) {
    assert_same(before, &contents(dir));
}

fn assert_same(before: &BTreeMap<PathBuf, Vec<u8>>, after: &BTreeMap<PathBuf, Vec<u8>>) {
    let paths = before.keys().chain(after.keys());
    let changed: BTreeSet<&PathBuf> = paths
        .filter(|path| before.get(*path) != after.get(*path))
        .collect();
    assert!(changed.is_empty(), "a refused start changed {changed:?}");
}

/// Starts the server and expects a non-zero exit status and a log line that contains all parts of `says`.
fn assert_refused(server: &mut Server, says: &[&str]) {
    server.spawn();
    let status = server.wait_exit(Duration::from_secs(60));
    assert!(
        !status.success(),
        "started on damaged data:\n{}",
        server.log()
    );
    let log = server.log();
    let clear = log
        .lines()
        .any(|line| says.iter().all(|part| line.contains(part)));
    assert!(clear, "no line says {says:?}:\n{log}");
    assert!(
        !log.contains("RUST_BACKTRACE"),
        "a panic is not a clear line:\n{log}"
    );
}

fn newest_wal(server: &Server) -> PathBuf {
    let wal = server.data_dir().join("member/wal");
    let mut segments = files_below(&wal);
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    segments.pop().expect("a segment")
}

fn flip_bit(path: &Path, offset: u64) {
    let file = fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .expect("a file to damage");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("a byte there");
    file.write_all_at(&[byte[0] ^ 0x10], offset)
        .expect("a writable file");
}

#[test]
#[ignore = "full set: slow"]
fn wal_corruption_is_reported_with_the_file_name() {
    let dir = TempDir::new("wal-flip");
    let mut server = Server::start(dir.path(), &[]);
    assert_eq!(fill(&server, 0, 300, 100).0, 300);
    server.kill();
    let segment = newest_wal(&server);
    // Flip a bit in the middle of the log: the 300 entries have over 100 bytes each, so valid entries follow this
    // offset.
    flip_bit(&segment, 12_345);
    let before = contents(&server.data_dir());
    let name = segment
        .file_name()
        .expect("a name")
        .to_string_lossy()
        .into_owned();
    assert_refused(&mut server, &[&name, "damaged"]);
    assert_untouched(&server.data_dir(), &before);
    flip_bit(&segment, 12_345);
    server.restart();
    assert_eq!(count(&server), 300);
}

#[test]
#[ignore = "full set: slow"]
fn truncated_segment_is_refused() {
    let dir = TempDir::new("segment-cut");
    let mut server = Server::start(dir.path(), &[]);
    assert_eq!(fill(&server, 0, 500, 1000).0, 500);
    server.stop();
    let segment = files_below(&server.data_dir().join("member/snap"))
        .into_iter()
        .find(|path| path.extension().is_some_and(|kind| kind == "segment"))
        .expect("a segment");
    let len = fs::metadata(&segment).expect("a file").len();
    let file = fs::File::options()
        .write(true)
        .open(&segment)
        .expect("a file to cut");
    file.set_len(len / 2).expect("a shorter file");
    let before = values(&server.data_dir());
    assert_refused(&mut server, &["member/snap/db"]);
    assert_same(&before, &values(&server.data_dir()));
}

#[test]
fn data_of_another_program_is_refused_and_left_alone() {
    let cases: [(&str, &[u8]); 2] = [
        (
            "member/wal/0000000000000000-0000000000000000.wal",
            &[4, 0, 0, 0, 0, 0, 0, 132],
        ),
        (
            "member/snap/db",
            &[
                0, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0xed, 0xda, 0x0c, 0xed,
            ],
        ),
    ];
    for (file, bytes) in cases {
        let dir = TempDir::new("foreign");
        let mut server = Server::prepare(dir.path(), &[]);
        let path = server.data_dir().join(file);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(&path, [bytes, &[0; 4096][..]].concat()).expect("a foreign file");
        let before = contents(&server.data_dir());
        assert_refused(&mut server, &[file]);
        assert_untouched(&server.data_dir(), &before);
    }
}

#[test]
fn second_process_waits_for_the_data_directory_lock() {
    let dir = TempDir::new("two");
    let mut first = Server::start(dir.path(), &[]);
    let elsewhere = TempDir::new("two-log");
    let data = format!("--data-dir={}", first.data_dir().display());
    let mut second = Server::prepare(elsewhere.path(), &[&data]);
    second.spawn();
    ask_until(
        || second.log(),
        |log| log.contains("in use by another process"),
    );
    assert_eq!(fill(&first, 0, 1, 10).0, 1, "the first server suffered");
    first.kill();
    second.wait_ready_or_end().expect("it is free now");
    assert_eq!(fill(&second, 0, 1, 10).0, 1);
}

/// A separate mount namespace with an empty file system of limited size on `dir`.
struct SmallDisk {
    holder: Child,
}

impl SmallDisk {
    fn new(dir: &Path, mebibytes: u32) -> SmallDisk {
        let script = format!(
            "mount -t tmpfs -o size={mebibytes}m none '{0}' && touch '{0}/mounted' && exec sleep 600 </dev/null >/dev/null 2>&1",
            dir.display()
        );
        let holder = Command::new("unshare")
            .args(["-rm", "sh", "-c", &script])
            .spawn()
            .expect("unshare");
        let disk = SmallDisk { holder };
        let marker = disk.outside_path(dir).join("mounted");
        wait_until("the disk is mounted", || marker.exists());
        disk
    }

    /// Returns the path under which `path` is reachable from outside the namespace.
    fn outside_path(&self, path: &Path) -> PathBuf {
        let inside = path.strip_prefix("/").expect("an absolute path");
        PathBuf::from(format!("/proc/{}/root", self.holder.id())).join(inside)
    }

    fn enter(&self) -> Vec<String> {
        let pid = self.holder.id().to_string();
        ["nsenter", "-t", &pid, "-U", "-m", "--preserve-credentials"]
            .map(String::from)
            .to_vec()
    }

    /// Runs a command in the namespace and returns its output.
    fn run(&self, words: &[&str]) -> String {
        let enter = self.enter();
        let mut inside = Command::new(&enter[0]);
        let output = inside.args(&enter[1..]).args(words).output();
        let output = output.expect("nsenter");
        assert!(output.status.success(), "{words:?} failed");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// Writes to a file until the disk is full.
fn fill_disk(filler: &Path) {
    let mut file = fs::OpenOptions::new();
    let file = file.create(true).append(true).open(filler);
    let mut file = file.expect("a filler");
    while std::io::Write::write_all(&mut file, &[0; 1 << 12]).is_ok() {}
}

/// Deleting the file is not enough: a child that another test has just forked can hold it open.
fn free_space_of(file: &Path) {
    fs::write(file, "").expect("an empty file");
    fs::remove_file(file).expect("a file");
}

async fn delete(server: &Server, key: Vec<u8>, range_end: Vec<u8>) -> DeleteRangeResponse {
    let request = DeleteRangeRequest {
        key,
        range_end,
        ..Default::default()
    };
    let deleted = KvClient::new(server.channel()).delete_range(request).await;
    deleted.expect("deleted").into_inner()
}

async fn compact(server: &Server, revision: i64) {
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    let done = KvClient::new(server.channel()).compact(request).await;
    done.expect("compacted");
}

async fn defragment(server: &Server) -> Result<(), Status> {
    let mut maintenance = MaintenanceClient::new(server.channel());
    let done = maintenance.defragment(DefragmentRequest {}).await;
    done.map(drop)
}

/// Prepares a server whose data is on a disk of this size.
fn on_small_disk(dir: &Path, mebibytes: u32) -> (SmallDisk, PathBuf, Server) {
    let small = dir.join("small");
    fs::create_dir(&small).expect("a mount point");
    let disk = SmallDisk::new(&small, mebibytes);
    let data = format!("--data-dir={}", small.join("data").display());
    let flags = [data.as_str()];
    let server = Server::prepare(dir, &flags).behind(disk.enter());
    let filler = disk.outside_path(&small).join("filler");
    (disk, filler, server)
}

/// Repeats a put until it succeeds (`is_accepted`) or fails (otherwise).
fn put_until(server: &Server, is_accepted: bool) -> Option<Status> {
    wait_until("the wanted result of a put", || {
        let (done, refusal) = fill(server, 0, 1, 10);
        ((done == 1) == is_accepted).then_some(refusal)
    })
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn a_full_disk_refuses_writes_and_loses_nothing() {
    let dir = TempDir::new("full");
    let (_disk, filler, mut server) = on_small_disk(dir.path(), 128);
    server.restart();
    assert_eq!(fill(&server, 0, 98, 10_000).0, 98);
    block_on(defragment(&server)).expect("flushed");
    assert_eq!(fill(&server, 98, 100, 10_000).0, 2);
    fill_disk(&filler);
    // The member restarts if it cannot flush the last puts. Until it is back, connections fail.
    let refusal = wait_until("a refusal", || {
        put_until(&server, false).filter(|status| status.code() == Code::ResourceExhausted)
    });
    let is_right = refusal.message().ends_with("database space exceeded");
    assert!(is_right, "{refusal}");

    let endpoint = format!("--endpoints={}", server.client_url());
    for (command, wanted) in [
        ("health", "writes fail, because a disk is nearly full"),
        ("put a 1", "Delete other files there"),
    ] {
        let run = || shell::run(&format!("kv {command} {endpoint}"), false);
        let output = ask_until(run, |output| shell::text(output).contains(wanted));
        assert!(!output.status.success() && !shell::text(&output).contains("compaction"));
    }
    for (page, wanted) in [
        ("health", r#""false","reason":"NOSPACE"#),
        ("health?exclude=NOSPACE", r#""true""#),
    ] {
        let line = format!("curl -s '{}/{page}'", server.client_url());
        let get = || shell::text(&shell::run(&line, false));
        ask_until(get, |answer| answer.contains(wanted));
    }

    server.kill();
    server.restart();
    assert_eq!(count(&server), 100);
    block_on(async {
        let deleted = delete(&server, vec![0], vec![0]).await;
        assert_eq!(deleted.deleted, 100);
        compact(&server, deleted.header.expect("a header").revision).await;
        defragment(&server).await.expect("defragmented");
    });
    free_space_of(&filler);
    put_until(&server, true);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn member_exits_after_sigterm_although_its_last_flush_fails() {
    let dir = TempDir::new("full-stop");
    let (_disk, filler, mut server) = on_small_disk(dir.path(), 128);
    server.add_flag("--backend-batch-interval=1h".into());
    server.restart();
    assert_eq!(fill(&server, 0, 10, 10_000).0, 10);

    // The member gets no time to notice the full disk, and has no reserve to free.
    server.signal("-STOP");
    let reserves = files_below(&filler.with_file_name("data"));
    for reserve in reserves.iter().filter(|path| path.ends_with(".reserve")) {
        fs::write(reserve, "").expect("a reserve");
    }
    fill_disk(&filler);
    server.signal("-TERM");
    server.signal("-CONT");
    server.wait_exit(Duration::from_secs(60));
    let log = server.log();
    assert!(log.to_lowercase().contains("no space left"), "{log}");

    free_space_of(&filler);
    server.restart();
    assert_eq!(count(&server), 10);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn joiner_with_a_nearly_full_disk_is_neither_ready_nor_listed_as_a_voter() {
    let dir = TempDir::new("full-joiner");
    let mut founder = Server::prepare_member(dir.path(), 0, &[]);
    let (_disk, filler, mut joiner) = on_small_disk(dir.path(), 128);
    let join = format!("--join={}", founder.peer_url());
    for server in [&mut founder, &mut joiner] {
        server.add_flag("--initial-cluster=".into());
        server.add_flag(join.clone());
    }
    assert!(founder.init().status.success());
    founder.restart();
    let list = format!("kv member list --endpoints={}", founder.client_url());
    let wait_for_voters = |count| {
        let listed = || shell::text(&shell::run(&list, false));
        ask_until(listed, |text| text.matches(", false").count() == count)
    };

    fs::write(&filler, vec![0; 104 << 20]).expect("space for the filler");
    joiner.add_flag("--name=joiner".into());
    let metrics = format!("http://127.0.0.1:{}", free_port());
    joiner.add_flag(format!("--listen-metrics-urls={metrics}"));
    joiner.spawn();
    ask_until(
        || joiner.log(),
        |log| log.contains("its disk is nearly full; delete"),
    );
    assert!(wait_for_voters(1).contains("joiner"));
    assert!(!joiner.log().contains("ready to serve"));
    let health = format!("curl -s --noproxy '*' {metrics}/health");
    ask_until(
        || shell::text(&shell::run(&health, false)),
        |page| page.contains("NO VOTE"),
    );

    free_space_of(&filler);
    joiner.wait_ready_or_end().expect("there is space");
    wait_for_voters(2);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn member_without_any_disk_space_waits_at_its_start() {
    let dir = TempDir::new("no-space");
    let (disk, filler, mut server) = on_small_disk(dir.path(), 64);
    server.restart();
    assert_eq!(fill(&server, 0, 100, 10_000).0, 100);
    server.kill();
    let reserve = disk.outside_path(&dir.path().join("small/data/member/.reserve"));
    fs::write(reserve, "").expect("an empty reserve");
    fill_disk(&filler);

    server.spawn();
    ask_until(
        || server.log(),
        |log| log.contains("this member waits for free space"),
    );
    free_space_of(&filler);
    server.wait_ready_or_end().expect("there is space");
    assert_eq!(count(&server), 100);
    put_until(&server, true);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn disk_filled_by_data_has_space_for_a_compaction() {
    let dir = TempDir::new("compaction");
    let (_disk, _, mut server) = on_small_disk(dir.path(), 64);
    server.restart();
    block_on(async {
        let mut random = fastrand::Rng::with_seed(1);
        let kv = KvClient::new(server.channel());
        let mut keys = 0;
        loop {
            // Every second put overwrites the same key, so that a compaction has versions to delete.
            let puts = (0..100).map(|n| PutRequest {
                key: format!("key-{}", if n % 2 == 0 { 0 } else { keys + n }).into(),
                value: std::iter::repeat_with(|| random.u8(..))
                    .take(1000)
                    .collect(),
                ..Default::default()
            });
            let puts = puts.map(|put| {
                let mut kv = kv.clone();
                async move { kv.put(put).await }
            });
            if join_all(puts).await.iter().any(Result::is_err) {
                break;
            }
            keys += 100;
        }
        let versions = delete(&server, b"key-0".into(), Vec::new()).await;
        compact(&server, versions.header.expect("a header").revision).await;
        let all = delete(&server, vec![0], vec![0]).await;
        compact(&server, all.header.expect("a header").revision).await;
        defragment(&server).await.expect("defragmented");
    });
    put_until(&server, true);
    assert!(!server.log().contains("restarting this member"));
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn follower_with_a_full_disk_restarts_and_catches_up() {
    let dir = TempDir::new("full-follower");
    let (_disk, filler, mut small) = on_small_disk(dir.path(), 200);
    small.add_flag("--name=m2".into());
    let [first, second] = [0, 1].map(|number| Server::prepare_member(dir.path(), number, &[]));
    let servers = Server::found(vec![first, second, small]);
    assert_eq!(fill(&servers[0], 0, 10, 100).0, 10);
    wait_until("the member restarts", || {
        fill_disk(&filler);
        fill(&servers[0], 0, 10, 100_000);
        servers[2].log().contains("because its disk is full")
    });
    put_until(&servers[0], true);
    assert_eq!(fill(&servers[0], 10, 20, 100).0, 10);

    free_space_of(&filler);
    put_until(&servers[2], true);
    assert_eq!(count(&servers[2]), 20);
}

/// The WAL directory is a mount point, so it cannot be renamed.
#[test]
#[ignore = "full set: needs user namespaces"]
fn member_with_a_corrupt_separate_wal_dir_is_replaced_once() {
    let dir = TempDir::new("log-elsewhere");
    let log = dir.path().join("log");
    fs::create_dir(&log).expect("a mount point");
    let disk = SmallDisk::new(&log, 200);
    let flag = format!("--wal-dir={}", log.display());
    let mut servers: Vec<Server> = (0..2)
        .map(|number| Server::prepare_member(dir.path(), number, &[]))
        .collect();
    let flags = [&flag, "--wait-for-disk=0s"];
    servers.push(Server::prepare_member(dir.path(), 2, &flags).behind(disk.enter()));
    let mut servers = Server::found(servers);
    assert_eq!(fill(&servers[0], 0, 50, 100).0, 50);
    let rejoined = "joined the cluster again under a new ID";
    for replaced in [true, false] {
        servers[2].kill();
        if replaced {
            corrupt_files(&disk.outside_path(&log));
        }
        servers[2].restart();
        assert_eq!(count(&servers[2]), 50);
        assert_eq!(servers[2].log().contains(rejoined), replaced);
    }
}

#[test]
fn corrupt_member_is_not_replaced_if_the_quorum_needs_it() {
    let dir = TempDir::new("one-of-two");
    let mut servers = Server::start_cluster(dir.path(), 2, &[]);
    assert_eq!(fill(&servers[0], 0, 50, 100).0, 50);
    servers[1].kill();
    let member = servers[1].data_dir().join("member");
    corrupt_files(&member.join("wal"));
    let before = values(&member);
    assert_refused(&mut servers[1], &["damaged", "no quorum without it"]);
    assert!(before == values(&member), "a refused start changed files");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn read_only_data_directory_is_reported() {
    let dir = TempDir::new("read-only");
    let small = dir.path().join("small");
    fs::create_dir(&small).expect("a mount point");
    let disk = SmallDisk::new(&small, 8);
    disk.run(&["mount", "-o", "remount,ro", &small.display().to_string()]);
    let data = format!("--data-dir={}", small.join("data").display());
    let mut server = Server::prepare(dir.path(), &[&data]).behind(disk.enter());
    assert_refused(&mut server, &["small/data", "read-only file system"]);
}

#[tokio::test]
#[ignore = "full set: needs user namespaces"]
async fn damaged_member_serves_on_until_a_second_copy_fits() {
    use super::bit_flips::{CHECKPOINTS, flip_value, get, put};
    let dir = TempDir::new("repair-space");
    let (_disk, filler, mut small) = on_small_disk(dir.path(), 256);
    for flag in CHECKPOINTS.iter().chain(&["--name=m0"]) {
        small.add_flag(flag.to_string());
    }
    let others = (1..3).map(|number| Server::prepare_member(dir.path(), number, &[]));
    let mut servers = Server::found([small].into_iter().chain(others).collect());
    let small = &mut servers[0];
    for key in 0..20 {
        let bytes = if key == 0 { 4000 } else { 1 << 20 };
        eventually("a put", async || put(small, key, bytes).await).await;
    }
    small.stop();
    flip_value(&filler.with_file_name("data"), 0);
    small.restart();
    // Leave less than the data needs, but enough to run.
    let disk = rustix::fs::statvfs(filler.with_file_name("data")).expect("a disk");
    let free = disk.f_bavail * disk.f_frsize;
    fs::write(&filler, vec![0; free as usize - (18 << 20)]).expect("a filler");

    eventually("damage", async || {
        get(small, 0)
            .await
            .is_err_and(|error| error.message().contains("damaged"))
    })
    .await;
    small.logged("waits for space for a second copy").await;
    eventually("another key", async || get(small, 1).await).await;
    assert!(!small.log().contains("restarting this member"));
    free_space_of(&filler);
    eventually("a repair", async || get(small, 0).await).await;
}

#[test]
#[ignore = "full set: needs FUSE"]
fn member_starts_and_restarts_on_a_file_system_that_refuses_chmod() {
    let dir = TempDir::new("no-chmod");
    let mut server = Server::prepare(dir.path(), &[]);
    let disk = LossyDisk::mount(&server.data_dir());
    disk.refuse_chmod();

    for round in 0..2 {
        server.restart();
        let (_, error) = fill(&server, round, round + 1, 10);
        assert!(error.is_none(), "{error:?}");
        server.stop();
    }
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn start_that_cannot_write_its_certificate_can_be_repeated() {
    let dir = TempDir::new("full-certificate");
    let (_disk, filler, mut server) = on_small_disk(dir.path(), 128);
    let url = server.client_url().replace("http", "https");
    server.add_flag("--auto-tls".into());
    server.add_flag(format!("--listen-client-urls={url}"));

    // One page stays free, which is enough for the key.
    let page = filler.with_file_name("page");
    fs::write(&page, "x").expect("free space");
    fill_disk(&filler);
    free_space_of(&page);
    assert_refused(&mut server, &["cert.pem", "no space left"]);

    free_space_of(&filler);
    server.restart();
}
