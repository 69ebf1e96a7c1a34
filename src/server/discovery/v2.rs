//! v2 discovery: registers at a discovery URL, which is a directory in the v2 API of another cluster.

use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use http::Method;
use http::Request;
use http::StatusCode;
use http::header;
use http_body_util::Full;
use serde_json::Value;

use crate::net::Address;
use crate::net::Dialer;
use crate::net::Page;
use crate::net::Target;
use crate::server::config::source::Directory;

use super::Failure;
use super::OwnEntry;
use super::cluster_of;
use super::read_size;
use super::unregistered;

/// Timeout for one request. It is short because failed requests are retried. A watch has a timeout of one minute.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Registry {
    dialer: Dialer,
    target: Target,
    /// The value of the Host header.
    host: String,
    /// The URL path of this cluster's directory at the discovery service. With an HTTP proxy, it is the absolute URL.
    path: String,
}

/// Splits `scheme://host/path` into whether it uses TLS, the host, and the path.
fn split(url: &str) -> Option<(bool, &str, &str)> {
    let (scheme, rest) = url.split_once("://")?;
    let secure = match scheme {
        "http" => false,
        "https" => true,
        _ => return None,
    };
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    Some((secure, host, path)).filter(|_| !host.is_empty())
}

fn with_port(host: &str, secure: bool) -> String {
    let has_port = host
        .rsplit_once(':')
        .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    match (has_port, secure) {
        (true, _) => host.to_string(),
        (false, true) => format!("{host}:443"),
        (false, false) => format!("{host}:80"),
    }
}

impl Registry {
    pub fn open(directory: &Directory) -> Result<Registry, String> {
        let url = directory.url.as_str();
        let bad = || {
            format!(
                "invalid --discovery {url:?}: expected a discovery URL, such as http://HOST:8087/TOKEN"
            )
        };
        let (secure, host, path) = split(url).ok_or_else(bad)?;
        let path = path.trim_end_matches('/');
        let address = Address::read(&with_port(host, secure)).1;
        let mut registry = Registry {
            dialer: Dialer::default(),
            target: Target {
                address,
                is_secure: secure,
            },
            host: host.to_string(),
            path: path.to_string(),
        };
        let proxy = directory.proxy.as_str();
        if !proxy.is_empty() {
            if secure {
                return Err("--discovery-proxy supports only discovery URLs with http, not https; remove the flag or use an http URL".into());
            }
            let proxy = proxy.split_once("://").map_or(proxy, |(_, host)| host);
            let proxy = proxy.trim_end_matches('/');
            registry.target.address = Address::read(&with_port(proxy, false)).1;
            registry.path = format!("http://{host}{path}");
        }
        Ok(registry)
    }

    async fn send(
        &self,
        method: Method,
        rest: &str,
        body: String,
        timeout: Duration,
    ) -> Result<Page, Failure> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{rest}", self.path))
            .header(header::HOST, &self.host)
            .header(
                header::CONTENT_TYPE,
                HeaderValue::from_static("application/x-www-form-urlencoded"),
            )
            .body(Full::new(Bytes::from(body)));
        let request = request.map_err(|error| Failure::permanent(error.to_string()))?;
        let page = self.dialer.fetch(&self.target, request, timeout).await;
        page.map_err(|error| Failure::Transient(error.to_string()))
    }

    async fn get(&self, rest: &str, timeout: Duration) -> Result<(Page, Value), Failure> {
        let page = self.send(Method::GET, rest, String::new(), timeout).await?;
        if page.status.is_server_error() {
            return Err(Failure::Transient(page.text()));
        }
        let bad = |_| Failure::permanent("discovery: bad discovery endpoint");
        let value = serde_json::from_slice(&page.body).map_err(bad)?;
        Ok((page, value))
    }

    async fn size(&self) -> Result<usize, Failure> {
        let (page, value) = self.get("/_config/size", REQUEST_TIMEOUT).await?;
        if page.status == StatusCode::NOT_FOUND {
            return Err(Failure::permanent("discovery: size key not found"));
        }
        read_size(value["node"]["value"].as_str().unwrap_or_default())
    }

    /// Returns the registered members in registration order, and the store index of the listing.
    async fn members(&self) -> Result<(Vec<(String, String)>, u64), Failure> {
        let (page, value) = self.get("", REQUEST_TIMEOUT).await?;
        let index = page.headers.get("x-etcd-index");
        let index = index.and_then(|index| index.to_str().ok()?.parse().ok());
        let nodes = value["node"]["nodes"].as_array();
        let mut members: Vec<_> = nodes
            .into_iter()
            .flatten()
            .map(|node| {
                let key = node["key"].as_str().unwrap_or_default();
                let name = key.rsplit('/').next().unwrap_or_default().to_string();
                let text = node["value"].as_str().unwrap_or_default().to_string();
                (node["createdIndex"].as_u64().unwrap_or(0), (name, text))
            })
            .collect();
        members.sort();
        let members = members.into_iter().map(|(_, member)| member);
        Ok((members.collect(), index.unwrap_or(0)))
    }

    /// Registers this member if `own` is given, and waits until the cluster is complete.
    pub async fn join(&self, own: Option<&OwnEntry>) -> Result<String, Failure> {
        let size = self.size().await?;
        let (members, _) = self.members().await?;
        if let Some(own) = unregistered(&members, size, own)? {
            let rest = format!("/{}?prevExist=false", own.key());
            let form = format!(
                "value={}",
                own.text
                    .replace('%', "%25")
                    .replace('&', "%26")
                    .replace('+', "%2B")
            );
            let page = self.send(Method::PUT, &rest, form, REQUEST_TIMEOUT).await?;
            match page.status {
                status if status.is_success() => {}
                StatusCode::PRECONDITION_FAILED => {
                    return Err(Failure::permanent("discovery: found duplicate id"));
                }
                _ => return Err(Failure::Transient(page.text())),
            }
        }
        loop {
            let (members, index) = self.members().await?;
            if let Some(cluster) = cluster_of(&members, size, own)? {
                return Ok(cluster);
            }
            let rest = format!("?wait=true&recursive=true&waitIndex={}", index + 1);
            // Ignore the result, including a timeout: the next iteration reads the list again.
            let _ = self
                .send(Method::GET, &rest, String::new(), 12 * REQUEST_TIMEOUT)
                .await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_discovery_url_has_an_address_and_a_directory() {
        let cases = [
            ("http://a:1/v2/keys/x", Some((false, "a:1", "/v2/keys/x"))),
            (
                "https://discovery.etcd.io/3e8",
                Some((true, "discovery.etcd.io", "/3e8")),
            ),
            ("ftp://a/x", None),
            ("a:1/x", None),
            ("http:///x", None),
        ];
        for (url, expected) in cases {
            assert_eq!(split(url), expected, "{url}");
        }
        assert_eq!(with_port("a", true), "a:443");
        assert_eq!(with_port("a:1", true), "a:1");
    }
}
