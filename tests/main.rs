//! Integration tests: those that need several crates or a real process. They form one binary, so that they are linked
//! only once. tests/README.md says what each module proves.

#![allow(clippy::print_stdout, clippy::print_stderr)]
#![expect(unreachable_pub, reason = "nothing uses a test binary")]

mod api;
mod cli;
mod cluster;
mod durability;
mod harness;
mod overload;
mod packaging;
mod sim;
