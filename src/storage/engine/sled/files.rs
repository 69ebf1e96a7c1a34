//! Verifies sled's metadata files before sled opens them, because sled does not check them itself.
//!
//! sled stops reading a log at its first invalid frame, but still applies the later logs. The result is a state that
//! never existed: leaves point to slots that other leaves have reused, and reading one of them loops forever. sled also
//! opens an empty tree if its snapshot is missing, and deletes the snapshot it has just written if no log follows it.
//!
//! So every file must be valid up to the last flush, the log numbers must have no gap, and a log must exist. Only the
//! tail of the last log may be torn, by a flush that never returned.
//!
//! A frame is `length u48 | CRC of the length u16 | zstd bytes | CRC32 of all before it, XOR 0xAF`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use kv_base::Fault;
use kv_base::tables::Result;

use super::super::marker::Flush;

/// The file in which sled stores its fanout.
const SETTINGS: &str = "durability_cookie";

/// The bytes before and after a frame's content: the length with its checksum, and a checksum of the whole frame.
const HEAD: usize = 8;
const TAIL: usize = 4;

/// Checks that sled's metadata in `db` contains everything that was written up to the recorded flush.
pub(super) fn verify(db: &Path, flush: Flush) -> Result<()> {
    let dir = db.join("metadata");
    let (snapshots, logs) = list(&dir)?;
    let Some(&snapshot) = snapshots.last() else {
        return Err(damaged(&dir, "no snapshot file"));
    };
    read_snapshot(&dir, snapshot)?;
    // An empty log may be missing after a crash, because its directory entry may not be durable yet.
    let recorded = if flush.log_bytes > 0 { flush.log } else { 0 };
    let newest = logs.last().copied().unwrap_or(0).max(recorded);
    // sled's metadata snapshot N includes the log files up to N, so only later ones must exist.
    for log in snapshot + 1..=newest {
        let path = log_path(&dir, log);
        if !logs.contains(&log) {
            return Err(damaged(&path, "missing"));
        }
        let whole = match log {
            _ if log < newest => None,
            _ if log == flush.log => Some(flush.log_bytes),
            _ => Some(0),
        };
        verify_log(&path, whole)?;
    }
    Ok(())
}

/// Returns the number and the length in bytes of sled's newest metadata log.
pub(super) fn newest_log(db: &Path) -> Result<(u64, u64)> {
    let dir = db.join("metadata");
    let (_, logs) = list(&dir)?;
    let Some(&newest) = logs.last() else {
        return Err(damaged(&dir, "no log"));
    };
    let path = log_path(&dir, newest);
    let metadata = path
        .metadata()
        .map_err(|error| Fault::io("measure", &path, error))?;
    Ok((newest, metadata.len()))
}

/// Returns the compressed content of sled's newest metadata snapshot, followed by that of the later logs. Fails if sled's
/// metadata thread replaces these files meanwhile.
pub(super) fn read_frames(db: &Path) -> Result<Vec<u8>> {
    let dir = db.join("metadata");
    let (snapshots, logs) = list(&dir)?;
    let Some(&snapshot) = snapshots.last() else {
        return Err(damaged(&dir, "no snapshot file"));
    };
    let mut content = read_snapshot(&dir, snapshot)?;
    for log in snapshot + 1..=logs.last().copied().unwrap_or(0) {
        let path = log_path(&dir, log);
        let mut rest = &read(&path)?[..];
        while !rest.is_empty() {
            let length = frame_length(rest).ok_or_else(|| damaged(&path, "invalid frame"))?;
            content.extend_from_slice(&rest[HEAD..length - TAIL]);
            rest = &rest[length..];
        }
    }
    Ok(content)
}

/// Reads one of sled's metadata snapshots, which is a single frame, and returns the frame's content.
fn read_snapshot(dir: &Path, snapshot: u64) -> Result<Vec<u8>> {
    let path = snapshot_path(dir, snapshot);
    let mut bytes = read(&path)?;
    if frame_length(&bytes) != Some(bytes.len()) {
        return Err(damaged(&path, "it is truncated"));
    }
    bytes.truncate(bytes.len() - TAIL);
    Ok(bytes.split_off(HEAD))
}

/// Prepares sled's metadata directory for opening: creates a log after the newest snapshot if there is none, and
/// removes older snapshots.
pub(super) fn prepare(db: &Path) -> Result<()> {
    let dir = db.join("metadata");
    let (mut snapshots, logs) = list(&dir)?;
    let Some(newest) = snapshots.pop_last() else {
        return Ok(());
    };
    for stale in snapshots {
        let path = snapshot_path(&dir, stale);
        fs::remove_file(&path).map_err(|error| Fault::io("remove", &path, error))?;
    }
    if logs.last().is_none_or(|log| *log <= newest) {
        let path = log_path(&dir, newest + 1);
        fs::File::create(&path).map_err(|error| Fault::io("create", &path, error))?;
    }
    fs::File::open(&dir)
        .and_then(|dir| dir.sync_all())
        .map_err(|error| Fault::io("sync", &dir, error))
}

/// Makes durable what sled wrote without a sync: its settings and the names of its files.
pub(super) fn sync(db: &Path) -> Result<()> {
    for path in [db.join(SETTINGS), db.join("metadata"), db.to_path_buf()] {
        fs::File::open(&path)
            .and_then(|file| file.sync_all())
            .map_err(|error| Fault::io("sync", &path, error))?;
    }
    Ok(())
}

/// Verifies a metadata log of sled. The log must be valid up to offset `whole`, or entirely if that is `None`. After
/// that offset, only the end of the log may be torn.
fn verify_log(path: &Path, whole: Option<u64>) -> Result<()> {
    let bytes = read(path)?;
    let mut offset = 0;
    while let Some(length) = frame_length(&bytes[offset..]) {
        offset += length;
    }
    let torn = offset < bytes.len();
    if (offset as u64) < whole.unwrap_or(bytes.len() as u64)
        || torn && frame_follows(&bytes[offset..])
    {
        return Err(damaged(path, &format!("invalid frame at offset {offset}")));
    }
    Ok(())
}

/// Returns true if a valid frame of sled's metadata log starts anywhere in `bytes` after the first byte.
fn frame_follows(bytes: &[u8]) -> bool {
    (1..bytes.len()).any(|offset| frame_length(&bytes[offset..]).is_some())
}

fn snapshot_path(dir: &Path, snapshot: u64) -> PathBuf {
    dir.join(format!("snapshot_{snapshot:016x}"))
}

fn log_path(dir: &Path, log: u64) -> PathBuf {
    dir.join(format!("log_{log:016x}"))
}

/// The length of the frame at the start of `bytes`, if it is complete and valid.
fn frame_length(bytes: &[u8]) -> Option<usize> {
    let head = bytes.get(..HEAD)?;
    let sum = u16::from_le_bytes([head[6], head[7]]);
    if sum != crc32fast::hash(&head[..6]) as u16 {
        return None;
    }
    let mut length = [0; 8];
    length[..6].copy_from_slice(&head[..6]);
    let end = usize::try_from(u64::from_le_bytes(length))
        .ok()?
        .checked_add(HEAD)?;
    let tail = bytes.get(end..end.checked_add(TAIL)?)?;
    (tail == (crc32fast::hash(&bytes[..end]) ^ 0xAF).to_le_bytes()).then_some(end + TAIL)
}

/// The numbers of the snapshots and logs in `dir`. Ignores unfinished snapshots (`.tmp`).
fn list(dir: &Path) -> Result<(BTreeSet<u64>, BTreeSet<u64>)> {
    let (mut snapshots, mut logs) = (BTreeSet::new(), BTreeSet::new());
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok((snapshots, logs)),
        entries => entries.map_err(|error| Fault::io("list", dir, error))?,
    };
    for entry in entries {
        let name = entry
            .map_err(|error| Fault::io("list", dir, error))?
            .file_name();
        let name = name.to_string_lossy();
        let (numbers, number) = match name.split_once('_') {
            Some(("snapshot", rest)) if rest.ends_with(".tmp") => continue,
            Some(("snapshot", number)) => (&mut snapshots, number),
            Some(("log", number)) => (&mut logs, number),
            _ => continue,
        };
        // Reject a file name without a valid number, because sled would panic on it.
        match u64::from_str_radix(number, 16) {
            Ok(value) if number.len() == 16 => numbers.insert(value),
            _ => return Err(damaged(&dir.join(&*name), "it is not a sled file")),
        };
    }
    Ok((snapshots, logs))
}

fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).map_err(|error| Fault::io("read", path, error))
}

fn damaged(path: &Path, reason: &str) -> Fault {
    Fault::damaged(path.display().to_string(), reason)
}
