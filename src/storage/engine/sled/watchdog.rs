//! A watchdog that exits the process if a read in sled never returns.
//!
//! If a slot holds a different leaf than the metadata says, sled retries forever. This can happen in a copy of a
//! directory that was in use. Without the watchdog, the member would report nothing and not react to shutdown signals.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, thread};

use kv_base::Fault;
use kv_runtime::threads;

use super::READERS;

/// A read is stuck if 12 checks, 5 seconds apart, find its thread running. Checks are counted instead of time, so a
/// suspended process causes no false alarm. A read that is blocked on a hanging disk does not count as running.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECKS_UNTIL_STUCK: u32 = 12;

thread_local! {
    /// The kernel's ID of this thread.
    static THREAD: i32 = rustix::thread::gettid().as_raw_pid();
}

/// Detects reads in sled that never return. For each reader handle, it holds the number of the read in progress, or 0
/// if there is none.
#[derive(Default)]
pub(super) struct Watchdog {
    count: AtomicU64,
    in_progress: [AtomicU64; READERS],
    /// For each read handle of sled, the ID of the thread that uses it.
    threads: [AtomicI32; READERS],
}

impl Watchdog {
    /// Starts a thread that checks the engine's reads until the watchdog is dropped.
    pub(crate) fn start(db: &Path) -> Arc<Watchdog> {
        let watchdog = Arc::new(Watchdog::default());
        let (watched, db) = (Arc::downgrade(&watchdog), db.display().to_string());
        let check = move || {
            let mut seen = [(0, 0); READERS];
            while let Some(watchdog) = watched.upgrade() {
                if watchdog.is_stuck(&mut seen) {
                    let reason = "a read does not finish: the directory contains files from different points in time";
                    let fault = Fault::damaged(db, reason);
                    tracing::error!(error = %fault, "stopping: this member cannot continue");
                    std::process::exit(1);
                }
                drop(watchdog);
                thread::sleep(CHECK_INTERVAL);
            }
        };
        // The watchdog thread is not joined: it exits when the engine is dropped.
        if let Err(error) = threads::spawn("sled-watch", check) {
            tracing::warn!(%error, "cannot start the thread that detects endless reads in sled");
        }
        watchdog
    }

    /// Runs `read`, and registers it with the watchdog while it runs. `reader` is the index of the sled handle that it
    /// uses.
    pub(crate) fn during<T>(&self, reader: usize, read: impl FnOnce() -> T) -> T {
        let number = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        self.threads[reader].store(THREAD.with(|thread| *thread), Ordering::Relaxed);
        self.in_progress[reader].store(number, Ordering::Relaxed);
        let done = read();
        self.in_progress[reader].store(0, Ordering::Relaxed);
        done
    }

    fn is_running(&self, reader: usize) -> bool {
        let thread = self.threads[reader].load(Ordering::Relaxed);
        let stat = fs::read_to_string(format!("/proc/self/task/{thread}/stat"));
        // In the kernel's `stat` file, the thread's state follows its name, which is in parentheses.
        stat.is_ok_and(|stat| stat.contains(") R "))
    }

    /// Returns true if a read in sled was found running at too many consecutive checks. For each sled handle, `seen`
    /// holds the read at the previous check, and how often that read was found running.
    fn is_stuck(&self, seen: &mut [(u64, u32); READERS]) -> bool {
        for (reader, seen) in seen.iter_mut().enumerate() {
            let now = self.in_progress[reader].load(Ordering::Relaxed);
            *seen = if now != 0 && now == seen.0 {
                (now, seen.1 + u32::from(self.is_running(reader)))
            } else {
                (now, 0)
            };
        }
        seen.iter().any(|(_, times)| *times >= CHECKS_UNTIL_STUCK)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use kv_runtime::testing::wait::block_until;

    use super::*;

    #[test]
    fn only_a_long_running_read_is_stuck() {
        let watchdog = Watchdog::default();
        let mut seen = [(0, 0); READERS];
        for _ in 0..2 * CHECKS_UNTIL_STUCK {
            assert!(!watchdog.during(0, || watchdog.is_stuck(&mut seen)));
        }
        watchdog.during(1, || {
            for check in 0..=CHECKS_UNTIL_STUCK {
                assert_eq!(watchdog.is_stuck(&mut seen), check == CHECKS_UNTIL_STUCK);
            }
        });
        assert!(!watchdog.is_stuck(&mut seen));
    }

    #[test]
    fn blocked_read_is_not_stuck() {
        let (watchdog, disk) = (Watchdog::default(), Barrier::new(2));
        let mut seen = [(0, 0); READERS];
        let stuck = thread::scope(|scope| {
            scope.spawn(|| watchdog.during(2, || disk.wait()));
            let has_begun = || watchdog.in_progress[2].load(Ordering::Relaxed) != 0;
            block_until("the read blocks", || has_begun() && !watchdog.is_running(2));
            let stuck = (0..2 * CHECKS_UNTIL_STUCK).any(|_| watchdog.is_stuck(&mut seen));
            disk.wait();
            stuck
        });
        assert!(!stuck);
    }
}
