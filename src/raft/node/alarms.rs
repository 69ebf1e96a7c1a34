//! Raises alarms about this member or about other members.

use std::sync::atomic::Ordering;

use kv_api::error::ApiError;
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::{AlarmRequest, AlarmType};
use kv_runtime::blocking::blocking;
use kv_state::auth::Caller;
use kv_state::machine::Command;
use tokio::sync::mpsc;
use tracing::warn;

use super::Node;
use crate::apply::applier::Answer;

impl Node {
    /// Raises an alarm for a member. Member ID 0 stands for the whole cluster.
    pub async fn raise_alarm(&self, kind: AlarmType, member_id: u64) {
        let alarm = Command::Alarm(AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id,
            alarm: kind as i32,
        });
        if let Err(error) = self.propose(alarm, Caller::member()).await {
            warn!(error = %error, "failed to raise alarm");
        }
    }

    /// Returns true while the alarm is active for the member.
    pub(crate) fn has_alarm(&self, kind: AlarmType, member_id: u64) -> bool {
        let alarms = self.cluster().alarms(kind as i32);
        alarms.iter().any(|alarm| alarm.member_id == member_id)
    }

    /// Raises the NOSPACE alarm for this member, unless it is already active. Returns false, and raises no alarm, if
    /// `cost` bytes fit into the quota after a flush of the tables.
    ///
    /// The quota counts space that a compaction has freed only after a flush. Without the flush, an operator would have
    /// to disarm the alarm twice.
    pub(crate) async fn raise_space_alarm(&self, cost: u64) -> bool {
        let member_id = self.identity().member_id;
        if self.has_alarm(AlarmType::Nospace, member_id) {
            return true;
        }
        // Thousands of writes can reach the quota at once. They share one flush, and one blocking thread.
        let permit = self.0.limits.quota_checks.clone().acquire_owned().await;
        let fits = || !self.machine().is_over_quota(cost, self.size());
        if self.has_alarm(AlarmType::Nospace, member_id) {
            return true;
        }
        let tables = self.tables().clone();
        let flush = move || {
            let _permit = permit;
            tables.flush()
        };
        if fits() || blocking(flush).await.is_ok() && fits() {
            return false;
        }
        warn!(
            local_member_id = format!("{member_id:x}"),
            "message exceeded backend quota; raising alarm"
        );
        self.0.limits.rejected_bytes.store(cost, Ordering::Relaxed);
        self.raise_alarm(AlarmType::Nospace, member_id).await;
        true
    }

    /// The size of the write that has raised this member's last NOSPACE alarm, or 0 after a restart.
    pub fn rejected_bytes(&self) -> u64 {
        self.0.limits.rejected_bytes.load(Ordering::Relaxed)
    }

    /// Raises the NOSPACE alarm whenever an applied proposal finds this member over its quota. The client then gets the
    /// error `NoSpace`, although its proposal was applied.
    pub(super) async fn raise_space_alarms(
        self,
        mut answers: mpsc::UnboundedReceiver<Option<Answer>>,
    ) {
        while let Some(first) = answers.recv().await {
            let is_full = self.raise_space_alarm(1).await;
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
