//! `bench lease-keepalive`: each client repeatedly renews its own lease.

use futures_util::TryFutureExt;
use kv_api::etcdserverpb::LeaseGrantRequest;
use kv_cmdline::{Failure, OWN};

use super::flags::Global;
use super::load;
use super::report::Outcome;

const TTL: i64 = 100;

/// Measure lease renewals, with one lease for each client
#[derive(clap::Args)]
#[command(override_usage = "lease-keepalive")]
pub(crate) struct LeaseKeepalive {
    /// Send this many renewals in all
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    total: i64,
    /// Send this many renewals per second; 0 means as many as possible
    #[arg(long, value_name = "N", default_value_t = 0, help_heading = OWN)]
    rate: i64,
}

impl LeaseKeepalive {
    pub(crate) async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        let mut leases = Vec::new();
        for client in global.connect().await? {
            let lease = client.lease();
            let grant = lease.grant(LeaseGrantRequest { ttl: TTL, id: 0 });
            let granted = global.prepare(grant).await?;
            leases.push((lease, granted.id));
        }

        let plan = global.plan(self.total, self.rate);
        load::run(global, "lease-keepalive", &leases, plan, |lease, _| {
            let (client, id) = lease;
            client.keep_alive_once(*id).map_ok(drop)
        })
        .await
    }
}
