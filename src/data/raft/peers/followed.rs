//! Tracks which entries of this leader each member has acknowledged.

use std::collections::BTreeMap;

use kv_api::kvpb;
use parking_lot::Mutex;

use crate::log::entry;
use crate::log::entry::LogId;

/// What each follower has acknowledged.
#[derive(Debug, Default)]
pub(crate) struct Followed(Mutex<BTreeMap<u64, Acknowledged>>);

/// The entries that a follower has synced. They are kept after this member has lost its leadership.
#[derive(Clone, Copy, Debug, Default)]
struct Acknowledged {
    /// The last term in which the follower has accepted this leader.
    term: u64,
    /// The last entry that the follower has acknowledged in `term`.
    last: Option<LogId>,
    /// The last acknowledged entry that is known to be committed.
    committed: Option<LogId>,
}

impl Followed {
    /// Records that member `id` has accepted a request of this leader. `synced` is the last entry of the request, if
    /// the member has appended it. `commit` is the commit position in the request.
    pub(crate) fn accepted(
        &self,
        id: u64,
        term: u64,
        synced: Option<LogId>,
        commit: Option<LogId>,
    ) {
        let mut followers = self.0.lock();
        let known = followers.entry(id).or_default();
        (known.term, known.last) = (known.term, known.last).max((term, synced));

        // Both entries must come from the log of one leader. An entry that was acknowledged in an earlier term may have
        // been truncated before it was committed.
        if known.term == term {
            known.committed = known.committed.max(known.last.min(commit));
        }
    }

    /// Returns two entries that member `id` has acknowledged, or zeros: the last one that is known to be committed, and
    /// the last one if this member created it in the same term.
    pub(crate) fn acknowledged(&self, id: u64) -> (kvpb::LogId, kvpb::LogId) {
        let known = self.0.lock().get(&id).copied().unwrap_or_default();
        let own = known.last.filter(|last| entry::term(last) == known.term);
        let record = |log_id: Option<LogId>| {
            log_id
                .as_ref()
                .map(entry::log_id_record)
                .unwrap_or_default()
        };
        (record(known.committed), record(own))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_is_kept_as_committed_only_if_its_commit_is_known_in_the_term_of_its_acknowledgement() {
        let followed = Followed::default();
        let id = |term, index| Some(entry::log_id(term, index));
        let steps = [
            // Columns: the leader's term, the synced entry, the commit position, and the expected entries.
            (4, id(3, 8), id(4, 10), [(3, 8), (0, 0)]),
            (4, id(4, 12), id(4, 10), [(4, 10), (4, 12)]),
            (4, None, id(4, 11), [(4, 11), (4, 12)]),
            // A late response changes nothing.
            (4, id(4, 9), id(3, 8), [(4, 11), (4, 12)]),
            // The leader of term 5 may have truncated entry 12.
            (6, None, id(6, 20), [(4, 11), (0, 0)]),
            (6, id(6, 22), id(6, 20), [(6, 20), (6, 22)]),
            (4, id(4, 30), id(4, 11), [(6, 20), (6, 22)]),
        ];
        for (term, synced, commit, expected) in steps {
            followed.accepted(2, term, synced, commit);
            let (committed, own) = followed.acknowledged(2);
            assert_eq!(
                [committed, own].map(|log_id| (log_id.term, log_id.index)),
                expected
            );
        }
    }
}
