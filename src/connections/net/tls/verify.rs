//! Certificate verification: the chain of trust, allowed names, and revocation.
//!
//! webpki finds a path to a trusted CA. It checks the signatures and the name constraints. Below the trusted CA, it also
//! checks dates, basic constraints and extended key usages. Go checks more, so every path must pass [`check_path`]:
//!
//! - The dates, basic constraints, path length and extended key usage of the trusted certificate.
//! - The key usage of each CA. Like Go, kv ignores that of the leaf.
//! - Critical extensions that Go does not evaluate, including names and name constraints of unknown kinds.
//! - Policies below the trusted certificate. kv evaluates none, so it rejects a path whose validity depends on them.
//! - The encoding of these restrictions, and of the leaf's subject.
//!
//! [`Rules`] has the checks that etcd adds to those of Go.
//!
//! kv also accepts three cases that Go accepts and webpki does not:
//!
//! - A certificate that is itself in the trusted file, even if it is marked as a CA, like those of `--auto-tls`.
//! - A wildcard before a single label.
//! - A client certificate of X.509 version 1: see [`Version1`].

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use std::{iter, ptr, slice};

use kv_interfaces::{Reason, reason};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use x509_parser::prelude::{GeneralName, ParsedExtension, X509Certificate, X509Extension};
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::errors::{RevokedSerial, from_webpki, violation};
use super::files::Revoked;
use super::settings::Settings;
use super::version_1::Version1;
use super::{address, files, subject};

type Certificate<'a> = CertificateDer<'a>;

/// The OID 2.5.29.32.0.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 32, 0];

/// The trusted CAs and the directly trusted certificates.
#[derive(Debug)]
pub(crate) struct Trusted {
    /// The certificates that may sign others.
    signers: Vec<Certificate<'static>>,
    /// The `signers` in webpki's form, in the same order.
    anchors: RootCertStore,
    /// The subjects of all certificates. A client selects its certificate by them.
    subjects: Vec<DistinguishedName>,
    pub(super) certificates: Vec<Certificate<'static>>,
}

impl Trusted {
    /// Reads the certificates in a file, or those of the system if `path` is empty.
    pub(crate) fn read(path: &str) -> Result<Trusted, Reason> {
        if path.is_empty() {
            return Ok(Trusted::system());
        }
        Trusted::of(files::certificates(path)?).map_err(|reason| reason!("{path}: {reason}"))
    }

    pub(crate) fn of(certificates: Vec<Certificate<'static>>) -> Result<Trusted, String> {
        let mut all = RootCertStore::empty();
        for (certificate, number) in certificates.iter().zip(1..) {
            let added = all.add(certificate.clone());
            added.map_err(|error| {
                format!("x509: cannot use certificate {number} ({error}); remove or replace it")
            })?;
        }
        Ok(Trusted::new(certificates, &all))
    }

    /// Trusts the system's certificates. If the system has none, nothing is trusted.
    fn system() -> Trusted {
        let certificates = rustls_native_certs::load_native_certs().certs;
        let mut all = RootCertStore::empty();
        all.add_parsable_certificates(certificates.iter().cloned());
        Trusted::new(certificates, &all)
    }

    fn new(certificates: Vec<Certificate<'static>>, all: &RootCertStore) -> Trusted {
        let mut signers = Vec::new();
        let mut anchors = RootCertStore::empty();
        for certificate in &certificates {
            let is_signer = parse(certificate).is_ok_and(|parsed| may_sign(&parsed));
            if is_signer && anchors.add(certificate.clone()).is_ok() {
                signers.push(certificate.clone());
            }
        }

        Trusted {
            signers,
            anchors,
            subjects: all.subjects(),
            certificates,
        }
    }

    /// Fails unless a path that passes [`check_path`] leads from the leaf to a trusted certificate.
    fn verify(&self, chain: &Chain<'_>) -> Result<(), Error> {
        let leaf = parse(chain.leaf)?;
        if self.certificates.contains(chain.leaf) {
            return check_path(&[&leaf], chain.side, chain.now);
        }

        // webpki would only report that a self-signed certificate is marked as a CA.
        if leaf.is_ca() && is_self_issued(&leaf) {
            return Err(CertificateError::UnknownIssuer.into());
        }

        if matches!(chain.side, Side::Client)
            && let Some(client) = Version1::parse(chain.leaf, chain.provider)
        {
            return client.verify(&self.signers, chain.others, chain.now);
        }
        self.find_path(&leaf, chain)
    }

    fn find_path(&self, leaf: &X509Certificate<'_>, chain: &Chain<'_>) -> Result<(), Error> {
        // After a rejected path, webpki tries the next one. Its error type cannot hold the reason.
        let rejection = Cell::new(None);
        let check = |path: &webpki::VerifiedPath<'_>| {
            self.check_candidate(leaf, path, chain).map_err(|error| {
                rejection.set(Some(error));
                webpki::Error::UnknownIssuer
            })
        };
        let usage = match chain.side {
            Side::Client => webpki::KeyUsage::client_auth(),
            Side::Server => webpki::KeyUsage::server_auth(),
        };

        let algorithms = chain.provider.signature_verification_algorithms.all;
        let start = webpki::EndEntityCert::try_from(chain.leaf).map_err(from_webpki)?;
        let found = start.verify_for_usage(
            algorithms,
            &self.anchors.roots,
            chain.others,
            chain.now,
            usage,
            None,
            Some(&check),
        );
        match found {
            Ok(_) => Ok(()),
            Err(error) => Err(rejection.take().unwrap_or_else(|| from_webpki(error))),
        }
    }

    fn check_candidate(
        &self,
        leaf: &X509Certificate<'_>,
        candidate: &webpki::VerifiedPath<'_>,
        chain: &Chain<'_>,
    ) -> Result<(), Error> {
        // Compare addresses, because the anchor of a renewed CA equals that of the expired one.
        let mut anchors = self.anchors.roots.iter();
        let index = anchors.position(|anchor| ptr::eq(anchor, candidate.anchor()));
        let root = &self.signers[index.ok_or(CertificateError::UnknownIssuer)?];

        let intermediates =
            Vec::from_iter(candidate.intermediate_certificates().map(|ca| ca.der()));
        let issuers = intermediates.iter().chain([root]).map(parse);
        let issuers = issuers.collect::<Result<Vec<_>, _>>()?;
        let path = Vec::from_iter(iter::once(leaf).chain(&issuers));
        check_path(&path, chain.side, chain.now)
    }
}

/// The certificates that the other side has sent in a handshake.
struct Chain<'a> {
    leaf: &'a Certificate<'a>,
    others: &'a [Certificate<'a>],
    side: Side,
    now: UnixTime,
    provider: &'a CryptoProvider,
}

/// Checks the restrictions of each certificate in a path, which starts with the leaf and ends with a trusted certificate.
pub(super) fn check_path(
    path: &[&X509Certificate<'_>],
    side: Side,
    now: UnixTime,
) -> Result<(), Error> {
    for (below, certificate) in path.iter().enumerate() {
        check_time(certificate, now)?;
        if !side.may_use(certificate) {
            return Err(CertificateError::InvalidPurpose.into());
        }

        let is_trusted = below + 1 == path.len();
        check_position(certificate, below, is_trusted)?;
    }
    Ok(())
}

/// Fails unless the certificate may have this number of others `below` it in a path. The leaf has none.
fn check_position(
    certificate: &X509Certificate<'_>,
    below: usize,
    is_trusted: bool,
) -> Result<(), Error> {
    let reason = if below == 0
        && let Err(reason) = subject::common_name(certificate)
    {
        reason
    } else if below > 0 && !may_sign(certificate) {
        "certificate may not sign others; use a CA whose key usage has keyCertSign"
    } else if below.saturating_sub(1) > max_intermediates(certificate) {
        "too many intermediates for path length constraint; use a shorter chain"
    } else if !certificate.extensions().iter().all(is_supported) {
        "certificate has a malformed restriction or an unsupported critical extension; create a new one without it"
    } else if !is_trusted && depends_on_policies(certificate, below) {
        "certificate requires a policy or maps anyPolicy, which kv does not evaluate; create a new one without that"
    } else {
        return Ok(());
    };
    Err(violation(certificate.subject().to_string(), reason))
}

/// Returns the path length limit of a CA: how many other CAs may be between it and a leaf.
fn max_intermediates(ca: &X509Certificate<'_>) -> usize {
    let constraints = ca.basic_constraints().ok().flatten();
    let limit = constraints.and_then(|constraints| constraints.value.path_len_constraint);
    limit.map_or(usize::MAX, |limit| limit as usize)
}

#[derive(Clone, Copy)]
pub(super) enum Side {
    Client,
    Server,
}

impl Side {
    /// A member uses its peer certificate on both sides.
    pub(super) const BOTH: &[Side] = &[Side::Client, Side::Server];

    /// Returns true unless the extended key usage of the certificate excludes this side.
    fn may_use(self, certificate: &X509Certificate<'_>) -> bool {
        let Ok(usage) = certificate.extended_key_usage() else {
            return false;
        };
        usage.is_none_or(|usage| match self {
            Side::Client => usage.value.any || usage.value.client_auth,
            Side::Server => usage.value.any || usage.value.server_auth,
        })
    }

    /// Returns true if only `anyExtendedKeyUsage` permits this side to use the certificate.
    fn needs_any_usage(self, certificate: &X509Certificate<'_>) -> bool {
        let usage = certificate.extended_key_usage().ok().flatten();
        usage.is_some_and(|usage| match self {
            Side::Client => usage.value.any && !usage.value.client_auth,
            Side::Server => usage.value.any && !usage.value.server_auth,
        })
    }
}

fn parse<'a>(certificate: &'a Certificate<'_>) -> Result<X509Certificate<'a>, Error> {
    files::parse(certificate).map_err(|_| CertificateError::BadEncoding.into())
}

fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    certificate.subject().as_raw() == certificate.issuer().as_raw()
}

/// Returns the error if kv accepts a certificate chain neither from a client nor from a server.
///
/// Without `trusted` certificates, an unknown issuer and the dates are no errors, and a self-signed certificate is
/// assumed to be trusted.
pub(crate) fn objection(chain: &[Certificate<'_>], trusted: &[Certificate<'_>]) -> Option<Error> {
    let (leaf, others) = chain.split_first()?;
    match trusted {
        [] => check_without_ca(leaf, others).err(),
        _ => check_either_side(leaf, others, trusted).err(),
    }
}

/// Returns an error if Go accepts a chain from one of `sides` only for `anyExtendedKeyUsage`, which webpki ignores.
/// [`objection`] misses that if kv accepts the chain from the other side.
pub(super) fn ignored_usage(
    chain: &[Certificate<'_>],
    trusted: &[Certificate<'_>],
    sides: &[Side],
) -> Option<Error> {
    let leaf = parse(chain.first()?).ok()?;
    let sides = sides.iter().filter(|side| side.may_use(&leaf));

    // The usage of a trusted certificate is checked by Go's rule. Without `trusted`, a root is assumed to be one.
    let is_assumed =
        |ca: &X509Certificate<'_>| trusted.is_empty() && ca.is_ca() && is_self_issued(ca);
    let untrusted = chain.iter().filter(|sent| !trusted.contains(sent));
    let mut untrusted = untrusted.flat_map(parse).filter(|sent| !is_assumed(sent));
    let found = untrusted.find(|sent| sides.clone().any(|side| side.needs_any_usage(sent)))?;

    let reason = "kv ignores anyExtendedKeyUsage, so the certificate works only for the usages that it names; \
                  a client needs clientAuth, a server serverAuth, and a peer both";
    Some(violation(found.subject().to_string(), reason))
}

fn check_either_side(
    leaf: &Certificate<'_>,
    others: &[Certificate<'_>],
    trusted: &[Certificate<'_>],
) -> Result<(), Error> {
    let certificates = trusted.iter().map(|ca| ca.clone().into_owned());
    let trusted = Trusted::new(certificates.collect(), &RootCertStore::empty());
    let provider = &Settings::default().provider;
    let now = UnixTime::now();
    let verify = |side| {
        trusted.verify(&Chain {
            leaf,
            others,
            side,
            now,
            provider,
        })
    };

    if Version1::parse(leaf, provider).is_some() {
        return verify(Side::Client);
    }

    // A handshake needs this even for a directly trusted certificate.
    ParsedCertificate::try_from(leaf)?;
    match verify(Side::Server) {
        Err(Error::InvalidCertificate(CertificateError::InvalidPurpose)) => verify(Side::Client),
        server => server.or_else(|error| verify(Side::Client).or(Err(error))),
    }
}

fn check_without_ca(leaf: &Certificate<'_>, others: &[Certificate<'_>]) -> Result<(), Error> {
    use CertificateError::*;
    if Version1::parse(leaf, &Settings::default().provider).is_some() {
        return check_position(&parse(leaf)?, 0, false);
    }

    // webpki reports no incomplete path, so follow the names of the issuers.
    let mut top = leaf;
    for below in 0..=others.len() {
        let parsed = parse(top)?;
        let is_root = is_self_issued(&parsed);
        check_position(&parsed, below, is_root)?;

        let issuer = parsed.issuer().as_raw();
        let is_issuer =
            |ca: &&Certificate<'_>| parse(ca).is_ok_and(|ca| ca.subject().as_raw() == issuer);
        match others.iter().find(is_issuer) {
            Some(ca) if !is_root => top = ca,
            _ => break,
        }
    }

    // webpki checks the top certificate only if it is not trusted, and name constraints only if it is.
    for trusted in [&[], slice::from_ref(top)] {
        match check_either_side(leaf, others, trusted) {
            Err(Error::InvalidCertificate(
                UnknownIssuer | BadSignature | ExpiredContext { .. } | NotValidYetContext { .. },
            )) => {}
            checked => checked?,
        }
    }
    Ok(())
}

/// Returns true if a certificate may sign others. Without this check, a client could sign a certificate for `root`.
fn may_sign(certificate: &X509Certificate<'_>) -> bool {
    // Older versions have no extensions, so they count as CAs. webpki accepts them only in the trusted file.
    let is_ca = certificate.version() != X509Version::V3 || certificate.is_ca();
    let usage = certificate.key_usage();
    is_ca && usage.is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
}

/// Returns false for a malformed restriction, and for a critical extension that Go does not evaluate.
fn is_supported(extension: &X509Extension<'_>) -> bool {
    use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
    let is_known =
        |name: &GeneralName<'_>| matches!(name, DNSName(_) | IPAddress(_) | RFC822Name(_) | URI(_));

    // The first two bytes of each OID encode 2.5.29.
    let is_evaluated = match (extension.oid.as_bytes(), extension.parsed_extension()) {
        (_, ParsedExtension::SubjectAlternativeName(names)) => {
            names.general_names.iter().any(is_known)
        }
        (_, ParsedExtension::NameConstraints(constraints)) => {
            let lists = [
                &constraints.permitted_subtrees,
                &constraints.excluded_subtrees,
            ];
            if lists.iter().all(|list| list.is_none()) {
                return false;
            }
            let mut subtrees = lists.into_iter().flatten().flatten();
            subtrees.all(|subtree| is_known(&subtree.base))
        }
        // Usages, names, constraints and policy mappings.
        ([0x55, 0x1d, 15 | 17 | 19 | 30 | 33 | 36 | 37 | 54], parsed) => {
            return parsed.error().is_none();
        }
        // CRL addresses and policies restrict nothing.
        ([0x55, 0x1d, 31 | 32], _) => true,
        _ => false,
    };
    is_evaluated || !extension.critical
}

/// Returns true if Go may reject a path for its policies, because of a certificate with this number of others `below` it.
fn depends_on_policies(certificate: &X509Certificate<'_>, below: usize) -> bool {
    let mut extensions = certificate.extensions().iter();
    extensions.any(|extension| match extension.parsed_extension() {
        ParsedExtension::PolicyConstraints(constraints) => {
            let exempt = constraints.require_explicit_policy;
            exempt.is_some_and(|exempt| exempt as usize <= below)
        }
        ParsedExtension::PolicyMappings(list) if below > 0 => list.mappings.iter().any(|mapping| {
            mapping.issuer_domain_policy.as_bytes() == ANY_POLICY
                || mapping.subject_domain_policy.as_bytes() == ANY_POLICY
        }),
        _ => false,
    })
}

/// Rejects a certificate that is not valid yet or has expired.
pub(crate) fn check_time(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), Error> {
    let unix = |time: ASN1Time| {
        let seconds = u64::try_from(time.timestamp()).unwrap_or_default();
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    };
    let validity = certificate.validity();
    let (not_before, not_after) = (unix(validity.not_before), unix(validity.not_after));

    let error = match now {
        time if time < not_before => CertificateError::NotValidYetContext { time, not_before },
        time if time > not_after => CertificateError::ExpiredContext { time, not_after },
        _ => return Ok(()),
    };
    Err(error.into())
}

/// Rejects a certificate that is not for the host `name`.
pub(crate) fn check_name(leaf: &Certificate<'_>, name: &ServerName<'_>) -> Result<(), Error> {
    let verified = verify_server_name(&ParsedCertificate::try_from(leaf)?, name);
    // A handshake removes the final dot of a host name.
    let is_named = |host: &str| address::names_host(leaf, host.trim_end_matches('.'));
    match (verified, name) {
        // webpki ignores a wildcard before a single label, such as `*.etcd`.
        (Err(_), ServerName::DnsName(host)) if is_named(host.as_ref()) => Ok(()),
        // webpki lists the certificate's names only in their `Debug` format.
        (
            Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext {
                expected,
                ..
            })),
            _,
        ) => {
            let presented = address::listed_names(leaf);
            Err(CertificateError::NotValidForNameContext {
                expected,
                presented,
            }
            .into())
        }
        (verified, _) => verified,
    }
}

/// Additional requirements for a valid certificate. Empty lists allow every name.
#[derive(Debug, Default)]
pub(crate) struct Rules {
    pub(crate) common_names: Vec<String>,
    pub(crate) hosts: Vec<String>,
    pub(crate) revoked: Option<Revoked>,
}

impl Rules {
    fn check(&self, leaf: &Certificate<'_>, others: &[Certificate<'_>]) -> Result<(), Error> {
        self.check_names(leaf)?;
        let Some(revoked) = &self.revoked else {
            return Ok(());
        };

        for certificate in iter::once(leaf).chain(others) {
            if let Some(serial) = revoked.find(&parse(certificate)?) {
                let reason = RevokedSerial(serial.to_string());
                return Err(CertificateError::Other(OtherError(Arc::new(reason))).into());
            }
        }
        Ok(())
    }

    fn check_names(&self, leaf: &Certificate<'_>) -> Result<(), Error> {
        let is_named = match (&self.common_names[..], &self.hosts[..]) {
            ([], []) => true,
            ([], hosts) => hosts.iter().any(|host| address::names_host(leaf, host)),
            (names, _) => {
                subject::common_name(&parse(leaf)?).is_ok_and(|name| names.contains(&name))
            }
        };

        if is_named {
            Ok(())
        } else {
            Err(CertificateError::NotValidForName.into())
        }
    }

    fn is_empty(&self) -> bool {
        self.common_names.is_empty() && self.hosts.is_empty()
    }
}

/// Verifies client certificates.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    trusted: Trusted,
    rules: Rules,
    provider: Arc<CryptoProvider>,
}

impl ClientVerifier {
    pub(crate) fn new(
        trusted: Trusted,
        rules: Rules,
        provider: Arc<CryptoProvider>,
    ) -> ClientVerifier {
        ClientVerifier {
            trusted,
            rules,
            provider,
        }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.trusted.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &Certificate<'_>,
        others: &[Certificate<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.trusted.verify(&Chain {
            leaf,
            others,
            side: Side::Client,
            now,
            provider: &self.provider,
        })?;

        self.rules.check(leaf, others)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &Certificate<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        match Version1::parse(certificate, &self.provider) {
            Some(leaf) => leaf.verify_tls12_signature(message, signed),
            None => verify_tls12_signature(message, certificate, signed, algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &Certificate<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        match Version1::parse(certificate, &self.provider) {
            Some(leaf) => leaf.verify_tls13_signature(message, signed),
            None => verify_tls13_signature(message, certificate, signed, algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// Verifies server certificates. Without `trusted`, accepts any certificate unless the rules restrict names.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    trusted: Option<Trusted>,
    rules: Rules,
    provider: Arc<CryptoProvider>,
}

impl ServerVerifier {
    pub(crate) fn new(
        trusted: Option<Trusted>,
        rules: Rules,
        provider: Arc<CryptoProvider>,
    ) -> ServerVerifier {
        ServerVerifier {
            trusted,
            rules,
            provider,
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &Certificate<'_>,
        others: &[Certificate<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let trusted = match &self.trusted {
            Some(trusted) => trusted,
            None if self.rules.is_empty() => return Ok(ServerCertVerified::assertion()),
            // Certificate verification is off, but only certain names are allowed. As in etcd, every certificate is
            // then rejected.
            None => return Err(CertificateError::NotValidForName.into()),
        };

        trusted.verify(&Chain {
            leaf,
            others,
            side: Side::Server,
            now,
            provider: &self.provider,
        })?;

        check_name(leaf, name)?;
        self.rules.check(leaf, others)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &Certificate<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &Certificate<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::KeyUsagePurpose::{DigitalSignature, KeyCertSign};
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    fn named(name: &str) -> (CertificateParams, KeyPair) {
        let mut params = CertificateParams::new(vec!["host.etcd".to_string()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        (params, KeyPair::generate().unwrap())
    }

    /// Returns whether `leaf` is accepted from a client, and from a server.
    fn accepted(
        trusted: &[Certificate<'static>],
        leaf: &Certificate<'_>,
        others: &[Certificate<'_>],
    ) -> (bool, bool) {
        let trusted = || Trusted::new(trusted.to_vec(), &RootCertStore::empty());
        let (provider, now) = (Settings::default().provider, UnixTime::now());
        let clients = ClientVerifier::new(trusted(), Rules::default(), provider.clone());
        let servers = ServerVerifier::new(Some(trusted()), Rules::default(), provider);
        let host = ServerName::try_from("host.etcd").unwrap();
        let client = clients.verify_client_cert(leaf, others, now);
        let server = servers.verify_server_cert(leaf, others, &host, &[], now);
        (client.is_ok(), server.is_ok())
    }

    #[test]
    fn trusted_certificate_signs_others_only_if_it_is_a_ca() {
        let ca = || IsCa::Ca(BasicConstraints::Unconstrained);
        for (is_ca, usages, is_accepted) in [
            (IsCa::NoCa, vec![], false),
            (IsCa::ExplicitNoCa, vec![KeyCertSign], false),
            (ca(), vec![DigitalSignature], false),
            (ca(), vec![KeyCertSign], true),
            (ca(), vec![], true),
        ] {
            let (mut params, key) = named("alice");
            (params.is_ca, params.key_usages) = (is_ca, usages);
            let own = params.self_signed(&key).unwrap().der().clone();
            let issuer = Issuer::new(params, key);
            let (params, key) = named("root");
            let signed = params.signed_by(&key, &issuer).unwrap().der().clone();

            let trusted = [own.clone()];
            for (leaf, expected) in [(&own, true), (&signed, is_accepted)] {
                assert_eq!(accepted(&trusted, leaf, &[]), (expected, expected));
            }
        }
    }

    #[test]
    fn intermediate_is_found_after_a_bundle_of_other_certificates() {
        let (mut params, key) = named("ca");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = params.self_signed(&key).unwrap().der().clone();
        let issuer = Issuer::new(params, key);
        let (mut params, key) = named("intermediate");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let intermediate = params.signed_by(&key, &issuer).unwrap().der().clone();
        let issuer = Issuer::new(params, key);
        let (params, key) = named("alice");
        let leaf = params.signed_by(&key, &issuer).unwrap().der().clone();

        let mut others = vec![ca.clone(); 10];
        others.push(intermediate);
        assert_eq!(accepted(&[ca], &leaf, &others), (true, true));
    }

    #[test]
    fn path_length_limit_of_a_trusted_ca_applies() {
        for (limit, expected) in [(0, false), (1, true)] {
            let (mut params, key) = named("ca");
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(limit));
            let trusted = [params.self_signed(&key).unwrap().der().clone()];
            let ca = Issuer::new(params, key);

            let (mut params, key) = named("intermediate");
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let others = [
                trusted[0].clone(),
                params.signed_by(&key, &ca).unwrap().der().clone(),
            ];
            let intermediate = Issuer::new(params, key);

            let (params, key) = named("alice");
            for (issuer, expected) in [(&ca, true), (&intermediate, expected)] {
                let leaf = params.signed_by(&key, issuer).unwrap();
                assert_eq!(
                    accepted(&trusted, leaf.der(), &others),
                    (expected, expected)
                );
            }
        }
    }

    #[test]
    fn certificates_of_an_expired_ca_are_rejected() {
        let [(expired, old), (valid, new)] = [2001, 4000].map(|year| {
            let (mut params, key) = named(&format!("ca until {year}"));
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            let ca = params.self_signed(&key).unwrap().der().clone();
            let issuer = Issuer::new(params, key);
            let (params, key) = named("alice");
            (ca, params.signed_by(&key, &issuer).unwrap().der().clone())
        });
        let trusted = [expired, valid];
        for (leaf, expected) in [(&old, false), (&new, true)] {
            assert_eq!(accepted(&trusted, leaf, &[]), (expected, expected));
        }
    }

    #[test]
    fn wildcard_matches_exactly_one_label() {
        let key = KeyPair::generate().unwrap();
        for (pattern, host, matches) in [
            ("*.etcd", "etcd-0.etcd", true),
            ("*.etcd", "A.ETCD", true),
            ("*.etcd", "etcd", false),
            ("*.etcd", "a.b.etcd", false),
            ("*.etcd", "a.etcd.example", false),
            ("*.etcd.", "a.etcd", false),
            ("a.etcd.", "a.etcd", false),
            ("*.etcd.", "a.etcd.", false),
            ("*etcd", "my-etcd", false),
            ("*", "etcd", false),
            ("*.0.0.1", "127.0.0.1", false),
        ] {
            let params = CertificateParams::new([pattern.to_string()]).unwrap();
            let leaf = params.self_signed(&key).unwrap();
            let checked = check_name(leaf.der(), &ServerName::try_from(host).unwrap());
            assert_eq!(checked.is_ok(), matches, "{pattern} {host}");
        }
    }

    #[test]
    fn each_allowed_host_name_applies_as_in_etcd() {
        let key = KeyPair::generate().unwrap();
        for (name, allowed, matches) in [
            ("*.etcd.test", "*.ETCD.test", true),
            ("*.etcd.test", "a.etcd.test.", true),
            ("*.etcd.test", "a.b.etcd.test", false),
            ("*.etcd.test", "a*.etcd.test", false),
            ("a.etcd.test", "*.etcd.test", false),
            ("etcd.2", "etcd.2", true),
            ("etcd.", "etcd.", true),
            ("etcd.", "etcd", false),
            ("::1", "[::1]", true),
            ("127.0.0.1", "::ffff:127.0.0.1", true),
            ("*.0.0.1", "127.0.0.1", false),
            ("", "", false),
        ] {
            let params = CertificateParams::new([name.to_string()]).unwrap();
            let leaf = params.self_signed(&key).unwrap();
            let rules = Rules {
                hosts: vec!["other".into(), allowed.into()],
                ..Rules::default()
            };
            let checked = rules.check_names(leaf.der());
            assert_eq!(checked.is_ok(), matches, "{name} {allowed}");
        }
    }

    #[test]
    fn short_wildcard_does_not_escape_name_constraints() {
        let subtree = |name: &str| vec![rcgen::GeneralSubtree::DnsName(name.into())];
        for (permitted_subtrees, excluded_subtrees, expected) in [
            (vec![], vec![], true),
            // Go accepts this one.
            (subtree("etcd"), vec![], false),
            (subtree("example"), vec![], false),
            (vec![], subtree("etcd"), false),
            (vec![], subtree("host.etcd"), false),
        ] {
            let (mut params, key) = named("ca");
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.name_constraints = Some(rcgen::NameConstraints {
                permitted_subtrees,
                excluded_subtrees,
            });
            let ca = params.self_signed(&key).unwrap().der().clone();
            let issuer = Issuer::new(params, key);

            let params = CertificateParams::new(["*.etcd".to_string()]).unwrap();
            let leaf = params
                .signed_by(&KeyPair::generate().unwrap(), &issuer)
                .unwrap();
            assert_eq!(accepted(&[ca], leaf.der(), &[]), (expected, expected));
        }
    }

    type Change = fn(&mut CertificateParams);

    /// Returns a leaf, two intermediates and their root. Changes the certificate at `position`.
    fn path_with(position: usize, change: Change) -> Vec<Certificate<'static>> {
        let mut path = Vec::new();
        let mut issuer = None;
        for level in (0..4).rev() {
            let (mut params, key) = named(&format!("level {level}"));
            if level > 0 {
                params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            }
            if level == position {
                change(&mut params);
            }

            let certificate = match &issuer {
                Some(issuer) => params.signed_by(&key, issuer),
                None => params.self_signed(&key),
            };
            path.insert(0, certificate.unwrap().into());
            issuer = Some(Issuer::new(params, key));
        }
        path
    }

    /// Adds the extension 2.5.29.`number`. Its value is a sequence with this `content`.
    fn add(params: &mut CertificateParams, number: u64, content: &[u8]) {
        let value = [&[0x30, content.len() as u8], content].concat();
        let extension = rcgen::CustomExtension::from_oid_content(&[2, 5, 29, number], value);
        params.custom_extensions.push(extension);
    }

    fn add_critical(params: &mut CertificateParams, number: u64, content: &[u8]) {
        add(params, number, content);
        params.custom_extensions[0].set_criticality(true);
    }

    fn limit_path(params: &mut CertificateParams, limit: u8) {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(limit));
    }

    #[test]
    fn each_restriction_applies_at_each_position_of_a_path() {
        use rcgen::ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
        use rcgen::date_time_ymd;

        const OTHER_NAME: &[u8] = b"\xa0\x0b\x30\x09\xa0\x07\x06\x01\x2a\xa0\x02\x05\x00";

        // The letters stand for a change of the leaf, of each intermediate, of the root, and of a directly trusted leaf.
        // The leaf is then accepted from (b)oth sides, a (c)lient, a (s)erver, or (-) neither.
        #[rustfmt::skip]
        let cases: &[(&str, &str, Change)] = &[
            ("bbbbb", "no restriction", |_| {}),
            ("-----", "expired", |cert| cert.not_after = date_time_ymd(2001, 1, 1)),
            ("-----", "not yet valid", |cert| cert.not_before = date_time_ymd(3000, 1, 1)),
            ("b---b", "no basic constraints", |cert| cert.is_ca = IsCa::NoCa),
            ("b---b", "no CA", |cert| cert.is_ca = IsCa::ExplicitNoCa),
            ("-b--b", "path length 0", |cert| limit_path(cert, 0)),
            ("-bb-b", "path length 1", |cert| limit_path(cert, 1)),
            ("-bbbb", "path length 2", |cert| limit_path(cert, 2)),
            ("bbbbb", "may sign", |cert| cert.key_usages = vec![KeyCertSign]),
            ("b---b", "may not sign", |cert| cert.key_usages = vec![DigitalSignature]),
            ("-----", "malformed key usage", |cert| add(cert, 15, b"")),
            ("ccccc", "for clients", |cert| cert.extended_key_usages = vec![ClientAuth]),
            ("sssss", "for servers", |cert| cert.extended_key_usages = vec![ServerAuth]),
            ("---bb", "for any usage", |cert| cert.extended_key_usages = vec![Any]),
            ("-----", "malformed extended usage", |cert| add(cert, 37, b"\x05\x00")),
            ("bbbbb", "permits the domain", |cert| add_critical(cert, 30, b"\xa0\x08\x30\x06\x82\x04etcd")),
            ("b---b", "permits another domain", |cert| add(cert, 30, b"\xa0\x08\x30\x06\x82\x04test")),
            ("b---b", "excludes the domain", |cert| add(cert, 30, b"\xa1\x08\x30\x06\x82\x04etcd")),
            ("-----", "permits nothing", |cert| add(cert, 30, b"\xa0\x00")),
            ("bbbbb", "constrains otherName", |cert| add(cert, 30, OTHER_NAME)),
            ("-----", "constrains otherName, critical", |cert| add_critical(cert, 30, OTHER_NAME)),
            ("bbbbb", "has a policy", |cert| add(cert, 32, b"\x30\x03\x06\x01\x2a")),
            ("---bb", "requires a policy", |cert| add(cert, 36, b"\x80\x01\x00")),
            ("bb-bb", "requires a policy after 2", |cert| add(cert, 36, b"\x80\x01\x02")),
            ("-----", "malformed policy constraint", |cert| add(cert, 36, b"\x80\x05")),
            ("bbbbb", "inhibits mappings", |cert| add(cert, 36, b"\x81\x01\x00")),
            ("bbbbb", "maps a policy", |cert| add(cert, 33, b"\x30\x06\x06\x01\x2a\x06\x01\x2b")),
            ("b--bb", "maps anyPolicy", |cert| add(cert, 33, b"\x30\x09\x06\x01\x2a\x06\x04\x55\x1d\x20\x00")),
            ("bbbbb", "unknown extension", |cert| add(cert, 99, b"")),
            ("-----", "unknown extension, critical", |cert| add_critical(cert, 99, b"")),
            ("-----", "unknown kind of name, critical", |cert| {
                cert.subject_alt_names.clear();
                add_critical(cert, 17, b"\x88\x01\x2a");
            }),
            ("-bbb-", "unsupported string type", |cert| {
                let name = rcgen::DnValue::UniversalString("root".try_into().unwrap());
                cert.distinguished_name.push(DnType::CommonName, name);
            }),
        ];

        for &(expected, name, change) in cases {
            let letters = [(0, 3), (1, 3), (2, 3), (3, 3), (0, 0)].map(|(changed, trusted)| {
                let path = path_with(changed, change);
                let trusted = &path[trusted..=trusted];
                let letter = match accepted(trusted, &path[0], &path[1..]) {
                    (true, true) => 'b',
                    (true, false) => 'c',
                    (false, true) => 's',
                    (false, false) => '-',
                };

                assert_eq!(objection(&path, trusted).is_some(), letter == '-', "{name}");
                letter
            });
            assert_eq!(String::from_iter(letters), expected, "{name}");
        }
    }

    #[test]
    fn restriction_of_an_intermediate_is_reported_without_the_root() {
        let cases: [(Change, &str); 3] = [
            (|ca| ca.key_usages = vec![DigitalSignature], "may not sign"),
            (|ca| add(ca, 36, b"\x80\x01\x00"), "requires a policy"),
            (
                |ca| add(ca, 30, b"\xa1\x04\x30\x02\x82\x00"),
                "NameConstraint",
            ),
        ];
        for (change, reason) in cases {
            let error = objection(&path_with(2, change)[..3], &[]).expect(reason);
            assert!(error.to_string().contains(reason), "{error}");
        }

        assert_eq!(objection(&path_with(2, |_| {})[..3], &[]), None);
    }

    #[test]
    fn any_usage_in_place_of_one_side_is_reported_exactly_if_a_peer_would_fail() {
        use rcgen::ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};

        let changes: [Change; 3] = [
            |cert| cert.extended_key_usages = vec![Any, ServerAuth],
            |cert| cert.extended_key_usages = vec![Any, ClientAuth],
            |cert| cert.extended_key_usages = vec![Any, ServerAuth, ClientAuth],
        ];
        for change in changes {
            for position in 0..4 {
                let path = path_with(position, change);
                let (as_client, as_server) = accepted(&path[3..], &path[0], &path[1..]);

                let peer = crate::tls::Summary::of(&path).unwrap();
                assert_eq!(peer.objection.is_none(), as_client && as_server);
                let client = ignored_usage(&path, &path[3..], &[Side::Client]);
                assert_eq!(client.is_none(), as_client);
            }
        }

        let named_like_its_ca = path_with(0, |leaf| {
            leaf.distinguished_name.push(DnType::CommonName, "level 1");
            leaf.extended_key_usages = vec![Any, ServerAuth];
        });
        assert!(ignored_usage(&named_like_its_ca, &[], Side::BOTH).is_some());
    }

    #[test]
    fn check_rejects_a_ca_file_that_a_member_cannot_load() {
        use base64::Engine;

        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, certificates: &[Certificate<'_>]| {
            let pem = certificates.iter().map(|der| {
                let text = base64::prelude::BASE64_STANDARD.encode(der);
                format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
            });
            let path = dir.path().join(name);
            std::fs::write(&path, String::from_iter(pem)).unwrap();
            path.display().to_string()
        };

        let path = path_with(0, |_| {});
        // This CA has its basic constraints twice.
        let unused = path_with(3, |ca| add(ca, 19, b"")).remove(3);
        let leaf = write("leaf", &path[..3]);
        let cas = write("cas", &[path[3].clone(), unused]);
        assert!(Trusted::read(&cas).is_err());

        for (file, ca) in [(&leaf, &*cas), (&cas, "")] {
            let reason = crate::tls::check_certificate(file, "", ca)
                .unwrap_err()
                .text;
            assert!(reason.contains("cannot use certificate 2"), "{reason}");
        }
    }

    #[test]
    fn rejected_path_does_not_hide_a_valid_one() {
        let (mut params, key) = named("ca");
        limit_path(&mut params, 1);
        let mut trusted = [2001, 4000].map(|year| {
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            params.self_signed(&key).unwrap().into()
        });
        let ca = Issuer::new(params, key);

        let (mut params, key) = named("intermediate");
        limit_path(&mut params, 0);
        let mut others = [DigitalSignature, KeyCertSign].map(|usage| {
            params.key_usages = vec![usage];
            params.signed_by(&key, &ca).unwrap().into()
        });
        let intermediate = Issuer::new(params, key);

        let (params, key) = named("alice");
        let leaf = params.signed_by(&key, &intermediate).unwrap();
        for _ in 0..2 {
            assert_eq!(accepted(&trusted, leaf.der(), &others), (true, true));
            trusted.reverse();
            others.reverse();
        }
    }
}
