//! Reads a snapshot. The checksum of each frame is verified before its records are returned.

use bytes::{Buf, Bytes, BytesMut};
use kv_api::kvpb::SnapshotHeader;
use kv_api::snapshot::BLOCK_BYTES;
use kv_interfaces::tables::{Batch, Table};
use kv_interfaces::{Fault, tables};
use prost::Message;
use prost::encoding::decode_varint;

use super::{
    FORMAT, FRAME_HEADER_BYTES, HEADER, LONGEST_FRAME, MAGIC, RECORDS, SMALL_TABLES, Status,
    TRAILER, frame_checksum,
};

/// etcd's error message for a file that is not a database.
const NOT_A_SNAPSHOT: &str = "invalid database";

/// Parses a snapshot that arrives in pieces of any size.
#[derive(Default)]
pub struct Import {
    buffer: BytesMut,
    /// The number of bytes of the snapshot that were parsed so far.
    position: u64,
    frames: u64,
    records: u64,
    checksum: u32,
    header: Option<SnapshotHeader>,
    ended: bool,
}

impl Import {
    /// Adds the next bytes. Returns the records that are now complete, as writes to empty tables.
    pub fn push(&mut self, bytes: &[u8]) -> tables::Result<Batch> {
        self.buffer.extend_from_slice(bytes);
        if self.frames == 0 && self.position == 0 {
            if self.buffer.len() < MAGIC.len() {
                return Ok(Batch::default());
            }
            if !self.buffer.starts_with(MAGIC) {
                return Err(Fault::Unsupported(NOT_A_SNAPSHOT.into()));
            }
            self.take(MAGIC.len());
        }

        let mut batch = Batch::default();
        while !self.ended {
            match self.take_frame()? {
                Some(payload) => self.frame(payload, &mut batch)?,
                None => break,
            }
        }

        if self.ended {
            if self.buffer.iter().any(|byte| *byte != 0) {
                return Err(self.damaged("there is data after its end"));
            }
            self.take(self.buffer.len());
        }

        Ok(batch)
    }

    /// The header, once it has arrived.
    pub fn header(&self) -> Option<&SnapshotHeader> {
        self.header.as_ref()
    }

    /// Checks that the snapshot is complete.
    pub fn finish(self) -> tables::Result<Status> {
        if self.position == 0 {
            // The input is shorter than the magic number.
            return Err(Fault::Unsupported(NOT_A_SNAPSHOT.into()));
        }
        let size = self.position;
        let Some(header) = self.header.as_ref().filter(|_| self.ended) else {
            return Err(self.damaged("its end is missing"));
        };
        if !size.is_multiple_of(BLOCK_BYTES) {
            return Err(self.damaged("its length is not a whole number of blocks"));
        }

        Ok(Status {
            hash: self.checksum,
            revision: header.revision,
            total_keys: header.total_keys,
            size,
            version: header.version.clone(),
            state_hash: header.state_hash,
        })
    }

    fn take(&mut self, length: usize) -> Bytes {
        self.position += length as u64;
        self.buffer.split_to(length).freeze()
    }

    /// The payload of the next frame, or `None` until it is complete.
    fn take_frame(&mut self) -> tables::Result<Option<Bytes>> {
        if self.buffer.len() < FRAME_HEADER_BYTES {
            return Ok(None);
        }

        let mut head = &self.buffer[..FRAME_HEADER_BYTES];
        let length = head.get_u32_le() as usize;
        let checksum = head.get_u32_le();
        if length > LONGEST_FRAME {
            return Err(self.damaged("a chunk has an invalid length"));
        }
        if self.buffer.len() < FRAME_HEADER_BYTES + length {
            return Ok(None);
        }

        let payload = self
            .take(FRAME_HEADER_BYTES + length)
            .slice(FRAME_HEADER_BYTES..);
        if frame_checksum(self.frames, &payload) != checksum {
            return Err(self.damaged("a chunk has a wrong checksum"));
        }

        self.frames += 1;
        Ok(Some(payload))
    }

    fn frame(&mut self, mut payload: Bytes, batch: &mut Batch) -> tables::Result<()> {
        let kind = payload.try_get_u8().unwrap_or_default();
        match (kind, self.header.is_some()) {
            (HEADER, false) => self.read_header(payload),
            (RECORDS, true) => self.read_records(payload, batch),
            (TRAILER, true) => self.read_trailer(payload),
            _ => Err(self.damaged("the chunks are in the wrong order")),
        }
    }

    fn read_header(&mut self, mut payload: Bytes) -> tables::Result<()> {
        let format = payload.try_get_u32_le().unwrap_or_default();
        if format > FORMAT {
            let text = format!(
                "the snapshot has format {format}, but this version of kv reads formats up to {FORMAT}; upgrade kv"
            );
            return Err(Fault::Unsupported(text));
        }

        let header = SnapshotHeader::decode(payload)
            .map_err(|error| self.damaged(&format!("invalid header: {error}")))?;
        self.header = Some(header);
        Ok(())
    }

    fn read_records(&mut self, mut payload: Bytes, batch: &mut Batch) -> tables::Result<()> {
        self.checksum = crc32c::crc32c_append(self.checksum, &payload);
        while payload.has_remaining() {
            let (table, key, value) =
                read_record(&mut payload).ok_or_else(|| self.damaged("invalid record"))?;
            batch.put(table, key, value);
            self.records += 1;
        }
        Ok(())
    }

    fn read_trailer(&mut self, mut payload: Bytes) -> tables::Result<()> {
        let records = payload.try_get_u64_le();
        let checksum = payload.try_get_u32_le();
        if records != Ok(self.records) || checksum != Ok(self.checksum) {
            return Err(self.damaged("the records do not match the count and checksum at its end"));
        }

        self.ended = true;
        Ok(())
    }

    fn damaged(&self, reason: &str) -> Fault {
        Fault::damaged(format!("snapshot before byte {}", self.position), reason)
    }
}

fn read_record(from: &mut Bytes) -> Option<(Table, Bytes, Bytes)> {
    let tag = from.try_get_u8().ok()?;
    let all = SMALL_TABLES
        .into_iter()
        .chain([Table::Leases, Table::V2, Table::Revisions]);
    let table = all.into_iter().find(|table| *table as u8 == tag)?;

    let mut field = || {
        let length = usize::try_from(decode_varint(from).ok()?).ok()?;
        (length <= from.len()).then(|| from.split_to(length))
    };
    Some((table, field()?, field()?))
}
