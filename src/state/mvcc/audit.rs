//! Compares the stored records with the index. This runs in the background, because startup reads few records.
//!
//! In a range of revisions, each record must be a version in the index, and their number must match the count. A record
//! that is missing, unknown to the index, or fails its checksum is damage.

use kv_base::tables::View;
use kv_base::{Fault, tables};

use super::Store;
use super::compact::Sizes;
use super::pin::Pin;
use super::record::{Pages, Record};

/// The maximum number of records in one audit, unless a single block of 1024 revisions has more. The limit exists
/// because compaction waits for a running audit.
const MAX_RECORDS: u64 = 16_384;

/// A running comparison of the stored records with the index. Call [`read`](Audit::read), without the store's lock, and
/// [`feed`](Audit::feed) in turns.
pub struct Audit {
    from: i64,
    to: i64,
    expected: u64,
    found: u64,
    pages: Pages,
    page: Option<Vec<Record>>,
    _pause: Pin,
}

/// The result of [`Audit::start`].
pub enum Next {
    OpenSpan(Audit),
    /// A compaction is still deleting records; try again later.
    Later,
    /// All records were audited.
    Done,
}

impl Audit {
    /// Starts an audit of the records from revision `from` on. Returns `Done` if `from` is after `last`.
    pub fn start(store: &Store, from: i64, last: i64) -> Next {
        if from > last {
            return Next::Done;
        }
        if store.compactor.is_behind() {
            return Next::Later;
        }
        let first = Sizes::number(from);
        let (mut expected, mut end) = (0, None);
        for (number, block) in store.sizes.blocks(first, usize::MAX) {
            if expected > 0 && expected + block.records > MAX_RECORDS {
                break;
            }
            expected += block.records;
            end = Some(number);
        }
        let Some(end) = end else {
            return Next::Done;
        };
        let (from, _) = Sizes::revisions(first);
        let (_, to) = Sizes::revisions(end);
        let to = to.min(store.revision);
        Next::OpenSpan(Audit {
            from,
            to,
            expected,
            found: 0,
            pages: Pages::new(from, to),
            page: Some(Vec::new()),
            _pause: store.compactor.pause(),
        })
    }

    /// Reads the next page of records from the tables.
    pub fn read(&mut self, view: &dyn View) -> tables::Result<()> {
        self.page = self.pages.read(view)?;
        Ok(())
    }

    /// Compares the records that [`Audit::read`] has read with the index. After the last page of records, returns the
    /// revision at which the next audit begins.
    pub fn feed(&mut self, store: &Store) -> tables::Result<Option<i64>> {
        let Some(page) = self.page.take() else {
            return if self.found == self.expected {
                Ok(Some(self.to + 1))
            } else {
                Err(self.damaged(format!(
                    "found {} records, expected {}",
                    self.found, self.expected
                )))
            };
        };
        for record in page {
            let (key, at) = (&record.kv.key, record.at);
            if !store.index.holds(key, at) && !store.compactor.held.contains(&at) {
                return Err(self.damaged(format!(
                    "the record of revision {}.{} is not in the index",
                    at.main, at.sub
                )));
            }
            self.found += 1;
        }
        Ok(None)
    }

    fn damaged(&self, reason: String) -> Fault {
        let place = format!("the records of revisions {} to {}", self.from, self.to);
        Fault::damaged(place, reason)
    }
}
