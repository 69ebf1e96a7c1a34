//! The four engines behind one interface. A setting keeps its default, unless a comment gives a reason.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use kv_interfaces::tables::{Batch, Table, View, pages};
use kv_storage::disk::RealDisk;
use kv_storage::tables::{Options, Tables};
use redb::{ReadableDatabase, ReadableTable};

use crate::Result;

/// The cache of each general engine: fjall's default. kv's tables have none. All engines also use the page cache.
const CACHE_BYTES: u64 = 32 << 20;

/// The largest write buffer of kv's tables. fjall's default is four times as large, which would count as its memory.
const BUFFER_BYTES: u64 = 16 << 20;

pub type Key = [u8; 12];

/// A key and its new value; `None` is a deletion.
pub type Change = (Key, Option<Vec<u8>>);

/// Receives the key and the value of a record.
pub type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]);

pub trait Engine {
    /// Applies the changes atomically, and returns when they would survive a power cut.
    fn commit(&self, changes: Vec<Change>) -> Result<()>;
    /// Looks up each key, and fails if a record is missing.
    fn read(&self, keys: &[Key], visit: Visit) -> Result<()>;
    /// Reads all records in key order.
    fn scan(&self, visit: Visit) -> Result<()>;
    /// Returns the space of deleted records to the file system.
    fn reclaim(&mut self) -> Result<()>;
}

const MISSING: &str = "a record is missing";

pub struct Kv(Tables);

impl Kv {
    /// Uses the options of a running member, but has no log to wait for.
    pub fn open(dir: &Path) -> Result<Box<dyn Engine>> {
        let durable = Box::new(|| u64::MAX);
        let fatal = Box::new(|fault| panic!("{fault}"));
        let tables = Tables::open(Arc::new(RealDisk), dir, Options::default(), durable, fatal)?;
        Ok(Box::new(Kv(tables)))
    }
}

impl Engine for Kv {
    fn commit(&self, changes: Vec<Change>) -> Result<()> {
        let mut batch = Batch::default();
        for (key, value) in changes {
            match value {
                Some(value) => batch.put(Table::Revisions, key.to_vec(), value),
                None => batch.delete(Table::Revisions, key.to_vec()),
            }
        }

        self.0.load(batch)?;
        Ok(self.0.flush()?)
    }

    fn read(&self, keys: &[Key], visit: Visit) -> Result<()> {
        for key in keys {
            visit(key, &self.0.get(Table::Revisions, key)?.ok_or(MISSING)?);
        }
        Ok(())
    }

    fn scan(&self, visit: Visit) -> Result<()> {
        for page in pages(&self.0, Table::Revisions) {
            page?.iter().for_each(|(key, value)| visit(key, value));
        }
        Ok(())
    }

    fn reclaim(&mut self) -> Result<()> {
        Ok(self.0.defragment()?)
    }
}

pub struct Sled {
    db: sled::Db,
    /// The file to which sled writes.
    log: File,
}

impl Sled {
    pub fn open(dir: &Path) -> Result<Box<dyn Engine>> {
        let config = sled::Config::new().path(dir).cache_capacity(CACHE_BYTES);
        let db = config.open()?;
        let log = File::open(dir.join("db"))?;
        Ok(Box::new(Sled { db, log }))
    }
}

impl Engine for Sled {
    fn commit(&self, changes: Vec<Change>) -> Result<()> {
        let mut batch = sled::Batch::default();
        for (key, value) in changes {
            match value {
                Some(value) => batch.insert(&key, value),
                None => batch.remove(&key),
            }
        }

        self.db.apply_batch(batch)?;
        self.db.flush()?;

        // On Linux, sled's flush only calls `sync_file_range`, which syncs neither metadata nor the disk's cache.
        Ok(self.log.sync_data()?)
    }

    fn read(&self, keys: &[Key], visit: Visit) -> Result<()> {
        for key in keys {
            visit(key, &self.db.get(key)?.ok_or(MISSING)?);
        }
        Ok(())
    }

    fn scan(&self, visit: Visit) -> Result<()> {
        for record in self.db.iter() {
            let (key, value) = record?;
            visit(&key, &value);
        }
        Ok(())
    }

    /// sled has no call for this. It frees space during writes, and in its background thread.
    fn reclaim(&mut self) -> Result<()> {
        Ok(())
    }
}

pub struct Redb(redb::Database);

impl Redb {
    const TABLE: redb::TableDefinition<'_, &Key, &[u8]> = redb::TableDefinition::new("revisions");

    pub fn open(dir: &Path) -> Result<Box<dyn Engine>> {
        let db = redb::Builder::new()
            .set_cache_size(CACHE_BYTES as usize)
            .create(dir.join("db"))?;
        Ok(Box::new(Redb(db)))
    }
}

impl Engine for Redb {
    fn commit(&self, changes: Vec<Change>) -> Result<()> {
        let transaction = self.0.begin_write()?;
        let mut table = transaction.open_table(Redb::TABLE)?;
        for (key, value) in changes {
            match value {
                Some(value) => table.insert(&key, &value[..])?,
                None => table.remove(&key)?,
            };
        }

        drop(table);
        Ok(transaction.commit()?)
    }

    fn read(&self, keys: &[Key], visit: Visit) -> Result<()> {
        let transaction = self.0.begin_read()?;
        let table = transaction.open_table(Redb::TABLE)?;
        for key in keys {
            visit(key, table.get(key)?.ok_or(MISSING)?.value());
        }
        Ok(())
    }

    fn scan(&self, visit: Visit) -> Result<()> {
        let transaction = self.0.begin_read()?;
        let table = transaction.open_table(Redb::TABLE)?;
        for record in table.iter()? {
            let (key, value) = record?;
            visit(key.value(), value.value());
        }
        Ok(())
    }

    /// The default mode would leave the pages partly empty.
    fn reclaim(&mut self) -> Result<()> {
        self.0.compact(redb::CompactionMode::Maximum)?;
        Ok(())
    }
}

pub struct Fjall {
    keyspace: fjall::Keyspace,
    db: fjall::Database,
}

impl Fjall {
    pub fn open(dir: &Path) -> Result<Box<dyn Engine>> {
        let builder = fjall::Database::builder(dir).cache_size(CACHE_BYTES);
        let db = builder.open()?;

        let options = || fjall::KeyspaceCreateOptions::default().max_memtable_size(BUFFER_BYTES);
        let keyspace = db.keyspace("revisions", options)?;
        Ok(Box::new(Fjall { keyspace, db }))
    }
}

impl Engine for Fjall {
    fn commit(&self, changes: Vec<Change>) -> Result<()> {
        let mut batch = self.db.batch();
        for (key, value) in changes {
            match value {
                Some(value) => batch.insert(&self.keyspace, key, value),
                None => batch.remove(&self.keyspace, key),
            }
        }

        // By default, fjall does not sync a batch.
        let batch = batch.durability(Some(fjall::PersistMode::SyncData));
        Ok(batch.commit()?)
    }

    fn read(&self, keys: &[Key], visit: Visit) -> Result<()> {
        for key in keys {
            visit(key, &self.keyspace.get(key)?.ok_or(MISSING)?);
        }
        Ok(())
    }

    fn scan(&self, visit: Visit) -> Result<()> {
        for record in self.keyspace.iter() {
            let (key, value) = record.into_inner()?;
            visit(&key, &value);
        }
        Ok(())
    }

    /// Both calls are public, but hidden in fjall's documentation. Without them, only later writes would free the space.
    fn reclaim(&mut self) -> Result<()> {
        self.keyspace.rotate_memtable_and_wait()?;
        Ok(self.keyspace.major_compact()?)
    }
}
