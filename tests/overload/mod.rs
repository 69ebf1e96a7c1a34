//! A buggy, greedy or hostile client causes no election, crashes no member and starves no other client.

mod fuzz_credentials;
mod fuzz_grpc;
mod fuzz_http;
mod isolation;
mod large_state;
mod limits;
mod memory;
mod soak;
