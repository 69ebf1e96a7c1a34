//! Decides whether a single endpoint gets the password or token of a [`Config`].
//!
//! Such an endpoint often comes from the member list. The cluster already has the credentials, so the risk is a third
//! party: one that reads the network, or a local user who listens on an address that a remote member advertises.

use std::net::IpAddr;

use kv_net::{Address, Scheme};

use super::Config;

impl Config {
    /// Returns the configuration for a single endpoint. It has no credentials if [`Config::distrust`] rejects the
    /// endpoint.
    ///
    /// The endpoint's scheme decides whether TLS is used. An endpoint without a scheme uses TLS if the configured
    /// endpoints do.
    pub fn only(&self, endpoint: &str) -> Config {
        let mut config = self.with_endpoint(endpoint);
        if self.distrust(endpoint).is_some() {
            config.user = None;
            config.password = None;
            config.token = None;
        }
        config
    }

    /// Returns the reason why `endpoint` must not receive the password or token. Returns `None` if it may, or if the
    /// configuration has no credentials.
    pub fn distrust(&self, endpoint: &str) -> Option<&'static str> {
        let single = self.with_endpoint(endpoint);
        let address = Address::read(&single.endpoints[0]).1;
        // Names such as `localhost.localdomain` are often local too. That is enough to withhold credentials.
        let may_be_local =
            is_local(&address) || address.host().to_lowercase().contains("localhost");
        let mut named = self.endpoints.iter().chain(&self.trusted_urls);

        if !self.has_credentials() {
            None
        } else if self.uses_tls() && !single.uses_tls() {
            Some("it has no TLS, unlike the first endpoint")
        } else if may_be_local && !named.any(|url| Address::read(url).1 == address) {
            Some("any local user could listen there, and --endpoints does not name it")
        } else {
            None
        }
    }

    /// Returns a warning if a security setting has no effect.
    pub fn ignored_setting(&self) -> Option<&'static str> {
        let tls = self.dialer.tls_options();
        let has_ca = !tls.trusted_ca.is_empty();
        let mut schemes = self.endpoints.iter().filter_map(|url| Address::read(url).0);
        let wants_tls = self.tls || schemes.any(|scheme| scheme.requires_tls() == Some(true));

        if wants_tls && !self.uses_tls() {
            Some(
                "the TLS settings have no effect, because the first endpoint has no TLS; use https://",
            )
        } else if has_ca && tls.skip_verify {
            Some("the CA file has no effect, because the verification of servers is turned off")
        } else if tls.cluster_key.is_some() && (has_ca || !tls.key.is_empty()) {
            Some("--cacert and --key have no effect with --cluster-key-file")
        } else if self.user.is_none() && self.password.is_some() {
            Some("the password has no effect without a user name")
        } else {
            None
        }
    }

    /// Returns true if all endpoints are on this machine.
    pub fn is_local(&self) -> bool {
        let mut endpoints = self.endpoints.iter();
        endpoints.all(|endpoint| is_local(&Address::read(endpoint).1))
    }

    /// Returns true if the client uses TLS. As in etcd, the first endpoint decides this for all endpoints.
    pub(super) fn uses_tls(&self) -> bool {
        let scheme = self
            .endpoints
            .first()
            .and_then(|first| Address::read(first).0);
        scheme.and_then(Scheme::requires_tls).unwrap_or(self.tls)
    }

    fn has_credentials(&self) -> bool {
        self.token.is_some() || self.credentials().is_some()
    }

    /// Returns a copy of the configuration with `endpoint` as its only endpoint.
    ///
    /// By default, a member advertises `localhost:2379` and a client uses `127.0.0.1:2379`. `localhost` may resolve to
    /// `[::1]`, where another process could listen. So a client with credentials uses the configured form of the
    /// address.
    fn with_endpoint(&self, endpoint: &str) -> Config {
        let is_alias = |named: &&String| {
            default_port(endpoint).is_some_and(|port| default_port(named) == Some(port))
        };
        let is_named = self.endpoints.iter().any(|named| named == endpoint);
        let alias = self.endpoints.iter().find(is_alias);
        let alias = alias.filter(|_| !is_named && self.has_credentials());

        Config {
            endpoints: vec![alias.map_or(endpoint, String::as_str).to_string()],
            tls: self.tls || self.uses_tls(),
            ..self.clone()
        }
    }
}

/// Returns the port of an endpoint whose host is a usual name of 127.0.0.1.
fn default_port(endpoint: &str) -> Option<u16> {
    let Address::Tcp(address) = Address::read(endpoint).1 else {
        return None;
    };
    let (host, port) = address.rsplit_once(':')?;
    let is_default = matches!(host, "localhost" | "127.0.0.1" | "0.0.0.0");
    port.parse().ok().filter(|_| is_default)
}

/// Returns true if the address means "this machine" on every machine. Does not resolve names.
fn is_local(address: &Address) -> bool {
    let host = address.host().to_ascii_lowercase();
    let host = host.split('%').next().unwrap_or_default();
    // The resolver also accepts IPv4 addresses such as `127.1` and `0x7f000001`.
    let is_number =
        |part: &str| part.starts_with("0x") || part.bytes().all(|byte| byte.is_ascii_digit());
    match (address, host.parse().map(|ip: IpAddr| ip.to_canonical())) {
        (Address::Unix(_), _) => true,
        (_, Ok(ip)) => ip.is_loopback() || ip.is_unspecified(),
        _ => address.host() == "localhost" || host.split('.').all(is_number),
    }
}
