//! What answers on the peer and metrics addresses before the member has begun.

use std::io;
use std::sync::Arc;

use http::Request;
use http::Response;
use http::StatusCode;
use hyper::body::Incoming;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::body::Body;
use super::dial;
use super::http::error;
use super::http::pages;
use super::http::peer;
use crate::net;
use crate::net::Bound;
use crate::net::Remote;
use crate::net::Settings;
use crate::raft::Newcomer;

/// Serves addresses for a while. They stay bound when it is gone.
pub struct Lobby {
    listeners: JoinSet<io::Result<()>>,
    stop: CancellationToken,
}

impl Lobby {
    /// Lets the others talk to a newcomer.
    pub fn for_peers(
        newcomer: &Arc<Newcomer>,
        sockets: &[Bound],
        settings: &Settings,
    ) -> io::Result<Lobby> {
        let service = Peers {
            newcomer: newcomer.clone(),
            visits: TaskTracker::new(),
        };
        Lobby::open(service, sockets, settings)
    }

    /// Answers probes: who hears nothing takes this process for one that hangs, and ends it.
    pub fn for_probes(sockets: &[Bound], settings: &Settings) -> io::Result<Lobby> {
        Lobby::open(Probes, sockets, settings)
    }

    fn open<S: net::Service>(
        service: S,
        sockets: &[Bound],
        settings: &Settings,
    ) -> io::Result<Lobby> {
        let stop = CancellationToken::new();
        let service = Arc::new(service);
        let mut listeners = JoinSet::new();
        for bound in sockets {
            let bound = bound.try_clone()?;
            let serve = net::serve(bound, service.clone(), settings.clone(), stop.clone());
            listeners.spawn(serve);
        }
        Ok(Lobby { listeners, stop })
    }

    /// Returns once nobody is let in any more. Who comes now waits for the member.
    pub async fn close(mut self) {
        self.stop.cancel();
        self.listeners.shutdown().await;
    }
}

impl Drop for Lobby {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

struct Peers {
    newcomer: Arc<Newcomer>,
    visits: TaskTracker,
}

impl net::Service for Peers {
    type Body = Body;

    async fn call(&self, request: Request<Incoming>, _: Arc<Remote>) -> Response<Body> {
        if request.uri().path() != dial::PATH {
            let text = "this member is still starting; try again later";
            return error(StatusCode::SERVICE_UNAVAILABLE, text);
        }
        let newcomer = self.newcomer.clone();
        let own = newcomer.identity();
        let has_id = peer::read_id(&request, dial::CLUSTER_ID) == Some(own.cluster_id);
        let serve = async move |from, wire| newcomer.serve(from, wire).await;
        let mut response = peer::wire(own, request, &self.visits, |_| false, serve);
        if response.status() == StatusCode::PRECONDITION_FAILED {
            self.newcomer.meet_running_cluster(has_id);
            // What has not begun is no other cluster.
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }
        response
    }
}

struct Probes;

impl net::Service for Probes {
    type Body = Body;

    async fn call(&self, request: Request<Incoming>, remote: Arc<Remote>) -> Response<Body> {
        remote.calls.inc();
        remote.memory.caught_up().await;
        let page = pages(None, &request, request.uri().path()).await;
        page.map(|body| body.charged(&remote.memory))
    }
}
