//! A leaf of the index: up to 64 keys in order, and their versions.
//!
//! The keys' common prefix is stored once. The first four bytes of each suffix are in a separate array, which is
//! searched first. Only ties compare the full suffixes, which share one heap. The heap is rebuilt whenever keys are
//! removed, so it has no holes.
//!
//! Invariants:
//! - The keys are in strictly ascending order, and all start with the common prefix.
//! - A key's live bit is set if and only if its newest version is not a tombstone.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::mem;

use super::entry::Entry;
use super::{bytes, key_bytes};

/// A key of more than this many bytes gets its own allocation. The suffixes of the other keys in a leaf then fit in one
/// buffer with 16-bit offsets.
const INLINE_KEY: usize = 512;

/// The maximum length of the common key prefix that a leaf stores. With its length byte, the prefix takes 128 bytes.
/// Neighbouring keys of Kubernetes share 50 to 90.
const PREFIX: usize = 127;

/// This many consecutive inserts at the end of a leaf indicate that keys arrive in sorted order. A split then leaves
/// the leaf full instead of halving it.
const APPEND_RUN: u8 = 16;

/// Where a leaf stores the suffix of a key: an offset and a length in its buffer, or an index into its list of long
/// keys.
#[derive(Clone, Copy, Debug, Default)]
struct SuffixLocation {
    at: u16,
    len: u16,
}

/// This value of a suffix's length means that the key is long and has its own allocation.
const LONG: u16 = u16::MAX;

#[derive(Debug)]
pub(super) struct Leaf<const N: usize> {
    /// One bit per key, set if the key is live.
    live: u64,
    heads: [u32; N],
    suffixes: [SuffixLocation; N],
    prefix: [u8; PREFIX],
    prefix_len: u8,
    appends: u8,
    heap: Vec<u8>,
    /// The keys that are longer than `INLINE_KEY`, including their prefix.
    long: Vec<Box<[u8]>>,
    entries: Vec<Entry>,
}

/// Full keys, used while a leaf is built or rebuilt.
#[derive(Default)]
pub(super) struct Keys {
    heap: Vec<u8>,
    ends: Vec<usize>,
    /// The keys that are longer than `INLINE_KEY` bytes, by their position in the list. They are moved and never
    /// copied, because a key can be as long as a request.
    long: BTreeMap<usize, Box<[u8]>>,
}

impl Keys {
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn last(&self) -> Option<&[u8]> {
        let last = self.ends.len().checked_sub(1)?;
        Some(self.get(last))
    }

    pub(super) fn clear(&mut self) {
        self.heap.clear();
        self.ends.clear();
        self.long.clear();
    }

    /// Creates an empty list with capacity for the keys of a leaf and one more short key.
    fn for_keys_of<const N: usize>(leaf: &Leaf<N>) -> Keys {
        let prefixes = (leaf.len() + 2) * PREFIX;
        Keys {
            heap: Vec::with_capacity(leaf.heap.len() + prefixes),
            ends: Vec::with_capacity(leaf.len() + 1),
            long: BTreeMap::new(),
        }
    }

    pub(super) fn push(&mut self, key: &[u8]) {
        if key.len() > INLINE_KEY {
            self.push_long(key.into());
        } else {
            self.push_inline(&[], key);
        }
    }

    fn push_inline(&mut self, prefix: &[u8], suffix: &[u8]) {
        self.heap.extend_from_slice(prefix);
        self.heap.extend_from_slice(suffix);
        self.ends.push(self.heap.len());
    }

    fn push_long(&mut self, key: Box<[u8]>) {
        self.long.insert(self.ends.len(), key);
        self.ends.push(self.heap.len());
    }

    pub(super) fn get(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).map_or(0, |i| self.ends[i]);
        let inline = &self.heap[start..self.ends[index]];
        if inline.is_empty() {
            self.long.get(&index).map_or(inline, |key| &key[..])
        } else {
            inline
        }
    }
}

impl<const N: usize> Leaf<N> {
    const FITS: () = assert!(N >= 4 && N <= 64 && N * INLINE_KEY < LONG as usize);

    pub(super) fn new() -> Leaf<N> {
        let () = Self::FITS;
        Leaf {
            live: 0,
            heads: [0; N],
            suffixes: [SuffixLocation::default(); N],
            prefix: [0; PREFIX],
            prefix_len: 0,
            appends: 0,
            heap: Vec::new(),
            long: Vec::new(),
            entries: Vec::new(),
        }
    }

    /// Builds a leaf from sorted keys and their entries. Long keys are moved out of `keys`, not copied.
    pub(super) fn of(keys: &mut Keys, entries: Vec<Entry>) -> Leaf<N> {
        assert!(entries.len() == keys.len() && keys.len() <= N);
        let mut leaf = Leaf::new();
        for (index, entry) in entries.iter().enumerate() {
            leaf.live |= u64::from(entry.is_live()) << index;
        }
        leaf.entries = entries;
        leaf.lay_out(keys, 0);
        leaf
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    pub(super) fn live(&self) -> u32 {
        self.live.count_ones()
    }

    /// Returns the number of live keys at the positions `low..high` of this leaf.
    pub(super) fn live_between(&self, low: usize, high: usize) -> u32 {
        let below = |index: usize| 1u64.checked_shl(index as u32).unwrap_or(0).wrapping_sub(1);
        (self.live & below(high) & !below(low)).count_ones()
    }

    fn prefix(&self) -> &[u8] {
        &self.prefix[..usize::from(self.prefix_len)]
    }

    #[inline]
    fn suffix(&self, index: usize) -> &[u8] {
        let SuffixLocation { at, len } = self.suffixes[index];
        match len {
            LONG => &self.long[usize::from(at)][usize::from(self.prefix_len)..],
            _ => &self.heap[usize::from(at)..][..usize::from(len)],
        }
    }

    /// Returns key `index`. A short key is assembled in `buffer`, and a long key is not copied.
    #[inline]
    pub(super) fn key<'a>(&'a self, index: usize, buffer: &'a mut Vec<u8>) -> &'a [u8] {
        let SuffixLocation { at, len } = self.suffixes[index];
        if len == LONG {
            return &self.long[usize::from(at)];
        }

        buffer.clear();
        buffer.extend_from_slice(self.prefix());
        buffer.extend_from_slice(self.suffix(index));
        buffer
    }

    /// Moves the keys at `indexes` to the end of `keys`. The leaf is unusable until [`Leaf::lay_out`] is called.
    fn move_keys(&mut self, indexes: impl Iterator<Item = usize>, keys: &mut Keys) {
        for index in indexes {
            let SuffixLocation { at, len } = self.suffixes[index];
            match len {
                LONG => keys.push_long(mem::take(&mut self.long[usize::from(at)])),
                _ => keys.push_inline(self.prefix(), self.suffix(index)),
            }
        }
    }

    /// Moves all keys out of the leaf, see [`Leaf::move_keys`].
    fn take_keys(&mut self) -> Keys {
        let mut keys = Keys::for_keys_of(self);
        self.move_keys(0..self.len(), &mut keys);
        keys
    }

    /// The index of `key`, or the index at which to insert it.
    #[inline]
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let suffix = match bytes::strip(key, self.prefix()) {
            Ok(suffix) => suffix,
            Err(Ordering::Greater) => return Err(self.len()),
            Err(_) => return Err(0),
        };

        let head = u32::from_be_bytes(bytes::head(suffix));
        let heads = &self.heads[..self.len()];
        let low = heads.partition_point(|other| *other < head);
        let ties = heads[low..].partition_point(|other| *other == head);

        let index = bytes::bisect(low..low + ties, |index| self.suffix(index) < suffix);
        if index < low + ties && self.suffix(index) == suffix {
            Ok(index)
        } else {
            Err(index)
        }
    }

    /// Returns the position of the first key in this leaf that is greater than or equal to `key`.
    pub(super) fn lower_bound(&self, key: &[u8]) -> usize {
        self.search(key).unwrap_or_else(|index| index)
    }

    pub(super) fn entry(&self, key: &[u8]) -> Option<&Entry> {
        let index = self.search(key).ok()?;
        Some(&self.entries[index])
    }

    pub(super) fn entry_mut(&mut self, key: &[u8]) -> Option<&mut Entry> {
        let index = self.search(key).ok()?;
        Some(&mut self.entries[index])
    }

    /// Changes the versions of the key at `index`, and updates the bit that says whether the key is live.
    pub(super) fn update(&mut self, index: usize, change: impl FnOnce(&mut Entry)) {
        change(&mut self.entries[index]);
        let bit = 1 << index;
        if self.entries[index].is_live() {
            self.live |= bit;
        } else {
            self.live &= !bit;
        }
    }

    /// Inserts a new key at `index`, where [`search`](Leaf::search) said it belongs.
    ///
    /// A full leaf splits: it keeps the lower keys, and returns the separator and the new right leaf.
    pub(super) fn insert(
        &mut self,
        index: usize,
        key: &[u8],
        entry: Entry,
    ) -> Option<(Vec<u8>, Box<Leaf<N>>)> {
        let run = if index == self.len() {
            (self.appends + 1).min(APPEND_RUN)
        } else {
            0
        };
        self.appends = run;

        if self.len() < N {
            self.insert_with_room(index, key, entry);
            return None;
        }

        let cut = if run == APPEND_RUN { N } else { N / 2 };
        let mut right = self.split_off(cut);
        right.appends = run;
        if index <= cut && cut < N {
            self.insert_with_room(index, key, entry);
        } else {
            right.insert_with_room(index - cut, key, entry);
        }

        let mut low = Vec::new();
        let mut high = Vec::new();
        let last = self.key(self.len() - 1, &mut low);
        let separator = bytes::separator(last, right.key(0, &mut high));
        Some((separator, right))
    }

    fn insert_with_room(&mut self, index: usize, key: &[u8], entry: Entry) {
        let below = (1u64 << index) - 1;
        let bit = u64::from(entry.is_live()) << index;
        self.live = self.live & below | (self.live & !below) << 1 | bit;

        if self.entries.len() == self.entries.capacity() {
            self.entries.reserve_exact(8.min(N - self.len()));
        }
        match bytes::strip(key, self.prefix()).map(<[u8]>::len) {
            Ok(_) if self.len() > 0 => {
                self.entries.insert(index, entry);
                self.place(index, key);
            }
            _ => {
                let mut keys = Keys::for_keys_of(self);
                self.move_keys(0..index, &mut keys);
                keys.push(key);
                self.move_keys(index..self.len(), &mut keys);
                self.entries.insert(index, entry);
                self.lay_out(&mut keys, 0);
            }
        }
    }

    /// Stores the suffix of `key` at `index`, and shifts the later keys. The caller has already inserted the key's
    /// entry.
    fn place(&mut self, index: usize, key: &[u8]) {
        let old = self.len() - 1;
        self.heads.copy_within(index..old, index + 1);
        self.suffixes.copy_within(index..old, index + 1);
        self.store(index, key);
    }

    fn store(&mut self, index: usize, key: &[u8]) {
        debug_assert!(
            key.starts_with(self.prefix()),
            "all keys of a leaf start with its prefix"
        );
        if key.len() > INLINE_KEY {
            self.store_long(index, key.into());
            return;
        }

        let suffix = &key[usize::from(self.prefix_len)..];
        self.heads[index] = u32::from_be_bytes(bytes::head(suffix));
        let at = u16::try_from(self.heap.len()).expect("64 keys of 512 bytes fit in 64 KiB");
        let len = suffix.len() as u16;
        self.suffixes[index] = SuffixLocation { at, len };

        if self.heap.capacity() - self.heap.len() < suffix.len() {
            self.heap.reserve_exact(suffix.len() * 8.min(N - index));
        }
        self.heap.extend_from_slice(suffix);
    }

    fn store_long(&mut self, index: usize, key: Box<[u8]>) {
        let suffix = &key[usize::from(self.prefix_len)..];
        self.heads[index] = u32::from_be_bytes(bytes::head(suffix));
        let at = self.long.len() as u16;
        self.suffixes[index] = SuffixLocation { at, len: LONG };
        self.long.push(key);
    }

    /// Rebuilds this leaf's key storage from `keys`, starting at index `first`. Long keys are moved out of `keys`, not
    /// copied.
    fn lay_out(&mut self, keys: &mut Keys, first: usize) {
        self.heap.clear();
        self.long.clear();
        let Some(last) = self.len().checked_sub(1) else {
            return;
        };

        let lowest = keys.get(first);
        let highest = keys.get(first + last);
        let shared = bytes::shared(&lowest[..lowest.len().min(PREFIX)], highest);
        self.prefix[..shared].copy_from_slice(&lowest[..shared]);
        self.prefix_len = shared as u8;

        let inline = (0..=last).map(|index| keys.get(first + index).len());
        let inline = inline.filter(|len| *len <= INLINE_KEY);
        let size = inline.map(|len| len - shared).sum();
        self.heap = Vec::with_capacity(size);
        for index in 0..=last {
            match keys.long.remove(&(first + index)) {
                Some(key) => self.store_long(index, key),
                None => self.store(index, keys.get(first + index)),
            }
        }
    }

    fn split_off(&mut self, cut: usize) -> Box<Leaf<N>> {
        let mut right = Box::new(Leaf::new());
        if cut == self.len() {
            return right;
        }

        let mut keys = self.take_keys();
        right.entries = self.entries.split_off(cut);
        right.live = self.live >> cut;
        right.lay_out(&mut keys, cut);

        self.live &= (1 << cut) - 1;
        // Shrinking to half of the size would not free any memory: the allocator keeps the block.
        let mut smaller = Vec::with_capacity(self.entries.len());
        smaller.append(&mut self.entries);
        self.entries = smaller;
        self.lay_out(&mut keys, 0);
        right
    }

    /// Merges the right sibling into this leaf. All keys must fit.
    pub(super) fn absorb(&mut self, mut right: Leaf<N>) {
        assert!(self.len() + right.len() <= N, "two leaves that do not fit");

        let mut keys = self.take_keys();
        right.move_keys(0..right.len(), &mut keys);
        if right.len() > 0 {
            self.live |= right.live << self.len();
        }

        self.entries.reserve_exact(right.len());
        self.entries.append(&mut right.entries);
        self.appends = 0;
        self.lay_out(&mut keys, 0);
    }

    /// Removes the keys for which `gone` returns true. `gone` may modify the entries. Returns the
    /// [`key_bytes`] of the removed keys.
    pub(super) fn remove_if(&mut self, mut gone: impl FnMut(&mut Entry) -> bool) -> usize {
        let mut dropped = 0u64;
        for (index, entry) in self.entries.iter_mut().enumerate() {
            dropped |= u64::from(gone(entry)) << index;
        }
        if dropped == 0 {
            return 0;
        }

        let stays = |index: &usize| dropped & 1 << index == 0;
        let removed = (0..self.len()).filter(|index| !stays(index));
        let freed = removed
            .map(|index| key_bytes(self.prefix().len() + self.suffix(index).len()))
            .sum();

        let mut keys = Keys::for_keys_of(self);
        let mut live = 0u64;
        for (to, index) in (0..self.len()).filter(stays).enumerate() {
            live |= (self.live >> index & 1) << to;
        }
        self.move_keys((0..self.len()).filter(stays), &mut keys);

        let mut index = 0..self.len();
        self.entries
            .retain(|_| index.next().is_some_and(|index| stays(&index)));
        self.entries
            .shrink_to(self.entries.len().next_multiple_of(8));
        self.live = live;
        self.lay_out(&mut keys, 0);
        freed
    }
}

#[cfg(test)]
impl<const N: usize> Leaf<N> {
    /// The size of the leaf in bytes, including its heap allocations.
    pub(super) fn bytes(&self) -> usize {
        let long: usize = self.long.iter().map(|key| key.len() + 16).sum();
        let histories: usize = self.entries.iter().map(Entry::heap_bytes).sum();
        let entries = self.entries.capacity() * size_of::<Entry>();
        size_of::<Self>() + self.heap.capacity() + long + entries + histories
    }

    /// Panics unless the keys are sorted, searchable and within the bounds, and the live bits are correct.
    pub(super) fn check(&self, low: Option<&[u8]>, high: Option<&[u8]>) {
        let key = |index: usize| self.key(index, &mut Vec::new()).to_vec();
        let keys: Vec<_> = (0..self.len()).map(key).collect();
        assert!(keys.is_sorted_by(|a, b| a < b), "leaf out of order");
        assert!(keys.iter().all(|key| low.is_none_or(|low| &key[..] >= low)));
        assert!(
            keys.iter()
                .all(|key| high.is_none_or(|high| &key[..] < high))
        );

        for (index, key) in keys.iter().enumerate() {
            assert_eq!(self.search(key), Ok(index));
            assert!(key.starts_with(self.prefix()));
            assert_eq!(
                self.live >> index & 1 == 1,
                self.entries[index].is_live(),
                "live bit of {key:?}"
            );
        }

        assert_eq!(self.live, self.live & ((1u128 << self.len()) - 1) as u64);
        let stored: usize = (0..self.len())
            .map(|i| self.suffixes[i])
            .filter(|p| p.len != LONG)
            .map(|p| usize::from(p.len))
            .sum();
        assert_eq!(stored, self.heap.len(), "holes in the heap");
    }
}
