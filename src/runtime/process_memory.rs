//! The memory of this process: its measured size, and its limit.

use std::fs::read_to_string;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// The limit until one is set, as in simulations.
pub const DEFAULT_LIMIT: usize = 16 << 30;

static LIMIT: AtomicUsize = AtomicUsize::new(DEFAULT_LIMIT);

/// The bytes by which a deletion may exceed the limit.
static HEADROOM: AtomicUsize = AtomicUsize::new(0);

/// The bytes of the reserve that do not fit into the headroom.
static RESERVED: AtomicUsize = AtomicUsize::new(0);

/// Sets the limit in bytes. `None` means three quarters of the available memory.
pub fn set_limit(bytes: Option<u64>) {
    let available = installed(Path::new("/")).unwrap_or(u64::MAX);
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

/// Returns the available memory: the lowest limit of the process's cgroup, its parent cgroups, and the machine.
fn installed(root: &Path) -> Option<u64> {
    let read = |path: &Path| read_to_string(root.join(path)).unwrap_or_default();
    let mut limits = Vec::from_iter(field(&read("proc/meminfo".as_ref()), "MemTotal:"));
    for line in read("proc/self/cgroup".as_ref()).lines() {
        let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", "memory.max", group),
            [_, names, group] if names.split(',').any(|name| name == "memory") => {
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

/// Returns the bytes that a deletion may allocate now. It may use the reserve, and exceed the limit.
pub fn spare_for_deletion() -> usize {
    let ceiling = limit().saturating_add(HEADROOM.load(SeqCst));
    ceiling.saturating_sub(resident())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_cgroups_and_machine_applies() {
        let temporary = tempfile::tempdir().expect("a directory");
        let root = temporary.path();
        let write = |path: &str, text: &str| {
            let path = root.join(path);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            std::fs::write(path, text).expect("a file");
            installed(root)
        };
        assert_eq!(write("proc/self/cgroup", "4:memory:/c\n0::/a/b\n"), None);
        assert_eq!(write("proc/meminfo", "MemTotal:   8 kB\n"), Some(8192));
        assert_eq!(write("sys/fs/cgroup/a/b/memory.max", "max\n"), Some(8192));
        assert_eq!(write("sys/fs/cgroup/a/memory.max", "5000\n"), Some(5000));
        // In a container, the root of the cgroup mount is the container's own cgroup.
        let version_1 = "sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(write(version_1, "4000\n"), Some(4000));
    }

    #[test]
    fn a_deletion_never_gets_the_whole_container() {
        let limits = [100, 1200, 1440, 1600, 2000];
        let ceilings = limits.map(|limit| limit + headroom(limit, 1600));
        assert_eq!(ceilings, [125, 1500, 1560, 1600, 2000]);
    }
}
