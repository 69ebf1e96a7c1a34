//! Segment files: their names, their header, and their creation and reuse.
//!
//! A segment is named `%016x-%016x.wal`, after its sequence number and the next entry index at its creation. Its first
//! sector is the header. A group with the vote, the commit index and the purge point follows, so that older segments
//! can be removed. Both are synced under a temporary name before the file is renamed, so a file with a segment's name
//! always has a valid header.
//!
//! A purged segment is renamed to `0.tmp` or `1.tmp` and reused as the next segment. In steady state the log therefore
//! overwrites existing blocks, and a sync has no metadata to commit. If there is no file to reuse, a new one is
//! preallocated.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kv_interfaces::Fault;
use kv_interfaces::tables::Result;

use super::Position;
use super::record::{BODY, Group, Record, SECTOR, Sector, classify, seal_sector};
use crate::disk::{Disk, File};

const MAGIC: &[u8; 8] = b"kv-wal\r\n";
/// The format version that is written. Later versions must keep the magic, the version field and the sector layout.
const VERSION: u32 = 1;

pub(crate) fn name(sequence: u64, first_index: u64) -> String {
    format!("{sequence:016x}-{first_index:016x}.wal")
}

/// Parses the name of a segment file into its sequence number and its first entry index.
pub(crate) fn parse_name(path: &Path) -> Option<(u64, u64)> {
    let (sequence, first) = path
        .file_name()?
        .to_str()?
        .strip_suffix(".wal")?
        .split_once('-')?;
    let number = |text: &str| {
        let hex = text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        (hex && text.len() == 16).then(|| u64::from_str_radix(text, 16).ok())?
    };
    Some((number(sequence)?, number(first)?))
}

/// A file in both the log's and the engine's directory that shows they belong together. See `data/raft/start/pair.rs`.
pub const PAIR: &str = "pair";

/// Returns true if a file with this name belongs to the log.
pub fn is_own(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    name.ends_with(".wal") || matches!(&*name, "0.tmp" | "1.tmp" | PAIR)
}

/// The first sector of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) sequence: u64,
    /// The next entry index when the segment was created.
    pub(crate) first_index: u64,
    pub(crate) cluster_id: u64,
    pub(crate) member_id: u64,
    /// The group number of the header's sector. Each write of the log is one group, and groups are numbered
    /// consecutively.
    pub(crate) group: u64,
    /// The checksum of the last frame in the previous segment.
    pub(crate) previous_chain: u32,
    /// The last entry when the segment was created.
    pub(crate) last: Option<Position>,
}

impl Header {
    /// Encodes the segment header as a sector. Also returns the seed for the checksums of the segment's records. The
    /// seed differs for every use of every file, so records left over from an earlier use fail their checksums.
    pub(crate) fn encode(&self) -> ([u8; SECTOR], u32) {
        let mut sector = [0; SECTOR];
        let last = self.last.unwrap_or_default();
        let numbers = [
            self.sequence,
            self.first_index,
            self.cluster_id,
            self.member_id,
            u64::from(self.previous_chain),
            u64::from(self.last.is_some()),
            last.term,
            last.index,
        ];

        sector[..8].copy_from_slice(MAGIC);
        sector[8..12].copy_from_slice(&VERSION.to_le_bytes());
        for (i, number) in numbers.iter().enumerate() {
            sector[16 + i * 8..24 + i * 8].copy_from_slice(&number.to_le_bytes());
        }

        seal_sector(&mut sector, 0, self.group, 0);
        (sector, seed(&sector))
    }

    /// Reads and checks the header of the segment at `path`. Also returns the seed for the checksums of its records.
    pub(crate) fn read(file: &dyn File, path: &Path) -> Result<(Header, u32)> {
        let mut sector = [0; SECTOR];
        let found = file.read_at(&mut sector, 0)?;
        let class = classify(&sector[..found], 0);
        if class == Sector::Blank {
            return Err(damaged(path, 0, "the header is blank"));
        }

        let ours = sector.starts_with(MAGIC);
        if !ours && (is_etcds(&sector) || parse_name(path).is_none()) {
            return Err(Fault::Unsupported(format!(
                "{} is not a segment of kv's write-ahead log; kv cannot read the log of an etcd member",
                path.display()
            )));
        }

        let Sector::Written { group, .. } = class else {
            return Err(damaged(path, 0, "crc mismatch in the header"));
        };
        if !ours {
            return Err(damaged(
                path,
                0,
                "the header belongs to another type of file",
            ));
        }

        let version = u32::from_le_bytes([sector[8], sector[9], sector[10], sector[11]]);
        if version > VERSION {
            return Err(Fault::Unsupported(format!(
                "{} has format {version}, but this version of kv reads formats up to {VERSION}; upgrade kv",
                path.display()
            )));
        }

        let header = Header::decode(&sector, group);
        let named = parse_name(path);
        if named.is_some_and(|named| named != (header.sequence, header.first_index)) {
            let right = name(header.sequence, header.first_index);
            return Err(Fault::WrongFiles(format!(
                "{} has the wrong name: its header belongs to {right}; rename it back",
                path.display()
            )));
        }
        Ok((header, seed(&sector)))
    }

    fn decode(sector: &[u8; SECTOR], group: u64) -> Header {
        let number = |i: usize| {
            let bytes = sector[16 + i * 8..24 + i * 8].try_into();
            u64::from_le_bytes(bytes.expect("8 bytes"))
        };
        Header {
            sequence: number(0),
            first_index: number(1),
            cluster_id: number(2),
            member_id: number(3),
            group,
            previous_chain: number(4) as u32,
            last: (number(5) != 0).then(|| Position {
                term: number(6),
                index: number(7),
            }),
        }
    }
}

/// The seed of the checksum chain after a header. It excludes the sector's own checksum, because a CRC over data
/// followed by its CRC is a constant.
fn seed(header: &[u8; SECTOR]) -> u32 {
    crc32c::crc32c(&header[..BODY + 8])
}

const _: () = assert!(16 + 8 * 8 <= BODY);

/// Returns true if `sector` is the start of a WAL file of etcd. Such a file begins with the length of a short record
/// that holds only a checksum.
fn is_etcds(sector: &[u8; SECTOR]) -> bool {
    matches!(sector[0], 4..=8) && sector[1..7] == [0; 6]
}

/// Creates a fault for damage at a file offset.
pub(crate) fn damaged(path: &Path, offset: u64, reason: impl Into<String>) -> Fault {
    Fault::damaged(format!("{} at byte {offset}", path.display()), reason)
}

/// The segment that is being written.
pub(crate) struct Active {
    pub(crate) sequence: u64,
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn File>,
    /// The file offset at which the next write begins.
    pub(crate) end: u64,
    /// The file offset after the segment's header and its initial copy of the vote, the commit index and the purge
    /// point.
    pub(crate) start: u64,
    /// The file's disk blocks up to this offset were written before. Overwriting them is cheap, because a sync then
    /// updates no file system metadata.
    pub(crate) filled: u64,
    /// The number of the last write to this segment, and the checksum of the last record in that write.
    pub(crate) group: u64,
    pub(crate) chain: u32,
}

impl Active {
    /// Durably creates a segment with `header`, followed by the records in `state`.
    pub(crate) fn begin(spares: &mut Spares, header: &Header, state: &[Record]) -> Result<Active> {
        let (tmp, file, filled) = spares.take()?;
        let (sector, seed) = header.encode();
        let mut bytes = sector.to_vec();
        let mut active = Active {
            sequence: header.sequence,
            path: spares.dir.join(name(header.sequence, header.first_index)),
            file,
            end: SECTOR as u64,
            start: 0,
            filled,
            group: header.group,
            chain: seed,
        };

        if !state.is_empty() {
            let mut group = Group::new();
            group.begin(active.end, seed);
            for record in state {
                group.push(record);
            }
            active.group += 1;
            let (sealed, chain) = group.seal(active.group);
            bytes.extend_from_slice(sealed);
            active.chain = chain;
        }
        active.end = bytes.len() as u64;
        active.start = active.end;

        active.file.write_at(&bytes, 0)?;
        spares.sync(&*active.file)?;
        spares.disk.rename(&tmp, &active.path)?;
        spares.sync_dir()?;

        // Reopen the file, so that later error messages contain its new name.
        active.file = spares.disk.open(&active.path, false)?;
        Ok(active)
    }
}

/// Spare files, which are reused as new segments.
pub(crate) struct Spares {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    pub(crate) segment_bytes: u64,
    pub(crate) no_sync: bool,
    /// Whether `0.tmp` and `1.tmp` are ready for reuse: they have the full size, and every block is written.
    ready: [bool; 2],
}

impl Spares {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        dir: &Path,
        segment_bytes: u64,
        no_sync: bool,
    ) -> Spares {
        Spares {
            disk,
            dir: dir.to_path_buf(),
            segment_bytes,
            no_sync,
            ready: [false; 2],
        }
    }

    /// Finds a spare whose readiness is `is_ready`, and inverts that. Returns the path of the spare.
    fn flip(&mut self, is_ready: bool) -> Option<PathBuf> {
        let slot = self.ready.iter().position(|ready| *ready == is_ready)?;
        self.ready[slot] = !is_ready;
        Some(self.dir.join(format!("{slot}.tmp")))
    }

    /// Takes a spare file for the next segment, or creates one. Returns its path, its handle, and the offset up to
    /// which its blocks are already written.
    fn take(&mut self) -> Result<(PathBuf, Arc<dyn File>, u64)> {
        if let Some(path) = self.flip(true) {
            let file = self.disk.open(&path, false)?;
            return Ok((path, file, self.segment_bytes));
        }

        let path = self.dir.join("0.tmp");
        let file = self.disk.open(&path, true)?;
        match file.allocate(self.segment_bytes) {
            Ok(()) => Ok((path, file, 0)),
            // Preallocation has failed, but the remaining disk space may be enough for a while. Continue until a write
            // fails.
            Err(fault) => {
                tracing::warn!(error = %fault, "cannot preallocate a segment of the write-ahead log; free disk space before writes fail");
                Ok((path, file, u64::MAX))
            }
        }
    }

    /// Returns how many more purged segments can be kept for reuse.
    pub(crate) fn wanted(&self) -> usize {
        self.ready.iter().filter(|ready| !**ready).count()
    }

    /// Turns purged segments into spares, oldest first. A segment is removed instead if it has a non-standard size, or
    /// no slot is free.
    ///
    /// The renames are durable on return. A spare must not be overwritten before that, or a power cut could leave new
    /// contents under the old name. Removals need no sync, because recovery handles a removed file that reappears.
    pub(crate) fn retire(&mut self, segments: &[PathBuf]) -> Result<()> {
        let wanted = self.wanted();
        for path in segments {
            let fits = self.disk.open(path, false)?.len()? == self.segment_bytes;
            match fits.then(|| self.flip(false)).flatten() {
                Some(spare) => self.disk.rename(path, &spare)?,
                None => self.disk.remove(path)?,
            }
        }

        if self.wanted() < wanted {
            self.sync_dir()?;
        }
        Ok(())
    }

    /// Removes the spare segment files. Called when the log is closed cleanly.
    pub(crate) fn clear(&mut self) -> Result<()> {
        while let Some(path) = self.flip(true) {
            self.disk.remove(&path)?;
        }
        Ok(())
    }

    pub(crate) fn sync(&self, file: &dyn File) -> Result<()> {
        if self.no_sync { Ok(()) } else { file.sync() }
    }

    pub(crate) fn sync_dir(&self) -> Result<()> {
        if self.no_sync {
            Ok(())
        } else {
            self.disk.sync_dir(&self.dir)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sim_disk::SimDisk;

    fn header() -> Header {
        Header {
            sequence: 3,
            first_index: 0x1f,
            cluster_id: 0xcdf8,
            member_id: 0x8e9e,
            group: 77,
            previous_chain: 5,
            last: Some(Position { term: 2, index: 30 }),
        }
    }

    /// Reads the header of a file with this name and this first sector.
    fn read(name: &str, sector: &[u8]) -> Result<(Header, u32)> {
        let disk = SimDisk::new(0);
        disk.create_dir(Path::new("/w"))?;
        let path = Path::new("/w").join(name);
        let file = disk.open(&path, true)?;
        file.write_at(sector, 0)?;
        Header::read(&*file, &path)
    }

    #[test]
    fn names_encode_sequence_and_first_index() {
        let cases = [
            ("0000000000000003-000000000000001f.wal", Some((3, 0x1f))),
            ("0000000000000003-000000000000001F.wal", None),
            ("+000000000000003-000000000000001f.wal", None),
            ("3-1f.wal", None),
            ("0000000000000003-000000000000001f.tmp", None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_name(&Path::new("/w").join(text)), expected, "{text}");
        }
        assert_eq!(name(3, 0x1f), cases[0].0);
    }

    #[test]
    fn header_round_trips() {
        let (sector, seed) = header().encode();
        assert_eq!(read(&name(3, 0x1f), &sector).unwrap(), (header(), seed));
        let later = Header {
            sequence: 4,
            ..header()
        };
        assert_ne!(later.encode().1, seed);
    }

    #[test]
    fn foreign_and_corrupt_headers_get_distinct_errors() {
        let (sound, _) = header().encode();
        let mut newer = sound;
        newer[8] = 2;
        seal_sector(&mut newer, 0, 77, 0);
        let mut flipped = sound;
        flipped[40] ^= 1;
        let ours = name(3, 0x1f);
        let cases = [
            (
                &ours,
                &newer[..],
                format!(
                    "/w/{ours} has format 2, but this version of kv reads formats up to 1; upgrade kv"
                ),
            ),
            (
                &ours,
                &flipped[..],
                format!("damaged data in /w/{ours} at byte 0: crc mismatch in the header"),
            ),
            (
                &ours,
                &sound[..100],
                format!("damaged data in /w/{ours} at byte 0: crc mismatch in the header"),
            ),
            (
                &ours,
                &[0; 512][..],
                format!("damaged data in /w/{ours} at byte 0: the header is blank"),
            ),
            (
                &ours,
                &[4, 0, 0, 0, 0, 0, 0, 132],
                format!(
                    "/w/{ours} is not a segment of kv's write-ahead log; kv cannot read the log of an etcd member"
                ),
            ),
            (
                &name(4, 0x1f),
                &sound[..],
                format!(
                    "/w/{} has the wrong name: its header belongs to {ours}; rename it back",
                    name(4, 0x1f)
                ),
            ),
        ];
        for (name, sector, expected) in cases {
            assert_eq!(read(name, sector).unwrap_err().to_string(), expected);
        }
    }
}
