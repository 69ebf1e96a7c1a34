//! `kv utl salvage` saves what is intact, and reports the rest. `bit_flips.rs` runs it after random damage.

use std::fs;

use super::bit_flips::salvage;
use crate::harness::files::files_below;
use crate::harness::shell::Fixture;

/// Returns a stopped member with a lease, and with two values of the key `colour`. It was restored from a snapshot, so
/// its log does not have this data.
fn member(setup: &str) -> Fixture {
    let mut member = Fixture::with_flags(1, &["--bcrypt-cost=4"]);
    let line = "kv put colour older && kv put colour newer && kv put leased intact --ttl=1h";
    member.check(&[(line, 0, "OK"), (setup, 0, "")]);
    member.servers[0].stop();
    assert!(salvage(&mut member.servers[0]).contains("No loss was found"));
    member.servers[0].stop();
    member
}

/// Changes each file with this extension.
fn damage(member: &Fixture, extension: &str, change: impl Fn(&mut Vec<u8>)) {
    let mut files = files_below(&member.servers[0].data_dir());
    files.retain(|path| path.extension() == Some(extension.as_ref()));
    assert!(!files.is_empty());
    for path in files {
        let mut bytes = fs::read(&path).expect("a readable file");
        change(&mut bytes);
        fs::write(path, bytes).expect("a writable file");
    }
}

fn last_position(bytes: &[u8], text: &str) -> usize {
    let at = bytes
        .windows(text.len())
        .rposition(|part| part == text.as_bytes());
    at.expect("the text is stored")
}

/// Overwrites the last occurrence of `text` in each file with this extension.
fn overwrite(member: &Fixture, extension: &str, text: &str) {
    damage(member, extension, |bytes| {
        let at = last_position(bytes, text);
        bytes[at..][..text.len()].fill(b'#');
    });
}

#[track_caller]
fn assert_report(member: &mut Fixture, parts: &[&str]) {
    let report = salvage(&mut member.servers[0]);
    assert!(parts.iter().all(|part| report.contains(part)), "{report}");
}

const USERS: &str = "kv user add root:secret && kv user grant-role root root && kv auth enable";

#[test]
fn older_value_does_not_replace_a_damaged_one() {
    let mut member = member("true");
    overwrite(&member, "segment", "newer");
    assert_report(
        &mut member,
        &["\"colour\" at revision 3", "1 keys, 1 leases"],
    );
    assert_eq!(member.sh("kv get '' --prefix").1, "leased\nintact\n");
    member.check(&[("kv get colour --rev=2", 1, "compacted")]);
}

#[test]
fn lost_value_is_never_served_as_a_deletion() {
    // The damaged revision is the last one, or its key is written again later.
    for later in ["true", "kv put other 1 && kv put colour newest"] {
        let mut member = member(&format!("kv put colour damaged && {later}"));
        overwrite(&member, "segment", "damaged");
        assert_report(&mut member, &["Lost: the history before revision"]);
        member.check(&[
            ("kv get colour --rev=5", 1, "compacted"),
            ("kv watch colour --rev=5", 5, "compacted"),
            ("etcdctl snapshot save a.db && kv restore a.db", 0, ""),
        ]);
    }
}

#[test]
#[ignore = "full set: slow"]
fn damaged_key_is_reported_by_its_revision() {
    let mut member = member("true");
    overwrite(&member, "segment", "colour");
    assert_report(
        &mut member,
        &["unknown keys at revision 3.", "has an older value"],
    );
}

#[test]
#[ignore = "full set: slow"]
fn damaged_journal_costs_no_user() {
    let mut member = member(USERS);
    overwrite(&member, "journal", "root");
    assert_report(&mut member, &["No loss was found", "1 users"]);
    member.check(&[
        ("kv get colour", 1, "user name is empty"),
        ("kv get colour --user=root:secret", 0, "newer"),
    ]);
}

#[test]
#[ignore = "full set: slow"]
fn loss_of_both_journals_is_reported_and_costs_no_key() {
    let mut member = member(USERS);
    overwrite(&member, "journal", "root");
    overwrite(&member, "spare", "root");
    assert_report(
        &mut member,
        &["Lost: the journal", "Lost: lease ", "AUTHENTICATION IS OFF"],
    );
    assert_eq!(
        member.sh("kv get '' --prefix").1,
        "colour\nnewer\nleased\nintact\n"
    );
}

#[test]
#[ignore = "full set: slow"]
fn damaged_end_of_the_log_is_reported() {
    let mut member = member("true");
    member.servers[0].restart();
    member.check(&[("kv put colour newest", 0, "OK")]);
    member.servers[0].kill();
    overwrite(&member, "wal", "newest");
    assert_report(
        &mut member,
        &["Lost: any changes of keys, leases and users after revision"],
    );
}

#[test]
#[ignore = "full set: slow"]
fn write_that_depends_on_a_lost_record_gets_no_other_result() {
    let mut member = member("true");
    member.servers[0].restart();
    member.check(&[("kv put colour --ignore-value", 0, "OK")]);
    member.servers[0].kill();
    overwrite(&member, "segment", "colour");
    assert_report(&mut member, &["Lost: "]);
    assert_eq!(member.sh("kv get colour --min-mod-rev=5").1, "");
}

#[test]
#[ignore = "full set: slow"]
fn shortened_log_is_never_reported_as_complete() {
    let cases = [
        // Columns: the writes, whether the file keeps its length, and a part of the report.
        ("kv put a erased && kv defrag", true, "Lost: any changes"),
        ("kv defrag && kv put a erased", false, "Lost: any changes"),
        (
            "kv defrag && kv put a erased",
            true,
            "last seconds may be missing",
        ),
    ];

    for (writes, keeps_length, part) in cases {
        let mut member = Fixture::with_flags(1, &["--backend-batch-interval=1h"]);
        member.check(&[(writes, 0, "OK")]);
        member.servers[0].kill();
        damage(&member, "wal", |bytes| {
            let sector = last_position(bytes, "erased") / 512 * 512;
            if keeps_length {
                bytes[sector..].fill(0);
            } else {
                bytes.truncate(sector);
            }
        });

        assert_report(&mut member, &[part, "--bump-revision"]);
    }
}

/// Flips a bit that prevents a start, while a deletion and a put are only in the log.
fn check_flip_costs_nothing(place: impl Fn(&[u8]) -> usize) {
    let mut member = member("true");
    let snap = "m0/data/member/snap";
    member.check(&[(&format!("cp -a {snap} flushed"), 0, "")]);
    member.servers[0].restart();
    member.check(&[("kv del leased && kv put shape round", 0, "OK")]);
    member.servers[0].kill();
    member.check(&[(&format!("rm -r {snap} && mv flushed {snap}"), 0, "")]);
    damage(&member, "segment", |bytes| {
        let at = place(bytes);
        bytes[at] ^= 0x80;
    });
    assert_report(&mut member, &["No loss was found"]);
    assert_eq!(
        member.sh("kv get '' --prefix").1,
        "colour\nnewer\nshape\nround\n"
    );
}

#[test]
#[ignore = "full set: slow"]
fn flipped_bit_in_a_key_costs_no_write() {
    check_flip_costs_nothing(|bytes| last_position(bytes, "colour"));
}

#[test]
#[ignore = "full set: slow"]
fn flipped_bit_in_the_directory_of_a_block_costs_no_write() {
    // The number of records, and the end of the first value.
    for offset in [0, 16] {
        check_flip_costs_nothing(|_| offset);
    }
}

#[test]
fn wrong_arguments_change_nothing() {
    let mut member = Fixture::new(1);
    member.check(&[
        ("kv utl salvage m0/data out.db --timeout=1ms", 2, "in use"),
        ("kv utl salvage m0 out.db", 1, "no data of kv"),
        ("kv utl salvage m0/data m0/data/out.db", 1, "inside it"),
        (
            "kv utl salvage m0/data out.db --wal-dir=none",
            1,
            "its log is missing",
        ),
    ]);
    member.servers[0].kill();
    member.check(&[(
        "test ! -e out.db && touch out.db && kv utl salvage m0/data out.db",
        1,
        "out.db exists",
    )]);
}
