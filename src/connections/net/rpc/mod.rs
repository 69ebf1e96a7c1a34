//! gRPC without sockets: headers and message framing.
//!
//! The server, the proxy and the client all use these definitions.

pub mod body;
pub mod head;
pub mod message;
pub mod paths;
pub mod shared_bytes;

pub use kv_api::method::Method;
pub use message::{Encoding, Inbound};
