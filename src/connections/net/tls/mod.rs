//! TLS on both sides of a connection, by the rules of etcd's flags.
//!
//! An [`Acceptor`] is the server side, a [`Connector`] the client side. Both check their files for each handshake, so
//! certificates, CAs and revocation lists can be rotated by replacing the files. Handshakes run on dedicated threads,
//! at a lower priority than established connections, and time out after ten seconds.

mod accept;
mod address;
mod cluster_key;
mod connect;
mod errors;
pub mod expiry;
mod files;
mod reloading;
mod replace;
mod self_signed;
mod settings;
mod subject;
mod summary;
#[cfg(feature = "testing")]
pub mod testing;
mod threads;
mod verify;
mod version_1;

use std::fmt;
use std::ops::Range;
use std::time::{Duration, SystemTime};

pub use self::accept::{Acceptor, Endpoint};
pub use self::cluster_key::{
    ClientFiles, ClusterKey, Issuance, Port, is_from_client_ca, is_key_of,
};
pub(crate) use self::connect::Connector;
pub(crate) use self::errors::reworded;
pub use self::errors::{Cause, MESSAGE_PARTS, Mismatch, Objection, mismatch, refusal, rejection};
pub use self::replace::replace_file;
pub use self::self_signed::make as make_certificate;
pub use self::settings::{Policy, Settings};
pub use self::summary::Summary;
use kv_interfaces::Reason;

use self::verify::{Rules, Side, Trusted};

/// How long a handshake may take.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

const HTTP_1: &[u8] = b"http/1.1";
const HTTP_2: &[u8] = b"h2";

/// Returns an objection if kv accepts the certificate in the file `cert` neither from a client nor from a server, or
/// if only etcd accepts it from both. Also checks the CA file and the private key, unless the path `ca` or `key` is empty.
pub fn check_certificate(cert: &str, key: &str, ca: &str) -> Result<Option<Objection>, Reason> {
    let chain = files::certificates(cert)?;
    // The file may itself be a CA file, of which a member loads every certificate.
    if files::parse(&chain[0])?.is_ca() {
        Trusted::read(cert)?;
    }

    let trusted = (!ca.is_empty()).then(|| Trusted::read(ca).map(|cas| cas.certificates));
    let trusted = trusted.transpose()?.unwrap_or_default();
    let error = verify::objection(&chain, &trusted);
    let error = error.or_else(|| verify::ignored_usage(&chain, &trusted, Side::BOTH));
    if error.is_none() && !key.is_empty() {
        files::Pair::read(cert, key, &Settings::default().provider)?;
    }
    Ok(error.map(Objection::new))
}

/// The TLS flags for either client or peer connections. An empty value means that the flag was not given.
#[derive(Clone, Debug, Default)]
pub struct Options {
    pub cert: String,
    pub key: String,
    /// The certificate to present to servers, if it differs from `cert`.
    pub client_cert: String,
    pub client_key: String,
    pub trusted_ca: String,
    pub client_cert_auth: bool,
    pub crl: String,
    pub allowed_cns: Vec<String>,
    pub allowed_hosts: Vec<String>,
    /// If true, a peer is accepted even if it connects from a host that its certificate does not name.
    pub skip_address: bool,
    /// If true, any server certificate is accepted.
    pub skip_verify: bool,
    /// The name that server certificates must have, if it differs from the dialed host.
    pub server_name: String,
    /// If true, this side's own client certificate must not have a common name. A proxy sets this, because servers
    /// would treat all its clients as the user with that name.
    pub forbid_common_name: bool,
    /// If set, the certificate and the trusted CAs come from a cluster key, and not from the files above.
    pub cluster_key: Option<Issuance>,
    pub settings: Settings,
}

/// Formats the TLS flags as etcd logs them.
impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(Issuance { path, .. }) = &self.cluster_key {
            return write!(f, "cluster-key-file = {path}, crl-file = {}", self.crl);
        }

        write!(
            f,
            "cert = {}, key = {}, client-cert={}, client-key={}, trusted-ca = {}, client-cert-auth = {}, crl-file = {}",
            self.cert,
            self.key,
            self.client_cert,
            self.client_key,
            self.trusted_ca,
            self.client_cert_auth,
            self.crl
        )
    }
}

impl Options {
    /// Returns the paths of all files. Those that are not set are empty.
    pub fn files(&self) -> [&str; 6] {
        [
            self.cert_source(),
            &self.key,
            &self.client_cert,
            &self.client_key,
            &self.trusted_ca,
            &self.crl,
        ]
    }

    pub fn from_files(cert: &str, key: &str, trusted_ca: &str) -> Options {
        Options {
            cert: cert.into(),
            key: key.into(),
            trusted_ca: trusted_ca.into(),
            ..Options::default()
        }
    }

    /// Uses a cluster key, and requires a certificate from the other side.
    pub fn with_cluster_key(mut self, issuance: Issuance) -> Options {
        if issuance.port == Port::Peer {
            // Each holder of the key can issue a certificate for any host, so a host name proves nothing between
            // members. A check would only fail behind NAT, or while DNS still has the old address of a member.
            self.skip_address = true;
            self.server_name = "localhost".into();
        }
        self.client_cert_auth = true;
        self.cluster_key = Some(issuance);
        self
    }

    /// True if neither a certificate, a key nor a cluster key is set.
    pub fn is_empty(&self) -> bool {
        self.cert_source().is_empty() && self.key.is_empty()
    }

    /// True if a listener accepts only clients with a trusted certificate.
    pub fn requires_certificate(&self) -> bool {
        self.client_cert_auth || !self.trusted_ca.is_empty()
    }

    /// True if a peer listener requires a certificate of the cluster key, or one with a pinned name.
    pub fn admits_only_members(&self) -> bool {
        let is_pinned = !self.allowed_cns.is_empty() || !self.allowed_hosts.is_empty();
        self.requires_certificate() && (is_pinned || self.cluster_key.is_some())
    }

    /// True if this peer listener also accepts certificates from a CA of the `clients`. Reads the files.
    pub fn shares_a_ca_with(&self, clients: &Options) -> bool {
        let [own, theirs] =
            [self, clients].map(|port| files::certificates(&port.trusted_ca).unwrap_or_default());
        !self.admits_only_members() && own.iter().any(|ca| theirs.contains(ca))
    }

    /// The file from which the server certificate is read or issued.
    pub fn cert_source(&self) -> &str {
        let issuance = self.cluster_key.as_ref();
        issuance.map_or(&self.cert, |issuance| &issuance.path)
    }

    /// True if a certificate was issued from the cluster key, and the period in which it is `fresh` does not include now.
    fn must_renew(&self, fresh: Option<&Range<SystemTime>>) -> bool {
        fresh.is_some_and(|fresh| !fresh.contains(&self.settings.now()))
    }

    fn check(&self) -> Result<(), String> {
        if !self.allowed_cns.is_empty() && !self.allowed_hosts.is_empty() {
            return Err(format!(
                "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[{}], hostnames=[{}])",
                self.allowed_cns.join(" "),
                self.allowed_hosts.join(" ")
            ));
        }

        if self.client_cert.is_empty() != self.client_key.is_empty() {
            return Err(format!(
                "ClientKeyFile and ClientCertFile must both be present or both absent: key: {}, cert: {}]",
                self.client_key, self.client_cert
            ));
        }
        Ok(())
    }

    fn rules(&self) -> Rules {
        Rules {
            common_names: self.allowed_cns.clone(),
            hosts: self.allowed_hosts.clone(),
            revoked: None,
        }
    }

    /// The certificate and key to present to servers: `client_cert` if it is set, otherwise `cert`.
    fn client_pair(&self) -> (&str, &str) {
        if self.client_cert.is_empty() {
            (self.cert_source(), &self.key)
        } else {
            (&self.client_cert, &self.client_key)
        }
    }
}
