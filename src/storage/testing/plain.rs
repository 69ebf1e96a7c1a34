//! An engine for simulated disks: an ordered map in memory, and a file to which each flush adds one record.
//!
//! A record's checksum covers the previous record's checksum. So a torn tail is truncated, and stale records after it
//! can never become valid again.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use kv_base::tables::{Batch, Budget, Engine, Pair, Removed, Result, Table, View, Write};
use parking_lot::Mutex;

use crate::disk::{Disk, File};
use crate::engine::memory::Memory;

/// The engine's file is rewritten without obsolete records once it is this many bytes larger than three times the live
/// data.
const WASTE_BYTES: u64 = 64 << 10;

/// The length in bytes of the header before each record, which holds the record's length and checksum.
const HEAD: usize = 8;

pub(crate) struct Plain {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    path: PathBuf,
    pairs: Memory,
    /// The file and the unflushed writes. The lock serializes commits and flushes.
    log: Mutex<Log>,
}

struct Log {
    file: Arc<dyn File>,
    end: u64,
    /// Checksum of the last record.
    sum: u32,
    /// Writes that the next flush makes durable.
    pending: Batch,
}

impl Plain {
    /// Opens or creates the engine `db` in `dir`.
    pub(crate) fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Plain> {
        disk.create_dir(dir)?;
        let path = dir.join("db");
        let file = disk.open(&path, true)?;
        disk.sync_dir(dir)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(&mut bytes, 0)?;
        let pairs = Memory::new();
        let (mut rest, mut sum) = (&bytes[..], 0);
        while let Some((batch, next)) = read(&mut rest, sum) {
            pairs.commit(&batch)?;
            sum = next;
        }
        let end = (bytes.len() - rest.len()) as u64;
        file.set_len(end)?;
        let pending = Batch::default();
        Ok(Plain {
            disk,
            dir: dir.to_path_buf(),
            path,
            pairs,
            log: Mutex::new(Log {
                file,
                end,
                sum,
                pending,
            }),
        })
    }

    /// Replaces the file with one that holds only the live pairs.
    fn rewrite(&self, log: &mut Log) -> Result<()> {
        let mut all = Batch::default();
        for table in Table::ALL {
            for (key, value) in self.pairs.scan(table, b"", None, usize::MAX)? {
                all.put(table, key, value);
            }
        }
        let (record, sum) = write(&all, 0);
        let new = self.dir.join("db.new");
        let file = self.disk.open(&new, true)?;
        file.set_len(0)?;
        file.write_at(&record, 0)?;
        file.sync()?;
        self.disk.rename(&new, &self.path)?;
        self.disk.sync_dir(&self.dir)?;
        (log.file, log.end, log.sum) = (file, record.len() as u64, sum);
        Ok(())
    }
}

/// Encodes a batch as a record, and returns it with its checksum. `before` is the checksum of the previous record.
fn write(batch: &Batch, before: u32) -> (Vec<u8>, u32) {
    let mut record = vec![0; HEAD];
    for write in &batch.writes {
        let (table, key) = (write.table(), write.key());
        let at = Table::ALL.iter().position(|known| *known == table);
        record.put_u8(at.expect("all are there") as u8);
        record.put_u32_le(key.len() as u32);
        record.put_slice(key);
        match write {
            Write::Put { value, .. } => {
                record.put_u32_le(value.len() as u32);
                record.put_slice(value);
            }
            Write::Delete { .. } => record.put_u32_le(u32::MAX),
        }
    }
    let len = (record.len() - HEAD) as u32;
    let sum = crc32c::crc32c_append(before ^ len, &record[HEAD..]);
    record[..4].copy_from_slice(&len.to_le_bytes());
    record[4..HEAD].copy_from_slice(&sum.to_le_bytes());
    (record, sum)
}

/// Takes the next record from `bytes`; `None` if it is missing or invalid.
fn read(bytes: &mut &[u8], before: u32) -> Option<(Batch, u32)> {
    let mut rest = *bytes;
    let (len, sum) = (rest.try_get_u32_le().ok()?, rest.try_get_u32_le().ok()?);
    let (mut record, rest) = rest.split_at_checked(len as usize)?;
    if len == 0 || crc32c::crc32c_append(before ^ len, record) != sum {
        return None;
    }
    let mut batch = Batch::default();
    while record.has_remaining() {
        let table = Table::ALL[record.get_u8() as usize];
        let len = record.get_u32_le() as usize;
        let key = record.copy_to_bytes(len);
        match record.get_u32_le() {
            u32::MAX => batch.delete(table, key),
            len => batch.put(table, key, record.copy_to_bytes(len as usize)),
        }
    }
    *bytes = rest;
    Some((batch, sum))
}

impl View for Plain {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.pairs.get(table, key)
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        budget: Budget,
    ) -> Result<Vec<Pair>> {
        self.pairs.scan_page(table, from, to, budget)
    }
}

impl Engine for Plain {
    fn path(&self) -> &Path {
        &self.path
    }

    fn commit(&self, batch: &Batch) -> Result<Removed> {
        let mut log = self.log.lock();
        log.pending.writes.extend(batch.writes.iter().cloned());
        self.pairs.commit(batch)
    }

    fn flush(&self) -> Result<()> {
        let mut log = self.log.lock();
        if log.pending.is_empty() {
            return Ok(());
        }
        let (record, sum) = write(&log.pending, log.sum);
        log.file.write_at(&record, log.end)?;
        log.file.sync()?;
        log.end += record.len() as u64;
        log.sum = sum;
        log.pending = Batch::default();
        if log.end > 3 * self.pairs.size()? + WASTE_BYTES {
            self.rewrite(&mut log)
        } else {
            Ok(())
        }
    }

    fn size(&self) -> Result<u64> {
        Ok(self.log.lock().end)
    }

    fn compact(&self) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sim_disk::SimDisk;

    /// Writes and flushes `number`, and a value of 700 bytes under one of ten keys.
    fn step(engine: &Plain, number: u32) -> Result<()> {
        let mut batch = Batch::default();
        let key = format!("{}", number % 10);
        batch.put(Table::Meta, key, vec![number as u8; 700]);
        batch.put(Table::Storage, "last", number.to_be_bytes().to_vec());
        engine.commit(&batch)?;
        engine.flush()
    }

    fn last(engine: &Plain) -> u32 {
        let last = engine.get(Table::Storage, b"last").expect("readable");
        last.map_or(0, |mut last| last.get_u32())
    }

    #[test]
    fn power_cut_recovers_to_a_flush() {
        let dir = Path::new("/member/snap");
        for cut in (0..700).step_by(3) {
            let disk = SimDisk::new(cut);
            let mut flushed = 0;
            let engine = Plain::open(Arc::new(disk.clone()), dir).expect("an engine");
            disk.cut_at(cut);
            let failed = (1..1000).find(|number| {
                let done = step(&engine, *number).is_ok();
                flushed = if done { *number } else { flushed };
                !done
            });
            assert!(failed.is_some());
            for seed in 0..3 {
                let disk = disk.after_power_cut(seed);
                let engine = Plain::open(Arc::new(disk.clone()), dir).expect("an engine");
                let found = last(&engine);
                assert!(
                    found == flushed || found == flushed + 1,
                    "{found} {flushed}"
                );
                step(&engine, 5000).expect("it goes on");
                let engine = Plain::open(Arc::new(disk), dir).expect("an engine");
                assert_eq!(last(&engine), 5000);
            }
        }
    }
}
