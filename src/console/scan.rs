//! Reads the keys below a prefix page by page, at one revision, for a limited time.

use prost::Message;
use tokio::time::Instant;
use tonic::Code;

use super::Result;
use super::WORK_TIME;
use super::call::Call;
use crate::client;
use crate::client::Kv;
use crate::client::history::Keys;
use crate::client::prefix_end;
use crate::error::ApiError;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::RangeResponse;

/// The size that a page should have. etcd counts all later keys for each page, so small pages are slow.
const PAGE_BYTES: usize = 2 << 20;

/// Keys in the first page with values. The number grows by [`PAGE_GROWTH`] while the values are small.
const FIRST_PAGE_KEYS: usize = 2;
const PAGE_GROWTH: usize = 8;
pub const MAX_PAGE_KEYS: usize = 8192;

pub struct Scan {
    kv: Kv,
    /// The request for the next page.
    request: RangeRequest,
    max_keys: usize,
    deadline: Instant,
}

impl Scan {
    /// Starts at the call's cursor, or else at its prefix.
    pub fn new(call: &Call, keys_only: bool, max_keys: usize) -> Scan {
        let Keys { key, end } = Keys::prefix(call.params.prefix());
        let cursor = call.params.cursor.as_deref().unwrap_or_default();
        Scan {
            kv: call.client.kv(),
            request: RangeRequest {
                key: key.max(cursor.to_vec()),
                range_end: end,
                keys_only,
                limit: if keys_only { max_keys } else { FIRST_PAGE_KEYS } as i64,
                ..Default::default()
            },
            max_keys,
            deadline: Instant::now() + WORK_TIME,
        }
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

    pub fn is_late(&self) -> bool {
        Instant::now() >= self.deadline
    }
}

/// Large values can follow small ones. A member then waits for memory until it or the client gives up.
fn may_be_too_large(error: &client::Error, request: &RangeRequest) -> bool {
    match error.code() {
        Code::ResourceExhausted => true,
        Code::DeadlineExceeded => !request.keys_only && request.limit > FIRST_PAGE_KEYS as i64,
        _ => error.is(ApiError::TooManyRequests),
    }
}
