//! The calls about the cluster: its members, the findings of [`kv_doctor`], and maintenance.

use std::time::Duration;

use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::{AlarmRequest, CompactionRequest, Member, MoveLeaderRequest};
use kv_api::fence::Fence;
use kv_api::kvpb::RevisionAtRequest;
use kv_client::{Client, Config};
use kv_doctor::{Cluster, Known, MemberProbe, Survey, with_short_timeout};
use serde_json::{Value, json};

use super::access::check_login;
use super::call::{Call, required};
use super::{Code, Error, Result, values};

/// Timeout for a leadership transfer. A leader aborts the transfer after an election timeout, which can be several
/// seconds.
const MOVE_TIMEOUT: Duration = Duration::from_secs(15);

/// Queries all members with `ask`, and also returns the client configuration that was used. Fails if the cluster
/// rejects the credentials.
async fn query(
    call: &Call,
    ask: impl AsyncFn(&Config, Option<&Known>) -> Cluster,
) -> Result<(Cluster, Config)> {
    if let Err(error) = check_login(&call.client).await
        && error.code == Code::Login
    {
        return Err(error);
    }
    let ask = async |config: &Config| ask(config, Some(&call.known)).await;
    Ok(ask_with_token(&call.client, &call.config, ask).await)
}

/// Passes the token of `client` to `ask`, so that its connections need no login. If a member has forgotten the token,
/// logs in again.
pub(crate) async fn ask_with_token(
    client: &Client,
    config: &Config,
    ask: impl AsyncFn(&Config) -> Cluster,
) -> (Cluster, Config) {
    let with_token = || Config {
        token: client.login_token().or(config.token.clone()),
        ..config.clone()
    };
    let first = with_token();
    let cluster = ask(&first).await;

    // Do not log in again if the token is a JWT, recognised by its two dots. A member rejects a JWT if the members have
    // different signing keys, and a new login does not fix that.
    let is_jwt = first
        .token
        .as_ref()
        .is_some_and(|token| token.matches('.').count() == 2);
    if !cluster.rejects_token() || is_jwt {
        return (cluster, first);
    }

    // Without a quorum the login fails, and the member is reported with its error.
    let _ = client.login().await;
    let second = with_token();
    (ask(&second).await, second)
}

fn report(cluster: &Cluster, call: &Call) -> Value {
    let mut findings = kv_doctor::examine(cluster);
    kv_doctor::add_flags(&mut findings, &call.connection_flags);
    kv_doctor::to_json(cluster, &findings)
}

pub(crate) async fn list(call: &Call) -> Result<Value> {
    let (cluster, _) = query(call, Cluster::sample).await?;
    let silent = || cluster.nodes.iter().filter(|node| node.status.is_none());
    let node_of = |member: &Member| {
        let answering = cluster
            .nodes
            .iter()
            .find(|node| node.id() == Some(member.id));
        answering.or_else(|| silent().find(|node| cluster.owner(node) == Some(member)))
    };

    let members = cluster.members.iter();
    let mut members =
        Vec::from_iter(members.map(|member| describe(&cluster, Some(member), node_of(member))));
    if members.is_empty() && !cluster.is_behind_proxy() {
        members.extend(
            cluster
                .nodes
                .iter()
                .map(|node| describe(&cluster, None, Some(node))),
        );
    }
    members.sort_by_key(|member| member["name"].to_string());

    let alarms = cluster.alarms.iter().map(|alarm| {
        let id = alarm.member_id;
        let kind = alarm.alarm().as_str_name();
        json!({ "member": values::id(id), "name": cluster.name(id), "type": kind, "fence": Fence::of(alarm).is_some() })
    });

    let mut report = report(&cluster, call);
    report["revision"] = cluster.revision().into();
    report["leader"] = cluster.leader().and_then(values::id).into();
    report["split"] = cluster.is_split().into();
    report["behind_proxy"] = cluster.is_behind_proxy().into();
    report["alarms"] = alarms.collect();
    report["members"] = members.into();
    Ok(report)
}

/// Describes a member and the state of its server (`node`) as JSON. `node` is `None` for a member that was never
/// started. `member` is `None` if no server has returned the member list.
fn describe(cluster: &Cluster, member: Option<&Member>, node: Option<&MemberProbe>) -> Value {
    let status = node.and_then(|node| node.status.as_ref());
    let id = member
        .map(|member| member.id)
        .or(node.and_then(MemberProbe::id));
    let role = match status {
        None if node.is_some_and(MemberProbe::is_unseen) => "unknown",
        None => "unreachable",
        Some(status) if status.leader == 0 => "no leader",
        Some(status) if Some(status.leader) == id => "leader",
        Some(status) if status.is_learner => "learner",
        Some(_) => "follower",
    };

    let metric = |name| node?.metrics.get(name);
    let fsync = node.and_then(|node| {
        node.metrics
            .quantile("etcd_disk_wal_fsync_duration_seconds", 0.99, &node.before)
    });
    let problem = node.map_or("it has not started yet", |node| &node.problem);

    json!({
        "id": id.and_then(values::id),
        "name": id.map(|id| cluster.name(id)).or(node.map(|node| node.endpoint.clone())),
        "role": role,
        "problem": status.is_none().then_some(problem),
        "endpoint": node.map(|node| &node.endpoint),
        "peer_urls": member.map_or(&[][..], |member| &member.peer_urls),
        "client_urls": member.map_or(&[][..], |member| &member.client_urls),
        "server": node.filter(|node| node.metrics.has_prefix("")).map(|node| if node.is_kv() { "kv" } else { "etcd" }),
        "version": status.map(|status| &status.version),
        "kv_version": node.and_then(|node| node.metrics.kv_version()),
        "term": status.map(|status| status.raft_term),
        "lag": status.and(node).map(|node| cluster.entries_behind(node)),
        "db_size": status.map(|status| status.db_size),
        "db_size_in_use": status.map(|status| status.db_size_in_use),
        "quota": status.map(|status| status.db_size_quota).filter(|quota| *quota > 0),
        "errors": status.map_or(&[][..], |status| &status.errors),
        "disk_free": node.and_then(|node| node.metrics.by_label("kv_disk_free_bytes", "").into_iter().map(|sample| sample.1).reduce(f64::min)),
        "memory": metric("process_resident_memory_bytes"),
        "watchers": metric("etcd_debugging_mvcc_watcher_total"),
        "cpu": node.and_then(|node| node.rate("process_cpu_seconds_total")),
        "fsync_p99_ms": fsync.map(|seconds| seconds * 1000.0),
        "certificate_days": node.and_then(MemberProbe::certificate_days).map(|(_, days)| days),
    })
}

pub(crate) async fn doctor(call: &Call) -> Result<Value> {
    let (mut cluster, config) = query(call, Cluster::inspect).await?;
    if call.params.compare == Some(true) {
        cluster.compare(&config).await;
    }
    Ok(report(&cluster, call))
}

pub(crate) async fn move_leader(call: &Call) -> Result<Value> {
    let target_id = call.params.id()?;
    // Only the leader accepts a request to transfer leadership.
    let (cluster, config) = query(call, async |config, known| {
        let survey = Survey {
            known,
            ..Survey::default()
        };
        survey.run(&with_short_timeout(config)).await
    })
    .await?;
    let Some((leader, _)) = cluster
        .alive()
        .find(|(node, _)| node.id() == cluster.leader())
    else {
        let message = "the cluster has no leader, or the console cannot connect to it; check the list of members";
        return Err(Error::new(Code::Unavailable, message));
    };

    let client = Client::connect(config.only(&leader.endpoint)).await?;
    let maintenance = client.with_timeout(Some(MOVE_TIMEOUT)).maintenance();
    maintenance
        .move_leader(MoveLeaderRequest { target_id })
        .await?;
    Ok(json!({}))
}

pub(crate) async fn compact(call: &Call) -> Result<Value> {
    let revision = required(
        call.params.revision.filter(|revision| *revision > 0),
        "revision",
    )?;
    let request = CompactionRequest::at(revision);
    call.client.kv().compact(request).await?;

    // Read the oldest available revision from the server: with `--keep-history`, kv may have compacted fewer revisions
    // than requested.
    let history = call.client.revision_at(RevisionAtRequest::default()).await;
    Ok(json!({ "oldest_revision": history.map_or(revision, |history| history.oldest_revision) }))
}

/// Clears all alarms but the fence of a migration. Without that, both clusters would accept writes.
pub(crate) async fn disarm(call: &Call) -> Result<Value> {
    let maintenance = call.client.maintenance();
    let mut alarms = maintenance.alarm(AlarmRequest::default()).await?.alarms;
    alarms.retain(|alarm| Fence::of(alarm).is_none());

    for alarm in &alarms {
        let request = AlarmRequest {
            action: AlarmAction::Deactivate.into(),
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        maintenance.alarm(request).await?;
    }
    Ok(json!({ "cleared": alarms.len() }))
}
