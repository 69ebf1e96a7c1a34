#![no_main]

use std::path::Path;
use std::sync::{Arc, LazyLock};

use kv_storage::testing::sim_disk::SimDisk;
use kv_storage::wal::{Entry, Options, Position, Recovered, Wal};

kv_fuzz::target!(read);

fn open(disk: &SimDisk) -> Option<(Wal, Recovered)> {
    let options = Options {
        segment_bytes: 4096,
        ..Options::default()
    };
    Wal::open(
        Arc::new(disk.clone()),
        Path::new("/wal"),
        options,
        Box::new(|_| {}),
    )
    .ok()
}

/// Several segments, with each kind of record.
static VALID: LazyLock<SimDisk> = LazyLock::new(|| {
    let disk = SimDisk::new(0);
    for index in 1..12 {
        let (wal, _) = open(&disk).unwrap();
        let entry = |index| Entry {
            index,
            term: 1,
            data: vec![7; 20 * index as usize].into(),
        };
        wal.save_vote("vote".into(), Box::new(|_| {}));
        wal.append(vec![entry(index), entry(index + 1)], Box::new(|_| {}));
        wal.truncate_after(Some(Position { term: 1, index }));
        wal.save_committed("committed".into());
        wal.purge(Position {
            term: 1,
            index: index / 4,
        });
        wal.close().unwrap();
    }
    disk
});

fn read(input: &[u8]) -> Option<()> {
    let (wal, found) = open(&kv_fuzz::changed_disk(&VALID, "wal", input))?;
    wal.read(found.purged?.index + 1..found.last?.index + 1, usize::MAX)
        .ok()
        .map(drop)
}
