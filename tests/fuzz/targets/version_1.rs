//! An input is used twice: as a client's certificate, and as the fields of one that the trusted CA signs.

#![no_main]

use std::sync::LazyLock;

use kv_fuzz::certificate::{
    NOW, SEQUENCE, VERSION_3, encode, fields, named, signed, user_of_subject,
};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

kv_fuzz::target!(read, seeds());

static CA: LazyLock<Vec<u8>> = LazyLock::new(|| signed(&fields(&named("ca"))));
static ALICE: LazyLock<Vec<u8>> = LazyLock::new(|| fields(&named("alice")));

fn seeds() -> Vec<Vec<u8>> {
    const EXPLICIT_VERSION_1: &[u8] = b"\xa0\x03\x02\x01\x00";
    /// The extended key usage `clientAuth`.
    const EXTENSIONS: &[u8] =
        b"\xa3\x17\x30\x15\x30\x13\x06\x03\x55\x1d\x25\x04\x0c\x30\x0a\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x02";

    vec![
        signed(&ALICE),
        ALICE.clone(),
        [EXPLICIT_VERSION_1, &ALICE].concat(),
        [VERSION_3, &ALICE, EXTENSIONS].concat(),
    ]
}

fn user(certificate: &[u8]) -> Option<String> {
    kv_net::tls::testing::user(certificate, &CA, NOW).ok()
}

fn read(input: &[u8]) -> Option<()> {
    read_unsigned(input).or_else(|| read_signed(input))
}

/// Without the CA's key, a client can change no signed field.
fn read_unsigned(certificate: &[u8]) -> Option<()> {
    assert_eq!(user(certificate)?, "alice");
    let content = encode(SEQUENCE, &[&ALICE]);
    assert!(
        certificate
            .windows(content.len())
            .any(|part| part == content)
    );
    Some(())
}

/// An accepted certificate is the CA's, is valid now, and has no restriction that is ignored.
fn read_signed(fields: &[u8]) -> Option<()> {
    let certificate = signed(fields);
    let name = user(&certificate)?;

    let (_, parsed) = X509Certificate::from_der(&certificate).unwrap();
    let validity = parsed.validity();
    let period = validity.not_before.timestamp()..=validity.not_after.timestamp();
    assert!(period.contains(&(NOW.as_secs() as i64)));
    assert_eq!(parsed.issuer().as_raw(), encode(SEQUENCE, &[&named("ca")]));
    assert!(parsed.version() == X509Version::V3 || parsed.extensions().is_empty());

    // kv finds the subject by counting fields. That must be the field that x509-parser finds.
    let (_, subject) = x509_parser::asn1_rs::Any::from_der(parsed.subject().as_raw()).unwrap();
    assert_eq!(user_of_subject(subject.data), Some(name));
    Some(())
}
