//! The remaining programs. They may use the server's files, and change them only while no member runs on them.
//!
//! | module | program |
//! |---|---|
//! | [`etcdutl`] | `kv utl` and `etcdutl`: snapshots and data directories |
//! | [`adopt`] | `kv adopt`: the move from etcd |
//! | [`bench`] | `kv bench` and `benchmark`: the load generator |
//! | [`local`] | `kv local`: a cluster on one machine |

pub mod adopt;
pub mod bench;
pub mod etcdutl;
pub mod local;
