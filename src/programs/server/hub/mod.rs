//! The watch hub: one task that sends the changes of the store to all watch streams.
//!
//! Apply appends to the recent changes, and never waits for the hub. The hub writes to bounded queues, and never
//! waits for a stream. [`core`] decides which watcher receives which events. This file has the task, its reads from the
//! store, and the handles for streams. docs/internals/watches.md goes through an example.

mod by_key;
mod core;
mod encoded;
mod matching;
mod previous;
mod unsynced;
mod watcher;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::OptionFuture;
use kv_api::KeyRange;
use kv_api::error::{ApiError, reason};
use kv_api::etcdserverpb::{ResponseHeader, WatchCreateRequest};
use kv_interfaces::Fault;
use kv_overload::{Account, BUDGET, Charge};
use kv_raft::{AppliedChange, Node, PastEvents, Tail};
use kv_runtime::blocking::blocking_if;
use kv_state::auth::Who;
use kv_state::mvcc::Event;
use kv_streams::charge_watch;
use kv_streams::outbox::Outbox;
use kv_streams::watch_frame::Frame;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::core::{Core, MAX_SYNCED_PREVIOUS, before};
use self::previous::PreviousValues;
pub(crate) use self::watcher::range;

/// Maximum number of queued requests from all streams to the hub: enough for a burst of new watchers after clients
/// reconnect. When the queue is full, streams wait.
const QUEUED_COMMANDS: usize = 1024;
/// Maximum number of changes that the hub handles before it yields. One run of apply has fewer, so the hub keeps up.
const CHANGES_PER_STEP: usize = 2048;
/// Maximum number of requests that the hub handles before it yields to other tasks.
const ITEMS_PER_STEP: usize = 256;
/// Maximum number of revisions in one slice of history for unsynced watchers. etcd has the same limit, but counts only
/// the revisions with events for the watcher.
const SLICE_REVISIONS: usize = 1000;
/// A slice is that much longer for each this many unsynced watchers. Each watcher takes time for each slice, so very many
/// would otherwise advance more slowly than the store.
const WATCHERS_PER_LENGTH: usize = 8192;
/// Maximum bytes of events in one slice of history. Their previous values can take the same amount in addition.
const SLICE_BYTES: usize = 16 << 20;
/// The slice for a client that is short of memory has this many bytes. The budget grants every client more.
const SMALL_SLICE_BYTES: usize = 16 << 10;
const _: () = assert!(SMALL_SLICE_BYTES < SLICE_BYTES);
/// One revision may always take this many bytes while it is read. That is enough for a put of the default size limit.
const MIN_REVISION_BYTES: usize = 8 << 20;
/// The previous values of a revision must fit into the largest gRPC message.
const MAX_PREVIOUS_BYTES: usize = 2 << 30;

/// The longest time for which a large change is kept for unsynced watchers.
pub(crate) const LARGE_CHANGE_TIME: Duration = Duration::from_secs(30);

/// A message from a stream to the hub. `stream` is the ID that [`Hub::open`] has assigned.
enum Command {
    Open {
        stream: u64,
        outbox: Arc<Outbox>,
        ended: CancellationToken,
    },
    Create {
        stream: u64,
        request: Box<CreateRequest>,
    },
    /// Rejects a create request. `revision` is for the header of the response.
    Refuse {
        stream: u64,
        reason: String,
        revision: i64,
    },
    Cancel {
        stream: u64,
        watch_id: i64,
    },
    /// The client has asked up to which revision the stream is complete.
    Progress {
        stream: u64,
    },
    /// The stream's timer for progress notifications has fired.
    NotifyIdle {
        stream: u64,
    },
}

struct CreateRequest {
    request: WatchCreateRequest,
    who: Who,
    /// A watch without a start revision reports the writes after this revision. See [`kv_requests::DataService::watch_start`].
    arrival_revision: i64,
    /// The charge for the watch. It also covers the request in the hub's queue.
    charge: Charge,
}

/// A handle to the watch hub, used to open watch streams.
#[derive(Clone)]
pub(crate) struct Hub {
    commands: mpsc::Sender<Command>,
    closed: mpsc::UnboundedSender<u64>,
    streams: Arc<AtomicU64>,
}

/// The state of the hub's task.
pub(crate) struct HubTask {
    node: Node,
    core: Core,
    tail: Tail,
    commands: mpsc::Receiver<Command>,
    closed: mpsc::UnboundedReceiver<u64>,
    /// Whether the headers of responses name the leader.
    leader_in_headers: bool,
    /// Signals each change of a user or role, and when authentication is turned on or off.
    auth: watch::Receiver<u64>,
    /// The size limit for one slice of history. It is [`SLICE_BYTES`], except in tests.
    slice_bytes: usize,
    /// Until this time, new changes and requests have priority over the next slice of history.
    next_slice: Instant,
    /// A large change that watchers with `prev_kv` get as their next slice. The recent changes may no longer have it
    /// by then.
    large_change: Option<Arc<AppliedChange>>,
    /// A load of previous values that has timed out, and still runs. See [`PreviousValues::load_soon`].
    overdue_load: Option<previous::Loading>,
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
            leader_in_headers,
            auth: node.auth(),
            slice_bytes: SLICE_BYTES,
            next_slice: Instant::now(),
            large_change: None,
            overdue_load: None,
        };

        let hub = Hub {
            commands,
            closed,
            streams: Arc::default(),
        };
        (hub, task)
    }

    /// Opens a stream. Its unread events are charged to `client`, or to the member if it reads them itself. Its watches
    /// are charged to `watches`.
    pub(crate) async fn open(
        &self,
        client: Option<Arc<Account>>,
        watches: Arc<Account>,
    ) -> Result<(Requests, Responses), Status> {
        let stream = self.streams.fetch_add(1, Ordering::Relaxed) + 1;
        let outbox = Outbox::new(client.unwrap_or_default());
        let ended = CancellationToken::new();

        let responses = Responses {
            outbox: outbox.clone(),
            stream,
            closed: self.closed.clone(),
            ended: ended.clone(),
        };

        let open = Command::Open {
            stream,
            outbox: outbox.clone(),
            ended: ended.clone(),
        };
        let requests = Requests {
            stream,
            outbox,
            watches,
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
    watches: Arc<Account>,
    commands: mpsc::Sender<Command>,
    ended: CancellationToken,
}

impl Requests {
    async fn send(&self, command: Command) -> Result<(), Status> {
        let sent = self.commands.send(command).await;
        sent.map_err(|_| Status::from(ApiError::Stopped))
    }

    /// Creates a watch for `who`, or sends the reason for its rejection. A watch without a start revision reports all
    /// writes after `arrival_revision`, even if the hub handles the request late.
    pub(crate) async fn create(
        &self,
        request: WatchCreateRequest,
        who: Result<Who, ApiError>,
        arrival_revision: i64,
    ) -> Result<(), Status> {
        let admitted = who.and_then(|who| {
            let charge = charge_watch(&self.watches, &request);
            Ok((who, charge.ok_or(ApiError::TooManyRequests)?))
        });

        let command = match admitted {
            // A negative start revision is reported as compacted, even to a user without permission.
            _ if request.start_revision < 0 => Command::Refuse {
                stream: self.stream,
                reason: ApiError::Compacted.text().into(),
                revision: arrival_revision,
            },
            Err(error) => Command::Refuse {
                stream: self.stream,
                reason: reason(error),
                revision: arrival_revision,
            },
            Ok((who, charge)) => {
                let create = CreateRequest {
                    request,
                    who,
                    arrival_revision,
                    charge,
                };
                Command::Create {
                    stream: self.stream,
                    request: Box::new(create),
                }
            }
        };
        self.send(command).await
    }

    pub(crate) async fn cancel(&self, watch_id: i64) -> Result<(), Status> {
        let stream = self.stream;
        self.send(Command::Cancel { stream, watch_id }).await
    }

    pub(crate) async fn progress(&self) -> Result<(), Status> {
        self.send(Command::Progress {
            stream: self.stream,
        })
        .await
    }

    pub(crate) async fn notify_idle(&self) -> Result<(), Status> {
        self.send(Command::NotifyIdle {
            stream: self.stream,
        })
        .await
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
    pub(crate) outbox: Arc<Outbox>,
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
            let busy = self.step_and_send_next_slice().await?;
            if self.wait(busy, stopped.as_mut()).await?.is_some() {
                return Ok(());
            }
        }
    }

    /// Serves the synced watchers and handles requests, until `read` is done.
    async fn serve_during<T>(&mut self, read: impl Future<Output = T>) -> Result<T, Fault> {
        let mut read = pin!(read);
        let mut busy = false;
        loop {
            if let Some(done) = self.wait(busy, read.as_mut()).await? {
                return Ok(done);
            }
            busy = self.step().await?;
        }
    }

    /// Waits until there is work for a step, or returns the result of `until`. A `busy` hub only yields.
    async fn wait<T>(
        &mut self,
        busy: bool,
        until: Pin<&mut impl Future<Output = T>>,
    ) -> Result<Option<T>, Fault> {
        self.core.update_metrics();
        tokio::select! {
            biased;
            done = until => return Ok(Some(done)),
            () = tokio::task::yield_now(), if busy => {}
            Ok(()) = self.auth.changed() => self.recheck_permissions().await,
            () = self.tail.wait(), if !busy && !self.core.is_idle() => {}
            Some(_) = OptionFuture::from(self.overdue_load.as_mut()) => self.overdue_load = None,
            () = self.core.unsynced.wait(), if !busy => {}
            Some(stream) = self.closed.recv(), if !busy => self.core.close(stream).await,
            Some(command) = self.commands.recv(), if !busy => {
                self.dispatch_new_changes().await?;
                self.handle(command);
                self.core.yield_if_due().await;
            }
        }
        Ok(None)
    }

    /// Returns true if more work is waiting. Slices of history get at most half of the time of a busy hub. Otherwise a
    /// client that asks for slow slices would limit the synced watchers to one step for each slice.
    async fn step_and_send_next_slice(&mut self) -> Result<bool, Fault> {
        let busy = self.step().await?;
        let start = Instant::now();
        if busy && start < self.next_slice {
            return Ok(true);
        }

        let has_read = self.send_next_slice().await?;
        if has_read {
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

        let mut busy = self.dispatch_new_changes().await?;
        while let Ok(stream) = self.closed.try_recv() {
            self.core.close(stream).await;
        }

        for handled in 0..ITEMS_PER_STEP {
            let Ok(command) = self.commands.try_recv() else {
                break;
            };
            // While more changes wait, they get one batch for each step, so that requests are not starved.
            busy = busy || self.dispatch_new_changes().await?;
            self.handle(command);
            busy |= handled + 1 == ITEMS_PER_STEP;
            self.core.yield_if_due().await;
        }
        Ok(busy)
    }

    fn handle(&mut self, command: Command) {
        match command {
            // The request to close a stream uses another channel, and may have arrived before this request to open it.
            // Do not open such a stream.
            Command::Open { ended, .. } if ended.is_cancelled() => {}
            Command::Open { stream, outbox, .. } => self.core.open(stream, outbox),
            Command::Create { stream, request } => self.create(stream, *request),
            Command::Refuse {
                stream,
                reason,
                revision,
            } => self.core.refuse(stream, &reason, revision),
            Command::Cancel { stream, watch_id } => self.core.cancel(stream, watch_id),
            Command::Progress { stream } => self.core.progress(stream),
            Command::NotifyIdle { stream } => self.core.notify_idle(stream),
        }
    }

    fn create(&mut self, stream: u64, create: CreateRequest) {
        let CreateRequest {
            request,
            who,
            arrival_revision,
            charge,
        } = create;

        let (compacted, allowed) = self.node.query_local(|machine| {
            let allowed = machine.watch(&who, &range(&request)).map(drop);
            (machine.store.compacted(), allowed)
        });
        self.core.set_compacted(compacted);

        match allowed {
            Ok(()) => {
                let who = (who != Who::Anonymous).then(|| Arc::new(who));
                self.core.create(
                    stream,
                    &request,
                    who,
                    arrival_revision,
                    charge,
                    &first_change(&self.node),
                );
            }
            Err(error) => self.core.refuse(stream, &reason(error), arrival_revision),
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
    async fn dispatch_new_changes(&mut self) -> Result<bool, Fault> {
        if self.core.is_idle() {
            self.skip_to_newest().await;
            return Ok(false);
        }
        let Ok(changes) = self.tail.read(CHANGES_PER_STEP) else {
            self.skip_to_newest().await;
            return Ok(true);
        };

        // Each iteration dispatches as many revisions as the size limit for their previous values (`prev_kv`) allows.
        loop {
            let tip = self.core.tip();
            let events = changes.iter().flat_map(|change| &change.events);
            let events = events.skip_while(move |event| event.revision() <= tip);
            let wanted = self.core.needing_previous(events).await;
            let loading = PreviousValues::load_soon(
                self.node.clone(),
                wanted,
                self.slice_bytes,
                &mut self.overdue_load,
            );
            let Some(previous) = loading.await? else {
                self.skip_to_newest().await;
                return Ok(true);
            };
            self.recheck_if_auth_changed().await;

            let to = previous.to;
            self.core.set_incomplete(&previous.incomplete);
            for change in &changes {
                let events = before(&change.events, to);
                let last = change.revision.min(to - 1);
                let encode = &mut |event: &Event| previous.encode(event);
                self.core.dispatch(events, last, encode).await;
            }

            if to == i64::MAX {
                let large = changes
                    .iter()
                    .rfind(|change| change.events.len() > MAX_SYNCED_PREVIOUS);
                self.large_change = large.cloned().or(self.large_change.take());
                return Ok(changes.len() == CHANGES_PER_STEP);
            }
        }
    }

    /// Skips to the newest change without dispatching. Watchers that have missed changes catch up from the store.
    async fn skip_to_newest(&mut self) {
        let tip = self.tail.skip();
        self.core.unsync_all(tip).await;
    }

    /// Sends one slice of history to unsynced watchers. Returns true if there were any. The other watchers are served
    /// while the slice is read.
    async fn send_next_slice(&mut self) -> Result<bool, Fault> {
        let selected = self.core.unsynced.select();
        let is_old =
            |change: &AppliedChange| self.node.clock().uptime() > change.at + LARGE_CHANGE_TIME;
        self.large_change
            .take_if(|change| self.core.unsynced.is_empty() || is_old(change));

        let Some((from, outbox)) = selected else {
            return Ok(false);
        };
        self.send_slice(from, &outbox).await?;
        Ok(true)
    }

    /// Sends the slice that starts at revision `from`. Its size depends on the memory that `outbox` can get.
    async fn send_slice(&mut self, from: i64, outbox: &Outbox) -> Result<(), Fault> {
        let room = outbox.room();
        let capacity = BUDGET.capacity();
        let bytes = (room / 16).clamp(SMALL_SLICE_BYTES, self.slice_bytes);
        // A revision cannot be split, and its size is unknown before it is read. It may take all free memory, unless
        // clients hold most of the budget. If it does not fit then, its stream waits for them.
        let is_short = room < capacity / 3;
        let memory = if is_short { room } else { BUDGET.largest() }.max(MIN_REVISION_BYTES);

        let (events, next) = match self.read_slice(from, bytes, memory).await? {
            Err(fault) if fault.is_damage() => {
                self.core.end_before(from + 1).await;
                return Ok(());
            }
            Err(fault) => return Err(fault),
            Ok(PastEvents::Events(events, next)) => (events, next),
            Ok(PastEvents::Compacted(compacted)) => {
                self.core.end_before(compacted).await;
                return Ok(());
            }
            Ok(PastEvents::TooLarge(_)) if is_short => {
                outbox.park(capacity / 2);
                return Ok(());
            }
            Ok(PastEvents::TooLarge(keys)) => {
                self.core.skip_revision(from, &keys).await;
                return Ok(());
            }
            Ok(PastEvents::Replaced) => return Ok(()),
        };

        let wanted = self.core.needing_previous_in_slice(&events, next).await;
        self.core.unsynced.cost += events.len() + wanted.len();
        let node = self.node.clone();
        let memory = memory.min(MAX_PREVIOUS_BYTES);
        let loading = PreviousValues::load(node, wanted, bytes, memory, Duration::MAX);
        let previous = self.serve_during(loading).await??;
        self.recheck_if_auth_changed().await;

        match &previous {
            Some(previous) => {
                let to = match previous.incomplete.first() {
                    None => next.min(previous.to),
                    Some(&revision) if revision > from => revision,
                    Some(_) if is_short => {
                        outbox.park(capacity / 2);
                        from
                    }
                    Some(_) => {
                        self.core
                            .hold_back(&events, from, |event| previous.bytes(event));
                        from + 1
                    }
                };

                let encode = &mut |event: &Event| previous.encode(event);
                self.core
                    .catch_up(&events, to, encode, &first_change(&self.node))
                    .await;
            }
            // Queue the watchers again, without sending anything.
            None => {
                let encode = &mut Event::encoded;
                self.core
                    .catch_up(&events, from, encode, &|_, from, _, _| from)
                    .await;
            }
        }

        let is_long = events.len() > encoded::EVENTS_PER_STEP;
        blocking_if(is_long, move || drop((events, previous))).await;
        Ok(())
    }

    /// The inner result is that of [`Tail::read_back`]. The outer one is that of serving the synced watchers meanwhile.
    async fn read_slice(
        &mut self,
        from: i64,
        bytes: usize,
        memory: usize,
    ) -> Result<Result<PastEvents, Fault>, Fault> {
        if let Some(change) = &self.large_change
            && (change.events[0].revision()..=change.revision).contains(&from)
        {
            let events = &change.events[before(&change.events, from).len()..];
            return Ok(Ok(PastEvents::Events(events.to_vec(), change.revision + 1)));
        }

        let revisions = SLICE_REVISIONS * (1 + self.core.unsynced_count() / WATCHERS_PER_LENGTH);
        let read = self
            .tail
            .read_back(from, self.core.tip(), revisions, bytes, memory);
        self.serve_during(read).await
    }
}

/// Searches the index of `node`. Each search locks the store on its own, so that apply can run between two.
fn first_change(node: &Node) -> impl Fn(&KeyRange, i64, i64, &mut usize) -> i64 {
    |range, from, to, keys_left| {
        node.machine()
            .store
            .first_change(range, from, to, keys_left)
    }
}

#[cfg(test)]
mod resume_tests;
#[cfg(test)]
mod tests;
