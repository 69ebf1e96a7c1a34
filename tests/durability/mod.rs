//! No acknowledged write is lost and no wrong data is served, after a crash, a bit flip or a full disk.

mod bit_flips;
mod copies;
mod crashes;
mod disk_faults;
mod growth;
mod newer_files;
mod salvage;
mod versions;
