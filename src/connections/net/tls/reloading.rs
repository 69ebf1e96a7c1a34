//! A value that is loaded from files, and reloaded when they change.
//!
//! There is no file watcher: each access compares the files' timestamps and sizes. While a file is unreadable or does
//! not match the others, as in the middle of a certificate rotation, the last valid value is used.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, fs};

use arc_swap::ArcSwap;
use kv_interfaces::Reason;
use kv_runtime::telemetry::raw;
use parking_lot::Mutex;
use tracing::warn;

/// File timestamps are coarse, so a second write within this time may leave them unchanged. A file that is younger than
/// this is therefore reloaded on every access.
pub(super) const SETTLED_AFTER: Duration = Duration::from_millis(100);

pub(crate) struct Reloading<T> {
    paths: Vec<String>,
    load: Box<dyn Fn() -> Result<T, Reason> + Send + Sync>,
    /// The last valid value.
    value: ArcSwap<T>,
    /// Held during a reload, so that only one caller reads the files.
    cached: Mutex<Cached>,
}

struct Cached {
    /// The files' metadata at the last attempt to load them. `None` if that has failed, or if a later change might
    /// leave the metadata the same.
    stamps: Option<Vec<Stamp>>,
    /// The error that was logged last.
    logged_error: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Stamp {
    file: (u64, u64, u64),
    modified: (i64, i64),
    changed: (i64, i64),
}

impl<T> Reloading<T> {
    /// Loads the first value, or fails. Empty paths are ignored.
    pub(crate) fn new(
        paths: impl IntoIterator<Item = String>,
        load: impl Fn() -> Result<T, Reason> + Send + Sync + 'static,
    ) -> Result<Reloading<T>, Reason> {
        let paths: Vec<String> = paths.into_iter().filter(|path| !path.is_empty()).collect();
        let stamps = stamps(&paths);
        let cached = Mutex::new(Cached {
            stamps,
            logged_error: String::new(),
        });

        Ok(Reloading {
            paths,
            value: ArcSwap::from_pointee(load()?),
            load: Box::new(load),
            cached,
        })
    }

    /// The most recently loaded value, without checking the files. Never waits for a disk.
    pub(crate) fn last(&self) -> Arc<T> {
        self.value.load_full()
    }

    /// Reloads the value if the files have changed, or if it `is_outdated`. Returns the last valid value.
    pub(crate) fn get(&self, is_outdated: impl Fn(&T) -> bool) -> Arc<T> {
        let mut cached = self.cached.lock();
        // Get the files' timestamps and sizes before their contents, so that a change during the reload causes another
        // reload.
        let stamps = stamps(&self.paths);
        let is_unchanged = stamps.is_some() && stamps == cached.stamps;
        if is_unchanged && !is_outdated(&self.last()) {
            return self.last();
        }

        let loaded = (self.load)();
        // Try again after a failure, which may be a lack of file descriptors.
        cached.stamps = stamps.filter(|_| loaded.is_ok());

        match loaded {
            Ok(value) => {
                self.value.store(Arc::new(value));
                cached.logged_error.clear();
            }
            Err(Reason { text: reason, .. }) if reason != cached.logged_error => {
                warn!(
                    files = ?raw(self.paths.clone()),
                    error = reason,
                    "cannot load the changed TLS files; using their previous contents until the files are valid"
                );
                cached.logged_error = reason;
            }
            Err(_) => {}
        }

        self.last()
    }
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reloading").field(&self.paths).finish()
    }
}

/// The files' metadata; `None` if a file is missing or was changed within [`SETTLED_AFTER`].
fn stamps(paths: &[String]) -> Option<Vec<Stamp>> {
    paths.iter().map(|path| stamp(path)).collect()
}

fn stamp(path: &str) -> Option<Stamp> {
    let file = fs::metadata(path).ok()?;
    let changed = (file.ctime(), file.ctime_nsec());
    let since = Duration::new(changed.0.try_into().ok()?, changed.1.try_into().ok()?);
    let age = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH + since);
    // The time of a file is in the future if the clock was set back.
    let age = age.unwrap_or_else(|ahead| ahead.duration());
    (age > SETTLED_AFTER).then_some(Stamp {
        file: (file.dev(), file.ino(), file.size()),
        modified: (file.mtime(), file.mtime_nsec()),
        changed,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use kv_runtime::testing::wait::block_until;

    use super::*;

    #[test]
    fn changed_file_is_reloaded_and_an_invalid_one_is_ignored() {
        let temporary = tempfile::tempdir().expect("a directory");
        let path = temporary.path().join("number");
        let path = path.to_string_lossy().into_owned();
        let reads = Arc::new(AtomicUsize::new(0));
        let load = {
            let (path, reads) = (path.clone(), reads.clone());
            move || {
                reads.fetch_add(1, Ordering::Relaxed);
                let text = fs::read_to_string(&path).map_err(|error| error.to_string())?;
                text.parse::<u32>()
                    .map_err(|error| error.to_string().into())
            }
        };
        assert!(Reloading::new([path.clone()], load.clone()).is_err());
        fs::write(&path, "1").expect("a file");
        let reloading = Reloading::new([path.clone(), String::new()], load).expect("a number");
        for (text, value) in [("2", 2), ("x", 2), ("3", 3)] {
            fs::write(&path, text).expect("a file");
            assert_eq!(*reloading.get(|_| false), value, "{text}");
        }
        fs::remove_file(&path).expect("a file");
        assert_eq!(*reloading.get(|_| false), 3);
        fs::write(&path, "4").expect("a file");
        block_until("the file has a stamp", || stamp(&path).is_some());
        assert_eq!(*reloading.get(|_| false), 4);
        let before = reads.load(Ordering::Relaxed);
        assert_eq!(*reloading.get(|_| false), 4);
        assert_eq!(reads.load(Ordering::Relaxed), before);
    }
}
