//! A member's housekeeping: publishing its attributes, monitoring file descriptors and memory, defragmenting at
//! startup.

use std::sync::Arc;
use std::time::Duration;

use kv_api::kvpb::{Attributes, ClusterMemberAttrSetRequest};
use kv_api::release::{FORMAT_LEVEL, VERSION};
use kv_interfaces::Uptime;
use kv_metrics as metrics;
use kv_raft::Node;
use kv_runtime::blocking::blocking;
use kv_runtime::{process_memory, resource_usage};
use kv_state::machine::Command;
use kv_text as text;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::version;
use crate::hub::LARGE_CHANGE_TIME;
use crate::member::Member;

/// How often open files are counted, as in etcd.
const FILES_INTERVAL: Duration = Duration::from_secs(600);
/// The least time between two attempts to publish this member's attributes. Clients are not served until then.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);
/// While the memory is full, the events of a large deletion are kept for watchers only this long.
const LARGE_CHANGE_TIME_IF_FULL: Duration = Duration::from_secs(2);
/// Publishes this member's name and client URLs through Raft, once the cluster has a version. Retries until it
/// succeeds, so it does not return without a quorum.
pub(crate) async fn publish(member: &Member) {
    if version::known(member).await.is_err() || !member.node.founded().await {
        return;
    }

    let identity = member.identity();
    let timeout = member.config.request_timeout();
    let urls = member.config.advertise_client.iter();
    let urls = Vec::from_iter(urls.map(ToString::to_string));
    let described = format!(
        "{{Name:{} ClientURLs:[{}]}}",
        member.config.name,
        urls.join(" ")
    );

    let command = Command::ClusterMemberAttrSet(ClusterMemberAttrSetRequest {
        member_id: identity.member_id,
        member_attributes: Some(Attributes {
            name: member.config.name.clone(),
            client_urls: urls,
        }),
    });

    let mut next_attempt = Instant::now() + PUBLISH_INTERVAL;
    while let Err(error) = member.propose(command.clone()).await {
        warn!(
            "local-member-id" = format!("{:x}", identity.member_id),
            "local-member-attributes" = described,
            "publish-timeout" = %text::format_duration(timeout),
            error = %error,
            "failed to publish local member to cluster through raft"
        );
        tokio::time::sleep_until(next_attempt).await;
        next_attempt = Instant::now() + PUBLISH_INTERVAL;
    }

    info!(
        "local-member-id" = format!("{:x}", identity.member_id),
        "local-member-attributes" = described,
        "cluster-id" = format!("{:x}", identity.cluster_id),
        "publish-timeout" = %text::format_duration(timeout),
        "published local member to cluster through raft"
    );
}

/// Sets the gauges that do not change while the member runs.
pub(crate) fn describe(member: &Member, last_repair_ms: Option<i64>) {
    let id = format!("{:x}", member.identity().member_id);
    metrics::VERSION.with_label_values(&[VERSION]).set(1);
    let own = env!("CARGO_PKG_VERSION");
    metrics::KV_VERSION.with_label_values(&[own]).set(1);
    metrics::FORMAT_LEVEL.set(FORMAT_LEVEL.into());
    metrics::GO_VERSION.with_label_values(&["none"]).set(1);
    metrics::SERVER_ID.with_label_values(&[&id]).set(1);
    metrics::QUOTA.set(member.config.quota.reported());
    metrics::DATA_REPLACED.set(last_repair_ms.unwrap_or_default() / 1000);

    // Export the two metric series of the v2 store from the start. etcd always has them, because it uses its v2 store
    // at startup.
    metrics::STORE_READS.with_label_values(&["getRecursive"]);
    metrics::STORE_WRITES.with_label_values(&["set"]);

    for (name, stage, is_on) in &member.config.gates.reported {
        metrics::FEATURE_ENABLED
            .with_label_values(&[name, stage])
            .set(i64::from(*is_on));
    }
}

/// Logs a warning while 80% or more of the file descriptors are in use, until `stop`.
pub(crate) async fn watch_files(stop: CancellationToken) {
    loop {
        let (open, limit) = resource_usage::files();
        metrics::FD_USED.set(open as i64);
        metrics::FD_LIMIT.set(i64::try_from(limit).unwrap_or(i64::MAX));

        if open >= limit / 5 * 4 {
            warn!(
                "used-file-descriptors" = open,
                "file-descriptor-limit" = limit,
                "80% of file descriptors are used"
            );
        }

        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(FILES_INTERVAL) => {}
        }
    }
}

/// Enforces `--memory-limit`, until `stop`.
pub(crate) async fn watch_memory(node: Node, stop: CancellationToken) {
    let limit_cache = |percent| node.machine_mut().store.limit_cache(percent);
    let unflushed = || {
        let kept = if kv_overload::BUDGET.is_full() {
            LARGE_CHANGE_TIME_IF_FULL
        } else {
            LARGE_CHANGE_TIME
        };
        node.evict_idle_history(Uptime(node.clock().uptime().0.saturating_sub(kept)));

        let expiry = node.query_local(|machine| machine.reserved_bytes());
        process_memory::reserve(expiry);
        node.tables().buffered() as usize
    };

    let enforce = kv_overload::enforce(node.threads().clone(), limit_cache, unflushed);
    stop.run_until_cancelled(enforce).await;
}

/// Defragments the storage at startup if that frees at least the configured threshold.
pub(crate) async fn defragment_at_start(member: &Arc<Member>) {
    let threshold = member.config.defrag_megabytes << 20;
    if threshold == 0 {
        return;
    }

    let tables = member.node.tables().clone();
    let done = blocking(move || {
        let disk = tables.size();
        let live = tables.live();
        let free = disk.saturating_sub(live);
        if free < threshold {
            info!(
                "current-db-size-bytes" = disk,
                "current-db-size-in-use-bytes" = live,
                "experimental-bootstrap-defrag-threshold-bytes" = threshold,
                "Skipping defragmentation"
            );
            return Ok(());
        }
        tables.defragment()
    });

    if let Err(fault) = done.await {
        warn!(error = %fault, "cannot defragment the storage at startup; run `kv defrag --endpoints=THIS_MEMBER` later");
    }
}
