//! Makes time and randomness deterministic, from a seed.
//!
//! Tokio randomises the order of `select!` branches and of woken `watch` receivers, hash maps randomise their order,
//! and some storage decisions depend on the clock. All of these use the C functions `getrandom` and `clock_gettime`,
//! which this file overrides. They behave normally, except on the thread that [`begin`] starts.

#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::{c_int, c_long, c_uint, c_void};
use std::time::Duration;

use rustix::rand::GetRandomFlags;
use rustix::time::ClockId;

thread_local! {
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Runs `work` on a thread whose randomness comes from `seed` and whose clocks change only through [`set_now`].
pub fn begin<T: Send + 'static>(seed: u64, work: impl FnOnce() -> T + Send + 'static) -> T {
    let thread = std::thread::Builder::new()
        .name(format!("seed {seed}"))
        .stack_size(64 << 20);
    let run = move || {
        SEED.set(Some(seed));
        fastrand::seed(seed);
        work()
    };
    match thread.spawn(run).expect("a thread").join() {
        Ok(done) => done,
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

/// Sets this thread's clocks, as the time since an arbitrary epoch.
pub fn set_now(now: Duration) {
    NOW.set(now);
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, len: usize, flags: c_uint) -> isize {
    // SAFETY: the caller passes a buffer of `len` writable bytes.
    let buffer = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), len) };
    let Some(mut seed) = SEED.get() else {
        let flags = GetRandomFlags::from_bits_retain(flags);
        return rustix::rand::getrandom(buffer, flags).map_or(-1, |count| count as isize);
    };
    for byte in buffer {
        seed = seed
            .wrapping_mul(0x5851_f42d_4c95_7f2d)
            .wrapping_add(0x1405_7b7e_f767_814f);
        *byte = (seed >> 56) as u8;
    }
    SEED.set(Some(seed));
    len as isize
}

/// The C library's `struct timespec`.
#[repr(C)]
struct Timespec {
    seconds: i64,
    nanoseconds: c_long,
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Timespec) -> c_int {
    let now = if SEED.get().is_some() {
        let now = NOW.get();
        (
            now.as_secs() as i64,
            c_long::from(now.subsec_nanos() as i32),
        )
    } else {
        let clock = if clock == ClockId::Realtime as c_int {
            ClockId::Realtime
        } else {
            ClockId::Monotonic
        };
        let now = rustix::time::clock_gettime(clock);
        (now.tv_sec, now.tv_nsec)
    };
    // SAFETY: the caller passes a valid pointer to a `timespec`.
    unsafe {
        (*time).seconds = now.0;
        (*time).nanoseconds = now.1;
    }
    0
}
