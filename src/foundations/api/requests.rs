//! Constructors for the common requests of the KV service.

use crate::etcdserverpb::request_op::Request;
use crate::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

impl RangeRequest {
    /// Reads the newest version of one key.
    pub fn one(key: impl Into<Vec<u8>>) -> RangeRequest {
        RangeRequest {
            key: key.into(),
            ..RangeRequest::default()
        }
    }
}

impl PutRequest {
    pub fn new(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> PutRequest {
        PutRequest {
            key: key.into(),
            value: value.into(),
            ..PutRequest::default()
        }
    }

    pub fn with_lease(self, lease: i64) -> PutRequest {
        PutRequest { lease, ..self }
    }
}

impl DeleteRangeRequest {
    /// Deletes one key.
    pub fn one(key: impl Into<Vec<u8>>) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: key.into(),
            ..DeleteRangeRequest::default()
        }
    }
}

impl CompactionRequest {
    /// Compacts at `revision`, and does not wait until the space is free.
    pub fn at(revision: i64) -> CompactionRequest {
        CompactionRequest {
            revision,
            physical: false,
        }
    }
}

impl TxnRequest {
    /// Runs `operations` if all comparisons are true. There are none until [`TxnRequest::only_if`] adds them.
    pub fn of(operations: impl IntoIterator<Item = Request>) -> TxnRequest {
        TxnRequest {
            success: operations.into_iter().map(RequestOp::from).collect(),
            ..TxnRequest::default()
        }
    }

    pub fn only_if(mut self, comparisons: impl IntoIterator<Item = Compare>) -> TxnRequest {
        self.compare.extend(comparisons);
        self
    }
}

impl From<Request> for RequestOp {
    fn from(request: Request) -> RequestOp {
        RequestOp {
            request: Some(request),
        }
    }
}
