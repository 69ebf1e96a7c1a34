//! Networking for all programs: addresses, TLS, connections and gRPC framing.
//!
//! What clients send and receive is charged to the budget ([`kv_overload`]). This crate knows the methods of the API ([`rpc`]),
//! but not what they do.
//!
//! A [`Url`] is a listen or advertise URL, an [`Address`] is what is dialled, and a [`Stream`] is a connection of any
//! kind. [`serve`] accepts connections and detects their protocol. [`Dialer`] opens connections and sends HTTP requests.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod authority;
mod dial;
pub mod dns;
mod hosts;
mod http;
mod listen;
mod outgoing;
pub mod packet;
mod pool;
pub mod rpc;
mod stream;
pub mod tls;
mod url;

pub use authority::Corrector;
pub use dial::{Dialer, Page};
pub use dns::lookup_srv;
#[cfg(feature = "testing")]
pub use http::serve_stream;
pub use http::{BoxError, DynService, RequestBody, Service, Settings};
pub use kv_overload::Remote;
pub use listen::{Bound, raise_file_limit, serve};
pub use pool::Pool;
pub use stream::Stream;
pub use url::{Address, Scheme, Target, Url};
