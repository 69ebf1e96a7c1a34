//! Passes lines to the thread that writes them, so that a blocked output blocks no other thread.
//!
//! A caller still waits until its line is written, because the process may exit next. It stops waiting once the output
//! is slow.

use std::collections::VecDeque;
use std::time::Duration;
use std::time::Instant;

use parking_lot::Condvar;
use parking_lot::Mutex;
use parking_lot::MutexGuard;

/// The output is slow if a line waits this long. Heartbeats can be this late without an election.
const PATIENCE: Duration = Duration::from_millis(250);

/// Lines are dropped while this many bytes wait.
const MAX_BYTES: usize = 1 << 20;

pub struct Queue<T> {
    state: Mutex<State<T>>,
    changed: Condvar,
}

struct State<T> {
    lines: VecDeque<(T, usize)>,
    bytes: usize,
    queued: u64,
    written: u64,
    /// Set when a caller has given up, until all lines are written.
    is_slow: bool,
    dropped: u64,
}

impl<T> Queue<T> {
    pub const fn new() -> Queue<T> {
        Queue {
            state: Mutex::new(State {
                lines: VecDeque::new(),
                bytes: 0,
                queued: 0,
                written: 0,
                is_slow: false,
                dropped: 0,
            }),
            changed: Condvar::new(),
        }
    }

    pub fn push(&self, line: T, bytes: usize) {
        let mut state = self.state.lock();
        if state.bytes >= MAX_BYTES {
            state.dropped += 1;
            return;
        }
        state.lines.push_back((line, bytes));
        state.bytes += bytes;
        state.queued += 1;
        self.changed.notify_all();
        let (number, deadline) = (state.queued, Instant::now() + PATIENCE);
        while state.written < number && !state.is_slow {
            let timed_out = self.changed.wait_until(&mut state, deadline).timed_out();
            state.is_slow |= timed_out && state.written < number;
        }
    }

    /// Waits for the next line, and passes it to `write`, with the number of lines that were dropped since the last one.
    pub fn write_next(&self, write: impl FnOnce(T, u64)) {
        let mut state = self.state.lock();
        self.changed
            .wait_while(&mut state, |it| it.lines.is_empty());
        let (line, bytes) = state.lines.pop_front().expect("it has waited for one");
        let dropped = std::mem::take(&mut state.dropped);
        MutexGuard::unlocked(&mut state, || write(line, dropped));
        state.bytes -= bytes;
        state.written += 1;
        state.is_slow &= !state.lines.is_empty();
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_output_loses_lines_and_blocks_no_caller() {
        let queue = Queue::new();
        (0..1000).for_each(|line| queue.push(line, MAX_BYTES / 2));
        queue.write_next(|line, dropped| assert_eq!((line, dropped), (0, 998)));
        queue.write_next(|line, dropped| assert_eq!((line, dropped), (1, 0)));
        assert!(!queue.state.lock().is_slow);
    }
}
