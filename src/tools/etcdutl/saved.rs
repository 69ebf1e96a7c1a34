//! Reads and writes a snapshot file: the snapshot stream, followed by the SHA-256 digest from the server.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::io::{Read, Write as _};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest;
use bytes::Bytes;
use kv_api::snapshot::{DIGEST_BYTES, has_digest};
use kv_base::tables::{Batch, Budget, Memory, Pair, Table, View, Write};
use kv_base::{Fault, tables};
use kv_etcd_files::export;
use kv_state::machine::snapshot::{Export, Import, ReadError, Status};
use kv_state::machine::{Machine, snapshot};
use kv_state::mvcc::record::Record;
use parking_lot::Mutex;

pub(crate) type Sha = [u8; DIGEST_BYTES as usize];

/// Number of bytes per read from the snapshot file.
const PIECE_BYTES: usize = 1 << 20;

/// A snapshot file, opened read-only.
pub(crate) struct Saved {
    path: PathBuf,
    file: File,
    /// Length of the stream in bytes, without the digest.
    length: u64,
    digest: Option<Sha>,
}

impl Saved {
    pub(crate) fn open(path: &Path) -> io::Result<Saved> {
        let file = File::open(path)?;
        let mut length = file.metadata()?.len();
        let mut digest = None;
        if has_digest(length) {
            length -= DIGEST_BYTES;
            let mut found = Sha::default();
            file.read_exact_at(&mut found, length)?;
            digest = Some(found);
        }
        Ok(Saved {
            path: path.to_path_buf(),
            file,
            length,
            digest,
        })
    }

    /// Returns the digest at the end of the file. A database copied from a data directory has none.
    pub(crate) fn digest(&self) -> Option<Sha> {
        self.digest
    }

    /// Computes the digest of the stream.
    pub(crate) fn compute_digest(&self) -> io::Result<Sha> {
        let (mut hash, mut stream) = (digest::Context::new(&digest::SHA256), self.stream());
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            match stream.read(&mut piece)? {
                0 => {
                    let digest = hash.finish();
                    return Ok(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"));
                }
                read => hash.update(&piece[..read]),
            }
        }
    }

    /// Returns a reader over the snapshot without its digest.
    pub(crate) fn stream(&self) -> Stream<'_> {
        Stream {
            file: &self.file,
            at: 0,
            end: self.length,
        }
    }

    /// Verifies the snapshot, and returns a read-only view of its tables.
    pub(crate) fn view(&self) -> Result<(SnapshotView<'_>, Status), ReadError> {
        let small = Memory::new();
        let status = snapshot::read(&mut self.stream(), &mut |mut records: Batch| {
            records
                .writes
                .retain(|write| write.table() != Table::Revisions);
            small.commit(&records);
            Ok(())
        })?;
        let view = SnapshotView {
            saved: self,
            small,
            cursor: Mutex::new(Cursor::new(self)),
        };
        Ok((view, status))
    }
}

/// A sequential reader over a byte range of a file.
pub(crate) struct Stream<'a> {
    file: &'a File,
    at: u64,
    end: u64,
}

impl Read for Stream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.end - self.at).unwrap_or(usize::MAX);
        let wanted = buffer.len().min(left);
        let read = self.file.read_at(&mut buffer[..wanted], self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

/// A view of a snapshot's tables. The revisions table is read from the file; the others are in memory.
///
/// Designed for sequential scans: reading an earlier revision restarts the scan.
pub(crate) struct SnapshotView<'a> {
    saved: &'a Saved,
    small: Memory,
    /// The read position in the file. The lock is held during a scan.
    cursor: Mutex<Cursor<'a>>,
}

impl View for SnapshotView<'_> {
    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        mut budget: Budget,
    ) -> tables::Result<Vec<Pair>> {
        if table != Table::Revisions {
            return self.small.scan_page(table, from, to, budget);
        }
        let mut cursor = self.cursor.lock();
        if cursor.last.as_ref().is_some_and(|last| last[..] >= *from) {
            *cursor = Cursor::new(self.saved);
        }
        let mut found = Vec::new();
        while !budget.is_spent() {
            let next = cursor.next(to);
            match next.map_err(|error| self.saved.fault(error))? {
                Some((key, value)) if key[..] >= *from => {
                    budget.spend(&key, &value);
                    found.push((key, value));
                }
                Some(_) => {}
                None => break,
            }
        }
        Ok(found)
    }
}

impl Saved {
    fn fault(&self, error: ReadError) -> Fault {
        match error {
            ReadError::Io(error) => Fault::io("read", &self.path, error),
            ReadError::Fault(fault) => fault,
        }
    }
}

/// A position in the revisions table of a snapshot file.
struct Cursor<'a> {
    stream: Stream<'a>,
    import: Import,
    ahead: VecDeque<Pair>,
    /// The key of the last record that the scan has returned.
    last: Option<Bytes>,
}

impl<'a> Cursor<'a> {
    fn new(saved: &'a Saved) -> Cursor<'a> {
        Cursor {
            stream: saved.stream(),
            import: Import::new(),
            ahead: VecDeque::new(),
            last: None,
        }
    }

    /// Returns the next key and value of the revisions table, if that key is less than `to`.
    fn next(&mut self, to: Option<&[u8]>) -> Result<Option<Pair>, ReadError> {
        let mut piece = Vec::new();
        while self.ahead.is_empty() {
            piece.resize(PIECE_BYTES, 0);
            let read = self.stream.read(&mut piece)?;
            if read == 0 {
                return Ok(None);
            }
            for record in self.import.push(&piece[..read])?.writes {
                if let Write::Put { table, key, value } = record
                    && table == Table::Revisions
                {
                    self.ahead.push_back((key, value));
                }
            }
        }
        let inside = |(key, _): &mut Pair| to.is_none_or(|to| key[..] < *to);
        let next = self.ahead.pop_front_if(inside);
        if let Some((key, _)) = &next {
            self.last = Some(key.clone());
        }
        Ok(next)
    }
}

/// Durably writes a snapshot file, as `kv snapshot save` would. For etcd, all compacted records must have been deleted.
pub(crate) fn write_snapshot(
    machine: &Machine,
    view: &dyn View,
    is_for_etcd: bool,
    path: &Path,
) -> tables::Result<()> {
    let failed = |error| Fault::Stopped(format!("cannot write the snapshot: {error}"));
    let unwritten = |error| Fault::io("write", path, error);
    let mut export = Export::begin(machine);
    if is_for_etcd {
        if export::has_v2_data(machine) {
            kv_cli::remark(
                "Warning: a snapshot in etcd's format lacks the keys and users of the v2 API.",
            );
        }
        export = export.with_format(export::Database::new(machine, None, |_: &Record| true));
        while !export.measure(view).map_err(failed)? {}
    }
    let mut options = File::options();
    let file = options.write(true).create_new(true).mode(0o600).open(path);
    let mut file = file.map_err(unwritten)?;
    let mut hash = digest::Context::new(&digest::SHA256);
    while let Some(part) = export.next(view).map_err(failed)? {
        hash.update(&part);
        file.write_all(&part).map_err(unwritten)?;
    }
    file.write_all(hash.finish().as_ref()).map_err(unwritten)?;
    file.sync_all().map_err(unwritten)
}
