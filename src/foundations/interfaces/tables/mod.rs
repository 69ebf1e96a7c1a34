//! The interface between the state machine and storage: tables of ordered bytes, views that read them, and batches
//! that change them.

mod memory;

use bytes::Bytes;

pub use self::memory::Memory;
use crate::Fault;

pub type Result<T> = std::result::Result<T, Fault>;

/// A key and its value.
pub type Pair = (Bytes, Bytes);

/// The tables of a member. The tag identifies the table in files.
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
    /// The tree of etcd's v2 API, and its recent events.
    V2 = b'2',
}

impl Table {
    pub const ALL: [Table; 8] = [
        Table::Meta,
        Table::Revisions,
        Table::Leases,
        Table::Members,
        Table::Alarms,
        Table::Users,
        Table::Roles,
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
            Table::V2 => 7,
        }
    }
}

/// Limits for a scan. The scan ends with the pair that reaches either limit.
#[derive(Clone, Copy, Debug)]
pub struct ScanLimit {
    pub pairs: usize,
    /// The limit on the total length of the returned keys and values, in bytes.
    pub bytes: usize,
}

impl ScanLimit {
    pub fn is_spent(self) -> bool {
        self.pairs == 0 || self.bytes == 0
    }

    /// Subtracts one key-value pair and its bytes from what the scan may still read.
    pub fn spend(&mut self, key: &[u8], value: &[u8]) {
        self.pairs = self.pairs.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(key.len() + value.len());
    }

    /// Takes sorted `pairs` until this budget is used up, or the key `to` is reached.
    pub fn take(mut self, pairs: impl Iterator<Item = Pair>, to: Option<&[u8]>) -> Vec<Pair> {
        let wanted = pairs.take_while(|(key, value)| {
            let is_wanted = !self.is_spent() && to.is_none_or(|to| key < to);
            self.spend(key, value);
            is_wanted
        });
        wanted.collect()
    }

    /// The key at which to continue if a scan that returned `pairs` used up this budget, so more pairs may follow.
    pub fn next_after(mut self, pairs: &[Pair]) -> Option<Vec<u8>> {
        for (key, value) in pairs {
            self.spend(key, value);
        }
        let (last, _) = pairs.last().filter(|_| self.is_spent())?;
        Some([&last[..], &[0]].concat())
    }
}

/// Returns the record with a key in [`Table::Revisions`], if any.
pub type Records<'a> = Box<dyn FnMut(&[u8]) -> Result<Option<Bytes>> + 'a>;

/// Read access to the tables. Not a snapshot: later commits are visible.
pub trait View {
    /// Returns the value stored under `key`, if any.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        let found = self.scan(table, key, Some(&[key, &[0]].concat()), 1)?;
        Ok(found.into_iter().next().map(|(_, value)| value))
    }

    /// Returns the first pairs of `[from, to)` in byte order; `to: None` is the end of the table. If they do not use up
    /// the budget, the range has no more pairs.
    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        budget: ScanLimit,
    ) -> Result<Vec<Pair>>;

    /// Returns a function that is faster than [`View::get`] for neighbouring records. It may miss a later deletion.
    fn records(&self) -> Records<'_> {
        Box::new(|key| self.get(Table::Revisions, key))
    }

    /// Returns the first stored record from the key `from` on, even if it is damaged. `None` if this view cannot.
    fn unverified_record(&self, _from: &[u8]) -> Result<Option<Pair>> {
        Ok(None)
    }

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
        let budget = ScanLimit {
            pairs: limit,
            bytes: usize::MAX,
        };
        self.scan_page(table, from, to, budget)
    }
}

/// Iterates over a table that may be large, one page at a time. Ends after the first error.
pub fn pages(view: &dyn View, table: Table) -> impl Iterator<Item = Result<Vec<Pair>>> {
    const PAGE: ScanLimit = ScanLimit {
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
