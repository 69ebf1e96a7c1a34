//! An input is the content of a certificate's subject.

#![no_main]

use kv_fuzz::certificate::{COMMON_NAME, SET, attribute, encode, named, user_of_subject};

kv_fuzz::target!(read, seeds());

/// A name in each type of string, alone and after other attributes.
fn seeds() -> Vec<Vec<u8>> {
    let organization = attribute(&[0x55, 4, 10], 0x13, b"kv");
    let email = attribute(b"\x2a\x86\x48\x86\xf7\x0d\x01\x09\x01", 0x16, b"a@b");
    let names: [(u8, &[u8]); 7] = [
        (0x0c, "zoë".as_bytes()),
        (0x0c, &[b'a'; 130]),
        (0x12, b"1 2"),
        (0x13, b"*.a&b"),
        (0x14, b"zo\xeb"),
        (0x16, b"a@b"),
        (0x1e, b"\0a\x20\xac\0\0"),
    ];

    let mut seeds = Vec::new();
    for (tag, value) in names {
        let name = attribute(COMMON_NAME, tag, value);
        let shared = encode(SET, &[&organization, &name]);
        seeds.push(encode(SET, &[&name]));
        seeds.push([named("root"), encode(SET, &[&email]), shared].concat());
    }
    seeds
}

/// The last common name is the user, so no input may hide a name that follows it, or revive one that precedes it.
fn read(subject: &[u8]) -> Option<()> {
    let user = user_of_subject(subject)?;

    let followed = user_of_subject(&[subject, &named("last")].concat());
    assert_eq!(followed.as_deref(), Some("last"));

    let preceded = user_of_subject(&[&named("first"), subject].concat()).unwrap();
    assert!(preceded == user || (user.is_empty() && preceded == "first"));
    Some(())
}
