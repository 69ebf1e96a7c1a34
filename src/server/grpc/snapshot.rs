//! The method Snapshot of the Maintenance service.

use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::digest;
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, stream};
use http::HeaderMap;
use kv_api::encoded::Encoded;
use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use kv_base::release::CLUSTER_VERSION;
use kv_base::tables::View;
use kv_base::{metrics, text};
use kv_etcd_files::export::{Database, has_v2_data};
use kv_net::rpc::{head, message};
use kv_runtime::blocking::blocking;
use kv_runtime::task::{Task, spawn};
use kv_state::machine::snapshot::Export;
use kv_state::mvcc::record::Record;
use parking_lot::Mutex;
use tracing::{info, warn};

use super::Result;
use crate::call::Call;

/// Bytes of snapshot data in one response message.
const CHUNK_BYTES: usize = 32 << 10;
/// Bytes of the memory budget that are reserved for buffers while a snapshot is sent to a client.
const BUFFER_BYTES: usize = 4 << 20;
/// Bytes of the memory budget that are reserved for each lease in a snapshot, in addition to `BUFFER_BYTES`.
const LEASE_BYTES: usize = 32;
/// How often a running snapshot is checked for delaying a compaction.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Waits until the memory for sending a snapshot is reserved.
pub(crate) async fn reserve(call: &mut Call) -> Result<()> {
    let leases = call.member.node.query_local(|machine| machine.lessor.len());
    Ok(call
        .memory
        .wait(BUFFER_BYTES + leases * LEASE_BYTES)
        .await?)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Kv,
    /// etcd's format with the storage version, as etcd 3.7 sends it. etcd 3.6 does not start on it.
    CurrentEtcd,
    /// etcd's format without a storage version, on which etcd 3.5 to 3.7 start.
    AnyEtcd,
}

impl Format {
    /// Returns the format that a client asks for. Otherwise, `--snapshot-format` and the client's version decide.
    pub(crate) fn of(call: &Call, headers: &HeaderMap) -> Format {
        let is_current = headers
            .get(head::API_VERSION)
            .is_some_and(|version| version == CLUSTER_VERSION);
        match headers.get(head::SNAPSHOT_FORMAT) {
            Some(format) if format == "kv" => Format::Kv,
            None if !call.member.config.snapshots_for_etcd => Format::Kv,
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
    let node = &call.member.node;
    let (export, version) = node.query_local(|machine| {
        // Check the root role again on the exported data: entries may have been applied since the first check.
        machine.auth.check_root(&call.who)?;
        let mut export = Export::begin(machine);
        if format != Format::Kv {
            if has_v2_data(machine) {
                warn!("a snapshot in etcd's format lacks the keys and users of the v2 API; save them with `kv snapshot save`");
            }
            let (node, compacted) = (node.clone(), machine.store.compacted());
            let survives = move |record: &Record| {
                record.at.main > compacted
                    || node.query_local(|machine| machine.store.survives_compaction(record, compacted))
            };
            let mut database = Database::new(machine, None, survives);
            if format == Format::CurrentEtcd {
                database.set_storage_version(&machine.storage_version());
            }
            export = export.with_format(database);
        }
        Ok::<_, ApiError>((export, machine.storage_version()))
    })?;
    call.memory.set(export.held());
    let export = Arc::new(Mutex::new(export));
    while !read(&call, &export, Export::measure).await? {}
    let remaining = export.lock().total().unwrap_or(0);
    info!(
        "total-bytes" = remaining,
        "sending database snapshot to client"
    );
    let (node, size) = (call.member.node.clone(), call.member.node.tables().live());
    let timer = give_up_slow(export.clone(), move || node.has_urgent_compaction(size));
    let sender = Sender {
        call,
        _timer: spawn("snapshot timer", timer),
        export,
        gathered: BytesMut::new(),
        drained: false,
        remaining,
        digest: digest::Context::new(&digest::SHA256),
        version,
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

/// Runs a step of `export` on a blocking thread.
async fn read<T: Send + 'static>(
    call: &Call,
    export: &Arc<Mutex<Export>>,
    step: fn(&mut Export, &dyn View) -> Result<T, Error>,
) -> Result<T, Error> {
    let (tables, export) = (call.member.node.tables().clone(), export.clone());
    let read = move || step(&mut export.lock(), &*tables);
    call.member.scans.run(call.account(), read).await
}

/// Ends `export` once a compaction `is_urgent`. An open export prevents compaction from deleting records.
async fn give_up_slow(export: Arc<Mutex<Export>>, is_urgent: impl Fn() -> bool) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if is_urgent() {
            break;
        }
    }
    warn!(
        "canceling a slow snapshot for a client: it delays a compaction, and the database is near its quota"
    );
    // A step that waits for the disk may hold the lock.
    blocking(move || export.lock().give_up()).await;
}

struct Sender {
    call: Call,
    /// Shared with the timer, and with the blocking threads that read the export.
    export: Arc<Mutex<Export>>,
    _timer: Task,
    gathered: BytesMut,
    /// True once all data of the snapshot has been read from the export.
    drained: bool,
    remaining: u64,
    digest: digest::Context,
    version: String,
    start: Instant,
    done: bool,
}

impl Sender {
    async fn next(&mut self) -> Result<Encoded> {
        while self.gathered.len() < CHUNK_BYTES && !self.drained {
            match read(&self.call, &self.export, Export::next).await? {
                Some(bytes) => self.gathered.extend_from_slice(&bytes),
                None => self.drained = true,
            }
        }
        let blob = if self.gathered.is_empty() {
            self.finish()
        } else {
            let length = self.gathered.len().min(CHUNK_BYTES);
            let blob = self.gathered.split_to(length);
            self.digest.update(&blob);
            self.remaining -= length as u64;
            blob.freeze()
        };
        message::write(&SnapshotResponse {
            header: self.call.member.optional_header(),
            remaining_bytes: self.remaining,
            blob: blob.into(),
            version: self.version.clone(),
        })
    }

    /// Returns the last message of the snapshot: the digest of all earlier messages.
    fn finish(&mut self) -> Bytes {
        self.done = true;
        let took = self.start.elapsed();
        metrics::BACKEND_SNAPSHOT.observe(took.as_secs_f64());
        info!(took = %text::format_duration(took), "successfully sent database snapshot to client");
        Bytes::copy_from_slice(self.digest.clone().finish().as_ref())
    }
}

#[cfg(test)]
mod tests {
    use kv_base::tables::Memory;
    use kv_state::machine::Machine;
    use tonic::Status;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_urgent_compaction_cancels_a_snapshot_at_the_next_check() {
        let tables = Memory::new();
        let machine = Machine::restore(&tables, &Default::default()).expect("no tables");
        let mut export = Export::begin(&machine);
        while !export.measure(&tables).expect("readable") {}
        assert!(export.next(&tables).expect("its header").is_some());
        let export = Arc::new(Mutex::new(export));
        give_up_slow(export.clone(), || true).await;
        let status = Status::from(
            export
                .lock()
                .next(&tables)
                .expect_err("the export was cancelled"),
        );
        assert_eq!(status.code(), tonic::Code::DeadlineExceeded, "{status}");
    }
}
