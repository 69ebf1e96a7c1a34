//! The state of a cluster at one moment, as a client sees it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use jiff::Timestamp;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AuthStatusRequest, HashKvRequest, HashKvResponse, Member,
    MemberListRequest, RangeRequest, StatusRequest, StatusResponse,
};
use kv_base::disk_space;
use kv_client::history::Keys;
use kv_client::{Cause, Client, Config, Endpoint, Metrics, lists_proxies};
use kv_cmdline::Failure;
use kv_cmdline::complete::keys::keys;
use kv_net::tls::Summary;
use kv_net::{Address, Dialer, Target, Url, tls};

/// Timeout for each request that queries the state of a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a hash request, for which the member reads all of its data.
const HASH_TIMEOUT: Duration = Duration::from_secs(10);

/// The time between two samples of the metrics. Comparing them separates current problems from past problems.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The operating system's error if nothing listens at an endpoint.
const REFUSED: &str = "connection refused";

/// Part of each error with which a member reports damage.
const DAMAGED: &str = "damaged data";

/// The start of the reason in `/health` of a member that cannot commit, forward or receive entries.
const BLOCKED: &str = "BLOCKED:";

/// What each member is asked for. Each variant includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Depth {
    Status,
    /// Two samples of the metrics.
    Metrics,
    /// A linearizable read, and `/health`.
    Health,
}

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
    NotServing,
    NoData,
    OtherCluster,
}

impl Silence {
    fn text(self) -> &'static str {
        match self {
            Silence::Refused => REFUSED,
            Silence::NotServing => "it accepts connections, but does not serve clients",
            Silence::NoData => "it runs, but has no usable data",
            Silence::OtherCluster => "it runs, but its data belongs to another cluster",
        }
    }
}

#[derive(Debug, Default)]
pub struct Cluster {
    /// The member list from the first server that answered.
    pub members: Vec<Member>,
    pub nodes: Vec<MemberProbe>,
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
    /// True if a member has this endpoint among its client URLs. The endpoint need not be in `--endpoints`.
    pub advertised: bool,
    /// True if the server may be healthy, but cannot be queried with the user's credentials: see [`Config::distrust`].
    pub is_hidden: bool,
    /// True if the server did not get the user's password or token. It may still accept a client certificate.
    pub is_distrusted: bool,
    pub status: Option<StatusResponse>,
    /// The error of the status request, if it failed.
    pub problem: String,
    /// Why the status request failed, if that is known.
    pub silence: Option<Silence>,
    /// Why the connection failed, if TLS is the cause.
    pub cause: Option<Cause>,
    /// The error of the status request, if it is one of etcd's API errors.
    pub refusal: Option<ApiError>,
    /// The reason in `/health`, if the status request failed and the server is unhealthy. That page needs no login.
    pub unhealthy: Option<String>,
    /// Why the server cannot commit, forward or receive entries, according to its `/health`.
    pub blocked: Option<String>,
    /// The latency of a linearizable read at this server, or its error. `None` if it could not be tried.
    pub read: Option<Result<Duration, String>>,
    pub metrics: Metrics,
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

    /// Returns true if the server rejected the user's credentials or permissions.
    pub(crate) fn refuses(&self) -> bool {
        use ApiError::*;
        matches!(
            self.refusal,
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

    /// Returns true if the server has neither answered nor rejected the connection or the user.
    fn is_unexplained(&self) -> bool {
        let is_rejected = self.silence.is_some() || matches!(self.cause, Some(Cause::Tls(_)));
        self.is_silent()
            && !is_rejected
            && !self.refuses()
            && self.refusal != Some(ApiError::InvalidAuthToken)
    }

    /// Tells the port for members from a port with TLS. Both close a connection of gRPC without TLS.
    async fn try_http(&mut self, config: &Config) -> Option<()> {
        let timeout = with_short_timeout(config).request_timeout? / 2;
        let endpoint = config.only(&self.endpoint).endpoint(&self.endpoint);
        let page = endpoint.http_get("/version", timeout).await.ok()?;
        if page.status.is_success() {
            self.cause = Some(Cause::Tls(tls::Cause::OnlyHttp));
        }
        Some(())
    }

    /// Reads `/health`. A login needs a quorum, so it fails without one.
    async fn read_health(&mut self, config: &Config) -> Option<()> {
        let timeout = with_short_timeout(config).request_timeout? / 2;
        let endpoint = config.only(&self.endpoint).endpoint(&self.endpoint);
        let page = endpoint.http_get("/health", timeout).await.ok()?;
        let page: serde_json::Value = serde_json::from_slice(&page.body).ok()?;

        let reason = page["reason"]
            .as_str()
            .filter(|reason| !reason.is_empty())?;
        let reason = reason.replace(char::is_control, "?");

        self.blocked = reason
            .strip_prefix(BLOCKED)
            .map(|text| text.trim().to_string());
        if self.status.is_none() {
            self.problem = format!("its /health reports {reason}");
            self.unhealthy = Some(reason);
        }
        Some(())
    }

    /// Returns true if the metrics show that the server is kv.
    pub fn is_kv(&self) -> bool {
        self.metrics.has_prefix("kv_")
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

    async fn ask(mut self, config: &Config, depth: Depth) -> MemberProbe {
        let client = match client_of(&self.endpoint, config).await {
            Ok(client) => client,
            Err(error) => return self.failed(error),
        };

        match client.maintenance().status(StatusRequest {}).await {
            Ok(status) => self.status = Some(status),
            // The last connection error is more useful than the timeout.
            Err(kv_client::Error::DeadlineExceeded) => match client.problem() {
                Some(problem) => {
                    self.problem = problem.cause;
                    self.cause = problem.known;
                }
                None => self.problem = "no answer in time".into(),
            },
            Err(error) => return self.failed(error),
        }

        // A learner rejects linearizable reads.
        let is_voter = self
            .status
            .as_ref()
            .is_some_and(|status| !status.is_learner);
        if depth == Depth::Health && is_voter {
            self.read = match timed_read(&client).await {
                // An old etcd sends its status without a login. A missing login says nothing about its health.
                Err(error)
                    if error.is(ApiError::UserEmpty) || error.is(ApiError::InvalidAuthToken) =>
                {
                    None
                }
                result => Some(result.map_err(|error| error.to_string())),
            };
        }
        self
    }

    fn failed(mut self, error: kv_client::Error) -> MemberProbe {
        match error {
            // The message is left out, because the report shows the endpoint separately.
            kv_client::Error::Refused { rejection, .. } => match rejection {
                Some(problem) => {
                    self.problem = problem.cause;
                    self.cause = problem.known;
                }
                None => {
                    self.problem = REFUSED.into();
                    self.silence = Some(Silence::Refused);
                }
            },
            error => {
                self.problem = error.to_string();
                self.refusal = ApiError::from_reason(error.message());
                // A proxy reports its TLS errors in the text of a status.
                self.cause = error.cause();
            }
        }
        self
    }

    async fn measure(&mut self, endpoint: Endpoint) {
        if let Ok(page) = endpoint.http_get("/metrics", REQUEST_TIMEOUT).await {
            self.before = Metrics::parse(&page.text());
            let date = page.headers.get("date").and_then(|date| date.to_str().ok());
            self.clock = date.and_then(ahead);
        }

        tokio::time::sleep(SAMPLE_INTERVAL).await;
        self.metrics = endpoint.metrics(REQUEST_TIMEOUT).await.unwrap_or_default();
        if !self.is_kv() {
            self.certificate = endpoint.certificate(REQUEST_TIMEOUT).await;
        }

        // Before 3.6, etcd reports its quota only as a metric.
        if let Some(status) = self
            .status
            .as_mut()
            .filter(|status| status.db_size_quota == 0)
        {
            let quota = self.metrics.get("etcd_server_quota_backend_bytes");
            status.db_size_quota = quota.unwrap_or_default() as i64;
        }
    }
}

/// Returns how many seconds the HTTP `Date` header is ahead of the local clock.
fn ahead(date: &str) -> Option<i64> {
    let theirs = jiff::fmt::rfc2822::DateTimeParser::new()
        .parse_timestamp(date)
        .ok()?;
    Some(theirs.as_second() - Timestamp::now().as_second())
}

/// Returns `config` with a short timeout, and without retries of refused connections.
fn with_short_timeout(config: &Config) -> Config {
    let limit = config
        .request_timeout
        .unwrap_or(REQUEST_TIMEOUT)
        .min(REQUEST_TIMEOUT);
    Config {
        request_timeout: Some(limit),
        refused_limit: Some(Duration::ZERO),
        ..config.clone()
    }
}

async fn connect(config: &Config) -> kv_client::Result<Client> {
    Client::connect(with_short_timeout(config)).await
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

impl Cluster {
    /// Fetches the status of every member. Finds the members through the endpoints in `config`.
    pub async fn fetch_status(config: &Config) -> Cluster {
        Cluster::ask(config, Depth::Status).await
    }

    /// Queries all members concurrently.
    async fn ask(config: &Config, depth: Depth) -> Cluster {
        let ask = async |endpoint: String, advertised: bool| {
            let node = MemberProbe {
                endpoint,
                advertised,
                ..MemberProbe::default()
            };
            let mut node = node.ask(config, depth).await;
            let may_be_blocked = depth == Depth::Health && node.status.is_some();
            if may_be_blocked || node.is_unexplained() {
                node.read_health(config).await;
            }

            if node.cause == Some(Cause::Tls(tls::Cause::Closed)) {
                node.try_http(config).await;
            }

            node.is_distrusted = config.distrust(&node.endpoint).is_some();
            node.is_hidden = node.refuses() && node.is_distrusted;

            if depth >= Depth::Metrics && !node.is_silent() {
                let endpoint = config.only(&node.endpoint).endpoint(&node.endpoint);
                node.measure(endpoint).await;
            }
            node
        };

        let given = config.endpoints.iter();
        let given = given.map(|endpoint| ask(endpoint.clone(), false));
        let others = async {
            let (members, listing_proxies) = members(config).await;
            let given: BTreeSet<String> = config
                .endpoints
                .iter()
                .map(|endpoint| without_scheme(endpoint))
                .collect();
            let urls = members.iter().flat_map(|member| &member.client_urls);
            let urls: BTreeSet<&String> = urls
                .filter(|url| !given.contains(&without_scheme(url)))
                .collect();
            let others = urls.into_iter().map(|url| ask(url.clone(), true));
            let others = join_all(others).await;
            (members, listing_proxies, others)
        };

        let (mut nodes, (members, listing_proxies, others), serving_proxies) =
            tokio::join!(join_all(given), others, find_proxies(config));
        let is_proxy = |node: &mut MemberProbe| {
            listing_proxies.contains(&node.endpoint) || serving_proxies.contains(&node.endpoint)
        };
        let proxies = nodes.extract_if(.., is_proxy).collect();
        nodes.extend(others);

        let mut cluster = Cluster {
            members,
            nodes,
            proxies,
            ..Cluster::default()
        };
        cluster.mark_advertised();

        // Members that only the proxy can reach are not down.
        if cluster.is_behind_proxy() {
            cluster.members.clear();
            cluster.nodes.clear();
        }
        cluster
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

    /// Fetches status, metrics and alarms. This is cheap, so it can run every second.
    pub async fn sample(config: &Config) -> Cluster {
        let mut cluster = Cluster::ask_with_alarms(config, Depth::Metrics).await;

        // A gateway or a tunnel leads to only one member. A read then shows that the others are up.
        let sees_minority = 2 * cluster.alive().count() <= cluster.members.len();
        if sees_minority && cluster.leader().is_some() {
            cluster.read = read(config).await.ok().map(Ok);
        }
        cluster
    }

    async fn ask_with_alarms(config: &Config, depth: Depth) -> Cluster {
        let (cluster, alarms) = tokio::join!(Cluster::ask(config, depth), alarms(config));
        let alarms = alarms.unwrap_or_default();
        Cluster { alarms, ..cluster }
    }

    /// Fetches status, metrics, alarms, auth status and the dominant key prefix, and tries a read at each member.
    pub async fn inspect(config: &Config) -> Cluster {
        let (mut cluster, read, auth_enabled, heaviest) = tokio::join!(
            Cluster::ask_with_alarms(config, Depth::Health),
            read(config),
            auth_enabled(config),
            heaviest(config),
        );

        // The read through `--endpoints` may have reached the only member that fails.
        let latencies = cluster
            .nodes
            .iter()
            .filter_map(|node| node.read.clone()?.ok());
        let fastest = latencies.min();
        cluster.read = Some(read.or_else(|error| fastest.ok_or_else(|| error.to_string())));
        cluster.auth_enabled = auth_enabled.ok();
        cluster.heaviest = heaviest.unwrap_or_default();
        cluster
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
            let url = Url::parse(self.owner(node)?.peer_urls.first()?).ok()?;
            let page = config
                .dialer
                .get(&url.target(), "/members", SAMPLE_INTERVAL)
                .await
                .ok()?;
            if page.status == http::StatusCode::SERVICE_UNAVAILABLE {
                return Some(Silence::NoData);
            }

            let ours = self
                .alive()
                .find_map(|(_, status)| status.header)?
                .cluster_id;
            let theirs = page.headers.get("x-etcd-cluster-id")?;
            (*theirs != format!("{ours:x}")).then_some(Silence::OtherCluster)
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
    /// would add warnings to the logs of members that reject the user's certificate.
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

    /// Marks the endpoints from `--endpoints` that a member also advertises.
    fn mark_advertised(&mut self) {
        let advertised_urls = self.members.iter().flat_map(|member| &member.client_urls);
        let advertised_urls: BTreeSet<String> =
            advertised_urls.map(|url| without_scheme(url)).collect();
        for node in &mut self.nodes {
            node.advertised |= advertised_urls.contains(&without_scheme(&node.endpoint));
        }
    }

    /// Returns the servers that answered, once per member.
    pub fn alive(&self) -> impl Iterator<Item = (&MemberProbe, &StatusResponse)> {
        let mut seen = BTreeSet::new();
        self.nodes.iter().filter_map(move |node| {
            let status = node.status.as_ref()?;
            seen.insert(node.id()).then_some((node, status))
        })
    }

    /// Returns true if a member does not know the auth token. A member forgets simple tokens when it restarts, and when
    /// they are not used on that member for `--auth-token-ttl`.
    pub fn rejects_token(&self) -> bool {
        let rejected = Some(ApiError::InvalidAuthToken);
        self.nodes.iter().any(|node| node.refusal == rejected)
    }

    /// Returns true if the member has sent its status or its health, or may be healthy but cannot be queried with the
    /// user's credentials.
    pub(crate) fn answers(&self, member: &Member) -> bool {
        let mut others = self.hidden().chain(self.unhealthy());
        self.has_status(member) || others.any(|node| self.owner(node) == Some(member))
    }

    /// Returns the servers that have sent no status, but a reason in `/health`.
    pub(crate) fn unhealthy(&self) -> impl Iterator<Item = &MemberProbe> {
        self.nodes.iter().filter(|node| node.unhealthy.is_some())
    }

    /// Returns the servers that have sent their status or their health.
    pub(crate) fn running(&self) -> impl Iterator<Item = &MemberProbe> {
        self.alive().map(|(node, _)| node).chain(self.unhealthy())
    }

    fn has_status(&self, member: &Member) -> bool {
        self.alive().any(|(node, _)| node.id() == Some(member.id))
    }

    /// Returns the endpoints that cannot be queried with the user's credentials, except those whose member has sent its
    /// status from another endpoint.
    pub(crate) fn hidden(&self) -> impl Iterator<Item = &MemberProbe> {
        let hidden = self.nodes.iter().filter(|node| node.is_hidden);
        hidden.filter(|node| {
            self.owner(node)
                .is_none_or(|member| !self.has_status(member))
        })
    }

    /// Returns the member that advertises the node's endpoint.
    pub fn owner(&self, node: &MemberProbe) -> Option<&Member> {
        let endpoint = without_scheme(&node.endpoint);
        self.members.iter().find(|member| {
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
            None => "no leader".into(),
        };

        let endpoints = self.nodes.iter().map(|node| &node.endpoint[..]);
        match answering {
            0 if self.is_behind_proxy() => format!(
                "The members cannot be seen through the proxy at {}.",
                self.proxy_endpoints().join(", ")
            ),
            0 => format!(
                "No member can be queried at {}.",
                Vec::from_iter(endpoints).join(", ")
            ),
            _ if self.hidden().next().is_some() => format!(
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

    pub fn name_of(&self, node: &MemberProbe) -> String {
        let id = node.id().or_else(|| Some(self.owner(node)?.id));
        id.map_or_else(|| node.endpoint.clone(), |id| self.name(id))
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

/// Returns the first list of real members, and the endpoints that have listed proxies until then. This needs no quorum.
async fn members(config: &Config) -> (Vec<Member>, Vec<String>) {
    let list = async |endpoint: &String| {
        let request = MemberListRequest {
            linearizable: false,
        };
        let client = client_of(endpoint, config).await?;
        let listed = client.cluster().list(request).await;
        listed.map(|listed| (endpoint.clone(), listed.members))
    };

    let mut proxies = Vec::new();
    let mut answers: FuturesUnordered<_> = config.endpoints.iter().map(list).collect();
    while let Some(answer) = answers.next().await {
        match answer {
            Ok((endpoint, members)) if lists_proxies(&members) => proxies.push(endpoint),
            Ok((_, members)) => return (members, proxies),
            Err(_) => {}
        }
    }
    (Vec::new(), proxies)
}

/// Returns the path and a summary of the user's client certificate.
pub(crate) fn own_certificate(config: &Config) -> Option<(String, Summary)> {
    let (path, _) = config.dialer.certificate()?;
    let summary = Summary::read(&path).ok()?;
    Some((path, summary))
}

/// Checks that the server answers a read. "Permission denied" also shows that it works.
pub async fn probe(client: &Client, serializable: bool) -> kv_client::Result<()> {
    let request = RangeRequest {
        serializable,
        ..RangeRequest::one("health")
    };
    match client.kv().range(request).await {
        Err(error) if !error.is(ApiError::PermissionDenied) => Err(error),
        _ => Ok(()),
    }
}

/// Returns the latency of a linearizable read.
async fn read(config: &Config) -> kv_client::Result<Duration> {
    let client = connect(config).await?;

    // Do not time the first read, because it also connects and logs in.
    probe(&client, true).await?;
    timed_read(&client).await
}

async fn timed_read(client: &Client) -> kv_client::Result<Duration> {
    let start = Instant::now();
    probe(client, false).await?;
    Ok(start.elapsed())
}

async fn alarms(config: &Config) -> kv_client::Result<Vec<AlarmMember>> {
    let maintenance = connect(config).await?.maintenance();
    Ok(maintenance.alarm(AlarmRequest::default()).await?.alarms)
}

async fn auth_enabled(config: &Config) -> kv_client::Result<bool> {
    let auth = connect(config).await?.auth();
    Ok(auth.status(AuthStatusRequest {}).await?.enabled)
}

/// Minimum number of keys for counting them by prefix. With fewer keys, their distribution does not matter.
const MIN_KEYS_TO_COUNT: i64 = 10_000;

/// Maximum number of prefixes whose keys are counted per level.
const MAX_PREFIXES_PER_LEVEL: usize = 30;

/// Descends segment by segment to the longest prefix that holds at least half of all keys.
async fn heaviest(config: &Config) -> kv_client::Result<Option<(String, i64, i64)>> {
    let client = connect(config).await?;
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
        keys(above, &client, &mut below).await?;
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
