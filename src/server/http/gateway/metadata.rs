//! What the headers of a request say to a call: who asks, how long it may take, and what is passed on by name.

use std::time::Duration;

use http::HeaderMap;
use http::HeaderName;
use http::HeaderValue;
use http::Uri;
use http::header;
use http::request::Parts;
use tonic::Status;

use crate::rpc::Method;
use crate::rpc::head;
use crate::server::session::HANDED_ON;

/// Headers with this prefix are passed on without it.
const PREFIX: &str = "grpc-metadata-";

/// What a request says to the call that it becomes, and how long that may take.
pub fn translate(mut parts: Parts, method: Method) -> Result<(Parts, Option<Duration>), Status> {
    let timeout = timeout(&parts.headers)?;
    parts.headers = of(&parts.headers);
    parts.uri = Uri::from_static(method.path());
    Ok((parts, timeout))
}

/// The metadata of a call.
fn of(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::with_capacity(2);
    metadata.insert(HANDED_ON, HeaderValue::from_static(""));
    for (name, value) in headers {
        if name == header::AUTHORIZATION {
            metadata.append(name, value.clone());
        } else if let Some(name) = name.as_str().strip_prefix(PREFIX)
            && !is_reserved(name)
            && let Ok(name) = HeaderName::from_bytes(name.as_bytes())
        {
            metadata.append(name, value.clone());
        }
    }
    metadata
}

/// Names that gRPC needs for itself.
fn is_reserved(name: &str) -> bool {
    name.starts_with("grpc-") || matches!(name, "content-type" | "te")
}

/// How long the call may take.
fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.get("grpc-timeout") else {
        return Ok(None);
    };
    let value = String::from_utf8_lossy(value.as_bytes());
    let timeout = head::timeout(&value);
    let refusal = |_| Status::invalid_argument(format!("invalid grpc-timeout: {value}"));
    timeout.map(Some).map_err(refusal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_and_marked_headers_are_passed_on() {
        let given = [
            ("authorization", "Bearer x.7"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-token", "y"),
            ("grpc-metadata-grpc-encoding", "gzip"),
            ("grpc-metadata-", "nothing"),
            ("cookie", "a=b"),
            ("token", "z"),
        ];
        let given = given.map(|(name, value)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        });
        let metadata = of(&HeaderMap::from_iter(given));
        let mut names: Vec<&str> = metadata.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(
            names,
            ["authorization", "grpcgateway-accept", "hasleader", "token"]
        );
        assert_eq!(metadata["token"], "y");
    }
}
