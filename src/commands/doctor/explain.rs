//! Queries the cluster for the cause of a failure: which members respond, their sizes, the available revisions.
//!
//! This runs only after a command has failed, and only as `kv`. Under etcd's names, only etcd's error is printed.

use std::time::Duration;

use kv_api::error::ApiError::*;
use kv_api::etcdserverpb::{
    AlarmType, AuthRoleGetRequest, AuthUserGetRequest, AuthUserListRequest, StatusResponse,
};
use kv_client::{Cause, Client, Config};
use kv_cmdline::terminal::escaped;
use kv_cmdline::{Diagnostics, Failure, suggestion};
use kv_interfaces::LocalCause;
use kv_text::quote_for_shell;

use crate::cluster::{Cluster, MemberProbe};
use crate::inspect::own_certificate;
use crate::survey::{Depth, Survey, with_short_timeout};
use crate::text::{list, size};

/// The least timeout for a diagnostic request. It is short because it delays the error message.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of existing lease IDs that are listed with the error about an unknown lease.
const MAX_LISTED_LEASES: usize = 5;

/// Adds diagnostics from the cluster to a failure. Returns it unchanged if the query fails or times out.
pub async fn explain(mut failure: Failure, config: Config) -> Failure {
    let Some(cause) = failure.cause else {
        return failure;
    };

    if matches!(cause, Cause::Tls(cause) if cause.is_remote())
        && let Some((path, certificate)) = own_certificate(&config)
    {
        let diagnostics = Diagnostics::new(format!("{path}: {certificate}"));
        let cause = certificate.objection.and_then(|objection| objection.cause);
        return failure.with_diagnostics(diagnostics.with_cause(cause.map(Cause::Tls)));
    }

    if cause == Cause::Api(NoSpace) {
        failure.connection_flags = flags_for_repairs(&config, failure.connection_flags).await;
    }

    let timeout = short_timeout(&config);
    let config = Config {
        request_timeout: Some(timeout),
        refused_limit: Some(TIMEOUT / 10),
        ..config
    };
    match tokio::time::timeout(timeout * 3, ask(cause, &config)).await {
        Ok(Some(diagnostics)) => failure.with_diagnostics(diagnostics),
        _ => failure,
    }
}

fn short_timeout(config: &Config) -> Duration {
    // A raised `--command-timeout` shows that this cluster is slow or distant.
    TIMEOUT.max(config.request_timeout.unwrap_or_default() / 5)
}

/// Returns the connection flags for suggested commands that need the role root, such as a compaction. If the user lacks
/// that role, they name root instead.
pub async fn flags_for_repairs(config: &Config, flags: String) -> String {
    // A user comes from a login, a token or a certificate.
    if config.user.is_none() && config.token.is_none() && !config.tls {
        return flags;
    }

    let list_users = async {
        let client = Client::connect(config.clone()).await?.as_probe();
        client.auth().user_list(AuthUserListRequest {}).await
    };
    match tokio::time::timeout(short_timeout(config), list_users).await {
        Ok(Err(error)) if error.is(PermissionDenied) => suggestion::as_root(&flags),
        _ => flags,
    }
}

/// Asks the cluster for what can explain an error with this cause.
///
/// Overload and corruption need more than a short query. Their advice names `kv top` and `kv doctor`.
async fn ask(cause: Cause, config: &Config) -> Option<Diagnostics> {
    use Cause::{Api, Deadline};
    let client = Client::connect(config.clone());
    match cause {
        Deadline
        | Api(Timeout | NoLeader | MemberNotEnoughStarted | Unhealthy | LearnerNotReady)
        | Api(PeerURLExist | MemberNotFound | NotSupportedForLearner) => {
            Some(members(&Cluster::fetch_status(config).await))
        }
        Api(NoSpace) => {
            let survey = Survey {
                depth: Depth::Metrics,
                ..Survey::default()
            };
            Some(space(&survey.run(&with_short_timeout(config)).await))
        }
        Api(LeaseNotFound) => leases(&client.await.ok()?).await.ok(),
        Api(Compacted | FutureRev) => Some(revisions(config).await),
        Api(PermissionDenied) => permissions(&client.await.ok()?, config).await.ok(),
        Api(RootUserNotExist | RootRoleNotExist) => users(&client.await.ok()?).await.ok(),
        _ => None,
    }
}

/// Reports each member's database size, and whether there is enough space again.
fn space(cluster: &Cluster) -> Diagnostics {
    let mut alarms = cluster.running().flat_map(MemberProbe::measured_alarms);
    let has_alarm = alarms.any(|alarm| alarm.alarm() == AlarmType::Nospace);
    let full = cluster.running().filter(|node| node.has_full_disk());
    let full = Vec::from_iter(full.map(|node| cluster.name_of(node)));
    let is_disk_full = !full.is_empty() || cluster.running().any(MemberProbe::lacks_disk_space);

    // The advice for the quota would delete all history, although other files may fill the disk.
    if is_disk_full && !has_alarm {
        let whose = if full.is_empty() {
            "another member".into()
        } else {
            list(&full)
        };
        let text = format!(
            "A disk is nearly full at {whose}. Until there is space, keys can only be read and deleted.\n\
             Delete other files there, or enlarge the disk. Writes then work again, without a restart."
        );
        return Diagnostics::new(text).with_cause(Some(Cause::Local(LocalCause::DiskFull)));
    }

    let used = cluster.alive().map(|(node, status)| {
        let used = size(status.db_size_in_use);
        let all = size(status.db_size);
        let name = cluster.name_of(node);
        let quota = size(status.db_size_quota);
        format!("{name} uses {used} of its {all} on disk; the quota is {quota}")
    });
    let mut text = Vec::from_iter(used).join("\n");

    let has_space = |(_, status): (_, &StatusResponse)| {
        status.db_size_quota > 0 && status.db_size < status.db_size_quota / 10 * 9
    };
    if is_disk_full {
        text.push_str("\nA disk is nearly full. To find it:  kv doctor");
    } else if cluster.alive().next().is_some() && cluster.alive().all(has_space) {
        text.push_str("\nThere is enough space again. To allow writes:  kv ctl alarm disarm");
    }
    Diagnostics::new(text).with("REVISION", cluster.revision())
}

async fn leases(client: &Client) -> kv_client::Result<Diagnostics> {
    let leases = client.lease().list().await?.leases;
    let named = leases.iter().take(MAX_LISTED_LEASES);
    let named: Vec<String> = named.map(|lease| format!("{:x}", lease.id)).collect();
    Ok(Diagnostics::new(match leases.len() {
        0 => "The cluster has no leases".into(),
        1 => format!("The cluster has one lease: {}", named[0]),
        count if count <= MAX_LISTED_LEASES => {
            format!("The cluster has the leases {}", named.join(", "))
        }
        count => format!(
            "The cluster has {count} leases, including {}",
            named.join(", ")
        ),
    }))
}

/// Reports the range of revisions that can be read.
async fn revisions(config: &Config) -> Diagnostics {
    let newest = Cluster::fetch_status(config).await.revision();
    let endpoint = config.endpoint(&config.endpoints[0]);
    let timeout = config.request_timeout.unwrap_or(TIMEOUT);
    let metrics = endpoint.metrics(timeout).await.unwrap_or_default();
    let oldest = metrics.get("etcd_debugging_mvcc_compact_revision");
    Diagnostics::new(match oldest.filter(|oldest| *oldest > 0.0) {
        Some(oldest) => format!("Available revisions: {oldest} to {newest}"),
        None => format!("The latest revision is {newest}"),
    })
}

async fn users(client: &Client) -> kv_client::Result<Diagnostics> {
    let users = client.auth().user_list(AuthUserListRequest {}).await?.users;
    Ok(Diagnostics::new(if users.is_empty() {
        "There are no users".into()
    } else {
        format!("Existing users: {}", users.join(", "))
    }))
}

/// Reports which members respond, and their roles.
fn members(cluster: &Cluster) -> Diagnostics {
    if cluster.is_behind_proxy() {
        return Diagnostics::new(cluster.summary() + " Its log shows which of them it reaches.");
    }

    let alive = cluster.alive().map(|(node, status)| {
        let id = node.id().unwrap_or_default();
        let role = match status.leader {
            0 => "responds, but has no leader",
            leader if leader == id => "responds, and is the leader",
            _ if status.is_learner => "responds, and is a learner",
            _ => "responds",
        };
        format!("{} ({id:x}) {role}", cluster.name_of(node))
    });

    let listed = cluster.members.iter();
    let absent = listed
        .filter(|member| !cluster.has_status(member))
        .map(|member| {
            let name = cluster.name(member.id);
            let urls = member.client_urls.join(", ");
            let state = if urls.is_empty() {
                "has never started".into()
            } else if cluster.may_run(member) {
                format!("cannot be seen from here: a handshake or a login fails on {urls}")
            } else {
                format!("does not respond on {urls}")
            };
            format!("{name} ({:x}) {state}", member.id)
        });

    // If no server returned the member list, report the endpoints that do not respond instead of the members.
    let silent = cluster.nodes.iter().filter(|node| node.status.is_none());
    let silent = silent.filter(|_| cluster.members.is_empty());
    let cause = silent.clone().find_map(|node| node.cause);
    let silent = silent.map(|node| {
        let state = if node.is_unseen() || node.unhealthy.is_some() {
            "cannot be seen from here"
        } else {
            "does not respond"
        };
        format!("{} {state}: {}", node.endpoint, node.problem)
    });

    Diagnostics::new(Vec::from_iter(alive.chain(absent).chain(silent)).join("\n")).with_cause(cause)
}

/// Reports the roles and permissions of the current user.
async fn permissions(client: &Client, config: &Config) -> kv_client::Result<Diagnostics> {
    let Some(name) = config.user.clone() else {
        return Ok(Diagnostics::default());
    };

    let request = AuthUserGetRequest { name: name.clone() };
    let roles = client.auth().user_get(request).await?.roles;

    let mut lines = Vec::new();
    for role in &roles {
        let request = AuthRoleGetRequest { role: role.clone() };
        let permissions = client.auth().role_get(request).await?.perm;
        let permissions = permissions.iter().map(|permission| {
            let kind = permission.perm_type().as_str_name().to_lowercase();
            let key = escaped(&permission.key);
            let end = escaped(&permission.range_end);
            if permission.range_end.is_empty() {
                format!("{kind} {key}")
            } else {
                format!("{kind} {key} up to {end}")
            }
        });
        let permissions = Vec::from_iter(permissions).join(", ");
        lines.push(format!("User {name} has the role {role}: {permissions}"));
    }

    if roles.is_empty() {
        let user = quote_for_shell(&name);
        lines.push(format!(
            "User {name} has no role\n\
             To create a role:  kv ctl role add ROLE\n\
             To give it to the user:  kv ctl user grant-role {user} ROLE"
        ));
    }

    let diagnostics = Diagnostics::new(lines.join("\n")).with("NAME", quote_for_shell(&name));
    Ok(match &roles[..] {
        [role] => diagnostics.with("ROLE", quote_for_shell(role)),
        _ => diagnostics,
    })
}
