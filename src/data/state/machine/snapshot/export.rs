//! Writes a snapshot while the member continues to apply entries.
//!
//! The small tables, the leases and the tree of the v2 API are cloned in memory at one applied index, in constant time.
//! The revisions up to that index never change, so they are read from the tables later. A pin protects them from
//! compaction. If another snapshot replaces the whole state during the export, the stream ends with an error. A
//! complete snapshot therefore has all keys that its header counts.

use std::sync::{Arc, LazyLock};

use bytes::{BufMut, Bytes, BytesMut};
use kv_api::error::{Error, Unlisted};
use kv_api::kvpb::{LeaseRecord, SnapshotHeader};
use kv_api::snapshot::BLOCK_BYTES;
use kv_interfaces::Fault;
use kv_interfaces::tables::{Pair, ScanLimit, Table, View};
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

use super::{
    FORMAT, FRAME_BYTES, FRAME_HEADER_BYTES, HEADER, MAGIC, RECORDS, STEP_BYTES, TRAILER,
    TRAILER_BYTES, frame_checksum,
};
use crate::machine::Machine;
use crate::mvcc::{Pin, Revision, record};
use crate::{lease, v2};

/// The maximum number of key-value pairs and bytes that one step of a snapshot export reads.
const STEP: ScanLimit = ScanLimit {
    pairs: 4096,
    bytes: STEP_BYTES,
};

/// Returns the bytes that a record takes in a frame.
fn record_bytes((key, value): &Pair) -> usize {
    let field = |bytes: &Bytes| encoded_len_varint(bytes.len() as u64) + bytes.len();
    1 + field(key) + field(value)
}

/// The small tables and the leases, in the order of a snapshot.
struct Sorted {
    small: Vec<(Table, Pair)>,
    leases: Vec<LeaseRecord>,
}

/// The small tables and the leases of a snapshot. They are sorted only in the first step, because the store is still
/// locked when an export begins.
type LazySorted = Arc<LazyLock<Sorted, Box<dyn FnOnce() -> Sorted + Send>>>;

/// Iterates in steps over all records of a snapshot: the small tables, the leases, the v2 tree, then the revisions.
#[derive(Clone)]
pub struct Walk {
    sorted: LazySorted,
    /// How many pairs of the small tables were read, and how many leases.
    read_small: usize,
    read_leases: usize,
    tree: v2::Records,
    from: Vec<u8>,
    to: Vec<u8>,
    /// True once the last records were read.
    pub done: bool,
}

/// Takes the next key-value pairs, up to the limits for one step of the export.
fn take_step(mut from: impl Iterator<Item = Pair>) -> Vec<Pair> {
    let mut pairs = Vec::new();
    let mut budget = STEP;
    while !budget.is_spent()
        && let Some((key, value)) = from.next()
    {
        budget.spend(&key, &value);
        pairs.push((key, value));
    }
    pairs
}

impl Walk {
    pub fn new(machine: &Machine) -> Walk {
        let mut small = machine.small.clone();
        let progress = machine.progress();
        let leases = machine.lessor.leases();
        let sort = move || {
            small.apply(&progress);
            Sorted {
                small: small.into_pairs(),
                leases: leases.records(),
            }
        };

        let end = Revision {
            main: machine.store.revision() + 1,
            sub: 0,
        };
        Walk {
            sorted: Arc::new(LazyLock::new(Box::new(sort))),
            read_small: 0,
            read_leases: 0,
            tree: machine.v2.records(),
            from: Vec::new(),
            to: record::key(end).to_vec(),
            done: false,
        }
    }

    /// Reads the next records, which belong to one table.
    pub fn step(&mut self, view: &dyn View, pin: &Pin) -> Result<(Table, Vec<Pair>), Error> {
        let small = &self.sorted.small[self.read_small..];
        if let Some(&(table, _)) = small.first() {
            let same = small.iter().take_while(|(other, _)| *other == table);
            let pairs = take_step(same.map(|(_, pair)| pair.clone()));
            self.read_small += pairs.len();
            return Ok((table, pairs));
        }

        let leases = self.sorted.leases[self.read_leases..].iter();
        let leases = leases.map(lease::to_pair);
        let leases = take_step(leases.map(|(key, value)| (key.into(), value.into())));
        self.read_leases += leases.len();
        if !leases.is_empty() {
            return Ok((Table::Leases, leases));
        }

        let tree = take_step(&mut self.tree);
        if !tree.is_empty() {
            return Ok((Table::V2, tree));
        }

        let pairs = view.scan_page(Table::Revisions, &self.from, Some(&self.to), STEP);
        pin.check()?;
        let pairs = pairs?;
        match STEP.next_after(&pairs) {
            Some(next) => self.from = next,
            None => self.done = true,
        }
        Ok((Table::Revisions, pairs))
    }
}

/// Encodes a snapshot in another format than kv's. It gets all records twice: to measure them, and to send them.
pub trait Format: Send {
    /// Returns the bytes for the next step of a [`Walk`]. `is_last` ends a pass.
    fn encode(&mut self, table: Table, pairs: Vec<Pair>, is_last: bool) -> Result<Vec<u8>, Fault>;
}

/// A snapshot that is being written.
///
/// Only `begin` needs the store's lock. If the length is needed in advance, call `measure` until it returns true. Then
/// call `next` until it returns `None`.
pub struct Export {
    header: SnapshotHeader,
    /// `None` is kv's own format.
    format: Option<Box<dyn Format>>,
    walk: Walk,
    /// The approximate memory of the export in bytes. See [`Export::held`].
    held: usize,
    /// Protects the records from compaction. `None` once all records are read, or the export is aborted.
    pin: Option<Pin>,
    /// The first pass, and the bytes that it has counted.
    measure: Walk,
    measured: usize,
    /// See [`Export::with_history_bytes`].
    history_bytes: Option<usize>,
    open: BytesMut,
    frames: u64,
    records: u64,
    checksum: u32,
    sent: u64,
}

impl Export {
    /// Begins a snapshot of the current state. This takes microseconds and reads nothing from disk.
    pub fn begin(machine: &Machine) -> Export {
        let header = SnapshotHeader {
            applied: machine.applied(),
            state_hash: machine.state_hash(),
            revision: machine.store.revision(),
            compacted: machine.store.compacted(),
            total_keys: machine.store.live_keys() as i64,
            version: machine.storage_version(),
        };
        let copied = machine.small.len() * size_of::<Pair>()
            + machine.lessor.len() * size_of::<LeaseRecord>();
        let walk = Walk::new(machine);

        Export {
            // Pin all revisions: no record may be deleted between measuring and sending.
            pin: Some(machine.store.pin(0)),
            measure: walk.clone(),
            measured: 0,
            history_bytes: None,
            held: copied + 4 * STEP_BYTES,
            header,
            format: None,
            walk,
            open: BytesMut::new(),
            frames: 0,
            records: 0,
            checksum: 0,
            sent: 0,
        }
    }

    /// Changes the format of a new export, which must then be measured.
    pub fn with_format(mut self, format: impl Format + 'static) -> Export {
        self.format = Some(Box::new(format));
        self
    }

    /// Saves [`Export::measure`] from reading the revisions. In kv's format, they must take at most `bytes`.
    pub fn with_history_bytes(mut self, bytes: u64) -> Export {
        self.history_bytes = Some(bytes as usize);
        self
    }

    pub fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// Approximate memory of the export in bytes: the small tables, the leases, and the records of a few steps.
    pub fn held(&self) -> usize {
        self.held
    }

    /// Counts the bytes of the next records. Returns true when the length of the stream is known.
    pub fn measure(&mut self, view: &dyn View) -> Result<bool, Error> {
        let pin = self.pin.as_ref().ok_or(Unlisted::SnapshotNotTaken)?;
        let (table, pairs) = self.measure.step(view, pin)?;
        self.measured += match (&mut self.format, self.history_bytes) {
            (Some(format), _) => format.encode(table, pairs, self.measure.done)?.len(),
            (None, Some(bytes)) if table == Table::Revisions => {
                self.measure.done = true;
                bytes
            }
            (None, _) => pairs.iter().map(record_bytes).sum(),
        };
        Ok(self.measure.done)
    }

    /// The length of the whole snapshot in bytes; `None` until [`Export::measure`] has finished.
    pub fn total(&self) -> Option<u64> {
        // An upper bound: each frame but the last has at least `FRAME_BYTES` of records.
        let frames = self.measured.div_ceil(FRAME_BYTES) * (FRAME_HEADER_BYTES + 1);
        let header = MAGIC.len() + FRAME_HEADER_BYTES + 1 + 4 + self.header.encoded_len();
        let framed = header + frames + self.measured + FRAME_HEADER_BYTES + TRAILER_BYTES;
        self.measure.done.then_some(match self.format {
            Some(_) => self.measured as u64,
            None => (framed as u64).next_multiple_of(BLOCK_BYTES),
        })
    }

    /// Stops protecting the snapshot's records from compaction. The export then fails if it still has records to read.
    pub fn give_up(&mut self) {
        self.pin = None;
    }

    /// Returns the next bytes of the snapshot; `None` at its end.
    pub fn next(&mut self, view: &dyn View) -> Result<Option<Bytes>, Error> {
        let mut out = BytesMut::new();
        if self.walk.done {
            // The records can be shorter than measured, so zeros follow up to the announced length.
            let left = self.total().unwrap_or(0).saturating_sub(self.sent);
            let zeros = left.min(STEP_BYTES as u64);
            self.sent += zeros;
            return Ok((zeros > 0).then(|| vec![0; zeros as usize].into()));
        }

        if self.frames == 0 && self.format.is_none() {
            self.write_header(&mut out);
        }
        while out.is_empty() {
            let pin = self.pin.as_ref().ok_or(Unlisted::SnapshotNotTaken)?;
            let (table, pairs) = self.walk.step(view, pin)?;
            if let Some(format) = &mut self.format {
                let encoded = format.encode(table, pairs, self.walk.done);
                // A format may read the index, which must be that of the pinned store.
                pin.check()?;
                out = Bytes::from(encoded?).into();
            } else {
                self.write_records(&mut out, table, &pairs);
            }
            if self.walk.done {
                // The receiver may take long to install the snapshot. Compaction need not wait for that.
                self.pin = None;
            }
        }

        self.sent += out.len() as u64;
        if self.total().is_some_and(|total| self.sent > total) {
            return Err(
                Fault::damaged("snapshot", "it is longer than its calculated length").into(),
            );
        }
        Ok(Some(out.freeze()))
    }

    fn write_header(&mut self, out: &mut BytesMut) {
        out.put_slice(MAGIC);

        let mut payload = BytesMut::with_capacity(1 + 4 + self.header.encoded_len());
        payload.put_u8(HEADER);
        payload.put_u32_le(FORMAT);
        payload.put_slice(&self.header.encode_to_vec());
        self.write_frame(out, &payload);
    }

    fn write_records(&mut self, out: &mut BytesMut, table: Table, pairs: &[Pair]) {
        // Reserve the space now, because a growing buffer would copy the frames again.
        let bytes = pairs.iter().map(|(key, value)| key.len() + value.len() + 8);
        out.reserve(self.open.len() + bytes.sum::<usize>());

        for pair in pairs {
            self.write_record(out, table, pair);
        }
        if self.walk.done {
            self.write_end(out);
        }
    }

    fn write_record(&mut self, out: &mut BytesMut, table: Table, pair: &Pair) {
        let (key, value) = pair;
        if self.open.is_empty() {
            self.open.put_u8(RECORDS);
        }

        self.open.put_u8(table as u8);
        encode_varint(key.len() as u64, &mut self.open);
        self.open.put_slice(key);
        encode_varint(value.len() as u64, &mut self.open);
        self.open.put_slice(value);
        self.records += 1;

        if self.open.len() > FRAME_BYTES {
            self.close_frame(out);
        }
    }

    fn close_frame(&mut self, out: &mut BytesMut) {
        if self.open.is_empty() {
            return;
        }

        let mut payload = std::mem::take(&mut self.open);
        self.checksum = crc32c::crc32c_append(self.checksum, &payload[1..]);
        self.write_frame(out, &payload);
        payload.clear();
        self.open = payload;
    }

    fn write_end(&mut self, out: &mut BytesMut) {
        self.close_frame(out);

        let mut payload = BytesMut::with_capacity(TRAILER_BYTES);
        payload.put_u8(TRAILER);
        payload.put_u64_le(self.records);
        payload.put_u32_le(self.checksum);
        self.write_frame(out, &payload);

        let end = self.sent + out.len() as u64;
        out.put_bytes(0, (end.next_multiple_of(BLOCK_BYTES) - end) as usize);
    }

    fn write_frame(&mut self, out: &mut BytesMut, payload: &[u8]) {
        out.put_u32_le(payload.len() as u32);
        out.put_u32_le(frame_checksum(self.frames, payload));
        out.put_slice(payload);
        self.frames += 1;
    }
}
