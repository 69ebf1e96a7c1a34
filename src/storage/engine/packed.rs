//! Packs the records of neighbouring revisions into one pair of the underlying engine.
//!
//! Every revision of every key is a record, and an engine's cost per pair is almost the same for all short pairs. So
//! short records share blocks. A block holds either the first changes of 16 consecutive transactions, or 16 further
//! changes of one transaction. The block's key is computed from the record's key, so one lookup finds it. Long records
//! are stored externally, under their own keys, so that rewriting a block does not copy them. The block holds a marker
//! for each long record.
//!
//! Only keys of [`Table::Revisions`] with the length of a revision are packed. All other keys are passed through.
//!
//! A block stores its slot bitmap and record lengths three times, and each bit is decided by majority. So a
//! flipped bit damages one record at most. A block with more damage can still be read and changed: its damaged records
//! have wrong values, which fail their checksums.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::{BufMut, Bytes};
use kv_base::tables::{Batch, Budget, Engine, Pair, Removed, Result, Table, View, Write};
use parking_lot::Mutex;

/// The maximum number of records in one block.
const SLOTS: usize = 16;

/// The size limit in bytes for a record inside a block. A longer record is stored externally, under its own key.
const MAX_INLINE_BYTES: usize = 1024;

/// The length of a record's key: the main revision and the sub revision.
const RECORD_KEY: usize = 12;

/// Appended to the key of a block's first slot to form the block's key. No record has a key of that length.
const BLOCK_TAG: u8 = 0xff;
const BLOCK_KEY: usize = RECORD_KEY + 1;

pub(crate) struct Packed<E> {
    engine: E,
    /// Caches the block that was read last, because readers often continue with the next record.
    last: Mutex<BlockCache>,
}

#[derive(Default)]
struct BlockCache {
    block: Option<(BlockId, Bytes)>,
    /// A counter that is incremented before and after each commit, so that a read that overlaps a commit does not cache
    /// a stale block.
    changes: u64,
}

/// The revision of a block's first slot, which identifies the block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BlockId {
    main: u64,
    sub: u32,
}

/// Reads a revision from the start of a key. Missing bytes are read as zero.
fn revision(key: &[u8]) -> (u64, u32) {
    let mut whole = [0; 16];
    let length = key.len().min(RECORD_KEY);
    whole[..length].copy_from_slice(&key[..length]);
    let whole = u128::from_be_bytes(whole);
    ((whole >> 64) as u64, (whole >> 32) as u32)
}

fn record_key(main: u64, sub: u32) -> [u8; RECORD_KEY] {
    let mut key = [0; RECORD_KEY];
    key[..8].copy_from_slice(&main.to_be_bytes());
    key[8..].copy_from_slice(&sub.to_be_bytes());
    key
}

impl BlockId {
    /// Returns the block in which the record of a revision is packed, and the record's slot in that block.
    fn of(main: u64, sub: u32) -> (BlockId, usize) {
        match sub.checked_sub(1) {
            None => {
                let slot = main as usize % SLOTS;
                let main = main - slot as u64;
                (BlockId { main, sub }, slot)
            }
            Some(further) => {
                let slot = further as usize % SLOTS;
                let sub = sub - slot as u32;
                (BlockId { main, sub }, slot)
            }
        }
    }

    /// Returns the block and the slot in which the record with this key is packed. `None` for a key that is stored as a
    /// pair of its own.
    fn of_key(table: Table, key: &[u8]) -> Option<(BlockId, usize)> {
        if table != Table::Revisions || key.len() != RECORD_KEY {
            return None;
        }
        let (main, sub) = revision(key);
        Some(BlockId::of(main, sub))
    }

    fn key(self) -> [u8; BLOCK_KEY] {
        let mut key = [BLOCK_TAG; BLOCK_KEY];
        key[..RECORD_KEY].copy_from_slice(&record_key(self.main, self.sub));
        key
    }

    /// The key of the record in a slot.
    fn record(self, slot: usize) -> [u8; RECORD_KEY] {
        match self.sub {
            0 => record_key(self.main + slot as u64, 0),
            _ => record_key(self.main, self.sub + slot as u32),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Record<'a> {
    Inline(&'a [u8]),
    External,
}

/// In a block, this value in place of a record's length means that the record is stored under its own key.
const EXTERNAL: u16 = MAX_INLINE_BYTES as u16 + 1;

/// Appends three copies of a number, so that a reader can correct a flipped bit by majority.
fn put_number(out: &mut Vec<u8>, number: u16) {
    (0..3).for_each(|_| out.put_u16_le(number));
}

/// Reads a number that is stored in three copies at the start of `rest`. Each bit is decided by majority, which
/// corrects a flipped bit. Returns 0 if `rest` is too short.
fn take_number(rest: &mut &[u8]) -> u16 {
    let Some((copies, after)) = rest.split_first_chunk::<6>() else {
        return 0;
    };
    *rest = after;
    let [a, b, c] = [0, 2, 4].map(|at| u16::from_le_bytes([copies[at], copies[at + 1]]));
    a & b | a & c | b & c
}

/// A decoded block: the records of neighbouring revisions, one in each slot.
#[derive(Default)]
struct Block<'a>([Option<Record<'a>>; SLOTS]);

impl<'a> Block<'a> {
    /// A block starts with a bitmap of the used slots, followed by the length and bytes of each record.
    fn encode(&self) -> Bytes {
        let taken = (0..SLOTS).filter(|slot| self.0[*slot].is_some());
        let mut out = Vec::new();
        put_number(&mut out, taken.fold(0, |bitmap, slot| bitmap | 1 << slot));
        for record in self.0.iter().flatten() {
            match record {
                Record::Inline(value) => {
                    put_number(&mut out, value.len() as u16);
                    out.extend_from_slice(value);
                }
                Record::External => put_number(&mut out, EXTERNAL),
            }
        }
        out.into()
    }

    fn decode(mut rest: &'a [u8]) -> Block<'a> {
        let bitmap = match take_number(&mut rest) {
            // The bitmap of used slots is empty. Empty blocks are never stored, so this block is damaged: assume that
            // every slot has a record.
            0 => u16::MAX,
            bitmap => bitmap,
        };
        let mut block = Block::default();
        for slot in (0..SLOTS).filter(|slot| bitmap >> slot & 1 == 1) {
            block.0[slot] = Some(match take_number(&mut rest) {
                EXTERNAL => Record::External,
                length => {
                    let (value, after) = rest.split_at_checked(length.into()).unwrap_or_default();
                    rest = after;
                    Record::Inline(value)
                }
            });
        }
        block
    }

    fn is_empty(&self) -> bool {
        self.0.iter().all(Option::is_none)
    }
}

impl<E: Engine> Packed<E> {
    pub(crate) fn new(engine: E) -> Packed<E> {
        Packed {
            engine,
            last: Mutex::default(),
        }
    }

    /// Reads a block, from the cache if possible.
    fn block(&self, first: BlockId) -> Result<Option<Bytes>> {
        let changes = {
            let last = self.last.lock();
            match &last.block {
                Some((known, block)) if *known == first => return Ok(Some(block.clone())),
                _ => last.changes,
            }
        };
        let found = self.engine.get(Table::Revisions, &first.key())?;
        if let Some(block) = &found {
            let mut last = self.last.lock();
            if last.changes == changes {
                last.block = Some((first, block.clone()));
            }
        }
        Ok(found)
    }

    fn invalidate_cache(&self) {
        let mut last = self.last.lock();
        last.block = None;
        last.changes += 1;
    }
}

impl<E: Engine> View for Packed<E> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        let Some((first, slot)) = BlockId::of_key(table, key) else {
            return self.engine.get(table, key);
        };
        let Some(block) = self.block(first)? else {
            return Ok(None);
        };
        match Block::decode(&block).0[slot] {
            // Copy the value: a slice would keep the whole block in memory.
            Some(Record::Inline(value)) => Ok(Some(Bytes::copy_from_slice(value))),
            Some(Record::External) => self.engine.get(table, key),
            None => Ok(None),
        }
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        budget: Budget,
    ) -> Result<Vec<Pair>> {
        if table != Table::Revisions || budget.is_spent() {
            return self.engine.scan_page(table, from, to, budget);
        }
        let mut merge = Merge {
            from,
            to,
            budget,
            found: Vec::new(),
            pending: BTreeMap::new(),
        };
        let (main, sub) = revision(from);
        let mut next = from.to_vec();
        if !main.is_multiple_of(SLOTS as u64) || sub > 0 {
            // A block is stored under its first revision, so a scan that starts at `from` can miss two blocks with
            // records in the range. Read the block that holds sub revision 0 of `main` directly. If `from` has a later
            // sub revision, move the start of the scan back to the block that holds that sub revision.
            let (first, _) = BlockId::of(main, 0);
            if let Some(block) = self.block(first)? {
                merge.unpack(first, &block);
            }
            if from.len() >= RECORD_KEY && sub > 0 {
                next = BlockId::of(main, sub).0.key()[..RECORD_KEY].to_vec();
            }
        }
        // Extend an upper bound that is longer than a record key, so that the scan includes the block that starts with
        // that record. A block's key sorts after the key of its first record.
        let end = to.map(|to| match to.len() {
            ..=RECORD_KEY => to.to_vec(),
            _ => [&to[..RECORD_KEY], &[BLOCK_TAG, 0]].concat(),
        });
        loop {
            let wanted = merge.wanted();
            let page = self
                .engine
                .scan_page(table, &next, end.as_deref(), wanted)?;
            let last = !wanted.is_spent_by(&page);
            if let Some((key, _)) = page.last() {
                next = [key, &[0][..]].concat();
            }
            for (key, value) in page {
                if key.len() == BLOCK_KEY && key[RECORD_KEY] == BLOCK_TAG {
                    let (main, sub) = revision(&key);
                    let first = BlockId { main, sub };
                    merge.emit_before(&key[..RECORD_KEY]);
                    merge.unpack(first, &value);
                } else {
                    merge.emit_before(&key);
                    merge.add(key, value);
                }
            }
            if last {
                merge.finish();
            }
            if last || merge.budget.is_spent() {
                return Ok(merge.found);
            }
        }
    }
}

/// Sorts the records of a scan. A block's later records can sort after the first records of the next block.
struct Merge<'a> {
    from: &'a [u8],
    to: Option<&'a [u8]>,
    /// How many more pairs and bytes the scan may return.
    budget: Budget,
    found: Vec<Pair>,
    pending: BTreeMap<Bytes, Bytes>,
}

impl Merge<'_> {
    /// Returns the limits for the next scan of the underlying engine. They allow for two extra blocks, because the
    /// first and the last block may be only partly in the range.
    fn wanted(&self) -> Budget {
        let blocks = 2 * SLOTS * MAX_INLINE_BYTES;
        Budget {
            pairs: self.budget.pairs / SLOTS + 2,
            bytes: self.budget.bytes.saturating_add(blocks),
        }
    }

    fn push(&mut self, (key, value): Pair) {
        self.budget.spend(&key, &value);
        self.found.push((key, value));
    }

    fn add(&mut self, key: Bytes, value: Bytes) {
        if &key[..] >= self.from && self.to.is_none_or(|to| &key[..] < to) {
            self.pending.insert(key, value);
        }
    }

    /// Adds the records that are packed in `block` to the scan. Long records are skipped: the scan finds them under
    /// their own keys.
    fn unpack(&mut self, first: BlockId, block: &Bytes) {
        for (slot, record) in Block::decode(block).0.into_iter().enumerate() {
            if let Some(Record::Inline(value)) = record {
                let key = Bytes::copy_from_slice(&first.record(slot));
                self.add(key, block.slice_ref(value));
            }
        }
    }

    /// Moves the unpacked records that sort before `key` to the result of the scan. No record before `key` may be added
    /// later.
    fn emit_before(&mut self, key: &[u8]) {
        while !self.budget.is_spent()
            && let Some(first) = self.pending.first_entry()
            && &first.key()[..] < key
        {
            let pair = first.remove_entry();
            self.push(pair);
        }
    }

    fn finish(&mut self) {
        while !self.budget.is_spent()
            && let Some(pair) = self.pending.pop_first()
        {
            self.push(pair);
        }
    }
}

/// A put or deletion of one record in a block of packed records.
struct Change<'a> {
    first: BlockId,
    slot: usize,
    write: &'a Write,
}

impl<E: Engine> Packed<E> {
    /// Adds the writes for the changes of one block to `below`, the batch for the underlying engine. Counts the records
    /// that are deleted from the block in `deleted`. If the block itself is deleted, counts it in `emptied`.
    fn change(
        &self,
        changes: &[Change<'_>],
        below: &mut Batch,
        deleted: &mut Removed,
        emptied: &mut Removed,
    ) -> Result<()> {
        let first = changes[0].first;
        let stored = self.engine.get(Table::Revisions, &first.key())?;
        let mut block = stored.as_deref().map_or_else(Block::default, Block::decode);
        // The last change of a record wins.
        for same in changes.chunk_by(|a, b| a.slot == b.slot) {
            let Change { slot, write, .. } = same[same.len() - 1];
            let record = &mut block.0[slot];
            match write {
                // A record that is stored under its own key stays there even if it becomes short, so that its old value
                // is overwritten.
                Write::Put { table, key, value }
                    if value.len() > MAX_INLINE_BYTES || *record == Some(Record::External) =>
                {
                    *record = Some(Record::External);
                    below.put(*table, key.clone(), value.clone());
                }
                Write::Put { value, .. } => *record = Some(Record::Inline(value)),
                Write::Delete { table, key } => match record.take() {
                    Some(Record::Inline(value)) => deleted.add(key, value.len()),
                    Some(Record::External) => below.delete(*table, key.clone()),
                    None => {}
                },
            }
        }
        let key = Bytes::copy_from_slice(&first.key());
        match &stored {
            _ if !block.is_empty() => below.put(Table::Revisions, key, block.encode()),
            Some(stored) => {
                emptied.add(&key, stored.len());
                below.delete(Table::Revisions, key);
            }
            None => {}
        }
        Ok(())
    }
}

impl<E: Engine> Engine for Packed<E> {
    fn path(&self) -> &Path {
        self.engine.path()
    }

    fn commit(&self, batch: &Batch) -> Result<Removed> {
        let mut below = Batch::default();
        let mut changes = Vec::with_capacity(batch.writes.len());
        for write in &batch.writes {
            match BlockId::of_key(write.table(), write.key()) {
                Some((first, slot)) => changes.push(Change { first, slot, write }),
                None => below.writes.push(write.clone()),
            }
        }
        changes.sort_by_key(|change| (change.first, change.slot));
        let (mut deleted, mut emptied) = (Removed::default(), Removed::default());
        for changes in changes.chunk_by(|a, b| a.first == b.first) {
            self.change(changes, &mut below, &mut deleted, &mut emptied)?;
        }
        self.invalidate_cache();
        let removed = self.engine.commit(&below);
        self.invalidate_cache();
        let removed = removed?;
        Ok(Removed {
            pairs: removed.pairs + deleted.pairs - emptied.pairs,
            bytes: removed.bytes + deleted.bytes - emptied.bytes,
        })
    }

    fn flush(&self) -> Result<()> {
        self.engine.flush()
    }

    fn size(&self) -> Result<u64> {
        self.engine.size()
    }

    fn compact(&self) -> Result<()> {
        self.engine.compact()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::memory::Memory;
    use super::*;

    /// Returns a random record key. Half of the transactions have one change, the others up to forty.
    fn any_key(random: &mut fastrand::Rng) -> Bytes {
        let main = random.u64(..100);
        let most = if main.is_multiple_of(2) { 1 } else { 40 };
        Bytes::copy_from_slice(&record_key(main, random.u32(..most)))
    }

    fn any_batch(random: &mut fastrand::Rng) -> Batch {
        let mut batch = Batch::default();
        let keys: BTreeSet<_> = (0..random.usize(..60)).map(|_| any_key(random)).collect();
        for key in keys {
            let length = random.usize(..2 * MAX_INLINE_BYTES) / random.usize(1..9);
            if random.bool() {
                batch.put(Table::Revisions, key, vec![random.u8(..); length]);
            } else {
                batch.delete(Table::Revisions, key);
            }
        }
        batch
    }

    #[test]
    fn packed_engine_behaves_like_an_unpacked_one() {
        for seed in 0..20 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (packed, plain) = (Packed::new(Memory::new()), Memory::new());
            for step in 0..300 {
                let context = format!("seed {seed}, step {step}");
                let batch = any_batch(&mut random);
                let removed = packed.commit(&batch).expect("taken");
                assert_eq!(removed, plain.commit(&batch).expect("taken"), "{context}");
                let key = any_key(&mut random);
                let found = packed.get(Table::Revisions, &key).expect("readable");
                assert_eq!(found, plain.get(Table::Revisions, &key).expect("readable"));
                let mut from = any_key(&mut random).to_vec();
                match random.u8(..4) {
                    0 => from.truncate(random.usize(..RECORD_KEY)),
                    1 => from.push(0),
                    _ => {}
                }
                let to = random.bool().then(|| any_key(&mut random));
                let budget = Budget {
                    pairs: random.usize(..100),
                    bytes: random.usize(..100_000),
                };
                let scan = |view: &dyn View| {
                    let found = view.scan_page(Table::Revisions, &from, to.as_deref(), budget);
                    found.expect("readable")
                };
                assert!(
                    scan(&packed) == scan(&plain),
                    "{context}: {from:?} {to:?} {budget:?}"
                );
            }
        }
    }

    #[test]
    fn neighbours_share_a_pair() {
        let packed = Packed::new(Memory::new());
        let mut batch = Batch::default();
        for main in 16..48 {
            batch.put(Table::Revisions, record_key(main, 0).to_vec(), vec![1; 200]);
        }
        for sub in 1..33 {
            batch.put(Table::Revisions, record_key(20, sub).to_vec(), vec![1; 200]);
        }
        packed.commit(&batch).expect("taken");
        let pairs = |view: &dyn View| {
            let found = view.scan(Table::Revisions, b"", None, usize::MAX);
            found.expect("readable").len()
        };
        assert_eq!((pairs(&packed), pairs(&packed.engine)), (64, 4));
    }

    /// Writes a block with inline records, an external record and free slots.
    fn write_block(packed: &Packed<Memory>) -> (Vec<Pair>, Vec<u8>) {
        let mut batch = Batch::default();
        for main in [16, 17, 19, 24, 25, 30] {
            let length = if main == 24 { MAX_INLINE_BYTES + 1 } else { 10 };
            let value = vec![main as u8; length];
            batch.put(Table::Revisions, record_key(main, 0).to_vec(), value);
        }
        packed.commit(&batch).expect("taken");
        let block = packed.engine.get(Table::Revisions, &BLOCK);
        let block = block.expect("readable").expect("a block");
        (read_all(packed), block.to_vec())
    }

    const BLOCK: [u8; BLOCK_KEY] = [0, 0, 0, 0, 0, 0, 0, 16, 0, 0, 0, 0, BLOCK_TAG];

    fn read_all(view: &dyn View) -> Vec<Pair> {
        let found = view.scan(Table::Revisions, b"", None, usize::MAX);
        found.expect("readable")
    }

    /// Stores `block`, and then deletes its first record.
    fn damage_and_change(packed: &Packed<Memory>, block: Vec<u8>) {
        let mut batch = Batch::default();
        batch.put(Table::Revisions, BLOCK.to_vec(), block);
        packed.engine.commit(&batch).expect("taken");
        let mut batch = Batch::default();
        batch.delete(Table::Revisions, record_key(16, 0).to_vec());
        packed.commit(&batch).expect("taken");
    }

    #[test]
    fn flipped_bit_damages_one_record_at_most() {
        let packed = Packed::new(Memory::new());
        let (written, block) = write_block(&packed);
        for bit in 0..block.len() * 8 {
            let mut damaged = block.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            damage_and_change(&packed, damaged);
            let found = read_all(&packed);
            let keys =
                |pairs: &[Pair]| pairs.iter().map(|(key, _)| key.clone()).collect::<Vec<_>>();
            assert_eq!(keys(&found), keys(&written[1..]), "bit {bit}");
            let pairs = found.iter().zip(&written[1..]);
            let wrong = pairs.filter(|(found, written)| found != written).count();
            assert!(wrong <= 1, "bit {bit} damages {wrong} records");
        }
    }

    #[test]
    fn overwritten_block_hides_no_record() {
        let packed = Packed::new(Memory::new());
        let (written, block) = write_block(&packed);
        for damaged in [vec![], vec![0; block.len()], vec![0xff; block.len()]] {
            damage_and_change(&packed, damaged);
            let found = read_all(&packed);
            for (key, _) in &written[1..] {
                assert!(
                    found.iter().any(|(found_key, _)| found_key == key),
                    "{key:?}"
                );
            }
        }
    }
}
