//! The IDs of a member and of its cluster.

/// Never changes during the life of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: u64,
    pub member_id: u64,
}
