//! The IDs of a member and of its cluster.

/// The cluster ID and the member ID. Neither changes during the life of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: u64,
    pub member_id: u64,
}
