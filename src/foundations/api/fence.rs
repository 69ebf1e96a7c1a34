//! The state of a live migration, which both clusters record as an alarm.

use crate::etcdserverpb::alarm_request::AlarmAction;
use crate::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};

/// A CORRUPT alarm whose member ID records the state of a migration. In etcd and in kv, it is the only alarm that stops
/// all changes of keys and leases, including expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fence {
    pub stage: Stage,
    /// The lower 32 bits of the ID of the other cluster in the migration.
    pub other: u32,
}

/// The stage of a migration. It is stored in the upper 32 bits of the alarm's member ID, as `kv` in ASCII and a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// This cluster is a copy that receives the changes of the other cluster.
    Following = 0x6b76_0001,
    /// A cut-over to the other cluster has begun, and can still be cancelled.
    Blocked = 0x6b76_0002,
    /// The other cluster has taken over.
    Retired = 0x6b76_0003,
}

impl Fence {
    pub fn new(stage: Stage, other_cluster_id: u64) -> Fence {
        let other = other_cluster_id as u32;
        Fence { stage, other }
    }

    /// Returns the fence that `alarm` encodes, or `None` if the alarm was not raised by a migration.
    pub fn of(alarm: &AlarmMember) -> Option<Fence> {
        let mut stages = [Stage::Following, Stage::Blocked, Stage::Retired].into_iter();
        let stage = stages.find(|stage| *stage as u64 == alarm.member_id >> 32)?;
        (alarm.alarm() == AlarmType::Corrupt).then(|| Fence::new(stage, alarm.member_id))
    }

    /// Returns the alarm request that raises or clears this migration alarm.
    pub fn request(self, action: AlarmAction) -> AlarmRequest {
        AlarmRequest {
            action: action as i32,
            member_id: (self.stage as u64) << 32 | u64::from(self.other),
            alarm: AlarmType::Corrupt as i32,
        }
    }
}
