//! A copy of a member's files has its data, and the tools say what it may lack.

use std::time::Duration;

use crate::harness::shell::Fixture;
use crate::harness::wait_within;

#[test]
#[ignore = "full set: slow"]
fn tables_of_a_quiet_member_have_each_write_within_seconds() {
    let member = Fixture::new(1);
    let copy = "rm -rf copy; mkdir copy; cp -R m0/data/member/snap/db copy; kv utl snapshot status copy/db -w fields";

    // The first put may share the flush of the start.
    for keys in 1..=2 {
        member.check(&[(&format!("kv put key{keys} value"), 0, "OK")]);
        wait_within(Duration::from_secs(20), "a copy has the key", || {
            member.sh(copy).1.contains(&format!(r#""Keys" : {keys}"#))
        });
    }
}
