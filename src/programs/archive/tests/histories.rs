//! Random lives of a cluster, with an archiver. A model knows which data each history really has.

use kv_runtime::testing::seed::seeds;

use super::*;

const STEPS: usize = 14;
const HOUR_MS: i64 = 3_600_000;
const KEEP_MS: i64 = 24 * HOUR_MS;

/// One history of the cluster.
#[derive(Clone, Default)]
struct Life {
    entries: Vec<Entry>,
    /// The revision of the last compaction, or 0.
    compacted: i64,
    /// The history that this one was restored or recovered from, with at least one change.
    parent: Option<usize>,
}

impl Life {
    fn revision(&self) -> i64 {
        self.entries.len() as i64 + 1
    }

    fn versions(&self) -> impl Iterator<Item = &KeyValue> {
        let records = self.entries.iter().flat_map(|entry| &entry.records);
        records.filter_map(|record| record.kv.as_ref())
    }

    fn keys(&self) -> Vec<&KeyValue> {
        let newest = BTreeMap::from_iter(self.versions().map(|kv| (&kv.key, kv)));
        Vec::from_iter(newest.into_values().filter(|kv| kv.version > 0))
    }

    /// Returns true if this history has had all last keys of `other`, and has revived none that `other` has deleted.
    fn has_had(&self, other: &Life) -> bool {
        let keys = other.keys();
        let is_revived = |kv: &&KeyValue| kv.mod_revision <= other.revision() && !keys.contains(kv);
        keys.iter().all(|kv| self.versions().any(|own| own == *kv))
            && !self.keys().iter().any(is_revived)
    }
}

struct World {
    fixture: Fixture,
    random: fastrand::Rng,
    now_ms: i64,
    /// The index of a history is its [`History::forks`].
    lives: Vec<Life>,
    followed: usize,
    writer: Option<Writer>,
    /// The steps so far, for the message of a failure.
    story: String,
}

impl World {
    fn new(seed: u64, is_etcd: bool) -> World {
        World {
            fixture: Fixture {
                is_etcd,
                ..Fixture::new(None)
            },
            random: fastrand::Rng::with_seed(seed),
            now_ms: time_ms(0),
            lives: vec![Life::default()],
            followed: 0,
            writer: None,
            story: format!("SEED={seed}, etcd: {is_etcd}"),
        }
    }

    /// Changes keys. There are few keys and values, so unrelated histories often have equal changes.
    fn write(&mut self, count: usize) {
        for _ in 0..count {
            let life = &mut self.lives[self.followed];
            let mut kv = KeyValue {
                key: vec![self.random.u8(b'a'..b'd')].into(),
                mod_revision: life.revision() + 1,
                ..KeyValue::default()
            };
            let old = life.keys().into_iter().find(|old| old.key == kv.key);
            if old.is_none() || self.random.u8(..4) > 0 {
                kv.create_revision = old.map_or(kv.mod_revision, |old| old.create_revision);
                kv.version = old.map_or(1, |old| old.version + 1);
                kv.value = vec![self.random.u8(..2)].into();
            }

            self.now_ms += 1000;
            life.entries.push(feed::entry(&[kv], self.now_ms));
        }
    }

    /// Stores a segment with the revisions that the archive lacks.
    async fn store_segment(&mut self) {
        let writer = self.writer.as_mut().unwrap();
        let life = &self.lives[self.followed];
        let mut draft = Draft::default();
        draft.extend(life.entries[writer.end.revision as usize - 1..].to_vec());

        self.now_ms += 1000;
        draft.time_ms = self.now_ms;
        draft.mark.revision = life.revision();
        let (path, object) = writer.seal(draft).await.unwrap();
        self.fixture
            .archive
            .bucket
            .put(&path, object)
            .await
            .unwrap();
    }

    /// Begins a chain, runs the tests, and deletes the expired chains, as the archiver does.
    async fn begin_chain(&mut self) {
        let life = &self.lives[self.followed];
        let snapshot = self.fixture.dir.join("snapshot");
        save(
            &life.entries,
            life.compacted,
            self.fixture.is_etcd,
            &snapshot,
        );
        self.now_ms += 1000;
        self.fixture.forks = self.followed as u32;
        self.writer = Some(self.fixture.base(&snapshot, self.now_ms).await);
        self.store_segment().await;

        assert_eq!(self.fixture.test_chains().await, [""; 0], "{}", self.story);
        let catalog = self.fixture.catalog().await;
        let keep = age(self.now_ms - KEEP_MS);
        for id in verify::expired(&catalog, keep) {
            verify::delete(&self.fixture.archive.bucket, id)
                .await
                .unwrap();
        }

        let left = self.archived().await;
        for gone in numbers(&catalog)
            .into_iter()
            .filter(|life| !left.contains(life))
        {
            let is_kept = left.iter().any(|life| self.continues(*life, gone));
            assert!(
                is_kept,
                "the only copy of {gone} is deleted: {}",
                self.story
            );
        }
    }

    /// Follows a new history. Clients may write and compact before the archiver connects.
    async fn follow(&mut self, life: Life) {
        self.followed = self.lives.len();
        self.lives.push(life);
        let count = self.random.choice([0, 0, 1, 2, 8]).unwrap();
        self.write(count);

        if self.random.u8(..4) == 0 {
            let life = &mut self.lives[self.followed];
            life.compacted = life.revision();
        }
        self.begin_chain().await;
    }

    /// Follows a history with the revisions of `parent` up to `revision`.
    async fn follow_copy(&mut self, parent: usize, revision: i64) {
        self.story += &format!(" of {parent} at {revision}");
        let life = Life {
            entries: self.lives[parent].entries[..revision as usize - 1].to_vec(),
            compacted: self.random.choice([0, revision]).unwrap(),
            parent: (revision > 1).then_some(parent),
        };
        self.follow(life).await;
    }

    async fn step(&mut self) {
        let kinds = [
            "writes", "writes", "time", "time", "restore", "recovery", "empty", "return",
        ];
        let kind = self.random.choice(kinds).unwrap();
        self.story += &format!(", {kind}");
        let any = self.random.usize(..self.lives.len());

        match kind {
            "writes" => {
                let count = self.random.usize(1..12);
                self.write(count);
                self.store_segment().await;
            }
            "time" => {
                let ms = self.random.i64(1..3 * KEEP_MS);
                self.pass(ms).await;
            }
            "restore" => {
                let end = self.lives[any].revision();
                let earlier = self.random.i64(1..=end);
                let revision = if self.random.bool() { end } else { earlier };
                self.follow_copy(any, revision).await;
            }
            // The member that survives may lack the last write.
            "recovery" => {
                let revision = self.lives[self.followed].revision() - self.random.i64(0..2);
                self.follow_copy(self.followed, revision.max(1)).await;
            }
            "empty" => self.follow(Life::default()).await,
            // Members with their old data return.
            _ => {
                self.story += &format!(" to {any}");
                self.followed = any;
                self.begin_chain().await;
            }
        }
    }

    async fn pass(&mut self, ms: i64) {
        self.now_ms += ms;
        self.begin_chain().await;
    }

    async fn archived(&self) -> Vec<usize> {
        numbers(&self.fixture.catalog().await)
    }

    /// Returns true if `later` has had all last keys of `life`, or of a history that has had them.
    fn continues(&self, later: usize, life: usize) -> bool {
        let mut reached = vec![life];
        while let Some(next) = (0..self.lives.len()).find(|next| {
            let has_had = |known: &usize| self.lives[*next].has_had(&self.lives[*known]);
            !reached.contains(next) && reached.iter().any(has_had)
        }) {
            reached.push(next);
        }
        reached.contains(&later)
    }

    /// Returns true if a restore needs no choice. It must then have the newest keys, and leave no data behind.
    async fn check_restore(&self) -> bool {
        let story = &self.story;
        let file = self.fixture.dir.join("restored.db");
        let restored = restore::restore(&self.fixture.archive, &Request::default(), &file).await;
        assert_eq!(fs::remove_file(file).is_ok(), restored.is_ok(), "{story}");
        let restored = match restored {
            Ok(restored) => restored,
            Err(error) => {
                assert_has(&error.to_string(), &["--chain="]);
                return false;
            }
        };

        let life = &self.lives[self.followed];
        let expected = (life.revision(), life.keys().len() as u64);
        assert_eq!(
            (restored.moment.revision, restored.keys),
            expected,
            "{story}"
        );
        for other in self.archived().await {
            assert!(
                self.continues(self.followed, other),
                "{other} is ignored: {story}"
            );
            let has_data = self.lives[other].revision() > 1;
            assert!(restored.keys > 0 || !has_data, "it is empty: {story}");
        }
        true
    }

    async fn check_status(&self) {
        let story = &self.story;
        let catalog = self.fixture.catalog().await;
        let archived = numbers(&catalog);
        let warnings = status::warnings(&catalog, "URL").concat();
        for life in archived.iter().filter(|life| **life != self.followed) {
            let mut others = archived.iter().filter(|other| *other != life);
            let is_only_copy = !others.any(|other| self.continues(*other, *life));
            assert!(
                !is_only_copy || warnings.contains(&format!("of 7.{life} ")),
                "{story}"
            );
        }

        let fails = !status::problems(&catalog, Duration::MAX).is_empty();
        assert!(!fails || archived.last() != Some(&self.followed), "{story}");

        // A compaction can remove each change that shows where a history comes from.
        let later = archived.iter().skip_while(|life| **life != self.followed);
        let mut later = later.map(|life| &self.lives[*life]);
        let is_replaced =
            later.any(|life| life.parent == Some(self.followed) && life.compacted == 0);
        assert!(
            fails || !is_replaced,
            "the status misses a recovery: {story}"
        );
    }
}

fn numbers(catalog: &Catalog) -> Vec<usize> {
    let histories = catalog.histories().into_iter();
    Vec::from_iter(histories.map(|history| history.forks as usize))
}

#[tokio::test]
async fn data_is_deleted_or_passed_over_only_if_a_later_history_has_it() {
    for seed in seeds(0..8) {
        let mut world = World::new(seed, seed % 2 == 1);
        world.begin_chain().await;
        for _ in 0..STEPS {
            world.step().await;
            world.check_restore().await;
            world.check_status().await;
        }
    }
}

#[tokio::test]
async fn history_that_is_restored_in_full_needs_no_choice_and_expires() {
    for seed in seeds(0..4) {
        let mut world = World::new(seed, seed % 2 == 1);
        world.begin_chain().await;
        for _ in 0..3 {
            while world.lives[world.followed].keys().len() < 2 {
                world.write(1);
            }
            world.store_segment().await;

            // The cluster is first founded empty.
            let mut restored = world.lives[world.followed].clone();
            restored.compacted = restored.revision();
            for life in [Life::default(), restored] {
                let has_data = life.revision() > 1;
                world.followed = world.lives.len();
                world.lives.push(life);
                world.write(if has_data { 3 } else { 0 });
                world.begin_chain().await;
                let has_keys = !world.lives[world.followed].keys().is_empty();
                assert_eq!(world.check_restore().await, has_keys, "{}", world.story);
            }
        }

        world.pass(2 * KEEP_MS).await;
        assert_eq!(world.archived().await, [world.followed], "{}", world.story);
    }
}
