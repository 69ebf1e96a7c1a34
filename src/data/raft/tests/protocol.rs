//! The bytes that members exchange are those in `transcripts/protocol.txt`, so that versions can run in one cluster.

use std::collections::BTreeMap;

use bytes::BytesMut;
use kv_api::kvpb::peer_request::Ask;
use kv_api::kvpb::peer_response::Answer;
use kv_api::kvpb::{InternalRaftRequest, PeerRequest, PeerResponse, Proposal};
use kv_runtime::testing::transcript;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use prost::Message;
use prost_reflect::DescriptorPool;

use super::put;
use crate::log::entry::{Entry, Payload, ProposalBatch, Vote, log_id};
use crate::peers::message;
use crate::peers::wire::write_frame;

fn frame(message: &impl Message) -> String {
    let mut bytes = BytesMut::new();
    write_frame(&mut bytes, 5, message);
    format!("{bytes:x}")
}

fn request(ask: Ask) -> String {
    frame(&PeerRequest {
        ask: Some(ask),
        incarnation: 6,
        introduction: None,
    })
}

fn response(answer: Answer) -> String {
    frame(&PeerResponse {
        answer: Some(answer),
    })
}

fn append_of_a_put() -> Ask {
    let request = InternalRaftRequest {
        command: Some(put("key", "value")),
        ..InternalRaftRequest::default()
    };
    let proposal = Proposal {
        request: Some(request),
        origin: None,
    };
    let payload = Payload {
        batch: Some(ProposalBatch::new(vec![proposal])),
        ..Payload::default()
    };
    Ask::Append(message::append(&AppendEntriesRequest {
        vote: Vote::new_committed(3, 7),
        prev_log_id: Some(log_id(2, 9)),
        leader_commit: Some(log_id(2, 8)),
        entries: vec![Entry {
            log_id: log_id(3, 10),
            payload,
        }],
    }))
}

/// Lists the number and the type of each field of kv's own messages, and the values of their enums.
fn fields() -> String {
    let pool = DescriptorPool::decode(kv_api::DESCRIPTORS).expect("written by the build");
    let mut lines = BTreeMap::new();
    for of in pool.all_messages() {
        for field in of.fields() {
            let repeated = if field.is_list() { "repeated " } else { "" };
            let text = format!("{}: {repeated}{:?}", field.name(), field.kind());
            lines.insert((of.full_name().to_string(), field.number() as i32), text);
        }
    }
    for of in pool.all_enums() {
        for value in of.values() {
            let text = value.name().to_string();
            lines.insert((of.full_name().to_string(), value.number()), text);
        }
    }
    let own = lines.iter().filter_map(|((of, number), text)| {
        Some(format!("{} {number} {text}\n", of.strip_prefix("kvpb.")?))
    });
    own.collect()
}

fn record(name: &str) -> String {
    let (vote, last) = (Vote::new(4, 7), Some(log_id(3, 10)));
    match name {
        "append" => request(append_of_a_put()),
        "appended" => response(Answer::Appended(message::appended(&Ok(last)))),
        "request vote" => {
            let pre_vote = message::request_vote(&VoteRequest::new(vote, last), true);
            request(Ask::RequestVote(pre_vote))
        }
        "vote reply" => {
            let granted = message::vote_reply(&VoteResponse::new(vote, last, true));
            response(Answer::VoteReply(granted))
        }
        "fields" => fields(),
        _ => panic!("unknown command {name}"),
    }
}

#[test]
fn messages_have_their_recorded_bytes() {
    transcript::replay("tests/transcripts", || record);
}
