//! The queues of watch and keep-alive streams, which the server and the proxy share.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod outbox;
pub mod renewals;
pub mod watch_frame;
mod watch_ids;

pub use watch_ids::{WatchIds, charge_watch, request_bytes};
