//! Locks and elections, built from leases, keys and watches like etcd's `concurrency` package.
//!
//! Each waiter writes a key under a common prefix and attaches it to a lease that it keeps alive. The keys form a queue
//! ordered by create revision: the oldest key holds the lock, or is the leader. The code is generic over [`Calls`]. A
//! client sends the calls over the network. A member executes them locally for its Lock and Election services.

use std::future::Future;
use std::time::Duration;

use kv_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kv_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::response_op::Response;
use kv_api::etcdserverpb::watch_create_request::FilterType;
use kv_api::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RangeResponse, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
};
use kv_api::mvccpb::event::EventType;
use kv_api::mvccpb::{Event, KeyValue};

use crate::{Client, Error, KeepAlive, Keys, Result, Watcher};

/// A lease that is kept alive, so that its keys are deleted when their owner dies.
pub struct Session {
    client: Client,
    lease: i64,
    renewals: KeepAlive,
}

impl Session {
    /// Grants a lease and keeps it alive while the session lives.
    pub async fn open(client: &Client, ttl: Duration) -> Result<Session> {
        let request = LeaseGrantRequest {
            ttl: ttl.as_secs() as i64,
            id: 0,
        };
        let lease = client.lease().grant(request).await?.id;
        Ok(Session {
            client: client.clone(),
            lease,
            renewals: client.lease().keep_alive(lease),
        })
    }

    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// Waits until the lease is lost.
    pub async fn lost(&mut self) {
        while self.renewals.next().await.is_some() {}
    }

    /// Revokes the lease, which deletes its keys. Errors are ignored: the lease is already gone, or will expire.
    pub async fn close(self) {
        let request = LeaseRevokeRequest { id: self.lease };
        let _ = self.client.lease().revoke(request).await;
    }
}

/// The calls that locks and elections need, sent with one user's credentials.
pub trait Calls: Send + Sync {
    type Error;
    type Events: Events<Error = Self::Error>;

    fn txn(
        &self,
        request: TxnRequest,
    ) -> impl Future<Output = Result<TxnResponse, Self::Error>> + Send;

    fn range(
        &self,
        request: RangeRequest,
    ) -> impl Future<Output = Result<RangeResponse, Self::Error>> + Send;

    fn watch(
        &self,
        request: WatchCreateRequest,
    ) -> impl Future<Output = Result<Self::Events, Self::Error>> + Send;
}

/// The responses of one watch.
pub trait Events: Send {
    type Error;

    /// Waits for the next response. A cancelled watch is an error, unless compaction was the reason.
    fn next(&mut self) -> impl Future<Output = Result<WatchResponse, Self::Error>> + Send;
}

impl Calls for Client {
    type Error = Error;
    type Events = Watcher;

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse> {
        self.kv().txn(request).await
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.kv().range(request).await
    }

    async fn watch(&self, request: WatchCreateRequest) -> Result<Watcher> {
        Client::watch(self).start(request)
    }
}

impl Events for Watcher {
    type Error = Error;

    async fn next(&mut self) -> Result<WatchResponse> {
        let response = Watcher::next(self).await.ok_or(Error::Canceled)??;
        if response.canceled && response.compact_revision == 0 {
            Err(Error::Canceled)
        } else {
            Ok(response)
        }
    }
}

/// One waiter's key in the queue of a lock or election.
pub struct QueueEntry<C = Client> {
    calls: C,
    prefix: Vec<u8>,
    key: Vec<u8>,
    /// The create revision of the key. Lower revisions come first.
    revision: i64,
}

/// The state of the queue at the moment a waiter joined it.
pub struct QueueState {
    pub header: Option<ResponseHeader>,
    /// The waiter's key, if it already existed.
    pub own: Option<KeyValue>,
    /// The oldest key, which holds the lock or is the leader.
    pub first: Option<KeyValue>,
}

impl QueueEntry {
    /// Joins the queue `name`. Other clients can read `value`.
    pub async fn queue(session: &Session, name: &[u8], value: &[u8]) -> Result<QueueEntry> {
        let taken = QueueEntry::take(session.client.clone(), session.lease, name, value);
        taken.await.map(|(turn, _)| turn)
    }
}

impl<C: Calls> QueueEntry<C> {
    /// Creates the key of `lease` in the queue `name`, or reuses the key if it already exists.
    pub async fn take(
        calls: C,
        lease: i64,
        name: &[u8],
        value: &[u8],
    ) -> Result<(QueueEntry<C>, QueueState), C::Error> {
        let prefix = prefix(name);
        let key = key(name, lease);
        let put = PutRequest::new(key.clone(), value).with_lease(lease);
        let get = RangeRequest::one(key.clone());
        let first = || Request::RequestRange(oldest(&prefix)).into();
        let request = TxnRequest {
            compare: vec![compare(&key, TargetUnion::CreateRevision(0))],
            success: vec![Request::RequestPut(put).into(), first()],
            failure: vec![Request::RequestRange(get).into(), first()],
        };
        let response = calls.txn(request).await?;

        let mut found = response.responses.into_iter().map(|op| match op.response {
            Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => None,
        });
        let state = QueueState {
            header: response.header,
            own: found.next().flatten(),
            first: found.next().flatten(),
        };

        let now = state.header.unwrap_or_default().revision;
        let turn = QueueEntry {
            calls,
            prefix,
            key,
            revision: state.own.as_ref().map_or(now, |kv| kv.create_revision),
        };
        Ok((turn, state))
    }

    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns the create revision of the waiter's key. The waiter is still in the queue as long as the stored key has
    /// this create revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Waits until all older keys are deleted. Returns the waiter's own key, or an empty range if that was deleted too.
    pub async fn wait_until_first(&mut self) -> Result<RangeResponse, C::Error> {
        loop {
            self.wait_for_older_keys().await?;
            let own = RangeRequest::one(self.key.clone());
            let own = self.calls.range(own).await?;
            match own.kvs.first() {
                // Another call with the same lease deleted and recreated this waiter's key. The key is now later in the
                // queue, so wait again.
                Some(kv) if kv.create_revision != self.revision => {
                    self.revision = kv.create_revision;
                }
                _ => return Ok(own),
            }
        }
    }

    /// Waits until all keys of this lock or election with a lower create revision are deleted.
    async fn wait_for_older_keys(&self) -> Result<(), C::Error> {
        // No key can be older than the first revision. Return early, because `max_create_revision: 0` would disable the
        // filter.
        if self.revision <= 1 {
            return Ok(());
        }

        loop {
            let older = RangeRequest {
                max_create_revision: self.revision - 1,
                limit: 1,
                keys_only: true,
                sort_order: SortOrder::Descend.into(),
                sort_target: SortTarget::Create.into(),
                ..Keys::prefix(&self.prefix).at(0)
            };
            let response = self.calls.range(older).await?;

            let seen = response.header.unwrap_or_default().revision;
            match response.kvs.into_iter().next() {
                Some(kv) => self.wait_for_deletion(kv, seen + 1).await?,
                None => return Ok(()),
            }
        }
    }

    async fn wait_for_deletion(&self, kv: KeyValue, start_revision: i64) -> Result<(), C::Error> {
        let request = WatchCreateRequest {
            filters: vec![FilterType::Noput.into()],
            ..Keys::one(&kv.key).watch_from(start_revision)
        };
        let mut events = self.calls.watch(request).await?;
        loop {
            if is_end(&events.next().await?) {
                return Ok(());
            }
        }
    }

    /// Leaves the queue: deletes the waiter's key, unless that key has been recreated in the meantime.
    pub async fn leave(self) -> Result<(), C::Error> {
        let target = TargetUnion::CreateRevision(self.revision);
        let request = delete_if(&self.key, target);
        self.calls.txn(request).await.map(drop)
    }
}

/// Follows the leader of an election.
pub struct Observer<C: Calls = Client> {
    calls: C,
    prefix: Vec<u8>,
    /// The watch on the current leader's key.
    leader: Option<C::Events>,
}

impl<C: Calls> Observer<C> {
    pub fn of(calls: C, name: &[u8]) -> Observer<C> {
        Observer {
            calls,
            prefix: prefix(name),
            leader: None,
        }
    }

    /// Waits for the next leader, or for a new value of the current leader.
    pub async fn next(&mut self) -> Result<RangeResponse, C::Error> {
        loop {
            let Some(events) = &mut self.leader else {
                return self.first().await;
            };
            let response = events.next().await?;

            // The leader's key was deleted. Even if it was recreated since, it is now at the end of the queue.
            if is_end(&response) {
                self.leader = None;
                continue;
            }

            // If the leader has changed its value several times, report only the newest value.
            if let Some(event) = response.events.into_iter().next_back() {
                return Ok(RangeResponse {
                    header: response.header,
                    kvs: event.kv.into_iter().collect(),
                    ..Default::default()
                });
            }
        }
    }

    /// Waits until the queue has a key, and starts watching the oldest one.
    async fn first(&mut self) -> Result<RangeResponse, C::Error> {
        loop {
            let response = self.calls.range(oldest(&self.prefix)).await?;
            let header = response.header;
            let revision = header.unwrap_or_default().revision;

            if let Some(kv) = response.kvs.into_iter().next() {
                let request = Keys::one(&kv.key).watch_from(revision + 1);
                self.leader = Some(self.calls.watch(request).await?);
                return Ok(RangeResponse {
                    header,
                    kvs: vec![kv],
                    ..Default::default()
                });
            }

            let request = Keys::prefix(&self.prefix).watch_from(revision + 1);
            let mut events = self.calls.watch(request).await?;
            events.next().await?;
        }
    }
}

/// Returns true if the watched key was deleted, or may have been because the watch was cancelled.
fn is_end(response: &WatchResponse) -> bool {
    let gone = |event: &Event| event.r#type() == EventType::Delete;
    response.canceled || response.events.iter().any(gone)
}

/// The common prefix of the keys in the queue `name`.
fn prefix(name: &[u8]) -> Vec<u8> {
    [name, b"/"].concat()
}

/// The key of `lease` in the queue `name`.
pub fn key(name: &[u8], lease: i64) -> Vec<u8> {
    let sign = if lease < 0 { "-" } else { "" };
    let id = format!("{sign}{:x}", lease.unsigned_abs());
    [name, b"/", id.as_bytes()].concat()
}

/// Builds the request for the oldest key in the queue `name`.
pub fn first(name: &[u8]) -> RangeRequest {
    oldest(&prefix(name))
}

fn oldest(prefix: &[u8]) -> RangeRequest {
    RangeRequest {
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..Keys::prefix(prefix).at(0)
    }
}

/// Builds a transaction that puts a key if the key matches `target`.
pub fn put_if(put: PutRequest, target: TargetUnion) -> TxnRequest {
    let condition = compare(&put.key, target);
    TxnRequest::of([Request::RequestPut(put)]).only_if([condition])
}

/// Builds a transaction that deletes a key if the key matches `target`.
pub fn delete_if(key: &[u8], target: TargetUnion) -> TxnRequest {
    let delete = DeleteRangeRequest::one(key);
    TxnRequest::of([Request::RequestDeleteRange(delete)]).only_if([compare(key, target)])
}

/// Builds a comparison that is true if the key matches `target`.
pub fn compare(key: &[u8], target: TargetUnion) -> Compare {
    let kind = match target {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    Compare {
        key: key.to_vec(),
        target: kind.into(),
        target_union: Some(target),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    /// A fake election. Holds the successive leaders in reverse order. When a leader's key is watched, one response
    /// reports that the leader has resigned and campaigned again.
    struct Leaders(Mutex<Vec<&'static str>>);

    impl Calls for Leaders {
        type Error = Error;
        type Events = Returns;

        async fn txn(&self, _: TxnRequest) -> Result<TxnResponse> {
            Err(Error::Canceled)
        }

        async fn range(&self, _: RangeRequest) -> Result<RangeResponse> {
            let leader = self.0.lock().pop().ok_or(Error::Canceled)?;
            let kv = KeyValue {
                key: leader.into(),
                ..Default::default()
            };
            Ok(RangeResponse {
                kvs: vec![kv],
                ..Default::default()
            })
        }

        async fn watch(&self, _: WatchCreateRequest) -> Result<Returns> {
            Ok(Returns)
        }
    }

    struct Returns;

    impl Events for Returns {
        type Error = Error;

        async fn next(&mut self) -> Result<WatchResponse> {
            let event = |kind: EventType| Event {
                r#type: kind as i32,
                ..Default::default()
            };
            Ok(WatchResponse {
                events: [EventType::Delete, EventType::Put].map(event).into(),
                ..Default::default()
            })
        }
    }

    #[tokio::test]
    async fn observer_skips_a_leader_that_resigned_and_campaigned_again() {
        let leaders = Leaders(Mutex::new(vec!["a/2", "a/1"]));
        let mut observer = Observer::of(leaders, b"a");
        for leader in ["a/1", "a/2"] {
            let observed = observer.next().await.expect("a leader");
            assert_eq!(observed.kvs[0].key, leader);
        }
    }

    #[test]
    fn keys_have_the_lease_in_hexadecimal() {
        let cases = [
            (0x4d, "a/4d"),
            (-1, "a/-1"),
            (i64::MAX, "a/7fffffffffffffff"),
        ];
        for (lease, want) in cases {
            assert_eq!(key(b"a", lease), want.as_bytes());
        }
    }
}
