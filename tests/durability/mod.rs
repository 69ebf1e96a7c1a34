//! No acknowledged write is lost and no wrong data is served, after a crash, a bit flip or a full disk.

pub mod bit_flips;
pub mod crashes;
pub mod disk_faults;
pub mod growth;
