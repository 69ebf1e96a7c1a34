//! Remembers the initial members of a cluster if they come from discovery and not from flags.
//!
//! Discovery returns the list of founders only once. A founder that stops after creating its log, but before the first
//! entry, must restart with the same list, and the discovery service may be gone by then. So the list is saved before
//! the log is created. It is used only while the log is empty.

use kv_base::tables;
use kv_storage::disk;
use kv_storage::disk::Disk;

use super::data_dir::DataDir;
use super::initial::{Initial, InitialCluster};

/// The name of the file with the initial members, in the member's directory.
const NAME: &str = "founders";

/// Returns the initial configuration to use. A configuration from discovery is saved if there is no log yet. If there
/// is a log, the saved configuration is loaded.
pub(crate) fn load_or_save(
    disk: &dyn Disk,
    dir: &DataDir,
    initial: &Initial,
) -> tables::Result<Initial> {
    if !initial.is_found {
        return Ok(initial.clone());
    }
    if !dir.has_log {
        let text = serde_json::json!([initial.cluster.text(), initial.token]).to_string();
        disk::replace_text(disk, &dir.member, NAME, &text)?;
        return Ok(initial.clone());
    }
    // If the file with the initial members is missing or invalid, use the `--initial-*` flags unchanged. They matter
    // only if the log is empty, and are then rejected.
    let text = disk::read_text(disk, &dir.member.join(NAME)).unwrap_or_default();
    let noted = text.and_then(|text| serde_json::from_str::<(String, String)>(&text).ok());
    Ok(match noted {
        Some((cluster, token)) => Initial {
            cluster: InitialCluster::parse(&cluster),
            token,
            ..initial.clone()
        },
        None => initial.clone(),
    })
}
