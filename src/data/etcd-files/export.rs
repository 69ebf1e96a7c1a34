//! Writes kv's state as a snapshot or as data directories for etcd 3.5, 3.6 and 3.7.
//!
//! One form works for all three versions: it has no storage version, and its cluster version is 3.5 or missing. etcd
//! raises both when it starts. Values are streamed, so memory use depends only on the index of the keys.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io, mem};

use kv_api::error::Error;
use kv_api::etcdserverpb::{AlarmType, Member};
use kv_api::kvpb::{LeaseRecord, UserRecord};
use kv_interfaces::Fault;
use kv_interfaces::tables::{Pair, Table, View};
use kv_state::cluster::Cluster;
use kv_state::machine::Machine;
use kv_state::machine::snapshot::{Format, Walk};
use kv_state::mvcc::record::Record;
use kv_state::v2;
use kv_storage::disk;
use kv_storage::disk::{Disk, RealDisk};
use prost::Message;
use serde_json::{Value, json};

use super::bolt::write::Writer;
use super::messages::{ConfState, SnapshotMetadata};
use super::{DATABASE, RevisionKey, SNAP_DIR, WAL_DIR, bucket, key, messages, wal};

/// The cluster version that is written into an export. It is the oldest supported version of etcd, because etcd rejects
/// a version that is newer than its own.
const CLUSTER_VERSION: &str = "3.5.0";

/// The directory inside the target in which an export is built.
const UNFINISHED: &str = "export.part";

/// The tables that become buckets, in the order of a snapshot.
const TABLES: [(Table, &[u8]); 4] = [
    (Table::Users, bucket::USERS),
    (Table::Roles, bucket::ROLES),
    (Table::Leases, bucket::LEASE),
    (Table::Revisions, bucket::KEY),
];

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// The state machine to export, its tables, and a callback for progress.
pub struct Export<'a> {
    pub machine: &'a Machine,
    /// The stored tables of the state machine.
    pub view: &'a dyn View,
    /// The progress callback. It gets the size in bytes of the records that were read. The sizes add up to
    /// about the store's live bytes. An error ends the export.
    pub progress: &'a dyn Fn(u64) -> Result<(), Fault>,
}

impl Export<'_> {
    /// Writes a data directory for each member, and returns their paths. A single member's directory is `target`, and
    /// several members get subdirectories of it. `target` must be empty or missing. Each directory is either complete
    /// or absent.
    pub fn directories(&self, cluster_id: u64, target: &Path) -> Result<Vec<PathBuf>, Error> {
        RealDisk.create_dir(target)?;
        let _lock = RealDisk.lock(target)?;
        check_target(target)?;

        let unfinished = target.join(UNFINISHED);
        disk::remove_if_there(&RealDisk, &unfinished)?;
        let names = directory_names(&self.machine.cluster);
        let dirs: Vec<PathBuf> = names.iter().map(|name| unfinished.join(name)).collect();

        let written = self.write_members(cluster_id, &dirs).and_then(|()| {
            for path in RealDisk.list(&unfinished)? {
                RealDisk.rename(&path, &target.join(path.file_name().unwrap_or_default()))?;
            }
            Ok(())
        });

        let removed = disk::remove_if_there(&RealDisk, &unfinished);
        written?;
        removed?;
        RealDisk.sync_dir(target)?;

        Ok(names
            .iter()
            .map(|name| target.join(name).components().collect())
            .collect())
    }

    /// Durably writes the directory of each member. They differ only in the member ID in the log.
    fn write_members(&self, cluster_id: u64, dirs: &[PathBuf]) -> Result<(), Error> {
        let cluster = &*self.machine.cluster;
        let start = raft_snapshot(self.machine);
        let snap_file = snap_file(cluster, &start);

        for (member, dir) in cluster.members().zip(dirs) {
            let snap = dir.join(SNAP_DIR);
            let log = dir.join(WAL_DIR);
            let database = dir.join(DATABASE);
            RealDisk.create_dir(&snap)?;
            RealDisk.create_dir(&log)?;

            create(&database, |file| {
                if *dir == dirs[0] {
                    self.database(file, &database)
                } else {
                    File::open(dirs[0].join(DATABASE))
                        .and_then(|mut first| io::copy(&mut first, file))
                        .map(drop)
                        .map_err(|error| Fault::io("write", &database, error).into())
                }
            })?;

            let owner = messages::Metadata {
                member_id: member.id,
                cluster_id,
            };
            let log_file = wal::write::first_file(owner, &start);
            let snap_path = snap.join(wal::file_name(start.term, start.index, "snap"));
            let log_path = log.join(wal::file_name(0, 0, "wal"));
            for (path, bytes) in [(snap_path, &snap_file), (log_path, &log_file)] {
                let failed = |error| Fault::io("write", &path, error).into();
                create(&path, |file| file.write_all(bytes).map_err(failed))?;
            }
        }
        Ok(())
    }

    fn database(&self, mut file: &File, path: &Path) -> Result<(), Error> {
        let failed = |error| Fault::io("write", path, error);
        let store = &self.machine.store;
        let survives = |record: &Record| store.survives_compaction(record, store.compacted());
        let mut database = Database::new(self.machine, Some(CLUSTER_VERSION), survives);

        let mut walk = Walk::new(self.machine);
        let pin = store.pin(0);
        while !walk.done {
            let (table, pairs) = walk.step(self.view, &pin)?;
            let sizes = pairs
                .iter()
                .map(|(key, value)| (key.len() + value.len()) as u64);
            (self.progress)(sizes.sum())?;
            let bytes = database.encode(table, pairs, walk.done)?;
            file.write_all(&bytes).map_err(failed)?;
        }

        Ok(file.write_all_at(&database.meta_pages, 0).map_err(failed)?)
    }
}

/// Encodes the records of a snapshot as etcd's bbolt database.
///
/// The first pass starts with zeros, and finds the meta pages. A second pass therefore needs no file.
pub struct Database<F> {
    writer: Writer,
    /// The buckets that are not in [`TABLES`].
    other_buckets: Vec<(&'static [u8], Pairs)>,
    /// How many of [`TABLES`] are complete in this pass.
    ended: usize,
    /// Empty during the first pass.
    meta_pages: Vec<u8>,
    /// False for a compacted record that kv has not deleted yet. etcd would derive wrong key versions from it.
    survives: F,
}

impl<F: Fn(&Record) -> bool + Send> Database<F> {
    pub fn new(machine: &Machine, cluster_version: Option<&str>, survives: F) -> Database<F> {
        Database {
            writer: Writer::new(Vec::new()),
            other_buckets: other_buckets(machine, cluster_version),
            ended: 0,
            meta_pages: Vec::new(),
            survives,
        }
    }

    /// Marks the database with a storage version, unless that is empty. An older etcd then does not start on it.
    pub fn set_storage_version(&mut self, version: &str) {
        let mut buckets = self.other_buckets.iter_mut();
        if let Some((_, meta)) =
            buckets.find(|(name, _)| *name == bucket::META && !version.is_empty())
        {
            meta.push(pair(key::STORAGE_VERSION, version));
        }
    }

    fn put(&mut self, table: Table, (key, value): Pair) -> Result<(), Fault> {
        let damaged = |error: prost::DecodeError| Fault::damaged("snapshot", error.to_string());
        match table {
            Table::Users => {
                let user = UserRecord::decode(value).map_err(damaged)?.user;
                self.writer
                    .put(&key, &user.unwrap_or_default().encode_to_vec())
            }
            Table::Leases => {
                // Clear the checkpointed remaining TTL. An etcd that runs without lease checkpoints would never clear
                // it, and every renewal would then extend the lease only by that remainder.
                let lease = LeaseRecord {
                    remaining_ttl: 0,
                    generation: 0,
                    ..LeaseRecord::decode(value).map_err(damaged)?
                };
                self.writer.put(&key, &lease.encode_to_vec())
            }
            Table::Revisions => {
                let record = Record::parse(&key, value)?;
                let key = RevisionKey {
                    main: record.at.main,
                    sub: record.at.sub.into(),
                    tombstone: record.is_tombstone(),
                };
                if (self.survives)(&record) {
                    self.writer.put(&key.encode(), &record.encoded)
                } else {
                    Ok(())
                }
            }
            _ => self.writer.put(&key, &value),
        }
    }
}

impl<F: Fn(&Record) -> bool + Send> Format for Database<F> {
    fn encode(&mut self, table: Table, pairs: Vec<Pair>, is_last: bool) -> Result<Vec<u8>, Fault> {
        if let Some(position) = TABLES.iter().position(|known| known.0 == table) {
            for (_, name) in &TABLES[mem::replace(&mut self.ended, position)..position] {
                self.writer.end_bucket(name);
            }
            pairs
                .into_iter()
                .try_for_each(|pair| self.put(table, pair))?;
        }
        if !is_last {
            return Ok(self.writer.take());
        }

        self.writer.end_bucket(bucket::KEY);
        for (name, pairs) in &mut self.other_buckets {
            pairs.sort();
            for (key, value) in pairs {
                self.writer.put(key, value)?;
            }
            self.writer.end_bucket(name);
        }

        let meta_pages = self.writer.finish();
        if !self.meta_pages.is_empty() && self.meta_pages != meta_pages {
            return Err(Fault::damaged(
                "snapshot",
                "it differs from its calculated layout",
            ));
        }

        self.ended = 0;
        self.meta_pages = meta_pages.clone();
        Ok(mem::replace(&mut self.writer, Writer::new(meta_pages)).take())
    }
}

fn other_buckets(machine: &Machine, cluster_version: Option<&str>) -> Vec<(&'static [u8], Pairs)> {
    let Machine { cluster, auth, .. } = machine;
    let auth = vec![
        pair(key::AUTH_ENABLED, [u8::from(auth.is_enabled())]),
        pair(key::AUTH_REVISION, auth.revision().to_be_bytes()),
    ];

    let alarms = cluster.alarms(AlarmType::None as i32).into_iter();
    let alarms = alarms.map(|alarm| pair(&alarm.encode_to_vec(), []));

    let hex = |id: u64| format!("{id:x}").into_bytes();
    let members = cluster
        .members()
        .map(|member| pair(&hex(member.id), member_json(member).to_string()));
    let removed = cluster.removed().map(|id| pair(&hex(id), "removed"));
    let version = cluster_version.map(|version| pair(key::CLUSTER_VERSION, version));
    let lineage = Vec::from_iter(cluster.lineage().into_iter().flat_map(u64::to_be_bytes));
    let lineage = (!lineage.is_empty()).then(|| pair(key::LINEAGE, lineage));

    vec![
        (bucket::ALARM, alarms.collect()),
        (bucket::AUTH, auth),
        (
            bucket::CLUSTER,
            version.into_iter().chain(lineage).collect(),
        ),
        (bucket::MEMBERS, members.collect()),
        (bucket::MEMBERS_REMOVED, removed.collect()),
        (bucket::META, meta(machine)),
    ]
}

fn meta(machine: &Machine) -> Pairs {
    let start = raft_snapshot(machine);
    let mut pairs = vec![
        pair(key::CONSISTENT_INDEX, start.index.to_be_bytes()),
        pair(key::TERM, start.term.to_be_bytes()),
    ];

    let compacted = RevisionKey {
        main: machine.store.compacted(),
        sub: 0,
        tombstone: false,
    };
    if compacted.main >= 0 {
        let keys = [key::SCHEDULED_COMPACTION, key::FINISHED_COMPACTION];
        pairs.extend(keys.map(|key| pair(key, compacted.encode())));
    }
    pairs
}

/// The position of the last applied entry, and the Raft configuration. etcd needs a term and an index above 0.
fn raft_snapshot(machine: &Machine) -> SnapshotMetadata {
    let applied = machine.applied().unwrap_or_default();
    let ids = |learner| {
        let members = machine.cluster.members();
        members
            .filter(|member| member.is_learner == learner)
            .map(|member| member.id)
            .collect()
    };
    SnapshotMetadata {
        conf_state: ConfState {
            voters: ids(false),
            learners: ids(true),
        },
        index: applied.index.max(1),
        term: applied.term.max(1),
    }
}

/// Returns true if there are keys or users of the v2 API, which etcd's files cannot contain.
pub fn has_v2_data(machine: &Machine) -> bool {
    [v2::KEYS, v2::AUTH]
        .iter()
        .any(|path| machine.v2.names(path).next().is_some())
}

/// Fails if `target` contains anything except the files of an interrupted export, or a mount point's `lost+found`.
pub fn check_target(target: &Path) -> Result<(), Fault> {
    let mut paths = match RealDisk.list(target) {
        Err(fault) if disk::is_missing(&fault) => Vec::new(),
        paths => paths?,
    };
    paths.retain(|path| !path.ends_with(UNFINISHED) && !path.ends_with("lost+found"));
    if paths.is_empty() {
        Ok(())
    } else {
        Err(Fault::WrongFiles(format!(
            "cannot export to {}: the directory is not empty; choose a new directory",
            target.display()
        )))
    }
}

/// Returns the directory of each member, relative to the target: its name, or its ID if the name is unusable.
fn directory_names(cluster: &Cluster) -> Vec<String> {
    let name = |member: &Member| {
        let is_unique = cluster
            .members()
            .filter(|other| other.name == member.name)
            .count()
            == 1;
        let is_plain = Path::new(&member.name).file_name() == Some(member.name.as_ref());
        match cluster.members().len() {
            1 => String::new(),
            _ if is_unique && is_plain && member.name != UNFINISHED => member.name.clone(),
            _ => format!("{:x}", member.id),
        }
    };
    cluster.members().map(name).collect()
}

/// Creates a new file that only its owner can read, fills it, and makes it durable.
fn create(path: &Path, fill: impl FnOnce(&mut File) -> Result<(), Error>) -> Result<(), Error> {
    let mut options = fs::OpenOptions::new();
    let file = options.write(true).create_new(true).mode(0o600).open(path);
    let mut file = file.map_err(|error| Fault::io("create", path, error))?;

    fill(&mut file)?;
    file.sync_all()
        .map_err(|error| Fault::io("sync", path, error))?;
    Ok(RealDisk.sync_dir(path.parent().unwrap_or(path))?)
}

fn pair(key: &[u8], value: impl AsRef<[u8]>) -> (Vec<u8>, Vec<u8>) {
    (key.to_vec(), value.as_ref().to_vec())
}

fn member_json(member: &Member) -> Value {
    let mut value = json!(messages::MemberJson::from(member));
    value.sort_all_objects();
    value
}

/// Returns the `.snap` file. etcd 3.5 reads the members and the cluster version from the v2 tree in it.
fn snap_file(cluster: &Cluster, start: &SnapshotMetadata) -> Vec<u8> {
    let members = cluster.members().map(|member| {
        let path = format!("/0/members/{:x}", member.id);
        let raft = json!({"isLearner": member.is_learner, "peerURLs": member.peer_urls});
        let attributes = json!({"clientURLs": member.client_urls, "name": member.name});
        let files = [("raftAttributes", raft), ("attributes", attributes)];
        let files =
            files.map(|(name, value)| v2_file(&format!("{path}/{name}"), &value.to_string()));
        v2_directory(&path, files)
    });

    let removed = cluster
        .removed()
        .map(|id| v2_file(&format!("/0/removed_members/{id:x}"), ""));
    let internal = [
        v2_directory("/0/members", members),
        v2_directory("/0/removed_members", removed),
        v2_file("/0/version", CLUSTER_VERSION),
    ];
    let root = v2_directory("/", [v2_directory("/0", internal), v2_directory("/1", [])]);

    // Omit `WatcherHub` from the v2 tree. A `WatcherHub` without events would make etcd panic at the next membership
    // change.
    let mut tree = json!({"Root": root, "CurrentIndex": 1, "CurrentVersion": 2});
    tree.sort_all_objects();

    let snapshot = messages::Snapshot {
        data: tree.to_string().into_bytes(),
        metadata: start.clone(),
    };
    let data = snapshot.encode_to_vec();
    let crc = crc32c::crc32c(&data);
    messages::SnapFile { crc, data }.encode_to_vec()
}

fn v2_file(path: &str, value: &str) -> Value {
    json!({"Path": path, "Value": value})
}

fn v2_directory(path: &str, children: impl IntoIterator<Item = Value>) -> Value {
    let named = children.into_iter().map(|child| {
        let path = child["Path"].as_str().unwrap_or_default();
        (
            path.rsplit('/').next().unwrap_or_default().to_string(),
            child,
        )
    });
    json!({"Path": path, "Children": Value::Object(named.collect())})
}
