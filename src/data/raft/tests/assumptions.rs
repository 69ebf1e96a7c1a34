//! What kv's elections assume of openraft. `docs/internals/leader.md` says what depends on each test.

use openraft::errors::ClientWriteError;
use openraft::raft::{TransferLeaderRequest, VoteRequest};

use super::links::{Fate, SECOND, id, outage, with_members, with_options};
use super::*;

/// Returns true if `voter` would vote for `candidate` in the next term, given an equal log.
async fn would_vote(voter: &Node, candidate: &Node) -> bool {
    let vote = entry::Vote::new(voter.term() + 1, id(candidate));
    let (last, _) = voter.log().bounds();
    let response = voter.raft().pre_vote(VoteRequest::new(vote, last)).await;
    response.expect("openraft runs").vote_granted
}

#[tokio::test(start_paused = true)]
async fn voters_reject_candidates_for_one_election_timeout() {
    with_members(3, async |router, leader, followers| {
        router.set(|_| Some(Fate::Hang));

        for (wait, is_granted) in [(SECOND * 8 / 10, false), (SECOND * 3 / 10, true)] {
            inject_delay_async(wait).await;
            for voter in [leader, &followers[0]] {
                assert_eq!(would_vote(voter, &followers[1]).await, is_granted);
            }
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn timer_ends_after_the_early_campaign() {
    // Without a pre-vote, the term shows each campaign.
    let no_pre_vote = |options: &mut Options| options.timing.pre_vote = false;
    with_options(3, no_pre_vote, async |router, leader, followers| {
        let term = leader.term();
        followers[1].raft().runtime_config().elect(false);
        router.set(|_| Some(Fate::Hang));

        inject_delay_async(leader.timing().early_campaign()).await;
        assert_eq!(followers[0].term(), term);
        inject_delay_async(SECOND).await;
        assert!(followers[0].term() > term);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn transfer_request_that_no_leader_sent_elects_at_once_unless_it_is_outdated() {
    with_members(3, async |router, leader, followers| {
        let vote = leader.vote();
        let gone = id(leader);
        router.set(move |packet| packet.touches(gone).then_some(Fate::Hang));

        for node in followers {
            let request = TransferLeaderRequest::new(vote, id(node), None);
            node.raft().handle_transfer_leader(request).await.ok();
            inject_delay_async(SECOND / 5).await;
            assert!(followers[0].is_leader());
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_without_a_quorum_keeps_its_term_and_appends_nothing() {
    with_members(3, async |router, leader, followers| {
        let term = leader.term();
        for follower in followers {
            follower.raft().runtime_config().elect(false);
        }
        router.set(|_| Some(Fate::Reset));
        inject_delay_async(10 * SECOND).await;

        let last = leader.log_end();
        let batch = entry::ProposalBatch::new(vec![kvpb::Proposal::default()]);
        let refused = leader.raft().client_write(batch).await.err();
        let refused = refused.and_then(|error| error.into_api_error());
        assert!(
            matches!(refused, Some(ClientWriteError::ForwardToLeader(_))),
            "{refused:?}"
        );
        assert_eq!(
            (leader.leads(), leader.term(), leader.log_end()),
            (true, term, last)
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn vote_counts_after_most_of_an_election_timeout() {
    with_members(3, async |router, leader, followers| {
        let gone = id(leader);
        router.set(move |packet| {
            if packet.touches(gone) {
                return Some(Fate::Hang);
            }
            let is_vote = packet.lane == Lane::Append && packet.is_response;
            is_vote.then_some(Fate::Delay(SECOND * 6 / 10))
        });

        outage(&followers[0], 1).await;
    })
    .await;
}
