//! Looks for other clusters while a member runs. `data/raft/admission/judge.rs` decides whether the member stops or reports.

use std::collections::BTreeSet;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kv_interfaces::Fault;
use kv_metrics as metrics;
use kv_net::Url;
use kv_raft::admission::{ClusterInfo, FoundVia, LocalMember, PeerReply, Proof, Verdict};
use kv_runtime::signals::ShutdownCause;
use tracing::{info, warn};

use super::peer_port::RealPeerPort;
use super::process::log_removal;
use super::{End, repair};
use crate::member::Member;
use crate::member_list::{fetch_cluster_info, texts};

/// The pause between two rounds of requests.
const INTERVAL: Duration = Duration::from_secs(1);
/// How often an unchanged report is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long an unknown peer is asked after its last call. While a cluster has this member's address, it calls in each round.
const UNKNOWN_PEER_LIFETIME: Duration = Duration::from_secs(30);

/// The peer URLs of each other cluster, and whether it has a leader.
type Report = BTreeSet<(String, bool)>;

/// An address at which another cluster may run.
pub(super) struct AddressToAsk {
    pub(super) url: Url,
    pub(super) source: FoundVia,
    /// The name that `--initial-cluster` has for the address. That flag is often years old, and its addresses may have
    /// other uses now. So the cluster must have a member with this name.
    pub(super) name: Option<String>,
}

impl AddressToAsk {
    pub(super) fn all(urls: Vec<Url>, source: FoundVia) -> Vec<AddressToAsk> {
        let address = |url| AddressToAsk {
            url,
            source,
            name: None,
        };
        urls.into_iter().map(address).collect()
    }

    /// Returns the cluster in the `reply` from this address.
    pub(super) fn cluster_info(&self, reply: PeerReply) -> Option<ClusterInfo> {
        let PeerReply::Clusters(mut found) = reply else {
            return None;
        };
        let other = found.pop()?;
        let has_name = |name: &String| other.members.iter().any(|member| member.name == *name);
        self.name.as_ref().is_none_or(has_name).then_some(other)
    }
}

/// Reports other clusters, and returns when one of them stops this member.
pub(super) async fn watch(member: &Member) -> End {
    let mut reported = Report::new();
    let mut log_at = Instant::now();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let report = match check(member).await {
            Continue(report) => report,
            Break(end) => return end,
        };

        if report != reported || !report.is_empty() && Instant::now() >= log_at {
            publish(&report, &reported);
            log_at = Instant::now() + LOG_INTERVAL;
            reported = report;
        }
    }
}

/// Logs the `report`, and replaces the `previous` one in the metrics.
fn publish(report: &Report, previous: &Report) {
    for (urls, has_leader) in report {
        let labels = [urls, &has_leader.to_string()];
        metrics::OTHER_CLUSTER.with_label_values(&labels).set(1);
        warn!(
            "other-peer-urls" = urls,
            "other-has-leader" = has_leader,
            "another cluster runs beside this one. If it is unrelated, one of the two has a wrong address in its member list, \
             --join or --initial-cluster. Otherwise each may have writes that the other lacks: delete nothing, and compare \
             them with `kv doctor --endpoints=ALL_MEMBERS`"
        );
    }

    for (urls, has_leader) in previous.difference(report) {
        let labels = [urls, &has_leader.to_string()];
        metrics::OTHER_CLUSTER.remove_label_values(&labels).ok();
    }
    if report.is_empty() {
        info!("this member no longer finds another cluster");
    }
}

/// Asks for other clusters once. Returns those to report, or how this member ends.
pub(super) async fn check(member: &Member) -> ControlFlow<End, Report> {
    let own_urls = texts(&member.config.advertise_peer);
    let found = find(member).await;
    let mut report = Report::new();

    // A member may have joined during the requests, or a client may have written.
    let local = LocalMember::of(&member.node);
    for (other, source) in found {
        match local.judge(&own_urls, &other, source) {
            Verdict::Run => {}
            Verdict::Report => drop(report.insert((other.peer_urls(), other.has_leader))),
            Verdict::Exit(proof) if proof == Proof::Awaited || local.has_others() => {
                return Break(End::Exit(leave(member, &other, proof)));
            }
            Verdict::Exit(proof) => {
                let fault = local.second_cluster(&other, source, proof);
                return Break(End::Fault(stop(member, fault, source)));
            }
        }
    }
    Continue(report)
}

/// Ends a lone member that is a second cluster. The operator then chooses one of the two.
fn stop(member: &Member, fault: Fault, source: FoundVia) -> Fault {
    // A start asks only the addresses in the flags before it serves.
    if matches!(source, FoundVia::Join | FoundVia::InitialCluster) {
        return fault;
    }
    repair::of(&member.config).report_divergence(&fault, member.node.clock().wall_ms())
}

/// Ends a member that a recovery has replaced, like any removed member. One without data joins the recovered cluster.
fn leave(member: &Member, other: &ClusterInfo, proof: Proof) -> ShutdownCause {
    if proof == Proof::Awaited {
        repair::rejoin_recovered(&member.node);
    }
    warn!(
        "other-peer-urls" = other.peer_urls(),
        proof = proof.text(),
        "the cluster was recovered without this member, and continues with the data of another one. The files of this \
         member are kept, and may have the only copy of some writes. To join that cluster, move its data directory aside, \
         and start it as always. After --force-new-cluster without --join, it first needs a `member add`"
    );
    log_removal(member)
}

/// Returns the clusters at the addresses in this member's flags, in its member list, and of its unknown peers.
async fn find(member: &Member) -> Vec<(ClusterInfo, FoundVia)> {
    let config = &member.config;
    let node = &member.node;
    let cluster = node.cluster();
    let mut addresses = Vec::new();
    for url in node.foreign_urls() {
        let mut started = cluster
            .members()
            .filter(|peer| !peer.client_urls.is_empty());
        let source = if started.any(|peer| peer.peer_urls.contains(&url)) {
            FoundVia::Members
        } else {
            FoundVia::AddedMember
        };
        addresses.extend(AddressToAsk::all(Vec::from_iter(Url::parse(&url)), source));
    }
    addresses.extend(RealPeerPort::new(config, &member.tls).addresses(&LocalMember::of(node)));
    // A member that is still joining cannot tell its own cluster from another.
    if cluster.incarnation() != 0 {
        let unknown_peers = member.unknown_peers.within(UNKNOWN_PEER_LIFETIME);
        addresses.extend(AddressToAsk::all(unknown_peers, FoundVia::UnknownPeer));
    }

    // This member becomes an unknown peer of the other cluster, so that both sides report. It does not call one back
    // in that way, because the two would never forget each other.
    let ask = async |address: AddressToAsk| {
        let own_urls = match address.source {
            FoundVia::UnknownPeer => &[][..],
            _ => &config.advertise_peer,
        };
        let reply = fetch_cluster_info(&member.tls.dialer, &address.url, own_urls).await;
        Some((address.cluster_info(reply)?, address.source))
    };
    let found = join_all(addresses.into_iter().map(ask)).await;
    found.into_iter().flatten().collect()
}
