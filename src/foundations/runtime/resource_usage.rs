//! Resource usage and limits of this process: open files, memory and CPU time.

use std::fs;

use kv_metrics as metrics;
use rustix::process::{Resource, getrlimit};

use crate::{os, process_memory, threads};

/// Returns the number of open files and their limit.
pub fn files() -> (u64, u64) {
    let open = fs::read_dir("/dev/fd").map_or(0, |entries| entries.count() as u64);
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
    metrics::PROCESS_RESIDENT.set(process_memory::resident() as i64);
    if let Some(time) = threads::cpu_time() {
        metrics::PROCESS_CPU.set(time.as_secs_f64());
    }

    if let Some(usage) = os::usage() {
        metrics::PROCESS_VIRTUAL.set(usage.virtual_bytes);
        metrics::PROCESS_START.set(usage.start_seconds);
        metrics::THREADS.set(usage.threads.unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_files_are_counted() {
        let (open, limit) = files();
        assert!(open > 0 && limit >= open);
    }
}
