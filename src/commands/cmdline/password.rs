//! Password prompt without echo.

use std::io;
use std::io::BufRead;

use kv_runtime::interrupt::LastStep;
use rustix::termios::LocalModes;

use crate::failure::Failure;
use crate::modes::SavedModes;
use crate::voice::Voice;

/// Prints `prompt` on standard output and reads a line. Disables echo if standard input is a terminal.
pub fn ask_password(prompt: &str) -> Result<String, Failure> {
    crate::write(prompt.as_bytes())?;
    let password = read_hidden();
    crate::write(b"\n")?;
    password
}

/// Like [`ask_password`], for a command whose standard output must be JSON.
pub fn ask_password_on_stderr(prompt: &str) -> Result<String, Failure> {
    crate::eprint(prompt);
    let password = read_hidden();
    crate::eprint("\n");
    password
}

fn read_hidden() -> Result<String, Failure> {
    // That is how a signal ends the prompts of etcd's tools.
    let _exit =
        (Voice::current() == Voice::Etcd).then(|| LastStep::new(|| std::process::exit(255)));

    let hidden = SavedModes::turn_off(LocalModes::ECHO);
    let mut bytes = Vec::new();
    let read = io::stdin().lock().read_until(b'\n', &mut bytes);
    drop(hidden);

    read.map_err(|error| Failure::args(format!("failed to ask password: {error}")))?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.trim_end_matches(['\n', '\r']).to_string())
}
