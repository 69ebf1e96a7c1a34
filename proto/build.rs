//! Compiles the `.proto` files without protoc, and keeps their descriptors for JSON. Also lists the console's files.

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

const PAGE: &str = "src/console/page";

/// Writes a Rust expression with the name and the content of each file of the console's page.
fn embed_page() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={PAGE}");
    let mut rows = Vec::new();
    for entry in fs::read_dir(PAGE)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if [".html", ".css", ".js", ".svg"]
            .iter()
            .any(|it| name.ends_with(it))
        {
            let path = format!(r#"concat!(env!("CARGO_MANIFEST_DIR"), "/{PAGE}/{name}")"#);
            rows.push(format!("({name:?}, include_bytes!({path})),"));
        }
    }
    rows.sort();
    let out = PathBuf::from(env::var("OUT_DIR")?).join("page.rs");
    Ok(fs::write(out, format!("&[{}]", rows.concat()))?)
}

fn main() -> Result<(), Box<dyn Error>> {
    embed_page()?;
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
