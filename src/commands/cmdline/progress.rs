//! Progress bars. They are hidden if standard error is not a terminal, or if the program runs under etcd's names.

use std::fmt::Write;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use kv_text::human_size;

use crate::terminal::Terminal;
use crate::voice::Voice;

/// Interval at which the time and the rate are redrawn.
const TICK: Duration = Duration::from_millis(200);

/// Width in columns to which the numbers beside a progress bar are padded, so that the bar keeps its length while they
/// change.
const NUMBERS_WIDTH: usize = 46;

/// Returns true if progress bars are shown.
pub fn is_shown(voice: Voice) -> bool {
    voice == Voice::Own && Terminal::errors().is_some()
}

/// Returns a progress bar for `total` bytes.
pub fn bytes(voice: Voice, doing: &'static str, total: u64) -> ProgressBar {
    bar(voice, doing, total, |done, total, rate| {
        let [done, total, rate] = [done, total, rate].map(human_size);
        format!("{done} of {total}, {rate}/s")
    })
}

/// Returns a progress bar for `total` items. `unit` is their name in the plural.
pub fn count(voice: Voice, doing: &'static str, total: u64, unit: &'static str) -> ProgressBar {
    bar(voice, doing, total, move |done, total, rate| {
        format!("{done} of {total} {unit}, {rate}/s")
    })
}

/// Returns a spinner with the elapsed time, for an operation that reports no progress.
pub fn time(voice: Voice, doing: String) -> ProgressBar {
    estimate(voice, doing, Duration::ZERO)
}

/// Like [`time`], but also counts down the `expected` duration. An estimate that has run out is no longer shown.
pub fn estimate(voice: Voice, doing: String, expected: Duration) -> ProgressBar {
    let remaining = move |state: &ProgressState, out: &mut dyn Write| {
        if let Some(time) = expected.checked_sub(state.elapsed()) {
            // Writing to a string cannot fail.
            let _ = write!(out, ", about {}", left(time));
        }
    };
    let style = style("{spinner} {msg}, {elapsed}{left}").with_key("left", remaining);
    begin(voice, style, ProgressBar::new_spinner().with_message(doing))
}

/// Formats the estimated time until an operation ends.
pub fn left(time: Duration) -> String {
    match time.as_secs().saturating_add(1) {
        seconds @ ..120 => format!("{seconds} s left"),
        seconds @ ..7200 => format!("{} min left", seconds / 60),
        seconds => format!("{} h left", seconds / 3600),
    }
}

/// Returns a bar that fills the line. `amounts` formats the position, the total, and the rate per second.
fn bar(
    voice: Voice,
    doing: &'static str,
    total: u64,
    amounts: impl Fn(u64, u64, u64) -> String + Clone + Send + Sync + 'static,
) -> ProgressBar {
    let numbers = move |state: &ProgressState, out: &mut dyn Write| {
        let total = state.len().unwrap_or_default();
        let mut text = amounts(state.pos(), total, state.per_sec() as u64);
        if state.pos() > 0 {
            text = format!("{text}, {}", left(state.eta()));
        }
        // Writing to a string cannot fail.
        let _ = write!(out, "{text:NUMBERS_WIDTH$}");
    };
    let style = style("{msg} [{wide_bar}] {numbers}").with_key("numbers", numbers);
    begin(voice, style, ProgressBar::new(total).with_message(doing))
}

/// Returns the style for a template of indicatif.
pub fn style(line: &str) -> ProgressStyle {
    let style = ProgressStyle::with_template(line).expect("a valid template");
    style.progress_chars("=> ")
}

/// A bar clears its line when it is dropped. Call `finish_and_clear` to print something before that.
fn begin(voice: Voice, style: ProgressStyle, bar: ProgressBar) -> ProgressBar {
    if !is_shown(voice) {
        return ProgressBar::hidden();
    }
    bar.set_style(style);
    bar.enable_steady_tick(TICK);
    bar
}
