#![no_main]

use kv_interfaces::tables::Memory;
use kv_fuzz::{SNAPSHOT, changed, read_all, records};

kv_fuzz::target!(read);

fn read(input: &[u8]) -> Option<()> {
    let tables = Memory::default();
    tables.commit(&records(&changed(&SNAPSHOT, input)).ok()?);
    read_all(&tables)
}
