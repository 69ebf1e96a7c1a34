//! Discovery sources for the members of a new cluster, used instead of `--initial-cluster`.

use kv_net::{Address, Target};

/// A discovery method.
#[derive(Clone, Debug)]
pub(crate) enum DiscoveryMethod {
    /// DNS discovery: a domain with SRV records of the members.
    Domain,
    /// v3 discovery: another cluster where the new members register.
    Service,
    /// v2 discovery. etcd reports an invalid URL only if discovery runs, which a member with data skips.
    Directory,
}

/// v2 discovery: the URL of a directory where the members of one cluster register.
#[derive(Clone, Debug)]
pub(crate) struct Directory {
    /// The discovery service, or the HTTP proxy if there is one.
    pub(crate) target: Target,
    /// The value of the Host header.
    pub(crate) host: String,
    /// The URL path of the directory. With an HTTP proxy, it is the absolute URL.
    pub(crate) path: String,
}

impl Directory {
    /// Parses `--discovery` and `--discovery-proxy`, which may be empty.
    pub(crate) fn parse(url: &str, proxy: &str) -> Result<Directory, String> {
        let bad = || {
            format!(
                "invalid --discovery {url:?}: expected a discovery URL, such as http://HOST:8087/TOKEN"
            )
        };
        let (is_secure, host, path) = split(url).ok_or_else(bad)?;
        let path = path.trim_end_matches('/');

        let (dialed, path) = match (proxy, is_secure) {
            ("", _) => (host, path.to_string()),
            (_, true) => return Err("--discovery-proxy supports only discovery URLs with http, not https; remove the flag or use an http URL".into()),
            (_, false) => {
                let proxy = proxy.split_once("://").map_or(proxy, |(_, host)| host);
                (proxy.trim_end_matches('/'), format!("http://{host}{path}"))
            }
        };

        let address = Address::read(&with_port(dialed, is_secure)).1;
        Ok(Directory {
            target: Target { address, is_secure },
            host: host.to_string(),
            path,
        })
    }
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
    (!host.is_empty()).then_some((secure, host, path))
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
