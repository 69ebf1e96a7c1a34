//! The method Snapshot of the Maintenance service.

use std::time::Instant;

use aws_lc_rs::digest;
use bytes::{Buf, Bytes};
use futures_util::{Stream, stream};
use http::HeaderMap;
use kv_api::encoded::Encoded;
use kv_api::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use kv_api::release::CLUSTER_VERSION;
use kv_metrics as metrics;
use kv_net::rpc::{head, message};
use kv_text as text;
use tracing::info;

use super::Result;
use crate::call::Call;
pub(crate) use crate::member::export::Format;
use crate::member::export::{READ_AHEAD_BYTES, Snapshot};

/// Bytes of snapshot data in one response message.
const CHUNK_BYTES: usize = 32 << 10;
/// Bytes of the memory budget that are reserved for buffers while a snapshot is sent to a client.
const BUFFER_BYTES: usize = (4 << 20) + READ_AHEAD_BYTES;
/// Bytes of the memory budget that are reserved for each lease in a snapshot, in addition to `BUFFER_BYTES`.
const LEASE_BYTES: usize = 32;

/// Waits until the memory for sending a snapshot is reserved.
pub(crate) async fn reserve(call: &mut Call) -> Result<()> {
    let bytes = BUFFER_BYTES + call.member.node.machine().lessor.len() * LEASE_BYTES;
    Ok(call.memory.wait(bytes).await?)
}

impl Format {
    /// Returns the format that a client asks for. Otherwise, `--snapshot-format` and the client's version decide.
    pub(crate) fn of(call: &Call, headers: &HeaderMap) -> Format {
        let is_current = headers
            .get(head::API_VERSION)
            .is_some_and(|version| version == CLUSTER_VERSION);
        match headers.get(head::SNAPSHOT_FORMAT) {
            Some(format) if format == "kv" => Format::Kv,
            None if call.member.config.snapshot_format == "kv" => Format::Kv,
            None if is_current => Format::CurrentEtcd,
            _ => Format::AnyEtcd,
        }
    }
}

pub(crate) async fn snapshot(
    mut call: Call,
    _: SnapshotRequest,
    format: Format,
) -> Result<impl Stream<Item = Result<Encoded>>> {
    let admin = &call.member.admin;
    let (snapshot, remaining) = admin.snapshot(&call.who, format, &mut call.memory).await?;
    info!(
        "total-bytes" = remaining,
        "sending database snapshot to client"
    );

    let sender = Sender {
        call,
        snapshot,
        unsent: Some(Bytes::new()),
        remaining,
        digest: digest::Context::new(&digest::SHA256),
        start: Instant::now(),
        done: false,
    };
    Ok(stream::unfold(Some(sender), |sender| async move {
        let mut sender = sender?;
        let message = sender.next().await;
        let next = (message.is_ok() && !sender.done).then_some(sender);
        Some((message, next))
    }))
}

struct Sender {
    call: Call,
    snapshot: Snapshot,
    /// The bytes that are read, and not sent yet. `None` after the last ones.
    unsent: Option<Bytes>,
    remaining: u64,
    digest: digest::Context,
    start: Instant,
    done: bool,
}

impl Sender {
    async fn next(&mut self) -> Result<Encoded> {
        let mut blob = Vec::with_capacity(CHUNK_BYTES);
        while let Some(unsent) = &mut self.unsent
            && blob.len() < CHUNK_BYTES
        {
            let length = unsent.len().min(CHUNK_BYTES - blob.len());
            blob.extend_from_slice(&unsent[..length]);
            unsent.advance(length);
            if unsent.is_empty() {
                self.unsent = self.snapshot.read().await?;
            }
        }

        self.digest.update(&blob);
        self.remaining -= blob.len() as u64;
        if blob.is_empty() {
            blob = self.finish();
        }

        message::write(&SnapshotResponse {
            header: self.call.member.optional_header(),
            remaining_bytes: self.remaining,
            blob,
            version: self.snapshot.version.clone(),
        })
    }

    /// Returns the last message of the snapshot: the digest of all earlier messages.
    fn finish(&mut self) -> Vec<u8> {
        self.done = true;
        let took = self.start.elapsed();
        metrics::BACKEND_SNAPSHOT.observe(took.as_secs_f64());
        info!(took = %text::format_duration(took), "successfully sent database snapshot to client");
        self.digest.clone().finish().as_ref().to_vec()
    }
}
