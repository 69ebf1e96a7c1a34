//! Fetches the member lists of other members, and finds this member in them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_ok;
use http::StatusCode;
use kv_api::etcdserverpb::Member;
use kv_api::release::CLUSTER_VERSION;
use kv_interfaces::{LocalCause, Reason, reason};
use kv_net::dns::resolve;
use kv_net::{Dialer, Page, Url, tls};
use kv_raft::Identity;
use kv_raft::admission::{ClusterInfo, KnownMember, PeerReply};
use kv_runtime::blocking::blocking;
use kv_text::go;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;
use tracing::warn;

use crate::config::{Config, resolved};
use crate::peer_dialer;
use crate::tasks::version;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for an address of `--join`. A member that still loads its data accepts connections without responding.
pub(crate) const LOCATE_TIMEOUT: Duration = Duration::from_secs(5);

const NOT_LISTED: &str =
    "no member of the cluster has this member's peer URLs; check --initial-advertise-peer-urls";

pub(crate) type Members = BTreeMap<String, Vec<Url>>;

/// How many addresses of unknown peers are kept. That is enough for all members of a large cluster.
const MAX_UNKNOWN_PEERS: usize = 16;

/// The peer URLs of the unknown members that have connected last. They prove nothing: they are only addresses to ask.
#[derive(Clone, Default)]
pub(crate) struct UnknownPeers(Arc<Mutex<VecDeque<(Url, Instant)>>>);

impl UnknownPeers {
    pub(crate) fn note(&self, urls: Vec<Url>) {
        let mut known = self.0.lock();
        for url in urls {
            known.retain(|(old, _)| *old != url);
            known.push_front((url, Instant::now()));
            known.truncate(MAX_UNKNOWN_PEERS);
        }
    }

    pub(crate) fn urls(&self) -> Vec<Url> {
        self.within(Duration::MAX)
    }

    /// Returns the unknown peers that have connected within this `time`.
    pub(crate) fn within(&self, time: Duration) -> Vec<Url> {
        let known = self.0.lock();
        let recent = known.iter().filter(|(_, at)| at.elapsed() <= time);
        recent.map(|(url, _)| url.clone()).collect()
    }
}

/// Resolves a host name to an address. May block.
type Resolve = fn(&str) -> Option<String>;

/// A member in the response of `/members`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    id: u64,
    #[serde(default)]
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(default)]
    is_learner: bool,
    /// The member's client URLs. Empty until it has started for the first time.
    #[serde(default, rename = "clientURLs")]
    client_urls: Vec<String>,
}

/// The response of `/members`.
struct MemberList {
    cluster_id: u64,
    rows: Vec<Row>,
    removed: Vec<u64>,
    ancestors: Vec<u64>,
    has_leader: bool,
    is_forced: bool,
}

impl MemberList {
    /// See [`ClusterInfo::awaits`].
    fn awaits(&self, id: u64) -> bool {
        self.is_forced && self.has_leader && !has_run(id, &self.rows)
    }
}

/// The addresses of the other members in `--join` or `--initial-cluster`.
pub(crate) fn others(config: &Config) -> Vec<Url> {
    if !config.join.is_empty() {
        let mut others = config.join.clone();
        // `--init` binds no address, so another process may have this one.
        others.retain(|url| config.init || !config.advertise_peer.contains(url));
        return others;
    }

    other_founders(config).into_values().flatten().collect()
}

/// The other members in `--initial-cluster`.
pub(crate) fn other_founders(config: &Config) -> Members {
    // As in etcd, a member with data ignores an invalid value. For a member without data, `Config::bootstrap_members`
    // reports the error.
    let mut members = config
        .initial_cluster
        .members()
        .cloned()
        .unwrap_or_default();
    members.remove(&config.name);
    members
}

pub(crate) fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

/// Asks which cluster runs at `url`. The member there takes the `own_urls` for those of an unknown peer.
pub(crate) async fn fetch_cluster_info(dialer: &Dialer, url: &Url, own_urls: &[Url]) -> PeerReply {
    let dialer = dialer
        .clone()
        .connecting_within(kv_raft::Timing::TCP_CONNECT);
    let fetch = async {
        let target = url.target();
        let mut request = Dialer::request(&target, "/members", Bytes::new())?;
        let urls = texts(own_urls).join(",").try_into().ok();
        let urls = urls.filter(|_| !own_urls.is_empty());
        let header = urls.map(|urls| (peer_dialer::PEER_URLS, urls));
        request.headers_mut().extend(header);
        dialer.fetch(&target, request, LOCATE_TIMEOUT).await
    };
    let page = match fetch.await {
        Ok(page) => page,
        Err(error) => return failure(url, &error),
    };

    let incarnation = peer_dialer::read_id(&page.headers, peer_dialer::INCARNATION);
    let (Some(list), Some(incarnation @ 1..)) = (read_members(&page), incarnation) else {
        return match page.status {
            StatusCode::SERVICE_UNAVAILABLE => PeerReply::NoCluster(format!("{url} has no data")),
            StatusCode::BAD_REQUEST if !url.is_secure() => PeerReply::Refused(reason!(
                "{url} requires TLS; give this member the --cluster-key-file of the others, or peer certificates"
            )),
            status => PeerReply::Later(reason!(
                "{url} sent no member list ({status}): the member is still starting, or this is not the peer port of kv"
            )),
        };
    };

    let members = list.rows.into_iter().map(|row| Member {
        id: row.id,
        name: row.name,
        peer_urls: row.peer_urls,
        client_urls: row.client_urls,
        is_learner: row.is_learner,
    });
    PeerReply::Clusters(vec![ClusterInfo {
        cluster_id: list.cluster_id,
        incarnation,
        ancestors: list.ancestors,
        members: members.collect(),
        removed: list.removed,
        has_leader: list.has_leader,
        is_forced: list.is_forced,
    }])
}

/// Describes a failed request. Waiting does not help if either side has rejected a certificate.
pub(crate) fn failure(url: &Url, error: &io::Error) -> PeerReply {
    match (
        tls::refusal(error),
        url.target().address.dial_failure(error),
    ) {
        (Some(reason), _) => PeerReply::Refused(reason!("{url}: {reason}")),
        (None, Some(reason)) => PeerReply::NoCluster(reason),
        _ if error.kind() == io::ErrorKind::HostUnreachable => {
            PeerReply::NoCluster(format!("{url}: {error}"))
        }
        // A process has accepted the connection.
        _ => PeerReply::Later(reason!("{url}: {error}")),
    }
}

/// Asks all `others` for the member that has this member's peer URLs. Returns the first successful answer.
pub(crate) async fn find_at(
    config: &Config,
    dialer: &Dialer,
    others: &[Url],
) -> Result<KnownMember, Reason> {
    if others.is_empty() {
        return Err("the flags list no other member".into());
    }

    let asks = others.chunks(1).map(|other| {
        Box::pin(async move {
            let (own, list) = fetch_own(config, dialer, other).await?;
            Ok(known(own.ok_or(NOT_LISTED)?, list))
        })
    });
    select_ok(asks).await.map(|(known, _)| known)
}

/// Fetches the member list from one of the `others`. Also returns the member that has this member's peer URLs.
async fn fetch_own(
    config: &Config,
    dialer: &Dialer,
    others: &[Url],
) -> Result<(Option<u64>, MemberList), Reason> {
    let list = fetch_members(dialer, others).await?;
    let urls = config.advertise_peer.clone();
    Ok(blocking(move || (find_own(&urls, &list.rows, resolve), list)).await)
}

fn find_own(urls: &[Url], rows: &[Row], resolve: Resolve) -> Option<u64> {
    let own: BTreeSet<String> = urls.iter().map(|url| resolved(url, &resolve)).collect();
    let mut rows = rows.iter();
    let found = rows.find(|row| resolve_all(&row.peer_urls, resolve) == own);
    found.map(|row| row.id)
}

fn has_run(id: u64, rows: &[Row]) -> bool {
    rows.iter()
        .any(|row| row.id == id && !row.client_urls.is_empty())
}

fn known(own: u64, list: MemberList) -> KnownMember {
    let is_awaited = list.awaits(own);
    let rows = list.rows;
    let voters = rows.iter().filter(|row| !row.is_learner);
    let all = voters.clone().count();
    let others = voters.filter(|row| row.id != own).count();

    KnownMember {
        own: Identity {
            cluster_id: list.cluster_id,
            member_id: own,
        },
        has_run: has_run(own, &rows),
        members: rows
            .into_iter()
            .map(|row| (row.id, row.peer_urls))
            .collect(),
        removed: list.removed,
        dispensable: others > all / 2,
        is_awaited,
    }
}

pub(crate) fn resolve_all(urls: &[String], resolve: Resolve) -> BTreeSet<String> {
    let urls = urls.iter().map(|text| match Url::parse(text) {
        Ok(url) => resolved(&url, &resolve),
        Err(_) => text.clone(),
    });
    urls.collect()
}

/// Finds a member without data in the running cluster.
///
/// A new member is found by its name, and `--initial-cluster` must list exactly the members of the cluster, as in etcd. A
/// member that has run before has lost its data, and may have an outdated list. It is found by its address, and so is a
/// member for which a recovered cluster waits.
pub(crate) async fn find_by_name(
    config: &Config,
    dialer: &Dialer,
    members: &Members,
) -> Result<KnownMember, Reason> {
    let others = others(config);
    let (own, list) = fetch_own(config, dialer, &others).await?;
    check_versions(dialer, &others).await?;
    if let Some(own) = own
        && (has_run(own, &list.rows) || list.awaits(own))
    {
        return Ok(known(own, list));
    }

    let learners = list.rows.iter().filter(|row| row.is_learner).count();
    if learners > config.max_learners {
        let text = format!(
            "the cluster has {learners} learners, more than --max-learners={} allows; start this member with a higher limit",
            config.max_learners
        );
        return Err(text.into());
    }

    let name = config.name.clone();
    let members = members.clone();
    let (own, list) = blocking(move || (find(&name, &members, &list.rows, resolve), list)).await;
    Ok(known(own?, list))
}

/// Returns true if the `page` is the member list of a cluster that has this member, or has removed it.
pub(crate) fn knows(page: &Page, id: u64) -> bool {
    let has_member =
        |list: MemberList| list.rows.iter().any(|row| row.id == id) || list.removed.contains(&id);
    read_members(page).is_some_and(has_member)
}

fn read_members(page: &Page) -> Option<MemberList> {
    let ids = |name| {
        let ids = page.headers.get(name).and_then(|ids| ids.to_str().ok());
        let ids = ids.unwrap_or_default().split(',');
        Vec::from_iter(ids.flat_map(|id| u64::from_str_radix(id, 16)))
    };
    let is_set = |name| peer_dialer::read_id(&page.headers, name).is_some_and(|value| value != 0);
    let list = MemberList {
        cluster_id: peer_dialer::read_id(&page.headers, peer_dialer::CLUSTER_ID)?,
        rows: serde_json::from_slice(&page.body).ok()?,
        removed: ids(peer_dialer::REMOVED),
        ancestors: ids(peer_dialer::ANCESTORS),
        has_leader: is_set(peer_dialer::LEADER),
        is_forced: is_set(peer_dialer::FORCED),
    };
    page.status.is_success().then_some(list)
}

async fn fetch_members(dialer: &Dialer, others: &[Url]) -> Result<MemberList, Reason> {
    let mut sorted = others.to_vec();
    sorted.sort();
    for url in sorted {
        match dialer.get(&url.target(), "/members", REQUEST_TIMEOUT).await {
            // Status 503 means that the other member is still starting: try the next one.
            Ok(page) if page.status == StatusCode::SERVICE_UNAVAILABLE => {}
            Ok(page) => match read_members(&page) {
                // The other member has not applied any entry yet.
                Some(list) if list.rows.is_empty() => {}
                Some(list) => return Ok(list),
                None => {
                    warn!(address = %url, "cannot read the member list that another member returned");
                }
            },
            Err(error) => warn!(
                address = %url,
                error = %error,
                "failed to get cluster response"
            ),
        }
    }

    let text = "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs";
    Err(Reason::new(LocalCause::NoMemberList, text))
}

/// Fails if the cluster version is newer than this member's, or older than 3.0.
async fn check_versions(dialer: &Dialer, others: &[Url]) -> Result<(), String> {
    #[derive(Deserialize)]
    struct Versions {
        etcdcluster: String,
    }

    let own = version::read(CLUSTER_VERSION);
    for url in others {
        let Ok(page) = dialer.get(&url.target(), "/version", REQUEST_TIMEOUT).await else {
            continue;
        };
        let versions: Option<Versions> = serde_json::from_slice(&page.body).ok();
        // Accept a cluster that has no version yet: it will choose one that this member supports.
        let cluster = versions.and_then(|versions| version::read(&versions.etcdcluster));
        if cluster.is_some_and(|cluster| cluster < (3, 0) || Some(cluster) > own) {
            return Err("incompatible with current running cluster".into());
        }
    }
    Ok(())
}

/// Matches each member of the cluster with an entry of `--initial-cluster` by its peer URLs. Returns the ID of the
/// member called `name`.
fn find(name: &str, members: &Members, rows: &[Row], resolve: Resolve) -> Result<u64, Reason> {
    if members.len() != rows.len() {
        let text = "error validating peerURLs: member count is unequal";
        return Err(Reason::new(LocalCause::MemberCount, text));
    }

    let local: BTreeMap<BTreeSet<String>, &str> = members
        .iter()
        .map(|(name, urls)| {
            let urls = urls.iter().map(|url| resolved(url, &resolve));
            (urls.collect(), name.as_str())
        })
        .collect();

    let mut own = None;
    for row in rows {
        let urls = resolve_all(&row.peer_urls, resolve);
        match local.get(&urls) {
            Some(found) if *found == name => own = Some(row.id),
            Some(_) => {}
            None => {
                return Err(reason!(
                    "error validating peerURLs: PeerURLs: no match found for existing member ({:x}, {:?})",
                    row.id,
                    row.peer_urls
                ));
            }
        }
    }

    let text = format!(
        "couldn't find local name {} in the running cluster",
        go::quote_text(name)
    );
    own.ok_or(Reason::new(LocalCause::NameNotListed, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_finds_itself_by_its_addresses() {
        let url = |text: &str| Url::parse(text).expect("an address");
        let members = Members::from([
            ("a".to_string(), vec![url("http://a:1")]),
            ("b".to_string(), vec![url("http://b:2"), url("http://b:1")]),
        ]);
        let row = |id, urls: &[&str]| Row {
            id,
            name: String::new(),
            peer_urls: urls.iter().map(|url| url.to_string()).collect(),
            is_learner: false,
            client_urls: Vec::new(),
        };
        let resolve = |host: &str| Some(host.replace("alias", "a"));
        let both = ["http://b:1", "http://b:2"];
        let cases = [
            (vec![row(1, &["http://a:1"]), row(2, &both)], Ok(2)),
            (vec![row(1, &["http://alias:1"]), row(2, &both)], Ok(2)),
            (vec![row(2, &both)], Err("member count is unequal")),
            (
                vec![row(1, &["http://a:1"]), row(2, &both[..1])],
                Err("PeerURLs: no match found for existing member"),
            ),
        ];
        for (rows, expected) in cases {
            match (find("b", &members, &rows, resolve), expected) {
                (Ok(id), Ok(expected)) => assert_eq!(id, expected),
                (Err(Reason { text, .. }), Err(expected)) => {
                    assert!(text.contains(expected), "{text}")
                }
                (found, _) => panic!("{rows:?}: {found:?}"),
            }
        }
        let rows = [row(1, &["http://alias:1"]), row(2, &both)];
        assert_eq!(find_own(&members["a"], &rows, resolve), Some(1));
        assert_eq!(find_own(&members["b"], &rows, resolve), Some(2));
        assert_eq!(find_own(&members["b"][..1], &rows, resolve), None);
    }
}
