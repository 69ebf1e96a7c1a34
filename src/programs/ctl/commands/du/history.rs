//! Finds the old versions that a compaction would delete. It uses only the client API, so it also works with etcd.
//!
//! Every event since the last compaction replaced at most one version, and a watch can return that version.

use std::time::Duration;

use jiff::Timestamp;
use kv_api::kvpb::RevisionAtRequest;
use kv_api::mvccpb::event::EventType;
use kv_api::mvccpb::{Event, KeyValue};
use kv_client::history::{Events, Keys, Wanted};
use kv_client::{Client, history};
use kv_cmdline::{Voice, progress};

/// What kv reports about the age of its history. All fields are 0 for etcd.
#[derive(Clone, Copy, Default)]
pub(crate) struct Retention {
    /// The member's `--keep-history`.
    pub(crate) period: Duration,
    /// Because of `--keep-history`, a compaction keeps the old versions that were overwritten or deleted after this
    /// revision.
    pub(crate) kept_after: i64,
    /// The age of the oldest change that has not been compacted.
    pub(crate) age: Duration,
}

pub(crate) async fn retention(client: &Client) -> Option<Retention> {
    let now = Timestamp::now().as_millisecond();
    let at = |wall_time_ms| client.revision_at(RevisionAtRequest { wall_time_ms });
    let period_ms = at(now).await.ok()?.keep_history_ms;
    let found = at(now.saturating_sub(period_ms)).await.ok()?;

    let age_ms = if found.oldest_time_ms == 0 {
        0
    } else {
        now.saturating_sub(found.oldest_time_ms)
    };
    let duration = |millis: i64| Duration::from_millis(millis.max(0) as u64);
    Some(Retention {
        period: duration(period_ms),
        kept_after: found.revision,
        age: duration(age_ms),
    })
}

/// Calls `found` with each change after revision `oldest` up to `newest`, and the size of the version that it replaced.
pub(crate) async fn old_versions(
    client: &Client,
    (oldest, newest): (i64, i64),
    mut found: impl FnMut(&KeyValue, u64),
) -> history::Result<()> {
    let mut events = Events::open(
        client,
        &Keys::prefix(b""),
        (oldest, Some(newest)),
        Wanted::ChangesWithPrevious,
    )
    .await?;

    let bar = progress::count(Voice::Own, "history", (newest - oldest) as u64, "revisions");
    while let Some(batch) = events.next().await? {
        for event in &batch {
            if let (Some(kv), Some(bytes)) = (&event.kv, replaced_bytes(event)) {
                found(kv, bytes);
            }
        }
        bar.set_position((events.reached() - oldest) as u64);
    }
    Ok(())
}

/// Returns the size of the version that the event replaced. A deletion adds a tombstone, which contains the key.
fn replaced_bytes(event: &Event) -> Option<u64> {
    let old = event.prev_kv.as_ref()?;
    let tombstone = match event.r#type() {
        EventType::Put => 0,
        EventType::Delete => old.key.len(),
    };
    Some((old.key.len() + old.value.len() + tombstone) as u64)
}
