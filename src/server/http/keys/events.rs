//! Changes as server-sent events, for which browsers have `EventSource`.
//!
//! The last event of each revision has the revision as its ID. A watch that starts now also has an ID before its first
//! event. A client that reconnects sends the last ID in `Last-Event-ID`, and continues with the next revision.

use std::fmt::Write;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Context;
use std::task::Poll;
use std::task::ready;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use http::Response;
use http::StatusCode;
use http::header;
use http_body::Frame;
use http_body_util::BodyExt;
use tokio::time::Interval;
use tokio::time::MissedTickBehavior;
use tonic::Status;

use super::super::answer;
use super::super::gateway::Written;
use super::Client;
use super::page::pair;
use super::request::KeyRequest;
use crate::error::ApiError;
use crate::error::Detailed;
use crate::error::Unlisted;
use crate::proto::etcdserverpb::WatchCreateRequest;
use crate::proto::etcdserverpb::WatchRequest;
use crate::proto::etcdserverpb::WatchResponse;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::json::Json;
use crate::proto::mvccpb::event::EventType;
use crate::rpc::Method;
use crate::rpc::message;
use crate::server::body::Body;
use crate::server::data::Data;

const EVENTS: HeaderValue = HeaderValue::from_static("text/event-stream");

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
    let mut events = Events {
        answers: Written::new(answers.await?, None),
        is_from_now: start_revision == 0,
        ended: false,
        first: None,
        ticks: ticks(),
    };
    let first = poll_fn(|cx| events.poll_next(cx)).await;
    events.first = first.transpose()?;
    let mut response = answer(StatusCode::OK, EVENTS, "");
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Ok(response.map(|_| Body::Stream(events.boxed_unsync())))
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

fn ticks() -> Interval {
    let mut ticks = tokio::time::interval(LONGEST_SILENCE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.reset();
    ticks
}

struct Events {
    /// The watch responses, formatted as server-sent events. Each item also has a flag that is true if the watch has
    /// ended.
    answers: Written<(String, bool)>,
    /// True if the request has no start revision. The stream then begins with the current revision as its event ID.
    is_from_now: bool,
    ended: bool,
    first: Option<String>,
    ticks: Interval,
}

impl Events {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<String, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let is_from_now = self.is_from_now;
        let write = move |messages: &[Bytes]| texts(messages, is_from_now);
        let next = self.answers.poll_next(cx, write);
        if next.is_pending() {
            ready!(self.ticks.poll_tick(cx));
            return Poll::Ready(Some(Ok(":\n\n".into())));
        }
        self.ticks.reset();
        next.map_ok(|(text, ended)| {
            self.ended = ended;
            text
        })
    }
}

/// Formats watch responses as events. Also returns true if the watch has ended.
fn texts(messages: &[Bytes], is_from_now: bool) -> Result<(String, bool), Status> {
    let mut text = String::new();
    for message in messages {
        let response: WatchResponse = message::decode(message)?;
        if write(&response, is_from_now, &mut text)? {
            return Ok((text, true));
        }
    }
    Ok((text, false))
}

/// Appends the events of a response to `text`. Returns true if the watch has ended.
fn write(response: &WatchResponse, is_from_now: bool, text: &mut String) -> Result<bool, Status> {
    if response.created && response.canceled {
        return Err(refusal(&response.cancel_reason));
    }
    if response.created {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let _ = writeln!(text, ": watching at revision {revision}");
        if is_from_now {
            // Send an event ID before the first event, so that a client that disconnects earlier can still resume.
            // Browsers also store an ID that comes without data.
            let _ = writeln!(text, "id: {revision}");
        }
        text.push('\n');
    }
    let mut events = response.events.iter().peekable();
    while let Some(event) = events.next() {
        let kind = match event.r#type() {
            EventType::Put => "put",
            EventType::Delete => "delete",
        };
        let revision =
            |event: &crate::proto::mvccpb::Event| event.kv.as_ref().map(|kv| kv.mod_revision);
        let at = revision(event);
        // Only the last event of a revision gets an event ID, so that a client that reconnects never skips part of a
        // revision.
        if let Some(at) = at
            && events.peek().copied().and_then(revision) != Some(at)
        {
            let _ = writeln!(text, "id: {at}");
        }
        let shown = event.kv.as_ref().map_or(Json::Null, pair);
        let _ = write!(text, "event: {kind}\ndata: {shown:#}\n\n");
    }
    if response.canceled {
        let why = Json::object([
            ("reason", Json::text(&response.cancel_reason)),
            ("compact_revision", Json::Int(response.compact_revision)),
        ]);
        let _ = write!(text, "event: canceled\ndata: {why:#}\n\n");
    }
    Ok(response.canceled)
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

impl http_body::Body for Events {
    type Data = Data;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Data>, Status>>> {
        let text = match self.first.take() {
            Some(first) => Some(Ok(first)),
            None => ready!(self.poll_next(cx)),
        };
        // The HTTP status is already sent, so an error can only end the stream.
        let text = text.and_then(Result::ok);
        Poll::Ready(text.map(|text| Ok(Frame::data(Bytes::from(text).into()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::ResponseHeader;
    use crate::proto::mvccpb::Event;
    use crate::proto::mvccpb::KeyValue;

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
        let mut text = String::new();
        assert!(!write(&response, false, &mut text).expect("events"));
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
            let mut text = String::new();
            assert!(!write(&created, is_from_now, &mut text).expect("a start"));
            assert_eq!(text, expected);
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
