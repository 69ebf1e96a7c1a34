//! Converts between openraft's requests and responses and the protobuf messages that members exchange.

use std::io;

use kv_api::kvpb;
use kv_api::kvpb::appended;
use kv_storage::wal;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};

use crate::log::entry;
use crate::log::entry::{LogId, Types};

fn record(id: &Option<LogId>) -> Option<kvpb::LogId> {
    id.as_ref().map(entry::log_id_record)
}

fn log_id(record: &Option<kvpb::LogId>) -> Option<LogId> {
    record.as_ref().map(entry::log_id_from)
}

/// A missing vote counts as the lowest one, which every member rejects.
fn vote(record: &Option<kvpb::Vote>) -> entry::Vote {
    entry::vote_from(&record.unwrap_or_default())
}

pub(crate) fn append(request: &AppendEntriesRequest<Types>) -> kvpb::Append {
    let entries = request.entries.iter().map(|entry| {
        let record = entry::encode(entry);
        kvpb::EntryRecord {
            term: record.term,
            index: record.index,
            data: record.data,
        }
    });
    kvpb::Append {
        vote: Some(entry::vote_record(&request.vote)),
        previous: record(&request.prev_log_id),
        committed: record(&request.leader_commit),
        entries: entries.collect(),
    }
}

pub(crate) fn read_append(append: kvpb::Append) -> io::Result<AppendEntriesRequest<Types>> {
    let entries = append.entries.into_iter().map(|record| {
        let record = wal::Entry {
            index: record.index,
            term: record.term,
            data: record.data,
        };
        let entry = entry::decode(&record)?;
        if let Some(batch) = entry.payload.plain() {
            batch.keep_encoded(record.data);
        }
        Ok(entry)
    });
    Ok(AppendEntriesRequest {
        vote: vote(&append.vote),
        prev_log_id: log_id(&append.previous),
        leader_commit: log_id(&append.committed),
        entries: entries.collect::<io::Result<_>>()?,
    })
}

pub(crate) fn appended(result: &AppendResult<Types>) -> kvpb::Appended {
    let result = match result {
        // A member accepts all entries of a request or none.
        Ok(_) => appended::Result::Success(true),
        Err(AppendError::Conflict { .. }) => appended::Result::Conflict(true),
        Err(AppendError::HigherVote(vote)) => appended::Result::Higher(entry::vote_record(vote)),
    };
    kvpb::Appended {
        result: Some(result),
    }
}

/// Reads the response to an append whose entries follow `previous` and end at `last`. `None` if it is invalid.
pub(crate) fn read_appended(
    appended: &kvpb::Appended,
    previous: Option<LogId>,
    last: Option<LogId>,
) -> Option<AppendResult<Types>> {
    Some(match appended.result.as_ref()? {
        appended::Result::Success(_) => Ok(last),
        appended::Result::Conflict(_) => Err(AppendError::Conflict {
            log_id: previous?,
            hint: None,
        }),
        appended::Result::Higher(vote) => Err(AppendError::HigherVote(entry::vote_from(vote))),
    })
}

pub(crate) fn request_vote(request: &VoteRequest<Types>, pre: bool) -> kvpb::RequestVote {
    kvpb::RequestVote {
        vote: Some(entry::vote_record(&request.vote)),
        last: record(&request.last_log_id),
        pre,
        transfer_from: request
            .leadership_transfer_from
            .as_ref()
            .map(entry::vote_record),
    }
}

pub(crate) fn read_request_vote(request_vote: &kvpb::RequestVote) -> VoteRequest<Types> {
    VoteRequest {
        vote: vote(&request_vote.vote),
        last_log_id: log_id(&request_vote.last),
        leadership_transfer_from: request_vote.transfer_from.as_ref().map(entry::vote_from),
    }
}

pub(crate) fn vote_reply(response: &VoteResponse<Types>) -> kvpb::VoteReply {
    kvpb::VoteReply {
        vote: Some(entry::vote_record(&response.vote)),
        granted: response.vote_granted,
        last: record(&response.last_log_id),
    }
}

pub(crate) fn read_vote_reply(vote_reply: &kvpb::VoteReply) -> VoteResponse<Types> {
    VoteResponse {
        vote: vote(&vote_reply.vote),
        vote_granted: vote_reply.granted,
        last_log_id: log_id(&vote_reply.last),
    }
}

pub(crate) fn transfer(request: &TransferLeaderRequest<Types>) -> kvpb::Transfer {
    kvpb::Transfer {
        from: Some(entry::vote_record(request.from_leader())),
        to: *request.to_node_id(),
        last: request.last_log_id().map(entry::log_id_record),
    }
}

pub(crate) fn read_transfer(transfer: &kvpb::Transfer) -> TransferLeaderRequest<Types> {
    let from = vote(&transfer.from);
    let last = log_id(&transfer.last);
    TransferLeaderRequest::new(from, transfer.to, last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::entry::{Entry, Payload, Vote};

    #[test]
    fn messages_survive_encoding_and_decoding() {
        let vote = Vote::new_committed(3, 7);
        let last = Some(entry::log_id(3, 9));
        let sent = AppendEntriesRequest {
            vote,
            prev_log_id: last,
            leader_commit: None,
            entries: vec![Entry {
                log_id: entry::log_id(3, 10),
                payload: Payload::default(),
            }],
        };
        let read = read_append(append(&sent)).expect("our own message");
        assert_eq!((read.vote, read.prev_log_id), (vote, last));
        assert_eq!((read.leader_commit, read.entries), (None, sent.entries));
        let conflict = AppendError::Conflict {
            log_id: entry::log_id(3, 9),
            hint: None,
        };
        for result in [Ok(last), Err(conflict), Err(AppendError::HigherVote(vote))] {
            let read = read_appended(&appended(&result), last, last).expect("our own message");
            assert_eq!(read, result);
        }
        let mut request = VoteRequest::new(vote, last);
        request.leadership_transfer_from = Some(vote);
        let read = read_request_vote(&request_vote(&request, false));
        assert_eq!(read, request);
        let response = VoteResponse::new(vote, last, true);
        let read = read_vote_reply(&vote_reply(&response));
        assert_eq!(read, response);
        let request = TransferLeaderRequest::new(vote, 8, last);
        let read = read_transfer(&transfer(&request));
        assert_eq!(read, request);
    }
}
