//! Fuzzes the parsers of files and of network input. Bad input must give an error, and no panic, hang or huge allocation.
//!
//! No corpus is stored. For a file, an input is a list of changes to the valid fixture, which is unpacked in the working
//! directory. For the network, an input is the message itself, and the target creates valid ones as seeds.

pub mod certificate;

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use kv_interfaces::tables::{Batch, Result, View};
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

/// Checks that `read` accepts each seed, and writes them for libFuzzer. The file `seeds` lists their names.
pub fn write_seeds(read: fn(&[u8]) -> Option<()>, seeds: Vec<Vec<u8>>) {
    let mut names = Vec::new();
    for (number, seed) in seeds.iter().enumerate() {
        assert!(read(seed).is_some(), "rejected: {}", seed.escape_ascii());
        let name = format!("seed-{number}");
        std::fs::write(&name, seed).unwrap();
        names.push(name);
    }
    std::fs::write("seeds", names.join(",")).unwrap();
}

/// Defines a target. Its function must accept the seeds, or their mutations would not get far. The default seed is the
/// empty input, which changes no file.
#[macro_export]
macro_rules! target {
    ($read:expr) => {
        $crate::target!($read, vec![Vec::new()]);
    };
    ($read:expr, $seeds:expr) => {
        libfuzzer_sys::fuzz_target!(init: $crate::write_seeds($read, $seeds), |input: &[u8]| {
            $read(input);
        });
    };
}
