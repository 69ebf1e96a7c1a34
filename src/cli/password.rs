//! Password prompt without echo.

use std::io;
use std::io::BufRead;

use crate::cli;
use crate::cli::failure::Failure;

/// Prints `prompt` on standard output and reads a line. Disables echo if standard input is a terminal.
pub fn ask(prompt: &str) -> Result<String, Failure> {
    cli::write(prompt.as_bytes())?;
    let hidden = Hidden::start();
    let mut bytes = Vec::new();
    let read = io::stdin().lock().read_until(b'\n', &mut bytes);
    drop(hidden);
    cli::write(b"\n")?;
    read.map_err(|error| Failure::args(format!("failed to ask password: {error}")))?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.trim_end_matches(['\n', '\r']).to_string())
}

/// Disables terminal echo until dropped.
struct Hidden {
    was: rustix::termios::Termios,
}

impl Hidden {
    fn start() -> Option<Hidden> {
        let stdin = io::stdin();
        let was = rustix::termios::tcgetattr(&stdin).ok()?;
        let mut quiet = was.clone();
        quiet.local_modes.remove(rustix::termios::LocalModes::ECHO);
        let now = rustix::termios::OptionalActions::Now;
        rustix::termios::tcsetattr(&stdin, now, &quiet).ok()?;
        Some(Hidden { was })
    }
}

impl Drop for Hidden {
    fn drop(&mut self) {
        let now = rustix::termios::OptionalActions::Now;
        // The terminal may be gone.
        let _ = rustix::termios::tcsetattr(io::stdin(), now, &self.was);
    }
}
