//! The files of etcd 3.4 to 3.7: its data directory and its snapshot files.
//!
//! ```text
//! member/snap/db                     a bbolt database: keys, leases, users, members       bolt/
//! member/snap/<term>-<index>.snap    a Raft snapshot: the voters, and the v2 tree as JSON messages.rs
//! member/wal/<sequence>-<index>.wal  the Raft log                                         wal/
//! ```
//!
//! A snapshot file is the database followed by its SHA-256.

pub mod bolt;
pub mod database;
pub mod directory;
pub mod export;
pub mod import;
mod members;
pub mod messages;
mod requests;
pub mod wal;

/// The database, relative to the data directory.
pub const DATABASE: &str = "member/snap/db";
/// The directory of the `.snap` files, relative to the data directory.
pub const SNAP_DIR: &str = "member/snap";
/// The directory of the log, relative to the data directory, unless `--wal-dir` is set.
pub const WAL_DIR: &str = "member/wal";

/// The buckets of the database, in the order of their names.
pub mod bucket {
    /// Each key is an encoded `AlarmMember`. The values are empty.
    pub const ALARM: &[u8] = b"alarm";
    /// [`super::key::AUTH_ENABLED`] and [`super::key::AUTH_REVISION`].
    pub const AUTH: &[u8] = b"auth";
    /// Name → `authpb::Role`.
    pub const ROLES: &[u8] = b"authRoles";
    /// Name → `authpb::User`.
    pub const USERS: &[u8] = b"authUsers";
    /// [`super::key::CLUSTER_VERSION`] and [`super::key::DOWNGRADE`].
    pub const CLUSTER: &[u8] = b"cluster";
    /// [`super::RevisionKey`] → `mvccpb::KeyValue`.
    pub const KEY: &[u8] = b"key";
    /// Big-endian ID → `kvpb::LeaseRecord`, which has the same fields as etcd's message.
    pub const LEASE: &[u8] = b"lease";
    /// ID in hexadecimal without leading zeros → [`super::messages::Member`] as JSON.
    pub const MEMBERS: &[u8] = b"members";
    /// ID in hexadecimal without leading zeros → `removed`.
    pub const MEMBERS_REMOVED: &[u8] = b"members_removed";
    pub const META: &[u8] = b"meta";
}

/// The fixed keys of the buckets `meta`, `auth` and `cluster`. Numbers are big-endian.
pub mod key {
    /// In `meta`: the index of the last applied entry.
    pub const CONSISTENT_INDEX: &[u8] = b"consistent_index";
    /// In `meta` since 3.5: the term of that entry.
    pub const TERM: &[u8] = b"term";
    /// In `meta` since 3.5: the voters and learners, as JSON.
    pub const CONF_STATE: &[u8] = b"confState";
    /// In `meta` since 3.6: text such as `3.6.0`.
    pub const STORAGE_VERSION: &[u8] = b"storageVersion";
    /// In `meta`: a revision key. The compaction is unfinished if it is above [`FINISHED_COMPACTION`].
    pub const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
    pub const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
    /// In `auth`: one byte, 0 or 1.
    pub const AUTH_ENABLED: &[u8] = b"authEnabled";
    pub const AUTH_REVISION: &[u8] = b"authRevision";
    /// In `cluster`: text such as `3.5.0`.
    pub const CLUSTER_VERSION: &[u8] = b"clusterVersion";
    /// In `cluster`: [`super::messages::Downgrade`] as JSON.
    pub const DOWNGRADE: &[u8] = b"downgrade";
}

/// The key of a row in the `key` bucket: `main`, `_`, `sub`, and `t` for a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RevisionKey {
    pub main: i64,
    /// The position of the change in its transaction, from 0.
    pub sub: i64,
    pub tombstone: bool,
}

impl RevisionKey {
    pub fn encode(self) -> Vec<u8> {
        let mark: &[u8] = if self.tombstone { b"t" } else { b"" };
        let (main, sub) = (self.main.to_be_bytes(), self.sub.to_be_bytes());
        [&main[..], b"_", &sub, mark].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<RevisionKey> {
        let (main, rest) = bytes.split_first_chunk()?;
        let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
        let key = RevisionKey {
            main: i64::from_be_bytes(*main),
            sub: i64::from_be_bytes(*sub),
            tombstone: mark == b"t",
        };
        (key.main >= 0 && key.sub >= 0 && (key.tombstone || mark.is_empty())).then_some(key)
    }
}
