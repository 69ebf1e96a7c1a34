//! Starts kv on files that the real etcd has written, and compares it with what etcd answered on them.
//! `tests/compat/migration/fixtures.py` writes and describes these files.

use std::collections::BTreeMap;
use std::fs;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use kv_api::etcdserverpb::{
    AuthRoleAddRequest, CompactionRequest, DeleteRangeRequest, LeaseRevokeRequest,
};
use kv_api::kvpb::{LogEntry, RequestHeader};
use kv_etcd_files::database::Database;
use kv_etcd_files::directory::{EtcdDirectory, Rules};
use kv_interfaces::Fault;
use kv_interfaces::tables::Write;
use kv_state::machine;
use kv_state::machine::{EntryContext, Machine};

use crate::harness::etcd_files::{Fixture, ROOT, WAL, assert_refused, ctl};
use crate::harness::files::{contents, edit};
use crate::harness::{Server, ask_until, binary, scaled, test_seed, wait_for_moment};

const VERSIONS: [&str; 4] = ["3.4", "3.5", "3.6", "3.7"];
const DB: &str = "member/snap/db";

/// Output fields that are not compared, because they differ between two starts or between versions of etcd.
const VOLATILE: [&str; 5] = [
    "\"Endpoint\"",
    "\"RaftTerm\"",
    "\"HashRevision\"",
    "\"TTL\"",
    "\"ClientURL\"",
];

impl Fixture {
    /// Creates the data directory `replayed`: a copy of the fixture `late`, with an older database that lacks two
    /// thirds of the history.
    fn with_old_database(self) -> Fixture {
        self.sh(&format!("cp -r late replayed; cp early/{DB} replayed/{DB}"));
        self
    }

    fn json<T: serde::de::DeserializeOwned>(&self, name: &str) -> T {
        let text = fs::read(self.path(&format!("{name}.json"))).expect("a file");
        serde_json::from_slice(&text).expect("JSON")
    }

    /// Asserts that `server` answers as etcd did on the directory `name`, in all lines that `is_compared` accepts.
    fn compare_lines(
        &self,
        server: &Server,
        name: &str,
        is_compared: impl Fn(&[String], &str) -> bool,
    ) {
        for (words, expected) in self.json::<Vec<(Vec<String>, Vec<String>)>>(name) {
            let is_kept = |line: &&str| {
                is_compared(&words, line) && !VOLATILE.iter().any(|prefix| line.starts_with(prefix))
            };
            let found = ctl(
                server,
                &words.iter().map(String::as_str).collect::<Vec<_>>(),
            );
            assert_eq!(
                Vec::from_iter(found.lines().filter(is_kept)),
                Vec::from_iter(expected.iter().map(String::as_str).filter(is_kept)),
                "{words:?} on {name} in {}",
                server.data_dir().display()
            );
        }
    }

    fn compare(&self, server: &Server, name: &str) {
        self.compare_lines(server, name, |_, _| true);
    }
}

fn position(bytes: &[u8], part: &[u8]) -> usize {
    let found = bytes.windows(part.len()).rposition(|window| window == part);
    found.expect("the bytes are in the file")
}

/// Returns the shell command that follows `text` in the log.
fn logged_command(server: &Server, text: &str) -> String {
    let log = server.log();
    let (_, rest) = log.split_once(text).expect("the log has the command");
    rest.split('"').next().unwrap_or_default().into()
}

/// Returns the files in the subdirectory `name` of the data directory, by their relative paths.
fn etcd_files(server: &Server, name: &str) -> BTreeMap<PathBuf, Vec<u8>> {
    let dir = server.data_dir().join(name);
    let relative = |path: PathBuf| path.strip_prefix(&dir).expect("inside").to_owned();
    let files = contents(&dir).into_iter();
    files.map(|(path, bytes)| (relative(path), bytes)).collect()
}

/// The line of a member that has imported etcd's files, and waits for the others.
const WAITS: &str = "until a majority of the members runs kv";

/// Gives a stopped member the layout in which builds before 0.1.0 ran it.
fn use_former_layout(fixture: &Fixture, server: &Server) {
    fixture.sh(&format!(
        "cd {}; mkdir kv; mv member kv; touch member kv/imported kv.imported",
        server.data_dir().display()
    ));
}

/// In the former layout, puts etcd's files back into their first place.
fn let_etcd_in(fixture: &Fixture, server: &Server) {
    use_former_layout(fixture, server);
    let member = server.data_dir().join("member");
    fs::remove_file(&member).expect("a plain file");
    fs::rename(member.with_extension("etcd"), member).expect("etcd's files are kept");
}

fn seeded() -> fastrand::Rng {
    fastrand::Rng::with_seed(test_seed())
}

fn imported_member_answers_like_etcd(version: &str) {
    let fixture = Fixture::new(version).with_old_database();
    for (name, expected) in [("young", "young"), ("late", "late"), ("replayed", "late")] {
        let mut server = fixture.server(name);
        let before = etcd_files(&server, "member");
        server.restart();
        fixture.compare(&server, expected);
        if name != "young" {
            let get = ["get", "user3/allowed", "--user=user3:new"];
            assert_eq!(ctl(&server, &get), "user3/allowed\nx\n");
            ctl(&server, &["alarm", "disarm", ROOT]);
            ctl(&server, &["lease", "revoke", "b", ROOT]);
            assert_eq!(ctl(&server, &["get", "leased/11", ROOT]), "");
            let has_v2_keys = version < "3.6";
            assert_eq!(server.log().contains("keys of the v2 API"), has_v2_keys);
        }
        assert!(etcd_files(&server, "member.etcd") == before, "{name}");
    }
}

#[test]
#[ignore = "full set: slow"]
fn imported_member_answers_like_etcd_3_4() {
    imported_member_answers_like_etcd("3.4");
}

#[test]
#[ignore = "full set: slow"]
fn imported_member_answers_like_etcd_3_5() {
    imported_member_answers_like_etcd("3.5");
}

#[test]
#[ignore = "full set: slow"]
fn imported_member_answers_like_etcd_3_6() {
    imported_member_answers_like_etcd("3.6");
}

#[test]
#[ignore = "full set: slow"]
fn imported_member_answers_like_etcd_3_7() {
    imported_member_answers_like_etcd("3.7");
}

#[test]
fn bumped_revision_is_imported() {
    let fixture = Fixture::new("3.7");
    let mut server = fixture.server("bumped");
    server.restart();
    fixture.compare(&server, "bumped");
}

#[test]
fn writes_survive_a_restart_and_the_removal_of_etcds_files() {
    let fixture = Fixture::new("3.6");
    for wal in ["a log", "data/member/wal", "data/member/log", "link"] {
        let mut server = fixture.server("early");
        let home = server.data_dir().with_file_name("");
        std::os::unix::fs::symlink("data/member/wal", home.join("link")).expect("a link");
        if wal == "a log" {
            fixture.sh(&format!(
                "cd {}; mv data/member/wal 'a log'",
                home.display()
            ));
            assert_refused(
                &mut server,
                "if etcd ran with --wal-dir, pass the same flag",
            );
        }
        if wal == "data/member/log" {
            fs::rename(home.join("data/member/wal"), home.join(wal)).expect("moved");
        }
        server.add_flag(format!("--wal-dir={}", home.join(wal).display()));
        server.restart();
        ctl(&server, &["put", "new", "value"]);
        server.kill();
        server.restart();
        fixture.sh(&logged_command(&server, "To delete them: "));
        server.kill();
        server.restart();
        assert_eq!(ctl(&server, &["get", "new"]), "new\nvalue\n");
        assert_eq!(ctl(&server, &["get", "a"]), "a\nsecond\n");
        assert!(!server.log().contains("To delete them"));
    }
}

#[test]
#[ignore = "full set: slow"]
fn member_does_not_start_after_etcd_has_run_again() {
    let fixture = Fixture::new("3.5");
    let mut server = fixture.server("early");
    server.restart();
    server.stop();
    let data = server.data_dir();
    let old = data.join("member.etcd/snap/db");
    let old = fixture.kv(&["utl", "hashkv", &old.to_string_lossy()]);
    assert!(
        String::from_utf8_lossy(&old.stderr).contains("outdated"),
        "{old:?}"
    );
    let_etcd_in(&fixture, &server);
    fixture.sh(&format!("cp -r late/member {}", data.display()));
    assert_refused(&mut server, "Choose one history");
    assert!(!server.log().contains("is newer"), "{}", server.log());
    run_without_loss(&fixture, &server, &logged_command(&server, "data again: "));
    server.restart();
    fixture.compare(&server, "late");
}

/// Runs a remedy, and asserts that the contents of each file are still in the directories of `server`.
fn run_without_loss(fixture: &Fixture, server: &Server, command: &str) {
    let home = server.data_dir().with_file_name("");
    let before = contents(&home);
    fixture.sh(command);

    let after = Vec::from_iter(contents(&home).into_values());
    for (path, bytes) in before {
        assert!(after.contains(&bytes), "{command} loses {path:?}");
    }
}

#[test]
#[ignore = "full set: slow"]
fn choice_of_kvs_data_keeps_its_writes_and_etcds_files() {
    let fixture = Fixture::new("3.5");
    let mut server = fixture.server("early");
    let (data, log) = (server.data_dir(), server.data_dir().with_file_name("log"));
    fs::rename(data.join("member/wal"), &log).expect("moved");
    server.add_flag(format!("--wal-dir={}", log.display()));
    server.restart();
    ctl(&server, &["put", "new", "value"]);
    server.stop();

    let_etcd_in(&fixture, &server);
    let former = "mkdir kv.wal; mv 0*.wal pair kv.wal; rm -r wal.etcd";
    fixture.sh(&format!(
        "(cd {0}; {former}); cp late/member/wal/* {0}",
        log.display()
    ));
    assert_refused(&mut server, "each may have writes that the other lacks");
    let offers = logged_command(&server, "To keep kv's data: ");
    let (first, _) = offers.split_once(". To ").expect("two offers");
    run_without_loss(&fixture, &server, first);
    server.restart();
    assert_eq!(ctl(&server, &["get", "new"]), "new\nvalue\n");
}

#[test]
fn etcds_data_is_offered_first_after_a_trial_without_a_leader() {
    let fixture = Fixture::new("three");
    let mut tried = spawn_member(&fixture, "ahead", "ahead");
    ask_until(|| tried.log(), |log| log.contains(WAITS));
    tried.kill();
    let data = tried.data_dir();
    fixture.sh(&format!("cp -r continued/member {}", data.display()));

    assert_refused(&mut tried, "etcd's data is newer");
    let offers = logged_command(&tried, "they may have later writes. ");
    let (_, first) = offers.split_once(": ").expect("an offer");
    let (first, _) = first.split_once(". Only ").expect("two offers");
    run_without_loss(&fixture, &tried, first);

    // The other member lacks the write `second`, which etcd has acknowledged since the trial.
    tried.spawn();
    let other = &start_members(&fixture, &["behind"])[0];
    assert!(ctl(other, &["get", "second"]).starts_with("second\n"));
}

#[test]
fn etcd_is_locked_out_once_kv_has_a_majority() {
    let fixture = Fixture::new("three");
    let first = spawn_member(&fixture, "ahead", "ahead");
    ask_until(|| first.log(), |log| log.contains(WAITS));
    assert!(first.data_dir().join(DB).is_file());
    let second = &start_members(&fixture, &["behind"])[0];
    for server in [&first, second] {
        ask_until(|| server.data_dir().join(DB).is_dir(), |is_kvs| *is_kvs);
    }
}

#[test]
fn call_of_another_cluster_leaves_etcds_files_in_place() {
    let fixture = Fixture::new("three");
    let tried = spawn_member(&fixture, "ahead", "ahead");
    ask_until(|| tried.log(), |log| log.contains(WAITS));

    fixture.sh("mkdir empty");
    let mut other = fixture.server("empty");
    other.restart();
    let (name, _) = &fixture.json::<BTreeMap<String, (String, u64)>>("members")["ahead"];
    let url = format!("--peer-urls=unix://{name}:2380");
    ctl(&other, &["member", "add", "new", "--learner", &url]);

    let is_final = || tried.data_dir().join(DB).is_dir();
    ask_until(
        || tried.log(),
        |log| log.contains("another cluster dials") || is_final(),
    );
    assert!(!is_final());
}

#[test]
fn call_of_the_own_cluster_from_a_new_address_makes_an_import_final() {
    let fixture = Fixture::new("three");
    let running = start_members(&fixture, &["ahead", "behind"]);
    let members = fixture.json::<BTreeMap<String, (String, u64)>>("members");
    for role in ["ahead", "behind"] {
        let (name, id) = &members[role];
        fixture.sh(&format!("ln {name}:2380 new-{name}:2380"));
        let url = format!("--peer-urls=unix://new-{name}:2380");
        ctl(&running[0], &["member", "update", &format!("{id:x}"), &url]);
        fixture.sh(&format!("rm {name}:2380"));
    }

    let late = spawn_member(&fixture, "stale", "stale");
    ask_until(|| late.data_dir().join(DB).is_dir(), |is_kvs| *is_kvs);
}

#[test]
fn writes_of_etcd_while_kv_waits_for_a_majority_are_noticed() {
    let fixture = Fixture::new("three");
    let mut first = spawn_member(&fixture, "ahead", "ahead");
    ask_until(|| first.log(), |log| log.contains(WAITS));
    fixture.sh(&format!(
        "cp -r continued/member {}",
        first.data_dir().display()
    ));
    let _second = spawn_member(&fixture, "behind", "behind");
    assert!(first.wait_ready_or_end().is_err());
    assert!(
        first.log().contains("Choose one history"),
        "{}",
        first.log()
    );
    assert!(first.data_dir().join(DB).exists());
}

#[test]
fn restored_data_in_place_of_etcds_files_is_not_ignored() {
    let fixture = Fixture::new("3.6");
    let mut server = fixture.server("early");
    server.restart();
    server.kill();
    use_former_layout(&fixture, &server);
    let data = server.data_dir();
    fixture.sh(&format!(
        "cd {}; rm member; mkdir member; cp -r kv/member/snap member",
        data.display()
    ));
    assert_refused(&mut server, "have data of kv");
}

#[test]
fn former_layout_is_moved_into_place() {
    let fixture = Fixture::new("3.6");
    let mut server = fixture.server("early");
    let (data, log) = (server.data_dir(), server.data_dir().with_file_name("log"));
    fs::rename(data.join("member/wal"), &log).expect("moved");
    server.add_flag(format!("--wal-dir={}", log.display()));
    server.restart();
    ctl(&server, &["put", "new", "x"]);
    server.kill();

    use_former_layout(&fixture, &server);
    let former = "mkdir kv.wal; mv 0*.wal pair kv.wal; mv wal.etcd/* .; rmdir wal.etcd";
    fixture.sh(&format!("cd {}; {former}", log.display()));
    server.restart();
    assert_eq!(ctl(&server, &["get", "new"]), "new\nx\n");
    fixture.sh(&format!(
        "cd {}; test \"$(echo *)\" = 'member member.etcd'",
        data.display()
    ));
    assert!(!log.join("kv.wal").exists());
}

#[test]
fn log_is_not_moved_while_another_start_moves_it() {
    let fixture = Fixture::new("3.6");
    let mut server = fixture.server("early");
    let (data, log) = (server.data_dir(), server.data_dir().with_file_name("log"));
    fs::rename(data.join("member/wal"), &log).expect("moved");
    server.add_flag(format!("--wal-dir={}", log.display()));
    server.restart();
    ctl(&server, &["put", "new", "x"]);
    server.kill();

    let unmoved = "mkdir kv.wal; mv 0*.wal pair kv.wal; mv wal.etcd/* .";
    fixture.sh(&format!("cd {}; {unmoved}", log.display()));
    let before = contents(&log);
    let other_start = kv_storage::disk::lock_dir(&log).expect("locked");
    assert_refused(&mut server, "another process");
    assert!(contents(&log) == before);

    drop(other_start);
    server.restart();
    assert_eq!(ctl(&server, &["get", "new"]), "new\nx\n");
}

#[test]
fn missing_data_of_an_unfinished_move_is_no_empty_member() {
    let fixture = Fixture::new("3.6");
    let mut server = fixture.server("early");
    server.restart();
    server.kill();
    use_former_layout(&fixture, &server);
    fixture.sh(&format!("rm -r {}/kv/*", server.data_dir().display()));
    assert_refused(&mut server, "but kv's data in");
}

/// The data disk is restored from before the import, so only the separate log has the later writes.
#[test]
fn log_of_kv_is_not_imported_over() {
    let fixture = Fixture::new("3.6");
    let mut server = fixture.server("early");
    let (data, log) = (server.data_dir(), server.data_dir().with_file_name("log"));
    fs::rename(data.join("member/wal"), &log).expect("moved");
    server.add_flag(format!("--wal-dir={}", log.display()));
    server.restart();
    server.kill();

    fixture.sh(&format!(
        "cd {}; rm -r member; mv member.etcd member",
        data.display()
    ));
    let before = contents(&log);
    assert_refused(&mut server, "cannot import");
    assert!(contents(&log) == before);
}

#[test]
fn deleting_member_wipes_an_import_that_is_not_final() {
    let fixture = Fixture::new("three");
    let mut tried = spawn_member(&fixture, "ahead", "ahead");
    ask_until(|| tried.log(), |log| log.contains(WAITS));
    tried.kill();

    fs::remove_dir_all(tried.data_dir().join("member")).expect("removed");
    tried.spawn();
    ask_until(
        || tried.log(),
        |log| log.contains("this member has no data"),
    );
}

#[test]
fn refused_recovery_leaves_etcds_files_in_place() {
    let fixture = Fixture::new("three");
    let mut tried = spawn_member(&fixture, "stale", "stale");
    ask_until(|| tried.log(), |log| log.contains(WAITS));
    tried.kill();
    let _others = start_members(&fixture, &["ahead", "behind"]);

    // As with kubeadm, the flags list no other member.
    tried.add_flag("--initial-cluster=".into());
    tried.add_flag("--recover".into());
    assert_refused(&mut tried, "has data");
}

#[test]
fn wiped_member_can_be_restored_or_imported_again() {
    let fixture = Fixture::new("3.6");
    let mut server = fixture.server("early");
    let data = server.data_dir().display().to_string();
    server.restart();
    let saved = fixture.path("saved.db").display().to_string();
    ctl(&server, &["snapshot", "save", &saved]);
    server.kill();

    fixture.sh(&format!("rm -r {data}/member"));
    let restored = fixture.kv(&["restore", &saved, "--data-dir", &data]);
    assert!(restored.status.success(), "{restored:?}");

    fixture.sh(&format!("rm -r {data}/member; cp -r early/member {data}"));
    server.restart();
    assert!(
        server
            .data_dir()
            .join("member.etcd.old.1")
            .join("snap/db")
            .is_file()
    );

    server.kill();
    fixture.sh(&format!("rm -r {data}/member"));
    let restored = fixture.kv(&["restore", &saved, "--data-dir", &data]);
    assert!(restored.status.success(), "{restored:?}");
}

#[test]
fn log_deep_inside_etcds_directory_is_imported() {
    let fixture = Fixture::new("3.6");
    let mut server = fixture.server("early");
    let member = server.data_dir().join("member");
    fixture.sh(&format!("cd {}; mkdir a; mv wal a/b", member.display()));
    server.add_flag(format!("--wal-dir={}/a/b", member.display()));
    server.restart();
    ctl(&server, &["put", "new", "x"]);
}

#[test]
fn log_survives_the_removal_of_a_symbolic_link_in_etcds_directory() {
    let fixture = Fixture::new("3.6");
    for wal in ["data/member/wal", "alias/member/wal", "chain"] {
        let mut server = fixture.server("early");
        let home = server.data_dir().with_file_name("");
        fixture.sh(&format!(
            "cd {}; mv data/member/wal log; ln -s ../../log data/member/wal; ln -s data alias; ln -s data/member/wal chain",
            home.display()
        ));
        server.add_flag(format!("--wal-dir={}", home.join(wal).display()));
        server.restart();
        ctl(&server, &["put", "new", "x"]);
        server.kill();
        fs::remove_dir_all(home.join("data/member.etcd")).expect("removed");
        server.restart();
        assert_eq!(ctl(&server, &["get", "new"]), "new\nx\n");
    }
}

#[test]
fn imported_member_without_its_directory_member_gets_the_data_from_the_others() {
    let fixture = Fixture::new("three");
    let mut servers = start_members(&fixture, &["ahead", "behind", "stale"]);
    ctl(&servers[0], &["put", "new", "x"]);
    let member = &mut servers[2];
    member.kill();
    fixture.sh(&format!("rm -r {}/member", member.data_dir().display()));
    member.add_flag("--wait-for-disk=0s".into());
    member.restart();
    assert!(!member.log().contains("Importing"));
    assert_eq!(ctl(member, &["get", "new"]), "new\nx\n");
}

#[test]
fn unusable_directory_is_refused_and_not_changed() {
    type Harm = fn(&Path);
    let cases: [(&str, Harm); 7] = [
        ("is from etcd 3.9.0", |data| {
            edit(&data.join(DB), |bytes| {
                while let Some(at) = bytes
                    .windows(19)
                    .position(|window| window == b"clusterVersion3.5.0")
                {
                    bytes[at + 16] = b'9';
                }
            });
        }),
        ("its end is missing", |data| {
            edit(&data.join(DB), |bytes| bytes.truncate(20_000));
        }),
        ("both meta pages are invalid", |data| {
            edit(&data.join(DB), |bytes| bytes[..8192].fill(0));
        }),
        ("no such file", |data| {
            fs::remove_file(data.join(DB)).expect("removed");
        }),
        // Damage a record whose value contains zeros. They must not make the damage look like an incomplete write.
        (".wal: the record at byte", |data| {
            edit(&data.join(WAL), |bytes| {
                let at = position(bytes, b"zeros");
                bytes[at] ^= 1;
            });
        }),
        ("is missing; the log ends at", |data| {
            edit(&data.join(WAL), |bytes| bytes.truncate(30_000));
        }),
        // The import finds this damage only after it has written most of its files.
        ("does not follow from the earlier version", |data| {
            edit(&data.join(DB), |bytes| {
                while let Some(at) = bytes
                    .windows(10)
                    .position(|window| window == b"\n\x08many/099")
                {
                    bytes[at + 2] = b'A' + (at / 4096 % 26) as u8;
                }
            });
        }),
    ];
    let fixture = Fixture::new("3.5");
    for (reason, harm) in cases {
        let mut server = fixture.server("late");
        harm(&server.data_dir());
        assert_refused(&mut server, reason);
        let check = fixture.kv(&["adopt", "check", &server.data_dir().to_string_lossy()]);
        assert_eq!(check.status.code(), Some(1), "{check:?}");
        assert!(
            String::from_utf8_lossy(&check.stderr).contains(reason),
            "{check:?}"
        );
    }
    let mut server = fixture.server("late");
    server.add_flag("--enable-v2".into());
    assert_refused(&mut server, "keys of the v2 API");

    let mut server = fixture.server("late");
    let etcd = File::open(server.data_dir().join(DB)).expect("a file");
    etcd.lock().expect("locked");
    assert_refused(&mut server, "is locked by a running etcd");
    let check = fixture.kv(&["adopt", "check", &server.data_dir().to_string_lossy()]);
    let report = String::from_utf8_lossy(&check.stdout);
    assert!(
        check.status.success() && report.contains("etcd is running"),
        "{check:?}"
    );
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn full_disk_is_reported_before_the_import() {
    let fixture = Fixture::new("3.7");
    let server = fixture.server("late");
    let small = format!(
        "mount -t tmpfs -o size=8m none {0} && cp -r {1}/member {0} && exec \"$0\" \"$@\"",
        server.data_dir().display(),
        fixture.path("late").display()
    );
    let wrapper = ["unshare", "-rm", "sh", "-c", &small].map(String::from);
    assert_refused(
        &mut server.behind(wrapper.into()),
        "of free disk space, but only",
    );
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn database_on_another_disk_is_refused() {
    let fixture = Fixture::new("3.7");
    let late = fixture.path("late/member").display().to_string();
    for source in ["-t tmpfs none", "--bind member"] {
        let server = fixture.server("late");
        let mount = format!(
            "(cd {} && mount {source} member && cp -r {late} .) && exec \"$0\" \"$@\"",
            server.data_dir().display()
        );
        let wrapper = ["unshare", "-rm", "sh", "-c", &mount].map(String::from);
        assert_refused(&mut server.behind(wrapper.into()), "is on another disk");
    }
}

/// Asserts that `kv adopt check` and the start both refuse behind `wrapper`, and change nothing.
fn assert_both_refuse(server: Server, wrapper: &[&str], reason: &str) {
    let before = contents(&server.data_dir());
    let mut check = Command::new(wrapper[0]);
    check
        .args(&wrapper[1..])
        .arg(binary())
        .args(["adopt", "check"]);
    let check = check.arg(server.data_dir()).output().expect("kv runs");
    assert_eq!(check.status.code(), Some(1), "{check:?}");
    assert!(
        String::from_utf8_lossy(&check.stderr).contains(reason),
        "{check:?}"
    );
    assert!(contents(&server.data_dir()) == before);

    let wrapper = wrapper.iter().map(ToString::to_string).collect();
    assert_refused(&mut server.behind(wrapper), reason);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn mount_inside_etcds_directory_is_refused() {
    let fixture = Fixture::new("3.7");
    for path in ["member/wal", "member/snap", DB] {
        let server = fixture.server("late");
        let path = server.data_dir().join(path).display().to_string();
        let mount = format!("mount --bind {path} {path} && exec \"$0\" \"$@\"");
        let wrapper = ["unshare", "-rm", "sh", "-c", &mount];
        assert_both_refuse(server, &wrapper, "would hide kv's files");
    }
}

#[test]
#[ignore = "full set: needs strace"]
fn file_system_that_cannot_swap_names_is_refused() {
    let fixture = Fixture::new("3.7");
    let wrapper = "strace -Df -o /dev/null -e trace=renameat2 -e inject=renameat2:error=EINVAL";
    let wrapper = Vec::from_iter(wrapper.split(' '));
    assert_both_refuse(fixture.server("late"), &wrapper, "cannot swap two names");
}

#[test]
fn incomplete_last_write_is_ignored() {
    let fixture = Fixture::new("3.7").with_old_database();
    for is_cut in [false, true] {
        let mut server = fixture.server("replayed");
        edit(&server.data_dir().join(WAL), |bytes| {
            let sector = position(bytes, b"large/2").next_multiple_of(512);
            if is_cut {
                bytes.truncate(sector + 3);
            } else {
                bytes[sector..].fill(0);
            }
        });
        server.restart();
        assert!(server.log().contains("ends with an incomplete write"));
        assert_eq!(ctl(&server, &["get", "large/2"]), "");
        assert!(ctl(&server, &["get", "many/099"]).starts_with("many/099\n2-v"));
    }
}

/// `SCALE` multiplies the number of interrupted imports.
#[test]
#[ignore = "full set: slow"]
fn killed_import_starts_again() {
    let mut random = seeded();
    let fixture = Fixture::new("3.6").with_old_database();
    let mut kills = scaled(6);
    let mut longest = Duration::from_millis(20);
    while kills > 0 {
        let mut server = fixture.server("replayed");
        let data = server.data_dir();
        if random.bool() {
            let log = data.with_file_name("log");
            fs::rename(data.join("member/wal"), &log).expect("moved");
            server.add_flag(format!("--wal-dir={}", log.display()));
        }
        let before = etcd_files(&server, "member");
        let is_imported = || data.join("kv").exists() || data.join("member.etcd").exists();
        // Kill at random times, until an import finishes.
        while !is_imported() {
            server.spawn();
            wait_for_moment("the import begins", || {
                server.log().contains("Importing it into")
            });
            let (start, delay) = (Instant::now(), longest.mul_f64(random.f64()));
            while start.elapsed() < delay && !is_imported() {
                std::thread::yield_now();
            }
            server.kill();
            longest = if is_imported() {
                start.elapsed()
            } else {
                kills = kills.saturating_sub(1);
                longest.mul_f64(1.3) + Duration::from_millis(1)
            };
        }
        server.restart();
        fixture.compare(&server, "late");
        assert!(etcd_files(&server, "member.etcd") == before);
        assert!(!data.join("kv.tmp").exists());
    }
}

/// Everything that an import reads from a directory.
#[derive(PartialEq)]
struct Read {
    applied: u64,
    records: Vec<Write>,
    members: String,
    log: Vec<LogEntry>,
}

fn read(data: &Path) -> Result<Read, Fault> {
    let rules = Rules {
        bcrypt_cost: 4,
        ..Rules::default()
    };
    let directory = EtcdDirectory::read(data, &data.join("member/wal"), rules)?;
    let (mut records, mut log) = (Vec::new(), Vec::new());
    directory.database.read(&mut |batch, _| {
        records.extend(batch.writes);
        Ok(())
    })?;
    directory.convert_log(&mut |_, entry| {
        log.push(entry);
        Ok(())
    })?;
    let view = directory.database.view();
    Machine::restore(&view, &Default::default()).expect("a server starts with accepted data");
    Ok(Read {
        applied: directory.applied.index,
        records,
        members: format!("{:?}", directory.members),
        log,
    })
}

/// Flips a bit, usually in used space, or truncates the file. Returns true if it truncated.
fn damage(bytes: &mut Vec<u8>, random: &mut fastrand::Rng) -> bool {
    let mut offsets = std::iter::repeat_with(|| random.usize(..bytes.len()));
    let is_used = |at: &usize| {
        bytes[at.saturating_sub(4)..=*at]
            .iter()
            .any(|byte| *byte != 0)
    };
    let at = offsets.find(is_used).expect("the file has data");
    let is_cut = random.u8(..5) == 0;
    if is_cut {
        bytes.truncate(at);
    } else {
        bytes[at] ^= 1 << random.u8(..8);
    }
    println!("byte {at}, cut: {is_cut}");
    is_cut
}

/// `SCALE` multiplies the number of damaged files. bbolt has no checksums, so a bit flip may
/// change one record, but must never remove one.
#[test]
#[ignore = "full set: slow"]
fn damaged_directory_is_rejected_or_read_completely() {
    let mut random = seeded();
    let mut outcomes = BTreeMap::<&str, u64>::new();
    for version in VERSIONS {
        let fixture = Fixture::new(version);
        let data = fixture.path("late");
        let whole = read(&data).expect("the directory is valid");
        let mut snaps = contents(&data).into_keys().filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "snap")
        });
        let (db, snap) = (data.join(DB), snaps.next_back().expect("a .snap file"));
        let files = [&db, &db, &data.join(WAL), &data.join(WAL), &snap];
        for _ in 0..scaled(200) / 4 {
            let path = files[random.usize(..files.len())];
            println!("{version} {}", path.display());
            let (original, mut is_cut) = (fs::read(path).expect("a file"), false);
            edit(path, |bytes| is_cut = damage(bytes, &mut random));
            let outcome = match read(&data) {
                Err(_) => "rejected",
                Ok(found) if found == whole => "unchanged",
                // If the newest meta page is damaged, the other one describes an earlier state, and the log must supply
                // the missing entries.
                Ok(found) if found.applied != whole.applied => {
                    assert!(
                        *path == db && found.log.ends_with(&whole.log)
                            || whole.log.ends_with(&found.log)
                    );
                    "other last entry"
                }
                Ok(found) if *path == db => {
                    let pairs = found.records.iter().zip(&whole.records);
                    assert_eq!(pairs.filter(|(one, other)| one != other).count(), 1);
                    assert_eq!(found.records.len(), whole.records.len());
                    assert!(!is_cut && found.log == whole.log && found.members == whole.members);
                    "one record changed"
                }
                // A truncated log is accepted, because a crash can leave the same file.
                Ok(found) => {
                    assert!(
                        is_cut
                            && found.records == whole.records
                            && whole.log.starts_with(&found.log)
                    );
                    "shorter log"
                }
            };
            *outcomes.entry(outcome).or_default() += 1;
            fs::write(path, original).expect("a writable file");
        }
    }
    println!("{outcomes:?}");
    assert!(outcomes.contains_key("rejected") && outcomes.contains_key("unchanged"));
}

#[test]
fn damaged_snapshot_is_rejected() {
    let mut random = seeded();
    let fixture = Fixture::new("3.6");
    let original = fs::read(fixture.path("snapshot.db")).expect("a file");
    for _ in 0..scaled(200) / 20 {
        let mut bytes = original.clone();
        let is_cut = damage(&mut bytes, &mut random);
        fs::write(fixture.path("bad.db"), &bytes).expect("a writable file");
        let restore = fixture.kv(&["utl", "snapshot", "restore", "bad.db", "--data-dir=new"]);
        assert_eq!(restore.status.code(), Some(1), "{restore:?}");
        assert!(!fixture.path("new").exists());
        // If only a part of the digest is cut off, the snapshot file is still a complete database.
        let is_complete = is_cut && bytes.len() >= original.len() - 32;
        for words in [
            &["utl", "snapshot", "status"][..],
            &["utl", "hashkv"],
            &["adopt", "check"],
        ] {
            let output = fixture.kv(&[words, &["bad.db"]].concat());
            assert_eq!(
                output.status.code(),
                Some((!is_complete).into()),
                "{output:?}"
            );
        }
    }
}

#[test]
fn database_without_a_log_needs_both_meta_pages() {
    let fixture = Fixture::new("3.7");
    let path = fixture.path("early").join(DB);
    let open = || Database::open(&path).expect("one meta page is enough");
    assert!(open().check_without_log().is_ok());
    edit(&path, |bytes| bytes[4096 + 60] ^= 1);
    assert!(open().check_without_log().is_err());
}

#[test]
#[ignore = "full set: slow"]
fn snapshots_of_etcd_are_described_and_restored() {
    for version in VERSIONS {
        let fixture = Fixture::new(version);
        for (words, expected) in fixture.json::<Vec<(Vec<String>, Vec<String>)>>("snapshot") {
            let words = ["utl"].into_iter().chain(words.iter().map(String::as_str));
            let output = fixture.kv(&words.chain(["snapshot.db"]).collect::<Vec<_>>());
            let found = String::from_utf8_lossy(&output.stdout);
            assert_eq!(
                Vec::from_iter(found.lines()),
                expected,
                "{version}: {output:?}"
            );
        }
        let restore =
            |words: &[&str]| fixture.kv(&[&["utl", "snapshot", "restore"], words].concat());
        assert!(
            restore(&["snapshot.db", "--data-dir=restored"])
                .status
                .success()
        );
        let mut server = fixture.server("restored");
        server.restart();
        // Do not compare IDs or members, because a restore creates a new cluster.
        let is_id =
            |line: &str| line.starts_with("\"ClusterID\"") || line.starts_with("\"MemberID\"");
        fixture.compare_lines(&server, "late", |words, line| {
            words[0] != "member" && !is_id(line)
        });

        let plain = [&format!("early/{DB}"), "--data-dir=plain"];
        assert!(!restore(&plain).status.success());
        let restored = restore(&[&plain[..], &["--skip-hash-check"]].concat());
        assert!(String::from_utf8_lossy(&restored.stderr).contains("Warning: the write-ahead log"));
        let mut server = fixture.server("plain");
        server.restart();
        assert_eq!(ctl(&server, &["get", "a"]), "a\nsecond\n");
    }
}

#[test]
fn imported_requests_get_etcds_permission_checks() {
    let fixture = Fixture::new("3.7");
    let database = Database::open(&fixture.path("snapshot.db")).expect("a database");
    let view = database.view();
    let delete = |key: &str| {
        machine::Command::DeleteRange(DeleteRangeRequest {
            key: key.into(),
            ..Default::default()
        })
    };
    let revoke = || machine::Command::LeaseRevoke(LeaseRevokeRequest { id: 11 });
    let add_role = || machine::Command::AuthRoleAdd(AuthRoleAddRequest { name: "new".into() });
    let compact = machine::Command::Compaction(CompactionRequest {
        revision: 20,
        physical: false,
    });
    let cases = [
        // Columns: user, number of auth changes since the proposal, command, and whether the command is applied.
        ("user3", 0, delete("user3/allowed"), true),
        ("user3", 1, delete("user3/allowed"), false),
        ("user3", 0, delete("a"), false),
        ("root", 1, delete("a"), false),
        ("user3", 0, revoke(), false),
        ("root", 1, revoke(), true),
        ("user3", 0, add_role(), false),
        ("root", 1, add_role(), true),
        // An automatic compaction has no user.
        ("", 0, compact, true),
    ];
    for (user, changes, command, is_applied) in cases {
        let mut machine = Machine::restore(&view, &Default::default()).expect("valid tables");
        let header = RequestHeader {
            username: user.into(),
            auth_revision: if user.is_empty() {
                0
            } else {
                machine.auth.revision() - changes
            },
            from_etcd: true,
            ..Default::default()
        };
        let proposal =
            machine::command::proposal(0, Some(header), command.clone(), Default::default());
        let effect = machine
            .apply(EntryContext::default(), &[proposal], None)
            .expect("no fault");
        assert_eq!(
            effect.outcomes[0].reply.is_ok(),
            is_applied,
            "{user} {changes} {command:?}"
        );
    }
}

/// Starts the member that has `role` in the three-member fixture, with the data directory `dir`.
fn spawn_member(fixture: &Fixture, role: &str, dir: &str) -> Server {
    let (name, _) = &fixture.json::<BTreeMap<String, (String, u64)>>("members")[role];
    let mut server = fixture.server(dir);
    server.add_flag(format!("--name={name}"));
    server.add_flag(format!("--listen-peer-urls=unix://{name}:2380"));
    server.add_flag(format!("--initial-advertise-peer-urls=unix://{name}:2380"));
    server.add_flag("--initial-cluster=a=unix://a:2380,b=unix://b:2380,c=unix://c:2380".into());
    server.spawn();
    server
}

fn start_members(fixture: &Fixture, roles: &[&str]) -> Vec<Server> {
    let mut servers = Vec::from_iter(roles.iter().map(|role| spawn_member(fixture, role, role)));
    for server in &mut servers {
        assert!(server.wait_ready_or_end().is_ok(), "{}", server.log());
    }
    servers
}

/// Starts a majority, writes, and then starts the third member.
fn cluster_continues_etcds_log(roles: [&str; 3]) {
    let fixture = Fixture::new("three");
    let mut servers = start_members(&fixture, &roles[..2]);
    ctl(&servers[0], &["put", "acknowledged/new", "x"]);
    ctl(&servers[0], &["user", "add", "new:password"]);
    servers.extend(start_members(&fixture, &roles[2..]));
    let ids = fixture.json::<BTreeMap<String, (String, u64)>>("members");
    let mut hashes = Vec::new();
    for (server, role) in servers.iter().zip(roles) {
        let keys = ctl(server, &["get", "", "--prefix", "--keys-only"]);
        assert_eq!(keys.matches("acknowledged/").count(), 22, "{role}: {keys}");
        assert!(!keys.contains("lost/"), "{role}: {keys}");
        let hash = ctl(server, &["endpoint", "hashkv", "-w=fields"]);
        assert!(
            hash.contains(&format!("\"MemberID\" : {}", ids[role].1)),
            "{hash}"
        );
        hashes.push(
            hash.lines()
                .find(|line| line.starts_with("\"Hash\""))
                .map(String::from),
        );
    }
    assert!(
        hashes[0].is_some() && hashes.iter().all(|hash| *hash == hashes[0]),
        "{hashes:?}"
    );
    // The members compare the running hashes that are in their snapshots.
    let state_hash = |server: &Server| {
        let path = server.log_path().with_file_name("snapshot");
        ctl(server, &["snapshot", "save", &path.to_string_lossy()]);
        let mut import = kv_state::machine::snapshot::Import::default();
        let bytes = fs::read(path).expect("a snapshot");
        import.push(&bytes[..bytes.len() - 32]).expect("valid");
        import
            .header()
            .map(|header| (header.applied, header.state_hash))
    };
    ask_until(
        || Vec::from_iter(servers.iter().map(state_hash)),
        |hashes| hashes.iter().all(|hash| *hash == hashes[0]),
    );
}

#[test]
fn late_member_drops_its_uncommitted_entries_of_an_earlier_term() {
    cluster_continues_etcds_log(["ahead", "behind", "stale"]);
}

#[test]
fn late_member_drops_its_uncommitted_entries_of_the_last_term() {
    cluster_continues_etcds_log(["stale", "behind", "ahead"]);
}

#[test]
fn longer_log_of_an_earlier_term_loses_the_election() {
    cluster_continues_etcds_log(["stale", "ahead", "behind"]);
}

#[test]
fn entries_that_etcd_has_replaced_are_not_replayed() {
    let fixture = Fixture::new("three");
    fixture.sh(&format!(
        "cp stale/{DB} rejoined/{DB}; grep -q lost/ rejoined/{WAL}"
    ));
    let mut server = fixture.server("rejoined");
    server.add_flag("--force-new-cluster".into());
    server.restart();
    let keys = ctl(&server, &["get", "", "--prefix", "--keys-only"]);
    assert_eq!(keys.matches("acknowledged/").count(), 21, "{keys}");
    assert!(keys.contains("second") && !keys.contains("lost/"), "{keys}");
}

#[test]
fn member_with_a_second_history_of_etcd_does_not_join() {
    let fixture = Fixture::new("three");
    let servers = start_members(&fixture, &["stale", "behind"]);
    ctl(&servers[0], &["put", "first", "history"]);
    let mut late = spawn_member(&fixture, "ahead", "continued");
    assert!(late.wait_ready_or_end().is_err());
    assert!(
        late.log().contains("there are two histories"),
        "{}",
        late.log()
    );
    assert_eq!(ctl(&servers[1], &["get", "second"]), "");
}
