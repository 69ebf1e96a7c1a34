//! `kv`: a drop-in replacement for etcd 3.7 in one binary.
//!
//! The modules form layers. A module imports only from rows below its own:
//!
//! | row | modules | |
//! |---|---|---|
//! | 13 | `main` | picks a program by its name or first argument |
//! | 12 | [`adopt`] | migration from etcd and back, with parts of the other programs |
//! | 11 | [`server`] [`etcdctl`] [`proxy`] [`bench`] [`local`] | the programs |
//! | 10 | [`etcdutl`] | the program for files |
//! | | [`console`] | the web console, for `etcdctl` and `server` |
//! | 9 | [`etcd_files`] | reads and writes etcd's data directories and snapshot files |
//! | | [`doctor`] | the state of a cluster as a client sees it, and rules that find its problems |
//! | 8 | [`raft`] | consensus: log, state machine, peers, the `Node` handle |
//! | 7 | [`machine`] | one `Command`, one `apply`, queries, one snapshot |
//! | 6 | [`mvcc`] [`lease`] [`auth`] [`cluster`] [`v2`] | deterministic state, without I/O or clocks |
//! | | [`cli`] | code shared by the command-line programs |
//! | 5 | [`storage`] [`client`] | the log and storage engines; the gRPC client |
//! | 4 | [`rpc`] | the method table and message framing |
//! | 3 | [`proto`] [`net`] | protobuf types; streams, listening and dialling |
//! | 2 | [`telemetry`] [`metrics`] | the server's log; its metrics |
//! | 1 | [`runtime`] | threads, tasks and the clock |
//! | 0 | [`error`] [`text`] [`release`] | error types; Go's text formats and tables; the etcd version |
//!
//! A put enters at `server/grpc/kv.rs`, is ordered by `raft::Node::propose`, becomes durable in `storage::wal`, and is
//! applied by `machine::Machine::apply`. Then the client gets its response, and the watch hub is notified. A write is
//! durable before it is visible, visible before it is acknowledged, and acknowledged before watchers are notified.

pub mod adopt;
pub mod auth;
pub mod bench;
pub mod cli;
pub mod client;
pub mod cluster;
pub mod console;
pub mod doctor;
pub mod error;
pub mod etcd_files;
pub mod etcdctl;
pub mod etcdutl;
pub mod lease;
pub mod local;
pub mod machine;
pub mod metrics;
pub mod mvcc;
pub mod net;
pub mod proto;
pub mod proxy;
pub mod raft;
pub mod release;
pub mod rpc;
pub mod runtime;
pub mod server;
pub mod storage;
pub mod telemetry;
pub mod text;
pub mod v2;
