//! The proofs for which a member ends, as its log states them.

/// Why a member must not run beside another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    Awaited,
    Replaced,
    OldCopy,
    FoundedAgain,
    ShouldJoin,
    NoNewWrite,
}

impl Proof {
    /// Says what this member has found, for the log.
    pub fn text(self) -> &'static str {
        match self {
            Proof::Awaited => {
                "this member has stored nothing, and that cluster was recovered, and waits for a member at this address"
            }
            Proof::Replaced => {
                "that cluster was recovered from the data of this one, and has removed this member, or waits for a \
                 successor at this address"
            }
            Proof::OldCopy => {
                "that cluster has the history of this member, and members that were added later. So this member was \
                 started with an older copy of its data while the others were unreachable"
            }
            Proof::FoundedAgain => {
                "this member has stored nothing, and that cluster has had a member with its ID. It was probably started \
                 without its data while the others were unreachable"
            }
            Proof::ShouldJoin => "that cluster has a leader and several members",
            Proof::NoNewWrite => {
                "that cluster has a leader, and this member has accepted no write since it was founded or restored"
            }
        }
    }
}
