//! Translates HTTP headers into gRPC metadata: the auth token, the timeout, and `grpc-metadata-*` headers.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, header};
use kv_api::error::Detailed;
use kv_net::rpc::head;
use tonic::Status;

use crate::call::VIA_GATEWAY;

/// Headers with this prefix are forwarded without the prefix.
const PREFIX: &str = "grpc-metadata-";

/// Returns the metadata of the gRPC call for an HTTP request.
pub(crate) fn of(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::with_capacity(2);
    metadata.insert(VIA_GATEWAY, HeaderValue::from_static(""));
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

/// Returns true for header names that gRPC reserves.
fn is_reserved(name: &str) -> bool {
    name.starts_with("grpc-") || matches!(name, "content-type" | "te")
}

/// Parses the `grpc-timeout` header.
pub(crate) fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.get("grpc-timeout") else {
        return Ok(None);
    };

    let value = String::from_utf8_lossy(value.as_bytes());
    let timeout = head::timeout(&value);
    let refusal = |_| {
        Status::from(Detailed::InvalidTimeout {
            value: value.into(),
        })
    };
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
