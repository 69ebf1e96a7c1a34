//! An input is the response of a name server.

#![no_main]

use kv_net::dns::{SrvRecord, arrange, decode_response};

kv_fuzz::target!(read, seeds());

const CNAME: u8 = 5;
const PTR: u8 = 12;
const SRV: u8 = 33;

/// A response with records of these types and contents. The queried name is at offset 12.
fn response(records: &[(u8, Vec<u8>)]) -> Vec<u8> {
    let mut bytes = vec![0, 7, 0x81, 0x80, 0, 1, 0, records.len() as u8, 0, 0, 0, 0];
    bytes.extend(b"\x05_etcd\x04_tcp\x07example\0\0\x21\0\x01");
    for (kind, content) in records {
        bytes.extend([0xc0, 12, 0, *kind, 0, 1, 0, 0, 0, 60]);
        bytes.extend((content.len() as u16).to_be_bytes());
        bytes.extend(content);
    }
    bytes
}

fn seeds() -> Vec<Vec<u8>> {
    let alias = (CNAME, b"\x01a\xc0\x0c".into());
    let short = (PTR, b"\x02m1\xc0\x17".into());
    let long = (PTR, encode_name(&format!("{}.", "a".repeat(63)).repeat(3)));
    let first = (SRV, b"\0\x0a\0\x05\x09\x4b\x02m1\xc0\x17".into());
    let second = (SRV, b"\0\x0a\0\0\x09\x4c\x02m2\x07example\0".into());
    vec![response(&[alias, short, long]), response(&[first, second])]
}

/// Encodes a name without compression. Fails unless the name is valid by RFC 1035.
fn encode_name(name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for label in name.split_terminator('.') {
        assert!((1..64).contains(&label.len()), "{name:?}");
        bytes.push(label.len() as u8);
        bytes.extend(label.as_bytes());
    }
    bytes.push(0);
    assert!(bytes.len() <= 255, "{name:?}");
    bytes
}

fn encode_srv(record: &SrvRecord) -> Vec<u8> {
    let numbers = [record.priority, record.weight, record.port].map(u16::to_be_bytes);
    [numbers.concat(), encode_name(&record.target)].concat()
}

fn read(input: &[u8]) -> Option<()> {
    let (names, mut services) = decode_response(input)?;

    // The same records without compression have the same meaning.
    let ptr = names.iter().map(|name| (PTR, encode_name(name)));
    let srv = services.iter().map(|record| (SRV, encode_srv(record)));
    let again = decode_response(&response(&Vec::from_iter(ptr.chain(srv)))).unwrap();
    assert_eq!((&again.0, &again.1), (&names, &services));

    // Any weights give an order by priority that loses no record.
    let mut arranged = again.1;
    arrange(&mut arranged);
    assert!(arranged.is_sorted_by_key(|record| record.priority));
    arranged.sort();
    services.sort();
    assert_eq!(arranged, services);

    (names.len() + services.len() > 0).then_some(())
}
