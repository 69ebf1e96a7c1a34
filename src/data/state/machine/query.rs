//! Read-only queries about leases, members, alarms and the status of this member.

use kv_api::error::ApiError;
use kv_api::etcdserverpb::{
    AlarmMember, AlarmType, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, Member, StatusResponse,
};
use kv_interfaces::Uptime;

use super::Machine;
use crate::lease::LeaseId;

/// The maximum number of bytes of a lease's keys that are copied in one step. A step locks the store for well under a
/// millisecond.
const KEYS_STEP_BYTES: usize = 1 << 20;

/// Each copied key counts this many bytes besides its length, which limits a step to 4096 keys.
const KEY_OVERHEAD_BYTES: usize = 256;

impl Machine {
    /// The remaining time of a lease. For a lease that does not exist, the TTL is -1. [`Machine::add_lease_keys`] adds
    /// the keys.
    pub fn lease_time_to_live(
        &self,
        request: &LeaseTimeToLiveRequest,
        now: Uptime,
    ) -> LeaseTimeToLiveResponse {
        let id = LeaseId(request.id);
        LeaseTimeToLiveResponse {
            header: self.header(),
            id: request.id,
            ttl: self.lessor.remaining(id, now).unwrap_or(-1),
            granted_ttl: self.lessor.ttl(id).unwrap_or(0),
            keys: Vec::new(),
        }
    }

    /// Adds the next keys of the lease to `response`, in byte order. Returns true if there may be more.
    ///
    /// The store may change between two calls. The response has every key that stayed attached during all calls. If the
    /// lease is revoked meanwhile, the response reports that the lease does not exist.
    pub fn add_lease_keys(&self, response: &mut LeaseTimeToLiveResponse) -> bool {
        let after_last = response.keys.last().map(|last| [last, &[0][..]].concat());
        let from = after_last.unwrap_or_default();
        let Some(keys) = self.lessor.keys_from(LeaseId(response.id), &from) else {
            response.ttl = -1;
            response.granted_ttl = 0;
            response.keys.clear();
            return false;
        };

        let mut bytes = 0;
        for key in keys {
            if bytes >= KEYS_STEP_BYTES {
                return true;
            }
            bytes += KEY_OVERHEAD_BYTES + key.len();
            response.keys.push(key.to_vec());
        }
        false
    }

    /// Every member by ascending ID.
    pub fn member_list(&self) -> Vec<Member> {
        self.cluster.members().cloned().collect()
    }

    /// The storage version that `Status`, snapshots and tools show; empty while it is unknown.
    pub fn storage_version(&self) -> String {
        let mut parts = self.cluster.version().split('.');
        match (parts.next(), parts.next()) {
            (Some(major), Some(minor)) => format!("{major}.{minor}.0"),
            _ => String::new(),
        }
    }

    /// The part of `Status` that the machine knows. `leader` is 0 if there is none.
    pub fn status(&self, member_id: u64, leader: u64) -> StatusResponse {
        let alarms = self.cluster.alarms(AlarmType::None as i32);
        let member = self.cluster.member(member_id);
        StatusResponse {
            header: self.header(),
            leader,
            raft_applied_index: self.applied().map_or(0, |applied| applied.index),
            errors: errors(leader, &alarms),
            is_learner: member.is_some_and(|member| member.is_learner),
            storage_version: self.storage_version(),
            db_size_quota: self.quota.reported(),
            downgrade_info: Some(self.cluster.downgrade()),
            ..StatusResponse::default()
        }
    }
}

fn errors(leader: u64, alarms: &[AlarmMember]) -> Vec<String> {
    let leaderless = (leader == 0).then(|| ApiError::NoLeader.to_string());
    let alarms = alarms.iter().map(alarm_text);
    leaderless.into_iter().chain(alarms).collect()
}

/// An alarm in protobuf's text form.
fn alarm_text(alarm: &AlarmMember) -> String {
    let kind = AlarmType::try_from(alarm.alarm).map_or_else(
        |_| alarm.alarm.to_string(),
        |kind| kind.as_str_name().to_string(),
    );
    format!("memberID:{} alarm:{kind}", alarm.member_id)
}
