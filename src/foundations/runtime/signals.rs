//! Receives SIGINT and SIGTERM, and exits by the same signal, as a process without handlers would.

use std::io;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// True until the program handles the signal itself.
static SIGINT_EXITS: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(true.into()));
static SIGTERM_EXITS: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(true.into()));
static SIGHUP_EXITS: AtomicBool = AtomicBool::new(true);

/// Set by the signal handler itself, because a task may receive the signal much later.
static HAS_ARRIVED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Returns true if one of the two signals has arrived since the first [`Signals`] was created.
pub fn has_arrived() -> bool {
    HAS_ARRIVED.load(Ordering::SeqCst)
}

/// Lets both signals end the process at once. Call it before `exec`, which forgets a signal that was handled.
pub fn exit_on_arrival() {
    for signal in [SIGINT, SIGTERM] {
        flag::register_conditional_shutdown(signal, 128 + signal, Arc::new(true.into()))
            .expect("the signal can be caught");
    }
}

/// Lets both signals end process 1 of a container. The kernel drops the signals for which that process has no handler.
pub fn restore_default_actions() {
    if std::process::id() == 1 {
        for (signal, exits) in [(SIGINT, &SIGINT_EXITS), (SIGTERM, &SIGTERM_EXITS)] {
            flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(exits))
                .expect("the signal can be caught");
        }
    }
}

pub(crate) fn disable_default_actions() {
    SIGINT_EXITS.store(false, Ordering::Relaxed);
    SIGTERM_EXITS.store(false, Ordering::Relaxed);
}

pub(crate) fn has_default_action(signal: i32) -> bool {
    match signal {
        SIGINT => SIGINT_EXITS.load(Ordering::Relaxed),
        SIGTERM => SIGTERM_EXITS.load(Ordering::Relaxed),
        SIGHUP => SIGHUP_EXITS.load(Ordering::Relaxed),
        _ => true,
    }
}

/// Lets this process survive SIGINT. Its children still get the default action.
pub fn ignore_interrupts() -> io::Result<()> {
    SIGINT_EXITS.store(false, Ordering::Relaxed);
    flag::register(SIGINT, Arc::default()).map(drop)
}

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
            ShutdownCause::Interrupted => Some(SIGINT),
            ShutdownCause::Terminated => Some(SIGTERM),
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
        let signals = Signals {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        };
        for signal in [SIGINT, SIGTERM] {
            flag::register(signal, Arc::clone(&HAS_ARRIVED))?;
        }

        disable_default_actions();
        Ok(signals)
    }

    pub async fn next(&mut self) -> ShutdownCause {
        tokio::select! {
            _ = self.interrupt.recv() => ShutdownCause::Interrupted,
            _ = self.terminate.recv() => ShutdownCause::Terminated,
        }
    }
}

/// Receives SIGHUP. Returns `None` if it is ignored, as under `nohup`, because a handler would undo that.
pub fn hangups() -> io::Result<Option<Signal>> {
    if is_ignored(SIGHUP) {
        return Ok(None);
    }

    let hangups = signal(SignalKind::hangup())?;
    SIGHUP_EXITS.store(false, Ordering::Relaxed);
    Ok(Some(hangups))
}

#[expect(
    unsafe_code,
    reason = "no wrapper reads an action without replacing it"
)]
pub(crate) fn is_ignored(signal: i32) -> bool {
    // SAFETY: zeros are a valid `sigaction`. Without a new action, the call only writes the current one.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &mut action);
        action.sa_sigaction == libc::SIG_IGN
    }
}
