//! The format of a segment: a [`Segment`] message, packed by `codec.rs`, and then the checksum of these bytes.

use bytes::Bytes;
use kv_api::kvpb::{FollowRecord, LeaseRecord, Origin};
use prost::Message;

use super::catalog::Moment;
use super::codec::{self, Key};
use super::{Error, Result};

/// The length of a SHA-256 in hexadecimal.
const CHECKSUM_BYTES: usize = 64;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Segment {
    /// The first segment of a chain may also have revisions that are in the base.
    #[prost(message, repeated, tag = "1")]
    pub(super) entries: Vec<Entry>,
    /// The checksum of the segment that this one continues, or of `chain.json`.
    #[prost(string, tag = "2")]
    pub(super) previous: String,
    #[prost(message, optional, tag = "3")]
    pub(super) mark: Option<Mark>,
}

/// One revision.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Entry {
    #[prost(int64, tag = "1")]
    pub(super) revision: i64,
    #[prost(message, repeated, tag = "2")]
    pub(super) records: Vec<FollowRecord>,
    /// With etcd, it has only the time at which the archiver received the revision.
    #[prost(message, required, tag = "3")]
    pub(super) origin: Origin,
    /// The leases that this segment uses here for the first time, unless they ended before their TTL was read.
    #[prost(message, repeated, tag = "4")]
    pub(super) leases: Vec<LeaseRecord>,
}

impl Entry {
    pub(super) fn moment(&self) -> Moment {
        Moment {
            revision: self.revision,
            time_ms: self.origin.wall_time_ms,
        }
    }

    pub(super) fn mark(&self) -> Mark {
        let changes: Vec<u8> = self
            .records
            .iter()
            .flat_map(Message::encode_length_delimited_to_vec)
            .collect();
        Mark {
            revision: self.revision,
            digest: Some(codec::checksum("", &changes)),
        }
    }
}

/// Identifies the last archived revision. A cluster that has other changes at that revision has another history.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Mark {
    #[prost(int64, tag = "1")]
    pub(super) revision: i64,
    /// `None` if the changes of the revision could not be read.
    #[prost(string, optional, tag = "2")]
    pub(super) digest: Option<String>,
}

impl Mark {
    pub(super) fn without_digest(revision: i64) -> Mark {
        Mark {
            revision,
            digest: None,
        }
    }
}

/// The name of a segment. Names sort in the order of the chain.
#[derive(Clone, Copy, Debug)]
pub(super) struct Name {
    /// In an empty segment, this is the revision after `end`.
    pub(super) first: i64,
    /// The last revision, and the time up to which the chain has all changes.
    pub(super) end: Moment,
}

impl Name {
    pub(super) fn parse(name: &str) -> Option<Name> {
        let mut numbers = name.strip_suffix(".changes")?.splitn(3, '-');
        let mut next = || numbers.next()?.parse().ok();
        let first = next()?;
        let revision = next()?;
        let time_ms = next()?;
        let end = Moment { revision, time_ms };
        Some(Name { first, end })
    }

    pub(super) fn path(&self, chain: &str) -> String {
        let Moment { revision, time_ms } = self.end;
        format!(
            "{chain}/{:019}-{revision:019}-{time_ms:013}.changes",
            self.first
        )
    }
}

/// Turns an encoded [`Segment`] into the object at `path`. Also returns its checksum.
pub(super) fn seal(key: Option<&Key>, path: &str, message: &[u8]) -> Result<(Bytes, String)> {
    let mut object = Vec::new();
    codec::pack(key, path, message, &mut object)?;
    let checksum = codec::checksum(path, &object);
    object.extend_from_slice(checksum.as_bytes());
    Ok((object.into(), checksum))
}

/// Verifies and decodes the object at `path`. Also returns its checksum.
pub(super) fn open(key: Option<&Key>, path: &str, object: &[u8]) -> Result<(Segment, String)> {
    let (packed, expected) = object.split_at(object.len().saturating_sub(CHECKSUM_BYTES));
    let checksum = codec::checksum(path, packed);
    if checksum.as_bytes() != expected {
        return Err(Error::damaged(path, "its checksum is wrong"));
    }

    let mut message = Vec::new();
    match codec::unpack(key, path, packed, &mut message) {
        // No file is involved, so this error is from zstd.
        Err(Error::Scratch(error)) => return Err(Error::damaged(path, error)),
        unpacked => unpacked?,
    }
    let segment =
        Segment::decode(Bytes::from(message)).map_err(|error| Error::damaged(path, error))?;
    Ok((segment, checksum))
}
