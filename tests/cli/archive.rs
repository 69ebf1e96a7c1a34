//! `kv archive` with a real member and a directory. `tests/archive` adds S3 and faults.

use std::process::Command;

use crate::harness::cluster::restore;
use crate::harness::process::Process;
use crate::harness::shell::Fixture;
use crate::harness::{TempDir, ask_until, binary, wait_until};

#[test]
fn lost_member_is_restored_to_an_archived_revision() {
    let (mut cluster, dir) = (Fixture::new(1), TempDir::new("archive"));
    let [archive, file] =
        ["archive", "restored.db"].map(|name| format!("{}/{name}", dir.path().display()));
    cluster.check(&[("kv put a 1", 0, "OK")]);

    let mut command = Command::new(binary());
    command.args(["archive", "run", &archive, "--interval=100ms"]);
    command.args(["--endpoints", &cluster.servers[0].client_url()]);
    let archiver = Process::spawn(&mut command, dir.path().join("archiver.log"));
    wait_until("the snapshot is tested", || {
        archiver.log().contains("passed")
    });
    cluster.check(&[("kv put b 2 && kv del a", 0, "OK")]);
    let status = || cluster.sh(&format!("kv archive status {archive}")).1;
    ask_until(status, |text| text.contains("archived up to revision 4"));
    drop(archiver);
    cluster.servers[0].kill();

    let line = format!("kv archive restore {archive} {file} --to=3");
    cluster.check(&[(&line, 0, "Restored revision 3")]);
    restore(&cluster.servers, 0, &file);
    cluster.servers[0].restart();
    cluster.check(&[("kv get --prefix ''", 0, "a\n1\nb\n2\n")]);
}
