//! This version opens the files of each version in `tests/fixtures`, and gives the answers that are recorded there.
//!
//! `tests/fixtures/write.py` writes the fixture of a version, and describes its data.

use std::fs;
use std::path::PathBuf;

use kv_runtime::testing::transcript;

use crate::harness::{Server, TempDir, shell};

/// Long timeouts, for a busy machine.
const TIMEOUTS: &str = "ETCDCTL_DIAL_TIMEOUT=60s ETCDCTL_COMMAND_TIMEOUT=60s";

fn fixtures() -> Vec<PathBuf> {
    let entries = fs::read_dir("tests/fixtures").expect("a directory");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let fixtures = Vec::from_iter(paths.filter(|path| path.is_dir()));
    assert!(!fixtures.is_empty(), "there is no fixture");
    fixtures
}

/// Unpacks each fixture, and runs the shell line `prepare` on its files. Then starts a member on the directory `data`,
/// and compares its answers. Returns the log of each member.
fn replay_fixtures(prepare: &str) -> Vec<String> {
    let replay = |fixture: PathBuf| {
        let dir = TempDir::new("version");
        let (from, to) = (fixture.display().to_string(), dir.path().display());
        let line = format!("tar -xzf {from}/files.tar.gz -C {to} && cd {to} && {prepare}");
        let output = shell::run(&line, false);
        assert!(output.status.success(), "{line}: {}", shell::text(&output));

        let server = Server::start(dir.path(), &[]);
        let url = server.client_url();
        let settings = format!("ETCDCTL_ENDPOINTS={url} ETCDCTL_USER=root:secret {TIMEOUTS}");
        let ask = |line: &str| {
            let output = shell::run(&format!("export {settings}; cd {to}; {line}"), false);
            transcript::transcript_of(&output)
        };
        transcript::replay(&from, || &ask);
        server.log()
    };
    fixtures().into_iter().map(replay).collect()
}

#[test]
#[ignore = "full set: needs other programs"]
fn data_directory_of_each_version_opens_with_its_contents() {
    for log in replay_fixtures("true") {
        // Without the checkpoint, the answers would be the same.
        let restored = "restored the index from its checkpoint";
        assert!(log.contains(restored), "{log}");
    }
}

#[test]
#[ignore = "full set: needs other programs"]
fn snapshot_of_each_version_restores_its_contents() {
    replay_fixtures("rm -r data && kv utl snapshot restore snapshot.db --data-dir=data");
}
