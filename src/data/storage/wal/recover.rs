//! Recovery when the log is opened: replays valid records, truncates a torn tail, and rejects a damaged log.
//!
//! Each write of the log is one group, and a group is written only after the previous one is synced. So after a power
//! cut, at most the last group is incomplete. Any subset of its sectors may be on disk; the others are blank or left
//! from an earlier use of the file. A sector is written atomically and contains the number of its group. Let `L` be the
//! last complete group, found by following the groups from the header. Each sector after it is one of these:
//!
//! | sector                              | meaning                                              | result  |
//! |-------------------------------------|------------------------------------------------------|---------|
//! | blank, or of a group up to `L`      | not written since                                    | ignored |
//! | of group `L+1`                      | part of a write that was never synced                | erased  |
//! | of a group after `L+1`              | `L+1` was synced and is lost                         | damage  |
//! | corrupt, trailer of `L+1` or later  | was written, and its bits changed later              | damage  |
//! | corrupt, trailer of `L` or earlier  | unused, or only the front of a sector was written    | erased  |
//!
//! An incomplete group is dropped entirely; its callbacks never ran. Its sectors are durably zeroed before `L+1` is
//! written again, so that two attempts at one group never mix. A truncated file is treated as blank after its end. A
//! segment that has a successor must contain all groups before the successor's header.
//!
//! So a power cut never makes the open fail, and a synced group is never dropped if a later one was synced. Bit flips
//! are detected even in the last group. Damage to that group looks like a torn write only if a whole sector was zeroed
//! or reverted to earlier contents.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use kv_interfaces::Fault;
use kv_interfaces::tables::Result;

use super::index::{Index, SegmentFile, Slot, State};
use super::record::{
    BadFrame, Frames, Location, Record, SECTOR, Sector, classify, strip, was_written,
};
use super::segment::{Active, Header, PAIR, damaged, parse_name};
use super::{Options, Recovered};
use crate::disk::{Disk, File};

/// The result of recovery.
pub(crate) struct Found {
    pub(crate) cluster_id: u64,
    pub(crate) member_id: u64,
    pub(crate) state: State,
    pub(crate) index: Index,
    pub(crate) active: Active,
    pub(crate) repaired: bool,
}

impl Found {
    pub(crate) fn summary(&self) -> Recovered {
        Recovered {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            vote: self.state.vote.clone(),
            committed: self.state.committed.clone(),
            purged: self.state.purged,
            last: self.state.last,
            repaired: self.repaired,
        }
    }
}

/// The files in a log directory, by kind.
#[derive(Default)]
pub(crate) struct Listing {
    /// Segments by ascending sequence.
    segments: Vec<PathBuf>,
    /// Temporary files of an earlier process: segments that were kept for reuse, or whose creation was interrupted.
    leftovers: Vec<PathBuf>,
}

impl Listing {
    pub(crate) fn of(disk: &dyn Disk, dir: &Path) -> Result<Listing> {
        let mut listing = Listing::default();
        for path in disk.list(dir)? {
            let name = path.file_name().and_then(|name| name.to_str());
            match name.unwrap_or_default() {
                "LOCK" | PAIR => {}
                "0.tmp" | "1.tmp" => listing.leftovers.push(path),
                _ if parse_name(&path).is_some() => listing.segments.push(path),
                name if name.ends_with(".wal") => {
                    // An invalid name with the log's extension may be a renamed segment, so it cannot be ignored.
                    Segment::read(disk, &path)?;
                    return Err(Fault::WrongFiles(format!(
                        "{} does not have the name of a log segment; restore the name, or move the file to another directory",
                        path.display()
                    )));
                }
                // Ignore the old files that a repair of this member has renamed: see `data/raft/admission/repair/mod.rs`.
                name if name.starts_with("old.") => {}
                _ => {
                    tracing::warn!(file = %path.display(), "ignoring an unknown file in the directory of the write-ahead log")
                }
            }
        }

        listing.segments.sort_by_key(|path| parse_name(path));
        Ok(listing)
    }

    /// Verifies the log without changing anything, then erases a torn tail and removes unused files.
    pub(crate) fn recover(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        options: &Options,
    ) -> Result<Option<Found>> {
        let mut files = self.headers(disk, options)?;
        let found = if files.is_empty() {
            None
        } else {
            let stale = stale_front(&files);
            let stale: Vec<_> = files.drain(..stale).collect();
            let (found, end) = replay(disk, &files, options)?;

            repair_tail(&*found.active.file, &end, options)?;
            if !options.no_sync {
                // Sync the earlier segments too, because the previous process may have run with `no_sync`.
                for before in &files[..files.len() - 1] {
                    disk.open(&before.path, false)?.sync()?;
                }
            }

            for file in stale {
                disk.remove(&file.path)?;
            }
            Some(found)
        };

        for path in &self.leftovers {
            disk.remove(path)?;
        }
        if !options.no_sync {
            disk.sync_dir(dir)?;
        }
        Ok(found)
    }

    /// Verifies the log, and changes nothing. `None` if it has no segment.
    pub(crate) fn read(&self, disk: &dyn Disk, options: &Options) -> Result<Option<Found>> {
        let files = self.headers(disk, options)?;
        if files.is_empty() {
            return Ok(None);
        }

        let (found, _) = replay(disk, &files[stale_front(&files)..], options)?;
        Ok(Some(found))
    }

    fn headers(&self, disk: &dyn Disk, options: &Options) -> Result<Vec<Segment>> {
        let mut files: Vec<Segment> = Vec::new();
        for path in &self.segments {
            let segment = Segment::read(disk, path)?;
            let header = &segment.header;
            check_identity(path, "cluster", header.cluster_id, options.cluster_id)?;
            check_identity(path, "member", header.member_id, options.member_id)?;
            if let Some(before) = files.last() {
                let before = &before.header;
                check_identity(path, "cluster", header.cluster_id, before.cluster_id)?;
                check_identity(path, "member", header.member_id, before.member_id)?;
            }
            files.push(segment);
        }
        Ok(files)
    }
}

/// Reads the log's state from its last segment, which starts with the state of all earlier ones. Changes nothing.
pub(crate) fn read_state(disk: &dyn Disk, path: &Path) -> Result<State> {
    read_records(disk, path, &mut drop)
}

/// Like [`read_state`], but also visits the records, up to any damage.
pub(crate) fn read_records(
    disk: &dyn Disk,
    path: &Path,
    visit: &mut dyn FnMut(Record),
) -> Result<State> {
    let segment = Segment::read(disk, path)?;
    let mut state = State {
        last: segment.header.last,
        ..State::default()
    };

    scan(disk, &segment, None, &mut |record, _| {
        state.note(&record);
        visit(record);
        Ok(())
    })?;
    Ok(state)
}

struct Segment {
    path: PathBuf,
    header: Header,
    seed: u32,
}

impl Segment {
    fn read(disk: &dyn Disk, path: &Path) -> Result<Segment> {
        let (header, seed) = Header::read(&*disk.open(path, false)?, path)?;
        let path = path.to_path_buf();
        Ok(Segment { path, header, seed })
    }
}

fn check_identity(path: &Path, what: &str, found: u64, expected: u64) -> Result<()> {
    if found == expected || found == 0 || expected == 0 {
        return Ok(());
    }
    Err(Fault::WrongFiles(format!(
        "{} belongs to {what} {found:x}, not to {expected:x}; use the log directory of this member",
        path.display()
    )))
}

/// Counts the segments before the last gap in the sequence numbers. These segments were purged, but a power cut undid
/// their removal.
fn stale_front(files: &[Segment]) -> usize {
    let gap = files
        .windows(2)
        .rposition(|pair| pair[0].header.sequence + 1 != pair[1].header.sequence);
    gap.map_or(0, |at| at + 1)
}

/// Zeroes the sectors of a torn group, and makes the last complete group durable. After a process was killed, that
/// group may exist only in the page cache. It is written again before the sync, because after a failed sync the kernel
/// treats its pages as clean.
fn repair_tail(file: &dyn File, end: &End, options: &Options) -> Result<()> {
    for at in &end.erase {
        file.write_at(&[0; SECTOR], *at)?;
    }
    if options.no_sync {
        return Ok(());
    }

    let mut group = vec![0; (end.offset - end.last) as usize];
    let read = file.read_at(&mut group, end.last)?;
    file.write_at(&group[..read], end.last)?;
    file.sync()
}

/// Reads all segments. Returns the log and the end of its last segment.
fn replay(disk: &dyn Disk, files: &[Segment], options: &Options) -> Result<(Found, End)> {
    let mut replay = Replay::default();
    replay.state.last = files[0].header.last;
    let mut end = End::default();

    for (i, segment) in files.iter().enumerate() {
        let header = &segment.header;
        let follows = i == 0 || (end.group + 1, end.chain) == (header.group, header.previous_chain);
        if !follows || header.last != replay.state.last {
            let reason = "the header does not match the end of the previous segment";
            return Err(damaged(&segment.path, 0, reason));
        }

        let sequence = header.sequence;
        let bytes = options.segment_bytes;
        replay.index.add_file(sequence, &segment.path, bytes);
        let successor = files.get(i + 1).map(|next| &next.header);
        end = scan(disk, segment, successor, &mut |record, location| {
            if let Record::Entry(entry) = &record {
                (options.check_entry)(&entry.data)?;
            }
            replay.apply(record, location, &segment.path)
        })?;
    }
    replay.check_complete(&files[0])?;

    let last = files.last().expect("there is a segment");
    let found = Found {
        cluster_id: last.header.cluster_id.max(options.cluster_id),
        member_id: last.header.member_id.max(options.member_id),
        state: replay.state,
        index: replay.index,
        active: Active {
            sequence: last.header.sequence,
            path: last.path.clone(),
            file: disk.open(&last.path, false)?,
            end: end.offset,
            start: SECTOR as u64,
            filled: end.offset,
            group: end.group,
            chain: end.chain,
        },
        repaired: !end.erase.is_empty(),
    };
    Ok((found, end))
}

/// The state of the log during replay.
#[derive(Default)]
struct Replay {
    state: State,
    index: Index,
}

impl Replay {
    fn apply(&mut self, record: Record, location: Location, path: &Path) -> Result<()> {
        if let Record::Entry(entry) = &record {
            if let Some(last) = self.state.last
                && entry.index != last.index + 1
            {
                let reason = format!("entry {} follows entry {}", entry.index, last.index);
                return Err(damaged(path, location.offset, reason));
            }
            let file = self.index.files.back().expect("a segment was begun");
            let slot = Slot::new(file.sequence, location);
            self.index.push(entry.index, slot);
        }

        self.state.note(&record);
        self.index.apply(&record);
        Ok(())
    }

    /// Fails unless the log has every entry between the purge point and the last entry.
    fn check_complete(&self, first: &Segment) -> Result<()> {
        let Some(last) = self.state.last else {
            return Ok(());
        };

        let have_from = if self.index.slots.is_empty() {
            last.index + 1
        } else {
            self.index.first
        };
        let need_from = match (self.state.purged, first.header.last) {
            (Some(purged), _) => purged.index + 1,
            (None, Some(_)) => 0,
            (None, None) => have_from,
        };

        if have_from <= need_from {
            return Ok(());
        }
        let reason = format!(
            "entries {need_from} to {} are missing, because the previous segment does not exist",
            have_from - 1
        );
        Err(damaged(&first.path, 0, reason))
    }
}

/// The end of the valid part of a segment.
#[derive(Default)]
struct End {
    offset: u64,
    /// The file offset at which the last complete write (group of sectors) begins.
    last: u64,
    group: u64,
    chain: u32,
    /// The file offsets of the sectors of the incomplete write, which must be zeroed.
    erase: Vec<u64>,
}

type Visit<'a> = &'a mut dyn FnMut(Record, Location) -> Result<()>;

/// Reads all writes in a segment, up to the point where the next segment continues or the log ends.
fn scan(
    disk: &dyn Disk,
    segment: &Segment,
    successor: Option<&Header>,
    visit: Visit<'_>,
) -> Result<End> {
    let file = disk.open(&segment.path, false)?;
    let mut window = Window::over(&*file)?;
    let mut end = End {
        offset: SECTOR as u64,
        last: SECTOR as u64,
        group: segment.header.group,
        chain: segment.seed,
        ..End::default()
    };

    while successor.is_none_or(|next| end.group + 1 < next.group) {
        let Some(sectors) = whole_group(&mut window, end.offset, end.group + 1)? else {
            break;
        };

        let mut frames = Frames::new(strip(sectors, end.offset), end.offset, end.chain);
        while let Some(frame) = frames.next() {
            let (record, location) =
                frame.map_err(|bad| unreadable(&segment.path, frames.offset(), bad))?;
            visit(record, location)?;
        }

        end.last = end.offset;
        end.offset += sectors.len() as u64;
        end.group += 1;
        end.chain = frames.chain;
    }

    match successor {
        Some(next) if end.group + 1 < next.group => Err(first_bad(segment, &mut window, &end)?),
        Some(_) => Ok(end),
        None => tail(segment, &mut window, end),
    }
}

fn unreadable(path: &Path, offset: u64, bad: BadFrame) -> Fault {
    match bad {
        BadFrame::Damaged => damaged(path, offset, "crc mismatch in a record"),
        BadFrame::Newer => Fault::Unsupported(format!(
            "{} has a record of a newer version at byte {offset}; upgrade kv",
            path.display()
        )),
    }
}

/// Returns the sectors of one write of the log (a group), if all of them are present and valid.
fn whole_group<'a>(
    window: &'a mut Window<'_>,
    offset: u64,
    number: u64,
) -> Result<Option<&'a [u8]>> {
    let index = offset / SECTOR as u64;
    let first = classify(window.get(offset, SECTOR)?, index);
    let following = match first {
        Sector::Written { group, following } if group == number => following,
        _ => return Ok(None),
    };

    let sectors = window.get(offset, (following as usize + 1) * SECTOR)?;
    let mut left = u64::from(following) + 1;
    for (i, sector) in sectors.chunks(SECTOR).enumerate() {
        left -= 1;
        let expected = Sector::Written {
            group: number,
            following: left as u32,
        };
        if classify(sector, index + i as u64) != expected {
            return Ok(None);
        }
    }
    Ok((left == 0).then_some(sectors))
}

/// Checks the sectors after the last complete write, to tell a torn write from damage. The rules are in the table in
/// the module comment.
fn tail(segment: &Segment, window: &mut Window<'_>, mut end: End) -> Result<End> {
    let expected = end.group + 1;
    let mut at = end.offset;

    while at < window.len {
        let sector = window.get(at, SECTOR)?;
        let index = at / SECTOR as u64;
        match classify(sector, index) {
            Sector::Blank => {}
            Sector::Written { group, .. } if group < expected => {}
            Sector::Written { group, .. } if group == expected => end.erase.push(at),
            Sector::Written { .. } => return Err(first_bad(segment, window, &end)?),
            Sector::Corrupt if was_written(sector, index, expected) => {
                return Err(damaged(&segment.path, at, "crc mismatch"));
            }
            Sector::Corrupt => end.erase.push(at),
        }
        at += SECTOR as u64;
    }
    Ok(end)
}

/// Returns a fault that names the first damaged sector in a group of log records that must be complete.
fn first_bad(segment: &Segment, window: &mut Window<'_>, end: &End) -> Result<Fault> {
    let number = end.group + 1;
    let mut at = end.offset;
    loop {
        let index = at / SECTOR as u64;
        match classify(window.get(at, SECTOR)?, index) {
            Sector::Written { group, following } if group == number && following > 0 => {
                at += SECTOR as u64;
            }
            Sector::Corrupt => return Ok(damaged(&segment.path, at, "crc mismatch")),
            _ => {
                let reason = "records are missing, but later records exist";
                return Ok(damaged(&segment.path, at, reason));
            }
        }
    }
}

/// A read buffer over a segment file. It reads the file in large pieces, from front to back.
struct Window<'a> {
    file: &'a dyn File,
    len: u64,
    start: u64,
    bytes: Vec<u8>,
}

/// How many bytes recovery reads at once. A segment of the usual size takes four reads.
const WINDOW_BYTES: usize = 1 << 20;

impl<'a> Window<'a> {
    fn over(file: &'a dyn File) -> Result<Window<'a>> {
        Ok(Window {
            file,
            len: file.len()?,
            start: 0,
            bytes: Vec::new(),
        })
    }

    /// Returns `wanted` bytes of the file from `offset` on, or fewer if the file ends.
    fn get(&mut self, offset: u64, wanted: usize) -> Result<&[u8]> {
        let wanted = wanted.min(self.len.saturating_sub(offset) as usize);
        let inside =
            offset >= self.start && offset + wanted as u64 <= self.start + self.bytes.len() as u64;
        if !inside {
            let left = self.len.saturating_sub(offset) as usize;
            self.bytes.resize(wanted.max(WINDOW_BYTES.min(left)), 0);
            let found = self.file.read_at(&mut self.bytes, offset)?;
            self.bytes.truncate(found);
            self.start = offset;
        }

        let from = (offset - self.start) as usize;
        let to = (from + wanted).min(self.bytes.len());
        Ok(&self.bytes[from..to])
    }
}

/// Returns true if the oldest segment can be dropped: it holds no entry after index `purged`, and is not the only
/// segment.
pub(crate) fn is_droppable(files: &VecDeque<SegmentFile>, purged: u64) -> bool {
    let unneeded = |file: &SegmentFile| file.highest.is_none_or(|highest| highest <= purged);
    files.len() > 1 && files.front().is_some_and(unneeded)
}

/// Removes up to `limit` fully purged segments from the front of `files`, and returns them. See [`is_droppable`].
pub(crate) fn droppable(
    files: &mut VecDeque<SegmentFile>,
    purged: u64,
    limit: usize,
) -> Vec<SegmentFile> {
    let mut dropped = Vec::new();
    while dropped.len() < limit && is_droppable(files, purged) {
        dropped.extend(files.pop_front());
    }
    dropped
}
