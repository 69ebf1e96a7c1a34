//! The client at the other end of a connection.

use std::net::Ipv6Addr;
use std::net::SocketAddr;
use std::sync::Arc;

use prometheus::IntCounter;

use super::memory::Account;
use crate::metrics;

pub struct Remote {
    pub address: String,
    /// The address without its port. Empty for a Unix socket.
    pub ip: String,
    /// Whether the connection is encrypted.
    pub is_secure: bool,
    /// The user in the client's certificate, with `--client-cert-auth`. Empty if the certificate names no user.
    pub common_name: Option<String>,
    /// The metric that counts the requests from this client's address.
    pub calls: IntCounter,
    pub memory: Arc<Account>,
}

/// Key for per-client limits: the IPv4 address, or the /64 prefix of an IPv6 address, because one client can use a
/// whole /64.
pub fn client_key(from: &str) -> String {
    let host = from.rsplit_once(':').map_or(from, |(host, _)| host);
    match host.trim_matches(['[', ']']).parse::<Ipv6Addr>() {
        Ok(address) => format!("{:?}", &address.segments()[..4]),
        Err(_) => host.into(),
    }
}

impl Remote {
    pub fn new(address: String) -> Arc<Remote> {
        Remote::with(address, false, None)
    }

    /// The client of an encrypted connection.
    pub fn secure(address: String, common_name: Option<String>) -> Arc<Remote> {
        Remote::with(address, true, common_name)
    }

    fn with(address: String, is_secure: bool, common_name: Option<String>) -> Arc<Remote> {
        let ip = address.parse().map(|it: SocketAddr| it.ip().to_canonical());
        Arc::new(Remote {
            ip: ip.map(|ip| ip.to_string()).unwrap_or_default(),
            calls: metrics::calls_of(&address),
            address,
            is_secure,
            common_name,
            memory: Arc::default(),
        })
    }
}
