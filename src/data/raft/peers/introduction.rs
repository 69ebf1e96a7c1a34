//! Detects requests from members of another cluster, and requests that show that this member's data is outdated.
//!
//! Cluster and member IDs are derived from flags, and after a restore also from the restored data. So two clusters have
//! the same IDs if they were founded with the same flags, or one backup was restored twice. Their members would accept
//! each other. Each cluster therefore has a random [incarnation](kv_state::cluster::Cluster::incarnation), which its
//! members send with every request.
//!
//! A new member does not know the incarnation yet. It accepts any cluster that contacts it, unless that cluster knows
//! that a member with this ID has started before.
//!
//! Data can also be outdated within one incarnation, for example if yesterday's disk image is restored. A leader, also
//! a former one, remembers the entries that each member has [acknowledged](super::followed). It sends them with the
//! first request of each connection, because openraft does not stop at a shortened log.

use kv_api::kvpb::{Introduction, LogId};

/// The state of the member that receives a request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Receiver {
    pub(crate) incarnation: u64,
    /// See [`Log::reached`](crate::log::Log::reached).
    pub(crate) last: LogId,
    pub(crate) term: u64,
    /// True if the receiver started without a log, and the cluster admitted it.
    pub(crate) is_new: bool,
    /// True if the receiver is the only voter, and has never known the sender. It may then have the only copy of
    /// acknowledged writes, so the sender must neither overwrite its log nor start a repair.
    pub(crate) is_alone_without_sender: bool,
}

/// Why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The sender belongs to another cluster.
    Foreign,
    /// The receiver has lost data that it had before.
    Outdated,
}

impl Receiver {
    /// Returns the term and the index that the receiver's log must have reached. A synced entry leaves a log only if it
    /// is not committed, and only through the leader of a later term. This holds however old the introduction is.
    pub(crate) fn expected(&self, introduction: &Introduction) -> LogId {
        let acknowledged = introduction
            .acknowledged
            .filter(|log_id| log_id.term >= self.term);
        let committed = introduction.committed.unwrap_or_default();
        committed.highest(acknowledged.unwrap_or_default())
    }

    /// Returns why a request from another member must be refused, or `None` if it is accepted. `incarnation` is that of
    /// the sender's cluster. `has_started` returns whether the sender is known to have started in the receiver's
    /// cluster.
    pub(crate) fn objection(
        &self,
        incarnation: u64,
        introduction: &Introduction,
        has_started: impl FnOnce() -> bool,
    ) -> Option<Rejection> {
        let is_foreign = match (self.incarnation, incarnation) {
            (own, theirs) if own == theirs => false,
            (0, _) => introduction.started,
            (_, 0) => has_started(),
            _ => true,
        };
        if is_foreign || self.is_alone_without_sender {
            return Some(Rejection::Foreign);
        }

        let has_lost_entries = self.last.lacks(self.expected(introduction));
        (has_lost_entries && incarnation != 0 && !self.is_new).then_some(Rejection::Outdated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId { term, index }
    }

    #[test]
    fn members_of_two_clusters_with_the_same_ids_refuse_each_other() {
        // Columns: the sender's incarnation, the receiver's incarnation, whether the side with an incarnation knows of
        // a start of the other side, expected objection.
        let cases = [
            // Both members are new.
            (0, 0, false, None),
            // At least one member has applied the first entry.
            (7, 0, false, None),
            (0, 7, false, None),
            (7, 7, true, None),
            // A member was restored, or founded again, while others still have the data from before.
            (7, 0, true, Some(Rejection::Foreign)),
            (0, 7, true, Some(Rejection::Foreign)),
            (7, 8, true, Some(Rejection::Foreign)),
            (7, 8, false, Some(Rejection::Foreign)),
        ];
        for (sender, receiver, started, expected) in cases {
            let introduction = Introduction {
                started: started && sender != 0,
                ..Introduction::default()
            };
            let receiver = Receiver {
                incarnation: receiver,
                ..Receiver::default()
            };
            let objection = receiver.objection(sender, &introduction, || started);
            assert_eq!(objection, expected, "{sender} to {receiver:?}, {started}");
        }
    }

    #[test]
    fn synced_entry_may_be_missing_only_if_it_is_uncommitted_and_the_term_is_later() {
        let introduction = Introduction {
            committed: Some(id(3, 15)),
            acknowledged: Some(id(4, 18)),
            ..Introduction::default()
        };
        let outdated = Some(Rejection::Outdated);
        for (term, last, expected) in [
            // Columns: the receiver's term, its last entry, expected objection.
            (4, id(4, 18), None),
            (4, id(4, 17), outdated),
            (3, id(3, 16), outdated),
            // The log is longer, but ends in an earlier term.
            (4, id(3, 30), outdated),
            (5, id(2, 30), outdated),
            // A later leader may have truncated the entries after the committed one.
            (5, id(3, 15), None),
            (5, id(5, 16), None),
            (5, id(3, 14), outdated),
            (5, id(5, 14), outdated),
        ] {
            // A receiver with a short log may not know the incarnation.
            for incarnation in [0, 7] {
                let receiver = Receiver {
                    incarnation,
                    last,
                    term,
                    ..Receiver::default()
                };
                let objection = receiver.objection(7, &introduction, || true);
                assert_eq!(objection, expected, "{receiver:?}");
                // A sender without an incarnation may remember a member of another cluster.
                assert_eq!(receiver.objection(0, &introduction, || false), None);
            }
        }
    }

    #[test]
    fn a_member_notices_that_its_data_is_older_than_what_others_remember() {
        let cases = [
            // Columns: the index that the sender remembers, `is_new`, expected objection.
            (9, false, None),
            (10, false, None),
            (11, false, Some(Rejection::Outdated)),
            // A member that was admitted without a log is not expected to have its former data.
            (11, true, None),
        ];
        for (applied, is_new, expected) in cases {
            let receiver = Receiver {
                incarnation: 7,
                last: id(1, 10),
                is_new,
                ..Receiver::default()
            };
            let introduction = Introduction {
                committed: Some(id(1, applied)),
                ..Introduction::default()
            };
            let objection = receiver.objection(7, &introduction, || true);
            assert_eq!(objection, expected, "{applied} {is_new}");
        }
    }
}
