#![no_main]

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use kv_etcd_files::directory::EtcdDirectory;
use kv_etcd_files::messages::Record;
use kv_etcd_files::wal::write::frames;
use prost::Message;

kv_fuzz::target!(read);

const FILES: [&str; 2] = [
    "young/member/snap/db",
    "young/member/wal/0000000000000000-0000000000000000.wal",
];

/// The database, and the log with its checksums set to 0.
static VALID: LazyLock<[Vec<u8>; 2]> = LazyLock::new(|| {
    let [database, log] = FILES.map(|path| fs::read(path).unwrap());
    let (mut rest, mut records) = (&log[..], Vec::new());
    while let Some(length @ 1..) = rest
        .first_chunk()
        .map(|bytes| u32::from_le_bytes(*bytes) as usize)
    {
        let record = Record::decode(&rest[8..8 + length]).unwrap();
        records.push((record.kind, record.data.to_vec()));
        rest = &rest[8 + length.next_multiple_of(8)..];
    }
    [database, frames(0, records)]
});

fn read(input: &[u8]) -> Option<()> {
    for (number, (path, valid)) in FILES.iter().zip(&*VALID).enumerate() {
        let changes = if input.len() % 2 == number {
            input
        } else {
            &[]
        };
        fs::write(path, kv_fuzz::changed(valid, changes)).unwrap();
    }
    let directory = EtcdDirectory::read(
        Path::new("young"),
        Path::new("young/member/wal"),
        Default::default(),
    )
    .ok()?;
    directory.database.read(&mut |_, _| Ok(())).ok()?;
    kv_fuzz::read_all(&directory.database.view())
}
