//! The queue of clients that wait for a lock or an election: the recipe of `connections/client/concurrency.rs`, run by the member.
//!
//! Each client has a key in the queue, and the oldest key holds the lock. Every step calls this member's services as
//! the client's user, so a user without permission for the keys gets no lock. A cancelled call deletes its key.
//!
//! A client that has lost its connection retries with the same lease, possibly on another member. The clean-up of its
//! first call may still be running. These rules keep a clean-up from deleting the key of a granted lock:
//!
//! - A clean-up deletes a key only if the key is unchanged. etcd does not check this (etcd#22613).
//! - A retry rewrites the key before relying on it. If it is cancelled, it leaves a key that was already first.
//! - The first call also rewrites a changed key before it reports success, because the retry may be cancelled.
//! - A lock is granted again without a write only by the member that has granted it before.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use kv_api::error::{ApiError, Detailed, Succeeded, Unlisted, plain_reason};
use kv_api::etcdserverpb::compare::TargetUnion;
use kv_api::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RangeResponse, ResponseHeader,
    TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
};
use kv_api::mvccpb::KeyValue;
use kv_client::concurrency;
use kv_client::concurrency::{Calls, Events, QueueEntry, compare, delete_if, put_if};
use kv_net::rpc::shared_bytes::Joined;
use kv_overload::Account;
use kv_runtime::task;
use kv_state::lease::LeaseId;
use kv_state::machine::Command;
use kv_state::mvcc::Event;
use kv_streams::watch_frame;
use parking_lot::MutexGuard;
use prost::Message;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::super::call::Call;
use super::super::hub::{Requests, Responses};
use super::{kv, lease};
use crate::member::lock_keys::{Acquired, Keys};

/// TTL in seconds of the lease that is granted if the client has none. It is renewed while the call waits.
const TTL: i64 = 60;
const RENEWAL: Duration = Duration::from_secs(TTL as u64 / 3);

/// The pause before the key of a failed call is deleted again. It doubles, because each attempt can take a log entry.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LONGEST_RETRY: Duration = Duration::from_secs(30);

/// Maximum bytes of watch responses that a lock or election call reads from its watch at once.
const BATCH_BYTES: usize = 32 << 10;

/// Waits until the client is first in the queue `name`. If `lease` is 0, grants a new lease. A cancelled call removes
/// its key from the queue.
pub(crate) async fn acquire(
    call: &Call,
    name: Vec<u8>,
    lease: i64,
    value: Vec<u8>,
) -> Result<Acquired, Status> {
    let charge = call.account().open_call(name.len() + value.len())?;
    let client = LocalClient::new(call);
    let (sender, acquired) = oneshot::channel();
    let cancelled = CancellationToken::new();
    let _guard = cancelled.clone().drop_guard();

    // Run in a separate task, so that writes and clean-up finish even if the call is cancelled or the member stops.
    let lock = task::boxed(async move {
        let _charge = charge;
        let owns_lease = lease == 0;
        let lease = match client.lease(lease).await {
            Ok(lease) => lease,
            Err(status) => return drop(sender.send(Err(status))),
        };

        let attempt = Attempt {
            key: concurrency::key(&name, lease),
            client: &client,
            lease,
            owns_lease,
            cancelled,
        };
        let mut left = None;
        let outcome = attempt.run(&name, &value, &mut left).await;
        let has_failed = outcome.is_err();
        let _ = sender.send(outcome);

        if owns_lease && has_failed {
            let revoke = Command::LeaseRevoke(LeaseRevokeRequest { id: lease });
            let _ = client.call.clean_up(revoke).await;
        }
        if let Some(delete) = left.filter(|_| !owns_lease) {
            let stop = &client.call.member.stop;
            stop.run_until_cancelled(attempt.retry(delete)).await;
        }
    });

    let lock = call.remote.clone().in_turns(lock);
    call.member.streams.spawn("lock", lock);
    acquired
        .await
        .unwrap_or_else(|_| Err(ApiError::Stopped.into()))
}

/// The position of a client's key in the queue for a lock or an election.
enum Position {
    First(Acquired),
    /// Another client's key is first in the lock queue. Holds the header of the response that created this call's key.
    Behind(QueueEntry<LocalClient>, Option<ResponseHeader>),
}

/// One call that tries to acquire a lock.
struct Attempt<'a> {
    client: &'a LocalClient,
    key: Vec<u8>,
    lease: i64,
    /// True if the client gave no lease, so that the member granted one for this call.
    owns_lease: bool,
    cancelled: CancellationToken,
}

impl Attempt<'_> {
    fn keys(&self) -> MutexGuard<'_, Keys> {
        self.client.call.member.lock_keys.lock()
    }

    /// Returns the deletion if it has failed. It depends on the key's revision, so it can be repeated.
    async fn clean_up(&self, delete: TxnRequest) -> Option<TxnRequest> {
        let deleted = self.client.call.clean_up(Command::Txn(delete.clone()));
        deleted.await.is_err().then_some(delete)
    }

    /// Repeats a failed deletion. The client's lease may live for long, and its key would get the lock.
    async fn retry(&self, delete: TxnRequest) {
        let mut left = Some(delete);
        let mut pause = FIRST_RETRY;
        while let Some(delete) = left {
            tokio::time::sleep(pause).await;
            pause = LONGEST_RETRY.min(2 * pause);
            left = self.clean_up(delete).await;
        }
    }

    /// Sets `left` if the call has failed, and its key could not be deleted.
    async fn run(
        &self,
        name: &[u8],
        value: &[u8],
        left: &mut Option<TxnRequest>,
    ) -> Result<Acquired, Status> {
        // A call that will be denied must not count: it would keep the key of another user's cancelled call.
        let call = &self.client.call;
        let who = call.who.clone().without_expiry();
        let checked = call.member.data.allow_write(&who, &self.key).await;
        checked.map_err(|error| without_code(error.into()))?;

        self.keys().at(&self.key).calls += 1;
        let mut outcome = match self.enqueue(name, value).await {
            Ok(Position::First(acquired)) => Ok(acquired),
            Ok(Position::Behind(turn, header)) => self.wait(turn, header).await,
            Err(status) => Err(status),
        };

        // If the client has cancelled the call, the call fails. Its key in the lock queue is deleted, unless another
        // call with the same lease still uses that key.
        if self.cancelled.is_cancelled() {
            outcome = Err(ApiError::Canceled.into());
        }

        let written = self.keys().leave(&self.key, outcome.as_ref().ok());
        if let Some(written) = written {
            let delete = delete_if(&self.key, TargetUnion::ModRevision(written));
            *left = self.clean_up(delete).await;
        }
        outcome
    }

    /// Creates this call's key in the lock queue. If another call with the same lease has already created the key, uses
    /// that key.
    async fn enqueue(&self, name: &[u8], value: &[u8]) -> Result<Position, Status> {
        // This loop can take long if keys of the queue are deleted all the time.
        while !self.cancelled.is_cancelled() {
            let queued = QueueEntry::take(self.client.clone(), self.lease, name, value);
            let (turn, line) = queued.await.inspect_err(|status| {
                // The transaction may have created the lock key although it reports an error. Record the key's
                // revision, so that the key is deleted when the call ends.
                let created = Succeeded::of(status).map(|succeeded| succeeded.0);
                self.keys().note(&self.key, created);
            })?;

            let since = turn.revision();
            let first = line.first.as_ref();
            let is_first = first.is_none_or(|kv| kv.create_revision == since);
            let granted = self.keys().at(&self.key).granted == Some(since);

            // Ignore writes of other calls with the same lease. Otherwise only one of them would succeed in each round.
            let same_key = TargetUnion::CreateRevision(since);
            let written = match line.own {
                None => Some(since),
                Some(own) if granted && own.value == value => None,
                Some(_) => match self.rewrite(same_key, value, first).await? {
                    // If this call's key is first in the queue, another member may already have granted the lock to the
                    // same client. So do not mark the key to be deleted on cancellation.
                    Some(header) => (!is_first).then_some(header.revision),
                    None => continue,
                },
            };
            self.keys().note(&self.key, written);

            let acquired = self.acquired(since, line.header, line.header);
            return Ok(if is_first {
                Position::First(acquired)
            } else {
                Position::Behind(turn, line.header)
            });
        }
        Err(ApiError::Canceled.into())
    }

    /// Writes this call's key in the lock queue again, to change its mod revision. An earlier, cancelled call deletes
    /// the key only at the old mod revision. Returns `None` if the key does not match `own`, or if the lock holder's
    /// key `first` was deleted.
    async fn rewrite(
        &self,
        own: TargetUnion,
        value: &[u8],
        first: Option<&KeyValue>,
    ) -> Result<Option<ResponseHeader>, Status> {
        let put = PutRequest::new(self.key.clone(), value).with_lease(self.lease);
        let mut request = put_if(put, own);
        if let Some(kv) = first {
            let target = TargetUnion::CreateRevision(kv.create_revision);
            request.compare.push(compare(&kv.key, target));
        }

        let response = self.client.txn(request).await?;
        let header = response.header.unwrap_or_default();
        Ok(response.succeeded.then_some(header))
    }

    async fn wait(
        &self,
        mut turn: QueueEntry<LocalClient>,
        queued: Option<ResponseHeader>,
    ) -> Result<Acquired, Status> {
        loop {
            let own = tokio::select! {
                // Check for cancellation first. Otherwise a cancelled call could write its lock key again, and no call
                // would delete that key afterwards.
                biased;
                () = self.cancelled.cancelled() => return Err(ApiError::Canceled.into()),
                () = self.client.call.member.stop.cancelled() => return Err(ApiError::Stopped.into()),
                own = turn.wait_until_first() => own?,
                error = self.client.call.member.node.stalls().stuck() => return Err(error.into()),
                () = self.keep_alive() => RangeResponse::default(),
            };

            let kv = own.kvs.first().ok_or(Unlisted::SessionExpired)?;
            let is_safe = self.keys().at(&self.key).is_safe(kv);
            let unchanged = TargetUnion::ModRevision(kv.mod_revision);
            let header = if is_safe {
                own.header
            } else {
                match self.rewrite(unchanged, &kv.value, None).await? {
                    None => continue,
                    written => written,
                }
            };
            return Ok(self.acquired(kv.create_revision, queued, header));
        }
    }

    /// Keeps renewing the call's lease if the member granted it because the client gave none. Returns only when that
    /// lease has expired.
    async fn keep_alive(&self) {
        let data = &self.client.call.member.data;
        loop {
            if self.owns_lease {
                tokio::time::sleep(RENEWAL).await;
            } else {
                std::future::pending().await
            }
            if let Ok(..=0) = data.renew_own(LeaseId(self.lease)).await {
                return;
            }
        }
    }

    fn acquired(
        &self,
        revision: i64,
        queued: Option<ResponseHeader>,
        header: Option<ResponseHeader>,
    ) -> Acquired {
        Acquired {
            key: self.key.clone(),
            revision,
            lease: self.lease,
            queued,
            header,
        }
    }
}

/// Calls the services of this member as the user of a call.
#[derive(Clone)]
pub(crate) struct LocalClient {
    call: Arc<Call>,
    /// The account for unread events. `None` if the member reads them at once: the client's other unread events must
    /// not delay a lock.
    events: Option<Arc<Account>>,
}

impl LocalClient {
    pub(crate) fn new(call: &Call) -> LocalClient {
        LocalClient {
            call: Arc::new(call.fork()),
            events: None,
        }
    }

    /// Like [`LocalClient::new`], for a call that takes events only as fast as its client reads them.
    pub(crate) fn streaming(call: &Call) -> LocalClient {
        LocalClient {
            events: Some(call.account().clone()),
            ..LocalClient::new(call)
        }
    }

    /// Returns the lease ID `id`. If `id` is 0, grants a new lease and returns its ID.
    pub(crate) async fn lease(&self, id: i64) -> Result<i64, Status> {
        if id != 0 {
            return Ok(id);
        }
        let granted = lease::grant(&mut self.call.fork(), LeaseGrantRequest { ttl: TTL, id }).await;
        Ok(granted.map_err(without_code)?.id)
    }
}

/// Removes the gRPC code from an error, as etcd's lock and election services do. They call etcd's client library, which
/// keeps only the text.
pub(crate) fn without_code(status: Status) -> Status {
    if matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded) {
        return status;
    }

    let reason = status.message().into();
    let mut plain = Detailed::LockCallFailed { reason }.into();
    if let Some(succeeded) = Succeeded::of(&status) {
        succeeded.attach(&mut plain);
    }
    plain
}

/// Decodes a response that this member has encoded.
fn decode<M: Message + Default>(bytes: impl bytes::Buf) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| {
        Detailed::Bug {
            reason: error.to_string(),
        }
        .into()
    })
}

impl Calls for LocalClient {
    type Error = Status;
    type Events = LocalWatch;

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let mut call = self.call.fork();
        kv::txn(&mut call, request).await.map_err(without_code)
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let mut call = self.call.fork();
        let encoded = kv::range(&mut call, request).await.map_err(without_code)?;
        decode(encoded.message())
    }

    async fn watch(&self, request: WatchCreateRequest) -> Result<LocalWatch, Status> {
        let member = &self.call.member;
        let account = self.call.account().clone();
        let (requests, responses) = member.hub.open(self.events.clone(), account).await?;

        let arrival_revision = member.data.revision();
        requests
            .create(
                request,
                Ok(self.call.who.clone().without_expiry()),
                arrival_revision,
            )
            .await?;
        Ok(LocalWatch {
            _requests: requests,
            responses,
            ready: VecDeque::new(),
        })
    }
}

/// A watch that the member itself reads, on behalf of a client's lock or election call.
pub(crate) struct LocalWatch {
    _requests: Requests,
    responses: Responses,
    ready: VecDeque<WatchResponse>,
}

impl Events for LocalWatch {
    type Error = Status;

    async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            match self.ready.pop_front() {
                Some(response) if response.canceled && response.compact_revision == 0 => {
                    let reason = plain_reason(&response.cancel_reason).into();
                    return Err(Detailed::LockCallFailed { reason }.into());
                }
                Some(response) if response.created && !response.canceled => {}
                Some(response) => return Ok(response),
                None => self.receive().await?,
            }
        }
    }
}

impl LocalWatch {
    async fn receive(&mut self) -> Result<(), Status> {
        let responses = &self.responses;
        let frames = poll_fn(|cx| responses.poll(cx, BATCH_BYTES)).await;
        let mut frames = frames.ok_or(ApiError::Stopped)??;

        for frame in &mut frames {
            // Locks and elections need only a deletion, or else the newest value. Decoding all events of a large
            // revision takes 10 ms, and thousands of observers can get it at once.
            let events = frame.events.as_slice();
            let deletion = events
                .iter()
                .find(|event| Event::is_encoded_deletion(event));
            let needed = deletion.or(events.last()).cloned();
            frame.events = needed.map_or(watch_frame::Events::None, watch_frame::Events::One);
        }

        for frame in frames {
            let mut encoded = Joined::default();
            frame.encode(&mut encoded);
            self.ready.push_back(decode(encoded.finish())?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use kv_overload::Kind;
    use kv_runtime::testing::wait::until;

    use super::*;
    use crate::testing::single_member;

    #[tokio::test]
    async fn a_waiting_call_is_charged_for_its_name_and_holds_no_other_value() {
        single_member::with_member("lock-memory", async |node, _| {
            let server = single_member::server(node);
            let (call, name) = (single_member::call(&server), vec![b'n'; 10_000]);
            let used = |kind| call.account().used(kind);
            single_member::put(node, &concurrency::key(&name, 1), 1 << 20).await;
            tokio::select! {
                _ = acquire(&call, name, 0, Vec::new()) => panic!("the lock is held"),
                () = until("the call waits", || used(Kind::Watches) > 0) => {}
            }
            assert!(used(Kind::Requests) >= 10_000);
            assert!(used(Kind::Responses) < 1 << 20);
        })
        .await;
    }

    #[tokio::test]
    async fn a_local_watch_decodes_only_a_deletion_or_the_newest_event() {
        single_member::with_member("lock-one-event", async |node, _| {
            let server = single_member::server(node);
            let client = LocalClient::new(&single_member::call(&server));
            let put = |key: &[u8]| {
                let put = PutRequest {
                    key: key.to_vec(),
                    ..PutRequest::default()
                };
                put_if(put, TargetUnion::Version(0))
            };
            let watch = WatchCreateRequest {
                key: b"a".to_vec(),
                range_end: b"z".to_vec(),
                ..WatchCreateRequest::default()
            };
            let mut events = client.watch(watch).await.expect("created");
            let delete = delete_if(b"a", TargetUnion::Version(1));
            for (mut txn, last, needed) in [(put(b"a"), b"b", b"b"), (delete, b"c", b"a")] {
                txn.success.extend(put(last).success);
                client.txn(txn).await.expect("applied");
                let response = events.next().await.expect("a response");
                assert_eq!(response.events.len(), 1);
                let kv = response.events[0].kv.as_ref().expect("a key");
                assert_eq!(kv.key.to_vec(), needed.to_vec());
            }
        })
        .await;
    }

    #[tokio::test]
    async fn calls_with_the_same_lease_do_not_make_each_other_retry() {
        single_member::with_member("lock-same-lease", async |node, _| {
            let server = single_member::server(node);
            let (mut call, member) = (single_member::call(&server), &server.member);
            let granted = lease::grant(&mut call, LeaseGrantRequest { id: 7, ttl: TTL }).await;
            granted.expect("granted");
            single_member::put(node, b"n/1", 1).await;
            let (revision, index) = (member.header().revision, node.status().last_index);
            let calls = (0..20).map(|_| acquire(&call, b"n".to_vec(), 7, Vec::new()));
            tokio::select! {
                _ = join_all(calls) => panic!("the lock is held"),
                () = until("all calls wrote", || member.header().revision == revision + 20) => {}
            }
            // A call proposes twice: it finds the key, and writes it. A round of retries would add as much again.
            assert!(node.proposals_after(index) < 50);
        })
        .await;
    }

    #[tokio::test]
    async fn a_cancelled_call_does_not_try_to_write_its_key() {
        single_member::with_member("lock-cancelled", async |node, _| {
            let server = single_member::server(node);
            let (call, member) = (single_member::call(&server), &server.member);
            let before = member.header().revision;
            let pending = acquire(&call, b"n".to_vec(), 0, Vec::new());
            assert!(pending.now_or_never().is_none());
            until("the call has ended", || member.streams.count() == 0).await;
            assert_eq!(member.header().revision, before);
        })
        .await;
    }
}
