//! Reads and writes a snapshot file: the snapshot stream, followed by the SHA-256 digest from the server.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::io::{Read, Write as _};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest;
use kv_api::snapshot::{DIGEST_BYTES, has_digest};
use kv_etcd_files::database::{Records, SequentialView};
use kv_etcd_files::export;
use kv_interfaces::tables::{Batch, Memory, Table, View, Write};
use kv_interfaces::{Fault, tables};
use kv_state::machine::snapshot::{Export, Import, ReadError, Status};
use kv_state::machine::{Machine, snapshot};
use kv_state::mvcc::record::Record;

pub(crate) type Sha = [u8; DIGEST_BYTES as usize];

/// Number of bytes per read from the snapshot file.
const PIECE_BYTES: usize = 1 << 20;

/// A snapshot file, opened read-only.
pub struct Saved {
    path: PathBuf,
    file: File,
    /// Length of the stream in bytes, without the digest.
    length: u64,
    digest: Option<Sha>,
}

impl Saved {
    pub fn open(path: &Path) -> io::Result<Saved> {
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
    pub fn digest(&self) -> Option<Sha> {
        self.digest
    }

    /// Computes the digest of the stream.
    pub fn compute_digest(&self) -> io::Result<Sha> {
        let mut hash = digest::Context::new(&digest::SHA256);
        let mut stream = self.stream();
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
    pub(crate) fn view(&self) -> Result<(SequentialView<'_>, Status), ReadError> {
        let small = Memory::default();
        let status = snapshot::read(&mut self.stream(), &mut |mut records: Batch| {
            records
                .writes
                .retain(|write| write.table() != Table::Revisions);
            small.commit(&records);
            Ok(())
        })?;
        Ok((SequentialView::new(small, || self.records()), status))
    }

    /// Reads the revisions table from the file.
    fn records(&self) -> Records<'_> {
        let mut stream = self.stream();
        let mut import = Import::default();
        let mut ahead = VecDeque::new();
        let mut piece = vec![0; PIECE_BYTES];

        let mut next = move || {
            while ahead.is_empty() {
                let read = stream.read(&mut piece);
                let read = read.map_err(|error| Fault::io("read", &self.path, error))?;
                if read == 0 {
                    break;
                }

                for record in import.push(&piece[..read])?.writes {
                    if let Write::Put { table, key, value } = record
                        && table == Table::Revisions
                    {
                        ahead.push_back((key, value));
                    }
                }
            }
            Ok(ahead.pop_front())
        };
        Box::new(std::iter::from_fn(move || next().transpose()))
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

/// Durably writes a snapshot file, as `kv snapshot save` would. For etcd, all compacted records must have been deleted.
pub fn write_snapshot(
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
            kv_cmdline::remark(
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
        kv_runtime::interrupt::check()?;
        hash.update(&part);
        file.write_all(&part).map_err(unwritten)?;
    }
    file.write_all(hash.finish().as_ref()).map_err(unwritten)?;
    file.sync_all().map_err(unwritten)
}
