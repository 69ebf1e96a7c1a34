//! Reads that run to completion in one call, for the tests of this crate.

use kv_api::error::Error;
use kv_api::etcdserverpb::{
    RangeResponse, RangeStreamResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use kv_interfaces::tables::{Memory, View};
use prost::Message;

use crate::mvcc::txn::Fill;
use crate::mvcc::{Chunks, RangeScan, Store, Stored, Values, txn};

/// Loads the values on which a command depends.
pub(crate) fn load_values(
    store: &Store,
    tables: &Memory,
    stored: &[Stored<'_>],
) -> Result<Values, Error> {
    let mut values = store.values(stored).load(tables);
    match values.take_error() {
        Some(refusal) => Err(refusal),
        None => Ok(values),
    }
}

/// Executes a read-only transaction to completion.
pub(crate) fn read_txn(
    store: &Store,
    tables: &Memory,
    request: &TxnRequest,
) -> Result<TxnResponse, Error> {
    let mut values = store.values(&txn::stored(request)).load(tables);
    let mut succeeded = true;
    for compare in &request.compare {
        succeeded = succeeded && store.compare(compare, &mut values)?;
    }
    let begun = store.read_txn(request, succeeded, values)?;
    let (mut response, ranges) = begun.expect("the same store");
    response.fill(&mut read_ranges(store, tables, ranges)?.into_iter());
    Ok(response)
}

/// Executes range scans to completion.
pub(crate) fn read_ranges(
    store: &Store,
    tables: &Memory,
    ranges: Vec<RangeScan>,
) -> Result<Vec<RangeResponse>, Error> {
    let read = |mut range: RangeScan| {
        while range.step(store)? {}
        Ok(range.finish(tables)?.into_response())
    };
    ranges.into_iter().map(read).collect()
}

/// Encodes the next chunk of a range stream and returns it decoded.
pub(crate) fn next_chunk(chunks: &mut Chunks, view: &dyn View) -> Result<RangeResponse, Error> {
    let header = ResponseHeader {
        revision: chunks.began_at(),
        ..ResponseHeader::default()
    };
    let encoded = chunks.encode(view, &header)?;
    let message = RangeStreamResponse::decode(encoded.message());
    let message = message.expect("a message");
    Ok(message.range_response.expect("a response"))
}
