//! Transactions: comparisons that select one of two branches. They can be nested, and create one revision at most.
//!
//! The branches are chosen, and all their operations checked, on the state before the transaction. Only then does the
//! first change happen, and nothing fails after it.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::response_op::Response;
use kv_api::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use kv_api::kvpb::Origin;
use kv_api::mvccpb::KeyValue;
use kv_api::txn::MAX_DEPTH;
use kv_api::{KeyRange, KeyRanges, first_within};
use kv_interfaces::tables::Batch;
use kv_metrics as metrics;

use super::index::Version;
use super::range::{RangeScan, header};
use super::store::{Change, Leases, check_delete, check_put};
use super::values::{Stored, Values};
use super::{Revision, Store, put_cost, range};

/// The highest sum of [`weight`]s in a log entry. Starting that many ranges locks the state machine for 2 ms.
pub const ENTRY_WEIGHT: usize = 1024;

/// The cost of one stored value that a transaction needs in memory, in the units of [`weight`], where one range read
/// costs 1. A value costs more because it can be as long as a request.
const VALUE_WEIGHT: usize = 8;

/// The cost of comparing a range. Even an empty range costs this much, because queued writes can fill it before the
/// transaction is applied.
const RANGE_WEIGHT: usize = 32;

/// Validates a transaction without reading the store: its sizes, its keys, and that no key is written twice.
pub fn check(request: &TxnRequest, max_ops: usize) -> Result<(), ApiError> {
    check_ops(request, max_ops, 0)?;
    check_writes(&request.success)?;
    check_writes(&request.failure)?;
    Ok(())
}

/// Checks the number and depth of operations. The limit on their number applies to the sum over the levels of nesting.
/// The depth is limited because a deeper transaction could not be decoded from the log.
fn check_ops(request: &TxnRequest, max_ops: usize, depth: usize) -> Result<(), ApiError> {
    if depth > MAX_DEPTH {
        return Err(ApiError::TooManyOps);
    }

    let lists = [
        request.compare.len(),
        request.success.len(),
        request.failure.len(),
    ];
    let most = lists.into_iter().max().unwrap_or(0);
    let left = max_ops.checked_sub(most).ok_or(ApiError::TooManyOps)?;

    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(ApiError::EmptyKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(request)) => range::check(request)?,
            Some(Request::RequestPut(request)) => check_put(request)?,
            Some(Request::RequestDeleteRange(request)) => check_delete(request)?,
            Some(Request::RequestTxn(request)) => check_ops(request, left, depth + 1)?,
            // etcd returns this error for an empty operation.
            None => return Err(ApiError::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that one list of operations puts and deletes, including its nested transactions.
#[derive(Default)]
struct Written<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: KeyRanges,
}

impl<'a> Written<'a> {
    fn put(&mut self, key: &'a [u8]) -> Result<(), ApiError> {
        if self.deletes.contains(key) || !self.puts.insert(key) {
            Err(ApiError::DuplicateKey)
        } else {
            Ok(())
        }
    }
}

/// Rejects a list in which one key is put twice, or put and deleted.
///
/// The two branches of a nested transaction exclude each other, so they may put the same key. A nested put is checked
/// against earlier nested writes and this list's own operations. It is not checked against deletions in later nested
/// transactions, which simply run after it.
fn check_writes(ops: &[RequestOp]) -> Result<Written<'_>, ApiError> {
    let mut written = Written::default();
    for op in ops {
        // As in etcd, a deletion with `range_end` `"\0"` conflicts with no put: etcd compares it like any other
        // interval, and that interval is empty. etcd's clients depend on this.
        if let Some(Request::RequestDeleteRange(delete)) = &op.request
            && delete.range_end != [0]
        {
            let range = KeyRange::new(&delete.key, &delete.range_end);
            written.deletes.add(range);
        }
    }

    for op in ops {
        if let Some(Request::RequestTxn(txn)) = &op.request {
            let success = check_writes(&txn.success)?;
            let failure = check_writes(&txn.failure)?;
            for key in success.puts.union(&failure.puts) {
                written.put(key)?;
            }
            written.deletes.join(success.deletes);
            written.deletes.join(failure.deletes);
        }
    }

    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request {
            written.put(&put.key)?;
        }
    }

    Ok(written)
}

fn branches(request: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    request.success.iter().chain(&request.failure)
}

/// Returns true if the transaction can be answered without the log. Always false if it contains a nested transaction.
pub fn is_read_only(request: &TxnRequest) -> bool {
    branches(request).all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Returns true if the transaction or a nested one contains a deletion that `matches`.
pub fn has_deletion(request: &TxnRequest, matches: fn(&DeleteRangeRequest) -> bool) -> bool {
    branches(request).any(|op| match &op.request {
        Some(Request::RequestDeleteRange(deletion)) => matches(deletion),
        Some(Request::RequestTxn(txn)) => has_deletion(txn, matches),
        _ => false,
    })
}

/// Returns true if a read-only transaction may be served from local state: all its ranges must be serializable. A
/// transaction without ranges is linearizable.
pub fn is_serializable(request: &TxnRequest) -> bool {
    let serializable = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => range.serializable,
        _ => false,
    };
    branches(request).next().is_some() && branches(request).all(serializable)
}

/// The bytes that a transaction may add: those of its more expensive branch.
pub fn cost(request: &TxnRequest) -> u64 {
    sum_puts(request, put_cost)
}

/// Sums `each` over the puts of each branch, and returns the higher sum.
pub fn sum_puts(request: &TxnRequest, each: impl Fn(&PutRequest) -> u64 + Copy) -> u64 {
    let sum = |ops: &[RequestOp]| -> u64 {
        ops.iter()
            .map(|op| match &op.request {
                Some(Request::RequestPut(put)) => each(put),
                Some(Request::RequestTxn(txn)) => sum_puts(txn, each),
                _ => 0,
            })
            .sum()
    };
    sum(&request.success).max(sum(&request.failure))
}

/// Estimates the work of a transaction from its range reads and the stored values that it needs. The transactions in
/// one log entry may total [`ENTRY_WEIGHT`].
pub(crate) fn weight(request: &TxnRequest) -> usize {
    let compare = |compare: &Compare| match compare.range_end[..] {
        [] => Stored::by_compare(compare).map_or(0, |_| VALUE_WEIGHT),
        _ => RANGE_WEIGHT,
    };
    let ops = branches(request).map(|op| match &op.request {
        Some(Request::RequestPut(put)) => put_weight(put),
        Some(Request::RequestTxn(txn)) => weight(txn),
        _ => 1,
    });
    request.compare.iter().map(compare).chain(ops).sum()
}

/// Estimates the work of a put that reads its key's previous value, in the units of [`weight`]. Any other put costs 0.
pub(crate) fn put_weight(request: &PutRequest) -> usize {
    usize::from(request.prev_kv) + Stored::by_put(request).map_or(0, |_| VALUE_WEIGHT)
}

/// Returns the parts of a transaction that need stored values. Includes all branches, because an earlier command of the
/// same log entry may change which branches are taken.
pub fn stored(request: &TxnRequest) -> Vec<Stored<'_>> {
    let compared = request.compare.iter().filter_map(Stored::by_compare);
    let mut parts: Vec<_> = compared.collect();
    for op in branches(request) {
        match &op.request {
            Some(Request::RequestPut(put)) => parts.extend(Stored::by_put(put)),
            Some(Request::RequestTxn(txn)) => parts.extend(stored(txn)),
            _ => {}
        }
    }
    parts
}

/// A response that still has placeholders for the results of its range reads: see [`Store::take_ranges`]. The
/// placeholder for previous values is a default `KeyValue`.
pub trait Fill {
    /// Replaces the placeholders in this response with the results of its range reads, in order.
    fn fill(&mut self, found: &mut dyn Iterator<Item = RangeResponse>);
}

impl Fill for PutResponse {
    fn fill(&mut self, found: &mut dyn Iterator<Item = RangeResponse>) {
        if self.prev_kv.is_some() {
            self.prev_kv = found.next().and_then(|mut found| found.kvs.pop());
        }
    }
}

impl Fill for DeleteRangeResponse {
    fn fill(&mut self, found: &mut dyn Iterator<Item = RangeResponse>) {
        if !self.prev_kvs.is_empty() {
            self.prev_kvs = found.next().unwrap_or_default().kvs;
        }
    }
}

impl Fill for TxnResponse {
    fn fill(&mut self, found: &mut dyn Iterator<Item = RangeResponse>) {
        for op in self.responses.iter_mut().flat_map(|op| &mut op.response) {
            match op {
                Response::ResponseRange(range) => *range = found.next().unwrap_or_default(),
                Response::ResponsePut(put) => put.fill(found),
                Response::ResponseDeleteRange(delete) => delete.fill(found),
                Response::ResponseTxn(txn) => txn.fill(found),
            }
        }
    }
}

/// The branch that a transaction takes, and the branches of the transactions nested in it.
struct Path {
    succeeded: bool,
    nested: Vec<Path>,
}

/// Finds the branches that a transaction takes, and checks whether the operations there can run.
struct Decision<'a> {
    store: &'a Store,
    leases: &'a Leases<'a>,
    values: Option<&'a Values>,
    /// The key ranges that the transaction's earlier operations will delete, and the keys in those ranges that they
    /// will put again.
    deleted: KeyRanges,
    restored: BTreeSet<&'a [u8]>,
}

impl<'a> Decision<'a> {
    fn path(&mut self, request: &'a TxnRequest) -> Result<Path, ApiError> {
        let holds = |compare| self.store.holds(compare, self.store.revision, self.values);
        let succeeded = request.compare.iter().all(holds);

        let mut nested = Vec::new();
        for op in branch(request, succeeded) {
            match &op.request {
                Some(Request::RequestRange(range)) => self.store.may_read(range)?,
                Some(Request::RequestPut(put)) => self.check_put(put)?,
                Some(Request::RequestDeleteRange(delete)) => {
                    self.delete(KeyRange::new(&delete.key, &delete.range_end));
                }
                Some(Request::RequestTxn(request)) => nested.push(self.path(request)?),
                None => return Err(ApiError::KeyNotFound),
            }
        }
        Ok(Path { succeeded, nested })
    }

    fn check_put(&mut self, request: &'a PutRequest) -> Result<(), ApiError> {
        self.store.may_put(request, self.leases)?;
        if self.deleted.contains(&request.key) {
            let is_missing = self.restored.insert(&request.key);
            // An earlier operation of this transaction has deleted the key. etcd does not check this, and crashes.
            let needs_previous = request.ignore_value || request.ignore_lease;
            if is_missing && needs_previous {
                return Err(ApiError::KeyNotFound);
            }
        }
        Ok(())
    }

    fn delete(&mut self, range: KeyRange) {
        if range.is_empty() {
            return;
        }

        while let Some(key) = first_within(&self.restored, &range.start, &range.end) {
            self.restored.remove(key);
        }
        self.deleted.add(range);
    }
}

/// Returns the key ranges that any branch of a transaction deletes.
fn deleted_ranges(request: &TxnRequest) -> KeyRanges {
    let mut ranges = KeyRanges::default();
    for op in branches(request) {
        match &op.request {
            Some(Request::RequestDeleteRange(delete)) => {
                ranges.add(KeyRange::new(&delete.key, &delete.range_end));
            }
            Some(Request::RequestTxn(txn)) => ranges.join(deleted_ranges(txn)),
            _ => {}
        }
    }
    ranges
}

fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded {
        &request.success
    } else {
        &request.failure
    }
}

impl Store {
    /// Runs a transaction that has passed [`check`].
    pub fn txn(
        &mut self,
        batch: &mut Batch,
        request: &TxnRequest,
        leases: &Leases<'_>,
        origin: &Origin,
        values: Option<&Values>,
    ) -> Result<TxnResponse, ApiError> {
        let mut decision = Decision {
            store: self,
            leases,
            values,
            deleted: KeyRanges::default(),
            restored: BTreeSet::new(),
        };
        let path = decision.path(request)?;

        let revision_before = self.revision;
        let writes_before = batch.writes.len();
        let mut change = self.begin(origin);
        let mut response = self.change(batch, &mut change, request, &path, values);
        metrics::TXNS.inc_by(u64::from(response.responses.len() > 1));
        self.commit(change);

        assert_eq!(
            self.revision - revision_before,
            i64::from(batch.writes.len() > writes_before),
            "a transaction takes one revision if it writes, and otherwise none"
        );
        response.header = header(self.revision());
        Ok(response)
    }

    /// The number of keys in the ranges that a transaction would compare now, in all branches.
    pub fn compared_keys(&self, request: &TxnRequest) -> u64 {
        let keys = |Compare { key, range_end, .. }: &Compare| match range_end[..] {
            [] => 0,
            _ => self
                .index
                .count(&KeyRange::new(key, range_end), self.revision),
        };
        let nested = branches(request).map(|op| match &op.request {
            Some(Request::RequestTxn(txn)) => self.compared_keys(txn),
            _ => 0,
        });
        request.compare.iter().map(keys).chain(nested).sum()
    }

    /// Returns the memory in bytes that a deletion would take now.
    pub fn deletion_bytes(&self, request: &DeleteRangeRequest) -> usize {
        if request.range_end.is_empty() {
            return super::deletion_bytes(request.key.len());
        }
        self.index
            .deletion_bytes(&KeyRange::new(&request.key, &request.range_end))
    }

    /// Returns the memory in bytes that the deletions in all branches of a transaction would take now.
    pub fn txn_deletion_bytes(&self, request: &TxnRequest) -> usize {
        let ranges = deleted_ranges(request).into_ranges();
        ranges.map(|range| self.index.deletion_bytes(&range)).sum()
    }

    /// Evaluates one comparison of a read-only transaction at the revision of `values`. Fails with `Compacted` if a
    /// snapshot has replaced the store since then.
    pub fn compare(&self, compare: &Compare, values: &mut Values) -> Result<bool, Error> {
        if values.pin.is_void() {
            return Err(ApiError::Compacted.into());
        }
        match values.take_error() {
            Some(refusal) => Err(refusal),
            None => Ok(self.holds(compare, values.revision, Some(values))),
        }
    }

    /// Begins the branch of a read-only transaction at the revision of `values`. The response still lacks the results
    /// of its ranges. Returns `None` if a snapshot has replaced the store since then.
    pub fn read_txn(
        &self,
        request: &TxnRequest,
        succeeded: bool,
        values: Values,
    ) -> Result<Option<(TxnResponse, Vec<RangeScan>)>, Error> {
        if values.pin.is_void() {
            return Ok(None);
        }

        let revision = values.revision;
        let mut ranges = Vec::new();
        let mut responses = Vec::new();
        let mut copied = 0;
        for op in branch(request, succeeded) {
            let Some(Request::RequestRange(range)) = &op.request else {
                return Err(ApiError::KeyNotFound.into());
            };
            self.may_read(range)?;
            let scan =
                RangeScan::start_before(self, range, Revision::after(revision), copied, true)?;
            copied += scan.bytes();
            ranges.push(scan);
            responses.push(ResponseOp {
                response: Some(Response::ResponseRange(RangeResponse::default())),
            });
        }

        metrics::TXNS.inc_by(u64::from(ranges.len() > 1));
        let response = TxnResponse {
            header: header(revision),
            succeeded,
            responses,
        };
        Ok(Some((response, ranges)))
    }

    /// Returns true if every key in the range of `compare` satisfies it at `revision`.
    fn holds(&self, compare: &Compare, revision: i64, values: Option<&Values>) -> bool {
        let range = KeyRange::new(&compare.key, &compare.range_end);
        let is_stored = Stored::by_compare(compare).is_some();

        let mut holds = None;
        let mut visit = |key: &[u8], version: Version, _| {
            let kv = if is_stored {
                self.value(values, key, version.modified)
            } else {
                KeyValue {
                    create_revision: version.created,
                    mod_revision: version.modified.main,
                    version: version.version,
                    ..KeyValue::default()
                }
            };
            if *holds.insert(satisfies(&kv, compare)) {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        self.index.walk(&range, revision, &mut visit);

        // A missing key has no value, so it does not even satisfy "not equal".
        holds.unwrap_or_else(|| {
            compare.target != CompareTarget::Value as i32
                && satisfies(&KeyValue::default(), compare)
        })
    }

    /// Runs the operations on `path`. They are already checked, so nothing fails, and nothing is read from disk.
    fn change(
        &mut self,
        batch: &mut Batch,
        change: &mut Change,
        request: &TxnRequest,
        path: &Path,
        values: Option<&Values>,
    ) -> TxnResponse {
        let mut nested = path.nested.iter();
        let mut run = |op: &RequestOp| match &op.request {
            Some(Request::RequestRange(request)) => {
                self.read_later(change, request);
                Response::ResponseRange(RangeResponse::default())
            }
            Some(Request::RequestPut(request)) => {
                Response::ResponsePut(self.apply_put(batch, change, request, values))
            }
            Some(Request::RequestDeleteRange(request)) => {
                Response::ResponseDeleteRange(self.apply_delete(batch, change, request))
            }
            Some(Request::RequestTxn(request)) => {
                let path = nested.next().expect("a path for each nested transaction");
                Response::ResponseTxn(self.change(batch, change, request, path, values))
            }
            None => unreachable!("it was refused before the first change"),
        };

        let responses = branch(request, path.succeeded).iter().map(|op| ResponseOp {
            response: Some(run(op)),
        });
        let responses = responses.collect();
        assert!(
            nested.next().is_none(),
            "every nested transaction that was checked has run"
        );

        TxnResponse {
            responses,
            // Nested transactions have empty headers. The outermost header is filled in at the end.
            header: Some(ResponseHeader::default()),
            succeeded: path.succeeded,
        }
    }

    /// Checks the revision of a range. Unlike a separate Range, one in a transaction fails for a negative revision.
    fn may_read(&self, request: &RangeRequest) -> Result<(), ApiError> {
        match request.revision {
            0 => Ok(()),
            revision if revision > self.revision() => Err(ApiError::FutureRev),
            revision if revision < self.compacted() => Err(ApiError::Compacted),
            _ => Ok(()),
        }
    }
}

/// Returns true if `kv` satisfies the comparison. An operand of another kind than the target counts as zero. An unknown
/// target compares equal, and an unknown operator is always satisfied.
fn satisfies(kv: &KeyValue, compare: &Compare) -> bool {
    use TargetUnion as Operand;
    let target = CompareTarget::try_from(compare.target).ok();
    let operand = compare.target_union.as_ref();
    let order = match (target, operand) {
        (None, _) => Ordering::Equal,
        (Some(CompareTarget::Value), Some(Operand::Value(value))) => kv.value[..].cmp(value),
        (Some(CompareTarget::Value), _) => kv.value[..].cmp(&[]),
        (Some(CompareTarget::Version), Some(Operand::Version(n))) => kv.version.cmp(n),
        (Some(CompareTarget::Version), _) => kv.version.cmp(&0),
        (Some(CompareTarget::Create), Some(Operand::CreateRevision(n))) => {
            kv.create_revision.cmp(n)
        }
        (Some(CompareTarget::Create), _) => kv.create_revision.cmp(&0),
        (Some(CompareTarget::Mod), Some(Operand::ModRevision(n))) => kv.mod_revision.cmp(n),
        (Some(CompareTarget::Mod), _) => kv.mod_revision.cmp(&0),
        (Some(CompareTarget::Lease), Some(Operand::Lease(n))) => kv.lease.cmp(n),
        (Some(CompareTarget::Lease), _) => kv.lease.cmp(&0),
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests;
