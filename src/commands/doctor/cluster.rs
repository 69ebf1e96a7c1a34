//! The state of a cluster at one moment, as a client sees it. Nothing here asks a server.

use std::time::{Duration, Instant};

use jiff::Timestamp;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{AlarmMember, AlarmType, HashKvResponse, Member, StatusResponse};
use kv_client::{Cause, Config, Metrics};
use kv_cmdline::Failure;
use kv_interfaces::{LocalCause, disk_space};
use kv_net::tls::Summary;

use crate::text::{behind_proxy, list};

/// The least time between two samples of the metrics. Comparing them separates current problems from past problems.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Why a member has not hashed its data, and its message.
#[derive(Debug)]
pub enum HashError {
    Damaged(String),
    Denied(String),
    Other(String),
}

/// A known reason why a server does not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Silence {
    Refused,
    /// The server has rejected the connection, or this client has rejected the server.
    Handshake,
    /// A login or a status request fails, although `/health` passes.
    Healthy,
    NotServing,
    NoData,
    OtherCluster,
    /// The server is etcd and the others are kv, or the reverse.
    OtherProgram,
}

impl Silence {
    pub(crate) fn text(self) -> &'static str {
        match self {
            Silence::Refused => "connection refused",
            Silence::Handshake | Silence::Healthy => "it cannot be seen from here",
            Silence::NotServing => "it accepts connections, but does not serve clients",
            Silence::NoData => "it runs, but has no usable data",
            Silence::OtherCluster => "it runs, but its data belongs to another cluster",
            Silence::OtherProgram => "it runs another program than the others",
        }
    }
}

/// What an earlier survey has found. Its members are asked too, so that a tool goes on if its endpoints die.
#[derive(Clone, Debug, Default)]
pub struct Known {
    pub(crate) members: Vec<Member>,
    /// The server that has answered last at a named endpoint.
    pub(crate) identity: Option<Identity>,
}

#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) cluster_id: u64,
    pub(crate) member_id: u64,
    pub(crate) incarnation: Option<String>,
}

/// The result of `kv archive status`, compared with the cluster.
#[derive(Debug)]
pub struct ArchiveState {
    pub(crate) url: String,
    pub(crate) summary: String,
    pub(crate) problems: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug, Default)]
pub struct Cluster {
    /// The member list of the server with the newest data.
    pub members: Vec<Member>,
    pub nodes: Vec<MemberProbe>,
    /// For the next survey of a tool that keeps running.
    pub known: Known,
    /// The endpoints that are proxies. Their status and metrics belong to arbitrary members.
    pub proxies: Vec<MemberProbe>,
    pub alarms: Vec<AlarmMember>,
    /// The latency of a linearizable read, or its error if it works at no member.
    pub read: Option<Result<Duration, String>>,
    /// Whether authentication is enabled, if known.
    pub auth_enabled: Option<bool>,
    /// The longest prefix that holds at least half of all keys, its key count, and the total key count.
    pub heaviest: Option<(String, i64, i64)>,
    /// The hash of each member's data at one revision, by member ID. Empty if there is nothing to compare.
    pub hashes: Vec<(u64, Result<HashKvResponse, HashError>)>,
    /// The peer certificates, by member ID. Fetched only if a member is unreachable or has no leader.
    pub peer_certificates: Vec<(u64, Summary)>,
    /// The certificates that kv rejects although etcd accepts them: a description of each, and the reason.
    pub unsupported_certificates: Vec<(String, String)>,
    /// The client certificate of the user, if there is one.
    pub own_certificate: Option<String>,
    pub archive: Option<ArchiveState>,
}

/// One endpoint and the state of its server.
#[derive(Debug, Default)]
pub struct MemberProbe {
    pub endpoint: String,
    /// True if the endpoint is in `--endpoints`.
    pub is_named: bool,
    pub is_proxy: bool,
    /// True if a member has this endpoint among its client URLs. The endpoint need not be in `--endpoints`.
    pub advertised: bool,
    /// True if the server may be healthy, but cannot be queried with the user's credentials: see [`Config::distrust`].
    pub is_hidden: bool,
    /// Why the server did not get the user's password or token. It may still accept a client certificate.
    pub distrust: Option<&'static str>,
    pub status: Option<StatusResponse>,
    /// The server's own member list. Empty if it has sent none.
    pub members: Vec<Member>,
    pub list_error: Option<kv_client::Error>,
    /// The error of the login or of the status request, if one failed.
    pub error: Option<kv_client::Error>,
    /// Why there is no status, or why no read could be tried.
    pub problem: String,
    /// Why the status request failed, if that is known.
    pub silence: Option<Silence>,
    /// Why the connection failed, if TLS is the cause.
    pub cause: Option<Cause>,
    /// The reason in `/health`, if the server is unhealthy. That page needs no login.
    pub unhealthy: Option<String>,
    /// True if `/health` passes. That includes a linearizable read.
    pub is_healthy: bool,
    /// The latency of a linearizable read at this server, or its error. `None` if it could not be tried.
    pub read: Option<Result<Duration, String>>,
    /// The alarms, if the server was asked for them and has answered.
    pub alarms: Option<Vec<AlarmMember>>,
    pub metrics: Metrics,
    /// True if a request for the metrics has failed.
    pub lacks_metrics: bool,
    pub measured_at: Option<Instant>,
    /// The number that tells a cluster of kv from others with its ID.
    pub incarnation: Option<String>,
    /// The server's previous sample of metrics.
    pub before: Metrics,
    /// How much longer than [`SAMPLE_INTERVAL`] the calls between the two samples have taken.
    pub delay: Duration,
    /// How far the server's clock is ahead of ours, in seconds.
    pub clock: Option<i64>,
    /// The certificate at the endpoint. Only fetched from etcd, which has no metric for its expiry.
    pub certificate: Option<Summary>,
}

impl MemberProbe {
    pub fn id(&self) -> Option<u64> {
        let status = self.status.as_ref()?;
        Some(status.header.unwrap_or_default().member_id)
    }

    /// Returns the error of the login or of the status request, if it is one of etcd's API errors.
    pub(crate) fn refusal(&self) -> Option<ApiError> {
        ApiError::from_reason(self.error.as_ref()?.message())
    }

    /// Returns true if the server rejected the user's credentials or permissions.
    pub(crate) fn refuses(&self) -> bool {
        use ApiError::*;
        matches!(
            self.refusal(),
            Some(UserEmpty | AuthFailed | PermissionDenied)
        )
    }

    /// Returns true if the server has sent neither its status nor a reason in `/health`.
    pub(crate) fn is_silent(&self) -> bool {
        self.status.is_none() && self.unhealthy.is_none()
    }

    /// Returns the server's revision, from its status or else from its metrics.
    pub(crate) fn revision(&self) -> Option<i64> {
        let header = self.status.as_ref().and_then(|status| status.header);
        let metric = || self.metrics.get("etcd_debugging_mvcc_current_revision");
        header
            .map(|header| header.revision)
            .or_else(|| Some(metric()? as i64))
    }

    pub(crate) fn has_tls_error(&self) -> bool {
        matches!(self.cause, Some(Cause::Tls(_)))
    }

    /// Returns true if a server runs, but a handshake or a login has failed. That says nothing about its health.
    pub fn is_unseen(&self) -> bool {
        let is_rejected = matches!(self.silence, Some(Silence::Handshake | Silence::Healthy))
            || self.has_tls_error()
            || self.refuses()
            || self.refusal() == Some(ApiError::InvalidAuthToken);
        self.is_silent() && (is_rejected || self.is_hidden)
    }

    /// Returns true if the server has neither answered nor rejected the connection or the user.
    pub(crate) fn is_unexplained(&self) -> bool {
        self.is_silent() && self.silence.is_none() && !self.is_unseen()
    }

    /// Returns true if the server says that writes fail for lack of disk space.
    pub fn lacks_disk_space(&self) -> bool {
        self.status.as_ref().is_some_and(lacks_disk_space) || self.reason("NOSPACE:").is_some()
    }

    /// Returns true if both servers have answered, and belong to different clusters.
    ///
    /// A cluster keeps its ID after `--force-new-cluster`, or if it is founded again. Only its incarnation differs then.
    /// etcd has no incarnations. There, a member follows a leader that the other cluster does not list.
    fn is_foreign_to(&self, other: &MemberProbe) -> bool {
        let incarnations = self.incarnation.as_ref().zip(other.incarnation.as_ref());
        let are_different = incarnations.map(|(ours, theirs)| ours != theirs);
        let (Some(ours), Some(theirs)) = (&self.status, &other.status) else {
            return are_different == Some(true);
        };
        let ids = [ours, theirs].map(|status| status.header.unwrap_or_default().cluster_id);
        if ids[0] != ids[1] {
            return true;
        }
        if let Some(are_different) = are_different {
            return are_different;
        }

        let excludes = |list: &[Member], status: &StatusResponse| {
            let ids = [status.leader, status.header.unwrap_or_default().member_id];
            !list.is_empty() && !list.iter().any(|member| ids.contains(&member.id))
        };
        let has_two_leaders =
            ours.leader != theirs.leader && ours.leader != 0 && theirs.leader != 0;
        has_two_leaders && (excludes(&self.members, theirs) || excludes(&other.members, ours))
    }

    /// Returns true if both endpoints lead to one member.
    pub fn is_same_member(&self, other: &MemberProbe) -> bool {
        self.id().is_some() && self.id() == other.id() && !self.is_foreign_to(other)
    }

    /// Returns true if the metrics show that the server is kv.
    pub fn is_kv(&self) -> bool {
        self.metrics.has_prefix("kv_")
    }

    /// Returns true if the metrics show that the server is etcd.
    pub fn is_etcd(&self) -> bool {
        self.metrics.has_prefix("etcd_") && !self.is_kv()
    }

    /// Returns the name of the certificate that expires first, and its remaining days.
    pub fn certificate_days(&self) -> Option<(String, f64)> {
        let mut days = self
            .metrics
            .by_label("kv_tls_certificate_days_left", "file");
        days.extend(self.certificate.iter().map(|certificate| {
            let seconds = certificate.not_after.as_second() - Timestamp::now().as_second();
            (
                format!("{}: {certificate}", self.endpoint),
                seconds as f64 / 86_400.0,
            )
        }));
        days.into_iter().min_by(|(_, a), (_, b)| a.total_cmp(b))
    }

    /// Returns the label of a metric that has one series.
    pub(crate) fn label(&self, metric: &str, label: &str) -> Option<String> {
        Some(self.metrics.by_label(metric, label).pop()?.0)
    }

    /// Returns the member IDs in a label of a metric.
    pub(crate) fn ids(&self, metric: &str, label: &str) -> Vec<u64> {
        let series = self.metrics.by_label(metric, label).into_iter();
        let set = series.filter(|(_, value)| *value > 0.0);
        Vec::from_iter(set.flat_map(|(id, _)| u64::from_str_radix(&id, 16)))
    }

    /// Returns the alarms in the metrics. Unlike the list of alarms, they need neither a login nor a quorum.
    pub(crate) fn measured_alarms(&self) -> Vec<AlarmMember> {
        let labels = ["server_id", "alarm_type"];
        let series = self
            .metrics
            .by_labels("etcd_debugging_server_alarms", labels);
        let alarms = series.into_iter().filter_map(|([id, kind], value)| {
            Some(AlarmMember {
                member_id: u64::from_str_radix(&id, 16).ok()?,
                alarm: AlarmType::from_str_name(&kind)
                    .filter(|_| value > 0.0)?
                    .into(),
            })
        });
        alarms.collect()
    }

    /// Returns the rest of the reason in `/health`, if that begins with this code.
    fn reason(&self, code: &str) -> Option<&str> {
        Some(self.unhealthy.as_ref()?.strip_prefix(code)?.trim())
    }

    /// Returns why the server cannot commit, forward or receive entries.
    pub(crate) fn blocked(&self) -> Option<&str> {
        self.reason("BLOCKED:")
    }

    /// Returns what hangs in the server. `/health` names only its first problem, so the metric counts too.
    pub(crate) fn stall(&self) -> Option<&str> {
        let is_measured = self.metrics.get("kv_stalled") == Some(1.0);
        let measured = is_measured.then_some("its log, a thread or its state machine hangs");
        self.reason("STALLED:").or(measured)
    }

    /// Returns the error with which the server reports damaged data.
    pub(crate) fn damage(&self) -> Option<&str> {
        let is_damage =
            |error: &&String| Cause::from_remote(error) == Some(Cause::Local(LocalCause::Damaged));
        let mut errors = self.status.iter().flat_map(|status| &status.errors);
        errors
            .find(is_damage)
            .map(String::as_str)
            .or(self.reason("DAMAGED:"))
    }

    pub(crate) fn lacks_leader(&self) -> bool {
        match &self.status {
            Some(status) => status.leader == 0,
            None => self.reason("RAFT NO LEADER").is_some(),
        }
    }

    /// Returns true if a disk of the server is nearly full.
    pub(crate) fn has_full_disk(&self) -> bool {
        let free = self.metrics.get("kv_disk_free_bytes");
        match &self.status {
            Some(status) => status
                .errors
                .iter()
                .any(|error| error == disk_space::WARNING),
            None => {
                self.lacks_disk_space()
                    && free.is_some_and(|free| free < disk_space::LOW_BYTES as f64)
            }
        }
    }

    /// Returns the time since a Unix timestamp in the metrics, by the server's clock.
    pub(crate) fn age_of(&self, metric: &str) -> Option<Duration> {
        Some(age(
            self.metrics.get(metric)? - self.clock.unwrap_or_default() as f64
        ))
    }

    /// Returns the seconds between the two samples of the metrics.
    pub(crate) fn interval(&self) -> f64 {
        (SAMPLE_INTERVAL + self.delay).as_secs_f64()
    }

    /// Returns the increase of a counter per second.
    pub fn rate(&self, name: &str) -> Option<f64> {
        Some((self.metrics.get(name)? - self.before.get(name)?) / self.interval())
    }
}

/// Returns true if writes to the member fail for a full disk, which may be that of another member.
pub fn lacks_disk_space(status: &StatusResponse) -> bool {
    status
        .errors
        .iter()
        .any(|error| error == disk_space::WRITES_FAIL)
}

impl Cluster {
    /// Returns the servers that have sent their status or their incarnation, grouped by their clusters.
    pub(crate) fn clusters(&self) -> Vec<Vec<&MemberProbe>> {
        let mut clusters: Vec<Vec<&MemberProbe>> = Vec::new();
        let nodes = self.nodes.iter().chain(&self.proxies);
        for node in nodes.filter(|node| node.status.is_some() || node.incarnation.is_some()) {
            let fits =
                |cluster: &[&MemberProbe]| !cluster.iter().any(|other| node.is_foreign_to(other));
            match clusters.iter_mut().find(|cluster| fits(cluster)) {
                Some(cluster) => cluster.push(node),
                None => clusters.push(vec![node]),
            }
        }
        clusters
    }

    /// Returns true if the servers belong to several clusters.
    pub fn is_split(&self) -> bool {
        self.clusters().len() > 1
    }

    /// Returns true if the endpoints in `--endpoints` belong to several clusters.
    pub fn names_several_clusters(&self) -> bool {
        let clusters = self.clusters().into_iter();
        clusters
            .filter(|nodes| nodes.iter().any(|node| node.is_named))
            .count()
            > 1
    }

    /// Returns a line for each cluster, with its servers and their revisions.
    pub fn describe_clusters(&self) -> String {
        let lines = self.clusters().into_iter().zip(1..).map(|(nodes, number)| {
            let header = nodes.iter().find_map(|node| node.status.as_ref()?.header);
            let id = header.map_or(String::new(), |header| {
                format!(", ID {:x}", header.cluster_id)
            });
            let servers = nodes.iter().map(|node| {
                format!(
                    "{} at revision {}",
                    node.endpoint,
                    node.revision().unwrap_or_default()
                )
            });
            format!("cluster {number}{id}: {}", list(&Vec::from_iter(servers)))
        });
        Vec::from_iter(lines).join("\n")
    }

    /// Returns the other members to which a client of `config` can turn. Returns none if there are two clusters,
    /// because its writes could then go to the wrong one.
    pub fn spare_endpoints(&self, config: &Config) -> Vec<String> {
        let is_split = self.is_split();
        let voters = self
            .alive()
            .filter(|(_, status)| !status.is_learner && !is_split);
        let spare = voters.filter(|(node, _)| !node.is_named && node.distrust.is_none());
        let endpoints = spare.flat_map(|(node, _)| config.only(&node.endpoint).endpoints);
        endpoints.collect()
    }

    /// Returns the endpoints that a client of `config` should use: its own, unless only other members answer.
    pub fn usable_endpoints(&self, config: &Config) -> Vec<String> {
        let mut nodes = self.nodes.iter().chain(&self.proxies);
        let spare = self.spare_endpoints(config);
        if spare.is_empty() || nodes.any(|node| node.is_named && node.status.is_some()) {
            return config.endpoints.clone();
        }
        spare
    }

    /// Returns true if a proxy has answered, but no member. Nothing is then known about the members.
    pub fn is_behind_proxy(&self) -> bool {
        !self.proxies.is_empty() && self.running().next().is_none()
    }

    /// Fails if the members are hidden behind a proxy.
    pub fn require_members(&self) -> Result<(), Failure> {
        if self.is_behind_proxy() {
            return Err(behind_proxy(&self.proxy_endpoints()));
        }
        Ok(())
    }

    pub(crate) fn proxy_endpoints(&self) -> Vec<String> {
        self.proxies
            .iter()
            .map(|proxy| proxy.endpoint.clone())
            .collect()
    }

    /// Returns true if a member that answers runs kv.
    pub fn runs_kv(&self) -> bool {
        self.running().any(MemberProbe::is_kv)
    }

    /// Returns the servers that answered, once per member.
    pub fn alive(&self) -> impl Iterator<Item = (&MemberProbe, &StatusResponse)> {
        self.nodes.iter().enumerate().filter_map(|(at, node)| {
            let is_repeated = self.nodes[..at]
                .iter()
                .any(|other| other.is_same_member(node));
            Some((node, node.status.as_ref().filter(|_| !is_repeated)?))
        })
    }

    /// Returns true if a member does not know the auth token. A member forgets simple tokens when it restarts, and when
    /// they are not used on that member for `--auth-token-ttl`.
    pub fn rejects_token(&self) -> bool {
        let rejected = Some(ApiError::InvalidAuthToken);
        self.nodes.iter().any(|node| node.refusal() == rejected)
    }

    /// Returns true if the member has sent its status or its health, or may be healthy but cannot be queried with the
    /// user's credentials.
    pub(crate) fn answers(&self, member: &Member) -> bool {
        let mut others = self.hidden().chain(self.unhealthy());
        self.has_status(member) || others.any(|node| self.owner(node) == Some(member))
    }

    /// Returns the servers that have sent no status, but a reason in `/health`.
    pub(crate) fn unhealthy(&self) -> impl Iterator<Item = &MemberProbe> {
        let nodes = self.nodes.iter().filter(|node| node.status.is_none());
        nodes.filter(|node| node.unhealthy.is_some())
    }

    /// Returns the servers with a failed handshake or login, except those that have sent their status from another
    /// endpoint.
    pub(crate) fn unseen(&self) -> impl Iterator<Item = &MemberProbe> {
        let unseen = self.nodes.iter().filter(|node| node.is_unseen());
        unseen.filter(|node| {
            self.owner(node)
                .is_none_or(|member| !self.has_status(member))
        })
    }

    /// Returns true unless the member is down, or cannot be reached.
    pub(crate) fn may_run(&self, member: &Member) -> bool {
        self.answers(member) || self.unseen().any(|node| self.owner(node) == Some(member))
    }

    /// Returns the servers that have said anything about themselves: their status, their health or their metrics.
    pub(crate) fn running(&self) -> impl Iterator<Item = &MemberProbe> {
        let others = self.nodes.iter().filter(|node| {
            let has_answered = node.unhealthy.is_some() || node.metrics.has_prefix("etcd_");
            let is_repeated = self.owner(node).is_some_and(|owner| self.has_status(owner));
            node.status.is_none() && has_answered && !is_repeated
        });
        self.alive().map(|(node, _)| node).chain(others)
    }

    /// Returns true if requests fail at any server that runs.
    pub(crate) fn has_failures(&self) -> bool {
        self.running().any(|node| {
            let has_lost_writes = node.rate("etcd_server_proposals_failed_total") > Some(0.0);
            node.unhealthy.is_some() || matches!(node.read, Some(Err(_))) || has_lost_writes
        })
    }

    pub(crate) fn has_status(&self, member: &Member) -> bool {
        self.alive().any(|(node, _)| node.id() == Some(member.id))
    }

    /// Returns the endpoints that cannot be queried with the user's credentials, except those whose member has sent its
    /// status from another endpoint.
    pub(crate) fn hidden(&self) -> impl Iterator<Item = &MemberProbe> {
        self.unseen().filter(|node| node.is_hidden)
    }

    /// Returns the member that advertises the node's endpoint.
    pub fn owner(&self, node: &MemberProbe) -> Option<&Member> {
        let endpoint = without_scheme(&node.endpoint);
        let lists = self.nodes.iter().flat_map(|node| &node.members);
        self.members.iter().chain(lists).find(|member| {
            let mut urls = member.client_urls.iter();
            urls.any(|url| without_scheme(url) == endpoint)
        })
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    /// Returns a one-line summary of the cluster.
    pub fn summary(&self) -> String {
        let answering = self.alive().count();
        let all = self.members.len().max(answering);
        let leader = match self.leader() {
            Some(leader) => format!("{} leads", self.name(leader)),
            None if self.unseen().next().is_some() => "they know no leader".into(),
            None => "no leader".into(),
        };

        let endpoints = self.nodes.iter().map(|node| &node.endpoint[..]);
        match answering {
            _ if self.is_split() => format!(
                "The servers form {} separate clusters.",
                self.clusters().len()
            ),
            0 if self.is_behind_proxy() => format!(
                "The members cannot be seen through the proxy at {}.",
                self.proxy_endpoints().join(", ")
            ),
            0 => format!(
                "No member can be queried at {}.",
                Vec::from_iter(endpoints).join(", ")
            ),
            _ if self.unseen().next().is_some() => format!(
                "{answering} of {all} members can be queried from here, {leader}, revision {}.",
                self.revision()
            ),
            _ => format!(
                "{answering} of {all} members answer, {leader}, revision {}.",
                self.revision()
            ),
        }
    }

    /// Returns the highest revision that any server reports.
    pub fn revision(&self) -> i64 {
        let revisions = self
            .running()
            .chain(&self.proxies)
            .filter_map(MemberProbe::revision);
        revisions.max().unwrap_or_default()
    }

    /// Returns how many committed entries of its cluster a server has not applied.
    pub fn entries_behind(&self, node: &MemberProbe) -> u64 {
        let peers = self.alive().filter(|(other, _)| !other.is_foreign_to(node));
        let newest = peers.map(|(_, status)| status.raft_index).max();
        let applied = node.status.as_ref().map(|status| status.raft_applied_index);
        newest
            .zip(applied)
            .map_or(0, |(newest, applied)| newest.saturating_sub(applied))
    }

    /// Returns the leader according to the server with the highest term, or `None` if no server knows a leader.
    /// Without a login, only the metrics show it.
    pub fn leader(&self) -> Option<u64> {
        let newest = self.alive().filter(|(_, status)| status.leader != 0);
        newest
            .max_by_key(|(_, status)| status.raft_term)
            .map(|(_, status)| status.leader)
            .or_else(|| {
                let leads = |node: &&MemberProbe| {
                    node.status.is_none() && node.metrics.get("etcd_server_is_leader") == Some(1.0)
                };
                self.running()
                    .find(leads)?
                    .ids("etcd_server_id", "server_id")
                    .pop()
            })
    }

    /// Returns a member's display name: its name, or else its peer URLs or its ID.
    pub fn name(&self, id: u64) -> String {
        let member = self.members.iter().find(|member| member.id == id);
        match member {
            Some(member) if !member.name.is_empty() => member.name.clone(),
            Some(member) if !member.peer_urls.is_empty() => member.peer_urls.join(","),
            _ => format!("{id:x}"),
        }
    }

    /// Returns the member that a server is, or should be. With two clusters, only its own list may have it.
    pub fn member_of<'a>(&'a self, node: &'a MemberProbe) -> Option<&'a Member> {
        let mut members = node.members.iter().chain(&self.members);
        match node.id() {
            Some(id) => members.find(|member| member.id == id),
            None => self.owner(node),
        }
    }

    pub fn name_of(&self, node: &MemberProbe) -> String {
        match (self.member_of(node), node.id()) {
            (Some(member), _) if !member.name.is_empty() => member.name.clone(),
            (Some(&Member { id, .. }), _) | (None, Some(id)) => self.name(id),
            (None, None) => node.endpoint.clone(),
        }
    }
}

/// Strips the scheme and trailing slashes from an endpoint.
pub(crate) fn without_scheme(endpoint: &str) -> String {
    let rest = endpoint
        .split_once("://")
        .map_or(endpoint, |(_, rest)| rest);
    rest.trim_end_matches('/').to_string()
}

/// Returns the time elapsed since a Unix timestamp.
pub(crate) fn age(unix_seconds: f64) -> Duration {
    let now = Timestamp::now().as_second() as f64;
    Duration::from_secs_f64((now - unix_seconds).max(0.0))
}
