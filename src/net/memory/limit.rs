//! Derives the capacity of the budget from `--memory-limit` and the measured size of the process.
//!
//! The index, leases, the storage engine and the buffers of connections are not charged. Their size is measured
//! instead, as the resident memory minus all charges.

use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use kv_base::metrics;
use kv_runtime::blocking::blocking;
use kv_runtime::process_memory::{LIMIT, installed, resident, socket_bytes};
use mimalloc as _;
use tokio::time::Instant;
use tracing::warn;

use super::{BUDGET, CONNECTIONS, TABLE};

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
    LIMIT.set(limit);
    BUDGET.capacity.store(capacity(limit, resident()), SeqCst);
    limit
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
        let (limit, mut size) = (LIMIT.working_limit(), resident());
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
            cache_percent = if is_short {
                cache_percent / 2
            } else {
                cache_percent + 1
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
        let limit = LIMIT.closing_limit();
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
