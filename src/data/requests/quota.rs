//! Raises the NOSPACE alarm when the data of this member exceeds its quota.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kv_api::error::ApiError;
use kv_api::etcdserverpb::AlarmType;
use kv_raft::{Node, OverQuota};
use kv_runtime::blocking::blocking;
use tokio::sync::Semaphore;
use tracing::warn;

pub(crate) struct QuotaAlarm {
    /// The permit to flush the tables and check the quota again, before the alarm is raised.
    checks: Arc<Semaphore>,
    /// See [`DataService::rejected_bytes`](crate::DataService::rejected_bytes).
    pub(crate) rejected_bytes: AtomicU64,
}

impl QuotaAlarm {
    pub(crate) fn new() -> QuotaAlarm {
        QuotaAlarm {
            checks: Arc::new(Semaphore::new(1)),
            rejected_bytes: AtomicU64::new(0),
        }
    }

    /// Raises the NOSPACE alarm for this member, unless it is already active. Returns false, and raises no alarm, if
    /// `cost` bytes fit into the quota after a flush of the tables.
    ///
    /// The quota counts space that a compaction has freed only after a flush. Without the flush, an operator would have
    /// to disarm the alarm twice.
    pub(crate) async fn raise_alarm(&self, node: &Node, cost: u64) -> bool {
        let member_id = node.identity().member_id;
        if node.has_alarm(AlarmType::Nospace, member_id) {
            return true;
        }

        // Thousands of writes can reach the quota at once. They share one flush, and one blocking thread.
        let permit = self.checks.clone().acquire_owned().await;
        let fits = || !node.machine().is_over_quota(cost, node.size());
        if node.has_alarm(AlarmType::Nospace, member_id) {
            return true;
        }

        let tables = node.tables().clone();
        let flush = move || {
            let _permit = permit;
            tables.flush()
        };
        let has_room = fits() || (blocking(flush).await.is_ok() && fits());
        if has_room {
            return false;
        }

        warn!(
            local_member_id = format!("{member_id:x}"),
            "message exceeded backend quota; raising alarm"
        );
        self.rejected_bytes.store(cost, Ordering::Relaxed);
        node.raise_alarm(AlarmType::Nospace, member_id).await;
        true
    }

    /// Raises the NOSPACE alarm whenever an applied proposal finds this member over its quota. The client then gets the
    /// error `NoSpace`, although its proposal was applied.
    pub(crate) async fn raise_alarms(&self, node: &Node, mut answers: OverQuota) {
        while let Some(first) = answers.recv().await {
            let is_full = self.raise_alarm(node, 1).await;
            let mut next = Some(first);
            while let Some(answer) = next {
                if let Some((waiter, result)) = answer {
                    let result = if is_full {
                        result.and(Err(ApiError::NoSpace.into()))
                    } else {
                        result
                    };
                    waiter.send(result).ok();
                }
                next = answers.try_recv().ok();
            }
        }
    }
}
