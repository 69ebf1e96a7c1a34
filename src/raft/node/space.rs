//! Handles full disks: the leadership moves to another member, or the cluster rejects writes.
//!
//! The NOSPACE alarm for a full disk is not stored in the log, unlike the alarm for the quota. Each member derives the
//! alarm from the free space that the voters report. So the alarm needs no write to a full disk, and ends when there is
//! space again.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kv_api::etcdserverpb::{AlarmMember, AlarmType};
use kv_api::kvpb::LogId;
use kv_runtime::blocking::blocking;
use kv_runtime::telemetry::raw;
use kv_storage::free_space::{FreeSpace, RESERVE_ROOM};
use tracing::{error, info, warn};

use super::Node;

/// A deletion of at most these bytes, or 2048 keys, is accepted even on a nearly full disk.
const SMALL_DELETION_BYTES: usize = 1 << 20;

/// How often free disk space is measured. A fast disk writes 20 MB in this time, less than the threshold for low space.
const MEASURE_EVERY: Duration = Duration::from_millis(100);

impl Node {
    pub(super) async fn watch_free_space(self) {
        let mut was_low = false;
        loop {
            let (space, buffered) = (self.0.free_space.clone(), self.tables().buffered());
            blocking(move || space.measure(buffered).is_some()).await;
            let full = self.blocking_voters();
            if !full.is_empty() && !self.lacks_space() {
                let members: Vec<String> = full.iter().map(|id| format!("{id:x}")).collect();
                error!(
                    members = ?raw(members),
                    "alarm NOSPACE: disks of these members are nearly full, and the cluster has no majority without them. \
                     It rejects writes until there is space. Delete other files or enlarge the disk; or delete keys, \
                     compact and defragment"
                );
            }
            self.0
                .majority_room
                .store(self.majority_room(), Ordering::Relaxed);
            *self.0.disk_alarms.write() = full;
            let is_low = self.is_disk_low();
            match (was_low, is_low) {
                (false, true) => {
                    let least = self.free_space().least();
                    warn!(
                        path = least.map(|(path, _)| path.display().to_string()),
                        "the disk of this member is nearly full. Delete other files or enlarge the disk; this member \
                         then catches up by itself"
                    );
                }
                (true, false) => info!("the disk of this member has enough free space again"),
                _ => {}
            }
            was_low = is_low;
            tokio::time::sleep(MEASURE_EVERY).await;
        }
    }

    /// Returns the running voters, and the size of a majority of all voters.
    fn running_voters(&self) -> (Vec<u64>, usize) {
        let mut voters: Vec<u64> = self.raft().voter_ids().collect();
        let (own, majority) = (self.identity().member_id, voters.len() / 2 + 1);
        // A silent voter counts as running for one request timeout, because it may only be restarting.
        let (now, timeout) = (self.clock().uptime(), self.timing().request());
        voters.retain(|id| *id == own || !self.peers().is_silent_for(*id, timeout, now));
        (voters, majority)
    }

    /// Returns the voters that are low on disk space, but only if the running voters need them for a majority.
    fn blocking_voters(&self) -> Vec<u64> {
        let is_low = |id: &u64| {
            if *id == self.identity().member_id {
                self.is_disk_low()
            } else {
                self.peers().is_disk_low(*id)
            }
        };
        let (running, majority) = self.running_voters();
        let (full, able): (Vec<u64>, Vec<u64>) = running.into_iter().partition(is_low);
        if full.len() + able.len() >= majority && able.len() < majority {
            full
        } else {
            Vec::new()
        }
    }

    /// Returns the [room](FreeSpace::deletion_room) that a majority has, if this member has enough.
    fn majority_room(&self) -> u64 {
        let (running, majority) = self.running_voters();
        let room = |id| {
            if self.peers().is_disk_low(id) {
                RESERVE_ROOM
            } else {
                u64::MAX
            }
        };
        let mut rooms: Vec<u64> = running.into_iter().map(room).collect();
        rooms.sort_unstable();
        rooms.into_iter().nth_back(majority - 1).unwrap_or(u64::MAX)
    }

    /// Returns the room that both this member and a majority have. Takes no lock.
    fn deletion_room(&self) -> u64 {
        let majority = self.0.majority_room.load(Ordering::Relaxed);
        majority.min(self.0.free_space.deletion_room())
    }

    /// Returns true while the cluster cannot write because of full disks.
    pub fn lacks_space(&self) -> bool {
        !self.0.disk_alarms.read().is_empty()
    }

    /// Returns true if the little space that is left on the disks is needed for a compaction.
    pub(super) fn has_space_only_to_compact(&self) -> bool {
        self.deletion_room() == 0 && self.lacks_space()
    }

    /// Returns true if the disks can take a deletion that needs `bytes` of memory. If it could not be flushed, no later
    /// compaction could be applied.
    pub fn has_space_to_delete(&self, bytes: usize) -> bool {
        // Half of the bytes are buffered for the disk. During an alarm, the room of other members may have shrunk since
        // the last ping.
        let buffered = bytes as u64 / 2;
        if bytes > 0 && self.has_space_only_to_compact() {
            return false;
        }
        bytes <= SMALL_DELETION_BYTES
            || buffered <= self.deletion_room() && (buffered <= RESERVE_ROOM || !self.lacks_space())
    }

    /// Returns true if this member lacks log entries because its disk is full, or if the others would commit the next
    /// entry without it. Most requests to it would then time out.
    pub fn misses_entries(&self) -> bool {
        let is_left_out = || !self.is_leader() && !self.lacks_space();
        self.0.free_space.is_full() && (is_left_out() || self.lacks_entries_beyond(0))
    }

    /// Returns true if a running member has more than `count` entries after the end of this member's log.
    pub(super) fn lacks_entries_beyond(&self, count: u64) -> bool {
        let own = self.log_end().map(|end| end.index + count);
        let is_longer = |(_, last): &(u64, Option<LogId>)| last.map(|last| last.index) > own;
        self.peers().active().iter().any(is_longer)
    }

    pub fn free_space(&self) -> &FreeSpace {
        &self.0.free_space
    }

    /// Returns true while a disk of this member is nearly full.
    pub fn is_disk_low(&self) -> bool {
        self.0.free_space.is_low()
    }

    /// Returns all alarms: those in the log, and those for full disks.
    pub fn alarms(&self) -> Vec<AlarmMember> {
        let mut alarms = self.cluster().alarms(AlarmType::None as i32);
        self.add_disk_alarms(&mut alarms);
        alarms
    }

    pub fn add_disk_alarms(&self, alarms: &mut Vec<AlarmMember>) {
        for &member_id in self.0.disk_alarms.read().iter() {
            let alarm = AlarmMember {
                member_id,
                alarm: AlarmType::Nospace as i32,
            };
            if !alarms.contains(&alarm) {
                alarms.push(alarm);
            }
        }
    }
}
