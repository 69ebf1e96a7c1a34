//! Who is asking: what request metadata and the connection say.

use std::borrow::Cow;
use std::sync::Arc;

use http::Extensions;
use http::HeaderMap;
use http::HeaderName;
use http::HeaderValue;
use parking_lot::RwLock;

use crate::auth::Caller;
use crate::auth::Who;
use crate::error::ApiError;
use crate::net::Remote;
use crate::net::memory::Charge;
use crate::net::memory::Kind;
use crate::util::metrics;

/// By this, what somebody hands on for others is known: the certificate, if there is one, says nothing about who asks.
pub const HANDED_ON: HeaderName = HeaderName::from_static("grpcgateway-accept");

/// Client versions that are counted apart. There are fewer real ones, and a series once made stays for good.
const MOST_VERSIONS: usize = 100;

/// Those seen so far. Every call looks here, and a new version is added once.
static VERSIONS: RwLock<Vec<String>> = RwLock::new(Vec::new());

/// What a request and its connection say of who asks. Nothing of it is checked yet.
#[derive(Clone, Debug, Default)]
pub struct Claim {
    token: Option<HeaderValue>,
    /// The name in the certificate of the connection.
    certificate: Option<String>,
}

impl Claim {
    pub fn new(headers: &HeaderMap, extensions: &Extensions) -> Claim {
        let token = headers
            .get("token")
            .or_else(|| headers.get("authorization"));
        Claim {
            token: token.cloned(),
            certificate: certificate(headers, extensions.get::<Arc<Remote>>()),
        }
    }

    pub fn certificate(&self) -> Option<&str> {
        self.certificate.as_deref()
    }

    /// The token, which may stand behind the word `Bearer`.
    pub fn token(&self) -> Option<Cow<'_, str>> {
        let token = self.token.as_ref()?.as_bytes();
        let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
        Some(String::from_utf8_lossy(token))
    }
}

/// The name in the certificate of who asks. What comes through a gateway comes over a connection of its own making.
pub fn certificate(headers: &HeaderMap, remote: Option<&Arc<Remote>>) -> Option<String> {
    match headers.contains_key(HANDED_ON) {
        true => None,
        false => remote?.common_name.clone(),
    }
}

/// Who makes a request, as far as that was found out when it came in.
pub fn who<T>(request: &tonic::Request<T>) -> Who {
    request.extensions().get().cloned().unwrap_or_default()
}

/// The caller of a request, as proposals carry it.
pub fn of<T>(request: &tonic::Request<T>) -> Caller {
    let remote = request.extensions().get::<Arc<Remote>>();
    Caller {
        who: who(request),
        certificate: remote
            .and_then(|remote| remote.common_name.clone())
            .unwrap_or_default(),
        address: remote.map_or_else(String::new, |remote| remote.address.clone()),
    }
}

/// An empty charge for the response to a request.
pub fn memory<T>(request: &tonic::Request<T>) -> Charge {
    let remote = request.extensions().get::<Arc<Remote>>();
    let account = remote.map(|remote| remote.memory.clone());
    account.unwrap_or_default().charge(Kind::Responses)
}

/// Returns true if the caller wants to hear at once that there is no leader. Only the first value counts.
pub fn needs_leader(headers: &HeaderMap) -> bool {
    headers
        .get("hasleader")
        .is_some_and(|value| value == "true")
}

/// Checks and counts the API version that clients name.
pub fn note_version(headers: &HeaderMap, unary: bool) -> Result<(), ApiError> {
    let given = match headers.get("client-api-version") {
        Some(value) => {
            let text = std::str::from_utf8(value.as_bytes());
            Some(text.map_err(|_| ApiError::InvalidClientAPIVersion)?)
        }
        None => None,
    };
    let version = given
        .filter(|text| is_counted_apart(text))
        .unwrap_or("unknown");
    let kind = if unary { "unary" } else { "stream" };
    metrics::CLIENT_REQUESTS
        .with_label_values(&[kind, version])
        .inc();
    Ok(())
}

fn is_counted_apart(version: &str) -> bool {
    let is_known = |versions: &[String]| versions.iter().any(|known| known == version);
    if is_known(&VERSIONS.read()) {
        return true;
    }
    if version.len() > 16 || !version.bytes().all(|b| b.is_ascii_digit() || b == b'.') {
        return false;
    }
    let mut versions = VERSIONS.write();
    if !is_known(&versions) && versions.len() < MOST_VERSIONS {
        versions.push(version.to_string());
    }
    is_known(&versions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_must_be_text() {
        let cases: &[(&[u8], bool)] = &[(b"3.7", true), ("3.é".as_bytes(), true), (b"\xff", false)];
        for (value, good) in cases {
            let mut headers = HeaderMap::new();
            let value = HeaderValue::from_bytes(value).expect("a header value");
            headers.insert("client-api-version", value);
            assert_eq!(note_version(&headers, true).is_ok(), *good);
        }
    }

    #[test]
    fn the_first_token_counts_wherever_it_stands() {
        type Given = &'static [(&'static str, &'static str)];
        let cases: &[(Given, Option<&str>)] = &[
            (&[], None),
            (&[("token", "a")], Some("a")),
            (&[("token", "Bearer a")], Some("a")),
            (&[("token", "bearer a")], Some("bearer a")),
            (&[("authorization", "Bearer a")], Some("a")),
            (&[("authorization", "b"), ("token", "a")], Some("a")),
            (&[("token", "a"), ("token", "b")], Some("a")),
            (&[("token", ""), ("authorization", "b")], Some("")),
        ];
        for (given, token) in cases {
            let mut headers = HeaderMap::new();
            for (name, value) in *given {
                headers.append(*name, HeaderValue::from_str(value).expect("a header value"));
            }
            let claim = Claim::new(&headers, &Extensions::new());
            assert_eq!(claim.token().as_deref(), *token, "{given:?}");
        }
    }

    #[test]
    fn invented_versions_are_not_counted_apart_for_ever() {
        assert!(is_counted_apart("3.7"));
        assert!(!is_counted_apart("3.7-mine"));
        let invented = (0..1000).map(|n| format!("9.{n}"));
        assert!(invented.filter(|text| is_counted_apart(text)).count() < MOST_VERSIONS);
        assert!(is_counted_apart("3.7"));
    }

    #[test]
    fn only_the_first_wish_for_a_leader_counts() {
        let mut headers = HeaderMap::new();
        assert!(!needs_leader(&headers));
        headers.append("hasleader", HeaderValue::from_static("false"));
        headers.append("hasleader", HeaderValue::from_static("true"));
        assert!(!needs_leader(&headers));
        headers.insert("hasleader", HeaderValue::from_static("true"));
        assert!(needs_leader(&headers));
    }
}
