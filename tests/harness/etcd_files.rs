//! Starts kv on files that the real etcd has written.

use std::path::PathBuf;
use std::process::{Command, Output};

use crate::harness::files::contents;
use crate::harness::{Server, TempDir, binary};

pub const WAL: &str = "member/wal/0000000000000000-0000000000000000.wal";

pub const ROOT: &str = "--user=root:secret";

/// A temporary directory with an unpacked archive of files that etcd wrote.
pub struct Fixture(TempDir);

impl Fixture {
    pub fn new(name: &str) -> Fixture {
        let fixture = Fixture(TempDir::new("import"));
        let root = env!("CARGO_MANIFEST_DIR");
        fixture.sh(&format!(
            "tar --no-same-owner -xzf '{root}/tests/compat/migration/fixtures/{name}.tar.gz'"
        ));
        fixture
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub fn sh(&self, line: &str) {
        let mut shell = Command::new("sh");
        let status = shell
            .args(["-ec", line])
            .current_dir(self.0.path())
            .status();
        assert!(status.expect("a shell").success(), "{line}");
    }

    pub fn kv(&self, words: &[&str]) -> Output {
        let mut kv = Command::new(binary());
        kv.args(words)
            .current_dir(self.0.path())
            .output()
            .expect("kv runs")
    }

    /// Prepares a server on a copy of the directory `name`. Its peers are sockets in the working directory.
    pub fn server(&self, name: &str) -> Server {
        let home = format!("server-{}", fastrand::u32(..));
        self.sh(&format!("mkdir {home}; cp -r {name} {home}/data"));
        let wrapper = ["env", "-C", &self.0.path().to_string_lossy()].map(String::from);
        let mut server = Server::prepare(&self.path(&home), &["--name=a", "--bcrypt-cost=4"]);
        server.add_flag(format!("--initial-cluster=a={}", server.peer_url()));
        server.behind(wrapper.into())
    }
}

pub fn ctl(server: &Server, words: &[&str]) -> String {
    let output = Command::new(binary())
        .args(words)
        .arg(format!("--endpoints={}", server.client_url()))
        .args(["--command-timeout=60s", "--dial-timeout=60s"])
        .output()
        .expect("kv runs");
    assert!(
        output.status.success(),
        "{words:?}: {output:?}\n{}",
        server.log()
    );
    String::from_utf8_lossy(&output.stdout).into()
}

/// Asserts that `server` does not start, that it logs the `reason`, and that its directory stays the same.
pub fn assert_refused(server: &mut Server, reason: &str) {
    let before = contents(&server.data_dir());
    server.spawn();
    let status = server.wait_ready_or_end().expect_err(reason);
    assert_eq!(status.code(), Some(1), "{}", server.log());
    assert!(server.log().contains(reason), "{reason}: {}", server.log());
    assert!(contents(&server.data_dir()) == before, "{reason}");
}
