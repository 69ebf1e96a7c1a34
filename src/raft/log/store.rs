//! Implements openraft's log storage traits for [`Log`].

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt, stream};
use kv_base::{Fault, metrics};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use super::entry::{Entry, LogId, Payload, Types, Vote};
use super::{Log, entry, until_durable};

/// The maximum number of bytes of entries in one message to a peer.
const MESSAGE_BYTES: usize = 512 * 1024;

#[derive(Clone)]
pub(crate) struct LogStore {
    pub(crate) log: Arc<Log>,
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.log.all_entries(half_open(&range))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        // If the log is truncated during the read, this member has lost its leadership, and openraft discards the entries.
        self.log.read(start..end, MESSAGE_BYTES).await
    }

    /// Yields entries without their payloads. openraft uses this only for the state machine, and collects all committed
    /// entries in memory, whatever their size. The apply task reads the payloads itself, in steps.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let Range { start, end } = self.log.state.lock().clip(half_open(&range));
        let log = self.log.clone();
        let steps = stream::try_unfold((start, log), move |(next, log)| async move {
            let entries = log.read(next..end, MESSAGE_BYTES).await?;
            let next = next + entries.len() as u64;
            let ids = entries
                .into_iter()
                .map(|entry| Ok(Entry::new(entry.log_id, Payload::default())));
            io::Result::Ok((ids.len() > 0).then(|| (stream::iter(ids), (next, log))))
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
