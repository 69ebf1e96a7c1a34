//! Asks each named endpoint, and each member that those list, for its state.
//!
//! All tools about members share this: `kv health`, `kv status`, `kv top`, the doctor, the console and `snapshot save`.
//! No member list is trusted alone. The endpoints may belong to two clusters, each of which lists only itself.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use jiff::Timestamp;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{AlarmRequest, Member, MemberListRequest, RangeRequest, StatusRequest};
use kv_client::{Cause, Client, Config, Endpoint, Metrics, Problem, lists_proxies};
use kv_net::{Address, Page, Target, tls};

use crate::cluster::{
    Cluster, Identity, Known, MemberProbe, SAMPLE_INTERVAL, Silence, without_scheme,
};

/// Timeout for a web page, and for each request of the tools that do not wait for `--command-timeout`.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// What each server is asked for. Each variant includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Depth {
    /// The status and the member list. They need no quorum.
    #[default]
    Status,
    /// The metrics, which tell two clusters with the same ID apart.
    Metrics,
    /// A linearizable read, if the server has a leader.
    Read,
    /// A read that also waits for an election, the alarms, and `/health`.
    Health,
}

/// Which servers are asked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// Only the named endpoints.
    Named,
    /// Also the members that they list. Those get a short timeout, and no credentials on a loopback address.
    #[default]
    Listed,
    /// Like `Listed`, but the user has asked for all members with `--cluster`. They get the timeout of the endpoints,
    /// and their credentials if all endpoints are on this machine.
    Cluster,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Survey<'a> {
    pub depth: Depth,
    pub scope: Scope,
    /// Whether to take a second sample of the metrics, for rates. That takes a second.
    pub has_rates: bool,
    pub known: Option<&'a Known>,
}

impl Known {
    /// Returns true if the server has answered for another cluster.
    fn excludes(&self, node: &MemberProbe) -> bool {
        let (Some(ours), Some(theirs)) = (&self.identity, identity(node)) else {
            return false;
        };
        let is_same_cluster = ours.cluster_id == theirs.cluster_id;
        match (&ours.incarnation, &theirs.incarnation) {
            (Some(ours), Some(theirs)) => !is_same_cluster || ours != theirs,
            // etcd has no incarnation, and all servers with the default flags have the same IDs.
            _ => !is_same_cluster || ours.member_id == theirs.member_id,
        }
    }
}

fn identity(node: &MemberProbe) -> Option<Identity> {
    let header = node.status.as_ref()?.header?;
    Some(Identity {
        cluster_id: header.cluster_id,
        member_id: header.member_id,
        incarnation: node.incarnation.clone(),
    })
}

impl Survey<'_> {
    /// Asks all servers concurrently. A server that does not answer delays no other.
    pub async fn run(self, config: &Config) -> Cluster {
        let named = config.endpoints.iter();
        let asked = BTreeSet::from_iter(named.clone().map(|endpoint| without_scheme(endpoint)));
        let asked = RefCell::new(asked);
        let new_urls = |members: &[Member]| {
            let urls = members.iter().flat_map(|member| &member.client_urls);
            let urls = urls.filter(|_| self.scope != Scope::Named);
            let urls = urls.filter(|url| asked.borrow_mut().insert(without_scheme(url)));
            Vec::from_iter(urls.cloned())
        };

        let ask_listed = async |url: String| {
            let (node, client) = self.contact(url, config).await;
            self.examine(node, client, config).await
        };
        let ask_with_listed = async |endpoint: String| {
            let (node, client) = self.contact_named(endpoint, config).await;
            let listed = new_urls(&node.members).into_iter().map(ask_listed);
            tokio::join!(self.examine(node, client, config), join_all(listed))
        };

        let known = self.known.cloned().unwrap_or_default();
        let first = named.cloned().chain(new_urls(&known.members));
        let found = join_all(first.map(ask_with_listed)).await;
        let (mut nodes, listed): (Vec<_>, Vec<_>) = found.into_iter().unzip();
        nodes.extend(listed.into_iter().flatten());
        Self::assemble(nodes, known)
    }

    fn assemble(mut nodes: Vec<MemberProbe>, mut known: Known) -> Cluster {
        // A listed URL can lead to another cluster, as `localhost` does behind a tunnel. If the named endpoints die, that
        // cluster must not take their place: the console would write to it.
        match nodes.iter().filter(|node| node.is_named).find_map(identity) {
            Some(identity) => known.identity = Some(identity),
            None => nodes.retain(|node| !known.excludes(node)),
        }
        let proxies = nodes.extract_if(.., |node| node.is_proxy).collect();

        let urls = |members: &[Member]| {
            let urls = members.iter().flat_map(|member| &member.client_urls);
            Vec::from_iter(urls.map(|url| without_scheme(url)))
        };
        let listing = nodes.iter().filter(|node| !node.members.is_empty());
        let newest = listing.max_by_key(|node| {
            let status = node.status.as_ref();
            status.map(|status| (status.raft_term, status.raft_applied_index))
        });
        let members = newest.map_or(&known.members, |node| &node.members).clone();

        let mut advertised = urls(&members);
        advertised.extend(nodes.iter().flat_map(|node| urls(&node.members)));
        for node in &mut nodes {
            node.advertised = advertised.contains(&without_scheme(&node.endpoint));
        }
        // A known member may have been removed since.
        nodes.retain(|node| node.is_named || node.advertised);

        let mut cluster = Cluster {
            members,
            nodes,
            proxies,
            ..Cluster::default()
        };

        // Members that only the proxy can reach are not down.
        if cluster.is_behind_proxy() {
            cluster.members.clear();
            cluster.nodes.retain(|node| node.is_named);
        }

        known.members.clone_from(&cluster.members);
        Cluster { known, ..cluster }
    }

    /// Returns the configuration that decides about the credentials and the timeout for `endpoint`.
    fn config_for(self, endpoint: &String, config: &Config) -> Config {
        match self.scope {
            _ if config.endpoints.contains(endpoint) => config.clone(),
            Scope::Cluster if config.is_local() => Config {
                trusted_urls: vec![endpoint.clone()],
                ..config.clone()
            },
            Scope::Cluster => config.clone(),
            Scope::Named | Scope::Listed => with_short_timeout(config),
        }
    }

    /// Like [`Survey::contact`], but also recognizes a proxy that does not answer, because its members are down.
    ///
    /// Its page is fetched while the calls still wait. Afterwards, a server that hangs would exceed `--command-timeout`.
    async fn contact_named(
        self,
        endpoint: String,
        config: &Config,
    ) -> (MemberProbe, Option<Client>) {
        let server = config.only(&endpoint).endpoint(&endpoint);
        let mut is_proxy = false;
        let fetch_page = async {
            tokio::time::sleep(config.request_timeout.unwrap_or(REQUEST_TIMEOUT) / 4).await;
            is_proxy = server.is_proxy().await;
            std::future::pending().await
        };

        let (mut node, client) = tokio::select! {
            contacted = self.contact(endpoint, config) => contacted,
            never = fetch_page => never,
        };
        node.is_proxy |= is_proxy && node.is_named;
        (node, client)
    }

    /// Fetches the status and the member list. Returns a client too, if the server answers it.
    async fn contact(self, endpoint: String, config: &Config) -> (MemberProbe, Option<Client>) {
        let config = self.config_for(&endpoint, config);
        let mut node = MemberProbe {
            is_named: config.endpoints.contains(&endpoint),
            distrust: config.distrust(&endpoint),
            endpoint,
            ..MemberProbe::default()
        };

        let client = match Client::connect(config.only(&node.endpoint)).await {
            Ok(client) => client.as_probe(),
            Err(error) => {
                node.record_failure(error, None);
                return (node, None);
            }
        };

        let (maintenance, cluster) = (client.maintenance(), client.cluster());
        let (status, list) = tokio::join!(
            maintenance.status(StatusRequest {}),
            cluster.list(MemberListRequest::default())
        );
        match status {
            Ok(status) => node.status = Some(status),
            Err(error) => node.record_failure(error, client.problem()),
        }
        match list {
            Ok(list) if lists_proxies(&list.members) => node.is_proxy = true,
            Ok(list) => node.members = list.members,
            Err(error) => node.list_error = Some(error),
        }

        // Some versions of etcd show their status only to root, and still serve the reads of other users.
        let answers = node.status.is_some() || node.refusal() == Some(ApiError::PermissionDenied);
        (node, answers.then_some(client))
    }

    /// Fetches what `depth` asks for beyond the status.
    async fn examine(
        self,
        mut node: MemberProbe,
        client: Option<Client>,
        config: &Config,
    ) -> MemberProbe {
        node.is_hidden = node.refuses() && node.distrust.is_some();
        let config = self.config_for(&node.endpoint, config);
        let endpoint = config.only(&node.endpoint).endpoint(&node.endpoint);
        if node.cause == Some(Cause::Tls(tls::Cause::Closed))
            && is_peer_port(&endpoint, &config).await
        {
            node.cause = Some(Cause::Tls(tls::Cause::OnlyHttp));
        }
        if node.silence.is_some() || node.has_tls_error() {
            // A request for a page would fail too, and the server would log it.
            return node;
        }

        let has_timed_out = node.error == Some(kv_client::Error::DeadlineExceeded);
        let may_be_proxy = node.is_named && !node.is_proxy && !has_timed_out;
        let is_proxy = async { may_be_proxy && endpoint.is_proxy().await };

        // `/health` and `/metrics` need neither a login nor a quorum.
        let is_unexplained = node.is_unexplained();
        let timeout = if is_unexplained {
            page_timeout(&config)
        } else {
            REQUEST_TIMEOUT
        };
        let wants_metrics = self.depth >= Depth::Metrics;
        let first_sample = async {
            let page = wants_metrics.then(|| endpoint.http_get("/metrics", timeout))?;
            Some((page.await.ok()?, Instant::now()))
        };

        let checks = async {
            // The samples enclose the calls, so they show how long the disks have taken for them.
            let calls = async {
                if let Some(client) = &client {
                    node.try_calls(client, self.depth, &config).await;
                }
                if self.depth == Depth::Health || is_unexplained {
                    node.read_health(&endpoint, &config).await;
                }
            };
            let (first, ()) = tokio::join!(first_sample, calls);
            node.lacks_metrics = wants_metrics && first.is_none();
            if let Some((page, at)) = first {
                node.measure(&endpoint, &page, at, self.has_rates).await;
                // It serves clients, so it is neither down nor starting. A slow quorum delays both a login and `/health`.
                if page.status.is_success() && node.is_unexplained() {
                    node.unhealthy = Some(node.problem.clone());
                }
            }
        };
        let (is_proxy, ()) = tokio::join!(is_proxy, checks);
        node.is_proxy |= is_proxy;
        node
    }
}

impl MemberProbe {
    /// Records why there is no status. `last` is the last error of the connection, which says more than a timeout.
    fn record_failure(&mut self, error: kv_client::Error, last: Option<Problem>) {
        use kv_client::Error::{DeadlineExceeded, Refused};
        match (&error, last) {
            (
                Refused {
                    rejection: None, ..
                },
                _,
            ) => {
                self.silence = Some(Silence::Refused);
                self.problem = Silence::Refused.text().into();
            }
            (
                Refused {
                    rejection: Some(problem),
                    ..
                },
                _,
            ) => {
                self.problem.clone_from(&problem.cause);
                self.cause = problem.known;
                self.silence = Some(Silence::Handshake);
            }
            (DeadlineExceeded, Some(problem)) => {
                self.problem = problem.cause;
                self.cause = problem.known;
            }
            (DeadlineExceeded, None) => self.problem = "no answer in time".into(),
            _ => {
                self.problem = error.to_string();
                // A proxy reports its TLS errors in the text of a status.
                self.cause = error.cause();
            }
        }
        self.error = Some(error);
    }

    /// Tries a linearizable read, and lists the alarms. That list goes through the log, so it tests writes.
    async fn try_calls(&mut self, client: &Client, depth: Depth, config: &Config) {
        let has_leader = self.status.as_ref().is_none_or(|status| status.leader != 0);
        if depth < Depth::Read || (depth == Depth::Read && !has_leader) {
            return;
        }

        let read = read_with_leader(client, config).await;
        if depth == Depth::Health && read != Err(kv_client::Error::DeadlineExceeded) {
            let listed = client.maintenance().alarm(AlarmRequest::default()).await;
            self.alarms = listed.ok().map(|listed| listed.alarms);
        }

        // These errors say nothing about the health of the server. An old etcd sends its status without a login.
        use ApiError::{InvalidAuthToken, NotSupportedForLearner, UserEmpty};
        let is_learner = self.status.as_ref().is_some_and(|status| status.is_learner);
        match read {
            Err(error)
                if is_learner
                    || matches!(
                        error.refusal(),
                        Some(UserEmpty | InvalidAuthToken | NotSupportedForLearner)
                    ) =>
            {
                self.problem = error.to_string();
            }
            read => self.read = Some(read.map_err(|error| error.to_string())),
        }
    }

    /// Reads `/health`. That page needs no login, which would fail without a quorum.
    async fn read_health(&mut self, endpoint: &Endpoint, config: &Config) -> Option<()> {
        let timeout = page_timeout(config);
        let page = endpoint.http_get("/health?quiet", timeout).await.ok()?;
        let page: serde_json::Value = serde_json::from_slice(&page.body).ok()?;

        let reason = page["reason"].as_str().unwrap_or_default();
        let reason = reason.replace(char::is_control, "?");
        if reason.is_empty() {
            self.is_healthy = page["health"] == "true";
            if self.is_unexplained() && self.is_healthy {
                self.silence = Some(Silence::Healthy);
                self.problem = format!("{}, although its /health passes", self.problem);
            }
            return None;
        }

        if self.status.is_none() && !self.refuses() {
            self.problem = format!("its /health reports {reason}");
        }
        self.unhealthy = Some(reason);
        Some(())
    }

    /// Records the metrics in the `first` page, which has arrived at `first_at`. For rates, fetches them again.
    async fn measure(
        &mut self,
        endpoint: &Endpoint,
        first: &Page,
        first_at: Instant,
        has_rates: bool,
    ) {
        self.metrics = Metrics::parse(&first.text());
        let date = first
            .headers
            .get("date")
            .and_then(|date| date.to_str().ok());
        self.clock = date.and_then(|date| ahead(date, first_at));

        if has_rates {
            self.delay = first_at.elapsed().saturating_sub(SAMPLE_INTERVAL);
            tokio::time::sleep(SAMPLE_INTERVAL.saturating_sub(first_at.elapsed())).await;
            let now = endpoint.metrics(REQUEST_TIMEOUT).await;
            self.lacks_metrics = now.is_none() && first.status.is_success();
            self.before = std::mem::replace(&mut self.metrics, now.unwrap_or_default());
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

        self.measured_at = Some(Instant::now());
        // A member reports 0 until it has joined.
        let incarnation = self.label("kv_cluster_incarnation", "incarnation");
        self.incarnation = incarnation.filter(|incarnation| incarnation != "0");
    }
}

/// Tells the port for members from a port with TLS. Both close a connection of gRPC without TLS.
async fn is_peer_port(endpoint: &Endpoint, config: &Config) -> bool {
    let timeout = page_timeout(config);
    let secure = Target {
        address: Address::read(&endpoint.text).1,
        is_secure: true,
    };

    // Try TLS first, because a port with TLS logs a request without it.
    let certificate = tokio::time::timeout(timeout, config.dialer.inspect(&secure)).await;
    if !matches!(certificate, Ok(Err(_))) {
        return false;
    }
    let page = endpoint.http_get("/version", timeout).await;
    page.is_ok_and(|page| page.status.is_success())
}

/// Returns the timeout for a page that only explains a failure.
fn page_timeout(config: &Config) -> Duration {
    let timeout = with_short_timeout(config).request_timeout;
    timeout.unwrap_or(REQUEST_TIMEOUT) / 2
}

/// Returns how many seconds the HTTP `Date` header was ahead of the local clock when it arrived.
fn ahead(date: &str, arrived: Instant) -> Option<i64> {
    let theirs = jiff::fmt::rfc2822::DateTimeParser::new()
        .parse_timestamp(date)
        .ok()?;
    Some(theirs.as_second() - (Timestamp::now() - arrived.elapsed()).as_second())
}

/// Returns `config` with a short timeout, and without retries of refused connections.
pub fn with_short_timeout(config: &Config) -> Config {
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

/// Checks that the server answers a linearizable read. "Permission denied" also shows that it works.
pub async fn probe(client: &Client) -> kv_client::Result<()> {
    let request = RangeRequest {
        count_only: true,
        ..RangeRequest::one("health")
    };
    match client.as_probe().kv().range(request).await {
        Err(error) if !error.is(ApiError::PermissionDenied) => Err(error),
        _ => Ok(()),
    }
}

/// Waits for a leader in the client. A read that waited in the member would cause warnings in its log.
async fn read_with_leader(client: &Client, config: &Config) -> kv_client::Result<Duration> {
    let client = client.with_required_leader();
    let attempts = async {
        loop {
            // Each call has its own retries and pauses.
            match timed_read(&client).await {
                Err(error) if error.is(ApiError::NoLeader) => {}
                read => return read,
            }
        }
    };
    let timeout = config.request_timeout.unwrap_or(REQUEST_TIMEOUT);
    let read = tokio::time::timeout(timeout, attempts).await;
    read.unwrap_or(Err(kv_client::Error::DeadlineExceeded))
}

pub(crate) async fn timed_read(client: &Client) -> kv_client::Result<Duration> {
    let start = Instant::now();
    probe(client).await?;
    Ok(start.elapsed())
}

#[cfg(test)]
mod tests {
    use kv_api::etcdserverpb::{ResponseHeader, StatusResponse};

    use super::*;

    /// A server that lists one member at `listed:1`.
    fn server(endpoint: &str, cluster_id: u64, incarnation: &str) -> MemberProbe {
        let header = ResponseHeader {
            cluster_id,
            ..ResponseHeader::default()
        };
        MemberProbe {
            endpoint: endpoint.into(),
            is_named: endpoint == "named:1",
            incarnation: Some(incarnation.to_string()).filter(|text| !text.is_empty()),
            status: Some(StatusResponse {
                header: Some(header),
                ..StatusResponse::default()
            }),
            members: vec![Member {
                client_urls: vec!["listed:1".into()],
                ..Member::default()
            }],
            ..MemberProbe::default()
        }
    }

    #[test]
    fn only_a_member_of_the_same_cluster_replaces_a_dead_endpoint() {
        for (cluster_id, incarnation, is_used) in [
            (1, "a", true),
            (1, "b", false),
            (2, "a", false),
            (1, "", false),
        ] {
            let listed = || server("listed:1", cluster_id, incarnation);
            let mut cluster =
                Survey::assemble(vec![server("named:1", 1, "a"), listed()], Known::default());

            for _ in 0..2 {
                cluster = Survey::assemble(vec![listed()], cluster.known);
                assert_eq!(cluster.alive().count(), usize::from(is_used));
            }
        }
    }
}
