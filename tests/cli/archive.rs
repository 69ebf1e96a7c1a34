//! `kv archive` with a real member and a directory. `tests/archive` adds S3 and faults.

use std::process::Command;

use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::{AlarmRequest, AlarmType};

use super::guides::{LONG_TIMEOUTS, run_page};
use crate::harness::client::connect;
use crate::harness::cluster::{put, restore};
use crate::harness::process::Process;
use crate::harness::shell::Fixture;
use crate::harness::{TempDir, ask_until, binary, block_on, wait_until};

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

#[test]
fn archiver_warns_while_its_store_hangs() {
    let cluster = Fixture::new(1);
    let archiver = cluster.spawn("archive run store --interval=100ms --base-pause=1s");
    ask_until(|| archiver.log(), |log| log.contains("has passed"));

    // The archiver checks its manifest regularly. Opening a named pipe never returns.
    let warnings = || archiver.log().matches("nothing was stored for").count();
    let before = warnings();
    cluster.check(&[("mkfifo pipe && mv pipe store/*/chain.json", 0, "")]);
    ask_until(warnings, |count| *count > before);
}

#[test]
fn restored_archive_accepts_writes_although_its_base_had_an_alarm() {
    let mut cluster = Fixture::new(1);
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 1,
        alarm: AlarmType::Nospace.into(),
    };
    block_on(async {
        let client = connect(&cluster.servers[0].client_url()).await;
        client.maintenance().alarm(alarm).await.expect("an alarm");
    });

    let archiver = cluster.spawn("archive run store");
    ask_until(|| archiver.log(), |log| log.contains("has passed"));
    drop(archiver);

    for format in ["kv", "etcd"] {
        let file = format!("{}/{format}.db", cluster.dir().display());
        cluster.check(&[(
            &format!("kv archive restore store {file} --format={format}"),
            0,
            "Restored",
        )]);
        cluster.servers[0].kill();
        restore(&cluster.servers, 0, &file);
        cluster.servers[0].restart();
        cluster.check(&[("kv put a 1", 0, "OK")]);
    }
}

#[test]
fn log_without_changes_of_keys_is_not_said_to_advance_the_revision() {
    let mut cluster = Fixture::with_flags(1, &["--backend-batch-interval=1h"]);
    cluster.check(&[("kv put a 1 && kv defrag && kv lease grant 1h", 0, "granted")]);
    cluster.servers[0].kill();

    let named = "is applied, which changes no key";
    cluster.check(&[
        ("kv utl export --data-dir=m0/data --to=exported", 0, named),
        ("kv utl salvage m0/data a.db", 0, named),
    ]);
}

#[test]
fn tools_name_a_log_that_advances_their_database() {
    let mut cluster = Fixture::new(1);
    cluster.check(&[("kv put a 1", 0, "OK")]);
    cluster.servers[0].stop();
    cluster.check(&[("mkdir copy alone && cp -R m0/data/member/snap copy", 0, "")]);
    cluster.servers[0].restart();
    cluster.check(&[("kv del a", 0, "1")]);
    cluster.servers[0].stop();

    let named = "copy/wal is applied, which advances the data from revision 2 to revision 3";
    cluster.check(&[
        ("cp -R m0/data/member/wal copy", 0, ""),
        ("kv restore copy/snap/db --skip-hash-check", 0, named),
        ("kv utl export --data-dir=copy --to=exported", 0, named),
        ("kv utl salvage copy a.db", 0, named),
        (
            "kv utl salvage copy b.db --wal-dir=alone && kv utl snapshot status b.db -w json",
            0,
            "\"revision\":2",
        ),
        (
            "cp -R copy/snap/db alone && kv utl snapshot status alone/db -w json",
            0,
            "\"revision\":2",
        ),
    ]);
}

#[test]
#[ignore = "full set: slow"]
fn doctor_compares_the_archive_and_no_restore_reuses_a_revision() {
    let mut cluster = Fixture::new(1);
    let archive = "kv archive run backups 2>log & until grep -qs passed log; do sleep 0.1; done; kill $!; wait";
    // In a user namespace, the permissions also apply to root.
    let verify = "mkdir -m500 locked; TMPDIR=locked unshare -U kv archive verify backups";
    let doctor = "kv doctor --archive=backups";
    cluster.check(&[
        (archive, 0, ""),
        (verify, 1, "This user has no access"),
        (doctor, 0, "is up to date"),
        ("kv put a 1", 0, "OK"),
        (doctor, 0, "has not reached the cluster's revision 2"),
    ]);
    let (url, mut seen) = (cluster.servers[0].peer_url(), 2);
    let restore = format!(
        "rm -rf m0/data x.db; $(kv archive restore backups x.db | tail -n 1) --name=m0 --data-dir=m0/data \
         --initial-cluster=m0={url} --initial-advertise-peer-urls={url}"
    );
    for _ in 0..2 {
        cluster.servers[0].kill();
        cluster.check(&[(&restore, 0, "")]);
        cluster.servers[0].restart();
        let revision = block_on(put(&cluster.servers[0], "b")).expect("a put");
        assert!(revision > std::mem::replace(&mut seen, revision));
    }
    cluster.check(&[(doctor, 0, "another cluster")]);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn restore_after_an_empty_start_asks_and_offers_the_data_first() {
    // The new cluster has more revisions and keys than the old one before the archiver sees it.
    let page = r#"
    $ fill() { for n in $(seq $2); do kv put $1/$n x >/dev/null; done; }
    $ archive() {
    >     kv archive run backups --interval=100ms --keep=1ms 2>archive.log &
    >     until kv archive status backups 2>&1 | grep -A2 ': tested' | grep -q "to   revision $1"; do sleep 0.1; done
    > }
    $ stop() { kill $(jobs -p); wait; }
    $ kv server 2>server.log & fill old 3; archive '4 '; stop
    $ rm -r default.etcd; kv server 2>server.log & fill new 5; archive '6 '
    $ kv doctor --archive=backups | grep ^risk.*archive
    risk: The archive has earlier data that the cluster may lack.
    $ stop; kv archive restore backups x.db 2>asked || grep History asked
    History … is archived from …, and ends with 3 keys in revision 4 at …
    History … began empty at …, and ends with 5 keys in revision 6 at …
    $ $(grep -m1 -o 'kv archive restore .*' asked) >restored 2>named; grep History named
    History … began empty at …, and ends with 5 keys in revision 6 at …
    $ mv default.etcd empty.etcd; $(grep -o 'kv server --recover-from.*' restored) >/dev/null 2>&1
    $ kv server 2>server.log & kv get --prefix '' --keys-only
    old/1
    old/2
    old/3
    $ archive '[0-9]\{10\}'; until [ $(ls backups | wc -l) = 2 ]; do sleep 0.1; done
    $ kv archive status backups | grep ^Warning
    Warning: no later history is known to have the data of … in revision 6 at …, so its last chain does not expire.
    $ (cd backups; mv $(kv archive status . | sed -n 's/.*out of the archive://p') ..)
    $ kv doctor --archive=backups | grep 'The archive'
    note: The archive is up to date."#;
    run_page(page, LONG_TIMEOUTS);
}
