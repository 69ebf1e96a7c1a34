//! Synchronisation types for code that hands work from one thread to another.
//!
//! Outside of tests, these are the usual types. In tests, each use is also a point at which shuttle can
//! switch threads, so that `explore` runs the real code under many schedules. Shuttle treats all atomics as
//! sequentially consistent: it finds lost wake-ups and races between steps, but no wrong memory ordering.

#[cfg(not(any(test, feature = "testing")))]
pub use {parking_lot::Mutex, std::sync::atomic::AtomicUsize, tokio::sync::Notify};

#[cfg(any(test, feature = "testing"))]
pub use crate::testing::schedules::{AtomicUsize, Mutex, Notify};
