//! Reads keys at a revision, and finds the revisions that can be read.

use std::collections::VecDeque;

use kv_api::error::ApiError;
use kv_api::etcdserverpb::{RangeRequest, RangeResponse};
use kv_api::mvccpb::KeyValue;
use prost::Message;
use tonic::Code;

use super::{Error, Result};
use crate::{Client, Keys, Kv, prefix_end};

/// Target size of one page of a range read. For each page, etcd counts all remaining keys, so small pages are slow.
const PAGE_BYTES: usize = 2 << 20;

/// Number of keys in the first page of a read that includes values. Later pages grow by the factor [`PAGE_GROWTH`]
/// while the values are small.
const FIRST_PAGE_KEYS: usize = 2;
const PAGE_GROWTH: usize = 8;
const MAX_PAGE_KEYS: usize = 8192;

/// The oldest and the newest revision that can be read. A watch can deliver the events of every revision after the
/// oldest one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    pub oldest: i64,
    pub newest: i64,
}

impl Bounds {
    pub(crate) fn check(self, revision: i64) -> Result<()> {
        let Bounds { oldest, newest } = self;
        match revision {
            _ if revision < oldest => Err(Error::Compacted { oldest }),
            _ if revision > newest => Err(Error::Future { newest }),
            _ => Ok(()),
        }
    }
}

/// Finds the oldest and the newest readable revision. Uses binary search, because etcd has no RPC for the oldest
/// revision. Each request reads only the first of `keys`.
pub async fn bounds(client: &Client, keys: &Keys) -> Result<Bounds> {
    let probe = |revision| Keys::one(&keys.key).count_at(revision);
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

/// Reads a range at one revision in the order of its keys, either page by page or key by key.
pub struct Pages {
    kv: Kv,
    /// The request for the next page.
    request: RangeRequest,
    max_keys: usize,
    /// The keys of the last page that [`Pages::next`] has not returned yet.
    unread: VecDeque<KeyValue>,
    has_more: bool,
}

impl Pages {
    /// Prepares to read `keys` at `revision`. With revision 0, all pages are read at the revision of the first page.
    pub fn new(client: &Client, keys: &Keys, revision: i64) -> Pages {
        Pages {
            kv: client.kv(),
            request: RangeRequest {
                limit: FIRST_PAGE_KEYS as i64,
                ..keys.at(revision)
            },
            max_keys: MAX_PAGE_KEYS,
            unread: VecDeque::new(),
            has_more: true,
        }
    }

    /// Omits the values, and reads at most `max_keys` keys per page.
    pub fn keys_only(mut self, max_keys: usize) -> Pages {
        self.max_keys = max_keys.min(MAX_PAGE_KEYS);
        self.request.keys_only = true;
        self.request.limit = self.max_keys as i64;
        self
    }

    pub(crate) async fn next(&mut self) -> Result<Option<KeyValue>> {
        while self.unread.is_empty() && self.has_more {
            let page = self.page().await?;
            self.has_more = page.more && !page.kvs.is_empty();
            self.unread = page.kvs.into();
        }
        Ok(self.unread.pop_front())
    }

    /// Reads the next page. Its `count` includes all later keys.
    pub async fn page(&mut self) -> Result<RangeResponse> {
        let request = &mut self.request;
        let page = loop {
            match self.kv.range(request.clone()).await {
                Err(error) if request.limit > 1 && may_be_too_large(&error, request) => {
                    request.limit = (request.limit / 2).min(FIRST_PAGE_KEYS as i64);
                }
                page => break page?,
            }
        };

        if request.revision == 0 {
            request.revision = page.header.unwrap_or_default().revision;
        }
        if let Some(last) = page.kvs.last() {
            let fitting = page.kvs.len() * PAGE_BYTES / page.encoded_len();
            request.limit =
                fitting.clamp(1, self.max_keys.min(PAGE_GROWTH * page.kvs.len())) as i64;
            request.key = [&last.key[..], &[0]].concat();
        }
        Ok(page)
    }

    /// Continues after the keys with this prefix. Returns false if no key can follow them.
    pub fn skip(&mut self, prefix: &[u8]) -> bool {
        self.request.key = prefix_end(prefix);
        self.request.key != [0] && self.request.key != self.request.range_end
    }

    /// The key at which the next page starts.
    pub fn position(&self) -> &[u8] {
        &self.request.key
    }

    pub fn revision(&self) -> i64 {
        self.request.revision
    }
}

/// Returns true if the error may mean that the requested page is too large. This happens if large values follow small
/// ones. The member then waits for memory until it rejects the request or the client times out.
fn may_be_too_large(error: &crate::Error, request: &RangeRequest) -> bool {
    match error.code() {
        Code::ResourceExhausted => true,
        Code::DeadlineExceeded => !request.keys_only && request.limit > FIRST_PAGE_KEYS as i64,
        _ => error.is(ApiError::TooManyRequests),
    }
}
