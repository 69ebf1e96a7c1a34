//! Reads certificates, keys and revocation lists from files, with the error texts of Go's TLS library.
//!
//! Revocation lists are not passed to webpki, because it checks their issuer and signature, which etcd ignores.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kv_interfaces::{Reason, reason};
use rustls::InconsistentKeys;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use super::errors;

pub(crate) fn read(path: &str) -> Result<Vec<u8>, Reason> {
    std::fs::read(path).map_err(|error| Reason::open(path, &error))
}

/// Reads all certificates in a PEM file, in order.
pub(crate) fn certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, Reason> {
    let text = read(path)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let certificates = certificates.map_err(|error| format!("{path}: {error}"))?;
    if certificates.is_empty() {
        return Err(reason!(
            "tls: failed to find any PEM data in certificate input ({path})"
        ));
    }

    for certificate in &certificates {
        parse(certificate).map_err(|reason| format!("{path}: {reason}"))?;
    }
    Ok(certificates)
}

/// Reads the first private key in a PEM file. As in Go, its label only has to end in `PRIVATE KEY`, and its content
/// determines the format.
pub(crate) fn key(path: &str) -> Result<PrivateKeyDer<'static>, Reason> {
    let bytes = read(path)?;
    let text = String::from_utf8_lossy(&bytes);
    let text = Vec::from_iter(text.lines().map(with_standard_label)).join("\n");

    let block = PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|_| reason!("tls: failed to find any PEM data in key input ({path})"))?;
    PrivateKeyDer::try_from(block.secret_der().to_vec())
        .map_err(|_| reason!("tls: failed to parse private key ({path})"))
}

/// Replaces a label such as `ED25519 PRIVATE KEY` in a line of a PEM file.
fn with_standard_label(line: &str) -> &str {
    let is_key = line.trim_end().ends_with(" PRIVATE KEY-----");
    match line.split_once(' ') {
        Some(("-----BEGIN", _)) if is_key => "-----BEGIN PRIVATE KEY-----",
        Some(("-----END", _)) if is_key => "-----END PRIVATE KEY-----",
        _ => line,
    }
}

pub(crate) fn parse<'a>(
    certificate: &'a CertificateDer<'_>,
) -> Result<X509Certificate<'a>, String> {
    X509Certificate::from_der(certificate)
        .map(|(_, parsed)| parsed)
        .map_err(|error| format!("x509: malformed certificate: {error}"))
}

/// A certificate chain and its private key.
pub(crate) struct Pair(CertifiedKey);

impl Pair {
    /// Reads both files and checks that they match. rustls has the same check, but cannot parse X.509 v1 certificates,
    /// which `openssl x509 -req` creates by default.
    pub(crate) fn read(cert: &str, key: &str, provider: &CryptoProvider) -> Result<Pair, Reason> {
        if cert.is_empty() || key.is_empty() {
            return Err(reason!(
                "KeyFile and CertFile must both be present[key: {key}, cert: {cert}]"
            ));
        }
        Pair::new(certificates(cert)?, self::key(key)?, provider)
    }

    pub(crate) fn new(
        chain: Vec<CertificateDer<'static>>,
        secret: PrivateKeyDer<'static>,
        provider: &CryptoProvider,
    ) -> Result<Pair, Reason> {
        let secret = provider.key_provider.load_private_key(secret);
        let secret = secret.map_err(|error| errors::reason(&error))?;

        let own = secret.public_key();
        let fits = match (own, chain.first()) {
            (Some(own), Some(leaf)) => parse(leaf)?.public_key().raw == own.as_ref(),
            _ => true,
        };
        if fits {
            Ok(Pair(CertifiedKey::new(chain, secret)))
        } else {
            Err(errors::reason(&InconsistentKeys::KeyMismatch.into()).into())
        }
    }

    /// When the certificate expires.
    pub(crate) fn until(&self) -> Option<SystemTime> {
        let until = parse(self.0.cert.first()?).ok()?.validity().not_after;
        let seconds = u64::try_from(until.timestamp()).ok()?;
        Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
    }

    /// Converts the pair to a rustls resolver that always presents it.
    pub(crate) fn into_resolver(self) -> Arc<SingleCertAndKey> {
        Arc::new(SingleCertAndKey::from(self.0))
    }
}

/// The serial numbers on a revocation list. As in etcd, the list's issuer and age are ignored.
#[derive(Debug)]
pub(crate) struct Revoked(pub(super) HashSet<Vec<u8>>);

impl Revoked {
    /// Reads all lists in a file: in DER, as etcd does since 3.6, or in PEM, as earlier versions do.
    pub(crate) fn read(path: &str) -> Result<Revoked, Reason> {
        let bytes = read(path)?;
        Revoked::parse(&bytes).ok_or_else(|| {
            reason!("{path}: x509: malformed crl: expected complete revocation lists, all in DER or all in PEM")
        })
    }

    fn parse(file: &[u8]) -> Option<Revoked> {
        let mut lists = Vec::new();
        if let Ok(text) = str::from_utf8(file) {
            // The parser would skip a list that does not start a line.
            let text = text.replace("-----BEGIN", "\n-----BEGIN");
            for list in CertificateRevocationListDer::pem_slice_iter(text.as_bytes()) {
                lists.extend_from_slice(&list.ok()?);
            }
        } else {
            lists.extend_from_slice(file);
        }

        let mut serials = HashSet::new();
        let mut unread = &lists[..];
        loop {
            let (rest, list) = CertificateRevocationList::from_der(unread).ok()?;
            let revoked = list.iter_revoked_certificates();
            serials.extend(revoked.map(|certificate| strip_zeros(certificate.raw_serial())));

            unread = rest.trim_ascii_start();
            if unread.is_empty() {
                return Some(Revoked(serials));
            }
        }
    }

    /// Returns the serial number of `certificate` in hex if the certificate is revoked, and `None` otherwise.
    pub(crate) fn find(&self, certificate: &X509Certificate<'_>) -> Option<String> {
        let serial = strip_zeros(certificate.raw_serial());
        self.0.contains(&serial).then(|| kv_text::hex(&serial))
    }
}

/// Strips leading zero bytes.
fn strip_zeros(number: &[u8]) -> Vec<u8> {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    number[zeros..].to_vec()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::tls::settings::Settings;

    /// An X.509 v1 certificate, created by `openssl x509 -req` without extensions.
    const OLD_CERT: &str = "-----BEGIN CERTIFICATE-----
MIIBFzCBvwIUE3nej1eua3FRAMk2DEni68XTHJcwCgYIKoZIzj0EAwIwDjEMMAoG
A1UEAwwDb2xkMCAXDTI2MTIyMDA1MDIwN1oYDzIxMjYxMTI2MDUwMjA3WjAOMQww
CgYDVQQDDANvbGQwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAATRUJ9IJeBXAch0
85qzvNW3T45F79JdoMw/EaIU4YWNGoexP7ffp/svLkPSRluW7tbwTt7J8V0VobW7
Pkvq9f5ZMAoGCCqGSM49BAMCA0cAMEQCIBPxfX85lscXvhP2tIQndkqS/IWIVG5I
czy0xAApndTzAiAg05xlXrbEa4YMx7jMy5UFl7b35SL1/lCqXrE/NGRhQQ==
-----END CERTIFICATE-----
";
    const OLD_KEY: &str = "-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgEUs+dJx/pCnpSa9U
3yY07zC6XLV5FxqZfcP8YhWgEeOhRANCAATRUJ9IJeBXAch085qzvNW3T45F79Jd
oMw/EaIU4YWNGoexP7ffp/svLkPSRluW7tbwTt7J8V0VobW7Pkvq9f5Z
-----END PRIVATE KEY-----
";

    #[test]
    fn x509_v1_certificate_loads_only_with_its_own_key() {
        let temporary = tempfile::tempdir().expect("a directory");
        let dir = temporary.path();
        let path = |name: &str| dir.join(name).display().to_string();
        let (cert, key, other) = (path("cert"), path("key"), path("other"));
        let foreign = rcgen::KeyPair::generate().expect("a key").serialize_pem();
        for (path, text) in [(&cert, OLD_CERT), (&key, OLD_KEY), (&other, &foreign)] {
            fs::write(path, text).expect("written");
        }
        let provider = Settings::default().provider;
        let read = |key| Pair::read(&cert, key, &provider).map(|pair| pair.until().is_some());
        assert_eq!(read(&key), Ok(true));
        let refusal = "tls: private key does not match public key";
        assert_eq!(read(&other), Err(refusal.into()));
    }

    #[test]
    fn key_loads_with_any_label_that_ends_in_private_key() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let path = file.path().display().to_string();
        let provider = Settings::default().provider;

        for (label, loads) in [
            ("ECDSA PRIVATE KEY", true),
            ("ED25519 PRIVATE KEY", true),
            ("RSA PRIVATE KEY", true),
            ("PUBLIC KEY", false),
        ] {
            let key = OLD_KEY.replace("PRIVATE KEY", label);
            fs::write(&path, format!("{OLD_CERT}{key}")).expect("written");
            assert_eq!(
                Pair::read(&path, &path, &provider).is_ok(),
                loads,
                "{label}"
            );
        }
    }

    #[test]
    fn every_revocation_list_in_a_file_applies() {
        let key = rcgen::KeyPair::generate().expect("a key");
        let issuer = rcgen::Issuer::new(rcgen::CertificateParams::default(), key);
        let date = rcgen::date_time_ymd(2020, 1, 1);
        let lists = [7, 8].map(|serial| {
            let revoked = rcgen::RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: date,
                reason_code: None,
                invalidity_date: None,
            };
            let list = rcgen::CertificateRevocationListParams {
                this_update: date,
                next_update: rcgen::date_time_ymd(2021, 1, 1),
                crl_number: 1.into(),
                issuing_distribution_point: None,
                revoked_certs: vec![revoked],
                key_identifier_method: rcgen::KeyIdMethod::Sha256,
            };
            list.signed_by(&issuer).expect("a list")
        });
        let der = lists.each_ref().map(|list| list.der().to_vec());
        let pem = lists.map(|list| list.pem().expect("text").into_bytes());

        let joined = [b"\xef\xbb\xbf", pem[0].trim_ascii_end(), &pem[1]].concat();
        for mut file in [der.concat(), pem.concat(), joined] {
            file.push(b'\n');
            let revoked = Revoked::parse(&file).expect("two lists");
            assert_eq!(revoked.0, HashSet::from([vec![7], vec![8]]));
            assert!(Revoked::parse(&file[..file.len() - 40]).is_none());
        }

        for mixed in [[&der[0][..], &pem[1]], [&pem[0][..], &der[1]]] {
            assert!(Revoked::parse(&mixed.concat()).is_none());
        }
        assert!(Revoked::parse(b"").is_none());
    }
}
