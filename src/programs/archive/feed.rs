//! Reads the revisions of a cluster from one watch, with their authors, times and leases.
//!
//! The watch never reconnects by itself, because the cluster may have been restored meanwhile. [`Feed::resume`] checks
//! that first.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use kv_api::kvpb::{FollowRecord, Origin};
use kv_api::mvccpb::KeyValue;
use kv_client::{Config, Watcher, history};
use kv_context::side::{Side, WATCH_TIMEOUT};
use prost::Message;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::segment::{Entry, Mark, Segment};
use super::{Error, Result, now_ms};

/// Origins and TTLs are read after this time or this many bytes: soon, because a compaction or an expiry removes them.
pub(super) const STEP: Duration = Duration::from_millis(250);
const STEP_BYTES: usize = 1 << 20;

/// A segment ends early at this size, so that a restore can hold several in memory.
const SEGMENT_BYTES: usize = 4 << 20;

/// Maximum number of concurrent requests for TTLs.
const LEASE_REQUESTS: usize = 64;

/// The revisions for the next segment.
#[derive(Default)]
pub(super) struct Draft {
    /// An encoded [`Segment`] that has only entries.
    pub(super) entries: Vec<u8>,
    /// All changes up to this time are in this draft or in an earlier one.
    pub(super) time_ms: i64,
    pub(super) mark: Mark,
    /// The leases whose TTL was read. Each draft reads them again, because an ID can be granted again.
    leases: HashSet<i64>,
}

impl Draft {
    pub(super) fn extend(&mut self, entries: Vec<Entry>) {
        if let Some(last) = entries.last() {
            // The next revision may have the same time.
            self.time_ms = self.time_ms.max(last.origin.wall_time_ms - 1);
            self.mark = last.mark();
        }
        let part = Segment {
            entries,
            ..Segment::default()
        };
        // The concatenation of protobuf messages is their union.
        self.entries.extend(part.encode_to_vec());
    }
}

/// How a cluster relates to the last archived revision.
pub(super) enum Resumed {
    Feed(Box<Feed>),
    /// The revision is compacted, so it cannot be compared.
    Compacted,
    OtherHistory,
}

pub(super) struct Feed {
    pub(super) side: Side,
    /// The last revision that was added to a draft.
    pub(super) mark: Mark,
    watcher: Watcher,
    has_origins: bool,
    /// The later revisions that have arrived, and their size.
    received: Vec<Entry>,
    received_bytes: usize,
}

/// Connects to a member that has a leader. [`Side::copy_id`] then identifies the cluster.
pub(super) async fn connect(config: &Config) -> Result<Side> {
    let mut side = Side::connect(config).await?;
    side.identify_copy().await?;
    Ok(side)
}

impl Feed {
    /// Starts to watch the changes after `revision`. Reads that revision too, for the mark.
    pub(super) async fn open(side: Side, revision: i64) -> Result<Feed> {
        // A compaction at a revision already removes some of its changes.
        let is_complete = async |side: &Side| {
            Ok::<_, Error>(revision > 1 && !side.has_compacted(revision - 1).await?)
        };
        let before = revision - i64::from(is_complete(&side).await?);

        let mut feed = Feed {
            watcher: side.watch_from(before + 1).await?,
            has_origins: side.is_kv().await?,
            mark: Mark::without_digest(before),
            received: Vec::new(),
            received_bytes: 0,
            side,
        };

        if before < revision {
            feed.catch_up(revision).await?;
            feed.mark = feed.received.remove(0).mark();
            if !is_complete(&feed.side).await? {
                feed.mark.digest = None;
            }
        }
        Ok(feed)
    }

    /// Continues after `mark`, if the cluster has the same changes at that revision.
    pub(super) async fn resume(side: Side, mark: &Mark) -> Result<Resumed> {
        if side.revision().await? < mark.revision {
            return Ok(Resumed::OtherHistory);
        }
        if side.has_compacted(mark.revision).await? {
            return Ok(Resumed::Compacted);
        }

        let feed = Feed::open(side, mark.revision).await?;
        Ok(match (&feed.mark.digest, &mark.digest) {
            (Some(found), Some(archived)) if found != archived => Resumed::OtherHistory,
            // The first revision has no changes. A restored kv has another incarnation, which the caller has compared.
            (None, _) | (_, None) if mark.revision > 1 && !feed.has_origins => Resumed::Compacted,
            _ => Resumed::Feed(feed.into()),
        })
    }

    /// Adds revisions to `draft` until `end`, until it is full, or until `stop`. Returns true if it then has all writes
    /// that were acknowledged. After an error, the draft is still valid, but the feed is not.
    pub(super) async fn fill(
        &mut self,
        draft: &mut Draft,
        end: Instant,
        stop: &CancellationToken,
    ) -> Result<bool> {
        draft.mark = self.mark.clone();
        while Instant::now() < end && draft.entries.len() < SEGMENT_BYTES && !stop.is_cancelled() {
            let step = timeout_at(end.min(Instant::now() + STEP), self.receive(i64::MAX));
            step.await.unwrap_or(Ok(()))?;
            self.describe(draft).await?;
        }

        let time_ms = now_ms();
        let newest = self.side.revision().await?;
        self.catch_up(newest).await?;
        self.describe(draft).await?;

        let is_current = self.mark.revision >= newest;
        if is_current {
            draft.time_ms = draft.time_ms.max(time_ms);
        }
        Ok(is_current)
    }

    async fn catch_up(&mut self, revision: i64) -> Result<()> {
        let received = timeout(WATCH_TIMEOUT, self.receive(revision)).await;
        received.unwrap_or_else(|_| Err(self.broken("is stalled")))
    }

    /// Reads the watch up to `revision`, or until a step is full. Nothing is lost if this is cancelled.
    async fn receive(&mut self, revision: i64) -> Result<()> {
        while self.last_received() < revision && self.received_bytes < STEP_BYTES {
            let response = self.watcher.next().await;
            let response = self
                .side
                .check(response.unwrap_or(Err(kv_client::Error::Canceled)))?;
            if response.compact_revision != 0 {
                return Err(self.broken("has fallen behind a compaction"));
            }
            if response.canceled {
                return Err(self.broken(&format!("was cancelled: {}", response.cancel_reason)));
            }

            self.received_bytes += response.encoded_len();
            let changes: Vec<KeyValue> = response
                .events
                .into_iter()
                .filter_map(|event| event.kv)
                .collect();
            for changes in changes.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
                if changes[0].mod_revision != self.last_received() + 1 {
                    return Err(self.broken("has skipped a revision"));
                }
                self.received.push(entry(changes, now_ms()));
            }
        }
        Ok(())
    }

    fn last_received(&self) -> i64 {
        self.received
            .last()
            .map_or(self.mark.revision, |entry| entry.revision)
    }

    /// Adds origins and leases to the received revisions, and moves them to `draft`.
    async fn describe(&mut self, draft: &mut Draft) -> Result<()> {
        let mut entries = std::mem::take(&mut self.received);
        self.received_bytes = 0;
        if self.has_origins {
            self.add_origins(&mut entries).await?;
        }
        self.add_leases(&mut entries, &mut draft.leases).await?;

        draft.extend(entries);
        self.mark = draft.mark.clone();
        Ok(())
    }

    async fn add_origins(&self, entries: &mut [Entry]) -> Result<()> {
        let firsts = entries.iter().filter_map(|entry| changes(entry).next());
        let firsts: Vec<_> = firsts.map(|kv| (&kv.key[..], kv.mod_revision)).collect();
        let origins = history::origins(&self.side.client, &firsts).await;
        let origins = origins.map_err(|error| Error::Failed(format!("{}: {error}", self.side)))?;

        for (entry, origin) in entries.iter_mut().zip(origins) {
            if let Some(origin) = origin.filter(|origin| origin.wall_time_ms != 0) {
                entry.origin = origin;
            }
        }
        Ok(())
    }

    async fn add_leases(&self, entries: &mut [Entry], known: &mut HashSet<i64>) -> Result<()> {
        let mut first_uses = Vec::new();
        for (at, entry) in entries.iter().enumerate() {
            let new = changes(entry).filter(|kv| kv.lease != 0 && known.insert(kv.lease));
            first_uses.extend(new.map(|kv| (kv.lease, at)));
        }

        let leases = stream::iter(first_uses)
            .map(async |(id, at)| Ok::<_, Error>((at, self.side.lease(id).await?)));
        let mut leases = leases.buffer_unordered(LEASE_REQUESTS);
        while let Some((at, lease)) = leases.try_next().await? {
            entries[at].leases.extend(lease);
        }
        Ok(())
    }

    fn broken(&self, what: &str) -> Error {
        Error::Failed(format!("the watch on {} {what}", self.side))
    }
}

/// Returns the entry for the changes of one revision.
pub(super) fn entry(changes: &[KeyValue], wall_time_ms: i64) -> Entry {
    let record = |(kv, sub): (&KeyValue, u32)| FollowRecord {
        sub,
        kv: Some(kv.clone()),
    };
    Entry {
        revision: changes[0].mod_revision,
        records: changes.iter().zip(0..).map(record).collect(),
        origin: Origin {
            wall_time_ms,
            ..Origin::default()
        },
        leases: Vec::new(),
    }
}

fn changes(entry: &Entry) -> impl Iterator<Item = &KeyValue> {
    entry.records.iter().filter_map(|record| record.kv.as_ref())
}
