//! Groups the watchers of the same range. A single watcher uses its own watch on the cluster. The second watcher of a
//! group starts a shared watch, called a feed.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use kv_api::error::ApiError;
use kv_api::etcdserverpb::WatchCreateRequest;
use kv_client::Client;
use kv_net::rpc::Method;
use kv_net::rpc::message::PREFIX;
use parking_lot::Mutex;
use tonic::Status;

use super::feed::{Feed, Reader, Upstream};
use super::lanes::Lanes;
use super::notifier::Notifier;
use crate::caller::Credentials;

/// Watchers can share a feed only if they have the same caller, range and `prev_kv` option.
#[derive(Clone, PartialEq, Eq, Hash)]
struct GroupKey {
    caller: Credentials,
    key: Vec<u8>,
    range_end: Vec<u8>,
    prev_kv: bool,
}

pub(crate) struct Hub {
    client: Client,
    lanes: Lanes,
    /// The groups of watchers that can share a watch on the cluster. A group is removed with its last watcher.
    groups: Mutex<HashMap<GroupKey, Weak<Group>>>,
    /// For each caller identity, the stream to the cluster that carries all its shared watches (feeds). This lock is
    /// separate from `groups`, because it is held while a stream is opened.
    upstreams: Mutex<HashMap<Credentials, Weak<Upstream>>>,
}

/// The watchers with the same [`GroupKey`]. Each of them holds a reference to the group.
pub(crate) struct Group {
    hub: Arc<Hub>,
    key: GroupKey,
    /// The group's shared watch on the cluster. The lock is held while that watch starts, so that a group never starts
    /// two.
    feed: Mutex<Weak<Feed>>,
}

impl Hub {
    pub(crate) fn new(client: Client) -> Arc<Hub> {
        Arc::new(Hub {
            lanes: Lanes::new(client.clone()),
            client,
            groups: Mutex::default(),
            upstreams: Mutex::default(),
        })
    }

    /// Returns the cluster's "no leader" error if no member has a leader. A caller that requires a leader must get this
    /// error even before it creates a watch.
    pub(crate) async fn leaderless(&self) -> Option<Status> {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("hasleader", "true"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }

        // Any call would show whether there is a leader, and AuthStatus is cheap. The five zero bytes are the gRPC
        // prefix of its empty request.
        let nothing = Bytes::from_static(&[0; PREFIX]);
        let answer = self
            .client
            .relay(Method::AuthStatus, &headers, &nothing)
            .await;

        let refusal = Status::from_header_map(answer.ok()?.headers())?;
        Some(refusal).filter(|status| ApiError::from_status(status) == Some(ApiError::NoLeader))
    }

    /// Opens a watch stream to the cluster for a single client. Also returns a ticket that reserves one of the
    /// connection's HTTP/2 streams until it is dropped.
    pub(crate) fn dedicated_stream(&self, caller: &Credentials) -> (kv_client::Watch, Arc<()>) {
        let (client, ticket) = self.lane();
        (caller.client(&client).watch(), ticket)
    }

    /// Returns a cluster client for a long-lived call, and a ticket that reserves one of its HTTP/2 streams until the
    /// ticket is dropped.
    pub(crate) fn lane(&self) -> (Client, Arc<()>) {
        self.lanes.take()
    }

    /// Returns the clients that are used only for long-lived calls.
    pub(crate) fn clients(&self) -> Vec<Client> {
        self.lanes.others()
    }

    /// Returns the group of watchers with which a watcher could share a watch on the cluster. Creates the group if
    /// necessary.
    pub(crate) fn group(
        self: &Arc<Hub>,
        caller: &Credentials,
        request: &WatchCreateRequest,
    ) -> Arc<Group> {
        let key = GroupKey {
            caller: caller.clone(),
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            prev_kv: request.prev_kv,
        };

        let mut groups = self.groups.lock();
        if let Some(group) = groups.get(&key).and_then(Weak::upgrade) {
            return group;
        }

        let group = Arc::new(Group {
            hub: self.clone(),
            key: key.clone(),
            feed: Mutex::default(),
        });
        groups.insert(key, Arc::downgrade(&group));
        group
    }

    /// Returns the stream to the cluster that carries a caller's shared watches, and opens it if necessary.
    fn upstream(&self, caller: &Credentials) -> Arc<Upstream> {
        let mut upstreams = self.upstreams.lock();
        if let Some(upstream) = upstreams.get(caller).and_then(Weak::upgrade) {
            return upstream;
        }

        upstreams.retain(|_, upstream| upstream.strong_count() > 0);
        let (client, ticket) = self.lane();
        let upstream = Upstream::open(&caller.client(&client), ticket);
        upstreams.insert(caller.clone(), Arc::downgrade(&upstream));
        upstream
    }

    /// Starts a feed for a range with this caller's credentials.
    fn feed(&self, caller: &Credentials, request: WatchCreateRequest) -> Option<Arc<Feed>> {
        let started = self.upstream(caller).watch(request.clone());
        if started.is_some() {
            return started;
        }
        // The stream to the cluster for this caller's shared watches has failed. Try once more on a new stream.
        self.upstreams.lock().remove(caller);
        self.upstream(caller).watch(request)
    }
}

impl Group {
    /// Returns true if the group has more than one watcher.
    pub(crate) fn is_shared(self: &Arc<Group>) -> bool {
        Arc::strong_count(self) > 1
    }

    /// Adds a watcher at revision `next` to the group's shared watch on the cluster. Only a synced watcher
    /// (`is_current`) may start that watch.
    pub(crate) fn join(
        self: &Arc<Group>,
        next: i64,
        is_current: bool,
        notifier: &Arc<Notifier>,
        watcher: i64,
    ) -> Option<Reader> {
        if !self.is_shared() {
            return None;
        }

        let mut feed = self.feed.lock();
        let running = feed.upgrade().filter(|feed| !feed.has_ended());
        if let Some(running) = running {
            return running.join(next, notifier, watcher);
        }

        if !is_current {
            return None;
        }
        let started = self.start_feed(next)?;
        *feed = Arc::downgrade(&started);
        started.join(next, notifier, watcher)
    }

    fn start_feed(&self, next: i64) -> Option<Arc<Feed>> {
        let request = WatchCreateRequest {
            key: self.key.key.clone(),
            range_end: self.key.range_end.clone(),
            start_revision: next,
            prev_kv: self.key.prev_kv,
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        self.hub.feed(&self.key.caller, request)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let mut groups = self.hub.groups.lock();
        // A new group of watchers for the same caller and range may have replaced this group in the map in the
        // meantime.
        if groups
            .get(&self.key)
            .is_some_and(|group| group.strong_count() == 0)
        {
            groups.remove(&self.key);
        }
    }
}
