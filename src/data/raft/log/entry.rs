//! Log entries, their encoding, and the type configuration of openraft.
//!
//! An entry can hold a batch of proposals, a membership, and an incarnation. In memory, a batch is reference-counted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use bytes::Bytes;
use kv_api::kvpb;
use kv_api::release::FORMAT_LEVEL;
use kv_interfaces::Fault;
use kv_state::machine::command;
use kv_storage::wal;
use openraft::RaftTypeConfig;
use openraft::entry::RaftPayload;
use openraft::rt::deterministic_rng::DeterministicRng;
use openraft::type_config::alias::{
    CommittedLeaderIdOf, EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::vote::{RaftLeaderId, RaftVote};
use openraft_rt_tokio::TokioRuntime;
use prost::Message;

/// openraft's runtime: tokio, with random numbers from a seed, so that a simulation is deterministic.
pub(crate) type Runtime = DeterministicRng<TokioRuntime>;

/// openraft's type configuration: one leader per term, etcd's member IDs, and [`Payload`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Types;

impl RaftTypeConfig for Types {
    type D = ProposalBatch;
    /// openraft's response type is unused: each proposal gets its response through its own waiter.
    type R = ();
    type NodeId = u64;
    type Node = Peer;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, Peer>;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Payload = Payload;
    type Entry = openraft::impls::Entry<CommittedLeaderIdOf<Self>, Payload>;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = openraft::impls::OneshotResponder<Self, T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::AnyError;
}

pub(crate) type Entry = EntryOf<Types>;
pub(crate) type LogId = LogIdOf<Types>;
pub(crate) type Vote = VoteOf<Types>;
pub(crate) type Membership = openraft::Membership<u64, Peer>;
pub(crate) type StoredMembership = StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = SnapshotMetaOf<Types>;
pub(crate) type Snapshot<D> = SnapshotOf<Types, D>;

/// What the Raft membership stores about a member. The member's other attributes are in the state machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) peer_urls: Vec<String>,
    /// The name of an initial member, or of one that `--join` has added. Any other member publishes its name instead.
    pub(crate) name: String,
    /// True if the member was added as a voter. It is a Raft learner until it has caught up.
    pub(crate) joins: bool,
}

/// The proposals of one entry. Clones share them.
#[derive(Clone)]
pub(crate) struct ProposalBatch(Arc<Shared>);

struct Shared {
    proposals: Vec<kvpb::Proposal>,
    /// The encoded proposals, shared by the log record and the messages to all followers.
    encoded: OnceLock<Bytes>,
}

impl ProposalBatch {
    pub(crate) fn new(proposals: Vec<kvpb::Proposal>) -> ProposalBatch {
        ProposalBatch(Arc::new(Shared {
            proposals,
            encoded: OnceLock::new(),
        }))
    }

    /// Returns the batch as it is encoded in a log record. The result is cached.
    pub(crate) fn encoded(&self) -> &Bytes {
        let encode = || encode_proposals(self.proposals()).into();
        self.0.encoded.get_or_init(encode)
    }

    /// Caches `data` as the encoding of this batch.
    pub(crate) fn keep_encoded(&self, data: Bytes) {
        self.0.encoded.get_or_init(|| data);
    }

    pub(crate) fn proposals(&self) -> &[kvpb::Proposal] {
        &self.0.proposals
    }
}

fn encode_proposals(proposals: &[kvpb::Proposal]) -> Vec<u8> {
    let mut data = Vec::with_capacity(prost::encoding::message::encoded_len_repeated(1, proposals));
    for proposal in proposals {
        prost::encoding::message::encode(1, proposal, &mut data);
    }
    data
}

/// Returns the ID that matches a proposal to its waiter in `Waiters`.
pub(crate) fn proposal_id(proposal: &kvpb::Proposal) -> u64 {
    command::header(proposal).map_or(0, |header| header.id)
}

impl PartialEq for ProposalBatch {
    fn eq(&self, other: &ProposalBatch) -> bool {
        self.proposals() == other.proposals()
    }
}

impl fmt::Debug for ProposalBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} proposals", self.proposals().len())
    }
}

impl fmt::Display for ProposalBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The contents of an entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Payload {
    pub(crate) batch: Option<ProposalBatch>,
    pub(crate) membership: Option<Membership>,
    /// A random number in the first entry of each leader, otherwise 0. The first such number in the log becomes the
    /// cluster's [incarnation](kv_state::cluster::Cluster::incarnation), before any client writes.
    pub(crate) incarnation: u64,
    /// The revision to which a forced membership raises the store, otherwise 0.
    pub(crate) revision: i64,
}

impl Payload {
    /// Returns the entry's batch of proposals, if the entry contains nothing else.
    pub(crate) fn plain(&self) -> Option<&ProposalBatch> {
        let alone = self.membership.is_none() && self.incarnation == 0;
        self.batch.as_ref().filter(|_| alone)
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.batch, &self.membership) {
            (Some(batch), _) => batch.fmt(f),
            (None, Some(membership)) => write!(f, "membership {membership:?}"),
            (None, None) => f.write_str("blank"),
        }
    }
}

impl RaftPayload for Payload {
    type D = ProposalBatch;
    type Membership = Membership;

    fn blank() -> Payload {
        Payload {
            incarnation: fastrand::u64(1..),
            ..Payload::default()
        }
    }

    fn with_normal(self, batch: ProposalBatch) -> Payload {
        Payload {
            batch: Some(batch),
            incarnation: 0,
            ..self
        }
    }

    fn with_membership(self, membership: Membership) -> Payload {
        Payload {
            membership: Some(membership),
            incarnation: 0,
            ..self
        }
    }

    fn normal(batch: ProposalBatch) -> Payload {
        Payload::default().with_normal(batch)
    }

    fn membership(membership: Membership) -> Payload {
        Payload::default().with_membership(membership)
    }

    fn get_membership(&self) -> Option<Membership> {
        self.membership.clone()
    }
}

/// Returns openraft's ID for the leader of `term`.
pub(crate) fn leader_id(term: u64) -> CommittedLeaderIdOf<Types> {
    *log_id(term, 0).committed_leader_id()
}

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

pub(crate) fn term(id: &LogId) -> u64 {
    **id.committed_leader_id()
}

/// Encodes an entry as a `kvpb.LogEntry`.
pub(crate) fn encode(entry: &Entry) -> wal::Entry {
    let payload = &entry.payload;
    let data = if let Some(batch) = payload.plain() {
        batch.encoded().clone()
    } else {
        let record = kvpb::LogEntry {
            proposals: payload
                .batch
                .iter()
                .flat_map(ProposalBatch::proposals)
                .cloned()
                .collect(),
            membership: payload.membership.as_ref().map(membership_record),
            incarnation: payload.incarnation,
            level: 0,
            revision: payload.revision,
        };
        record.encode_to_vec().into()
    };

    wal::Entry {
        index: entry.log_id.index(),
        term: term(&entry.log_id),
        data,
    }
}

/// Fails if an encoded entry needs a newer version. Decoding would silently drop the fields that this one does not know.
pub fn check_level(data: &[u8]) -> Result<(), Fault> {
    let level = kvpb::LogEntryLevel::decode(data).map_or(0, |entry| entry.level);
    if level <= FORMAT_LEVEL {
        return Ok(());
    }
    Err(Fault::Unsupported(format!(
        "a log entry needs format level {level}, but this version of kv reads levels up to {FORMAT_LEVEL}; upgrade kv"
    )))
}

/// Decodes a log record that has passed [`check_level`].
pub(crate) fn decode(record: &wal::Entry) -> io::Result<Entry> {
    let read = kvpb::LogEntry::decode(record.data.clone())
        .map_err(|error| damaged(format!("log entry {}: {error}", record.index)))?;
    let proposals = read.proposals;
    let membership = read
        .membership
        .map(|record| membership_from(&record))
        .transpose()?;

    let payload = Payload {
        batch: (!proposals.is_empty()).then(|| ProposalBatch::new(proposals)),
        membership,
        incarnation: read.incarnation,
        revision: read.revision,
    };
    Ok(Entry {
        log_id: log_id(record.term, record.index),
        payload,
    })
}

pub(crate) fn membership_record(membership: &Membership) -> kvpb::Membership {
    let configs = membership.get_joint_config().iter();
    let nodes = membership.nodes();
    kvpb::Membership {
        configs: configs
            .map(|voters| kvpb::membership::Config {
                voters: voters.iter().copied().collect(),
            })
            .collect(),
        nodes: nodes
            .map(|(id, peer)| kvpb::membership::Node {
                id: *id,
                peer_urls: peer.peer_urls.clone(),
                name: peer.name.clone(),
                joins: peer.joins,
            })
            .collect(),
    }
}

pub(crate) fn membership_from(record: &kvpb::Membership) -> io::Result<Membership> {
    let configs: Vec<BTreeSet<u64>> = record
        .configs
        .iter()
        .map(|config| config.voters.iter().copied().collect())
        .collect();
    let nodes: BTreeMap<u64, Peer> = record
        .nodes
        .iter()
        .map(|node| {
            let peer = Peer {
                peer_urls: node.peer_urls.clone(),
                name: node.name.clone(),
                joins: node.joins,
            };
            (node.id, peer)
        })
        .collect();

    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes).map_err(|error| damaged(format!("membership: {error}")))
}

/// Converts the last applied membership to openraft's type.
pub(crate) fn stored_membership(
    record: Option<&kvpb::MembershipRecord>,
) -> io::Result<StoredMembership> {
    let Some(record) = record else {
        return Ok(StoredMembership::default());
    };
    let log_id = record.log_id.as_ref().map(log_id_from);
    let membership = record.membership.clone().unwrap_or_default();
    Ok(StoredMembership::new(log_id, membership_from(&membership)?))
}

pub(crate) fn vote_record(vote: &Vote) -> kvpb::Vote {
    let leader = vote.leader_id();
    kvpb::Vote {
        term: leader.term(),
        voted_for: *leader.node_id(),
        committed: vote.is_committed(),
    }
}

pub(crate) fn vote_from(record: &kvpb::Vote) -> Vote {
    let leader = RaftLeaderId::new(record.term, record.voted_for);
    Vote::from_leader_id(leader, record.committed)
}

pub(crate) fn encode_vote(vote: &Vote) -> Bytes {
    vote_record(vote).encode_to_vec().into()
}

pub(crate) fn decode_vote(bytes: &[u8]) -> io::Result<Vote> {
    let record = kvpb::Vote::decode(bytes).map_err(|error| damaged(format!("vote: {error}")))?;
    Ok(vote_from(&record))
}

pub(crate) fn log_id_record(id: &LogId) -> kvpb::LogId {
    kvpb::LogId {
        term: term(id),
        index: id.index(),
    }
}

pub(crate) fn encode_log_id(id: &LogId) -> Bytes {
    log_id_record(id).encode_to_vec().into()
}

pub(crate) fn log_id_from(record: &kvpb::LogId) -> LogId {
    log_id(record.term, record.index)
}

pub(crate) fn decode_log_id(bytes: &[u8]) -> io::Result<LogId> {
    let record = kvpb::LogId::decode(bytes).map_err(|error| damaged(format!("log id: {error}")))?;
    Ok(log_id_from(&record))
}

fn damaged(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use kv_api::etcdserverpb::request_op::Request;
    use kv_api::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
    use kv_api::kvpb::internal_raft_request::Command;
    use kv_api::txn::MAX_DEPTH;
    use kv_interfaces::tables::Memory;
    use kv_state::machine::{EntryContext, Machine, Options, Reply};
    use kv_state::mvcc::txn;

    use super::*;

    fn put(id: u64, key: &str) -> kvpb::Proposal {
        let request = kvpb::InternalRaftRequest {
            header: Some(kvpb::RequestHeader {
                id,
                ..Default::default()
            }),
            command: Some(Command::Put(PutRequest {
                key: key.into(),
                ..Default::default()
            })),
            ..Default::default()
        };
        kvpb::Proposal {
            request: Some(request),
            origin: None,
        }
    }

    fn membership() -> Membership {
        let peer = |url: &str| Peer {
            peer_urls: vec![url.into()],
            name: "a".into(),
            joins: true,
        };
        let nodes = BTreeMap::from([(1, peer("http://a:1")), (2, peer("http://b:1"))]);
        Membership::new(vec![BTreeSet::from([1])], nodes).expect("voters are nodes")
    }

    #[test]
    fn records_survive_encoding_and_decoding() {
        let payloads = [
            Payload::default(),
            Payload::normal(ProposalBatch::new(vec![put(7, "a"), put(8, "b")])),
            Payload::membership(membership()),
            Payload {
                batch: Some(ProposalBatch::new(vec![put(9, "c")])),
                membership: Some(membership()),
                incarnation: 7,
                revision: 8,
            },
        ];
        for (index, payload) in payloads.into_iter().enumerate() {
            let entry = Entry {
                log_id: log_id(3, index as u64),
                payload,
            };
            let record = encode(&entry);
            assert_eq!((record.term, record.index), (3, index as u64));
            assert_eq!(decode(&record).expect("our own bytes"), entry);
        }
        for committed in [true, false] {
            let vote = Vote::from_leader_id(RaftLeaderId::new(4, 5), committed);
            let read = decode_vote(&encode_vote(&vote)).expect("our own bytes");
            assert_eq!(read, vote);
        }
        let id = log_id(8, 9);
        assert_eq!(decode_log_id(&encode_log_id(&id)).expect("our own"), id);
    }

    /// Decodes, logs and applies the most deeply nested transaction, on less than half of the smallest thread stack.
    #[test]
    fn the_deepest_transaction_overflows_no_stack() {
        let operation = |request| RequestOp {
            request: Some(request),
        };
        let innermost = TxnRequest {
            success: vec![operation(Request::RequestPut(PutRequest {
                key: "k".into(),
                ..Default::default()
            }))],
            ..Default::default()
        };
        let whole_way = move || {
            let request = (0..MAX_DEPTH).fold(innermost, |inner, _| TxnRequest {
                success: vec![operation(Request::RequestTxn(inner))],
                ..Default::default()
            });
            let read = TxnRequest::decode(&request.encode_to_vec()[..]).expect("a transaction");
            assert_eq!(txn::check(&read, 1000), Ok(()));
            assert!(txn::cost(&read) > 0 && !txn::is_read_only(&read));
            let mut proposal = put(1, "");
            let request = proposal.request.as_mut().expect("a request");
            request.command = Some(Command::Txn(read));
            let entry = Entry {
                log_id: log_id(1, 1),
                payload: Payload::normal(ProposalBatch::new(vec![proposal])),
            };
            let read = decode(&encode(&entry)).expect("our own bytes");
            assert_eq!(read, entry);
            let proposals = read.payload.batch.expect("a batch").proposals().to_vec();
            let tables = Memory::default();
            let mut machine = Machine::restore(&tables, &Options::default()).expect("no tables");
            let context = EntryContext {
                index: 1,
                term: 1,
                ..Default::default()
            };
            let effect = machine.apply(context, &proposals, None);
            let outcomes = effect.expect("no fault").outcomes;
            let Ok(Reply::Txn(response)) = &outcomes[0].reply else {
                panic!("{:?}", outcomes[0].reply);
            };
            assert!(!response.encode_to_vec().is_empty());
            assert_eq!(machine.store.revision(), 2);
        };
        let thread = std::thread::Builder::new().stack_size(900 << 10);
        let ended = thread.spawn(whole_way).expect("a thread").join();
        ended.expect("no panic");
    }

    #[test]
    fn a_damaged_record_is_an_error() {
        let record = wal::Entry {
            index: 4,
            term: 1,
            data: Bytes::from_static(b"\xff\xff\xff"),
        };
        let error = decode(&record).expect_err("not protobuf");
        assert!(error.to_string().contains("log entry 4"), "{error}");
    }
}
