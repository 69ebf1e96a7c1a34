//! Keeps the destination cluster (the copy) up to date with the source cluster. Keys are copied from a watch. Leases,
//! users and compactions are polled.
//!
//! Only one request changes the destination cluster at a time.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use kv_api::error::ApiError;
use kv_api::etcdserverpb::WatchResponse;
use kv_api::fence::{Fence, Stage};
use kv_api::kvpb::follow_request::Step;
use kv_api::kvpb::{
    FollowChanges, FollowLeases, FollowRecord, FollowRequest, FollowUsers, LeaseRecord,
};
use kv_api::mvccpb::KeyValue;
use kv_client::{Cause, Watcher};
use kv_cmdline::{Failure, Voice, progress};
use kv_context::side::{Result, Side, Stop, WATCH_TIMEOUT};
use kv_output::Reporter;
use kv_state::machine::follow::PROVISIONAL_TTL;
use prost::Message;
use tokio::time::Instant;

use super::copy::Snapshot;
use super::{Trigger, compare, replay, say};

/// Target size in bytes of one request that sends changes to the destination cluster. A revision is never split, so a
/// request can be larger.
const STEP_BYTES: usize = 1 << 20;
/// Maximum number of leases in one request to the destination cluster, so that the request stays below [`STEP_BYTES`].
const STEP_LEASES: usize = 10_000;
/// Maximum number of concurrent transactions when changes are written to an etcd.
const MAX_TXNS: usize = 64;
/// Maximum number of concurrent requests for individual leases, such as reads of their TTLs.
const LEASE_REQUESTS: usize = 64;

/// The shortest pause between two polls of the source, and between two comparisons of the clusters.
const POLL_PAUSE: Duration = Duration::from_millis(500);
const COMPARE_PAUSE: Duration = Duration::from_secs(10);
/// The pause after a poll or comparison is at least this many times its duration, so that the load on the source stays
/// low.
const PAUSE_FACTOR: u32 = 10;

/// A cut-over begins only if the destination cluster has just caught up with the source in less than this time. Writes
/// are blocked for about as long during the cut-over.
const MAX_CATCH_UP: Duration = Duration::from_millis(250);

pub(crate) struct Follower {
    pub(crate) source: Side,
    pub(crate) target: Side,
    /// True if the destination cluster runs kv. False if it is written only through etcd's API.
    pub(crate) is_kv: bool,
    /// The revision that the destination cluster has reached. It is shared with the task that compares the clusters.
    revision: Rc<Cell<i64>>,
    /// The destination cluster is compacted at least up to this revision.
    compacted: i64,
    /// IDs of the leases that the destination cluster is known to have with the correct TTL.
    leases: BTreeSet<i64>,
    /// Whether authentication was on in the source cluster, and its auth revision, when its users were last checked.
    /// Initially these are the values of the destination cluster.
    auth: Option<(bool, u64)>,
    watcher: Option<Watcher>,
    /// The CORRUPT alarm that this cut-over has raised on the source cluster, to mark it as replaced by the destination
    /// cluster.
    retired: Option<Fence>,
    reporter: Reporter,
}

impl Follower {
    pub(crate) async fn new(
        source: Side,
        target: Side,
        is_kv: bool,
        reporter: Reporter,
    ) -> Result<Follower> {
        Ok(Follower {
            revision: Rc::new(Cell::new(target.revision().await?)),
            compacted: 1,
            leases: BTreeSet::new(),
            auth: target.auth_status(None).await?,
            watcher: None,
            retired: None,
            source,
            target,
            is_kv,
            reporter,
        })
    }

    pub(crate) fn revision(&self) -> i64 {
        self.revision.get()
    }

    pub(crate) async fn is_behind(&self) -> Result<bool> {
        Ok(self.revision() < self.source.revision().await?)
    }

    /// Fails unless both clusters have the same data at the destination's revision, and the source has not compacted
    /// the changes after it.
    pub(crate) async fn check_common_history(&self) -> Result<()> {
        let source = &self.source;
        let target = &self.target;
        let revision = self.revision();
        self.source_revision().await?;
        if source.has_compacted(revision).await? {
            return Err(Stop::fatal(format!(
                "{target} is at revision {revision}, and {source} has compacted the changes since. Replace {target} with \
                 an empty kv cluster, or with an etcd that is restored from:  kv snapshot save FILE --format=etcd --endpoints={source}"
            )));
        }
        compare::compare(source, target, revision).await
    }

    /// Returns the source cluster's revision. Fails if the destination cluster has a higher one.
    async fn source_revision(&self) -> Result<i64> {
        let ours = self.source.revision().await?;
        let theirs = self.revision();
        if ours < theirs {
            return Err(Stop::fatal(format!(
                "{} is at revision {theirs}, ahead of {} at {ours}, so it is no copy. Check the order of --from and \
                 --to. If that is right, something else has written to it, and it cannot take over",
                self.target, self.source
            )));
        }
        Ok(ours)
    }

    /// Copies a snapshot of the source cluster if the destination is empty, or if the source has compacted the changes
    /// that the destination lacks. This also continues an interrupted snapshot copy.
    ///
    /// If the source has compacted a deletion that the destination has missed, the next comparison of the clusters
    /// fails.
    pub(crate) async fn copy_if_needed(&mut self) -> Result<()> {
        let newest = self.source_revision().await?;
        if self.revision() > 1 && !self.source.has_compacted(self.revision()).await? {
            return Ok(());
        }

        say(
            self.reporter,
            format_args!("Copying a snapshot of {} to {}.", self.source, self.target),
        );
        self.auth = self.source.auth_status(None).await?;
        let (mut snapshot, head) = Snapshot::download(&self.source).await?;
        // Copy the users before the keys, so that their permissions protect the keys from the start.
        self.replace_users(head.users).await?;

        let bar = progress::time(Voice::Own, "copying".into());
        let start = self.revision();
        let mut pending = Vec::new();
        while let Some(records) = snapshot.next().await? {
            pending.extend(
                records
                    .into_iter()
                    .filter(|record| revision_of(record) > start),
            );
            // Hold back the records of the last revision, because the next batch may continue it.
            let last = pending.last().map_or(0, revision_of);
            let rest =
                pending.split_off(pending.partition_point(|record| revision_of(record) < last));
            self.append(std::mem::replace(&mut pending, rest), head.compacted)
                .await?;
            bar.set_message(format!("copying: revision {} of {newest}", self.revision()));
        }

        self.append(pending, head.compacted).await?;
        bar.finish_and_clear();
        self.compact(head.compacted).await
    }

    /// Copies changes, and compares the clusters periodically. Returns when a cut-over is requested, a comparison has
    /// succeeded, and the destination cluster has nearly caught up.
    pub(crate) async fn follow_until(&mut self, cut_over: &Trigger) -> Result<()> {
        let source = self.source.clone();
        let target = self.target.clone();
        let revision = self.revision.clone();

        say(
            self.reporter,
            format_args!("Following {source} from revision {}.", revision.get()),
        );
        if !cut_over.is_set.get() {
            say(
                self.reporter,
                format_args!("To cut over:  kill -USR1 {}", std::process::id()),
            );
        }

        let is_verified = Cell::new(false);
        let compare = compare_periodically(
            (&source, &target),
            &revision,
            &is_verified,
            cut_over,
            self.reporter,
        );

        let is_due = || cut_over.is_set.get() && is_verified.get();
        let follow = async {
            let mut has_reported_lag = false;
            loop {
                let was_due = is_due();
                self.catch_up().await?;

                let start = Instant::now();
                self.poll_compaction().await?;
                self.poll_leases().await?;
                self.poll_users().await?;

                let polled = Instant::now();
                self.catch_up().await?;
                if was_due && polled.elapsed() < MAX_CATCH_UP {
                    return Ok(());
                }
                if was_due && !std::mem::replace(&mut has_reported_lag, true) {
                    say(
                        self.reporter,
                        "The cut-over waits until the copy keeps up with the source.",
                    );
                }

                let next_poll = polled + POLL_PAUSE.max((polled - start) * PAUSE_FACTOR);
                while !is_due() && Instant::now() < next_poll {
                    let watcher = self.watcher().await?;
                    tokio::select! {
                        response = watcher.next() => self.apply(response).await?,
                        () = tokio::time::sleep_until(next_poll) => {}
                        () = cut_over.changed.notified() => {}
                    }
                }
            }
        };

        tokio::select! {
            outcome = compare => outcome,
            outcome = follow => outcome,
        }
    }

    /// Copies the last changes after writes to the source cluster were blocked, and checks that the destination cluster
    /// is complete.
    pub(crate) async fn drain(&mut self) -> Result<()> {
        self.copy_rest().await?;
        // A namespace that has appeared during the last writes would not change the number of keys.
        self.target.check_key_names().await?;
        // Compare the numbers of keys, because a watch can miss a deletion that is compacted at the same time.
        compare::compare_count(&self.source, &self.target, self.revision()).await?;
        if self.target.revision().await? == self.revision() {
            Ok(())
        } else {
            Err(compare::differ(
                &self.source,
                &self.target,
                "their revisions".into(),
            ))
        }
    }

    /// Copies the last changes again, after the source cluster was marked as replaced. Another process may have allowed
    /// writes to the source since [`Follower::drain`]. Fails if the source is also marked as replaced by another
    /// cluster.
    pub(crate) async fn drain_retired(&mut self) -> Result<()> {
        self.retired = Some(Fence::new(Stage::Retired, self.target.copy_id));
        self.copy_rest().await
    }

    async fn copy_rest(&mut self) -> Result<()> {
        self.catch_up().await?;
        if !self.poll_leases().await? {
            return Err(Stop::retry(format!(
                "{} lists a lease that its leader does not know",
                self.source
            )));
        }

        let has_auth_revision = self.poll_users().await?;
        if !has_auth_revision && self.is_kv && self.retired.is_none() {
            self.copy_unversioned_users().await?;
        }
        Ok(())
    }

    /// Fails if another process has completed a cut-over. The next attempt of the migration finds out which cluster
    /// took over.
    async fn check_retirement(&self) -> Result<()> {
        let fences = self.source.fences().await?.into_iter();
        let retirements = fences.filter(|fence| fence.stage == Stage::Retired);
        if retirements.eq(self.retired) {
            Ok(())
        } else {
            Err(Stop::retry(format!(
                "another process has cut over from {}",
                self.source
            )))
        }
    }

    pub(crate) async fn step(&self, step: Step) -> Result<()> {
        let request = FollowRequest {
            source: self.source.id,
            revision: self.revision(),
            step: Some(step),
        };
        let response = self.target.slow().maintenance().follow(request).await;
        match response {
            Err(error) if error.is(ApiError::TooManyRequests) => {
                let advice =
                    " (if this continues, raise --memory-limit on the destination's members)";
                let failure = Failure::from(error).context(&self.target);
                Err(Stop::Retry(failure.map(|text| text + advice)))
            }
            response => self.target.check(response).map(drop),
        }
    }

    /// Applies to the destination cluster all writes that the source cluster has acknowledged so far.
    async fn catch_up(&mut self) -> Result<()> {
        let newest = self.source_revision().await?;
        while self.revision() < newest {
            let watcher = self.watcher().await?;
            let response = tokio::time::timeout(WATCH_TIMEOUT, watcher.next()).await;
            let response = response.unwrap_or(Some(Err(kv_client::Error::DeadlineExceeded)));
            self.apply(response).await?;
        }
        Ok(())
    }

    async fn watcher(&mut self) -> Result<&mut Watcher> {
        let watcher = match self.watcher.take() {
            Some(watcher) => watcher,
            None => self.source.watch_from(self.revision() + 1).await?,
        };
        Ok(self.watcher.insert(watcher))
    }

    /// Applies a response of the watch, together with those that have already arrived after it.
    async fn apply(&mut self, first: Option<kv_client::Result<WatchResponse>>) -> Result<()> {
        let mut next = Some(first);
        let mut records = Vec::<FollowRecord>::new();
        let mut bytes = 0;
        while let Some(response) = next.take() {
            let response = self
                .source
                .check(response.unwrap_or(Err(kv_client::Error::Canceled)))?;
            if response.canceled || response.compact_revision != 0 {
                let reason = match response.compact_revision {
                    0 => &response.cancel_reason,
                    _ => "changes were compacted before they were copied",
                };
                let context = format!("{} has cancelled the watch", self.source);
                let failure = Failure::caused(Cause::from_remote(reason), reason);
                return Err(Stop::Retry(failure.context(context)));
            }

            bytes += response.encoded_len();
            for kv in response.events.into_iter().filter_map(|event| event.kv) {
                let last = records.last();
                let sub = match last.filter(|last| revision_of(last) == kv.mod_revision) {
                    Some(last) => last.sub + 1,
                    None if kv.mod_revision == last.map_or(self.revision(), revision_of) + 1 => 0,
                    None => {
                        return Err(Stop::retry(format!(
                            "the watch of {} has skipped a revision",
                            self.source
                        )));
                    }
                };
                // Forget the key's lease, so that its TTL is read again: the source may have granted that ID again with
                // another TTL.
                self.leases.remove(&kv.lease);
                records.push(FollowRecord { sub, kv: Some(kv) });
            }

            if bytes < STEP_BYTES {
                next = self.watcher().await?.next().now_or_never();
            }
        }

        if self.is_kv {
            self.append(records, 0).await
        } else {
            self.replay(&records).await
        }
    }

    /// Sends complete revisions to a destination cluster that runs kv. Revisions up to `compacted` may be missing,
    /// because the source has compacted them.
    async fn append(&mut self, records: Vec<FollowRecord>, compacted: i64) -> Result<()> {
        let mut records = records.into_iter().peekable();
        let mut step = Vec::new();
        let mut bytes = 0;
        while let Some(record) = records.next() {
            let revision = revision_of(&record);
            bytes += record.encoded_len();
            step.push(record);

            let ends_step = records
                .peek()
                .is_none_or(|next| bytes >= STEP_BYTES && revision_of(next) > revision);
            if ends_step {
                let changes = FollowChanges {
                    records: std::mem::take(&mut step),
                    compacted: compacted.min(revision),
                };
                self.step(Step::Changes(changes)).await?;
                self.revision.set(revision);
                bytes = 0;
            }
        }
        Ok(())
    }

    /// Writes complete revisions to a destination cluster that runs etcd, one transaction per revision.
    async fn replay(&mut self, records: &[FollowRecord]) -> Result<()> {
        let changes: Vec<&KeyValue> = records
            .iter()
            .filter_map(|record| record.kv.as_ref())
            .collect();
        for id in changes.iter().map(|kv| kv.lease).filter(|id| *id != 0) {
            if self.leases.insert(id) {
                // If the source no longer has the lease, any TTL will do: later revisions delete its keys.
                let lease = self.source.lease(id).await?;
                let ttl = lease.map_or(PROVISIONAL_TTL, |lease| lease.ttl);
                replay::grant(&self.target, id, ttl).await?;
            }
        }

        self.target.check_key_names().await?;
        let revisions = changes.chunk_by(|a, b| a.mod_revision == b.mod_revision);
        let revisions: Vec<Vec<&KeyValue>> = revisions.map(<[_]>::to_vec).collect();
        let mut rest = &revisions[..];
        let mut window = MAX_TXNS / 8;
        while !rest.is_empty() {
            let written = replay::revisions(&self.target, &rest[..window.min(rest.len())]).await?;
            self.revision.set(self.revision() + written as i64);
            // Adapt the number of concurrent transactions to how many have just succeeded. A transaction that etcd
            // applies out of order has no effect, and must be sent again.
            rest = &rest[written..];
            window = (window / 2 + written + 1).min(MAX_TXNS);
        }
        Ok(())
    }

    /// Finds the source's compaction revision by bisection. Only HashKV reports that revision, but it reads all data.
    async fn poll_compaction(&mut self) -> Result<()> {
        let (mut low, mut high) = (self.compacted, self.revision());
        if !self.source.has_compacted(low).await? {
            return Ok(());
        }

        while low + 1 < high {
            let middle = low.midpoint(high);
            if self.source.has_compacted(middle).await? {
                low = middle;
            } else {
                high = middle;
            }
        }
        self.compact(high).await
    }

    async fn compact(&mut self, compacted: i64) -> Result<()> {
        let records = Vec::new();
        if self.is_kv {
            self.step(Step::Changes(FollowChanges { records, compacted }))
                .await?;
        } else {
            replay::compact(&self.target, compacted).await?;
        }

        self.compacted = self.compacted.max(compacted);
        self.revision.set(self.revision().max(compacted));
        Ok(())
    }

    /// Grants and revokes leases on the destination cluster, to match the source. Returns false if the TTL of a source
    /// lease could not be read. Fails if another process has completed a cut-over.
    async fn poll_leases(&mut self) -> Result<bool> {
        let source = &self.source;
        let target = &self.target;
        let (ours, theirs) = tokio::try_join!(source.leases(), target.leases())?;
        // After listing the leases, check that no other process has completed a cut-over. The destination cluster would
        // then have leases of its own, which must not be revoked.
        self.check_retirement().await?;

        self.leases
            .retain(|id| ours.contains(id) && theirs.contains(id));
        let unknown = stream::iter(ours.difference(&self.leases).copied());
        let found = unknown.map(|id| source.lease(id));
        let found: Vec<_> = found.buffer_unordered(LEASE_REQUESTS).try_collect().await?;
        let granted: Vec<LeaseRecord> = found.into_iter().flatten().collect();
        let revoked: Vec<i64> = theirs.difference(&ours).copied().collect();

        if self.is_kv {
            let grants = granted
                .chunks(STEP_LEASES)
                .map(|chunk| (chunk.to_vec(), Vec::new()));
            let revocations = revoked
                .chunks(STEP_LEASES)
                .map(|chunk| (Vec::new(), chunk.to_vec()));
            for (granted, revoked) in grants.chain(revocations) {
                self.step(Step::Leases(FollowLeases { granted, revoked }))
                    .await?;
            }
        } else {
            let missing = stream::iter(granted.iter().filter(|lease| !theirs.contains(&lease.id)));
            let grants = missing.map(|lease| replay::grant(target, lease.id, lease.ttl));
            grants
                .buffer_unordered(LEASE_REQUESTS)
                .try_collect::<()>()
                .await?;
            let revocations = stream::iter(revoked).map(|id| replay::revoke(target, id));
            revocations
                .buffer_unordered(LEASE_REQUESTS)
                .try_collect::<()>()
                .await?;
        }

        self.leases.extend(granted.iter().map(|lease| lease.id));
        Ok(self.leases.len() == ours.len())
    }

    /// Copies users and roles from the source cluster if its auth revision has changed. Returns false if the source
    /// does not report an auth revision.
    async fn poll_users(&mut self) -> Result<bool> {
        let auth = self.source.auth_status(self.auth).await?;
        if auth.is_none() || auth == self.auth {
            return Ok(auth.is_some());
        }

        if self.is_kv {
            self.copy_users().await?;
        } else if self.auth.is_some() || auth != Some((false, 1)) {
            kv_cmdline::remark(format_args!(
                "Warning: users and roles are not copied to etcd. If they have changed since the cut-over, make the same \
                 changes on {}.",
                self.target
            ));
        }
        self.auth = auth;
        Ok(true)
    }

    /// Copies users and roles from a source cluster that reports no auth revision, if either cluster has any. This
    /// downloads a snapshot, and writes to the source stay blocked meanwhile.
    async fn copy_unversioned_users(&self) -> Result<()> {
        for side in [&self.source, &self.target] {
            let auth = side.client.auth();
            let users = side.check(auth.user_list(Default::default()).await)?.users;
            let roles = side.check(auth.role_list(Default::default()).await)?.roles;
            if !users.is_empty() || !roles.is_empty() {
                return self.copy_users().await;
            }
        }
        Ok(())
    }

    async fn copy_users(&self) -> Result<()> {
        say(
            self.reporter,
            "Copying users and roles from a new snapshot.",
        );
        let (_, head) = Snapshot::download(&self.source).await?;
        self.replace_users(head.users).await
    }

    async fn replace_users(&self, users: FollowUsers) -> Result<()> {
        self.step(Step::Users(users)).await?;
        self.target.check(self.target.client.login().await)
    }
}

/// Repeatedly compares the clusters at the destination's current `revision`. The first match sets `is_verified` and
/// wakes a waiting cut-over. Returns only with an error.
async fn compare_periodically(
    (source, target): (&Side, &Side),
    revision: &Cell<i64>,
    is_verified: &Cell<bool>,
    cut_over: &Trigger,
    reporter: Reporter,
) -> Result<()> {
    loop {
        let start = Instant::now();
        let at = revision.get();
        let pause = match compare::compare(source, target, at).await {
            Ok(()) => {
                let lag = source.revision().await? - revision.get();
                say(
                    reporter,
                    format_args!(
                        "Equal at revision {at}; the copy is {} revisions behind.",
                        lag.max(0)
                    ),
                );
                if !is_verified.replace(true) {
                    cut_over.changed.notify_one();
                }
                COMPARE_PAUSE
            }
            Err(Stop::Retry(reason)) => {
                kv_cmdline::remark(format_args!(
                    "cannot compare revision {at}: {}; retrying",
                    reason.text()
                ));
                POLL_PAUSE
            }
            fatal => return fatal,
        };

        tokio::time::sleep(pause.max(start.elapsed() * PAUSE_FACTOR)).await;
    }
}

fn revision_of(record: &FollowRecord) -> i64 {
    record.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
