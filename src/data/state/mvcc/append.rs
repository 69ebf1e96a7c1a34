//! Appends the revisions of another cluster, with their own numbers and versions.

use std::collections::HashMap;

use kv_api::error::Unlisted;
use kv_api::kvpb::{FollowChanges, FollowRecord, Origin};
use kv_api::mvccpb::KeyValue;
use kv_interfaces::tables::Batch;

use super::index::{Handle, REVISION_LIMIT, Version};
use super::record::Encoder;
use super::{Event, Revision, Store};

/// The highest revision and version that are accepted from another cluster. The index supports twice this value.
pub(crate) const MAX_REVISION: i64 = REVISION_LIMIT / 2;
pub(crate) const MAX_VERSION: i64 = 1 << 43;

impl Store {
    /// Appends another cluster's records, then compacts. Changes nothing unless all records continue the history of
    /// this store.
    ///
    /// Both happen in one step, because the records may have gaps below the compacted revision.
    pub(crate) fn append(
        &mut self,
        batch: &mut Batch,
        changes: &FollowChanges,
        origin: &Origin,
    ) -> Result<(), Unlisted> {
        self.check_append(changes).ok_or(Unlisted::OtherHistory)?;

        let has_gaps = changes.compacted > self.revision;
        let mut encoder = Encoder::new(origin);
        for (kv, version) in changes.records.iter().filter_map(parts) {
            let at = version.modified;
            let before = self.index.get_at(&kv.key, at.main - 1);
            let before = before.map_or(Handle::NONE, |(_, handle)| handle);
            self.index.restore(&kv.key, version);

            let (bytes, event) = if version.is_tombstone() {
                let (bytes, kv) = encoder.tombstone(&kv.key, at);
                (bytes, Event::delete(kv))
            } else {
                let handle = self.cache.push(kv.lease, &kv.value);
                self.index.set_handle(&kv.key, at, handle);
                let (bytes, kv) = encoder.put(&kv.key, version, &kv.value, kv.lease);
                (bytes, Event::put(kv))
            };
            self.log(batch, at, bytes, event.after(before));
            self.revision = at.main;
        }

        self.revision = self.revision.max(changes.compacted);
        if changes.compacted > self.compacted().max(0) {
            let compacted = self.compact(batch, changes.compacted);
            compacted.expect("it is between the last compaction and the revision");
            if has_gaps {
                self.compactor.skip_last_hash();
            }
        }
        Ok(())
    }

    /// Continues at `revision`, and compacts all earlier ones. Changes nothing if that would not raise the revision.
    pub(crate) fn raise_revision(&mut self, batch: &mut Batch, revision: i64) {
        if revision <= self.revision || revision > MAX_REVISION {
            return;
        }

        self.revision = revision;
        let compacted = self.compact(batch, revision);
        compacted.expect("it is the revision, and after the last compaction");
    }

    fn check_append(&self, changes: &FollowChanges) -> Option<()> {
        let mut newest: HashMap<&[u8], Version> = HashMap::new();
        let mut last = Revision {
            main: self.revision,
            sub: u32::MAX,
        };

        for record in &changes.records {
            let (kv, version) = parts(record)?;
            let at = version.modified;
            let stored = || self.index.get(&kv.key).map(|(version, _)| version);
            let before = newest.insert(&kv.key, version).or_else(stored);
            let before = before.filter(|before| !before.is_tombstone());

            let continues = if at.main <= changes.compacted {
                at > last && may_follow(before, version)
            } else {
                let starts_revision = at == Revision::after(last.main.max(changes.compacted));
                let continues_revision =
                    at.main == last.main && at.sub.checked_sub(1) == Some(last.sub);
                (starts_revision || continues_revision) && follows(before, version)
            };
            if !continues {
                return None;
            }
            last = at;
        }

        (changes.compacted <= MAX_REVISION).then_some(())
    }
}

/// Returns the `KeyValue` and the index version of another cluster's record. Returns `None` if the record is invalid.
fn parts(record: &FollowRecord) -> Option<(&KeyValue, Version)> {
    let kv = record.kv.as_ref()?;
    let version = Version {
        modified: Revision {
            main: kv.mod_revision,
            sub: record.sub,
        },
        created: kv.create_revision,
        version: kv.version,
    };

    let is_valid = match kv.version {
        0 => kv.create_revision == 0,
        1..=MAX_VERSION => (1..=kv.mod_revision).contains(&kv.create_revision),
        _ => false,
    };
    (is_valid && !kv.key.is_empty() && kv.mod_revision <= MAX_REVISION).then_some((kv, version))
}

/// Returns true if one put or deletion turns `before` into `next`. `before` is `None` if the key does not exist.
fn follows(before: Option<Version>, next: Version) -> bool {
    match before {
        Some(_) if next.is_tombstone() => true,
        Some(before) => (next.created, next.version) == (before.created, before.version + 1),
        None => (next.created, next.version) == (next.modified.main, 1),
    }
}

/// Returns true if `next` can be a later version of a key than `before`. Unlike in [`follows`], puts may be missing in
/// between.
fn may_follow(before: Option<Version>, next: Version) -> bool {
    before.is_none_or(|before| {
        let is_later_put = next.created == before.created && next.version > before.version;
        next.is_tombstone() || is_later_put
    })
}

#[cfg(test)]
mod tests {
    use kv_interfaces::tables::Memory;

    use super::*;

    /// A test record: key, revision, sub-revision, create revision and version.
    type Row = (&'static str, i64, u32, i64, i64);

    fn changes(rows: &[Row], compacted: i64) -> FollowChanges {
        let record = |&(key, mod_revision, sub, create_revision, version): &Row| FollowRecord {
            sub,
            kv: Some(KeyValue {
                key: key.into(),
                mod_revision,
                create_revision,
                version,
                ..KeyValue::default()
            }),
        };
        let records = rows.iter().map(record).collect();
        FollowChanges { records, compacted }
    }

    #[test]
    fn value_of_a_partly_compacted_revision_is_found_in_the_same_entry() {
        let mut store = Store::restore(&Memory::default(), 0).unwrap();
        let rows = [("a", 7, 1, 7, 1), ("b", 7, 1000, 7, 1), ("c", 8, 0, 8, 1)];
        let (batch, changes) = (&mut Batch::default(), changes(&rows, 10));
        store.append(batch, &changes, &Origin::default()).unwrap();
        for (key, main, sub, ..) in rows {
            let kv = store.value(None, key.as_bytes(), Revision { main, sub });
            assert_eq!(kv.key, key.as_bytes());
        }
    }

    #[test]
    fn value_of_a_whole_revision_is_found_without_comparing_keys() {
        let mut store = Store::restore(&Memory::default(), 0).unwrap();
        let rows = [("a", 2, 0, 2, 1), ("b", 2, 1, 2, 1), ("c", 3, 0, 3, 1)];
        let (batch, changes) = (&mut Batch::default(), changes(&rows, 0));
        store.append(batch, &changes, &Origin::default()).unwrap();
        for (key, main, sub, ..) in rows {
            let kv = store.value(None, b"another key", Revision { main, sub });
            assert_eq!(kv.key, key.as_bytes());
        }
    }

    #[test]
    fn only_records_that_continue_the_history_are_appended() {
        // The store is at revision 10. `a` was created at 3, and has version 4.
        let cases: &[(&[Row], i64, Option<i64>)] = &[
            (&[("a", 11, 0, 3, 5), ("b", 11, 1, 11, 1)], 0, Some(11)),
            (&[("a", 11, 0, 0, 0), ("a", 12, 0, 12, 1)], 0, Some(12)),
            (&[("a", 15, 2, 3, 9), ("b", 21, 0, 21, 1)], 20, Some(21)),
            (&[], 20, Some(20)),
            (&[("b", 10, 0, 10, 1)], 0, None),
            (&[("b", 10, 0, 10, 1)], 20, None),
            (&[("b", 12, 0, 12, 1)], 0, None),
            (&[("b", 11, 1, 11, 1)], 0, None),
            (&[("b", 11, 0, 11, 1), ("c", 11, 2, 11, 1)], 0, None),
            (&[("b", 11, 0, 11, 1), ("a", 12, 0, 3, 6)], 0, None),
            (&[("b", 11, 0, 0, 0)], 0, None),
            (&[("b", 11, 0, 5, 2)], 0, None),
            (&[("a", 15, 0, 14, 7)], 20, None),
            (&[("b", 15, 0, 16, 1)], 20, None),
            (&[("b", 15, 0, 15, i64::MAX)], 20, None),
            (&[("", 11, 0, 11, 1)], 0, None),
            (&[], i64::MAX, None),
        ];
        for (rows, compacted, revision) in cases {
            let (tables, mut batch) = (Memory::default(), Batch::default());
            let mut store = Store::restore(&tables, 0).unwrap();
            let mut append = |changes| store.append(&mut batch, &changes, &Origin::default());
            append(changes(&[("a", 7, 1, 3, 4)], 10)).unwrap();
            let appended = append(changes(rows, *compacted));
            assert_eq!(appended.is_ok(), revision.is_some(), "{rows:?}");
            tables.commit(&batch);
            let restored = Store::restore(&tables, 0).unwrap();
            assert_eq!(store.revision(), revision.unwrap_or(10), "{rows:?}");
            assert_eq!(restored.revision(), store.revision(), "{rows:?}");
            assert_eq!(restored.live_keys(), store.live_keys(), "{rows:?}");
        }
    }
}
