//! How SIGINT and SIGTERM end a command.
//!
//! By default, they end it at once. A command that has something to remove or to report calls [`defer`] first. It then
//! learns of the first signal, and returns. The second signal ends it at once.
//!
//! A thread receives the signals, so they also work while the command blocks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant};

use kv_interfaces::Fault;
use parking_lot::Mutex;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::iterator;
use tokio_util::sync::CancellationToken;

use crate::{signals, threads};

/// Signals within this time count as one. `timeout` sends its signal to the command, and then to the command's group.
const DUPLICATE_WITHIN: Duration = Duration::from_millis(100);

static IS_DEFERRED: AtomicBool = AtomicBool::new(false);
static IGNORES_SIGINT: AtomicBool = AtomicBool::new(false);
/// The first signal after [`defer`], and its time.
static FIRST: OnceLock<(i32, Instant)> = OnceLock::new();
static ARRIVAL: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);
static LAST_STEPS: Mutex<Vec<Box<dyn Fn() + Send>>> = Mutex::new(Vec::new());

/// From now on, the first signal only asks the command to return.
pub fn defer() {
    defer_unless_ignored();
    IGNORES_SIGINT.store(false, Ordering::SeqCst);
}

/// Like [`defer`], but SIGINT stays ignored if the process has inherited that. A script can so protect a backup.
pub fn defer_unless_ignored() {
    IS_DEFERRED.store(true, Ordering::SeqCst);
    listen();
    signals::disable_default_actions();
}

pub fn has_arrived() -> bool {
    FIRST.get().is_some()
}

/// Returns true if the signal that has arrived is SIGTERM.
pub fn is_terminated() -> bool {
    FIRST.get().is_some_and(|(signal, _)| *signal == SIGTERM)
}

pub async fn arrived() {
    ARRIVAL.cancelled().await;
}

/// Fails after a signal. Work that blocks calls this between its steps.
pub fn check() -> Result<(), Fault> {
    if has_arrived() {
        return Err(Fault::Stopped("interrupted".into()));
    }
    Ok(())
}

/// Ends the process by the deferred signal, if one has arrived. A shell then also stops its script or loop.
pub fn exit_if_arrived() {
    if let Some((signal, _)) = FIRST.get() {
        exit(*signal);
    }
}

/// A step that runs before a signal ends the process, while this value exists. Drop these in reverse order.
pub struct LastStep(());

impl LastStep {
    pub fn new(step: impl Fn() + Send + 'static) -> LastStep {
        LAST_STEPS.lock().push(Box::new(step));
        listen();
        LastStep(())
    }

    /// Like [`LastStep::new`]. From now on, the steps also run before SIGQUIT or SIGHUP ends the process.
    pub fn for_terminal(step: impl Fn() + Send + 'static) -> LastStep {
        for signal in [SIGQUIT, SIGHUP] {
            if !signals::is_ignored(signal) {
                let added = listen().add_signal(signal);
                added.expect("the signal can be caught");
            }
        }
        LastStep::new(step)
    }
}

impl Drop for LastStep {
    fn drop(&mut self) {
        LAST_STEPS.lock().pop();
    }
}

fn listen() -> &'static iterator::Handle {
    static HANDLE: OnceLock<iterator::Handle> = OnceLock::new();
    HANDLE.get_or_init(|| {
        IGNORES_SIGINT.store(signals::is_ignored(SIGINT), Ordering::SeqCst);
        let mut signals =
            iterator::Signals::new([SIGINT, SIGTERM]).expect("the signals can be caught");
        let handle = signals.handle();
        let started = threads::spawn("signals", move || signals.forever().for_each(receive));
        started.expect("the system can start a thread");
        handle
    })
}

fn receive(signal: i32) {
    if signal == SIGINT && IGNORES_SIGINT.load(Ordering::SeqCst) {
        return;
    }

    if matches!(signal, SIGINT | SIGTERM) && IS_DEFERRED.load(Ordering::SeqCst) {
        let is_second = FIRST
            .get()
            .is_some_and(|(_, at)| at.elapsed() > DUPLICATE_WITHIN);
        if is_second {
            exit(signal);
        }
        FIRST.get_or_init(|| (signal, Instant::now()));
        ARRIVAL.cancel();
    } else if signals::has_default_action(signal) {
        exit(signal);
    }
}

fn exit(signal: i32) -> ! {
    let steps = LAST_STEPS.lock();
    steps.iter().rev().for_each(|step| step());

    // No signal can end process 1 of a container.
    if std::process::id() != 1 {
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    }
    signal_hook::low_level::exit(128 + signal)
}
