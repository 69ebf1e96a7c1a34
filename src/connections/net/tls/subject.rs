//! Reads the common name of a certificate, which is the name of a user, by the rules of Go.
//!
//! x509-parser silently stops at the first part of a subject that it does not expect. It could return another name than
//! the one that the CA has checked.

use x509_parser::asn1_rs::{Any, FromDer};
use x509_parser::prelude::X509Certificate;

const OID: u8 = 0x06;
const UTF8_STRING: u8 = 0x0c;
const NUMERIC_STRING: u8 = 0x12;
const PRINTABLE_STRING: u8 = 0x13;
const T61_STRING: u8 = 0x14;
const IA5_STRING: u8 = 0x16;
const BMP_STRING: u8 = 0x1e;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;

/// The OID 2.5.4.3.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];

const MALFORMED: &str =
    "certificate has a malformed subject; create a new one with its names in UTF-8";

/// Returns the last common name of the subject, or an empty string if it has none.
pub(super) fn common_name(certificate: &X509Certificate<'_>) -> Result<String, &'static str> {
    let fields = sequence(certificate.tbs_certificate.as_ref()).ok_or(MALFORMED)?;

    // The sequences before the subject are the algorithm, the issuer and the validity period.
    let mut sequences = fields.iter().filter(|(tag, _)| *tag == SEQUENCE);
    let (_, subject) = sequences.nth(3).ok_or(MALFORMED)?;
    last_common_name(subject).ok_or(MALFORMED)
}

fn last_common_name(subject: &[u8]) -> Option<String> {
    let mut name = String::new();
    for set in contents(subject, SET)? {
        for attribute in contents(set, SEQUENCE)? {
            let [(OID, oid), (tag, value), ..] = elements(attribute)?[..] else {
                return None;
            };

            // A number with a leading zero would be a second spelling of the same OID.
            let mut numbers = oid.split_inclusive(|byte| *byte < 0x80);
            if numbers.any(|number| number[0] == 0x80) {
                return None;
            }

            let text = decode(tag, value)?;
            if oid == COMMON_NAME {
                name = text;
            }
        }
    }
    Some(name)
}

fn decode(tag: u8, bytes: &[u8]) -> Option<String> {
    let is_allowed: fn(&u8) -> bool = match tag {
        UTF8_STRING => return String::from_utf8(bytes.to_vec()).ok(),
        BMP_STRING => return decode_bmp(bytes),
        // Go reads this type as Latin-1.
        T61_STRING => |_| true,
        IA5_STRING => u8::is_ascii,
        PRINTABLE_STRING => |byte| byte.is_ascii_alphanumeric() || b" &'()*+,-./:=?".contains(byte),
        NUMERIC_STRING => |byte| byte.is_ascii_digit() || *byte == b' ',
        _ => return None,
    };

    let character = |byte| is_allowed(byte).then_some(char::from(*byte));
    bytes.iter().map(character).collect()
}

/// Decodes two bytes per character, except for a final zero. Surrogates and noncharacters are invalid.
fn decode_bmp(bytes: &[u8]) -> Option<String> {
    let bytes = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes);
    let character = |pair: &[u8]| match u16::from_be_bytes(pair.try_into().ok()?) {
        0xfdd0..=0xfdef | 0xfffe.. => None,
        code => char::from_u32(code.into()),
    };
    bytes.chunks(2).map(character).collect()
}

/// Returns the tag and the content of each element in a DER sequence.
pub(super) fn sequence(der: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    elements(contents(der, SEQUENCE)?.first()?)
}

/// Returns the contents of consecutive DER elements, if all have the `expected` tag.
fn contents(der: &[u8], expected: u8) -> Option<Vec<&[u8]>> {
    let content = |(tag, content)| (tag == expected).then_some(content);
    elements(der)?.into_iter().map(content).collect()
}

fn elements(mut der: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    let mut found = Vec::new();
    while let Some(&tag) = der.first() {
        // DER allows only the shortest form of a length.
        if matches!(der, [_, 0x81, ..0x80, ..] | [_, 0x82..=0xff, 0, ..]) {
            return None;
        }

        let (rest, element) = Any::from_der(der).ok()?;
        found.push((tag, element.data));
        der = rest;
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
        [&[tag, content.len() as u8], content].concat()
    }

    fn attribute(oid: &[u8], tag: u8, value: &[u8]) -> Vec<u8> {
        encode(SEQUENCE, &[encode(OID, oid), encode(tag, value)].concat())
    }

    #[test]
    fn each_string_type_names_the_same_user_as_in_etcd() {
        const UNIVERSAL_STRING: u8 = 0x1c;
        const CONTEXT_SPECIFIC: u8 = 0x80;

        let cases: &[(u8, &[u8], Option<&str>)] = &[
            (UTF8_STRING, b"\xc3\xa9\0", Some("é\0")),
            (UTF8_STRING, b"\xe9", None),
            (T61_STRING, b"a_\xe9", Some("a_é")),
            (T61_STRING, b"\xc3\xa9", Some("Ã©")),
            (BMP_STRING, b"\0a\x20\xac", Some("a€")),
            (BMP_STRING, b"\0a\0\0\0\0", Some("a\0")),
            (BMP_STRING, b"a\0\0", None),
            (BMP_STRING, b"\xd8\x3d\xde\x00", None),
            (BMP_STRING, b"\xff\xfe", None),
            (IA5_STRING, b"a@b", Some("a@b")),
            (IA5_STRING, b"\xc3\xa9", None),
            (PRINTABLE_STRING, b"*.a&b", Some("*.a&b")),
            (PRINTABLE_STRING, b"a_b", None),
            (NUMERIC_STRING, b"1 2", Some("1 2")),
            (NUMERIC_STRING, b"root", None),
            (UNIVERSAL_STRING, b"\0\0\0a", None),
            (CONTEXT_SPECIFIC | UTF8_STRING, b"root", None),
        ];
        for &(tag, value, expected) in cases {
            let subject = encode(SET, &attribute(COMMON_NAME, tag, value));
            let name = last_common_name(&subject);
            assert_eq!(name.as_deref(), expected, "{subject:x?}");
        }
    }

    #[test]
    fn no_part_of_a_subject_is_skipped() {
        let root = attribute(COMMON_NAME, UTF8_STRING, b"root");
        let alice = attribute(COMMON_NAME, UTF8_STRING, b"alice");
        let empty = attribute(COMMON_NAME, UTF8_STRING, b"");
        let padded = attribute(&[0x55, 4, 0x80, 3], UTF8_STRING, b"alice");
        let set = |attributes: &[&[u8]]| encode(SET, &attributes.concat());

        for (sets, expected) in [
            (vec![], Some("")),
            (vec![set(&[&root]), set(&[&empty])], Some("")),
            (vec![set(&[&root, &alice])], Some("alice")),
            (vec![set(&[&root]), set(&[]), set(&[&alice])], Some("alice")),
            (vec![set(&[&root, &[SEQUENCE, 0], &alice])], None),
            (vec![set(&[&root]), alice.clone()], None),
            (vec![set(&[&root]), set(&[&padded])], None),
            (vec![set(&[&root]), vec![SET, 0x81, 0]], None),
        ] {
            let name = last_common_name(&sets.concat());
            assert_eq!(name.as_deref(), expected, "{sets:x?}");
        }
    }
}
