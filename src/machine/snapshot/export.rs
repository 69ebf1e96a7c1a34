//! A snapshot on its way out.
//!
//! The small tables and the leases are copied at one applied index; the leases come from memory. The large tables are
//! streamed while the member continues to apply entries: the tree of the v2 API from a copy that shares its nodes, and the
//! revisions up to that index, which never change. A pin protects them from compaction. If another snapshot replaces the
//! whole state during the export, the stream ends with an error, so a complete snapshot has all that its header counts.

use std::sync::Arc;

use bytes::BufMut;
use bytes::Bytes;
use bytes::BytesMut;
use prost::Message;
use prost::encoding::encode_varint;
use prost::encoding::encoded_len_varint;

use super::BLOCK_BYTES;
use super::FORMAT;
use super::FRAME_BYTES;
use super::FRAME_HEADER_BYTES;
use super::HEADER;
use super::MAGIC;
use super::RECORDS;
use super::SMALL_TABLES;
use super::STEP_BYTES;
use super::TRAILER;
use super::TRAILER_BYTES;
use super::frame_checksum;
use crate::error::Error;
use crate::error::Fault;
use crate::error::Unlisted;
use crate::lease;
use crate::machine::Machine;
use crate::mvcc::Pin;
use crate::mvcc::Revision;
use crate::mvcc::record;
use crate::proto::kvpb::LeaseRecord;
use crate::proto::kvpb::SnapshotHeader;
use crate::storage;
use crate::storage::Budget;
use crate::storage::Pair;
use crate::storage::Table;
use crate::storage::View;
use crate::v2;

/// Records that one step reads at most.
const STEP_RECORDS: usize = 4096;

/// Where frames begin and end, the same for measuring and for writing.
#[derive(Clone, Copy, Debug)]
struct Layout {
    closed: u64,
    open: usize,
}

impl Layout {
    fn new(header: usize) -> Layout {
        let closed = MAGIC.len() + FRAME_HEADER_BYTES + header;
        Layout {
            closed: closed as u64,
            open: 0,
        }
    }

    /// Adds a record and returns true if its frame is full.
    fn record(&mut self, bytes: usize) -> bool {
        if self.open == 0 {
            self.open = FRAME_HEADER_BYTES + 1;
        }
        self.open += bytes;
        self.open >= FRAME_BYTES
    }

    fn add(&mut self, (key, value): &Pair) {
        let length = |bytes: &Bytes| encoded_len_varint(bytes.len() as u64) + bytes.len();
        if self.record(1 + length(key) + length(value)) {
            self.close();
        }
    }

    fn close(&mut self) {
        self.closed += self.open as u64;
        self.open = 0;
    }

    /// The length of the whole stream if nothing more comes.
    fn total(&self) -> u64 {
        let end = self.closed + (self.open + FRAME_HEADER_BYTES + TRAILER_BYTES) as u64;
        end.next_multiple_of(BLOCK_BYTES)
    }
}

/// Reads what may be large, in order, some at a time: the leases, the tree, then the revisions.
struct Walk {
    leases: Arc<Vec<LeaseRecord>>,
    /// How many of the leases were read.
    read_leases: usize,
    tree: v2::Records,
    from: Vec<u8>,
    to: Vec<u8>,
    done: bool,
}

impl Walk {
    fn new(revision: i64, leases: Arc<Vec<LeaseRecord>>, tree: v2::Records) -> Walk {
        let end = Revision {
            main: revision + 1,
            sub: 0,
        };
        Walk {
            leases,
            read_leases: 0,
            tree,
            from: Vec::new(),
            to: record::key(end).to_vec(),
            done: false,
        }
    }

    fn step(&mut self, view: &dyn View, pin: &Pin) -> Result<(Table, Vec<Pair>), Error> {
        let leases = self.leases.iter().skip(self.read_leases);
        let leases = leases.take(STEP_RECORDS).map(lease::to_pair);
        let leases: Vec<Pair> = leases
            .map(|(key, value)| (key.into(), value.into()))
            .collect();
        self.read_leases += leases.len();
        if !leases.is_empty() {
            return Ok((Table::Leases, leases));
        }
        let tree = self.step_tree();
        if !tree.is_empty() {
            return Ok((Table::V2, tree));
        }
        let budget = Budget {
            pairs: STEP_RECORDS,
            bytes: STEP_BYTES,
        };
        let pairs = view.scan_some(Table::Revisions, &self.from, Some(&self.to), budget);
        pin.check()?;
        let pairs = pairs?;
        match budget.next_after(&pairs) {
            Some(next) => self.from = next,
            None => self.done = true,
        }
        Ok((Table::Revisions, pairs))
    }

    fn step_tree(&mut self) -> Vec<Pair> {
        let (mut pairs, mut bytes) = (Vec::new(), 0);
        while bytes < STEP_BYTES && pairs.len() < STEP_RECORDS {
            let Some((key, value)) = self.tree.next() else {
                break;
            };
            bytes += key.len() + value.len();
            pairs.push((key, value));
        }
        pairs
    }
}

enum Stage {
    Header,
    Small,
    Large(Walk),
    Done,
}

/// A snapshot on its way out, step by step.
///
/// Begin with the machine held still, go on without it: `begin`, then `measure` until it returns true if the
/// length is wanted in advance, then `next` until it returns `None`.
pub struct Export {
    header: SnapshotHeader,
    small: Vec<(Table, Pair)>,
    leases: Arc<Vec<LeaseRecord>>,
    tree: v2::Records,
    /// `None` once it is given up.
    pin: Option<Pin>,
    measure: Option<(Walk, Layout)>,
    total: Option<u64>,
    stage: Stage,
    layout: Layout,
    open: BytesMut,
    frames: u64,
    records: u64,
    checksum: u32,
    sent: u64,
}

impl Export {
    /// Takes hold of the state as it is now. `view` shows the tables of `machine`, and nothing is applied
    /// meanwhile.
    pub fn begin(machine: &Machine, view: &dyn View) -> storage::Result<Export> {
        let header = SnapshotHeader {
            applied: machine.applied(),
            state_hash: machine.state_hash(),
            revision: machine.store.revision(),
            compacted: machine.store.compacted(),
            total_keys: machine.store.live_keys() as i64,
            version: machine.storage_version(),
        };
        let mut small = Vec::new();
        for table in SMALL_TABLES {
            let pairs = storage::whole_table(view, table)?.into_iter();
            small.extend(pairs.map(|pair| (table, pair)));
        }
        let layout = Layout::new(1 + 4 + header.encoded_len());
        let mut measured = layout;
        for (_, pair) in &small {
            measured.add(pair);
        }
        let leases = Arc::new(machine.lessor.leases().records());
        let tree = machine.v2.records();
        let walk = Walk::new(header.revision, leases.clone(), tree.clone());
        Ok(Export {
            // Nothing at all is freed while revisions are counted and then sent.
            pin: Some(machine.store.pin(0)),
            measure: Some((walk, measured)),
            total: None,
            stage: Stage::Header,
            header,
            small,
            leases,
            tree,
            layout,
            open: BytesMut::new(),
            frames: 0,
            records: 0,
            checksum: 0,
            sent: 0,
        })
    }

    pub fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// Bytes that are held until they are sent, roughly: the small tables, and what is read in a few steps.
    pub fn held(&self) -> usize {
        let small = self.small.iter();
        let small = small.map(|(_, (key, value))| key.len() + value.len());
        let copied = size_of_val(&self.small[..]) + size_of_val(&self.leases[..]);
        copied + small.sum::<usize>() + 4 * STEP_BYTES
    }

    /// One step of counting the bytes to come; true when they are counted.
    pub fn measure(&mut self, view: &dyn View) -> Result<bool, Error> {
        let Some((walk, layout)) = &mut self.measure else {
            return Ok(true);
        };
        let pin = self.pin.as_ref().ok_or(Unlisted::SnapshotNotTaken)?;
        let (_, pairs) = walk.step(view, pin)?;
        for pair in pairs {
            layout.add(&pair);
        }
        if walk.done {
            self.total = Some(layout.total());
            self.measure = None;
        }
        Ok(self.total.is_some())
    }

    /// The length of the whole stream, once measured.
    pub fn total(&self) -> Option<u64> {
        self.total
    }

    /// The bytes still to come, once measured; 0 after the last ones.
    pub fn remaining(&self) -> Option<u64> {
        self.total.map(|total| total - self.sent)
    }

    /// Holds back no compaction any more. If there was more to come, that is an error now.
    pub fn give_up(&mut self) {
        self.pin = None;
    }

    /// The next bytes of the stream; `None` after the last.
    pub fn next(&mut self, view: &dyn View) -> Result<Option<Bytes>, Error> {
        let mut out = BytesMut::new();
        while out.is_empty() {
            match &mut self.stage {
                Stage::Header => {
                    self.write_header(&mut out);
                    self.stage = Stage::Small;
                }
                Stage::Small => {
                    for (table, pair) in std::mem::take(&mut self.small) {
                        self.write_record(&mut out, table, &pair);
                    }
                    let (leases, tree) = (self.leases.clone(), self.tree.clone());
                    let walk = Walk::new(self.header.revision, leases, tree);
                    self.stage = Stage::Large(walk);
                }
                Stage::Large(walk) => {
                    let pin = self.pin.as_ref().ok_or(Unlisted::SnapshotNotTaken)?;
                    let (table, pairs) = walk.step(view, pin)?;
                    let done = walk.done;
                    for pair in pairs {
                        self.write_record(&mut out, table, &pair);
                    }
                    if done {
                        self.write_end(&mut out);
                        self.stage = Stage::Done;
                    }
                }
                Stage::Done => return Ok(None),
            }
        }
        self.sent += out.len() as u64;
        if self.total.is_some_and(|total| self.sent > total) {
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

    fn write_record(&mut self, out: &mut BytesMut, table: Table, pair: &Pair) {
        let (key, value) = pair;
        if self.open.is_empty() {
            self.open.put_u8(RECORDS);
        }
        let start = self.open.len();
        self.open.put_u8(table as u8);
        encode_varint(key.len() as u64, &mut self.open);
        self.open.put_slice(key);
        encode_varint(value.len() as u64, &mut self.open);
        self.open.put_slice(value);
        self.records += 1;
        if self.layout.record(self.open.len() - start) {
            self.close_frame(out);
        }
    }

    fn close_frame(&mut self, out: &mut BytesMut) {
        if self.open.is_empty() {
            return;
        }
        let payload = std::mem::take(&mut self.open);
        self.checksum = crc32c::crc32c_append(self.checksum, &payload[1..]);
        self.write_frame(out, &payload);
        self.layout.close();
    }

    fn write_end(&mut self, out: &mut BytesMut) {
        self.close_frame(out);
        let mut payload = BytesMut::with_capacity(TRAILER_BYTES);
        payload.put_u8(TRAILER);
        payload.put_u64_le(self.records);
        payload.put_u32_le(self.checksum);
        self.write_frame(out, &payload);
        // A record that was reclaimed just before the pin may vanish after it was counted.
        let end = self.sent + out.len() as u64;
        let padded = self
            .total
            .unwrap_or(0)
            .max(end.next_multiple_of(BLOCK_BYTES));
        out.put_bytes(0, (padded - end) as usize);
    }

    fn write_frame(&mut self, out: &mut BytesMut, payload: &[u8]) {
        out.put_u32_le(payload.len() as u32);
        out.put_u32_le(frame_checksum(self.frames, payload));
        out.put_slice(payload);
        self.frames += 1;
    }
}
