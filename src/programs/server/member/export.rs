//! Reads a snapshot for a client, in kv's or etcd's format.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_api::error::{ApiError, Error};
use kv_etcd_files::export::{Database, has_v2_data};
use kv_interfaces::tables::View;
use kv_overload::{Account, Charge, Workers};
use kv_runtime::blocking::blocking;
use kv_runtime::task::{Task, spawn};
use kv_state::auth::Who;
use kv_state::machine::snapshot::Export;
use kv_state::mvcc::record::Record;
use kv_storage::tables::Tables;
use parking_lot::Mutex;
use tracing::warn;

use super::Admin;

/// How often a running snapshot is checked for delaying a compaction.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The memory of the step that is read ahead: a mebibyte, and the record that exceeds it.
pub(crate) const READ_AHEAD_BYTES: usize = 2 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Kv,
    /// etcd's format with the storage version, as etcd 3.7 sends it. etcd 3.6 does not start on it.
    CurrentEtcd,
    /// etcd's format without a storage version, on which etcd 3.5 to 3.7 start.
    AnyEtcd,
}

/// A snapshot that a client reads.
pub(crate) struct Snapshot {
    steps: Steps,
    /// Reads the next bytes while the last ones are hashed and sent.
    next: Task<Result<Option<Bytes>, Error>>,
    _timer: Task,
    pub(crate) version: String,
}

impl Snapshot {
    /// Returns the next bytes, or `None` at the end. Must not be called after that, or after an error.
    pub(crate) async fn read(&mut self) -> Result<Option<Bytes>, Error> {
        let read = (&mut self.next).await.or(Err(ApiError::Stopped))??;
        if read.is_some() {
            self.next = self.steps.read_ahead();
        }
        Ok(read)
    }
}

/// Runs the steps of an export on blocking threads, in the turns of its client.
#[derive(Clone)]
struct Steps {
    /// Shared with the timer.
    export: Arc<Mutex<Export>>,
    tables: Arc<Tables>,
    scans: Workers,
    client: Arc<Account>,
}

impl Steps {
    async fn run<T: Send + 'static>(self, step: fn(&mut Export, &dyn View) -> T) -> T {
        let read = move || step(&mut self.export.lock(), &*self.tables);
        self.scans.run(&self.client, read).await
    }

    fn read_ahead(&self) -> Task<Result<Option<Bytes>, Error>> {
        spawn("snapshot reader", self.clone().run(Export::next))
    }
}

impl Admin {
    /// Begins a snapshot, which is charged to `memory`. Also returns its size in bytes.
    pub(crate) async fn snapshot(
        &self,
        who: &Who,
        format: Format,
        memory: &mut Charge,
    ) -> Result<(Snapshot, u64), Error> {
        let node = &self.node;
        let (export, version) = node.query_local(|machine| {
            // Check the root role again on the exported data: entries may have been applied since the first check.
            machine.auth.check_root(who)?;

            let mut export = Export::begin(machine).with_history_bytes(node.tables().history_bytes());
            if format != Format::Kv {
                if has_v2_data(machine) {
                    warn!("a snapshot in etcd's format lacks the keys and users of the v2 API; save them with `kv snapshot save FILE --endpoints=THIS_MEMBER`");
                }

                let node = node.clone();
                let compacted = machine.store.compacted();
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
        memory.set(export.held() + READ_AHEAD_BYTES);

        let export = Arc::new(Mutex::new(export));
        let steps = Steps {
            export: export.clone(),
            tables: node.tables().clone(),
            scans: self.scans.clone(),
            client: memory.account().clone(),
        };
        while !steps.clone().run(Export::measure).await? {}
        let bytes = export.lock().total().unwrap_or(0);

        let node = node.clone();
        let size = node.tables().live();
        let timer = give_up_slow(export, move || node.has_urgent_compaction(size));
        let snapshot = Snapshot {
            next: steps.read_ahead(),
            steps,
            _timer: spawn("snapshot timer", timer),
            version,
        };
        Ok((snapshot, bytes))
    }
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

#[cfg(test)]
mod tests {
    use kv_interfaces::tables::Memory;
    use kv_state::machine::Machine;
    use tonic::Status;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_urgent_compaction_cancels_a_snapshot_at_the_next_check() {
        let tables = Memory::default();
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
