//! `kv archive run`: writes chains, tests them, and deletes old ones.
//!
//! Each chain has its own watch, which is opened before its snapshot is taken. A chain continues until the base of the
//! next one is stored. So two chains overlap, and a slow upload of a base delays no segment. That also holds for
//! the chain of an earlier process, so a restart leaves no gap.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures_util::FutureExt;
use kv_client::Config;
use kv_cmdline::Failure;
use kv_context::Context;
use kv_context::side::Side;
use kv_runtime::blocking::blocking;
use kv_runtime::{interrupt, notify_init};
use kv_snapshot_files::scratch::Scratch;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::catalog::{self, Catalog, Chain, History, STARTED};
use super::feed::{self, Draft, Feed, Resumed};
use super::metrics::Metrics;
use super::segment::Mark;
use super::watchdog::Watchdog;
use super::writer::{Base, Plan, Writer};
use super::{Archive, Error, Location, Result, age, now_ms, parse_duration, verify};

/// While the store is unavailable, a chain buffers this many bytes. It then stops reading its watch.
const BUFFER_BYTES: usize = 64 << 20;

/// A new chain begins when the segments are larger than the base, and than this. That limits the time of a restore.
const MIN_CHAIN_BYTES: u64 = 64 << 20;

/// An idle archiver writes an empty segment after this many milliseconds, so that `status` can tell it from a dead one.
const IDLE_MS: i64 = 60_000;

/// How often an archiver checks that the store still has its chain.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How long the last segment may take after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Archive all changes of a cluster, until stopped
///
/// Works with kv and with etcd 3.4 to 3.7, and needs the role root. Snapshots and test restores use TMPDIR, which needs
/// space for four times the database.
#[derive(Debug, Args)]
#[command(override_usage = "run <url> [options]")]
pub(super) struct Run {
    #[command(flatten)]
    location: Location,

    /// How often changes are stored; a disaster loses the writes of this time
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    interval: Duration,

    /// How far back a restore must be possible; older chains are deleted. 0 keeps all
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = parse_duration)]
    keep: Duration,

    /// URLs at which to serve /metrics
    #[arg(long, value_name = "URLS")]
    listen_metrics_urls: Option<String>,

    /// The age at which a chain is replaced. For tests
    #[arg(long, hide = true, value_name = "DURATION", default_value = "1d", value_parser = parse_duration)]
    chain_age: Duration,

    /// The shortest time between two snapshots. For tests
    #[arg(long, hide = true, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    base_pause: Duration,
}

impl Run {
    pub(super) async fn run(self, context: &mut Context) -> std::result::Result<(), Failure> {
        if self.interval.is_zero() || self.interval > self.chain_age {
            return Err(Failure::args(
                "invalid --interval: give a time between 1ms and 24h",
            ));
        }

        let config = context.settings()?.config.clone();
        interrupt::defer();

        let metrics = Arc::new(Metrics::default());
        let urls = self.listen_metrics_urls.as_deref();
        let _listeners = urls.map(|urls| metrics.serve(urls)).transpose()?;
        let archiver = Archiver {
            archive: self.location.create()?,
            watchdog: Watchdog::start(2 * self.interval + self.check_interval())?,
            options: self,
            config,
            metrics,
            right_to_begin: Semaphore::new(1),
            current: RefCell::default(),
            is_urgent: Cell::new(false),
            is_connected: Cell::new(false),
            has_untested: Notify::new(),
            reported: RefCell::default(),
            stop: CancellationToken::new(),
        };

        let mut chains = pin!(async {
            archiver.check_setup().await?;
            notify_init();
            let chain_permit = archiver
                .right_to_begin
                .try_acquire()
                .expect("no chain has begun");
            tokio::join!(
                archiver.continue_chain(chain_permit),
                archiver.write_chains(),
                archiver.write_chains()
            );
            Ok(())
        });

        tokio::select! {
            outcome = &mut chains => return outcome,
            () = archiver.maintain() => {}
            () = interrupt::arrived() => {}
        }

        archiver.stop.cancel();
        let late = |_| Failure::error("stopped before the last changes were stored");
        timeout(STOP_TIMEOUT, chains).await.map_err(late)?
    }

    fn check_interval(&self) -> Duration {
        self.base_pause.clamp(RETRY_PAUSE, CHECK_INTERVAL)
    }
}

struct Archiver {
    options: Run,
    config: Config,
    archive: Archive,
    metrics: Arc<Metrics>,
    watchdog: Watchdog,
    /// A chain holds this permit until it ends, or needs a successor.
    right_to_begin: Semaphore,
    /// The ID of the newest chain that has a base, and the token that ends it.
    current: RefCell<Option<(String, CancellationToken)>>,
    /// Whether the next snapshot may follow the last one without a pause.
    is_urgent: Cell<bool>,
    /// Whether the last read of a watch has succeeded.
    is_connected: Cell<bool>,
    has_untested: Notify,
    /// The last error that was printed. It is not repeated.
    reported: RefCell<String>,
    stop: CancellationToken,
}

/// A draft that waits for its upload.
struct Queued {
    draft: Draft,
    /// True if users or roles differ from those in the base.
    has_new_users: bool,
    _memory: OwnedSemaphorePermit,
}

/// What the reader and the writer of a chain share.
struct Recording {
    /// The revision of the base, once that is known.
    base: Cell<Option<i64>>,
    /// Whether authentication was on before the snapshot, and the revision of users and roles.
    auth: Option<(bool, u64)>,
    /// The chain needs a successor once it has this revision.
    last: i64,
    stop: CancellationToken,
}

impl Archiver {
    /// Fails if the flags or the permissions are wrong. All later errors are retried.
    async fn check_setup(&self) -> Result<()> {
        let catalog = Catalog::read(&self.archive.bucket).await?;
        // With a wrong key, the retention would delete the chains of the right one.
        if let Some(chain) = catalog.chains.last() {
            if let Err(error) = self.archive.key(chain)
                && chain.manifest.key_id.is_some()
            {
                return Err(Error::Failed(format!("{error}, or choose a new archive")));
            }
            // After a change of the key, nothing is archived until the next base is stored.
            self.is_urgent.set(!self.has_newest_key(chain));
        }

        if catalog.chains.is_empty()
            && self.archive.keys.newest().is_none()
            && let Some((id, _)) = catalog.broken.last()
            && !catalog::read_manifest(&self.archive.bucket, id)
                .await
                .is_ok_and(|(manifest, _)| manifest.key_id.is_none())
        {
            return Err(Error::Failed(format!(
                "the damaged chain {id} may be encrypted; pass --key-file, or choose a new archive"
            )));
        }

        let side = feed::connect(&self.config).await?;
        // Like a snapshot, this call needs the role root.
        side.check(side.client.auth().role_list(Default::default()).await)?;
        Scratch::new()?;

        let complete_ms = catalog.newest().map(|chain| chain.end.time_ms);
        self.metrics
            .complete_ms
            .store(complete_ms.unwrap_or_else(now_ms), Relaxed);
        self.note_tests(&catalog);
        Ok(())
    }

    /// Continues the cluster's newest chain, if possible. The next one begins only when this one has caught up.
    async fn continue_chain(&self, chain_permit: SemaphorePermit<'_>) {
        let resumed = self.retry(async || {
            let catalog = Catalog::read(&self.archive.bucket).await?;
            let side = feed::connect(&self.config).await?;
            let (history, resumed) = self.find_history(&catalog, &side).await?;
            // A restored cluster has no backup yet. After an unfinished snapshot, the pause still applies.
            if let Some(last) = catalog.chains.last()
                && last.manifest.history != history
                && catalog.remnants.iter().all(|(id, _)| *id < last.id)
            {
                self.is_urgent.set(true);
            }
            Ok((resumed, side.revision().await?))
        });
        let Some((Some((writer, feed)), last)) = self.stop.run_until_cancelled(resumed).await
        else {
            return;
        };

        kv_cmdline::remark(format_args!(
            "The chain {} continues after {}.",
            writer.id, writer.end
        ));
        let base = Cell::new(Some(writer.end.revision));
        let stop = self.stop.child_token();
        self.current
            .replace(Some((writer.id.clone(), stop.clone())));
        let recording = Recording {
            base,
            auth: None,
            last,
            stop,
        };

        let (sender, queue) = mpsc::unbounded_channel();
        let write = self.store_segments(writer, u64::MAX, queue, chain_permit, &recording);
        let written = tokio::try_join!(self.read(feed, sender, &recording).map(Ok), write);
        self.end_chain(written.map(drop), &recording.stop).await;
    }

    /// Writes one chain after the other. Two of these loops take turns.
    async fn write_chains(&self) {
        while let Some(Ok(chain_permit)) = self
            .stop
            .run_until_cancelled(self.right_to_begin.acquire())
            .await
        {
            let stop = self.stop.child_token();
            self.end_chain(self.write_chain(chain_permit, &stop).await, &stop)
                .await;
        }
    }

    async fn end_chain(&self, written: Result<()>, stop: &CancellationToken) {
        if let Err(error) = written {
            self.report(error);
            sleep(RETRY_PAUSE).await;
        }
        if stop.is_cancelled() {
            self.has_untested.notify_one();
        }
        stop.cancel();
    }

    async fn write_chain(
        &self,
        chain_permit: SemaphorePermit<'_>,
        stop: &CancellationToken,
    ) -> Result<()> {
        let Some((plan, feed)) = stop.run_until_cancelled(self.begin()).await.transpose()? else {
            return Ok(());
        };

        let side = feed.side.clone();
        let first = feed.mark.revision;
        let recording = Recording {
            base: Cell::new(None),
            last: i64::MAX,
            auth: side.auth_status(None).await?,
            stop: stop.clone(),
        };

        let (sender, queue) = mpsc::unbounded_channel();
        let read = self.read(feed, sender, &recording).map(Ok);
        let write = async {
            let stored = stop.run_until_cancelled(self.store_base(plan, &side, first, &recording));
            let Some((writer, base_bytes)) = stored.await.transpose()? else {
                return Ok(());
            };

            // If the reader has already ended, the previous chain must continue.
            let previous = if queue.is_closed() {
                None
            } else {
                self.current
                    .replace(Some((writer.id.clone(), stop.clone())))
            };
            match previous {
                // The tests begin when the previous chain has ended.
                Some((_, previous)) if !previous.is_cancelled() => previous.cancel(),
                _ => self.has_untested.notify_one(),
            }

            self.store_segments(writer, base_bytes, queue, chain_permit, &recording)
                .await
        };
        tokio::try_join!(read, write).map(drop)
    }

    /// Waits until a snapshot may be taken, and opens the watch.
    async fn begin(&self) -> Result<(Plan, Feed)> {
        let bucket = &self.archive.bucket;
        let base_pause = self.options.base_pause;
        let mut catalog = Catalog::read(bucket).await?;

        let is_urgent = self.is_urgent.take();
        let pause = catalog
            .started_ms
            .map(|time_ms| base_pause.saturating_sub(age(time_ms)));
        if let Some(pause) = pause.filter(|pause| !pause.is_zero() && !is_urgent) {
            kv_cmdline::remark(format_args!(
                "The last snapshot is recent, so the next chain begins in {} s.",
                pause.as_secs()
            ));
            let end = Instant::now() + pause;
            while !self.is_urgent.take() && Instant::now() < end {
                sleep(RETRY_PAUSE.min(pause)).await;
            }
            catalog = Catalog::read(bucket).await?;
        }

        let side = feed::connect(&self.config).await?;
        let plan = Plan {
            id: catalog::new_id(),
            cluster_id: side.id,
            history: self.find_history(&catalog, &side).await?.0,
            key: self.archive.keys.newest(),
        };

        let revision = side.revision().await?;
        let feed = Feed::open(side, revision).await?;
        bucket
            .put(&format!("{}/{STARTED}", plan.id), Bytes::new())
            .await?;
        Ok((plan, feed))
    }

    /// Returns the history of the cluster. It is a new one if the cluster may contradict the archive. Also returns what
    /// continues its last chain, if that is possible.
    async fn find_history(
        &self,
        catalog: &Catalog,
        side: &Side,
    ) -> Result<(History, Option<(Writer, Feed)>)> {
        let cluster = side.copy_id;
        let ends = catalog.ends_of(cluster);
        let Some((last, earlier)) = ends.split_first() else {
            return Ok((History { cluster, forks: 0 }, None));
        };

        let (writer, mark) = self.reopen(last).await?;
        let history = last.manifest.history;
        match Feed::resume(side.clone(), &mark).await? {
            Resumed::Feed(feed) => return Ok((history, writer.zip(Some(*feed)))),
            Resumed::Compacted if self.is_same_despite_a_gap(side).await? => {
                return Ok((history, None));
            }
            _ => {}
        }

        // A restored etcd keeps its ID. Members with their old data may have returned since.
        for chain in earlier {
            let (writer, mark) = self.reopen(chain).await?;
            if mark.digest.is_some()
                && let Resumed::Feed(feed) = Feed::resume(side.clone(), &mark).await?
            {
                return Ok((chain.manifest.history, writer.zip(Some(*feed))));
            }
        }

        let forks = ends.iter().map(|chain| chain.manifest.history.forks + 1);
        let forks = forks.max().unwrap_or_default();
        Ok((History { cluster, forks }, None))
    }

    /// An older key may have leaked, so it must encrypt nothing more.
    fn has_newest_key(&self, chain: &Chain) -> bool {
        chain.manifest.key_id == self.archive.keys.newest().map(|key| key.id())
    }

    /// Returns the writer that continues `chain`, if that is intact and has the newest key. Also returns the mark of its
    /// last revision.
    async fn reopen(&self, chain: &Chain) -> Result<(Option<Writer>, Mark)> {
        if let Ok(key) = self.archive.key(chain) {
            match Writer::resume(&self.archive, chain, key).await {
                Ok((writer, mark)) => {
                    let may_continue = chain.problem().is_none() && self.has_newest_key(chain);
                    return Ok((may_continue.then_some(writer), mark));
                }
                Err(Error::Damaged(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok((None, Mark::without_digest(chain.end.revision)))
    }

    /// Returns true if the cluster still has the archived history, although it has compacted its last revision.
    ///
    /// kv's incarnation shows that. An etcd that was founded again has the same ID, so there the only evidence is a watch
    /// that is still open.
    async fn is_same_despite_a_gap(&self, side: &Side) -> Result<bool> {
        let current = self.current.borrow().clone();
        let is_followed = current.is_some_and(|(_, stop)| !stop.is_cancelled());
        Ok(is_followed && self.is_connected.get() || side.is_kv().await?)
    }

    /// Takes a snapshot at the revision `first` or later, and stores it. Also returns its size.
    async fn store_base(
        &self,
        plan: Plan,
        side: &Side,
        first: i64,
        recording: &Recording,
    ) -> Result<(Writer, u64)> {
        let scratch = Scratch::new()?;
        let snapshot = scratch.join("snapshot");
        side.save_snapshot(&snapshot).await?;
        let time_ms = now_ms();

        let base = blocking(move || Base::pack(plan, &snapshot, time_ms)).await?;
        let revision = base.manifest.base.revision;
        if revision < first {
            return Err(Error::Failed(format!(
                "the snapshot of {side} is older than its revision {first}"
            )));
        }
        recording.base.set(Some(revision));

        let writer = self
            .retry(async || base.upload(&self.archive.bucket).await)
            .await;
        kv_cmdline::remark(format_args!(
            "The chain {} begins with {}.",
            writer.id, writer.end
        ));
        Ok((writer, base.bytes))
    }

    /// Queues a draft in each interval, until the chain is stopped or cannot be continued.
    async fn read(
        &self,
        mut feed: Feed,
        queue: mpsc::UnboundedSender<Queued>,
        recording: &Recording,
    ) {
        let memory = Arc::new(Semaphore::new(BUFFER_BYTES));
        let mut auth = recording.auth;
        // The first segment follows the base at once, because a restarted archiver needs its mark.
        let mut interval = self.options.interval.min(feed::STEP);

        loop {
            let mut draft = Draft::default();
            let is_last = recording.stop.is_cancelled();
            let end = Instant::now() + interval;
            if recording.base.get().is_some() {
                interval = self.options.interval;
            }
            let filled = feed.fill(&mut draft, end, &recording.stop).await;
            self.is_connected.set(filled.is_ok());

            let bytes = (draft.entries.len() + size_of::<Queued>()).min(BUFFER_BYTES);
            let permit = memory.clone().acquire_many_owned(bytes as u32).await;
            let queued = Queued {
                draft,
                has_new_users: recording.auth.is_some() && auth != recording.auth,
                _memory: permit.expect("it is never closed"),
            };
            if queue.send(queued).is_err() {
                return;
            }

            match filled {
                Ok(true) if is_last => return,
                // A failed connection also fails the next draft.
                Ok(_) => auth = feed.side.auth_status(auth).await.unwrap_or(auth),
                Err(error) => {
                    self.report(error);
                    match recording
                        .stop
                        .run_until_cancelled(self.reconnect(feed, recording))
                        .await
                    {
                        Some(Ok(resumed)) => feed = resumed,
                        Some(Err(reason)) => return self.report(reason),
                        None => return,
                    }
                }
            }
        }
    }

    /// Waits for the cluster, and replaces a broken feed. Fails if the chain cannot be continued.
    async fn reconnect(&self, broken: Feed, recording: &Recording) -> Result<Feed> {
        let cluster = broken.side.copy_id;
        let mark = broken.mark.clone();
        drop(broken);

        let ends = |reason| {
            Error::Failed(format!(
                "the chain ends at revision {}: {reason}",
                mark.revision
            ))
        };
        // An earlier mark cannot show that the cluster still has the revisions of the base.
        if recording.base.get().is_none_or(|base| mark.revision < base) {
            return Err(ends("the connection failed during the snapshot"));
        }

        sleep(RETRY_PAUSE.min(self.options.interval)).await;
        let resumed = self.retry(async || match feed::connect(&self.config).await? {
            side if side.copy_id == cluster => Feed::resume(side, &mark).await,
            _ => Ok(Resumed::OtherHistory),
        });
        match resumed.await {
            Resumed::Feed(feed) => Ok(*feed),
            Resumed::Compacted => Err(ends("the cluster has compacted it")),
            Resumed::OtherHistory => {
                self.is_urgent.set(true);
                Err(ends("the cluster was restored or replaced"))
            }
        }
    }

    async fn store_segments(
        &self,
        mut writer: Writer,
        base_bytes: u64,
        mut queue: mpsc::UnboundedReceiver<Queued>,
        chain_permit: SemaphorePermit<'_>,
        recording: &Recording,
    ) -> Result<()> {
        let start = Instant::now();
        let base = writer.end;
        let mut chain_permit = Some(chain_permit);
        let mut segment_bytes = 0;
        let mut check_at = start + self.options.check_interval();

        while let Some(Queued {
            draft,
            has_new_users,
            _memory,
        }) = self.next_draft(&writer, &mut queue, &mut check_at).await?
        {
            let revision = draft.mark.revision;
            let time_ms = draft.time_ms;
            if revision < writer.end.revision {
                continue;
            }

            // The first segment is needed for its mark, and the last one for its time.
            let idle_ms = if writer.end == base || recording.stop.is_cancelled() {
                0
            } else {
                IDLE_MS
            };
            if revision > writer.end.revision || time_ms > writer.end.time_ms + idle_ms {
                segment_bytes += draft.entries.len() as u64;
                let (path, object) = writer.seal(draft).await?;
                self.retry(async || self.archive.bucket.put(&path, object.clone()).await)
                    .await;
                self.reported.take();
            }
            self.metrics.complete_ms.fetch_max(time_ms, Relaxed);
            self.watchdog.reset();

            // Releasing the permit lets the next chain begin. Users are stored only in a base, so new ones need that too.
            let age = start.elapsed();
            let is_due = age >= self.options.chain_age || revision >= recording.last;
            let outgrew_base = segment_bytes > base_bytes.max(MIN_CHAIN_BYTES);
            let lacks_users = has_new_users && age >= 2 * self.options.base_pause;
            if is_due || outgrew_base || lacks_users {
                drop(chain_permit.take());
            }
        }
        Ok(())
    }

    /// Waits for a draft. Fails if the store has lost the chain, which is checked at `check_at`.
    async fn next_draft(
        &self,
        writer: &Writer,
        queue: &mut mpsc::UnboundedReceiver<Queued>,
        check_at: &mut Instant,
    ) -> Result<Option<Queued>> {
        loop {
            if Instant::now() < *check_at
                && let Ok(queued) = timeout_at(*check_at, queue.recv()).await
            {
                return Ok(queued);
            }

            match writer.check(&self.archive.bucket).await {
                Err(Error::Damaged(reason)) => {
                    self.is_urgent.set(true);
                    return Err(Error::Damaged(format!(
                        "the store has lost data, so a new chain begins: {reason}"
                    )));
                }
                checked => checked.unwrap_or_else(|error| self.report(error)),
            }
            *check_at = Instant::now() + self.options.check_interval();
        }
    }

    /// Tests chains and deletes old ones, each time a chain has begun. Never returns.
    async fn maintain(&self) {
        loop {
            self.has_untested.notified().await;
            while let Err(error) = self.test_chains().await {
                self.report(error);
                sleep(self.options.base_pause.max(RETRY_PAUSE)).await;
            }
            if let Err(error) = self.delete_expired().await {
                kv_cmdline::remark(format_args!("Warning: old chains are kept: {error}"));
            }
        }
    }

    async fn test_chains(&self) -> Result<()> {
        let catalog = Catalog::read(&self.archive.bucket).await?;
        for chain in verify::untested(&self.archive, &catalog) {
            match verify::test_and_record(&self.archive, &catalog, chain).await? {
                None => {
                    kv_cmdline::remark(format_args!("The test restore of {} has passed.", chain.id))
                }
                Some(error) => self.report(Error::Damaged(format!(
                    "the test restore of {} has failed: {error}",
                    chain.id
                ))),
            }
        }
        Ok(())
    }

    async fn delete_expired(&self) -> Result<()> {
        let catalog = Catalog::read(&self.archive.bucket).await?;
        self.note_tests(&catalog);

        let current = self.current.borrow().clone().map(|(id, _)| id);
        for id in verify::expired(&catalog, self.options.keep) {
            if Some(id) != current.as_deref() {
                verify::delete(&self.archive.bucket, id).await?;
                kv_cmdline::remark(format_args!("The chain {id} has expired, and was deleted."));
            }
        }
        Ok(())
    }

    fn note_tests(&self, catalog: &Catalog) {
        let passed = catalog.chains.iter().filter(|chain| chain.has_passed());
        let time_ms = passed
            .filter_map(|chain| Some(chain.test.as_ref()?.time_ms))
            .max();
        self.metrics
            .verified_ms
            .store(time_ms.unwrap_or(0), Relaxed);
        let damaged = catalog.damage().count() as u64;
        self.metrics.damaged.store(damaged, Relaxed);
    }

    async fn retry<T>(&self, action: impl AsyncFn() -> Result<T>) -> T {
        loop {
            match action().await {
                Ok(done) => return done,
                Err(error) => self.report(error),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn report(&self, error: Error) {
        self.metrics.failures.fetch_add(1, Relaxed);
        let text = error.to_string();
        if self.reported.replace(text.clone()) != text {
            kv_cmdline::remark(format_args!("Warning: {text}"));
        }
    }
}
