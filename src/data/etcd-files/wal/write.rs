//! Writes a log without entries, which continues after a Raft snapshot.

use bytes::BufMut;
use prost::Message;

use super::record;
use crate::messages::{HardState, Metadata, Record, SnapshotMetadata, WalSnapshot};

/// Returns the first log file of `owner`, in which everything up to `snapshot` is committed.
pub(crate) fn first_file(owner: Metadata, snapshot: &SnapshotMetadata) -> Vec<u8> {
    let SnapshotMetadata { index, term, .. } = *snapshot;
    let state = HardState {
        term,
        vote: 0,
        commit: index,
    };
    let mark = WalSnapshot {
        index,
        term,
        conf_state: Some(snapshot.conf_state.clone()),
    };

    let records = [
        (record::CRC, Vec::new()),
        (record::METADATA, owner.encode_to_vec()),
        (record::SNAPSHOT, WalSnapshot::default().encode_to_vec()),
        (record::STATE, state.encode_to_vec()),
        (record::SNAPSHOT, mark.encode_to_vec()),
    ];
    frames(0, records)
}

/// Encodes records, each a type and its data. `crc` is the checksum of the record before them.
pub fn frames(mut crc: u32, records: impl IntoIterator<Item = (i64, Vec<u8>)>) -> Vec<u8> {
    let mut file = Vec::new();
    for (kind, data) in records {
        crc = crc32c::crc32c_append(crc, &data);
        let record = Record { kind, crc, data }.encode_to_vec();
        let padding = record.len().next_multiple_of(8) - record.len();
        let top = if padding > 0 { 0x80 | padding } else { 0 };

        file.put_u64_le((top as u64) << 56 | record.len() as u64);
        file.put_slice(&record);
        file.put_bytes(0, padding);
    }
    file
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_records_have_the_bytes_that_etcd_writes() {
        let owner = Metadata {
            member_id: 1,
            cluster_id: 2,
        };
        let snapshot = SnapshotMetadata {
            index: 100,
            term: 7,
            ..SnapshotMetadata::default()
        };
        let file = first_file(owner, &snapshot);
        let hex: String = file.iter().map(|byte| format!("{byte:02x}")).collect();
        let expected = "04000000000000840804100000000000\
            0e00000000000082080110a9f6f0ac0c1a04080110020000\
            0e0000000000008208051099cffffd0d1a04080010000000\
            1000000000000000080310bef5a1c2031a06080710001864";
        assert_eq!(&hex[..expected.len()], expected);
    }
}
