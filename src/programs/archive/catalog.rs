//! Finds the chains of an archive, and their periods. It reads only names and JSON files, so it needs no key.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kv_client::history::Point;
use kv_state::machine::founding::REVISION_MARGIN;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::bucket::{Bucket, Object};
use super::{Error, Result, codec, format_time, segment};

/// The version of the archive's format.
const FORMAT: u64 = 1;

/// The end of a history is compared with at most this many later ones, because each comparison downloads a base. That
/// allows for several empty starts before the right restore.
pub(super) const MAX_SEQUELS: usize = 8;

/// Maximum number of folders that are read at once. Each takes three round trips to S3.
const CONCURRENT_READS: usize = 64;

pub(super) const STARTED: &str = "started";
pub(super) const BASE: &str = "base";
pub(super) const MANIFEST: &str = "chain.json";
pub(super) const TEST_PREFIX: &str = "verified-";
/// A part of the error that a [`Test`] records if a chain and the next base disagree.
pub(super) const DIFFERENCE: &str = "differ in the key";

/// A revision, and a time at which it was the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Moment {
    pub(super) revision: i64,
    pub(super) time_ms: i64,
}

impl Moment {
    pub(super) fn compare(self, point: Point) -> Ordering {
        match point {
            Point::Revision(revision) => self.revision.cmp(&revision),
            Point::Time(time) => self.time_ms.cmp(&time.as_millisecond()),
        }
    }

    /// Returns the moment up to which a chain is complete, after a segment that ends at `end`.
    pub(super) fn extend(self, end: Moment) -> Moment {
        Moment {
            revision: self.revision.max(end.revision),
            time_ms: self.time_ms.max(end.time_ms),
        }
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "revision {} at {}",
            self.revision,
            format_time(self.time_ms)
        )
    }
}

/// Chains of the same history agree on each revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct History {
    /// The cluster ID. For kv, it is combined with the incarnation, which each restore changes.
    pub(super) cluster: u64,
    /// How often a cluster with this ID had other data than the archive, or could not be compared with it.
    pub(super) forks: u32,
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}.{}", self.cluster, self.forks)
    }
}

/// The contents of `chain.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) cluster_id: u64,
    pub(super) history: History,
    pub(super) base: Moment,
    /// Of the stored base.
    pub(super) sha256: String,
    pub(super) key_id: Option<String>,
    /// The time of the oldest change in the base, or of the base if it has none. etcd records no times.
    #[serde(default)]
    pub(super) oldest_change_ms: Option<i64>,
}

/// Returns the manifest of the chain `id`, and its checksum.
pub(super) async fn read_manifest(bucket: &Bucket, id: &str) -> Result<(Manifest, String)> {
    let path = format!("{id}/{MANIFEST}");
    let bytes = bucket.get(&path).await?;
    Ok((from_json(&path, &bytes)?, codec::checksum(&path, &bytes)))
}

/// Returns the name under which a base is encrypted. The key thereby authenticates the manifest too.
pub(super) fn base_label(id: &str, cluster_id: u64, history: History, base: Moment) -> String {
    let Moment { revision, time_ms } = base;
    format!("{id}/{BASE} ({cluster_id:x}, {history}, {revision}, {time_ms})")
}

/// The result of a test restore.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Test {
    pub(super) time_ms: i64,
    /// How many segments the chain had, and its last revision. They reveal a later loss of the last segments.
    pub(super) segments: usize,
    pub(super) revision: i64,
    /// The number of keys at that revision.
    #[serde(default)]
    pub(super) keys: Option<u64>,
    /// The chain whose base was compared.
    pub(super) compared_with: Option<String>,
    /// If this chain ends a history: the first chain of each next one, and whether its base has all of these keys.
    #[serde(default)]
    pub(super) continued_in: BTreeMap<String, bool>,
    pub(super) error: Option<String>,
}

#[derive(Clone, Debug)]
pub(super) struct Chain {
    pub(super) id: String,
    pub(super) manifest: Manifest,
    /// The checksum of `chain.json`, which the first segment repeats.
    pub(super) checksum: String,
    pub(super) base_bytes: u64,
    /// The segments before the first missing one, and where they end.
    pub(super) segments: Vec<segment::Name>,
    pub(super) end: Moment,
    /// The highest revision that was archived. It is after `end` if segments are missing.
    pub(super) newest: i64,
    /// The latest test.
    pub(super) test: Option<Test>,
    /// Names an object that is missing or damaged. The chain can still be restored up to `end`.
    pub(super) damage: Option<String>,
}

impl Chain {
    pub(super) async fn read(bucket: &Bucket, id: &str, objects: &[Object]) -> Result<Chain> {
        let (manifest, checksum) = read_manifest(bucket, id).await?;
        let base = objects.iter().find(|object| object.name == BASE);
        let mut chain = Chain {
            id: id.into(),
            checksum,
            base_bytes: base
                .ok_or_else(|| Error::missing(&format!("{id}/{BASE}")))?
                .bytes,
            segments: Vec::new(),
            end: manifest.base,
            newest: manifest.base.revision,
            test: None,
            damage: None,
            manifest,
        };

        let names = objects.iter().map(|object| &object.name);
        for name in names.clone().filter_map(|name| segment::Name::parse(name)) {
            chain.add_segment(name);
        }

        for name in names.rev().filter(|name| name.starts_with(TEST_PREFIX)) {
            let path = format!("{id}/{name}");
            match from_json::<Test>(&path, &bucket.get(&path).await?) {
                // A test passes only if the chain has each segment that an earlier test has seen.
                Ok(test) if test.error.is_none() => {
                    chain.add_test(test);
                    break;
                }
                Ok(test) => chain.add_test(test),
                Err(error @ Error::Damaged(_)) => chain.damage = Some(error.to_string()),
                Err(error) => return Err(error),
            }
        }
        Ok(chain)
    }

    fn add_segment(&mut self, name: segment::Name) {
        self.newest = self.newest.max(name.end.revision);
        if name.first <= self.end.revision + 1 {
            self.segments.push(name);
            self.end = self.end.extend(name.end);
        } else {
            self.note_missing_segment();
        }
    }

    /// Needs all segments, and the newest test first.
    fn add_test(&mut self, test: Test) {
        if test.segments > self.segments.len() {
            self.note_missing_segment();
        }
        self.newest = self.newest.max(test.revision);
        self.test.get_or_insert(test);
    }

    fn note_missing_segment(&mut self) {
        let object = format!("{}/{:019}-*.changes", self.id, self.end.revision + 1);
        self.damage = Some(Error::missing(&object).to_string());
    }

    pub(super) fn covers(&self, point: Point) -> bool {
        // The base has the time at which its download ended, so only a segment shows that a time is complete.
        let mut ends = self.segments.iter().map(|name| name.end);
        let is_complete =
            matches!(point, Point::Revision(_)) || ends.any(|end| end.compare(point).is_ge());
        is_complete && self.manifest.base.compare(point).is_le() && self.end.compare(point).is_ge()
    }

    /// Returns what is known to be wrong with this chain.
    pub(super) fn problem(&self) -> Option<String> {
        self.damage.clone().or_else(|| self.failed_test())
    }

    pub(super) fn failed_test(&self) -> Option<String> {
        let error = self.test.as_ref()?.error.as_ref()?;
        Some(format!(
            "the test restore of {} has failed: {error}",
            self.id
        ))
    }

    /// Returns true if the test has found other keys in the next base. That base then cannot replace this chain.
    pub(super) fn is_contradicted(&self) -> bool {
        self.failed_test()
            .is_some_and(|error| error.contains(DIFFERENCE))
    }

    pub(super) fn has_passed(&self) -> bool {
        self.test.is_some() && self.problem().is_none()
    }
}

/// The moments up to which some chains were complete, in the order of their times.
pub(super) struct Timeline(Vec<Moment>);

impl Timeline {
    pub(super) fn of<'a>(chains: impl IntoIterator<Item = &'a Chain>) -> Timeline {
        let mut moments = Vec::new();
        for chain in chains {
            moments.push(chain.manifest.base);
            moments.extend(chain.segments.iter().map(|name| name.end));
        }
        moments.sort_by_key(|moment| moment.time_ms);
        Timeline(moments)
    }

    /// Returns the last moment before the base of `first`, and the next one.
    fn around(&self, first: &Manifest) -> (Option<&Moment>, Option<&Moment>) {
        let is_earlier = |moment: &Moment| moment.time_ms < first.base.time_ms;
        let (earlier, later) = self.0.split_at(self.0.partition_point(is_earlier));
        (earlier.last(), later.first())
    }

    /// Returns true if the base of `first` has no change from the earlier part of this timeline. It need not be empty:
    /// clients may be faster than the archiver. etcd records no times, so there it must have no change at all.
    pub(super) fn is_missing_from(&self, first: &Manifest) -> bool {
        let last_seen = self.around(first).0.map(|moment| moment.time_ms);
        // A recovery raises the revision. That shows even after clients have changed each key.
        let has_only_new_changes =
            first.oldest_change_ms > last_seen && first.base.revision < REVISION_MARGIN;
        last_seen.is_some() && (first.base.revision == 1 || has_only_new_changes)
    }

    /// Returns true if this timeline may have had the revision of the base of `first` at that time. An archiver stores
    /// a revision up to an interval after it has read it.
    fn may_include(&self, first: &Manifest) -> bool {
        let (Some(before), next) = self.around(first) else {
            return false;
        };
        (before.revision..=next.unwrap_or(before).revision).contains(&first.base.revision)
    }
}

/// The positions of a history's chains in [`Catalog::chains`].
struct Positions {
    all: Vec<usize>,
    /// The chain that ends last.
    end: usize,
}

/// An archive can have thousands of histories, because each start of an archiver can begin one. So no decision may
/// compare each history with all others.
#[derive(Default)]
pub(super) struct Catalog {
    /// The oldest first.
    pub(super) chains: Vec<Chain>,
    /// The ID of each chain of which nothing can be restored, and the reason.
    pub(super) broken: Vec<(String, String)>,
    /// The folders of chains that are being started or deleted, with the time of their last change.
    pub(super) remnants: Vec<(String, i64)>,
    /// When an archiver last began to take a snapshot. A damaged chain does not count: it must be replaced at once.
    pub(super) started_ms: Option<i64>,
    by_history: BTreeMap<History, Positions>,
    by_id: BTreeMap<String, usize>,
}

impl Catalog {
    pub(super) async fn read(bucket: &Bucket) -> Result<Catalog> {
        let ids = bucket
            .folders()
            .await?
            .into_iter()
            .filter(|name| is_id(name));
        let reads = stream::iter(ids).map(async |id| {
            let objects = bucket.list(&id).await?;
            let chain = if is_remnant(&objects) {
                None
            } else {
                Some(Chain::read(bucket, &id, &objects).await)
            };
            Ok::<_, Error>((id, objects, chain))
        });
        let mut reads = reads.buffered(CONCURRENT_READS);

        let mut catalog = Catalog::default();
        while let Some((id, objects, chain)) = reads.try_next().await? {
            let started = objects.iter().find(|object| object.name == STARTED);
            let started_ms = catalog
                .started_ms
                .max(started.map(|object| object.modified_ms));

            match chain {
                None => {
                    let changed_ms = objects.iter().map(|object| object.modified_ms).max();
                    catalog
                        .remnants
                        .extend(changed_ms.map(|time_ms| (id, time_ms)));
                    catalog.started_ms = started_ms;
                }
                Some(Err(Error::Damaged(reason))) => catalog.broken.push((id, reason)),
                Some(Ok(chain)) if chain.damage.is_some() => catalog.chains.push(chain),
                Some(chain) => {
                    catalog.started_ms = started_ms;
                    catalog.chains.push(chain?);
                }
            }
        }
        Ok(catalog.indexed())
    }

    /// Sorts the chains, and records their positions.
    pub(super) fn indexed(mut self) -> Catalog {
        self.chains.sort_by_key(|chain| chain.manifest.base.time_ms);

        for (at, chain) in self.chains.iter().enumerate() {
            let positions = self.by_history.entry(chain.manifest.history);
            let positions = positions.or_insert(Positions {
                all: Vec::new(),
                end: at,
            });
            positions.all.push(at);
            if chain.end >= self.chains[positions.end].end {
                positions.end = at;
            }
            self.by_id.insert(chain.id.clone(), at);
        }
        self
    }

    /// Returns the chain `id`, or all chains.
    pub(super) fn select(&self, id: Option<&str>) -> Result<Vec<&Chain>> {
        if let Some((_, reason)) = self
            .broken
            .iter()
            .find(|(broken, _)| Some(&broken[..]) == id)
        {
            return Err(Error::Damaged(reason.clone()));
        }

        let is_wanted = |chain: &&Chain| id.is_none_or(|id| id == chain.id);
        let chains: Vec<&Chain> = self.chains.iter().filter(is_wanted).collect();
        match id {
            Some(id) if chains.is_empty() => Err(Error::Failed(format!(
                "there is no chain {id}; `kv archive status URL` lists the chains"
            ))),
            None if chains.is_empty() && self.broken.is_empty() => Err(Error::Failed(EMPTY.into())),
            _ => Ok(chains),
        }
    }

    /// Returns the chains of the same history that began after `chain`.
    pub(super) fn after<'a>(&'a self, chain: &'a Chain) -> impl Iterator<Item = &'a Chain> {
        let all = &self.by_history[&chain.manifest.history].all;
        let own = self.by_id[&chain.id];
        let later = &all[all.partition_point(|at| *at <= own)..];
        later.iter().map(|at| &self.chains[*at])
    }

    /// Returns the chain that ends at the latest time.
    pub(super) fn newest(&self) -> Option<&Chain> {
        self.chains.iter().max_by_key(|chain| chain.end.time_ms)
    }

    /// Returns the last chain of each history of a [`History::cluster`], the most recently extended first.
    pub(super) fn ends_of(&self, cluster: u64) -> Vec<&Chain> {
        let mut own = self.histories();
        own.retain(|history| history.cluster == cluster);
        let mut ends = Vec::from_iter(own.into_iter().map(|history| self.end_of(history)));
        ends.sort_by_key(|chain| Reverse(chain.end.time_ms));
        ends
    }

    /// Returns what is wrong with each broken or damaged chain.
    pub(super) fn damage(&self) -> impl Iterator<Item = String> {
        let broken = self.broken.iter().map(|(_, reason)| reason.clone());
        broken.chain(self.chains.iter().filter_map(Chain::problem))
    }

    /// Returns the histories, the oldest first.
    pub(super) fn histories(&self) -> Vec<History> {
        let mut histories = Vec::from_iter(self.by_history.keys().copied());
        histories.sort_by_cached_key(|history| self.by_history[history].all[0]);
        histories
    }

    /// Returns the chains of `history`, the oldest first.
    pub(super) fn chains_of(&self, history: History) -> impl Iterator<Item = &Chain> {
        let all = &self.by_history[&history].all;
        all.iter().map(|at| &self.chains[*at])
    }

    /// Returns the manifest of the oldest chain of `history`.
    pub(super) fn first_of(&self, history: History) -> &Manifest {
        &self.chains[self.by_history[&history].all[0]].manifest
    }

    /// Returns the chain that ends last in `history`.
    pub(super) fn end_of(&self, history: History) -> &Chain {
        &self.chains[self.by_history[&history].end]
    }

    /// If `chain` ends its history, returns the first chain that each of the next other histories has begun after it.
    pub(super) fn sequels(&self, chain: &Chain) -> Vec<&Chain> {
        let own = chain.manifest.history;
        if self.end_of(own).id != chain.id {
            return Vec::new();
        }

        let is_earlier = |other: &Chain| other.manifest.base.time_ms <= chain.manifest.base.time_ms;
        let later = self.chains[self.chains.partition_point(is_earlier)..].iter();
        let mut seen = BTreeSet::from([own]);
        let firsts = later.filter(|other| seen.insert(other.manifest.history));
        firsts.take(MAX_SEQUELS).collect()
    }

    /// Returns the histories that are known to continue the data of `history` directly. Each ends later.
    ///
    /// Revisions and times cannot show that: an empty cluster soon passes the revision of an old one, and a restore can
    /// be a year old. So the only evidence is a test restore that has found each last key of `history` in a later base.
    fn successors(&self, history: History) -> impl Iterator<Item = History> {
        let last = self.end_of(history);
        let test = last.test.iter();
        let test = test.filter(|test| last.has_passed() && test.revision == last.newest);

        let tried = test.flat_map(|test| &test.continued_in);
        let found = tried.filter(|(_, has_all_keys)| **has_all_keys);
        let sequels = found.filter_map(|(id, _)| Some(&self.chains[*self.by_id.get(id)?]));
        let passed = sequels.filter(|next| next.has_passed());
        let histories = passed.map(|next| next.manifest.history);
        histories.filter(move |next| self.ends_before(history, *next))
    }

    /// Returns `later`, and the histories whose data it is known to continue, directly or through other histories.
    pub(super) fn continued_by(&self, later: History) -> BTreeSet<History> {
        // In this order, each history is decided after its successors.
        let mut histories = self.histories();
        histories.sort_by_cached_key(|history| Reverse(self.end_of(*history).end.time_ms));

        let mut continued = BTreeSet::from([later]);
        for history in histories {
            if self
                .successors(history)
                .any(|next| continued.contains(&next))
            {
                continued.insert(history);
            }
        }
        continued
    }

    /// Returns true if any history is known to continue the data of `history`.
    pub(super) fn is_continued(&self, history: History) -> bool {
        self.successors(history).next().is_some()
    }

    pub(super) fn ends_before(&self, history: History, other: History) -> bool {
        self.end_of(history).end.time_ms < self.end_of(other).end.time_ms
    }

    /// Describes the problem if the archiver has returned to a history from which the cluster was recovered or restored.
    ///
    /// It may return from a history that began empty: the disks of the members may only have been mounted late.
    pub(super) fn return_to_a_replaced_cluster(&self) -> Option<String> {
        let followed = self.newest()?.manifest.history;
        let newest_first = self.histories().into_iter().rev();
        let mut later = newest_first.take_while(|history| *history != followed);

        let timeline = Timeline::of(self.chains_of(followed));
        let recovered = later.find(|history| {
            let first = self.first_of(*history);
            // A second archiver begins such a history for an etcd that has compacted the archive's last revision.
            let may_be_the_same =
                history.cluster == followed.cluster && timeline.may_include(first);
            !timeline.is_missing_from(first) && !may_be_the_same
        })?;
        Some(format!(
            "the archiver follows the history {followed} again, although a recovery or a restore has replaced it with {recovered}"
        ))
    }
}

pub(super) const EMPTY: &str =
    "the archive has no backup yet; check its address, and start `kv archive run URL`";

/// Returns the ID for a chain that starts now.
pub(super) fn new_id() -> String {
    let time = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ");
    format!("{time}-{:08x}", fastrand::u32(..))
}

/// Returns the time in the ID of a chain. Such texts sort like their times.
pub(super) fn start_of(id: &str) -> &str {
    &id[..16]
}

/// The manifest is written before the segments. Retention deletes `started`, and then the manifest.
fn is_remnant(objects: &[Object]) -> bool {
    let has = |name| objects.iter().any(|object| object.name == name);
    let is_segment = |object: &Object| segment::Name::parse(&object.name).is_some();
    !has(MANIFEST) && (!has(STARTED) || !objects.iter().any(is_segment))
}

/// Other folders are neither read nor deleted.
fn is_id(name: &str) -> bool {
    name.len() == 25 && name.get(8..9) == Some("T") && name.get(15..17) == Some("Z-")
}

/// Encodes the JSON object at `path`, with the format's version and a checksum.
pub(super) fn to_json(path: &str, value: &impl Serialize) -> Bytes {
    let mut json = serde_json::to_value(value).expect("a struct");
    json["format"] = FORMAT.into();
    with_checksum(path, json)
}

fn with_checksum(path: &str, mut json: Value) -> Bytes {
    json["checksum"] = "".into();
    json["checksum"] = codec::checksum(path, json.to_string().as_bytes()).into();
    format!("{json:#}\n").into()
}

fn from_json<T: DeserializeOwned>(path: &str, bytes: &[u8]) -> Result<T> {
    let json = serde_json::from_slice(bytes).ok().map(Value::Object);
    let json = json.filter(|json| with_checksum(path, json.clone()) == bytes);
    let json = json.ok_or_else(|| Error::damaged(path, "its checksum is wrong"))?;
    if json["format"] != FORMAT {
        return Err(Error::Failed(format!(
            "{path} has a newer format; upgrade kv"
        )));
    }
    serde_json::from_value(json).map_err(|error| Error::damaged(path, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_format_is_not_damage() {
        let newer = with_checksum(MANIFEST, serde_json::json!({"format": FORMAT + 1}));
        let read = from_json::<Value>(MANIFEST, &newer);
        assert!(matches!(read, Err(Error::Failed(text)) if text.ends_with("upgrade kv")));
    }
}
