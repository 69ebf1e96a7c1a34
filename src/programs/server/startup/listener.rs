//! Serves the peer and metrics addresses during startup, until the Raft node runs.

use std::io;
use std::sync::Arc;

use http::{Request, Response, StatusCode};
use kv_net::{Bound, Remote, RequestBody, Settings};
use kv_raft::admission::Newcomer;
use kv_runtime::supervisor::{Group, Supervisor, Tasks};
use kv_runtime::task::Tracker;
use kv_runtime::threads::Threads;

use super::recover;
use super::running::listener_task;
use crate::body::Body;
use crate::config::Config;
use crate::http::{error, pages, peer};
use crate::member_list::UnknownPeers;
use crate::peer_dialer;

/// A temporary listener. Its sockets stay bound after it is closed.
pub(crate) struct StartupListener {
    tasks: Tasks,
}

impl StartupListener {
    /// Serves connections from other members while this member, the `newcomer`, has no data and no Raft node yet.
    /// Adds the peer URLs of these members to `unknown_peers`.
    pub(crate) fn for_peers(
        config: &Config,
        newcomer: Option<Arc<Newcomer>>,
        unknown_peers: &UnknownPeers,
        sockets: &[Bound],
        settings: &Settings,
    ) -> io::Result<StartupListener> {
        let service = Peers {
            config: config.clone(),
            newcomer,
            unknown_peers: unknown_peers.clone(),
            peer_connections: Tracker::default(),
        };
        StartupListener::open(service, sockets, settings)
    }

    pub(super) fn open<S: kv_net::Service>(
        service: S,
        sockets: &[Bound],
        settings: &Settings,
    ) -> io::Result<StartupListener> {
        // Use a temporary task supervisor. The member's own one is created with the Raft node, which does not exist
        // yet.
        let tasks = Supervisor::new(Threads::current()).group(Group::Startup);
        let listener = StartupListener { tasks };
        let tasks = &listener.tasks;

        let service = Arc::new(service);
        for bound in sockets {
            let bound = bound.try_clone()?;
            let serve = kv_net::serve(bound, service.clone(), settings.clone(), tasks.stop.clone());
            tasks.spawn_graceful("startup listener", listener_task(serve));
        }
        Ok(listener)
    }

    /// Stops accepting connections. New connections wait in the socket's backlog until the member accepts them.
    pub(crate) async fn close(self) {
        let tasks = self.tasks.clone();
        drop(self);
        tasks.finish().await;
    }
}

impl Drop for StartupListener {
    fn drop(&mut self) {
        self.tasks.stop.cancel();
        self.tasks.abort();
    }
}

struct Peers {
    config: Config,
    newcomer: Option<Arc<Newcomer>>,
    unknown_peers: UnknownPeers,
    peer_connections: Tracker,
}

impl kv_net::Service for Peers {
    async fn call(&self, request: Request<RequestBody>, _: Arc<Remote>) -> Response<Body> {
        if request.uri().path() == recover::EMPTY_PATH && recover::is_empty(&self.config).await {
            return error(StatusCode::OK, "this member has no data");
        }

        let urls = peer::sender(&request).map(|(_, urls)| urls);
        let is_running = urls.is_some();
        // A member that waits for other members of kv must not count an unknown peer that runs etcd.
        if self.newcomer.is_some() || request.uri().path() == peer_dialer::PATH {
            self.unknown_peers.note(urls.unwrap_or_default());
        }

        let (Some(newcomer), peer_dialer::PATH) = (&self.newcomer, request.uri().path()) else {
            let text = "this member is still starting; try again later";
            return error(StatusCode::SERVICE_UNAVAILABLE, text);
        };

        let own = newcomer.identity();
        let serving = newcomer.clone();
        let has_id = peer_dialer::read_id(request.headers(), peer_dialer::CLUSTER_ID)
            == Some(own.cluster_id);
        let serve = async move |from, wire| serving.serve(from, wire).await;
        let mut response = peer::wire(own, request, &self.peer_connections, |_| false, serve);

        if response.status() == StatusCode::PRECONDITION_FAILED {
            if has_id || is_running {
                newcomer.meet_running_cluster(has_id);
            }
            // This member has not joined a cluster yet, so respond with 503 and not with a cluster ID mismatch.
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }
        response
    }
}

/// Serves health probes. Without a response, a supervisor would consider the process hung and kill it.
pub(super) struct Probes;

impl kv_net::Service for Probes {
    async fn call(&self, request: Request<RequestBody>, remote: Arc<Remote>) -> Response<Body> {
        remote.account().flow().note_call();
        pages(None, &request, request.uri().path(), &remote.account()).await
    }
}
