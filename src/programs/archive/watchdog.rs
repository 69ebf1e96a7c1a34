//! Warns while the archiver stores nothing.
//!
//! A call that fails is logged, but a call that never returns is not. A hung network file system can cause that. The
//! watchdog has its own thread, so it also works while the archiver's thread is blocked.

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use kv_runtime::threads;
use kv_text::format_duration;

pub(super) struct Watchdog(SyncSender<()>);

impl Watchdog {
    /// Warns after each `limit` without a call of [`Watchdog::reset`].
    pub(super) fn start(limit: Duration) -> io::Result<Watchdog> {
        let (sender, resets) = mpsc::sync_channel(1);
        let mut reset_at = Instant::now();

        threads::spawn("watchdog", move || {
            loop {
                match resets.recv_timeout(limit) {
                    Ok(()) => reset_at = Instant::now(),
                    Err(RecvTimeoutError::Timeout) => warn(reset_at.elapsed()),
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        })?;
        Ok(Watchdog(sender))
    }

    /// Records that the changes of an interval are stored, or that there were none.
    pub(super) fn reset(&self) {
        self.0.try_send(()).ok();
    }
}

fn warn(stalled: Duration) {
    let time = format_duration(Duration::from_secs(stalled.as_secs()));
    kv_cmdline::remark(format_args!(
        "Warning: nothing was stored for {time}, so new writes have no backup. If no earlier line explains that, check \
         the cluster, the store and TMPDIR"
    ));
}
