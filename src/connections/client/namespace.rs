//! Key namespaces: adds a prefix to the keys in requests, and removes it from the keys in responses.

use std::sync::Arc;

use bytes::Bytes;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::response_op::Response;
use kv_api::etcdserverpb::{TxnRequest, TxnResponse};
use kv_api::mvccpb::KeyValue;

/// The key prefix of a client. It is usually empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Namespace(Arc<[u8]>);

impl Namespace {
    pub(super) fn inside(&self, prefix: &[u8]) -> Namespace {
        Namespace([&self.0, prefix].concat().into())
    }

    pub(super) fn prefix_key(&self, key: &mut Vec<u8>) {
        // Keep an empty key empty, so that the server rejects it.
        if !self.0.is_empty() && !key.is_empty() {
            key.splice(0..0, self.0.iter().copied());
        }
    }

    /// Adds the prefix to a range. A range without an upper bound then ends at the end of the prefix.
    pub(super) fn prefix_range(&self, key: &mut Vec<u8>, end: &mut Vec<u8>) {
        let has_no_key = key.is_empty() && end.is_empty();
        if self.0.is_empty() || has_no_key {
            return;
        }

        key.splice(0..0, self.0.iter().copied());
        match end.as_slice() {
            [] => {}
            [0] => *end = prefix_end(&self.0),
            _ => drop(end.splice(0..0, self.0.iter().copied())),
        }
    }

    fn strip_key(&self, key: &mut Bytes) {
        if key.starts_with(&self.0) {
            *key = key.slice(self.0.len()..);
        }
    }

    /// Removes the prefix from the keys of a lease, and drops the keys outside the namespace.
    pub(super) fn strip_lease_keys(&self, keys: &mut Vec<Vec<u8>>) {
        keys.retain(|key| key.starts_with(&self.0));
        for key in keys {
            key.drain(..self.0.len());
        }
    }

    pub(super) fn strip_all<'a>(&self, kvs: impl IntoIterator<Item = &'a mut KeyValue>) {
        if self.0.is_empty() {
            return;
        }
        for kv in kvs {
            self.strip_key(&mut kv.key);
        }
    }

    pub(super) fn prefix_txn(&self, request: &mut TxnRequest) {
        if self.0.is_empty() {
            return;
        }

        for compare in &mut request.compare {
            self.prefix_range(&mut compare.key, &mut compare.range_end);
        }

        let ops = request.success.iter_mut().chain(&mut request.failure);
        for op in ops.filter_map(|op| op.request.as_mut()) {
            match op {
                Request::RequestRange(range) => {
                    self.prefix_range(&mut range.key, &mut range.range_end);
                }
                Request::RequestPut(put) => self.prefix_key(&mut put.key),
                Request::RequestDeleteRange(delete) => {
                    self.prefix_range(&mut delete.key, &mut delete.range_end);
                }
                Request::RequestTxn(txn) => self.prefix_txn(txn),
            }
        }
    }

    pub(super) fn strip_txn(&self, response: &mut TxnResponse) {
        let ops = response.responses.iter_mut();
        for op in ops.filter_map(|op| op.response.as_mut()) {
            match op {
                Response::ResponseRange(range) => self.strip_all(&mut range.kvs),
                Response::ResponsePut(put) => self.strip_all(&mut put.prev_kv),
                Response::ResponseDeleteRange(delete) => self.strip_all(&mut delete.prev_kvs),
                Response::ResponseTxn(txn) => self.strip_txn(txn),
            }
        }
    }
}

/// Returns the first key after all keys with this prefix. If there is none, returns `\0`, which means no upper bound.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end;
        }
    }
    vec![0]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_move_under_the_prefix() {
        type Case = [&'static [u8]; 4];
        let cases: &[Case] = &[
            [b"a", b"", b"p/a", b""],
            [b"a", b"c", b"p/a", b"p/c"],
            [b"a", b"\0", b"p/a", b"p0"],
            [b"\0", b"\0", b"p/\0", b"p0"],
            [b"", b"", b"", b""],
        ];
        let namespace = Namespace::default().inside(b"p/");
        for [key, end, wanted_key, wanted_end] in cases {
            let (mut key, mut end) = (key.to_vec(), end.to_vec());
            namespace.prefix_range(&mut key, &mut end);
            assert_eq!((&key[..], &end[..]), (*wanted_key, *wanted_end));
        }
    }

    #[test]
    fn prefixes_end_after_their_last_key() {
        let cases: &[(&[u8], &[u8])] = &[
            (b"a", b"b"),
            (b"a\xff", b"b"),
            (b"\xff\xff", b"\0"),
            (b"", b"\0"),
        ];
        for (prefix, end) in cases {
            assert_eq!(prefix_end(prefix), *end, "{prefix:?}");
        }
    }
}
