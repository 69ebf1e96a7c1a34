//! Maintenance: status, alarms, hashes, snapshot, defragment, move leader, downgrade.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::Instant;

use aws_lc_rs::digest;
use bytes::Bytes;
use bytes::BytesMut;
use futures_util::stream;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_stream::Stream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tracing::info;

use super::super::caller;
use super::super::member::MOST_HASHES;
use super::super::member::Member;
use super::super::version;
use super::kv::expect_reply;
use crate::auth::Caller;
use crate::error::ApiError;
use crate::error::Error;
use crate::error::Unlisted;
use crate::machine::Command;
use crate::machine::Machine;
use crate::machine::Reply;
use crate::machine::snapshot::Export;
use crate::net::memory::Charge;
use crate::proto::etcdserverpb::AlarmRequest;
use crate::proto::etcdserverpb::AlarmResponse;
use crate::proto::etcdserverpb::AlarmType;
use crate::proto::etcdserverpb::DefragmentRequest;
use crate::proto::etcdserverpb::DefragmentResponse;
use crate::proto::etcdserverpb::DowngradeRequest;
use crate::proto::etcdserverpb::DowngradeResponse;
use crate::proto::etcdserverpb::HashKvRequest;
use crate::proto::etcdserverpb::HashKvResponse;
use crate::proto::etcdserverpb::HashRequest;
use crate::proto::etcdserverpb::HashResponse;
use crate::proto::etcdserverpb::MoveLeaderRequest;
use crate::proto::etcdserverpb::MoveLeaderResponse;
use crate::proto::etcdserverpb::SnapshotRequest;
use crate::proto::etcdserverpb::SnapshotResponse;
use crate::proto::etcdserverpb::StatusRequest;
use crate::proto::etcdserverpb::StatusResponse;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::downgrade_request::DowngradeAction;
use crate::proto::etcdserverpb::maintenance_server::Maintenance;
use crate::proto::kvpb::DowngradeInfoSetRequest;
use crate::storage;
use crate::storage::Budget;
use crate::storage::Table;
use crate::storage::View;
use crate::storage::free_space;
use crate::util::metrics;
use crate::util::release::VERSION;
use crate::util::task::spawn;
use crate::util::text;
use crate::util::turns::blocking;

/// Bytes of one message of a snapshot.
const SNAPSHOT_CHUNK: usize = 32 << 10;
/// How long a client may take nothing of a snapshot, and how often that is looked at meanwhile.
const SNAPSHOT_PATIENCE: Duration = Duration::from_secs(600);
const SNAPSHOT_LOOKS: u32 = 10;
/// What is hashed in one go.
const HASH_PAGE: Budget = Budget {
    pairs: 1024,
    bytes: 1 << 20,
};

pub struct Service {
    member: Arc<Member>,
    /// Permits to compute a hash. Other members have their own: [`Member::peer_hashes`].
    hashes: Semaphore,
}

impl Service {
    pub fn new(member: Arc<Member>) -> Service {
        Service {
            member,
            hashes: Semaphore::new(MOST_HASHES),
        }
    }

    async fn status(&self) -> Result<StatusResponse, Error> {
        let node = &self.member.node;
        let status = node.status();
        let (db_size, live) = self.member.sizes().await?;
        let mut response = {
            let machine = node.machine();
            let alarms = node.alarms();
            machine.status(status.id, status.leader, &alarms)
        };
        response
            .errors
            .extend(node.tables().damage().map(String::from));
        if node.is_disk_low() {
            response.errors.push(free_space::WARNING.into());
        }
        Ok(StatusResponse {
            version: VERSION.to_string(),
            db_size: db_size as i64,
            db_size_in_use: live as i64,
            raft_index: status.committed.max(response.raft_applied_index),
            raft_term: status.term,
            ..response
        })
    }

    async fn defragment(&self) -> Result<(), Error> {
        let node = &self.member.node;
        let dir = self.member.config.data_dir.display().to_string();
        let (before, in_use) = self.member.sizes().await?;
        info!(
            path = dir,
            "current-db-size-bytes" = before,
            "current-db-size-in-use-bytes" = in_use,
            "defragmenting"
        );
        let start = Instant::now();
        let tables = node.tables().clone();
        blocking(move || tables.compact()).await?;
        node.measure_size().await?;
        self.member.allocated.store(0, Ordering::Relaxed);
        let (after, in_use) = self.member.sizes().await?;
        info!(
            path = dir,
            "current-db-size-bytes-diff" = after as i64 - before as i64,
            "current-db-size-bytes" = after,
            "current-db-size-in-use-bytes" = in_use,
            took = %text::format_duration(start.elapsed()),
            "finished defragmenting directory"
        );
        Ok(())
    }

    /// A hash over all tables but the one that differs with every applied entry.
    async fn hash(&self) -> Result<u32, Error> {
        const TABLES: [(Table, &[u8]); 7] = [
            (Table::Alarms, b"alarm"),
            (Table::Users, b"authUsers"),
            (Table::Roles, b"authRoles"),
            (Table::Revisions, b"key"),
            (Table::Leases, b"lease"),
            (Table::Members, b"members"),
            (Table::V2, b"v2"),
        ];
        let _timer = metrics::HASH_DURATION.start_timer();
        let tables = self.member.node.tables();
        let pin = self.member.node.machine().store.pin(0);
        let mut hash = 0;
        for (table, name) in TABLES {
            hash = crc32c::crc32c_append(hash, name);
            let mut next = Some(Vec::new());
            while let Some(from) = next {
                let theirs = tables.clone();
                let hashed = blocking(move || hash_some(&*theirs, table, &from, hash)).await;
                pin.check()?;
                (hash, next) = hashed?;
            }
        }
        Ok(hash)
    }

    async fn downgrade(
        &self,
        caller: Caller,
        request: DowngradeRequest,
    ) -> Result<DowngradeResponse, Error> {
        let node = &self.member.node;
        node.read_index().await?;
        let (current, active) = {
            let machine = node.machine();
            let active = machine.cluster.downgrade().enabled;
            (machine.cluster.version().to_string(), active)
        };
        let action = DowngradeAction::try_from(request.action)
            .map_err(|_| Unlisted::UnknownDowngradeAction)?;
        match action {
            DowngradeAction::Validate => {
                downgrade_target(&request.version, &current, active)?;
            }
            DowngradeAction::Enable => {
                let ver = downgrade_target(&request.version, &current, active)?;
                let job = DowngradeInfoSetRequest { enabled: true, ver };
                self.member
                    .submit(Command::DowngradeInfoSet(job), caller)
                    .await?;
            }
            // etcd answers this one well whatever happens.
            DowngradeAction::Cancel => {
                let job = DowngradeInfoSetRequest::default();
                if active {
                    self.member
                        .submit(Command::DowngradeInfoSet(job), caller)
                        .await?;
                }
            }
        }
        Ok(DowngradeResponse {
            header: Some(self.member.header()),
            version: version::read(&current)
                .map_or(current.clone(), |(major, minor)| format!("{major}.{minor}")),
        })
    }
}

/// Adds some records of a table, from `from` on, to a hash. Returns where the next ones begin, if there may be any.
fn hash_some(
    view: &dyn View,
    table: Table,
    from: &[u8],
    mut hash: u32,
) -> storage::Result<(u32, Option<Vec<u8>>)> {
    let page = view.scan_some(table, from, None, HASH_PAGE)?;
    for (key, value) in &page {
        hash = crc32c::crc32c_append(hash, key);
        hash = crc32c::crc32c_append(hash, value);
    }
    Ok((hash, HASH_PAGE.next_after(&page)))
}

/// Reads `M.m` or a full semantic version.
fn parse_target(version: &str) -> Option<(u64, u64)> {
    let plain = version.split(['-', '+']).next()?;
    let parts: Vec<&str> = plain.split('.').collect();
    let suffixed = plain.len() < version.len();
    let good = matches!((parts.len(), suffixed), (2, false) | (3, _));
    let numeric = |part: &&str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    (good && parts.iter().all(numeric))
        .then(|| version::read(plain))
        .flatten()
}

/// Checks a downgrade and returns the version that it would lead to.
fn downgrade_target(target: &str, current: &str, active: bool) -> Result<String, ApiError> {
    let (major, minor) = parse_target(target).ok_or(ApiError::WrongDowngradeVersionFormat)?;
    let current = version::read(current).ok_or(ApiError::ClusterVersionUnavailable)?;
    if current != (major, minor + 1) {
        return Err(ApiError::InvalidDowngradeTargetVersion);
    }
    if active {
        return Err(ApiError::DowngradeInProcess);
    }
    Ok(format!("{major}.{minor}.0"))
}

type Snapshots = Pin<Box<dyn Stream<Item = Result<SnapshotResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Maintenance for Service {
    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        let caller = caller::of(&request);
        let request = request.into_inner();
        if AlarmAction::try_from(request.action).is_err() {
            let is_root = |machine: &Machine| machine.auth.check_root(&caller.who);
            self.member.allow(is_root).await?;
            return Err(Status::invalid_argument(format!(
                "etcdserver: unknown alarm action {}",
                request.action
            )));
        }
        let (action, kind) = (request.action(), request.alarm());
        let command = Command::Alarm(request);
        let reply = self.member.submit(command, caller).await?;
        let mut response = expect_reply!(reply, Alarm);
        if action == AlarmAction::Get && matches!(kind, AlarmType::None | AlarmType::Nospace) {
            self.member.node.add_disk_alarms(&mut response.alarms);
        }
        Ok(Response::new(response))
    }

    async fn status(
        &self,
        _request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(Service::status(self).await?))
    }

    async fn defragment(
        &self,
        _request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        Service::defragment(self).await?;
        Ok(Response::new(DefragmentResponse {
            header: self.member.late_header(),
        }))
    }

    async fn hash(&self, _request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let _turn = self.hashes.acquire().await;
        let hash = Service::hash(self).await?;
        Ok(Response::new(HashResponse {
            header: Some(self.member.header()),
            hash,
        }))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        let revision = request.into_inner().revision;
        let _turn = self.hashes.acquire().await;
        let (hash, current) = self.member.hash_kv(revision).await?;
        Ok(Response::new(HashKvResponse {
            header: Some(self.member.header_at(current)),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.hash_revision,
        }))
    }

    type SnapshotStream = Snapshots;

    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Snapshots>, Status> {
        let sender = Sender::begin(self.member.clone(), caller::memory(&request)).await?;
        let messages = stream::unfold(Some(sender), |sender| async move {
            let mut sender = sender?;
            let message = sender.next().await;
            let next = (message.is_ok() && !sender.done).then_some(sender);
            Some((message, next))
        });
        Ok(Response::new(Box::pin(messages)))
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let node = &self.member.node;
        if !node.is_leader() {
            return Err(ApiError::NotLeader.into());
        }
        let target = request.into_inner().target_id;
        if target == self.member.identity().member_id {
            return Ok(Response::new(MoveLeaderResponse {
                header: self.member.late_header(),
            }));
        }
        node.transfer_leader(target).await?;
        Ok(Response::new(MoveLeaderResponse {
            header: self.member.late_header(),
        }))
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        let response = Service::downgrade(self, caller::of(&request), request.into_inner()).await?;
        Ok(Response::new(response))
    }
}

/// Takes a step of `export` where reading holds nobody up.
async fn read<T: Send + 'static>(
    member: &Member,
    export: &Arc<Mutex<Export>>,
    step: fn(&mut Export, &dyn View) -> Result<T, Error>,
) -> Result<T, Error> {
    let (export, tables) = (export.clone(), member.node.tables().clone());
    blocking(move || step(&mut export.lock(), &*tables)).await
}

/// Gives `export` up once nothing was taken of it for too long: it keeps everything from being reclaimed.
async fn give_up_idle(export: Arc<Mutex<Export>>) {
    let (mut left, mut looks) = (None, 0);
    while looks < SNAPSHOT_LOOKS {
        tokio::time::sleep(SNAPSHOT_PATIENCE / SNAPSHOT_LOOKS).await;
        // Locked, it is being read.
        let now = export.try_lock().and_then(|export| export.remaining());
        looks = match now {
            Some(_) if now == left => looks + 1,
            _ => 0,
        };
        left = now;
    }
    export.lock().give_up();
}

/// A snapshot on its way to a client.
struct Sender {
    member: Arc<Member>,
    /// Only this stream uses it, but each step runs on another thread, which may block.
    export: Arc<Mutex<Export>>,
    /// Gives it up should the client stand still.
    _patience: AbortOnDropHandle<()>,
    gathered: BytesMut,
    _memory: Charge,
    /// Nothing more comes out of the export.
    drained: bool,
    remaining: u64,
    digest: digest::Context,
    version: String,
    start: Instant,
    done: bool,
}

impl Sender {
    async fn begin(member: Arc<Member>, mut memory: Charge) -> Result<Sender, Error> {
        let (export, version) = {
            let machine = member.node.machine();
            (Export::begin(&machine), machine.storage_version())
        };
        memory.set(export.held());
        let export = Arc::new(Mutex::new(export));
        while !read(&member, &export, Export::measure).await? {}
        let remaining = export.lock().total().unwrap_or(0);
        info!(
            "total-bytes" = remaining,
            "sending database snapshot to client"
        );
        Ok(Sender {
            member,
            _patience: AbortOnDropHandle::new(spawn(give_up_idle(export.clone()))),
            export,
            gathered: BytesMut::new(),
            _memory: memory,
            drained: false,
            remaining,
            digest: digest::Context::new(&digest::SHA256),
            version,
            start: Instant::now(),
            done: false,
        })
    }

    async fn next(&mut self) -> Result<SnapshotResponse, Status> {
        while self.gathered.len() < SNAPSHOT_CHUNK && !self.drained {
            match read(&self.member, &self.export, Export::next).await? {
                Some(bytes) => self.gathered.extend_from_slice(&bytes),
                None => self.drained = true,
            }
        }
        let blob = if self.gathered.is_empty() {
            self.finish()
        } else {
            let length = self.gathered.len().min(SNAPSHOT_CHUNK);
            let blob = self.gathered.split_to(length);
            self.digest.update(&blob);
            self.remaining -= length as u64;
            blob.freeze()
        };
        Ok(SnapshotResponse {
            header: self.member.late_header(),
            remaining_bytes: self.remaining,
            blob: blob.into(),
            version: self.version.clone(),
        })
    }

    /// The last message carries the digest of all the others.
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
    use super::*;
    use crate::machine::Machine;
    use crate::storage::Batch;
    use crate::storage::Engine;
    use crate::storage::engine::memory::Memory;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_that_nobody_takes_is_given_up() {
        let tables = Memory::new();
        let machine = Machine::restore(&tables, &Default::default()).expect("no tables");
        let mut export = Export::begin(&machine);
        while !export.measure(&tables).expect("readable") {}
        assert!(export.next(&tables).expect("its header").is_some());
        let export = Arc::new(Mutex::new(export));
        give_up_idle(export.clone()).await;
        let status = Status::from(export.lock().next(&tables).expect_err("more was to come"));
        assert_eq!(status.code(), tonic::Code::DeadlineExceeded, "{status}");
    }

    #[test]
    fn a_table_is_hashed_some_records_at_a_time() {
        // Records, their length, and turns. Behind a page that is full, there might be more.
        for (records, length, want) in [(2 * HASH_PAGE.pairs + 1, 5, 3), (3, HASH_PAGE.bytes, 4)] {
            let tables = Memory::new();
            let mut batch = Batch::default();
            for key in 0..records {
                batch.put(
                    Table::Leases,
                    key.to_be_bytes().to_vec(),
                    vec![b'v'; length],
                );
            }
            tables.commit(&batch).expect("written");
            let (mut hash, mut next, mut turns) = (0, Some(Vec::new()), 0);
            while let Some(from) = next {
                let hashed = hash_some(&tables, Table::Leases, &from, hash);
                (hash, next) = hashed.expect("readable");
                turns += 1;
            }
            let all = storage::whole_table(&tables, Table::Leases).expect("readable");
            let all = all.iter().flat_map(|(key, value)| [&key[..], value]);
            let all: Vec<u8> = all.flatten().copied().collect();
            assert_eq!((hash, turns), (crc32c::crc32c(&all), want));
        }
    }

    #[test]
    fn downgrades_go_one_minor_version_at_a_time() {
        use ApiError::*;
        let cases = [
            ("", Err(WrongDowngradeVersionFormat)),
            ("three", Err(WrongDowngradeVersionFormat)),
            ("3", Err(WrongDowngradeVersionFormat)),
            ("3.6.0.0", Err(WrongDowngradeVersionFormat)),
            ("3.5", Err(InvalidDowngradeTargetVersion)),
            ("3.7", Err(InvalidDowngradeTargetVersion)),
            ("3.8.0", Err(InvalidDowngradeTargetVersion)),
            ("4.6.0", Err(InvalidDowngradeTargetVersion)),
            ("3.7.1-rc1", Err(InvalidDowngradeTargetVersion)),
            ("3.6", Ok("3.6.0".to_string())),
            ("3.6.4", Ok("3.6.0".to_string())),
        ];
        for (target, want) in cases {
            assert_eq!(downgrade_target(target, "3.7", false), want, "{target}");
        }
        assert_eq!(
            downgrade_target("3.6", "3.7", true),
            Err(DowngradeInProcess)
        );
        assert_eq!(
            downgrade_target("3.6", "", false),
            Err(ClusterVersionUnavailable)
        );
    }
}
