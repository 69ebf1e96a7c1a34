//! Builds certificates from raw DER. The keys and the time are fixed, so that an input repeats its failure.

use std::sync::LazyLock;
use std::time::Duration;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use rustls::pki_types::UnixTime;

pub const UTF8_STRING: u8 = 0x0c;
pub const SEQUENCE: u8 = 0x30;
pub const SET: u8 = 0x31;
const BIT_STRING: u8 = 0x03;
const OID: u8 = 0x06;

pub const COMMON_NAME: &[u8] = &[0x55, 4, 3];
pub const VERSION_3: &[u8] = b"\xa0\x03\x02\x01\x02";
const SERIAL: &[u8] = b"\x02\x01\x07";
const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";
/// From 2020 to 2060, in the two formats of a time.
const VALIDITY: &[u8] = b"\x30\x20\x17\x0d200101000000Z\x18\x0f20600101000000Z";
/// A time in 2033.
pub const NOW: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(2_000_000_000));

static KEY: LazyLock<Ed25519KeyPair> =
    LazyLock::new(|| Ed25519KeyPair::from_seed_unchecked(&[1; 32]).unwrap());

pub fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let header = match (content.len() as u16).to_be_bytes() {
        [0, low @ ..0x80] => vec![tag, low],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [header, content].concat()
}

pub fn attribute(oid: &[u8], tag: u8, value: &[u8]) -> Vec<u8> {
    encode(SEQUENCE, &[&encode(OID, &[oid]), &encode(tag, &[value])])
}

/// A part of a subject that has only this common name.
pub fn named(name: &str) -> Vec<u8> {
    let attribute = attribute(COMMON_NAME, UTF8_STRING, name.as_bytes());
    encode(SET, &[&attribute])
}

/// The signed fields of a certificate of version 1, whose issuer is named `ca`.
pub fn fields(subject: &[u8]) -> Vec<u8> {
    let issuer = encode(SEQUENCE, &[&named("ca")]);
    let subject = encode(SEQUENCE, &[subject]);
    let key = encode(BIT_STRING, &[&[0], KEY.public_key().as_ref()]);
    let key = encode(SEQUENCE, &[ED25519, &key]);
    [SERIAL, ED25519, &issuer, VALIDITY, &subject, &key].concat()
}

pub fn with_signature(fields: &[u8], signature: &[u8]) -> Vec<u8> {
    let signature = encode(BIT_STRING, &[&[0], signature]);
    let content = encode(SEQUENCE, &[fields]);
    encode(SEQUENCE, &[&content, ED25519, &signature])
}

pub fn signed(fields: &[u8]) -> Vec<u8> {
    with_signature(fields, KEY.sign(&encode(SEQUENCE, &[fields])).as_ref())
}

/// The user in a certificate with this subject. The certificate is trusted directly, so it needs no signature.
pub fn user_of_subject(subject: &[u8]) -> Option<String> {
    let certificate = with_signature(&[VERSION_3, &fields(subject)].concat(), &[]);
    kv_net::tls::testing::user(&certificate, &certificate, NOW).ok()
}
