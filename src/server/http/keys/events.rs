//! Changes as server-sent events, for which browsers have `EventSource`.
//!
//! The last event of each revision has the revision as its ID. A watch that starts now also has an ID before its first
//! event. A client that reconnects sends the last ID in `Last-Event-ID`, and continues with the next revision.

use std::fmt::Write;
use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use futures_util::StreamExt;
use futures_util::TryStreamExt;
use futures_util::future::ready;
use futures_util::stream::try_unfold;
use http::HeaderValue;
use http::Response;
use http::StatusCode;
use http::header;
use prost::Message;
use prost::encoding::DecodeContext;
use prost::encoding::decode_key;
use tonic::Status;

use super::super::answer;
use super::super::gateway::Answers;
use super::super::gateway::chunks::Chunks;
use super::super::gateway::chunks::Pieces;
use super::super::gateway::chunks::Texts;
use super::super::gateway::chunks::streamed;
use super::Client;
use super::page::pair;
use super::request::KeyRequest;
use crate::body::Body;
use crate::body::shared_bytes::Data;
use kv_api::error::ApiError;
use kv_api::error::Detailed;
use kv_api::error::Unlisted;
use kv_api::etcdserverpb::WatchCreateRequest;
use kv_api::etcdserverpb::WatchRequest;
use kv_api::etcdserverpb::WatchResponse;
use kv_api::etcdserverpb::watch_request::RequestUnion;
use kv_api::json::Json;
use kv_api::mvccpb::Event;
use kv_api::mvccpb::event::EventType;
use kv_net::memory::Account;
use kv_net::memory::Kind;
use kv_net::rpc::Method;

const EVENTS: HeaderValue = HeaderValue::from_static("text/event-stream");

/// The first byte of an event in an encoded `WatchResponse`. The events follow all other fields.
const EVENT_KEY: u8 = (11 << 3) | 2;

/// The interval of keep-alive comments on an idle stream. Proxies close connections that are idle for a minute.
const LONGEST_SILENCE: Duration = Duration::from_secs(15);

/// Streams the changes from now on, from `?revision` on, or after the client's `Last-Event-ID`.
pub async fn watch(client: &Client<'_>, asked: &KeyRequest) -> Result<Response<Body>, Status> {
    let (key, range_end) = asked.range();
    let start_revision = start(client, asked)?;
    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision,
        ..Default::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let (gateway, parts) = (client.gateway, client.parts.clone());
    let answers = gateway.open(Method::Watch, parts, &request, client.remote);
    let account = client.remote.memory.clone();
    let mut texts = texts(answers.await?, account, start_revision == 0);
    let first = texts.next().await.transpose()?.unwrap_or_default();
    // The HTTP status is sent with the first chunk, so a later error can only end the stream.
    let body = streamed(first, until_error(texts));
    let mut response = answer(StatusCode::OK, EVENTS, "");
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Ok(response.map(|_| body))
}

fn start(client: &Client<'_>, asked: &KeyRequest) -> Result<i64, Status> {
    let Some(seen) = client.parts.headers.get("last-event-id") else {
        return Ok(asked.revision);
    };
    let seen = seen.to_str().ok().and_then(|seen| seen.parse::<i64>().ok());
    let next = seen
        .and_then(|seen| seen.checked_add(1))
        .filter(|next| *next > 0);
    next.ok_or_else(|| Unlisted::BadEventId.into())
}

/// Formats the responses of a watch until it is canceled. With `is_from_now`, the stream begins with the current
/// revision as its event ID.
fn texts(answers: Answers, account: Arc<Account>, is_from_now: bool) -> Texts {
    let next = move |answers| next_response(answers, account.clone(), is_from_now);
    let responses = try_unfold(Some(answers), next);
    Box::pin(responses.map_ok(Chunks::texts).try_flatten())
}

fn until_error(texts: Texts) -> Texts {
    Box::pin(texts.take_while(|text| ready(text.is_ok())))
}

/// Returns the text of the next response or a keep-alive comment. Also returns `answers`, unless the watch has ended.
async fn next_response(
    answers: Option<Answers>,
    account: Arc<Account>,
    is_from_now: bool,
) -> Result<Option<(Chunks, Option<Answers>)>, Status> {
    let Some(mut answers) = answers else {
        return Ok(None);
    };
    let message = tokio::time::timeout(LONGEST_SILENCE, answers.message()).await;
    let source = account.charge(Kind::Events);
    let Ok(message) = message else {
        let comment = Box::new(once(Some(":\n\n".to_string())));
        return Ok(Some((
            Chunks::new(comment, source, Kind::Events),
            Some(answers),
        )));
    };
    let Some(message) = message? else {
        return Ok(None);
    };
    let source = source.unsent(message.remaining());
    let (pieces, has_ended) = write(message, is_from_now)?;
    let chunks = Chunks::new(pieces, source, Kind::Events);
    Ok(Some((chunks, (!has_ended).then_some(answers))))
}

/// Formats an encoded watch response. Also returns true if the watch has ended.
fn write(mut message: Data, is_from_now: bool) -> Result<(Pieces, bool), Status> {
    let mut response = WatchResponse::default();
    while message.chunk().first().is_some_and(|key| *key != EVENT_KEY) {
        let merged = decode_key(&mut message).and_then(|(number, wire)| {
            response.merge_field(number, wire, &mut message, DecodeContext::default())
        });
        merged.map_err(|_| Unlisted::AnswerNotJson)?;
    }
    if response.created && response.canceled {
        return Err(refusal(&response.cancel_reason));
    }
    let (mut start, mut end) = (String::new(), String::new());
    if response.created {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let _ = writeln!(start, ": watching at revision {revision}");
        if is_from_now {
            // Send an event ID before the first event, so that a client that disconnects earlier can still resume.
            // Browsers also store an ID that comes without data.
            let _ = writeln!(start, "id: {revision}");
        }
        start.push('\n');
    }
    if response.canceled {
        let why = Json::object([
            ("reason", Json::text(&response.cancel_reason)),
            ("compact_revision", Json::Int(response.compact_revision)),
        ]);
        let _ = write!(end, "event: canceled\ndata: {why:#}\n\n");
    }
    let pieces = once(Some(start)).chain(events(message)).chain([Some(end)]);
    let pieces: Pieces = Box::new(pieces);
    Ok((pieces, response.canceled))
}

/// Formats the events of a response. They are decoded one at a time, because a revision can have millions.
fn events(mut message: Data) -> impl Iterator<Item = Option<String>> + Send {
    let decode = move || {
        message.try_get_u8().ok()?;
        let event = Event::decode_length_delimited(&mut message).ok();
        Some(event.and_then(|event| Some((event.r#type(), event.kv?))))
    };
    let mut events = std::iter::from_fn(decode).peekable();
    let format = move || -> Option<Pieces> {
        let Some((kind, kv)) = events.next()? else {
            return Some(Box::new(once(None)));
        };
        let (mut start, at) = (String::new(), kv.mod_revision);
        // Only the last event of a revision gets an event ID, so that a client that reconnects never skips part of a
        // revision.
        if !matches!(events.peek(), Some(Some((_, next))) if next.mod_revision == at) {
            let _ = writeln!(start, "id: {at}");
        }
        start.push_str(match kind {
            EventType::Put => "event: put\ndata: ",
            EventType::Delete => "event: delete\ndata: ",
        });
        let pieces = once(start).chain(pair(kv)).chain(["\n\n".to_string()]);
        Some(Box::new(pieces.map(Some)))
    };
    std::iter::from_fn(format).flatten()
}

/// Converts the cancel reason of a watch to a status. The reason may be the text of a known error.
fn refusal(reason: &str) -> Status {
    match ApiError::from_reason(reason) {
        Some(error) => error.into(),
        None => Status::from(Detailed::InvalidWatch {
            reason: reason.into(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_api::etcdserverpb::ResponseHeader;
    use kv_api::mvccpb::KeyValue;

    fn text(response: &WatchResponse, is_from_now: bool) -> String {
        let message = bytes::Bytes::from(response.encode_to_vec());
        let (pieces, has_ended) = write(message.into(), is_from_now).expect("accepted");
        assert!(!has_ended);
        pieces.map(|piece| piece.expect("well formed")).collect()
    }

    #[test]
    fn only_the_last_event_of_a_change_has_an_id() {
        let event = |key: &str, mod_revision| Event {
            r#type: EventType::Delete as i32,
            kv: Some(KeyValue {
                key: key.to_string().into(),
                mod_revision,
                ..KeyValue::default()
            }),
            prev_kv: None,
        };
        let response = WatchResponse {
            events: vec![event("a", 5), event("b", 5), event("c", 6)],
            ..WatchResponse::default()
        };
        let text = text(&response, false);
        let ids: Vec<&str> = text
            .split("\n\n")
            .map(|event| event.split('\n').next().unwrap_or_default())
            .collect();
        assert_eq!(ids, ["event: delete", "id: 5", "id: 6", ""]);
    }

    #[test]
    fn a_watch_from_now_has_an_id_before_its_first_event() {
        let created = WatchResponse {
            header: Some(ResponseHeader {
                revision: 7,
                ..ResponseHeader::default()
            }),
            created: true,
            ..WatchResponse::default()
        };
        let cases = [
            (true, ": watching at revision 7\nid: 7\n\n"),
            // A watch with a start revision gets no event ID here: resuming after revision 7 would skip the older
            // events.
            (false, ": watching at revision 7\n\n"),
        ];
        for (is_from_now, expected) in cases {
            assert_eq!(text(&created, is_from_now), expected);
        }
    }

    #[test]
    fn a_refused_watch_has_the_status_of_its_reason() {
        let cases = [
            (
                "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
                tonic::Code::PermissionDenied,
            ),
            (
                "etcdserver: mvcc: required revision has been compacted",
                tonic::Code::OutOfRange,
            ),
            ("mvcc: watcher range is empty", tonic::Code::InvalidArgument),
        ];
        for (reason, code) in cases {
            assert_eq!(refusal(reason).code(), code, "{reason}");
        }
    }
}
