//! Runs openraft's storage test suite, and tests the log's additional guarantees.

use std::path::Path;

use futures_util::{Stream, StreamExt};
use kv_api::etcdserverpb::RequestOp;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::kvpb;
use kv_api::txn::TxnRequest;
use kv_storage::disk::{Disk, RealDisk};
use kv_storage::testing::sim_disk::SimDisk;
use kv_storage::wal;
use openraft::entry::{RaftEntry, RaftPayload};
use openraft::storage::{EntryResponder, RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{OptionalSend, RaftLogReader, RaftSnapshotBuilder, StorageError};
use tempfile::TempDir;

use super::entry::{ProposalBatch, Types};
use super::*;
use crate::log::entry::{Payload, Snapshot, SnapshotMeta, StoredMembership, log_id};

fn open_in(scratch: &TempDir, tail_bytes: usize) -> LogStore {
    let options = wal::Options {
        no_sync: true,
        ..options()
    };
    open(
        Arc::new(RealDisk),
        &scratch.path().join("wal"),
        options,
        tail_bytes,
    )
}

fn options() -> wal::Options {
    wal::Options {
        segment_bytes: 64 << 10,
        cluster_id: 1,
        member_id: 1,
        ..wal::Options::default()
    }
}

fn open(disk: Arc<dyn Disk>, dir: &Path, options: wal::Options, tail_bytes: usize) -> LogStore {
    let fatal = Box::new(|fault: &Fault| panic!("{fault}"));
    let (wal, recovered) = Wal::open(disk, dir, options, fatal).expect("a new log");
    let log = Log::new(wal, &recovered, 1, tail_bytes).expect("our own records");
    LogStore { log }
}

/// The minimal state machine that openraft's suite needs.
#[derive(Clone, Default)]
struct Reference {
    applied: Option<LogId>,
    membership: StoredMembership,
    snapshot: Option<SnapshotMeta>,
}

impl Reference {
    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        }
    }
}

impl RaftSnapshotBuilder<Types> for Reference {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<Snapshot<()>> {
        let meta = self.meta();
        Ok(Snapshot { meta, snapshot: () })
    }
}

impl RaftStateMachine<Types> for Reference {
    type SnapshotData = ();
    type SnapshotBuilder = Reference;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            self.applied = Some(entry.log_id);
            if let Some(membership) = entry.get_membership() {
                self.membership = StoredMembership::new(self.applied, membership);
            }
            responder
                .into_iter()
                .for_each(|responder| responder.send(()));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Reference {
        self.snapshot = Some(self.meta());
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, (): ()) -> io::Result<()> {
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.snapshot = Some(meta.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot<()>>> {
        let snapshot = self.snapshot.clone();
        Ok(snapshot.map(|meta| Snapshot { meta, snapshot: () }))
    }
}

struct Builder;

impl StoreBuilder<Types, LogStore, Reference, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, Reference), StorageError<Types>> {
        let scratch = TempDir::new().expect("a directory");
        let store = open_in(&scratch, 1 << 20);
        Ok((scratch, store, Reference::default()))
    }
}

#[tokio::test]
async fn log_passes_the_openraft_test_suite() {
    let suite = entry::Runtime::scope(0, Suite::test_all(Builder));
    suite.await.expect("the whole suite");
}

fn entry(index: u64, bytes: usize) -> Entry {
    let proposal = kvpb::Proposal {
        request: None,
        origin: Some(kvpb::Origin {
            user: "u".repeat(bytes),
            ..Default::default()
        }),
    };
    Entry::new(
        log_id(1, index),
        Payload::normal(ProposalBatch::new(vec![proposal])),
    )
}

async fn fill(store: &mut LogStore, indexes: Range<u64>) {
    for index in indexes {
        let appended = store.blocking_append([entry(index, 1000)]).await;
        appended.expect("no disk error");
    }
}

#[tokio::test]
async fn memory_is_bounded_and_old_entries_come_from_the_disk() {
    let scratch = TempDir::new().expect("a directory");
    let mut store = open_in(&scratch, 26_000);
    fill(&mut store, 0..50).await;
    assert_eq!(
        store.log.state.lock().tail.len(),
        50,
        "nothing is applied yet"
    );
    store.log.set_applied(45);
    fill(&mut store, 50..51).await;
    let left = store.log.state.lock().tail.len();
    assert!(left < 15, "{left} entries stayed in memory");
    let all = store.try_get_log_entries(..).await.expect("all of them");
    let expected: Vec<_> = (0..51).map(|index| entry(index, 1000)).collect();
    assert_eq!(all, expected);
    let mut stream = std::pin::pin!(store.entries_stream(3..48).await);
    for index in 3..48 {
        let next = stream.next().await.expect("no gap").expect("no fault");
        assert_eq!(next.log_id.index(), index);
        assert!(next.payload.batch.is_none(), "openraft holds no payloads");
    }
    assert!(stream.next().await.is_none());
}

#[tokio::test]
async fn unapplied_entries_are_evicted_from_memory() {
    let scratch = TempDir::new().expect("a directory");
    let mut store = open_in(&scratch, 15_000);
    let left = |store: &LogStore| store.log.state.lock().tail.len();
    fill(&mut store, 0..200).await;
    assert!(left(&store) < 100, "{} stayed in memory", left(&store));
    let all = store.try_get_log_entries(..).await.expect("all of them");
    assert_eq!(all.len(), 200);
}

/// Returns a transaction whose `operations` take 2 bytes each in the log, and over 50 bytes each in memory.
fn empty_operations(operations: usize) -> kvpb::Proposal {
    let txn = |success| TxnRequest {
        success,
        ..Default::default()
    };
    let nested = RequestOp {
        request: Some(Request::RequestTxn(txn(vec![
            RequestOp::default();
            operations
        ]))),
    };
    kvpb::Proposal {
        request: Some(kvpb::InternalRaftRequest {
            command: Some(Command::Txn(txn(vec![nested]))),
            ..Default::default()
        }),
        origin: None,
    }
}

#[tokio::test]
async fn read_from_disk_is_bounded_by_the_decoded_size() {
    let scratch = TempDir::new().expect("a directory");
    let mut store = open_in(&scratch, 0);
    let batch = ProposalBatch::new(vec![empty_operations(20_000)]);
    for index in 0..30 {
        let entry = Entry::new(log_id(1, index), Payload::normal(batch.clone()));
        store.blocking_append([entry]).await.expect("no disk error");
    }
    let step = store.log.read(0..30, usize::MAX).await.expect("no fault");
    assert!((1..25).contains(&step.len()), "{} entries", step.len());
    let all = store.try_get_log_entries(..).await.expect("all of them");
    assert_eq!(all[25].payload.plain(), Some(&batch));
}

#[tokio::test]
async fn transactions_are_evicted_from_memory_by_their_decoded_size() {
    let scratch = TempDir::new().expect("a directory");
    let mut store = open_in(&scratch, 1 << 20);
    let proposal = empty_operations(2000);
    for index in 0..30 {
        let payload = Payload::normal(ProposalBatch::new(vec![proposal.clone()]));
        let appended = store.blocking_append([Entry::new(log_id(1, index), payload)]);
        appended.await.expect("no disk error");
        store.log.set_applied(index);
    }
    let left = store.log.state.lock().tail.len();
    assert!(left <= 10, "{left} entries stayed in memory");
}

#[tokio::test]
async fn a_message_is_bounded_in_bytes_and_never_empty() {
    let scratch = TempDir::new().expect("a directory");
    let mut store = open_in(&scratch, 1 << 30);
    for index in 0..4 {
        let large = [entry(index, 400_000)];
        store.blocking_append(large).await.expect("no disk error");
    }
    let message = store.limited_get_log_entries(0, 4).await.expect("no fault");
    assert_eq!(message.len(), 2);
    let large = [entry(4, 2_000_000)];
    store.blocking_append(large).await.expect("no disk error");
    let message = store.limited_get_log_entries(4, 5).await.expect("no fault");
    assert_eq!(message.len(), 1);
}

#[tokio::test]
async fn entries_vote_and_commit_index_survive_a_restart() {
    let scratch = TempDir::new().expect("a directory");
    let mut store = open_in(&scratch, 1 << 20);
    fill(&mut store, 0..20).await;
    let vote = Vote::new_committed(3, 1);
    store.save_vote(&vote).await.expect("no disk error");
    store
        .truncate_after(Some(log_id(1, 17)))
        .await
        .expect("queued");
    store.purge(log_id(1, 4)).await.expect("queued");
    store
        .save_committed(Some(log_id(1, 12)))
        .await
        .expect("queued");
    store.log.close().expect("no disk error");
    drop(store);

    let mut store = open_in(&scratch, 1 << 20);
    assert_eq!(store.read_vote().await.expect("read"), Some(vote));
    assert_eq!(
        store.read_committed().await.expect("read"),
        Some(log_id(1, 12))
    );
    let bounds = (Some(log_id(1, 17)), Some(log_id(1, 4)));
    assert_eq!(store.log.bounds(), bounds);
    assert_eq!((store.log.last_index(), store.log.committed()), (17, 12));
    assert_eq!(store.log.term_at(9).expect("the member is reachable"), 1);
    assert!(store.log.term_at(18).is_err());
    let left = store.try_get_log_entries(..).await.expect("no fault");
    assert_eq!(left.len(), 13);
}

#[tokio::test]
async fn a_file_that_cannot_be_opened_is_not_damaged() {
    let (disk, dir) = (SimDisk::new(1), Path::new("/wal"));
    let open = || open(Arc::new(disk.clone()), dir, options(), 1 << 20);
    let mut store = open();
    fill(&mut store, 0..20).await;
    store.log.close().expect("no disk error");
    drop(store);

    let store = open();
    assert_eq!(store.log.term_at(9).expect("the member is reachable"), 1);
    for path in disk.list(dir).expect("a log") {
        disk.remove(&path).expect("a file");
    }
    let fault = store
        .log
        .term_at(9)
        .expect_err("the segment file was removed");
    assert!(!fault.is_damage(), "{fault}");
}

#[tokio::test]
async fn truncation_is_durable_once_the_log_is_settled() {
    let (disk, dir) = (SimDisk::new(1), Path::new("/wal"));
    let mut store = open(Arc::new(disk.clone()), dir, options(), 1 << 20);
    fill(&mut store, 0..20).await;
    for last in (1..19).rev() {
        let cut = store.truncate_after(Some(log_id(1, last))).await;
        cut.expect("queued");
        store.log.wait_durable().await.expect("no disk error");
        let found = open(
            Arc::new(disk.after_power_cut(last)),
            dir,
            options(),
            1 << 20,
        );
        assert_eq!(found.log.last_index(), last);
    }
}

#[tokio::test]
async fn log_continues_after_a_snapshot_that_ends_in_an_earlier_term() {
    let scratch = TempDir::new().expect("a directory");
    let mut store = open_in(&scratch, 1 << 20);
    fill(&mut store, 0..10).await;
    let blank = |term, index| [Entry::new(log_id(term, index), Payload::blank())];
    let left = store.blocking_append(blank(3, 10)).await;
    left.expect("no disk error");
    store.log.advance_to(log_id(2, 9));
    assert_eq!(store.log.bounds(), (Some(log_id(3, 10)), None));
    store.log.advance_to(log_id(2, 20));
    let end = Some(log_id(2, 20));
    assert_eq!(store.log.bounds(), (end, end));
    let next = store.blocking_append(blank(4, 21)).await;
    next.expect("no disk error");
    assert_eq!(store.log.last_index(), 21);
}

#[tokio::test]
async fn forced_membership_follows_the_last_applied_entry() {
    let scratch = TempDir::new().expect("a directory");
    let mut store = open_in(&scratch, 1 << 20);
    fill(&mut store, 0..10).await;
    for (applied, expected) in [
        (log_id(1, 5), log_id(1, 10)),
        (log_id(2, 50), log_id(2, 51)),
    ] {
        store.log.advance_to(applied);
        let forced = store.log.force_membership(1, Peer::default(), 0);
        forced.expect("no disk error");
        assert_eq!(store.log.bounds().0, Some(expected));
    }
    store.log.close().expect("no disk error");
    drop(store);

    let mut store = open_in(&scratch, 1 << 20);
    let bounds = (Some(log_id(2, 51)), Some(log_id(2, 50)));
    assert_eq!(store.log.bounds(), bounds);
    let left = store.try_get_log_entries(..).await.expect("no fault");
    assert!(left.len() == 1 && left[0].payload.membership.is_some());
}

#[tokio::test]
async fn truncated_entries_still_count_as_reached() {
    let scratch = TempDir::new().expect("a directory");
    let mut store = open_in(&scratch, 1 << 20);
    let blank = |term, index| Entry::new(log_id(term, index), Payload::default());
    let appended = store.blocking_append([blank(1, 1), blank(2, 2), blank(2, 3)]);
    appended.await.expect("no fault");
    let cut = store.truncate_after(Some(log_id(1, 1))).await;
    cut.expect("queued");
    assert_eq!(store.log.reached(), kvpb::LogId { term: 2, index: 3 });
    let appended = store.blocking_append([blank(3, 2)]);
    appended.await.expect("no fault");
    assert_eq!(store.log.reached(), kvpb::LogId { term: 3, index: 3 });
}

#[tokio::test]
async fn read_index_covers_the_whole_log_until_an_entry_of_the_term_is_committed() {
    let scratch = TempDir::new().expect("a directory");
    let mut store = open_in(&scratch, 1 << 20);
    let vote = |term| Vote::from_leader_id(RaftLeaderId::new(term, 1), true);
    store.save_vote(&vote(2)).await.expect("saved");
    let ids = [(1, 0), (1, 1), (2, 2), (2, 3)].map(|(term, index)| log_id(term, index));
    let appended = store.blocking_append(ids.map(Entry::new_blank)).await;
    appended.expect("appended");
    for (committed, index) in [(ids[0], 3), (ids[2], 2)] {
        // A reader can run between this step of `save_committed` and the next one.
        store.log.state.lock().committed = Some(committed);
        assert_eq!(store.log.read_index(2), Some(index));
    }
    store.save_vote(&vote(3)).await.expect("saved");
    assert_eq!(store.log.read_index(2), None);
}

#[tokio::test]
async fn only_a_current_leader_can_contradict_committed_entries() {
    let scratch = TempDir::new().expect("a directory");
    let mut store = open_in(&scratch, 0);
    store.save_vote(&Vote::new(5, 2)).await.expect("saved");
    store
        .save_committed(Some(log_id(3, 10)))
        .await
        .expect("saved");

    // Columns: the leader's term, its entry, whether that is a proof.
    for (term, id, expected) in [
        (5, log_id(3, 10), false),
        (5, log_id(2, 9), false),
        (5, log_id(5, 11), false),
        (5, log_id(5, 10), true),
        (6, log_id(4, 9), true),
        (4, log_id(4, 10), false),
    ] {
        let found = store.log.contradicts(term, [id].into_iter());
        assert_eq!(found, expected, "{id} in term {term}");
    }
}
