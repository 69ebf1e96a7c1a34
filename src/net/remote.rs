//! The client at the other end of a connection.

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, LazyLock};

use kv_base::metrics;
use prometheus::IntCounter;

use super::Turns;
use super::memory::{Account, BUDGET};

#[derive(Clone)]
pub struct Remote {
    pub address: String,
    /// The address without its port. Empty for a Unix socket.
    pub ip: String,
    pub client: ClientKey,
    /// Whether the connection is encrypted.
    pub is_secure: bool,
    /// The user in the client's certificate, with `--client-cert-auth`. Empty if the certificate names no user.
    pub common_name: Option<String>,
    /// The metric that counts the requests from this client's address.
    pub calls: IntCounter,
    pub memory: Arc<Account>,
    pub turns: Arc<Turns>,
}

/// Key for per-client limits: the IPv4 address, or the /64 prefix of an IPv6 address, because one client can use a
/// whole /64. All clients without an IP address share one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientKey(Option<IpAddr>);

impl ClientKey {
    /// Some limits apply to groups of clients, so that they need no map. Two clients rarely share a group.
    pub const GROUPS: usize = 1024;

    pub(super) fn new(ip: Option<IpAddr>) -> ClientKey {
        ClientKey(ip.map(|ip| match ip.to_canonical() {
            IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64))),
            ip => ip,
        }))
    }

    /// Returns a number below [`ClientKey::GROUPS`]. The addresses of one /22 never share a group. The groups of others
    /// are random, so that a client cannot choose the group of another.
    pub(super) fn group(self) -> usize {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        const GROUPS: u64 = ClientKey::GROUPS as u64;
        let number = match self.0 {
            Some(IpAddr::V4(ip)) => ip.to_bits().into(),
            Some(IpAddr::V6(ip)) => (ip.to_bits() >> 64) as u64,
            None => return 0,
        };
        (HASHER.hash_one(number / GROUPS).wrapping_add(number) % GROUPS) as usize
    }
}

impl Remote {
    pub fn new(address: String) -> Arc<Remote> {
        let ip = address
            .parse()
            .map(|socket: SocketAddr| socket.ip().to_canonical());
        let client = ClientKey::new(ip.as_ref().ok().copied());
        let memory = Arc::new(Account::of(client, &BUDGET));
        Arc::new(Remote {
            ip: ip.map(|ip| ip.to_string()).unwrap_or_default(),
            calls: metrics::calls_of(&address),
            address,
            client,
            is_secure: false,
            common_name: None,
            turns: Turns::new(&memory),
            memory,
        })
    }

    /// Returns the same client after its TLS handshake. It keeps its account, by which its connection is ranked.
    pub fn secure(&self, common_name: Option<String>) -> Arc<Remote> {
        Arc::new(Remote {
            is_secure: true,
            common_name,
            ..self.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::client_key;

    #[test]
    fn a_client_is_an_ipv4_address_or_an_ipv6_prefix() {
        let cases = [
            ("10.0.0.1:1", "10.0.0.1:2", true),
            ("10.0.0.1:1", "10.0.0.2:1", false),
            ("10.0.0.1:1", "[::ffff:10.0.0.1]:1", true),
            ("[1:2:3:4::1]:1", "[1:2:3:4:5::]:1", true),
            ("[1:2:3:4::1]:1", "[1:2:3:5::1]:1", false),
            ("@", "127.0.0.1:1", false),
        ];
        for (one, other, is_same) in cases {
            assert_eq!(
                client_key(one) == client_key(other),
                is_same,
                "{one} and {other}"
            );
        }
    }

    #[test]
    fn addresses_of_a_small_network_have_different_groups() {
        let group =
            |host: u32| client_key(&format!("10.0.{}.{}:1", host / 256, host % 256)).group();
        let groups: std::collections::BTreeSet<_> = (0..1024).map(group).collect();
        assert_eq!(groups.len(), ClientKey::GROUPS);
    }
}
