//! Measures the data of the process, and shrinks the caches while memory is short.
//!
//! The index, leases, the tables and the buffers of connections are not charged to the budget. Their size is the
//! resident memory minus all charges. Memory that is reserved for an expiry counts as data. Memory that the next flush
//! frees does not, so that a burst of writes causes no rejections.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use futures_util::future::join_all;
use kv_metrics as metrics;
use kv_runtime::blocking::blocking;
use kv_runtime::threads::Threads;
use kv_runtime::{process_memory, task};
use tracing::warn;

use super::{BUDGET, Kind};

/// The memory is measured before the process can have reached the limit by growing this many bytes per second.
const MAX_GROWTH: f64 = (1 << 30) as f64;
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// The longest wait for the threads to release their free pages. An idle thread needs under a millisecond.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(20);

/// Sets and returns the memory limit of this process in bytes. `None` means three quarters of the available memory.
pub fn set_limit(bytes: Option<u64>) -> usize {
    process_memory::set_limit(bytes);
    let limit = process_memory::limit();
    BUDGET.limit.store(limit, SeqCst);
    limit
}

/// Keeps the budget up to date, and never returns. `limit_caches` sets the caches to a percentage of their configured
/// size, and returns the freed bytes. `unflushed` is called before each measurement, and returns the bytes that the next
/// flush frees.
pub async fn enforce(
    threads: Threads,
    mut limit_caches: impl FnMut(usize) -> usize,
    unflushed: impl Fn() -> usize,
) {
    let limit = BUDGET.limit();
    metrics::MEMORY_LIMIT.set(i64::try_from(limit).unwrap_or(i64::MAX));
    let gauges =
        Kind::NAMED.map(|(kind, name)| (kind, metrics::BUDGETS.with_label_values(&[name])));

    let mut data = 0_usize;
    let mut cache_percent = 100;
    let mut last_shortages = 0;
    // The smallest size since free pages were last returned to the kernel.
    let mut smallest = 0;

    loop {
        for (kind, gauge) in &gauges {
            gauge.set(BUDGET.held.get(*kind) as f64);
        }

        let mut passing = unflushed();
        let mut size = process_memory::used();
        let shortages = BUDGET.shortages.load(SeqCst);
        // Requests cannot wait for memory, so the caches shrink before one is rejected.
        let is_short = shortages > last_shortages
            || size > limit / 5 * 4
            || BUDGET.held.total() > BUDGET.capacity() / 2;
        last_shortages = shortages;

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

        smallest = size.min(smallest);
        let has_ended_burst = passing == 0 && size > smallest + smallest / 16;
        if is_short || size > limit / 2 || has_ended_burst {
            release_free_pages(&threads).await;
            passing = passing.max(unflushed());
            size = process_memory::used();
            smallest = size;
        }

        // Only these bounds of the data are known, because charged memory may not be resident yet.
        data = data.clamp(size.saturating_sub(BUDGET.held.total()), size);
        let was_full = BUDGET.is_full();
        BUDGET.data.store(data.saturating_sub(passing), SeqCst);
        metrics::MEMORY_FULL.set(BUDGET.is_full().into());
        if BUDGET.is_full() && !was_full {
            warn!(
                "used-bytes" = size,
                "memory-limit" = limit,
                "memory limit nearly reached: rejecting writes; delete keys and compact, or raise --memory-limit"
            );
        }

        BUDGET.forget_cancelled();
        BUDGET.wake();

        let free = if cache_percent < 100 {
            0
        } else {
            limit.saturating_sub(size)
        };
        let interval = Duration::from_secs_f64(free as f64 / MAX_GROWTH);
        tokio::time::sleep(interval.clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
    }
}

/// Returns the allocator's free pages to the kernel, so that they do not count as data. Only its owner can release a
/// page, and an idle thread never does.
async fn release_free_pages(threads: &Threads) {
    // Most free pages have no owner. Releasing them can take long, so a blocking thread goes first.
    blocking(|| mimalloc::collect(true)).await;

    let collect =
        |thread| task::spawn_on("release memory", thread, async { mimalloc::collect(true) });
    let collections = threads.serving().chain([&threads.consensus]).map(collect);
    // A busy thread must not delay the measurement. The next round asks it again.
    tokio::time::timeout(RELEASE_TIMEOUT, join_all(collections))
        .await
        .ok();
}
