//! `move-leader`: transfers leadership to another member.

use std::ffi::OsString;

use clap::Args;
use kv_api::etcdserverpb::{MoveLeaderRequest, StatusRequest};
use kv_cmdline::{Failure, Voice};
use kv_context::Context;
use kv_doctor::Cluster;

use crate::commands::member::member_id;
use crate::done::Summary;

/// Make another voting member the leader
///
/// Run it before you stop the leader, so that clients need not wait for an election.
#[derive(Debug, Args)]
#[command(override_usage = "move-leader <transferee-member-id>")]
pub(crate) struct MoveLeader {
    transferee: OsString,
}

impl MoveLeader {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let target_id = member_id(context, &self.transferee, |why| why).await?;
        let config = context.endpoints_config().await?;
        let mut endpoints = config.endpoints.clone();
        if context.voice == Voice::Own {
            // Only the leader accepts the request. It need not be in `--endpoints`, and other members may be down.
            let cluster = Cluster::fetch_status(&config).await;
            cluster.require_members()?;
            let mut nodes = cluster.alive().map(|(node, _)| node);
            if let Some(leader) = nodes.find(|node| node.id() == cluster.leader()) {
                endpoints = vec![leader.endpoint.clone()];
            }
        }

        for endpoint in &endpoints {
            let maintenance = context.client_of(endpoint).await?.maintenance();
            let status = maintenance.status(StatusRequest {}).await?;
            let leader = status.leader;
            if status.header.unwrap_or_default().member_id == leader {
                let request = MoveLeaderRequest { target_id };
                let response = maintenance.move_leader(request).await?;
                let line = format!("Leadership transferred from {leader:x} to {target_id:x}");
                return context.print(&Summary::new([line], "MoveLeaderResponse", response));
            }
        }

        Err(Failure::args(format!(
            "no leader endpoint given at [{}]",
            endpoints.join(" ")
        )))
    }
}
