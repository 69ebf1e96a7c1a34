//! A selection of keys, and the requests for it.

use kv_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_api::etcdserverpb::{Compare, DeleteRangeRequest, RangeRequest, WatchCreateRequest};

use crate::prefix_end;

/// A key or a range of keys, in the form of etcd's requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    pub key: Vec<u8>,
    pub end: Vec<u8>,
}

impl Keys {
    pub fn all() -> Keys {
        Keys::prefix(b"")
    }

    pub fn one(key: &[u8]) -> Keys {
        Keys {
            key: key.to_vec(),
            end: Vec::new(),
        }
    }

    /// An empty prefix selects all keys.
    pub fn prefix(prefix: &[u8]) -> Keys {
        let (key, end) = match prefix {
            [] => (vec![0], vec![0]),
            _ => (prefix.to_vec(), prefix_end(prefix)),
        };
        Keys { key, end }
    }

    /// Returns a request for these keys at `revision`.
    pub fn at(&self, revision: i64) -> RangeRequest {
        RangeRequest {
            key: self.key.clone(),
            range_end: self.end.clone(),
            revision,
            ..Default::default()
        }
    }

    /// Returns a request for the number of these keys at `revision`.
    pub fn count_at(&self, revision: i64) -> RangeRequest {
        RangeRequest {
            count_only: true,
            ..self.at(revision)
        }
    }

    /// Returns a request to watch these keys. A `start_revision` of 0 means the next revision.
    pub fn watch_from(self, start_revision: i64) -> WatchCreateRequest {
        WatchCreateRequest {
            key: self.key,
            range_end: self.end,
            start_revision,
            ..Default::default()
        }
    }

    pub fn deletion(self) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: self.key,
            range_end: self.end,
            prev_kv: false,
        }
    }

    /// Returns a comparison of each key's mod revision with `revision`.
    pub fn modified(self, result: CompareResult, revision: i64) -> Compare {
        Compare {
            result: result.into(),
            target: CompareTarget::Mod.into(),
            key: self.key,
            range_end: self.end,
            target_union: Some(TargetUnion::ModRevision(revision)),
        }
    }
}
