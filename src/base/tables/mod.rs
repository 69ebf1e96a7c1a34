//! The interface between the state machine and storage: tables of ordered bytes, views that read them, and batches
//! that change them.

pub mod loader;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::Fault;

pub type Result<T> = std::result::Result<T, Fault>;

/// A key and its value.
pub type Pair = (Bytes, Bytes);

/// The tables of a member. The tag is the first byte of every key in the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Table {
    /// Small records of the state machine: applied index, compacted revision, cluster metadata.
    Meta = b'm',
    /// Every revision of every key.
    Revisions = b'k',
    Leases = b'l',
    Members = b'c',
    Alarms = b'a',
    Users = b'u',
    Roles = b'r',
    /// The storage layer's own metadata. It describes the local files and is not part of snapshots.
    Storage = b's',
    /// The tree of etcd's v2 API, and its recent events.
    V2 = b'2',
}

impl Table {
    pub const ALL: [Table; 9] = [
        Table::Meta,
        Table::Revisions,
        Table::Leases,
        Table::Members,
        Table::Alarms,
        Table::Users,
        Table::Roles,
        Table::Storage,
        Table::V2,
    ];

    /// Position in [`Table::ALL`].
    pub fn index(self) -> usize {
        match self {
            Table::Meta => 0,
            Table::Revisions => 1,
            Table::Leases => 2,
            Table::Members => 3,
            Table::Alarms => 4,
            Table::Users => 5,
            Table::Roles => 6,
            Table::Storage => 7,
            Table::V2 => 8,
        }
    }
}

/// The largest page of [`Table::Revisions`] whose records have at most `record_bytes` each. In the default engine, a page
/// has 8 pairs of up to 32 KiB, and a pair packs 16 records of up to 1 KiB.
pub fn page_bytes(record_bytes: u64) -> u64 {
    let packed = 16 * record_bytes.min(1024);
    8 * packed.max(record_bytes.min(32 << 10))
}

/// Limits for a scan. The scan ends with the pair that reaches either limit.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    pub pairs: usize,
    /// The limit on the total length of the returned keys and values, in bytes.
    pub bytes: usize,
}

impl Budget {
    pub fn is_spent(self) -> bool {
        self.pairs == 0 || self.bytes == 0
    }

    /// Subtracts one key-value pair and its bytes from what the scan may still read.
    pub fn spend(&mut self, key: &[u8], value: &[u8]) {
        self.pairs = self.pairs.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(key.len() + value.len());
    }

    /// Returns true if a scan that returned `pairs` used up this budget, so more pairs may follow.
    pub fn is_spent_by(mut self, pairs: &[Pair]) -> bool {
        for (key, value) in pairs {
            self.spend(key, value);
        }
        self.is_spent()
    }

    /// The key at which to continue if a scan that returned `pairs` used up this budget.
    pub fn next_after(self, pairs: &[Pair]) -> Option<Vec<u8>> {
        let (last, _) = pairs.last().filter(|_| self.is_spent_by(pairs))?;
        Some([&last[..], &[0]].concat())
    }
}

/// Read access to the tables. Not a snapshot: later commits are visible.
pub trait View {
    /// Returns the value stored under `key`, if any.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns the first pairs of `[from, to)` in byte order; `to: None` is the end of the table. If they do not use up
    /// the budget, the range has no more pairs.
    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        budget: Budget,
    ) -> Result<Vec<Pair>>;

    /// Reports a record that is missing, or that was readable but is invalid. Ignores other faults.
    fn note_damage(&self, _: &Fault) {}

    /// Returns the first `limit` pairs of `[from, to)`, however long they are.
    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>> {
        let budget = Budget {
            pairs: limit,
            bytes: usize::MAX,
        };
        self.scan_page(table, from, to, budget)
    }
}

/// Iterates over a table that may be large, one page at a time. Ends after the first error.
pub fn pages(view: &dyn View, table: Table) -> impl Iterator<Item = Result<Vec<Pair>>> {
    const PAGE: Budget = Budget {
        pairs: 1024,
        bytes: 1 << 20,
    };
    let mut from = Some(Vec::new());
    std::iter::from_fn(move || {
        let page = view.scan_page(table, &from.take()?, None, PAGE);
        from = page.as_ref().ok().and_then(|page| PAGE.next_after(page));
        Some(page)
    })
}

/// Every pair of a table that is known to be small.
pub fn whole_table(view: &dyn View, table: Table) -> Result<Vec<Pair>> {
    let mut all = Vec::new();
    for page in pages(view, table) {
        all.extend(page?);
    }
    Ok(all)
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    Put {
        table: Table,
        key: Bytes,
        value: Bytes,
    },
    Delete {
        table: Table,
        key: Bytes,
    },
}

impl Write {
    pub fn table(&self) -> Table {
        match self {
            Write::Put { table, .. } | Write::Delete { table, .. } => *table,
        }
    }

    pub fn key(&self) -> &Bytes {
        match self {
            Write::Put { key, .. } | Write::Delete { key, .. } => key,
        }
    }
}

/// Changes that become visible together, in order; the last change of a key wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    pub writes: Vec<Write>,
}

impl Batch {
    pub fn put(&mut self, table: Table, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.writes.push(Write::Put {
            table,
            key: key.into(),
            value: value.into(),
        });
    }

    pub fn delete(&mut self, table: Table, key: impl Into<Bytes>) {
        self.writes.push(Write::Delete {
            table,
            key: key.into(),
        });
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }
}

/// The existing pairs that a batch deleted: their number, and the bytes of their keys and values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Removed {
    pub pairs: u64,
    pub bytes: u64,
}

impl Removed {
    pub fn add(&mut self, key: &[u8], value_bytes: usize) {
        self.pairs += 1;
        self.bytes += (key.len() + value_bytes) as u64;
    }
}

/// An ordered byte store with all tables in one key space. A commit is atomic; only a flush makes it durable.
///
/// Engines treat values as opaque bytes. The write buffer adds and verifies the checksums.
pub trait Engine: View + Send + Sync + 'static {
    /// The location of the engine's files, for messages.
    fn path(&self) -> &Path;

    /// Applies all writes of `batch`, or none. Concurrent readers may see only some of them. Returns what the
    /// deletions removed.
    fn commit(&self, batch: &Batch) -> Result<Removed>;

    /// Returns once every earlier commit would survive a power loss. Nothing else makes a commit durable. Only the
    /// committing thread may call this, because several commits can form one atomic change.
    fn flush(&self) -> Result<()>;

    /// Returns the bytes on disk, live and garbage.
    fn size(&self) -> Result<u64>;

    /// Returns unused space to the file system. Commits may block meanwhile, reads do not.
    fn compact(&self) -> Result<()>;
}

impl<V: View + ?Sized> View for Arc<V> {
    fn note_damage(&self, fault: &Fault) {
        (**self).note_damage(fault);
    }

    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        (**self).get(table, key)
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        budget: Budget,
    ) -> Result<Vec<Pair>> {
        (**self).scan_page(table, from, to, budget)
    }
}

impl<E: Engine + ?Sized> Engine for Arc<E> {
    fn path(&self) -> &Path {
        (**self).path()
    }

    fn commit(&self, batch: &Batch) -> Result<Removed> {
        (**self).commit(batch)
    }

    fn flush(&self) -> Result<()> {
        (**self).flush()
    }

    fn size(&self) -> Result<u64> {
        (**self).size()
    }

    fn compact(&self) -> Result<()> {
        (**self).compact()
    }
}
