//! Lists keys by path segment.

use kv_api::etcdserverpb::RangeRequest;
use kv_client::history::Keys;
use kv_client::{Client, prefix_end};

use super::Candidate;

/// Completion stops fetching keys or leases from the cluster once it has this many candidates.
pub const MAX_CANDIDATES: usize = 100;

/// Finds the keys that start with `prefix`, each truncated after its next slash.
///
/// Each page starts after the previous segment, so a segment with a million keys costs one request.
pub async fn keys(
    prefix: &str,
    client: &Client,
    found: &mut Vec<Candidate>,
) -> kv_client::Result<()> {
    let mut request = RangeRequest {
        limit: MAX_CANDIDATES as i64,
        keys_only: true,
        serializable: true,
        ..Keys::prefix(prefix.as_bytes()).at(0)
    };

    loop {
        let page = client.kv().range(request.clone()).await?;
        let mut last = Vec::new();
        for kv in &page.kvs {
            last = segment(&kv.key, prefix.len()).to_vec();
            // Skip keys that are not UTF-8: they cannot be typed.
            let word = String::from_utf8(last.clone()).unwrap_or_default();
            if !word.is_empty() && found.last().is_none_or(|before| before.word != word) {
                found.push(Candidate::new(word, ""));
            }
        }

        if !page.more || found.len() >= MAX_CANDIDATES {
            return Ok(());
        }
        request.key = if last.ends_with(b"/") {
            prefix_end(&last)
        } else {
            [&last[..], &[0]].concat()
        };
    }
}

/// Truncates a key after the first slash that follows its first `typed` bytes. A leading slash does not count.
pub(crate) fn segment(key: &[u8], typed: usize) -> &[u8] {
    up_to(key, typed, |byte| byte == b'/')
}

/// Like [`segment`], but also stops at a colon. Used to group keys by prefix, where both separators are common.
pub fn group(key: &[u8], counted: usize) -> &[u8] {
    up_to(key, counted, |byte| matches!(byte, b'/' | b':'))
}

fn up_to(key: &[u8], typed: usize, is_end: impl Fn(u8) -> bool) -> &[u8] {
    let from = typed.max(1).min(key.len());
    let end = key[from..].iter().position(|byte| is_end(*byte));
    end.map_or(key, |end| &key[..=from + end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_shown_up_to_the_next_slash() {
        let cases = [
            ("/registry/pods/a", 0, "/registry/"),
            ("/registry/pods/a", 1, "/registry/"),
            ("/registry/pods/a", 10, "/registry/pods/"),
            ("/registry/pods/a", 9, "/registry/"),
            ("/registry/pods/a", 15, "/registry/pods/a"),
            ("a/b", 0, "a/"),
            ("a", 1, "a"),
        ];
        for (key, typed, wanted) in cases {
            assert_eq!(segment(key.as_bytes(), typed), wanted.as_bytes(), "{key}");
        }
    }
}
