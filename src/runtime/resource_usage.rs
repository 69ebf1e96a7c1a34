//! Resource usage and limits of this process: open files, memory and CPU time.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use kv_metrics as metrics;
use rustix::process::{Resource, getrlimit};

/// Turns off transparent huge pages. A huge page becomes resident as soon as any part of it is used, and zeroing the
/// unused parts took a sixth of the time of a put.
pub fn use_small_pages() {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(error = %error, "cannot turn off transparent huge pages; this process may use more memory");
    }
}

/// Returns the number of open files and their limit.
pub fn files() -> (u64, u64) {
    let open = fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as u64);
    (open, file_limit())
}

pub fn file_limit() -> u64 {
    limit_of(Resource::Nofile)
}

/// Returns this process's soft limit for `resource`, or `u64::MAX` if there is no limit.
fn limit_of(resource: Resource) -> u64 {
    getrlimit(resource).current.unwrap_or(u64::MAX)
}

/// Updates the process gauges.
pub fn measure() {
    let (open, limit) = files();
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    for gauge in [&metrics::PROCESS_OPEN_FDS, &metrics::FD_USED] {
        gauge.set(open as i64);
    }
    for gauge in [&metrics::PROCESS_MAX_FDS, &metrics::FD_LIMIT] {
        gauge.set(limit);
    }
    metrics::PROCESS_VIRTUAL_MAX.set(limit_of(Resource::As) as f64);
    measure_usage();
}

/// Updates the gauges of memory, CPU time and threads. Does not count the open files, which can be slow.
pub fn measure_usage() {
    if let Some(stat) = Stat::read() {
        metrics::PROCESS_CPU.set(stat.cpu_seconds);
        metrics::PROCESS_VIRTUAL.set(stat.virtual_bytes);
        metrics::PROCESS_RESIDENT.set(stat.resident_bytes);
        metrics::PROCESS_START.set(stat.start_seconds);
        metrics::THREADS.set(stat.threads);
    }
}

struct Stat {
    cpu_seconds: f64,
    virtual_bytes: i64,
    resident_bytes: i64,
    start_seconds: f64,
    threads: i64,
}

impl Stat {
    fn read() -> Option<Stat> {
        let text = fs::read_to_string("/proc/self/stat").ok()?;
        let uptime = fs::read_to_string("/proc/uptime").ok()?;
        let uptime: f64 = uptime.split_whitespace().next()?.parse().ok()?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
        let page = rustix::param::page_size() as i64;
        let tick = rustix::param::clock_ticks_per_second() as f64;
        // The command name in parentheses may contain spaces, so split only the text after it.
        let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<i64>().ok();
        Some(Stat {
            cpu_seconds: (field(14)? + field(15)?) as f64 / tick,
            virtual_bytes: field(23)?,
            resident_bytes: field(24)? * page,
            start_seconds: now.as_secs_f64() - uptime + field(22)? as f64 / tick,
            threads: field(20)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_process_can_be_measured() {
        let (open, limit) = files();
        assert!(open > 0 && limit >= open);
        let stat = Stat::read().expect("a readable /proc");
        assert!(stat.resident_bytes > 1 << 16 && stat.virtual_bytes >= stat.resident_bytes);
        assert!(stat.start_seconds > 1.5e9 && stat.threads > 0);
    }
}
