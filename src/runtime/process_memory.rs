//! The memory of this process: its measured size, and its limit.

use std::fs::read_to_string;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// The limit until one is set, as in simulations.
pub const DEFAULT_LIMIT: usize = 16 << 30;

/// The limit of this process.
pub static LIMIT: Limit = Limit::new(DEFAULT_LIMIT);

/// The value of `--memory-limit`, and the part of it that must stay free.
pub struct Limit {
    bytes: AtomicUsize,
    /// The bytes that have to stay free for work that cannot be rejected.
    reserved: AtomicUsize,
    reserved_at_once: AtomicUsize,
    second_indexes: AtomicUsize,
}

/// See [`Limit::second_index`].
pub struct SecondIndex<'a>(&'a Limit);

impl Drop for SecondIndex<'_> {
    fn drop(&mut self) {
        self.0.second_indexes.fetch_sub(1, SeqCst);
    }
}

impl Limit {
    pub const fn new(bytes: usize) -> Limit {
        Limit {
            bytes: AtomicUsize::new(bytes),
            reserved: AtomicUsize::new(0),
            reserved_at_once: AtomicUsize::new(0),
            second_indexes: AtomicUsize::new(0),
        }
    }

    pub fn set(&self, bytes: usize) {
        self.bytes.store(bytes, SeqCst);
    }

    pub fn bytes(&self) -> usize {
        self.bytes.load(SeqCst)
    }

    /// Keeps memory free for work that cannot be rejected: `at_once` bytes for a single step, such as an expiry, or
    /// `gradually` for a second index of the engine. Each must be well below the limit.
    pub fn reserve(&self, at_once: usize, gradually: usize) {
        self.reserved_at_once.store(at_once, SeqCst);
        self.reserved.store(at_once.max(gradually), SeqCst);
    }

    /// The limit for data, caches and clients. It is lower than [`Limit::bytes`] if the last twentieth, in which
    /// writes are rejected, is less than the [reserve](Limit::reserve).
    pub fn working_limit(&self) -> usize {
        self.limit_without(&self.reserved)
    }

    /// The limit near which connections are closed and writes are rejected. A second index can use its reserve without
    /// that.
    pub fn closing_limit(&self) -> usize {
        match self.second_indexes.load(SeqCst) {
            0 => self.working_limit(),
            _ => self.limit_without(&self.reserved_at_once),
        }
    }

    /// Lets the process grow into the reserve for a second index, until the result is dropped.
    pub fn second_index(&self) -> SecondIndex<'_> {
        self.second_indexes.fetch_add(1, SeqCst);
        SecondIndex(self)
    }

    fn limit_without(&self, reserved: &AtomicUsize) -> usize {
        let limit = self.bytes();
        limit - reserved.load(SeqCst).saturating_sub(limit / 20)
    }
}

/// Returns the available memory: the lowest limit of the process's cgroup, its parent cgroups, and the machine.
pub fn installed(root: &Path) -> Option<u64> {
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

/// Returns the bytes that one short task may allocate now without a charge: up to 90 % of the limit, where connections
/// are closed, but at least a thirty-second of it.
pub fn spare() -> usize {
    spare_within(LIMIT.closing_limit())
}

/// Like [`spare`], including the memory that is reserved for deletions.
pub fn spare_for_deletion() -> usize {
    spare_within(LIMIT.bytes())
}

fn spare_within(limit: usize) -> usize {
    (limit / 10 * 9).saturating_sub(resident()).max(limit / 32)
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
    fn only_a_second_index_may_use_its_reserve() {
        let limit = Limit::new(1000);
        limit.reserve(100, 300);
        let limits = || (limit.working_limit(), limit.closing_limit());
        assert_eq!(limits(), (750, 750));
        let index = limit.second_index();
        assert_eq!(limits(), (750, 950));
        drop(index);
        assert_eq!(limits(), (750, 750));
    }
}
