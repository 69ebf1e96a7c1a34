//! Watches that deliver every event once and in order, even across reconnects.
//!
//! This file has the handles for callers. `watch/session.rs` has the task that runs the stream.

mod inbox;
mod session;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use kv_api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use kv_runtime::task;
use tokio::sync::mpsc;

pub use self::inbox::{Inbox, Output};
use self::session::{Control, Session};
use crate::{Client, Error, Result};

/// Maximum number and total size of a watcher's unread responses. At either limit, the shared stream waits until the
/// watcher is read.
pub const MAX_UNREAD_RESPONSES: usize = 1024;
pub const MAX_UNREAD_BYTES: u32 = 16 << 20;

/// One watch stream. It lives as long as this value or a watcher on it.
///
/// Watchers on one stream share its flow control: a watcher that is not read eventually blocks the others.
#[derive(Clone)]
pub struct Watch {
    control: mpsc::UnboundedSender<Control>,
    watchers: Arc<AtomicI64>,
}

impl Watch {
    pub(super) fn open(client: &Client, reconnects: bool) -> Watch {
        // The command channel is unbounded, because a watcher sends its removal from `drop`, which cannot wait.
        let (control, requests) = mpsc::unbounded_channel();
        // The stream's task ends when the `Watch` and all its watchers are dropped, or on an error that a retry cannot
        // fix.
        task::detach(
            "client watch stream",
            Session::new(client.clone()).run(requests, reconnects),
        );
        Watch {
            control,
            watchers: Arc::default(),
        }
    }

    /// Starts a watcher and waits until the server has created it, so that no later event is missed.
    ///
    /// If the server rejects the watch, this still returns `Ok`. The rejection is the watcher's only response.
    pub async fn create(&self, request: WatchCreateRequest) -> Result<Watcher> {
        let mut watcher = self.start(request)?;
        watcher.created().await?;
        Ok(watcher)
    }

    /// Starts a watcher without waiting for the server.
    pub fn start(&self, request: WatchCreateRequest) -> Result<Watcher> {
        let (output, responses) = Output::new(MAX_UNREAD_RESPONSES, MAX_UNREAD_BYTES);
        let name = self.feed(request, output)?;
        Ok(Watcher {
            name,
            responses,
            held: None,
            control: self.control.clone(),
        })
    }

    /// Starts a watcher that sends its responses to `output`, which other watchers may share. Returns the watcher's ID.
    /// The watcher runs until it is removed or the stream ends.
    pub fn feed(&self, request: WatchCreateRequest, output: Output) -> Result<i64> {
        let name = self.watchers.fetch_add(1, Ordering::Relaxed);
        let create = Control::Create {
            name,
            request,
            output,
        };
        self.control.send(create).map_err(|_| Error::Canceled)?;
        Ok(name)
    }

    /// Cancels a watcher that [`Watch::feed`] started. Responses that are already queued may still arrive.
    pub fn remove(&self, watcher: i64) {
        let _ = self.control.send(Control::Remove(watcher));
    }

    /// Requests a progress notification. Every watcher receives it once all watchers are synced.
    pub fn request_progress(&self) {
        // If the stream has ended, its watchers have already received the error.
        let _ = self.control.send(Control::Progress);
    }
}

/// A watcher of one key range. Dropping it cancels the watch.
pub struct Watcher {
    name: i64,
    responses: Inbox,
    /// A response that arrived while waiting for the server to create the watcher. `next` returns it before the queued
    /// responses.
    held: Option<Result<WatchResponse>>,
    control: mpsc::UnboundedSender<Control>,
}

impl Watcher {
    /// Waits for the next response with events, progress or the end of the watch.
    ///
    /// A `canceled` response or an error is the last item.
    pub async fn next(&mut self) -> Option<Result<WatchResponse>> {
        loop {
            let response = match self.held.take() {
                Some(held) => Some(held),
                None => self.responses.recv().await,
            };
            match response {
                Some(Ok(response)) if response.created && !response.canceled => {}
                other => return other,
            }
        }
    }

    /// Waits until the server has created or rejected the watch.
    async fn created(&mut self) -> Result<()> {
        match self.responses.recv().await {
            Some(Ok(response)) if response.created && !response.canceled => Ok(()),
            Some(other) => {
                self.held = Some(other);
                Ok(())
            }
            None => Err(Error::Canceled),
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let _ = self.control.send(Control::Remove(self.name));
    }
}
