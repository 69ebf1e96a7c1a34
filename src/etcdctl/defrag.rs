//! `defrag`: makes members release unused disk space.

use std::time::Instant;

use clap::Args;

use crate::cli;
use crate::cli::failure::Exit;
use crate::cli::failure::Failure;
use crate::cli::progress;
use crate::etcdctl::context::Context;
use crate::etcdctl::endpoint::endpoints;
use crate::proto::etcdserverpb::DefragmentRequest;
use crate::text::format_duration;

/// Defragments the storage of the etcd members with given endpoints
#[derive(Debug, Args)]
#[command(override_usage = "defrag")]
pub struct Defrag {
    /// use all endpoints from the cluster member list
    #[arg(long)]
    cluster: bool,
}

impl Defrag {
    pub async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let mut failed = false;
        let endpoints = endpoints(self.cluster, context).await?;
        let all = endpoints.len();
        for (number, endpoint) in (1..).zip(endpoints) {
            let maintenance = context.client_of(&endpoint).await?.maintenance();
            let start = Instant::now();
            let doing = format!("defragmenting {endpoint} ({number} of {all})");
            let bar = progress::time(context.voice, doing);
            let result = maintenance.defragment(DefragmentRequest {}).await;
            bar.finish_and_clear();
            let took = format_duration(start.elapsed());
            match result {
                Ok(_) => context.line(format_args!(
                    "Finished defragmenting etcd member[{endpoint}]. took {took}"
                ))?,
                Err(error) => {
                    cli::remark(format_args!(
                        "Failed to defragment etcd member[{endpoint}]. took {took}. ({error})"
                    ));
                    failed = true;
                }
            }
        }
        match failed {
            true => Err(Failure::reported(Exit::Error)),
            false => Ok(()),
        }
    }
}
