//! gRPC without sockets: the table of methods, the heads of calls, and messages as frames.
//!
//! Server, proxy and client speak of the same calls, so what they must agree on stands here once.

pub mod head;
pub mod message;
mod method;
pub mod paths;
mod watch_ids;

pub use message::Encoded;
pub use message::Encoding;
pub use message::Inbound;
pub use method::Access;
pub use method::Method;
pub use method::Repeats;
pub use method::Shape;
pub use watch_ids::WatchIds;
pub use watch_ids::charge_watch;
