//! `defrag`: makes members release unused disk space.

use clap::Args;
use kv_api::etcdserverpb::DefragmentRequest;
use kv_client::Client;
use kv_cmdline::Failure;
use kv_context::Context;
use kv_text::format_duration;
use serde_json::json;

use crate::commands::endpoint::endpoints;
use crate::long_call;
use crate::long_call::Series;

/// Return unused disk space to the file system
///
/// Compact first, because old versions count as used. Only the members in --endpoints are defragmented, one at a time.
#[derive(Debug, Args)]
#[command(override_usage = "defrag")]
pub(crate) struct Defrag {
    /// Defragment all members, not only those in --endpoints
    #[arg(long)]
    cluster: bool,
}

impl Defrag {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let mut failed = false;
        let endpoints = endpoints(self.cluster, context).await?;
        let mut series = Series::new("defragmenting", endpoints.len());

        for endpoint in endpoints {
            let call = async |client: Client| {
                let maintenance = client.maintenance();
                maintenance.defragment(DefragmentRequest {}).await?;
                Ok(client)
            };
            let outcome = series.run(&endpoint, context, call).await?;

            let took = format_duration(outcome.took);
            match outcome.result {
                Ok(client) => {
                    context.reporter().result(
                        format_args!("Finished defragmenting etcd member[{endpoint}]. took {took}"),
                        json!({ "endpoint": endpoint, "took": took }),
                    )?;
                    if let Some(before) = outcome.before
                        && let Some(after) = long_call::status(&client).await
                    {
                        kv_cmdline::remark(format_args!(
                            "  {} on disk before, {} now, processed at {}",
                            long_call::size(before.db_size),
                            long_call::size(after.db_size),
                            long_call::rate(before.db_size_in_use, outcome.took)
                        ));
                    }
                }
                Err(error) => {
                    kv_cmdline::remark(format_args!(
                        "Failed to defragment etcd member[{endpoint}]. took {took}. ({error})"
                    ));
                    failed = true;
                }
            }
        }
        Failure::reported_if(failed)
    }
}
