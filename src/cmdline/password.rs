//! Password prompt without echo.

use std::io;
use std::io::BufRead;

use crate::failure::Failure;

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
    let hidden = EchoOff::start();
    let mut bytes = Vec::new();
    let read = io::stdin().lock().read_until(b'\n', &mut bytes);
    drop(hidden);

    read.map_err(|error| Failure::args(format!("failed to ask password: {error}")))?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.trim_end_matches(['\n', '\r']).to_string())
}

/// Disables terminal echo until dropped.
struct EchoOff {
    saved: rustix::termios::Termios,
}

impl EchoOff {
    fn start() -> Option<EchoOff> {
        let stdin = io::stdin();
        let saved = rustix::termios::tcgetattr(&stdin).ok()?;
        let mut quiet = saved.clone();
        quiet.local_modes.remove(rustix::termios::LocalModes::ECHO);
        let now = rustix::termios::OptionalActions::Now;
        rustix::termios::tcsetattr(&stdin, now, &quiet).ok()?;
        Some(EchoOff { saved })
    }
}

impl Drop for EchoOff {
    fn drop(&mut self) {
        let now = rustix::termios::OptionalActions::Now;
        // Ignore errors: the terminal may be gone.
        let _ = rustix::termios::tcsetattr(io::stdin(), now, &self.saved);
    }
}
