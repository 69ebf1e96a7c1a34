//! gRPC without sockets: the method table, headers, and message framing.
//!
//! The server, the proxy and the client all use these definitions.

pub mod body;
pub mod head;
pub mod message;
mod method;
pub mod outbox;
pub mod paths;
pub mod renewals;
pub mod shared_bytes;
pub mod watch_frame;
mod watch_ids;

pub use message::{Encoding, Inbound};
pub use method::{Access, Method, RetryPolicy, Shape};
pub use watch_ids::{WatchIds, charge_watch, request_bytes};
