//! Maintains the cluster version. The leader raises it to the lowest member version, or lowers it for a downgrade.

use std::sync::Arc;
use std::time::Duration;

use kv_api::error::{ApiError, Error};
use kv_api::kvpb::{ClusterVersionSetRequest, DowngradeInfoSetRequest};
use kv_api::release::{CLUSTER_VERSION, VERSION};
use kv_metrics as metrics;
use kv_state::machine::Command;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::member::Member;

/// The interval between checks of the members' versions. It is shorter while the cluster has no version yet.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
const INITIAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How long a new cluster waits for the versions of all members. It then starts with the version `OLDEST`.
const UNKNOWN_VERSION_TIMEOUT: Duration = Duration::from_secs(2);

/// A major and a minor version number.
pub(crate) type Version = (u64, u64);

const OLDEST: Version = (3, 0);

pub(crate) fn read(version: &str) -> Option<Version> {
    let mut parts = version.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

/// Returns the new cluster version, if it must change. `members` has the version of each member, if known. `target` is
/// the target of a downgrade. With `may_wait`, a new cluster stays without a version until all versions are known.
fn decide(
    current: Option<Version>,
    members: &[Option<Version>],
    target: Option<Version>,
    may_wait: bool,
) -> Option<Version> {
    if target.is_some() {
        return target.filter(|target| current != Some(*target));
    }

    let all: Option<Vec<Version>> = members.iter().copied().collect();
    let common = all.and_then(|all| all.into_iter().min());
    match current {
        None if common.is_none() && may_wait => None,
        None => Some(common.unwrap_or(OLDEST)),
        Some(current) => common.filter(|common| *common > current),
    }
}

/// On the leader, keeps the cluster version up to date, until `stop`.
pub(crate) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let begin = member.node.clock().uptime();
    let mut leadership = member.node.leadership();
    loop {
        let known = member.cluster_version().is_some();
        let may_wait = member.node.clock().uptime().saturating_sub(begin) < UNKNOWN_VERSION_TIMEOUT;
        if member.node.is_leader()
            && let Err(error) = update_version(&member, may_wait).await
        {
            warn!(error = %error, "failed to set the cluster version");
        }

        let interval = match known {
            true if is_downgrading(&member) => {
                let wanted = member.config.downgrade_check;
                wanted.clamp(INITIAL_CHECK_INTERVAL, CHECK_INTERVAL)
            }
            true => CHECK_INTERVAL,
            false => INITIAL_CHECK_INTERVAL,
        };
        tokio::select! {
            () = stop.cancelled() => return,
            _ = leadership.changed() => {}
            () = tokio::time::sleep(interval) => {}
        }
    }
}

/// Returns true if a downgrade is in progress and the check for its completion is enabled.
fn is_downgrading(member: &Member) -> bool {
    let is_checked = !member.config.downgrade_check.is_zero();
    is_checked && member.node.cluster().downgrade().enabled
}

async fn update_version(member: &Member, may_wait: bool) -> Result<(), Error> {
    let own = member.identity().member_id;
    let cluster = member.node.cluster();
    let current = read(cluster.version());
    let downgrade = cluster.downgrade();
    let target = read(&downgrade.target_version).filter(|_| downgrade.enabled);

    let versions = cluster.members().map(|known| known.id).map(|id| {
        if id == own {
            read(CLUSTER_VERSION)
        } else {
            member
                .node
                .peers()
                .version(id)
                .and_then(|version| read(&version))
        }
    });
    let versions: Vec<Option<Version>> = versions.collect();

    let has_reached_target = target.is_some() && versions.iter().all(|version| *version == target);
    if has_reached_target && is_downgrading(member) {
        member
            .propose(Command::DowngradeInfoSet(DowngradeInfoSetRequest::default()))
            .await?;
        info!("the cluster has been downgraded");
        return Ok(());
    }

    let Some((major, minor)) = decide(current, &versions, target, may_wait) else {
        return Ok(());
    };
    let version = format!("{major}.{minor}");
    match current {
        None => info!(
            "cluster-version" = version,
            "setting up initial cluster version using v3 API"
        ),
        Some((major, minor)) => info!(
            from = format!("{major}.{minor}"),
            to = version,
            "updating cluster version using v3 API"
        ),
    }

    let request = ClusterVersionSetRequest {
        ver: format!("{version}.0"),
    };
    member.propose(Command::ClusterVersionSet(request)).await?;

    if current.is_none() {
        info!(
            "cluster-id" = format!("{:x}", member.identity().cluster_id),
            "local-member-id" = format!("{own:x}"),
            "cluster-version" = version,
            "set initial cluster version"
        );
    }
    info!(
        "new-storage-version" = format!("{version}.0"),
        "updated storage version"
    );
    Ok(())
}

/// On every member, logs changes of the cluster version and updates its gauge.
pub(crate) async fn log_changes(member: Arc<Member>, stop: CancellationToken) {
    let mut applied = member.node.applied();
    let mut last = String::new();
    loop {
        let version = member.cluster_version().unwrap_or_default();
        let version = version.strip_suffix(".0").unwrap_or_default().to_string();
        if version != last {
            announce(&member, &last, &version);
            last = version;
        }

        tokio::select! {
            () = stop.cancelled() => return,
            changed = applied.changed() => if changed.is_err() {
                return;
            },
        }

        // Sleep between checks instead of checking after every applied entry: the cluster version rarely changes.
        if !last.is_empty() {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(CHECK_INTERVAL / 4) => {}
            }
        }
    }
}

fn announce(member: &Member, last: &str, version: &str) {
    if !last.is_empty() {
        info!(
            "cluster-id" = format!("{:x}", member.identity().cluster_id),
            "local-member-id" = format!("{:x}", member.identity().member_id),
            from = last,
            to = version,
            "updated cluster version"
        );
    }
    info!(
        "cluster-version" = version,
        "enabled capabilities for version"
    );
    info!("cluster-version" = version, "cluster version is updated");

    if !last.is_empty() {
        metrics::CLUSTER_VERSION.with_label_values(&[last]).set(0);
    }
    metrics::CLUSTER_VERSION
        .with_label_values(&[version])
        .set(1);

    let downgrade = member.node.cluster().downgrade();
    if downgrade.enabled && !last.is_empty() {
        info!(
            "target-version" = downgrade.target_version,
            "server-version" = VERSION,
            "The server is ready to downgrade"
        );
    }
}

/// Waits until the cluster has a version.
pub(crate) async fn known(member: &Member) -> Result<(), Error> {
    let mut applied = member.node.applied();
    while member.cluster_version().is_none() {
        applied.changed().await.map_err(|_| ApiError::Stopped)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_member_determines_the_cluster_version() {
        let (new, old) = (Some((3, 7)), Some((3, 6)));
        let cases = [
            // Columns: current, members, target, may_wait, expected result.
            (None, vec![new], None, true, new),
            (None, vec![new, old], None, true, old),
            (None, vec![new, None], None, true, None),
            (None, vec![new, None], None, false, Some(OLDEST)),
            (Some(OLDEST), vec![new, None], None, false, None),
            (Some(OLDEST), vec![new, new], None, false, new),
            (new, vec![new, old], None, false, None),
            (new, vec![new, new], old, false, old),
            (old, vec![new, new], old, false, None),
            (old, vec![new, new], None, false, new),
        ];
        for (current, members, target, may_wait, decided) in cases {
            let found = decide(current, &members, target, may_wait);
            assert_eq!(
                found, decided,
                "{current:?} {members:?} {target:?} {may_wait}"
            );
        }
    }
}
