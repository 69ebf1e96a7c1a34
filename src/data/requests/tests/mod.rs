//! Tests of stores on complete members in one process.

mod calls;
mod leases;
mod space;
mod watches;

use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::join_all;
use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kv_api::kvpb;
use kv_api::kvpb::peer_request::Ask;
use kv_raft::testing::Held;
use kv_raft::testing::cluster::*;
use kv_raft::{Environment, LeaseService, Options};
use kv_runtime::testing::wait::until;
use kv_state::auth::{Caller, Who};
use kv_state::lease::LeaseId;
use kv_state::machine::command::Quota;
use kv_state::machine::{Command, Reply};
use kv_state::mvcc::RangeScan;

use super::*;

type Net = kv_raft::testing::cluster::Net<DataService>;

async fn start(options: Options) -> DataService {
    start_in(options, environment().0).await
}

async fn start_in(options: Options, environment: Environment) -> DataService {
    let node = Node::start(options, environment).await;
    DataService::new(node.expect("the member starts"))
}

/// Puts a key, and returns the revision.
async fn put_at(node: &DataService, key: &str, value: &str) -> i64 {
    match node.propose(put(key, value), Caller::default()).await {
        Ok(Reply::Put(reply)) => reply.header.expect("a header").revision,
        other => panic!("put {key}: {other:?}"),
    }
}
