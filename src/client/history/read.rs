//! Reads keys at a revision, and finds the revisions that can be read.

use std::collections::VecDeque;

use prost::Message;
use tonic::Code;

use super::Error;
use super::Result;
use crate::client::Client;
use crate::client::prefix_end;
use crate::error::ApiError;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::mvccpb::KeyValue;

/// The size that a page should have. etcd counts all later keys for each page, so small pages are slow.
const PAGE_BYTES: usize = 4 << 20;
/// Keys in the first page. The number at most doubles with each page, because the next values may be larger.
const FIRST_PAGE_KEYS: usize = 16;
const MAX_PAGE_KEYS: usize = 4096;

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

/// The revisions that can be read. The changes are known for all of them except the oldest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    pub oldest: i64,
    pub newest: i64,
}

impl Bounds {
    pub fn check(self, revision: i64) -> Result<()> {
        let Bounds { oldest, newest } = self;
        match revision {
            _ if revision < oldest => Err(Error::Compacted { oldest }),
            _ if revision > newest => Err(Error::Future { newest }),
            _ => Ok(()),
        }
    }
}

/// Finds the bounds by bisection, because etcd has no RPC for the oldest revision. Reads only the first of `keys`.
pub async fn bounds(client: &Client, keys: &Keys) -> Result<Bounds> {
    let probe = |revision| RangeRequest {
        count_only: true,
        ..Keys::one(&keys.key).at(revision)
    };
    let header = client.kv().range(probe(0)).await?.header;
    let newest = header.unwrap_or_default().revision;
    let (mut oldest, mut readable) = (1, newest);
    while oldest < readable {
        let revision = oldest + (readable - oldest) / 2;
        match client.kv().range(probe(revision)).await {
            Ok(_) => readable = revision,
            Err(error) if error.is(ApiError::Compacted) => oldest = revision + 1,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Bounds { oldest, newest })
}

pub async fn read(client: &Client, key: &[u8], revision: i64) -> Result<Option<KeyValue>> {
    let request = Keys::one(key).at(revision);
    Ok(client.kv().range(request).await?.kvs.pop())
}

/// Reads a range at one revision in the order of its keys, with one page in memory.
pub struct Pages {
    client: Client,
    /// The request for the next page. `None` after the last page.
    request: Option<RangeRequest>,
    page: VecDeque<KeyValue>,
}

impl Pages {
    pub fn new(client: &Client, keys: &Keys, revision: i64) -> Pages {
        Pages {
            client: client.clone(),
            request: Some(RangeRequest {
                limit: FIRST_PAGE_KEYS as i64,
                ..keys.at(revision)
            }),
            page: VecDeque::new(),
        }
    }

    pub async fn next(&mut self) -> Result<Option<KeyValue>> {
        while self.page.is_empty()
            && let Some(request) = &mut self.request
        {
            let page = match self.client.kv().range(request.clone()).await {
                Err(error) if error.code() == Code::ResourceExhausted && request.limit > 1 => {
                    request.limit /= 2;
                    continue;
                }
                page => page?,
            };
            match page.kvs.last().filter(|_| page.more) {
                Some(last) => {
                    let fitting = page.kvs.len() * PAGE_BYTES / page.encoded_len();
                    request.limit = fitting.clamp(1, MAX_PAGE_KEYS.min(2 * page.kvs.len())) as i64;
                    request.key = [&last.key[..], &[0]].concat();
                }
                None => self.request = None,
            }
            self.page = page.kvs.into();
        }
        Ok(self.page.pop_front())
    }
}
