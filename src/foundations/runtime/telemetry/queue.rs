//! Passes lines to the thread that writes them, so that a slow output delays no other thread for long.
//!
//! A caller normally waits until its line is written, because the process may be killed next. The callers share a limit on
//! the time for that.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// All callers together wait for at most `PATIENCE` in each `PERIOD`.
const PATIENCE: Duration = Duration::from_millis(100);
const PERIOD: Duration = Duration::from_secs(2);

/// Lines are dropped while this many bytes wait.
const MAX_BYTES: usize = 1 << 20;

pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
    changed: Condvar,
}

struct State<T> {
    lines: VecDeque<(T, usize)>,
    /// The bytes of `lines`, and of the line that is being written.
    bytes: usize,
    dropped: u64,
    /// The start of the current period, and the time that callers have waited in it.
    period: Instant,
    waited: Duration,
}

impl<T> Default for Queue<T> {
    fn default() -> Queue<T> {
        Queue {
            state: Mutex::new(State {
                lines: VecDeque::new(),
                bytes: 0,
                dropped: 0,
                period: Instant::now(),
                waited: Duration::ZERO,
            }),
            changed: Condvar::new(),
        }
    }
}

impl<T> Queue<T> {
    pub(crate) fn push(&self, line: T, bytes: usize) {
        let mut state = self.state.lock();
        let start = Instant::now();
        if state.bytes >= MAX_BYTES {
            state.dropped += 1;
            return;
        }

        state.lines.push_back((line, bytes));
        state.bytes += bytes;
        self.changed.notify_all();

        if start > state.period + PERIOD {
            state.period = start;
            state.waited = Duration::ZERO;
        }
        if let Some(left) = PATIENCE.checked_sub(state.waited) {
            self.changed
                .wait_while_for(&mut state, |state| state.bytes > 0, left);
            state.waited += start.elapsed();
        }
    }

    /// Waits until all lines are written, but at most for `limit`.
    pub(crate) fn flush(&self, limit: Duration) {
        self.changed
            .wait_while_for(&mut self.state.lock(), |state| state.bytes > 0, limit);
    }

    /// Waits for the next line, and passes it to `write`, with the number of lines that were dropped since the last one.
    pub(crate) fn write_next(&self, write: impl FnOnce(T, u64)) {
        let mut state = self.state.lock();
        self.changed
            .wait_while(&mut state, |state| state.lines.is_empty());

        let (line, bytes) = state.lines.pop_front().expect("it has waited for one");
        let dropped = std::mem::take(&mut state.dropped);
        MutexGuard::unlocked(&mut state, || write(line, dropped));

        state.bytes -= bytes;
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_output_loses_lines_and_blocks_no_caller() {
        let queue = Queue::default();
        (0..5000).for_each(|line| queue.push(line, MAX_BYTES / 4096));
        queue.write_next(|line, dropped| assert_eq!((line, dropped), (0, 904)));
        queue.write_next(|line, dropped| assert_eq!((line, dropped), (1, 0)));
    }
}
