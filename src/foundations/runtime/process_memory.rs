//! The memory of this process: its measured size, and its limit.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use crate::os;

/// The limit until one is set, as in simulations.
pub const DEFAULT_LIMIT: usize = 16 << 30;

static LIMIT: AtomicUsize = AtomicUsize::new(DEFAULT_LIMIT);

/// The bytes by which a deletion may exceed the limit.
static HEADROOM: AtomicUsize = AtomicUsize::new(0);

/// The bytes of the reserve that do not fit into the headroom.
static RESERVED: AtomicUsize = AtomicUsize::new(0);

/// Fails for a `--memory-limit` that the idle process would already exceed. 0 selects the default.
pub fn check_limit(bytes: u64) -> Result<(), String> {
    const MIN_MEBIBYTES: u64 = 32;
    if (1..MIN_MEBIBYTES << 20).contains(&bytes) {
        return Err(format!(
            "--memory-limit is {bytes} bytes, but kv needs at least {MIN_MEBIBYTES} MiB; give a size such as 512MiB"
        ));
    }
    Ok(())
}

/// Sets the limit in bytes. `None` means three quarters of the available memory.
pub fn set_limit(bytes: Option<u64>) {
    let available = os::available_memory().unwrap_or(u64::MAX);
    let limit = bytes.unwrap_or(available / 4 * 3);

    let size = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
    LIMIT.store(size(limit), SeqCst);
    HEADROOM.store(size(headroom(limit, available)), SeqCst);
}

/// Returns a quarter of the limit, or less if the container lacks it. The rest of the container covers wrong estimates.
fn headroom(limit: u64, available: u64) -> u64 {
    (limit / 4).min(available.saturating_sub(limit) / 4 * 3)
}

/// Returns `--memory-limit` in bytes.
pub fn limit() -> usize {
    LIMIT.load(SeqCst)
}

/// Keeps `bytes` free for work that cannot be rejected, such as an expiry. The part that does not fit between the limit
/// and the size of the container counts as [`used`].
pub fn reserve(bytes: usize) {
    RESERVED.store(bytes.saturating_sub(HEADROOM.load(SeqCst)), SeqCst);
}

/// Returns the bytes that count against the limit: the resident memory and the [`reserve`].
pub fn used() -> usize {
    resident() + RESERVED.load(SeqCst)
}

/// Returns the resident memory in bytes.
pub fn resident() -> usize {
    /// The result if the size cannot be read, because file descriptors have run out.
    static LAST: AtomicU64 = AtomicU64::new(0);

    let bytes = os::resident_memory().inspect(|bytes| LAST.store(*bytes, SeqCst));
    bytes.unwrap_or_else(|| LAST.load(SeqCst)) as usize
}

/// Returns the bytes that a deletion may allocate now. It may use the reserve, and exceed the limit.
pub fn spare_for_deletion() -> usize {
    let ceiling = limit().saturating_add(HEADROOM.load(SeqCst));
    ceiling.saturating_sub(resident())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_never_gets_the_whole_container() {
        let limits = [100, 1200, 1440, 1600, 2000];
        let ceilings = limits.map(|limit| limit + headroom(limit, 1600));
        assert_eq!(ceilings, [125, 1500, 1560, 1600, 2000]);
    }
}
