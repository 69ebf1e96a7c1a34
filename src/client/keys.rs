//! A selection of keys, and the requests for it.

use kv_api::etcdserverpb::RangeRequest;

use crate::prefix_end;

/// A key or a range of keys, in the form of etcd's requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    pub key: Vec<u8>,
    pub end: Vec<u8>,
}

impl Keys {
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
}
