//! The service grpc.health.v1. A member is serving as soon as its port accepts calls.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::{Stream, stream};
use kv_api::encoded::Encoded;
use kv_api::error::Unlisted;
use kv_api::healthpb::health_check_response::ServingStatus;
use kv_api::healthpb::*;
use kv_metrics as metrics;
use kv_net::rpc::message;

use super::Result;
use crate::call::Call;

/// How often a health watch checks the serving status, if that status can change.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

fn state(call: &Call, service: &str) -> HealthCheckResponse {
    let is_paused =
        call.member.config.gates.stop_grpc_service_on_defrag && metrics::DEFRAG_INFLIGHT.get() > 0;
    let status = match service {
        "" if is_paused => ServingStatus::NotServing,
        "" => ServingStatus::Serving,
        _ => ServingStatus::ServiceUnknown,
    } as i32;
    HealthCheckResponse { status }
}

pub(crate) async fn check(call: &Call, request: HealthCheckRequest) -> Result<HealthCheckResponse> {
    if request.service.is_empty() {
        Ok(state(call, ""))
    } else {
        Err(Unlisted::UnknownService.into())
    }
}

pub(crate) async fn list(call: &Call, _: HealthListRequest) -> Result<HealthListResponse> {
    let statuses = HashMap::from([(String::new(), state(call, ""))]);
    Ok(HealthListResponse { statuses })
}

/// Sends the serving status, and then each change of it, until the member stops.
pub(crate) fn watch(
    call: Call,
    request: HealthCheckRequest,
) -> impl Stream<Item = Result<Encoded>> {
    // The health service treats all non-empty service names as unknown. Keep "?" instead of the requested name, which
    // may be long.
    let service = if request.service.is_empty() { "" } else { "?" };
    stream::unfold((call, None), move |(call, sent)| async move {
        while sent == Some(state(&call, service)) {
            if call.member.config.gates.stop_grpc_service_on_defrag {
                tokio::time::sleep(POLL_INTERVAL).await;
            } else {
                std::future::pending().await
            }
        }
        let state = state(&call, service);
        Some((message::write(&state), (call, Some(state))))
    })
}
