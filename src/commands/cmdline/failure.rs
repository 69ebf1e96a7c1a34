//! The result of a failed command: an exit code that scripts rely on, and an error message.

use std::{fmt, io};

use kv_client::{Cause, history};
use kv_interfaces::{Fault, Reason, conversions};

use crate::diagnostics::Diagnostics;
use crate::parse::FlagError;
use crate::suggestion;

/// The exit codes of etcdctl.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Error,
    /// The client could not be created.
    BadConnection,
    InvalidInput,
    /// An unsupported option value or output format.
    BadFeature,
    Interrupted,
    /// The command has cleaned up after a signal, and now ends by that signal.
    Signal,
    BadArgs,
    /// A running member holds the files. etcdutl panics in this case, so the code is 2.
    InUse,
    /// The exit code of a child process.
    Child(u8),
}

impl Exit {
    pub fn code(self) -> u8 {
        match self {
            Exit::Error => 1,
            Exit::BadConnection => 2,
            Exit::InvalidInput => 3,
            Exit::BadFeature => 4,
            Exit::Interrupted | Exit::Signal => 5,
            Exit::BadArgs => 128,
            Exit::InUse => 2,
            Exit::Child(code) => code,
        }
    }
}

/// The exit code and error output of a failed command.
///
/// Like [`Reason`], this type does not implement `Display`. Add text with [`Failure::map`] or [`Failure::context`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub exit: Exit,
    /// Printed after `Error: `. `None` if the error has already been printed.
    pub message: Option<String>,
    /// Printed unchanged after the error line, under every name. It suggests no command for a cluster.
    pub usage: String,
    /// What to do about this particular error. Only `kv` prints it.
    pub hint: String,
    /// Diagnostics about the cause.
    pub diagnostics: Box<Diagnostics>,
    /// The flags with which the suggested commands address the cluster of the failed command.
    pub connection_flags: String,
    /// Selects the advice and the diagnostics.
    pub cause: Option<Cause>,
}

impl Failure {
    pub fn new(exit: Exit, error: impl Into<Failure>) -> Failure {
        Failure {
            exit,
            ..error.into()
        }
    }

    pub fn caused(cause: Option<Cause>, message: impl fmt::Display) -> Failure {
        Failure {
            message: Some(message.to_string()),
            cause,
            ..Failure::reported(Exit::Error)
        }
    }

    /// A failure whose reason has been printed already.
    pub fn reported(exit: Exit) -> Failure {
        Failure {
            exit,
            message: None,
            usage: String::new(),
            hint: String::new(),
            diagnostics: Box::default(),
            connection_flags: String::new(),
            cause: None,
        }
    }

    /// Returns the result of a command that has printed its own errors.
    pub fn reported_if(has_failed: bool) -> Result<(), Failure> {
        if has_failed {
            return Err(Failure::reported(Exit::Error));
        }
        Ok(())
    }

    pub fn error(message: impl Into<Failure>) -> Failure {
        Failure::new(Exit::Error, message)
    }

    pub fn args(message: impl Into<Failure>) -> Failure {
        Failure::new(Exit::BadArgs, message)
    }

    pub fn feature(message: impl Into<Failure>) -> Failure {
        Failure::new(Exit::BadFeature, message)
    }

    pub fn input(message: impl Into<Failure>) -> Failure {
        Failure::new(Exit::InvalidInput, message)
    }

    /// Returns the message without its cause and advice. Use it only where the error ends, as in a warning.
    pub fn text(&self) -> &str {
        self.message.as_deref().unwrap_or_default()
    }

    /// Rewrites the message, and keeps the cause.
    pub fn map(self, rewrite: impl FnOnce(String) -> String) -> Failure {
        let message = self.message.map(rewrite);
        Failure { message, ..self }
    }

    /// Puts `context` and a colon before the message.
    pub fn context(self, context: impl fmt::Display) -> Failure {
        self.map(|message| format!("{context}: {message}"))
    }

    pub fn with_diagnostics(mut self, diagnostics: Diagnostics) -> Failure {
        *self.diagnostics = diagnostics;
        self
    }

    /// Makes the suggested commands address `endpoint`, for a command that uses two clusters.
    pub fn at_endpoint(self, endpoint: &str) -> Failure {
        self.with_connection_flags(suggestion::flag("endpoints", endpoint))
    }

    pub fn with_connection_flags(self, connection_flags: String) -> Failure {
        Failure {
            connection_flags,
            ..self
        }
    }

    /// Adds a paragraph that only `kv` prints. Its commands get the connection flags: see [`crate::suggestion`].
    pub fn with_hint(self, hint: &str) -> Failure {
        let hint = hint.into();
        Failure { hint, ..self }
    }

    /// Adds the lines that etcd's tools print after this error, or a pointer to `--help`.
    pub fn with_usage(self, usage: String) -> Failure {
        Failure { usage, ..self }
    }
}

conversions! {
    Failure:
    |text: String| Failure::caused(None, text),
    |text: &str| Failure::caused(None, text),
    |reason: Reason| Failure::caused(reason.cause.map(Cause::Local), reason.text),
    |error: FlagError| Failure::caused(None, error),
    |fault: Fault| Reason::from(fault).into(),
    |error: io::Error| Reason::from(error).into(),
    |error: kv_client::Error| Failure::caused(error.cause(), error),
}

impl From<history::Error> for Failure {
    fn from(error: history::Error) -> Failure {
        match error {
            history::Error::Client(error) => error.into(),
            history::Error::Watch(_, refusal) => Failure::caused(refusal.map(Cause::Api), error),
            history::Error::NoTimes | history::Error::TooEarly => {
                let hint = "Use a revision instead. To list the latest revisions:  kv log";
                Failure::caused(None, error).with_hint(hint)
            }
            _ => Failure::caused(None, error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_those_of_etcdctl() {
        let codes = [
            (Exit::Error, 1),
            (Exit::BadConnection, 2),
            (Exit::InvalidInput, 3),
            (Exit::BadFeature, 4),
            (Exit::Interrupted, 5),
            (Exit::BadArgs, 128),
            (Exit::InUse, 2),
            (Exit::Child(7), 7),
        ];
        for (exit, code) in codes {
            assert_eq!(exit.code(), code, "{exit:?}");
        }
    }
}
