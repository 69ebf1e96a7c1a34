//! Runs continuous readers next to a writer, and copies the files after each commit, as a kill would leave them. Each
//! copy must reopen at the end of a generation.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use kv_base::tables::{Removed, Result};
use kv_runtime::testing::wait::block_until;

use super::*;
use crate::engine::OpenEngine;
use crate::engine::slot::EngineSlot;
use crate::engine::upkeep::{Condition, Upkeep};

const READERS: u32 = 2;

/// The read-only data: more than sled keeps in memory. It is all zeros, so it takes almost no disk space.
const KEYS: u32 = 2400;
const VALUE_BYTES: usize = 30_000;

/// The number and size of the values in one generation. Together they need more than one commit.
const PARTS: u8 = 5;
const PART_BYTES: usize = 300_000;

/// An engine that runs a callback after each commit.
struct Watched {
    engine: Arc<EngineSlot>,
    committed: Box<dyn Fn() + Send + Sync>,
    /// Set once a refresh has freed memory that reads had used.
    refreshed: Arc<AtomicBool>,
}

impl View for Watched {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.engine.get(table, key)
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        budget: Budget,
    ) -> Result<Vec<Pair>> {
        self.engine.scan_page(table, from, to, budget)
    }
}

impl Engine for Watched {
    fn path(&self) -> &Path {
        self.engine.path()
    }

    fn commit(&self, batch: &Batch) -> Result<Removed> {
        let removed = self.engine.commit(batch);
        (self.committed)();
        removed
    }

    fn flush(&self) -> Result<()> {
        self.engine.flush()
    }

    fn size(&self) -> Result<u64> {
        self.engine.size()
    }

    fn compact(&self) -> Result<()> {
        self.engine.compact()
    }
}

impl Upkeep for Watched {
    fn refresh(&self) -> Result<()> {
        let was_needed = self.condition() == Condition::NeedsRefresh;
        self.engine.refresh()?;
        if was_needed && self.condition() == Condition::Ready {
            self.refreshed.store(true, Ordering::SeqCst);
        }
        Ok(())
    }

    fn condition(&self) -> Condition {
        self.engine.condition()
    }
}

/// Fills the engine in `dir` with the data for the readers.
fn fill(kind: Kind, dir: &Path) {
    let tables = tables(kind, dir, buffer::Options::default());
    let keys = match kind {
        Kind::Sled => KEYS,
        _ => 100,
    };
    let mut batch = Batch::default();
    for key in 0..keys {
        let value = vec![0; VALUE_BYTES];
        batch.put(Table::Leases, key.to_be_bytes().to_vec(), value);
    }
    tables.write(batch, 0);
    tables.close().unwrap();
}

fn generation(number: u8) -> Batch {
    let mut batch = put(Table::Meta, b"applied", &[number]);
    for part in 0..PARTS {
        batch.put(Table::Revisions, vec![part], vec![number; PART_BYTES]);
    }
    batch.put(Table::Members, "last", vec![number]);
    batch
}

/// Returns the generation that the engine in `dir` holds, and checks that it is complete.
fn found(kind: Kind, dir: &Path) -> u8 {
    let tables = tables(kind, dir, buffer::Options::default());
    let number = tables.flushed() as u8;
    for write in generation(number).writes {
        let value = tables.get(write.table(), write.key()).unwrap();
        let first = value.as_ref().and_then(|value| value.first().copied());
        assert_eq!(first, Some(number), "{kind}: {:?}", write.table());
    }
    number
}

#[test]
fn readers_make_nothing_durable() {
    for kind in Kind::ON_DISK {
        let dir = TempDir::new().unwrap();
        fill(kind, dir.path());
        let engine = super::super::open(kind, dir.path()).unwrap();
        let engine = Arc::new(EngineSlot::new(engine));
        let (scans, stop) = (Arc::new(AtomicU32::new(0)), AtomicBool::new(false));
        let copies = Arc::new(parking_lot::Mutex::new(None));
        let refreshed = Arc::new(AtomicBool::new(kind != Kind::Sled));
        let committed = {
            let (engine, scans, copies) = (engine.clone(), scans.clone(), copies.clone());
            let path = dir.path().to_path_buf();
            move || {
                if copies.lock().is_none() {
                    return;
                }
                // Wait until the reads have used enough memory to make a refresh due.
                block_until("a refresh is due", || {
                    engine.condition() == Condition::NeedsRefresh || kind != Kind::Sled
                });
                let seen = scans.load(Ordering::SeqCst);
                block_until("the readers have scanned", || {
                    scans.load(Ordering::SeqCst) > seen + READERS
                });
                let copy = TempDir::new().unwrap();
                copy_dir(&path, copy.path());
                copies.lock().get_or_insert_with(Vec::new).push(copy);
            }
        };
        let watched = Arc::new(Watched {
            engine,
            committed: Box::new(committed),
            refreshed: refreshed.clone(),
        });
        let tables = Tables::open(
            OpenEngine {
                engine: watched.clone(),
                upkeep: Some(watched),
            },
            buffer::Options {
                interval: Duration::from_millis(10),
                ..buffer::Options::default()
            },
            Box::new(|| u64::MAX),
            Box::new(|fault| panic!("{fault}")),
        )
        .unwrap();
        tables.write(generation(1), 1);
        tables.flush().unwrap();
        thread::scope(|scope| {
            for _ in 0..READERS {
                scope.spawn(|| {
                    while !stop.load(Ordering::SeqCst) {
                        for first in (0..KEYS).step_by(100) {
                            let first = first.to_be_bytes();
                            tables.scan(Table::Leases, &first, None, 100).unwrap();
                        }
                        scans.fetch_add(1, Ordering::SeqCst);
                    }
                });
            }
            // Memory is freed even without writes.
            block_until("the engine is refreshed", || {
                refreshed.load(Ordering::SeqCst)
            });
            *copies.lock() = Some(Vec::new());
            tables.write(generation(2), 2);
            tables.flush().unwrap();
            stop.store(true, Ordering::SeqCst);
        });
        tables.close().unwrap();
        drop(tables);
        let copies = copies.lock().take().unwrap();
        assert!(copies.len() > 4, "{kind}: {} commits", copies.len());
        for copy in copies {
            assert_eq!(found(kind, copy.path()), 1);
        }
        assert_eq!(found(kind, dir.path()), 2);
    }
}
