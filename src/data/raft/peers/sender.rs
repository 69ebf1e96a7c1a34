//! Sends a snapshot to a follower that needs entries which the log no longer has.
//!
//! The leader streams its tables as of the start of the transfer. Several chunks are in flight, so the distance does
//! not limit the rate. Heartbeats and entries have their own connections.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_api::kvpb::SnapshotPart;
use kv_metrics as metrics;
use kv_overload::BUDGET;
use kv_runtime::blocking::blocking;
use kv_state::machine::snapshot::Export;
use kv_text as text;
use tracing::{info, warn};

use super::link::{Answer, Ask, Link, LinkError};
use crate::apply::State;
use crate::apply::snapshot::ActiveTransfer;
use crate::log::entry;
use crate::log::entry::{SnapshotMeta, Vote};
use crate::log::retention::Retention;

/// The most bytes that wait for their response. That gives 330 MB/s at a round trip of 50 ms.
const BYTES_IN_FLIGHT: usize = 16 << 20;

/// How long a leader waits after the member has reported a full disk, so that the next attempt does not fill it at once.
const DISK_FULL_PAUSE: Duration = Duration::from_secs(10);

/// The size of a snapshot chunk in bytes. It is limited because the consensus thread copies and checksums each chunk.
const CHUNK_BYTES: usize = 2 << 20;

/// The timeout for each snapshot chunk except the last. A stuck transfer must end, because it pauses compaction. A
/// chunk takes 16 s at 1 Mbit/s.
pub(crate) const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout for the last chunk, which gets its response only after the whole snapshot is installed.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// The leader's side of a transfer.
pub(crate) struct Sender {
    state: Arc<State>,
    retention: Arc<Retention>,
    vote: Vote,
    to: u64,
    /// The snapshot must cover at least this log index.
    from: u64,
    /// True if the follower has reported a full disk.
    is_full: bool,
}

impl Sender {
    pub(crate) fn new(
        state: &Arc<State>,
        retention: &Arc<Retention>,
        vote: Vote,
        meta: &SnapshotMeta,
        to: u64,
    ) -> Sender {
        Sender {
            state: state.clone(),
            retention: retention.clone(),
            vote,
            to,
            from: meta.last_log_id.map_or(0, |id| id.index()),
            is_full: false,
        }
    }

    /// Sends the snapshot, and returns the follower's vote. If that vote is higher than the leader's, nothing was
    /// installed.
    pub(crate) async fn send(mut self, link: &Link) -> Result<Vote, LinkError> {
        let to = format!("{:x}", self.to);
        let start = Instant::now();
        info!(to, "sending merged snapshot");

        let in_flight =
            ActiveTransfer::new(metrics::SNAPSHOT_SEND_INFLIGHTS.with_label_values(&[&to]));
        let sent = self.transfer(link).await;
        drop(in_flight);

        let took = start.elapsed();
        match &sent {
            Ok((_, bytes)) => {
                metrics::SNAPSHOT_SEND_SUCCESS
                    .with_label_values(&[&to])
                    .inc();
                metrics::SNAPSHOT_SEND_DURATION
                    .with_label_values(&[&to])
                    .observe(took.as_secs_f64());
                info!(to, bytes, took = %text::format_duration(took), "sent database snapshot");
            }
            Err(error) => {
                metrics::SNAPSHOT_SEND_FAILURES
                    .with_label_values(&[&to])
                    .inc();
                warn!(to, error = %error, "failed to send database snapshot");
            }
        }

        if self.is_full {
            tokio::time::sleep(DISK_FULL_PAUSE).await;
        }
        sent.map(|(vote, _)| vote)
    }

    async fn transfer(&mut self, link: &Link) -> Result<(Vote, u64), LinkError> {
        self.retention.keep_for(self.to);
        let to = self.to;
        let failed = |reason: String| LinkError::after(to, reason);

        let state = self.state.clone();
        let mut export = blocking(move || Export::begin(&state.machine.read())).await;
        let applied = export.header().applied.map_or(0, |applied| applied.index);
        assert!(applied >= self.from, "the applied index never decreases");

        let mut offset = 0;
        let mut piece = Some(Bytes::new());
        let window = BYTES_IN_FLIGHT.min(BUDGET.limit() / 32) as u64;
        // The offset and the response of each chunk in flight.
        let mut unanswered = VecDeque::new();
        loop {
            if piece.as_ref().is_some_and(Bytes::is_empty) {
                let state = self.state.clone();
                let next;
                (export, next) = blocking(move || {
                    let next = export.next(&*state.tables);
                    (export, next)
                })
                .await;
                piece = next.map_err(|fault| failed(fault.to_string()))?;
            }

            let data = piece
                .as_mut()
                .map(|piece| piece.split_to(piece.len().min(CHUNK_BYTES)));
            let part = SnapshotPart {
                vote: Some(entry::vote_record(&self.vote)),
                offset,
                last: data.is_none(),
                data: data.unwrap_or_default(),
            };
            let start = offset;
            let last = part.last;
            offset += part.data.len() as u64;
            unanswered.push_back((start, link.ask(Ask::Snapshot(part))));

            while let Some((_, answer)) =
                unanswered.pop_front_if(|(start, _)| last || offset - *start >= window)
            {
                let installs = last && unanswered.is_empty();
                let limit = if installs {
                    INSTALL_TIMEOUT
                } else {
                    CHUNK_TIMEOUT
                };
                let answer = tokio::time::timeout(limit, answer).await;
                let vote = match answer.map_err(|_| failed("request timed out".into()))?? {
                    Answer::Snapshot(vote) => entry::vote_from(&vote),
                    Answer::Refusal(refusal) => {
                        self.is_full = refusal.full;
                        return Err(failed(refusal.reason));
                    }
                    _ => return Err(failed("unexpected response".into())),
                };

                if installs || vote > self.vote {
                    return Ok((vote, offset));
                }
            }
        }
    }
}
