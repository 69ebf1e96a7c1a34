//! Rebuilds the state of a cluster from a chain, in a temporary directory. No server or clock runs, so no lease expires.

use std::collections::{HashSet, VecDeque};
use std::fs::{self, File};
use std::hash::Hash;
use std::io::{BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use kv_api::kvpb::FollowChanges;
use kv_api::mvccpb::KeyValue;
use kv_client::history::Point;
use kv_cmdline::{Failure, Voice, progress};
use kv_interfaces::tables::{self, Batch, Table};
use kv_runtime::blocking::blocking;
use kv_snapshot_files::database::Database;
use kv_snapshot_files::saved::write_snapshot;
use kv_snapshot_files::scratch::Scratch;
use kv_state::machine::replay::Replay;
use kv_state::mvcc::record::Record;
use kv_state::v2;
use kv_storage::tables::Tables;
use parking_lot::Mutex;

use super::catalog::{self, BASE, Chain, DIFFERENCE, Moment};
use super::codec::{self, Key};
use super::segment::{self, Entry, Mark, Segment};
use super::{Archive, Error, Result};

/// How many segments are downloaded at the same time.
const DOWNLOADS: usize = 8;

/// A chain that is replayed up to some revision.
pub(super) struct Replayer<'a> {
    archive: &'a Archive,
    chain: &'a Chain,
    key: Option<Key>,
    /// How many segments were read.
    read: usize,
    /// The chain is known to be restorable up to here.
    pub(super) intact: Moment,
    /// True if the base has etcd's format.
    pub(super) is_of_etcd: bool,
    /// Only one blocking thread at a time uses it.
    state: Arc<Mutex<State>>,
    scratch: Scratch,
}

struct State {
    replay: Replay,
    tables: Tables,
    /// The checksums of the objects that were read, where they end, and the mark of that revision.
    checksums: HashSet<String>,
    end: Moment,
    mark: Option<Mark>,
    /// The last of these objects.
    path: String,
    /// The revisions of that object that are not applied yet.
    pending: VecDeque<Entry>,
    /// The last applied revision.
    applied: Moment,
}

impl<'a> Replayer<'a> {
    /// Downloads and loads the base.
    pub(super) async fn load(
        archive: &'a Archive,
        chain: &'a Chain,
        scratch: Scratch,
    ) -> Result<Replayer<'a>> {
        let key = archive.key(chain)?;
        let name = format!("{}/{BASE}", chain.id);
        let packed = scratch.join("packed");
        let bar = progress::bytes(Voice::Own, "downloading", chain.base_bytes);
        archive
            .bucket
            .download(&name, chain.base_bytes, &packed, &bar)
            .await?;
        bar.finish_and_clear();

        let owned = chain.clone();
        let base_key = key.clone();
        let (state, is_of_etcd) = blocking(move || State::load(&owned, base_key, &packed)).await?;
        Ok(Replayer {
            archive,
            chain,
            key,
            read: 0,
            is_of_etcd,
            intact: chain.manifest.base,
            state: Arc::new(Mutex::new(state)),
            scratch,
        })
    }

    /// Applies the revisions up to `point`. Returns false if the chain ends before it.
    pub(super) async fn advance(&mut self, point: Point) -> Result<bool> {
        let bucket = &self.archive.bucket;
        let chain = self.chain;
        let segments = &chain.segments[self.read..];
        let bar = progress::count(Voice::Own, "replaying", segments.len() as u64, "segments");
        let download = async |name: segment::Name| (name, bucket.get(&name.path(&chain.id)).await);
        let downloads = stream::iter(segments.iter().copied())
            .map(download)
            .buffered(DOWNLOADS);

        let key = self.key.clone();
        let mut decoded = pin!(downloads.then(|(name, object)| {
            let key = key.clone();
            let path = name.path(&chain.id);
            blocking(move || {
                let (segment, checksum) = segment::open(key.as_ref(), &path, &object?)?;
                Ok::<_, Error>((name, path, segment, checksum))
            })
        }));

        let is_reached = loop {
            // The next segment is decoded meanwhile. Its errors count only if it is needed.
            let (end, next) =
                tokio::join!(self.with(move |state| state.apply(point)), decoded.next());
            let Some(end) = end?.filter(|end| end.compare(point).is_lt()) else {
                break true;
            };
            self.intact = self.intact.extend(end);

            let Some((name, path, segment, checksum)) = next.transpose()? else {
                break false;
            };
            self.with(move |state| state.push(name, path, segment, checksum))
                .await?;
            self.read += 1;
            bar.inc(1);
        };
        Ok(is_reached)
    }

    /// Writes a snapshot of the current keys to a temporary file. Returns the file, the moment and the number of keys.
    pub(super) async fn save(&self, is_for_etcd: bool) -> Result<(PathBuf, Moment, u64)> {
        let path = self.scratch.join("restored");
        let _bar = progress::time(Voice::Own, "writing the snapshot".into());
        let saved = self.with(move |state| {
            state.compact()?;
            let machine = state.replay.machine();
            write_snapshot(machine, &state.tables, is_for_etcd, &path)?;
            Ok((path, state.applied, machine.store.live_keys()))
        });
        saved.await
    }

    pub(super) async fn keys(&self) -> u64 {
        self.with(|state| state.replay.machine().store.live_keys())
            .await
    }

    pub(super) async fn is_auth_enabled(&self) -> bool {
        self.with(|state| state.replay.machine().auth.is_enabled())
            .await
    }

    /// Fails unless both have the same keys, with the same values, revisions, versions and leases.
    pub(super) async fn compare(&self, other: &Replayer<'_>) -> Result<()> {
        let theirs = other.state.clone();
        let ids = [self.chain.id.clone(), other.chain.id.clone()];
        let _bar = progress::time(Voice::Own, "comparing the keys".into());
        let compared = self.with(move |ours| {
            let mut theirs = theirs.lock();
            ours.compact()?;
            theirs.compact()?;

            let Some(kv) = first_difference(ours.keys(), theirs.keys())? else {
                return Ok(());
            };
            // Name the revision instead of the key: the result of a test is not encrypted.
            Err(Error::Damaged(format!(
                "{} and the base of {} {DIFFERENCE} that changed at revision {}",
                ids[0], ids[1], kv.mod_revision
            )))
        });
        compared.await
    }

    /// Returns true if `other` has each of these keys with the same value and revisions, also as an old version, and has
    /// revived no deleted key. Of users, only the names are compared.
    pub(super) async fn is_contained_in(&self, other: &Replayer<'_>) -> Result<bool> {
        let theirs = other.state.clone();
        let _bar = progress::time(Voice::Own, "comparing the keys".into());
        let compared = self.with(move |ours| {
            let mut theirs = theirs.lock();
            ours.compact()?;
            // Only a base has v2 keys, so it is unknown with which of them the history has ended.
            let has_v2_keys = ours.replay.machine().v2.names(v2::KEYS).next().is_some();
            if has_v2_keys
                || !ours.user_names().is_subset(&theirs.user_names())
                || !is_among(ours.keys(), theirs.keys())?
            {
                return Ok(false);
            }

            theirs.compact()?;
            let end = ours.applied.revision;
            let is_newer = |kv: &KeyValue| kv.mod_revision > end;
            let older = theirs
                .keys()
                .take_while(|kv| !kv.as_ref().is_ok_and(is_newer));
            is_among(older, ours.keys())
        });
        compared.await
    }

    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut State) -> T + Send + 'static,
    ) -> T {
        let state = self.state.clone();
        blocking(move || work(&mut state.lock())).await
    }
}

impl State {
    /// Also returns true if the base has etcd's format.
    fn load(chain: &Chain, key: Option<Key>, packed: &Path) -> Result<(State, bool)> {
        let path = format!("{}/{BASE}", chain.id);
        let base = chain.manifest.base;
        let bar = progress::time(Voice::Own, "unpacking".into());
        if codec::sha256(File::open(packed)?)? != chain.manifest.sha256 {
            return Err(Error::damaged(&path, "its checksum is wrong"));
        }

        let snapshot = packed.with_file_name("snapshot");
        let mut out = BufWriter::new(File::create(&snapshot)?);
        let manifest = &chain.manifest;
        codec::unpack(
            key.as_ref(),
            &catalog::base_label(&chain.id, manifest.cluster_id, manifest.history, base),
            BufReader::new(File::open(packed)?),
            &mut out,
        )?;
        out.flush()?;
        fs::remove_file(packed)?;

        let invalid = |failure: Failure| Error::damaged(&path, failure.text());
        let database = Database::open(&snapshot, Duration::ZERO).map_err(invalid)?;
        bar.finish_and_clear();

        let bar = progress::bytes(Voice::Own, "loading", snapshot.metadata()?.len());
        let dir = packed.with_file_name("tables");
        fs::create_dir(&dir)?;
        let tables = Tables::open_offline(&dir)?;
        let status = database.read::<Error>(&bar, &mut |batch| Ok(tables.load(batch)?))?;
        fs::remove_file(snapshot)?;

        let replay = Replay::new(&tables, &status)?;
        if replay.machine().store.revision() != base.revision {
            return Err(Error::damaged(
                &path,
                "it has another revision than its manifest",
            ));
        }

        let state = State {
            replay,
            tables,
            path,
            checksums: [chain.checksum.clone()].into(),
            mark: None,
            // The base lacks the writes during its download. Only a segment shows that a time is complete.
            end: Moment { time_ms: 0, ..base },
            pending: VecDeque::new(),
            applied: base,
        };
        Ok((state, matches!(database, Database::Etcd(_))))
    }

    /// Makes the revisions of the next segment pending.
    fn push(
        &mut self,
        name: segment::Name,
        path: String,
        segment: Segment,
        checksum: String,
    ) -> Result<()> {
        if !self.checksums.contains(&segment.previous) {
            return Err(Error::missing(&format!("the object before {path}")));
        }

        let shared = segment
            .entries
            .iter()
            .find(|entry| entry.revision == self.end.revision);
        let contradicts = shared
            .zip(self.mark.as_ref())
            .is_some_and(|(entry, mark)| entry.mark() != *mark);
        if contradicts {
            return Err(Error::damaged(
                &path,
                "it contradicts the segment of another archiver",
            ));
        }

        self.pending = segment.entries.into();
        self.pending
            .retain(|entry| entry.revision > self.end.revision);
        self.mark = self.pending.back().map(Entry::mark).or(self.mark.take());
        self.checksums.insert(checksum);
        self.path = path;
        self.end = self.end.extend(name.end);
        Ok(())
    }

    /// Applies the pending revisions up to `point`. If that was all of them, returns the end of their segment.
    fn apply(&mut self, point: Point) -> Result<Option<Moment>> {
        let mut batch = Batch::default();
        while let Some(entry) = self
            .pending
            .pop_front_if(|entry| entry.moment().compare(point).is_le())
        {
            self.applied = entry.moment();
            let changes = FollowChanges {
                records: entry.records,
                compacted: 0,
            };
            let appended = self
                .replay
                .append(&mut batch, &changes, &entry.leases, &entry.origin);
            if appended.is_err() {
                let reason = format!(
                    "revision {} does not continue the earlier ones",
                    entry.revision
                );
                return Err(Error::damaged(&self.path, reason));
            }
        }
        self.tables.load(batch)?;

        if !self.pending.is_empty() {
            return Ok(None);
        }
        if self.replay.machine().store.revision() != self.end.revision {
            return Err(Error::damaged(&self.path, "its last revisions are missing"));
        }
        Ok(Some(self.end))
    }

    fn compact(&mut self) -> Result<()> {
        Ok(self.replay.compact(&mut |batch| self.tables.load(batch))?)
    }

    fn user_names(&self) -> HashSet<impl Hash + Eq + use<>> {
        let users = self.replay.machine().auth.export().users.into_iter();
        users.filter_map(|record| Some(record.user?.name)).collect()
    }

    /// Returns the versions of all keys, in the order of their revisions. After a compaction, these are the current ones.
    fn keys(&self) -> impl Iterator<Item = tables::Result<KeyValue>> {
        let pairs = tables::pages(&self.tables, Table::Revisions).flat_map(|page| match page {
            Ok(pairs) => pairs.into_iter().map(Ok).collect(),
            Err(fault) => vec![Err(fault)],
        });
        let records = pairs.map(|pair| pair.and_then(|(key, value)| Record::parse(&key, value)));
        let live = records.filter(|record| !record.as_ref().is_ok_and(Record::is_tombstone));
        live.map(|record| Ok(record?.kv))
    }
}

/// Returns true if `all` has each of the `wanted` versions. Both are in the order of their revisions.
fn is_among(
    wanted: impl Iterator<Item = tables::Result<KeyValue>>,
    mut all: impl Iterator<Item = tables::Result<KeyValue>>,
) -> Result<bool> {
    for kv in wanted {
        let kv = kv?;
        let found = all.find(|version| !version.as_ref().is_ok_and(|version| *version != kv));
        if found.transpose()?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

fn first_difference(
    mut ours: impl Iterator<Item = tables::Result<KeyValue>>,
    mut theirs: impl Iterator<Item = tables::Result<KeyValue>>,
) -> Result<Option<KeyValue>> {
    loop {
        let our = ours.next().transpose()?;
        let their = theirs.next().transpose()?;
        if our != their || our.is_none() {
            return Ok(our
                .into_iter()
                .chain(their)
                .min_by_key(|kv| kv.mod_revision));
        }
    }
}
