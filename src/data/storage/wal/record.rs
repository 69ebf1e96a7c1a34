//! The on-disk format of the log: records in frames, frames in sectors, sectors in groups.
//!
//! A *group* is the sectors that one write and one sync put on disk. Groups are numbered without a gap over the life of
//! the log. A sector of 512 bytes carries 496 bytes of the group's body, and a trailer:
//!
//! ```text
//! body 496 | group u64 | sectors of the group that follow u32 | crc32c u32
//! ```
//!
//! The checksum is seeded with the sector's number in its file. So each sector can be classified on its own: blank,
//! written by a certain group, or corrupt. Recovery uses this to tell a torn write from damage (see `recover.rs`).
//!
//! The body is a sequence of *frames*, padded with zeros:
//!
//! ```text
//! payload length u32 | kind u8 | flags u8 | 0 u16 | crc32c u32 | payload, padded to 8
//! ```
//!
//! The checksum of a frame continues that of the previous frame. The chain's seed differs for every use of every
//! segment file (see `segment.rs`). All numbers are little endian.

use bytes::Bytes;

use super::{Entry, Position};

/// The unit that a disk writes whole or not at all.
pub(crate) const SECTOR: usize = 512;
/// How many bytes of a sector hold log data. The rest of the sector is its trailer.
pub(crate) const BODY: usize = SECTOR - TRAILER;
const TRAILER: usize = 16;
/// The length in bytes of the header before each log record: payload length, kind, flags and checksum.
pub(crate) const HEAD: usize = 12;

/// The length in bytes of a position at the start of a payload: its index and its term.
const POSITION: usize = 16;

const ENTRY: u8 = 1;
const VOTE: u8 = 2;
const COMMITTED: u8 = 3;
const TRUNCATE: u8 = 4;
const PURGE: u8 = 5;

/// One change of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    Entry(Entry),
    Vote(Bytes),
    Committed(Bytes),
    /// All entries after this position were removed from the log. `None` means that every entry was removed.
    Truncate(Option<Position>),
    /// All entries up to this position were purged from the log.
    Purge(Position),
}

impl Record {
    fn kind(&self) -> u8 {
        match self {
            Record::Entry(_) => ENTRY,
            Record::Vote(_) => VOTE,
            Record::Committed(_) => COMMITTED,
            Record::Truncate(_) => TRUNCATE,
            Record::Purge(_) => PURGE,
        }
    }

    /// Returns the record's payload in two parts: a position, and the bytes that follow it.
    fn payload(&self) -> (Option<Position>, &[u8]) {
        match self {
            &Record::Entry(Entry {
                index,
                term,
                ref data,
            }) => (Some(Position { term, index }), data),
            Record::Vote(bytes) | Record::Committed(bytes) => (None, bytes),
            Record::Truncate(last) => (*last, &[]),
            Record::Purge(upto) => (Some(*upto), &[]),
        }
    }

    fn payload_len(&self) -> usize {
        let (position, bytes) = self.payload();
        position.map_or(0, |_| POSITION) + bytes.len()
    }

    fn decode(kind: u8, payload: Bytes) -> Option<Record> {
        let position = |payload: &Bytes| {
            let (index, term) = two(payload)?;
            (payload.len() == POSITION).then_some(Position { term, index })
        };

        Some(match kind {
            ENTRY => {
                let (index, term) = two(&payload)?;
                Record::Entry(Entry {
                    index,
                    term,
                    data: payload.slice(POSITION..),
                })
            }
            VOTE => Record::Vote(payload),
            COMMITTED => Record::Committed(payload),
            TRUNCATE if payload.is_empty() => Record::Truncate(None),
            TRUNCATE => Record::Truncate(Some(position(&payload)?)),
            PURGE => Record::Purge(position(&payload)?),
            _ => return None,
        })
    }
}

fn two(payload: &[u8]) -> Option<(u64, u64)> {
    let (first, rest) = payload.split_first_chunk()?;
    let (second, _) = rest.split_first_chunk()?;
    Some((u64::from_le_bytes(*first), u64::from_le_bytes(*second)))
}

/// The location of a frame, with the data needed to verify it without reading other frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    /// Byte offset of the frame in its file.
    pub(crate) offset: u64,
    /// The length of the frame's payload in bytes.
    pub(crate) len: u32,
    /// The checksum of the previous frame.
    pub(crate) chain: u32,
}

/// Returns the bytes that a log record with `payload` bytes takes with its header and padding, without sector trailers.
pub(crate) fn frame_len(payload: usize) -> usize {
    (HEAD + payload).next_multiple_of(8)
}

/// Returns the bytes that the frame at `offset` takes in the file, including the sector trailers inside it.
pub(crate) fn span(offset: u64, payload: usize) -> usize {
    let before = offset as usize % SECTOR;
    let body = before + frame_len(payload);
    body + (body.div_ceil(BODY) - 1) * TRAILER - before
}

/// Collects frames for one write. The buffer is reused for the next write.
pub(crate) struct Group {
    /// The encoded frames, with a gap at the end of each sector for its trailer. The buffer never ends inside such a
    /// gap.
    bytes: Vec<u8>,
    chain: u32,
    /// File offset of the first sector.
    start: u64,
}

impl Group {
    pub(crate) fn new() -> Group {
        Group {
            bytes: Vec::new(),
            chain: 0,
            start: 0,
        }
    }

    /// Clears the buffer for the next write of the log. That write begins at file offset `start`, and continues the
    /// checksum `chain` of the previous record.
    pub(crate) fn begin(&mut self, start: u64, chain: u32) {
        assert_eq!(start % SECTOR as u64, 0);
        self.bytes.clear();
        self.bytes.shrink_to(KEEP_BYTES);
        self.start = start;
        self.chain = chain;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns the bytes that the collected records would take on disk, in whole sectors.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len().next_multiple_of(SECTOR)
    }

    /// Returns the bytes that the collected records would take on disk if `record` were added.
    pub(crate) fn len_with(&self, record: &Record) -> usize {
        let body = self.bytes.len() - self.bytes.len() / SECTOR * TRAILER;
        (body + frame_len(record.payload_len())).div_ceil(BODY) * SECTOR
    }

    /// Adds a frame and returns its location.
    pub(crate) fn push(&mut self, record: &Record) -> Location {
        let (position, bytes) = record.payload();
        let len = record.payload_len();
        let Position { term, index } = position.unwrap_or_default();

        // Each call of the checksum has a fixed cost, so the short parts share one.
        let mut start = [0; 8 + POSITION];
        start[..4].copy_from_slice(&(len as u32).to_le_bytes());
        start[4] = record.kind();
        start[8..16].copy_from_slice(&index.to_le_bytes());
        start[16..].copy_from_slice(&term.to_le_bytes());
        let start = &start[..8 + len - bytes.len()];
        let crc = crc32c::crc32c_append(self.chain, start);
        let crc = crc32c::crc32c_append(crc, bytes);

        let mut head = [0; HEAD];
        head[..8].copy_from_slice(&start[..8]);
        head[8..].copy_from_slice(&crc.to_le_bytes());

        let location = Location {
            offset: self.start + self.position() as u64,
            len: len as u32,
            chain: self.chain,
        };

        self.put(&head);
        self.put(&start[8..]);
        self.put(bytes);
        self.put(&[0; 8][..frame_len(len) - HEAD - len]);
        self.chain = crc;
        location
    }

    /// Returns the buffer offset for the next byte of log data. At the end of a sector, this skips the sector's
    /// trailer.
    fn position(&self) -> usize {
        match self.bytes.len() % SECTOR {
            BODY => self.bytes.len() + TRAILER,
            _ => self.bytes.len(),
        }
    }

    fn put(&mut self, mut part: &[u8]) {
        while !part.is_empty() {
            let position = self.position();
            self.bytes.resize(position, 0);
            let remaining = BODY - position % SECTOR;
            let (now, later) = part.split_at(remaining.min(part.len()));
            self.bytes.extend_from_slice(now);
            part = later;
        }
    }

    /// Writes the trailers and returns the bytes to put on disk, and the checksum of the last frame.
    pub(crate) fn seal(&mut self, number: u64) -> (&[u8], u32) {
        self.bytes.resize(self.len(), 0);
        let first = self.start / SECTOR as u64;
        let (sectors, _) = self.bytes.as_chunks_mut::<SECTOR>();
        let count = sectors.len();
        for (i, sector) in sectors.iter_mut().enumerate() {
            seal_sector(sector, first + i as u64, number, (count - 1 - i) as u32);
        }
        (&self.bytes, self.chain)
    }
}

/// The maximum capacity in bytes that the write buffer keeps between two writes.
const KEEP_BYTES: usize = 1 << 20;

/// Fills in the trailer of a sector.
pub(crate) fn seal_sector(sector: &mut [u8], index: u64, group: u64, following: u32) {
    sector[BODY..BODY + 8].copy_from_slice(&group.to_le_bytes());
    sector[BODY + 8..BODY + 12].copy_from_slice(&following.to_le_bytes());
    let crc = sector_crc(sector, index, group);
    sector[BODY + 12..].copy_from_slice(&crc.to_le_bytes());
}

fn sector_crc(sector: &[u8], index: u64, group: u64) -> u32 {
    let crc = crc32c::crc32c_append(index as u32, &sector[..BODY]);
    let mut trailer = [0; 12];
    trailer[..8].copy_from_slice(&group.to_le_bytes());
    trailer[8..].copy_from_slice(&sector[BODY + 8..BODY + 12]);
    crc32c::crc32c_append(crc, &trailer)
}

/// The classification of a sector on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sector {
    /// The sector is all zeros: nothing was ever written to it.
    Blank,
    /// The sector has a valid checksum. The values are the number of the group (one write) that it belongs to, and how
    /// many sectors of that group follow.
    Written { group: u64, following: u32 },
    /// The sector is not blank, and its checksum is wrong.
    Corrupt,
}

const BLANK: [u8; SECTOR] = [0; SECTOR];

/// Classifies the sector with number `index` in its file. A short sector is corrupt unless it is blank.
pub(crate) fn classify(sector: &[u8], index: u64) -> Sector {
    if sector == &BLANK[..sector.len()] {
        return Sector::Blank;
    }
    if sector.len() < SECTOR {
        return Sector::Corrupt;
    }

    let group = trailer_group(sector);
    if sector_crc(sector, index, group) == trailer_crc(sector) {
        Sector::Written {
            group,
            following: u32::from_le_bytes(sector[BODY + 8..BODY + 12].try_into().expect("4 bytes")),
        }
    } else {
        Sector::Corrupt
    }
}

/// For a sector with a wrong checksum, returns true if write number `group` or a later write produced it: the sector
/// was then damaged afterwards. Returns false if its trailer is from an earlier write, which means that at most the
/// front of the new sector reached the disk.
pub(crate) fn was_written(sector: &[u8], index: u64, group: u64) -> bool {
    sector.len() == SECTOR
        && (trailer_group(sector) >= group
            || sector_crc(sector, index, group) == trailer_crc(sector))
}

fn trailer_group(sector: &[u8]) -> u64 {
    u64::from_le_bytes(sector[BODY..BODY + 8].try_into().expect("8 bytes"))
}

fn trailer_crc(sector: &[u8]) -> u32 {
    u32::from_le_bytes(sector[BODY + 12..SECTOR].try_into().expect("4 bytes"))
}

/// Removes the trailers from a piece of a file. The piece starts at `offset`, inside the body of a sector.
pub(crate) fn strip(piece: &[u8], offset: u64) -> Bytes {
    let mut body = Vec::with_capacity(piece.len());
    let mut rest = piece;
    let mut remaining = BODY - offset as usize % SECTOR;
    while !rest.is_empty() {
        body.extend_from_slice(&rest[..remaining.min(rest.len())]);
        rest = rest.get(remaining + TRAILER..).unwrap_or_default();
        remaining = BODY;
    }
    Bytes::from(body)
}

/// Iterates over the log records of one write (a group of sectors), and verifies their checksums.
pub(crate) struct Frames {
    body: Bytes,
    at: usize,
    start: u64,
    pub(crate) chain: u32,
}

impl Frames {
    /// `body` is the data of one write of the log, which begins at file offset `start`. `chain` is the checksum of the
    /// last record before that write.
    pub(crate) fn new(body: Bytes, start: u64, chain: u32) -> Frames {
        Frames {
            body,
            at: 0,
            start,
            chain,
        }
    }

    /// File offset of the next frame.
    pub(crate) fn offset(&self) -> u64 {
        self.start + (self.at / BODY * SECTOR + self.at % BODY) as u64
    }
}

impl Iterator for Frames {
    type Item = Result<(Record, Location), BadFrame>;

    /// The next record and its location, or `None` at the end. Fails if the next bytes are not a frame that continues
    /// the checksum chain.
    fn next(&mut self) -> Option<Result<(Record, Location), BadFrame>> {
        let rest = &self.body[self.at..];
        if rest.iter().take(HEAD).all(|byte| *byte == 0) {
            return None;
        }

        let location = Location {
            offset: self.offset(),
            len: rest.first_chunk().map_or(0, |len| u32::from_le_bytes(*len)),
            chain: self.chain,
        };

        let decoded = decode_frame(&self.body.slice(self.at..), location.chain);
        Some(decoded.map(|(record, chain)| {
            self.at += frame_len(location.len as usize);
            self.chain = chain;
            (record, location)
        }))
    }
}

/// Why a frame cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BadFrame {
    /// The frame is truncated, or has a wrong checksum.
    Damaged,
    /// The checksum is right, but the kind, the flags or the payload are unknown.
    Newer,
}

/// Decodes the frame at the start of `bytes`, after a frame with checksum `chain`. Returns the record and its checksum.
pub(crate) fn decode_frame(bytes: &Bytes, chain: u32) -> Result<(Record, u32), BadFrame> {
    let head: &[u8; HEAD] = bytes.first_chunk().ok_or(BadFrame::Damaged)?;
    let len = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
    let crc = u32::from_le_bytes([head[8], head[9], head[10], head[11]]);
    if bytes.len() < frame_len(len) {
        return Err(BadFrame::Damaged);
    }

    let payload = bytes.slice(HEAD..HEAD + len);
    let found = crc32c::crc32c_append(chain, &head[..8]);
    if crc32c::crc32c_append(found, &payload) != crc {
        return Err(BadFrame::Damaged);
    }

    if head[5..8] != [0; 3] {
        return Err(BadFrame::Newer);
    }
    let record = Record::decode(head[4], payload).ok_or(BadFrame::Newer)?;
    Ok((record, crc))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records() -> Vec<Record> {
        let entry = |index, len: usize| {
            Record::Entry(Entry {
                index,
                term: 3,
                data: Bytes::from(vec![index as u8; len]),
            })
        };
        vec![
            Record::Vote(Bytes::from_static(b"candidate 7 of term 3")),
            entry(1, 0),
            entry(2, 1),
            entry(3, 467),
            entry(4, 468),
            entry(5, 496),
            entry(6, 5000),
            Record::Truncate(Some(Position { term: 2, index: 4 })),
            Record::Truncate(None),
            Record::Purge(Position { term: 1, index: 3 }),
            Record::Committed(Bytes::new()),
        ]
    }

    #[test]
    fn records_decode_from_a_group_and_individually() {
        let mut group = Group::new();
        group.begin(1536, 77);
        let mut locations = Vec::new();
        for record in records() {
            let expected = group.len_with(&record);
            locations.push(group.push(&record));
            assert_eq!(group.len(), expected);
        }
        let (bytes, chain) = group.seal(9);
        let mut file = vec![0; 1536];
        file.extend_from_slice(bytes);

        let mut frames = Frames::new(strip(bytes, 1536), 1536, 77);
        for (record, location) in records().into_iter().zip(&locations) {
            assert_eq!(frames.next(), Some(Ok((record.clone(), *location))));
            let from = location.offset as usize;
            let alone = &file[from..from + span(location.offset, location.len as usize)];
            let alone = strip(alone, location.offset);
            assert_eq!(decode_frame(&alone, location.chain).unwrap().0, record);
        }
        assert_eq!(frames.next(), None);
        assert_eq!(frames.chain, chain);
    }

    #[test]
    fn sectors_are_classified_independently() {
        let mut group = Group::new();
        group.begin(512, 0);
        for record in records() {
            group.push(&record);
        }
        let bytes = group.seal(41).0.to_vec();
        let count = bytes.len() / SECTOR;
        for (i, sector) in bytes.as_chunks::<SECTOR>().0.iter().enumerate() {
            let written = Sector::Written {
                group: 41,
                following: (count - 1 - i) as u32,
            };
            assert_eq!(classify(sector, i as u64 + 1), written);
            assert_eq!(classify(sector, i as u64 + 2), Sector::Corrupt, "misplaced");
        }
        assert_eq!(classify(&[0; SECTOR], 4), Sector::Blank);
        assert_eq!(classify(&bytes[..100], 1), Sector::Corrupt, "short");
        assert_eq!(classify(&[], 9), Sector::Blank);
    }

    #[test]
    fn every_bit_flip_in_a_sector_is_detected() {
        let mut group = Group::new();
        group.begin(512, 0);
        group.push(&records()[0]);
        let sector = group.seal(41).0.to_vec();
        for bit in 0..SECTOR * 8 {
            let mut flipped = sector.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(classify(&flipped, 1), Sector::Corrupt, "bit {bit}");
            assert!(was_written(&flipped, 1, 41), "bit {bit}");
            assert!(!was_written(&flipped[..300], 1, 41), "cut short");
        }
        let mut front = sector[..300].to_vec();
        front.resize(SECTOR, 0);
        assert!(!was_written(&front, 1, 41), "only the front was written");
    }
}
