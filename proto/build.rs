//! Compiles the `.proto` files without protoc, and keeps their descriptors for JSON.

use std::env;
use std::error::Error;
use std::fs;
use std::path::PathBuf;

/// This directory, as seen from the crate `kv-api`.
const DIRECTORY: &str = "../../proto";

const FILES: &[&str] = &[
    "rpc.proto",
    "lock.proto",
    "election.proto",
    "health.proto",
    "peer.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={DIRECTORY}");
    let mut compiler = protox::Compiler::new([DIRECTORY])?;
    compiler.include_imports(true).open_files(FILES)?;
    let out = PathBuf::from(env::var("OUT_DIR")?).join("kv.bin");
    fs::write(out, compiler.encode_file_descriptor_set())?;
    tonic_prost_build::configure()
        .build_server(false)
        // kv has its own client. Tests use these as a second one.
        .build_client(cfg!(feature = "testing"))
        .bytes(".mvccpb.KeyValue")
        .bytes(".kvpb.EntryRecord")
        .bytes(".kvpb.Forward")
        .bytes(".kvpb.SnapshotPart")
        // Written by hand, because they nest deeper than generated code reads.
        .extern_path(".etcdserverpb.TxnRequest", "crate::txn::TxnRequest")
        .extern_path(".etcdserverpb.TxnResponse", "crate::txn::TxnResponse")
        .compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}
