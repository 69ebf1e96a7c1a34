//! The sender's side of one connection to another member. It numbers the requests, and matches their responses.
//!
//! A connection is **silent** if requests are pending, and nothing has come back for some time. The time that a response
//! takes says nothing about that. So a quiet connection gets a probe, which the receiver answers at once. If the probe has
//! to wait behind a long frame, the receiver sends receipts. A slow disk or a thin link thus never causes silence.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use kv_api::kvpb::{PeerRequest, PeerResponse};
use kv_metrics as metrics;
use prometheus::IntCounter;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::Instant;

use super::link::{Ask, Waiter};
use super::wire::{Frames, Wire, write_frame};

/// Queued requests are combined into one socket write until the write has this many bytes. Combining them saves system
/// calls.
const WRITE_BYTES: usize = 256 << 10;

pub(super) struct Connection {
    frames: Frames<ReadHalf<Box<dyn Wire>>>,
    write: WriteHalf<Box<dyn Wire>>,
    /// The bytes that are not written yet.
    out: BytesMut,
    is_flushed: bool,
    sent_bytes: IntCounter,

    /// The number of the last request.
    number: u64,
    /// The number of the last request with forwarded writes or a change of members, or 0.
    last_write: u64,
    /// The requests without a response, by number. A probe has no waiter.
    pending: BTreeMap<u64, Option<Waiter>>,
    /// When the last frame arrived, or else when the wait for one began.
    quiet_since: Instant,
    /// When the first probe since then was sent.
    probed: Option<Instant>,
}

/// What [`Connection::step`] has done.
#[derive(PartialEq, Eq)]
pub(super) enum Step {
    Received,
    Flushed,
}

impl Connection {
    pub(super) fn new(wire: Box<dyn Wire>, to: u64) -> Connection {
        let (read, write) = tokio::io::split(wire);
        Connection {
            frames: Frames::new(read).counted(to),
            write,
            out: BytesMut::new(),
            is_flushed: true,
            sent_bytes: metrics::PEER_SENT_BYTES.with_label_values(&[&format!("{to:x}")]),
            number: 0,
            last_write: 0,
            pending: BTreeMap::new(),
            quiet_since: Instant::now(),
            probed: None,
        }
    }

    pub(super) fn is_unused(&self) -> bool {
        self.number == 0
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.is_flushed
    }

    /// Returns true if another request fits into the next write.
    pub(super) fn has_room(&self) -> bool {
        self.out.len() < WRITE_BYTES
    }

    /// Adds a request to the next write. Without a waiter, it counts as a probe.
    pub(super) fn push(&mut self, request: &PeerRequest, waiter: Option<Waiter>) {
        if self.pending.is_empty() {
            self.quiet_since = Instant::now();
        }
        if waiter.is_none() {
            self.probed.get_or_insert_with(Instant::now);
        }
        self.number += 1;
        self.pending.insert(self.number, waiter);
        if let Some(Ask::Forward(_) | Ask::Change(_)) = request.ask {
            self.last_write = self.number;
        }

        let before = self.out.len();
        write_frame(&mut self.out, self.number, request);
        self.sent_bytes.inc_by((self.out.len() - before) as u64);
        self.is_flushed = false;
    }

    /// Writes and reads, until a frame has arrived or all requests are written. Cancel safe.
    pub(super) async fn step(&mut self) -> io::Result<Step> {
        let flush = async {
            self.write.write_all_buf(&mut self.out).await?;
            // A TLS stream may buffer data.
            self.write.flush().await
        };
        let frame = tokio::select! {
            biased;
            frame = self.frames.next::<PeerResponse>() => frame?,
            flushed = flush, if !self.is_flushed => {
                self.is_flushed = true;
                return flushed.map(|()| Step::Flushed);
            }
        };
        let (number, response) = frame.ok_or(io::ErrorKind::ConnectionReset)?;

        self.quiet_since = Instant::now();
        self.probed = None;
        if let Some(Some(waiter)) = self.pending.remove(&number)
            && let Some(answer) = response.answer
        {
            waiter.send(Ok(answer)).ok();
        }
        Ok(Step::Received)
    }

    /// Returns once a frame has arrived. Cancel safe.
    pub(super) async fn received(&mut self) -> io::Result<()> {
        while self.step().await? != Step::Received {}
        Ok(())
    }

    /// Returns when a probe is due, or, if one was sent, when the connection counts as silent. That is `limit` after it
    /// became quiet. `None` if no request is pending.
    pub(super) fn deadline(&self, limit: Duration) -> Option<Instant> {
        let deadline = match self.probed {
            None => self.quiet_since + limit / 4,
            // A probe is late if this process was paused. It still gets its time.
            Some(probed) => (self.quiet_since + limit).max(probed + limit / 2),
        };
        (!self.pending.is_empty()).then_some(deadline)
    }

    pub(super) fn is_probed(&self) -> bool {
        self.probed.is_some()
    }

    pub(super) fn quiet_since(&self) -> Instant {
        self.quiet_since
    }

    /// Returns true if forwarded writes or a change of members may still be on their way.
    pub(super) fn has_writes(&self) -> bool {
        self.pending.contains_key(&self.last_write)
    }

    /// Removes the waiters of the pending requests. Their responses will be ignored.
    pub(super) fn take_waiters(&mut self) -> impl Iterator<Item = Waiter> {
        self.pending.values_mut().filter_map(Option::take)
    }
}
