//! The IDs of a member and of its cluster.

/// The cluster ID and the member ID. Neither changes during the life of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: u64,
    pub member_id: u64,
}

impl Identity {
    /// Returns true if this member was the only founder of its cluster, and no snapshot was restored.
    pub(crate) fn is_sole_founder(self) -> bool {
        self.cluster_id == kv_state::cluster::cluster_id(&[self.member_id])
    }
}
