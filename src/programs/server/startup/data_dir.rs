//! Watches the data directory before it is opened.

use std::time::{Duration, Instant};

use kv_interfaces::Fault;
use kv_runtime::blocking::blocking;
use kv_runtime::telemetry;
use kv_storage::disk;
use kv_storage::disk::RealDisk;
use tracing::{info, warn};

use crate::config::Config;

/// How often startup tries again to lock a data directory that another process has locked, or reads an empty one.
const LOCK_RETRY: Duration = Duration::from_millis(100);
/// The interval between warnings while another process has locked the data directory.
const LOCK_WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Waits without a timeout while another process has locked the data directory, as etcd does. A new process can thus be
/// started before the old one has exited.
pub(super) async fn wait_for_directory(config: &Config) {
    let member = config.data_dir.join("member");
    let mut last_warning: Option<Instant> = None;
    // Ignore all errors except a held lock: they are reported when the directory is opened.
    while let Err(Fault::InUse(_)) = disk::lock_dir(&member) {
        if last_warning.is_none_or(|last_warning| last_warning.elapsed() >= LOCK_WARN_INTERVAL) {
            last_warning = Some(Instant::now());
            warn!(
                path = %member.display(),
                "the data directory is in use by another process; waiting until that process stops"
            );
        }
        tokio::time::sleep(LOCK_RETRY).await;
    }
}

/// Returns true if the member has no files. An I/O error is reported when the directory is opened.
pub(super) async fn is_blank(config: &Config) -> bool {
    let data = config.data_dir.clone();
    let wal = config.wal_dir.clone();
    blocking(move || kv_raft::is_blank(&RealDisk, &data, wal.as_deref()).unwrap_or(false)).await
}

pub(super) async fn until_data_appears(config: &Config) {
    while is_blank(config).await {
        tokio::time::sleep(LOCK_RETRY).await;
    }
}

/// Logs the data directory if it is the default or empty. Returns true if it is initialized.
pub(super) fn announce_data_dir(config: &Config) -> bool {
    let dir = config.data_dir.display().to_string();
    // At a terminal, the startup message already shows the data directory.
    if config.flags.data_dir.is_empty() && !telemetry::is_plain() {
        warn!("data-dir" = dir, "'data-dir' was empty; using default");
    }

    // Ignore I/O errors here: they are reported when the directory is opened.
    let initialized = config.data_dir.join("member").is_dir();
    if !initialized {
        info!(
            "data-dir" = dir,
            "dir-type" = "empty",
            "Initialize and start etcd server"
        );
    }
    initialized
}
