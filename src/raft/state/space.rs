//! Checks the disk space for an incoming snapshot, which is a second copy of the data.
//!
//! A transfer is aborted while some space is still left, and the next transfer is delayed. A full disk would block the
//! member itself. Also, an engine that meets a full disk may keep its buffers in memory until the process exits.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_base::{Fault, Uptime, disk_space, text};
use kv_runtime::clock::Clock;
use kv_storage::disk::Disk;
use kv_storage::engine::Kind;
use kv_storage::successor::Successor;
use parking_lot::Mutex;
use tracing::warn;

use crate::fatal::Fatal;

/// The delay before the next snapshot is accepted, after a transfer was aborted. It doubles with each aborted transfer.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

/// After a disk error, the engine of an incoming snapshot may leak up to 256 MiB of memory. The member stops once this
/// many engines have leaked.
const MAX_LOST_ENGINES: u32 = 3;

/// Creates the engines for incoming snapshots.
pub(crate) struct Space {
    pub(crate) engine: Kind,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    /// False if the file system does not report its free space. Some always report 0.
    pub(crate) is_space_known: bool,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) fatal: Fatal,
    /// The failures of earlier snapshot transfers. They need a lock, because one transfer may end while the next one
    /// begins.
    pub(crate) failures: Mutex<Failures>,
    pub(crate) writes: Writes,
}

/// Counts the disk writes for incoming snapshots, so that the stall checks detect a write that hangs.
#[derive(Default)]
pub(crate) struct Writes {
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Writes {
    /// Runs `write`. Its size must not depend on the size of the snapshot, or a large snapshot would count as a stall.
    pub(crate) fn track<T>(&self, write: impl FnOnce() -> T) -> T {
        self.begun.fetch_add(1, Ordering::Relaxed);
        let result = write();
        self.ended.fetch_add(1, Ordering::Relaxed);
        result
    }

    /// Returns whether a write is in progress, and how many writes have ended.
    pub(crate) fn progress(&self) -> (bool, u64) {
        let ended = self.ended.load(Ordering::Relaxed);
        (self.begun.load(Ordering::Relaxed) > ended, ended)
    }
}

/// The failures of earlier snapshot transfers.
#[derive(Default)]
pub(crate) struct Failures {
    /// Why the last transfer was aborted, and the earliest time for the next one.
    given_up: Option<(Fault, Uptime)>,
    /// The last delay between two snapshot transfers; zero after a complete transfer.
    pause: Duration,
    /// The number of transfers in which a disk error made the snapshot's storage engine leak memory. The member stops
    /// when this reaches `MAX_LOST_ENGINES`.
    lost: u32,
}

impl Space {
    /// Creates an engine for a transfer. Fails if disk space is low, or during the delay after an aborted transfer.
    pub(crate) fn begin(&self) -> Result<Successor, Fault> {
        let now = self.clock.uptime();
        if let Some((fault, until)) = &self.failures.lock().given_up
            && now < *until
        {
            return Err(fault.clone());
        }
        self.check(0)?;
        let create = || Successor::create(self.engine, self.disk.clone(), &self.dir);
        self.writes.track(create).map_err(|fault| self.lose(fault))
    }

    /// Aborts the transfer if disk space is low. `bytes` is the amount received so far, for the error message.
    pub(crate) fn check(&self, bytes: u64) -> Result<(), Fault> {
        let free = match self.engine {
            Kind::Memory => None,
            _ => self
                .disk
                .free(&self.dir)
                .filter(|(free, _)| *free > 0 || self.is_space_known),
        };
        let Some((free, _)) = free.filter(|&(free, size)| free < disk_space::low(size)) else {
            return Ok(());
        };
        let reason = format!(
            "not enough disk space: {} MiB free, after receiving {} MiB",
            free >> 20,
            bytes >> 20
        );
        let error = io::Error::new(io::ErrorKind::StorageFull, reason);
        let fault = Fault::io("receive a database snapshot in", &self.dir, error);
        Err(self.give_up(fault))
    }

    /// Aborts the transfer after a disk error in its engine.
    pub(crate) fn lose(&self, fault: Fault) -> Fault {
        let fault = self.give_up(fault);
        let lost = {
            let mut failures = self.failures.lock();
            failures.lost += u32::from(self.engine.leaks_after_error());
            failures.lost
        };
        if lost == MAX_LOST_ENGINES {
            self.fatal.stop(&fault);
        }
        fault
    }

    /// Records that a snapshot transfer succeeded, so that the delay after the next aborted one is `FIRST_PAUSE` again.
    pub(crate) fn reset_delay(&self) {
        self.failures.lock().pause = Duration::ZERO;
    }

    fn give_up(&self, fault: Fault) -> Fault {
        let pause = {
            let mut failures = self.failures.lock();
            failures.pause = (2 * failures.pause).clamp(FIRST_PAUSE, LONGEST_PAUSE);
            failures.given_up = Some((fault.clone(), self.clock.uptime() + failures.pause));
            failures.pause
        };
        warn!(
            error = %fault,
            pause = %text::format_duration(pause),
            "cannot store a database snapshot; rejecting further ones during the pause"
        );
        fault
    }
}

#[cfg(test)]
mod tests {
    use kv_runtime::testing::manual_clock::ManualClock;
    use kv_storage::testing::sim_disk::SimDisk;

    use super::*;

    fn space(disk: &SimDisk, clock: &Arc<ManualClock>, fatal: Fatal) -> Space {
        Space {
            engine: Kind::Sled,
            disk: Arc::new(disk.clone()),
            dir: "/member/snap".into(),
            is_space_known: true,
            clock: clock.clone(),
            fatal,
            failures: Mutex::default(),
            writes: Writes::default(),
        }
    }

    #[test]
    fn small_disk_accepts_a_snapshot_until_it_is_nearly_full() {
        let disk = SimDisk::new(1);
        let fatal = Fatal::new(|fault| panic!("{fault}"));
        let space = space(&disk, &Arc::default(), fatal);
        disk.set_capacity(Some(32 << 20));
        space.check(0).expect("it is empty");
        disk.set_others(30 << 20);
        space.check(0).expect_err("it is nearly full");
    }

    #[test]
    fn repeated_disk_errors_stop_a_member_only_with_sled() {
        for (engine, ends) in [(Kind::Sled, 1), (Kind::Redb, 0)] {
            let (disk, clock) = (SimDisk::new(1), Arc::new(ManualClock::default()));
            let faults = Arc::new(Mutex::new(Vec::new()));
            let reported = faults.clone();
            let fatal = Fatal::new(move |fault| reported.lock().push(fault.to_string()));
            let space = Space {
                engine,
                ..space(&disk, &clock, fatal)
            };
            assert!(space.begin().is_ok());
            disk.cut_power();
            for _ in 0..MAX_LOST_ENGINES {
                assert!(faults.lock().is_empty());
                // Only the first attempt reaches the disk. The later attempts are rejected during the delay.
                for _ in 0..10 {
                    assert!(space.begin().is_err());
                }
                clock.advance(LONGEST_PAUSE);
            }
            assert_eq!(faults.lock().len(), ends, "{engine}");
        }
    }
}
