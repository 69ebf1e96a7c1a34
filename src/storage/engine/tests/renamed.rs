//! A redb compaction that runs out of file descriptors after it renamed the new file, before the directory sync.

use std::fs::File;
use std::os::fd::AsRawFd;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::super::redb::Redb;
use super::*;

#[test]
#[ignore = "child process of writes_after_a_failed_compaction_are_durable, with an open file limit"]
fn compact_and_write() {
    let Some((_, dir)) = helper_arguments() else {
        return;
    };
    let engine = Redb::open(&dir).unwrap();
    engine.commit(&put(Table::Meta, b"a", b"1")).unwrap();
    engine.flush().unwrap();
    // Allow one more descriptor. The new file takes it, so opening the directory fails.
    let next = File::open("/dev/null").unwrap().as_raw_fd();
    let usual = getrlimit(Resource::Nofile);
    let scarce = Rlimit {
        current: Some(u64::try_from(next).unwrap() + 1),
        ..usual
    };
    setrlimit(Resource::Nofile, scarce).unwrap();
    let compacted = engine.compact();
    setrlimit(Resource::Nofile, usual).unwrap();
    let error = compacted.unwrap_err().to_string();
    assert!(error.starts_with("cannot replace "), "{error}");
    engine.commit(&put(Table::Meta, b"b", b"2")).unwrap();
    engine.flush().unwrap();
    println!("flushed");
}

#[test]
fn writes_after_a_failed_compaction_are_durable() {
    let dir = TempDir::new().unwrap();
    let mut writer = helper("renamed::compact_and_write", Kind::Redb, dir.path());
    let output = writer.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("flushed"), "{text}");
    let engine = Redb::open(dir.path()).unwrap();
    let expected = pairs(&[("a", "1"), ("b", "2")]);
    assert_eq!(all(&engine, Table::Meta), expected);
}
