//! The remaining programs. They may use the server's files, and change them only while no member runs on them.
//!
//! | module | program |
//! |---|---|
//! | [`etcdutl`] | `kv utl` and `etcdutl`: snapshots and data directories |
//! | [`adopt`] | `kv adopt`: the move from etcd |
//! | [`archive`] | `kv archive`: the continuous backup |
//! | [`bench`] | `kv bench` and `benchmark`: the load generator |
//! | [`cert`] | `kv cert`: the cluster key and client certificates |
//! | [`local`] | `kv local`: a cluster on one machine |

pub mod adopt;
pub mod archive;
pub mod bench;
pub mod cert;
pub mod etcdutl;
pub mod local;
