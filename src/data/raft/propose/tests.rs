//! Tests of the queue of proposals, and of their waiters.

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use kv_api::kvpb::internal_raft_request::Command;
use kv_overload::testing::accounts;
use kv_overload::{Account, Kind};
use kv_runtime::testing::schedules::explore;
use kv_state::machine::Unfilled;

use super::*;

const NOW: i64 = 1_800_000_000_000;

type Response = oneshot::Receiver<Result<Unfilled, Error>>;

fn put(bytes: usize) -> Command {
    Command::Put(PutRequest {
        value: vec![0; bytes],
        ..Default::default()
    })
}

fn pending(id: u64, command: Command) -> (Pending, Response) {
    let request = kvpb::InternalRaftRequest {
        id,
        command: Some(command),
        ..Default::default()
    };
    let proposal = kvpb::Proposal {
        request: Some(request),
        origin: Some(kvpb::Origin::default()),
    };
    let (waiter, response) = oneshot::channel();
    (Pending::new(proposal, waiter), response)
}

/// Queues commands of `client`, numbered from `first`.
fn add(
    queue: &mut Queue,
    client: &Arc<Account>,
    first: u64,
    commands: impl IntoIterator<Item = Command>,
) -> Vec<Response> {
    let push = |(id, command)| {
        let (pending, response) = pending(id, command);
        let mut memory = client.charge(Kind::Requests);
        memory.set(1);
        queue.push(pending.charged(memory, 0));
        response
    };
    (first..).zip(commands).map(push).collect()
}

fn queue_of(commands: impl IntoIterator<Item = Command>) -> (Queue, Vec<Response>) {
    let mut queue = Queue::default();
    let responses = add(&mut queue, &Arc::default(), 0, commands);
    (queue, responses)
}

/// Queues proposals with values of these sizes, numbered from 0.
fn queue(sizes: impl IntoIterator<Item = usize>) -> (Queue, Vec<Response>) {
    queue_of(sizes.into_iter().map(put))
}

fn forwarded(term: u64, ids: std::ops::Range<u64>) -> (Forwarded, oneshot::Receiver<bool>) {
    forward(term, ids.map(|id| pending(id, put(1)).0.proposal).collect())
}

fn forward(term: u64, proposals: Vec<kvpb::Proposal>) -> (Forwarded, oneshot::Receiver<bool>) {
    let (outcome, result) = oneshot::channel();
    let bytes = ProposalBatch::new(proposals.clone()).encoded().len();
    let forwarded = Forwarded {
        term,
        proposals,
        bytes,
        outcome,
    };
    (forwarded, result)
}

fn ids(batch: &ProposalBatch) -> Vec<u64> {
    let requests = batch
        .proposals()
        .iter()
        .flat_map(|proposal| &proposal.request);
    requests.map(|request| request.id).collect()
}

fn next_ids(queue: &mut Queue) -> Option<Vec<u64>> {
    queue.next_entry(NOW, false).map(|(batch, ..)| ids(&batch))
}

#[test]
fn forwarded_and_local_proposals_share_an_entry() {
    let (mut queue, _responses) = queue([1, 1, 1]);
    let batches = [10..12, 20..23, 100..355].map(|ids| forwarded(7, ids));
    let (batches, _results): (Vec<_>, Vec<_>) = batches.into_iter().unzip();
    batches
        .into_iter()
        .for_each(|batch| queue.push_forwarded(batch));
    let (batch, waiters, outcomes, _) = queue.next_entry(NOW, false).expect("an entry");
    assert_eq!(ids(&batch), [0, 1, 2, 10, 11, 20, 21, 22]);
    assert_eq!(outcomes.len(), 2);
    let origins = batch
        .proposals()
        .iter()
        .flat_map(|proposal| &proposal.origin);
    let times: Vec<i64> = origins.map(|origin| origin.wall_time_ms).collect();
    assert_eq!(times, [NOW; 8], "all proposals have the leader's time");
    assert_eq!(waiters.len(), 3, "forwarded proposals have no local waiter");
    assert_eq!(next_ids(&mut queue).expect("an entry").len(), 255);
}

#[test]
fn forwarded_proposals_are_accepted_only_by_the_leader_of_their_term() {
    let elsewhere = Route::To { leader: 1, term: 8 };
    for (to, stay) in [
        (Route::Here { term: 7 }, vec![7]),
        (Route::Here { term: 9 }, vec![]),
        (elsewhere, vec![]),
        (Route::Nowhere, vec![]),
    ] {
        let mut queue = Queue::default();
        let result = [7, 8].map(|term| {
            let (forwarded, result) = forwarded(term, 0..1);
            queue.push_forwarded(forwarded);
            result
        });
        queue.refuse_outdated(to);
        let terms: Vec<u64> = queue.forwarded.iter().map(|batch| batch.term).collect();
        assert_eq!(terms, stay, "{to:?}");
        let refused = result
            .into_iter()
            .filter_map(|mut receiver| receiver.try_recv().ok());
        assert_eq!(refused.collect::<Vec<_>>(), vec![false; 2 - stay.len()]);
    }
}

#[test]
fn entry_is_limited_in_proposals_and_bytes() {
    let (mut many, _responses) = queue([1; 300]);
    assert_eq!(next_ids(&mut many).expect("an entry").len(), 256);
    assert_eq!(next_ids(&mut many).expect("an entry").len(), 44);
    assert!(many.is_empty() && next_ids(&mut many).is_none());

    let (mut large, _responses) = queue([100_000, 100_000, 100_000, 900_000, 1]);
    let entries = std::iter::from_fn(|| next_ids(&mut large));
    let entries: Vec<_> = entries.collect();
    assert_eq!(entries, [vec![0, 1], vec![2], vec![3], vec![4]]);
}

#[test]
fn eight_changes_of_roles_share_an_entry() {
    let change = Command::AuthRoleGrantPermission(Default::default());
    let (mut queue, _responses) = queue_of(vec![change; 10]);
    assert_eq!(next_ids(&mut queue).expect("an entry").len(), 8);
}

/// A put with `ignore_value` is a small request, but writes the whole stored value again.
#[test]
fn puts_that_keep_a_value_are_spread_over_entries() {
    let keep = Command::Put(PutRequest {
        ignore_value: true,
        ..Default::default()
    });
    let (mut queue, _responses) = queue_of(vec![keep.clone(); 200]);
    for ids in [1000..1100, 2000..2100] {
        let proposals = ids.map(|id| pending(id, keep.clone()).0.proposal).collect();
        queue.push_forwarded(forward(7, proposals).0);
    }
    let entries = std::iter::from_fn(|| next_ids(&mut queue));
    let entries: Vec<usize> = entries.map(|ids| ids.len()).collect();
    assert_eq!(entries, [128 + 100, 72 + 100]);
}

/// Ranges are limited per entry, because every range of a transaction starts under the state machine's lock.
#[test]
fn transactions_with_many_ranges_are_spread_over_entries() {
    let find = |ranges: usize| {
        let range = RequestOp {
            request: Some(Request::RequestRange(RangeRequest::default())),
        };
        Command::Txn(TxnRequest {
            success: vec![range; ranges],
            ..Default::default()
        })
    };
    for (ranges, first) in [(1, 256), (4, 256), (128, 8)] {
        let (mut queue, _responses) = queue_of(vec![find(ranges); 300]);
        let taken = next_ids(&mut queue).expect("an entry").len();
        assert_eq!(taken, first, "{ranges} ranges in each");
    }
}

#[test]
fn cancelled_proposals_are_skipped_and_requeued_ones_come_first() {
    let (mut queue, mut response) = queue([1; 4]);
    response.remove(2);
    let (batch, waiters, ..) = queue.next_entry(NOW, false).expect("an entry");
    assert_eq!(ids(&batch), [0, 1, 3]);
    response.remove(0);
    let _late = add(&mut queue, &Arc::default(), 9, [put(1)]);
    let pairs = batch.proposals().iter().cloned().zip(waiters);
    queue.put_back(
        pairs
            .map(|(proposal, waiter)| Pending::new(proposal, waiter))
            .collect(),
    );
    assert_eq!(next_ids(&mut queue), Some(vec![1, 3, 9]));
}

#[test]
fn a_quiet_client_is_in_the_next_entry() {
    let ([noisy, quiet], mut queue) = (accounts(1 << 30), Queue::default());
    let _noisy = add(&mut queue, &noisy, 0, vec![put(100_000); 10]);
    assert_eq!(next_ids(&mut queue), Some(vec![0, 1]));
    let _quiet = add(&mut queue, &quiet, 99, [put(1)]);
    assert_eq!(next_ids(&mut queue), Some(vec![99, 2, 3]));
}

#[test]
fn only_busy_flows_wait_while_the_write_buffer_is_nearly_full() {
    let ([noisy, quiet], mut queue) = (accounts(1 << 30), Queue::default());
    let next = |queue: &mut Queue| queue.next_entry(NOW, true).map(|(batch, ..)| ids(&batch));
    let _noisy = add(&mut queue, &noisy, 0, vec![put(ALLOWANCE); 3]);
    assert_eq!([next(&mut queue), next(&mut queue)], [Some(vec![0]), None]);
    let _quiet = add(&mut queue, &quiet, 99, [put(1)]);
    assert_eq!([next(&mut queue), next(&mut queue)], [Some(vec![99]), None]);
    queue.tick(Instant::now());
    assert_eq!([next(&mut queue), next(&mut queue)], [Some(vec![1]), None]);
    assert_eq!(next_ids(&mut queue), Some(vec![2]));
}

#[test]
fn cancelled_proposals_are_charged_until_the_next_tick() {
    let ([client], mut queue) = (accounts(1 << 30), Queue::default());
    drop(add(&mut queue, &client, 0, vec![put(1); 3]));
    assert_eq!(client.used(Kind::Requests), 3);
    queue.tick(Instant::now());
    assert!(queue.is_empty() && client.used(Kind::Requests) == 0);
}

fn proposal(id: u64) -> kvpb::Proposal {
    let request = kvpb::InternalRaftRequest {
        header: Some(kvpb::RequestHeader {
            id,
            ..Default::default()
        }),
        ..Default::default()
    };
    kvpb::Proposal {
        request: Some(request),
        origin: None,
    }
}

#[test]
fn waiter_is_found_by_proposal_id() {
    let waiting = Waiters::default();
    assert!(waiting.take(&proposal(1)).is_none());
    let (first, _kept) = oneshot::channel();
    let (second, given_up) = oneshot::channel();
    let waiters = vec![first, second];
    waiting.add(
        &ProposalBatch::new(vec![proposal(1), proposal(2)]),
        waiters,
        3,
    );
    drop(given_up);
    waiting.add(&ProposalBatch::new(Vec::new()), Vec::new(), 3);
    assert!(waiting.take(&proposal(3)).is_none());
    assert!(
        waiting.take(&proposal(2)).is_none(),
        "the request was cancelled"
    );
    assert!(waiting.take(&proposal(1)).is_some());
    assert!(waiting.take(&proposal(1)).is_none());

    let (waiters, _kept): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel()).unzip();
    let proposals = vec![proposal(5), proposal(4), proposal(6)];
    waiting.add(&ProposalBatch::new(proposals), waiters, 3);
    assert!(waiting.take_lost(3).is_empty(), "its term has not ended");
    assert!(waiting.take(&proposal(6)).is_some());
    let lost = waiting.take_lost(4);
    let ids: Vec<u64> = lost
        .iter()
        .map(|(proposal, _)| entry::proposal_id(proposal))
        .collect();
    assert_eq!(ids, [4, 5]);
}

#[test]
fn late_rejection_does_not_affect_the_retry() {
    let waiting = Waiters::default();
    let (waiter, mut answer) = oneshot::channel();
    let batch = ProposalBatch::new(vec![proposal(7)]);
    waiting.add(&batch, vec![waiter], 3);
    let (_, waiter) = waiting.take_lost(4).pop().expect("its term is over");
    waiting.add(&batch, vec![waiter], 4);
    assert!(waiting.take_refused(&proposal(7), 3).is_none());
    let waiter = waiting.take_refused(&proposal(7), 4).expect("in time");

    waiting.add(&batch, vec![waiter], 4);
    waiting.fail_covered(3);
    assert!(
        answer.try_recv().is_err(),
        "the proposal may still be applied"
    );
    waiting.fail_covered(4);
    let answer = answer.try_recv().expect("an answer");
    assert!(matches!(answer, Err(Error::Api(ApiError::Timeout))));
}

#[test]
fn waiter_is_answered_or_proposed_again_exactly_once_in_random_schedules() {
    explore(|| {
        let waiting = Arc::new(Waiters::default());
        let proposer = |id| {
            let waiting = waiting.clone();
            shuttle::thread::spawn(move || {
                let (waiter, _call) = oneshot::channel();
                waiting.add(&ProposalBatch::new(vec![proposal(id)]), vec![waiter], 3);
                (usize::from(waiting.take(&proposal(id)).is_some()), _call)
            })
        };
        let proposers = [proposer(1), proposer(2)];
        let lost = waiting.take_lost(4).len();
        let answered = proposers.map(|proposer| proposer.join().unwrap().0);
        assert_eq!(answered.iter().sum::<usize>() + lost, 2);
        assert!(waiting.parked.lock().is_empty());
    });
}
