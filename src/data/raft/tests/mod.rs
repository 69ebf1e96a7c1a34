//! Tests of complete members in one process.

mod assumptions;
mod calls;
mod cluster;
mod data_dir;
mod distance;
mod isolation;
mod join_flag;
mod joining;
mod leadership;
mod levels;
mod links;
mod protocol;
mod restarts;
mod restore;
mod snapshots;
mod space;

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, MemberAddRequest,
    MemberRemoveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kv_api::kvpb;
use kv_api::kvpb::MemberChange;
use kv_api::kvpb::member_change::Change;
use kv_interfaces::tables::{Batch as Writes, Table};
use kv_interfaces::{Fault, Reason};
use kv_net::Url;
use kv_runtime::supervisor::{Group, Supervisor};
use kv_runtime::testing::wait::{inject_delay_async, retry, until};
use kv_runtime::threads::Threads;
use kv_state::auth::Caller;
use kv_state::lease::LeaseId;
use kv_state::machine::{Command, Reply};
use kv_state::mvcc::RangeScan;
use kv_storage::disk::{Disk, RealDisk};
use openraft::base::BoxFuture;
use openraft::storage::RaftLogStorage;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::log::{LogStore, entry};
use super::propose::Pending;
use super::*;
use crate::admission::{Admission, KnownMember, Mode, Newcomer, PeerPort};
use crate::testing::cluster::*;
use crate::testing::{Alone, Held};

type Net = crate::testing::cluster::Net<Node>;

async fn start(options: Options) -> Node {
    Node::start(options, environment().0)
        .await
        .expect("the member starts")
}

fn with_election_timeout(seconds: u64) -> Timing {
    Timing {
        election: Duration::from_secs(seconds),
        ..Timing::default()
    }
}

/// Runs `work` and then drops its runtime without a shutdown, which simulates a crash.
fn until_crash<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(work)
}

fn refusal(result: Result<Node, Fault>) -> String {
    match result {
        Ok(_) => panic!("the start should have failed"),
        Err(fault) => fault.to_string(),
    }
}

/// Returns what the other members know about a starting member.
pub(crate) type Find<'a> =
    dyn Fn() -> BoxFuture<'a, Result<KnownMember, Reason>> + Send + Sync + 'a;

/// The network of a starting member that has no `--join`, and is not reachable.
pub(crate) struct Finds<'a, 'b>(pub(crate) &'b Find<'a>);

impl PeerPort for Finds<'_, '_> {
    fn clusters(&self) -> BoxFuture<'_, Vec<admission::PeerReply>> {
        unreachable!("there is no --join")
    }

    fn find(&self) -> BoxFuture<'_, Result<KnownMember, Reason>> {
        self.0()
    }

    fn listen(&self, _: Option<Arc<Newcomer>>) -> Result<Box<dyn Send>, String> {
        Ok(Box::new(()))
    }
}

/// Determines the identity of a member with etcd's flags.
pub(crate) async fn identify(
    options: &Options,
    environment: &Environment,
    find: &Find<'_>,
    wait_for_disk: Duration,
) -> Result<InitialState, Fault> {
    let mode = match options.initial.state {
        InitialState::New => Mode::New,
        InitialState::Existing(_) => Mode::Existing,
    };
    let admission = Admission {
        mode,
        options,
        environment,
        port: &Finds(find),
        wait_for_disk,
        init_command: "",
    };
    admission.identify().await
}
