//! Fuzzes the parsers of files. Bad input must give an error, and no panic, hang or huge allocation.
//!
//! An input is a list of changes to valid files, so no corpus is needed. The working directory has the unpacked fixtures.

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use kv_base::tables::{Batch, Result, View};
use kv_runtime::blocking::SimScheduler;
use kv_state::machine::Machine;
use kv_state::machine::snapshot::{Export, Import};
use kv_storage::tables::Tables;
use kv_storage::testing::sim_disk::SimDisk;

/// Applies the changes in `input`. Each is an offset, a length and new bytes. The length 0 truncates the file.
pub fn changed(file: &[u8], mut input: &[u8]) -> Vec<u8> {
    let mut file = file.to_vec();
    while let [low, high, length, rest @ ..] = input
        && !file.is_empty()
    {
        let at = usize::from(u16::from_le_bytes([*low, *high])) % file.len();
        let new;
        (new, input) = rest.split_at(usize::from(length % 16).min(rest.len()));
        file[at..]
            .iter_mut()
            .zip(new)
            .for_each(|(byte, new)| *byte = *new);
        if *length == 0 {
            file.truncate(at);
        }
    }
    file
}

/// Sets the checksums of a snapshot to 0, and removes its digest.
pub fn without_checksums(mut snapshot: Vec<u8>) -> Vec<u8> {
    snapshot.truncate(snapshot.len() - 32);
    let mut at = 8;
    while let Some(length @ 1..) = snapshot[at..]
        .first_chunk()
        .copied()
        .map(u32::from_le_bytes)
    {
        snapshot[at + 4..at + 8].fill(0);
        at += 8 + length as usize;
    }
    snapshot[at - 4..at].fill(0);
    snapshot
}

pub static SNAPSHOT: LazyLock<Vec<u8>> =
    LazyLock::new(|| without_checksums(std::fs::read("snapshot.db").unwrap()));

pub fn records(snapshot: &[u8]) -> Result<Batch> {
    let mut import = Import::default();
    let batch = import.push(snapshot)?;
    import.finish().map(|_| batch)
}

/// Starts a state machine, and reads all of its data.
pub fn read_all(view: &dyn View) -> Option<()> {
    let machine = Machine::restore(view, &Default::default()).ok()?;
    machine.store.hash_kv(view, 0).ok()?;
    let mut export = Export::begin(&machine);
    while export.next(view).ok()?.is_some() {}
    Some(())
}

/// Returns a copy of `disk`, in which the files with this extension are changed.
pub fn changed_disk(disk: &SimDisk, extension: &str, input: &[u8]) -> SimDisk {
    let copy = disk.after_kill();
    for path in copy
        .files()
        .iter()
        .filter(|path| path.extension() == Some(extension.as_ref()))
    {
        copy.replace(path, changed(&copy.contents(path).unwrap(), input));
    }
    copy
}

fn open(disk: &SimDisk) -> Result<Tables> {
    SimScheduler::set(Some(SimScheduler::new(|| Duration::ZERO)));
    Tables::open(
        Arc::new(disk.clone()),
        Path::new("/snap"),
        Default::default(),
        Box::new(|| u64::MAX),
        Box::new(|_| {}),
    )
}

/// Reads tables in which the files with this extension are changed.
pub fn read_tables(extension: &str, input: &[u8]) -> Option<()> {
    static VALID: LazyLock<SimDisk> = LazyLock::new(|| {
        let disk = SimDisk::new(0);
        let tables = open(&disk).unwrap();
        tables.load(records(&SNAPSHOT).unwrap()).unwrap();
        tables.close().unwrap();
        disk
    });
    read_all(&open(&changed_disk(&VALID, extension, input)).ok()?)
}

/// Defines a target. Its function must accept the unchanged files, or the changes would not get far.
#[macro_export]
macro_rules! target {
    ($read:expr) => {
        libfuzzer_sys::fuzz_target!(|input: &[u8]| {
            assert!($read(input).is_some() || !input.is_empty());
        });
    };
}
