//! Counts key changes by prefix.

use std::collections::HashMap;
use std::sync::Arc;

use kv_client::history::Keys;
use kv_client::{Client, Watcher};
use kv_cmdline::Column::{Number, Text};
use kv_cmdline::complete::keys::group;
use kv_runtime::task;
use kv_runtime::task::Task;
use parking_lot::Mutex;

use super::sheet::Sheet;
use super::sheet::Unit::{Bytes, Plain};

/// Maximum number of prefixes that `top` counts changes for, to bound its memory. Changes below further prefixes are
/// not counted.
const MAX_PREFIXES: usize = 10_000;

/// The changes and bytes of each prefix since the last [`Changes::take`].
type Counts = Arc<Mutex<HashMap<String, Traffic>>>;

/// Counts changes until it is dropped.
pub(crate) struct Changes {
    /// The client of the watch, which resumes at its other endpoints.
    pub(crate) client: Client,
    counts: Counts,
    _counter: Task,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Traffic {
    changes: u64,
    bytes: u64,
}

impl Changes {
    /// Starts to count the changes of the keys with the prefix `below`.
    pub(crate) async fn watch(client: &Client, below: &str) -> kv_client::Result<Changes> {
        let request = Keys::prefix(below.as_bytes()).watch_from(0);
        let watcher = client.watch().create(request).await?;
        let counts = Counts::default();
        let counter = count(watcher, below.into(), counts.clone());
        Ok(Changes {
            client: client.clone(),
            counts,
            _counter: task::spawn("count changes", counter),
        })
    }

    /// Returns the counts, busiest first, and resets them.
    pub(crate) fn take(&self) -> Sheet {
        let counts = std::mem::take(&mut *self.counts.lock());
        let mut counts: Vec<(String, Traffic)> = counts.into_iter().collect();
        counts.sort_by(|a, b| (b.1, &a.0).cmp(&(a.1, &b.0)));

        let row = |(prefix, traffic): (String, Traffic)| {
            vec![traffic.changes.into(), traffic.bytes.into(), prefix.into()]
        };
        Sheet {
            name: "prefixes",
            figures: &[
                (Number("CHANGES"), "changes", Plain),
                (Number("SIZE"), "bytes", Bytes),
                (Text("KEY PREFIX"), "prefix", Plain),
            ],
            rows: counts.into_iter().map(row).collect(),
        }
    }
}

async fn count(mut watcher: Watcher, below: String, counts: Counts) {
    while let Some(Ok(response)) = watcher.next().await {
        let mut counts = counts.lock();
        let kvs = response.events.iter().filter_map(|event| event.kv.as_ref());
        for kv in kvs.filter(|kv| kv.key.starts_with(below.as_bytes())) {
            let prefix = prefix(&kv.key, &below);
            if counts.len() < MAX_PREFIXES || counts.contains_key(&prefix) {
                let traffic = counts.entry(prefix).or_default();
                traffic.changes += 1;
                traffic.bytes += (kv.key.len() + kv.value.len()) as u64;
            }
        }
    }
}

/// Truncates a key after the segment that follows `below`. If `below` is empty, keeps up to two segments.
fn prefix(key: &[u8], below: &str) -> String {
    let first = group(key, below.len());
    let two = if below.is_empty() && first.len() < key.len() {
        group(key, first.len())
    } else {
        first
    };
    let shown = if two.ends_with(b"/") || two.ends_with(b":") {
        two
    } else {
        first
    };
    kv_cmdline::terminal::escaped(shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_counted_by_their_first_segments() {
        let cases = [
            ("/registry/pods/default/a", "", "/registry/pods/"),
            ("app/config/x/y", "", "app/config/"),
            ("app/x", "", "app/"),
            ("user:7:name", "", "user:7:"),
            ("user:7", "", "user:"),
            ("alone", "", "alone"),
            ("/alone", "", "/alone"),
            (
                "/registry/pods/default/a",
                "/registry/pods/",
                "/registry/pods/default/",
            ),
        ];
        for (key, below, wanted) in cases {
            assert_eq!(prefix(key.as_bytes(), below), wanted);
        }
    }
}
