//! The origin of a change: when, by which client, and by which kind of request it was made.
//!
//! Each record starts with its origin, so a key keeps the origin of its current version after a compaction. The format
//! is packed by hand, because protobuf would need 55 bytes for a request of a Kubernetes API server. This needs 39.
//!
//! | bytes | content |
//! |---|---|
//! | 2 | the length of the rest |
//! | 1 | the kind of request, and the flags below |
//! | 6 | the time in milliseconds |
//! | 0, 4 or 16 | the client's IP address |
//! | 0 or 8 | the lease that has ended |
//! | up to 64 | the name of the user or the certificate |
//!
//! An origin without a kind is stored as protobuf. That is empty for a change that was imported from etcd.

use core::net::IpAddr;
use std::collections::BTreeMap;

use kv_api::error::Error;
use kv_api::kvpb::Origin;
use kv_api::kvpb::origin::Kind;
use kv_interfaces::tables;
use kv_interfaces::tables::View;
use prost::Message;

use super::{Pin, Revision, Store, record};

/// This bit in the first byte of a stored origin marks the packed format. No origin in protobuf starts with this bit
/// set.
const PACKED: u8 = 0x80;
/// This flag is set if the client's name comes from its TLS certificate, and is not the name of an authenticated user.
const CERTIFICATE: u8 = 0x40;
const IPV4: u8 = 0x20;
const IPV6: u8 = 0x10;
const KIND: u8 = 0x0f;

/// The maximum stored length of a client's name. Longer names are cut off, because a deletion stores the name once for
/// each key. X.509 has the same limit for common names.
pub(crate) const NAME_BYTES: usize = 64;

/// The origin of a change, as the state machine passes it to the store.
#[derive(Clone, Copy)]
pub struct OriginRef<'a> {
    pub(crate) origin: &'a Origin,
    /// The lease ID to store with the change. It overrides the one in `origin`, because one proposal can expire many
    /// leases.
    pub(crate) lease: i64,
}

impl<'a> From<&'a Origin> for OriginRef<'a> {
    fn from(origin: &'a Origin) -> OriginRef<'a> {
        OriginRef { origin, lease: 0 }
    }
}

fn has_lease(kind: Kind) -> bool {
    matches!(kind, Kind::LeaseRevoke | Kind::LeaseExpiry)
}

/// Encodes the origin of a change with its length. These bytes are the start of a stored record.
pub(super) fn encode(OriginRef { origin, lease }: OriginRef<'_>) -> Vec<u8> {
    let mut out = Vec::with_capacity(48);
    out.extend_from_slice(&[0; 2]);
    match origin.kind() {
        Kind::Unknown if origin.encoded_len() <= usize::from(u16::MAX) => {
            origin.encode_raw(&mut out);
        }
        Kind::Unknown => record::put_int(&mut out, 4, origin.wall_time_ms),
        _ => pack(origin, lease, &mut out),
    }

    let length = (out.len() - 2) as u16;
    out[..2].copy_from_slice(&length.to_le_bytes());
    out
}

fn pack(origin: &Origin, lease: i64, out: &mut Vec<u8>) {
    let flags = out.len();
    out.push(PACKED | origin.kind() as u8);
    out.extend_from_slice(&origin.wall_time_ms.to_le_bytes()[..6]);

    match origin.address.parse() {
        Ok(IpAddr::V4(ip)) => {
            out[flags] |= IPV4;
            out.extend_from_slice(&ip.octets());
        }
        Ok(IpAddr::V6(ip)) => {
            out[flags] |= IPV6;
            out.extend_from_slice(&ip.octets());
        }
        Err(_) => {}
    }
    if has_lease(origin.kind()) {
        out.extend_from_slice(&lease.to_le_bytes());
    }

    let mut name = &origin.user;
    if name.is_empty() {
        out[flags] |= CERTIFICATE;
        name = &origin.certificate;
    }
    out.extend_from_slice(&name.as_bytes()[..name.floor_char_boundary(NAME_BYTES)]);
}

/// Decodes a stored origin, without its length prefix. Returns `None` if it is damaged.
pub(super) fn decode(stored: &[u8]) -> Option<Origin> {
    let Some((&flags, mut rest)) = stored
        .split_first()
        .filter(|(flags, _)| **flags & PACKED != 0)
    else {
        return Origin::decode(stored).ok();
    };

    let mut time = [0; 8];
    time[..6].copy_from_slice(&take::<6>(&mut rest)?);
    let mut origin = Origin {
        kind: i32::from(flags & KIND),
        wall_time_ms: i64::from_le_bytes(time),
        ..Origin::default()
    };

    if flags & IPV4 != 0 {
        origin.address = IpAddr::from(take::<4>(&mut rest)?).to_string();
    } else if flags & IPV6 != 0 {
        origin.address = IpAddr::from(take::<16>(&mut rest)?).to_string();
    }
    if has_lease(origin.kind()) {
        origin.lease = i64::from_le_bytes(take(&mut rest)?);
    }

    let name = str::from_utf8(rest).ok()?.to_string();
    match flags & CERTIFICATE {
        0 => origin.user = name,
        _ => origin.certificate = name,
    }
    Some(origin)
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

impl Store {
    /// Finds the records of changes, each given by its key and its revision.
    pub(crate) fn changes<'a>(&self, changes: impl Iterator<Item = (&'a [u8], i64)>) -> Changes {
        let compacted = self.compacted();
        let find = |(key, revision): (&[u8], i64)| {
            // Below the compaction revision, only the version that is still visible at that revision is sure to have a
            // record.
            let version = if revision < compacted {
                self.index.get_at(key, compacted)?.0
            } else {
                self.index.last_change(key, revision)?
            };
            Some(version.modified).filter(|at| at.main == revision)
        };

        Changes {
            records: changes.map(find).collect(),
            pin: self.pin(compacted),
        }
    }

    /// Returns the range of revisions that are not compacted, for finding the revision at a given time.
    pub fn timeline(&self) -> Timeline {
        Timeline {
            oldest: self.compacted().max(1),
            newest: self.revision,
            pin: self.pin(self.compacted()),
        }
    }
}

/// The stored records of the changes whose origins a client has requested. Compaction keeps these records until this
/// value is dropped.
pub struct Changes {
    records: Vec<Option<Revision>>,
    pin: Pin,
}

impl Changes {
    /// Reads the origins from disk. A change that was not found has an empty origin.
    pub fn origins(&self, view: &dyn View) -> Result<Vec<Origin>, Error> {
        let origins = self.read(view);
        self.pin.check()?;
        Ok(origins?)
    }

    fn read(&self, view: &dyn View) -> tables::Result<Vec<Origin>> {
        // All records of a revision have the same origin, so one of them is enough.
        let by_revision = self.records.iter().flatten().map(|at| (at.main, *at));
        let mut origins = BTreeMap::new();
        for (revision, at) in by_revision.collect::<BTreeMap<_, _>>() {
            origins.insert(revision, record::load_origin(view, at)?);
        }

        let origin = |at: &Option<Revision>| at.map(|at| origins[&at.main].clone());
        let origins = self.records.iter().map(origin);
        Ok(origins.map(Option::unwrap_or_default).collect())
    }
}

/// The range of readable revisions, for finding the revision at a given time. Compaction keeps their records until this
/// value is dropped.
pub struct Timeline {
    oldest: i64,
    newest: i64,
    pin: Pin,
}

/// The result of [`Timeline::find`].
#[derive(Debug, PartialEq, Eq)]
pub struct Moment {
    /// The last revision that is not known to be later than the requested time. It may be compacted.
    pub revision: i64,
    /// True if the store is known to have been at `revision` at the requested time, and `revision` can be read.
    pub is_exact: bool,
    /// The oldest and the newest revision that can be read.
    pub oldest: i64,
    pub newest: i64,
    /// The time of the oldest stored change, in milliseconds since the Unix epoch; 0 if it is unknown.
    pub oldest_time_ms: i64,
}

impl Timeline {
    /// Finds the revision at a time by a binary search on disk.
    ///
    /// If a leader's clock went back, several revisions can have that time. The result is then one of them.
    pub fn find(&self, view: &dyn View, time_ms: i64) -> Result<Moment, Error> {
        let found = self.search(view, time_ms);
        self.pin.check()?;
        Ok(found?)
    }

    fn search(&self, view: &dyn View, time_ms: i64) -> tables::Result<Moment> {
        // A restore can skip revisions, so read the first existing revision at or after the given one.
        let first_from = |revision| record::first_origin(view, revision, self.newest);
        let (mut low, mut high) = (self.oldest, self.newest + 1);
        let mut before = None;
        let mut after = None;

        while low < high {
            let middle = low.midpoint(high);
            match first_from(middle)? {
                Some(origin) if origin.wall_time_ms <= time_ms => {
                    low = middle + 1;
                    before = Some(origin);
                }
                origin => {
                    high = middle;
                    after = origin;
                }
            }
        }

        // The result is not exact next to a change whose real time is unknown. A change imported from etcd's files has
        // no time, and a change copied by a migration has the time of the copy.
        let is_known = before.is_none_or(|before| before.wall_time_ms != 0)
            && after.is_none_or(|after| after.kind() != Kind::Migration);
        // A store starts empty, at revision 1.
        let revision = (low - 1).max(i64::from(self.oldest == 1));
        Ok(Moment {
            revision,
            is_exact: is_known && revision >= self.oldest,
            oldest: self.oldest,
            newest: self.newest,
            oldest_time_ms: first_from(self.oldest)?.map_or(0, |origin| origin.wall_time_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use kv_api::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use kv_interfaces::tables::{Batch, Memory};

    use super::*;

    const NOW: i64 = 1_800_000_000_000;

    fn origin(kind: Kind, wall_time_ms: i64) -> Origin {
        Origin {
            kind: kind as i32,
            wall_time_ms,
            ..Origin::default()
        }
    }

    fn stored(origin: &Origin) -> (Origin, usize) {
        let lease = origin.lease;
        let bytes = encode(OriginRef { origin, lease });
        (decode(&bytes[2..]).expect("readable"), bytes.len())
    }

    #[test]
    fn origin_of_a_kubernetes_request_takes_39_bytes() {
        let origin = Origin {
            certificate: "kube-apiserver-etcd-client".into(),
            address: "192.168.100.200".into(),
            ..origin(Kind::Txn, NOW)
        };
        assert_eq!(stored(&origin), (origin, 39));
    }

    #[test]
    fn origins_are_read_back_unchanged() {
        for address in ["", "10.0.0.1", "2001:db8::1"] {
            for (kind, lease) in [(Kind::Unknown, 0), (Kind::Put, 0), (Kind::LeaseRevoke, -5)] {
                let origin = Origin {
                    user: "zoë".into(),
                    address: address.into(),
                    lease,
                    ..origin(kind, NOW)
                };
                assert_eq!(stored(&origin).0, origin);
            }
        }
        assert_eq!(stored(&Origin::default()), (Origin::default(), 2));
    }

    #[test]
    fn long_name_is_cut_between_characters() {
        let named = |user: String, kind| Origin {
            user,
            ..origin(kind, NOW)
        };
        let long = || "€".repeat(1 << 16);
        let cut = named("€".repeat(21), Kind::Put);
        assert_eq!(stored(&named(long(), Kind::Put)).0, cut);
        let unnamed = origin(Kind::Unknown, NOW);
        assert_eq!(stored(&named(long(), Kind::Unknown)).0, unnamed);
    }

    #[test]
    fn truncated_origin_is_damage() {
        let origin = Origin {
            address: "::1".into(),
            ..origin(Kind::LeaseExpiry, NOW)
        };
        let bytes = encode((&origin).into());
        assert!((3..bytes.len()).all(|end| decode(&bytes[2..end]).is_none()));
    }

    /// Changes the key `k` once for each origin, starting at revision 2.
    fn history(origins: &[Origin], compacted: i64) -> (Store, Memory) {
        let tables = Memory::default();
        let mut store = Store::restore(&tables, 0).expect("an empty store");
        let mut batch = Batch::default();
        for origin in origins {
            let key = b"k".to_vec();
            if origin.kind() == Kind::Delete {
                let delete = DeleteRangeRequest {
                    key,
                    ..Default::default()
                };
                store.delete_range(&mut batch, &delete, origin);
            } else {
                let put = PutRequest {
                    key,
                    ..Default::default()
                };
                let done = store.put(&mut batch, &put, &|_| false, origin, None);
                done.expect("a put");
            }
        }
        if compacted > 0 {
            store.compact(&mut batch, compacted).expect("a compaction");
        }
        tables.commit(&batch);
        (store, tables)
    }

    #[test]
    fn origin_is_found_only_for_a_change_of_that_key_that_is_not_compacted() {
        let kinds = [Kind::Put, Kind::Put, Kind::Delete, Kind::Put];
        let origins: Vec<_> = (2..).zip(kinds).map(|(t, kind)| origin(kind, t)).collect();
        let times = |key: &[u8], compacted| {
            let (store, tables) = history(&origins, compacted);
            let changes = store.changes((1..=6).map(|revision| (key, revision)));
            let found = changes.origins(&tables).expect("readable");
            found
                .iter()
                .map(|origin| origin.wall_time_ms)
                .collect::<Vec<_>>()
        };
        assert_eq!(times(b"k", 0), [0, 2, 3, 4, 5, 0]);
        assert_eq!(times(b"k", 4), [0, 0, 0, 4, 5, 0]);
        assert_eq!(times(b"other", 0), [0; 6]);
    }

    fn exact(origins: &[Origin], compacted: i64, time_ms: i64) -> Option<i64> {
        let (store, tables) = history(origins, compacted);
        let moment = store.timeline().find(&tables, time_ms).expect("readable");
        moment.is_exact.then_some(moment.revision)
    }

    #[test]
    fn time_maps_to_the_last_revision_at_or_before_it() {
        let origins = [10, 20, 20, 30].map(|time| origin(Kind::Put, time));
        for (time, revision) in [(9, 1), (10, 2), (19, 2), (20, 4), (30, 5), (99, 5)] {
            assert_eq!(exact(&origins, 0, time), Some(revision), "{time}");
            let readable = Some(revision).filter(|revision| *revision >= 3);
            assert_eq!(exact(&origins, 3, time), readable, "{time}");
        }
        assert_eq!(exact(&[], 0, 5), Some(1));
    }

    #[test]
    fn time_before_an_import_or_a_migration_has_no_revision() {
        for copied in [Origin::default(), origin(Kind::Migration, 10)] {
            let origins = [copied.clone(), copied, origin(Kind::Put, 20)];
            assert_eq!(exact(&origins, 0, 5), None);
            assert_eq!(exact(&origins, 0, 20), Some(4));
        }
    }
}
