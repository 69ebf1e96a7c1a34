//! A lone client is served. A buggy or greedy one causes no election, crashes no member and starves no other client.

mod fuzz_credentials;
mod fuzz_grpc;
mod fuzz_http;
mod isolation;
mod large_state;
mod limits;
mod lone_client;
mod memory;
mod one_request;
mod soak;
