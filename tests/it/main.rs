//! Integration tests: those that need several modules or a real process. They form one binary, so that they are linked
//! only once.

mod auth;
mod auth_consistency;
mod auth_matrix;
mod bench;
mod binary;
mod bit_flips;
mod checkpoint;
mod client;
mod cluster;
mod completion;
mod ctl;
mod deploy;
mod discovery;
mod disk_faults;
mod doctor;
mod durability;
mod error_messages;
mod fuse_disk;
mod fuzz_credentials;
mod fuzz_grpc;
mod fuzz_http;
mod gateway;
mod generated_files;
mod growth;
mod guides;
mod isolation;
mod kubernetes;
mod large_state;
mod layers;
mod limits;
mod local_cluster;
mod locks;
mod machine;
mod membership_disk_loss;
mod membership_restore;
mod memory;
mod mvcc;
mod mvcc_model;
mod proxy;
mod proxy_cluster;
mod readme;
mod server;
#[allow(dead_code)]
mod sim;
mod soak;
#[allow(dead_code)]
mod support;
mod tls;
mod traces;
mod transcript;
mod transcript_command;
mod usability;
mod utl;
mod v2;
mod wal;
