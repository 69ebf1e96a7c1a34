//! Receives SIGINT and SIGTERM, and exits by the same signal, as a process without handlers would.

use std::io;
use std::process::ExitCode;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The reason for a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownCause {
    Interrupted,
    Terminated,
    /// No signal was received: the cluster has removed this member, or `--init` has created the cluster.
    Done,
}

impl ShutdownCause {
    /// Returns Go's name for the signal.
    pub fn name(self) -> &'static str {
        match self {
            ShutdownCause::Interrupted => "interrupt",
            ShutdownCause::Terminated => "terminated",
            ShutdownCause::Done => "none",
        }
    }

    fn number(self) -> Option<i32> {
        match self {
            ShutdownCause::Interrupted => Some(signal_hook::consts::SIGINT),
            ShutdownCause::Terminated => Some(signal_hook::consts::SIGTERM),
            ShutdownCause::Done => None,
        }
    }

    /// Raises the signal again, so that the parent process sees the cause of the exit. As PID 1 of a container, the
    /// process cannot be killed that way, and exits with status 0.
    pub fn end_process(self) -> ExitCode {
        if let Some(number) = self.number().filter(|_| std::process::id() != 1) {
            // Raising the signal returns only if the signal cannot end the process, as for PID 1 in a container.
            let _ = signal_hook::low_level::emulate_default_handler(number);
        }
        ExitCode::SUCCESS
    }
}

/// Receives the signals that arrive after its creation.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    pub fn new() -> io::Result<Signals> {
        Ok(Signals {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    pub async fn next(&mut self) -> ShutdownCause {
        tokio::select! {
            _ = self.interrupt.recv() => ShutdownCause::Interrupted,
            _ = self.terminate.recv() => ShutdownCause::Terminated,
        }
    }
}
