//! Deterministic simulation of whole clusters in one process.
//!
//! The members are the real server, from the gRPC layer to the log, and their clients use gRPC. Disks, clocks and the
//! network are simulated. Disks lose unsynced data (`storage::disk::sim`). The network partitions, delays, resets and
//! corrupts connections, or breaks only some of them. A majority that can talk must make progress while faults stay.
//!
//! `run` starts one process per seed. In it, `world` runs a `host` for each `member`, starts the clients (`workload`
//! and `membership`), and injects faults. Clients and members record what they see in `history`.
//!
//! `checker` then verifies the run. `linearizability` compares the responses with `model`, a simple etcd.
//! `revision_log` checks that all members applied the same revisions. `watch_checker` and `lease_checker` check watches
//! and leases. `checker_tests` tests these checkers, and `injected_bugs` shows that the simulation finds real bugs.
//!
//! A seed is exactly reproducible, because time and randomness come from `determinism` and no other thread runs (see
//! `kv_runtime::blocking`). `chaos` runs the same clients against real processes, connected through `partition_proxy`.

#![expect(
    clippy::disallowed_methods,
    reason = "sleeps use the simulated clock, or schedule faults"
)]

mod calls;
mod chaos;
mod checker;
mod checker_tests;
mod client;
mod determinism;
mod history;
mod history_text;
mod host;
mod injected_bugs;
mod lease_checker;
mod linearizability;
mod member;
mod membership;
mod model;
mod network;
mod partition_proxy;
mod revision_log;
mod run;
mod transport;
mod watch_checker;
mod workload;
mod world;
