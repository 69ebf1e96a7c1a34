//! Changes the modes of the terminal, and restores them however the command ends.

use std::io;

use kv_runtime::interrupt::LastStep;
use rustix::termios::{self, LocalModes, OptionalActions, Termios};

/// Restores the modes of standard input when it is dropped, or when a signal ends the process.
pub struct SavedModes {
    saved: Termios,
    _at_signal: LastStep,
}

impl SavedModes {
    /// Saves the modes, and then turns `modes` off. Returns `None` if standard input is no terminal.
    pub fn turn_off(modes: LocalModes) -> Option<SavedModes> {
        let saved = termios::tcgetattr(io::stdin()).ok()?;
        let copy = saved.clone();
        let at_signal = LastStep::for_terminal(move || restore(&copy));

        let mut changed = saved.clone();
        changed.local_modes.remove(modes);
        termios::tcsetattr(io::stdin(), OptionalActions::Now, &changed).ok()?;
        Some(SavedModes {
            saved,
            _at_signal: at_signal,
        })
    }
}

impl Drop for SavedModes {
    fn drop(&mut self) {
        restore(&self.saved);
    }
}

/// Returns true for a job in the background. The system stops it if it reads the terminal, or changes its modes.
pub fn is_in_background() -> bool {
    termios::tcgetpgrp(io::stdin()).is_ok_and(|group| group != rustix::process::getpgrp())
}

fn restore(saved: &Termios) {
    if !is_in_background() {
        // Ignore errors: the terminal may be gone.
        let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, saved);
    }
}
