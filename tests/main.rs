//! Integration tests: those that need several crates or a real process. They form one binary, so that they are linked
//! only once. tests/README.md says what each module proves.

#![allow(clippy::print_stdout, clippy::print_stderr)]
#![expect(unreachable_pub, reason = "nothing uses a test binary")]
#![cfg_attr(
    not(target_os = "linux"),
    allow(dead_code, unused_imports, reason = "some tests are left out")
)]

mod api;
mod cli;
mod cluster;
mod durability;
mod harness;
// These tests measure a member through /proc.
#[cfg(target_os = "linux")]
mod overload;
mod packaging;
// The simulation replaces the clock and the random numbers of Linux's C library.
#[cfg(target_os = "linux")]
mod sim;
