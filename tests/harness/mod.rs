//! What the tests share. Only this module starts members and proxies, makes certificates, or sleeps.

pub mod auth;
pub mod client;
pub mod cluster;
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

pub use kv_runtime::testing::seed::test_seed;

pub use files::TempDir;
pub use process::process_state;
pub use server::LONG_REQUESTS;
pub use server::Server;
pub use server::free_port;
pub use server::free_ports;
pub use server::initial_cluster;
pub use wait::ask_until;
pub use wait::block_on;
pub use wait::eventually;
pub use wait::eventually_within;
pub use wait::exit_after;
pub use wait::inject_delay;
pub use wait::inject_delay_async;
pub use wait::wait_for_moment;
pub use wait::wait_until;
pub use wait::wait_within;

/// Returns the program under test: `KV_BIN`, or the one built with the tests.
pub fn binary() -> PathBuf {
    std::env::var_os("KV_BIN").map_or_else(|| env!("CARGO_BIN_EXE_kv").into(), PathBuf::from)
}

/// The number in an environment variable, if it is set.
pub fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    let parsed = text.parse();
    Some(parsed.unwrap_or_else(|_| panic!("{name}={text} is no number")))
}
