//! The state of a cluster at one moment, as a client sees it.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use jiff::Timestamp;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AuthStatusRequest, HashKvRequest, HashKvResponse, Member,
    RangeRequest, StatusResponse,
};
use kv_base::disk_space;
use kv_client::history::Keys;
use kv_client::{Cause, Client, Config, Metrics};
use kv_cmdline::Failure;
use kv_cmdline::complete::keys::keys;
use kv_net::tls::Summary;
use kv_net::{Address, Dialer, Target, Url, tls};

use crate::survey::{
    Depth, Known, REQUEST_TIMEOUT, SAMPLE_INTERVAL, Survey, timed_read, with_short_timeout,
};

/// Timeout for a hash request, for which the member reads all of its data.
const HASH_TIMEOUT: Duration = Duration::from_secs(10);

/// Part of each error with which a member reports damage.
const DAMAGED: &str = "damaged data";

/// Why a member has not hashed its data, and its message.
#[derive(Debug)]
pub enum HashError {
    Damaged(String),
    Denied(String),
    Other(String),
}

impl From<&str> for HashError {
    /// Recognises the member's message. A failed hash has no fixed text, so the catalogue of errors cannot identify it.
    fn from(text: &str) -> HashError {
        if text.contains(DAMAGED) {
            HashError::Damaged(text.into())
        } else if text.contains("permission denied") || text.contains("user ") {
            HashError::Denied(text.into())
        } else {
            HashError::Other(text.into())
        }
    }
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
    /// Why the server cannot commit, forward or receive entries, according to its `/health`.
    pub blocked: Option<String>,
    /// The latency of a linearizable read at this server, or its error. `None` if it could not be tried.
    pub read: Option<Result<Duration, String>>,
    /// The alarms, if the server was asked for them and has answered.
    pub alarms: Option<Vec<AlarmMember>>,
    pub metrics: Metrics,
    pub measured_at: Option<Instant>,
    /// The number that tells a cluster of kv from others with its ID.
    pub incarnation: Option<String>,
    /// The server's previous sample of metrics, taken `SAMPLE_INTERVAL` before the current one.
    pub before: Metrics,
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

    /// Returns true if the server's status says that writes fail for lack of disk space.
    pub fn lacks_disk_space(&self) -> bool {
        self.status.as_ref().is_some_and(lacks_disk_space)
    }

    /// Returns true if both servers have answered, and belong to different clusters.
    ///
    /// A cluster keeps its ID after `--force-new-cluster`, or if it is founded again. Only its incarnation differs then.
    /// etcd has no incarnations. There, a member follows a leader that the other cluster does not list.
    fn is_foreign_to(&self, other: &MemberProbe) -> bool {
        let (Some(ours), Some(theirs)) = (&self.status, &other.status) else {
            return false;
        };
        let ids = [ours, theirs].map(|status| status.header.unwrap_or_default().cluster_id);
        if ids[0] != ids[1] {
            return true;
        }
        if let (Some(ours), Some(theirs)) = (&self.incarnation, &other.incarnation) {
            return ours != theirs;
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

    /// Returns the increase of a counter per second.
    pub fn rate(&self, name: &str) -> Option<f64> {
        Some((self.metrics.get(name)? - self.before.get(name)?) / SAMPLE_INTERVAL.as_secs_f64())
    }
}

async fn connect(config: &Config) -> kv_client::Result<Client> {
    Ok(Client::connect(with_short_timeout(config))
        .await?
        .as_probe())
}

async fn client_of(endpoint: &str, config: &Config) -> kv_client::Result<Client> {
    connect(&config.only(endpoint)).await
}

/// Returns `config` with a token, so that its connections need not log in: each login costs the cluster a password hash
/// and a log entry. Returns `config` unchanged if it has no user, or if the login fails.
pub async fn logged_in(config: &Config) -> Config {
    let client = connect(config).await.ok();
    Config {
        token: client
            .and_then(|client| client.login_token())
            .or(config.token.clone()),
        ..config.clone()
    }
}

/// Returns the error with which the member reports damaged data.
pub(crate) fn damage(status: &StatusResponse) -> Option<&String> {
    status.errors.iter().find(|error| error.contains(DAMAGED))
}

/// Returns true if a disk of the member is nearly full.
pub(crate) fn has_full_disk(status: &StatusResponse) -> bool {
    status
        .errors
        .iter()
        .any(|error| error == disk_space::WARNING)
}

/// Returns true if writes to the member fail for a full disk, which may be that of another member.
pub fn lacks_disk_space(status: &StatusResponse) -> bool {
    status
        .errors
        .iter()
        .any(|error| error == disk_space::WRITES_FAIL)
}

impl Cluster {
    /// Fetches the status of every member. Finds the members through the endpoints in `config`.
    pub async fn fetch_status(config: &Config) -> Cluster {
        Survey::default().run(&with_short_timeout(config)).await
    }

    /// Returns the servers that have sent their status, grouped by their clusters.
    pub(crate) fn clusters(&self) -> Vec<Vec<&MemberProbe>> {
        let mut clusters: Vec<Vec<&MemberProbe>> = Vec::new();
        let nodes = self.nodes.iter().chain(&self.proxies);
        for node in nodes.filter(|node| node.status.is_some()) {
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
            let header = nodes[0].status.as_ref().and_then(|status| status.header);
            let id = header.unwrap_or_default().cluster_id;
            let servers = nodes.iter().map(|node| {
                format!(
                    "{} at revision {}",
                    node.endpoint,
                    node.revision().unwrap_or_default()
                )
            });
            format!(
                "cluster {number}, ID {id:x}: {}",
                crate::rules::list(&Vec::from_iter(servers))
            )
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
            return Err(crate::behind_proxy(&self.proxy_endpoints()));
        }
        Ok(())
    }

    pub(crate) fn proxy_endpoints(&self) -> Vec<String> {
        self.proxies
            .iter()
            .map(|proxy| proxy.endpoint.clone())
            .collect()
    }

    /// Fetches status, metrics and alarms. This is cheap, so it can run every second. `known` comes from the
    /// previous sample.
    pub async fn sample(config: &Config, known: Option<&Known>) -> Cluster {
        let survey = Survey {
            depth: Depth::Metrics,
            has_rates: true,
            known,
            ..Survey::default()
        };
        let mut cluster = survey.run(&with_short_timeout(config)).await;
        let Some(client) = cluster.connect_to_cluster(config).await else {
            return cluster;
        };

        // A gateway or a tunnel leads to only one member. A read then shows that the others are up.
        let sees_minority = 2 * cluster.alive().count() <= cluster.members.len();
        let read = async {
            if !sees_minority {
                return None;
            }
            timed_read(&client).await.ok().map(Ok)
        };

        let maintenance = client.maintenance();
        let alarms;
        (cluster.read, alarms) = tokio::join!(read, maintenance.alarm(AlarmRequest::default()));
        cluster.alarms = alarms.unwrap_or_default().alarms;
        cluster
    }

    /// Fetches status, metrics, alarms, auth status and the dominant key prefix, and tries a read at each member.
    pub async fn inspect(config: &Config, known: Option<&Known>) -> Cluster {
        let survey = Survey {
            depth: Depth::Health,
            has_rates: true,
            known,
            ..Survey::default()
        };
        let mut cluster = survey.run(&with_short_timeout(config)).await;

        let nodes = || cluster.nodes.iter().chain(&cluster.proxies);
        let reads = nodes().filter_map(|node| node.read.clone());
        let untried = cluster.alive().map(|(node, _)| Err(node.problem.clone()));
        cluster.read = reads.chain(untried).min_by_key(Result::is_err);
        cluster.alarms = nodes()
            .find_map(|node| node.alarms.clone())
            .unwrap_or_default();

        if let Some(client) = cluster.connect_to_cluster(config).await {
            let auth = client.auth();
            let (auth, heaviest) =
                tokio::join!(auth.status(AuthStatusRequest {}), heaviest(&client));
            cluster.auth_enabled = auth.ok().map(|auth| auth.enabled);
            cluster.heaviest = heaviest.unwrap_or_default();
        }
        cluster
    }

    /// Connects to a server that follows a leader, for the calls that any member can answer.
    async fn connect_to_cluster(&self, config: &Config) -> Option<Client> {
        let nodes = self.nodes.iter().chain(&self.proxies).filter(|node| {
            let status = node.status.as_ref();
            status.is_some_and(|status| status.leader != 0 && !status.is_learner)
        });
        // A leader can still answer if the link to one of its followers is blocked.
        let best =
            nodes.min_by_key(|node| (node.distrust.is_some(), node.id() != self.leader()))?;
        client_of(&best.endpoint, config).await.ok()
    }

    /// Fetches the members' data hashes and the certificates. This is slow, because each member reads all of its data.
    pub async fn compare(&mut self, config: &Config) {
        let hashes = async {
            match self.comparable().count() {
                0 | 1 => Vec::new(),
                _ => self.hashes(config).await,
            }
        };

        (
            self.hashes,
            self.peer_certificates,
            self.unsupported_certificates,
        ) = tokio::join!(
            hashes,
            self.peer_certificates(config),
            self.find_unsupported_certificates(config)
        );

        let causes = self.nodes.iter().map(|node| self.find_cause(node, config));
        let causes = join_all(causes).await;
        for (node, cause) in self.nodes.iter_mut().zip(causes) {
            if let Some(cause) = cause {
                node.silence = Some(cause);
                node.problem = cause.text().into();
            }
        }

        self.own_certificate =
            own_certificate(config).map(|(path, summary)| format!("{path}: {summary}"));
    }

    /// Returns why a server does not answer, if its process accepts connections. A member that starts serves its peer
    /// URL long before its client URL.
    async fn find_cause(&self, node: &MemberProbe, config: &Config) -> Option<Silence> {
        if !node.is_unexplained() {
            return None;
        }

        let plain = Target {
            address: Address::read(&node.endpoint).1,
            is_secure: false,
        };
        let connected = tokio::time::timeout(SAMPLE_INTERVAL, config.dialer.connect(&plain, false));
        connected.await.ok()?.ok()?;

        let from_peer = async {
            // With TLS, the peer port would reject this client, and log that as a fault between the members.
            let url = Url::parse(self.owner(node)?.peer_urls.first()?).ok();
            let target = url.filter(|url| !url.is_secure())?.target();
            let page = config
                .dialer
                .get(&target, "/members", SAMPLE_INTERVAL)
                .await
                .ok()?;
            if page.status == http::StatusCode::SERVICE_UNAVAILABLE {
                return Some(Silence::NoData);
            }

            let ours = self
                .alive()
                .find_map(|(_, status)| status.header)?
                .cluster_id;
            if *page.headers.get("x-etcd-cluster-id")? != format!("{ours:x}") {
                return Some(Silence::OtherCluster);
            }

            let is_kv = page.headers.contains_key("x-kv-incarnation");
            let is_other = |node: &MemberProbe| if is_kv { node.is_etcd() } else { node.is_kv() };
            self.running()
                .any(is_other)
                .then_some(Silence::OtherProgram)
        };

        from_peer.await.or(Some(Silence::NotServing))
    }

    /// Returns the members that can hash their data. A learner rejects the request, and a blocked member times out.
    fn comparable(&self) -> impl Iterator<Item = (&MemberProbe, &StatusResponse)> {
        self.alive()
            .filter(|(node, status)| !status.is_learner && node.blocked.is_none())
    }

    /// Hashes the data of each member at the newest revision that all of them have.
    async fn hashes(&self, config: &Config) -> Vec<(u64, Result<HashKvResponse, HashError>)> {
        let headers = self.comparable().filter_map(|(_, status)| status.header);
        let revision = headers.map(|header| header.revision).min();
        let request = HashKvRequest {
            revision: revision.unwrap_or_default(),
        };

        let hash = async |node: &MemberProbe| {
            let client = client_of(&node.endpoint, config).await?;
            let maintenance = client.with_timeout(Some(HASH_TIMEOUT)).maintenance();
            maintenance.hash_kv(request).await
        };
        let asked = self.comparable().map(async |(node, _)| {
            let hash = hash(node).await;
            let hash = hash.map_err(|error| HashError::from(error.to_string().as_str()));
            (node.id().unwrap_or_default(), hash)
        });
        join_all(asked).await
    }

    /// Returns true if the member does not answer, or follows no leader.
    fn is_cut_off(&self, member: &Member) -> bool {
        let mut alive = self.alive();
        let status = alive.find(|(node, _)| node.id() == Some(member.id));
        status.map_or(!self.answers(member), |(_, status)| status.leader == 0)
    }

    /// Fetches the members' peer certificates, but only if a member is unreachable or has no leader. Needless fetches
    /// would add warnings to the logs of etcd.
    async fn peer_certificates(&self, config: &Config) -> Vec<(u64, Summary)> {
        if !self.members.iter().any(|member| self.is_cut_off(member)) {
            return Vec::new();
        }

        let inspected = self.members.iter().map(async |member| {
            let url = Url::parse(member.peer_urls.first()?).ok()?;
            let target = Some(url.target()).filter(|target| target.is_secure)?;
            let inspected = config.dialer.inspect(&target);
            let inspected = tokio::time::timeout(SAMPLE_INTERVAL, inspected).await;
            Some((member.id, inspected.ok()?.ok()?))
        });
        join_all(inspected).await.into_iter().flatten().collect()
    }

    /// Returns true if a member that answers runs kv.
    pub fn runs_kv(&self) -> bool {
        self.running().any(MemberProbe::is_kv)
    }

    /// Returns the peer certificates that kv rejects, and the user's certificate if kv rejects it. Of kv's members,
    /// only those that are cut off are checked.
    async fn find_unsupported_certificates(&self, config: &Config) -> Vec<(String, String)> {
        let members = self.members.iter();
        let members = members.filter(|member| !self.runs_kv() || self.is_cut_off(member));
        let peers = members.map(async |member| {
            let reason = peer_objection(&config.dialer, &member.peer_urls).await??;
            let name = self.name(member.id);
            Some((format!("the peer certificate of {name}"), reason))
        });

        // If kv has rejected the user's certificate, no member answers, and the rule `tls` reports it.
        let own = own_certificate(config).filter(|_| self.alive().next().is_some());
        let own = own.and_then(|(path, summary)| {
            let reason = summary.objection?.text;
            Some((format!("the client certificate {path}"), reason))
        });

        join_all(peers)
            .await
            .into_iter()
            .flatten()
            .chain(own)
            .collect()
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

    /// Returns the servers that have sent their status or their health.
    pub(crate) fn running(&self) -> impl Iterator<Item = &MemberProbe> {
        self.alive().map(|(node, _)| node).chain(self.unhealthy())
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
    pub fn leader(&self) -> Option<u64> {
        let newest = self.alive().filter(|(_, status)| status.leader != 0);
        newest
            .max_by_key(|(_, status)| status.raft_term)
            .map(|(_, status)| status.leader)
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

/// Returns why kv rejects the certificate at the first of the peer `urls` that has TLS, or `Some(None)` if nothing
/// speaks against it. Returns `None` if the certificate cannot be fetched.
pub async fn peer_objection(dialer: &Dialer, urls: &[String]) -> Option<Option<String>> {
    let Some(url) = urls
        .iter()
        .flat_map(|url| Url::parse(url))
        .find(Url::is_secure)
    else {
        return Some(None);
    };

    let target = url.target();
    match tokio::time::timeout(REQUEST_TIMEOUT, dialer.inspect(&target))
        .await
        .ok()?
    {
        Ok(summary) => Some(summary.objection.map(|objection| objection.text)),
        // rustls cannot finish a handshake with some certificates, even if it does not verify them.
        Err(error) => tls::rejection(&error).map(Some),
    }
}

/// Strips the scheme and trailing slashes from an endpoint.
pub(crate) fn without_scheme(endpoint: &str) -> String {
    let rest = endpoint
        .split_once("://")
        .map_or(endpoint, |(_, rest)| rest);
    rest.trim_end_matches('/').to_string()
}

/// Returns the configured endpoints that serve the page of a proxy.
pub async fn find_proxies(config: &Config) -> Vec<String> {
    let checks = config.endpoints.iter().map(async |text| {
        let is_proxy = config.only(text).endpoint(text).is_proxy().await;
        is_proxy.then(|| text.clone())
    });
    join_all(checks).await.into_iter().flatten().collect()
}

/// Returns the path and a summary of the user's client certificate.
pub(crate) fn own_certificate(config: &Config) -> Option<(String, Summary)> {
    let (path, _) = config.dialer.certificate()?;
    let summary = Summary::read(&path).ok()?;
    Some((path, summary))
}

/// Minimum number of keys for counting them by prefix. With fewer keys, their distribution does not matter.
const MIN_KEYS_TO_COUNT: i64 = 10_000;

/// Maximum number of prefixes whose keys are counted per level.
const MAX_PREFIXES_PER_LEVEL: usize = 30;

/// Descends segment by segment to the longest prefix that holds at least half of all keys.
async fn heaviest(client: &Client) -> kv_client::Result<Option<(String, i64, i64)>> {
    let count = async |prefix: &str| {
        let request = RangeRequest {
            serializable: true,
            ..Keys::prefix(prefix.as_bytes()).count_at(0)
        };
        client.kv().range(request).await.map(|answer| answer.count)
    };

    let all = count("").await?;
    if all < MIN_KEYS_TO_COUNT {
        return Ok(None);
    }

    let mut found = None;
    loop {
        let above = found
            .as_ref()
            .map_or("", |(prefix, ..): &(String, i64, i64)| &prefix[..]);
        let mut below = Vec::new();
        keys(above, client, &mut below).await?;
        let prefixes = below.into_iter().map(|candidate| candidate.word);
        let prefixes = prefixes
            .filter(|word| word.ends_with('/'))
            .take(MAX_PREFIXES_PER_LEVEL);

        let mut next = None;
        for prefix in prefixes {
            let keys = count(&prefix).await?;
            if keys >= all / 2 {
                next = Some((prefix, keys, all));
                break;
            }
        }

        match next {
            Some(next) => found = Some(next),
            None => return Ok(found),
        }
    }
}

/// Returns the time elapsed since a Unix timestamp.
pub(crate) fn age(unix_seconds: f64) -> Duration {
    let now = Timestamp::now().as_second() as f64;
    Duration::from_secs_f64((now - unix_seconds).max(0.0))
}
