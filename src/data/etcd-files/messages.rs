//! The messages in etcd's files that are not part of its API. A missing field is read as zero.

use kv_api::etcdserverpb;
use serde::{Deserialize, Serialize};

/// A record of the log. [`super::wal::record`] lists the kinds.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Record {
    #[prost(int64, tag = "1")]
    pub kind: i64,
    #[prost(uint32, required, tag = "2")]
    pub crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    pub data: Vec<u8>,
}

/// The member and cluster that a log belongs to. Each file of the log repeats this record.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Metadata {
    #[prost(uint64, tag = "1")]
    pub member_id: u64,
    #[prost(uint64, tag = "2")]
    pub cluster_id: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Entry {
    /// [`Entry::NORMAL`] or [`Entry::CONF_CHANGE`].
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, tag = "3")]
    pub index: u64,
    #[prost(bytes = "vec", tag = "4")]
    pub data: Vec<u8>,
}

impl Entry {
    /// The entry's data is a request. It is empty in the first entry of a new leader.
    pub const NORMAL: i32 = 0;
    /// The entry's data is a [`ConfChange`].
    pub const CONF_CHANGE: i32 = 1;
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct HardState {
    #[prost(uint64, required, tag = "1")]
    pub term: u64,
    #[prost(uint64, required, tag = "2")]
    pub vote: u64,
    #[prost(uint64, required, tag = "3")]
    pub commit: u64,
}

/// Marks in the log that a `.snap` file was written. The first file starts with index 0 and term 0.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct WalSnapshot {
    #[prost(uint64, required, tag = "1")]
    pub(crate) index: u64,
    #[prost(uint64, required, tag = "2")]
    pub(crate) term: u64,
    /// The Raft configuration at the snapshot. etcd writes it since 3.5.
    #[prost(message, optional, tag = "3")]
    pub(crate) conf_state: Option<ConfState>,
}

/// The Raft configuration. etcd never uses joint configurations.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ConfState {
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    pub(crate) voters: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub(crate) learners: Vec<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ConfChange {
    #[prost(int32, tag = "2")]
    pub kind: i32,
    #[prost(uint64, tag = "3")]
    pub member_id: u64,
    /// The member that is added or updated: a [`MemberJson`] as JSON. Empty for a removal.
    #[prost(bytes = "vec", tag = "4")]
    pub context: Vec<u8>,
}

impl ConfChange {
    /// Adds a voter, or promotes a learner if [`MemberJson::is_promote`] is set.
    pub(crate) const ADD: i32 = 0;
    pub(crate) const REMOVE: i32 = 1;
    pub(crate) const UPDATE: i32 = 2;
    pub const ADD_LEARNER: i32 = 3;
}

/// The contents of a `.snap` file.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SnapFile {
    /// The CRC-32C of `data`.
    #[prost(uint32, required, tag = "1")]
    pub(crate) crc: u32,
    /// An encoded [`Snapshot`].
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) data: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Snapshot {
    /// The v2 tree, as JSON.
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) data: Vec<u8>,
    #[prost(message, required, tag = "2")]
    pub(crate) metadata: SnapshotMetadata,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SnapshotMetadata {
    #[prost(message, required, tag = "1")]
    pub(crate) conf_state: ConfState,
    #[prost(uint64, tag = "2")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) term: u64,
}

/// A value of the `members` bucket, and the context of a [`ConfChange`]. The v2 tree stores it in two parts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MemberJson {
    pub id: u64,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Option<Vec<String>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
    pub client_urls: Vec<String>,
    /// True if the change promotes a learner. Only used in a [`ConfChange`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_promote: bool,
}

impl From<&etcdserverpb::Member> for MemberJson {
    fn from(member: &etcdserverpb::Member) -> MemberJson {
        MemberJson {
            id: member.id,
            peer_urls: Some(member.peer_urls.clone()),
            is_learner: member.is_learner,
            name: member.name.clone(),
            client_urls: member.client_urls.clone(),
            is_promote: false,
        }
    }
}
