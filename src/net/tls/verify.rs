//! Certificate verification: the chain of trust, allowed names, and revocation.
//!
//! webpki verifies the chain. kv adds three cases that Go accepts and webpki does not:
//!
//! - A certificate that is itself in the trusted file, even if it is marked as a CA, like those of `--auto-tls`.
//! - A wildcard before a single label.
//! - A client certificate of X.509 version 1: see [`Version1`].

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use kv_base::{Reason, reason};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use x509_parser::prelude::X509Certificate;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::errors::RevokedSerial;
use super::files::Revoked;
use super::settings::Settings;
use super::version_1::Version1;
use super::{address, files, subject};

type Certificate<'a> = CertificateDer<'a>;

/// The trusted CAs and the directly trusted certificates.
#[derive(Debug)]
pub(crate) struct Trusted {
    /// The certificates that may sign others.
    roots: Arc<RootCertStore>,
    /// The subjects of all certificates. A client selects its certificate by them.
    subjects: Vec<DistinguishedName>,
    /// The Unix times at which all `roots` are valid.
    all_valid: RangeInclusive<i64>,
    /// True if all `roots` may sign for both clients and servers.
    all_unrestricted: bool,
    /// The lowest path length limit among the `roots`.
    fewest_intermediates: usize,
    certificates: Vec<Certificate<'static>>,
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
        for certificate in &certificates {
            let added = all.add(certificate.clone());
            added.map_err(|error| format!("x509: {error}"))?;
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
        let mut roots = RootCertStore::empty();
        let signers = || {
            certificates
                .iter()
                .filter(|certificate| may_sign(certificate))
        };
        roots.add_parsable_certificates(signers().cloned());

        let (mut from, mut until) = (i64::MIN, i64::MAX);
        let mut all_unrestricted = true;
        let mut fewest_intermediates = usize::MAX;
        for signer in signers().flat_map(parse) {
            all_unrestricted &= Side::Client.may_use(&signer) && Side::Server.may_use(&signer);
            fewest_intermediates = fewest_intermediates.min(max_intermediates(&signer));
            from = from.max(signer.validity().not_before.timestamp());
            until = until.min(signer.validity().not_after.timestamp());
        }

        Trusted {
            all_valid: from..=until,
            all_unrestricted,
            fewest_intermediates,
            roots: Arc::new(roots),
            subjects: all.subjects(),
            certificates,
        }
    }

    /// Fails unless a verified chain also leads to a CA whose own dates, key usage and path length allow it. Go checks
    /// these, and webpki does not. If some CA could fail, the verification is repeated with each CA alone.
    fn check_root(&self, chain: &Chain<'_>) -> Result<(), Error> {
        let all_allow = self.all_unrestricted
            && self.all_valid.contains(&(chain.now.as_secs() as i64))
            && chain.others.len() <= self.fewest_intermediates;
        if all_allow {
            return Ok(());
        }

        let mut checked = Err(CertificateError::UnknownIssuer.into());
        for ca in self.certificates.iter().filter(|ca| may_sign(ca)) {
            let parsed = parse(ca)?;
            if checked.is_err() && chain.verify(ca, max_intermediates(&parsed)).is_ok() {
                checked = check_use(&parsed, chain.side, chain.now);
            }
        }
        checked
    }

    /// Returns true if the certificate is itself in the trusted file. Fails if such a certificate has the wrong
    /// validity period or key usage, or if it is the certificate of an unknown CA.
    fn has(&self, certificate: &Certificate<'_>, side: Side, now: UnixTime) -> Result<bool, Error> {
        let is_listed = self
            .certificates
            .iter()
            .any(|trusted| trusted == certificate);
        if !is_listed {
            // webpki would only report that a self-signed certificate is marked as a CA.
            return if is_self_signed_ca(certificate) {
                Err(CertificateError::UnknownIssuer.into())
            } else {
                Ok(false)
            };
        }

        check_use(&parse(certificate)?, side, now)?;
        Ok(true)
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

impl Chain<'_> {
    /// Fails unless a path with at most `max_intermediates` leads from the leaf to `ca`.
    fn verify(&self, ca: &Certificate<'_>, max_intermediates: usize) -> Result<(), webpki::Error> {
        let check_length = |path: &webpki::VerifiedPath<'_>| {
            let fits = path.intermediate_certificates().count() <= max_intermediates;
            fits.then_some(())
                .ok_or(webpki::Error::PathLenConstraintViolated)
        };
        let usage = match self.side {
            Side::Client => webpki::KeyUsage::client_auth(),
            Side::Server => webpki::KeyUsage::server_auth(),
        };

        let algorithms = self.provider.signature_verification_algorithms.all;
        let anchors = [webpki::anchor_from_trusted_cert(ca)?];
        let leaf = webpki::EndEntityCert::try_from(self.leaf)?;
        leaf.verify_for_usage(
            algorithms,
            &anchors,
            self.others,
            self.now,
            usage,
            None,
            Some(&check_length),
        )?;
        Ok(())
    }
}

/// Returns the path length limit of a CA: how many other CAs may be between it and a leaf.
fn max_intermediates(ca: &X509Certificate<'_>) -> usize {
    let constraints = ca.basic_constraints().ok().flatten();
    let limit = constraints.and_then(|constraints| constraints.value.path_len_constraint);
    limit.map_or(usize::MAX, |limit| limit as usize)
}

/// Fails unless the dates and the extended key usage of a trusted certificate allow it for this `side`.
pub(super) fn check_use(
    certificate: &X509Certificate<'_>,
    side: Side,
    now: UnixTime,
) -> Result<(), Error> {
    check_time(certificate, now)?;
    if side.may_use(certificate) {
        Ok(())
    } else {
        Err(CertificateError::InvalidPurpose.into())
    }
}

#[derive(Clone, Copy)]
pub(super) enum Side {
    Client,
    Server,
}

impl Side {
    /// Returns true unless the extended key usage of the certificate excludes this side.
    fn may_use(self, certificate: &X509Certificate<'_>) -> bool {
        let usage = certificate.extended_key_usage().ok().flatten();
        usage.is_none_or(|usage| match self {
            Side::Client => usage.value.any || usage.value.client_auth,
            Side::Server => usage.value.any || usage.value.server_auth,
        })
    }
}

fn parse<'a>(certificate: &'a Certificate<'_>) -> Result<X509Certificate<'a>, Error> {
    files::parse(certificate).map_err(|_| CertificateError::BadEncoding.into())
}

fn is_self_signed_ca(certificate: &Certificate<'_>) -> bool {
    parse(certificate)
        .is_ok_and(|parsed| parsed.is_ca() && parsed.subject().as_raw() == parsed.issuer().as_raw())
}

/// Returns webpki's error if it accepts a certificate chain neither from a client nor from a server.
///
/// Without `trusted` certificates, an unknown issuer and the dates are no errors, and a self-signed certificate is
/// assumed to be trusted.
pub(crate) fn objection(chain: &[Certificate<'_>], trusted: &[Certificate<'_>]) -> Option<Error> {
    use CertificateError::*;
    let (leaf, others) = chain.split_first()?;
    let provider = Settings::default().provider;
    let now = UnixTime::now();

    if let Some(client) = Version1::parse(leaf, &provider) {
        if trusted.is_empty() || trusted.contains(leaf) {
            return None;
        }
        return client.verify(trusted, others, now).err();
    }

    let parsed = match ParsedCertificate::try_from(leaf) {
        Ok(parsed) => parsed,
        Err(error) => return Some(error),
    };
    let is_assumed_trusted = trusted.is_empty() && is_self_signed_ca(leaf);
    if trusted.contains(leaf) || is_assumed_trusted {
        return None;
    }

    // The verifier of clients needs at least one root.
    let anchors = if trusted.is_empty() {
        &chain[..1]
    } else {
        trusted
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(anchors.iter().cloned());

    let algorithms = provider.signature_verification_algorithms.all;
    let server =
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, others, now, algorithms);
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider);
    let client = clients.build().ok()?.verify_client_cert(leaf, others, now);
    let error = match (server.err()?, client.err()?) {
        (Error::InvalidCertificate(InvalidPurposeContext { .. }), error) | (error, _) => error,
    };

    let needs_context = matches!(
        error,
        Error::InvalidCertificate(
            UnknownIssuer | BadSignature | ExpiredContext { .. } | NotValidYetContext { .. }
        )
    );
    (!needs_context || !trusted.is_empty()).then_some(error)
}

/// Returns true if a trusted certificate may sign others, by the rules of Go. webpki does not check this, so the owner
/// of a directly trusted client certificate could otherwise sign one for `root`.
pub(super) fn may_sign(certificate: &Certificate<'_>) -> bool {
    let Ok(parsed) = parse(certificate) else {
        return false;
    };

    let mut critical = parsed
        .extensions()
        .iter()
        .filter(|extension| extension.critical);
    if critical.any(|extension| !may_be_critical(extension.oid.as_bytes())) {
        return false;
    }

    // Older versions have no extensions, so each of their trusted certificates counts as a CA.
    let is_ca = parsed.version() != X509Version::V3 || parsed.is_ca();
    let usage = parsed.key_usage();
    is_ca && usage.is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
}

/// Returns true for the extensions that Go evaluates: usages, names, constraints, policies and CRL addresses.
fn may_be_critical(oid: &[u8]) -> bool {
    // The first two bytes encode 2.5.29.
    matches!(oid, [0x55, 0x1d, 15 | 17 | 19 | 30..=33 | 36 | 37 | 54])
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

        for certificate in std::iter::once(leaf).chain(others) {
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
    /// The verifier of certificate chains. `None` if there is no trusted CA.
    chains: Option<Arc<dyn ClientCertVerifier>>,
    trusted: Trusted,
    rules: Rules,
    provider: Arc<CryptoProvider>,
}

impl ClientVerifier {
    pub(crate) fn new(
        trusted: Trusted,
        rules: Rules,
        provider: Arc<CryptoProvider>,
    ) -> Result<ClientVerifier, String> {
        let chains =
            WebPkiClientVerifier::builder_with_provider(trusted.roots.clone(), provider.clone());
        let chains = if trusted.roots.is_empty() && !trusted.certificates.is_empty() {
            None
        } else {
            Some(chains.build().map_err(|error| error.to_string())?)
        };

        Ok(ClientVerifier {
            chains,
            trusted,
            rules,
            provider,
        })
    }

    fn verify_chain(
        &self,
        leaf: &Certificate<'_>,
        others: &[Certificate<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let chains = self
            .chains
            .as_ref()
            .ok_or(CertificateError::UnknownIssuer)?;
        chains.verify_client_cert(leaf, others, now)?;

        self.trusted.check_root(&Chain {
            leaf,
            others,
            side: Side::Client,
            now,
            provider: &self.provider,
        })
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
        if !self.trusted.has(leaf, Side::Client, now)? {
            match Version1::parse(leaf, &self.provider) {
                Some(leaf) => leaf.verify(&self.trusted.certificates, others, now)?,
                None => self.verify_chain(leaf, others, now)?,
            }
        }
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

        if !trusted.has(leaf, Side::Server, now)? {
            let parsed = ParsedCertificate::try_from(leaf)?;
            let algorithms = self.provider.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &trusted.roots,
                others,
                now,
                algorithms,
            )?;
            trusted.check_root(&Chain {
                leaf,
                others,
                side: Side::Server,
                now,
                provider: &self.provider,
            })?;
        }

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
        let clients = ClientVerifier::new(trusted(), Rules::default(), provider.clone()).unwrap();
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

    #[test]
    fn restrictions_of_a_trusted_ca_apply() {
        use rcgen::ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
        for (usage, is_critical, expected) in [
            (ClientAuth, false, (true, false)),
            (ServerAuth, false, (false, true)),
            (Any, false, (true, true)),
            (Any, true, (false, false)),
        ] {
            let mut unknown = rcgen::CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
            unknown.set_criticality(is_critical);

            let (mut params, key) = named("ca");
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.extended_key_usages = vec![usage];
            params.custom_extensions = vec![unknown];
            let ca = params.self_signed(&key).unwrap().der().clone();
            let issuer = Issuer::new(params, key);

            let (params, key) = named("alice");
            let leaf = params.signed_by(&key, &issuer).unwrap();
            assert_eq!(accepted(&[ca], leaf.der(), &[]), expected);
        }
    }
}
