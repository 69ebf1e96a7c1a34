//! Rate-limits the log messages about members of other clusters that use the addresses or IDs of this cluster, such as
//! an old member after a restore. Such members are rejected many times a second, but logged once a minute.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_interfaces::Uptime;
use parking_lot::Mutex;

/// How long logging waits after the first member of another cluster is seen, so that one log line names all such
/// members.
const COLLECT_FOR: Duration = Duration::from_secs(1);

/// The shortest interval between two log lines about members of other clusters.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// The members of other clusters that were seen since the last log line.
#[derive(Default)]
pub(crate) struct Foreign(Mutex<ForeignMembers>);

#[derive(Default)]
struct ForeignMembers {
    ids: BTreeSet<u64>,
    /// When the next log line is due.
    due: Uptime,
}

impl Foreign {
    pub(crate) fn note(&self, id: u64, now: Uptime) {
        let mut met = self.0.lock();
        if met.ids.is_empty() {
            met.due = met.due.max(now + COLLECT_FOR);
        }
        met.ids.insert(id);
    }

    /// Returns the members to log, if a log line is due.
    pub(crate) fn take_due(&self, now: Uptime) -> Option<BTreeSet<u64>> {
        let mut met = self.0.lock();
        if met.ids.is_empty() || now < met.due {
            return None;
        }
        met.due = now + LOG_EVERY;
        Some(std::mem::take(&mut met.ids))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_members_are_logged_together_and_once_a_minute() {
        let foreign = Foreign::default();
        let mut logged = Vec::new();
        // Two members are refused ten times a second for two minutes, and then no more.
        for tenth in 0..3000 {
            let now = Uptime(Duration::from_millis(100 * tenth));
            if (100..1300).contains(&tenth) {
                foreign.note(1 + tenth % 2, now);
            }
            let due = foreign.take_due(now);
            logged.extend(due.map(|ids| (tenth / 10, ids.len())));
        }
        assert_eq!(logged, [(11, 2), (71, 2), (131, 2)]);
    }
}
