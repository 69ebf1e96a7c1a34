//! The watch hub: one task that sends the changes of the store to all watch streams.
//!
//! Apply appends to the history and never waits for the hub. The hub writes to bounded queues and never waits for a
//! stream. [`core`] decides which watcher receives which events. This file has the task, its reads from the store, and
//! the handles for streams.

mod backlog;
mod by_key;
mod core;
mod encoded;
pub(crate) mod frame;
mod matching;
mod outbox;
mod previous;
mod watcher;

use std::ops::Range;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use kv_api::KeyRange;
use kv_api::error::{ApiError, reason};
use kv_api::etcdserverpb::{ResponseHeader, WatchCreateRequest};
use kv_base::Fault;
use kv_net::flow::{Account, BUDGET, Charge, Kind};
use kv_net::rpc::request_bytes;
use kv_raft::{Change, Node, Slice, Tail};
use kv_runtime::blocking::blocking_if;
use kv_state::auth::Who;
use kv_state::mvcc::Event;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::core::{Core, MAX_SYNCED_PREVIOUS, before};
use self::frame::Frame;
use self::outbox::{Drained, Outbox};
use self::previous::Previous;
pub(crate) use self::watcher::range;

/// Maximum number of queued requests from all streams to the hub: enough for a burst of new watchers after clients
/// reconnect. When the queue is full, streams wait.
const QUEUED_COMMANDS: usize = 1024;
/// Maximum number of changes, and of requests, that the hub handles before it yields to other tasks.
const ITEMS_PER_STEP: usize = 256;
/// Maximum number of revisions in one slice of history for unsynced watchers, as in etcd.
const SLICE_REVISIONS: usize = 1000;
/// A slice is that much longer for each this many unsynced watchers. Each watcher takes time for each slice, so very many
/// would otherwise advance more slowly than the store.
const WATCHERS_PER_LENGTH: usize = 8192;
/// Maximum bytes of events in one slice of history. Their previous values can take the same amount in addition.
const SLICE_BYTES: usize = 16 << 20;
/// When the memory budget for events is low, slices of history for unsynced watchers shrink to this many bytes.
const SMALL_SLICE_BYTES: usize = 64 << 10;
const _: () = assert!(SMALL_SLICE_BYTES < SLICE_BYTES);

/// The longest time for which a large change is kept for unsynced watchers.
pub(crate) const KEPT_TIME: Duration = Duration::from_secs(30);

enum Command {
    Open(Arc<Outbox>, u64, CancellationToken),
    Create(u64, Box<CreateRequest>),
    Cancel(u64, i64),
    Progress(u64),
    Tick(u64),
}

/// A request to create a watch, with its user or the reason to reject it.
struct CreateRequest {
    request: WatchCreateRequest,
    who: Result<Who, ApiError>,
    /// A watch without a start revision reports the writes after this revision. See [`Node::watch_start`].
    now: i64,
    /// The memory charge for the create request while it waits in the hub's queue.
    charge: Charge,
}

/// A handle to the watch hub, used to open watch streams.
#[derive(Clone)]
pub(crate) struct Hub {
    commands: mpsc::Sender<Command>,
    closed: mpsc::UnboundedSender<u64>,
    drained: Arc<Drained>,
    streams: Arc<AtomicU64>,
}

/// The state of the hub's task.
pub(crate) struct HubTask {
    node: Node,
    core: Core,
    tail: Tail,
    commands: mpsc::Receiver<Command>,
    closed: mpsc::UnboundedReceiver<u64>,
    drained: Arc<Drained>,
    /// Whether the headers of responses name the leader.
    leader_in_headers: bool,
    /// Signals each change of a user or role, and when authentication is turned on or off.
    auth: watch::Receiver<u64>,
    /// The size limit for one slice of history. It is [`SLICE_BYTES`], except in tests.
    slice_bytes: usize,
    /// Until this time, new changes and requests have priority over the next slice of history.
    next_slice: Instant,
    /// A large change that watchers with `prev_kv` get as their next slice. The history may have evicted it by then.
    kept: Option<Arc<Change>>,
    /// See [`Previous::load_soon`].
    late: Option<previous::Loading>,
}

impl Hub {
    /// Creates a hub that follows `node` from its current revision on.
    pub(crate) fn new(
        node: &Node,
        fragment_bytes: usize,
        leader_in_headers: bool,
    ) -> (Hub, HubTask) {
        let (commands, received) = mpsc::channel(QUEUED_COMMANDS);
        // This channel is unbounded, because a stream sends its ID from `Drop`, which cannot wait. Each stream sends
        // only once.
        let (closed, ended) = mpsc::unbounded_channel();
        let drained = Arc::new(Drained::default());
        let identity = node.identity();
        let header = ResponseHeader {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            raft_term: node.term(),
            ..ResponseHeader::default()
        };
        let (tail, tip) = node.tail();
        let task = HubTask {
            node: node.clone(),
            core: Core::new(header, fragment_bytes, tip),
            tail,
            commands: received,
            closed: ended,
            drained: drained.clone(),
            leader_in_headers,
            auth: node.auth(),
            slice_bytes: SLICE_BYTES,
            next_slice: Instant::now(),
            kept: None,
            late: None,
        };
        let hub = Hub {
            commands,
            closed,
            drained,
            streams: Arc::default(),
        };
        (hub, task)
    }

    /// Opens a stream. Its unread events are charged to `client`, and its watches to `watches`.
    pub(crate) async fn open(
        &self,
        client: Option<Arc<Account>>,
        watches: Arc<Account>,
    ) -> Result<(Requests, Responses), Status> {
        let stream = self.streams.fetch_add(1, Ordering::Relaxed) + 1;
        let mut outbox = Outbox::new(stream, self.drained.clone(), client);
        outbox.watches = watches;
        let outbox = Arc::new(outbox);
        let ended = CancellationToken::new();
        let responses = Responses {
            outbox: outbox.clone(),
            stream,
            closed: self.closed.clone(),
            ended: ended.clone(),
        };
        let open = Command::Open(outbox.clone(), stream, ended.clone());
        let requests = Requests {
            stream,
            outbox: outbox.clone(),
            commands: self.commands.clone(),
            ended,
        };
        requests.send(open).await?;
        Ok((requests, responses))
    }
}

/// The handle through which one stream sends its requests to the hub.
pub(crate) struct Requests {
    stream: u64,
    outbox: Arc<Outbox>,
    commands: mpsc::Sender<Command>,
    ended: CancellationToken,
}

impl Requests {
    async fn send(&self, command: Command) -> Result<(), Status> {
        let sent = self.commands.send(command).await;
        sent.map_err(|_| Status::from(ApiError::Stopped))
    }

    /// Creates a watch for `who`, or sends the reason for its rejection. A watch without a start revision reports all
    /// writes after revision `now`, even if the hub handles the request late.
    pub(crate) async fn create(
        &self,
        request: WatchCreateRequest,
        who: Result<Who, ApiError>,
        now: i64,
    ) -> Result<(), Status> {
        // Even a rejection takes memory. HTTP/2 moves it to its send buffer, so the outbox alone does not stop a client
        // that does not read.
        let is_full = || self.outbox.is_exhausted();
        while is_full() && !self.ended.is_cancelled() {
            tokio::time::sleep(outbox::RETRY_INTERVAL).await;
        }
        let mut charge = self.outbox.watches.charge(Kind::Requests);
        charge.set(request_bytes(&request));
        let asked = Box::new(CreateRequest {
            request,
            who,
            now,
            charge,
        });
        self.send(Command::Create(self.stream, asked)).await
    }

    pub(crate) async fn cancel(&self, watch_id: i64) -> Result<(), Status> {
        self.send(Command::Cancel(self.stream, watch_id)).await
    }

    pub(crate) async fn progress(&self) -> Result<(), Status> {
        self.send(Command::Progress(self.stream)).await
    }

    pub(crate) async fn tick(&self) -> Result<(), Status> {
        self.send(Command::Tick(self.stream)).await
    }

    /// Waits until the outbox has capacity for another response.
    pub(crate) async fn has_capacity(&self) {
        std::future::poll_fn(|cx| self.outbox.poll_capacity(cx)).await;
    }

    /// Ends the stream with `status`, after the queued responses.
    pub(crate) fn fail(&self, status: Status) {
        self.outbox.end(status);
    }

    /// Waits until the stream's [`Responses`] handle is dropped.
    pub(crate) async fn ended(&self) {
        self.ended.cancelled().await;
    }
}

/// The responses of one stream. Dropping it ends all of its watches.
pub(crate) struct Responses {
    outbox: Arc<Outbox>,
    stream: u64,
    closed: mpsc::UnboundedSender<u64>,
    ended: CancellationToken,
}

impl Responses {
    /// Takes the next queued watch response, and further ones while their total size is at most `bytes`.
    pub(crate) fn poll(
        &self,
        cx: &mut Context<'_>,
        bytes: usize,
    ) -> Poll<Option<Result<Vec<Frame>, Status>>> {
        self.outbox.poll(cx, bytes)
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.ended.cancel();
        // Ignore a send error: if the hub has stopped, the stream's watches no longer exist.
        let _ = self.closed.send(self.stream);
    }
}

impl HubTask {
    /// Runs until `stop`, or until the store cannot be read.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), Fault> {
        let mut stopped = pin!(stop.cancelled());
        loop {
            let busy = self.step_and_read_back().await?;
            let rested = OptionFuture::from(
                self.core
                    .rest_end()
                    .filter(|_| !busy)
                    .map(tokio::time::sleep_until),
            );
            let until = pin!(async {
                tokio::select! {
                    biased;
                    () = &mut stopped => true,
                    Some(()) = rested => false,
                }
            });
            if self.wait(busy, until).await? == Some(true) {
                return Ok(());
            }
        }
    }

    /// Serves the synced watchers and those with a short history, and handles requests, until `read` is done.
    async fn serve_during<T>(&mut self, read: impl Future<Output = T>) -> Result<T, Fault> {
        let (mut read, mut busy) = (pin!(read), self.core.has_backlog());
        loop {
            if let Some(done) = self.wait(busy, read.as_mut()).await? {
                return Ok(done);
            }
            busy = self.step().await?;
            if (!busy || Instant::now() >= self.next_slice)
                && let Some(interrupted) = self.core.interrupt()
            {
                busy |= self.send_short_history().await?;
                self.core.restore(interrupted);
            }
        }
    }

    /// Sends one slice while another one is interrupted. Returns true if a watcher could receive it. The future is boxed,
    /// because the call is recursive.
    fn send_short_history(&mut self) -> BoxFuture<'_, Result<bool, Fault>> {
        Box::pin(async {
            let (Some(from), start) = (self.core.select(), Instant::now()) else {
                return Ok(false);
            };
            self.send_slice(from).await?;
            self.next_slice = start + 2 * start.elapsed();
            Ok(true)
        })
    }

    /// Waits until there is work for a step, or returns the result of `until`. A `busy` hub only yields.
    async fn wait<T>(
        &mut self,
        busy: bool,
        until: Pin<&mut impl Future<Output = T>>,
    ) -> Result<Option<T>, Fault> {
        self.core.measure();
        tokio::select! {
            biased;
            done = until => return Ok(Some(done)),
            () = tokio::task::yield_now(), if busy => {}
            Ok(()) = self.auth.changed() => self.recheck_permissions().await,
            () = self.tail.wait(), if !busy && !self.core.is_idle() => {}
            Some(_) = OptionFuture::from(self.late.as_mut()) => self.late = None,
            () = self.drained.wait(), if !busy => {}
            Some(stream) = self.closed.recv(), if !busy => self.core.close(stream).await,
            Some(command) = self.commands.recv(), if !busy => {
                self.read_history().await?;
                self.handle(command);
                self.core.yield_if_due().await;
            }
        }
        Ok(None)
    }

    /// Returns true if more work is waiting. Slices of history get at most half of the time of a busy hub. Otherwise a
    /// client that asks for slow slices would limit the synced watchers to one step for each slice.
    async fn step_and_read_back(&mut self) -> Result<bool, Fault> {
        let busy = self.step().await?;
        let start = Instant::now();
        if busy && start < self.next_slice {
            return Ok(true);
        }
        let has_read = self.read_back().await?;
        if has_read {
            self.core.note_slice(start.elapsed());
            self.next_slice = start + 2 * start.elapsed();
        }
        Ok(busy || has_read)
    }

    /// Handles a bounded number of changes and requests. Returns true if more are waiting.
    async fn step(&mut self) -> Result<bool, Fault> {
        let leader = if self.leader_in_headers {
            self.node.status().leader
        } else {
            0
        };
        self.core.set_term(self.node.term(), leader);
        let mut busy = self.read_history().await?;
        while let Ok(stream) = self.closed.try_recv() {
            self.core.close(stream).await;
        }
        for handled in 0..ITEMS_PER_STEP {
            let Ok(command) = self.commands.try_recv() else {
                break;
            };
            // While more changes wait, they get one batch for each step, so that requests are not starved.
            busy = busy || self.read_history().await?;
            self.handle(command);
            busy |= handled + 1 == ITEMS_PER_STEP;
            self.core.yield_if_due().await;
        }
        let drained = self.drained.take();
        self.core.resume(&drained);
        Ok(busy)
    }

    fn handle(&mut self, command: Command) {
        match command {
            // The request to close a stream uses another channel, and may have arrived before this request to open it.
            // Do not open such a stream.
            Command::Open(_, _, ended) if ended.is_cancelled() => {}
            Command::Open(outbox, stream, _) => self.core.open(stream, outbox),
            Command::Create(stream, asked) => self.create(stream, *asked),
            Command::Cancel(stream, watch_id) => self.core.cancel(stream, watch_id),
            Command::Progress(stream) => self.core.progress(stream),
            Command::Tick(stream) => self.core.tick(stream),
        }
    }

    fn create(&mut self, stream: u64, asked: CreateRequest) {
        let CreateRequest {
            request,
            who,
            now,
            charge: _charge,
        } = asked;
        let (compacted, allowed) = self.node.query_local(|machine| {
            let allowed = who.and_then(|who| {
                machine.watch(&who, &range(&request))?;
                Ok(who)
            });
            (machine.store.compacted(), allowed)
        });
        self.core.set_compacted(compacted);
        if request.start_revision < 0 {
            // A negative start revision is reported as compacted, even to a user without permission.
            let reason = ApiError::Compacted.text();
            return self.core.refuse(stream, reason, now);
        }
        match allowed {
            Ok(who) => {
                let who = (who != Who::Anonymous).then(|| Arc::new(who));
                self.core.create(stream, &request, who, now);
            }
            Err(error) => self.core.refuse(stream, &reason(error), now),
        }
    }

    /// Cancels the watches whose users have lost their permission. Call this between reading changes and dispatching
    /// them. Every revocation that was applied before those changes is then detected.
    async fn recheck_if_auth_changed(&mut self) {
        if self.auth.has_changed().unwrap_or(false) {
            self.auth.borrow_and_update();
            self.recheck_permissions().await;
        }
    }

    async fn recheck_permissions(&mut self) {
        // Lock the store separately for each watcher's permission check, because there may be a million watchers. If
        // permissions change meanwhile, all watchers are checked again before the next event.
        let may = |who: &Who, range: &KeyRange| {
            self.node
                .query_local(|machine| machine.watch(who, range).map(drop))
        };
        self.core.recheck_permissions(may).await;
    }

    /// Dispatches the next applied changes. Returns true if more are waiting.
    async fn read_history(&mut self) -> Result<bool, Fault> {
        if self.core.is_idle() {
            self.jump().await;
            return Ok(false);
        }
        let Ok(changes) = self.tail.read(ITEMS_PER_STEP) else {
            self.jump().await;
            return Ok(true);
        };
        // Each iteration dispatches as many revisions as the size limit for their previous values (`prev_kv`) allows.
        loop {
            let tip = self.core.tip();
            let events = changes.iter().flat_map(|change| &change.events);
            let events = events.skip_while(move |event| event.revision() <= tip);
            let wanted = self.core.with_previous(events).await;
            let loading =
                Previous::load_soon(self.node.clone(), wanted, self.slice_bytes, &mut self.late);
            let Some(previous) = loading.await? else {
                self.jump().await;
                return Ok(true);
            };
            self.recheck_if_auth_changed().await;
            let to = previous.to;
            self.core.set_incomplete(&previous.incomplete);
            for change in &changes {
                let (events, last) = (before(&change.events, to), change.revision.min(to - 1));
                let encode = &mut |event: &Event| previous.encode(event);
                self.core.dispatch(events, last, encode).await;
            }
            if to == i64::MAX {
                let large = changes
                    .iter()
                    .rfind(|change| change.events.len() > MAX_SYNCED_PREVIOUS);
                self.kept = large.cloned().or(self.kept.take());
                return Ok(changes.len() == ITEMS_PER_STEP);
            }
        }
    }

    /// Skips to the newest change without dispatching. Watchers that have missed changes catch up from the store.
    async fn jump(&mut self) {
        let tip = self.tail.skip();
        self.core.fall_behind(tip).await;
    }

    /// Sends one slice of history to unsynced watchers. Returns true if there were any. The other watchers are served
    /// while the slice is read.
    async fn read_back(&mut self) -> Result<bool, Fault> {
        let is_old = |change: &Change| self.node.clock().uptime() > change.at + KEPT_TIME;
        self.kept
            .take_if(|change| !self.core.has_backlog() || is_old(change));
        let Some(from) = self.core.wanted() else {
            return Ok(false);
        };
        self.send_slice(from).await?;
        Ok(true)
    }

    async fn send_slice(&mut self, from: i64) -> Result<(), Fault> {
        let lacks_memory = self.core.lacks_memory();
        let available = if lacks_memory {
            0
        } else {
            BUDGET.capacity() / 10
        };
        let bytes = (available / 16).clamp(SMALL_SLICE_BYTES, self.slice_bytes);
        let revisions = SLICE_REVISIONS * (1 + self.core.unsynced() / WATCHERS_PER_LENGTH);
        let tip = self.core.tip();
        let kept = self
            .kept
            .as_ref()
            .filter(|change| (change.events[0].revision()..=change.revision).contains(&from));
        let slice = match kept {
            Some(kept) => {
                let events = &kept.events[before(&kept.events, from).len()..];
                Ok(Slice::Events(events.to_vec(), kept.revision + 1))
            }
            None => {
                self.serve_during(self.tail.read_back(from, tip, revisions, bytes))
                    .await?
            }
        };
        let slice = match slice {
            Err(fault) if fault.is_damage() => {
                self.core.end_before(from + 1).await;
                return Ok(());
            }
            slice => slice?,
        };
        let (events, next) = match slice {
            Slice::Events(events, next) => (events, next),
            Slice::Compacted(compacted) => {
                self.core.end_before(compacted).await;
                return Ok(());
            }
            Slice::TooLarge(keys) => {
                self.core.skip_revision(from, &keys).await;
                return Ok(());
            }
            Slice::Replaced => return Ok(()),
        };
        self.send_events(events, from..next, bytes, lacks_memory)
            .await
    }

    /// Sends the `events` of these `revisions`, as far as their previous values fit into `bytes`.
    async fn send_events(
        &mut self,
        events: Vec<Arc<Event>>,
        revisions: Range<i64>,
        bytes: usize,
        lacks_memory: bool,
    ) -> Result<(), Fault> {
        let (from, next) = (revisions.start, revisions.end);
        let mut wanted = self.core.with_previous_behind(&events, next).await;
        if self.core.defer_previous(&events, next, wanted.len()).await {
            wanted.clear();
        }
        let per_revision = if lacks_memory {
            // A response that reaches this limit is not small. So it is not sent, and no previous value is omitted.
            |_| 0
        } else {
            previous::free_bytes
        };
        let loading = Previous::load(
            self.node.clone(),
            wanted,
            bytes,
            per_revision,
            Duration::MAX,
        );
        let previous = self.serve_during(loading).await??;
        self.recheck_if_auth_changed().await;
        match &previous {
            Some(previous) => {
                let has_gaps = !lacks_memory || previous.is_damaged;
                let to = match previous.incomplete.first().filter(|_| has_gaps) {
                    None => next.min(previous.to),
                    Some(&revision) if revision > from => revision,
                    Some(_) => {
                        self.core
                            .hold_back(&events, from, |event| previous.bytes(event));
                        from + 1
                    }
                };
                let encode = &mut |event: &Event| previous.encode(event);
                self.core.catch_up(&events, to, encode).await;
            }
            // Queue the watchers again, without sending anything.
            None => self.core.catch_up(&events, from, &mut Event::encoded).await,
        }
        let is_long = events.len() > encoded::EVENTS_PER_STEP;
        blocking_if(is_long, move || drop((events, previous))).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
