//! Tests of the lessor with fixed times, and with random operations.

use std::collections::HashMap;

use bytes::Bytes;
use kv_interfaces::tables::{Memory, Write};

use super::*;

const MINUTE: u64 = 60;

impl Lessor {
    fn expired(&self, now: Uptime, limit: usize) -> Vec<LeaseId> {
        self.expired_if(now, limit, |_| true)
    }
}

fn at(seconds: u64) -> Uptime {
    Uptime(Duration::from_secs(seconds))
}

fn millis(millis: u64) -> Uptime {
    Uptime(Duration::from_millis(millis))
}

/// Runs `change` and returns what it wrote.
fn drafted<T>(change: impl FnOnce(&mut Batch) -> T) -> (T, Vec<Write>) {
    let mut batch = Batch::default();
    let outcome = change(&mut batch);
    (outcome, batch.writes)
}

fn granted(leases: &[(i64, i64)]) -> Lessor {
    let mut lessor = Lessor::default();
    for (id, ttl) in leases {
        drafted(|batch| lessor.grant(batch, LeaseId(*id), *ttl, 0, at(0)))
            .0
            .expect("granted");
    }
    lessor
}

#[test]
fn pause_of_the_leader_postpones_expiry_once() {
    let grace = Duration::from_secs(1);
    let mut lessor = granted(&[(1, 2), (2, 6), (3, 6), (4, 60)]);
    lessor.promote(at(0), Duration::ZERO);
    (0..=12).for_each(|step| lessor.scan(millis(250 * step), grace));

    // The revocation of the first lease may be proposed already.
    assert!(matches!(
        lessor.renew(LeaseId(1), millis(4500)),
        Renewal::Expired
    ));
    assert!(matches!(
        lessor.renew(LeaseId(2), at(6)),
        Renewal::Renewed { .. }
    ));
    lessor.scan(at(6), grace);
    assert_eq!(lessor.expired(at(6), 9), [LeaseId(1)]);

    // The second pause postpones only the lease that was renewed.
    lessor.scan(at(20), grace);
    assert_eq!(lessor.expired(at(20), 9), [1, 3].map(LeaseId));
    assert_eq!(lessor.expired(at(59), 9), [1, 3, 2].map(LeaseId));
}

#[test]
fn all_members_renew_their_leases_with_the_same_writes() {
    let writes = [(); 2].map(|()| {
        let mut lessor = granted(&Vec::from_iter((1..=20).map(|id| (id, 600))));
        drafted(|batch| (1..=20).for_each(|id| lessor.checkpoint(batch, LeaseId(id), 300)));
        drafted(|batch| lessor.renew_all(batch, at(0))).1
    });
    assert_eq!(writes[0].len(), 20);
    assert_eq!(writes[0], writes[1]);
}

#[test]
fn slow_promotion_leaves_time_to_renew() {
    let mut lessor = granted(&[(1, 2)]);
    lessor.promote(at(0), Duration::ZERO);
    lessor.scan(at(3), Duration::from_secs(1));
    assert_eq!(lessor.expired(at(3), 9), []);
    assert_eq!(lessor.remaining(LeaseId(1), at(3)), Some(1));
    assert_eq!(lessor.expired(at(4), 9), [LeaseId(1)]);
}

#[test]
fn renewal_that_waited_through_two_pauses_of_the_leader_succeeds() {
    let mut lessor = granted(&[(1, 2)]);
    lessor.promote(at(0), Duration::ZERO);
    lessor.scan(at(0), Duration::from_secs(1));
    lessor.scan(at(3), Duration::from_secs(1));
    let renewal = lessor.renew(LeaseId(1), at(6));
    assert!(matches!(renewal, Renewal::Renewed { .. }), "{renewal:?}");
}

#[test]
fn grants_are_checked_in_etcds_order() {
    let cases = [
        // Columns: ID, TTL, expected result.
        (0, 10, Err(ApiError::LeaseNotFound)),
        (7, Lessor::MAX_TTL + 1, Err(ApiError::LeaseTTLTooLarge)),
        (7, 10, Err(ApiError::LeaseExist)),
        (8, Lessor::MAX_TTL, Ok(Lessor::MAX_TTL)),
        (-9, 10, Ok(10)),
        (i64::MIN, 10, Ok(10)),
        (10, 0, Ok(1)),
        (11, -5, Ok(1)),
    ];
    let mut lessor = granted(&[(7, 10)]);
    for (id, ttl, answer) in cases {
        let (reply, writes) = drafted(|batch| lessor.grant(batch, LeaseId(id), ttl, 0, at(0)));
        assert_eq!(reply, answer, "id {id} ttl {ttl}");
        assert_eq!(writes.len(), usize::from(answer.is_ok()), "id {id}");
    }
    lessor.validate();
}

#[test]
fn a_key_is_attached_to_one_lease_at_most() {
    let mut lessor = granted(&[(1, 10), (2, 10)]);
    let keys = |lessor: &Lessor, id| -> Vec<Bytes> {
        lessor
            .keys(LeaseId(id))
            .expect("a lease")
            .map(|key| Bytes::copy_from_slice(key))
            .collect()
    };
    for key in ["c", "a", "b", "a"] {
        lessor.attach(key.as_bytes(), LeaseId(1));
    }
    assert_eq!(keys(&lessor, 1), ["a", "b", "c"]);
    lessor.attach(b"b", LeaseId(2));
    lessor.detach(b"c");
    lessor.detach(b"unknown");
    lessor.attach(b"d", LeaseId(3));
    lessor.validate();
    assert_eq!(keys(&lessor, 1), ["a"]);
    assert_eq!(keys(&lessor, 2), ["b"]);
    assert_eq!(lessor.holder(b"d"), None);
    let (reply, writes) = drafted(|batch| lessor.revoke(batch, LeaseId(2)));
    assert_eq!((reply, writes.len()), (Ok(()), 1));
    assert_eq!(lessor.holder(b"b"), None);
    assert!(lessor.keys(LeaseId(2)).is_none());
    lessor.validate();
}

#[test]
fn only_a_leader_lets_leases_expire() {
    let mut lessor = granted(&[(1, 10), (2, 5)]);
    assert_eq!(lessor.expired(at(1000), 10), []);
    assert_eq!(lessor.remaining(LeaseId(1), at(0)), Some(FOREVER));
    assert_eq!(lessor.renew(LeaseId(1), at(0)), Renewal::NotPrimary);
    assert_eq!(lessor.leases().ids(), [LeaseId(1), LeaseId(2)]);

    lessor.promote(at(100), Duration::from_secs(1));
    lessor.validate();
    assert_eq!(lessor.leases().ids(), [LeaseId(2), LeaseId(1)]);
    assert_eq!(lessor.expired(millis(105_999), 10), []);
    assert_eq!(lessor.expired(at(106), 10), [LeaseId(2)]);
    assert_eq!(lessor.expired(at(111), 10), [LeaseId(2), LeaseId(1)]);
    assert_eq!(lessor.expired(at(111), 1), [LeaseId(2)]);

    lessor.demote();
    lessor.validate();
    assert_eq!(lessor.expired(at(1000), 10), []);
}

#[test]
fn remaining_time_is_rounded_towards_zero() {
    let mut lessor = granted(&[(1, 10)]);
    lessor.promote(at(0), Duration::ZERO);
    let cases = [
        (0, 10),
        (1, 9),
        (9_001, 0),
        (10_000, 0),
        (10_999, 0),
        (11_000, -1),
        (12_500, -2),
    ];
    for (now, left) in cases {
        assert_eq!(
            lessor.remaining(LeaseId(1), millis(now)),
            Some(left),
            "{now} ms"
        );
    }
    assert_eq!(lessor.remaining(LeaseId(2), at(0)), None);
}

#[test]
fn a_renewal_gives_the_full_time_unless_it_comes_too_late() {
    let mut lessor = granted(&[(1, 10)]);
    lessor.promote(at(0), Duration::ZERO);
    let renewed = Renewal::Renewed {
        ttl: 10,
        stale_checkpoint: false,
    };
    assert_eq!(lessor.renew(LeaseId(1), at(9)), renewed);
    assert_eq!(lessor.expired(at(18), 10), []);
    lessor.scan(at(19), Duration::ZERO);
    assert_eq!(lessor.renew(LeaseId(1), at(19)), Renewal::Expired);
    assert_eq!(lessor.renew(LeaseId(2), at(19)), Renewal::NotFound);
    lessor.validate();
}

#[test]
fn a_new_leader_continues_from_the_checkpoint_of_a_long_lease() {
    let mut lessor = granted(&[(1, 12 * MINUTE as i64), (2, 5 * MINUTE as i64)]);
    lessor.promote(at(0), Duration::ZERO);
    assert_eq!(lessor.take_checkpoints(at(5 * MINUTE - 1), 10), []);
    let due = lessor.take_checkpoints(millis(5 * MINUTE * 1000 + 1), 10);
    let first = LeaseCheckpoint {
        id: 1,
        remaining_ttl: 7 * MINUTE as i64,
    };
    assert_eq!(due, [first], "rounded up");
    assert_eq!(lessor.take_checkpoints(at(5 * MINUTE + 2), 10), [], "taken");
    assert_eq!(lessor.take_checkpoints(at(11 * MINUTE), 10).len(), 1);
    assert_eq!(
        lessor.take_checkpoints(at(20 * MINUTE), 10),
        [],
        "less than that left"
    );

    let id = LeaseId(1);
    let (_, writes) = drafted(|batch| lessor.checkpoint(batch, id, 7 * MINUTE as i64));
    assert_eq!(writes.len(), 1);
    lessor.demote();
    lessor.promote(at(0), Duration::from_secs(1));
    assert_eq!(lessor.remaining(id, at(0)), Some(7 * MINUTE as i64 + 1));
    let stale = Renewal::Renewed {
        ttl: 12 * MINUTE as i64,
        stale_checkpoint: true,
    };
    assert_eq!(lessor.renew(id, at(1)), stale);
    drafted(|batch| lessor.checkpoint(batch, id, 0));
    assert_eq!(lessor.checkpointed(id), Some(0));
    lessor.validate();
}

#[test]
fn a_renewal_undoes_a_checkpoint_that_is_not_applied_yet() {
    let mut lessor = granted(&[(1, 12 * MINUTE as i64)]);
    lessor.promote(at(0), Duration::ZERO);
    let taken = lessor.take_checkpoints(at(5 * MINUTE), 10);
    let renewed = |stale_checkpoint| Renewal::Renewed {
        ttl: 12 * MINUTE as i64,
        stale_checkpoint,
    };
    let id = LeaseId(taken[0].id);
    assert_eq!(lessor.renew(id, at(5 * MINUTE)), renewed(true));
    // The leader loses its quorum and regains it.
    lessor.demote();
    lessor.promote(at(5 * MINUTE), Duration::ZERO);
    assert_eq!(lessor.renew(id, at(5 * MINUTE)), renewed(true));
    drafted(|batch| lessor.checkpoint(batch, id, taken[0].remaining_ttl));
    drafted(|batch| lessor.checkpoint(batch, id, 0));
    assert_eq!(lessor.renew(id, at(5 * MINUTE)), renewed(false));
}

#[test]
fn new_leader_spreads_simultaneous_deadlines() {
    let few: Vec<_> = (1..1000).map(|id| (id, 10)).collect();
    let mut lessor = granted(&few);
    lessor.promote(at(0), Duration::ZERO);
    assert_eq!(lessor.expired(at(10), usize::MAX).len(), 999);

    let many: Vec<_> = (1..=2000).map(|id| (id, 10)).collect();
    let mut lessor = granted(&many);
    lessor.promote(at(0), Duration::ZERO);
    lessor.validate();
    for (now, expired) in [(9, 0), (10, 750), (11, 1500), (12, 2000)] {
        assert_eq!(
            lessor.expired(at(now), usize::MAX).len(),
            expired,
            "at {now}"
        );
    }
}

#[test]
fn leases_with_many_keys_do_not_all_end_at_once() {
    let keys = [1000, 1000, 1, 0, 5000, 0, 1999, 1, 1];
    let leases: Vec<_> = (1..=keys.len() as i64).map(|id| (id, 10)).collect();
    let mut lessor = granted(&leases);
    for ((id, _), keys) in leases.iter().zip(keys) {
        for key in 0..keys {
            lessor.attach(format!("{id}/{key}").as_bytes(), LeaseId(*id));
        }
    }
    lessor.promote(at(0), Duration::ZERO);
    let steps: [&[i64]; 6] = [&[1, 2], &[3, 4], &[5], &[6, 7, 8], &[9], &[]];
    for ended in steps {
        let due = lessor.expired(at(10), 250);
        let ids: Vec<i64> = due.iter().map(|id| id.0).collect();
        assert_eq!(ids, ended);
        for id in due {
            let (revoked, _) = drafted(|batch| lessor.revoke(batch, id));
            revoked.expect("it was there");
        }
    }
    assert!(lessor.is_empty());
}

#[test]
fn leases_are_restored_from_their_table() {
    let engine = Memory::default();
    let mut lessor = Lessor::default();
    let mut batch = Batch::default();
    for id in [3, -3, 9000] {
        lessor
            .grant(&mut batch, LeaseId(id), 60, 0, at(0))
            .expect("granted");
    }
    lessor.checkpoint(&mut batch, LeaseId(3), 40);
    lessor.revoke(&mut batch, LeaseId(9000)).expect("revoked");
    engine.commit(&batch);
    let restored = Lessor::restore(&engine).expect("restored");
    assert_eq!(restored.leases().ids(), [LeaseId(-3), LeaseId(3)]);
    assert_eq!(restored.checkpointed(LeaseId(3)), Some(40));
    assert_eq!(restored.ttl(LeaseId(-3)), Some(60));
}

#[test]
fn cloned_leases_do_not_change_with_the_lessor() {
    let leases: Vec<_> = (1..=5000).map(|id| (id, 10)).collect();
    let mut lessor = granted(&leases);
    let clone = lessor.leases();
    let before = clone.clone().records();
    assert!(before.iter().map(|record| record.id).eq(1..=5000));
    let batch = &mut Batch::default();
    lessor.revoke(batch, LeaseId(1)).expect("it exists");
    lessor.checkpoint(batch, LeaseId(2), 5);
    let granted = lessor.grant(batch, LeaseId(-1), 10, 0, at(0));
    granted.expect("it is new");
    assert_eq!(clone.records(), before);
    let after = lessor.leases().records();
    assert_eq!((after[0].remaining_ttl, after[4999].id), (5, -1));
}

/// Random operations against the rules in [`Lessor::validate`] and a plain model of the keys.
#[test]
fn random_operations_keep_the_lessor_consistent() {
    let seed = 0x1ea5_e000;
    let mut random = fastrand::Rng::with_seed(seed);
    let mut lessor = Lessor::default();
    let mut model: HashMap<u8, LeaseId> = HashMap::new();
    let mut now = 0;
    for step in 0..20_000 {
        let id = LeaseId(random.i64(1..20));
        let key = random.u8(..40);
        now += random.u64(..2);
        match random.u32(..10) {
            0 => drop(drafted(|batch| {
                lessor.grant(batch, id, random.i64(1..900), 0, at(now))
            })),
            1 => {
                if drafted(|batch| lessor.revoke(batch, id)).0.is_ok() {
                    model.retain(|_, holder| *holder != id);
                }
            }
            2 => drop(lessor.renew(id, at(now))),
            3 => drop(drafted(|batch| {
                lessor.checkpoint(batch, id, random.i64(0..900));
            })),
            4 => drop(lessor.take_checkpoints(at(now), 3)),
            5 if step % 50 == 0 => lessor.demote(),
            5 if step % 50 < 5 => lessor.promote(at(now), Duration::from_secs(1)),
            6 | 7 => {
                lessor.detach(&[key]);
                model.remove(&key);
            }
            _ => {
                lessor.attach(&[key], id);
                if lessor.exists(id) {
                    model.insert(key, id)
                } else {
                    model.remove(&key)
                };
            }
        }
        lessor.validate();
        assert_eq!(
            lessor.holder(&[key]),
            model.get(&key).copied(),
            "seed {seed:x}"
        );
    }
}

#[test]
fn a_lease_that_may_not_be_deleted_does_not_delay_later_ones() {
    let mut lessor = granted(&[(1, 5), (2, 6)]);
    lessor.attach(b"key", LeaseId(1));
    lessor.promote(at(0), Duration::ZERO);
    assert_eq!(
        lessor.expired_if(at(10), 9, |bytes| bytes == 0),
        [LeaseId(2)]
    );
}

#[test]
fn the_largest_lease_bounds_an_expiry() {
    let mut lessor = granted(&[(1, 5), (2, 5)]);
    for key in 0..3 * KEYS_AT_ONCE + 2 {
        let id = if key <= 2 * KEYS_AT_ONCE { 1 } else { 2 };
        lessor.attach(&key.to_be_bytes(), LeaseId(id));
    }
    assert_eq!(lessor.expiry_bytes(), 512 * (2 * KEYS_AT_ONCE + 1));
    lessor.take_keys(LeaseId(1));
    assert_eq!(lessor.expiry_bytes(), 512 * (KEYS_AT_ONCE + 1));
    for key in [0, 1] {
        lessor.detach(&(3 * KEYS_AT_ONCE + key).to_be_bytes());
        lessor.validate();
    }
    assert_eq!(lessor.expiry_bytes(), 512 * KEYS_AT_ONCE);
}

#[test]
fn long_keys_count_only_for_their_own_lease() {
    let mut lessor = granted(&[(1, 5), (2, 5)]);
    lessor.attach(&vec![1; (1 << 20) + 64], LeaseId(1));
    lessor.attach(b"short", LeaseId(2));
    lessor.validate();
    assert_eq!(lessor.expiry_bytes(), 512 + (1 << 20));
    assert_eq!(lessor.deletion_bytes(LeaseId(2)), 512);
}
