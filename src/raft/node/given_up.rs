//! Records that this member's cluster was given up: another member was restarted with `--force-new-cluster`.
//!
//! Former members that return with their old data could form a majority, and clients would get different responses from
//! two clusters. So such a member writes a marker file, and takes no part in elections while the file exists, even
//! after a restart. A message from a leader removes the file, because it shows that the old cluster still works.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kv_base::tables;
use kv_storage::disk;
use kv_storage::disk::{Disk, remove_if_there};
use tracing::warn;

/// This file exists in the member directory if the cluster was given up.
const NAME: &str = "given-up";

pub(crate) struct GivenUp {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    is_set: AtomicBool,
}

impl GivenUp {
    pub(crate) fn read(disk: Arc<dyn Disk>, dir: PathBuf) -> tables::Result<GivenUp> {
        let is_set = disk::read_text(&*disk, &dir.join(NAME))?.is_some();
        Ok(GivenUp {
            disk,
            dir,
            is_set: AtomicBool::new(is_set),
        })
    }

    pub(crate) fn file(&self) -> PathBuf {
        self.dir.join(NAME)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, is_set: bool) {
        self.is_set.store(is_set, Ordering::Relaxed);
        let saved = if is_set {
            disk::replace_text(&*self.disk, &self.dir, NAME, "")
        } else {
            remove_if_there(&*self.disk, &self.file()).and_then(|()| self.disk.sync_dir(&self.dir))
        };
        if let Err(error) = saved {
            warn!(error = %error, "cannot save whether the cluster was given up with --force-new-cluster");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use kv_storage::testing::sim_disk::SimDisk;

    use super::*;

    #[test]
    fn removed_file_does_not_come_back_after_a_power_cut() {
        let (disk, dir) = (SimDisk::new(1), Path::new("/d"));
        disk.create_dir(dir).expect("a directory");
        let read = |disk| GivenUp::read(Arc::new(disk), dir.into()).expect("readable");
        let given_up = read(disk.clone());
        for is_set in [true, false] {
            given_up.set(is_set);
            for seed in 0..20 {
                assert_eq!(read(disk.after_power_cut(seed)).is_set(), is_set);
            }
        }
    }
}
