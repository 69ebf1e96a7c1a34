//! gRPC without sockets: the method table, headers, and message framing.
//!
//! The server, the proxy and the client all use these definitions.

pub mod head;
pub mod message;
mod method;
pub mod paths;
pub mod renewals;
mod watch_ids;

pub use message::Encoding;
pub use message::Inbound;
pub use method::Access;
pub use method::Method;
pub use method::RetryPolicy;
pub use method::Shape;
pub use watch_ids::WatchIds;
pub use watch_ids::charge_watch;
pub use watch_ids::reduce_filters;
pub use watch_ids::request_bytes;
