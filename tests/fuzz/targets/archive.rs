#![no_main]

use std::fs;
use std::process::ExitCode;

use aws_lc_rs::digest::{SHA256, digest};
use kv_fuzz::{changed, without_checksums};
use serde_json::{Map, Value};

kv_fuzz::target!(verify);

fn sha256(name: &str, bytes: &[u8]) -> String {
    let hash = digest(&SHA256, &[name.as_bytes(), bytes].concat());
    hash.as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

fn names(dir: &str) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap().flatten();
    let mut names = Vec::from_iter(entries.map(|entry| entry.file_name().display().to_string()));
    names.sort();
    names
}

/// Copies the archive with valid checksums. Changes its manifest, its segments, or their compressed bytes.
fn verify(input: &[u8]) -> Option<()> {
    let change = |kind, bytes: &[u8]| {
        changed(
            bytes,
            if (input.len() % 4).min(2) == kind {
                input
            } else {
                &[]
            },
        )
    };
    let id = &names("archive")[0];
    let read = |name: &str| fs::read(format!("archive/{id}/{name}")).unwrap();
    let write =
        |name: &str, bytes: &[u8]| fs::write(format!("changed/{id}/{name}"), bytes).unwrap();
    let checksum = |name: &str, bytes: &[u8]| sha256(&format!("{id}/{name}"), bytes);
    let (pack, unpack) = (
        |bytes: &[u8]| zstd::bulk::compress(bytes, 1).unwrap(),
        |bytes: &[u8]| zstd::decode_all(bytes).unwrap(),
    );
    fs::create_dir_all(format!("changed/{id}")).unwrap();

    let base = pack(&without_checksums(unpack(&read("base"))));
    write("base", &base);
    let manifest: Map<_, _> = serde_json::from_slice(&change(0, &read("chain.json"))).ok()?;
    let mut manifest = Value::Object(manifest);
    (manifest["sha256"], manifest["checksum"]) = (sha256("", &base).into(), "".into());
    manifest["checksum"] = checksum("chain.json", manifest.to_string().as_bytes()).into();
    let manifest = format!("{manifest:#}\n").into_bytes();
    write("chain.json", &manifest);

    let mut previous = checksum("chain.json", &manifest);
    for name in names(&format!("archive/{id}"))
        .iter()
        .filter(|name| name.ends_with(".changes"))
    {
        let object = read(name);
        let mut message = unpack(&object[..object.len() - previous.len()]);
        // Only a segment with revisions begins with field 1.
        if message[0] >> 3 == 1 {
            message = change(2, &message);
        }
        prost::encoding::string::encode(2, &previous, &mut message);
        let packed = change(1, &pack(&message));
        previous = checksum(name, &packed);
        write(name, &[&packed, previous.as_bytes()].concat());
    }
    let code = kv_archive::main(["kv", "verify", "changed"].map(Into::into).into());
    (code == ExitCode::SUCCESS).then_some(())
}
