//! A feed is one watch on the cluster that many of the proxy's watchers read.
//!
//! All feeds of one caller share an [`Upstream`], which is one stream to the cluster. A feed keeps the recent events,
//! and each reader reads them at its own speed. A feed does not report why it ended. Its readers then create their own
//! watches, and get the reason from the cluster.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, OnceLock, Weak};

use kv_api::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use kv_client::Client;
use kv_metrics as metrics;
use kv_overload::Account;
use kv_runtime::task;
use kv_runtime::task::Task;
use parking_lot::Mutex;

use super::batch::Batch;
use super::notifier::Notifier;
use super::recent_events::RecentEvents;

/// Maximum number of watch responses from the cluster that wait to be passed to their shared watches (feeds). Passing
/// them on never blocks, so a short queue is enough.
const MAX_UNROUTED: usize = 64;
/// Maximum total size of the watch responses that wait to be passed to their feeds.
const MAX_UNROUTED_BYTES: u32 = 4 << 20;

/// Maximum number of pending progress requests. The cluster never answers some, so the oldest are dropped.
const MAX_PROGRESS_REQUESTS: usize = 256;

/// One watch stream to the cluster. It carries all shared watches (feeds) of the clients with the same token.
pub(crate) struct Upstream {
    watch: kv_client::Watch,
    output: kv_client::Output,
    /// The recipients of the cluster's responses. Never drop a [`Feed`] while holding this lock: its `drop` takes it.
    routes: Mutex<Routes>,
    /// The task that passes each response from the cluster to its shared watch (feed).
    router: OnceLock<Task>,
    /// The account that is charged for the recent events of the feeds.
    memory: Arc<Account>,
    _ticket: Arc<()>,
}

#[derive(Default)]
struct Routes {
    /// The shared watches (feeds) on the stream, indexed by watcher ID.
    feeds: HashMap<i64, Weak<Feed>>,
    /// The client streams that wait for a progress response, in the order of their requests.
    progress_waiters: VecDeque<Weak<Notifier>>,
}

impl Upstream {
    pub(crate) fn open(client: &Client, ticket: Arc<()>) -> Arc<Upstream> {
        let (output, responses) = kv_client::Output::new(MAX_UNROUTED, MAX_UNROUTED_BYTES);
        let upstream = Arc::new(Upstream {
            watch: client.watch(),
            output,
            routes: Mutex::default(),
            router: OnceLock::new(),
            memory: Arc::default(),
            _ticket: ticket,
        });

        let route = route(Arc::downgrade(&upstream), responses);
        upstream
            .router
            .get_or_init(|| task::spawn("route events", route));
        upstream
    }

    /// Starts a feed for a range. Returns `None` if the stream has failed.
    pub(crate) fn watch(
        self: &Arc<Upstream>,
        mut request: WatchCreateRequest,
    ) -> Option<Arc<Feed>> {
        let from = request.start_revision;
        // A member reports no progress for a watch that starts at a future revision, so start the watch one revision
        // before `from`. The events of that extra revision are discarded.
        request.start_revision = (from - 1).max(1);

        let state = State {
            recent: RecentEvents::new(from, &self.memory),
            notices: (0, ResponseHeader::default()),
            has_ended: false,
            readers: 0,
            joined: 0,
            waiting: BTreeMap::new(),
        };

        // Hold the lock until the new shared watch is registered, because the cluster's first response for it may
        // arrive immediately.
        let mut routes = self.routes.lock();
        let number = self.watch.feed(request, self.output.clone()).ok()?;
        let feed = Arc::new(Feed {
            upstream: self.clone(),
            number,
            state: Mutex::new(state),
        });
        routes.feeds.insert(number, Arc::downgrade(&feed));
        Some(feed)
    }

    /// Requests a progress response for all shared watches on this stream, to be delivered to `notifier`. The cluster
    /// does not respond while one of these watches is unsynced.
    pub(crate) fn ask_progress(&self, notifier: &Arc<Notifier>) {
        let mut routes = self.routes.lock();
        if routes.progress_waiters.len() >= MAX_PROGRESS_REQUESTS {
            routes.progress_waiters.pop_front();
        }
        routes.progress_waiters.push_back(Arc::downgrade(notifier));
        self.watch.request_progress();
    }

    fn route(&self, response: WatchResponse) {
        if response.watch_id != -1 {
            let feed = self.routes.lock().feeds.get(&response.watch_id).cloned();
            if let Some(feed) = feed.as_ref().and_then(Weak::upgrade) {
                feed.take(response);
            }
            return;
        }

        let waiter = self.routes.lock().progress_waiters.pop_front();
        let waiter = waiter.and_then(|notifier| notifier.upgrade());
        if let (Some(notifier), Some(header)) = (waiter, response.header) {
            notifier.push_progress(header);
        }
    }

    /// Ends all shared watches on this stream to the cluster, after the stream has failed.
    fn end(&self) {
        let feeds: Vec<_> = self.routes.lock().feeds.drain().collect();
        for feed in feeds.iter().filter_map(|(_, feed)| feed.upgrade()) {
            feed.end();
        }
    }
}

async fn route(upstream: Weak<Upstream>, mut responses: kv_client::Inbox) {
    while let Some(response) = responses.recv().await {
        let Some(upstream) = upstream.upgrade() else {
            return;
        };
        match response {
            Ok(response) => upstream.route(response),
            Err(_) => upstream.end(),
        }
    }
}

pub(crate) struct Feed {
    upstream: Arc<Upstream>,
    number: i64,
    /// The feed's recent events and its readers. The task that routes responses writes this state, and the client
    /// streams of all the feed's watchers read it.
    state: Mutex<State>,
}

struct State {
    recent: RecentEvents,
    /// The number of periodic progress notifications from the cluster, and the header of the last one.
    notices: (u64, ResponseHeader),
    has_ended: bool,
    readers: usize,
    /// The number of readers that have ever joined. It gives each reader its number.
    joined: u64,
    /// The readers whose last read found no events, by number. Each has the notifier of its stream, and its watch ID.
    waiting: BTreeMap<u64, (Arc<Notifier>, i64)>,
}

impl Feed {
    pub(crate) fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    pub(crate) fn upstream(&self) -> &Arc<Upstream> {
        &self.upstream
    }

    /// Adds a watcher that reads this shared watch from revision `next` on. Returns `None` if the shared watch has
    /// ended, or does not have the events from that revision on.
    pub(crate) fn join(
        self: &Arc<Feed>,
        next: i64,
        notifier: &Arc<Notifier>,
        watcher: i64,
    ) -> Option<Reader> {
        let mut state = self.state.lock();
        if state.has_ended || !state.recent.covers(next) {
            return None;
        }

        state.readers += 1;
        state.joined += 1;
        metrics::PROXY_WATCHERS.inc();
        notifier.wake(watcher);

        Some(Reader {
            feed: self.clone(),
            number: state.joined,
            notifier: notifier.clone(),
            watcher,
            noticed: state.notices.0,
        })
    }

    /// Handles a response from the cluster for this feed.
    pub(super) fn take(&self, response: WatchResponse) {
        if response.canceled {
            if response.compact_revision == 0 {
                // Discard the buffered events, because the clients may have lost their read permission. A watcher that
                // has not read them yet must then request them from the cluster.
                self.state.lock().recent.clear();
            }
            return self.end();
        }
        if response.created {
            return;
        }

        let mut state = self.state.lock();
        let readers = state.readers as u64;
        if response.events.is_empty() {
            state.notices = (state.notices.0 + 1, response.header.unwrap_or_default());
        } else {
            metrics::PROXY_EVENTS.inc_by(readers.saturating_sub(1));
            state.recent.push(response);
        }
        state.wake();
    }

    fn end(&self) {
        let mut state = self.state.lock();
        state.has_ended = true;
        state.wake();
    }
}

impl State {
    fn wake(&mut self) {
        for (notifier, watcher) in std::mem::take(&mut self.waiting).into_values() {
            notifier.wake(watcher);
        }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.upstream.routes.lock().feeds.remove(&self.number);
        self.upstream.watch.remove(self.number);
    }
}

/// The result of a watcher's attempt to read from a shared watch (feed).
pub(crate) enum ReadResult {
    Batch(Arc<Batch>),
    /// A periodic progress notification from the cluster.
    Notice(ResponseHeader),
    /// The shared watch has no new events yet. The watcher is notified when some arrive.
    Nothing,
    /// The shared watch has ended, or has already discarded the next events that the watcher needs.
    Gone,
}

/// One watcher's registration with a shared watch (feed).
pub(crate) struct Reader {
    feed: Arc<Feed>,
    number: u64,
    notifier: Arc<Notifier>,
    watcher: i64,
    /// How many periodic progress notifications the feed had received when this reader last saw one.
    noticed: u64,
}

impl Reader {
    pub(crate) fn feed(&self) -> &Feed {
        &self.feed
    }

    /// Returns the next events or progress notification of the shared watch, for a watcher whose next revision is
    /// `next`.
    pub(crate) fn read(&mut self, next: i64) -> ReadResult {
        let mut state = self.feed.state.lock();
        if !state.recent.covers(next) {
            return ReadResult::Gone;
        }
        if let Some(batch) = state.recent.read(next) {
            return ReadResult::Batch(batch);
        }
        if state.has_ended {
            return ReadResult::Gone;
        }

        let (number, header) = state.notices;
        if std::mem::replace(&mut self.noticed, number) != number {
            return ReadResult::Notice(header);
        }

        state
            .waiting
            .insert(self.number, (self.notifier.clone(), self.watcher));
        if state.waiting.len() == state.readers {
            state.recent.shrink();
        }
        ReadResult::Nothing
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut state = self.feed.state.lock();
        state.readers -= 1;
        state.waiting.remove(&self.number);
        metrics::PROXY_WATCHERS.dec();
    }
}
