//! The headers of gRPC requests and responses: validation, timeouts and error statuses. Error texts match grpc-go.

use std::pin::Pin;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use kv_api::error::{Detailed, Unlisted};
use kv_api::method::{Method, is_service};
use kv_text::go;
use tokio::time::Instant;
use tonic::Status;

use super::body::Body;
use super::message::Encoding;

// The headers that every call looks up. A name that is given as text is parsed for each lookup.
pub const API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
pub(crate) const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
pub const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
pub const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const TOKEN: HeaderName = HeaderName::from_static("token");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Chooses the format of a snapshot: `kv` or `etcd`.
pub const SNAPSHOT_FORMAT: &str = "kv-snapshot-format";

/// Marks a call with which one of kv's own tools checks a member. A denial is an expected result of such a call.
pub const PROBE: &str = "kv-probe";

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// Returns true if the content type is that of gRPC.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Returns true if the client wants an immediate error while there is no leader. Only the first `hasleader` counts.
pub fn needs_leader(headers: &HeaderMap) -> bool {
    headers.get(HAS_LEADER).is_some_and(|value| value == "true")
}

/// Returns the header with the auth token. As in etcd, the first value of a repeated header counts.
pub fn token(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers
        .get(TOKEN)
        .or_else(|| headers.get(header::AUTHORIZATION))
}

/// Returns the method and the timeout of a gRPC call, or else the error response.
#[expect(
    clippy::result_large_err,
    reason = "the caller returns the response at once"
)]
pub fn start<B>(request: &Request<B>) -> Result<(Method, Option<Duration>), Response<Body>> {
    let path = request.uri().path();
    let started = check(request).and_then(|timeout| match Method::find(path) {
        Some(method) => Ok((method, timeout)),
        None => Err(refuse(&unknown(path))),
    });
    started.map_err(|refusal| refusal.map(|()| Body::empty()))
}

/// Cancels a call at its deadline. `work` is passed pinned: passing it by value would triple this future's size.
pub async fn until<T>(
    deadline: Option<Instant>,
    work: Pin<&mut impl Future<Output = Result<T, Status>>>,
) -> Result<T, Status> {
    match deadline {
        Some(deadline) => tokio::time::timeout_at(deadline, work)
            .await
            .unwrap_or_else(|_| Err(Unlisted::ContextDeadline.into())),
        None => work.await,
    }
}

/// Checks that a request is a valid gRPC call. Returns its timeout, or else the error response.
fn check<B>(request: &Request<B>) -> Result<Option<Duration>, Response<()>> {
    let text = |name| {
        let value: Option<&HeaderValue> = request.headers().get(name);
        value.map(|value| String::from_utf8_lossy(value.as_bytes()))
    };

    let kind = text(header::CONTENT_TYPE).unwrap_or_default();
    let suffix = kind.strip_prefix("application/grpc").map(str::as_bytes);
    if !matches!(suffix, Some([] | [b'+' | b';', ..])) {
        let kind = kind.into_owned();
        return Err(refuse_with(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            &Detailed::WrongContentType { kind }.into(),
        ));
    }

    if request.method() != http::Method::POST {
        let method = request.method().to_string();
        return Err(refuse_with(
            StatusCode::METHOD_NOT_ALLOWED,
            &Detailed::WrongHttpMethod { method }.into(),
        ));
    }

    let timeout = text(TIMEOUT).map(|value| timeout(&value));
    timeout.transpose().map_err(|reason| {
        let status = Detailed::MalformedTimeout { reason }.into();
        refuse_with(StatusCode::BAD_REQUEST, &status)
    })
}

/// Reads a `grpc-timeout` value such as `5S` or `100m`.
pub fn timeout(value: &str) -> Result<Duration, String> {
    let invalid = |what: &str| {
        Err(format!(
            "transport: timeout {what}: {}",
            go::quote_text(value)
        ))
    };
    let (digits, unit) = match value.len() {
        ..2 => return invalid("string is too short"),
        2..=9 => value.split_at_checked(value.len() - 1).unwrap_or_default(),
        _ => return invalid("string is too long"),
    };

    let nanos: u64 = match unit {
        "H" => 3600 * 1_000_000_000,
        "M" => 60 * 1_000_000_000,
        "S" => 1_000_000_000,
        "m" => 1_000_000,
        "u" => 1_000,
        "n" => 1,
        _ => return invalid("unit is not recognized"),
    };

    if !digits.bytes().all(|b| b.is_ascii_digit()) {
        return Err(format!(
            "strconv.ParseUint: parsing {}: invalid syntax",
            go::quote_text(digits)
        ));
    }
    let number: u64 = digits.parse().unwrap_or_default();
    Ok(Duration::from_nanos(number.saturating_mul(nanos)))
}

/// Returns the headers of a successful response.
pub fn reply(encoding: Encoding) -> Response<()> {
    let mut response = Response::new(());
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, GRPC);
    if encoding == Encoding::Gzip {
        headers.insert(ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

/// Returns a trailers-only response, for a call that fails before it has sent a message.
pub fn refuse(status: &Status) -> Response<()> {
    refuse_with(StatusCode::OK, status)
}

fn refuse_with(code: StatusCode, status: &Status) -> Response<()> {
    let mut response = Response::new(());
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC);
    put_status(response.headers_mut(), status);
    response
}

/// Adds the status of a call to headers or trailers.
pub(super) fn put_status(headers: &mut HeaderMap, status: &Status) {
    headers.insert(STATUS, HeaderValue::from(status.code() as i32));
    let text = HeaderValue::try_from(escape(status.message()));
    headers.insert(
        "grpc-message",
        text.expect("printable ASCII makes a header value"),
    );
}

/// Escapes a status text as grpc-go does: bytes that are not printable ASCII become `%XX`.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'%' | ..b' ' | 0x7f.. => escaped.push_str(&format!("%{byte:02X}")),
            _ => escaped.push(byte.into()),
        }
    }
    escaped
}

/// Returns the error for a path that matches no method.
fn unknown(path: &str) -> Status {
    let parts = path
        .strip_prefix('/')
        .and_then(|rest| rest.rsplit_once('/'));
    Status::from(match parts {
        Some((service, method)) if is_service(service) => Detailed::NoSuchMethod {
            service: service.into(),
            method: method.into(),
        },
        Some((service, _)) => Detailed::NoSuchService {
            service: service.into(),
        },
        None => Detailed::MalformedPath {
            path: path.to_string(),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_have_a_number_and_a_unit() {
        let good = [
            ("5S", Duration::from_secs(5)),
            ("100m", Duration::from_millis(100)),
            ("99999999u", Duration::from_micros(99_999_999)),
            ("1H", Duration::from_secs(3600)),
            ("99999999H", Duration::from_nanos(u64::MAX)),
        ];
        for (value, want) in good {
            assert_eq!(timeout(value), Ok(want), "{value}");
        }
        let bad = [
            ("S", r#"transport: timeout string is too short: "S""#),
            ("", r#"transport: timeout string is too short: """#),
            (
                "123456789S",
                r#"transport: timeout string is too long: "123456789S""#,
            ),
            ("-1S", r#"strconv.ParseUint: parsing "-1": invalid syntax"#),
            ("5s", r#"transport: timeout unit is not recognized: "5s""#),
        ];
        for (value, want) in bad {
            assert_eq!(timeout(value), Err(want.to_string()), "{value}");
        }
    }

    #[test]
    fn status_texts_are_escaped_like_go() {
        assert_eq!(escape("a \"b\"/100%\né"), "a \"b\"/100%25%0A%C3%A9");
    }
}
