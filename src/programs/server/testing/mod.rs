//! Members without sockets, for tests and simulations.

pub mod embedded;
#[cfg(test)]
pub(crate) mod single_member;
