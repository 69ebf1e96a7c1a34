//! Networking for all programs: addresses, TLS, connections, gRPC framing and the memory budget.
//!
//! What clients send and receive is charged to the budget ([`memory`]). This crate knows the methods of the API ([`rpc`]),
//! but not what they do.
//!
//! A [`Url`] is a listen or advertise URL, an [`Address`] is what is dialled, and a [`Stream`] is a connection of any
//! kind. [`serve`] accepts connections and detects their protocol. [`Dialer`] opens connections and sends HTTP requests.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod dial;
pub mod dns;
mod hosts;
mod http;
mod listen;
pub mod memory;
mod outgoing;
pub mod packet;
mod permits;
mod pool;
mod remote;
pub mod rpc;
mod stream;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod timed_writes;
pub mod tls;
mod turns;
mod unread;
mod url;

pub use dial::{Dialer, Page};
pub use dns::lookup_srv;
#[cfg(feature = "testing")]
pub use http::serve_stream;
pub use http::{Service, Settings};
pub use listen::{Bound, UPGRADED_SHARE, connection_limit, raise_file_limit, serve};
pub use permits::{Permits, convert};
pub use pool::Pool;
pub use remote::{ClientKey, Remote};
pub use stream::Stream;
pub use turns::Turns;
pub use unread::{RECEIVE_TIMEOUT, RequestBody};
pub use url::{Address, Scheme, Target, Url};
