//! Parses http, https, unix and unixs URLs, with etcd's error messages.
//!
//! A listener needs a complete [`Url`], which is validated strictly. A client endpoint may omit the scheme, and its
//! errors only appear when it is dialed: see [`Address::read`].
//!
//! The `url` crate drops a default port and adds the path `/`, but etcd requires the port and rejects a path.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::{fmt, io};

use kv_interfaces::{LocalCause, Reason, os_text, reason};
use kv_text::go;

use crate::hosts::LookupError;

const UNKNOWN_SCHEME: &str = "URL scheme must be http, https, unix, or unixs";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scheme {
    Http,
    Https,
    Unix,
    Unixs,
}

impl Scheme {
    fn of(name: &str) -> Option<Scheme> {
        Some(match name.to_ascii_lowercase().as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return None,
        })
    }

    /// Whether this scheme requires TLS. `None` for `unix`, where the client's other settings decide.
    pub fn requires_tls(self) -> Option<bool> {
        match self {
            Scheme::Http => Some(false),
            Scheme::Https | Scheme::Unixs => Some(true),
            Scheme::Unix => None,
        }
    }

    fn is_secure(self) -> bool {
        matches!(self, Scheme::Https | Scheme::Unixs)
    }

    fn is_unix(self) -> bool {
        matches!(self, Scheme::Unix | Scheme::Unixs)
    }
}

/// A TCP or Unix socket address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// A TCP address in the form `host:port`.
    Tcp(String),
    Unix(PathBuf),
}

impl Address {
    /// Reads `host:port`, `http://…`, `https://…`, `unix:…` and `unixs:…`, with the scheme if there is one.
    pub fn read(text: &str) -> (Option<Scheme>, Address) {
        let split = text.split_once(':');
        let scheme = split.and_then(|(name, rest)| Some((Scheme::of(name)?, rest)));
        // A host may have the same name as a scheme, as in `http:2379`.
        let scheme = scheme.filter(|(scheme, rest)| scheme.is_unix() || rest.starts_with("//"));
        let rest = match (scheme, text.split_once("://")) {
            (Some((_, rest)), _) => rest.strip_prefix("//").unwrap_or(rest),
            (None, Some((_, rest))) => rest,
            (None, None) => text,
        };

        match scheme {
            Some((scheme, _)) if scheme.is_unix() => (Some(scheme), Address::Unix(rest.into())),
            _ => {
                let host = rest.split('/').next().unwrap_or_default();
                let scheme = scheme.map(|(scheme, _)| scheme);
                // As in Go, an empty host means this machine. It must not be `localhost`: any user can listen on that name's
                // IPv6 address, and would get the password.
                let has_only_port = split_host_port(host).is_some_and(|(name, _)| name.is_empty());
                let local = if has_only_port { "127.0.0.1" } else { "" };
                (scheme, Address::Tcp(format!("{local}{host}")))
            }
        }
    }

    /// Returns the host without the port. The server's TLS certificate must match this name.
    pub fn host(&self) -> String {
        let authority = self.authority();
        let host = split_host_port(&authority).map_or(&*authority, |(host, _)| host);
        host.to_string()
    }

    pub fn lacks_port(&self) -> bool {
        matches!(self, Address::Tcp(host) if split_host_port(host).is_none_or(|(_, port)| port.is_empty()))
    }

    /// The HTTP authority for requests. For a Unix socket, it is the file name.
    pub fn authority(&self) -> Cow<'_, str> {
        match self {
            Address::Tcp(host) => host.into(),
            Address::Unix(path) => path.file_name().unwrap_or_default().to_string_lossy(),
        }
    }

    /// Describes a failed connection with the text of Go's library. Handshake errors already have that text.
    pub fn unreached(&self, error: &io::Error) -> String {
        self.dial_failure(error)
            .unwrap_or_else(|| error.to_string())
    }

    /// Describes a failed lookup or connection attempt as Go does. Returns `None` for other errors.
    pub fn dial_failure(&self, error: &io::Error) -> Option<String> {
        let cause = error.get_ref();
        if let Some(lookup) = cause.and_then(|cause| cause.downcast_ref::<LookupError>()) {
            return Some(format!("dial tcp: {lookup}"));
        }

        error.raw_os_error()?;
        let why = os_text(error);
        Some(match self {
            Address::Tcp(host) => format!("dial tcp {host}: connect: {why}"),
            Address::Unix(path) => format!("dial unix {}: connect: {why}", path.display()),
        })
    }
}

/// An address to dial, and whether to use TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub address: Address,
    pub is_secure: bool,
}

/// A validated URL. Sorted by its text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    text: String,
    scheme: Scheme,
    /// For TCP, `host:port`. For a Unix socket, the first part of the socket's file name.
    host: String,
    path: String,
}

impl Url {
    /// Parses a comma-separated list of URLs. Trims each item, then sorts the list and removes duplicates.
    pub fn parse_list(text: &str) -> Result<Vec<Url>, Reason> {
        let mut urls = text
            .split(',')
            .map(|item| Url::parse(item.trim()))
            .collect::<Result<Vec<Url>, Reason>>()?;
        urls.sort();
        urls.dedup();
        Ok(urls)
    }

    /// Parses `name=url[,name=url…]`. A member with several URLs repeats its name.
    pub fn parse_members(text: &str) -> Result<BTreeMap<String, Vec<Url>>, Reason> {
        let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
        for item in text
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
        {
            let (name, url) = item.split_once('=').unwrap_or((item, ""));
            if url.is_empty() {
                return Err(reason!("empty URL given for {}", go::quote_text(name)));
            }
            members
                .entry(name.to_string())
                .or_default()
                .push(Url::parse(url)?);
        }

        for urls in members.values_mut() {
            urls.sort();
        }
        Ok(members)
    }

    pub fn parse(text: &str) -> Result<Url, Reason> {
        let unknown = || Reason::new(LocalCause::UrlScheme, format!("{UNKNOWN_SCHEME}: {text}"));
        check_as_go_does(text)?;
        let (name, rest) = text.split_once(':').ok_or_else(unknown)?;
        let scheme = Scheme::of(name).ok_or_else(unknown)?;

        let authority = rest.strip_prefix("//").unwrap_or("");
        let authority = authority
            .split_once(['?', '#'])
            .map_or(authority, |(before, _)| before);
        let cut = authority.find('/').unwrap_or(authority.len());
        let (host, path) = authority.split_at(cut);
        let url = Url {
            text: text.to_string(),
            scheme,
            host: host.to_string(),
            path: path.to_string(),
        };

        if !scheme.is_unix() {
            if split_host_port(host).is_none() {
                return Err(reason!(
                    "URL address does not have the form \"host:port\": {text}"
                ));
            }
            if !path.is_empty() {
                return Err(reason!("URL must not contain a path: {text}"));
            }
        }
        Ok(url)
    }

    pub fn is_secure(&self) -> bool {
        self.scheme.is_secure()
    }

    pub fn is_unix(&self) -> bool {
        self.scheme.is_unix()
    }

    pub fn target(&self) -> Target {
        let address = if self.is_unix() {
            Address::Unix(self.socket_file())
        } else {
            Address::Tcp(self.host.clone())
        };
        Target {
            address,
            is_secure: self.is_secure(),
        }
    }

    /// `host:port` as it was written.
    pub fn address(&self) -> &str {
        &self.host
    }

    pub fn host(&self) -> &str {
        split_host_port(&self.host).map_or(&self.host, |(host, _)| host)
    }

    pub fn port(&self) -> &str {
        split_host_port(&self.host).map_or("", |(_, port)| port)
    }

    /// The file of a unix socket.
    pub(crate) fn socket_file(&self) -> PathBuf {
        PathBuf::from(format!("{}{}", self.host, self.path))
    }

    /// Returns true if only processes on this machine can reach the URL.
    pub fn is_local(&self) -> bool {
        let host = self.host().trim_start_matches('[').trim_end_matches(']');
        let is_loopback = || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        self.is_unix() || host == "localhost" || is_loopback()
    }

    /// Returns true if a socket can be bound to this URL without a DNS lookup.
    pub fn can_be_bound(&self) -> bool {
        let host = self.host();
        self.is_unix() || host == "localhost" || host.parse::<IpAddr>().is_ok()
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Splits `host:port` and `[v6]:port`.
pub(crate) fn split_host_port(address: &str) -> Option<(&str, &str)> {
    if let Some(rest) = address.strip_prefix('[') {
        let (host, rest) = rest.split_once(']')?;
        return rest.strip_prefix(':').map(|port| (host, port));
    }
    let (host, port) = address.rsplit_once(':')?;
    (!host.contains(':')).then_some((host, port))
}

/// Rejects what Go's URL parser rejects, for the cases that users run into.
fn check_as_go_does(text: &str) -> Result<(), Reason> {
    let describe = |reason: &str| format!("parse {}: {reason}", go::quote(text.as_bytes()));
    let refuse = |reason: &str| Err(describe(reason).into());
    if text.chars().any(|c| c.is_ascii_control()) {
        return refuse("net/url: invalid control character in URL");
    }

    let Some((scheme, rest)) = text.split_once(':') else {
        return Ok(());
    };
    if scheme.is_empty() {
        return refuse("missing protocol scheme");
    }

    let is_valid_scheme = scheme.starts_with(|c: char| c.is_ascii_alphabetic())
        && scheme
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));
    if !is_valid_scheme && !scheme.contains('/') {
        let text = describe("first path segment in URL cannot contain colon");
        return Err(Reason::new(LocalCause::UrlScheme, text));
    }

    let authority = rest.strip_prefix("//").unwrap_or("");
    let authority = authority.split(['/', '?', '#']).next().unwrap_or("");
    if authority.contains(' ') {
        return refuse("invalid character \" \" in host name");
    }

    let port = authority
        .rsplit_once(':')
        .filter(|(_, port)| !port.ends_with(']'))
        .map_or("", |(_, port)| port);
    if !port.chars().all(|c| c.is_ascii_digit()) && is_valid_scheme {
        return refuse(&format!(
            "invalid port {} after host",
            go::quote(format!(":{port}").as_bytes())
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hosts::LookupFailure;

    #[test]
    fn invalid_urls_get_etcds_error_messages() {
        let cases = [
            ("bad", "URL scheme must be http, https, unix, or unixs: bad"),
            (
                "ftp://127.0.0.1:1",
                "URL scheme must be http, https, unix, or unixs: ftp://127.0.0.1:1",
            ),
            (
                "http://127.0.0.1",
                "URL address does not have the form \"host:port\": http://127.0.0.1",
            ),
            (
                "http://127.0.0.1:1/path",
                "URL must not contain a path: http://127.0.0.1:1/path",
            ),
            (
                "127.0.0.1:1",
                "parse \"127.0.0.1:1\": first path segment in URL cannot contain colon",
            ),
            (
                "http://a:b",
                "parse \"http://a:b\": invalid port \":b\" after host",
            ),
            (
                "http://a:1,",
                "URL scheme must be http, https, unix, or unixs: ",
            ),
        ];
        for (text, message) in cases {
            let parsed = Url::parse_list(text).map_err(|reason| reason.text);
            assert_eq!(parsed, Err(message.to_string()), "{text}");
        }
    }

    #[test]
    fn lists_are_trimmed_sorted_and_unique() {
        let urls = Url::parse_list(" http://b:2,http://a:1 ,http://b:2").expect("good addresses");
        let texts: Vec<String> = urls.iter().map(Url::to_string).collect();
        assert_eq!(texts, ["http://a:1", "http://b:2"]);
    }

    #[test]
    fn client_endpoints_may_omit_the_scheme() {
        use Scheme::*;
        let tcp = |text: &str| Address::Tcp(text.into());
        let unix = |text: &str| Address::Unix(text.into());
        let cases = [
            ("127.0.0.1:2379", None, tcp("127.0.0.1:2379")),
            ("http://a:1", Some(Http), tcp("a:1")),
            ("https://a:1/", Some(Https), tcp("a:1")),
            ("ftp://a:1/", None, tcp("a:1")),
            ("[::1]:2379", None, tcp("[::1]:2379")),
            ("http:2379", None, tcp("http:2379")),
            ("unix:a.sock", Some(Unix), unix("a.sock")),
            ("unix:///tmp/a", Some(Unix), unix("/tmp/a")),
            ("unixs://a", Some(Unixs), unix("a")),
            ("localhost", None, tcp("localhost")),
        ];
        for (text, scheme, address) in cases {
            assert_eq!(Address::read(text), (scheme, address), "{text}");
        }
    }

    #[test]
    fn dial_errors_have_gos_text() {
        let cases = [
            (
                "http://a:1",
                io::Error::from_raw_os_error(111),
                "dial tcp a:1: connect: connection refused",
            ),
            (
                "unix:a",
                io::Error::from_raw_os_error(2),
                "dial unix a: connect: no such file or directory",
            ),
            (
                "a:1",
                io::Error::other(LookupError("a".into(), LookupFailure::UnknownHost)),
                "dial tcp: lookup a: no such host",
            ),
            (
                "a:1",
                io::Error::other(LookupError("a".into(), LookupFailure::Temporary)),
                "dial tcp: lookup a: Temporary failure in name resolution",
            ),
            (
                "a:1",
                io::Error::other("handshake failed"),
                "handshake failed",
            ),
        ];
        for (text, error, wanted) in cases {
            assert_eq!(Address::read(text).1.unreached(&error), wanted);
        }
    }

    #[test]
    fn urls_are_split_into_their_parts() {
        let v6 = Url::parse("https://[::1]:2379").expect("a good address");
        assert_eq!(
            (v6.host(), v6.port(), v6.is_secure()),
            ("::1", "2379", true)
        );
        let unix = Url::parse("unix://sock:1").expect("a good address");
        assert_eq!(unix.socket_file(), PathBuf::from("sock:1"));
        let deep = Url::parse("unix:///tmp/a").expect("a good address");
        assert_eq!(deep.socket_file(), PathBuf::from("/tmp/a"));
        assert!(unix.can_be_bound());
        assert!(
            !Url::parse("http://example.com:1")
                .expect("good")
                .can_be_bound()
        );
    }
}
