//! One revision of one key, as it is stored.
//!
//! The key of a record is its revision, so the table has all changes in order. The value is the origin of the change,
//! followed by the encoded `KeyValue`. A deletion stores only the key. The origin is outside the `KeyValue`, because
//! hashes and clients must see the bytes that etcd would have written.
//!
//! ```text
//! record  CRC32C of the metadata u32 | length of the origin u16 | origin | KeyValue
//! ```
//!
//! The *metadata* is the `KeyValue` without its value, which is all that the index needs. The tables have a checksum
//! over the whole record. Only if that fails is the one of the metadata used.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kv_api::kvpb::Origin;
use kv_api::mvccpb::KeyValue;
use kv_interfaces::tables::{Pair, Records, ScanLimit, Table, View};
use kv_interfaces::{Fault, tables};
use prost::Message;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::index::Version;
use super::origin::OriginRef;
use super::{Event, Revision, origin};

pub const KEY_BYTES: usize = 12;
const CHECKSUM_BYTES: usize = 4;

/// The key of a revision in [`Table::Revisions`]: main and sub, big endian, so that keys sort like revisions.
pub fn key(at: Revision) -> [u8; KEY_BYTES] {
    let mut key = [0; KEY_BYTES];
    key[..8].copy_from_slice(&at.main.to_be_bytes());
    key[8..].copy_from_slice(&at.sub.to_be_bytes());
    key
}

/// The lowest key any record of revision `main` can have.
pub fn first_key(main: i64) -> [u8; KEY_BYTES] {
    key(Revision { main, sub: 0 })
}

/// A stored revision.
#[derive(Clone, Debug)]
pub struct Record {
    pub at: Revision,
    /// The encoded [`Origin`].
    pub origin: Bytes,
    /// The encoded `KeyValue`, byte for byte what etcd stores and hashes.
    pub encoded: Bytes,
    pub kv: KeyValue,
}

impl Record {
    pub fn parse(key: &[u8], value: Bytes) -> tables::Result<Record> {
        let at = parse_key(key)?;
        parse_value(at, value).ok_or_else(|| damaged(at, "the record does not decode"))
    }

    /// Returns the time of the change in milliseconds, or 0 if it was imported without one.
    pub fn time_ms(&self) -> i64 {
        origin::decode(&self.origin).map_or(0, |origin| origin.wall_time_ms)
    }

    /// Returns true if this revision deleted the key. A put always has a version.
    pub fn is_tombstone(&self) -> bool {
        self.kv.version == 0
    }

    pub(crate) fn version(&self) -> Version {
        Version {
            modified: self.at,
            created: self.kv.create_revision,
            version: self.kv.version,
        }
    }

    /// The stored size in bytes, including the key.
    pub(crate) fn size(&self) -> usize {
        KEY_BYTES + CHECKSUM_BYTES + 2 + self.origin.len() + self.encoded.len()
    }

    /// The watch event of this change.
    pub(crate) fn into_event(self) -> Event {
        if self.is_tombstone() {
            Event::delete(KeyValue {
                key: self.kv.key,
                mod_revision: self.at.main,
                ..KeyValue::default()
            })
        } else {
            Event::put(self.kv)
        }
    }
}

/// Appends a stored revision as etcd hashes it: etcd's key for the revision, then the encoded `KeyValue`. Returns the
/// revision and the key that it changed. This is much faster than [`Record::parse`].
pub(super) fn append_for_hash<'a>(
    out: &mut Vec<u8>,
    (key, value): &'a Pair,
) -> tables::Result<(Revision, &'a [u8])> {
    let at = parse_key(key)?;
    let (encoded, key, is_tombstone) =
        outline(value).ok_or_else(|| damaged(at, "the record does not decode"))?;

    out.extend_from_slice(&at.main.to_be_bytes());
    out.push(b'_');
    out.extend_from_slice(&u64::from(at.sub).to_be_bytes());
    out.extend(is_tombstone.then_some(b't'));
    out.extend_from_slice(encoded);
    Ok((at, key))
}

/// Returns the encoded `KeyValue` of a record, its key, and whether it is a tombstone.
fn outline(mut record: &[u8]) -> Option<(&[u8], &[u8], bool)> {
    // The first byte of each field of a `KeyValue`, in the order in which they are stored.
    const KEY: u8 = 1 << 3 | 2;
    const CREATED: u8 = 2 << 3;
    const MODIFIED: u8 = 3 << 3;
    const VERSION: u8 = 4 << 3;

    record = record.get(CHECKSUM_BYTES..)?;
    let origin = record.try_get_u16_le().ok()?;
    let encoded = record.get(usize::from(origin)..)?;

    let mut rest = encoded.strip_prefix(&[KEY])?;
    let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
    let (key, mut rest) = rest.split_at_checked(length)?;
    while let [CREATED | MODIFIED, number @ ..] = rest {
        rest = number;
        decode_varint(&mut rest).ok()?;
    }
    Some((encoded, key, !rest.starts_with(&[VERSION])))
}

/// Reads the encoded `KeyValue` of a version that is known to exist.
pub(crate) fn load(records: &mut Records<'_>, at: Revision) -> tables::Result<Bytes> {
    load_parts(records, at).map(|(_, encoded)| encoded)
}

/// Reads the origin of a version that is known to exist.
pub(super) fn load_origin(view: &dyn View, at: Revision) -> tables::Result<Origin> {
    decode_origin(at, &load_parts(&mut view.records(), at)?.0)
}

/// Reads the origin of the first record in the revisions `from..=last`.
pub(super) fn first_origin(
    view: &dyn View,
    from: i64,
    last: i64,
) -> tables::Result<Option<Origin>> {
    let mut pages = Pages::new(from, last);
    pages.limit = 1;
    let first = pages.read(view)?.unwrap_or_default().into_iter().next();
    let origin = first.map(|record| decode_origin(record.at, &record.origin));
    origin.transpose()
}

fn decode_origin(at: Revision, stored: &[u8]) -> tables::Result<Origin> {
    origin::decode(stored).ok_or_else(|| damaged(at, "the origin does not decode"))
}

fn load_parts(records: &mut Records<'_>, at: Revision) -> tables::Result<(Bytes, Bytes)> {
    let Some(record) = records(&key(at))? else {
        return Err(damaged(at, "the record is missing"));
    };
    let parts = split(record).filter(|(_, encoded)| !encoded.is_empty());
    parts.ok_or_else(|| damaged(at, "the record does not decode"))
}

/// Like [`load`], but decoded.
pub(crate) fn load_kv(view: &dyn View, at: Revision) -> tables::Result<KeyValue> {
    decode_kv(at, load(&mut view.records(), at)?)
}

pub(super) fn decode_kv(at: Revision, encoded: Bytes) -> tables::Result<KeyValue> {
    KeyValue::decode(encoded).map_err(|_| damaged(at, "the record does not decode"))
}

pub fn parse_key(key: &[u8]) -> tables::Result<Revision> {
    let (main, sub) = key.split_at_checked(8).unwrap_or_default();
    match (main.try_into(), sub.try_into()) {
        (Ok(main), Ok(sub)) => Ok(Revision {
            main: i64::from_be_bytes(main),
            sub: u32::from_be_bytes(sub),
        }),
        _ => Err(Fault::damaged(
            "revisions",
            format!("a record has a key of {} bytes", key.len()),
        )),
    }
}

/// Splits a record into its origin and its encoded `KeyValue`.
fn split(mut record: Bytes) -> Option<(Bytes, Bytes)> {
    let _checksum = record.try_get_u32_le().ok()?;
    let length = usize::from(record.try_get_u16_le().ok()?);
    (length <= record.len()).then(|| (record.split_to(length), record))
}

fn parse_value(at: Revision, value: Bytes) -> Option<Record> {
    let (origin, encoded) = split(value)?;
    let kv = KeyValue::decode(encoded.clone()).ok()?;
    let whole = kv.version == 0 || kv.mod_revision == at.main;
    (whole && !kv.key.is_empty()).then_some(Record {
        at,
        origin,
        encoded,
        kv,
    })
}

/// Returns the metadata of a record that may be damaged, if that part is intact.
pub fn metadata(record: Bytes) -> Option<KeyValue> {
    let expected = *record.first_chunk()?;
    let mut kv = KeyValue::decode(split(record)?.1).ok()?;
    kv.value.clear();
    (checksum_of(&kv) == expected).then_some(kv)
}

fn checksum_of(kv: &KeyValue) -> [u8; CHECKSUM_BYTES] {
    checksum(
        &kv.key,
        [kv.create_revision, kv.mod_revision, kv.version, kv.lease],
    )
}

fn checksum(key: &[u8], numbers: [i64; 4]) -> [u8; CHECKSUM_BYTES] {
    let numbers = crc32c::crc32c(numbers.map(i64::to_le_bytes).as_flattened());
    crc32c::crc32c_append(numbers, key).to_le_bytes()
}

pub(super) fn damaged(at: Revision, reason: &str) -> Fault {
    Fault::damaged(format!("revision {}.{}", at.main, at.sub), reason)
}

/// Encodes the records of one transaction, which all have one origin.
pub struct Encoder {
    origin: Vec<u8>,
    /// The buffer for the next tombstones. Tombstones share buffers, because one transaction may delete millions of
    /// keys.
    tombstones: BytesMut,
}

/// The buffers for tombstones double in size, up to this many bytes.
const TOMBSTONE_BUFFER_BYTES: usize = 64 << 10;

impl Encoder {
    pub fn new<'a>(source: impl Into<OriginRef<'a>>) -> Encoder {
        Encoder {
            origin: origin::encode(source.into()),
            tombstones: BytesMut::new(),
        }
    }

    /// Encodes a put; the returned `KeyValue` shares the record's bytes.
    pub(crate) fn put(
        &self,
        key: &[u8],
        version: Version,
        value: &[u8],
        lease: i64,
    ) -> (Bytes, KeyValue) {
        let room = self.origin.len() + key.len() + value.len() + 64;
        let mut record = Vec::with_capacity(room);
        record.extend(checksum(
            key,
            [
                version.created,
                version.modified.main,
                version.version,
                lease,
            ],
        ));
        record.extend_from_slice(&self.origin);
        let (key_at, value_at) = put_kv(&mut record, key, version, value, lease);

        let record = Bytes::from(record);
        let kv = KeyValue {
            key: record.slice(key_at..key_at + key.len()),
            create_revision: version.created,
            mod_revision: version.modified.main,
            version: version.version,
            value: record.slice(value_at..value_at + value.len()),
            lease,
        };
        (record, kv)
    }

    /// Encodes the record of a put or a deletion that is copied from another cluster.
    pub fn stored(&self, kv: &KeyValue) -> Bytes {
        let mut record = Vec::with_capacity(CHECKSUM_BYTES + self.origin.len() + kv.encoded_len());
        record.extend(checksum_of(kv));
        record.extend_from_slice(&self.origin);
        kv.encode_raw(&mut record);
        record.into()
    }

    /// Encodes a deletion; the returned `KeyValue` is what its event shows.
    pub(crate) fn tombstone(&mut self, key: &[u8], at: Revision) -> (Bytes, KeyValue) {
        let bytes = CHECKSUM_BYTES + self.origin.len() + key.len() + 8;
        if self.tombstones.capacity() < bytes {
            let ahead = bytes.saturating_mul(at.sub as usize);
            self.tombstones = BytesMut::with_capacity(bytes + ahead.min(TOMBSTONE_BUFFER_BYTES));
        }

        self.tombstones.extend_from_slice(&checksum(key, [0; 4]));
        self.tombstones.extend_from_slice(&self.origin);
        put_bytes(&mut self.tombstones, 1, key);

        let record = self.tombstones.split().freeze();
        let kv = KeyValue {
            key: record.slice(record.len() - key.len()..),
            mod_revision: at.main,
            ..KeyValue::default()
        };
        (record, kv)
    }
}

/// Appends the fields of a `KeyValue` and returns where the key and the value start.
pub(super) fn put_kv(
    out: &mut Vec<u8>,
    key: &[u8],
    version: Version,
    value: &[u8],
    lease: i64,
) -> (usize, usize) {
    put_bytes(out, 1, key);
    let key_at = out.len() - key.len();
    put_int(out, 2, version.created);
    put_int(out, 3, version.modified.main);
    put_int(out, 4, version.version);
    put_bytes(out, 5, value);
    let value_at = out.len() - value.len();
    put_int(out, 6, lease);
    (key_at, value_at)
}

/// Returns the encoded size of a `KeyValue`, as [`put_kv`] writes it.
pub(super) fn kv_len(key: &[u8], version: Version, value: &[u8], lease: i64) -> usize {
    let bytes = |content: &[u8]| match content.len() {
        0 => 0,
        length => 1 + encoded_len_varint(length as u64) + length,
    };
    let int = |value: i64| match value {
        0 => 0,
        value => 1 + encoded_len_varint(value as u64),
    };

    let ints = int(version.created) + int(version.modified.main) + int(version.version);
    bytes(key) + ints + bytes(value) + int(lease)
}

/// Appends a `bytes` field. Empty fields are left out, as in proto3.
fn put_bytes(out: &mut impl BufMut, field: u32, content: &[u8]) {
    if !content.is_empty() {
        encode_varint(u64::from(field << 3 | 2), out);
        encode_varint(content.len() as u64, out);
        out.put_slice(content);
    }
}

pub(super) fn put_int(out: &mut Vec<u8>, field: u32, value: i64) {
    if value != 0 {
        encode_varint(u64::from(field << 3), out);
        encode_varint(value as u64, out);
    }
}

/// Reads the stored revisions of `[from, to)` in order, a page at a time.
pub(crate) struct Pages {
    next: Option<Vec<u8>>,
    to: [u8; KEY_BYTES],
    limit: usize,
}

/// The maximum number of records and bytes that [`Pages`] reads at a time.
const PAGE_RECORDS: usize = 1024;
const PAGE_BYTES: usize = 1 << 20;

impl Pages {
    /// Reads revisions `from..=last`.
    pub(crate) fn new(from: i64, last: i64) -> Pages {
        Pages {
            next: Some(first_key(from.max(0)).to_vec()),
            to: last
                .checked_add(1)
                .map_or([u8::MAX; KEY_BYTES], |end| first_key(end.max(0))),
            limit: 32,
        }
    }

    /// Reads the next page of records; `None` at the end.
    pub(crate) fn read(&mut self, view: &dyn View) -> tables::Result<Option<Vec<Record>>> {
        let parse = |(key, value): Pair| Record::parse(&key, value);
        let pairs = self.read_pairs(view)?;
        pairs
            .map(|pairs| pairs.into_iter().map(parse).collect())
            .transpose()
    }

    /// Like [`Pages::read`], but only the metadata of the records must be intact, and only that may be used.
    pub(super) fn read_metadata(&mut self, view: &dyn View) -> tables::Result<Option<Vec<Record>>> {
        let from = self.next.clone().unwrap_or_default();
        let fault = match self.read(view) {
            Err(fault) if fault.is_damage() => fault,
            page => return page,
        };

        // The damaged record is somewhere in the page. Take one record, and let the pages grow again.
        let next = view.unverified_record(&from)?;
        let (key, record) = next
            .filter(|(_, record)| metadata(record.clone()).is_some())
            .ok_or(fault)?;

        self.next = Some([&key[..], &[0]].concat());
        self.limit = 1;
        Ok(Some(vec![Record::parse(&key, record)?]))
    }

    /// Like [`Pages::read`], but does not decode the records.
    pub(super) fn read_pairs(&mut self, view: &dyn View) -> tables::Result<Option<Vec<Pair>>> {
        let Some(from) = self.next.take() else {
            return Ok(None);
        };

        let budget = ScanLimit {
            pairs: self.limit,
            bytes: PAGE_BYTES,
        };
        let pairs = view.scan_page(Table::Revisions, &from, Some(&self.to), budget)?;

        self.next = budget.next_after(&pairs);
        self.limit = (self.limit * 2).min(PAGE_RECORDS);
        Ok(Some(pairs))
    }
}

#[cfg(test)]
mod tests {
    use kv_interfaces::tables::{Batch, Memory};

    use super::*;

    #[test]
    fn a_record_holds_the_bytes_prost_would_write() {
        let origin = Origin {
            user: "root".into(),
            wall_time_ms: 7,
            ..Origin::default()
        };
        let at = Revision { main: 300, sub: 2 };
        let cases: [(&[u8], &[u8], i64); 4] = [
            (b"key", b"value", 0),
            (b"k", b"", 5),
            (&[0xff; 200], &[1; 300], -1),
            (b"a", b"b", i64::MAX),
        ];
        for (key_bytes, value, lease) in cases {
            let version = Version {
                modified: at,
                created: 2,
                version: 17,
            };
            let (bytes, kv) = Encoder::new(&origin).put(key_bytes, version, value, lease);
            let record = Record::parse(&key(at), bytes).expect("readable");
            assert_eq!(record.kv, kv);
            assert_eq!(record.encoded, kv.encode_to_vec());
            assert_eq!(origin::decode(&record.origin).as_ref(), Some(&origin));
            assert_eq!(
                (kv.key.as_ref(), kv.value.as_ref(), kv.lease),
                (key_bytes, value, lease)
            );
            assert!(!record.is_tombstone());
        }
    }

    #[test]
    fn metadata_of_a_damaged_record_is_right_or_missing() {
        let version = Version {
            modified: Revision { main: 300, sub: 0 },
            created: 2,
            version: 17,
        };
        let (record, mut kv) = Encoder::new(&Origin::default()).put(b"key", version, b"value", 5);
        kv.value.clear();
        for bit in 0..8 * record.len() {
            let mut damaged = record.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let has_value = damaged.windows(5).any(|part| part == b"value");
            match metadata(damaged.into()) {
                Some(found) => assert_eq!(found, kv),
                None => assert!(has_value, "bit {bit} is in the value"),
            }
        }
    }

    /// Reads all records of `tables`, and returns their revisions.
    fn each_of(tables: &Memory) -> tables::Result<Vec<i64>> {
        let mut seen = Vec::new();
        let mut pages = Pages::new(0, i64::MAX);
        while let Some(page) = pages.read(tables)? {
            seen.extend(page.iter().map(|record| record.at.main));
        }
        Ok(seen)
    }

    #[test]
    fn pages_come_in_order_and_damage_ends_them() {
        const LAST: i64 = 20_000;
        let (tables, mut batch) = (Memory::default(), Batch::default());
        let mut encoder = Encoder::new(&Origin::default());
        for main in 1..=LAST {
            let at = Revision { main, sub: 0 };
            let (bytes, _) = encoder.tombstone(b"k", at);
            batch.put(Table::Revisions, key(at).to_vec(), bytes);
        }
        tables.commit(&batch);
        let all: Vec<i64> = (1..=LAST).collect();
        assert_eq!(each_of(&tables).expect("readable"), all);

        let mut damage = Batch::default();
        let at = Revision {
            main: LAST - 3000,
            sub: 0,
        };
        damage.put(Table::Revisions, key(at).to_vec(), Bytes::new());
        tables.commit(&damage);
        assert!(each_of(&tables).is_err());
    }

    #[test]
    fn pages_are_bounded_in_bytes_after_short_records() {
        const SHORT: i64 = 2000;
        const LONG: i64 = 50;
        let (tables, mut batch) = (Memory::default(), Batch::default());
        let encoder = Encoder::new(&Origin::default());
        for main in 1..=SHORT + LONG {
            let at = Revision { main, sub: 0 };
            let version = Version {
                modified: at,
                created: main,
                version: 1,
            };
            let value = vec![b'v'; if main > SHORT { PAGE_BYTES } else { 10 }];
            let (bytes, _) = encoder.put(b"k", version, &value, 0);
            batch.put(Table::Revisions, key(at).to_vec(), bytes);
        }
        tables.commit(&batch);
        let (mut pages, mut records) = (Pages::new(0, i64::MAX), 0);
        while let Some(page) = pages.read(&tables).expect("readable") {
            let bytes: usize = page.iter().map(Record::size).sum();
            assert!(bytes < 3 * PAGE_BYTES, "{bytes} bytes");
            records += page.len() as i64;
        }
        assert_eq!(records, SHORT + LONG);
    }

    #[test]
    fn a_tombstone_is_the_key_alone() {
        let at = Revision { main: 9, sub: 1 };
        let (bytes, kv) = Encoder::new(&Origin::default()).tombstone(b"gone", at);
        assert_eq!((kv.key.as_ref(), kv.mod_revision), (b"gone".as_ref(), 9));
        let record = Record::parse(&key(at), bytes.clone()).expect("readable");
        assert!(record.is_tombstone());
        assert_eq!(record.encoded.as_ref(), b"\x0a\x04gone");
        let etcd = b"\0\0\0\0\0\0\0\x09_\0\0\0\0\0\0\0\x01t\x0a\x04gone";
        let (pair, mut hashed) = ((key(at).to_vec().into(), bytes), Vec::new());
        let found = append_for_hash(&mut hashed, &pair).expect("readable");
        assert_eq!((found, &hashed[..]), ((at, &b"gone"[..]), &etcd[..]));
    }

    #[test]
    fn tombstones_of_a_transaction_share_buffers() {
        let mut encoder = Encoder::new(&Origin::default());
        let tombstones = (0..10_000).map(|sub| {
            let key = format!("key {sub}");
            let (record, kv) = encoder.tombstone(key.as_bytes(), Revision { main: 2, sub });
            assert_eq!(kv.key, key);
            record
        });
        let records: Vec<Bytes> = tombstones.collect();
        let buffers = records.chunk_by(|a, b| a.as_ptr_range().end == b.as_ptr());
        assert!(buffers.count() < 30);
    }

    #[test]
    fn a_damage_error_names_the_revision() {
        let at = Revision { main: 2, sub: 0 };
        for value in [&b""[..], b"sum.\x05\0abc", b"sum.\0\0\xff\xff", b"sum.\0\0"] {
            let error = Record::parse(&key(at), Bytes::copy_from_slice(value)).unwrap_err();
            assert!(error.to_string().contains("revision 2.0"), "{error}");
            let pair = (key(at).to_vec().into(), Bytes::copy_from_slice(value));
            let error = append_for_hash(&mut Vec::new(), &pair).unwrap_err();
            assert!(error.to_string().contains("revision 2.0"), "{error}");
        }
        assert!(Record::parse(b"short", Bytes::new()).is_err());
    }
}
