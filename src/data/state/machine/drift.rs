//! A running hash of the applied state, to detect members whose states diverge.
//!
//! The hash is not cryptographic: it detects bugs, not attacks.

use std::collections::BTreeSet;

use kv_api::authpb::Role;
use kv_api::kvpb::UserRecord;
use kv_interfaces::tables::{Batch, Table, Write};
use prost::Message;

const KEYS: [u64; 3] = [
    0x9e37_79b9_7f4a_7c15,
    0xbf58_476d_1ce4_e5b9,
    0x94d0_49bb_1331_11eb,
];

/// The hash of a member's state after it has applied the log up to some entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateHash(pub u64);

impl StateHash {
    /// Returns a hash of only the revision and the number of live keys. It does not depend on the log entry at which a
    /// member began to hash.
    pub(crate) fn of_keys(revision: i64, live_keys: u64) -> StateHash {
        let mut hash = StateHash::default();
        hash.number(revision as u64);
        hash.number(live_keys);
        hash
    }

    pub(crate) fn number(&mut self, number: u64) {
        self.0 = mix(self.0 ^ KEYS[0], number ^ KEYS[1]);
    }

    /// Adds `bytes` and their length to the state hash.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        let (blocks, rest) = bytes.as_chunks::<16>();
        let mut hash = self.0;
        for block in blocks {
            let both = u128::from_le_bytes(*block);
            hash = mix(both as u64 ^ KEYS[1], (both >> 64) as u64 ^ hash);
        }

        let mut tail = [0; 16];
        tail[..rest.len()].copy_from_slice(rest);
        let both = u128::from_le_bytes(tail);
        hash = mix(both as u64 ^ KEYS[2], (both >> 64) as u64 ^ hash);
        self.0 = hash;
        self.number(bytes.len() as u64);
    }

    /// Adds the writes of one log entry to the state hash.
    pub(crate) fn batch(&mut self, batch: &Batch) {
        batch.writes.iter().for_each(|write| self.write(write));
    }

    /// Like [`StateHash::batch`], without the bytes that may differ between members that were imported from etcd:
    /// password hashes, the order of permissions, the attributes of members, and metadata such as the auth revision.
    pub(crate) fn imported_batch(&mut self, batch: &Batch) {
        for write in &batch.writes {
            match (write.table(), write) {
                (Table::Meta | Table::Members, _) => {}
                (Table::Users, Write::Put { key, value, .. }) => {
                    let record = UserRecord::decode(&value[..]).unwrap_or_default();
                    let roles = record.user.unwrap_or_default().roles;
                    self.set(key, roles.into_iter().map(String::into_bytes).collect());
                }
                (Table::Roles, Write::Put { key, value, .. }) => {
                    let permissions = Role::decode(&value[..]).unwrap_or_default().key_permission;
                    self.set(
                        key,
                        permissions.iter().map(Message::encode_to_vec).collect(),
                    );
                }
                _ => self.write(write),
            }
        }
    }

    fn set(&mut self, name: &[u8], items: BTreeSet<Vec<u8>>) {
        self.bytes(name);
        items.iter().for_each(|item| self.bytes(item));
    }

    fn write(&mut self, write: &Write) {
        match write {
            Write::Put { table, key, value } => {
                self.number(*table as u64);
                self.bytes(key);
                self.bytes(value);
            }
            Write::Delete { table, key } => {
                self.number(1 << 8 | *table as u64);
                self.bytes(key);
            }
        }
    }
}

/// The mixing step of the state hash: multiplies `a` and `b` to 128 bits, and XORs the two halves of the result.
fn mix(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    product as u64 ^ (product >> 64) as u64
}

#[cfg(test)]
mod tests {

    use super::*;

    fn hash(writes: &[(bool, Table, &str, &str)]) -> StateHash {
        let mut batch = Batch::default();
        for (put, table, key, value) in writes {
            if *put {
                batch.put(*table, key.to_string(), value.to_string());
            } else {
                batch.delete(*table, key.to_string());
            }
        }
        let mut hash = StateHash::default();
        hash.batch(&batch);
        hash
    }

    #[test]
    fn different_batches_have_different_hashes() {
        let long = "a value that is longer than a block";
        let (revisions, leases) = (Table::Revisions, Table::Leases);
        let different = [
            hash(&[]),
            hash(&[(true, revisions, "a", "")]),
            hash(&[(false, revisions, "a", "")]),
            hash(&[(true, leases, "a", "")]),
            hash(&[(true, revisions, "", "a")]),
            hash(&[(true, revisions, "a", "\0")]),
            hash(&[(true, revisions, "a", long)]),
            hash(&[(true, revisions, "a", &long[1..])]),
            hash(&[(true, revisions, "a", "b"), (true, revisions, "c", "d")]),
            hash(&[(true, revisions, "c", "d"), (true, revisions, "a", "b")]),
            hash(&[(true, revisions, "ab", "c"), (true, revisions, "", "d")]),
        ];
        for (at, one) in different.iter().enumerate() {
            for other in &different[at + 1..] {
                assert_ne!(one, other, "{at}");
            }
        }
    }

    /// The hash is stored, and compared between members, so the function must never change.
    #[test]
    fn the_hash_function_is_stable() {
        let writes = [(
            true,
            Table::Revisions,
            "key",
            "a value of more than 16 bytes",
        )];
        assert_eq!(hash(&writes), StateHash(10_647_498_341_366_901_287));
    }
}
