//! The network of a starting member: whom it asks for member lists, and where it listens meanwhile.
//! `raft/admission/decide.rs` decides what follows from the answers.

use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use kv_base::{Fault, Reason, reason};
use kv_net::dns::resolve;
use kv_net::{Bound, Url};
use kv_raft::Node;
use kv_raft::admission::{KnownMember, Newcomer, PeerPort, Reply};
use kv_runtime::blocking::blocking;

use crate::config::Config;
use crate::member_list::{Members, fetch_roster, find_at, find_by_name, others, resolve_all};
use crate::startup::listener::{Callers, StartupListener};
use crate::tls::Tls;

pub(super) struct Network<'a> {
    config: &'a Config,
    tls: &'a Tls,
    /// The addresses to ask.
    others: Vec<Url>,
    callers: Callers,
    /// The bound peer addresses of this member.
    pub(super) sockets: &'a [Bound],
    /// The members of `--initial-cluster`, if this member has neither data nor `--join`.
    pub(super) listed: Option<Members>,
}

impl<'a> Network<'a> {
    pub(super) fn new(config: &'a Config, tls: &'a Tls) -> Network<'a> {
        Network {
            config,
            tls,
            others: others(config),
            callers: Callers::default(),
            sockets: &[],
            listed: None,
        }
    }

    /// Also asks the members that `node` knows.
    pub(super) fn with_peers_of(mut self, node: &Node) -> Network<'a> {
        let (cluster, own) = (node.cluster(), node.identity().member_id);
        let peers = cluster.members().filter(|peer| peer.id != own);
        let urls = peers.flat_map(|peer| &peer.peer_urls);
        self.others.extend(urls.flat_map(|url| Url::parse(url)));
        self
    }

    /// The running members that have connected, if the flags may lack them: those of a first member list no others, and
    /// `--join` may be stale. With a shared CA, a caller could be a client that runs a cluster of its own.
    fn callers(&self) -> Vec<Url> {
        let may_ask = match self.config.join[..] {
            [] => self.others.is_empty(),
            _ => !self.tls.shares_a_ca,
        };
        Vec::from_iter(self.callers.lock().iter().filter(|_| may_ask).cloned())
    }

    /// Fails if `--host` is not the address at which the other members try to reach this one.
    pub(super) async fn check_host(self, node: &Node) -> Result<(), Fault> {
        let (config, cluster, id) = (self.config, node.cluster(), node.identity().member_id);
        let is_host_advertised = !config.host.is_empty() && !config.explicit.advertise_peer;
        let urls = Vec::from_iter(config.advertise_peer.iter().map(Url::to_string));
        let Some(own) = cluster
            .member(id)
            .filter(|own| is_host_advertised && own.peer_urls != urls)
        else {
            return Ok(());
        };
        let (old, new) = (own.peer_urls.clone(), urls.clone());
        if !blocking(move || resolve_all(&old, resolve).is_disjoint(&resolve_all(&new, resolve)))
            .await
        {
            return Ok(());
        }
        // The update may have happened while this member was down.
        if self.with_peers_of(node).find().await.is_ok() {
            return Ok(());
        }
        let (old, new) = (own.peer_urls.join(","), urls.join(","));
        Err(Fault::Misconfigured(reason!(
            "the cluster knows this member at {old}, but --host and the TLS flags give {new}. Restore these flags, or \
             first run this against the running cluster:  kv member update {id:x} --peer-urls={new}"
        )))
    }
}

impl PeerPort for Network<'_> {
    fn clusters(&self) -> BoxFuture<'_, Vec<Reply>> {
        Box::pin(async move {
            let ask = |url| fetch_roster(&self.tls.dialer, url);
            let mut replies = join_all(self.others.iter().cloned().map(ask)).await;
            if !replies
                .iter()
                .any(|reply| matches!(reply, Reply::Clusters(_)))
            {
                replies.extend(join_all(self.callers().into_iter().map(ask)).await);
            }
            replies
        })
    }

    fn find(&self) -> BoxFuture<'_, Result<KnownMember, Reason>> {
        let (config, dialer, callers) = (self.config, &self.tls.dialer, self.callers());
        Box::pin(async move {
            let found = match &self.listed {
                Some(members) => find_by_name(config, dialer, members).await,
                None => find_at(config, dialer, &self.others).await,
            };
            if found.is_err() && !callers.is_empty() {
                return find_at(config, dialer, &callers).await;
            }
            found
        })
    }

    fn listen(&self, newcomer: Option<Arc<Newcomer>>) -> Result<Box<dyn Send>, String> {
        let settings = self.tls.peer_listener(self.config);
        let listener = StartupListener::for_peers(
            self.config,
            newcomer,
            &self.callers,
            self.sockets,
            &settings,
        );
        Ok(Box::new(listener.map_err(|error| error.to_string())?))
    }
}
