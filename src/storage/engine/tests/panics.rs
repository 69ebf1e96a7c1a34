//! A panic in an engine's library is reported as one line that names the engine's files.

use super::*;
use crate::engine::marker::EngineFiles;

#[test]
#[ignore = "child process of a_panic_of_an_engine_names_its_files"]
fn panic() {
    let Some((kind, dir)) = helper_arguments() else {
        return;
    };
    std::panic::set_hook(Box::new(|info| {
        let line = super::super::describe_panic(info);
        println!(
            "said: {}",
            line.map_or(String::new(), |line| line.to_string())
        );
    }));
    let engine_files = EngineFiles::claim(kind, &dir).unwrap();
    let metadata = engine_files.db.join("metadata");
    std::fs::create_dir_all(&metadata).unwrap();
    // sled panics on a log file whose name has no valid number. Normally, `sled/files.rs` rejects such a file first.
    std::fs::write(metadata.join("log_zzzzzzzzzzzzzzzz"), "").unwrap();
    let opened = std::panic::catch_unwind(|| {
        let config = ::sled::Config::new().path(&engine_files.db);
        config.open::<128>().is_ok()
    });
    assert!(opened.is_err());
    assert!(std::panic::catch_unwind(|| panic!("our own")).is_err());
}

#[test]
fn a_panic_of_an_engine_names_its_files() {
    let dir = TempDir::new().unwrap();
    let output = helper("panics::panic", Kind::Sled, dir.path())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let said = text.lines().filter_map(|line| line.split_once("said: "));
    let said: Vec<_> = said.map(|(_, line)| line).collect();
    let expected = format!(
        "damaged data in {}: the storage engine panicked: not yet implemented (metadata_store.rs:",
        dir.path().join("db").display()
    );
    assert!(output.status.success(), "{text}");
    assert!(said[0].starts_with(&expected), "{text}");
    assert_eq!(said[1], "");
}
