//! Range responses that are sorted by version, revision or value, or by descending key.

use std::cmp::Ordering;

use bytes::Bytes;
use kv_api::etcdserverpb::RangeRequest;
use kv_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_interfaces::tables;
use kv_interfaces::tables::View;

use super::index::Version;
use super::page::Page;
use super::{Revision, record};

/// An upper bound for the encoded size of a row without its key and value.
const ROW_BYTES: usize = 64;

#[derive(Clone, Copy)]
pub(super) struct Sort {
    target: SortTarget,
    descending: bool,
}

impl Sort {
    /// Returns the requested order. `None` means ascending keys, the order of the index. A sort target without a sort
    /// order is ascending.
    pub(crate) fn of(request: &RangeRequest) -> Option<Sort> {
        let sort = Sort {
            target: request.sort_target(),
            descending: request.sort_order() == SortOrder::Descend,
        };
        (sort.descending || sort.target != SortTarget::Key).then_some(sort)
    }

    pub(crate) fn is_by_value(self) -> bool {
        self.target == SortTarget::Value
    }

    fn compare(self, left: &Row, right: &Row) -> Ordering {
        let (a, b) = (&left.version, &right.version);
        let order = match self.target {
            SortTarget::Key => left.key.cmp(&right.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.created.cmp(&b.created),
            SortTarget::Mod => a.modified.main.cmp(&b.modified.main),
            SortTarget::Value => left.value.cmp(&right.value),
        };
        if self.descending {
            order.reverse()
        } else {
            order
        }
    }
}

#[derive(Clone)]
struct Row {
    key: Box<[u8]>,
    version: Version,
    lease: i64,
    value: Bytes,
    /// True if the key's lease ID and value are still to be loaded from disk.
    missing: bool,
}

#[derive(Clone, Default)]
pub(super) struct Rows {
    rows: Vec<Row>,
    bytes: usize,
    missing: usize,
}

impl Rows {
    /// Adds a key to be sorted. `found` has its cached lease ID and value. If it is `None`, they are loaded from disk
    /// later.
    pub(crate) fn push(&mut self, key: &[u8], version: Version, found: Option<(i64, &[u8])>) {
        let (lease, value) = found.unwrap_or_default();
        self.bytes += key.len() + value.len();
        self.missing += usize::from(found.is_none());
        self.rows.push(Row {
            key: key.into(),
            version,
            lease,
            value: Bytes::copy_from_slice(value),
            missing: found.is_none(),
        });
    }

    /// Reserves memory for `keys` keys, so that the list is not copied while the store is locked.
    pub(crate) fn expect(&mut self, keys: usize) {
        // Ignore a failed reservation: the list grows on demand.
        let _ = self.rows.try_reserve_exact(keys.saturating_sub(self.len()));
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    /// Bytes of the keys and cached values.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of values that are not loaded yet.
    pub(crate) fn missing(&self) -> usize {
        self.missing
    }

    /// Returns the first `limit` keys in the requested order. The sort is stable. Loading of values stops after
    /// `longest` bytes, or when `admit` rejects the bytes loaded so far.
    pub(crate) fn into_page(
        mut self,
        sort: Sort,
        limit: usize,
        longest: usize,
        admit: &mut dyn FnMut(usize) -> bool,
        view: &dyn View,
        keys_only: bool,
    ) -> tables::Result<Page> {
        if sort.is_by_value() {
            // All values are needed for sorting, even if the response has few or none of them.
            let all_shown = limit >= self.rows.len() && !keys_only;
            let enough = if all_shown { longest } else { usize::MAX };
            self.load(enough, admit, true, view)?;
        }

        self.rows.sort_by(|left, right| sort.compare(left, right));
        self.rows.truncate(limit);
        self.load(longest, admit, !keys_only, view)?;

        let shown = |row: &Row| row.key.len() + usize::from(!keys_only) * row.value.len();
        let bytes = self.rows.iter().map(|row| shown(row) + ROW_BYTES).sum();
        let mut page = Page::default();
        for row in self.rows {
            let value = if keys_only { &[] } else { &row.value[..] };
            let found = (!row.missing).then_some((row.lease, value));
            page.push(&row.key, row.version, found);
            if page.len() == 1 {
                page.reserve(bytes);
            }
        }
        Ok(page)
    }

    /// Loads the missing leases, and the values if `values` is set, in revision order. Stops after more than `enough`
    /// bytes.
    fn load(
        &mut self,
        enough: usize,
        admit: &mut dyn FnMut(usize) -> bool,
        values: bool,
        view: &dyn View,
    ) -> tables::Result<()> {
        let rows = self.rows.iter().enumerate();
        let missing = rows.filter(|(_, row)| row.missing);
        let mut missing: Vec<(Revision, usize)> = missing
            .map(|(at, row)| (row.version.modified, at))
            .collect();
        missing.sort_unstable();

        let held = self.rows.iter().map(|row| row.key.len() + row.value.len());
        let mut held: usize = held.sum();
        let cached = held;
        for (revision, at) in missing {
            if held > enough || !admit(held - cached) {
                break;
            }

            let kv = record::load_kv(view, revision)?;
            let row = &mut self.rows[at];
            row.lease = kv.lease;
            row.missing = false;
            if values {
                held += kv.value.len();
                row.value = kv.value;
            }
        }

        // Report the last value to `admit` too. The result is ignored here, because the caller records a rejection.
        admit(held - cached);
        Ok(())
    }
}
