//! Runs a test under many thread schedules, with the types of [`crate::sync`].

use std::cell::Cell;
use std::ops::Deref;
use std::panic;
use std::sync::{Arc, Once, atomic};
use std::time::Duration;

use parking_lot::MutexGuard;

use super::seed::{scaled, test_seed};

/// How many random thread schedules each test runs under.
const SCHEDULES: u64 = 2000;

thread_local! {
    /// True while this thread runs a test under shuttle. A thread-local flag is enough, because shuttle runs all
    /// threads of a test on the calling thread.
    static IS_EXPLORING: Cell<bool> = const { Cell::new(false) };
}

/// Runs `test` under many schedules. It must use shuttle's threads and `block_on`. A lost wake-up is reported as a
/// deadlock, because the clock never advances.
pub fn explore(test: impl Fn() + Send + Sync + 'static) {
    let timers = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let _timers = timers.enter();
    static HOOK: Once = Once::new();
    HOOK.call_once(limit_panic_hook);
    let _exploring = Exploring(IS_EXPLORING.replace(true));
    shuttle::check_random_with_seed(test, test_seed(), scaled(SCHEDULES) as usize);
}

/// Restricts shuttle's panic hook to tests that run under shuttle. The hook is global, and would otherwise print a
/// thread schedule for the failures of all other tests.
fn limit_panic_hook() {
    let standard = Arc::new(panic::take_hook());
    let wrapped = standard.clone();
    panic::set_hook(Box::new(move |info| wrapped(info)));
    shuttle::check_random(|| {}, 1);
    let of_shuttle = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if IS_EXPLORING.get() {
            of_shuttle(info);
        } else {
            standard(info);
        }
    }));
}

struct Exploring(bool);

impl Drop for Exploring {
    fn drop(&mut self) {
        IS_EXPLORING.set(self.0);
    }
}

fn can_switch() -> bool {
    IS_EXPLORING.get() && !std::thread::panicking()
}

/// A wrapper that lets shuttle switch threads before each use of the wrapped value.
#[derive(Debug, Default)]
pub struct Preempted<T>(T);

impl<T> Deref for Preempted<T> {
    type Target = T;

    fn deref(&self) -> &T {
        if can_switch() {
            // This sleep takes no time, because shuttle has no clock. It only lets shuttle switch to another
            // thread.
            shuttle::thread::sleep(Duration::ZERO);
        }
        &self.0
    }
}

pub type AtomicUsize = Preempted<atomic::AtomicUsize>;
pub type Mutex<T> = Preempted<parking_lot::Mutex<T>>;
pub type Notify = Preempted<tokio::sync::Notify>;

impl AtomicUsize {
    pub const fn new(value: usize) -> Self {
        Preempted(atomic::AtomicUsize::new(value))
    }
}

impl Notify {
    pub fn new() -> Self {
        Self::default()
    }

    pub const fn const_new() -> Self {
        Preempted(tokio::sync::Notify::const_new())
    }
}

impl<T> Mutex<T> {
    pub const fn new(value: T) -> Self {
        Preempted(parking_lot::Mutex::new(value))
    }

    pub fn lock(&self) -> MutexGuard<'_, T> {
        // Poll the lock instead of blocking. Under shuttle, the lock's holder runs on this same OS thread, so
        // blocking would deadlock.
        while can_switch() {
            if let Some(guard) = self.try_lock() {
                return guard;
            }
        }
        self.0.lock()
    }

    pub fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }
}

#[test]
#[should_panic(expected = "deadlock")]
fn schedules_find_a_lost_wake_up() {
    explore(|| {
        let shared = Arc::new((Mutex::new(false), Notify::new()));
        let writer = shared.clone();
        shuttle::thread::spawn(move || {
            *writer.0.lock() = true;
            writer.1.notify_waiters();
        });
        // This is the bug that the test must find: the flag is checked before subscribing to the notification.
        if !*shared.0.lock() {
            shuttle::future::block_on(shared.1.notified());
        }
    });
}
