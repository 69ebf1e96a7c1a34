//! A file from a newer version is never taken for damage: kv says "upgrade", and changes no byte.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use crc32c::{crc32c, crc32c_append};
use kv_api::kvpb::LogEntry;
use kv_api::release::FORMAT_LEVEL;
use kv_storage::disk::RealDisk;
use kv_storage::wal::{self, Wal};
use prost::Message;

use crate::harness::files::{corrupt_files, edit, files_below};
use crate::harness::shell::{run, text};
use crate::harness::{Server, TempDir};

const SECTOR: usize = 512;

fn assert_says_upgrade(dir: &TempDir, command: &str) {
    let output = run(&format!("cd {}; {command}", dir.path().display()), false);
    let is_refused = !output.status.success() && text(&output).contains("upgrade kv");
    assert!(is_refused, "{command}: {}", text(&output));
}

/// Lets `change` edit the directory `member` of a stopped member. Asserts that the server and salvage refuse it.
fn assert_refused(change: impl FnOnce(&Path)) {
    let dir = TempDir::new("newer");
    let mut server = Server::start(dir.path(), &[]);
    server.stop();
    let member = server.data_dir().join("member");
    change(&member);
    // A start removes this file as soon as it has accepted the log.
    fs::write(member.join("wal/0.tmp"), "spare").expect("a file");

    let before = server.data();
    server.assert_refuses("upgrade kv");
    assert_says_upgrade(&dir, "kv utl salvage data salvaged.db");
    assert_eq!(server.data(), before);
}

/// Edits the first segment of the log, and corrects the checksums of its sectors.
fn edit_log(member: &Path, change: impl FnOnce(&mut [u8])) {
    let mut files = files_below(&member.join("wal"));
    files.retain(|path| path.extension().is_some_and(|kind| kind == "wal"));
    edit(&files[0], |bytes| {
        change(bytes);
        for (sector, index) in bytes.chunks_mut(SECTOR).zip(0..2) {
            let (body, checksum) = sector.split_at_mut(SECTOR - 4);
            checksum.copy_from_slice(&crc32c_append(index, body).to_le_bytes());
        }
    });
}

#[test]
fn newer_log_segment_is_refused() {
    assert_refused(|member| edit_log(member, |log| log[8] += 1));
}

#[test]
fn log_record_with_an_unknown_kind_or_flag_is_refused() {
    for offset in [4, 5] {
        let change = |log: &mut [u8]| {
            let seed = crc32c(&log[..SECTOR - 8]);
            let frame = &mut log[SECTOR..];
            frame[offset] = 99;
            let payload = &frame[12..][..frame[0].into()];
            let checksum = crc32c_append(crc32c_append(seed, &frame[..8]), payload);
            frame[8..12].copy_from_slice(&checksum.to_le_bytes());
        };
        assert_refused(|member| edit_log(member, change));
    }
}

#[test]
fn log_entry_of_a_higher_level_is_refused() {
    assert_refused(|member| {
        let opened = Wal::open(
            Arc::new(RealDisk),
            &member.join("wal"),
            Default::default(),
            Box::new(|_| {}),
        );
        let (log, found) = opened.expect("a log");
        let last = found.last.expect("an entry");
        let entry = LogEntry {
            level: FORMAT_LEVEL + 1,
            ..LogEntry::default()
        };
        let record = wal::Entry {
            index: last.index + 1,
            term: last.term,
            data: entry.encode_to_vec().into(),
        };
        log.append(vec![record], Box::new(|_| {}));
        log.close().expect("written");
    });
}

#[test]
fn newer_tables_are_refused_although_their_catalog_is_unreadable() {
    assert_refused(|member| {
        let file = member.join("snap/db/format");
        assert_eq!(fs::read_to_string(&file).expect("a file"), "1 90f599e3\n");
        fs::write(file, format!("2 {:08x}\n", crc32c(b"2"))).expect("a file");
        corrupt_files(&member.join("snap/db/catalog"));
        fs::write(member.join("repair"), "damaged.1\nreason").expect("a file");
    });
}

#[test]
fn note_of_a_newer_version_starts_no_repair() {
    let dir = TempDir::new("newer-note");
    let mut server = Server::start(dir.path(), &[]);
    server.stop();
    fs::write(server.data_dir().join("member/repair"), "future.1\nreason").expect("a file");
    server.assert_refuses("upgrade kv");
}

#[test]
fn newer_snapshot_is_refused() {
    let dir = TempDir::new("newer-snapshot");
    let header = b"H\x02\0\0\0";
    let checksum = crc32c_append(crc32c(&[0; 8]), header).to_le_bytes();
    let length = (header.len() as u32).to_le_bytes();
    let mut file = [&b"kvsnap\r\n"[..], &length, &checksum, header].concat();
    file.resize(kv_api::snapshot::BLOCK_BYTES as usize, 0);
    fs::write(dir.path().join("newer.db"), file).expect("a file");

    assert_says_upgrade(
        &dir,
        "kv utl snapshot restore newer.db --skip-hash-check --data-dir=data",
    );
    assert!(!dir.path().join("data").exists());
}
