//! The network of a starting member: whom it asks for member lists, and where it listens meanwhile.
//! `data/raft/admission/` decides what follows from the answers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all, try_join_all};
use kv_api::etcdserverpb::Member;
use kv_interfaces::{Fault, Reason, reason};
use kv_net::dns::resolve;
use kv_net::{Bound, Url};
use kv_raft::admission::{
    FoundVia, KnownMember, LocalMember, Newcomer, PeerPort, PeerReply, Proof, Verdict,
};
use kv_runtime::blocking::blocking;
use kv_state::cluster::{Cluster, member_id};
use kv_storage::disk::RealDisk;
use kv_storage::wal;
use tokio::time::Instant;
use tracing::warn;

use crate::config::Config;
use crate::member_list::{
    LOCATE_TIMEOUT, Members, UnknownPeers, fetch_cluster_info, find_at, find_by_name,
    other_founders, others, resolve_all, texts,
};
use crate::startup::listener::StartupListener;
use crate::startup::other_clusters::AddressToAsk;
use crate::startup::tls_move::{self, Step};
use crate::tls::Tls;

/// How long a member listens for unknown peers before it gives up. A running member dials ten times a second.
const UNKNOWN_PEERS_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause between two requests to a member that is still starting.
const START_POLL: Duration = Duration::from_millis(200);

pub(super) struct RealPeerPort<'a> {
    config: &'a Config,
    tls: &'a Tls,
    /// The addresses to ask.
    others: Vec<Url>,
    unknown_peers: UnknownPeers,
    /// The bound peer addresses of this member.
    pub(super) sockets: &'a [Bound],
    /// The members of `--initial-cluster`, if this member has neither data nor `--join`.
    pub(super) listed: Option<Members>,
}

impl<'a> RealPeerPort<'a> {
    pub(super) fn new(config: &'a Config, tls: &'a Tls) -> RealPeerPort<'a> {
        RealPeerPort {
            config,
            tls,
            others: others(config),
            unknown_peers: UnknownPeers::default(),
            sockets: &[],
            listed: None,
        }
    }

    /// Also asks the members of `cluster`, except for `own`.
    pub(super) fn with_peers_of(mut self, cluster: &Cluster, own: u64) -> RealPeerPort<'a> {
        let peers = cluster.members().filter(|peer| peer.id != own);
        let urls = peers.flat_map(|peer| &peer.peer_urls);
        self.others.extend(urls.flat_map(|url| Url::parse(url)));
        self
    }

    /// The running members that have connected, if the flags may lack them: those of a first member list no others, and
    /// `--join` may be stale. With a shared CA, an unknown peer could be a client that runs a cluster of its own.
    fn unknown_peers(&self) -> Vec<Url> {
        let may_ask = match self.config.join[..] {
            [] => self.others.is_empty(),
            _ => !self.tls.shares_a_ca,
        };
        if may_ask {
            self.unknown_peers.urls()
        } else {
            Vec::new()
        }
    }

    /// Finds this member in the cluster of `members`, or in a recovered one that waits for it.
    ///
    /// An old `--initial-cluster` may lack the only member that is left. That member dials this one, so it can be asked.
    async fn find_without_data(&self, members: &Members) -> Result<KnownMember, Reason> {
        let dialer = &self.tls.dialer;
        let founders = members.values();
        let founders =
            Vec::from_iter(founders.map(|urls| member_id(&texts(urls), &self.config.token)));
        // An unrelated cluster may wait at this address too. It lacks the IDs that follow from this member's token.
        let is_own = |known: &KnownMember| {
            let mut ids = known.members.iter().map(|(id, _)| id).chain(&known.removed);
            known.is_awaited && ids.any(|id| founders.contains(id))
        };
        let ask_unknown_peers = async || {
            let mut unknown_peers = self.unknown_peers.urls();
            unknown_peers.retain(|url| !self.tls.shares_a_ca && !self.others.contains(url));
            let known = find_at(self.config, dialer, &unknown_peers).await;
            known.ok().filter(is_own)
        };
        if let Some(known) = ask_unknown_peers().await {
            return Ok(known);
        }

        let found = find_by_name(self.config, dialer, members).await;
        if found.is_ok() || !self.config.existing {
            return found;
        }

        // Unlike a founder, this member has not listened yet.
        let _listener = self.listen(None);
        tokio::time::sleep(UNKNOWN_PEERS_TIMEOUT).await;
        ask_unknown_peers().await.map_or(found, Ok)
    }

    /// Returns the addresses in the flags at which a lone member looks for another cluster.
    pub(super) fn addresses(&self, local: &LocalMember) -> Vec<AddressToAsk> {
        if local.has_others() {
            return Vec::new();
        }
        if !self.config.join.is_empty() {
            return AddressToAsk::all(self.others.clone(), FoundVia::Join);
        }
        // As in etcd, other members with data ignore `--initial-cluster`.
        if !local.is_recovered() {
            return Vec::new();
        }

        let mut addresses = Vec::new();
        for (name, urls) in other_founders(self.config) {
            addresses.extend(urls.into_iter().map(|url| AddressToAsk {
                url,
                source: FoundVia::InitialCluster,
                name: Some(name.clone()),
            }));
        }
        addresses
    }

    /// Fails if the cluster at `address` keeps this member from starting.
    async fn check_address(&self, local: &LocalMember, address: AddressToAsk) -> Result<(), Fault> {
        // Members that start at the same moment cannot answer each other. If they were restored one by one, each would
        // become a cluster. So a fresh member waits for those with a lower address, which do not wait for it.
        let is_lower = self
            .config
            .advertise_peer
            .iter()
            .all(|own| address.url < *own);
        let deadline = Instant::now() + 2 * LOCATE_TIMEOUT;
        let reply = loop {
            let reply = fetch_cluster_info(&self.tls.dialer, &address.url, &[]).await;
            let waits = local.is_fresh() && is_lower && Instant::now() < deadline;
            if !waits || !matches!(reply, PeerReply::Later(_)) {
                break reply;
            }
            tokio::time::sleep(START_POLL).await;
        };

        let Some(other) = address.cluster_info(reply) else {
            return Ok(());
        };
        match local.judge(&texts(&self.config.advertise_peer), &other, address.source) {
            // Only a running member can rejoin.
            Verdict::Run | Verdict::Report | Verdict::Exit(Proof::Awaited) => Ok(()),
            Verdict::Exit(proof) => Err(local.second_cluster(&other, address.source, proof)),
        }
    }

    /// Fails if the member at `url` shows that a learner of this sole voter has been promoted.
    async fn check_learner(&self, local: &LocalMember, url: Url) -> Result<(), Fault> {
        match fetch_cluster_info(&self.tls.dialer, &url, &[]).await {
            PeerReply::Clusters(found) => found
                .iter()
                .try_for_each(|other| local.check_learners(other)),
            _ => Ok(()),
        }
    }

    /// Fails if a member with this data must not start.
    pub(super) async fn check(self, local: LocalMember) -> Result<(), Fault> {
        let addresses = self.addresses(&local).into_iter();
        let in_flags = try_join_all(addresses.map(|address| self.check_address(&local, address)));
        let learners = local
            .learner_urls()
            .into_iter()
            .flat_map(|url| Url::parse(&url));
        let learners = try_join_all(learners.map(|url| self.check_learner(&local, url)));
        tokio::try_join!(in_flags, learners)?;

        let config = self.config;
        let id = local.own.member_id;
        let Some(own) = local.cluster.member(id) else {
            return Ok(());
        };
        self.check_copy(&local, own).await?;

        let is_host_advertised = !config.host.is_empty() && !config.explicit.advertise_peer;
        let has_others = local.cluster.members().any(|member| member.id != id);
        let advice = match tls_move::step(config, id, &own.peer_urls) {
            Step::Both => return Ok(()),
            Step::Missed(advice) if has_others => Some(advice),
            _ if is_host_advertised => None,
            _ => return Ok(()),
        };

        match (self.find_move(&local).await, advice) {
            (None, _) => Ok(()),
            (Some((old, new)), None) => check_move(&local, &old, &new),
            (Some((old, new)), Some(advice)) if is_host_advertised => {
                let checked = check_move(&local, &old, &new);
                checked.map_err(|_| Fault::Misconfigured(advice.into()))
            }
            // etcd starts with such URL flags, and its operators may update the member afterwards.
            (Some(_), Some(advice)) => {
                warn!("{advice}");
                Ok(())
            }
        }
    }

    /// Fails if member `own`'s data is at the address of another member. If it is a copy, both would use one vote.
    async fn check_copy(&self, local: &LocalMember, own: &Member) -> Result<(), Fault> {
        let config = self.config;
        let urls = texts(&config.advertise_peer);
        let is_here = |member: &&Member| member.peer_urls.iter().any(|url| urls.contains(url));
        let has_address = config.explicit.advertise_peer || !config.host.is_empty();
        // A force removes all other members.
        if !has_address || is_here(&own) || config.force_new_cluster {
            return Ok(());
        }

        // etcd reads the advertised URLs only at the first start, so they may be stale. Then the name still fits, and
        // the member listens elsewhere.
        let listed = local.cluster.members().find(is_here);
        let listens_here = config
            .listen_peer
            .iter()
            .any(|url| config.advertise_peer.contains(url));
        if own.name == config.name && !(listed.is_some() && listens_here) {
            return Ok(());
        }

        // The addresses may have changed while this member was down.
        let network = RealPeerPort::new(config, self.tls).with_peers_of(&local.cluster, own.id);
        let owner = match network.find().await {
            Ok(known) if known.own.cluster_id == local.own.cluster_id => Some(known.own.member_id),
            _ => listed.map(|member| member.id),
        };
        let Some(owner) = owner.filter(|owner| *owner != own.id) else {
            return Ok(());
        };

        Err(Fault::WrongFiles(format!(
            "{} has the data of member {:x} at {}, but {} belongs to member {owner:x}. If addresses or disks were swapped, \
             start this data at its former address, with --host or the advertised peer URL: that loses no write. The \
             directory may have the only copy of some writes. Only if it was copied from a member that still has its \
             data, move it aside, and start this member without data: it gets all data from the others",
            config.data_dir.display(),
            own.id,
            own.peer_urls.join(","),
            urls.join(",")
        )))
    }

    /// Returns the peer URLs at which the cluster knows this member, and those of its flags, if they differ.
    async fn find_move(self, local: &LocalMember) -> Option<(String, String)> {
        let id = local.own.member_id;
        let old = local.cluster.member(id)?.peer_urls.clone();
        let new = texts(&self.config.advertise_peer);
        if old == new {
            return None;
        }

        let texts = (old.join(","), new.join(","));
        let differ = move || resolve_all(&old, resolve).is_disjoint(&resolve_all(&new, resolve));
        if !blocking(differ).await {
            return None;
        }

        // The update may have happened while this member was down.
        let found = self.with_peers_of(&local.cluster, id).find().await;
        found.is_err().then_some(texts)
    }

    /// Returns the cluster ID in this member's log, if there is a log with a readable header.
    async fn logged_cluster_id(&self) -> Option<u64> {
        let (_, dir, _) =
            kv_raft::member_dirs(&self.config.data_dir, self.config.wal_dir.as_deref());
        let owner = blocking(move || wal::owner(&RealDisk, &dir)).await?;
        Some(owner.cluster_id)
    }
}

/// Checks a member whose `--host` gives the peer URLs `new`, while its cluster knows it at `old`.
fn check_move(local: &LocalMember, old: &str, new: &str) -> Result<(), Fault> {
    let mismatch =
        format!("the cluster knows this member at {old}, but --host and the TLS flags give {new}");
    let update = format!(
        "kv member update {:x} --peer-urls={new}",
        local.own.member_id
    );
    if local.has_others() {
        return Err(Fault::Misconfigured(reason!(
            "{mismatch}. Restore these flags, or first run this with the --endpoints of a running member:  {update}"
        )));
    }
    warn!("{mismatch}. Before other members can join, run:  {update}");
    Ok(())
}

impl PeerPort for RealPeerPort<'_> {
    fn clusters(&self) -> BoxFuture<'_, Vec<PeerReply>> {
        Box::pin(async move {
            let ask = |url| fetch_cluster_info(&self.tls.dialer, url, &[]);
            let mut replies = join_all(self.others.iter().map(ask)).await;

            // An unknown peer may belong to a cluster that had this address before. So it only appears in the log.
            let mut unknown_peers = self.unknown_peers.urls();
            unknown_peers.retain(|url| !self.others.contains(url));
            let hint = |url| format!("a member at {url} calls this address, but is not in --join");
            replies.extend(unknown_peers.iter().map(hint).map(PeerReply::NoCluster));
            replies
        })
    }

    fn find(&self) -> BoxFuture<'_, Result<KnownMember, Reason>> {
        let config = self.config;
        let dialer = &self.tls.dialer;
        let unknown_peers = self.unknown_peers();
        Box::pin(async move {
            let found = match &self.listed {
                Some(members) => self.find_without_data(members).await,
                None => find_at(config, dialer, &self.others).await,
            };
            if found.is_ok() || unknown_peers.is_empty() {
                return found;
            }

            let known = find_at(config, dialer, &unknown_peers).await?;
            // A member with files may have the only copy. It is not enough that an unknown peer's cluster lists its address.
            let is_blank = self.listed.is_some();
            let is_own = match self.logged_cluster_id().await {
                Some(id) => id == known.own.cluster_id || known.is_awaited,
                None => is_blank || known.has_run,
            };
            if is_own { Ok(known) } else { found }
        })
    }

    fn listen(&self, newcomer: Option<Arc<Newcomer>>) -> Result<Box<dyn Send>, String> {
        let settings = self.tls.peer_listener(self.config);
        let listener = StartupListener::for_peers(
            self.config,
            newcomer,
            &self.unknown_peers,
            self.sockets,
            &settings,
        );
        Ok(Box::new(listener.map_err(|error| error.to_string())?))
    }
}
