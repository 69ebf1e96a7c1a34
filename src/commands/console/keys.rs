//! The calls that list, search, read and write keys, and those that list leases.

use std::cmp::Reverse;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::compare::CompareResult;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::response_op::Response;
use kv_api::etcdserverpb::{LeaseTimeToLiveRequest, PutRequest, TxnRequest, TxnResponse};
use kv_api::mvccpb::KeyValue;
use kv_client::history;
use kv_client::history::{Keys, Pages};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::call::{Call, Params, required};
use super::values::escape;
use super::{Code, Error, Result, WORK_TIME, values};

/// The default and the maximum number of items in a response.
const ITEMS: usize = 200;
const MAX_ITEMS: usize = 1000;

/// Number of leases in one response.
const PAGE_LEASES: usize = 100;
/// Maximum number of attached keys that are listed for each lease.
const KEYS_PER_LEASE: usize = 5;

/// Maximum length of a separator or search query. It is limited because matching compares the pattern at every
/// position.
const MAX_PATTERN_BYTES: usize = 256;

/// A folder or a key directly below a prefix.
#[derive(PartialEq, Eq)]
struct Child {
    /// The whole key, or the prefix of the folder with its separator.
    key: Vec<u8>,
    is_folder: bool,
}

impl Child {
    /// Returns the child of `prefix` that contains `key`. As in `kv du`, a separator at the start of a key ends no
    /// folder: otherwise the folder `/` would hide all keys.
    fn of(key: &[u8], prefix: &[u8], separator: &[u8]) -> Child {
        let mut starts = prefix.len().max(1)..key.len();
        let at = starts.find(|at| !separator.is_empty() && key[*at..].starts_with(separator));
        Child {
            key: key[..at.map_or(key.len(), |at| at + separator.len())].to_vec(),
            is_folder: at.is_some(),
        }
    }

    fn add_to(&self, mut item: Value, prefix: &[u8]) -> Value {
        item["folder"] = self.is_folder.into();
        item["key"] = escape(&self.key).into();
        item["name"] = escape(self.key.get(prefix.len()..).unwrap_or_default()).into();
        item
    }
}

fn separator(params: &Params) -> Result<&[u8]> {
    let separator = params.separator.as_deref().unwrap_or(b"/");
    required(
        Some(separator).filter(|separator| separator.len() <= MAX_PATTERN_BYTES),
        "separator",
    )
}

/// Returns a paged reader over the keys with the requested prefix. It starts at the cursor that the browser sent.
fn pages(call: &Call) -> Pages {
    let mut keys = Keys::prefix(call.params.prefix());
    keys.key = keys
        .key
        .max(call.params.cursor.as_deref().unwrap_or_default().to_vec());
    Pages::new(&call.client, &keys, 0)
}

/// Lists the folders and keys directly below a prefix. Reads at most one page of keys from each folder, and skips the
/// rest of the folder.
///
/// Each range response counts the keys from its start to the end of the prefix. The difference between these counts for
/// two adjacent folders is the number of keys in the first one. So counting needs no extra requests.
pub(crate) async fn tree(call: &Call) -> Result<Value> {
    let prefix = call.params.prefix();
    let separator = separator(&call.params)?;
    let limit = call.params.limit.unwrap_or(ITEMS).clamp(1, MAX_ITEMS);
    let mut scan = pages(call).keys_only(limit + 1);
    let deadline = Instant::now() + WORK_TIME;

    // For each folder or key: its JSON description, and the number of keys from its first key to the end of the prefix.
    let mut children: Vec<(Child, Value, i64)> = Vec::new();
    let mut bytes = 0;
    let mut is_full = false;
    let is_complete = loop {
        let page = scan.page().await?;
        for (at, kv) in page.kvs.iter().enumerate() {
            let child = Child::of(&kv.key, prefix, separator);
            if !is_full && children.last().is_none_or(|last| last.0 != child) {
                bytes += child.key.len();
                let item = if child.is_folder {
                    json!({})
                } else {
                    values::entry(kv, false)
                };
                children.push((child, item, page.count - at as i64));
                let is_too_large = children.len() > 1 && bytes > super::CALL_BYTES;
                is_full = children.len() > limit || is_too_large;
            }
        }

        let Some((last, ..)) = children.last() else {
            break true;
        };
        if is_full {
            break false;
        }
        let is_at_end = !page.more || last.is_folder && !scan.skip(&last.key);
        if is_at_end {
            break true;
        }
        if children.len() > 1 && Instant::now() >= deadline {
            break false;
        }
    };

    let total = children.first().map_or(0, |first| first.2);
    // The last folder's key count is not known yet, so the next response starts with that folder.
    let next = children.pop_if(|_| !is_complete);

    let mut later = next.as_ref().map_or(0, |next| next.2);
    let mut items = Vec::new();
    for (child, mut item, from_here) in children.into_iter().rev() {
        if child.is_folder {
            item["count"] = (from_here - later).into();
        }
        items.push(child.add_to(item, prefix));
        later = from_here;
    }
    items.reverse();

    let cursor = next.map(|next| escape(&next.0.key));
    Ok(json!({ "revision": scan.revision(), "total": total, "items": items, "cursor": cursor }))
}

/// Calls `visit` for each key until it returns false or the call's time limit is reached. Returns the progress of the
/// scan, and the cursor at which to continue.
async fn visit_keys(
    call: &Call,
    keys_only: bool,
    mut visit: impl FnMut(&KeyValue) -> bool,
) -> Result<Value> {
    let mut scan = if keys_only {
        pages(call).keys_only(usize::MAX)
    } else {
        pages(call)
    };

    let mut scanned = 0;
    let deadline = Instant::now() + WORK_TIME;
    loop {
        let page = scan.page().await?;
        let stop = page.kvs.iter().position(|kv| !visit(kv));
        let visited = stop.map_or(page.kvs.len(), |at| at + 1);
        let remaining = page.count - visited as i64;
        scanned += visited;

        let is_done = remaining <= 0 || stop.is_some();
        if is_done || Instant::now() >= deadline {
            let next = page
                .kvs
                .get(visited)
                .map_or(scan.position(), |kv| &kv.key[..]);
            let cursor = (remaining > 0).then(|| escape(next));
            return Ok(json!({ "scanned": scanned, "remaining": remaining, "cursor": cursor }));
        }
    }
}

pub(crate) async fn search(call: &Call) -> Result<Value> {
    let query = call.params.query.as_deref();
    let query = required(
        query.filter(|query| (1..=MAX_PATTERN_BYTES).contains(&query.len())),
        "query",
    )?;
    let contains = |bytes: &[u8]| {
        bytes
            .windows(query.len())
            .any(|window| window.eq_ignore_ascii_case(query))
    };

    let in_values = call.params.values == Some(true);
    let mut items = Vec::new();
    let mut bytes = 0;
    let visit = |kv: &KeyValue| {
        if contains(&kv.key) || contains(&kv.value) {
            items.push(values::entry(kv, in_values));
            bytes += kv.key.len();
        }
        items.len() < ITEMS && bytes < super::CALL_BYTES
    };

    let mut found = visit_keys(call, !in_values, visit).await?;
    found["items"] = items.into();
    Ok(found)
}

#[derive(Clone, Copy, Default)]
struct Usage {
    count: usize,
    bytes: usize,
    writes: i64,
}

impl Usage {
    fn add(&mut self, other: Usage) {
        self.count += other.count;
        self.bytes += other.bytes;
        self.writes += other.writes;
    }

    fn to_json(self) -> Value {
        json!({ "key": null, "count": self.count, "bytes": self.bytes, "writes": self.writes })
    }
}

/// Sums the sizes of keys and values for each folder or key directly below a prefix. One call may scan only some of the
/// keys. The browser adds up the results of several calls.
pub(crate) async fn usage(call: &Call) -> Result<Value> {
    let prefix = call.params.prefix();
    let separator = separator(&call.params)?;
    let mut children = Vec::<(Child, Usage)>::new();
    let mut others = Usage::default();
    let mut keep_largest = |children: &mut Vec<(Child, Usage)>| {
        children.sort_by_key(|(_, usage)| Reverse(usage.bytes));
        children
            .drain(ITEMS.min(children.len())..)
            .for_each(|(_, usage)| others.add(usage));
    };

    let visit = |kv: &KeyValue| {
        let child = Child::of(&kv.key, prefix, separator);
        if children.last().is_none_or(|last| last.0 != child) {
            if children.len() >= MAX_ITEMS {
                keep_largest(&mut children);
            }
            children.push((child, Usage::default()));
        }

        let (child, usage) = children.last_mut().expect("pushed above");
        usage.add(Usage {
            count: 1,
            bytes: kv.key.len() + kv.value.len(),
            writes: kv.version,
        });

        // Stop the scan at a very long key, so that the response stays small.
        child.key.len() <= super::CALL_BYTES / MAX_ITEMS * 4
    };

    let mut found = visit_keys(call, false, visit).await?;
    keep_largest(&mut children);

    let items = children
        .iter()
        .map(|(child, usage)| child.add_to(usage.to_json(), prefix));
    found["items"] = items
        .chain((others.count > 0).then(|| others.to_json()))
        .collect();
    Ok(found)
}

async fn read(call: &Call, revision: i64) -> Result<(Option<KeyValue>, i64)> {
    let request = Keys::one(call.params.key()?).at(revision);
    let mut response = call.client.kv().range(request).await?;
    Ok((
        response.kvs.pop(),
        response.header.unwrap_or_default().revision,
    ))
}

pub(crate) async fn get(call: &Call) -> Result<Value> {
    let (kv, revision) = read(call, call.params.revision.unwrap_or(0)).await?;
    let Some(kv) = kv else {
        return Ok(
            json!({ "revision": revision, "entry": null, "value": null, "origin": null, "ttl": null }),
        );
    };

    let origins = history::origins(&call.client, &[(&kv.key[..], kv.mod_revision)]).await?;
    let request = LeaseTimeToLiveRequest {
        id: kv.lease,
        keys: false,
    };
    let ttl = match kv.lease {
        0 => None,
        _ => call.client.lease().time_to_live(request).await.ok(),
    };

    Ok(json!({
        "revision": revision,
        "entry": values::entry(&kv, true),
        "value": values::value(&kv.value),
        "origin": values::origin(origins[0].as_ref()),
        "ttl": ttl.map(|lease| lease.ttl).filter(|ttl| *ttl >= 0),
    }))
}

/// Writes a key if it still has the revision that the user saw. The key keeps its lease.
pub(crate) async fn put(call: &Call) -> Result<Value> {
    let params = &call.params;
    let key = params.key()?;
    let seen = required(params.mod_revision, "mod_revision")?;
    let value = match (&params.text, &params.base64) {
        (Some(text), None) => text.clone().into_bytes(),
        (None, Some(encoded)) => required(BASE64_STANDARD.decode(encoded).ok(), "base64")?,
        _ => return Err(Error::invalid("this call needs either text or base64")),
    };

    let put = Request::RequestPut(PutRequest {
        ignore_lease: seen != 0,
        ..PutRequest::new(key, value)
    });
    let response = write_if(call, Keys::one(key), (CompareResult::Equal, seen), put).await?;
    Ok(json!({ "revision": response.header.unwrap_or_default().revision }))
}

/// Deletes a key if it still has the revision that the user saw, or a prefix if no key in it is newer than that.
pub(crate) async fn delete(call: &Call) -> Result<Value> {
    let params = &call.params;
    let keys = call.params.keys()?;
    let condition = match params.key {
        Some(_) => (
            CompareResult::Equal,
            required(params.mod_revision, "mod_revision")?,
        ),
        None => (
            CompareResult::Less,
            required(params.revision, "revision")?.saturating_add(1),
        ),
    };

    let delete = Request::RequestDeleteRange(keys.clone().deletion());
    let mut response = write_if(call, keys, condition, delete).await?;

    let deleted = match response.responses.pop().and_then(|op| op.response) {
        Some(Response::ResponseDeleteRange(deletion)) => deletion.deleted,
        _ => 0,
    };
    Ok(json!({ "revision": response.header.unwrap_or_default().revision, "deleted": deleted }))
}

/// Runs `write` in a transaction, if the mod revision of each of `keys` passes the given comparison.
async fn write_if(
    call: &Call,
    keys: Keys,
    (result, revision): (CompareResult, i64),
    write: Request,
) -> Result<TxnResponse> {
    let request = TxnRequest::of([write]).only_if([keys.modified(result, revision)]);
    let response = call.client.kv().txn(request).await?;

    let conflict = "another client has changed the data in the meantime; nothing was written";
    let response = Some(response).filter(|response| response.succeeded);
    response.ok_or_else(|| Error::new(Code::Conflict, conflict))
}

pub(crate) async fn leases(call: &Call) -> Result<Value> {
    let first = call.params.cursor_number()?.unwrap_or(i64::MIN);
    let mut leases = call.client.lease().list().await?.leases;
    let total = leases.len();
    let deadline = Instant::now() + WORK_TIME;
    leases.retain(|lease| lease.id >= first);
    leases.sort_unstable_by_key(|lease| lease.id);

    let mut items = Vec::new();
    let mut cursor = None;
    for (at, lease) in leases.iter().enumerate() {
        let is_late = at > 0 && Instant::now() > deadline;
        if at == PAGE_LEASES || is_late {
            cursor = Some(lease.id.to_string());
            break;
        }
        items.extend(describe_lease(call, lease.id, KEYS_PER_LEASE).await?);
    }

    Ok(json!({ "total": total, "items": items, "cursor": cursor }))
}

pub(crate) async fn lease(call: &Call) -> Result<Value> {
    let lease = describe_lease(call, call.params.id()? as i64, MAX_ITEMS).await?;
    lease.ok_or_else(|| Error::new(Code::NotFound, "this lease has expired or was revoked"))
}

/// Describes a lease as JSON. Returns `None` if the lease has expired or was revoked.
async fn describe_lease(call: &Call, id: i64, max_keys: usize) -> Result<Option<Value>> {
    let ask = async |keys| {
        call.client
            .lease()
            .time_to_live(LeaseTimeToLiveRequest { id, keys })
            .await
    };
    let (mut lease, has_keys) = match ask(true).await {
        Err(error) if error.is(ApiError::PermissionDenied) => (ask(false).await?, false),
        lease => (lease?, true),
    };

    lease.keys.sort_unstable();
    let keys = Vec::from_iter(
        lease
            .keys
            .iter()
            .take(max_keys)
            .map(|key| values::abbreviate(key)),
    );
    Ok((lease.granted_ttl > 0).then(|| {
        json!({
            "id": values::id(id as u64),
            "ttl": lease.ttl.max(0),
            "granted": lease.granted_ttl,
            "count": has_keys.then_some(lease.keys.len()),
            "keys": keys,
        })
    }))
}
