//! Faults: errors that stop a member, or a command that works on its files.

use std::path::PathBuf;

/// An error after which this member cannot continue. The code that receives it prints it and stops the process.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// An I/O operation failed.
    #[error("cannot {action} {}: {}", path.display(), os_text(source))]
    Io {
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// Stored data is corrupt.
    #[error("damaged data in {place}: {reason}")]
    Damaged { place: String, reason: String },
    /// This member has lost what it acknowledged: its data was replaced by an older copy.
    #[error("{0}")]
    Outdated(String),
    /// Another process holds the resource, and may release it soon.
    #[error("{0}")]
    InUse(String),
    /// The flags are invalid, or do not match the files, the machine or the cluster. The operator must change them.
    #[error("{0}")]
    Misconfigured(String),
    /// The data has a format that this version of kv cannot read.
    #[error("{0}")]
    Unsupported(String),
    /// The log, the storage engine or a task has stopped, usually after another fault.
    #[error("{0}")]
    Stopped(String),
}

/// Returns the text of an OS error as Go prints it: lower-case first letter, no error number.
pub fn os_text(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut letters = text.chars();
    letters
        .next()
        .map_or_else(String::new, |first| first.to_lowercase().to_string())
        + letters.as_str()
}

impl Fault {
    /// Returns true if this member must recover its data from the other members.
    pub fn is_damage(&self) -> bool {
        matches!(self, Fault::Damaged { .. } | Fault::Outdated(_))
    }

    /// Returns true if a disk or a disk quota is full.
    pub fn is_full(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Fault::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }

    pub fn io(action: &'static str, path: impl Into<PathBuf>, source: std::io::Error) -> Fault {
        Fault::Io {
            action,
            path: path.into(),
            source,
        }
    }

    pub fn damaged(place: impl Into<String>, reason: impl Into<String>) -> Fault {
        Fault::Damaged {
            place: place.into(),
            reason: reason.into(),
        }
    }

    /// Copies the fault for another caller. `Fault` is not `Clone` because `io::Error` is not.
    pub fn duplicate(&self) -> Fault {
        match self {
            Fault::Io {
                action,
                path,
                source,
            } => Fault::io(
                action,
                path,
                std::io::Error::new(source.kind(), source.to_string()),
            ),
            Fault::Damaged { place, reason } => Fault::damaged(place, reason),
            Fault::Outdated(reason) => Fault::Outdated(reason.clone()),
            Fault::InUse(reason) => Fault::InUse(reason.clone()),
            Fault::Misconfigured(reason) => Fault::Misconfigured(reason.clone()),
            Fault::Unsupported(reason) => Fault::Unsupported(reason.clone()),
            Fault::Stopped(reason) => Fault::Stopped(reason.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn os_errors_are_formatted_as_in_go() {
        let error = std::io::Error::from_raw_os_error(98);
        assert_eq!(os_text(&error), "address already in use");
        let fault = Fault::io("create", "/a", std::io::Error::from_raw_os_error(20));
        assert_eq!(fault.to_string(), "cannot create /a: not a directory");
    }
}
