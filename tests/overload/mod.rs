//! A buggy, greedy or hostile client causes no election, crashes no member and starves no other client.

pub mod fuzz_credentials;
pub mod fuzz_grpc;
pub mod fuzz_http;
pub mod isolation;
pub mod large_state;
pub mod limits;
pub mod memory;
pub mod soak;
