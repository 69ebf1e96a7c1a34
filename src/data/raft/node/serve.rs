//! Answers the requests of other members. Runs on the consensus thread, and passes work that needs the store to the
//! main thread.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use bytes::BytesMut;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::{
    LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use kv_api::kvpb::joined::Obstacle;
use kv_api::kvpb::member_change::Change;
use kv_api::kvpb::{
    Append, Forward, Forwarded, Greeting, Introduction, Joined, LogEntry, PeerRequest,
    PeerResponse, Pong, Proposal, Refusal, Renewal, RequestVote, SnapshotPart, TransferReply,
};
use kv_api::release::FORMAT_LEVEL;
use kv_interfaces::Fault;
use kv_metrics as metrics;
use kv_runtime::blocking::{blocking, discard};
use kv_runtime::threads::run_on;
use kv_state::machine::command;
use openraft::vote::RaftLeaderId;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;
use tracing::warn;

use super::{Blocked, Node, stalls};
use crate::apply::snapshot;
use crate::apply::snapshot::Content;
use crate::log::entry;
use crate::log::entry::Snapshot;
use crate::peers::introduction::{Receiver, Rejection};
use crate::peers::link::{Answer, Ask};
use crate::peers::message;
use crate::peers::sender::CHUNK_TIMEOUT;
use crate::peers::wire::{Arrival, Frames, MAX_PACKET_BYTES, RECEIPT, Wire, send, write_frame};
use crate::propose;

/// The maximum number of requests in progress on one connection. At this limit, no further requests are read. The limit
/// exceeds the 512 appends that a leader pipelines, so that appends never wait.
const MAX_PENDING_REQUESTS: usize = 1024;

/// Requests for the sender's clients do not count towards that limit, because renewals would wait unread behind them.
/// Beyond this number, they are rejected. A member sends half as many, and more only for cancelled calls.
const MAX_CLIENT_REQUESTS: usize = 4096;

/// Writes a join to the administrative log. It gets a description of the joiner, and the reason if that was rejected.
pub type LogJoin = Box<dyn Fn(&str, Result<(), &str>) + Send + Sync>;

/// Answers the lease requests that other members forward to the leader.
pub trait LeaseService: Clone + Send + Sync + 'static {
    /// Renews a lease on this member, if it leads.
    fn renew_here(
        &self,
        renewal: &Renewal,
    ) -> impl Future<Output = Result<LeaseKeepAliveResponse, Error>> + Send;

    /// Returns the remaining TTL of a lease, without its keys. Fails unless this member leads.
    fn time_to_live_here(
        &self,
        request: &LeaseTimeToLiveRequest,
    ) -> impl Future<Output = Result<LeaseTimeToLiveResponse, Error>> + Send;

    /// Records a renewal that this member was too busy to handle in time. Must not take the store's lock.
    fn record_late_renewal(&self, renewal: &Renewal);
}

/// One connection from another member.
struct Connection<L> {
    node: Node,
    leases: L,
    from: u64,
    /// False if the sender may take this member for another one.
    is_addressed: bool,
    log_join: LogJoin,
    /// What the sender knows about this member, from the first request of the connection. A sender without a log omits
    /// it.
    introduction: OnceLock<Introduction>,
    /// The partly received snapshot, between two chunks. Each transfer has its own connection, and ends with it.
    snapshot: Mutex<Option<snapshot::Receiver>>,
    /// One permit for each of [`MAX_CLIENT_REQUESTS`].
    clients: Semaphore,
    /// One permit, for a change of members. The sender cannot cancel a change, so those of impatient clients would pile
    /// up here, and lease renewals would wait unread behind them.
    change: Semaphore,
}

impl Node {
    /// Serves the requests of member `from` until the connection ends.
    ///
    /// A connection that is not addressed to this member only asks which member runs here. Its sender may belong to an
    /// earlier cluster, so it does not show that member `from` is alive.
    pub async fn serve_peer(
        &self,
        from: u64,
        is_addressed: bool,
        wire: Box<dyn Wire>,
        log_join: LogJoin,
        leases: impl LeaseService,
    ) -> io::Result<()> {
        if is_addressed {
            self.peers().connected(from);
        }

        let connection = Arc::new(Connection {
            node: self.clone(),
            from,
            is_addressed,
            log_join,
            leases,
            introduction: OnceLock::new(),
            snapshot: Mutex::default(),
            clients: Semaphore::new(MAX_CLIENT_REQUESTS),
            change: Semaphore::new(1),
        });
        let served = connection.answer_requests(wire).await;

        if is_addressed && self.peers().disconnected(from) {
            self.peers().changed.notify_one();
            self.on_disconnect(from);
        }
        served
    }

    /// Records that `leader` has just sent entries or a snapshot chunk.
    fn record_leader_contact(&self, leader: u64) {
        let now = self.0.clock.uptime();
        *self.0.role.contact.lock() = Some((leader, now));
        let appends = &self.0.links.appends;
        appends.received.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a large entry or a snapshot is arriving, although the log does not grow yet.
    fn record_transfer(&self) {
        let appends = &self.0.links.appends;
        appends.transfer_steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Stops this member if the entries `ids` from the leader of `term` conflict with its own committed entries. openraft
    /// assumes that committed entries match, and would truncate what may be the only copy of acknowledged writes.
    fn check_same_history(
        &self,
        term: u64,
        ids: impl Iterator<Item = entry::LogId>,
    ) -> Result<(), Fault> {
        if !self.log().contradicts(term, ids) {
            return Ok(());
        }

        // An old image of a member, on a spare machine, can send such entries under that member's ID. So stop only once a
        // member at a listed address has entries of this term too. Until then, reject the entries.
        let mut log_ends = self.peers().active().into_iter().flat_map(|(_, last)| last);
        if !log_ends.any(|last| last.term == term) {
            let reason =
                "the entries conflict with committed ones, and no member confirms their term";
            return Err(Fault::Diverged(reason.into()));
        }

        let diverged = |cause| {
            Fault::Diverged(format!(
                "this member has committed entries that the leader lacks: {cause}"
            ))
        };
        // An imported member has no incarnation before its first leader.
        let fault = if self.state().incarnation() == 0 {
            diverged(
                "etcd has run again after other members moved to kv, so there are two histories. Each may have writes that \
                 the other lacks. To keep that of kv, move the directories of this member away, and start it with \
                 --initial-cluster-state=existing. To keep that of etcd, stop all members, and on each, move member away, \
                 and rename member.etcd to member. In a --wal-dir, replace the files with those in wal.etcd",
            )
        } else {
            // Save the proof. At a later start, the leader may send a snapshot, which would replace the data unnoticed.
            let fault = diverged(
                "other members have lost writes, for example because they were reverted to older disk images",
            );
            self.0
                .repair
                .report_divergence(&fault, self.clock().wall_ms())
        };
        self.end(&fault);
        Err(fault)
    }

    fn pong(&self, from: u64) -> Pong {
        let leader = self.view().leader;
        Pong {
            version: self.0.version.clone(),
            kv_version: env!("CARGO_PKG_VERSION").into(),
            format_level: FORMAT_LEVEL,
            marks: self.0.state.hashes.newest(),
            leader: if self.peers().is_connected(leader) {
                leader
            } else {
                0
            },
            last: self.log_end(),
            unanswered: self.links().fault(from).is_some(),
            starved: self.blocked() == Some(Blocked::Entries { leader: from }),
            reached: self.peers().active().iter().map(|(id, _)| *id).collect(),
            abstains: self.0.role.abstains.load(Ordering::Relaxed),
            disk_low: self.is_disk_low(),
            lacks_space: self.lacks_space(),
            // A slow member reports it before it counts as stalled, so that a leader with the same delay stays.
            unfit: self.stalls().is_slow() || stalls::is_unfit(self),
        }
    }

    /// Returns what a member without a log needs to decide whether to found the cluster or to join it.
    fn greet(&self, from: u64) -> Greeting {
        let cluster = self.cluster();
        let vote = self.vote();
        let vote = vote.leader_id();
        Greeting {
            // The cluster is running if a leader has written an entry: founders write the first entry in term 0,
            // without a leader. An empty log also counts, because this member was then added to a running cluster.
            bootstrapped: self.log_end().is_none_or(|last| last.term > 0),
            known: cluster.has_started(from),
            // Report that this member has voted only if another member took part in the election. That is certain if
            // the vote went to another member. With pre-vote it is always certain, because a quorum has granted the
            // pre-vote.
            voted: vote.term() > 0
                && (self.timing().pre_vote || *vote.node_id() != self.identity().member_id),
            members: cluster.members().cloned().collect(),
            non_founder: false,
            member_id: self.identity().member_id,
        }
    }
}

fn refusal(reason: impl ToString) -> Refusal {
    Refusal {
        reason: reason.to_string(),
        ..Refusal::default()
    }
}

fn refuse(reason: impl ToString) -> Answer {
    Answer::Refusal(refusal(reason))
}

impl<L> Drop for Connection<L> {
    fn drop(&mut self) {
        if let Some(receiver) = self.snapshot.get_mut().take() {
            discard(receiver);
        }
    }
}

impl<L: LeaseService> Connection<L> {
    async fn answer_requests(self: Arc<Self>, wire: Box<dyn Wire>) -> io::Result<()> {
        let from = self.from;
        let (read, mut write) = tokio::io::split(wire);
        let mut frames = Frames::new(read).counted(from);
        let sent = metrics::PEER_SENT_BYTES.with_label_values(&[&format!("{from:x}")]);

        // The futures are first polled in arrival order, so the requests reach openraft in that order.
        let mut answers = FuturesUnordered::new();
        let mut out = BytesMut::new();
        let mut limit = MAX_PENDING_REQUESTS;

        let receipt_interval = self.node.timing().receipt();
        let mut receipt_due = Instant::now() + receipt_interval;

        loop {
            let for_clients = MAX_CLIENT_REQUESTS - self.clients.available_permits();
            let can_read = answers.len() < limit + for_clients;
            tokio::select! {
                biased;
                () = self.node.tasks().stop.cancelled() => return Ok(()),
                Some((number, response)) = answers.next() => {
                    write_frame(&mut out, number, &response);
                    while let Some(Some((number, response))) = answers.next().now_or_never() {
                        write_frame(&mut out, number, &response);
                    }
                }
                arrival = frames.read::<PeerRequest>(), if can_read => match arrival? {
                    Arrival::Frame(number, request) => {
                        // The chunks of a snapshot are stored one after the other.
                        if matches!(request.ask, Some(Ask::Snapshot(_))) {
                            limit = 1;
                        }
                        let connection = self.clone();
                        answers.push(async move { (number, connection.respond(request).await) });
                    }
                    // The first bytes of a frame may have fitted into a small packet. They prove nothing about the rest.
                    Arrival::Part(bytes) => if bytes > MAX_PACKET_BYTES {
                        self.node.record_transfer();
                        if Instant::now() >= receipt_due {
                            write_frame(&mut out, RECEIPT, &PeerResponse::default());
                        }
                    },
                    Arrival::End => return Ok(()),
                },
                // The sender's probes wait unread, for example while a snapshot is installed.
                () = tokio::time::sleep_until(receipt_due), if !can_read => {
                    self.node.record_transfer();
                    write_frame(&mut out, RECEIPT, &PeerResponse::default());
                }
                () = self.abandoned() => return Err(io::ErrorKind::TimedOut.into()),
            }

            if !out.is_empty() {
                send(&mut write, &out).await?;
                sent.inc_by(out.len() as u64);
                out.clear();
                receipt_due = Instant::now() + receipt_interval;
            }
        }
    }

    /// Returns if the next chunk of a snapshot does not arrive. A leader can vanish without closing its connection.
    async fn abandoned(&self) {
        if self.snapshot.lock().is_none() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(2 * CHUNK_TIMEOUT).await;
    }

    async fn respond(&self, request: PeerRequest) -> PeerResponse {
        if let Some(introduction) = request.introduction {
            self.introduction.get_or_init(|| introduction);
        }

        // A leader that has removed itself still has to hand over, or writes would pause for an election timeout.
        let is_from_leader = self.is_addressed && self.from == self.node.view().leader;
        let is_part_of_transfer = matches!(
            request.ask,
            Some(Ask::Append(_) | Ask::Transfer(_) | Ask::Ping(_) | Ask::SavedTerm(_))
        );
        let hands_over = is_from_leader && is_part_of_transfer;

        let answer = match request.ask {
            _ if let Some(refusal) = self.objection(request.incarnation) => {
                Answer::Refusal(refusal)
            }
            _ if self.is_removed() && !hands_over => Answer::Refusal(Refusal {
                removed: true,
                ..refusal("the member has been permanently removed from the cluster")
            }),
            Some(ask) => self.answer(ask).await.unwrap_or_else(|error| match error {
                Error::Fault(fault) => {
                    metrics::PEER_RECEIVED_FAILURES
                        .with_label_values(&[&format!("{:x}", self.from)])
                        .inc();
                    Answer::Refusal(Refusal {
                        full: fault.is_full(),
                        ..refusal(fault)
                    })
                }
                error => refuse(error),
            }),
            None => refuse("this version of kv does not support the request"),
        };
        PeerResponse {
            answer: Some(answer),
        }
    }

    /// Returns true if the sender was removed from the cluster. It cannot come back, and must not disturb the other
    /// members.
    fn is_removed(&self) -> bool {
        self.node.state().cluster().is_removed(self.from)
    }

    /// Returns a refusal if the sender, which has this `incarnation`, belongs to another cluster. Also stops this
    /// member if the request shows that this member's data is outdated.
    fn objection(&self, incarnation: u64) -> Option<Refusal> {
        let introduction = self.introduction.get()?;
        let node = &self.node;
        let from = self.from;
        let receiver = Receiver {
            incarnation: node.state().incarnation(),
            last: node.log().reached(),
            term: node.log().saved_term(),
            is_new: node.0.is_new,
            is_alone_without_sender: node.log().is_sole_voter() && !node.cluster().knows(from),
        };

        let has_started = || node.state().cluster().has_started(from);
        match receiver.objection(incarnation, introduction, has_started)? {
            Rejection::Foreign => {
                node.record_foreign(from);
                Some(Refusal {
                    foreign: true,
                    ..refusal("the two members belong to different clusters with the same ID")
                })
            }
            // A removed sender may itself run with old data. So do not stop if it claims that this member's data is
            // outdated.
            Rejection::Outdated if self.is_removed() => None,
            Rejection::Outdated => {
                let known = receiver.expected(introduction);
                let reason = format!(
                    "the data of this member was replaced by an older copy: its log ends at entry {} of term {}, but \
                     it has acknowledged entry {} of term {} to member {from:x}",
                    receiver.last.index, receiver.last.term, known.index, known.term
                );
                node.end(&Fault::Outdated(reason.clone()));
                Some(refusal(reason))
            }
        }
    }

    async fn answer(&self, ask: Ask) -> Result<Answer, Error> {
        let node = &self.node;
        Ok(match ask {
            Ask::Append(append) => self.in_time(self.append(append)).await?,
            Ask::RequestVote(request_vote) => self.in_time(self.vote(&request_vote)).await?,
            Ask::Transfer(transfer) => {
                let request = message::read_transfer(&transfer);
                let done = node.raft().handle_transfer_leader(request).await;
                done.map_err(stopped)?
                    .map_or_else(refuse, |()| Answer::TransferReply(TransferReply {}))
            }
            Ask::Forward(forward) => self.in_time(self.forward(forward)).await?,
            Ask::ReadIndex(request) => {
                let reader = Some((self.from, request.saved_term));
                let index = async { Ok(node.confirmed_index(reader).await) };
                let index = self.with_timeout(index).await?;
                index.map_or_else(refuse, Answer::ReadIndex)
            }
            Ask::SavedTerm(_) => Answer::SavedTerm(node.log().saved_term()),
            Ask::Ping(_) => Answer::Pong(node.pong(self.from)),
            Ask::Removed(_) => {
                node.0.removed.cancel();
                Answer::Pong(node.pong(self.from))
            }
            Ask::Snapshot(part) => self.snapshot(part).await?,
            Ask::Change(change) => {
                // The sender tries again after this error, unless its client has given up.
                let _permit = self.change.try_acquire().map_err(|_| ApiError::NoLeader)?;
                let kind = change.change.clone();
                let lead = async move |node: Node| node.0.changes.lead_change(&node, &change).await;
                let changed = self.on_main(lead).await?;
                if let Some(Change::Begin(id) | Change::Replace(id)) = kind {
                    (self.log_join)(&format!("{id:x}"), Ok(()));
                }
                Answer::Changed(changed)
            }
            Ask::Join(join) => {
                let joiner = format!("{} {}", join.name, join.peer_urls.join(","));
                let id = self.from;
                let obstacle = self.on_main(async move |node| {
                    if !node.is_leader() {
                        return Err(ApiError::NoLeader);
                    }
                    Ok(node.0.changes.admit(&node, id, &join).await.err())
                });
                let obstacle = obstacle.await?;

                match &obstacle {
                    None => (self.log_join)(&joiner, Ok(())),
                    Some(Obstacle::Rejected(reason)) => (self.log_join)(&joiner, Err(reason)),
                    Some(Obstacle::Wait(_)) => {}
                }
                Answer::Joined(Joined { obstacle })
            }
            Ask::Hello(_) => Answer::Greeting(node.greet(self.from)),
            Ask::Renew(request) => {
                let leases = self.leases.clone();
                let renewal = request.clone();
                let renewed = self.on_main(async move |_| leases.renew_here(&renewal).await);
                let late = || self.leases.record_late_renewal(&request);
                let renewed = self.with_timeout(async { Ok(renewed.await) }).await;
                Answer::Renewed(renewed.inspect_err(|_| late())??)
            }
            Ask::TimeToLive(request) => {
                let leases = self.leases.clone();
                let left = self.on_main(async move |_| leases.time_to_live_here(&request).await);
                Answer::TimeToLive(self.with_timeout(left).await?)
            }
        })
    }

    /// Runs `work` on the main thread, because it takes the store's lock.
    async fn on_main<F>(&self, work: impl FnOnce(Node) -> F) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        run_on(&self.node.threads().main, work(self.node.clone())).await
    }

    /// Limits a request that waits for a disk or a quorum. Such requests would otherwise fill the connection. A leader also
    /// purges no entries while it waits for their response.
    fn in_time(
        &self,
        answer: impl Future<Output = Result<Answer, Error>>,
    ) -> impl Future<Output = Result<Answer, Error>> {
        let answered = tokio::time::timeout(self.node.timing().request(), answer);
        answered.map(|answered| answered.unwrap_or_else(|_| Err(ApiError::Timeout.into())))
    }

    /// Awaits `answer`, but fails shortly before the requesting member would time out. That member will retry, and its
    /// abandoned requests would count towards [`MAX_CLIENT_REQUESTS`].
    async fn with_timeout<T>(
        &self,
        answer: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let _permit = self.clients.try_acquire().map_err(|_| ApiError::NoLeader)?;
        let limit = self.node.timing().answer();
        let answered = tokio::time::timeout(limit, answer).await;
        answered.unwrap_or_else(|_| Err(ApiError::NoLeader.into()))
    }

    async fn append(&self, append: Append) -> Result<Answer, Error> {
        self.check_levels(&append)?;
        let request = message::read_append(append).map_err(damaged)?;

        // Record the contact before openraft reports the leader, so that a known leader always counts as alive.
        if self.node.vote() <= request.vote {
            self.node
                .record_leader_contact(*request.vote.leader_id().node_id());
            let ids = request.entries.iter().map(|entry| entry.log_id);
            let term = request.vote.leader_id().term;
            self.node
                .check_same_history(term, ids.chain(request.prev_log_id))?;
        }

        // Reject entries while the disk hangs. openraft may be blocked saving a vote, and would queue every
        // retransmission in memory.
        if !request.entries.is_empty() && self.node.disk_hangs() {
            return Ok(refuse("disk writes of this member hang"));
        }

        let response = self.node.raft().append_entries(request).await;
        let response = response.map_err(stopped)?;
        Ok(Answer::Appended(message::appended(&response)))
    }

    /// Fails if an entry needs a newer version. This member then stops, unless the sender is a former leader.
    fn check_levels(&self, append: &Append) -> Result<(), Fault> {
        let mut records = append.entries.iter();
        let checked = records.try_for_each(|record| entry::check_level(&record.data));
        if let Err(fault) = &checked
            && self.node.vote() <= entry::vote_from(&append.vote.unwrap_or_default())
        {
            self.node.end(fault);
        }
        checked
    }

    async fn vote(&self, request_vote: &RequestVote) -> Result<Answer, Error> {
        let request = message::read_request_vote(request_vote);
        let raft = self.node.raft();
        let response = if request_vote.pre {
            raft.pre_vote(request).await
        } else {
            raft.vote(request).await
        };
        let response = response.map_err(stopped)?;
        Ok(Answer::VoteReply(message::vote_reply(&response)))
    }

    /// Appends another member's proposals, if this member still leads in their term. Responds when they are applied
    /// here, or when their append has failed.
    async fn forward(&self, forward: Forward) -> Result<Answer, Error> {
        entry::check_level(&forward.entry)?;
        let read = LogEntry::decode(forward.entry.clone());
        let read = read.map_err(|error| damaged(error.into()))?;

        // Every member must be able to apply every log entry, so unknown commands are rejected.
        let is_known = |proposal: &Proposal| {
            let request = proposal.request.as_ref();
            request.is_some_and(|request| request.command.is_some())
        };
        let has_known_proposals = !read.proposals.is_empty() && read.proposals.iter().all(is_known);
        if !has_known_proposals || read.membership.is_some() {
            return Err(damaged(io::ErrorKind::InvalidData.into()));
        }

        if self.node.0.arrived_forwards.lock().is_duplicate(&forward) {
            return Ok(refuse("these proposals have arrived before"));
        }

        let mut proposals = read.proposals;
        let no_space = self.node.lacks_space();
        if no_space {
            proposals.retain(|proposal| !command::needs_space(proposal));
        }
        if proposals.is_empty() {
            let taken = true;
            return Ok(Answer::Forwarded(Forwarded { taken, no_space }));
        }

        let (outcome, result) = oneshot::channel();
        let forwarded = propose::Forwarded {
            term: forward.term,
            proposals,
            bytes: forward.entry.len(),
            outcome,
        };
        // During a shutdown the proposals are dropped, which fails the request.
        let _ = self.node.0.forwarded.send(forwarded).await;
        let taken = result.await.map_err(stopped)?;
        Ok(Answer::Forwarded(Forwarded { taken, no_space }))
    }

    async fn snapshot(&self, part: SnapshotPart) -> Result<Answer, Error> {
        let taken = self.receive_chunk(part).await;
        if taken.is_err() {
            let from = format!("{:x}", self.from);
            metrics::SNAPSHOT_RECEIVE_FAILURES
                .with_label_values(&[&from])
                .inc();
        }
        taken
    }

    async fn receive_chunk(&self, part: SnapshotPart) -> Result<Answer, Error> {
        let vote = entry::vote_from(&part.vote.unwrap_or_default());
        let own = self.node.vote();
        if own > vote {
            return Ok(Answer::Snapshot(entry::vote_record(&own)));
        }
        self.node.record_leader_contact(*vote.leader_id().node_id());

        // Begin no transfer during a stall. Each attempt would hang in one more thread, and pause the leader's
        // compaction until it times out. An installation also waits for a running apply, and all votes wait behind it.
        if let Some(stall) = self.node.stall().filter(|_| part.offset == 0) {
            return Ok(refuse(stall));
        }

        let installer = self.node.0.installer.clone();
        let from = format!("{:x}", self.from);
        let begun = self.snapshot.lock().take();
        if begun.is_none() && part.offset > 0 {
            return Ok(refuse("an earlier chunk of this snapshot was rejected"));
        }
        let push = move || {
            let mut receiver = begun.map_or_else(|| installer.receive(&from), Ok)?;
            receiver.push(part.offset, &part.data).map(|()| receiver)
        };
        let receiver = blocking(push).await?;

        if !part.last {
            *self.snapshot.lock() = Some(receiver);
            return Ok(Answer::Snapshot(entry::vote_record(&vote)));
        }

        let (meta, received) = blocking(move || receiver.finish()).await?;
        let snapshot = Snapshot {
            meta,
            snapshot: Content(Some(Box::new(received))),
        };
        let install = self.node.raft().install_full_snapshot(vote, snapshot);
        let vote = install.await.map_err(stopped)?.vote;

        let from = format!("{:x}", self.from);
        metrics::SNAPSHOT_RECEIVE_SUCCESS
            .with_label_values(&[&from])
            .inc();
        Ok(Answer::Snapshot(entry::vote_record(&vote)))
    }
}

fn damaged(error: io::Error) -> Error {
    warn!(error = %error, "cannot decode a message from another member");
    Fault::damaged("a message from another member", error.to_string()).into()
}

/// The error for a stopped openraft. The cause is logged elsewhere.
fn stopped<E>(_: E) -> Error {
    kv_api::error::ApiError::Stopped.into()
}
