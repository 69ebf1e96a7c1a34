//! Archives in a directory, written from a model of a cluster. `tests/archive/` has the tests with real processes.

mod histories;
mod scale;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_api::etcdserverpb::RangeRequest;
use kv_api::kvpb::{FollowChanges, LeaseRecord};
use kv_api::mvccpb::KeyValue;
use kv_client::history::Point;
use kv_interfaces::tables::{Batch, Memory};
use kv_snapshot_files::database::Database;
use kv_snapshot_files::scratch::Scratch;
use kv_state::lease::LeaseId;
use kv_state::machine::Machine;
use kv_state::machine::replay::Replay;
use kv_state::machine::snapshot::Status;

use super::catalog::{Catalog, History};
use super::feed::Draft;
use super::restore::Request;
use super::segment::Entry;
use super::writer::{Base, Plan, Writer};
use super::*;

const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
const OTHER_KEY: &str = "ff0102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
const LAST: i64 = 40;
const SEGMENT_REVISIONS: usize = 5;

/// Each revision takes a second, long ago.
fn time_ms(revision: i64) -> i64 {
    1_700_000_000_000 + 1000 * revision
}

/// The revisions 2 to [`LAST`] of a cluster.
struct Model {
    entries: Vec<Entry>,
    states: BTreeMap<i64, Vec<KeyValue>>,
}

impl Model {
    fn new(seed: u64) -> Model {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut keys = BTreeMap::<String, KeyValue>::new();
        let (mut entries, mut states) = (Vec::new(), BTreeMap::from([(1, Vec::new())]));
        for revision in 2..=LAST {
            let (first, mut changes) = (random.usize(..6), Vec::new());
            for number in first..first + random.usize(1..4) {
                let key = format!("secret-key-{number}");
                let mut kv = KeyValue {
                    key: key.clone().into(),
                    mod_revision: revision,
                    ..KeyValue::default()
                };
                let old = keys.remove(&key);
                if old.is_none() || random.u8(..4) > 0 {
                    kv.create_revision = old.as_ref().map_or(revision, |old| old.create_revision);
                    kv.version = old.map_or(1, |old| old.version + 1);
                    kv.value = format!("secret-value-{}", random.u64(..)).into();
                    kv.lease = if random.bool() { revision } else { 0 };
                    keys.insert(key, kv.clone());
                }
                changes.push(kv);
            }
            let mut entry = feed::entry(&changes, time_ms(revision));
            entry.leases.extend(
                changes
                    .iter()
                    .find(|kv| kv.lease != 0)
                    .map(|kv| LeaseRecord {
                        id: kv.lease,
                        ttl: 100,
                        ..LeaseRecord::default()
                    }),
            );
            entries.push(entry);
            states.insert(revision, keys.values().cloned().collect());
        }
        Model { entries, states }
    }

    fn between(&self, after: i64, last: i64) -> &[Entry] {
        &self.entries[after as usize - 1..last as usize - 1]
    }
}

/// Writes the snapshot of a cluster that has had these revisions, and has compacted those up to `compacted`.
fn save(entries: &[Entry], compacted: i64, is_for_etcd: bool, path: &Path) {
    let tables = Memory::default();
    let mut replay = Replay::new(&tables, &Status::default()).unwrap();
    for entry in entries {
        let changes = FollowChanges {
            records: entry.records.clone(),
            compacted: 0,
        };
        let mut batch = Batch::default();
        replay
            .append(&mut batch, &changes, &entry.leases, &entry.origin)
            .unwrap();
        tables.commit(&batch);

        if entry.revision == compacted {
            let mut commit = |batch| {
                tables.commit(&batch);
                Ok::<_, ()>(())
            };
            replay.compact(&mut commit).unwrap();
        }
    }
    kv_snapshot_files::saved::write_snapshot(replay.machine(), &tables, is_for_etcd, path).unwrap();
}

struct Fixture {
    dir: Scratch,
    archive: Archive,
    model: Model,
    forks: u32,
    is_etcd: bool,
    /// How long the download of a base takes.
    download_ms: i64,
}

impl Fixture {
    fn new(keys: Option<&str>) -> Fixture {
        let dir = Scratch::new().unwrap();
        fs::create_dir(dir.join("archive")).unwrap();
        let archive = open(&dir, keys).unwrap();
        Fixture {
            dir,
            archive,
            model: Model::new(1),
            forks: 0,
            is_etcd: false,
            download_ms: 0,
        }
    }

    /// Begins a chain with `snapshot`.
    async fn base(&self, snapshot: &Path, time_ms: i64) -> Writer {
        let plan = Plan {
            id: catalog::new_id(),
            cluster_id: 7,
            history: History {
                cluster: 7,
                forks: self.forks,
            },
            key: self.archive.keys.newest(),
        };
        let bucket = &self.archive.bucket;
        let started = format!("{}/{}", plan.id, catalog::STARTED);
        bucket.put(&started, bytes::Bytes::new()).await.unwrap();
        let packed = Base::pack(plan, snapshot, time_ms).unwrap();
        packed.upload(bucket).await.unwrap()
    }

    /// Writes a chain with its base at the revision `base`, and returns its ID.
    async fn chain(&self, base: i64, last: i64) -> String {
        let snapshot = self.dir.join("snapshot");
        save(self.model.between(1, base), 0, self.is_etcd, &snapshot);
        let mut writer = self.base(&snapshot, time_ms(base) + self.download_ms).await;
        // The watch begins before the snapshot.
        self.append(&mut writer, (base - 2).max(1), last).await;
        writer.id
    }

    async fn append(&self, writer: &mut Writer, after: i64, last: i64) {
        for entries in self.model.between(after, last).chunks(SEGMENT_REVISIONS) {
            let mut draft = Draft::default();
            draft.extend(entries.to_vec());
            draft.time_ms += 500;
            let (path, object) = writer.seal(draft).await.unwrap();
            self.archive.bucket.put(&path, object).await.unwrap();
        }
    }

    async fn catalog(&self) -> Catalog {
        Catalog::read(&self.archive.bucket).await.unwrap()
    }

    /// Runs the tests that the archiver would run, and returns their errors.
    async fn test_chains(&self) -> Vec<String> {
        let (catalog, mut errors) = (self.catalog().await, Vec::new());
        for chain in verify::untested(&self.archive, &catalog) {
            errors.extend(
                verify::test_and_record(&self.archive, &catalog, chain)
                    .await
                    .unwrap(),
            );
        }
        errors
    }

    /// Restores, checks the file against the model, and returns its revision.
    async fn restore(&self, request: Request<'_>) -> std::result::Result<i64, String> {
        let file = self.dir.join("restored.db");
        let restored = restore::restore(&self.archive, &request, &file).await;
        assert_eq!(file.exists(), restored.is_ok());
        let restore::Restored {
            moment, keys, bump, ..
        } = restored.map_err(|error| error.to_string())?;
        let database = Database::open(&file, Duration::ZERO).unwrap();
        assert_eq!(
            matches!(database, Database::Etcd(_)),
            request.is_for_etcd.unwrap_or(self.is_etcd)
        );
        assert!(moment.revision + bump > LAST);
        database.check_digest().unwrap();
        let tables = Memory::default();
        let read = database.read::<Error>(&indicatif::ProgressBar::hidden(), &mut |batch| {
            tables.commit(&batch);
            Ok(())
        });
        assert_eq!(read.unwrap().revision, moment.revision);
        let machine = Machine::restore(&tables, &Default::default()).unwrap();
        let all = RangeRequest {
            key: vec![0],
            range_end: vec![0],
            ..RangeRequest::default()
        };
        let found = machine.store.range(&tables, &all).unwrap().kvs;
        assert_eq!(found, self.model.states[&moment.revision]);
        assert_eq!(keys, found.len() as u64);
        assert!(
            machine.store.records() <= keys + 3,
            "the history is compacted"
        );
        for kv in found.iter().filter(|kv| kv.lease != 0) {
            assert_eq!(machine.lessor.holder(&kv.key), Some(LeaseId(kv.lease)));
        }
        fs::remove_file(file).unwrap();
        Ok(moment.revision)
    }

    fn files(&self, chain: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.dir.join("archive").join(chain)).unwrap();
        let mut files: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
        files.retain(|file| !file.ends_with(catalog::STARTED));
        files.sort();
        files
    }
}

fn open(dir: &Scratch, keys: Option<&str>) -> Result<Archive> {
    let key_file = keys.map(|keys| {
        fs::write(dir.join("keys"), keys).unwrap();
        dir.join("keys")
    });
    let url = dir.join("archive").display().to_string();
    Location { url, key_file }.open()
}

fn to(revision: i64) -> Request<'static> {
    Request {
        to: Some(Point::Revision(revision)),
        ..Request::default()
    }
}

fn at(time_ms: i64) -> Request<'static> {
    let time = jiff::Timestamp::from_millisecond(time_ms).unwrap();
    Request {
        to: Some(Point::Time(time)),
        ..Request::default()
    }
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    assert!(
        parts.iter().all(|part| text.contains(part)),
        "{parts:?} in {text}"
    );
}

#[tokio::test]
async fn restore_equals_the_cluster_at_that_revision_or_time() {
    for is_etcd in [false, true] {
        let fixture = Fixture {
            is_etcd,
            ..Fixture::new(None)
        };
        fixture.chain(1, 22).await;
        fixture.chain(20, LAST).await;
        for revision in [1, 2, 6, 7, 19, 20, 21, LAST] {
            let request = Request {
                is_for_etcd: Some(revision % 2 == 0),
                ..to(revision)
            };
            assert_eq!(fixture.restore(request).await, Ok(revision));
        }
        for (time_ms, revision) in [
            (time_ms(9) - 1, 8),
            (time_ms(9), 9),
            (time_ms(11) + 900, 11),
        ] {
            assert_eq!(fixture.restore(at(time_ms)).await, Ok(revision));
        }
        assert_eq!(fixture.restore(Request::default()).await, Ok(LAST));
    }
}

#[tokio::test]
async fn point_in_a_gap_fails_and_names_the_nearest_points() {
    let fixture = Fixture::new(None);
    let (first, second) = (fixture.chain(3, 10).await, fixture.chain(20, 30).await);
    let (before, after) = (
        format!("--chain={first} --to=10"),
        format!("--chain={second} --to=20"),
    );
    for request in [to(15), at(time_ms(15))] {
        assert_has(
            &fixture.restore(request).await.unwrap_err(),
            &[&before, &after],
        );
    }
    assert_has(&fixture.restore(to(2)).await.unwrap_err(), &["--to=3"]);
    assert_has(&fixture.restore(to(31)).await.unwrap_err(), &["--to=30"]);
    assert_has(
        &status::periods(&fixture.catalog().await),
        &["gap from revision 10"],
    );
}

#[tokio::test]
async fn restore_asks_for_a_chain_after_the_cluster_has_gone_back() {
    let mut fixture = Fixture::new(None);
    let first = fixture.chain(3, 10).await;
    fixture.forks = 1;
    fixture.download_ms = 100_000;
    let second = fixture.chain(2, 5).await;
    fixture.test_chains().await;

    assert_has(
        &fixture.restore(to(4)).await.unwrap_err(),
        &["several histories"],
    );
    assert_eq!(fixture.restore(at(time_ms(8))).await, Ok(8));
    assert_has(
        &fixture.restore(Request::default()).await.unwrap_err(),
        &["--chain", &first, &second],
    );
    for (chain, revision) in [(&first, 10), (&second, 5)] {
        let request = Request {
            chain: Some(chain),
            ..Request::default()
        };
        assert_eq!(fixture.restore(request).await, Ok(revision));
    }
}

#[tokio::test]
async fn damage_fails_verify_and_restore() {
    for keys in [None, Some(KEY)] {
        let fixture = Fixture::new(keys);
        let id = fixture.chain(3, 14).await;
        assert!(fixture.test_chains().await.is_empty());
        let files = fixture.files(&id);
        assert_eq!(
            files.len(),
            6,
            "three segments, the base, the manifest and a test"
        );
        for (number, file) in files.iter().enumerate() {
            let (name, good) = (
                file.file_name().unwrap().to_string_lossy(),
                fs::read(file).unwrap(),
            );
            let is_test = name.starts_with(catalog::TEST_PREFIX);
            let mut flipped = good.clone();
            flipped[good.len() / 2] ^= 1;
            let swapped = fs::read(&files[(number + 1) % files.len()]).unwrap();
            for bad in [
                Some(flipped),
                Some(good[..good.len() - 1].to_vec()),
                Some(swapped),
                None,
            ] {
                match &bad {
                    Some(bytes) => fs::write(file, bytes).unwrap(),
                    // Without its test, a chain is only untested.
                    None if is_test => continue,
                    None => fs::remove_file(file).unwrap(),
                }
                let named = if bad.is_some() {
                    &name[..]
                } else {
                    &name[..name.len().min(19)]
                };
                assert_has(
                    verify::verify(&fixture.archive, None, Default::default())
                        .await
                        .unwrap_err()
                        .text(),
                    &[named],
                );
                match fixture.restore(Request::default()).await {
                    Ok(revision) => assert!(is_test && revision == 14, "{name}"),
                    Err(error) => assert_has(&error, &[named]),
                }
            }
            fs::write(file, good).unwrap();
        }
        verify::verify(&fixture.archive, None, Default::default())
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn revisions_before_a_damaged_segment_are_restorable() {
    let fixture = Fixture::new(None);
    let id = fixture.chain(1, 16).await;
    fs::write(&fixture.files(&id)[1], "damage").unwrap();
    assert_has(&fixture.restore(to(9)).await.unwrap_err(), &["--to=6"]);
    assert_eq!(fixture.restore(to(6)).await, Ok(6));
}

#[tokio::test]
async fn chain_that_differs_from_the_next_base_fails_its_test_and_the_status() {
    let mut fixture = Fixture::new(None);
    fixture.chain(1, 12).await;
    let second = fixture.chain(10, 22).await;
    assert!(fixture.test_chains().await.is_empty());
    let catalog = fixture.catalog().await;
    assert!(verify::untested(&fixture.archive, &catalog).is_empty());
    assert!(status::problems(&catalog, Duration::MAX).is_empty());
    assert_has(&status::problems(&catalog, DAY)[0], &["the archive ended"]);
    fixture.model = Model::new(2);
    fixture.chain(20, 25).await;
    assert_has(
        &fixture.test_chains().await.join("\n"),
        &["differ in the key"],
    );
    assert_has(
        &status::problems(&fixture.catalog().await, Duration::MAX)[0],
        &["has failed"],
    );
    fixture.model = Model::new(1);
    assert_has(
        &fixture.restore(to(15)).await.unwrap_err(),
        &["has failed", &format!("--chain={second}")],
    );
    let request = Request {
        chain: Some(&second),
        ..to(15)
    };
    assert_eq!(fixture.restore(request).await, Ok(15));
}

#[tokio::test]
async fn retention_needs_a_later_tested_chain_of_any_history() {
    let mut fixture = Fixture::new(None);
    let old = fixture.chain(1, 12).await;
    fixture.test_chains().await;
    fixture.forks = 1;
    fixture.chain(25, 30).await;
    assert!(verify::expired(&fixture.catalog().await, DAY).is_empty());
    fixture.test_chains().await;
    let catalog = fixture.catalog().await;
    assert!(verify::expired(&catalog, age(time_ms(0)) + DAY).is_empty());
    assert!(verify::expired(&catalog, Duration::ZERO).is_empty());
    assert_eq!(verify::expired(&catalog, DAY), [&old]);
    verify::delete(&fixture.archive.bucket, &old).await.unwrap();
    assert!(!fixture.dir.join("archive").join(old).exists());
    assert_eq!(fixture.catalog().await.chains.len(), 1);
}

#[tokio::test]
async fn choice_offers_the_data_before_an_empty_start() {
    for is_etcd in [false, true] {
        let mut fixture = Fixture {
            is_etcd,
            ..Fixture::new(None)
        };
        let oldest = fixture.chain(1, 12).await;
        let last = fixture.chain(10, 22).await;
        fixture.forks += 1;
        fixture.download_ms = 100_000;
        fixture.chain(1, 30).await;
        fixture.test_chains().await;
        assert_eq!(verify::expired(&fixture.catalog().await, DAY), [&oldest]);

        let keys = format!("ends with {} keys", fixture.model.states[&22].len());
        for request in [Request::default(), to(25)] {
            let error = fixture.restore(request).await.unwrap_err();
            assert_has(&error, &["began empty", &keys]);
            let offered = error.lines().find(|line| line.contains("To restore"));
            assert_has(offered.unwrap(), &[&last]);
        }
    }
}

#[tokio::test]
async fn history_of_a_second_archiver_is_no_recovery() {
    // The segments of the first history end at the revisions 6 and 11. The second history begins between them.
    for (revision, is_replaced) in [(5, true), (6, false), (8, false), (11, false), (12, true)] {
        let mut fixture = Fixture {
            is_etcd: true,
            ..Fixture::new(None)
        };
        let oldest = fixture.chain(1, 22).await;
        fixture.chain(20, 30).await;
        fixture.forks = 1;
        let snapshot = fixture.dir.join("snapshot");
        save(
            fixture.model.between(1, revision),
            revision,
            true,
            &snapshot,
        );
        fixture.base(&snapshot, time_ms(8)).await;
        fixture.test_chains().await;

        let catalog = fixture.catalog().await;
        let problems = status::problems(&catalog, Duration::MAX);
        assert_eq!(
            problems.len(),
            usize::from(is_replaced),
            "{revision}: {problems:?}"
        );
        let expires = verify::expired(&catalog, DAY).contains(&&oldest[..]);
        assert_eq!(expires, !is_replaced, "{revision}");
    }
}

#[tokio::test]
async fn start_time_includes_the_writes_during_the_download() {
    let fixture = Fixture {
        download_ms: 3000,
        ..Fixture::new(None)
    };
    fixture.chain(10, 22).await;
    assert_eq!(fixture.restore(at(time_ms(13))).await, Ok(13));
    fixture.chain(30, 31).await;
    assert_has(
        &fixture.restore(at(time_ms(33))).await.unwrap_err(),
        &["does not have", "--to=31"],
    );
}

#[tokio::test]
async fn damaged_base_does_not_fail_the_previous_chain() {
    let fixture = Fixture::new(None);
    let (good, bad) = (fixture.chain(1, 12).await, fixture.chain(10, 22).await);
    fs::write(fixture.dir.join("archive").join(bad).join("base"), "x").unwrap();
    assert_eq!(fixture.test_chains().await.len(), 1);
    let catalog = fixture.catalog().await;
    assert!(catalog.chains[0].has_passed());
    assert_eq!(catalog.chains[0].test.as_ref().unwrap().compared_with, None);
    verify::verify(&fixture.archive, Some(&good), Default::default())
        .await
        .unwrap();
}

#[tokio::test]
async fn old_test_permits_no_deletion() {
    let fixture = Fixture::new(None);
    fixture.chain(1, 12).await;
    fixture.chain(15, 20).await;
    fixture.test_chains().await;
    let mut catalog = fixture.catalog().await;
    assert_eq!(verify::expired(&catalog, DAY).len(), 1);
    catalog.chains[1].test.as_mut().unwrap().time_ms = time_ms(20);
    assert!(verify::expired(&catalog, DAY).is_empty());
}

#[tokio::test]
async fn forged_manifest_is_detected() {
    let fixture = Fixture::new(Some(KEY));
    let path = format!("{}/chain.json", fixture.chain(1, 1).await);
    let mut manifest = fixture.catalog().await.chains[0].manifest.clone();
    manifest.base.time_ms = time_ms(30);
    let forged = catalog::to_json(&path, &manifest);
    fixture.archive.bucket.put(&path, forged).await.unwrap();
    assert!(
        verify::verify(&fixture.archive, None, Default::default())
            .await
            .is_err()
    );
    assert_has(
        &fixture.restore(to(1)).await.unwrap_err(),
        &["cannot be decrypted"],
    );
}

#[tokio::test]
async fn interrupted_deletion_is_no_damage() {
    let fixture = Fixture::new(None);
    let old = fixture.chain(1, 12).await;
    fixture.chain(10, 22).await;
    for name in [catalog::STARTED, catalog::MANIFEST, catalog::BASE] {
        fs::remove_file(fixture.dir.join("archive").join(&old).join(name)).unwrap();
        assert!(status::problems(&fixture.catalog().await, Duration::MAX).is_empty());
        assert_eq!(fixture.restore(Request::default()).await, Ok(22));
    }
}

#[tokio::test]
async fn restore_of_a_broken_chain_names_the_others() {
    let fixture = Fixture::new(None);
    let (good, bad) = (fixture.chain(1, 12).await, fixture.chain(10, 22).await);
    fs::remove_file(fixture.dir.join("archive").join(&bad).join("base")).unwrap();
    let request = Request {
        chain: Some(&bad),
        ..Request::default()
    };
    assert_has(
        &fixture.restore(request).await.unwrap_err(),
        &["base is missing", &good],
    );
}

#[tokio::test]
async fn encrypted_chain_needs_its_key() {
    let mut fixture = Fixture::new(Some(KEY));
    let id = fixture.chain(3, 10).await;
    for file in fixture.files(&id) {
        let bytes = fs::read(file).unwrap();
        assert!(zstd::decode_all(&bytes[..]).is_err());
        assert!(!bytes.windows(6).any(|window| window == b"secret"));
    }
    for keys in [None, Some(OTHER_KEY)] {
        fixture.archive = open(&fixture.dir, keys).unwrap();
        assert_has(
            &fixture.restore(to(10)).await.unwrap_err(),
            &["another key", "--key-file"],
        );
    }
    fixture.archive = open(&fixture.dir, Some(&format!("{OTHER_KEY}\n{KEY}\n"))).unwrap();
    assert_eq!(fixture.restore(to(10)).await, Ok(10));
    for invalid in ["", "password", &KEY[1..]] {
        assert!(open(&fixture.dir, Some(invalid)).is_err());
    }
}

#[test]
fn encrypted_object_cannot_be_renamed_cut_or_reordered() {
    const CHUNK: usize = (64 << 10) + 16;
    let key = Fixture::new(Some(KEY)).archive.keys.newest();
    let (mut plain, mut packed) = (vec![0; 200_000], Vec::new());
    fastrand::Rng::with_seed(1).fill(&mut plain);
    codec::pack(key.as_ref(), "a", &plain[..], &mut packed).unwrap();
    let unpack = |name, packed: &[u8]| {
        let mut out = Vec::new();
        codec::unpack(key.as_ref(), name, packed, &mut out)
            .map(|()| out)
            .ok()
    };
    assert!(unpack("a", &packed) == Some(plain));
    assert!(unpack("b", &packed).is_none());
    for length in [0, 32, 32 + CHUNK, packed.len() - 1] {
        assert!(unpack("a", &packed[..length]).is_none(), "{length}");
    }
    packed[32..32 + 2 * CHUNK].rotate_left(CHUNK);
    assert!(unpack("a", &packed).is_none());
}

#[test]
fn invalid_location_creates_no_directory() {
    let dir = Scratch::new().unwrap();
    for (url, key_file) in [
        ("s3:/bucket/path".to_string(), None),
        (
            dir.join("new").display().to_string(),
            Some(dir.join("missing")),
        ),
    ] {
        let location = Location { url, key_file };
        assert!(location.create().is_err());
        assert!(!Path::new(&location.url).exists());
    }
}

#[test]
fn only_abandoned_scratch_directories_are_removed() {
    let parent = Scratch::new().unwrap();
    let (used, abandoned) = (
        Scratch::inside(&parent.join("")).unwrap(),
        parent.join(".kv-scratch-1"),
    );
    fs::write(used.join("file"), "").unwrap();
    fs::create_dir_all(abandoned.join("tables")).unwrap();
    Scratch::inside(&parent.join("")).unwrap();
    assert!(used.join("file").exists() && !abandoned.exists());
}

#[tokio::test]
async fn damage_found_in_a_comparison_is_recorded() {
    let fixture = Fixture::new(None);
    fixture.chain(1, 12).await;
    let bad = fixture.chain(10, 22).await;
    let catalog = fixture.catalog().await;
    verify::test_and_record(&fixture.archive, &catalog, &catalog.chains[1])
        .await
        .unwrap();
    fs::write(fixture.dir.join("archive").join(bad).join("base"), "x").unwrap();
    fixture.test_chains().await;
    let catalog = fixture.catalog().await;
    assert!(verify::expired(&catalog, DAY).is_empty());
    assert!(!catalog.chains[1].has_passed());
}

#[tokio::test]
async fn failed_chain_is_not_recommended() {
    let mut fixture = Fixture::new(None);
    fixture.model = Model::new(2);
    let wrong = fixture.chain(1, 12).await;
    fixture.model = Model::new(1);
    let next = fixture.chain(10, 22).await;
    assert_eq!(fixture.test_chains().await.len(), 1);
    fs::write(fixture.dir.join("archive").join(next).join("base"), "x").unwrap();
    let error = fixture.restore(to(11)).await.unwrap_err();
    assert!(!error.contains(&format!("--chain={wrong}")), "{error}");
}

#[tokio::test]
async fn dead_successor_does_not_hide_the_previous_chain() {
    let mut fixture = Fixture::new(None);
    fixture.chain(1, 22).await;
    fixture.download_ms = 3000;
    fixture.chain(10, 11).await;
    assert_eq!(fixture.restore(at(time_ms(13))).await, Ok(13));
}

#[tokio::test]
async fn two_archivers_can_continue_a_chain_unless_they_disagree() {
    for seed in [1, 2] {
        let mut fixture = Fixture::new(None);
        fixture.chain(1, 10).await;
        let chain = &fixture.catalog().await.chains[0];
        let resume = async || {
            Writer::resume(&fixture.archive, chain, None)
                .await
                .unwrap()
                .0
        };
        let (mut first, mut second) = (resume().await, resume().await);
        fixture.append(&mut first, 10, 12).await;
        fixture.append(&mut first, 12, 14).await;
        fixture.append(&mut first, 14, 30).await;
        fixture.model = Model::new(seed);
        fixture.append(&mut second, 10, 22).await;
        for revision in [13, 16, 22, 30] {
            match fixture.restore(to(revision)).await {
                Err(error) if seed == 2 => assert_has(&error, &["contradicts"]),
                restored => assert_eq!((restored, seed), (Ok(revision), 1)),
            }
        }
    }
}
