//! Soak test: three members under full load must not crash or hang.
//!
//! Clients write as fast as possible, so snapshots and log purges are frequent. A busy loop competes for the CPU, and
//! the members are paused one after another. `SCALE` multiplies the duration.

use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::harness::cluster::{put, same_everywhere};
use crate::harness::{Server, TempDir, binary, inject_delay, scaled};

const SECONDS: u64 = 5;
/// Writes per run of the load generator.
const WRITES_PER_ROUND: u64 = 100_000;
const WRITES_PER_SHORT_ROUND: u64 = 5000;

/// Writes with 100 clients. Returns the number of acknowledged writes.
fn load(servers: &[Server], writes: u64) -> u64 {
    let endpoints: Vec<String> = servers.iter().map(Server::client_url).collect();
    let output = Command::new(binary())
        .args(["bench", "put", "--conns=9", "--clients=100"])
        .arg(format!("--endpoints={}", endpoints.join(",")))
        .args([
            "--key-space-size=10000",
            "--val-size=1024",
            "--write-out=json",
        ])
        .arg(format!("--total={writes}"))
        .stdin(Stdio::null())
        .output()
        .expect("the load generator runs");
    assert!(output.status.success(), "the load has failed: {output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).expect("a report");
    let acknowledged = report["requests"].as_u64().expect("a count");
    // Each pause of a leader fails the writes that are in flight.
    assert!(
        acknowledged >= writes / 2,
        "{acknowledged} of {writes} writes: {}",
        report["errors"]
    );
    acknowledged
}

#[tokio::test]
#[ignore = "full set: slow"]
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
    let stop = CancellationToken::new();
    let end = Instant::now() + Duration::from_secs(seconds);
    let writes = thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.is_cancelled() {
                std::hint::spin_loop();
            }
        });
        scope.spawn(|| {
            for paused in servers.iter().cycle() {
                if stop.is_cancelled() {
                    return;
                }
                paused.signal("-STOP");
                inject_delay(Duration::from_secs(2));
                paused.signal("-CONT");
                inject_delay(Duration::from_secs(seconds.min(20)));
            }
        });
        // The other threads must also end if the load fails.
        let _stop = stop.clone().drop_guard();
        let mut writes = 0;
        while Instant::now() < end {
            writes += load(&servers, round);
            println!("{writes} acknowledged writes");
        }
        writes
    });
    let revision = put(&servers[0], "last").await.expect("it goes on");
    assert!(
        revision as u64 > writes,
        "revision {revision} after {writes} writes"
    );
    same_everywhere(&servers, revision).await;
    for server in &mut servers {
        assert!(!server.log().contains("panicked"), "{}", server.log());
        server.stop();
    }
}
