//! Generates self-signed certificates for `--auto-tls` and `--peer-auto-tls`.
//!
//! They are generated once and stored in the data directory, at the same paths as in etcd. Delete them to get new ones.

use std::fs::{self, DirBuilder};
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use aws_lc_rs::encoding::{AsDer, EcPrivateKeyRfc5915Der};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::signature::{ECDSA_P521_SHA512_ASN1_SIGNING, EcdsaKeyPair};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use kv_interfaces::Reason;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use tracing::{info, warn};

use super::replace_file;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Returns the paths of the certificate and key in `dir`. Generates them for `hosts` if they are missing.
pub fn make(dir: &Path, hosts: &[String], years: u64) -> Result<(String, String), Reason> {
    if years == 0 {
        return Err("selfSignedCertValidity is invalid,it should be greater than 0".into());
    }

    let path = |name: &str| dir.join(name).to_string_lossy().into_owned();
    let cert = path("cert.pem");
    let key = path("key.pem");
    if Path::new(&cert).exists() && Path::new(&key).exists() {
        return Ok((cert, key));
    }

    let (cert_text, key_text) = sign(hosts, years).map_err(|error| error.to_string())?;
    let mut private = DirBuilder::new();
    let made = private.recursive(true).mode(0o700).create(dir);
    made.map_err(|error| Reason::open(dir.display(), &error))?;

    // One of the two files may exist. After a crash, an old certificate must not be left beside the new key.
    for old in [&cert, &key] {
        fs::remove_file(old).ok();
    }

    replace_file(Path::new(&key), 0o600, &key_text).map_err(|error| Reason::open(&key, &error))?;
    info!(path = key, "created key file");
    replace_file(Path::new(&cert), 0o644, &cert_text)
        .map_err(|error| Reason::open(&cert, &error))?;
    info!(path = cert, "created cert file");
    Ok((cert, key))
}

/// Returns a self-signed certificate and its key, in PEM.
fn sign(hosts: &[String], years: u64) -> Result<(String, String), rcgen::Error> {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, "etcd");

    let mut names = Vec::new();
    for host in hosts {
        names.push(match host.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName(host.as_str().try_into()?),
        });
    }

    let now = SystemTime::now();
    let days = u32::try_from(years.saturating_mul(365)).unwrap_or(u32::MAX);
    // Limit the validity, because X.509 dates end with the year 9999.
    let until = now + DAY * days.min(365 * 7900);

    let mut params = CertificateParams::default();
    params.distinguished_name = subject;
    params.subject_alt_names = names;
    params.serial_number = Some(SerialNumber::from(
        fastrand::u128(..).to_be_bytes().to_vec(),
    ));
    params.not_before = now.into();
    params.not_after = until.into();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
        KeyUsagePurpose::CrlSign,
    ];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512)?;
    let certificate = params.self_signed(&key)?;
    warn!(
        "certificate-validity-bound-not-after" = %params.not_after,
        "automatically generate certificates"
    );

    let key = to_sec1_pem(&key).map_err(|_| rcgen::Error::RingUnspecified)?;
    Ok((certificate.pem(), key))
}

/// Encodes the key as `EC PRIVATE KEY`, as etcd does. Some tools search for that label.
fn to_sec1_pem(key: &KeyPair) -> Result<String, Unspecified> {
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P521_SHA512_ASN1_SIGNING, key.serialized_der());
    let key = key.map_err(|_| Unspecified)?;
    let der: EcPrivateKeyRfc5915Der<'_> = key.private_key().as_der()?;
    let text = BASE64_STANDARD.encode(der.as_ref());
    let lines = text.as_bytes().chunks(64).map(String::from_utf8_lossy);
    let lines = lines.collect::<Vec<_>>().join("\n");
    Ok(format!(
        "-----BEGIN EC PRIVATE KEY-----\n{lines}\n-----END EC PRIVATE KEY-----\n"
    ))
}
