//! The result of a failed command: an exit code that scripts rely on, and an error message.

use std::fmt;

use kv_client::history;

use crate::diagnostics::Diagnostics;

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
            Exit::Interrupted => 5,
            Exit::BadArgs => 128,
            Exit::InUse => 2,
            Exit::Child(code) => code,
        }
    }
}

/// The exit code and error output of a failed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub exit: Exit,
    /// Printed after `Error: `. `None` if the error has already been printed.
    pub message: Option<String>,
    /// Printed after the error line, such as the usage for an invalid command line.
    pub advice: String,
    /// Diagnostics about the cause.
    pub diagnostics: Diagnostics,
    /// True if the user's input is invalid. The message may quote that input, so it must not select advice.
    pub is_usage: bool,
}

impl Failure {
    pub fn new(exit: Exit, message: impl fmt::Display) -> Failure {
        Failure {
            message: Some(message.to_string()),
            ..Failure::reported(exit)
        }
    }

    /// A failure whose reason has been printed already.
    pub fn reported(exit: Exit) -> Failure {
        Failure {
            exit,
            message: None,
            advice: String::new(),
            diagnostics: Diagnostics::default(),
            is_usage: false,
        }
    }

    /// A failure that invalid input has caused. Use [`Failure::new`] to pass on an error that has advice.
    pub fn usage(exit: Exit, message: impl fmt::Display) -> Failure {
        Failure {
            is_usage: true,
            ..Failure::new(exit, message)
        }
    }

    /// Returns the result of a command that has printed its own errors.
    pub fn reported_if(has_failed: bool) -> Result<(), Failure> {
        if has_failed {
            return Err(Failure::reported(Exit::Error));
        }
        Ok(())
    }

    pub fn error(message: impl fmt::Display) -> Failure {
        Failure::new(Exit::Error, message)
    }

    pub fn args(message: impl fmt::Display) -> Failure {
        Failure::usage(Exit::BadArgs, message)
    }

    pub fn feature(message: impl fmt::Display) -> Failure {
        Failure::usage(Exit::BadFeature, message)
    }

    pub fn input(message: impl fmt::Display) -> Failure {
        Failure::usage(Exit::InvalidInput, message)
    }

    pub fn with_diagnostics(self, diagnostics: Diagnostics) -> Failure {
        Failure {
            diagnostics,
            ..self
        }
    }

    /// Adds a paragraph that only `kv` prints.
    pub fn with_hint(self, hint: &str) -> Failure {
        self.with_diagnostics(Diagnostics::new(hint))
    }

    pub fn with_advice(self, advice: String) -> Failure {
        Failure { advice, ..self }
    }
}

impl From<kv_client::Error> for Failure {
    fn from(error: kv_client::Error) -> Failure {
        Failure::error(error)
    }
}

impl From<history::Error> for Failure {
    fn from(error: history::Error) -> Failure {
        let advice = match error {
            history::Error::NoTimes | history::Error::TooEarly => {
                "\n  Use a revision instead. To list the latest revisions:  kv log\n"
            }
            _ => "",
        };
        Failure::error(error).with_advice(advice.into())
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
