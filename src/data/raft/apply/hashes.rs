//! State hashes at certain log indexes, which members compare to detect corruption.

use std::collections::VecDeque;

use kv_api::kvpb::StateMark;
use kv_state::machine::Machine;
use parking_lot::Mutex;

/// Only the hash after every 64th entry is kept, so that busy members have indexes in common.
const ENTRIES_PER_HASH: u64 = 64;

/// How many hashes are kept. They cover about 16,000 entries, and members are rarely further apart.
const HASHES_KEPT: usize = 256;

/// How many hashes a ping response carries. They cover about 1,000 entries, so members that far apart still have an
/// index in common.
const HASHES_PER_PONG: usize = 16;
const _: () = assert!(HASHES_PER_PONG <= HASHES_KEPT);

/// The newest hashes, in order. The hash of the last applied entry is always included, because idle members all have
/// that index in common.
#[derive(Default)]
pub(crate) struct StateHashes(Mutex<VecDeque<StateMark>>);

impl StateHashes {
    /// Discards all hashes, and records the current hash of `machine`.
    pub(crate) fn restart(&self, machine: &Machine) {
        self.0.lock().clear();
        if let Some(last) = machine.applied() {
            self.note(last.index, machine.state_hash());
        }
    }

    /// Records the hash after the entry at `index`.
    pub(crate) fn note(&self, index: u64, hash: u64) {
        let mut marks = self.0.lock();
        debug_assert!(marks.back().is_none_or(|newest| newest.index < index));
        marks.pop_back_if(|last| !last.index.is_multiple_of(ENTRIES_PER_HASH));
        marks.push_back(StateMark { index, hash });
        if marks.len() > HASHES_KEPT {
            marks.pop_front();
        }
    }

    /// Returns the hashes to send to other members, oldest first.
    pub(crate) fn newest(&self) -> Vec<StateMark> {
        let marks = self.0.lock();
        let skip = marks.len().saturating_sub(HASHES_PER_PONG);
        marks.iter().skip(skip).copied().collect()
    }

    /// Returns the first local hash that differs from another member's hash for the same index.
    pub(crate) fn difference(&self, theirs: &[StateMark]) -> Option<StateMark> {
        let marks = self.0.lock();
        let differs = |their: &StateMark| {
            let at = marks.partition_point(|own| own.index < their.index);
            let own = marks.get(at).filter(|own| own.index == their.index);
            own.filter(|own| own.hash != their.hash).copied()
        };
        theirs.iter().find_map(differs)
    }
}

/// Returns the members whose hash differs from that of a majority of all `members`. If all have reported and there is
/// no majority, returns ID 0, which stands for the whole cluster.
pub fn diverged_members(reported: &[(u64, u64)], members: usize) -> Vec<u64> {
    let votes = |hash: u64| reported.iter().filter(|(_, other)| *other == hash).count();
    let right = reported.iter().find(|(_, hash)| votes(*hash) > members / 2);
    match right {
        Some((_, right)) => {
            let wrong = reported.iter().filter(|(_, hash)| hash != right);
            wrong.map(|(id, _)| *id).collect()
        }
        None if reported.len() == members => vec![0],
        // The members that have not reported yet may still form a majority.
        None => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_shows_at_the_first_common_index() {
        let hashes = |range: std::ops::Range<u64>, wrong: u64| {
            let hashes = StateHashes::default();
            for index in range {
                hashes.note(index, if index >= wrong { 1 } else { 0 });
            }
            hashes
        };
        let own = hashes(0..100_000, u64::MAX);
        let cases = [
            // Columns: the other member's entries, its first wrong index, expected difference.
            (0..100_000, u64::MAX, None),
            (0..99_500, 99_000, Some(99_008)),
            (0..100_000, 99_999, Some(99_999)),
            (0..99_999, 99_998, None),
            (0..1000, 0, None),
        ];
        for (range, wrong, reported) in cases {
            let theirs = hashes(range.clone(), wrong).newest();
            let found = own.difference(&theirs).map(|mark| mark.index);
            assert_eq!(found, reported, "{range:?} {wrong}");
        }
        assert_eq!(own.newest().len(), 16);
    }

    #[test]
    fn members_that_differ_from_the_majority_are_corrupt() {
        let cases = [
            // Columns: hashes of members 1, 2, ...; cluster size; expected corrupt members.
            (vec![7, 7, 8], 3, vec![3]),
            (vec![8, 7, 7], 3, vec![1]),
            (vec![7, 8, 9], 3, vec![0]),
            (vec![7, 8], 3, vec![]),
            (vec![7, 8], 2, vec![0]),
            (vec![7, 7, 8, 9, 7], 5, vec![3, 4]),
        ];
        for (hashes, members, wrong) in cases {
            let reported: Vec<(u64, u64)> = (1..).zip(hashes).collect();
            assert_eq!(diverged_members(&reported, members), wrong, "{reported:?}");
        }
    }
}
