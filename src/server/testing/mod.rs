//! Members without sockets, for tests and simulations.

pub mod embedded;
#[cfg(test)]
pub mod single_member;
