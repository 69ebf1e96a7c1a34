//! Implements openraft's log storage traits for [`Log`].

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use kv_base::{Fault, metrics};
use kv_runtime::blocking::blocking_if;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use super::entry::{Entry, LogId, Types, Vote};
use super::{Log, entry, until_durable};
use crate::sole_voter;

/// The maximum number of bytes of entries in one message to a peer, and in one read of old entries for the apply loop.
const MESSAGE_BYTES: usize = 512 * 1024;

/// Applies an entry on the fast path, before openraft knows that it is committed.
pub(crate) type ApplyNow = Arc<dyn Fn(Entry) + Send + Sync>;

#[derive(Clone)]
pub(crate) struct LogStore {
    pub(crate) log: Arc<Log>,
    /// Applies entries on the fast path of a cluster of one: see `sole_voter.rs`.
    pub(crate) apply_now: ApplyNow,
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.log.all_entries(half_open(&range))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let (log, (_, first_in_memory)) = (self.log.clone(), self.log.clip(start..end));
        let read = move || log.entries(start..end, MESSAGE_BYTES);
        // Heartbeats must not wait for the disk. If the log is truncated meanwhile, this member has lost its leadership,
        // and openraft discards the entries.
        let read = blocking_if(start < first_in_memory, read).await;
        // A truncation or a purge can fail the read. Neither interrupts a second attempt on openraft's thread.
        let mut entries = read.or_else(|_| self.log.entries(start..end, MESSAGE_BYTES))?;
        if entries
            .first()
            .is_some_and(|first| first.log_id.index() != start)
        {
            entries.clear();
        }
        Ok(entries)
    }

    /// Reads the entries in steps, so that a long range of unapplied entries is never in memory at once.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (Range { start, end }, _) = self.log.clip(half_open(&range));
        let log = self.log.clone();
        let steps = stream::try_unfold((start, log), move |(next, log)| async move {
            if next >= end {
                return Ok(None);
            }
            let (_, first_in_memory) = log.clip(next..end);
            let read = move || {
                log.entries(next..end, MESSAGE_BYTES)
                    .map(|entries| (entries, log))
            };
            let (entries, log) = blocking_if(next < first_in_memory, read).await?;
            let next = next + entries.len() as u64;
            let step = (!entries.is_empty()).then(|| stream::iter(entries).map(Ok));
            io::Result::Ok(step.map(|step| (step, (next, log))))
        });
        steps.try_flatten()
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.log.state.lock().vote)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let (last_log_id, last_purged_log_id) = self.log.bounds();
        Ok(LogState {
            last_purged_log_id,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (done, saved) = oneshot::channel();
        let done = Box::new(move |result: Result<(), Arc<Fault>>| {
            // Ignore a send error: the receiver is dropped only if openraft's core task has stopped.
            done.send(result).ok();
        });
        self.log.wal.save_vote(entry::encode_vote(vote), done);
        until_durable(saved).await?;
        self.log.state.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.log.state.lock().committed = committed;
        if let Some(committed) = committed {
            self.log.raise_committed(committed.index());
            metrics::PROPOSALS_COMMITTED.set(committed.index() as i64);
            self.log
                .wal
                .save_committed(entry::encode_log_id(&committed));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.log.state.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let done = Box::new(move |result: Result<(), Arc<Fault>>| {
            callback.io_completed(result.map_err(|fault| io::Error::other(fault.to_string())));
        });
        self.log.write(entries, done);
        if let Some(entry) = self.log.committed_by_writing() {
            (self.apply_now)(entry);
            sole_voter::yield_for_response().await;
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.log.truncate_after(last);
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.log.purge(upto);
        Ok(())
    }
}

fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => *start + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}
