//! Discovery sources for the members of a new cluster, used instead of `--initial-cluster`.

use std::time::Duration;

use crate::client::Keepalive;
use crate::net::tls;

/// A discovery method and its settings.
#[derive(Clone, Debug)]
pub enum Source {
    Domain(Domain),
    Service(Box<Service>),
    Directory(Directory),
}

/// DNS discovery: a domain with SRV records of the members.
#[derive(Clone, Debug)]
pub struct Domain {
    pub name: String,
    /// Suffix of the SRV service names. May be empty.
    pub suffix: String,
}

/// v3 discovery: another cluster where the new members register.
#[derive(Clone, Debug)]
pub struct Service {
    pub endpoints: Vec<String>,
    /// The discovery token, which identifies the new cluster at the discovery service.
    pub token: String,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    pub keepalive: Keepalive,
    pub certificates: tls::Options,
    /// True if connections to the discovery service use TLS even if no certificates are configured.
    pub is_secure: bool,
    /// The user name for the discovery cluster. May be empty.
    pub user: String,
    pub password: String,
}

/// v2 discovery: the URL of a directory where the members of one cluster register.
#[derive(Clone, Debug)]
pub struct Directory {
    pub url: String,
    /// The HTTP proxy for requests to the discovery URL. Empty if there is none.
    pub proxy: String,
}
