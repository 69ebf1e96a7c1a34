//! The calls that differ between operating systems. All other code uses calls that Linux and macOS share.
//!
//! `linux.rs` and `portable.rs` have the same items, and `linux.rs` documents them. Other systems get the portable side.
//! The feature `portable` selects it on Linux too, so that the tests can run it there.

#[cfg_attr(all(target_os = "linux", not(feature = "portable")), path = "linux.rs")]
#[cfg_attr(
    any(not(target_os = "linux"), feature = "portable"),
    path = "portable.rs"
)]
mod side;
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
mod static_glibc;

use rustix::process::Pid;

pub use self::side::*;

/// What the system reports about this process.
pub(crate) struct Usage {
    pub(crate) virtual_bytes: i64,
    /// The start of the process, in seconds since 1970.
    pub(crate) start_seconds: f64,
    pub(crate) threads: Option<i64>,
}

/// A process on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    pub id: Pid,
    pub parent: Pid,
}

/// Returns the name of this machine.
pub fn host_name() -> String {
    let name = nix::unistd::gethostname().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::path::Path;

    use rustix::process::{getpid, getppid};

    use super::*;

    #[test]
    fn the_process_can_be_measured() {
        let resident = resident_memory().expect("a size");
        assert!(resident > 1 << 16 && resident < available_memory().expect("a size"));

        let usage = usage().expect("this process");
        assert!(usage.virtual_bytes as u64 >= resident);
        assert!(usage.start_seconds > 1.5e9 && usage.threads != Some(0));
    }

    #[test]
    fn this_process_is_listed_with_its_parent() {
        let own = Process {
            id: getpid(),
            parent: getppid().expect("a parent"),
        };
        assert!(processes().contains(&own));
    }

    #[test]
    fn a_name_has_one_holder_at_a_time() {
        let name = format!("kv-test-{}", std::process::id());
        let held = lock_name(&name).expect("a free name");
        assert_eq!(lock_name(&name).unwrap_err().kind(), ErrorKind::WouldBlock);

        drop(held);
        lock_name(&name).expect("a released name");
    }

    #[test]
    fn a_mount_point_differs_from_a_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        assert!(!is_mount_point(dir.path()));
        assert!(is_mount_point(Path::new("/dev")));
    }
}
