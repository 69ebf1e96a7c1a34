//! Detects requests from members of another cluster, and requests that show that this member's data is outdated.
//!
//! Cluster and member IDs are derived from flags, and after a restore also from the restored data. So two clusters have
//! the same IDs if they were founded with the same flags, or one backup was restored twice. Their members would accept
//! each other. Each cluster therefore has a random [incarnation](kv_state::cluster::Cluster::incarnation), which its
//! members send with every request.
//!
//! A new member does not know the incarnation yet. It accepts any cluster that contacts it, unless that cluster knows
//! of an earlier start of this member. In that case, this member's data was replaced by older data.
//!
//! Data can also be outdated within one incarnation, for example if yesterday's disk image is restored. The member has
//! then lost votes and acknowledged entries. Its peers remember its last [start](starts) and the entries that it
//! has synced. They send these with the first request of each connection.
//! A member that founded its cluster alone may even have lost all knowledge of the other members.

use kv_api::kvpb::{Introduction, LogId};

use crate::start::starts;

/// The state of the member that receives a request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Receiver {
    pub(crate) incarnation: u64,
    /// See [`Log::reached`](crate::log::Log::reached).
    pub(crate) last: LogId,
    pub(crate) term: u64,
    /// The receiver's current [start number](starts).
    pub(crate) start: u64,
    /// True if the receiver started without a log, and the cluster admitted it.
    pub(crate) is_new: bool,
    /// True if the receiver is the only member of its cluster, and has never known the sender.
    pub(crate) is_alone: bool,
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
            (0, _) => introduction.start != 0,
            (_, 0) => self.is_alone || has_started(),
            _ => true,
        };
        let lacks_some = self.is_alone && self.incarnation != 0
            || self.last.lacks(self.expected(introduction))
            || starts::is_outdated(self.start, introduction.start);
        match is_foreign {
            true => Some(Rejection::Foreign),
            false if incarnation != 0 && lacks_some && !self.is_new => Some(Rejection::Outdated),
            false => None,
        }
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
                start: u64::from(started && sender != 0),
                ..Introduction::default()
            };
            let receiver = Receiver {
                incarnation: receiver,
                // The receiver has published its current start number.
                start: introduction.start,
                ..Receiver::default()
            };
            let objection = receiver.objection(sender, &introduction, || started);
            assert_eq!(objection, expected, "{sender} to {receiver:?}, {started}");
        }
    }

    #[test]
    fn sole_member_is_outdated_if_an_unknown_peer_has_its_incarnation() {
        let cases = [
            // Columns: the sender's incarnation, the applied index that it remembers for the receiver, expected
            // objection.
            // The sender was added after the receiver's data was copied.
            (7, 0, Rejection::Outdated),
            // The sender belongs to an older cluster that had a member with this ID. The receiver must not stop for it.
            (8, 5, Rejection::Foreign),
            (8, 0, Rejection::Foreign),
            (0, 0, Rejection::Foreign),
        ];
        for (incarnation, applied, expected) in cases {
            let receiver = Receiver {
                incarnation: 7,
                last: id(1, 10),
                is_alone: true,
                ..Receiver::default()
            };
            let introduction = Introduction {
                committed: Some(id(1, applied)),
                ..Introduction::default()
            };
            let objection = receiver.objection(incarnation, &introduction, || false);
            assert_eq!(objection, Some(expected), "{incarnation} {applied}");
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
        let start = |count: u64, random| count << 32 | random;
        let cases = [
            // Columns: the applied index and the start number that the sender remembers, `is_new`, expected objection.
            (9, start(2, 7), false, None),
            (10, start(2, 7), false, None),
            (11, start(2, 7), false, Some(Rejection::Outdated)),
            // The receiver has already published its current start number.
            (10, start(3, 5), false, None),
            // The receiver runs from a copy, and the original was started at least once after the copy was made.
            (10, start(3, 9), false, Some(Rejection::Outdated)),
            (10, start(4, 1), false, Some(Rejection::Outdated)),
            // A member that was admitted without a log is not expected to have its former data.
            (11, start(4, 1), true, None),
        ];
        for (applied, published, is_new, expected) in cases {
            let receiver = Receiver {
                incarnation: 7,
                last: id(1, 10),
                start: start(3, 5),
                is_new,
                ..Receiver::default()
            };
            let introduction = Introduction {
                committed: Some(id(1, applied)),
                start: published,
                ..Introduction::default()
            };
            let objection = receiver.objection(7, &introduction, || true);
            assert_eq!(objection, expected, "{applied} {is_new}");
        }
    }
}
