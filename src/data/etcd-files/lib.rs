//! Reads and writes the files of etcd 3.4 to 3.7: its data directory and its snapshot files.
//!
//! An import is complete or absent, and has each write that etcd acknowledged.
//!
//! ```text
//! member/snap/db                     a bbolt database: keys, leases, users, members       bolt/
//! member/snap/<term>-<index>.snap    a Raft snapshot: the voters, and the v2 tree as JSON messages.rs
//! member/wal/<sequence>-<index>.wal  the Raft log                                         wal/
//! ```
//!
//! A snapshot file is the database followed by its SHA-256.

pub mod ambiguity;
mod bolt;
pub mod database;
pub mod directory;
pub mod dirs;
pub mod export;
pub mod import;
mod members;
pub mod messages;
mod requests;
pub mod wal;

/// The database, relative to the data directory.
pub const DATABASE: &str = "member/snap/db";
/// The directory of the `.snap` files, relative to the data directory.
pub(crate) const SNAP_DIR: &str = "member/snap";
/// The directory of the log, relative to the data directory, unless `--wal-dir` is set.
pub(crate) const WAL_DIR: &str = "member/wal";

/// The buckets of the database, in the order of their names.
mod bucket {
    /// Each key is an encoded `AlarmMember`. The values are empty.
    pub(crate) const ALARM: &[u8] = b"alarm";
    /// The bucket with the keys [`super::key::AUTH_ENABLED`] and [`super::key::AUTH_REVISION`].
    pub(crate) const AUTH: &[u8] = b"auth";
    /// Maps a role name to an `authpb::Role`.
    pub(crate) const ROLES: &[u8] = b"authRoles";
    /// Maps a user name to an `authpb::User`.
    pub(crate) const USERS: &[u8] = b"authUsers";
    /// The bucket with the keys [`super::key::CLUSTER_VERSION`] and [`super::key::DOWNGRADE`].
    pub(crate) const CLUSTER: &[u8] = b"cluster";
    /// The history of all keys. Maps a [`super::RevisionKey`] to an `mvccpb::KeyValue`.
    pub(crate) const KEY: &[u8] = b"key";
    /// Maps a big-endian lease ID to a `kvpb::LeaseRecord`, which extends etcd's message.
    pub(crate) const LEASE: &[u8] = b"lease";
    /// Maps a member ID, in hexadecimal without leading zeros, to a [`super::messages::MemberJson`] as JSON.
    pub(crate) const MEMBERS: &[u8] = b"members";
    /// Maps the ID of each removed member, in hexadecimal without leading zeros, to the text `removed`.
    pub(crate) const MEMBERS_REMOVED: &[u8] = b"members_removed";
    pub(crate) const META: &[u8] = b"meta";
}

/// The fixed keys of the buckets `meta`, `auth` and `cluster`. Numbers are big-endian.
mod key {
    /// The index of the last applied entry. In the bucket `meta`.
    pub(crate) const CONSISTENT_INDEX: &[u8] = b"consistent_index";
    /// The term of the last applied entry. In the bucket `meta`, since etcd 3.5.
    pub(crate) const TERM: &[u8] = b"term";
    /// The voters and learners, as JSON. In the bucket `meta`, since etcd 3.5.
    pub(crate) const CONF_STATE: &[u8] = b"confState";
    /// The storage version, such as `3.6.0`. In the bucket `meta`, since etcd 3.6.
    pub(crate) const STORAGE_VERSION: &[u8] = b"storageVersion";
    /// The revision of the last requested compaction, which is unfinished if this is above [`FINISHED_COMPACTION`]. In
    /// the bucket `meta`.
    pub(crate) const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
    pub(crate) const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
    /// Whether authentication is enabled: one byte, 0 or 1. In the bucket `auth`.
    pub(crate) const AUTH_ENABLED: &[u8] = b"authEnabled";
    pub(crate) const AUTH_REVISION: &[u8] = b"authRevision";
    /// The cluster version, such as `3.5.0`. In the bucket `cluster`.
    pub(crate) const CLUSTER_VERSION: &[u8] = b"clusterVersion";
    /// The incarnations from which the data descends, each in 8 big-endian bytes. In the bucket `cluster`. Only kv writes
    /// and reads it.
    pub(crate) const LINEAGE: &[u8] = b"kvLineage";
    /// The state of a downgrade, as JSON. In the bucket `cluster`.
    pub(crate) const DOWNGRADE: &[u8] = b"downgrade";
}

/// The key of a row in etcd's `key` bucket: the main revision, `_`, the sub-revision, and `t` if the row is a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RevisionKey {
    pub(crate) main: i64,
    /// The position of the change in its transaction, from 0.
    pub(crate) sub: i64,
    pub(crate) tombstone: bool,
}

impl RevisionKey {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mark: &[u8] = if self.tombstone { b"t" } else { b"" };
        let main = self.main.to_be_bytes();
        let sub = self.sub.to_be_bytes();
        [&main[..], b"_", &sub, mark].concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<RevisionKey> {
        let (main, rest) = bytes.split_first_chunk()?;
        let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
        let key = RevisionKey {
            main: i64::from_be_bytes(*main),
            sub: i64::from_be_bytes(*sub),
            tombstone: mark == b"t",
        };
        let has_valid_mark = key.tombstone || mark.is_empty();
        (key.main >= 0 && key.sub >= 0 && has_valid_mark).then_some(key)
    }
}
