//! What the command lines share: parsing, help, completion, errors and terminal output.
//!
//! Under etcd's names, a program prints etcd's bytes. Under the name `kv`, exit codes and piped output stay the same, and
//! only what people read differs ([`Voice`]). [`driver`] runs a command line from its arguments to its exit code.

#![expect(
    clippy::disallowed_methods,
    reason = "this crate owns the standard streams"
)]

pub mod about;
pub mod advice;
pub mod complete;
pub mod definition;
mod diagnostics;
pub mod driver;
pub mod examples;
mod failure;
mod format;
mod go_flag;
mod grid;
mod headers;
pub mod help;
pub mod modes;
pub mod parse;
mod password;
pub mod progress;
pub mod suggestion;
mod voice;

use std::fmt::Display;
use std::io;
use std::io::Write;
use std::process::ExitCode;
use std::sync::{LazyLock, Once};

pub use diagnostics::Diagnostics;
pub use failure::{Exit, Failure};
pub use format::Format;
pub use go_flag::GoFlag;
pub use grid::Grid;
pub use headers::show_headers;
use kv_interfaces::Reason;
pub use kv_terminal::{self as terminal, Column, Table};
pub use password::{ask_password, ask_password_on_stderr};
use terminal::{Colour, Terminal};
pub use voice::{OWN, Voice};

/// Prints the error, if any, and returns the exit code.
pub fn end(voice: Voice, outcome: Result<(), Failure>) -> ExitCode {
    let Err(failure) = outcome else {
        return ExitCode::SUCCESS;
    };
    print_error(voice, &failure);
    if failure.exit == Exit::Signal {
        kv_runtime::interrupt::exit_if_arrived();
    }
    ExitCode::from(failure.exit.code())
}

/// Prints the error on standard error. When running as `kv`, adds diagnostics and advice.
pub fn print_error(voice: Voice, failure: &Failure) {
    let Some(message) = &failure.message else {
        return;
    };

    let error = format!("Error: {message}\n");
    let mut text = suggestion::with_flags(&error, &failure.connection_flags) + &failure.usage;
    if voice == Voice::Own {
        text.push_str(&advice::paragraph(failure));
        text = terminal::escape_controls(&text);
        let label = Terminal::paint(Terminal::errors(), Colour::Error, "Error:");
        text = terminal::wrap(&text, Terminal::errors()).replacen("Error:", &label, 1);
    }
    eprint(&text);
}

/// Prints a line on standard error, so that it does not mix with the command's output. As `kv`, wraps it at a terminal.
pub fn remark(text: impl Display) {
    let terminal = Terminal::errors().filter(|_| Voice::current() == Voice::Own);
    let mut line = format!("{text}\n");
    if terminal.is_some() {
        line = terminal::escape_controls(&line);
    }
    eprint(&terminal::wrap(&line, terminal));
}

/// Warns if a security setting of a client has no effect. Under etcd's names, only a terminal gets the warning, so that
/// scripts see etcd's output.
pub fn warn_of_ignored_setting(voice: Voice, config: &kv_client::Config) {
    let is_shown = voice == Voice::Own || Terminal::errors().is_some();
    if let Some(warning) = config.ignored_setting().filter(|_| is_shown) {
        remark(format_args!("Warning: {warning}."));
    }
}

/// Fails if none of `endpoints` can ever be dialled.
pub fn check_endpoints(endpoints: &[String]) -> Result<(), Failure> {
    let example = "such as --endpoints=127.0.0.1:2379";
    let lacks_port = |endpoint: &String| kv_net::Address::read(endpoint).1.lacks_port();
    match endpoints.first() {
        None => Err(Failure::new(
            Exit::BadConnection,
            format!("--endpoints is empty: expected an address, {example}"),
        )),
        Some(first) if endpoints.iter().all(lacks_port) => Err(Failure::error(format!(
            "missing port in the endpoint {first:?}: expected a host and a port, {example}"
        ))),
        Some(_) => Ok(()),
    }
}

/// Prints `text` on standard error without adding a newline.
pub fn eprint(text: &str) {
    // A write error on standard error cannot be reported.
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

/// Writes to standard output and flushes: a reader may be waiting, and a child process may write next.
/// As `kv`, escapes control characters at a terminal.
pub fn write(bytes: &[u8]) -> Result<(), Failure> {
    static ESCAPES: LazyLock<bool> =
        LazyLock::new(|| Voice::current() == Voice::Own && Terminal::output().is_some());

    if *ESCAPES {
        write_unescaped(terminal::escape_controls(&String::from_utf8_lossy(bytes)).as_bytes())
    } else {
        write_unescaped(bytes)
    }
}

/// Like [`write()`], for output that moves the cursor.
pub fn write_unescaped(bytes: &[u8]) -> Result<(), Failure> {
    let mut output = io::stdout().lock();
    let written = output.write_all(bytes).and_then(|()| output.flush());
    drop(output);

    match written {
        Ok(()) => Ok(()),
        // Exit with 141, like a process killed by SIGPIPE.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            Err(Failure::reported(Exit::Child(141)))
        }
        Err(error) => {
            report_unwritten(&error);
            // etcd's tools continue.
            Failure::reported_if(Voice::current() == Voice::Own)
        }
    }
}

/// Reports the first failed write to standard output, unless the reader has closed the pipe.
pub fn report_unwritten(error: &io::Error) {
    static REPORTED: Once = Once::new();
    if error.kind() != io::ErrorKind::BrokenPipe {
        let failure = Failure::from(Reason::os(error)).context("cannot write to standard output");
        REPORTED.call_once(|| print_error(Voice::current(), &failure));
    }
}

/// Prints a line on standard output. Exits the process if the write fails.
pub fn say(text: impl Display) {
    show(&format!("{text}\n"));
}

/// Like [`say`], but does not add a newline.
pub fn show(text: &str) {
    if let Err(failure) = write(text.as_bytes()) {
        std::process::exit(failure.exit.code().into());
    }
}
