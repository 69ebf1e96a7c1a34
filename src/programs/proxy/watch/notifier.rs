//! Notifies one client's stream which of its watchers have something to read.
//!
//! A watcher is queued only once, however many events it has. So the queue does not grow while a client does not read.

use std::collections::VecDeque;

use kv_api::etcdserverpb::ResponseHeader;
use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct Notifier {
    /// The notifications that the client's stream has not handled yet. Shared watches (feeds) add them.
    pending: Mutex<Pending>,
    notify: Notify,
}

#[derive(Default)]
struct Pending {
    watchers: VecDeque<i64>,
    /// The headers of the queued progress responses. All events up to their revisions are already in the shared watches
    /// (feeds).
    progress: VecDeque<ResponseHeader>,
}

/// Why a client's watch stream is woken.
pub(crate) enum Reason {
    Watcher(i64),
    Progress(ResponseHeader),
}

impl Notifier {
    /// Notifies the client's stream that a watcher has something to read. A shared watch calls this at most once after
    /// each read that found nothing.
    pub(crate) fn wake(&self, watcher: i64) {
        self.pending.lock().watchers.push_back(watcher);
        self.notify.notify_one();
    }

    /// Queues the response to a progress request.
    pub(crate) fn push_progress(&self, header: ResponseHeader) {
        self.pending.lock().progress.push_back(header);
        self.notify.notify_one();
    }

    /// Returns the next notification. Progress comes first, because events that arrived later must not overtake it.
    pub(crate) fn next(&self) -> Option<Reason> {
        let mut pending = self.pending.lock();
        let progress = pending.progress.pop_front().map(Reason::Progress);
        progress.or_else(|| pending.watchers.pop_front().map(Reason::Watcher))
    }

    pub(crate) async fn notified(&self) {
        self.notify.notified().await;
    }
}
