//! Counts key changes by prefix.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use kv_base::text::human_size;
use kv_base::text::table::Grid;
use kv_cli::complete::keys::group;
use kv_client::Watcher;

/// Maximum number of prefixes that `top` counts changes for, to bound its memory. Changes below further prefixes are
/// not counted.
const MAX_PREFIXES: usize = 10_000;

/// The counters of `top`: the prefix that the user has selected, and for each prefix below it the changes and bytes
/// since the last `take`.
#[derive(Clone, Default)]
pub struct Changes(Arc<Mutex<(String, HashMap<String, Traffic>)>>);

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Traffic {
    changes: u64,
    bytes: u64,
}

impl Changes {
    pub async fn count(self, mut watcher: Watcher) {
        while let Some(Ok(response)) = watcher.next().await {
            let (below, counts) = &mut *self.0.lock();
            let kvs = response.events.iter().filter_map(|event| event.kv.as_ref());
            for kv in kvs.filter(|kv| kv.key.starts_with(below.as_bytes())) {
                let prefix = prefix(&kv.key, below);
                if counts.len() < MAX_PREFIXES || counts.contains_key(&prefix) {
                    let traffic = counts.entry(prefix).or_default();
                    traffic.changes += 1;
                    traffic.bytes += (kv.key.len() + kv.value.len()) as u64;
                }
            }
        }
    }

    /// Returns the counts, busiest first, and resets them. From now on, only keys with the prefix `below` are counted.
    pub fn take(&self, below: &str) -> Grid {
        let (_, counts) = std::mem::replace(&mut *self.0.lock(), (below.into(), HashMap::new()));
        let mut counts: Vec<(String, Traffic)> = counts.into_iter().collect();
        counts.sort_by(|a, b| (b.1, &a.0).cmp(&(a.1, &b.0)));
        let row = |(prefix, traffic): (String, Traffic)| {
            let (changes, size) = (traffic.changes.to_string(), human_size(traffic.bytes));
            vec![changes, size, prefix]
        };
        Grid {
            heading: &["CHANGES", "SIZE", "KEY PREFIX"],
            rows: counts.into_iter().map(row).collect(),
        }
    }
}

/// Truncates a key after the segment that follows `below`. If `below` is empty, keeps up to two segments.
fn prefix(key: &[u8], below: &str) -> String {
    let first = group(key, below.len());
    let two = match below.is_empty() && first.len() < key.len() {
        true => group(key, first.len()),
        false => first,
    };
    let shown = if two.ends_with(b"/") || two.ends_with(b":") {
        two
    } else {
        first
    };
    shown.escape_ascii().to_string()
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
