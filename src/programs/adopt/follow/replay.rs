//! Writes the changes of the source to an etcd cluster, using only etcd's public API.
//!
//! etcd gives each transaction the next revision. So one transaction for each revision of the source produces the same
//! revisions and versions, as long as nothing else writes. An expired lease would write, so [`Renewer`] renews them
//! all.

use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::compare::{CompareResult, TargetUnion};
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, TxnRequest,
};
use kv_api::mvccpb::KeyValue;
use kv_client::{Config, Keys, concurrency};
use kv_context::side::{Result, Side, Stop};
use kv_runtime::task;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;

/// Maximum number of operations on each level of a nested transaction. etcd's default limit of 128 applies to the sum
/// over the levels.
const OPS_PER_LEVEL: usize = 32;

/// The pause between two rounds of renewals, and the timeout of one renewal. Together they are below 2 s, the lowest TTL
/// that etcd grants by default.
const RENEWAL_PAUSE: Duration = Duration::from_millis(500);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// If no round of renewals succeeds for this long, leases have probably expired.
const EXPIRED_AFTER: Duration = Duration::from_secs(3);

/// Writes the first of `revisions` to etcd, and as many of the next ones as possible. Returns how many were written.
/// The leases of their keys must exist.
///
/// The transactions are sent concurrently, so that etcd can sync them to disk together. etcd may reorder them. So each
/// one checks for a put of the previous one, and has no effect if it comes too early.
pub(crate) async fn revisions(target: &Side, revisions: &[Vec<&KeyValue>]) -> Result<usize> {
    let mut requests = vec![txn(&revisions[0])];
    if let Some(range) = deleted_range(target, &revisions[0]).await? {
        requests[0].success = vec![Request::RequestDeleteRange(range).into()];
    }
    for [before, changes] in revisions.array_windows() {
        let put = before.iter().find(|kv| kv.version > 0);
        let Some(put) = put.filter(|_| changes.len() <= OPS_PER_LEVEL) else {
            break;
        };
        let written = TargetUnion::ModRevision(put.mod_revision);
        requests.push(txn(changes).only_if([concurrency::compare(&put.key, written)]));
    }

    let kv = target.slow().kv();
    let responses = join_all(requests.into_iter().map(|request| kv.txn(request))).await;
    let responses = target.check(responses.into_iter().collect::<kv_client::Result<Vec<_>>>())?;

    let applied = responses.iter().filter(|response| response.succeeded);
    let applied: Vec<i64> = applied
        .map(|response| response.header.unwrap_or_default().revision)
        .collect();
    let first = revisions[0][0].mod_revision;
    let is_consecutive = applied.iter().zip(first..).all(|(is, due)| *is == due);
    if !applied.is_empty() && is_consecutive {
        return Ok(applied.len());
    }

    // Another client may have written to the destination cluster. Retrying is safe, because each attempt begins by
    // comparing the clusters.
    Err(Stop::retry(format!(
        "{target} has changed unexpectedly after revision {}",
        first - 1
    )))
}

/// Builds the transaction for the changes of one revision. It compares the first key's version, so that it is not
/// applied twice if it is retried after a timeout.
fn txn(changes: &[&KeyValue]) -> TxnRequest {
    let (result, version) = match changes[0].version {
        0 => (CompareResult::Greater, 0),
        version => (CompareResult::Equal, version - 1),
    };
    let compare = Compare {
        result: result as i32,
        ..concurrency::compare(&changes[0].key, TargetUnion::Version(version))
    };
    TxnRequest::of(nest(changes.iter().copied().map(change).collect())).only_if([compare])
}

/// Returns one range deletion that equals `changes`, if these are many deletions and such a range exists. As single
/// deletions, they may not fit into a request.
async fn deleted_range(target: &Side, changes: &[&KeyValue]) -> Result<Option<DeleteRangeRequest>> {
    let only_deletes = changes.iter().all(|kv| kv.version == 0);
    let may_be_range =
        changes.len() > OPS_PER_LEVEL && only_deletes && changes.is_sorted_by_key(|kv| &kv.key);
    if !may_be_range {
        return Ok(None);
    }

    let key = changes[0].key.to_vec();
    let end = [&changes[changes.len() - 1].key[..], &[0]].concat();
    let keys = Keys { key, end };
    let is_whole = target.range(keys.count_at(0)).await?.count == changes.len() as i64;
    Ok(is_whole.then_some(keys.deletion()))
}

fn change(kv: &KeyValue) -> Request {
    let key = kv.key.to_vec();
    match kv.version {
        0 => Request::RequestDeleteRange(DeleteRangeRequest::one(key)),
        _ => Request::RequestPut(PutRequest::new(key, kv.value.to_vec()).with_lease(kv.lease)),
    }
}

fn nest(mut ops: Vec<Request>) -> Vec<Request> {
    while ops.len() > OPS_PER_LEVEL {
        let txn = |part: &[Request]| Request::RequestTxn(TxnRequest::of(part.to_vec()));
        ops = ops.chunks(OPS_PER_LEVEL).map(txn).collect();
    }
    ops
}

/// Grants a lease, unless it exists.
pub(crate) async fn grant(target: &Side, id: i64, ttl: i64) -> Result<()> {
    match target
        .client
        .lease()
        .grant(LeaseGrantRequest { id, ttl })
        .await
    {
        Err(error) if error.is(ApiError::LeaseExist) => Ok(()),
        granted => target.check(granted).map(drop),
    }
}

/// Revokes a lease on the destination cluster, unless keys are still attached to it. The deletion of those keys arrives
/// later, as a revision of the source.
pub(crate) async fn revoke(target: &Side, id: i64) -> Result<()> {
    let leases = target.client.lease();
    let lease = leases.time_to_live(LeaseTimeToLiveRequest { id, keys: true });
    if !target.check(lease.await)?.keys.is_empty() {
        return Ok(());
    }
    match leases.revoke(LeaseRevokeRequest { id }).await {
        Err(error) if error.is(ApiError::LeaseNotFound) => Ok(()),
        revoked => target.check(revoked).map(drop),
    }
}

pub(crate) async fn compact(target: &Side, revision: i64) -> Result<()> {
    let request = CompactionRequest::at(revision);
    match target.client.kv().compact(request).await {
        Err(error) if error.is(ApiError::Compacted) => Ok(()),
        compacted => target.check(compacted).map(drop),
    }
}

/// Renews all leases of a cluster until it is dropped, also while the source is down. It uses all endpoints at
/// the same time, because waiting for a member that hangs takes longer than a short TTL.
pub(crate) struct Renewer {
    /// Counts the requests for an immediate renewal of all leases. [`Renewer::wait`] increments it, which starts the
    /// next round of renewals.
    requested: watch::Sender<u64>,
    /// The value that `requested` had when the last complete round of renewals began. [`Renewer::wait`] waits until it
    /// covers the caller's request.
    renewed: watch::Receiver<u64>,
    _tasks: task::Set,
}

impl Renewer {
    pub(crate) fn start(config: &Config) -> Renewer {
        let requested = watch::Sender::new(0);
        let (done, renewed) = watch::channel(0);
        let mut tasks = task::Set::default();
        for endpoint in &config.endpoints {
            let config = config.only(endpoint);
            let mut requested = requested.subscribe();
            let done = done.clone();
            tasks.spawn("renew leases", async move {
                loop {
                    renew(&config, &mut requested, &done).await;
                    tokio::time::sleep(RENEWAL_PAUSE).await;
                }
            });
        }

        Renewer {
            requested,
            renewed,
            _tasks: tasks,
        }
    }

    /// Waits until each lease has been renewed after this call. A lease that expired while a CORRUPT alarm blocked
    /// writes cannot be renewed, and is revoked as soon as the alarm is cleared. Only a new leader resets its TTL.
    pub(crate) async fn wait(&mut self, target: &Side, flags: &str) {
        self.requested.send_modify(|number| *number += 1);
        let number = *self.requested.borrow();
        let mut renewed = pin!(self.renewed.wait_for(|renewal| *renewal >= number));
        if timeout(EXPIRED_AFTER, &mut renewed).await.is_err() {
            let text = format!(
                "Cannot renew the leases of {target}: some have probably expired since the cut-over. Restart its leader, \
                 or run `kv ctl move-leader MEMBER --endpoints={target}`: a new leader resets all leases. Waiting."
            );
            kv_cmdline::remark(kv_cmdline::suggestion::with_flags(&text, flags));
            renewed.await.ok();
        }
    }
}

/// Renews all leases through one endpoint, round after round. Returns at the first error or timeout: etcd does not
/// answer the renewal of an expired lease.
async fn renew(
    config: &Config,
    requested: &mut watch::Receiver<u64>,
    done: &watch::Sender<u64>,
) -> Option<()> {
    let target = Side::connect(config).await.ok()?;
    // The queue holds at most one request for each lease: a round starts only when the previous one is answered.
    let (requests, queued) = mpsc::unbounded_channel();
    let mut responses = target
        .client
        .lease()
        .renewals(UnboundedReceiverStream::new(queued));

    loop {
        let number = *requested.borrow_and_update();
        // Make the member catch up with a linearizable read, because it lists leases from its local state.
        target.revision().await.ok()?;
        let ids = target.leases().await.ok()?;

        for id in ids.iter().copied() {
            requests.send(LeaseKeepAliveRequest { id }).ok()?;
        }
        for _ in &ids {
            timeout(RENEWAL_TIMEOUT, responses.next())
                .await
                .ok()??
                .ok()?;
        }

        done.send_modify(|highest| *highest = number.max(*highest));
        timeout(RENEWAL_PAUSE, requested.changed())
            .await
            .unwrap_or(Ok(()))
            .ok()?;
    }
}
