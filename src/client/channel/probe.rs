//! Probes the servers of a channel with Status calls, and updates their ranking.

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
use crate::ranking::{Health, PROBE_INTERVAL, Probe, Ranking, Ranks, compare};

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
    for (ranking, connection) in channel.servers() {
        ranking.set_ranks(&Ranks::default());
        if let Some(connection) = connection {
            let options = CallOptions::default();
            let answer = channel.send_once::<()>(connection, Method::HealthCheck, &(), &options);
            let _ = tokio::time::timeout(PROBE_TIMEOUT, answer).await;
        }
    }
}

async fn probe_all(channel: &Channel) {
    let servers = channel.servers();
    let found = servers.iter().map(|(ranking, connection)| async move {
        match connection {
            Some(connection) => probe(channel, ranking, connection.clone()).await,
            None => unreachable_probe(),
        }
    });

    let all_ranks = compare(&join_all(found).await);
    for ((ranking, _), ranks) in servers.iter().zip(&all_ranks) {
        ranking.set_ranks(ranks);
    }
}

fn unreachable_probe() -> Probe {
    Probe {
        health: Health::Unreachable,
        leader_term: None,
        latency_micros: u64::MAX / 4,
    }
}

async fn probe(channel: &Channel, ranking: &Ranking, connection: Connection) -> Probe {
    let start = Instant::now();
    let options = CallOptions {
        deadline: Some(start + PROBE_TIMEOUT),
        token: channel.probe_token.token(),
        // A member that cannot follow its leader still names it in its status, but rejects such a call.
        require_leader: true,
        ..CallOptions::default()
    };
    let request = StatusRequest {};
    let answer = channel.send_once(connection, Method::Status, &request, &options);

    let (health, leader_term) = match tokio::time::timeout(PROBE_TIMEOUT, answer).await {
        Ok(Ok(status)) => read(&status),
        Ok(Err(status)) if ApiError::from_status(&status) == Some(ApiError::NoLeader) => {
            (Health::Leaderless, None)
        }
        Ok(Err(status)) if is_refusal(&status) => (Health::Healthy, None),
        Ok(Err(_)) | Err(_) => return unreachable_probe(),
    };

    Probe {
        health,
        leader_term,
        latency_micros: ranking.record_latency(start.elapsed()),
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
