//! Chooses the member that `snapshot save` reads from, and warns if that member may lack writes.
//!
//! A follower is preferred, because sending a snapshot would slow down the leader, and with it all writes.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use kv_api::etcdserverpb::{StatusRequest, StatusResponse};
use kv_client::{Client, Config};
use kv_cmdline::{Exit, Failure, progress};
use kv_online::Context;

/// An endpoint that responds.
struct Candidate {
    endpoint: String,
    status: StatusResponse,
    /// True if a linearizable read on this member succeeded. The member then has all writes that were acknowledged
    /// before that read.
    is_current: bool,
}

/// Probes all configured endpoints, and returns the one to take the snapshot from. It prefers a voting member that is
/// not corrupt and has all acknowledged writes. Fails if no voting member responds, or if the cluster IDs differ.
pub(crate) async fn choose(context: &mut Context) -> Result<String, Failure> {
    let config = context.endpoints_config().await?;
    let probes = config
        .endpoints
        .iter()
        .map(|endpoint| probe(endpoint, &config));
    let mut candidates = Vec::new();
    let mut errors = String::new();
    let mut cause = None;
    for (endpoint, probed) in config.endpoints.iter().zip(join_all(probes).await) {
        match probed {
            Ok(candidate) => candidates.push(candidate),
            Err(error) => {
                cause = cause.or(error.cause());
                errors.push_str(&format!("\n  {endpoint}: {error}"));
            }
        }
    }

    let headers = candidates
        .iter()
        .filter_map(|candidate| candidate.status.header);
    if BTreeSet::from_iter(headers.map(|header| header.cluster_id)).len() > 1 {
        return Err(Failure::new(
            Exit::Interrupted,
            "the endpoints belong to different clusters; pass those of one cluster in --endpoints",
        ));
    }

    let Some(best) = best(candidates) else {
        let text = format!("no endpoint is a voting member that responds{errors}");
        let failure = Failure::caused(cause, text);
        return Err(Failure::new(Exit::Interrupted, failure));
    };
    if !best.is_current {
        warn_of_old_data(&best.endpoint);
    } else if progress::is_shown(context.voice) {
        kv_cmdline::remark(format_args!("Saving the data of {}", best.endpoint));
    }
    Ok(best.endpoint)
}

/// Waits until the only endpoint has applied all acknowledged writes, and warns if it cannot confirm that.
///
/// The snapshot is saved in any case: after the loss of a quorum, it may be the only copy.
pub(crate) async fn check(endpoint: &str, config: &Config) {
    // Do not warn about an endpoint that does not respond or is a learner: the snapshot request will fail with that
    // reason.
    if let Ok(candidate) = probe(endpoint, config).await
        && !candidate.is_current
        && !candidate.status.is_learner
    {
        warn_of_old_data(endpoint);
    }
}

fn warn_of_old_data(endpoint: &str) {
    kv_cmdline::remark(format_args!(
        "Warning: {endpoint} reaches no quorum, so its snapshot may lack the latest writes."
    ));
}

async fn probe(endpoint: &str, config: &Config) -> kv_client::Result<Candidate> {
    let config = Config {
        refused_limit: Some(Duration::ZERO),
        ..config.only(endpoint)
    };
    let client = Client::connect(config).await?;

    let status = client.maintenance().status(StatusRequest {}).await?;
    // Skip the linearizable read if there is no leader: it would only wait for its timeout.
    let is_current = status.leader != 0 && kv_doctor::probe(&client, false).await.is_ok();
    Ok(Candidate {
        endpoint: endpoint.to_string(),
        status,
        is_current,
    })
}

/// Returns the best member to read a snapshot from. Correct and complete data matters most, then being a follower.
/// Learners are excluded, because they reject snapshot requests.
fn best(candidates: Vec<Candidate>) -> Option<Candidate> {
    let voters = candidates
        .into_iter()
        .filter(|candidate| !candidate.status.is_learner);
    voters.max_by_key(
        |Candidate {
             status, is_current, ..
         }| {
            let id = status.header.unwrap_or_default().member_id;
            // A member's status lists the alarms of all members, so keep only those with its own ID.
            let is_own_alarm = |error: &String| error.contains(&format!("memberID:{id} "));
            let mut alarms = status.errors.iter().filter(|error| is_own_alarm(error));
            let is_corrupt = alarms.any(|alarm| alarm.contains("CORRUPT"));
            let is_follower = *is_current && status.leader != id;
            let errors = Reverse(status.errors.len());
            (
                !is_corrupt,
                *is_current,
                errors,
                is_follower,
                status.raft_applied_index,
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use kv_api::etcdserverpb::ResponseHeader;

    use super::*;

    /// Returns a member of a cluster that member 1 leads. A member with a lower ID has applied more entries.
    fn member(id: u64, state: &str) -> Candidate {
        let header = ResponseHeader {
            member_id: id,
            ..Default::default()
        };
        let errors = match state {
            "alarm" => vec!["memberID:2 alarm:CORRUPT ".into()],
            _ => Vec::new(),
        };
        Candidate {
            endpoint: id.to_string(),
            is_current: state != "cut off",
            status: StatusResponse {
                header: Some(header),
                leader: 1,
                is_learner: state == "learner",
                raft_applied_index: 100 - id,
                errors,
                ..Default::default()
            },
        }
    }

    #[test]
    fn complete_data_ranks_above_the_role() {
        let cases = [
            (["", "", ""], Some("2")),
            (["", "cut off", ""], Some("3")),
            (["", "learner", "cut off"], Some("1")),
            (["alarm"; 3], Some("3")),
            (["cut off"; 3], Some("1")),
            (["learner"; 3], None),
        ];
        for (states, wanted) in cases {
            let members = (1..).zip(states).map(|(id, state)| member(id, state));
            let chosen = best(members.collect()).map(|candidate| candidate.endpoint);
            assert_eq!(chosen.as_deref(), wanted, "{states:?}");
        }
    }
}
