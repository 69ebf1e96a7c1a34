//! The program is one statically linked file.

use std::process::Command;

use crate::harness::binary;

#[test]
fn the_binary_is_static() {
    let listed = Command::new("ldd")
        .arg(binary())
        .output()
        .expect("ldd runs");
    let words = [listed.stdout, listed.stderr].concat();
    let words = String::from_utf8_lossy(&words);
    assert!(
        words.contains("statically linked") || words.contains("not a dynamic executable"),
        "{words}"
    );
}
