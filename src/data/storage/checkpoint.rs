//! The checkpoint file, which lets a member start without reading every record: a header, then blocks.
//!
//! `data/state/mvcc/checkpoint.rs` defines the contents of the blocks. The file is written under a temporary name and renamed
//! when it is complete and durable, so a crash leaves either the old or the new file. Each frame's checksum continues
//! that of the previous frame, so a missing, duplicated or reordered frame is detected.
//!
//! ```text
//! header   "kv-index" | format u32 | tables u64 | commits u64 | CRC32C
//! block    length u32 | bytes | CRC32C
//! end      a block of length 0, at the end of the file
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut};
use kv_interfaces::tables::Result;
use kv_interfaces::{Fault, disk_space};

use super::disk::{Disk, File, STEP_BYTES, SoleHandle, is_missing, remove_if_there};

const FILE: &str = "index";
pub(crate) const UNFINISHED: &str = "index.tmp";

const MAGIC: &[u8; 8] = b"kv-index";
const FORMAT: u32 = 1;
const HEADER_BYTES: usize = 32;

/// `tables` is the [ID](crate::tables::Tables::id) of the tables that the checkpoint describes.
fn header(tables: u64, commits: u64) -> Vec<u8> {
    let mut header = MAGIC.to_vec();
    header.put_u32_le(FORMAT);
    header.put_u64_le(tables);
    header.put_u64_le(commits);
    header.put_u32_le(crc32c::crc32c(&header));
    header
}

/// Returns the checksum of a checkpoint block. It continues `chain`, the checksum of the previous block.
fn checksum(chain: u32, block: &[u8]) -> u32 {
    let sum = crc32c::crc32c_append(chain, &(block.len() as u32).to_le_bytes());
    crc32c::crc32c_append(sum, block)
}

/// A checkpoint that is being written.
pub struct Writer {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    file: Arc<dyn File>,
    offset: u64,
    synced: u64,
    chain: u32,
    /// The free bytes that the checkpoint leaves, so that it neither makes the disk low nor keeps it from recovering.
    min_free: u64,
}

fn no_space(dir: &Path) -> Fault {
    let error = std::io::ErrorKind::StorageFull.into();
    Fault::io("write to", dir.join(UNFINISHED), error)
}

impl Writer {
    /// Starts a checkpoint in `dir`.
    pub fn create(disk: Arc<dyn Disk>, dir: &Path) -> Result<Writer> {
        // Some network file systems always report 0.
        let free = disk.free(dir).filter(|(free, _)| *free > 0);
        let is_nearly_full =
            |(free, size): (u64, u64)| free < disk_space::low(size) / 4 + STEP_BYTES.min(size / 64);
        if free.is_some_and(is_nearly_full) {
            return Err(no_space(dir));
        }

        let file = disk.open(&dir.join(UNFINISHED), true)?;
        file.set_len(0)?;
        Ok(Writer {
            min_free: free.map_or(0, |(_, size)| disk_space::low(size) / 4 * 5),
            disk,
            dir: dir.to_path_buf(),
            file,
            offset: HEADER_BYTES as u64,
            synced: 0,
            chain: 0,
        })
    }

    /// Appends a block, which must not be empty.
    pub fn append(&mut self, block: &[u8]) -> Result<()> {
        assert!(!block.is_empty(), "a block is empty");
        self.frame(block)
    }

    fn frame(&mut self, block: &[u8]) -> Result<()> {
        self.chain = checksum(self.chain, block);
        let length = (block.len() as u32).to_le_bytes();
        let frame = [&length[..], block, &self.chain.to_le_bytes()].concat();
        self.file.write_at(&frame, self.offset)?;
        self.offset += frame.len() as u64;

        // Sync regularly, because one large sync at the end would delay the log's syncs.
        if self.offset - self.synced >= STEP_BYTES {
            self.file.sync()?;
            self.synced = self.offset;
            self.check_space()?;
        }
        Ok(())
    }

    fn check_space(&self) -> Result<()> {
        match self.disk.free(&self.dir) {
            Some((free, _)) if free < self.min_free => Err(no_space(&self.dir)),
            _ => Ok(()),
        }
    }

    /// Completes and syncs the file. After this many `commits`, the tables have all that it describes. A restart ignores
    /// the file until [`Writer::publish`] renames it.
    pub fn finish(&mut self, tables: u64, commits: u64) -> Result<()> {
        self.frame(&[])?;
        self.file.write_at(&header(tables, commits), 0)?;
        self.file.sync()
    }

    /// Renames the finished checkpoint so that the next start reads it. Returns its size. After an error, the rename
    /// may still have happened.
    pub fn publish(self) -> Result<u64> {
        let from = self.dir.join(UNFINISHED);
        let to = self.dir.join(FILE);
        // Keeps the rename from freeing all space of the old checkpoint at once.
        let _old = self.disk.open(&to, false).map(SoleHandle::new);
        self.disk.rename(&from, &to)?;
        self.disk.sync_dir(&self.dir)?;
        Ok(self.offset)
    }

    /// Deletes the unfinished file.
    pub fn abandon(self) {
        // Ignore an error: if the unfinished file remains, the next checkpoint overwrites it.
        let _ = self.disk.remove(&self.dir.join(UNFINISHED));
    }
}

/// A checkpoint that is being read.
pub struct Reader {
    path: PathBuf,
    file: Arc<dyn File>,
    chain: u32,
    /// The offset of the next block.
    offset: u64,
    length: u64,
}

impl Reader {
    /// Opens the checkpoint in `dir`, if there is one. It is reported as damage if it is corrupt, has another format,
    /// describes other `tables`, or needs more than their number of `commits`.
    pub fn open(disk: &dyn Disk, dir: &Path, tables: u64, commits: u64) -> Result<Option<Reader>> {
        let path = dir.join(FILE);
        let file = match disk.open(&path, false) {
            Err(fault) if is_missing(&fault) => return Ok(None),
            file => file?,
        };

        let mut found = [0; HEADER_BYTES];
        file.read_at(&mut found, 0)?;
        let needed = (&found[20..]).get_u64_le();
        if header(tables, needed) != found || needed > commits {
            let reason = "its header is invalid, or it belongs to other or newer data";
            return Err(damaged(&path, reason));
        }

        Ok(Some(Reader {
            length: file.len()?,
            path,
            file,
            chain: 0,
            offset: HEADER_BYTES as u64,
        }))
    }

    /// Returns the next block; `None` after the last one.
    pub fn block(&mut self) -> Result<Option<Vec<u8>>> {
        let invalid = || {
            damaged(
                &self.path,
                &format!("invalid block at offset {}", self.offset),
            )
        };

        let mut length = [0; 4];
        self.file.read_at(&mut length, self.offset)?;
        let length = u32::from_le_bytes(length) as usize;
        let end = self.offset + length as u64 + 8;
        // The empty block, and no other, ends the file.
        if end > self.length || (end == self.length) != (length == 0) {
            return Err(invalid());
        }

        let mut block = vec![0; length + 4];
        self.file.read_at(&mut block, self.offset + 4)?;
        let chain = checksum(self.chain, &block[..length]);
        if block[length..] != chain.to_le_bytes() {
            return Err(invalid());
        }

        if length == 0 {
            return Ok(None);
        }
        block.truncate(length);
        self.chain = chain;
        self.offset = end;
        Ok(Some(block))
    }
}

/// Durably removes the checkpoint in `dir`, so that no later start uses it.
pub fn discard(disk: &dyn Disk, dir: &Path) -> Result<()> {
    // Remove the temporary checkpoint file first, because a concurrent writer may rename it to the final name.
    for name in [UNFINISHED, FILE] {
        remove_if_there(disk, &dir.join(name))?;
    }
    disk.sync_dir(dir)
}

fn damaged(path: &Path, reason: &str) -> Fault {
    Fault::damaged(path.display().to_string(), reason)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_runtime::testing::wait::inject_delay;

    use super::*;
    use crate::testing::sim_disk::SimDisk;

    const TABLES: u64 = 3;

    fn written(blocks: &[Vec<u8>]) -> (Arc<dyn Disk>, PathBuf) {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
        let dir = PathBuf::from("/snap");
        disk.create_dir(&dir).expect("a directory");
        let mut writer = Writer::create(disk.clone(), &dir).expect("a file");
        for block in blocks {
            writer.append(block).expect("written");
        }
        writer.finish(TABLES, 77).expect("finished");
        writer.publish().expect("published");
        (disk, dir)
    }

    fn read(disk: &dyn Disk, dir: &Path, tables: u64) -> Result<Option<Vec<Vec<u8>>>> {
        let Some(mut reader) = Reader::open(disk, dir, tables, 77)? else {
            return Ok(None);
        };
        let mut blocks = Vec::new();
        while let Some(block) = reader.block()? {
            blocks.push(block);
        }
        Ok(Some(blocks))
    }

    fn blocks() -> Vec<Vec<u8>> {
        vec![vec![1; 10], vec![2; 300], vec![3]]
    }

    #[test]
    fn written_blocks_are_read_back() {
        let many: Vec<_> = (0..100).map(|i| vec![i as u8; 40_000]).collect();
        for blocks in [blocks(), many, Vec::new()] {
            let (disk, dir) = written(&blocks);
            assert_eq!(read(&*disk, &dir, TABLES).expect("sound"), Some(blocks));
            discard(&*disk, &dir).expect("removed");
            assert_eq!(read(&*disk, &dir, TABLES).expect("nothing"), None);
        }
    }

    #[test]
    fn discard_succeeds_during_a_concurrent_publish() {
        let (disk, dir) = written(&blocks());
        let (unfinished, finished) = (dir.join(UNFINISHED), dir.join(FILE));
        std::thread::scope(|scope| {
            let finishing = scope.spawn(|| {
                for _ in 0..1000 {
                    disk.open(&unfinished, true).expect("made");
                    inject_delay(Duration::from_micros(20));
                    // `discard` may have removed the unfinished file already.
                    disk.rename(&unfinished, &finished).ok();
                    inject_delay(Duration::from_micros(20));
                }
            });
            while !finishing.is_finished() {
                discard(&*disk, &dir).expect("it is gone in any case");
            }
        });
    }

    #[test]
    fn unfinished_checkpoint_is_ignored() {
        let (disk, dir) = written(&blocks());
        let mut writer = Writer::create(disk.clone(), &dir).expect("a file");
        writer.append(b"new").expect("written");
        drop(writer);
        assert_eq!(read(&*disk, &dir, TABLES).expect("sound"), Some(blocks()));
    }

    #[test]
    fn corruption_and_truncation_are_detected() {
        let (disk, dir) = written(&blocks());
        let file = disk.open(&dir.join(FILE), false).expect("the file");
        let mut valid = vec![0; file.len().expect("a length") as usize];
        file.read_at(&mut valid, 0).expect("read");
        for at in 0..valid.len() {
            file.write_at(&[valid[at] ^ 0x10], at as u64)
                .expect("written");
            assert!(read(&*disk, &dir, TABLES).is_err(), "byte {at}");
            file.write_at(&valid[at..=at], at as u64).expect("written");
        }
        file.write_at(b"x", valid.len() as u64).expect("written");
        assert!(read(&*disk, &dir, TABLES).is_err(), "longer");
        for length in (0..valid.len()).rev() {
            file.set_len(length as u64).expect("cut");
            assert!(read(&*disk, &dir, TABLES).is_err(), "{length} bytes");
        }
    }

    #[test]
    fn checkpoint_of_other_tables_is_rejected() {
        let (disk, dir) = written(&blocks());
        let error = read(&*disk, &dir, 9).expect_err("foreign").to_string();
        assert!(error.contains("belongs to other or newer data"), "{error}");
    }

    #[test]
    fn a_checkpoint_does_not_make_the_disk_low() {
        for (free_mib, left_mib) in [(100, 64..85), (75, 64..75), (40, 32..40)] {
            let (disk, dir) = (SimDisk::new(1), Path::new("/snap"));
            disk.set_capacity(Some(1 << 30));
            disk.set_others((1024 - free_mib) << 20);
            disk.create_dir(dir).expect("a directory");
            let mut writer = Writer::create(Arc::new(disk.clone()), dir).expect("a file");
            while writer.append(&[1; 40_000]).is_ok() {}
            let (free, _) = disk.free(dir).expect("a size");
            assert!(left_mib.contains(&(free >> 20)), "{free}");
        }
    }
}
