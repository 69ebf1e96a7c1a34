//! The method Downgrade of the Maintenance service.

use kv_api::error::{ApiError, Unlisted};
use kv_api::etcdserverpb::downgrade_request::DowngradeAction;
use kv_api::etcdserverpb::{DowngradeRequest, DowngradeResponse};
use kv_api::kvpb::DowngradeInfoSetRequest;
use kv_state::machine::Command;

use super::Result;
use crate::call::Call;
use crate::tasks::version;

pub(crate) async fn downgrade(
    call: &mut Call,
    request: DowngradeRequest,
) -> Result<DowngradeResponse> {
    call.member.node.read_index().await?;
    let cluster = call.member.node.cluster();
    let current = cluster.version().to_string();
    let active = cluster.downgrade().enabled;

    let action = DowngradeAction::try_from(request.action);
    let target = downgrade_target(&request.version, &current, active);
    let job = match action.map_err(|_| Unlisted::UnknownDowngradeAction)? {
        DowngradeAction::Validate => target.map(|_| None)?,
        DowngradeAction::Enable => {
            target.map(|ver| Some(DowngradeInfoSetRequest { enabled: true, ver }))?
        }
        // As in etcd, cancelling a downgrade also succeeds if none is in progress.
        DowngradeAction::Cancel => active.then(DowngradeInfoSetRequest::default),
    };

    if let Some(job) = job {
        call.submit(Command::DowngradeInfoSet(job)).await?;
    }

    Ok(DowngradeResponse {
        header: Some(call.member.header()),
        version: version::read(&current)
            .map_or(current.clone(), |(major, minor)| format!("{major}.{minor}")),
    })
}

/// Reads `M.m` or a full semantic version.
fn parse_target(version: &str) -> Option<(u64, u64)> {
    let plain = version.split(['-', '+']).next()?;
    let parts: Vec<&str> = plain.splitn(4, '.').collect();
    let suffixed = plain.len() < version.len();
    let has_valid_shape = matches!((parts.len(), suffixed), (2, false) | (3, _));
    let numeric = |part: &&str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    (has_valid_shape && parts.iter().all(numeric))
        .then(|| version::read(plain))
        .flatten()
}

/// Checks a downgrade and returns the version that it would lead to.
fn downgrade_target(target: &str, current: &str, active: bool) -> Result<String, ApiError> {
    let (major, minor) = parse_target(target).ok_or(ApiError::WrongDowngradeVersionFormat)?;
    let current = version::read(current).ok_or(ApiError::ClusterVersionUnavailable)?;
    if current != (major, minor.saturating_add(1)) {
        return Err(ApiError::InvalidDowngradeTargetVersion);
    }
    if active {
        return Err(ApiError::DowngradeInProcess);
    }
    Ok(format!("{major}.{minor}.0"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downgrades_go_one_minor_version_at_a_time() {
        use ApiError::*;
        let cases = [
            ("", Err(WrongDowngradeVersionFormat)),
            ("three", Err(WrongDowngradeVersionFormat)),
            ("3", Err(WrongDowngradeVersionFormat)),
            ("3.6.0.0", Err(WrongDowngradeVersionFormat)),
            ("3.5", Err(InvalidDowngradeTargetVersion)),
            ("3.7", Err(InvalidDowngradeTargetVersion)),
            ("3.8.0", Err(InvalidDowngradeTargetVersion)),
            ("4.6.0", Err(InvalidDowngradeTargetVersion)),
            ("3.7.1-rc1", Err(InvalidDowngradeTargetVersion)),
            ("3.6", Ok("3.6.0".to_string())),
            ("3.6.4", Ok("3.6.0".to_string())),
        ];
        for (target, want) in cases {
            assert_eq!(downgrade_target(target, "3.7", false), want, "{target}");
        }
        assert_eq!(
            downgrade_target("3.6", "3.7", true),
            Err(DowngradeInProcess)
        );
        assert_eq!(
            downgrade_target("3.6", "", false),
            Err(ClusterVersionUnavailable)
        );
    }
}
