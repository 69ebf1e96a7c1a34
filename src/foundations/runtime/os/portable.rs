//! The portable side, for macOS. `linux.rs` documents the items.
//!
//! The empty functions are hints that only affect speed.

use std::fs::{File, OpenOptions};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use rustix::process::Pid;
use socket2::SockRef;
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

use super::{Process, Usage};

// Memory

pub const ZEROES_DISCARDED_PAGES: bool = false;

pub fn use_small_pages() {}

pub(crate) fn available_memory() -> Option<u64> {
    let mut system = System::new().ok()?;
    system.refresh_memory();
    Some(system.total_memory()).filter(|bytes| *bytes > 0)
}

#[cfg(not(target_os = "macos"))]
pub(crate) fn resident_memory() -> Option<u64> {
    read_own_process(sysinfo::Process::memory)
}

/// Returns the footprint, which sysinfo lacks. The resident size of macOS includes pages that the allocator has
/// released, so a member that was full once would stay full.
#[cfg(target_os = "macos")]
#[expect(unsafe_code, reason = "the C function has no wrapper")]
pub(crate) fn resident_memory() -> Option<u64> {
    // SAFETY: zeros are a valid `rusage_info_v2`, and the kernel writes one such structure for `RUSAGE_INFO_V2`.
    unsafe {
        let mut usage: libc::rusage_info_v2 = std::mem::zeroed();
        let code = libc::proc_pid_rusage(
            libc::getpid(),
            libc::RUSAGE_INFO_V2,
            (&raw mut usage).cast(),
        );
        (code == 0).then_some(usage.ri_phys_footprint)
    }
}

// Processes and threads

pub(crate) fn usage() -> Option<Usage> {
    read_own_process(|process| Usage {
        virtual_bytes: process.virtual_memory() as i64,
        start_seconds: process.start_time() as f64,
        threads: None,
    })
}

pub fn processes() -> Vec<Process> {
    let convert = |id: sysinfo::Pid| Pid::from_raw(id.as_u32() as i32);
    let read = |process: &sysinfo::Process| {
        let id = convert(process.pid())?;
        let parent = convert(process.parent()?)?;
        Some(Process { id, parent })
    };

    let system = read_processes(ProcessesToUpdate::All);
    let all = system.iter().flat_map(|system| system.processes().values());
    all.filter_map(read).collect()
}

fn read_own_process<T>(read: impl FnOnce(&sysinfo::Process) -> T) -> Option<T> {
    let id = sysinfo::Pid::from_u32(std::process::id());
    let system = read_processes(ProcessesToUpdate::Some(&[id]))?;
    system.process(id).map(read)
}

fn read_processes(selection: ProcessesToUpdate<'_>) -> Option<System> {
    let fields = ProcessRefreshKind::nothing().without_tasks().with_memory();
    let mut system = System::new().ok()?;
    system.refresh_processes_specifics(selection, false, fields);
    Some(system)
}

/// After an upgrade, this path starts the new version.
pub fn own_program() -> io::Result<PathBuf> {
    env::current_exe()
}

/// The empty file remains. If it were removed, two processes could lock different files of the same name.
pub fn lock_name(name: &str) -> io::Result<OwnedFd> {
    let path = env::temp_dir().join(format!("{name}.lock"));
    let file = OpenOptions::new().append(true).create(true).open(path)?;
    file.try_lock()?;
    Ok(file.into())
}

/// `setpriority` would affect the whole process.
pub fn set_thread_niceness(_niceness: i32) {}

pub fn sleep_precisely() {}

// Files

pub fn prefetch(_file: &File, _offset: u64, _bytes: u64) {}

pub fn start_write_back(_file: &File) {}

/// Without bind mounts, each mount has its own device number.
pub fn is_mount_point(path: &Path) -> bool {
    let parent = path.parent().unwrap_or(path);
    match (fs::symlink_metadata(path), fs::metadata(parent)) {
        (Ok(own), Ok(parent)) => own.dev() != parent.dev(),
        _ => false,
    }
}

pub struct Mounts;

impl Mounts {
    pub fn watch() -> Mounts {
        Mounts
    }

    pub async fn changed(&self) {
        std::future::pending().await
    }
}

// Sockets

pub(crate) fn abstract_socket(name: &str) -> io::Result<SocketAddr> {
    let text = format!(
        "@{name} is an abstract socket, which only Linux has; use the path of a socket file"
    );
    Err(io::Error::new(io::ErrorKind::Unsupported, text))
}

pub fn socket_path(_dir: &File, dir_path: &Path, name: &str) -> io::Result<PathBuf> {
    let path = dir_path.join(name);
    if SocketAddr::from_pathname(&path).is_err() {
        let text = format!(
            "{} is too long for a Unix socket; use a shorter or a relative path",
            path.display()
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
    }
    Ok(path)
}

/// This also limits the bytes in flight, so a distant client reads more slowly.
pub fn limit_unsent_bytes(socket: &impl AsFd, bytes: u32) {
    let socket = SockRef::from(socket);
    socket.set_send_buffer_size(bytes as usize).ok();
}
