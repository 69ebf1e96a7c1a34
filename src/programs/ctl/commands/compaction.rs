//! `compaction`: discards the history before a revision.

use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;
use kv_api::etcdserverpb::{CompactionRequest, StatusResponse};
use kv_api::kvpb::RevisionAtRequest;
use kv_client::Client;
use kv_cmdline::{Failure, Voice, progress};
use kv_context::Context;
use kv_text::go;
use serde_json::json;

use crate::arguments::text;
use crate::long_call;

/// How often the progress is updated at a terminal. Each update costs one status request.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);

/// Discard the history before a revision
///
/// Current values stay. Earlier revisions can no longer be read, watched or undone. To release the disk space, run
/// defrag afterwards.
#[derive(Debug, Args)]
#[command(override_usage = "compaction [options] <revision>")]
pub(crate) struct Compaction {
    #[arg(value_parser = text())]
    revision: String,

    /// Wait until the old versions are deleted from storage
    #[arg(long)]
    physical: bool,
}

impl Compaction {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let revision = go::parse_int(&self.revision, 10)?;
        let request = CompactionRequest {
            revision,
            physical: self.physical,
        };

        let (client, before) = long_call::prepare(&context.client().await?, context).await;
        let kv = client.kv();
        let is_shown = before.is_some();
        let bar = progress::time(context.voice, "compacting".into());
        tokio::select! {
            result = kv.compact(request) => result?,
            never = show_freed(&client, before, &bar) => never,
        };
        bar.finish_and_clear();

        let text = format!("compacted revision {revision}");
        context
            .reporter()
            .result(text, json!({ "revision": revision }))?;

        if context.voice == Voice::Own
            && let Ok(left) = client.revision_at(RevisionAtRequest::default()).await
            && left.keep_history_ms > 0
            && left.oldest_revision < revision
        {
            kv_cmdline::remark(format_args!(
                "--keep-history has postponed the compaction: the history still begins at revision {}.",
                left.oldest_revision
            ));
        } else if is_shown && !self.physical {
            kv_cmdline::remark(
                "The old versions are deleted in the background; --physical waits for that.",
            );
        }
        Ok(())
    }
}

/// Periodically shows how much space the compaction has freed since the status `before`. The total is unknown until the
/// compaction ends.
async fn show_freed(client: &Client, before: Option<StatusResponse>, bar: &ProgressBar) -> ! {
    let Some(before) = before else {
        std::future::pending().await
    };

    let member = |status: &StatusResponse| status.header.unwrap_or_default().member_id;
    loop {
        tokio::time::sleep(STATUS_INTERVAL).await;
        // Update the progress only if the same member has responded and its data has shrunk. Nothing shrinks at first,
        // because a member hashes its data before it deletes any.
        if let Some(now) = long_call::status(client).await
            && member(&now) == member(&before)
            && now.db_size_in_use < before.db_size_in_use
        {
            let freed = before.db_size_in_use.saturating_sub(now.db_size_in_use);
            let size = long_call::size(freed);
            let rate = long_call::rate(freed, bar.elapsed());
            bar.set_message(format!("compacting, {size} freed, {rate}"));
        }
    }
}
