//! `endpoint`: health, status and data hash of individual servers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use kv_api::etcdserverpb::{
    AlarmRequest, AlarmType, HashKvRequest, HashKvResponse, Member, MemberListRequest,
    StatusRequest, StatusResponse,
};
use kv_client::{Client, lists_proxies};
use kv_cmdline::{Failure, Format, Grid, Voice, progress};
use kv_online::Context;
use kv_output::{JsonStyle, Page, Render, list_or_null};
use kv_runtime::task;
use kv_text::{format_duration, go};
use serde_json::{Value, json};

use crate::long_call::{Series, size};

/// Timeout for reading kv's version from the metrics. After it, the table has only that of etcd's API.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// The exit code is 1 if any endpoint fails.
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
        let endpoints = endpoints(cluster, context).await?;
        match self.command {
            Command::Health => health(endpoints, context).await,
            Command::Status => status(endpoints, context).await,
            Command::Hashkv(command) => hash_kv(endpoints, command.rev, context).await,
        }
    }
}

/// Returns the configured endpoints, or the client URLs of all members if `cluster` is true.
pub(crate) async fn endpoints(
    cluster: bool,
    context: &mut Context,
) -> Result<Vec<String>, Failure> {
    if !cluster {
        warn_of_proxies(
            context,
            "this concerns only one member, which the proxy chooses",
        )
        .await?;
        return Ok(context.endpoints_config().await?.endpoints);
    }

    let client = context.client().await?.cluster();
    // At a terminal, `kv status` must also work without a quorum, which is when an operator needs it most.
    let linearizable = !progress::is_shown(context.voice);
    let members = client.list(MemberListRequest { linearizable }).await;
    let members = members.map_err(|error| {
        Failure::from(error).context("failed to fetch endpoints from etcd cluster member list")
    })?;

    if context.voice == Voice::Own && lists_proxies(&members.members) {
        return Err(kv_doctor::behind_proxy(
            &context.settings()?.config.endpoints,
        ));
    }
    warn_of_proxies(context, "the members are contacted at their own addresses").await?;

    let members = members.members.into_iter();
    let urls: Vec<_> = members.flat_map(|member| member.client_urls).collect();
    context.trust_if_local(&urls);
    Ok(urls)
}

async fn warn_of_proxies(context: &mut Context, consequence: &str) -> Result<(), Failure> {
    if context.voice == Voice::Own {
        for proxy in kv_doctor::find_proxies(&context.endpoints_config().await?).await {
            kv_cmdline::remark(format_args!(
                "Warning: {proxy} is a proxy, so {consequence}."
            ));
        }
    }
    Ok(())
}

/// Probes all endpoints concurrently, and reports them in the order in which they answer.
async fn health(endpoints: Vec<String>, context: &mut Context) -> Result<(), Failure> {
    let mut probes = task::Set::default();
    for endpoint in endpoints {
        let config = context.config_of(&endpoint)?;
        probes.spawn("check health", probe(endpoint, config));
    }
    let reports = Health(probes.join_all().await);

    context.print(&reports)?;
    // Print the errors separately, because the simple format and the table for a terminal omit them.
    let is_simple = matches!(context.format()?, Format::Simple | Format::Protobuf);
    if is_simple || context.render_options()?.terminal.is_some() {
        for report in reports.0.iter().filter(|report| !report.error.is_empty()) {
            kv_cmdline::remark(format_args!(
                "{} is unhealthy: failed to commit proposal: {}",
                report.endpoint, report.error
            ));
        }
    }

    if reports.0.iter().any(|report| !report.error.is_empty()) {
        return Err(Failure::error("unhealthy cluster"));
    }
    Ok(())
}

async fn probe(endpoint: String, config: kv_client::Config) -> Report {
    let start = Instant::now();
    let error = ask(config).await.unwrap_or_else(|error| error.to_string());
    Report {
        endpoint,
        took: start.elapsed(),
        error,
    }
}

/// Does a linearizable read, then lists the alarms. Returns a description of the problem, or an empty string.
async fn ask(config: kv_client::Config) -> kv_client::Result<String> {
    let client = Client::connect(config).await?;
    kv_doctor::probe(&client, false).await?;
    let Ok(response) = client.maintenance().alarm(AlarmRequest::default()).await else {
        return Ok("Unable to fetch the alarm list".into());
    };

    let names = response.alarms.iter().map(|alarm| match alarm.alarm() {
        AlarmType::Nospace => "NOSPACE ",
        AlarmType::Corrupt => "CORRUPT ",
        AlarmType::None => "UNKNOWN ",
    });
    let names: String = names.collect();
    Ok(match names.as_str() {
        "" => names,
        _ => format!("Active Alarm(s): {names}"),
    })
}

async fn status(endpoints: Vec<String>, context: &mut Context) -> Result<(), Failure> {
    let mut status = Status::default();
    let wants_names =
        context.render_options()?.terminal.is_some() || context.format()? == Format::Wide;
    for endpoint in endpoints {
        let client = context.client_of(&endpoint).await?;
        match client.maintenance().status(StatusRequest {}).await {
            Ok(response) => status.answers.push((endpoint.clone(), response)),
            Err(error) => {
                kv_cmdline::remark(format_args!(
                    "Failed to get the status of endpoint {endpoint} ({error})"
                ));
                status.silent.push(endpoint);
                continue;
            }
        }

        if wants_names {
            let server = context.config_of(&endpoint)?.endpoint(&endpoint);
            let metrics = server.metrics(METRICS_TIMEOUT).await;
            status
                .metrics
                .extend(metrics.map(|metrics| (endpoint, metrics)));
        }
        if wants_names && status.members.is_empty() {
            // Fetch the member list for the names in the table. It needs no quorum, and if it fails, the table has no
            // names.
            let list = client.cluster().list(MemberListRequest::default()).await;
            status.members = list.unwrap_or_default().members;
        }
    }

    context.print(&status)?;
    Failure::reported_if(!status.silent.is_empty())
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

struct Report {
    endpoint: String,
    took: Duration,
    /// The error text. Empty if the endpoint is healthy.
    error: String,
}

impl Report {
    fn healthy(&self) -> bool {
        self.error.is_empty()
    }
}

struct Health(Vec<Report>);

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
            let health = if report.healthy() {
                "healthy"
            } else {
                "unhealthy"
            };
            let took = format!("{:.1} ms", report.took.as_secs_f64() * 1000.0);
            vec![report.endpoint.clone(), health.into(), took]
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
    /// The endpoints that did not respond.
    silent: Vec<String>,
    /// The member list, which supplies the names in the table at a terminal.
    members: Vec<Member>,
    /// The metrics by endpoint. They have kv's own version, for the table at a terminal.
    metrics: BTreeMap<String, kv_client::Metrics>,
}

impl Status {
    fn name(&self, is_wanted: impl Fn(&Member) -> bool) -> String {
        let member = self.members.iter().find(|member| is_wanted(member));
        member.map_or(String::new(), |member| member.name.clone())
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
            let id = answer.1.header.unwrap_or_default().member_id;
            let name = self.name(|member| member.id == id);
            [vec![role(&answer.1).into(), name], cells(answer)].concat()
        };
        Grid {
            heading: STATUS_HEADING,
            rows: self.answers.iter().map(row).collect(),
        }
    }

    fn brief(&self) -> Grid {
        let newest = self
            .answers
            .iter()
            .map(|(_, status)| status.raft_index)
            .max();
        let newest = newest.unwrap_or_default();

        let row = |(endpoint, status): &(String, StatusResponse)| {
            let id = status.header.unwrap_or_default().member_id;
            // A member's status lists the alarms of all members. Strip the member IDs, and show each kind of alarm
            // once.
            let errors = status.errors.iter();
            let errors = errors.filter_map(|error| error.rsplit("alarm:").next());
            let errors = BTreeSet::from_iter(errors.map(str::trim));
            let metrics = self.metrics.get(endpoint);
            let version = metrics.and_then(|metrics| metrics.kv_version());
            let version = version.unwrap_or_else(|| status.version.clone());
            vec![
                self.name(|member| member.id == id),
                endpoint.clone(),
                role(status).into(),
                Vec::from_iter(errors).join(", "),
                newest.saturating_sub(status.raft_applied_index).to_string(),
                version,
                size(status.db_size),
                format!("{id:x}"),
                status.raft_term.to_string(),
                size(status.db_size_in_use),
            ]
        };

        let silent = self.silent.iter().map(|endpoint| {
            let name = self.name(|member| member.client_urls.contains(endpoint));
            vec![name, endpoint.clone(), "no reply".into()]
        });

        let mut rows = Vec::from_iter(self.answers.iter().map(row).chain(silent));
        rows.sort();
        Grid {
            heading: &[
                "NAME", "ENDPOINT", "ROLE", "ERRORS", "BEHIND", "VERSION", "DB SIZE", "ID", "TERM",
                "IN USE",
            ],
            rows,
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
