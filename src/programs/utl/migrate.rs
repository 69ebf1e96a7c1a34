//! `migrate`: prepares a data directory for another etcd version. Here, this never changes any data.
//!
//! etcd's storage schema differs between versions. This server has one format for all versions, so only etcd's checks
//! remain: the target version must be supported, and reachable from the current one.

use clap::Args;
use kv_cmdline::{Failure, Voice, about};
use kv_snapshot_files::database::MemberTables;
use kv_state::cluster::Cluster;
use kv_text::go;
use serde_json::json;
use tracing::info;

use super::Globals;

/// The lowest version that etcd can migrate to.
const LOWEST: Version = Version { major: 3, minor: 5 };

/// Check a target version; the data needs no conversion
///
/// kv has one format for all versions. For a directory that etcd can open, use `kv utl export`.
#[derive(Debug, Args)]
#[command(override_usage = "migrate")]
pub(crate) struct Migrate {
    /// Check this data directory of a stopped member. Required
    #[arg(long, value_name = "DIR")]
    data_dir: String,

    /// Check for this version, as X.Y; 3.5 or later. Required
    #[arg(long, value_name = "VERSION")]
    target_version: String,

    /// Succeed even if the version cannot be reached
    #[arg(long)]
    force: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Version {
    major: u64,
    minor: u64,
}

impl Version {
    fn parse(text: &str) -> Option<Version> {
        let (major, minor) = text.split_once('.')?;
        Some(Version {
            major: major.parse().ok()?,
            minor: minor.parse().ok()?,
        })
    }

    /// Parses and validates `--target-version`.
    fn target(text: &str) -> Result<Version, Failure> {
        if text.matches('.').count() != 1 {
            return Err(Failure::args(format!(
                "wrong target version format, expected \"X.Y\", got {}",
                go::quote_text(text)
            )));
        }

        let target = Version::parse(text);
        let target = target.ok_or_else(|| {
            let wrong = text.split('.').find(|part| part.parse::<u64>().is_err());
            let wrong = wrong.unwrap_or_default();
            Failure::args(format!(
                "failed to parse target version: strconv.ParseInt: parsing {}: invalid syntax",
                go::quote_text(wrong)
            ))
        })?;

        if target < LOWEST {
            return Err(Failure::args(format!(
                "target version \"{}.{}\" not supported. Minimal \"3.5\"",
                target.major, target.minor
            )));
        }
        Ok(target)
    }
}

/// Returns the reason why a migration from `current` to `target` is impossible, if any.
fn obstacle(current: Version, target: Version) -> Option<String> {
    let newest = Version::parse(about::API_VERSION).unwrap_or(current);
    if target.major != current.major {
        return Some("changing major storage version is not supported".into());
    }
    let next = newest.minor + 1;
    (target > newest).then(|| format!("version \"{}.{next}.0\" is not supported", newest.major))
}

/// Returns the versions that etcd steps through from `current` to a different `target`.
fn steps(current: Version, target: Version) -> Vec<String> {
    let minors: Vec<u64> = if current < target {
        (current.minor + 1..=target.minor).collect()
    } else {
        (target.minor..current.minor).rev().collect()
    };
    let step = |minor: u64| format!("{}.{minor}.0", current.major);
    minors.into_iter().map(step).collect()
}

impl Migrate {
    pub(crate) fn run(self, globals: &Globals) -> Result<(), Failure> {
        let target = Version::target(&self.target_version)?;
        let member = MemberTables::of(&self.data_dir, globals.timeout)?;
        let cluster = Cluster::restore(&member.tables)?;
        let known = cluster.version().rsplit_once('.');
        let current = known.and_then(|(version, _)| Version::parse(version));
        let current = current.unwrap_or(target);

        match obstacle(current, target) {
            Some(reason) if !self.force => {
                return Err(format!("cannot create migration plan: {reason}").into());
            }
            Some(reason) => info!(
                error = reason,
                "no migration is possible: the data is unchanged"
            ),
            None if current == target => {
                let version = format!("{}.{}", current.major, current.minor);
                info!("storage-version" = version, "storage version up-to-date");
            }
            None if globals.voice == Voice::Own => {
                info!("no migration is needed: the data format is the same for all versions");
            }
            None => {
                for version in steps(current, target) {
                    info!("new-storage-version" = version, "updated storage version");
                }
            }
        }

        let json = json!({ "data_dir": self.data_dir, "changed": false });
        globals.reporter().json(json)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_checked_as_etcd_does() {
        let cases = [
            ("3.7", ""),
            ("3.5", ""),
            (
                "3",
                "wrong target version format, expected \"X.Y\", got \"3\"",
            ),
            (
                "3.6.0",
                "wrong target version format, expected \"X.Y\", got \"3.6.0\"",
            ),
            (
                "3.x",
                "failed to parse target version: strconv.ParseInt: parsing \"x\": invalid syntax",
            ),
            (
                "3.4",
                "target version \"3.4\" not supported. Minimal \"3.5\"",
            ),
            (
                "2.9",
                "target version \"2.9\" not supported. Minimal \"3.5\"",
            ),
        ];
        for (text, refused) in cases {
            let failure = Version::target(text).err();
            let message = failure
                .and_then(|failure| failure.message)
                .unwrap_or_default();
            assert_eq!(message, refused, "{text}");
        }
        let plans = [
            ("3.7", "3.7", ""),
            ("3.7", "3.5", ""),
            ("3.6", "3.7", ""),
            ("3.7", "3.8", "version \"3.8.0\" is not supported"),
            ("3.6", "3.9", "version \"3.8.0\" is not supported"),
            (
                "3.7",
                "4.0",
                "changing major storage version is not supported",
            ),
        ];
        for (current, target, reason) in plans {
            let [from, to] = [current, target].map(|text| Version::parse(text).unwrap());
            let found = obstacle(from, to).unwrap_or_default();
            assert_eq!(found, reason, "{current} to {target}");
        }
        let [old, new] = ["3.5", "3.7"].map(|text| Version::parse(text).unwrap());
        assert_eq!(steps(new, old), ["3.6.0", "3.5.0"]);
        assert_eq!(steps(old, new), ["3.6.0", "3.7.0"]);
    }
}
