//! What the tests share. Only this module starts members and proxies, makes certificates, or sleeps.

pub mod auth;
pub mod client;
pub mod cluster;
pub mod container;
pub mod etcd_files;
pub mod files;
pub mod fuse_disk;
pub mod http;
pub mod process;
pub mod proxy;
pub mod release;
pub mod rpc;
mod server;
pub mod shell;
pub mod tls;
pub mod v2;
mod wait;

use std::path::PathBuf;

pub use files::TempDir;
pub use kv_runtime::testing::seed::{scaled, seeds, test_seed};
pub use process::process_state;
pub use server::{LONG_REQUESTS, Server, free_port, free_ports, initial_cluster};
pub use wait::{
    ask_until, block_on, eventually, eventually_within, exit_after, inject_delay,
    inject_delay_async, wait_for_moment, wait_until, wait_within,
};

/// Returns the program under test: `KV`, or the one built with the tests.
pub fn binary() -> PathBuf {
    let path = std::env::var_os("KV").unwrap_or(env!("CARGO_BIN_EXE_kv").into());
    std::path::absolute(path).expect("KV is a path")
}
