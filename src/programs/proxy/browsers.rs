//! Keeps web pages from using the proxy, and with it the proxy's certificate.
//!
//! A browser adds `Origin` to every POST and WebSocket, and so to every call. A page whose host name was rebound to this
//! machine can send a GET without it. Only the `Host` header shows that.

use std::net::IpAddr;

use http::{HeaderMap, header};
use kv_net::Address;

pub(crate) struct BrowserFilter {
    /// True for a loopback address without TLS. Any other listener has names that the proxy does not know.
    checks_host: bool,
    advertised_host: String,
}

impl BrowserFilter {
    pub(crate) fn new(listen_address: &str, advertised_url: &str, has_tls: bool) -> BrowserFilter {
        let host = host_of(listen_address);
        let is_loopback =
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        BrowserFilter {
            checks_host: is_loopback && !listen_address.starts_with(':') && !has_tls,
            advertised_host: host_of(advertised_url),
        }
    }

    /// Returns the reason if a request may come from a web page.
    pub(crate) fn refusal(&self, headers: &HeaderMap) -> Option<&'static str> {
        if headers.contains_key(header::ORIGIN) {
            return Some(
                "the proxy does not serve web pages; remove the Origin header, or connect to a member\n",
            );
        }

        let host = host_of(&String::from_utf8_lossy(
            headers.get(header::HOST)?.as_bytes(),
        ));
        let is_domain = host.contains('.') && host.parse::<IpAddr>().is_err();
        let is_foreign = self.checks_host && is_domain && host != self.advertised_host;
        is_foreign.then_some(
            "unknown host name; use localhost, or name the host in --advertise-client-url\n",
        )
    }
}

fn host_of(address: &str) -> String {
    Address::read(address).1.host().to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_proxy_rejects_only_unknown_domains() {
        for (listen, host, is_served) in [
            ("127.0.0.1:1", "127.0.0.1:1", true),
            ("127.0.0.1:1", "localhost:1", true),
            ("127.0.0.1:1", "Proxy.example:1", true),
            ("127.0.0.1:1", "other.example:1", false),
            ("localhost:80", "other.example", false),
            ("[::1]:1", "[::1]:1", true),
            ("[::1]:1", "other.example:1", false),
            ("0.0.0.0:1", "other.example:1", true),
        ] {
            let filter = BrowserFilter::new(listen, "http://proxy.example:1", false);
            let mut headers = HeaderMap::from_iter([(header::HOST, host.parse().unwrap())]);
            assert_eq!(filter.refusal(&headers).is_none(), is_served, "{host}");

            headers.insert(header::ORIGIN, "null".parse().unwrap());
            assert!(filter.refusal(&headers).is_some(), "{host}");
        }
    }
}
