//! The format of data in the engine: each value with a checksum, and a record that counts pairs and bytes.

use std::path::Path;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kv_base::Fault;
use kv_base::tables::{Batch, Engine, Removed, Result, Table};

use super::generation::Generation;

/// The length of the checksum that follows each value: CRC32C, little endian.
pub(super) const CHECKSUM_BYTES: usize = 4;

/// A flush of the write buffer is split into engine commits of about this many bytes, so that the buffered data is not
/// copied in memory all at once.
const COMMIT_BYTES: usize = 1 << 20;
/// The estimated overhead in bytes of one put or deletion in an engine commit, besides its key and value.
const CHANGE_BYTES: usize = 64;

/// Key of the [`Live`] record in [`Table::Storage`].
const LIVE: &[u8] = b"live";

/// Key of [`Live::others`] in [`Table::Storage`].
const OTHERS: &[u8] = b"others";

/// Key of the random ID of this engine's data in [`Table::Storage`].
const ID: &[u8] = b"id";

/// The checksum covers table, key and value, so that a value under the wrong key or in the wrong table is detected.
fn checksum(table: Table, key: &[u8], value: &[u8]) -> u32 {
    let mut head = [table as u8; 5];
    head[1..].copy_from_slice(&(key.len() as u32).to_le_bytes());
    let sum = crc32c::crc32c(&head);
    crc32c::crc32c_append(crc32c::crc32c_append(sum, key), value)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Appends the checksum to the value.
pub(super) fn seal(table: Table, key: &[u8], value: &[u8]) -> Bytes {
    let mut sealed = BytesMut::with_capacity(value.len() + CHECKSUM_BYTES);
    sealed.put_slice(value);
    sealed.put_u32_le(checksum(table, key, value));
    sealed.freeze()
}

/// Verifies and removes the checksum.
pub(super) fn unseal(path: &Path, table: Table, key: &[u8], mut sealed: Bytes) -> Result<Bytes> {
    if let Some(length) = sealed.len().checked_sub(CHECKSUM_BYTES) {
        let sum = sealed.split_off(length).get_u32_le();
        if sum == checksum(table, key, &sealed) {
            return Ok(sealed);
        }
    }
    Err(Fault::damaged(
        path.display().to_string(),
        format!(
            "value of key {} in table {:?} does not match its checksum",
            hex(key),
            table
        ),
    ))
}

/// Counts of the engine's contents. They are stored with every flush, so that opening needs no scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Live {
    /// The number of pairs, and the bytes of their keys and values.
    pub(crate) pairs: u64,
    pub(crate) bytes: u64,
    /// Log index of the newest write in the engine.
    pub(crate) applied: u64,
    /// The number of pairs outside [`Table::Revisions`]. `None` for data from an older version, which did not count
    /// them.
    pub(crate) others: Option<u64>,
    /// The greatest key ever written to [`Table::Revisions`]. A greater key is new, so counting it needs no lookup.
    newest: Bytes,
}

impl Default for Live {
    /// The counts of an empty engine.
    fn default() -> Live {
        Live {
            pairs: 0,
            bytes: 0,
            applied: 0,
            others: Some(0),
            newest: Bytes::new(),
        }
    }
}

impl Live {
    pub(crate) fn read(engine: &dyn Engine) -> Result<Live> {
        let path = engine.path();
        if let Some(sealed) = engine.get(Table::Storage, LIVE)? {
            let record = unseal(path, Table::Storage, LIVE, sealed)?;
            let mut live = Live::decode(record).ok_or_else(|| {
                Fault::damaged(path.display().to_string(), "invalid count record")
            })?;
            live.others = read_number(engine, OTHERS)?;
            return Ok(live);
        }
        for table in Table::ALL {
            if !engine.scan(table, b"", None, 1)?.is_empty() {
                return Err(Fault::damaged(
                    path.display().to_string(),
                    format!("table {table:?} has data, but the count record is missing"),
                ));
            }
        }
        Ok(Live::default())
    }

    fn decode(mut record: Bytes) -> Option<Live> {
        (record.len() >= 24).then(|| Live {
            pairs: record.get_u64_le(),
            bytes: record.get_u64_le(),
            applied: record.get_u64_le(),
            others: None,
            newest: record,
        })
    }

    fn encode(&self) -> Bytes {
        let mut record = BytesMut::with_capacity(24 + self.newest.len());
        record.put_u64_le(self.pairs);
        record.put_u64_le(self.bytes);
        record.put_u64_le(self.applied);
        record.put_slice(&self.newest);
        record.freeze()
    }

    /// Commits the changes of `generation` with their checksums, followed by the updated counts.
    ///
    /// Uses several commits, to avoid a second copy of a large generation in memory. The following flush makes them
    /// durable atomically.
    pub(crate) fn advance(&mut self, generation: &Generation, engine: &dyn Engine) -> Result<()> {
        for table in Table::ALL {
            let mut batch = Batch::default();
            let mut bytes = 0;
            for (key, value) in generation.changes(table) {
                bytes += CHANGE_BYTES + key.len();
                match value {
                    Some(value) => {
                        self.count(table, key, value, engine)?;
                        bytes += value.len();
                        batch.put(table, key.clone(), seal(table, key, value));
                    }
                    None => batch.delete(table, key.clone()),
                }
                if bytes >= COMMIT_BYTES {
                    let removed = engine.commit(&std::mem::take(&mut batch))?;
                    self.subtract(table, removed);
                    bytes = 0;
                }
            }
            if !batch.is_empty() {
                self.subtract(table, engine.commit(&batch)?);
            }
        }
        self.applied = generation.applied;
        let mut batch = Batch::default();
        self.put(&mut batch);
        engine.commit(&batch)?;
        Ok(())
    }

    /// Subtracts deleted key-value pairs from the engine's counts of pairs and bytes.
    fn subtract(&mut self, table: Table, Removed { pairs, bytes }: Removed) {
        let bytes = bytes.saturating_sub(pairs * CHECKSUM_BYTES as u64);
        self.pairs = self.pairs.saturating_sub(pairs);
        self.bytes = self.bytes.saturating_sub(bytes);
        if let Some(others) = self.others.as_mut().filter(|_| table != Table::Revisions) {
            *others = others.saturating_sub(pairs);
        }
    }

    fn put(&self, batch: &mut Batch) {
        let record = seal(Table::Storage, LIVE, &self.encode());
        batch.put(Table::Storage, LIVE, record);
        if let Some(others) = self.others {
            let record = seal(Table::Storage, OTHERS, &others.to_le_bytes());
            batch.put(Table::Storage, OTHERS, record);
        }
    }

    /// Counts a new pair, and subtracts the pair that it overwrites, if any.
    fn count(
        &mut self,
        table: Table,
        key: &Bytes,
        value: &Bytes,
        engine: &dyn Engine,
    ) -> Result<()> {
        let known_new = table == Table::Revisions && *key > self.newest;
        // Only the length is needed. The checksum is not verified, so that a damaged value can be overwritten.
        let old = if known_new {
            None
        } else {
            engine.get(table, key)?
        };
        if let Some(sealed) = old {
            let bytes = (key.len() + sealed.len()) as u64;
            self.subtract(table, Removed { pairs: 1, bytes });
        }
        self.pairs += 1;
        if let Some(others) = self.others.as_mut().filter(|_| table != Table::Revisions) {
            *others += 1;
        }
        self.bytes += (key.len() + value.len()) as u64;
        if known_new {
            self.newest = key.clone();
        }
        Ok(())
    }
}

/// Returns the ID of this engine's data. The first call chooses it at random; the next flush makes it durable.
pub(super) fn id(engine: &dyn Engine, live: &Live) -> Result<u64> {
    if let Some(id) = read_number(engine, ID)? {
        return Ok(id);
    }
    let id = fastrand::u64(..);
    let mut batch = Batch::default();
    let sealed = seal(Table::Storage, ID, &id.to_le_bytes());
    batch.put(Table::Storage, ID, sealed);
    // Also write the record with the counts of pairs and bytes: `Live::read` reports an engine that has data but no
    // such record as damaged.
    live.put(&mut batch);
    engine.commit(&batch)?;
    Ok(id)
}

fn read_number(engine: &dyn Engine, key: &'static [u8]) -> Result<Option<u64>> {
    let Some(sealed) = engine.get(Table::Storage, key)? else {
        return Ok(None);
    };
    let path = engine.path();
    let mut number = unseal(path, Table::Storage, key, sealed)?;
    match number.try_get_u64_le() {
        Ok(number) => Ok(Some(number)),
        Err(_) => Err(Fault::damaged(
            path.display().to_string(),
            format!("invalid record {}", String::from_utf8_lossy(key)),
        )),
    }
}

/// Reads every pair in `engine` and verifies its checksum. Compares the totals with the stored counts.
pub(super) fn check(engine: &dyn Engine) -> Result<Live> {
    const SLICE: usize = 1000;
    let recorded = Live::read(engine)?;
    let (mut pairs, mut bytes) = (0, 0);
    for table in Table::ALL {
        let mut from = Vec::new();
        loop {
            let slice = engine.scan(table, &from, None, SLICE)?;
            let last = slice.len() < SLICE;
            for (key, sealed) in slice {
                let value = unseal(engine.path(), table, &key, sealed)?;
                if table != Table::Storage {
                    pairs += 1;
                    bytes += (key.len() + value.len()) as u64;
                }
                from.clear();
                from.extend_from_slice(&key);
                from.push(0);
            }
            if last {
                break;
            }
        }
    }
    if (pairs, bytes) != (recorded.pairs, recorded.bytes) {
        return Err(Fault::damaged(
            engine.path().display().to_string(),
            format!(
                "found {pairs} pairs with {bytes} bytes, expected {} pairs with {} bytes",
                recorded.pairs, recorded.bytes
            ),
        ));
    }
    Ok(recorded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_covers_table_key_and_value() {
        let path = Path::new("/data/db");
        let sealed = seal(Table::Meta, b"key", b"value");
        let open = |table, key: &[u8], bytes: Bytes| {
            unseal(path, table, key, bytes).map_err(|fault| fault.to_string())
        };
        assert_eq!(open(Table::Meta, b"key", sealed.clone()).unwrap(), "value");
        assert_eq!(
            open(Table::Meta, b"kex", sealed.clone()).unwrap_err(),
            "damaged data in /data/db: value of key 6b6578 in table Meta does not match its checksum"
        );
        assert!(open(Table::Users, b"key", sealed.clone()).is_err());
        assert!(open(Table::Meta, b"keyv", sealed.slice(1..)).is_err());
        assert!(open(Table::Meta, b"key", sealed.slice(..3)).is_err());
        for bit in 0..sealed.len() * 8 {
            let mut flipped = sealed.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(open(Table::Meta, b"key", flipped.into()).is_err(), "{bit}");
        }
    }
}
