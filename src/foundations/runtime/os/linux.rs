//! The Linux side: `/proc`, cgroups, and the system calls that only Linux has.
//!
//! `sysinfo` is not used here, because it ignores the cgroup limit `memory.high`.

use std::fs::{File, read_to_string};
use std::future::pending;
use std::num::NonZeroU64;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use rustix::fs::{Advice, AtFlags, CWD, StatxAttributes, StatxFlags, fadvise, statx};
use rustix::process::Pid;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::{Process, Usage};

// Memory

/// True if private pages read as zeros after `MADV_DONTNEED`.
pub const ZEROES_DISCARDED_PAGES: bool = true;

/// Turns off transparent huge pages. A huge page becomes resident as soon as any part of it is used, and zeroing the
/// unused parts took a sixth of the time of a put.
pub fn use_small_pages() {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(error = %error, "cannot turn off transparent huge pages; this process may use more memory");
    }
}

/// Returns the bytes of memory that the machine or the container has.
pub(crate) fn available_memory() -> Option<u64> {
    lowest_memory_limit(Path::new("/"))
}

/// Returns the lowest limit of the process's cgroup, its parent cgroups, and the machine.
fn lowest_memory_limit(root: &Path) -> Option<u64> {
    let read = |path: &Path| read_to_string(root.join(path)).unwrap_or_default();
    let mut limits = Vec::from_iter(size_field(&read("proc/meminfo".as_ref()), "MemTotal:"));

    for line in read("proc/self/cgroup".as_ref()).lines() {
        let (mount, files, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            // Above `memory.high`, the kernel slows a process down until it misses its heartbeats.
            [_, "", group] => ("sys/fs/cgroup", &["memory.max", "memory.high"][..], group),
            [_, names, group] if names.split(',').any(|name| name == "memory") => (
                "sys/fs/cgroup/memory",
                &["memory.limit_in_bytes"][..],
                group,
            ),
            _ => continue,
        };

        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            for file in files {
                let limit = read(&Path::new(mount).join(group).join(file));
                limits.extend(limit.trim().parse::<u64>());
            }
        }
    }

    limits.into_iter().min()
}

/// Returns the resident memory of this process in bytes.
pub(crate) fn resident_memory() -> Option<u64> {
    // `statm` would need the page size, and rustix crashes under valgrind when it reads that.
    size_field(&read_to_string("/proc/self/status").ok()?, "VmRSS:")
}

/// Reads a size from a file in `/proc`, and converts it from KiB to bytes.
fn size_field(text: &str, name: &str) -> Option<u64> {
    let kib = text.split_once(name)?.1.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? << 10)
}

// Processes and threads

pub(crate) fn usage() -> Option<Usage> {
    let uptime = read_to_string("/proc/uptime").ok()?;
    let uptime: f64 = uptime.split_whitespace().next()?.parse().ok()?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
    let boot_seconds = now.as_secs_f64() - uptime;

    let stat = read_to_string("/proc/self/stat").ok()?;
    let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
    Some(Usage {
        virtual_bytes: stat_field(&stat, 23)?,
        start_seconds: boot_seconds + stat_field(&stat, 22)? as f64 / ticks_per_second,
        threads: stat_field(&stat, 20),
    })
}

/// Lists the processes that have a parent.
pub fn processes() -> Vec<Process> {
    let read = |entry: fs::DirEntry| {
        let id = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let stat = read_to_string(entry.path().join("stat")).ok()?;
        let parent = Pid::from_raw(stat_field(&stat, 4)? as i32)?;
        Some(Process { id, parent })
    };

    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(read).collect()
}

/// Returns a field of `/proc/PID/stat` by its number in proc(5).
fn stat_field(stat: &str, number: usize) -> Option<i64> {
    // The second field is a name in parentheses, which may contain spaces.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    fields.nth(number - 3)?.parse().ok()
}

/// Returns a path that starts this program again. It stays valid if an upgrade replaces the file.
pub fn own_program() -> io::Result<PathBuf> {
    Ok("/proc/self/exe".into())
}

/// Locks a name for this machine, until the result is dropped or the process ends. Fails with `WouldBlock` if the name
/// is locked already.
pub fn lock_name(name: &str) -> io::Result<OwnedFd> {
    // Unlike a lock file, an abstract socket needs no writable directory, which a container may lack.
    match UnixListener::bind_addr(&abstract_socket(name)?) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            Err(io::ErrorKind::WouldBlock.into())
        }
        bound => bound.map(OwnedFd::from),
    }
}

/// Lowers the priority of the calling thread, if possible.
pub fn set_thread_niceness(niceness: i32) {
    rustix::process::setpriority_process(None, niceness).ok();
}

/// Asks the kernel to wake the calling thread on time. By default, it may extend each sleep by 50 µs.
pub fn sleep_precisely() {
    rustix::thread::set_current_timer_slack(NonZeroU64::new(1)).ok();
}

// Files

/// Hints that a part of a file will be read soon.
pub fn prefetch(file: &File, offset: u64, bytes: u64) {
    fadvise(file, offset, NonZeroU64::new(bytes), Advice::WillNeed).ok();
}

/// Hints that a file can be written to the disk now. This replaces no sync, but shortens the next one.
pub fn start_write_back(file: &File) {
    fadvise(file, 0, None, Advice::DontNeed).ok();
}

/// Returns true if a disk or another directory is mounted at `path`.
pub fn is_mount_point(path: &Path) -> bool {
    let found = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty());
    found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Notifications about mounts.
pub struct Mounts(io::Result<AsyncFd<File>>);

impl Mounts {
    pub fn watch() -> Mounts {
        // The kernel reports a priority event on this file whenever the mounts change.
        let file = File::open("/proc/self/mountinfo");
        #[expect(deprecated, reason = "sound, because the file owns its descriptor")]
        let events = file.and_then(|file| AsyncFd::with_interest(file, Interest::PRIORITY));
        Mounts(events)
    }

    /// Waits for the next change. Never returns if the system reports none, so the caller must also poll.
    pub async fn changed(&self) {
        if let Ok(events) = &self.0
            && let Ok(mut event) = events.ready(Interest::PRIORITY).await
        {
            return event.clear_ready();
        }
        pending().await
    }
}

// Sockets

/// Returns the address of a Unix socket that has no file.
pub(crate) fn abstract_socket(name: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}

/// Returns a path for the Unix socket `name` in the open directory `dir`. Such a path is limited to about 100 bytes,
/// which the real one may exceed.
pub fn socket_path(dir: &File, _dir_path: &Path, name: &str) -> io::Result<PathBuf> {
    Ok(format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()).into())
}

/// Limits the bytes that the kernel buffers for a TCP connection before it can send them.
pub fn limit_unsent_bytes(socket: &impl AsFd, bytes: u32) {
    // A sandbox may not support this option. The connection works without it.
    SockRef::from(socket).set_tcp_notsent_lowat(bytes).ok();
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
            lowest_memory_limit(root)
        };
        assert_eq!(write("proc/self/cgroup", "4:memory:/c\n0::/a/b\n"), None);
        assert_eq!(write("proc/meminfo", "MemTotal:   8 kB\n"), Some(8192));
        assert_eq!(write("sys/fs/cgroup/a/b/memory.max", "max\n"), Some(8192));
        assert_eq!(write("sys/fs/cgroup/a/memory.max", "5000\n"), Some(5000));
        assert_eq!(write("sys/fs/cgroup/a/b/memory.high", "4500\n"), Some(4500));
        // In a container, the root of the cgroup mount is the container's own cgroup.
        let version_1 = "sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(write(version_1, "4000\n"), Some(4000));
    }
}
