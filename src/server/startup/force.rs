//! `--force-new-cluster` acts once, although it stays in a unit or a file.
//!
//! Assume that an operator recovers A with the flag, adds B and C, and forgets the flag. After a power cut, A boots
//! first. If the flag acted again, A would remove B and C, and they would continue as a second cluster.
//!
//! So a start with the flag leaves a file in the member's directory, and the flag is ignored while that file exists. A
//! start without the flag deletes the file, so the flag works again in a later recovery. `--recover` and a restore of
//! several members leave the file too, because a forgotten flag would remove the members that they have added.

use std::path::Path;

use kv_base::Fault;
use kv_raft::FORCED;
use kv_storage::disk::{self, Disk, RealDisk};
use tracing::warn;

use super::recover;
use crate::config::Config;

/// The texts of the file: the flags of the last start.
const FORCE: &str = "--force-new-cluster\n";
const FORCE_AND_RAISE: &str = "--force-new-cluster --raise-revision\n";

fn last_start(config: &Config) -> Result<Option<String>, Fault> {
    disk::read_text(&RealDisk, &config.data_dir.join("member").join(FORCED))
}

/// Turns off the flags that the last start had too, and logs that they are still set.
pub(super) fn ignore_if_repeated(config: &mut Config) {
    if !config.force_new_cluster {
        return;
    }

    // Ignore an I/O error here: it is reported when the directory is opened.
    let Ok(Some(last)) = last_start(config) else {
        return warn!(
            "--force-new-cluster acts only at this start; remove it from the unit or the configuration file"
        );
    };
    config.force_new_cluster = false;
    config.raise_revision &= last != FORCE_AND_RAISE;
    warn!(
        "--force-new-cluster is still set, and removes no member, because it acts only once; remove it from the \
         unit or the configuration file. If the quorum is lost again, run this once:  {}",
        recover::command()
    );
}

/// Saves that a recovery has done the work of both flags, which may be waiting in the member's unit.
pub(super) fn save_recovery(data_dir: &Path) -> Result<(), Fault> {
    disk::replace_text(&RealDisk, &data_dir.join("member"), FORCED, FORCE_AND_RAISE)
}

/// Saves whether this start had the flag. Call it after the flag has acted, and before a member can join.
pub(super) fn save(config: &Config) -> Result<(), Fault> {
    let typed = &config.flags;
    let flags = match (typed.force_new_cluster, typed.raise_revision) {
        (false, _) => None,
        (true, false) => Some(FORCE),
        (true, true) => Some(FORCE_AND_RAISE),
    };
    if last_start(config)?.as_deref() == flags {
        return Ok(());
    }

    let member = config.data_dir.join("member");
    match flags {
        Some(flags) => disk::replace_text(&RealDisk, &member, FORCED, flags),
        None => {
            RealDisk.remove(&member.join(FORCED))?;
            RealDisk.sync_dir(&member)
        }
    }
}
