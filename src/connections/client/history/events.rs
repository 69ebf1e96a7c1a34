//! Reads the past events of a key range, up to a given revision.
//!
//! A watch does not report that it has sent all past events. If the range has no event at the last revision, only a
//! progress notification shows that. Old versions of etcd send this notification too early. With those versions, the
//! watch covers all keys, because each revision then has an event.

use std::time::Duration;

use kv_api::KeyRange;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::watch_create_request::FilterType;
use kv_api::etcdserverpb::{StatusRequest, WatchCreateRequest, WatchResponse};
use kv_api::mvccpb::Event;
use tokio::time::{Instant, timeout};

use super::{Error, Keys, Result, has_origins};
use crate::{Client, Watch, Watcher};

/// Maximum time between two watch responses. etcd reads gigabytes of history before the first one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval of progress requests. A server ignores them until the watcher has caught up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    Changes,
    ChangesWithPrevious,
    /// The caller needs only deletions. A kv server is asked to filter out puts. etcd is not: it would send nothing
    /// while it skips them, and the watch could time out.
    Deletions,
}

pub struct Events {
    watch: Watch,
    watcher: Watcher,
    range: KeyRange,
    /// All events up to this revision have been returned.
    reached: i64,
    until: Option<i64>,
    trusts_progress: bool,
}

impl Events {
    /// Starts to read the events of the revisions `after + 1..=until`. Without `until`, the events never end.
    pub async fn open(
        client: &Client,
        keys: &Keys,
        (after, until): (i64, Option<i64>),
        wanted: Wanted,
    ) -> Result<Events> {
        let trusts_progress = match client.maintenance().status(StatusRequest {}).await {
            Ok(status) => has_ordered_progress(&status.version),
            // Only recent servers restrict the Status call to root, and their progress notifications are reliable.
            Err(error) if error.is(ApiError::PermissionDenied) => true,
            Err(error) => return Err(error.into()),
        };

        let watched = if trusts_progress || until.is_none() {
            keys.clone()
        } else {
            Keys::all()
        };
        let omits_puts = wanted == Wanted::Deletions && has_origins(client).await?;

        let watch = client.watch();
        let watcher = watch.start(WatchCreateRequest {
            prev_kv: wanted == Wanted::ChangesWithPrevious,
            filters: Vec::from_iter(omits_puts.then_some(FilterType::Noput as i32)),
            fragment: true,
            ..watched.watch_from(after.saturating_add(1))
        })?;

        Ok(Events {
            watch,
            watcher,
            range: KeyRange::new(&keys.key, &keys.end),
            reached: after,
            until,
            trusts_progress,
        })
    }

    pub fn reached(&self) -> i64 {
        self.reached
    }

    /// Returns the events of the next revisions, which may be none. A revision is never split.
    pub async fn next(&mut self) -> Result<Option<Vec<Event>>> {
        let until = self.until.unwrap_or(i64::MAX);
        if self.reached >= until {
            return Ok(None);
        }

        let mut response = self.response().await?;
        if response.compact_revision != 0 {
            let oldest = response.compact_revision;
            return Err(Error::Compacted { oldest });
        }
        if response.canceled {
            let mut reason = response.cancel_reason;
            let refusal = ApiError::from_reason(&reason);
            if !self.trusts_progress && self.until.is_some() {
                reason += "; this old version of etcd needs a user that can read all keys";
            }
            return Err(Error::Watch(reason, refusal));
        }

        let reached = match response.events.last().and_then(|event| event.kv.as_ref()) {
            Some(kv) => kv.mod_revision,
            None if self.trusts_progress => response.header.unwrap_or_default().revision,
            None => 0,
        };
        self.reached = self.reached.max(reached.min(until));

        response.events.retain(|event| {
            let kv = event.kv.as_ref();
            kv.is_some_and(|kv| kv.mod_revision <= until && self.range.contains(&kv.key))
        });
        Ok(Some(response.events))
    }

    async fn response(&mut self) -> Result<WatchResponse> {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let response = loop {
            if self.until.is_none() {
                break self.watcher.next().await;
            }
            match timeout(PROGRESS_INTERVAL, self.watcher.next()).await {
                Ok(response) => break response,
                Err(_) if Instant::now() > deadline => break None,
                Err(_) if self.trusts_progress => self.watch.request_progress(),
                Err(_) => {}
            }
        };

        let stopped = || Error::Watch("the server stopped sending it".into(), None);
        Ok(response.ok_or_else(stopped)??)
    }
}

/// Returns true if this version of etcd never sends a progress notification before the events that it covers.
fn has_ordered_progress(version: &str) -> bool {
    let numbers = version
        .split(['.', '-'])
        .map(|part| part.parse().unwrap_or(0));
    match numbers.collect::<Vec<u32>>()[..] {
        [3, 4, patch, ..] => patch >= 31,
        [3, 5, patch, ..] => patch >= 13,
        [major, minor, ..] => (major, minor) >= (3, 6),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_of_old_versions_is_not_trusted() {
        for old in ["3.3.27", "3.4.30", "3.5.12", "3.5.0-rc.1", "", "unknown"] {
            assert!(!has_ordered_progress(old), "{old}");
        }
        for fixed in ["3.4.31", "3.5.13", "3.6.0-rc.1", "3.7.1", "4.0.0"] {
            assert!(has_ordered_progress(fixed), "{fixed}");
        }
    }
}
