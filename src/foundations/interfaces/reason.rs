//! An error message together with its cause. The command line chooses its advice by the cause, never by the text.

use std::{fmt, io};

use crate::{Fault, os_text};

/// A cause in the flags, the files or the machine, for which `commands/cmdline/advice.rs` has advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalCause {
    AddressInUse,
    UrlScheme,
    NoAdvertisedUrl,
    Removed,
    NoMemberList,
    MemberCount,
    DirectoryInUse,
    OtherMember,
    Damaged,
    NameNotListed,
    DiskFull,
    NoAccess,
    DirectoryNotEmpty,
}

impl LocalCause {
    /// Classifies an error of the operating system, or a [`Fault`] that a reader has passed on.
    pub fn of(error: &io::Error) -> Option<LocalCause> {
        match error.kind() {
            io::ErrorKind::AddrInUse => Some(LocalCause::AddressInUse),
            io::ErrorKind::StorageFull => Some(LocalCause::DiskFull),
            io::ErrorKind::PermissionDenied => Some(LocalCause::NoAccess),
            _ => error.get_ref()?.downcast_ref::<Fault>()?.cause(),
        }
    }
}

/// Why something has failed. Add text with [`Reason::map`] or [`Reason::context`].
///
/// This type does not implement `Display`, so `format!` cannot drop the cause by accident. Read `text` only where the
/// error ends, as in a log line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reason {
    pub text: String,
    pub cause: Option<LocalCause>,
}

/// Formats a [`Reason`] that has no cause.
#[macro_export]
macro_rules! reason {
    ($($format:tt)*) => { $crate::Reason::from(format!($($format)*)) };
}

impl Reason {
    pub fn new(cause: impl Into<Option<LocalCause>>, text: impl Into<String>) -> Reason {
        let text = text.into();
        let cause = cause.into();
        Reason { text, cause }
    }

    /// Describes an error of the operating system as Go does.
    pub fn os(error: &io::Error) -> Reason {
        Reason::new(LocalCause::of(error), os_text(error))
    }

    /// Describes an error from opening `path` as Go does.
    pub fn open(path: impl fmt::Display, error: &io::Error) -> Reason {
        Reason::os(error).context(format!("open {path}"))
    }

    /// Rewrites the text, and keeps the cause.
    pub fn map(self, rewrite: impl FnOnce(String) -> String) -> Reason {
        Reason::new(self.cause, rewrite(self.text))
    }

    /// Puts `context` and a colon before the text.
    pub fn context(self, context: impl fmt::Display) -> Reason {
        self.map(|text| format!("{context}: {text}"))
    }
}

/// Implements `From` for a type, with one conversion in each row.
#[macro_export]
macro_rules! conversions {
    ($target:ty: $(|$value:ident: $source:ty| $body:expr,)*) => {
        $(impl From<$source> for $target {
            fn from($value: $source) -> $target {
                $body
            }
        })*
    };
}

conversions! {
    Reason:
    |text: String| Reason::new(None, text),
    |text: &str| Reason::new(None, text),
    |error: io::Error| Reason::new(LocalCause::of(&error), error.to_string()),
    |fault: Fault| Reason::new(fault.cause(), fault.to_string()),
}

/// Lets a function that connects pass on an invalid URL or TLS file. [`LocalCause::of`] finds the cause again.
impl From<Reason> for io::Error {
    fn from(reason: Reason) -> io::Error {
        io::Error::other(Fault::Misconfigured(reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_survives_an_io_error() {
        let reason = Reason::new(LocalCause::UrlScheme, "invalid URL");
        assert_eq!(Reason::from(io::Error::from(reason.clone())), reason);
    }

    #[test]
    fn cause_survives_added_text_and_faults() {
        let full = Fault::io("write", "/a", io::Error::from_raw_os_error(28));
        let import = Fault::CannotImport(Reason::from(full).context("import"));
        let text = "import: cannot write /a: no space left on device";
        assert_eq!(
            Reason::os(&io::Error::other(import)),
            Reason::new(LocalCause::DiskFull, text)
        );
        assert_eq!(Reason::from(text).cause, None);
    }
}
