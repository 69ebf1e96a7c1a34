//! Progress bars. They are hidden if standard error is not a terminal, or if the program runs under etcd's names.

use std::time::Duration;

use indicatif::ProgressBar;
use indicatif::ProgressStyle;

use crate::cli::terminal::Terminal;
use crate::cli::voice::Voice;

/// Interval at which the time and the rate are redrawn.
const TICK: Duration = Duration::from_millis(200);

/// Returns true if progress bars are shown.
pub fn is_shown(voice: Voice) -> bool {
    voice == Voice::Own && Terminal::errors().is_some()
}

/// Returns a progress bar for `total` bytes.
pub fn bytes(voice: Voice, doing: &'static str, total: u64) -> ProgressBar {
    let line = "{msg}  {bytes} of {total_bytes} [{bar:30}] {bytes_per_sec}, {eta} left";
    begin(voice, doing, line, ProgressBar::new(total))
}

/// Returns a progress bar for `total` keys.
pub fn keys(voice: Voice, doing: &'static str, total: u64) -> ProgressBar {
    let line = "{msg}  {human_pos} of {human_len} keys [{bar:30}] {per_sec}, {eta} left";
    begin(voice, doing, line, ProgressBar::new(total))
}

/// Returns a spinner with the elapsed time, for an operation that reports no progress.
pub fn time(voice: Voice, doing: String) -> ProgressBar {
    begin(
        voice,
        doing,
        "{spinner} {msg}, {elapsed}",
        ProgressBar::new_spinner(),
    )
}

fn begin(voice: Voice, doing: impl Into<String>, line: &str, bar: ProgressBar) -> ProgressBar {
    if !is_shown(voice) {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template(line).expect("a valid template");
    bar.set_style(style.progress_chars("=> "));
    bar.set_message(doing.into());
    bar.enable_steady_tick(TICK);
    bar
}
