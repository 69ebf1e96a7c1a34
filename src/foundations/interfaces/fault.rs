//! Faults: errors that stop a member, or a command that works on a member's files.
//!
//! The kind of a fault says what must happen next. A member handles some cases itself (`programs/server/startup/repair.rs`): it repairs
//! [`Fault::Damaged`] and [`Fault::Outdated`], and restarts after [`Fault::Io`] on a full disk.
//! It also waits for a data directory that is [`Fault::InUse`]. All other faults end the process, and the operator must act.

use std::path::PathBuf;
use std::sync::Arc;

use crate::{LocalCause, Reason};

/// An error after which a member or a command cannot continue. The text names the cause and, if known, the fix.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Fault {
    /// A file operation failed. The operator frees disk space, corrects the permissions or replaces the disk.
    #[error("cannot {action} {}: {}", path.display(), os_text(source))]
    Io {
        action: &'static str,
        path: PathBuf,
        source: Arc<std::io::Error>,
    },
    /// Stored data is corrupt. The member gets new data from the other members. If there are none, the operator
    /// restores a snapshot.
    #[error("damaged data in {place}: {reason}")]
    Damaged { place: String, reason: String },
    /// This member has lost acknowledged writes, because its data was replaced by an older copy. It gets new data from
    /// the other members.
    #[error("{0}")]
    Outdated(String),
    /// Another process has locked the files. The operator waits for that process, or stops it.
    #[error("{}", .0.text)]
    InUse(Reason),
    /// A flag is invalid, or contradicts another flag, the stored data or the running cluster. The operator changes the
    /// flag.
    #[error("{}", .0.text)]
    Misconfigured(Reason),
    /// A directory lacks the expected files, or has files that do not belong there. The operator mounts the disk, puts
    /// the right files back, or chooses another directory. There is no automatic repair: the files may be the only copy.
    #[error("{0}")]
    WrongFiles(String),
    /// The data has a format that this version of kv cannot read. The operator runs the version that wrote it.
    #[error("{0}")]
    Unsupported(String),
    /// Two copies of the data contradict each other, or both run as the same member. The operator chooses the copy to
    /// keep, because each may have writes that the other lacks.
    #[error("{0}")]
    Diverged(String),
    /// The other members or the discovery service are unreachable, or do not admit this member. The operator restores
    /// the quorum or adds the member, and starts it again.
    #[error("{}", .0.text)]
    CannotJoin(Reason),
    /// The import of etcd's data directory failed, and etcd's files are unchanged. The operator removes the cause and
    /// starts kv again, or continues with etcd.
    #[error("{}", .0.text)]
    CannotImport(Reason),
    /// The machine cannot provide an address, file descriptors or the disk space for an import. The operator frees the
    /// resource, or raises its limit.
    #[error("{}", .0.text)]
    NoResource(Reason),
    /// The log, the tables or a task has stopped, usually after another fault. The operator looks for that
    /// fault in the server's log, and restarts the member.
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

    pub(crate) fn cause(&self) -> Option<LocalCause> {
        use Fault::*;
        match self {
            Io { source, .. } => LocalCause::of(source),
            Damaged { .. } => Some(LocalCause::Damaged),
            InUse(reason) | Misconfigured(reason) | NoResource(reason) => reason.cause,
            CannotJoin(reason) | CannotImport(reason) => reason.cause,
            Outdated(_) | WrongFiles(_) | Unsupported(_) | Diverged(_) | Stopped(_) => None,
        }
    }

    pub fn io(action: &'static str, path: impl Into<PathBuf>, source: std::io::Error) -> Fault {
        Fault::Io {
            action,
            path: path.into(),
            source: Arc::new(source),
        }
    }

    pub fn damaged(place: impl Into<String>, reason: impl Into<String>) -> Fault {
        Fault::Damaged {
            place: place.into(),
            reason: reason.into(),
        }
    }

    pub fn no_resource(error: std::io::Error) -> Fault {
        Fault::NoResource(error.into())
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

    #[test]
    fn only_damaged_and_outdated_data_is_repaired() {
        assert!(Fault::damaged("db", "wrong checksum").is_damage());
        assert!(Fault::Outdated(String::new()).is_damage());
        let others = [
            Fault::InUse("".into()),
            Fault::Misconfigured("".into()),
            Fault::WrongFiles("".into()),
            Fault::Unsupported("".into()),
            Fault::Diverged("".into()),
            Fault::CannotJoin("".into()),
            Fault::CannotImport("".into()),
            Fault::NoResource("".into()),
            Fault::Stopped("".into()),
        ];
        for fault in others {
            assert!(!fault.is_damage() && !fault.is_full(), "{fault:?}");
        }
    }
}
