//! Whole clusters in one process, from a seed.
//!
//! The members are the real server, from the gRPC front to the log; their clients are gRPC clients. What is
//! simulated is everything below and between them: disks that forget what was not synced (`storage::disk::sim`),
//! clocks, and a network on which everything may be cut, late, reset or damaged. `run` runs seeds, each in a
//! process of its own, `world` is one of them: `machine`s with `member`s, `workload` and `operator` as their
//! clients, and the trouble they get. Everybody writes into the `book`; the `judge` reads it with `linear` (is
//! there an order that explains every answer?), `model` (etcd in plain maps), `chronicle` (one past for all
//! members), `watch` and `lease`. The judges are judged in `judges`.
//!
//! A seed repeats exactly, because time and chance of the process come from `chance`, and because no thread
//! takes part: see `kv::util::turns`. `chaos` sends the same clients to real processes, whose lines go through
//! `gate`s. Whether all this notices anything is shown by mistakes that are made on purpose: see
//! `mistakes`.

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
