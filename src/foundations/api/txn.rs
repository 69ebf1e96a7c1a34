//! Hand-written protobuf code for `TxnRequest` and `TxnResponse`, which can nest.
//!
//! Code that prost generates decodes at most 100 levels of nested messages of any type. A transaction that a client may
//! send could then exceed the limit once it is wrapped in a log entry. This code counts only nested transactions,
//! from the outermost one. So a transaction that decodes once also decodes inside any other message.

use std::ops::RangeInclusive;

use bytes::{Buf, BufMut};
use prost::encoding::{
    DecodeContext, WireType, check_wire_type, decode_key, merge_loop, message, skip_field,
};
use prost::{DecodeError, Message, encoding};

use super::etcdserverpb::request_op::Request;
use super::etcdserverpb::response_op::Response;
use super::etcdserverpb::{Compare, RequestOp, ResponseHeader, ResponseOp};

/// Maximum nesting depth of transactions, not counting the outermost one. It matches what etcd accepts by default.
pub const MAX_DEPTH: usize = 128;

/// The text of the decode error for transactions that have too many operations, or are nested deeper than [`MAX_DEPTH`].
pub const TOO_MANY: &str = "too many operations or nested transactions";

#[derive(Clone, Debug, Default, PartialEq)]
pub struct TxnRequest {
    pub compare: Vec<Compare>,
    pub success: Vec<RequestOp>,
    pub failure: Vec<RequestOp>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct TxnResponse {
    pub header: Option<ResponseHeader>,
    pub succeeded: bool,
    pub responses: Vec<ResponseOp>,
}

impl TxnRequest {
    /// Returns the memory in bytes of all comparisons and operations, including nested ones, without keys and values.
    pub fn allocated_bytes(&self) -> usize {
        let operations = self.success.iter().chain(&self.failure);
        let nested = operations.map(|operation| match &operation.request {
            Some(Request::RequestTxn(txn)) => txn.allocated_bytes(),
            _ => 0,
        });
        self.compare.capacity() * size_of::<Compare>()
            + (self.success.capacity() + self.failure.capacity()) * size_of::<RequestOp>()
            + nested.sum::<usize>()
    }
}

impl Message for TxnRequest {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        message::encode_repeated(1, &self.compare, buf);
        message::encode_repeated(2, &self.success, buf);
        message::encode_repeated(3, &self.failure, buf);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        _: DecodeContext,
    ) -> Result<(), DecodeError> {
        merge(self, 0, tag, wire_type, buf)
    }

    fn encoded_len(&self) -> usize {
        message::encoded_len_repeated(1, &self.compare)
            + message::encoded_len_repeated(2, &self.success)
            + message::encoded_len_repeated(3, &self.failure)
    }

    fn clear(&mut self) {
        *self = TxnRequest::default();
    }
}

impl Message for TxnResponse {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        if let Some(header) = &self.header {
            message::encode(1, header, buf);
        }
        if self.succeeded {
            encoding::bool::encode(2, &self.succeeded, buf);
        }
        message::encode_repeated(3, &self.responses, buf);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        _: DecodeContext,
    ) -> Result<(), DecodeError> {
        merge(self, 0, tag, wire_type, buf)
    }

    fn encoded_len(&self) -> usize {
        let header = self.header.as_ref();
        header.map_or(0, |header| message::encoded_len(1, header))
            + if self.succeeded { 2 } else { 0 }
            + message::encoded_len_repeated(3, &self.responses)
    }

    fn clear(&mut self) {
        *self = TxnResponse::default();
    }
}

/// `TxnRequest` or `TxnResponse`: a message with operations, each of which can hold a nested transaction in field
/// [`INNER`].
trait Nesting: Message + Default {
    type Operation: Message + Default;

    /// Returns the list of operations with this field number, or `None` for any other field.
    fn operations(&mut self, tag: u32) -> Option<&mut Vec<Self::Operation>>;

    /// Returns the nested transaction of an operation. Any other kind of operation is replaced by an empty transaction.
    fn inner(operation: &mut Self::Operation) -> &mut Self;

    /// Decodes a field that does not hold operations.
    fn merge_other(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
    ) -> Result<(), DecodeError>;
}

const INNER: u32 = 4;

impl Nesting for TxnRequest {
    type Operation = RequestOp;

    fn operations(&mut self, tag: u32) -> Option<&mut Vec<RequestOp>> {
        match tag {
            2 => Some(&mut self.success),
            3 => Some(&mut self.failure),
            _ => None,
        }
    }

    fn inner(operation: &mut RequestOp) -> &mut TxnRequest {
        let request = &mut operation.request;
        if !matches!(request, Some(Request::RequestTxn(_))) {
            *request = Some(Request::RequestTxn(TxnRequest::default()));
        }
        match request {
            Some(Request::RequestTxn(txn)) => txn,
            _ => unreachable!("the operation was just set to a transaction"),
        }
    }

    fn merge_other(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
    ) -> Result<(), DecodeError> {
        let ctx = DecodeContext::default();
        match tag {
            1 => message::merge_repeated(wire_type, start_small(&mut self.compare), buf, ctx),
            _ => skip_field(wire_type, tag, buf, ctx),
        }
    }
}

impl Nesting for TxnResponse {
    type Operation = ResponseOp;

    fn operations(&mut self, tag: u32) -> Option<&mut Vec<ResponseOp>> {
        (tag == 3).then_some(&mut self.responses)
    }

    fn inner(operation: &mut ResponseOp) -> &mut TxnResponse {
        let response = &mut operation.response;
        if !matches!(response, Some(Response::ResponseTxn(_))) {
            *response = Some(Response::ResponseTxn(TxnResponse::default()));
        }
        match response {
            Some(Response::ResponseTxn(txn)) => txn,
            _ => unreachable!("the operation was just set to a transaction"),
        }
    }

    fn merge_other(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
    ) -> Result<(), DecodeError> {
        let ctx = DecodeContext::default();
        match tag {
            1 => {
                let header = self.header.get_or_insert_default();
                message::merge(wire_type, header, buf, ctx)
            }
            2 => encoding::bool::merge(wire_type, &mut self.succeeded, buf, ctx),
            _ => skip_field(wire_type, tag, buf, ctx),
        }
    }
}

/// Decodes one field of a transaction at nesting level `depth`.
fn merge<T: Nesting>(
    txn: &mut T,
    depth: usize,
    tag: u32,
    wire_type: WireType,
    buf: &mut impl Buf,
) -> Result<(), DecodeError> {
    let Some(operations) = txn.operations(tag) else {
        return txn.merge_other(tag, wire_type, buf);
    };

    check_wire_type(WireType::LengthDelimited, wire_type)?;
    let mut read = T::Operation::default();
    let ctx = DecodeContext::default();
    merge_loop(&mut read, buf, ctx, |operation, buf, ctx| {
        let (tag, wire_type) = decode_key(buf)?;
        if tag != INNER {
            return operation.merge_field(tag, wire_type, buf, ctx);
        }

        check_wire_type(WireType::LengthDelimited, wire_type)?;
        if depth == MAX_DEPTH {
            return Err(too_many());
        }
        merge_loop(T::inner(operation), buf, ctx, |txn, buf, _| {
            let (tag, wire_type) = decode_key(buf)?;
            merge(txn, depth + 1, tag, wire_type, buf)
        })
    })?;

    start_small(operations).push(read);
    Ok(())
}

/// Predicts [`TxnRequest::allocated_bytes`] for an encoded request, and allocates nothing. Fails if the request is
/// malformed, or if one of its lists is longer than `max_ops`.
pub fn decoded_bytes(message: &[u8], max_ops: usize) -> Result<usize, DecodeError> {
    measure(message, &mut [0; 3], max_ops, 0)
}

/// Adds one part of a transaction to the `lengths` of its three lists. Returns the additional memory in bytes.
fn measure(
    mut txn: &[u8],
    lengths: &mut [usize; 3],
    max_ops: usize,
    depth: usize,
) -> Result<usize, DecodeError> {
    if depth > MAX_DEPTH {
        return Err(too_many());
    }

    let earlier_bytes = list_bytes(*lengths);
    let mut nested_bytes = 0;
    while let Some((tag, mut item)) = next_message(&mut txn, 1..=3)? {
        let length = &mut lengths[tag as usize - 1];
        *length += 1;
        if *length > max_ops {
            return Err(too_many());
        }

        // The decoder joins the nested transactions of one operation, until another kind of request replaces them.
        let mut nested_lengths = [0; 3];
        let is_operation = tag != 1;
        while is_operation && let Some((kind, part)) = next_message(&mut item, 1..=INNER)? {
            match kind {
                INNER => nested_bytes += measure(part, &mut nested_lengths, max_ops, depth + 1)?,
                _ => nested_lengths = [0; 3],
            }
        }
    }

    Ok(list_bytes(*lengths) - earlier_bytes + nested_bytes)
}

fn list_bytes(lengths: [usize; 3]) -> usize {
    let [compare, success, failure] = lengths.map(|length: usize| match length {
        0 | 1 => length,
        _ => length.next_power_of_two().max(4),
    });
    compare * size_of::<Compare>() + (success + failure) * size_of::<RequestOp>()
}

/// Advances past the next length-delimited field that has one of the `tags`. Returns its tag and its content.
fn next_message<'a>(
    rest: &mut &'a [u8],
    tags: RangeInclusive<u32>,
) -> Result<Option<(u32, &'a [u8])>, DecodeError> {
    while !rest.is_empty() {
        let (tag, wire_type) = decode_key(rest)?;
        let mut field = *rest;
        skip_field(wire_type, tag, rest, DecodeContext::default())?;

        if wire_type == WireType::LengthDelimited && tags.contains(&tag) {
            let length = encoding::decode_varint(&mut field)?;
            return Ok(Some((tag, &field[..length as usize])));
        }
    }
    Ok(None)
}

/// Makes a list allocate one item at first. Most lists have no more, and `push` would allocate four.
fn start_small<T>(list: &mut Vec<T>) -> &mut Vec<T> {
    if list.is_empty() {
        list.reserve_exact(1);
    }
    list
}

#[expect(deprecated, reason = "there is no other way to make one")]
fn too_many() -> DecodeError {
    DecodeError::new(TOO_MANY)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcdserverpb::{PutRequest, PutResponse};
    use crate::kvpb;
    use crate::kvpb::internal_raft_request::Command;

    /// Builds a transaction with `depth` levels of nested transactions.
    fn request(depth: usize) -> TxnRequest {
        let operation = |request| RequestOp {
            request: Some(request),
        };
        let put = operation(Request::RequestPut(PutRequest {
            key: b"k".into(),
            ..Default::default()
        }));
        let innermost = TxnRequest {
            compare: vec![Compare::default()],
            failure: vec![put.clone()],
            ..Default::default()
        };
        (0..depth).fold(innermost, |txn, _| TxnRequest {
            success: vec![put.clone(), operation(Request::RequestTxn(txn))],
            ..Default::default()
        })
    }

    fn response(depth: usize) -> TxnResponse {
        let operation = |response| ResponseOp {
            response: Some(response),
        };
        let innermost = TxnResponse {
            responses: vec![operation(Response::ResponsePut(PutResponse::default()))],
            ..Default::default()
        };
        (0..depth).fold(innermost, |txn, _| TxnResponse {
            header: Some(ResponseHeader::default()),
            succeeded: true,
            responses: vec![operation(Response::ResponseTxn(txn))],
        })
    }

    /// Wraps the transaction in a log entry.
    fn logged(txn: TxnRequest) -> kvpb::LogEntry {
        let request = kvpb::InternalRaftRequest {
            command: Some(Command::Txn(txn)),
            ..Default::default()
        };
        kvpb::LogEntry {
            proposals: vec![kvpb::Proposal {
                request: Some(request),
                origin: None,
            }],
            ..Default::default()
        }
    }

    #[test]
    fn accepted_transaction_also_decodes_inside_a_log_entry() {
        for depth in [0, 1, 47, 50, MAX_DEPTH] {
            let request = request(depth);
            let read = TxnRequest::decode(&request.encode_to_vec()[..]);
            assert_eq!(read.as_ref(), Ok(&request), "{depth}");
            let entry = logged(request);
            let read = kvpb::LogEntry::decode(&entry.encode_to_vec()[..]);
            assert_eq!(read, Ok(entry), "{depth}");
            let response = response(depth);
            let read = TxnResponse::decode(&response.encode_to_vec()[..]);
            assert_eq!(read, Ok(response), "{depth}");
        }
        for depth in [MAX_DEPTH + 1, 2000] {
            let bytes = request(depth).encode_to_vec();
            let error = TxnRequest::decode(&bytes[..]).expect_err("too deep");
            assert!(error.to_string().contains(TOO_MANY), "{error}");
        }
    }

    fn nested(txn: TxnRequest) -> RequestOp {
        RequestOp {
            request: Some(Request::RequestTxn(txn)),
        }
    }

    #[test]
    fn nested_transactions_of_both_branches_are_encoded_with_their_own_lengths() {
        let txn = TxnRequest {
            compare: vec![Compare::default()],
            success: vec![nested(request(30)), nested(TxnRequest::default())],
            failure: vec![RequestOp::default(), nested(request(2))],
        };
        let bytes = txn.encode_to_vec();
        assert_eq!(bytes.len(), txn.encoded_len());
        assert_eq!(TxnRequest::decode(&bytes[..]), Ok(txn));
    }

    #[test]
    fn nested_responses_are_encoded_with_their_own_lengths() {
        let mut txn = response(30);
        for depth in [1, 0, 3] {
            txn.responses.extend(response(depth).responses);
        }
        let bytes = txn.encode_to_vec();
        assert_eq!(bytes.len(), txn.encoded_len());
        assert_eq!(TxnResponse::decode(&bytes[..]), Ok(txn));
    }

    /// Protobuf groups are obsolete. Unknown groups are discarded, and do not bypass the depth limit.
    #[test]
    fn unknown_groups_do_not_bypass_the_depth_limit() {
        const GROUP: [u8; 2] = [0x7b, 0x7c];
        for (depth, passes) in [(48, true), (MAX_DEPTH, true), (MAX_DEPTH + 1, false)] {
            let bytes = [&GROUP[..], &request(depth).encode_to_vec()].concat();
            let read = TxnRequest::decode(&bytes[..]);
            assert_eq!(read.is_ok(), passes, "{depth}");
            let Ok(read) = read else { continue };
            assert_eq!(read, request(depth));
            let entry = logged(read);
            let read = kvpb::LogEntry::decode(&entry.encode_to_vec()[..]);
            assert_eq!(read, Ok(entry), "{depth}");
        }
        let endless = [0x7b; 100_000];
        assert!(TxnRequest::decode(&endless[..]).is_err());
    }

    /// If a singular field occurs twice, the values are merged, as protobuf requires.
    #[test]
    fn duplicate_singular_fields_are_merged() {
        let inner = |field: u8| [0x22, 2, field, 0];
        let (success, failure) = (inner(0x12), inner(0x1a));
        let range = [0x0a, 3, 0x0a, 1, b'k'];
        let read = |parts: &[&[u8]]| {
            let operation = parts.concat();
            let bytes = [&[0x12, operation.len() as u8], &operation[..]].concat();
            let mut read = TxnRequest::decode(&bytes[..]).expect("a transaction");
            read.success.remove(0).request
        };
        let both = Some(Request::RequestTxn(TxnRequest {
            success: vec![RequestOp::default()],
            failure: vec![RequestOp::default()],
            ..Default::default()
        }));
        assert_eq!(read(&[&success, &failure]), both);
        assert_eq!(read(&[&range, &success, &failure]), both);
        let last = read(&[&success, &range]);
        assert!(matches!(last, Some(Request::RequestRange(_))), "{last:?}");
    }

    #[test]
    fn memory_is_known_before_decoding() {
        for depth in [0, 1, 5, MAX_DEPTH] {
            let mut txn = request(depth);
            txn.compare = vec![Compare::default(); 9];
            let unknown_group = [0x7b, 0x7c];
            let bytes = [&unknown_group[..], &txn.encode_to_vec()].concat();

            let decoded = TxnRequest::decode(&bytes[..]).expect("a transaction");
            assert_eq!(decoded_bytes(&bytes, 9), Ok(decoded.allocated_bytes()));
            assert_eq!(decoded_bytes(&bytes, 8), Err(too_many()));
            assert!(decoded_bytes(&bytes[..bytes.len() - 1], 9).is_err());
        }
    }

    #[test]
    fn parts_of_a_nested_transaction_are_counted_together() {
        let comparison = [0x22, 2, 0x0a, 0];
        let range = [0x0a, 0];
        let encode = |operation: &[u8]| [&[0x12, operation.len() as u8], operation].concat();

        let joined = encode(&comparison.repeat(9));
        let decoded = TxnRequest::decode(&joined[..]).expect("a transaction");
        assert_eq!(decoded_bytes(&joined, 9), Ok(decoded.allocated_bytes()));
        assert_eq!(decoded_bytes(&joined, 8), Err(too_many()));

        let replaced = encode(&[&comparison[..], &range, &comparison].concat());
        assert!(decoded_bytes(&replaced, 1).is_ok());
    }
}
