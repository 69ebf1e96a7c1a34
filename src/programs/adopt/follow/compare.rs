//! Compares the keys of both clusters at one revision.

use kv_api::etcdserverpb::{HashKvRequest, RangeRequest};
use kv_client::Keys;
use kv_cmdline::terminal::escaped;
use kv_context::side::{Result, Side, Stop};
use prost::Message;

/// The target size of one page of compared keys. etcd counts all later keys for each page, so small pages are slow.
const PAGE_BYTES: usize = 8 << 20;
/// Number of keys in the first page when the keys of the two clusters are compared. The page size at most doubles from
/// page to page, because later values may be larger.
const FIRST_PAGE_KEYS: usize = 16;
const MAX_PAGE_KEYS: usize = 4096;

/// Fails unless both clusters have the same keys, values, revisions, versions and lease IDs at `revision`.
///
/// Equal HashKV results prove that they do. If the hashes differ, the keys are compared, because hashes also depend on
/// compactions.
pub(crate) async fn compare(source: &Side, target: &Side, revision: i64) -> Result<()> {
    let hash = async |side: &Side| {
        let request = HashKvRequest { revision };
        let response = side.slow().maintenance().hash_kv(request).await;
        response
            .ok()
            .map(|response| (response.hash, response.compact_revision))
    };
    let (ours, theirs) = tokio::join!(hash(source), hash(target));
    if ours.is_some() && ours == theirs {
        return Ok(());
    }

    let mut key = vec![0];
    let mut limit = FIRST_PAGE_KEYS;
    loop {
        let request = RangeRequest {
            key,
            limit: limit as i64,
            ..Keys::all().at(revision)
        };
        let (ours, theirs) =
            tokio::try_join!(source.range(request.clone()), target.range(request))?;

        let mut pairs = (0..limit).map(|at| (ours.kvs.get(at), theirs.kvs.get(at)));
        if let Some((ours, theirs)) = pairs.find(|(ours, theirs)| ours != theirs) {
            // Do not blame the copy if a proxy has come back with a namespace.
            tokio::try_join!(source.check_key_names(), target.check_key_names())?;

            let key = ours.into_iter().chain(theirs).map(|kv| &kv.key).min();
            let key = escaped(key.expect("one of the two exists"));
            return Err(differ(
                source,
                target,
                format!("the key \"{key}\" at revision {revision}"),
            ));
        }

        let Some(last) = ours.kvs.last().filter(|_| ours.more || theirs.more) else {
            return Ok(());
        };
        key = [&last.key[..], &[0]].concat();
        limit = (limit * PAGE_BYTES / ours.encoded_len()).clamp(1, MAX_PAGE_KEYS.min(2 * limit));
    }
}

/// Fails unless both clusters have the same number of keys at `revision`. This is fast enough for a cut-over.
pub(crate) async fn compare_count(source: &Side, target: &Side, revision: i64) -> Result<()> {
    let request = Keys::all().count_at(revision);
    let (ours, theirs) = tokio::try_join!(source.range(request.clone()), target.range(request))?;
    if ours.count == theirs.count {
        Ok(())
    } else {
        Err(differ(
            source,
            target,
            format!("the number of keys at revision {revision}"),
        ))
    }
}

pub(crate) fn differ(source: &Side, target: &Side, what: String) -> Stop {
    Stop::fatal(format!(
        "{source} and {target} differ in {what}, so {target} cannot take over. Something else has written to it, or it \
         has missed a deletion that is compacted now. Replace it with an empty kv cluster, or with an etcd that is \
         restored from:  kv snapshot save FILE --format=etcd --endpoints={source}"
    ))
}
