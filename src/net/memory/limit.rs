//! Derives the capacity of the budget from `--memory-limit` and the measured size of the process.
//!
//! The index, leases, the storage engine and the buffers of connections are not charged. Their size is measured
//! instead, as the resident memory minus all charges.

use std::fs::read_to_string;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use mimalloc as _;
use tokio::time::Instant;
use tracing::warn;

use super::BUDGET;
use super::CONNECTIONS;
use super::TABLE;
use crate::metrics;
use crate::runtime::blocking::blocking;

const INTERVAL: Duration = Duration::from_millis(100);
/// The time between two measurements by [`guard`] while the process has more than half of its limit.
const SHORT_INTERVAL: Duration = Duration::from_millis(20);
/// The same while the process grows fast towards the size at which connections are closed.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[expect(unsafe_code, reason = "the crate mimalloc has no wrapper for it")]
unsafe extern "C" {
    /// Returns free pages to the kernel. Otherwise an idle process keeps them.
    safe fn mi_collect(force: bool);
}

/// Sets and returns the memory limit of this process in bytes. `None` means three quarters of the available memory.
pub fn set_limit(bytes: Option<u64>) -> usize {
    let bytes = match bytes {
        None => installed(Path::new("/")).map_or(u64::MAX, |bytes| bytes / 4 * 3),
        Some(bytes) => bytes,
    };
    let limit = usize::try_from(bytes).unwrap_or(usize::MAX);
    BUDGET.limit.store(limit, SeqCst);
    BUDGET.capacity.store(capacity(limit, resident()), SeqCst);
    limit
}

/// Returns the available memory: the lowest limit of the process's cgroup, its parent cgroups, and the machine.
fn installed(root: &Path) -> Option<u64> {
    let read = |path: &Path| read_to_string(root.join(path)).unwrap_or_default();
    let mut limits = Vec::from_iter(field(&read("proc/meminfo".as_ref()), "MemTotal:"));
    for line in read("proc/self/cgroup".as_ref()).lines() {
        let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", "memory.max", group),
            [_, names, group] if names.split(',').any(|it| it == "memory") => {
                ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group)
            }
            _ => continue,
        };
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit = read(&Path::new(mount).join(group).join(file));
            limits.extend(limit.trim().parse::<u64>());
        }
    }
    limits.into_iter().min()
}

/// Returns the bytes of socket buffers in the process's cgroup, if they count against a limit of that cgroup.
fn socket_bytes(root: &Path) -> Option<usize> {
    let groups = read_to_string(root.join("proc/self/cgroup")).ok()?;
    let group = groups.lines().find_map(|it| it.strip_prefix("0::/"))?;
    let read = |file| read_to_string(root.join("sys/fs/cgroup").join(group).join(file)).ok();
    read("memory.max")?.trim().parse::<u64>().ok()?;
    let statistics = read("memory.stat")?;
    let bytes = statistics.lines().find_map(|it| it.strip_prefix("sock "))?;
    bytes.parse().ok()
}

/// Reads a size from a file in `/proc`, and converts it from KiB to bytes.
fn field(text: &str, name: &str) -> Option<u64> {
    let kib = text.split_once(name)?.1.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? << 10)
}

/// Returns the resident memory in bytes. Avoids `statm`, which needs the page size: rustix crashes under valgrind when
/// it reads the page size.
pub fn resident() -> usize {
    /// The result if the file cannot be read, because file descriptors have run out.
    static LAST: AtomicU64 = AtomicU64::new(0);
    let status = read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = field(&status, "VmRSS:").inspect(|bytes| LAST.store(*bytes, SeqCst));
    bytes.unwrap_or_else(|| LAST.load(SeqCst)) as usize
}

/// Returns the bytes that one short task may allocate now without a charge: up to 90 % of the limit, where connections
/// are closed, but at least a thirty-second of it.
pub fn spare() -> usize {
    spare_within(BUDGET.closing_limit())
}

/// Like [`spare`], including the memory that is reserved for deletions.
pub fn spare_for_deletion() -> usize {
    spare_within(BUDGET.limit())
}

fn spare_within(limit: usize) -> usize {
    (limit / 10 * 9).saturating_sub(resident()).max(limit / 32)
}

/// Returns the memory available to clients: four fifths of `limit`, minus `data`. The last fifth is for the allocator,
/// and for growth between two measurements. The minimum is a sixteenth of `limit`, so that an operator can still read
/// and delete data.
pub(super) fn capacity(limit: usize, data: usize) -> usize {
    (limit / 5 * 4).saturating_sub(data).max(limit / 16)
}

/// Keeps the budget's capacity up to date, and never returns. `limit_caches` sets the caches to a percentage of their
/// configured size, and returns the freed bytes.
pub async fn enforce(mut limit_caches: impl FnMut(usize) -> usize) {
    let used = |pool: &super::Pool| pool.used.load(SeqCst);
    let gauges = TABLE.map(|(name, ..)| metrics::BUDGETS.with_label_values(&[name]));
    metrics::MEMORY_LIMIT.set(i64::try_from(BUDGET.limit()).unwrap_or(i64::MAX));
    let (mut data, mut cache_percent) = (0_usize, 100);
    loop {
        let (limit, mut size) = (BUDGET.working_limit(), resident());
        let mut was_refused = false;
        for (pool, gauge) in BUDGET.pools.iter().zip(&gauges) {
            was_refused |= pool.was_short.swap(false, SeqCst);
            gauge.set(used(pool) as f64);
        }
        if was_refused && cache_percent == 0 && capacity(limit, data) < limit / 4 {
            CONNECTIONS.reduce_largest(limit);
        }
        let is_short = was_refused || size > limit / 5 * 4;
        if is_short || cache_percent < 100 {
            // While memory is short, halve the caches at each step, so that they shrink within a second. They grow back
            // within ten seconds.
            cache_percent = match is_short {
                true => cache_percent / 2,
                false => cache_percent + 1,
            };
            data = data.saturating_sub(limit_caches(cache_percent));
        }
        if is_short || size > limit / 2 {
            blocking(|| mi_collect(true)).await;
            size = resident();
        }
        // Update the estimated size of the data. It is at most the resident size of the process, and at least that size
        // minus the memory charged to clients. Only these bounds are known, because charged memory may not be resident
        // yet.
        let charged: usize = BUDGET.pools.iter().map(used).sum();
        data = data.clamp(size.saturating_sub(charged), size);
        BUDGET.capacity.store(capacity(limit, data), SeqCst);
        for pool in &BUDGET.pools {
            pool.released.notify_waiters();
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Closes connections and rejects writes when the process nears its limit, and never returns. Unlike [`enforce`], it
/// waits neither for the store's lock nor for another thread.
pub async fn guard() {
    let (mut next_count, mut last_warning) = (Instant::now(), None);
    let (mut last_size, mut last_excess) = (usize::MAX, None);
    loop {
        let limit = BUDGET.closing_limit();
        let sockets = socket_bytes(Path::new("/")).unwrap_or(0);
        let mut size = resident() + sockets;
        if size > limit / 10 * 9 {
            // Memory that is already free must not cost a client its connection.
            mi_collect(true);
            size = resident() + sockets;
        }
        let heaviest = CONNECTIONS.close_heaviest(size, limit);
        if size > limit / 10 * 9 && sockets > limit / 32 {
            CONNECTIONS.halve_waiting();
        }
        if let Some(remote) = heaviest.first() {
            warn!(
                "resident-bytes" = size,
                "memory-limit" = BUDGET.limit(),
                closed = heaviest.len(),
                remote = remote.address,
                "memory limit nearly reached: closing the connections that use the most memory; check this client, or raise --memory-limit"
            );
        }
        if Instant::now() >= next_count {
            next_count = Instant::now() + INTERVAL;
            let closed = CONNECTIONS.enforce(size, limit);
            if closed > 0 && last_warning.is_none_or(|at: Instant| at.elapsed() > WARNING_INTERVAL)
            {
                last_warning = Some(Instant::now());
                warn!(
                    "resident-bytes" = size,
                    "memory-limit" = BUDGET.limit(),
                    closed,
                    "too many connections for the memory limit or the limit of open files: closing some; use fewer connections or less data, or raise --memory-limit or ulimit -n"
                );
            }
            let is_full = size > limit / 20 * 19;
            let was_full = BUDGET.is_full.swap(is_full, SeqCst);
            if is_full && !was_full {
                warn!(
                    "resident-bytes" = size,
                    "memory-limit" = BUDGET.limit(),
                    "memory limit nearly reached: rejecting writes; delete keys and compact, or raise --memory-limit"
                );
            }
        }
        let growth = size.saturating_sub(std::mem::replace(&mut last_size, size));
        let is_too_large = size > limit - limit / 16;
        last_excess = is_too_large.then(Instant::now).or(last_excess);
        // After a round of closing, all held connections continue at once.
        let is_rising =
            growth > limit / 1000 || last_excess.is_some_and(|at| at.elapsed() < INTERVAL);
        let pause = match size > limit / 2 {
            true if is_rising && !is_too_large => SHORTEST_INTERVAL,
            true => SHORT_INTERVAL,
            false => INTERVAL,
        };
        tokio::time::sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_cgroups_and_machine_applies() {
        let root = std::env::temp_dir().join(format!("kv-cgroup-{}", std::process::id()));
        let write = |path: &str, text: &str| {
            let path = root.join(path);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            std::fs::write(path, text).expect("a file");
            installed(&root)
        };
        assert_eq!(write("proc/self/cgroup", "4:memory:/c\n0::/a/b\n"), None);
        assert_eq!(write("proc/meminfo", "MemTotal:   8 kB\n"), Some(8192));
        assert_eq!(write("sys/fs/cgroup/a/b/memory.max", "max\n"), Some(8192));
        assert_eq!(write("sys/fs/cgroup/a/memory.max", "5000\n"), Some(5000));
        // In a container, the root of the cgroup mount is the container's own cgroup.
        let version_1 = "sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(write(version_1, "4000\n"), Some(4000));
        write("sys/fs/cgroup/a/b/memory.stat", "anon 1\nsock 70\n");
        assert_eq!(socket_bytes(&root), None);
        write("sys/fs/cgroup/a/b/memory.max", "9000\n");
        assert_eq!(socket_bytes(&root), Some(70));
        std::fs::remove_dir_all(root).expect("removed");
    }
}
