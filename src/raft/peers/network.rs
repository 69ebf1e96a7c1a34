//! The network clients through which openraft reaches the other members.
//!
//! A client knows only the ID of its member. The address is resolved for each connection, because openraft keeps its
//! clients across membership changes. Appends are pipelined, up to a limit.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::{Stream, StreamExt};
use kv_api::kvpb::Append;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::RaftLeaderId;
use openraft::{RaftNetworkFactory, RaftNetworkV2};

use super::link::{Answer, Ask, Link, LinkError, Links};
use super::message;
use super::sender::Sender;
use super::wire::Lane;
use crate::log::entry::{LogId, Peer, Snapshot, Types, Vote};
use crate::log::retention::Retention;
use crate::log::{Log, decoded_bytes};
use crate::state::State;
use crate::state::snapshot::Content;

/// Limits on the number and the bytes of unanswered appends to one follower. They are high enough to keep the
/// connection busy during a round trip, and low enough that all appends are sent within an election timeout.
const APPENDS_IN_FLIGHT: usize = 128;
const APPEND_BYTES_IN_FLIGHT: usize = 8 << 20;

/// Creates openraft's clients.
pub(crate) struct Network {
    pub(crate) links: Arc<Links>,
    pub(crate) state: Arc<State>,
    pub(crate) retention: Arc<Retention>,
    pub(crate) log: Arc<Log>,
}

impl Network {
    fn client(&self, to: u64, peer: &Peer, lane: Lane) -> Client {
        self.links.learn(to, &peer.peer_urls);
        Client {
            to,
            link: self.links.to(to, lane),
            links: self.links.clone(),
            log: self.log.clone(),
            state: self.state.clone(),
            retention: self.retention.clone(),
            heartbeats: lane == Lane::Control,
        }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, to: u64, peer: &Peer) -> Client {
        self.client(to, peer, Lane::Append)
    }

    async fn new_heartbeat_client(&mut self, to: u64, peer: &Peer) -> Client {
        self.client(to, peer, Lane::Control)
    }
}

/// openraft's client for one member, over one of the connections to it.
pub(crate) struct Client {
    to: u64,
    link: Link,
    links: Arc<Links>,
    log: Arc<Log>,
    state: Arc<State>,
    retention: Arc<Retention>,
    /// True if this client sends only heartbeats. They must succeed even if the follower lags far behind.
    heartbeats: bool,
}

fn unreachable(error: &LinkError) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(error))
}

/// Returns the error for a refusal, or for a response of the wrong type.
fn unexpected(to: u64, answer: Answer) -> LinkError {
    let reason = match answer {
        Answer::Refusal(refusal) => refusal.reason,
        answer => format!("unexpected response: {answer:?}"),
    };
    LinkError::after(to, reason)
}

impl Client {
    fn damaged(&self, error: &io::Error) -> RPCError<Types> {
        unreachable(&LinkError::after(self.to, error.to_string()))
    }

    async fn request_vote(
        &self,
        request: &VoteRequest<Types>,
        pre: bool,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let ask = Ask::RequestVote(message::request_vote(request, pre));
        let answer = self.link.ask_within(ask, option.hard_ttl()).await;
        match answer.map_err(|error| unreachable(&error))? {
            Answer::VoteReply(vote_reply) => {
                message::read_vote_reply(&vote_reply).map_err(|error| self.damaged(&error))
            }
            answer => Err(unreachable(&unexpected(self.to, answer))),
        }
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = Content;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Appended {
        InFlight::send(&self.link, &self.log, &request).answer.await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let appends: BoxStream<'s, _> = Box::pin(Appends {
            link: self.link.clone(),
            log: self.log.clone(),
            retention: (!self.heartbeats).then(|| self.retention.clone()),
            input: Some(input),
            in_flight: VecDeque::new(),
            bytes: 0,
        });
        Box::pin(async { Ok(appends) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(&request, false, option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(&request, true, option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<Content>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let sender = Sender::new(&self.state, &self.retention, vote, &snapshot.meta, self.to);
        // Use a new connection, because the connection of an earlier snapshot transfer may still hang.
        let link = self.links.separate(self.to, Lane::Snapshot);
        let vote = tokio::select! {
            sent = sender.send(&link) => sent,
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        let vote = vote.map_err(|error| StreamingError::Unreachable(Unreachable::new(&error)))?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let ask = Ask::Transfer(message::transfer(&request));
        let answer = self.link.ask_within(ask, option.hard_ttl()).await;
        match answer.map_err(|error| unreachable(&error))? {
            Answer::TransferReply(done) if done.refusal.is_empty() => Ok(Ok(())),
            // Report every refusal as `LogNotFlushed`: the exact reason matters only for openraft's log messages.
            Answer::TransferReply(_) => Ok(Err(TransferLeaderError::LogNotFlushed {
                expected: request.last_log_id().copied(),
                actual: None,
            })),
            answer => Err(unreachable(&unexpected(self.to, answer))),
        }
    }
}

type Appended = Result<AppendResult<Types>, RPCError<Types>>;

/// An append that waits for its response.
struct InFlight {
    bytes: usize,
    answer: BoxFuture<'static, Appended>,
}

impl InFlight {
    fn send(link: &Link, log: &Log, request: &AppendEntriesRequest<Types>) -> InFlight {
        // Raise the commit index before it is sent. The receiver may acknowledge these writes to clients before
        // openraft reports the commit here, and a read on another thread would miss them: see `Node::read_index`.
        let commit = request.leader_commit;
        log.raise_committed(commit.map_or(0, |id| id.index()));
        let append = message::append(request);
        let last = request.entries.last().map(|entry| entry.log_id);
        // Count the decoded size too: the follower keeps the decoded entries in memory until they are durable.
        let bytes = bytes(&append) + request.entries.iter().map(decoded_bytes).sum::<usize>();
        let followed = link.followed.clone();
        let (to, term) = (link.to, request.vote.leader_id().term());
        let previous = request.prev_log_id;
        let answer = read_answer(
            to,
            link.ask(Ask::Append(append)),
            previous,
            last.or(previous),
        );
        InFlight {
            bytes,
            answer: Box::pin(async move {
                let answer = answer.await;
                match &answer {
                    Err(_) | Ok(Err(AppendError::HigherVote(_))) => {}
                    Ok(Ok(_)) => {
                        followed.accepted(to, term, last, commit);
                    }
                    // A log conflict also shows that the member accepts this leader.
                    Ok(_) => followed.accepted(to, term, None, None),
                }
                answer
            }),
        }
    }
}

fn bytes(append: &Append) -> usize {
    append.entries.iter().map(|entry| entry.data.len()).sum()
}

async fn read_answer(
    to: u64,
    answer: impl Future<Output = Result<Answer, LinkError>>,
    previous: Option<LogId>,
    last: Option<LogId>,
) -> Appended {
    let damaged = |error: io::Error| LinkError::after(to, error.to_string());
    let read = match answer.await {
        Ok(Answer::Appended(appended)) => {
            message::read_appended(&appended, previous, last).map_err(damaged)
        }
        Ok(answer) => Err(unexpected(to, answer)),
        Err(error) => Err(error),
    };
    read.map_err(|error| unreachable(&error))
}

/// Pipelines appends, and yields the responses in order. Ends at the first failure. Also ends if the follower lags so
/// far that the entries it needs should be purged, because openraft does not purge entries while it sends them.
struct Appends<S> {
    link: Link,
    log: Arc<Log>,
    /// Decides whether the follower needs a snapshot instead of entries. `None` if only heartbeats are sent.
    retention: Option<Arc<Retention>>,
    /// The appends that remain to be sent. `None` once there are no more, or an append has failed.
    input: Option<S>,
    in_flight: VecDeque<InFlight>,
    bytes: usize,
}

impl<S> Appends<S>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Unpin,
{
    fn send(&mut self, context: &mut Context<'_>) {
        while self.in_flight.len() < APPENDS_IN_FLIGHT
            && self.bytes < APPEND_BYTES_IN_FLIGHT
            && let Some(input) = &mut self.input
        {
            match input.poll_next_unpin(context) {
                Poll::Ready(Some(request)) => {
                    let sent = InFlight::send(&self.link, &self.log, &request);
                    self.bytes += sent.bytes;
                    self.in_flight.push_back(sent);
                }
                Poll::Ready(None) => self.input = None,
                Poll::Pending => return,
            }
        }
    }
}

impl<S> Stream for Appends<S>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Unpin,
{
    type Item = Appended;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.send(context);
        let Some(oldest) = self.in_flight.front_mut() else {
            return match self.input {
                Some(_) => Poll::Pending,
                None => Poll::Ready(None),
            };
        };
        let Poll::Ready(mut result) = oldest.answer.as_mut().poll(context) else {
            return Poll::Pending;
        };
        let done = self.in_flight.pop_front().expect("it has a front");
        self.bytes -= done.bytes;
        debug_assert!(!self.in_flight.is_empty() || self.bytes == 0);
        let matched = |last: &Option<LogId>| last.map_or(0, |last| last.index());
        if let Ok(Ok(last)) = &result
            && let Some(retention) = &self.retention
            && retention.is_given_up(matched(last))
        {
            let reason = "its log is too far behind; it needs a snapshot";
            result = Err(unreachable(&LinkError::after(self.link.to, reason)));
        }
        if !matches!(result, Ok(Ok(_))) {
            self.input = None;
            self.in_flight.clear();
        } else {
            // This response has freed a slot in the pipeline, so send more appends now. Nothing else would trigger
            // that: while the pipeline is full, new appends do not wake this task.
            self.send(context);
        }
        Poll::Ready(Some(result))
    }
}
