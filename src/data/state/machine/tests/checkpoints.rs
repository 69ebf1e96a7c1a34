//! Restarting from an index checkpoint plus the later records gives the same state as reading all records. This holds
//! for every later flush of the tables, regardless of what was compacted and reclaimed since the checkpoint.

use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest,
};
use kv_api::kvpb::Origin;
use kv_interfaces::tables::{Batch, Memory, Pair, Table, View};

use crate::lease::LeaseId;
use crate::machine::{Command, EntryContext, Machine, Options, command};
use crate::mvcc::{Checkpoint, Loaded, Progress};

const LEASES: i64 = 6;

type Blocks = Vec<Vec<u8>>;

struct Run {
    seed: u64,
    random: fastrand::Rng,
    keys: usize,
    tables: Memory,
    machine: Machine,
    in_progress: Option<(Checkpoint, Blocks)>,
    published: Option<Blocks>,
    /// The tables at one flush since the checkpoint was published, chosen uniformly (reservoir sampling).
    flushed: Memory,
    flushes: usize,
}

fn restore(tables: &Memory, blocks: Option<&Blocks>) -> Machine {
    let mut blocks = blocks.map(|blocks| blocks.iter().cloned());
    let loaded = blocks
        .as_mut()
        .and_then(|blocks| Loaded::read(&mut || Ok(blocks.next()), tables).expect("sound"));
    Machine::restore_from(loaded, tables, &Options::default()).expect("sound tables")
}

fn pairs(tables: &Memory, table: Table) -> Vec<Pair> {
    let pairs = tables.scan(table, b"", None, usize::MAX);
    pairs.expect("readable")
}

fn copy(tables: &Memory) -> Memory {
    let copy = Memory::default();
    let mut batch = Batch::default();
    for table in Table::ALL {
        for (key, value) in pairs(tables, table) {
            batch.put(table, key, value);
        }
    }
    copy.commit(&batch);
    copy
}

/// Finishes all compactions. Discards the checkpoint if one of them waits for it.
fn reclaim(machine: &mut Machine, tables: &Memory) {
    loop {
        if machine.store.waits_for_checkpoint() {
            machine.store.checkpoint_discarded();
        }
        let (batch, progress) = machine.store.compact_slice();
        tables.commit(&batch);
        if progress == Progress::Done {
            break;
        }
    }
}

impl Run {
    fn new(seed: u64, keys: usize) -> Run {
        let tables = Memory::default();
        Run {
            seed,
            random: fastrand::Rng::with_seed(seed),
            keys,
            machine: restore(&tables, None),
            tables,
            in_progress: None,
            published: None,
            flushed: Memory::default(),
            flushes: 0,
        }
    }

    fn step(&mut self) {
        match self.random.u32(0..1000) {
            0..600 => self.write(),
            600..620 => self.compact(),
            620..750 => self.slice(),
            750..850 => self.checkpoint(),
            850..980 => self.flush(),
            _ => self.restart(),
        }
    }

    fn flush(&mut self) {
        self.flushes += 1;
        if self.random.usize(..self.flushes) == 0 {
            self.flushed = copy(&self.tables);
        }
    }

    fn key(&mut self) -> Vec<u8> {
        format!("key/{:05}", self.random.usize(..self.keys)).into_bytes()
    }

    fn put(&mut self) -> PutRequest {
        let lease = if self.random.bool() {
            self.random.i64(0..LEASES)
        } else {
            0
        };
        PutRequest {
            key: self.key(),
            value: vec![7; self.random.usize(..30)],
            lease: Some(lease)
                .filter(|lease| self.machine.lessor.exists(LeaseId(*lease)))
                .unwrap_or(0),
            ..PutRequest::default()
        }
    }

    fn write(&mut self) {
        let command = match self.random.u32(0..100) {
            0..45 => Command::Put(self.put()),
            45..65 => Command::DeleteRange(DeleteRangeRequest {
                key: self.key(),
                range_end: if self.random.bool() {
                    self.key()
                } else {
                    Vec::new()
                },
                ..DeleteRangeRequest::default()
            }),
            65..85 => {
                let count = self.random.usize(1..20);
                let mut puts: Vec<_> = (0..count).map(|_| self.put()).collect();
                puts.sort_by(|a, b| a.key.cmp(&b.key));
                puts.dedup_by(|a, b| a.key == b.key);
                let ops = puts.into_iter().map(|put| RequestOp {
                    request: Some(Request::RequestPut(put)),
                });
                Command::Txn(TxnRequest {
                    success: ops.collect(),
                    ..TxnRequest::default()
                })
            }
            85..95 => Command::LeaseGrant(LeaseGrantRequest {
                id: self.random.i64(1..LEASES),
                ttl: 100,
            }),
            _ => Command::LeaseRevoke(LeaseRevokeRequest {
                id: self.random.i64(1..LEASES),
            }),
        };
        self.apply(command);
    }

    fn apply(&mut self, command: Command) {
        let context = EntryContext {
            index: self.machine.applied().map_or(0, |last| last.index) + 1,
            term: 1,
            ..EntryContext::default()
        };
        let proposal = command::proposal(1, None, command, Origin::default());
        let effect = self.machine.apply(context, &[proposal], None);
        let writes = effect.expect("no fault").writes;
        self.tables.commit(&writes);
    }

    fn compact(&mut self) {
        let store = &self.machine.store;
        let revision = self.random.i64(store.compacted().max(1)..=store.revision());
        self.apply(Command::Compaction(CompactionRequest {
            revision,
            physical: false,
        }));
    }

    fn slice(&mut self) {
        let records = self.random.usize(1..100);
        let (batch, _) = self.machine.store.compact_at_most(records);
        self.tables.commit(&batch);
    }

    /// Writes the next block of a checkpoint. After the last block, publishes the checkpoint for restarts.
    fn checkpoint(&mut self) {
        let begin = || Some((Checkpoint::start(&self.machine.store)?, Vec::new()));
        let Some((mut in_progress, mut blocks)) = self.in_progress.take().or_else(begin) else {
            return;
        };
        match self.machine.checkpoint_block(&mut in_progress) {
            Some(block) => {
                blocks.push(block);
                self.in_progress = Some((in_progress, blocks));
            }
            None => {
                self.flushes = 0;
                self.flush();
                self.published = Some(blocks);
                self.machine.store.checkpoint_published(&in_progress);
            }
        }
    }

    /// Writes a complete checkpoint.
    fn publish(&mut self) {
        self.published = None;
        while self.published.is_none() {
            self.checkpoint();
        }
    }

    fn put_permanent_key(&mut self) {
        self.apply(Command::Put(PutRequest {
            key: b"stays".to_vec(),
            ..PutRequest::default()
        }));
    }

    /// Puts `keys` keys and deletes them all.
    fn put_and_delete(&mut self, keys: usize) {
        let names: Vec<_> = (0..keys).map(|key| format!("gone/{key:05}")).collect();
        for names in names.chunks(100) {
            let puts = names.iter().map(|name| RequestOp {
                request: Some(Request::RequestPut(PutRequest {
                    key: name.clone().into_bytes(),
                    ..PutRequest::default()
                })),
            });
            self.apply(Command::Txn(TxnRequest {
                success: puts.collect(),
                ..TxnRequest::default()
            }));
        }
        self.apply(Command::DeleteRange(DeleteRangeRequest {
            key: b"gone/".to_vec(),
            range_end: b"gone0".to_vec(),
            ..DeleteRangeRequest::default()
        }));
    }

    fn compact_all(&mut self) {
        self.apply(Command::Compaction(CompactionRequest {
            revision: self.machine.store.revision(),
            physical: false,
        }));
    }

    /// Compares a start with and without the checkpoint, at a sampled flush and now. Then continues from the
    /// checkpoint.
    fn restart(&mut self) {
        self.in_progress = None;
        let Some(blocks) = self.published.take() else {
            return;
        };
        let chosen = copy(&self.flushed);
        self.compare(&chosen, &blocks);
        let now = copy(&self.tables);
        self.compare(&now, &blocks);
        let hash = self.machine.state_hash();
        self.machine = restore(&self.tables, Some(&blocks));
        assert_eq!(self.machine.state_hash(), hash);
        self.published = Some(blocks);
    }

    fn compare(&mut self, tables: &Memory, blocks: &Blocks) {
        let mut quick = restore(tables, Some(blocks));
        let other = copy(tables);
        let mut full = restore(&other, None);
        let context = format!("seed {}, revision {}", self.seed, quick.store.revision());
        self.assert_same(&quick, tables, &full, &other, &context);
        quick.store.assert_matches(tables);
        reclaim(&mut full, &other);
        reclaim(&mut quick, tables);
        self.assert_same(&quick, tables, &full, &other, &context);
        quick.store.assert_matches(tables);
        full.store.assert_matches(&other);
        let left = |tables| pairs(tables, Table::Revisions);
        assert_eq!(left(tables), left(&other), "{context}");
        assert_eq!(quick.store.records(), full.store.records(), "{context}");
    }

    fn assert_same(
        &mut self,
        a: &Machine,
        of_a: &Memory,
        b: &Machine,
        of_b: &Memory,
        context: &str,
    ) {
        a.lessor.validate();
        assert_eq!(a.store.revision(), b.store.revision(), "{context}");
        assert_eq!(a.store.compacted(), b.store.compacted(), "{context}");
        assert_eq!(a.store.live_keys(), b.store.live_keys(), "{context}");
        assert_eq!(a.state_hash(), b.state_hash(), "{context}");
        for lease in (1..LEASES).map(LeaseId) {
            let keys = |machine: &Machine| -> Option<Vec<_>> {
                Some(machine.lessor.keys(lease)?.cloned().collect())
            };
            assert_eq!(keys(a), keys(b), "{context}: {lease:?}");
        }
        let (first, last) = (a.store.compacted().max(1), a.store.revision());
        for _ in 0..12 {
            let request = RangeRequest {
                key: self.key(),
                range_end: if self.random.bool() {
                    self.key()
                } else {
                    vec![0]
                },
                revision: self.random.i64(first..=last),
                limit: self.random.i64(0..20),
                ..RangeRequest::default()
            };
            let (a, b) = (
                a.store.range(of_a, &request).expect("readable"),
                b.store.range(of_b, &request).expect("readable"),
            );
            assert_eq!(a, b, "{context}: {request:?}");
        }
        for revision in [first, last] {
            let (a, b) = (
                a.store.hash_kv(of_a, revision),
                b.store.hash_kv(of_b, revision),
            );
            assert_eq!(a.expect("a hash"), b.expect("a hash"), "{context}");
        }
    }
}

#[test]
fn restart_from_a_checkpoint_equals_restart_from_all_records() {
    for seed in kv_runtime::testing::seed::seeds(1..13) {
        println!("SEED={seed}");
        let keys = [8, 60, 3000][seed as usize % 3];
        let mut run = Run::new(seed, keys);
        for _ in 0..1500 {
            run.step();
        }
        run.restart();
    }
}

/// A checkpoint can be lost at any time. The index is then rebuilt from all records, which must give the right keys at
/// every stage of a compaction.
#[test]
fn tombstone_is_reclaimed_after_the_versions_it_deletes() {
    const KEYS: usize = 20_000;
    const SLICE: usize = 1000;
    let mut run = Run::new(1, 1);
    run.put_permanent_key();
    run.publish();
    run.put_and_delete(KEYS);
    run.put_permanent_key();
    run.compact_all();
    run.publish();
    let mut left = usize::MAX;
    while run.machine.store.is_reclaiming() {
        let (batch, _) = run.machine.store.compact_at_most(SLICE);
        run.tables.commit(&batch);
        let now = pairs(&run.tables, Table::Revisions).len();
        let passed = |records: usize| left > records && now <= records;
        if (0..8).any(|part| passed(part * KEYS / 4)) {
            let full = restore(&run.tables, None);
            assert_eq!(full.store.live_keys(), 1, "with {now} records left");
        }
        left = now;
    }
    reclaim(&mut run.machine, &run.tables);
    assert_eq!(pairs(&run.tables, Table::Revisions).len(), 1);
}

/// A copy of a running member can have the checkpoint from before a compaction, and the tables from any later moment.
#[test]
fn old_checkpoint_revives_no_deleted_key_at_any_stage_of_a_compaction() {
    let mut run = Run::new(1, 1);
    run.apply(Command::Put(PutRequest::new("gone/old", "")));
    run.publish();
    let old = run.published.clone();

    run.put_and_delete(3);
    run.put_permanent_key();
    run.put_permanent_key();
    run.compact_all();
    run.publish();

    while run.machine.store.is_reclaiming() {
        let (batch, _) = run.machine.store.compact_at_most(1);
        run.tables.commit(&batch);
        assert_eq!(restore(&run.tables, old.as_ref()).store.live_keys(), 1);

        let current = restore(&run.tables, run.published.as_ref());
        assert!(current.store.last_checkpoint().is_some());
    }
}

/// A backup that has read a record must also find the later tombstone of its key.
#[test]
fn tombstones_are_kept_while_a_reader_pins_all_records() {
    let mut run = Run::new(1, 1);
    run.put_permanent_key();
    run.publish();
    run.put_and_delete(100);
    run.put_permanent_key();
    run.compact_all();
    let left = |run: &Run| pairs(&run.tables, Table::Revisions).len();
    let reader = run.machine.store.pin(0);
    run.publish();
    run.slice();
    assert_eq!(left(&run), 202);
    drop(reader);
    reclaim(&mut run.machine, &run.tables);
    assert_eq!(left(&run), 1);
}

#[test]
fn compaction_beyond_the_checkpoint_waits_for_a_newer_one() {
    let mut run = Run::new(1, 1);
    run.put_permanent_key();
    run.publish();
    run.put_and_delete(100);
    run.compact_all();
    let held = (Batch::default(), Progress::Held);
    assert_eq!(run.machine.store.compact_slice(), held);
    run.publish();
    assert!(!run.machine.store.waits_for_checkpoint());
    assert_eq!(run.machine.store.compact_at_most(1).1, Progress::More);
    assert!(Checkpoint::start(&run.machine.store).is_none());
}

#[test]
fn tombstones_do_not_accumulate_during_consecutive_compactions() {
    const KEYS: usize = 100;
    let mut run = Run::new(1, 1);
    run.put_permanent_key();
    run.publish();
    for round in 0..50 {
        run.put_and_delete(KEYS);
        run.put_permanent_key();
        let last = run.machine.store.compacted();
        run.compact_all();
        while run.machine.store.compaction_finished() < last {
            run.slice();
        }
        run.publish();
        let left = pairs(&run.tables, Table::Revisions).len();
        assert!(left < 10 * KEYS, "{left} records after {round} rounds");
    }
}

/// Returns a checkpoint of a store with leases, deletions and one key with many versions. 1024 versions fill a block.
fn example(versions: usize) -> (Memory, Blocks) {
    let mut run = Run::new(5, 40);
    for _ in 0..400 {
        run.write();
    }
    for _ in 0..versions {
        let put = PutRequest {
            key: b"hot".to_vec(),
            ..PutRequest::default()
        };
        run.apply(Command::Put(put));
    }
    while run.published.is_none() {
        run.checkpoint();
    }
    (run.tables, run.published.expect("published"))
}

fn read(blocks: &Blocks, tables: &Memory) -> Result<(), String> {
    let mut blocks = blocks.iter().cloned();
    let loaded = Loaded::read(&mut || Ok(blocks.next()), tables);
    loaded.map(drop).map_err(|error| error.to_string())
}

#[test]
fn a_key_of_many_versions_spans_blocks() {
    let (tables, blocks) = example(3000);
    let (quick, full) = (restore(&tables, Some(&blocks)), restore(&tables, None));
    assert!(blocks.len() >= 5, "{} blocks", blocks.len());
    let mut run = Run::new(1, 40);
    run.assert_same(&quick, &tables, &full, &tables, "example");
    for revision in (full.store.revision() - 3000..=full.store.revision()).step_by(97) {
        let at = |machine: &Machine| machine.store.kv_at(&tables, b"hot", revision);
        assert_eq!(at(&quick).expect("readable"), at(&full).expect("readable"));
    }
    quick.store.assert_matches(&tables);
}

#[test]
fn missing_or_duplicate_blocks_are_rejected_and_corrupt_ones_do_not_panic() {
    let (tables, blocks) = example(1100);
    assert!(read(&blocks, &tables).is_ok());
    for at in 0..blocks.len() {
        let mut missing = blocks.clone();
        missing.remove(at);
        assert!(read(&missing, &tables).is_err(), "without block {at}");
        if blocks[at].len() > 1 && blocks[at][0] == b'K' {
            let mut doubled = blocks.clone();
            doubled.insert(at, blocks[at].clone());
            assert!(read(&doubled, &tables).is_err(), "block {at} twice");
        }
        // A wrong byte must not cause a panic. It need not be detected here, because the file's checksums do that.
        for byte in 0..blocks[at].len() {
            for wrong in [0, 0xff, blocks[at][byte] ^ 0x41] {
                let mut wrong_blocks = blocks.clone();
                wrong_blocks[at][byte] = wrong;
                let _ = read(&wrong_blocks, &tables);
                if byte > 400 {
                    break;
                }
            }
        }
    }
    let error = read(&Vec::new(), &tables).unwrap_err();
    assert!(error.contains("it has no end"), "{error}");
}
