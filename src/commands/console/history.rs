//! The calls that show past and live changes, and undo them. [`kv_client::history`] does the work.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use kv_client::history;
use kv_client::history::{Action, Effect, Feed, Filter, Keys, Plan, Revision, Step, Target, Undo};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::call::{Call, Point, required};
use super::values::{abbreviate, escape};
use super::{Code, Error, Result, WORK_TIME, values};

/// Number of key versions or revisions in one response.
const PAGE_ITEMS: usize = 50;

/// Maximum number of changes that are listed for one revision. Further changes are only counted.
const CHANGES_PER_REVISION: usize = 20;

/// Number of revisions that `log` reads before it checks its time limit again.
const LOG_WINDOW_REVISIONS: i64 = 9000;

/// How long the long poll `changes` waits for a change. It is shorter than the idle timeout of common HTTP proxies.
const POLL_TIME: Duration = Duration::from_secs(20);

/// Maximum number of revisions that one `changes` call returns. If more arrive at once, it returns the newest ones.
const MAX_LIVE_REVISIONS: usize = 200;

/// Maximum number of keys that the preview of an undo lists. Further keys are only counted.
const LISTED_STEPS: usize = 200;

/// Memory for the plan of an undo: enough for a million small keys.
const MAX_PLAN_BYTES: usize = 512 << 20;

/// Number of undos whose progress is kept.
const KEPT_UNDOS: usize = 32;

/// The progress of the latest undos: each one's ID and the number of keys written so far. The browser chooses the ID.
#[derive(Default)]
pub(crate) struct UndoProgress(Mutex<VecDeque<(u64, usize)>>);

impl UndoProgress {
    fn record(&self, id: u64, written: usize) {
        let mut undos = self.0.lock();
        undos.retain(|undo| undo.0 != id);
        undos.push_front((id, written));
        undos.truncate(KEPT_UNDOS);
    }

    /// Returns the number of keys that an undo has written so far, or 0 for an unknown ID.
    fn written(&self, id: u64) -> usize {
        let undos = self.0.lock();
        undos
            .iter()
            .find(|undo| undo.0 == id)
            .map_or(0, |undo| undo.1)
    }
}

pub(crate) async fn versions(call: &Call) -> Result<Value> {
    let until = call.params.cursor_number()?.unwrap_or(0);
    let page = history::versions(&call.client, call.params.key()?, until, PAGE_ITEMS).await?;
    let versions = page.versions.iter().map(|version| {
        let kv = version.kv.as_ref();
        json!({
            "revision": version.revision,
            "type": Action::of(kv).name(),
            "size": kv.map(|kv| kv.value.len()),
            "preview": kv.and_then(|kv| values::preview(&kv.value)),
            "origin": values::origin(version.origin.as_ref()),
        })
    });

    let last = page.versions.last().filter(|_| page.more);
    Ok(json!({
        "versions": Vec::from_iter(versions),
        "cursor": last.map(|last| (last.revision - 1).to_string()),
        "compacted": page.bounds.oldest > 1,
    }))
}

fn filter(call: &Call) -> Filter {
    Filter {
        keys: Keys::prefix(call.params.prefix()),
        author: call.params.user.clone().filter(|user| !user.is_empty()),
        action: (call.params.deletes == Some(true)).then_some(Action::Delete),
        min_changes: call.params.min_keys.unwrap_or(1),
        max_changes: CHANGES_PER_REVISION,
        // Use half of the call's bytes, because `log` can hold two pages of revisions at once.
        max_bytes: super::CALL_BYTES / 2,
    }
}

fn commit(revision: &Revision) -> Value {
    let prefix = &revision.common_prefix;
    let changes = revision.changes.iter().map(|change| {
        let size = (change.action != Action::Delete).then_some(change.size);
        json!({ "key": abbreviate(&change.key), "type": change.action.name(), "size": size })
    });
    json!({
        "revision": revision.revision,
        "origin": values::origin(revision.origin.as_ref()),
        "count": revision.count,
        "created": revision.created,
        "deleted": revision.deleted,
        "prefix": escape(&prefix[..prefix.len().min(values::LISTED_KEY_BYTES)]),
        "changes": Vec::from_iter(changes),
    })
}

pub(crate) async fn log(call: &Call) -> Result<Value> {
    let filter = filter(call);
    let deadline = Instant::now() + WORK_TIME;
    let bounds = history::bounds(&call.client, &filter.keys).await?;
    let mut until = call
        .params
        .cursor_number()?
        .unwrap_or(i64::MAX)
        .min(bounds.newest);

    let mut found: Vec<Revision> = Vec::new();
    while until > bounds.oldest {
        let after = bounds.oldest.max(until - LOG_WINDOW_REVISIONS);
        let limit = PAGE_ITEMS - found.len();
        let (page, next) = history::log(&call.client, &filter, after, until, limit).await?;
        found.extend(page);
        until = next;

        let bytes: usize = found.iter().map(Revision::bytes).sum();
        let is_full = next > after || found.len() >= PAGE_ITEMS || bytes > filter.max_bytes;
        if is_full || Instant::now() > deadline {
            break;
        }
    }

    Ok(json!({
        "revision": bounds.newest,
        "commits": Vec::from_iter(found.iter().map(commit)),
        "cursor": (until > bounds.oldest).then(|| until.to_string()),
        "compacted": bounds.oldest > 1,
    }))
}

/// Returns the changes after a revision. If there are none yet, waits for the next ones.
pub(crate) async fn changes(call: &Call) -> Result<Value> {
    let after = required(call.params.after.filter(|after| *after > 0), "after")?;
    let client = &call.client;
    let filter = filter(call);

    let probe = Keys::one(&filter.keys.key).count_at(0);
    let header = client.kv().range(probe).await?.header;
    // The browser's next poll continues after `reached`, even if no matching key has changed. Otherwise each poll would
    // read the same revisions again.
    let mut reached = header.unwrap_or_default().revision;

    let start = after.max(reached - LOG_WINDOW_REVISIONS);
    let (mut found, mut has_gap) =
        match history::log(client, &filter, start, reached, MAX_LIVE_REVISIONS).await {
            Err(history::Error::Compacted { .. }) => (Vec::new(), true),
            Ok((found, next)) => (found, next > after),
            Err(error) => return Err(error.into()),
        };
    found.reverse();

    if found.is_empty() && !has_gap {
        let next = tokio::time::timeout(POLL_TIME, next_changes(call, &filter, reached)).await;
        found = next.unwrap_or(Ok(Vec::new()))?;
        reached = found.last().map_or(reached, |last| last.revision);
    }

    has_gap |= found.len() >= MAX_LIVE_REVISIONS;
    let newest = &found[found.len().saturating_sub(MAX_LIVE_REVISIONS)..];
    Ok(
        json!({ "commits": Vec::from_iter(newest.iter().map(commit)), "skipped": has_gap, "after": reached }),
    )
}

async fn next_changes(call: &Call, filter: &Filter, after: i64) -> Result<Vec<Revision>> {
    // Without a leader, the watch ends with an error instead of staying silent.
    let mut feed = Feed::open(&call.client.with_required_leader(), filter, after, None).await?;
    loop {
        match feed.next().await? {
            Some(revisions) if revisions.is_empty() => {}
            revisions => return Ok(revisions.unwrap_or_default()),
        }
    }
}

async fn target(call: &Call) -> Result<Target> {
    let client = &call.client;
    let params = &call.params;
    Ok(match (params.revert, &params.to) {
        (Some(revision), _) => Target::Revert(revision),
        (None, Some(Point::Revision(revision))) => Target::To(*revision),
        (None, Some(Point::Text(text))) => {
            let point = history::Point::parse(text, &history::now());
            let point = point.map_err(Error::invalid)?;
            Target::To(history::revision_at(client, point).await?)
        }
        (None, None) => {
            let last = history::versions(client, params.key()?, 0, 1)
                .await?
                .versions
                .pop();
            let last = last.ok_or_else(|| Error::new(Code::NotFound, "this key has no history"))?;
            Target::To(last.revision - 1)
        }
    })
}

/// Plans an undo for the data at revision `at`.
async fn plan(call: &Call, at: i64) -> Result<Plan> {
    let keys = call.params.keys()?;
    let target = target(call).await?;
    let undo = Undo {
        keys,
        target,
        without_lease: call.params.without_lease == Some(true),
        max_bytes: MAX_PLAN_BYTES,
    };
    Ok(history::plan(&call.client, &undo, at).await?)
}

pub(crate) async fn plan_undo(call: &Call) -> Result<Value> {
    let plan = plan(call, 0).await?;
    let count = |steps: &[Step], effect| steps.iter().filter(|step| step.effect == effect).count();
    let list = |steps: &[Step]| {
        let steps = steps.iter().take(LISTED_STEPS).map(|step| {
            let key = abbreviate(&step.key);
            let verb = step.verb();
            let reason = step.reason();
            json!({ "text": format!("{verb} {key} ({reason})"), "key": key, "action": verb, "reason": reason })
        });
        Vec::from_iter(steps)
    };

    Ok(json!({
        "to": plan.to,
        "revision": plan.at,
        "fingerprint": fingerprint(&plan),
        "count": plan.steps.len(),
        "creates": count(&plan.steps, Effect::Create),
        "updates": count(&plan.steps, Effect::Update),
        "deletes": count(&plan.steps, Effect::Delete),
        "transactions": plan.transactions(),
        "steps": list(&plan.steps),
        "skipped_count": plan.skipped.len(),
        "lease_ended": count(&plan.skipped, Effect::SkipLeaseEnded),
        "leases_removed": plan.steps.iter().filter(|step| step.removes_lease()).count(),
        "skipped": list(&plan.skipped),
    }))
}

/// Returns a hash of an undo plan, to detect that it differs from the preview. Two plans for the same revision differ
/// if a lease has ended in between.
fn fingerprint(plan: &Plan) -> String {
    let mut hasher = DefaultHasher::new();
    for step in &plan.steps {
        (&step.key, step.effect as u8, step.lease).hash(&mut hasher);
    }
    format!("{:x}", hasher.finish())
}

/// Computes the undo plan that the user saw in the preview again, and applies it. Fails if keys or leases have changed
/// since the preview.
pub(crate) async fn apply_undo(call: &Call) -> Result<Value> {
    let params = &call.params;
    let at = required(params.revision.filter(|at| *at > 0), "revision")?;
    // An age such as "10 minutes ago" would now mean another revision than in the preview.
    let is_fixed = params.revert.is_some() || matches!(params.to, Some(Point::Revision(_)));
    required(is_fixed.then_some(()), "to")?;
    let previewed = required(params.fingerprint.as_ref(), "fingerprint")?;

    let plan = plan(call, at).await?;
    if fingerprint(&plan) != *previewed {
        let message = "a lease has ended since the preview; no key was written";
        return Err(Error::new(Code::Conflict, message));
    }

    let mut applied = 0;
    let report = |done, _| {
        applied = done;
        if let Ok(id) = params.id() {
            call.undo_progress.record(id, done);
        }
    };
    let revision = plan.apply(&call.client, report).await;

    let revision = revision.map_err(|error| {
        let Error { code, message } = error.into();
        let all = plan.steps.len();
        Error::new(
            code,
            format!("{message}; {applied} of {all} keys were written"),
        )
    })?;
    Ok(json!({ "revision": revision, "applied": applied }))
}

pub(crate) fn undo_progress(call: &Call) -> Result<Value> {
    let id = call.params.id()?;
    Ok(json!({ "applied": call.undo_progress.written(id) }))
}
