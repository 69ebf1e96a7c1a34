//! Compiles the `.proto` files without protoc, and keeps their descriptors for JSON.

use std::env;
use std::error::Error;
use std::fs;
use std::path::PathBuf;

const FILES: &[&str] = &[
    "rpc.proto",
    "lock.proto",
    "election.proto",
    "health.proto",
    "peer.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_imports(true).open_files(FILES)?;
    let out = PathBuf::from(env::var("OUT_DIR")?).join("kv.bin");
    fs::write(out, compiler.encode_file_descriptor_set())?;
    tonic_prost_build::configure()
        .build_server(false)
        .bytes(".mvccpb.KeyValue")
        .bytes(".kvpb.EntryRecord")
        .bytes(".kvpb.Forward")
        .bytes(".kvpb.SnapshotPart")
        // Written by hand, because they nest deeper than generated code reads.
        .extern_path(".etcdserverpb.TxnRequest", "crate::proto::txn::TxnRequest")
        .extern_path(
            ".etcdserverpb.TxnResponse",
            "crate::proto::txn::TxnResponse",
        )
        .compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}
