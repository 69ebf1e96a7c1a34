//! `bench lease-keepalive`: each client repeatedly renews its own lease.

use kv_api::etcdserverpb::LeaseGrantRequest;
use kv_cli::failure::Failure;
use kv_cli::voice;

use super::flags::Global;
use super::load::Run;
use super::report::Outcome;

const TTL: i64 = 100;

/// Benchmark lease keepalive
#[derive(clap::Args)]
#[command(override_usage = "lease-keepalive")]
pub(crate) struct LeaseKeepalive {
    /// Total number of lease keepalive requests
    #[arg(long, default_value_t = 10_000)]
    total: i64,
    /// Maximum keep-alives per second (0 is no limit)
    #[arg(long, default_value_t = 0, help_heading = voice::OWN)]
    rate: i64,
}

impl LeaseKeepalive {
    pub(crate) async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        let mut leases = Vec::new();
        for client in global.connect().await? {
            let granted = client
                .lease()
                .grant(LeaseGrantRequest { ttl: TTL, id: 0 })
                .await?;
            leases.push((client.lease(), granted.id));
        }
        let (run, [recorder]) = Run::begin(global, ["lease-keepalive"]).await?;
        let plan = global.plan(self.total, self.rate);
        run.drive(plan, leases.len(), |job| {
            let (client, lease) = &leases[job.worker % leases.len()];
            let recorder = &recorder;
            async move { recorder.ended(job.due, &client.keep_alive_once(*lease).await) }
        })
        .await;
        Ok(run.end().await)
    }
}
