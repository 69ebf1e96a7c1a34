//! The network clients through which openraft reaches the other members.
//!
//! A client knows only the ID of its member. The address is resolved for each connection, because openraft keeps its
//! clients across membership changes. Appends are pipelined, up to a limit.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{FutureExt, Stream, StreamExt, stream};
use kv_api::kvpb::{Append, Ping};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::RaftLeaderId;
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tokio::sync::Semaphore;

use super::link::{Answer, Ask, Link, LinkError, Links};
use super::message;
use super::sender::Sender;
use super::wire::Lane;
use crate::apply::State;
use crate::apply::snapshot::Content;
use crate::log::entry::{Peer, Snapshot, Types, Vote};
use crate::log::retention::Retention;
use crate::log::{Log, decoded_bytes};

/// Limits on the number and the bytes of unanswered appends to one follower. They are high enough to keep the
/// connection busy during a round trip, and low enough that all appends are sent within an election timeout.
const APPENDS_IN_FLIGHT: usize = 512;
const APPEND_BYTES_IN_FLIGHT: usize = 8 << 20;

/// The pause after the ping that precedes a snapshot has failed.
const PING_PAUSE: Duration = Duration::from_millis(50);

/// Creates openraft's clients.
#[derive(Clone)]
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
            link: self.links.to(to, lane),
            network: self.clone(),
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
    link: Link,
    network: Network,
    /// True if this client sends only heartbeats. They must succeed even if the follower lags far behind.
    heartbeats: bool,
}

fn unreachable(error: &LinkError) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(error))
}

type Appended = Result<AppendResult<Types>, RPCError<Types>>;

impl Client {
    fn failed(&self, reason: impl ToString) -> RPCError<Types> {
        unreachable(&LinkError::after(self.link.to, reason.to_string()))
    }

    /// Returns the error for a refusal, or for a response of the wrong type.
    fn unexpected(&self, answer: Answer) -> RPCError<Types> {
        match answer {
            Answer::Refusal(refusal) => self.failed(refusal.reason),
            answer => self.failed(format!("unexpected response: {answer:?}")),
        }
    }

    /// Sends `append`, the encoding of `request`, at once. The future yields the response.
    fn send(
        &self,
        request: &AppendEntriesRequest<Types>,
        append: Append,
    ) -> impl Future<Output = Appended> + Send + use<'_> {
        let Network {
            links,
            log,
            retention,
            ..
        } = &self.network;

        // Raise the commit index before it is sent. The receiver may acknowledge these writes to clients before
        // openraft reports the commit here, and a read on another thread would miss them: see `Node::read_index`.
        let commit = request.leader_commit;
        log.raise_committed(commit.map_or(0, |id| id.index()));

        let to = self.link.to;
        let term = request.vote.leader_id().term();
        let previous = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id);
        let is_paused = links.paused_term.load(Ordering::Relaxed) == term;
        let answer = (!is_paused).then(|| {
            links.appends.sent.fetch_add(1, Ordering::Relaxed);
            self.link.ask(Ask::Append(append))
        });

        async move {
            let answer = answer.ok_or_else(|| self.failed("this leader steps down"))?;
            let answer = answer.await.map_err(|error| unreachable(&error))?;
            let result = match &answer {
                Answer::Appended(appended) => {
                    message::read_appended(appended, previous, last.or(previous))
                }
                _ => None,
            };
            let result = result.ok_or_else(|| self.unexpected(answer))?;

            match &result {
                Ok(matched) => {
                    links.followed.accepted(to, term, last, commit);
                    // openraft does not purge entries while it sends them, so end the stream.
                    let matched = matched.map_or(0, |id| id.index());
                    if !self.heartbeats && retention.is_given_up(matched) {
                        return Err(self.failed("its log is too far behind; it needs a snapshot"));
                    }
                }
                // A log conflict also shows that the member accepts this leader.
                Err(AppendError::Conflict { .. }) => links.followed.accepted(to, term, None, None),
                Err(AppendError::HigherVote(_)) => {}
            }
            Ok(result)
        }
    }

    async fn request_vote(
        &self,
        request: &VoteRequest<Types>,
        pre: bool,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let ask = Ask::RequestVote(message::request_vote(request, pre));
        // openraft suggests half of this time, but also counts later votes.
        let timeout = self.network.links.timing.election;
        let answer = self.link.ask_within(ask, timeout).await;
        match answer.map_err(|error| unreachable(&error))? {
            Answer::VoteReply(vote_reply) => Ok(message::read_vote_reply(&vote_reply)),
            answer => Err(self.unexpected(answer)),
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
        self.send(&request, message::append(&request)).await
    }

    /// Pipelines appends, and yields the responses in order. Ends at the first failure.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let client = &*self;
        let capacity = Arc::new(Semaphore::new(APPEND_BYTES_IN_FLIGHT));
        let sent = input.then(move |request| {
            let append = message::append(&request);
            // Count the decoded size too: the follower keeps the decoded entries in memory until they are durable.
            let encoded = append.entries.iter().map(|entry| entry.data.len());
            let bytes: usize = encoded
                .chain(request.entries.iter().map(decoded_bytes))
                .sum();
            let permits = bytes.min(APPEND_BYTES_IN_FLIGHT) as u32;
            let permit = capacity.clone().acquire_many_owned(permits);
            permit.map(move |permit| client.send(&request, append).inspect(|_| drop(permit)))
        });

        let responses = sent.buffered(APPENDS_IN_FLIGHT).boxed();
        let appends = stream::unfold(Some(responses), |responses| async move {
            let mut responses = responses?;
            let result = responses.next().await?;
            let rest = matches!(result, Ok(Ok(_))).then_some(responses);
            Some((result, rest))
        });
        let appends = appends.boxed();
        Box::pin(async { Ok(appends) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(&request, false).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(&request, true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<Content>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let network = &self.network;
        let to = self.link.to;
        let sender = Sender::new(&network.state, &network.retention, vote, &snapshot.meta, to);
        // Use a new connection, because the connection of an earlier snapshot transfer may still hang.
        let link = network.links.separate(to);

        let send = async {
            // Ping first, so that a member that is down does not pause log purging.
            let timeout = network.links.timing.connect() + network.links.timing.silence();
            let ping = link.ask_within(Ask::Ping(Ping {}), timeout);
            if ping.await.is_err() {
                tokio::time::sleep(PING_PAUSE).await;
                // openraft continues after the index of `snapshot`, which may be purged when the member returns. After
                // a timeout, it tries again at once with a new index. After other errors, it waits for up to a second.
                return Err(StreamingError::Timeout(Timeout {
                    action: RPCTypes::InstallSnapshot,
                    id: network.log.member_id(),
                    target: to,
                    timeout,
                }));
            }

            let sent = sender.send(&link).await;
            sent.map_err(|error| Unreachable::new(&error).into())
        };
        let theirs = tokio::select! {
            theirs = send => theirs?,
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };

        if theirs == vote {
            // The member has acknowledged all entries of the snapshot, and they are committed.
            let term = vote.leader_id().term();
            let last = snapshot.meta.last_log_id;
            network.links.followed.accepted(to, term, last, last);
        }
        Ok(SnapshotResponse::new(theirs))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let ask = Ask::Transfer(message::transfer(&request));
        let answer = self.link.ask_within(ask, option.hard_ttl()).await;
        match answer.map_err(|error| unreachable(&error))? {
            Answer::TransferReply(_) => Ok(Ok(())),
            answer => Err(self.unexpected(answer)),
        }
    }
}
