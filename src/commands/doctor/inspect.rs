//! Adds to a survey what concerns the cluster as a whole: its alarms, its keys, and a comparison of the members.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{
    AlarmRequest, AuthStatusRequest, HashKvRequest, HashKvResponse, Member, RangeRequest,
    StatusResponse,
};
use kv_client::history::Keys;
use kv_client::{Cause, Client, Config};
use kv_cmdline::complete::keys::keys;
use kv_interfaces::LocalCause;
use kv_net::tls::Summary;
use kv_net::{Address, Dialer, Target, Url, tls};

use crate::cluster::{Cluster, HashError, Known, MemberProbe, SAMPLE_INTERVAL, Silence};
use crate::survey::{Depth, REQUEST_TIMEOUT, Survey, timed_read, with_short_timeout};

/// Timeout for a hash request, for which the member reads all of its data.
const HASH_TIMEOUT: Duration = Duration::from_secs(10);

impl From<kv_client::Error> for HashError {
    fn from(error: kv_client::Error) -> HashError {
        use ApiError::{PermissionDenied, UserEmpty, UserNotFound};
        let text = error.to_string();
        match error.cause() {
            Some(Cause::Local(LocalCause::Damaged)) => HashError::Damaged(text),
            Some(Cause::Api(PermissionDenied | UserEmpty | UserNotFound)) => {
                HashError::Denied(text)
            }
            _ => HashError::Other(text),
        }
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

impl Cluster {
    /// Fetches the status of every member. Finds the members through the endpoints in `config`.
    pub async fn fetch_status(config: &Config) -> Cluster {
        Survey::default().run(&with_short_timeout(config)).await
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
        let listed = nodes().find_map(|node| node.alarms.clone());
        let measured = || {
            cluster
                .running()
                .map(MemberProbe::measured_alarms)
                .max_by_key(Vec::len)
        };
        cluster.alarms = listed.or_else(measured).unwrap_or_default();
        if cluster.members.is_empty() {
            cluster.members = members_from_metrics(&cluster.nodes).unwrap_or_default();
        }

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
                // kv waits like this after an import, until a majority has stopped etcd.
                let is_beside_etcd = self.running().any(MemberProbe::is_etcd);
                return Some(if is_beside_etcd {
                    Silence::OtherProgram
                } else {
                    Silence::NoData
                });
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
            .filter(|(node, status)| !status.is_learner && node.blocked().is_none())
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
            let hash = hash.map_err(HashError::from);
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
}

/// Without a login, the members keep their list secret, but their metrics have all IDs. Returns a member for each endpoint,
/// named after it, if there are as many endpoints as IDs. A member that does not answer gets one of the remaining IDs.
pub(crate) fn members_from_metrics(nodes: &[MemberProbe]) -> Option<Vec<Member>> {
    let known = |node: &MemberProbe| node.ids("etcd_network_known_peers", "Remote");
    let own = |node: &MemberProbe| node.ids("etcd_server_id", "server_id").pop();
    let mut remaining = BTreeSet::from_iter(nodes.iter().flat_map(known));
    let are_distinct = |remaining: &mut BTreeSet<u64>| {
        nodes.iter().filter_map(own).all(|id| remaining.remove(&id))
    };
    if remaining.len() != nodes.len() || !are_distinct(&mut remaining) {
        return None;
    }

    let members = nodes.iter().map(|node| {
        Some(Member {
            id: own(node).or_else(|| remaining.pop_first())?,
            name: node.endpoint.clone(),
            client_urls: vec![node.endpoint.clone()],
            is_learner: node.metrics.get("etcd_server_is_learner") == Some(1.0),
            ..Member::default()
        })
    });
    members.collect()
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
