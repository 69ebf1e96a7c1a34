//! The limits that decide the result of a committed entry.

use crate::lease::Lessor;
use crate::machine::follow;
use crate::mvcc::{append, origin};
use crate::v2;

/// Members with different values would diverge. A change needs a new log entry: see "File formats" in
/// `docs/reference/releases.md`.
#[test]
fn limits_inside_apply_are_part_of_the_format() {
    assert_eq!(kv_api::txn::MAX_DEPTH, 128);
    assert_eq!(Lessor::MAX_TTL, 9_000_000_000);
    assert_eq!(follow::PROVISIONAL_TTL, 60);
    assert_eq!(append::MAX_REVISION, 1 << 50);
    assert_eq!(append::MAX_VERSION, 1 << 43);
    assert_eq!(origin::NAME_BYTES, 64);
    assert_eq!(v2::FIRST_INDEX, 3);
    assert_eq!(v2::path::MAX_LEVELS, 100);
    assert_eq!(v2::tree::MAX_TTL_SECONDS, 9_223_372_036);
    assert_eq!(v2::tree::EXPIRE_BATCH, 250);
    assert_eq!(v2::tree::EXPIRE_BYTES, 4 << 20);
    assert_eq!(v2::tree::OVERHEAD_BYTES, 256);
    assert_eq!(v2::history::MAX_EVENTS, 1000);
    assert_eq!(v2::history::MAX_BYTES, 16 << 20);
}
