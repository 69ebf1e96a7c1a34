//! Compiles the `.proto` files without protoc, and keeps their descriptors for JSON.

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

/// This directory, as seen from the crate `kv-api`.
const DIRECTORY: &str = "../../../proto";

/// The files whose messages are converted to JSON. `etcdctl -w json` decodes their descriptors at each start. A map or
/// an option in them would add 5 ms, because prost-reflect then also loads protobuf's own descriptors.
const JSON_FILES: &[&str] = &["rpc.proto", "lock.proto", "election.proto"];

const OTHER_FILES: &[&str] = &["health.proto", "peer.proto"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={DIRECTORY}");
    let mut compiler = protox::Compiler::new([DIRECTORY])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    compiler.include_imports(true).open_files(JSON_FILES)?;
    fs::write(out.join("json.bin"), compiler.encode_file_descriptor_set())?;
    compiler.open_files(OTHER_FILES)?;
    fs::write(out.join("kv.bin"), compiler.encode_file_descriptor_set())?;
    // prost would name the field `peerURLs` `peer_ur_ls`. The descriptors above keep etcd's names for JSON.
    let mut files = compiler.file_descriptor_set();
    let messages = files
        .file
        .iter_mut()
        .flat_map(|file| &mut file.message_type);
    for field in messages.flat_map(|message| &mut message.field) {
        field.name = Some(field.name().replace("URLs", "Urls"));
    }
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
        .compile_fds(files)?;
    Ok(())
}
