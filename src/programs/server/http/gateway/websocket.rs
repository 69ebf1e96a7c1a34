//! Gateway calls over WebSockets, which let a browser use bidirectional streams. Each message from the client is
//! appended to the request body, and each line of the response is sent as a message.
//!
//! tungstenite does only the framing, because its handshake has other error texts than etcd.

use std::pin::pin;
use std::sync::Arc;

use aws_lc_rs::digest;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf, Bytes};
use futures_util::{Sink, SinkExt, Stream, StreamExt};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, StreamBody};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kv_net::{Remote, RequestBody};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::Frame as Fragment;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tracing::debug;

use super::super::error;
use super::Gateway;
use super::values::TEXT_PER_BYTE;
use crate::body::Body;
use crate::http::cors::origin_allowed;

/// The fixed string that RFC 6455 appends to `Sec-WebSocket-Key` to compute the `Sec-WebSocket-Accept` header.
const MAGIC: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// Maximum number of client messages that the call has not read yet. It is small, because each can be as large as a
/// request. When the queue is full, the socket is not read.
const QUEUED_MESSAGES: usize = 1;

/// Size in bytes of each WebSocket's read buffer. The library's default of 128 KiB would cost 512 MiB with
/// 4096 open sockets.
const READ_BUFFER_BYTES: usize = 4 << 10;

/// WebSocket messages of more than this many bytes are sent in fragments. A slow client then does not look stalled, and
/// the write buffer stays small.
const FRAGMENT_BYTES: usize = 128 << 10;

/// Returns true if the request asks for an upgrade to a WebSocket.
pub(crate) fn is_wanted(headers: &HeaderMap) -> bool {
    lists(headers, header::CONNECTION, "upgrade") && lists(headers, header::UPGRADE, "websocket")
}

fn lists(headers: &HeaderMap, name: header::HeaderName, word: &str) -> bool {
    let values = headers.get_all(name).iter();
    let texts = values.filter_map(|value| value.to_str().ok());
    texts
        .flat_map(|text| text.split(','))
        .any(|item| item.trim().eq_ignore_ascii_case(word))
}

/// Accepts a WebSocket and calls the method at `path` over it.
pub(crate) fn accept(
    gateway: &Arc<Gateway>,
    path: String,
    mut request: Request<RequestBody>,
    remote: Arc<Remote>,
) -> Response<Body> {
    let key = match key(&request) {
        Ok(key) => key,
        Err(text) => return error(StatusCode::BAD_REQUEST, text),
    };

    // Browsers do not enforce CORS for WebSockets, so the server must check the origin.
    let origin = request.headers().get(header::ORIGIN);
    if origin.is_some() && !origin_allowed(&gateway.member.config.cors, origin) {
        return error(
            StatusCode::FORBIDDEN,
            "websocket: request origin not allowed",
        );
    }

    let upgrade = hyper::upgrade::on(&mut request);
    let (mut parts, _) = request.into_parts();
    let token = token(&parts.headers);
    let with_token = token.is_some();
    if let Some(token) = token {
        parts.headers.insert(header::AUTHORIZATION, token);
    }
    parts.method = http::Method::POST;

    let owner = gateway.clone();
    let stop = gateway.member.stop.clone();
    gateway.member.streams.spawn("websocket", async move {
        let serve = async {
            match upgrade.await {
                Ok(socket) => serve(&owner, &path, parts, TokioIo::new(socket), &remote).await,
                Err(error) => debug!(error = %error, "WebSocket upgrade failed"),
            }
        };
        tokio::select! {
            () = serve => {}
            () = remote.stalled() => {}
            () = stop.cancelled() => {}
        }
    });

    accepted(&key, with_token)
}

/// Validates the handshake and returns its `Sec-WebSocket-Key`.
fn key<B>(request: &Request<B>) -> Result<Vec<u8>, &'static str> {
    let header = |name: &str| request.headers().get(name).map(HeaderValue::as_bytes);
    if request.method() != http::Method::GET {
        return Err(
            "websocket: the client is not using the websocket protocol: request method is not GET",
        );
    }
    if header("sec-websocket-version") != Some(b"13") {
        return Err(
            "websocket: unsupported version: 13 not found in 'Sec-Websocket-Version' header",
        );
    }

    let key = header("sec-websocket-key").unwrap_or_default();
    match BASE64_STANDARD.decode(key) {
        Ok(bytes) if bytes.len() == 16 => Ok(key.to_vec()),
        _ => Err(
            "websocket: not a websocket handshake: 'Sec-WebSocket-Key' header must be Base64 encoded value of 16-byte in length",
        ),
    }
}

/// Reads the auth token that follows `Bearer` in the list of subprotocols. Browsers cannot set headers on a WebSocket.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocols = headers.get("sec-websocket-protocol")?.to_str().ok()?;
    let token = protocols.strip_prefix("Bearer,")?.trim();
    HeaderValue::from_str(&format!("Bearer {token}")).ok()
}

fn accepted(key: &[u8], with_token: bool) -> Response<Body> {
    let digest = digest::digest(
        &digest::SHA1_FOR_LEGACY_USE_ONLY,
        &[key, MAGIC.as_bytes()].concat(),
    );
    let accept = HeaderValue::from_str(&BASE64_STANDARD.encode(digest));

    let mut response = crate::http::empty(StatusCode::SWITCHING_PROTOCOLS);
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert("sec-websocket-accept", accept.expect("base64 is printable"));
    if with_token {
        let bearer = HeaderValue::from_static("Bearer");
        headers.insert("sec-websocket-protocol", bearer);
    }
    response
}

/// Runs one call on a socket, until the call ends or the client disconnects.
async fn serve(
    gateway: &Gateway,
    path: &str,
    parts: Parts,
    mut socket: TokioIo<Upgraded>,
    remote: &Arc<Remote>,
) {
    let longest = Some(TEXT_PER_BYTE * gateway.member.config.max_receive_bytes());
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .max_frame_size(longest)
        .max_message_size(longest);
    let websocket = WebSocketStream::from_raw_socket(&mut socket, Role::Server, Some(config));
    let (mut output, input) = websocket.await.split();
    let (sender, texts) = mpsc::channel(QUEUED_MESSAGES);

    let answer = async {
        let texts = ReceiverStream::new(texts).map(|text| Ok(Frame::data(text)));
        let request = Request::from_parts(parts, StreamBody::new(texts).boxed_unsync());
        let body = gateway.answer(path, request, remote).await.into_body();
        // Ignore an error: the client has disconnected.
        let _ = send(body, &mut output).await;
        CloseCode::Normal
    };

    let code = {
        let reading = pin!(read(input, sender));
        let answer = pin!(answer);
        tokio::select! {
            code = remote.clone().in_turns(reading) => code,
            code = remote.clone().in_turns(answer) => code,
        }
    };

    let reason = "".into();
    let close = Message::Close(Some(CloseFrame { code, reason }));
    // Ignore errors: the client may have closed the socket already.
    let _ = output.send(close).await;
    let _ = output.close().await;
    drop(output);
    let _ = socket.shutdown().await;
}

/// Sends each line of `body` as a text message. A line must end with its chunk.
async fn send(
    mut body: Body,
    output: &mut (impl Sink<Message, Error = Error> + Unpin),
) -> Result<(), Error> {
    let mut is_first = true;
    while let Some(Ok(frame)) = body.frame().await {
        let mut text = frame.into_data().unwrap_or_default();
        while text.has_remaining() {
            let bytes = text.chunk().len().min(FRAGMENT_BYTES);
            let mut payload = text.chunk()[..bytes].to_vec();
            let ends_line = payload.pop_if(|byte| *byte == b'\n').is_some();
            let ends_body = bytes == text.remaining() && body.is_end_stream();
            let is_last = ends_line || ends_body;

            output.send(fragment(payload, is_first, is_last)).await?;
            is_first = is_last;
            text.advance(bytes);
        }
    }

    if !is_first {
        output.send(fragment(Vec::new(), false, true)).await?;
    }
    Ok(())
}

fn fragment(payload: Vec<u8>, is_first: bool, is_last: bool) -> Message {
    let kind = if is_first { Data::Text } else { Data::Continue };
    Message::Frame(Fragment::message(payload, OpCode::Data(kind), is_last))
}

/// Forwards messages to the call until the client disconnects. Returns the close code.
async fn read(
    mut input: impl Stream<Item = Result<Message, Error>> + Unpin,
    texts: mpsc::Sender<Bytes>,
) -> CloseCode {
    loop {
        let message = match input.next().await {
            Some(Ok(message)) => message,
            Some(Err(Error::Capacity(_))) => return CloseCode::Size,
            Some(Err(Error::Protocol(_))) => return CloseCode::Protocol,
            Some(Err(_)) | None => return CloseCode::Normal,
        };

        // Skip control messages: the WebSocket library answers pings itself.
        if !message.is_text() && !message.is_binary() {
            continue;
        }

        let mut payload = Vec::from(message.into_data());
        payload.push(b'\n');
        // Ignore a send error: the call may have stopped reading messages.
        let _ = texts.send(payload.into()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_joins_the_fragments_of_a_long_message() {
        let (server, client) = tokio::io::duplex(8 * FRAGMENT_BYTES);
        let mut server = WebSocketStream::from_raw_socket(server, Role::Server, None).await;
        let mut client = WebSocketStream::from_raw_socket(client, Role::Client, None).await;
        // `€` has three bytes, so fragment boundaries fall inside a character.
        let long = "€".repeat(FRAGMENT_BYTES + 1);
        // The last line has two chunks, and no line break.
        let chunks = [format!("{long}\n"), "a\n".into(), "b".into(), "c".into()];
        let frames = chunks.map(|text| {
            let text = kv_net::rpc::shared_bytes::Data::from(Bytes::from(text));
            Ok::<_, tonic::Status>(Frame::data(text))
        });
        let body = StreamBody::new(futures_util::stream::iter(frames)).boxed_unsync();
        send(Body::Stream(body), &mut server).await.expect("open");
        for text in [long.as_str(), "a", "bc"] {
            let received = client.next().await.expect("open").expect("valid");
            assert_eq!(received, Message::text(text));
        }
    }

    #[test]
    fn accept_key_matches_the_rfc_example() {
        let response = accepted(b"dGhlIHNhbXBsZSBub25jZQ==", true);
        let accept = &response.headers()["sec-websocket-accept"];
        assert_eq!(accept, "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        assert_eq!(response.headers()["sec-websocket-protocol"], "Bearer");
    }

    #[test]
    fn token_is_read_from_the_subprotocol_list() {
        let cases = [
            ("Bearer, x.7", Some("Bearer x.7")),
            ("Bearer,x.7", Some("Bearer x.7")),
            ("chat", None),
        ];
        for (protocols, want) in cases {
            let value = HeaderValue::from_static(protocols);
            let headers =
                HeaderMap::from_iter([("sec-websocket-protocol".parse().expect("a name"), value)]);
            let token = token(&headers);
            assert_eq!(token.as_ref().and_then(|value| value.to_str().ok()), want);
        }
    }
}
