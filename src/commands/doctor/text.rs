//! Formats names, durations and sizes for the reports.

use std::time::Duration;

use kv_cmdline::Failure;

/// Joins names as in `m1, m2 and m3`.
pub(crate) fn list<T: AsRef<str>>(names: &[T]) -> String {
    join(names, "and")
}

/// Joins names with commas, and the last one with `conjunction`.
pub(crate) fn join<T: AsRef<str>>(names: &[T], conjunction: &str) -> String {
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    match names.split_last() {
        Some((last, [])) => last.to_string(),
        Some((last, others)) => format!("{} {conjunction} {last}", others.join(", ")),
        None => String::new(),
    }
}

/// Formats a duration in one unit: seconds, minutes, hours or days.
pub(crate) fn rounded_duration(time: Duration) -> String {
    let seconds = time.as_secs();
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Returns the error of a command that is about members, and has reached a proxy at `endpoints`.
pub fn behind_proxy(endpoints: &[String]) -> Failure {
    Failure::error(format!(
        "the members cannot be seen through the proxy at {}; pass their own addresses in --endpoints",
        endpoints.join(", ")
    ))
}

/// Formats a database size from a Status response.
pub fn size(bytes: i64) -> String {
    kv_text::human_size(bytes.max(0) as u64)
}
