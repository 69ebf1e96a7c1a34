//! Soak test: three members under full load must not crash or hang.
//!
//! Clients write as fast as possible, so snapshots and log purges are frequent. A busy loop competes for the CPU, and
//! the members are paused one after another. `SCALE` multiplies the duration.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::harness::cluster::{put, same_everywhere};
use crate::harness::{Server, TempDir, binary, inject_delay, scaled};

const SECONDS: u64 = 5;
/// Writes per run of the load generator.
const WRITES_PER_ROUND: u64 = 100_000;
const WRITES_PER_SHORT_ROUND: u64 = 5000;

/// Writes with 100 clients. Returns the line of the load generator's report with the throughput.
fn load(servers: &[Server], writes: u64) -> String {
    let endpoints: Vec<String> = servers.iter().map(Server::client_url).collect();
    let output = Command::new(binary())
        .args(["bench", "put", "--conns=9", "--clients=100"])
        .arg(format!("--endpoints={}", endpoints.join(",")))
        .args(["--key-space-size=10000", "--val-size=1024"])
        .arg(format!("--total={writes}"))
        .stdin(Stdio::null())
        .output()
        .expect("the load generator runs");
    let report = String::from_utf8_lossy(&output.stdout).into_owned();
    let line = report.lines().find(|line| line.contains("Requests/sec"));
    line.unwrap_or(&report).trim().to_string()
}

#[tokio::test]
async fn members_survive_sustained_load_and_pauses() {
    let seconds = scaled(SECONDS);
    let round = scaled(WRITES_PER_SHORT_ROUND).min(WRITES_PER_ROUND);
    let dir = TempDir::new("soak");
    let flags = [
        "--auto-compaction-mode=periodic",
        "--auto-compaction-retention=10s",
        "--quota-backend-bytes=8589934592",
    ];
    let mut servers = Server::start_cluster(dir.path(), 3, &flags);
    let stop = AtomicBool::new(false);
    let end = Instant::now() + Duration::from_secs(seconds);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                std::hint::spin_loop();
            }
        });
        scope.spawn(|| {
            for paused in servers.iter().cycle() {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                paused.signal("-STOP");
                inject_delay(Duration::from_secs(2));
                paused.signal("-CONT");
                inject_delay(Duration::from_secs(seconds.min(20)));
            }
        });
        let mut writes = 0;
        while Instant::now() < end {
            let rate = load(&servers, round);
            writes += round;
            println!("{writes} writes, {rate}");
        }
        stop.store(true, Ordering::Relaxed);
    });
    let revision = put(&servers[0], "last").await.expect("it goes on");
    same_everywhere(&servers, revision).await;
    for server in &mut servers {
        assert!(!server.log().contains("panicked"), "{}", server.log());
        server.stop();
    }
}
