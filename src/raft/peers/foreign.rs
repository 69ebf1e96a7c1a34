//! Rate-limits the log messages about members of other clusters that use the addresses or IDs of this cluster, such as
//! an old member after a restore. They are rejected many times a second, and logged once a minute.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::clock::Uptime;

/// How long to collect members after the first one, so that one log line names all of them.
const COLLECT_FOR: Duration = Duration::from_secs(1);

/// The shortest interval between two log lines.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// The members of other clusters that were seen since the last log line.
#[derive(Default)]
pub struct Foreign(Mutex<ForeignMembers>);

#[derive(Default)]
struct ForeignMembers {
    ids: BTreeSet<u64>,
    /// When to log them.
    due: Uptime,
}

impl Foreign {
    pub fn note(&self, id: u64, now: Uptime) {
        let mut met = self.0.lock();
        if met.ids.is_empty() {
            met.due = met.due.max(now + COLLECT_FOR);
        }
        met.ids.insert(id);
    }

    /// Returns the members to log, if it is time to.
    pub fn take_due(&self, now: Uptime) -> Option<BTreeSet<u64>> {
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
