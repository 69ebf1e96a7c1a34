//! The cluster key: one file from which all certificates of a cluster are issued.
//!
//! A line is `kv1:GENERATION:PEER:CLIENT`. The last two fields are the P-256 private keys of two CAs, as PKCS#8 in
//! base64url. Each port has its own CA, so that a client cannot act as a member. The first line signs, and all lines are
//! trusted. The generation shows which line is the newer one during a rotation.
//!
//! No CA certificate is stored. Its name, key identifier, serial number and dates depend only on the key. So two copies
//! differ only in their signatures, and either one verifies all certificates of that CA.

use std::cmp::Reverse;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use kv_interfaces::{Reason, reason};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::{PrivatePkcs8KeyDer, ServerName};

use super::files::Pair;
use super::verify::Trusted;
use super::{Settings, Summary, files};

#[cfg(test)]
#[cfg(target_os = "linux")] // macOS has only one loopback address.
mod tests;

const FORMAT: &str = "kv1";
const DAY: Duration = Duration::from_secs(24 * 3600);

/// The validity of a member's certificate. It is renewed after half of this time, which leaves 45 days to notice a key
/// file that has become unreadable.
const MEMBER_DAYS: u32 = 90;

/// The contents of a key file.
pub struct ClusterKey {
    /// Never empty.
    lines: Vec<Line>,
}

struct Line {
    generation: u64,
    peer: KeyPair,
    client: KeyPair,
}

/// Selects one of the two CAs of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    Peer,
    Client,
}

/// The files of a client, in PEM.
pub struct ClientFiles {
    pub cert: String,
    pub key: String,
    /// The client CAs of all lines.
    pub ca: String,
}

impl ClusterKey {
    /// Generates the key of a new cluster.
    pub fn generate() -> Result<ClusterKey, String> {
        let lines = vec![Line::generate(1)?];
        Ok(ClusterKey { lines })
    }

    /// Reads a key file. An error never quotes the file, because errors are logged.
    pub fn read(path: &str) -> Result<ClusterKey, Reason> {
        let bytes = files::read(path)?;
        let text = String::from_utf8_lossy(&bytes);
        let lines = text.split_whitespace().map(Line::parse);
        match lines.collect::<Option<Vec<Line>>>() {
            Some(lines) if !lines.is_empty() => Ok(ClusterKey { lines }),
            _ => Err(reason!(
                "{path} is not a cluster key file, or is damaged; copy it from a member, or run `kv cert init FILE` for a new cluster"
            )),
        }
    }

    /// Returns the contents of the file, which are secret.
    pub fn to_text(&self) -> String {
        self.lines.iter().map(Line::to_text).collect()
    }

    /// The first step of a rotation: adds a line that is trusted, but does not sign.
    pub fn add(&mut self) -> Result<(), String> {
        let [line] = &self.lines[..] else {
            return Err("a rotation is in progress; complete it with `kv cert rotate switch FILE` and `kv cert rotate finish FILE`".into());
        };
        let next = Line::generate(line.generation.saturating_add(1))?;
        self.lines.push(next);
        Ok(())
    }

    /// The second step: the newest line signs.
    pub fn switch(&mut self) -> Result<(), String> {
        self.check_rotating()?;
        self.lines.sort_by_key(|line| Reverse(line.generation));
        Ok(())
    }

    /// The last step: only the newest line is trusted.
    pub fn finish(&mut self) -> Result<(), String> {
        self.check_rotating()?;
        let signing = self.lines[0].generation;
        if self.lines.iter().any(|line| line.generation > signing) {
            return Err("the old key still signs; run `kv cert rotate switch FILE` first".into());
        }

        self.lines.truncate(1);
        Ok(())
    }

    fn check_rotating(&self) -> Result<(), String> {
        match self.lines.len() {
            1 => Err("no rotation is in progress; start one with `kv cert rotate add FILE`".into()),
            _ => Ok(()),
        }
    }

    /// Issues a certificate for the client `name` that is valid for `days`. With `hosts`, a proxy can also serve them.
    pub fn issue_client(
        &self,
        name: &str,
        is_user: bool,
        hosts: &[String],
        days: u32,
    ) -> Result<ClientFiles, String> {
        let (unit, user) = if is_user { ("", name) } else { (name, "") };
        let mut params = leaf(unit, user, SystemTime::now(), days);
        params.extended_key_usages = vec![ClientAuth];
        if let Some(host) = hosts
            .iter()
            .find(|host| ServerName::try_from(host.as_str()).is_err())
        {
            return Err(format!(
                "invalid --host {host:?}: expected a name or an IP address, without a scheme or port"
            ));
        }
        if !hosts.is_empty() {
            let named = CertificateParams::new(hosts).map_err(failure)?;
            params.subject_alt_names = named.subject_alt_names;
            params.extended_key_usages.push(ServerAuth);
        }

        let cas = self.cas(Port::Client)?;
        let key = new_key()?;
        let cert = params.signed_by(&key, &cas[0]).map_err(failure)?;
        Ok(ClientFiles {
            cert: cert.pem(),
            key: key.serialize_pem(),
            ca: cas.iter().map(CertifiedIssuer::pem).collect(),
        })
    }

    /// Returns the CAs of a port. The first one signs.
    fn cas(&self, port: Port) -> Result<Vec<CertifiedIssuer<'_, &KeyPair>>, String> {
        self.lines.iter().map(|line| line.ca(port)).collect()
    }
}

impl Line {
    fn generate(generation: u64) -> Result<Line, String> {
        Ok(Line {
            generation,
            peer: new_key()?,
            client: new_key()?,
        })
    }

    fn parse(text: &str) -> Option<Line> {
        let [FORMAT, generation, peer, client] = Vec::from_iter(text.split(':'))[..] else {
            return None;
        };

        let key = |text: &str| {
            let der = PrivatePkcs8KeyDer::from(BASE64_URL_SAFE_NO_PAD.decode(text).ok()?);
            KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ECDSA_P256_SHA256).ok()
        };
        Some(Line {
            generation: generation.parse().ok()?,
            peer: key(peer)?,
            client: key(client)?,
        })
    }

    fn to_text(&self) -> String {
        let encode = |key: &KeyPair| BASE64_URL_SAFE_NO_PAD.encode(key.serialized_der());
        let peer = encode(&self.peer);
        let client = encode(&self.client);
        format!("{FORMAT}:{}:{peer}:{client}\n", self.generation)
    }

    /// Derives the CA of a port. A change of its name or key identifier would invalidate all client certificates.
    fn ca(&self, port: Port) -> Result<CertifiedIssuer<'_, &KeyPair>, String> {
        let (role, key) = match port {
            Port::Peer => ("peer", &self.peer),
            Port::Client => ("client", &self.client),
        };

        let mut params = CertificateParams::default();
        // TLS libraries find an issuer by its name, so each key needs its own.
        let id = params.key_identifier(key);
        let id = kv_text::hex(&id[..8]);
        let name = format!("kv {role} CA {id}");

        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_before = rcgen::date_time_ymd(2000, 1, 1);
        params.not_after = rcgen::date_time_ymd(9999, 1, 1);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        CertifiedIssuer::self_signed(params, key).map_err(failure)
    }
}

/// Returns true if the file has only certificates that the client CA of a cluster key has signed, such as that CA itself.
pub fn is_from_client_ca(path: &str) -> bool {
    let certificates = files::certificates(path).unwrap_or_default();
    let is_own =
        |one| Summary::of(one).is_ok_and(|summary| summary.issuer.starts_with("kv client CA "));
    !certificates.is_empty() && certificates.chunks(1).all(is_own)
}

/// Returns true if the file `key` has the private key of the certificate in the file `cert`.
pub fn is_key_of(key: &str, cert: &str) -> bool {
    Pair::read(cert, key, &Settings::default().provider).is_ok()
}

/// How a member or a command issues its own certificate for one port.
#[derive(Clone, Debug)]
pub struct Issuance {
    /// The path of the key file.
    pub path: String,
    pub port: Port,
    /// The names and addresses in the certificate, in addition to those of localhost.
    pub hosts: Vec<String>,
    /// The user in the certificate. Empty for a member.
    pub user: &'static str,
}

/// A member's certificate for one port, and the CAs that it trusts there.
pub(crate) struct Issued {
    pub(crate) pair: Pair,
    pub(crate) trusted: Trusted,
    /// The certificate is renewed outside this period. An earlier time means that a wrong clock was corrected.
    pub(crate) fresh: Range<SystemTime>,
    /// The generations of the trusted keys. The first one signs.
    pub(crate) generations: Vec<u64>,
}

impl Issuance {
    /// For a command with `--cluster-key-file`. It acts as `root`, unless it `logs_in`. `None` if the path is empty.
    pub fn for_command(path: &str, logs_in: bool) -> Option<Issuance> {
        (!path.is_empty()).then(|| Issuance {
            path: path.into(),
            port: Port::Client,
            hosts: Vec::new(),
            user: if logs_in { "" } else { "root" },
        })
    }

    /// Reads the key file, and issues a certificate.
    pub(crate) fn issue(&self, settings: &Settings) -> Result<Issued, Reason> {
        let now = settings.now();
        let hosts = self.hosts.iter().map(|host| host.trim_end_matches('.'));
        // The host of a Unix socket is a file name, which may be invalid in a certificate.
        let hosts = hosts.filter(|host| ServerName::try_from(*host).is_ok());
        let hosts = hosts.chain(["localhost", "127.0.0.1", "::1"]);
        let named = CertificateParams::new(Vec::from_iter(hosts.map(String::from)));
        let mut params = leaf("key file", self.user, now, MEMBER_DAYS);
        params.subject_alt_names = named.map_err(failure)?.subject_alt_names;
        params.extended_key_usages = vec![ServerAuth, ClientAuth];

        let cluster_key = ClusterKey::read(&self.path)?;
        let cas = cluster_key.cas(self.port)?;
        let key = new_key()?;
        let cert = params.signed_by(&key, &cas[0]).map_err(failure)?;
        let secret = PrivatePkcs8KeyDer::from(key.serialize_der()).into();

        Ok(Issued {
            pair: Pair::new(vec![cert.into()], secret, &settings.provider)?,
            trusted: Trusted::of(cas.iter().map(|ca| ca.der().clone()).collect())?,
            generations: cluster_key
                .lines
                .iter()
                .map(|line| line.generation)
                .collect(),
            fresh: now..now + DAY * MEMBER_DAYS / 2,
        })
    }
}

/// Returns what the certificates of members and clients share. They are valid from yesterday, because clocks differ.
/// Members track expiry by subject, so the `unit` separates certificates with the same user.
fn leaf(unit: &str, user: &str, now: SystemTime, days: u32) -> CertificateParams {
    let mut params = CertificateParams::default();

    // Some TLS libraries reject an empty subject.
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "kv");
    for (kind, name) in [
        (DnType::OrganizationalUnitName, unit),
        (DnType::CommonName, user),
    ] {
        if !name.is_empty() {
            params.distinguished_name.push(kind, name);
        }
    }

    // A machine without a clock starts in 1970, and an earlier date would be malformed.
    params.not_before = (now - DAY).max(SystemTime::UNIX_EPOCH).into();
    params.not_after = (now + DAY * days).into();
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    params
}

fn new_key() -> Result<KeyPair, String> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failure)
}

fn failure(error: rcgen::Error) -> String {
    format!("cannot create a key or a certificate: {error}")
}
