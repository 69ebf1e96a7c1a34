//! Chooses the member that `snapshot save` reads from, and warns if that member may lack writes.
//!
//! A follower is preferred, because sending a snapshot would slow down the leader, and with it all writes.

use std::cmp::Reverse;
use std::time::Duration;

use kv_api::etcdserverpb::StatusResponse;
use kv_client::Config;
use kv_cmdline::{Exit, Failure, progress};
use kv_context::Context;
use kv_doctor::{Depth, MemberProbe, Survey};

/// An endpoint that responds.
struct Candidate {
    endpoint: String,
    status: StatusResponse,
    /// True if a linearizable read on this member succeeded. The member then has all writes that were acknowledged
    /// before that read.
    is_current: bool,
}

/// Returns the configured endpoint to take the snapshot from. It prefers a voting member that is not corrupt and has
/// all acknowledged writes. Fails if the endpoints belong to different clusters.
///
/// A doubt about the data only causes a warning: after the loss of a quorum, the snapshot may be the only copy.
pub(crate) async fn choose(context: &mut Context) -> Result<String, Failure> {
    let config = Config {
        refused_limit: Some(Duration::ZERO),
        ..context.endpoints_config().await?
    };
    let survey = Survey {
        depth: Depth::Read,
        ..Survey::default()
    };
    let cluster = survey.run(&config).await;
    if cluster.names_several_clusters() {
        return Err(Failure::new(
            Exit::Interrupted,
            "the endpoints belong to different clusters; pass those of one cluster in --endpoints",
        ));
    }

    let nodes = cluster.nodes.iter().chain(&cluster.proxies);
    let named = Vec::from_iter(nodes.filter(|node| node.is_named));
    let candidates = named.iter().filter_map(|node| {
        Some(Candidate {
            endpoint: node.endpoint.clone(),
            status: node.status.clone()?,
            is_current: matches!(node.read, Some(Ok(_))),
        })
    });
    let best = match (best(candidates.collect()), &named[..]) {
        (Some(best), _) => best,
        // The snapshot request waits for the server, or fails with the reason.
        (None, [only]) => return Ok(only.endpoint.clone()),
        (None, _) => return Err(no_candidate(&named)),
    };

    let endpoint = best.endpoint;
    if cluster.is_split() {
        kv_cmdline::remark(format_args!(
            "Warning: some members that {endpoint} lists form another cluster, whose writes its snapshot lacks."
        ));
    } else if !best.is_current {
        kv_cmdline::remark(format_args!(
            "Warning: {endpoint} has not answered a linearizable read, so its snapshot may lack the latest writes."
        ));
    } else if named.len() > 1 && progress::is_shown(context.voice) {
        kv_cmdline::remark(format_args!("Saving the data of {endpoint}"));
    }
    Ok(endpoint)
}

fn no_candidate(nodes: &[&MemberProbe]) -> Failure {
    let mut text = "no endpoint is a voting member that responds".to_string();
    let mut cause = None;
    for node in nodes {
        if let Some(error) = &node.error {
            cause = cause.or(error.cause());
            text += &format!("\n  {}: {error}", node.endpoint);
        }
    }
    Failure::new(Exit::Interrupted, Failure::caused(cause, text))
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
