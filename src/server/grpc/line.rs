//! Locks and elections for those who only ask for them: the recipe of `client/concurrency.rs`, done by the member.
//!
//! Every step is a call to this member's own services in the name of the caller, so that whoever may not touch the
//! keys gets no lock. A call that is given up gives its place up too, whatever it was doing.
//!
//! A client that has lost its connection asks again, for the same lease, maybe at another member, while its first call
//! is still being cleaned up after. So the second one writes the key anew before it counts on it, and the clean-up
//! leaves alone what has been written since (etcd's does not: etcd#22613). The second one may be given up as well: if
//! the first one is still there when its turn comes, it writes the key anew before it says so. Only a place that this
//! member has told somebody to have is told again without a write.

use std::collections::HashMap;
use std::collections::VecDeque;
use std::collections::hash_map::RandomState;
use std::future::poll_fn;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use http::Extensions;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::super::data::Joined;
use super::super::hub::Requests;
use super::super::hub::Responses;
use super::super::member::Member;
use super::kv;
use super::lease;
use crate::auth::Who;
use crate::client::concurrency;
use crate::client::concurrency::Calls;
use crate::client::concurrency::Events;
use crate::client::concurrency::Turn;
use crate::client::concurrency::compare;
use crate::client::concurrency::delete_if;
use crate::client::concurrency::put_if;
use crate::error::ApiError;
use crate::error::Unlisted;
use crate::error::plain_reason;
use crate::lease::LeaseId;
use crate::machine::Command;
use crate::net::Remote;
use crate::net::memory::Kind;
use crate::proto::etcdserverpb::DeleteRangeRequest;
use crate::proto::etcdserverpb::DeleteRangeResponse;
use crate::proto::etcdserverpb::LeaseGrantRequest;
use crate::proto::etcdserverpb::LeaseRevokeRequest;
use crate::proto::etcdserverpb::PutRequest;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::RangeResponse;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::proto::etcdserverpb::TxnRequest;
use crate::proto::etcdserverpb::TxnResponse;
use crate::proto::etcdserverpb::WatchCreateRequest;
use crate::proto::etcdserverpb::WatchResponse;
use crate::proto::etcdserverpb::compare::TargetUnion;
use crate::proto::mvccpb::KeyValue;
use crate::util::task;

/// Seconds that a lease lives which is granted for a caller that brings none. It is renewed while the call waits.
const TTL: i64 = 60;
const RENEWAL: Duration = Duration::from_secs(TTL as u64 / 3);

/// Places that are remembered as told. One that is forgotten costs a write when it is asked for again.
const MOST_TOLD: usize = 10_000;

/// Bytes of watch responses that are taken from the hub at once.
const TOGETHER_BYTES: usize = 32 << 10;

/// What locks and elections are made of.
pub struct Lines {
    member: Arc<Member>,
    kv: Arc<kv::Service>,
    lease: Arc<lease::Service>,
    /// Shared by all calls for locks and elections; held while one comes or goes, not while it waits.
    places: Mutex<Places>,
}

/// The places that calls here are about, by a hash of their keys.
#[derive(Default)]
struct Places {
    hasher: RandomState,
    of: HashMap<u64, Place>,
}

#[derive(Default)]
struct Place {
    /// Calls that are under way.
    calls: usize,
    /// The creation of the key that somebody was told to have.
    told: Option<i64>,
    /// The last change of the key by a call that waits: to be undone by the last one that is given up.
    written: Option<i64>,
}

impl Place {
    /// Returns true if no other member may undo the last write of the key.
    fn is_safe(&self, key: &KeyValue) -> bool {
        self.told == Some(key.create_revision) || self.written == Some(key.mod_revision)
    }
}

impl Places {
    fn at(&mut self, key: &[u8]) -> &mut Place {
        let hash = self.hasher.hash_one(key);
        if self.of.len() >= MOST_TOLD && !self.of.contains_key(&hash) {
            self.of.retain(|_, place| place.calls > 0);
        }
        self.of.entry(hash).or_default()
    }

    /// Notes a change by a call that waits. The last change counts, whichever is answered first.
    fn note(&mut self, key: &[u8], written: Option<i64>) {
        let place = self.at(key);
        place.written = place.written.max(written);
    }

    /// Ends a call, which may have come to its turn. Returns the change to undo, if that is left to it.
    fn leave(&mut self, key: &[u8], won: Option<&Won>) -> Option<i64> {
        let place = self.at(key);
        debug_assert!(place.calls > 0, "a call leaves that has not come");
        place.calls -= 1;
        if let Some(won) = won {
            place.told = Some(won.revision);
            place.written = None;
        }
        if place.calls > 0 {
            return None;
        }
        let written = place.written.take();
        if place.told.is_none() {
            let hash = self.hasher.hash_one(key);
            self.of.remove(&hash);
        }
        written
    }
}

/// What a caller wants: a place in the line `name`, and his turn.
pub struct Wish {
    pub name: Vec<u8>,
    /// 0 if the caller has none.
    pub lease: i64,
    pub value: Vec<u8>,
}

/// A place whose turn it is.
pub struct Won {
    pub key: Vec<u8>,
    /// When the place was taken.
    pub revision: i64,
    pub lease: i64,
    /// What the store said when the place was taken.
    pub taken: Option<ResponseHeader>,
    /// What it said last.
    pub header: Option<ResponseHeader>,
}

impl Lines {
    pub fn new(member: Arc<Member>, kv: Arc<kv::Service>, lease: Arc<lease::Service>) -> Lines {
        Lines {
            member,
            kv,
            lease,
            places: Mutex::default(),
        }
    }

    /// Calls in the name of who asks.
    pub fn calls<T>(self: &Arc<Lines>, request: &Request<T>) -> Inside {
        Inside {
            lines: self.clone(),
            metadata: request.metadata().clone(),
            extensions: request.extensions().clone(),
        }
    }
}

/// Waits for a caller's turn. Dropped before that, it leaves nothing behind.
pub async fn win(calls: Inside, wish: Wish) -> Result<Won, Status> {
    let remote = calls.extensions.get::<Arc<Remote>>();
    let kept = wish.name.len() + wish.value.len();
    let charge = remote.map(|it| it.memory.open_call(kept)).transpose()?;
    // In a task of its own, which ends no write in the middle and cleans up after itself.
    let (sender, won) = oneshot::channel();
    let given_up = CancellationToken::new();
    let _guard = given_up.clone().drop_guard();
    let member = calls.lines.member.clone();
    // The member's, so that it is not cut off when the server stops.
    member.streams.spawn(task::boxed(async move {
        let _charge = charge;
        let granted = wish.lease == 0;
        let lease = match calls.lease(wish.lease).await {
            Ok(lease) => lease,
            Err(status) => return drop(sender.send(Err(status))),
        };
        let attempt = Attempt {
            key: concurrency::key(&wish.name, lease),
            calls: &calls,
            lease,
            granted,
            given_up,
        };
        let outcome = attempt.run(&wish).await;
        let lost = outcome.is_err();
        let _ = sender.send(outcome);
        if granted && lost {
            let revoke = Command::LeaseRevoke(LeaseRevokeRequest { id: lease });
            let _ = calls.lines.member.propose(revoke).await;
        }
    }));
    won.await.unwrap_or_else(|_| Err(ApiError::Stopped.into()))
}

/// A place in a line, and the header of the answer that gave it.
enum Taken {
    First(Won),
    Behind(Turn<Inside>, Option<ResponseHeader>),
}

/// One call's way to its turn.
struct Attempt<'a> {
    calls: &'a Inside,
    key: Vec<u8>,
    lease: i64,
    /// The lease is the call's own.
    granted: bool,
    given_up: CancellationToken,
}

impl Attempt<'_> {
    async fn run(&self, wish: &Wish) -> Result<Won, Status> {
        let places = &self.calls.lines.places;
        places.lock().at(&self.key).calls += 1;
        let mut outcome = match self.take(wish).await {
            Ok(Taken::First(won)) => Ok(won),
            Ok(Taken::Behind(turn, header)) => self.wait(turn, header).await,
            Err(status) => Err(status),
        };
        // Whoever has gone is not told, and what nobody is told of is undone.
        if self.given_up.is_cancelled() {
            outcome = Err(ApiError::Canceled.into());
        }
        let written = places.lock().leave(&self.key, outcome.as_ref().ok());
        if let Some(written) = written {
            let delete = delete_if(&self.key, TargetUnion::ModRevision(written));
            let _ = self.calls.lines.member.propose(Command::Txn(delete)).await;
        }
        outcome
    }

    /// Takes the place, or the one that another call for the same lease has taken.
    async fn take(&self, wish: &Wish) -> Result<Taken, Status> {
        loop {
            let taken = Turn::take(self.calls.clone(), self.lease, &wish.name, &wish.value);
            let (turn, line) = taken.await?;
            let since = turn.revision();
            let first = line.first.as_ref();
            let has_come = first.is_none_or(|kv| kv.create_revision == since);
            let told = self.calls.lines.places.lock().at(&self.key).told == Some(since);
            let written = match line.own {
                None => Some(since),
                Some(own) if told && own.value == wish.value => None,
                Some(own) => match self.write_anew(&own, &wish.value, first).await? {
                    // Whoever has the turn may have been told so by another member.
                    Some(header) => (!has_come).then_some(header.revision),
                    None => continue,
                },
            };
            self.calls.lines.places.lock().note(&self.key, written);
            let won = self.won(since, line.header, line.header);
            return Ok(match has_come {
                true => Taken::First(won),
                false => Taken::Behind(turn, line.header),
            });
        }
    }

    /// Writes the key again, so that a call that is given up leaves it. Returns nothing if it is not as it was, or if
    /// `first`, whose turn it was, is gone.
    async fn write_anew(
        &self,
        own: &KeyValue,
        value: &[u8],
        first: Option<&KeyValue>,
    ) -> Result<Option<ResponseHeader>, Status> {
        let put = PutRequest {
            key: self.key.clone(),
            value: value.to_vec(),
            lease: self.lease,
            ..PutRequest::default()
        };
        let mut request = put_if(put, TargetUnion::ModRevision(own.mod_revision));
        if let Some(kv) = first {
            let target = TargetUnion::CreateRevision(kv.create_revision);
            request.compare.push(compare(&kv.key, target));
        }
        let response = self.calls.txn(request).await?;
        let header = response.header.unwrap_or_default();
        Ok(response.succeeded.then_some(header))
    }

    async fn wait(
        &self,
        mut turn: Turn<Inside>,
        taken: Option<ResponseHeader>,
    ) -> Result<Won, Status> {
        let lines = &self.calls.lines;
        loop {
            let own = tokio::select! {
                // Whoever has gone needs no write, and nobody would undo it.
                biased;
                () = self.given_up.cancelled() => return Err(ApiError::Canceled.into()),
                () = lines.member.stop.cancelled() => return Err(ApiError::Stopped.into()),
                own = turn.come() => own?,
                () = self.keep_alive() => RangeResponse::default(),
            };
            let kv = own.kvs.first().ok_or(Unlisted::SessionExpired)?;
            let is_safe = lines.places.lock().at(&self.key).is_safe(kv);
            let header = match is_safe {
                true => own.header,
                false => match self.write_anew(kv, &kv.value, None).await? {
                    None => continue,
                    written => written,
                },
            };
            return Ok(self.won(kv.create_revision, taken, header));
        }
    }

    /// Renews the lease if nobody else does. Returns when it is lost.
    async fn keep_alive(&self) {
        let node = &self.calls.lines.member.node;
        loop {
            match self.granted {
                true => tokio::time::sleep(RENEWAL).await,
                false => std::future::pending().await,
            }
            if let Ok(..=0) = node.renew(LeaseId(self.lease), None).await {
                return;
            }
        }
    }

    fn won(
        &self,
        revision: i64,
        taken: Option<ResponseHeader>,
        header: Option<ResponseHeader>,
    ) -> Won {
        Won {
            key: self.key.clone(),
            revision,
            lease: self.lease,
            taken,
            header,
        }
    }
}

/// This member's services, called in somebody's name.
#[derive(Clone)]
pub struct Inside {
    lines: Arc<Lines>,
    metadata: MetadataMap,
    extensions: Extensions,
}

impl Inside {
    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), self.extensions.clone(), message)
    }

    /// The lease that a caller names, or a new one.
    pub async fn lease(&self, named: i64) -> Result<i64, Status> {
        if named != 0 {
            return Ok(named);
        }
        let request = LeaseGrantRequest { ttl: TTL, id: 0 };
        let granted = self.lines.lease.lease_grant(self.request(request)).await;
        Ok(granted.map_err(told)?.into_inner().id)
    }

    pub async fn delete(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
        let deleted = self.lines.kv.delete_range(self.request(request)).await;
        deleted.map(Response::into_inner).map_err(told)
    }
}

/// What etcd's own client makes of a refusal: its text stays, its code is lost.
pub fn told(status: Status) -> Status {
    match status.code() {
        Code::Cancelled | Code::DeadlineExceeded => status,
        _ => Status::unknown(status.message()),
    }
}

impl Calls for Inside {
    type Error = Status;
    type Events = Heard;

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let answer = self.lines.kv.txn(self.request(request)).await;
        answer.map(Response::into_inner).map_err(told)
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let request = self.request(request);
        let mut memory = super::super::caller::memory(&request);
        let encoded = self.lines.kv.range_encoded(request).await.map_err(told)?;
        memory.set(encoded.message().len());
        // The decoded values point into these bytes, and so keep the charge.
        let bytes = memory.attach(encoded.bytes.into()).slice(encoded.start..);
        RangeResponse::decode(bytes).map_err(|error| Status::internal(error.to_string()))
    }

    async fn watch(&self, request: WatchCreateRequest) -> Result<Heard, Status> {
        let who: Who = self.extensions.get().cloned().unwrap_or_default();
        let remote = self.extensions.get::<Arc<Remote>>().cloned();
        let watches = remote.as_ref().map(|it| it.memory.clone());
        let watches = watches.unwrap_or_default();
        // What it hears is read here, whatever else the client leaves unread.
        let (requests, responses) = self.lines.member.hub.open(None, watches).await?;
        let now = self.lines.member.node.machine().store.revision();
        requests.create(request, Ok(who.lasting()), now).await?;
        Ok(Heard {
            _requests: requests,
            responses,
            remote,
            ready: VecDeque::new(),
        })
    }
}

/// What a watch inside the member hears.
pub struct Heard {
    _requests: Requests,
    responses: Responses,
    /// The client that waits for what is heard.
    remote: Option<Arc<Remote>>,
    ready: VecDeque<WatchResponse>,
}

impl Events for Heard {
    type Error = Status;

    async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            match self.ready.pop_front() {
                Some(response) if response.canceled && response.compact_revision == 0 => {
                    return Err(Status::unknown(plain_reason(&response.cancel_reason)));
                }
                Some(response) if response.created && !response.canceled => {}
                Some(response) => return Ok(response),
                None => self.hear().await?,
            }
        }
    }
}

impl Heard {
    async fn hear(&mut self) -> Result<(), Status> {
        let responses = &self.responses;
        let frames = poll_fn(|cx| responses.poll(cx, TOGETHER_BYTES)).await;
        if let Some(remote) = &self.remote {
            // All who hear of a change share it until here, and each has a copy from here on.
            remote.memory.caught_up(Kind::Responses).await;
        }
        for frame in frames.ok_or(ApiError::Stopped)?? {
            let mut encoded = Joined::default();
            frame.encode(&mut encoded);
            let response = WatchResponse::decode(encoded.finish());
            let response = response.map_err(|error| Status::internal(error.to_string()))?;
            self.ready.push_back(response);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn won(revision: i64) -> Won {
        Won {
            key: b"k".to_vec(),
            revision,
            lease: 1,
            taken: None,
            header: None,
        }
    }

    #[test]
    fn only_the_last_call_undoes_what_nobody_was_told_of() {
        let mut places = Places::default();
        let begin = |places: &mut Places, written| {
            places.at(b"k").calls += 1;
            places.note(b"k", Some(written));
        };
        begin(&mut places, 6);
        begin(&mut places, 5);
        assert_eq!(places.leave(b"k", None), None, "another call waits");
        assert_eq!(places.leave(b"k", None), Some(6));
        assert!(places.of.is_empty());

        begin(&mut places, 7);
        begin(&mut places, 8);
        assert_eq!(places.leave(b"k", Some(&won(7))), None);
        assert_eq!(places.leave(b"k", None), None, "somebody has the turn");
        assert_eq!(places.at(b"k").told, Some(7));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut places = Places::default();
        for name in 0..2 * MOST_TOLD {
            let key = name.to_be_bytes();
            places.at(&key).calls += 1;
            places.leave(&key, Some(&won(1)));
        }
        assert!(places.of.len() <= MOST_TOLD);
    }
}
