//! A copy of a member's files has its data, and the tools say what it may lack.

use std::time::Duration;

use crate::harness::files::contents;
use crate::harness::shell::Fixture;
use crate::harness::wait_within;

#[test]
#[ignore = "full set: slow"]
fn tables_of_a_quiet_member_have_each_write_within_seconds() {
    let member = Fixture::new(1);
    let copy = "rm -rf copy; mkdir copy; cp -R m0/data/member/snap/db copy; kv utl snapshot status copy/db -w fields";

    // The first put may share the flush of the start.
    for keys in 1..=2 {
        member.check(&[(&format!("kv put key{keys} value"), 0, "OK")]);
        wait_within(Duration::from_secs(20), "a copy has the key", || {
            member.sh(copy).1.contains(&format!(r#""Keys" : {keys}"#))
        });
    }
}

/// Returns a killed member with the key `flushed` in its tables, and `logged` only in its log.
fn killed_member() -> Fixture {
    let mut member = Fixture::with_flags(1, &["--backend-batch-interval=1h"]);
    // The last entry records that the put is committed.
    let writes = "kv put flushed 1 && kv defrag && kv put logged 1 && kv lease grant 600";
    member.check(&[(writes, 0, "granted")]);
    member.servers[0].kill();
    member
}

#[test]
fn tools_say_what_a_copy_without_its_log_may_lack() {
    let restore = "kv utl snapshot restore --skip-hash-check";
    killed_member().check(&[
        (
            "cp -R m0/data/member/snap/db backup.db && rm -r m0/data/member/wal",
            0,
            "",
        ),
        (
            "kv utl snapshot status backup.db -w fields",
            0,
            r#""Keys" : 1"#,
        ),
        (
            &format!("{restore} backup.db --data-dir=a"),
            0,
            "last seconds may be missing",
        ),
        (
            &format!("{restore} m0/data/member/snap/db --data-dir=b"),
            0,
            "last seconds may be missing",
        ),
        (
            "kv utl export --data-dir=m0/data --to=c",
            1,
            "last seconds may then be missing",
        ),
    ]);
}

/// Runs each command that only reads on the copy `member.bak`, through the command `wrapper`.
fn read_copy(wrapper: &str) {
    let member = killed_member();
    member.check(&[("mv m0/data/member member.bak", 0, "")]);
    let files = || contents(&member.dir().join("member.bak"));
    let before = files();

    for (command, printed) in [
        (
            "snapshot status member.bak/snap/db -w fields",
            r#""Keys" : 2"#,
        ),
        (
            "hashkv member.bak/snap/db -w fields",
            r#""Hash revision" : 3"#,
        ),
        (
            "snapshot restore member.bak/snap/db --skip-hash-check -w json",
            r#""keys":2"#,
        ),
        ("export --data-dir=member.bak --to=exported", "2 keys"),
        ("salvage member.bak salvaged.db", "2 keys"),
    ] {
        member.check(&[(&format!("{wrapper} kv utl {command}"), 0, printed)]);
    }
    assert!(files() == before, "a command has changed the copy");
}

#[test]
fn complete_copy_works_under_any_name_and_without_a_temporary_directory() {
    read_copy("TMPDIR=missing");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn commands_that_only_read_work_on_a_read_only_directory() {
    read_copy(
        r#"TMPDIR=missing unshare -rm sh -c 'mount --bind -o ro member.bak member.bak && exec "$0" "$@"'"#,
    );
}

#[test]
fn tools_read_the_given_database_and_name_their_choice_in_a_directory() {
    let mut member = killed_member();
    member.check(&[("cp -R m0/data/member bak && cp -R bak/snap m0/data", 0, "")]);
    member.servers[0].restart();
    member.check(&[("kv del '' --prefix && kv lease grant 600", 0, "granted")]);
    member.servers[0].kill();

    let restores = |db: &str, keys: usize| {
        let line = format!(
            "rm -rf new; kv utl snapshot restore {db} --skip-hash-check --data-dir=new -w json"
        );
        member.check(&[(&line, 0, &format!(r#""keys":{keys}"#))]);
    };
    // The second copy ends up inside the first.
    member.check(&[("cp -R m0/data/member bak", 0, "")]);
    restores("bak/snap/db", 2);
    restores("bak/member/snap/db", 0);
    restores("m0/data/snap/db", 1);

    // This is where the member's log is with `--wal-dir=m0/data/wal`.
    member.check(&[("mv m0/data/member/wal m0/data", 0, "")]);
    restores("m0/data/snap/db", 1);
    member.check(&[("kv utl hashkv m0/data/snap/db", 0, "wal is ignored")]);

    let choice = "uses bak/member/snap/db, and ignores bak/snap/db";
    member.check(&[
        ("kv utl export --data-dir=bak --dry-run", 0, choice),
        ("kv utl salvage bak salvaged.db", 0, choice),
        ("kv utl defrag --data-dir=bak", 0, choice),
        ("kv adopt check bak", 1, choice),
    ]);
}

#[test]
#[cfg(target_os = "linux")]
fn denied_access_is_not_reported_as_missing_data() {
    let member = killed_member();
    // Without its capabilities, root is denied too.
    let wrapper = "$([ $(id -u) = 0 ] && echo setpriv --bounding-set=-all --inh-caps=-all)";
    let is_denied = |dir: &str, command: &str| {
        let line = format!("chmod 0 {dir}; {wrapper} kv {command}; chmod 700 {dir}");
        let (_, shown) = member.sh(&line);
        assert!(
            shown.contains(dir) && shown.contains("permission denied"),
            "{line}: {shown}"
        );
    };

    for below in [
        "",
        "/member",
        "/member/snap",
        "/member/snap/db",
        "/member/wal",
    ] {
        let dir = format!("m0/data{below}");
        is_denied(&dir, "utl export --data-dir=m0/data --dry-run");
        is_denied(&dir, "utl salvage m0/data salvaged.db");
        is_denied(&dir, "utl snapshot status m0/data/member/snap/db");
    }
    is_denied("m0", "archive status m0/data");
}
