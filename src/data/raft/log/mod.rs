//! The log: openraft's entries on the write-ahead log.
//!
//! The newest entries stay decoded in memory at least until they are durable. Older entries are read from disk. Applied
//! entries take at most `tail_bytes` of memory, and unapplied entries up to sixteen times as much. Only a leader with
//! followers keeps applied entries.
//!
//! Entries are readable before `append` returns, and its callback runs once they are durable. Saving a vote waits until
//! the vote is durable. The commit index, truncations and purges are only queued.

pub(crate) mod entry;
pub(crate) mod retention;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use futures_util::{Stream, TryStreamExt, stream};
use kv_api::kvpb;
use kv_interfaces::Fault;
use kv_metrics as metrics;
use kv_overload::BUDGET;
use kv_runtime::blocking::blocking_if;
use kv_state::machine::{Command, command};
use kv_storage::wal::{Done, Position, Recovered, Wal};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::entry::{RaftEntry, RaftPayload};
use openraft::metrics::RaftServerMetrics;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::vote::{RaftLeaderId, RaftVote};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::entry::{Entry, LogId, Membership, Payload, Peer, Types, Vote};

/// How many bytes of log entries are read at once during startup.
const SCAN_BYTES: usize = 4 << 20;

/// One read from disk ends once its decoded entries take this many bytes. A single transaction can take 14 MB.
const DECODED_BYTES: usize = 16 << 20;

/// Unapplied entries may take this many times `tail_bytes` of memory, but at most a sixteenth of the memory limit.
const UNAPPLIED_TIMES: usize = 16;

/// The log of this member, shared by openraft's core, its readers and the node.
pub(crate) struct Log {
    wal: Wal,
    member_id: u64,
    tail_bytes: usize,
    /// The part of the log that is in memory. openraft's core task writes it; log readers and the node read it.
    state: Mutex<State>,
    last: AtomicU64,
    committed: AtomicU64,
    /// Bytes of the entries appended since startup.
    appended: AtomicU64,
    /// Entries below this index are applied and need not stay in memory.
    unapplied: AtomicU64,
    /// openraft's reports, which contain the newest membership in the log. Set once openraft is built.
    pub(crate) reports: OnceLock<WatchReceiverOf<Types, RaftServerMetrics<Types>>>,
}

#[derive(Default)]
struct State {
    /// The index at which the log begins, as long as no entry has been purged.
    start: u64,
    /// The newest entries, each with its size in bytes. They are consecutive and end at `last`.
    tail: VecDeque<(Entry, usize)>,
    bytes: usize,
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// The highest term and the highest index that were truncated since startup.
    truncated: kvpb::LogId,
}

impl State {
    /// Returns the part of `range` that the log has.
    fn clip(&self, range: Range<u64>) -> Range<u64> {
        let from = self.purged.map_or(self.start, |id| id.index() + 1);
        let to = self.last.map_or(0, |id| id.index() + 1);
        let start = range.start.max(from);
        start..range.end.min(to).max(start)
    }

    fn first_in_memory(&self) -> u64 {
        let oldest = self.tail.front();
        oldest.map_or(u64::MAX, |(entry, _)| entry.log_id.index())
    }

    fn reached(&self) -> kvpb::LogId {
        let last = self.last.as_ref().map(entry::log_id_record);
        last.unwrap_or_default().highest(self.truncated)
    }
}

impl Log {
    /// Wraps an opened write-ahead log. `recovered` describes its contents.
    pub(crate) fn new(
        wal: Wal,
        recovered: &Recovered,
        member_id: u64,
        tail_bytes: usize,
    ) -> io::Result<Arc<Log>> {
        let purged = recovered.purged.map(log_id_of);
        let state = State {
            vote: read(&recovered.vote, entry::decode_vote)?,
            committed: read(&recovered.committed, entry::decode_log_id)?,
            purged,
            last: recovered.last.map(log_id_of).max(purged),
            ..State::default()
        };

        Ok(Arc::new(Log {
            wal,
            member_id,
            tail_bytes,
            last: AtomicU64::new(index_of(&state.last)),
            committed: AtomicU64::new(index_of(&state.committed)),
            appended: AtomicU64::new(0),
            state: Mutex::new(state),
            unapplied: AtomicU64::new(0),
            reports: OnceLock::new(),
        }))
    }

    pub(crate) fn member_id(&self) -> u64 {
        self.member_id
    }

    /// Index of the last entry; zero if there is none.
    pub(crate) fn last_index(&self) -> u64 {
        self.last.load(Ordering::Acquire)
    }

    /// The term and the index of the last entry, or higher ones that were truncated since startup. Before openraft
    /// installs a snapshot that conflicts with the log, it can truncate entries that the leader has committed.
    pub(crate) fn reached(&self) -> kvpb::LogId {
        self.state.lock().reached()
    }

    /// The term of the last saved vote.
    pub(crate) fn saved_term(&self) -> u64 {
        let vote = self.state.lock().vote;
        vote.map_or(0, |vote| vote.leader_id().term)
    }

    /// Keeps the saved vote for another member, but forgets that it has won. A restarted follower of openraft would
    /// otherwise reject all candidates for an election timeout, to protect reads that rely on a leader's lease.
    pub(crate) fn forget_leader(&self) {
        if let Some(vote) = &mut self.state.lock().vote {
            vote.committed &= vote.leader_id().voted_for == self.member_id;
        }
    }

    /// For the leader of `term`, returns an index that covers all committed entries. `None` if the term has ended.
    pub(crate) fn read_index(&self, term: u64) -> Option<u64> {
        let state = self.state.lock();
        state.vote.filter(|vote| vote.leader_id().term == term)?;
        // A new leader has all committed entries, but knows which they are only once it has committed its own.
        let known = state.committed.filter(|id| entry::term(id) == term);
        // `Log::committed` is raised outside this lock, so it can be lower or higher.
        Some(index_of(&known.or(state.last)).max(self.committed()))
    }

    /// Bytes of the entries appended since startup.
    pub(crate) fn appended(&self) -> u64 {
        self.appended.load(Ordering::Relaxed)
    }

    /// Index up to which entries are known to be committed.
    pub(crate) fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    /// Returns true if the entries `ids` prove that the leader of `term` lacks entries that this member has committed.
    pub(crate) fn contradicts(&self, term: u64, mut ids: impl Iterator<Item = LogId>) -> bool {
        let state = self.state.lock();
        // A former leader may lack them. A vote is saved before any commit of its term.
        let is_former = state.vote.is_some_and(|vote| vote.leader_id().term > term);
        let Some(committed) = state.committed.filter(|_| !is_former) else {
            return false;
        };

        ids.any(|id| {
            let differs_at_commit = id.index() == committed.index() && id != committed;
            let is_newer_before_commit = id.index() < committed.index() && id > committed;
            differs_at_commit || is_newer_before_commit
        })
    }

    /// Returns the log IDs of the last entry and of the last purged entry.
    pub(crate) fn bounds(&self) -> (Option<LogId>, Option<LogId>) {
        let state = self.state.lock();
        (state.last, state.purged)
    }

    /// Term of an entry that is on the disk.
    pub(crate) fn term_at(&self, index: u64) -> Result<u64, Fault> {
        let entries = self.wal.read(index..index + 1, 1)?;
        let missing = || Fault::damaged("the log", format!("entry {index} is missing"));
        entries.first().map(|entry| entry.term).ok_or_else(missing)
    }

    /// The index up to which the log must be purged to fit in `bytes`. See [`Wal::surplus`].
    pub(crate) fn surplus(&self, bytes: u64) -> Option<u64> {
        self.wal.surplus(bytes)
    }

    /// See [`Wal::bytes_after`].
    pub(crate) fn bytes_after(&self, index: u64) -> usize {
        self.wal.bytes_after(index)
    }

    /// Index up to which entries are durable on this member.
    pub(crate) fn durable(&self) -> u64 {
        self.wal.durable()
    }

    /// Returns true while a write to the log is queued or in progress. See [`Wal::is_writing`].
    pub(crate) fn is_writing(&self) -> bool {
        self.wal.is_writing()
    }

    /// Returns true if the disk is far behind the appended entries. See [`Wal::has_backlog`].
    pub(crate) fn has_backlog(&self) -> bool {
        self.wal.has_backlog()
    }

    /// Returns true while this member is the only voter. The result can lack the newest change of members.
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.has_members(|members| members.voter_ids().eq([self.member_id]))
    }

    /// Like [`Log::is_sole_voter`], but false if there is a learner.
    pub(crate) fn is_alone(&self) -> bool {
        self.has_members(|members| members.nodes().map(|(id, _)| *id).eq([self.member_id]))
    }

    fn has_members(&self, check: impl FnOnce(&Membership) -> bool) -> bool {
        let report = self.reports.get().map(WatchReceiver::borrow_watched);
        report.is_some_and(|report| check(report.membership_config.membership()))
    }

    /// Returns the entries after `last` that change the members or the incarnation.
    pub(crate) fn cluster_changes_after(&self, last: Option<u64>) -> io::Result<Vec<Payload>> {
        let mut next = last.map_or(0, |last| last + 1);
        let mut changes = Vec::new();
        // Read the log in steps: a member that could not apply entries may have more of them than fit into memory.
        loop {
            let step = self.entries(next..u64::MAX, SCAN_BYTES)?;
            let Some(end) = step.last() else { break };
            next = end.log_id.index() + 1;
            let payloads = step.into_iter().map(|entry| entry.payload);
            changes.extend(payloads.filter(|payload| payload.batch.is_none()));
        }
        Ok(changes)
    }

    /// Purges the log up to `applied` if the log ends earlier, as after a crash during a snapshot installation.
    /// openraft does the same at startup, except if the log ends in a later term than `applied`. Returns true if the
    /// log was purged.
    pub(crate) fn advance_to(&self, applied: LogId) -> bool {
        let ends_before = index_of(&self.bounds().0) < applied.index();
        if ends_before {
            self.purge(applied);
        }
        ends_before
    }

    /// Appends a membership with only member `id`, and blocks until it is durable. The entry reuses the term of the
    /// last entry. Call after [`Log::advance_to`], and before openraft starts.
    pub(crate) fn force_membership(&self, id: u64, peer: Peer, revision: i64) -> Result<(), Fault> {
        let (last, _) = self.bounds();
        let (term, index) = last.map_or((0, 0), |last| (entry::term(&last), last.index() + 1));
        let mut entry = sole_member(entry::log_id(term, index), id, peer)?;
        entry.payload.revision = revision;

        // The channel needs no limit, because the callback runs once.
        let (done, written) = std::sync::mpsc::channel();
        let done = Box::new(move |result: Result<(), Arc<Fault>>| {
            done.send(result).ok();
        });
        self.write([entry], done);
        match written.recv() {
            Ok(Ok(())) => Ok(()),
            Ok(Err(fault)) => Err(Fault::clone(&fault)),
            Err(_) => Err(Fault::Stopped("the write-ahead log is closed".into())),
        }
    }

    /// Queues the first records of a new cluster of one: the membership, and a vote for this member in term 1. Call it
    /// before openraft starts, so that these records become durable before anything that openraft writes.
    pub(crate) fn found(&self, peer: Peer) -> Result<(), Fault> {
        let entry = sole_member(entry::log_id(0, 0), self.member_id, peer)?;
        self.write([entry], Box::new(|_| {}));

        let vote = Vote::from_leader_id(RaftLeaderId::new(1, self.member_id), false);
        let written = entry::encode_vote(&vote);
        self.wal.save_vote(written, Box::new(|_| {}));
        self.state.lock().vote = Some(vote);
        Ok(())
    }

    /// Returns once everything that was queued so far is durable.
    pub(crate) async fn wait_durable(&self) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        let done = Box::new(move |result: Result<(), Arc<Fault>>| {
            // Ignore a send error: the receiver is dropped only if the caller was cancelled.
            done.send(result).ok();
        });
        self.wal.append(Vec::new(), done);
        until_durable(written).await
    }

    /// Writes the commit index, which otherwise waits for the next entry.
    pub(crate) fn write_committed(&self) {
        self.wal.write_committed();
    }

    /// Allows entries up to `index` to be evicted from memory.
    pub(crate) fn set_applied(&self, index: u64) {
        self.unapplied.store(index + 1, Ordering::Release);
    }

    /// Writes out and syncs what is queued, then stops the log's thread. Blocks.
    pub(crate) fn close(&self) -> Result<(), Fault> {
        self.wal.close()
    }

    /// Appends entries in memory, and queues them for the disk.
    fn write(&self, entries: impl IntoIterator<Item = Entry>, done: Done) {
        let entries = entries.into_iter();
        let mut records = Vec::with_capacity(entries.size_hint().0);
        let mut state = self.state.lock();
        for entry in entries {
            let record = entry::encode(&entry);
            match state.last {
                Some(last) => assert_eq!(record.index, last.index() + 1, "gap in the log"),
                None => state.start = record.index,
            }
            state.last = Some(entry.log_id);

            let encoded = record.data.len();
            self.appended.fetch_add(encoded as u64, Ordering::Relaxed);
            // The decoded entry has its own copies of keys and values.
            let size = 2 * encoded + decoded_bytes(&entry);
            state.bytes += size;
            state.tail.push_back((entry, size));
            records.push(record);
        }

        self.last.store(index_of(&state.last), Ordering::Release);
        self.evict(&mut state);
        drop(state);
        self.wal.append(records, done);
    }

    /// Raises [`Log::committed`]. The leader calls this before any other member or client can learn of the commit.
    pub(crate) fn raise_committed(&self, index: u64) {
        self.committed.fetch_max(index, Ordering::AcqRel);
    }

    /// Evicts the oldest entries from memory while the byte limit is exceeded. Evicts only durable entries.
    fn evict(&self, state: &mut State) {
        // Keep all entries in memory while the durable index is 0. That value is ambiguous: either entry 0 is durable,
        // or no entry is.
        let durable = self.wal.durable();
        while let Some((oldest, _)) = state.tail.front()
            && durable > 0
            && oldest.log_id.index() <= durable
            && state.bytes > self.memory_limit_for(oldest, state.vote)
        {
            let (_, size) = state.tail.pop_front().expect("it has a front");
            state.bytes -= size;
        }
        debug_assert_eq!(
            state.tail.is_empty(),
            state.bytes == 0,
            "only the entries in memory count against the limit"
        );
    }

    /// Returns the memory limit in bytes for log entries, above which the entry `oldest` is evicted.
    fn memory_limit_for(&self, oldest: &Entry, vote: Option<Vote>) -> usize {
        if oldest.log_id.index() < self.unapplied.load(Ordering::Acquire) {
            let follows = vote.is_some_and(|vote| vote.leader_id().voted_for != self.member_id);
            return if follows || self.is_alone() {
                0
            } else {
                self.tail_bytes
            };
        }

        let most = self.tail_bytes.saturating_mul(UNAPPLIED_TIMES);
        most.min(BUDGET.limit() / 16)
    }

    /// Like [`Log::entries`], but reads from disk on a blocking thread. Returns nothing if the first entry is missing.
    pub(crate) async fn read(
        self: &Arc<Self>,
        range: Range<u64>,
        max_bytes: usize,
    ) -> io::Result<Vec<Entry>> {
        let log = self.clone();
        let Range { start, end } = range;
        let first_in_memory = self.state.lock().first_in_memory();
        let read = blocking_if(start < first_in_memory, move || {
            log.entries(start..end, max_bytes)
        });

        // A truncation or a purge can fail the read. Neither interrupts a second attempt on openraft's thread.
        let mut entries = read
            .await
            .or_else(|_| self.entries(start..end, max_bytes))?;
        let first_index = entries.first().map(|first| first.log_id.index());
        if first_index.is_some_and(|index| index != start) {
            entries.clear();
        }
        Ok(entries)
    }

    /// Returns the first entries of `range`, up to about `max_bytes`, either from memory or from disk. Returns at least
    /// one if the log has any.
    pub(crate) fn entries(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let state = self.state.lock();
        let range = state.clip(range);
        let in_memory = state.first_in_memory();
        let mut found = Vec::new();
        let mut bytes = 0;
        if range.is_empty() {
            return Ok(found);
        }

        if range.start >= in_memory {
            let wanted = (range.start - in_memory) as usize..(range.end - in_memory) as usize;
            for (entry, size) in state.tail.range(wanted) {
                found.push(entry.clone());
                // The size counts keys and values twice.
                bytes += size / 2;
                if bytes >= max_bytes {
                    break;
                }
            }
            return Ok(found);
        }
        drop(state);

        // Only durable entries are evicted, so those before `in_memory` are on disk.
        let records = self
            .wal
            .read(range.start..range.end.min(in_memory), max_bytes);
        let records = records.map_err(|fault| io::Error::other(fault.to_string()))?;
        if records.first().map(|record| record.index) != Some(range.start) {
            return Err(io::Error::other(format!(
                "log entry {} is missing",
                range.start
            )));
        }

        for record in &records {
            let entry = entry::decode(record)?;
            bytes += decoded_bytes(&entry);
            found.push(entry);
            if bytes >= DECODED_BYTES {
                break;
            }
        }
        Ok(found)
    }

    /// Returns true if the log has every entry of `range`.
    pub(crate) fn has_all(&self, range: Range<u64>) -> bool {
        self.state.lock().clip(range.clone()) == range
    }

    /// Every entry of `range` that the log has.
    fn all_entries(&self, mut range: Range<u64>) -> io::Result<Vec<Entry>> {
        let mut found = Vec::new();
        loop {
            let step = self.entries(range.clone(), SCAN_BYTES)?;
            let Some(last) = step.last() else {
                return Ok(found);
            };
            range.start = last.log_id.index() + 1;
            found.extend(step);
        }
    }

    fn truncate_after(&self, last: Option<LogId>) {
        let mut state = self.state.lock();
        if last >= state.last {
            return;
        }
        state.truncated = state.reached();

        let keep = last.map_or(0, |id| id.index() + 1);
        while let Some((newest, size)) = state.tail.back()
            && newest.log_id.index() >= keep
        {
            state.bytes -= *size;
            state.tail.pop_back();
        }
        debug_assert!(!state.tail.is_empty() || state.bytes == 0);

        state.last = last.max(state.purged);
        self.last.store(index_of(&state.last), Ordering::Release);
        self.wal.truncate_after(last.map(|id| position_of(&id)));
    }

    fn purge(&self, upto: LogId) {
        let mut state = self.state.lock();
        while let Some((oldest, size)) = state.tail.front()
            && oldest.log_id.index() <= upto.index()
        {
            state.bytes -= *size;
            state.tail.pop_front();
        }
        debug_assert!(!state.tail.is_empty() || state.bytes == 0);

        state.purged = state.purged.max(Some(upto));
        // Keep the log's last entry only if its index is after the purged range. Do not compare whole log IDs: an
        // uncommitted entry inside that range may have a later term than the last purged entry.
        let beyond = state.last.filter(|last| last.index() > upto.index());
        state.last = beyond.or(Some(upto));
        self.last.store(index_of(&state.last), Ordering::Release);

        self.wal.purge(position_of(&upto));
    }
}

/// Estimates the memory that an entry takes in addition to its encoded size, without keys and values.
pub(crate) fn decoded_bytes(entry: &Entry) -> usize {
    let proposals = entry
        .payload
        .batch
        .iter()
        .flat_map(|batch| batch.proposals());
    let sizes = proposals.map(|proposal| {
        // A transaction can take a hundred times its encoded size.
        if let Some(Command::Txn(txn)) = command::of(proposal) {
            256 + txn.allocated_bytes()
        } else {
            256
        }
    });
    128 + sizes.sum::<usize>()
}

/// Returns the first entry of a cluster of one. The entry also sets a new incarnation, because with
/// `--force-new-cluster` the former members still have the old one.
fn sole_member(at: LogId, id: u64, peer: Peer) -> Result<Entry, Fault> {
    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, peer)]));
    let membership =
        membership.map_err(|error| Fault::damaged("the new membership", error.to_string()))?;
    let payload = Payload {
        membership: Some(membership),
        ..Payload::blank()
    };
    Ok(Entry::new(at, payload))
}

async fn until_durable(result: oneshot::Receiver<Result<(), Arc<Fault>>>) -> io::Result<()> {
    let result = result.await;
    let written = result.map_err(|_| io::Error::other("the write-ahead log is closed"))?;
    written.map_err(|fault| io::Error::other(fault.to_string()))
}

fn read<T>(
    bytes: &Option<bytes::Bytes>,
    decode: impl Fn(&[u8]) -> io::Result<T>,
) -> io::Result<Option<T>> {
    bytes.as_ref().map(|bytes| decode(bytes)).transpose()
}

fn log_id_of(position: Position) -> LogId {
    entry::log_id(position.term, position.index)
}

fn position_of(id: &LogId) -> Position {
    Position {
        term: entry::term(id),
        index: id.index(),
    }
}

fn index_of(id: &Option<LogId>) -> u64 {
    id.as_ref().map_or(0, |id| id.index())
}

/// The maximum number of bytes of entries in one message to a peer.
const MESSAGE_BYTES: usize = 512 * 1024;

/// Implements openraft's log storage traits for [`Log`].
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

    /// Yields entries without their proposals. openraft uses this only for the state machine, and collects all committed
    /// entries in memory, whatever their size. The apply task reads the proposals itself, in steps.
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
            let ids = entries.into_iter().map(|mut entry| {
                entry.payload.batch = None;
                Ok(entry)
            });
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
