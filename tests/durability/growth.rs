//! Overwriting the same keys indefinitely does not increase memory, disk usage or open files, even without defragmentation.
//!
//! Transactions of 100 puts overwrite random keys, with auto-compaction enabled. Each also creates a key that stays for
//! ever. Usage is measured after each of ten steps, and must stay level after the warm-up steps.
//!
//! `SCALE` multiplies the writes and the keys.

use std::time::Instant;

use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use tonic::transport::Channel;

use crate::harness::files::files_below;
use crate::harness::shell::Fixture;
use crate::harness::{Server, TempDir, ask_until, scaled, test_seed};

const TXN_PUTS: usize = 100;
const VALUE_BYTES: usize = 256;
/// The most entries that the log holds by default: those between two snapshots, plus the catch-up entries.
const LOG_ENTRIES: u64 = 15_000;
const WRITERS: usize = 8;
const STEPS: usize = 10;
/// Warm-up steps, in which the caches fill and the first compactions run.
const WARM_STEPS: usize = 5;

/// Two neighbouring segments together hold at least a 32nd of the data. A few more can wait for their rewrite.
const MAX_SEGMENTS: usize = 70;
/// The descriptors for sockets, runtimes, the log and the catalog.
const OTHER_DESCRIPTORS: usize = 100;

/// Bytes of memory and of disk, and numbers of files.
#[derive(Clone, Copy)]
struct Size {
    memory: u64,
    disk: u64,
    segments: usize,
    descriptors: usize,
}

impl Size {
    fn of(server: &Server) -> Size {
        use std::os::unix::fs::MetadataExt;
        let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid()));
        let status = status.expect("the status of a process");
        let line = status.lines().find(|line| line.starts_with("VmRSS:"));
        let kib = line.and_then(|line| line.split_whitespace().nth(1));
        let files = files_below(&server.data_dir());
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", server.pid()));
        let kinds = files.iter().filter_map(|path| path.extension());
        // A file may be deleted while the directory is read.
        let blocks = files
            .iter()
            .filter_map(|path| Some(std::fs::metadata(path).ok()?.blocks()));
        Size {
            memory: kib.expect("a size").parse::<u64>().expect("a number") << 10,
            disk: blocks.sum::<u64>() * 512,
            segments: kinds.filter(|kind| *kind == "segment").count(),
            descriptors: descriptors.expect("a process").count(),
        }
    }
}

async fn write(channel: Channel, keys: usize, seed: u64, txns: usize) {
    let mut kv = KvClient::new(channel);
    let mut random = fastrand::Rng::with_seed(seed);
    let letters = std::iter::repeat_with(|| random.alphanumeric() as u8);
    let letters: Vec<u8> = letters.take(1 << 16).collect();
    for _ in 0..txns {
        let first = random.usize(..keys);
        let puts = (0..TXN_PUTS).map(|put| {
            let key = match put {
                0 => format!("stays/{}", random.u64(..)),
                _ => format!("growth/{:056}", (first + put * 7919) % keys),
            };
            let value = random.usize(..letters.len() - VALUE_BYTES);
            let request = PutRequest {
                key: key.into_bytes(),
                value: letters[value..value + VALUE_BYTES].to_vec(),
                ..Default::default()
            };
            RequestOp {
                request: Some(Request::RequestPut(request)),
            }
        });
        let request = TxnRequest {
            success: puts.collect(),
            ..Default::default()
        };
        kv.txn(request).await.expect("a transaction");
    }
}

async fn step(server: &Server, keys: usize, writes: usize) {
    let channel = server.channel();
    let tasks: Vec<_> = (0..WRITERS)
        .map(|_| {
            let (seed, txns) = (fastrand::u64(..), writes / WRITERS / TXN_PUTS);
            tokio::spawn(write(channel.clone(), keys, seed, txns))
        })
        .collect();
    for task in tasks {
        task.await.expect("a writer that finishes");
    }
}

#[test]
#[ignore = "full set: slow"]
fn overwrites_do_not_grow_memory_or_disk() {
    let (writes, keys) = (scaled(200_000) as usize, scaled(2000) as usize);
    fastrand::seed(test_seed());
    let dir = TempDir::new("growth");
    let flags = [
        "--auto-compaction-mode=periodic",
        "--auto-compaction-retention=1s",
        "--value-cache-bytes=16777216",
        "--quota-backend-bytes=8589934592",
    ];
    let server = Server::start(dir.path(), &flags);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    println!("{writes} writes over {keys} keys");
    let mut sizes = Vec::new();
    for number in 1..=STEPS {
        let start = Instant::now();
        runtime.block_on(step(&server, keys, writes / STEPS));
        let size = Size::of(&server);
        println!(
            "{:>9} writes, {:>7.0} a second: {:>5} MiB of memory, {:>5} MiB of disk, {} segments, {} descriptors",
            number * writes / STEPS,
            (writes / STEPS) as f64 / start.elapsed().as_secs_f64(),
            size.memory >> 20,
            size.disk >> 20,
            size.segments,
            size.descriptors,
        );
        assert!(size.segments <= MAX_SEGMENTS);
        assert!(size.descriptors <= MAX_SEGMENTS + OTHER_DESCRIPTORS);
        sizes.push(size);
    }
    let (warm, late) = sizes.split_at(WARM_STEPS);
    let max_of = |sizes: &[Size], of: fn(&Size) -> u64| sizes.iter().map(of).max().unwrap_or(0);
    for (what, of) in [
        ("memory", (|size| size.memory) as fn(&Size) -> u64),
        ("disk", |size| size.disk),
    ] {
        let (early, late) = (max_of(warm, of), max_of(late, of));
        // The log holds up to `LOG_ENTRIES` entries, so its size varies by that much.
        let record = (VALUE_BYTES + 74) as u64;
        let log = (LOG_ENTRIES * TXN_PUTS as u64 * record).min(writes as u64 * record / 4);
        assert!(
            late < early * 13 / 10 + (64 << 20) + log,
            "{what} grew from {early} to {late} bytes"
        );
    }
    let count = runtime.block_on(async {
        let request = RangeRequest {
            key: b"g".into(),
            range_end: b"h".into(),
            count_only: true,
            ..Default::default()
        };
        let answer = KvClient::new(server.channel()).range(request).await;
        answer.expect("a count").into_inner().count
    });
    assert_eq!(count, keys as i64);
}

#[test]
fn size_in_use_falls_after_a_compaction_without_waiting_for_the_interval() {
    let member = Fixture::with_flags(1, &["--backend-batch-interval=1h"]);
    let in_use = || {
        let (_, status) = member.sh("etcdctl endpoint status -w json");
        let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
        status[0]["Status"]["dbSizeInUse"].as_u64().expect("a size")
    };
    member.check(&[(
        "seq 50000 | kv put a && kv put a small && kv defrag",
        0,
        "OK",
    )]);
    let before = in_use();

    member.check(&[("kv compaction 3", 0, "")]);
    ask_until(in_use, |after| *after < before / 2);
}
