//! Undoes changes: [`plan`] compares two revisions, and [`Plan::apply`] writes the differences as new changes.
//!
//! A plan contains the old values, so a compaction does not affect it. It contains no key that already has its old
//! value, so a new plan continues an interrupted one.

use std::collections::{BTreeMap, HashMap};

use kv_api::error::ApiError;
use kv_api::etcdserverpb::compare::CompareResult;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{DeleteRangeRequest, LeaseTimeToLiveRequest, PutRequest, TxnRequest};
use kv_api::mvccpb::KeyValue;
use kv_api::mvccpb::event::EventType;
use tonic::Code;

use super::{Error, Events, Keys, Pages, Result, Wanted, bounds};
use crate::Client;

/// Maximum number of writes per transaction. The default of `--max-txn-ops` is 128. Each write needs one comparison,
/// and one more checks that the key range is unchanged.
const BATCH_STEPS: usize = 127;

/// Maximum size of one transaction, in bytes. The default of `--max-request-bytes` is 1.5 MiB.
const BATCH_BYTES: usize = 1_500_000;

/// A transaction checks that a key range is unchanged only if the range has at most this many keys. For such a
/// comparison, etcd loads all values while it blocks other writes, and kv rejects more than 4 million keys.
const MAX_GUARDED_KEYS: usize = 10_000;

/// To undo a revision that changed at most this many keys, each key is read separately. One range read could return
/// many unrelated keys between them.
const MAX_SINGLE_READS: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Undo all changes after this revision.
    To(i64),
    /// Undo the changes after the first given revision, up to and including the second. Keys that have changed again
    /// since are skipped.
    Between(i64, i64),
    /// Like `Between`, for the changes of one revision.
    Revert(i64),
}

#[derive(Clone, Debug)]
pub struct Undo {
    pub keys: Keys,
    pub target: Target,
    /// If true, keys whose lease has ended are restored without a lease. By default they are skipped, because a lock
    /// without a lease would never be released.
    pub without_lease: bool,
    /// Maximum bytes of memory for the undo's plan, which holds the keys and their old values.
    pub max_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Create,
    Update,
    Delete,
    SkipChanged,
    SkipLeaseEnded,
}

impl Effect {
    pub const ALL: [Effect; 5] = [
        Effect::Create,
        Effect::Update,
        Effect::Delete,
        Effect::SkipChanged,
        Effect::SkipLeaseEnded,
    ];

    pub fn is_skip(self) -> bool {
        matches!(self, Effect::SkipChanged | Effect::SkipLeaseEnded)
    }

    pub fn name(self) -> &'static str {
        match self {
            Effect::Create => "create",
            Effect::Update => "update",
            Effect::Delete => "delete",
            Effect::SkipChanged => "skip-changed",
            Effect::SkipLeaseEnded => "skip-lease-ended",
        }
    }
}

/// What an undo does to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub key: Vec<u8>,
    pub effect: Effect,
    /// The value to write. `lease` is the lease to attach to it.
    pub value: Vec<u8>,
    pub lease: i64,
    /// True if the key had a lease that has ended.
    pub drops_lease: bool,
    /// The key's revision when the plan was created, or 0 if the key did not exist.
    pub mod_revision: i64,
    /// The key's lease when the plan was created.
    current_lease: i64,
    has_same_value: bool,
    /// The position of this step's key in the undo's key range: the number of existing keys that sort before it.
    position: usize,
}

impl Step {
    pub fn verb(&self) -> &'static str {
        match self.effect {
            effect if effect.is_skip() => "skip",
            effect => effect.name(),
        }
    }

    /// Returns true if the key has a lease now, and will exist without one.
    pub fn removes_lease(&self) -> bool {
        self.effect == Effect::Update && self.current_lease != 0 && self.lease == 0
    }

    /// Returns the explanation of this step for the user. In these texts, "then" means at the revision [`Plan::to`].
    pub fn reason(&self) -> &'static str {
        match self.effect {
            Effect::SkipChanged => "it was changed again later",
            Effect::SkipLeaseEnded => "its lease has ended",
            Effect::Delete => "it did not exist then",
            _ if self.removes_lease() && self.drops_lease => {
                "its earlier lease has ended: it loses its current lease, and will never expire"
            }
            _ if self.removes_lease() => {
                "it had no lease then: it loses its current lease, and will never expire"
            }
            _ if self.drops_lease => "its lease has ended, so it will never expire",
            _ if self.current_lease != 0 && self.current_lease != self.lease => {
                "it had another lease then, which replaces its current lease"
            }
            _ if self.lease != 0 && !self.has_same_value => "with the value and lease it had then",
            Effect::Create => "it existed then",
            Effect::Update if self.has_same_value => "only its lease was different then",
            Effect::Update => "it had another value then",
        }
    }

    /// An upper bound for the step's size, in memory and in a request.
    fn bytes(&self) -> usize {
        2 * self.key.len() + self.value.len() + size_of::<Step>()
    }

    fn operation(&self) -> Request {
        let key = self.key.clone();
        match self.effect {
            Effect::Delete => Request::RequestDeleteRange(DeleteRangeRequest::one(key)),
            _ => {
                Request::RequestPut(PutRequest::new(key, self.value.clone()).with_lease(self.lease))
            }
        }
    }
}

#[derive(Clone, Debug)]
pub struct Plan {
    /// The past revision whose values the undo restores.
    pub to: i64,
    /// The revision of the current values, with which the past values were compared.
    pub at: i64,
    /// The writes, in the order of their keys.
    pub steps: Vec<Step>,
    pub skipped: Vec<Step>,
    /// True if the revisions to undo changed no key in the requested range. Always false for [`Target::To`].
    pub is_unrelated: bool,
    keys: Keys,
    /// True if the undo must fail when any key in the range has changed after revision `at`, even a key that it does
    /// not write.
    guards_range: bool,
    /// The number of existing keys in the range.
    existing: usize,
}

/// Plans an undo: finds the writes that restore the old values. The plan is based on the data at revision `at`, where 0
/// stands for the newest revision.
pub async fn plan(client: &Client, undo: &Undo, at: i64) -> Result<Plan> {
    let mut bounds = bounds(client, &undo.keys).await?;
    if at != 0 {
        bounds.check(at)?;
        bounds.newest = at;
    }

    let (to, until) = match undo.target {
        Target::To(to) => (to, None),
        Target::Between(to, until) => (to, Some(until)),
        Target::Revert(revision) => (revision.saturating_sub(1), Some(revision)),
    };
    if let Some(until) = until {
        bounds.check(until)?;
    }
    bounds.check(to)?;

    let mut planner = Planner {
        client,
        undo,
        plan: Plan {
            to,
            at: bounds.newest,
            steps: Vec::new(),
            skipped: Vec::new(),
            keys: undo.keys.clone(),
            guards_range: until.is_none() && !undo.keys.end.is_empty(),
            existing: 0,
            is_unrelated: false,
        },
        until: until.unwrap_or(i64::MAX),
        reverted: None,
        leases: HashMap::new(),
        bytes: 0,
    };

    let ranges = match until {
        Some(_) => planner.find_reverted().await?,
        None => vec![undo.keys.clone()],
    };
    planner.plan.is_unrelated = ranges.is_empty();
    for keys in ranges {
        planner.compare(&keys).await?;
    }
    Ok(planner.plan)
}

struct Planner<'a> {
    client: &'a Client,
    undo: &'a Undo,
    plan: Plan,
    /// The last revision to undo.
    until: i64,
    /// The keys that the revisions to undo have changed, each with true if it changed again after `until`. `None` for
    /// [`Target::To`].
    reverted: Option<BTreeMap<Vec<u8>, bool>>,
    /// Caches, by lease ID, whether a lease still exists.
    leases: HashMap<i64, bool>,
    bytes: usize,
}

impl Planner<'_> {
    /// Finds the keys that the revisions to undo have changed, stores them in `reverted`, and returns ranges that
    /// contain them. Uses watch events, because a read would not show that a deleted key was created and deleted again.
    async fn find_reverted(&mut self) -> Result<Vec<Keys>> {
        let revisions = (self.plan.to, Some(self.plan.at));
        let mut events =
            Events::open(self.client, &self.undo.keys, revisions, Wanted::Changes).await?;

        let mut keys = BTreeMap::<Vec<u8>, bool>::new();
        while let Some(events) = events.next().await? {
            for kv in events.into_iter().filter_map(|event| event.kv) {
                let is_later = kv.mod_revision > self.until;
                if let Some(has_changed) = keys.get_mut(&kv.key[..]) {
                    *has_changed = is_later;
                } else if !is_later {
                    self.charge(kv.key.len() + size_of::<Keys>())?;
                    keys.insert(kv.key.to_vec(), false);
                }
            }
        }

        let ranges = match (keys.first_key_value(), keys.last_key_value()) {
            (Some((first, _)), Some((last, _))) if keys.len() > MAX_SINGLE_READS => vec![Keys {
                key: first.clone(),
                end: [last, &[0][..]].concat(),
            }],
            _ => keys.keys().map(|key| Keys::one(key)).collect(),
        };
        self.reverted = Some(keys);
        Ok(ranges)
    }

    /// Reads a range at the past and at the current revision, and compares the results key by key.
    async fn compare(&mut self, keys: &Keys) -> Result<()> {
        let mut olds = Pages::new(self.client, keys, self.plan.to);
        let mut news = Pages::new(self.client, keys, self.plan.at);
        let mut old = olds.next().await?;
        let mut new = news.next().await?;

        while let Some(key) = old.iter().chain(&new).map(|kv| kv.key.clone()).min() {
            let then = old.take_if(|kv| kv.key == key);
            let now = new.take_if(|kv| kv.key == key);
            if then.is_some() {
                old = olds.next().await?;
            }

            let exists = now.is_some();
            self.add(&key, then, now).await?;
            if exists {
                self.plan.existing += 1;
                new = news.next().await?;
            }
        }
        Ok(())
    }

    async fn add(
        &mut self,
        key: &[u8],
        then: Option<KeyValue>,
        now: Option<KeyValue>,
    ) -> Result<()> {
        let has_changed = match self.reverted.as_ref().map(|keys| keys.get(key)) {
            Some(None) => return Ok(()),
            // Do not rely only on the watch events to detect a later change, because old versions of etcd can lose an
            // event. Also check the key's mod revision.
            found => {
                found == Some(Some(&true))
                    || now.as_ref().is_some_and(|kv| kv.mod_revision > self.until)
            }
        };

        let lease = |kv: &Option<KeyValue>| kv.as_ref().map_or(0, |kv| kv.lease);
        let has_same_value = then.as_ref().map(|kv| &kv.value) == now.as_ref().map(|kv| &kv.value);
        if has_same_value && lease(&then) == lease(&now) {
            return Ok(());
        }
        let drops_lease = lease(&then) != 0 && !self.lease_exists(lease(&then)).await?;
        if has_same_value && drops_lease && lease(&now) == 0 {
            return Ok(());
        }

        let effect = match (&then, &now) {
            _ if has_changed => Effect::SkipChanged,
            _ if drops_lease && !self.undo.without_lease => Effect::SkipLeaseEnded,
            (None, _) => Effect::Delete,
            (_, None) => Effect::Create,
            _ => Effect::Update,
        };

        let step = Step {
            key: key.to_vec(),
            effect,
            lease: if drops_lease { 0 } else { lease(&then) },
            // Copy the bytes, because a slice would keep the whole range response in memory.
            value: then.filter(|_| !effect.is_skip()).unwrap_or_default().value[..].to_vec(),
            drops_lease,
            current_lease: lease(&now),
            mod_revision: now.map_or(0, |kv| kv.mod_revision),
            has_same_value,
            position: self.plan.existing,
        };

        self.charge(step.bytes())?;
        if effect.is_skip() {
            self.plan.skipped.push(step);
        } else {
            self.plan.steps.push(step);
        }
        Ok(())
    }

    async fn lease_exists(&mut self, id: i64) -> Result<bool> {
        if !self.leases.contains_key(&id) {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let ttl = self.client.lease().time_to_live(request).await?.ttl;
            self.leases.insert(id, ttl >= 0);
        }
        Ok(self.leases[&id])
    }

    fn charge(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > self.undo.max_bytes {
            Err(Error::TooLarge)
        } else {
            Ok(())
        }
    }
}

impl Plan {
    /// Returns the number of transactions that a server with the default limits needs.
    pub fn transactions(&self) -> usize {
        let mut done = 0;
        let mut count = 0;
        while done < self.steps.len() {
            done = self.batch_end(done, BATCH_STEPS);
            count += 1;
        }
        count
    }

    /// Writes the steps, and returns the last revision. A transaction fails if its keys have changed since the plan.
    ///
    /// After each transaction, `progress` gets the number of finished steps and the revision.
    pub async fn apply(
        &self,
        client: &Client,
        mut progress: impl FnMut(usize, i64),
    ) -> Result<i64> {
        match self.check_deletions(client).await {
            // Continue even if a compaction prevents the check for deleted keys: the undo plan may hold the last copy
            // of the old values.
            Err(Error::Compacted { .. }) => {}
            // Continue without the check for deletions: on old versions of etcd, it needs permission to read all keys.
            Err(Error::Watch(_, Some(ApiError::PermissionDenied))) => {}
            checked => checked?,
        }

        let mut done = 0;
        let mut most = BATCH_STEPS;
        let mut revision = self.at;
        while done < self.steps.len() {
            let end = self.batch_end(done, most);
            match client.kv().txn(self.transaction(done, end)).await {
                Ok(response) if response.succeeded => {
                    done = end;
                    revision = response.header.unwrap_or_default().revision;
                    progress(done, revision);
                }
                Ok(_) => return Err(Error::Changed),
                // The server's limits for a transaction are below etcd's defaults, so it has rejected the whole
                // transaction.
                Err(error) if end - done > 1 && exceeds_limit(&error) => most = (end - done) / 2,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(revision)
    }

    /// Fails if a key that the plan depends on was deleted after revision `at`.
    ///
    /// A transaction cannot compare deletions: a key that was created and deleted again looks as if it never existed.
    async fn check_deletions(&self, client: &Client) -> Result<()> {
        if !self.guards_range && self.steps.iter().all(|step| step.effect != Effect::Create) {
            return Ok(());
        }

        let bounds = bounds(client, &self.keys).await?;
        let revisions = (self.at.max(bounds.oldest), Some(bounds.newest));
        let mut events = Events::open(client, &self.keys, revisions, Wanted::Deletions).await?;

        let has_step = |key: &[u8]| {
            self.steps
                .binary_search_by(|step| step.key[..].cmp(key))
                .is_ok()
        };
        while let Some(events) = events.next().await? {
            let deletions = events
                .iter()
                .filter(|event| event.r#type() == EventType::Delete);
            let mut deleted = deletions.flat_map(|event| &event.kv);
            if deleted.any(|kv| self.guards_range || has_step(&kv.key)) {
                return Err(Error::Changed);
            }
        }
        Ok(())
    }

    /// Returns the exclusive end index of the batch of steps that begins at `start`. A batch has between one and `most`
    /// steps.
    fn batch_end(&self, start: usize, most: usize) -> usize {
        let mut bytes = 0;
        let fitting = self.steps[start..].iter().take(most).take_while(|step| {
            bytes += step.bytes();
            bytes <= BATCH_BYTES
        });
        start + fitting.count().max(1)
    }

    fn transaction(&self, start: usize, end: usize) -> TxnRequest {
        let steps = &self.steps[start..end];
        let unchanged =
            |step: &Step| Keys::one(&step.key).modified(CompareResult::Equal, step.mod_revision);
        let mut compare = Vec::from_iter(steps.iter().map(unchanged));

        // Each transaction checks that the keys from its first step up to the next transaction's first step are
        // unchanged. Earlier transactions wrote no key in this part of the range.
        if self.guards_range {
            let mut part = self.keys.clone();
            let mut positions = 0..self.existing;
            if start > 0 {
                part.key = steps[0].key.clone();
                positions.start = steps[0].position;
            }
            if let Some(next) = self.steps.get(end) {
                part.end = next.key.clone();
                positions.end = next.position;
            }
            if positions.len() <= MAX_GUARDED_KEYS {
                compare.push(part.modified(CompareResult::Less, self.at + 1));
            }
        }

        TxnRequest::of(steps.iter().map(Step::operation)).only_if(compare)
    }
}

fn exceeds_limit(error: &crate::Error) -> bool {
    match error.refusal() {
        Some(refusal) => matches!(refusal, ApiError::TooManyOps | ApiError::RequestTooLarge),
        None => error.code() == Code::ResourceExhausted,
    }
}
