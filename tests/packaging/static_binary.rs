//! The program is one statically linked file, wherever the system can build one.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::harness::TempDir;
use crate::harness::release::SOURCE;
use crate::harness::shell::text;

fn is_static(program: &Path) -> bool {
    let listed = text(&Command::new("ldd").arg(program).output().expect("ldd runs"));
    listed.contains("statically linked") || listed.contains("not a dynamic executable")
}

#[test]
#[cfg(target_feature = "crt-static")]
fn the_binary_is_static() {
    assert!(is_static(&crate::harness::binary()));
}

/// Builds and runs an empty program with kv's configuration, after the shell command `prepare`. Returns whether it is
/// static, and the output of Cargo.
fn build_after(prepare: &str) -> (bool, String) {
    let dir = TempDir::new("linking");
    let manifest =
        "package = { name = 'kv', edition = '2024' }\nbin = [{ name = 'kv', path = 'main.rs' }]";
    fs::write(dir.path().join("Cargo.toml"), manifest).expect("a file");
    fs::write(dir.path().join("main.rs"), "fn main() {}").expect("a file");

    let script = format!(
        "{prepare}; cp -r '{SOURCE}/.cargo' .; cargo run --target-dir=out; cp out/*/debug/kv ."
    );
    let mut shell = Command::new("unshare");
    shell
        .args(["-rm", "sh", "-ec", &script])
        .current_dir(dir.path());
    let output = shell.output().expect("unshare runs");
    assert!(output.status.success(), "{}", text(&output));

    (is_static(&dir.path().join("kv")), text(&output))
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn the_build_is_dynamic_only_without_a_static_libc_and_says_so() {
    const NOTE: &str = "kv is linked dynamically";

    let (is_static, printed) = build_after("true");
    assert!(is_static && !printed.contains(NOTE), "{printed}");

    let (is_static, printed) = build_after("mount --bind /dev/null $(cc -print-file-name=libc.a)");
    assert!(!is_static);
    assert_eq!(printed.matches(NOTE).count(), 1, "{printed}");
}
