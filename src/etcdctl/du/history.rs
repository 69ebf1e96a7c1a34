//! Finds the old versions that a compaction would delete. It uses only the client API, so it also works with etcd.
//!
//! Every event since the last compaction replaced at most one version, and a watch can return that version.

use std::time::Duration;

use crate::cli::progress;
use crate::cli::voice::Voice;
use crate::client;
use crate::client::Client;
use crate::error::ApiError;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::WatchCreateRequest;
use crate::proto::mvccpb::Event;
use crate::proto::mvccpb::event::EventType;

/// Maximum time between two watch responses. etcd reads gigabytes of history before the first one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the oldest revision that can be read. No RPC reports it cheaply, so this bisects with reads of `key`.
pub async fn oldest_revision(client: &Client, key: &[u8], newest: i64) -> client::Result<i64> {
    let (mut low, mut high) = (1, newest);
    while low < high {
        let revision = low + (high - low) / 2;
        let request = RangeRequest {
            key: key.to_vec(),
            revision,
            count_only: true,
            ..Default::default()
        };
        match client.kv().range(request).await {
            Ok(_) => high = revision,
            Err(error) if error.is(ApiError::Compacted) => low = revision + 1,
            Err(error) => return Err(error),
        }
    }
    Ok(low)
}

/// Calls `found` with the key and the size of each version that was replaced after revision `oldest`, up to `newest`.
///
/// It watches all keys, because each revision then has an event, which shows where the history ends.
pub async fn old_versions(
    client: &Client,
    (oldest, newest): (i64, i64),
    mut found: impl FnMut(&[u8], u64),
) -> Result<(), String> {
    if oldest >= newest {
        return Ok(());
    }
    let request = WatchCreateRequest {
        key: vec![0],
        range_end: vec![0],
        start_revision: oldest + 1,
        prev_kv: true,
        fragment: true,
        ..Default::default()
    };
    let mut watcher = client.watch().start(request).map_err(|it| it.to_string())?;
    let bar = progress::count(Voice::Own, "history", (newest - oldest) as u64, "revisions");
    let mut reached = oldest;
    while reached < newest {
        let response = match tokio::time::timeout(RESPONSE_TIMEOUT, watcher.next()).await {
            Ok(Some(response)) => response.map_err(|error| error.to_string())?,
            Ok(None) | Err(_) => return Err("the server stopped sending the history".into()),
        };
        if response.compact_revision != 0 {
            return Err("a compaction ran at the same time".into());
        }
        if response.canceled {
            return Err(response.cancel_reason);
        }
        for event in &response.events {
            let Some(kv) = &event.kv else { continue };
            reached = kv.mod_revision;
            if let Some(bytes) = replaced_bytes(event).filter(|_| reached <= newest) {
                found(&kv.key, bytes);
            }
        }
        bar.set_position((reached - oldest).max(0) as u64);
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
