//! Probes the servers of a channel with Status calls, and updates their ranking.

use std::io;
use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{StatusRequest, StatusResponse};
use kv_net::rpc::Method;
use tokio::time::Instant;
use tonic::Status;

use super::Channel;
use super::calls::CallOptions;
use crate::endpoint::Connection;
use crate::node::Node;
use crate::ranking::{Health, PROBE_INTERVAL, Probe, Ranks, compare};

/// A server that does not answer a probe within this time counts as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Probes and ranks the servers periodically, until the channel is dropped.
pub(super) async fn run(channel: Weak<Channel>) {
    loop {
        let Some(open) = channel.upgrade() else {
            return;
        };
        let mut changed = open.changed();
        match open.size() {
            1 => ping(&open).await,
            _ => probe_all(&open).await,
        }

        drop(open);
        let _ = tokio::time::timeout(PROBE_INTERVAL, changed.changed()).await;
    }
}

/// A single server needs no ranking, but its connection must not be silent. A health check needs no user.
async fn ping(channel: &Channel) {
    for node in channel.nodes.load_full().iter() {
        node.ranking().set_ranks(&Ranks::default());
        if let Some(connection) = node.usable() {
            let options = CallOptions::default();
            let answer = channel.send_once::<()>(connection, Method::HealthCheck, &(), &options);
            wait_for_answer(node, answer).await;
        }
    }
}

/// Waits for the answer to a probe, and records whether the server is silent. An error of the connection is not recorded,
/// because the next dial finds its cause.
async fn wait_for_answer<T>(
    node: &Node,
    answer: impl Future<Output = Result<T, Status>>,
) -> Option<Result<T, Status>> {
    let answer = tokio::time::timeout(PROBE_TIMEOUT, answer).await.ok();
    match &answer {
        Some(Err(status)) if ApiError::from_status(status).is_none() => {}
        Some(_) => node.reachability().record_answer(),
        None => {
            let cause = format!("no answer within {PROBE_TIMEOUT:?}");
            node.reachability()
                .record_failure(io::ErrorKind::TimedOut, &cause);
        }
    }
    answer
}

async fn probe_all(channel: &Channel) {
    let nodes = channel.nodes.load_full();
    let found = nodes.iter().map(|node| async move {
        match node.usable() {
            Some(connection) => probe(channel, node, connection).await,
            None => unreachable_probe(),
        }
    });

    let all_ranks = compare(&join_all(found).await);
    for (node, ranks) in nodes.iter().zip(&all_ranks) {
        node.ranking().set_ranks(ranks);
    }
}

fn unreachable_probe() -> Probe {
    Probe {
        health: Health::Unreachable,
        leader_term: None,
        latency_micros: u64::MAX / 4,
    }
}

async fn probe(channel: &Channel, node: &Node, connection: Connection) -> Probe {
    let start = Instant::now();
    let options = CallOptions {
        deadline: Some(start + PROBE_TIMEOUT),
        token: channel.probe_token.token(),
        // A member that cannot follow its leader still names it in its status, but rejects such a call.
        require_leader: true,
        is_probe: true,
        ..CallOptions::default()
    };
    let request = StatusRequest {};
    let answer = channel.send_once(connection, Method::Status, &request, &options);

    let (health, leader_term) = match wait_for_answer(node, answer).await {
        Some(Ok(status)) => read(&status),
        Some(Err(status)) if ApiError::from_status(&status) == Some(ApiError::NoLeader) => {
            (Health::Leaderless, None)
        }
        Some(Err(status)) if is_refusal(&status) => (Health::Healthy, None),
        Some(Err(_)) | None => return unreachable_probe(),
    };

    Probe {
        health,
        leader_term,
        latency_micros: node.ranking().record_latency(start.elapsed()),
    }
}

fn read(status: &StatusResponse) -> (Health, Option<u64>) {
    let header = status.header.unwrap_or_default();
    let health = match status {
        _ if status.is_learner => Health::Learner,
        _ if status.leader == 0 => Health::Leaderless,
        _ => Health::Healthy,
    };
    let is_leader = status.leader != 0 && status.leader == header.member_id;
    (health, is_leader.then_some(header.raft_term))
}

/// Returns true if the server is up but rejected the probe, for example because it needs authentication.
fn is_refusal(status: &Status) -> bool {
    let refusal = ApiError::from_status(status);
    refusal.is_some() && status.code() != tonic::Code::Unavailable
}
