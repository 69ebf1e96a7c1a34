//! `endpoint`: health, status and data hash of individual servers.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use kv_api::error::ApiError::AuthFailed;
use kv_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, HashKvRequest, HashKvResponse, MemberListRequest,
    StatusRequest, StatusResponse,
};
use kv_client::{Client, Config, lists_proxies};
use kv_cmdline::{Exit, Failure, Format, Grid, Voice, progress};
use kv_context::Context;
use kv_doctor::{Cluster, Depth, MemberProbe, Scope, Survey};
use kv_interfaces::disk_space;
use kv_output::{JsonStyle, Page, Render, list_or_null};
use kv_runtime::task;
use kv_text::{format_duration, go};
use serde_json::{Value, json};

use crate::long_call::{Series, size};

const NO_MEMBER_LIST: &str = "failed to fetch endpoints from etcd cluster member list";

/// Inspect individual members
#[derive(Debug, Args)]
pub(crate) struct Endpoint {
    /// Ask all members, not only those in --endpoints
    #[arg(long, global = true)]
    cluster: bool,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check that each endpoint reaches a quorum and has no alarm
    ///
    /// The exit code is 1 if any endpoint fails, also for a full disk. As `kv`, it is also 1 for two clusters.
    #[command(override_usage = "health")]
    Health,
    /// Show the role, version and database size of each endpoint
    ///
    /// In the simple format a line holds, separated by commas: endpoint, ID, version, storage version,
    /// size, size in use, percentage not in use, quota, is leader, is learner, raft term, raft index,
    /// raft applied index, errors, downgrade target version, downgrade enabled.
    #[command(override_usage = "status")]
    Status,
    /// Print a checksum of each endpoint's keys and history
    ///
    /// Hashes are comparable only at the same revision. While clients write, pass --rev.
    #[command(override_usage = "hashkv")]
    Hashkv(HashKv),
}

#[derive(Debug, Args)]
struct HashKv {
    /// Hash the history up to this revision; 0 means the latest
    #[arg(long, value_name = "REVISION", default_value = "0")]
    rev: i64,
}

impl Endpoint {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let cluster = if context.is_typed("cluster") {
            self.cluster
        } else {
            go::parse_bool(context.variable("ETCDCTL_CLUSTER")) == Ok(true)
        };
        match (self.command, context.voice) {
            (Command::Health, Voice::Own) => health(cluster, context).await,
            (Command::Health, Voice::Etcd) => health_as_etcdctl(cluster, context).await,
            (Command::Status, Voice::Own) => status(cluster, context).await,
            (Command::Status, Voice::Etcd) => status_as_etcdctl(cluster, context).await,
            (Command::Hashkv(command), _) => {
                hash_kv(endpoints(cluster, context).await?, command.rev, context).await
            }
        }
    }
}

/// Returns the configured endpoints, or the client URLs of all members if `cluster` is true.
pub(crate) async fn endpoints(
    cluster: bool,
    context: &mut Context,
) -> Result<Vec<String>, Failure> {
    if !cluster {
        warn_of_proxies(context, false).await?;
        return Ok(context.endpoints_config().await?.endpoints);
    }

    let client = context.client().await?.cluster();
    // At a terminal, `--cluster` also works without a quorum.
    let linearizable = !progress::is_shown(context.voice);
    let members = client.list(MemberListRequest { linearizable }).await;
    let members = members.map_err(|error| Failure::from(error).context(NO_MEMBER_LIST))?;

    if context.voice == Voice::Own && lists_proxies(&members.members) {
        return Err(kv_doctor::behind_proxy(
            &context.settings()?.config.endpoints,
        ));
    }
    warn_of_proxies(context, true).await?;

    let members = members.members.into_iter();
    let urls: Vec<_> = members.flat_map(|member| member.client_urls).collect();
    context.trust_if_local(&urls);
    Ok(urls)
}

async fn warn_of_proxies(context: &mut Context, cluster: bool) -> Result<(), Failure> {
    if context.voice == Voice::Own {
        for proxy in kv_doctor::find_proxies(&context.endpoints_config().await?).await {
            warn_of_proxy(&proxy, cluster);
        }
    }
    Ok(())
}

fn warn_of_proxy(proxy: &str, cluster: bool) {
    let consequence = if cluster {
        "the members are contacted at their own addresses"
    } else {
        "this concerns only one member, which the proxy chooses"
    };
    kv_cmdline::remark(format_args!(
        "Warning: {proxy} is a proxy, so {consequence}."
    ));
}

/// Asks the configured endpoints, and with `all_members` also the members that they list.
async fn survey(
    depth: Depth,
    all_members: bool,
    context: &mut Context,
) -> Result<Cluster, Failure> {
    let survey = Survey {
        depth,
        scope: if all_members {
            Scope::Cluster
        } else {
            Scope::Named
        },
        ..Survey::default()
    };
    let cluster = survey.run(&context.endpoints_config().await?).await;
    if all_members {
        cluster.require_members()?;
    }

    // etcdctl has its own exit code for a failed login, except in `endpoint health` without `--cluster`.
    let is_wrong = |node: &MemberProbe| {
        node.error
            .as_ref()
            .is_some_and(|error| error.is(AuthFailed))
    };
    if (all_members || depth != Depth::Health)
        && !cluster.nodes.is_empty()
        && cluster.nodes.iter().all(is_wrong)
    {
        return Err(Failure::new(
            Exit::BadConnection,
            kv_client::Error::from(AuthFailed),
        ));
    }

    for proxy in &cluster.proxies {
        warn_of_proxy(&proxy.endpoint, all_members);
    }
    for node in &cluster.nodes {
        if let Some(reason) = node.distrust {
            kv_context::warn_of_distrust(&node.endpoint, reason);
        }
    }
    Ok(cluster)
}

/// Returns the servers to show, each with its address.
///
/// With `all_members`, scripts expect one line for each advertised URL. So another address of a member, or a proxy, is
/// shown only if it fails.
fn rows(cluster: &Cluster, all_members: bool) -> Vec<(String, &MemberProbe)> {
    let is_shown = |node: &&MemberProbe| {
        let is_alias = |other: &MemberProbe| other.advertised && other.is_same_member(node);
        let is_extra = node.is_proxy || (!node.advertised && cluster.nodes.iter().any(is_alias));
        !all_members || !is_extra || node.status.is_none()
    };
    let address = |node: &MemberProbe| {
        let urls = cluster
            .owner(node)
            .into_iter()
            .flat_map(|member| &member.client_urls);
        let mut urls = urls.filter(|_| all_members && !node.is_unseen());
        let url = urls.find(|url| url.ends_with(&format!("://{}", node.endpoint)));
        url.unwrap_or(&node.endpoint).clone()
    };

    let nodes = cluster.nodes.iter().chain(&cluster.proxies);
    nodes
        .filter(is_shown)
        .map(|node| (address(node), node))
        .collect()
}

/// Fails for two clusters, or if `all_members` are wanted and no server has listed them.
fn check_survey(cluster: &Cluster, all_members: bool) -> Result<(), Failure> {
    if cluster.is_split() {
        let hint = format!(
            "{}\nDelete nothing: each may have writes that the other lacks. For the next steps:  kv doctor",
            cluster.describe_clusters()
        );
        return Err(Failure::error("the endpoints belong to different clusters").with_hint(&hint));
    }

    let mut errors = cluster
        .nodes
        .iter()
        .filter_map(|node| node.error.as_ref().or(node.list_error.as_ref()));
    match errors.next() {
        Some(error) if all_members && cluster.members.is_empty() => {
            Err(Failure::from(error.clone()).context(NO_MEMBER_LIST))
        }
        _ => Ok(()),
    }
}

async fn health(all_members: bool, context: &mut Context) -> Result<(), Failure> {
    let cluster = survey(Depth::Health, all_members, context).await?;
    let report = |(endpoint, node): (String, &MemberProbe)| Report {
        endpoint,
        took: node.read.clone().and_then(Result::ok).unwrap_or_default(),
        error: health_error(node),
        is_unseen: node.is_unseen(),
    };
    let mut reports = Vec::from_iter(rows(&cluster, all_members).into_iter().map(report));

    let absent = cluster
        .members
        .iter()
        .filter(|member| all_members && member.client_urls.is_empty());
    reports.extend(absent.map(|member| Report {
        endpoint: cluster.name(member.id),
        error: "it has never started, or is still joining".into(),
        ..Report::default()
    }));

    let reports = Health(reports);
    reports.print(context)?;
    check_survey(&cluster, all_members)?;
    reports
        .verdict()
        .map_err(|failure| failure.with_hint("To find the cause and a fix:  kv doctor"))
}

/// Returns why a server is unhealthy, or an empty string. The texts that etcdctl has come first.
fn health_error(node: &MemberProbe) -> String {
    let error = match (&node.read, &node.error) {
        (Some(Ok(_)), _) => alarm_error(node.alarms.as_deref()),
        (Some(Err(error)), _) => error.clone(),
        (None, Some(error)) if !node.is_unseen() => error.to_string(),
        (None, _) => node.problem.clone(),
    };

    match &node.unhealthy {
        _ if error.is_empty() && node.lacks_disk_space() => disk_space::WRITES_FAIL.into(),
        Some(reason) if error.is_empty() => format!("its /health reports {reason}"),
        Some(reason) if !reason.starts_with("ALARM") => {
            format!("{error}; its /health reports {reason}")
        }
        _ => error,
    }
}

/// Probes all endpoints concurrently, and reports them in the order in which they answer.
async fn health_as_etcdctl(cluster: bool, context: &mut Context) -> Result<(), Failure> {
    let mut probes = task::Set::default();
    for endpoint in endpoints(cluster, context).await? {
        let config = context.config_of(&endpoint)?;
        probes.spawn("check health", async move {
            let start = Instant::now();
            let error = ask(config).await.unwrap_or_else(|error| error.to_string());
            Report {
                endpoint,
                took: start.elapsed(),
                error,
                is_unseen: false,
            }
        });
    }

    let reports = Health(probes.join_all().await);
    reports.print(context)?;
    reports.verdict()
}

/// Makes the calls of etcdctl, whose failures are logged. Returns a description of the problem, or an empty string.
async fn ask(config: Config) -> kv_client::Result<String> {
    let client = Client::connect(config.clone()).await?;
    kv_doctor::probe(&client).await?;
    let alarms = client.maintenance().alarm(AlarmRequest::default()).await;
    let error = alarm_error(alarms.ok().map(|response| response.alarms).as_deref());
    if !error.is_empty() {
        return Ok(error);
    }

    // etcd exits on a full disk, and kv reports it in its status. etcdctl lacks this call, so a failure is not logged.
    let quiet = Client::connect(Config {
        logs_failures: false,
        token: client.login_token().or(config.token.clone()),
        ..config
    });
    let status = quiet
        .await?
        .as_probe()
        .maintenance()
        .status(StatusRequest {})
        .await;
    if status.is_ok_and(|status| kv_doctor::lacks_disk_space(&status)) {
        return Ok(disk_space::WRITES_FAIL.into());
    }
    Ok(String::new())
}

/// Describes the alarms, or returns an empty string if there are none. `None` means that the call has failed.
fn alarm_error(alarms: Option<&[AlarmMember]>) -> String {
    let name = |alarm: &AlarmMember| match alarm.alarm() {
        AlarmType::Nospace => "NOSPACE ",
        AlarmType::Corrupt => "CORRUPT ",
        AlarmType::None => "UNKNOWN ",
    };
    match alarms {
        None => "Unable to fetch the alarm list".into(),
        Some([]) => String::new(),
        Some(alarms) => format!(
            "Active Alarm(s): {}",
            String::from_iter(alarms.iter().map(name))
        ),
    }
}

async fn status(all_members: bool, context: &mut Context) -> Result<(), Failure> {
    let cluster = survey(Depth::Metrics, all_members, context).await?;
    let rows = rows(&cluster, all_members);
    let mut status = Status {
        brief: brief_status(&cluster, &rows),
        answers: Vec::new(),
    };

    for (endpoint, node) in &rows {
        match (&node.status, &node.error) {
            (Some(response), _) => status.answers.push((endpoint.clone(), response.clone())),
            (None, Some(error)) if !node.is_unseen() => report_status_error(endpoint, error),
            (None, _) => report_status_error(endpoint, &node.problem),
        }
    }
    context.print(&status)?;

    check_survey(&cluster, all_members)?;
    Failure::reported_if(status.answers.len() < rows.len())?;
    if all_members && cluster.leader().is_none() {
        return Err(Failure::error("no member has a leader")
            .with_hint("To find the cause and a fix:  kv doctor"));
    }
    Ok(())
}

async fn status_as_etcdctl(cluster: bool, context: &mut Context) -> Result<(), Failure> {
    let endpoints = endpoints(cluster, context).await?;
    let mut status = Status::default();
    for endpoint in &endpoints {
        let client = context.client_of(endpoint).await?;
        match client.maintenance().status(StatusRequest {}).await {
            Ok(response) => status.answers.push((endpoint.clone(), response)),
            Err(error) => report_status_error(endpoint, error),
        }
    }

    context.print(&status)?;
    Failure::reported_if(status.answers.len() < endpoints.len())
}

fn report_status_error(endpoint: &str, error: impl std::fmt::Display) {
    kv_cmdline::remark(format_args!(
        "Failed to get the status of endpoint {endpoint} ({error})"
    ));
}

async fn hash_kv(
    endpoints: Vec<String>,
    revision: i64,
    context: &mut Context,
) -> Result<(), Failure> {
    let mut rows = Vec::new();
    let mut last_error = None;
    let mut series = Series::new("hashing", endpoints.len());
    for endpoint in endpoints {
        let request = HashKvRequest { revision };
        let call = async |client: Client| client.maintenance().hash_kv(request).await;
        match series.run(&endpoint, context, call).await?.result {
            Ok(response) => rows.push((endpoint, response)),
            Err(error) => {
                kv_cmdline::remark(format_args!(
                    "Failed to get the hash of endpoint {endpoint} ({error})"
                ));
                last_error = Some(error);
            }
        }
    }

    context.print(&Hashes(rows))?;
    last_error.map_or(Ok(()), |error| Err(error.into()))
}

const FORMATS: &[Format] = &[Format::Simple, Format::Table, Format::Json, Format::Fields];

#[derive(Default)]
struct Report {
    endpoint: String,
    took: Duration,
    /// The error text. Empty if the endpoint is healthy.
    error: String,
    /// True if a handshake or a login has failed, so that the health is unknown.
    is_unseen: bool,
}

impl Report {
    fn healthy(&self) -> bool {
        self.error.is_empty()
    }
}

struct Health(Vec<Report>);

impl Health {
    fn print(&self, context: &mut Context) -> Result<(), Failure> {
        context.print(self)?;

        // Print the errors separately, because the simple format and the table for a terminal omit them.
        let is_simple = matches!(context.format()?, Format::Simple | Format::Protobuf);
        if is_simple || context.render_options()?.terminal.is_some() {
            for report in self.0.iter().filter(|report| !report.healthy()) {
                let state = if report.is_unseen {
                    "cannot be seen from here"
                } else {
                    "is unhealthy: failed to commit proposal"
                };
                kv_cmdline::remark(format_args!(
                    "{} {state}: {}",
                    report.endpoint, report.error
                ));
            }
        }
        Ok(())
    }

    fn verdict(&self) -> Result<(), Failure> {
        let failed = Vec::from_iter(self.0.iter().filter(|report| !report.healthy()));
        match &failed[..] {
            [] => Ok(()),
            _ if failed.iter().all(|report| report.is_unseen) => Err(Failure::error(
                "the health of some members cannot be seen from here",
            )),
            _ => Err(Failure::error("unhealthy cluster")),
        }
    }
}

impl Render for Health {
    fn formats(&self) -> &'static [Format] {
        FORMATS
    }

    fn simple(&self, page: &mut Page) {
        for report in self.0.iter().filter(|report| report.healthy()) {
            page.line(format_args!(
                "{} is healthy: successfully committed proposal: took = {}",
                report.endpoint,
                format_duration(report.took)
            ));
        }
    }

    fn fields(&self, page: &mut Page) {
        for report in &self.0 {
            page.quoted("Endpoint", &report.endpoint);
            page.field("Health", report.healthy());
            page.field("Took", format_duration(report.took));
            page.field("Error", &report.error);
            page.line("");
        }
    }

    fn table(&self) -> Grid {
        let row = |report: &Report| {
            vec![
                report.endpoint.clone(),
                report.healthy().to_string(),
                format_duration(report.took),
                report.error.clone(),
            ]
        };
        Grid {
            heading: &["ENDPOINT", "HEALTH", "TOOK", "ERROR"],
            rows: self.0.iter().map(row).collect(),
        }
    }

    fn brief(&self) -> Grid {
        let row = |report: &Report| {
            let endpoint = report.endpoint.clone();
            let took = format!("{:.1} ms", report.took.as_secs_f64() * 1000.0);
            match (report.healthy(), report.is_unseen) {
                (true, _) => vec![endpoint, "healthy".into(), took],
                (false, true) => vec![endpoint, "unknown".into()],
                (false, false) => vec![endpoint, "unhealthy".into()],
            }
        };
        let mut rows: Vec<Vec<String>> = self.0.iter().map(row).collect();
        rows.sort();
        Grid {
            heading: &["ENDPOINT", "HEALTH", "TOOK"],
            rows,
        }
    }

    fn json(&self, _: JsonStyle) -> Value {
        let report = |report: &Report| {
            let mut row = json!({
                "endpoint": report.endpoint,
                "health": report.healthy(),
                "took": format_duration(report.took),
            });
            if !report.healthy() {
                row["error"] = json!(report.error);
            }
            row
        };
        list_or_null(self.0.iter().map(report).collect())
    }
}

#[derive(Default)]
struct Status {
    answers: Vec<(String, StatusResponse)>,
    /// The rows of the table at a terminal, which only `kv` prints. Each begins with the name and the endpoint.
    brief: Vec<Vec<String>>,
}

fn brief_status(cluster: &Cluster, rows: &[(String, &MemberProbe)]) -> Vec<Vec<String>> {
    let row = |(endpoint, node): &(String, &MemberProbe)| {
        let member = cluster.member_of(node);
        let name = member.map(|member| member.name.clone()).unwrap_or_default();
        let Some(status) = &node.status else {
            return vec![name, endpoint.clone(), absence(node).into()];
        };

        // A member's status lists the alarms of all members. Strip the member IDs, and show each kind of alarm once.
        let errors = status.errors.iter();
        let errors = errors.filter_map(|error| error.rsplit("alarm:").next());
        let errors = BTreeSet::from_iter(errors.map(str::trim));
        vec![
            name,
            endpoint.clone(),
            role(status).into(),
            Vec::from_iter(errors).join(", "),
            cluster.entries_behind(node).to_string(),
            node.metrics.kv_version().unwrap_or(status.version.clone()),
            size(status.db_size),
            format!("{:x}", node.id().unwrap_or_default()),
            status.raft_term.to_string(),
            size(status.db_size_in_use),
        ]
    };

    let mut rows = Vec::from_iter(rows.iter().map(row));
    rows.sort();
    rows
}

/// Returns what the tables show instead of the role, for a server without a status.
pub(crate) fn absence(node: &MemberProbe) -> &'static str {
    if node.is_unseen() {
        "cannot see"
    } else {
        "no reply"
    }
}

/// Returns a member's role, as the tables show it.
pub(crate) fn role(status: &StatusResponse) -> &'static str {
    match status.leader {
        0 => "no leader",
        leader if leader == status.header.unwrap_or_default().member_id => "leader",
        _ if status.is_learner => "learner",
        _ => "follower",
    }
}

/// The columns of `-w wide`. etcdctl's table lacks the first two.
const STATUS_HEADING: &[&str] = &[
    "ROLE",
    "NAME",
    "ENDPOINT",
    "ID",
    "VERSION",
    "STORAGE VERSION",
    "DB SIZE",
    "IN USE",
    "PERCENTAGE NOT IN USE",
    "QUOTA",
    "IS LEADER",
    "IS LEARNER",
    "RAFT TERM",
    "RAFT INDEX",
    "RAFT APPLIED INDEX",
    "ERRORS",
    "DOWNGRADE TARGET VERSION",
    "DOWNGRADE ENABLED",
];

/// Returns the columns of an endpoint's status for the `simple` and `table` formats.
fn cells((endpoint, status): &(String, StatusResponse)) -> Vec<String> {
    let header = status.header.unwrap_or_default();
    let in_use = match status.db_size {
        0 => 0,
        size => status.db_size_in_use * 100 / size,
    };
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    vec![
        endpoint.to_string(),
        format!("{:x}", header.member_id),
        status.version.clone(),
        status.storage_version.clone(),
        size(status.db_size),
        size(status.db_size_in_use),
        format!("{}%", 100 - in_use),
        size(status.db_size_quota),
        (status.leader == header.member_id).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

impl Render for Status {
    fn formats(&self) -> &'static [Format] {
        FORMATS
    }

    fn fields(&self, page: &mut Page) {
        for (endpoint, status) in &self.answers {
            let downgrade = status.downgrade_info.clone().unwrap_or_default();
            page.header(&status.header);
            page.quoted("Version", &status.version);
            page.quoted("StorageVersion", &status.storage_version);
            page.field("DBSize", status.db_size);
            page.field("DBSizeInUse", status.db_size_in_use);
            page.field("DBSizeQuota", status.db_size_quota);
            page.field("Leader", status.leader);
            page.field("IsLearner", status.is_learner);
            page.field("RaftIndex", status.raft_index);
            page.field("RaftAppliedIndex", status.raft_applied_index);
            page.field("Errors", format_args!("[{}]", status.errors.join(" ")));
            page.quoted("Endpoint", endpoint);
            page.quoted("DowngradeTargetVersion", &downgrade.target_version);
            page.field("DowngradeEnabled", downgrade.enabled);
            page.line("");
        }
    }

    fn table(&self) -> Grid {
        Grid {
            heading: &STATUS_HEADING[2..],
            rows: self.answers.iter().map(cells).collect(),
        }
    }

    fn wide(&self) -> Grid {
        let row = |answer: &(String, StatusResponse)| {
            let row = self.brief.iter().find(|row| row[1] == answer.0);
            let name = row.map(|row| row[0].clone()).unwrap_or_default();
            [vec![role(&answer.1).into(), name], cells(answer)].concat()
        };
        Grid {
            heading: STATUS_HEADING,
            rows: self.answers.iter().map(row).collect(),
        }
    }

    fn brief(&self) -> Grid {
        Grid {
            heading: &[
                "NAME", "ENDPOINT", "ROLE", "ERRORS", "BEHIND", "VERSION", "DB SIZE", "ID", "TERM",
                "IN USE",
            ],
            rows: self.brief.clone(),
        }
    }

    fn json(&self, style: JsonStyle) -> Value {
        let row = |(endpoint, status): &(String, StatusResponse)| json!({ "Endpoint": endpoint, "Status": style.message("StatusResponse", status) });
        list_or_null(self.answers.iter().map(row).collect())
    }
}

struct Hashes(Vec<(String, HashKvResponse)>);

impl Render for Hashes {
    fn formats(&self) -> &'static [Format] {
        FORMATS
    }

    fn fields(&self, page: &mut Page) {
        for (endpoint, hash) in &self.0 {
            page.header(&hash.header);
            page.quoted("Endpoint", endpoint);
            page.field("Hash", hash.hash);
            page.field("HashRevision", hash.hash_revision);
            page.line("");
        }
    }

    fn table(&self) -> Grid {
        let row = |(endpoint, hash): &(String, HashKvResponse)| {
            vec![
                endpoint.clone(),
                hash.hash.to_string(),
                hash.hash_revision.to_string(),
            ]
        };
        Grid {
            heading: &["ENDPOINT", "HASH", "HASH REVISION"],
            rows: self.0.iter().map(row).collect(),
        }
    }

    fn json(&self, style: JsonStyle) -> Value {
        let row = |(endpoint, hash): &(String, HashKvResponse)| json!({ "Endpoint": endpoint, "HashKV": style.message("HashKVResponse", hash) });
        list_or_null(self.0.iter().map(row).collect())
    }
}
