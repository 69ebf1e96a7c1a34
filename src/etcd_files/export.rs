//! Writes kv's state as a snapshot file or as data directories for etcd 3.5, 3.6 and 3.7.
//!
//! One form works for all three versions: it has no storage version, and its cluster version is 3.5 or missing. etcd
//! raises both when it starts. Values are streamed, so memory use depends only on the index of the keys.

use std::fs;
use std::fs::File;
use std::io;
use std::io::BufWriter;
use std::io::Read;
use std::io::Seek;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::path::PathBuf;

use aws_lc_rs::digest;
use prost::Message;
use serde_json::Value;
use serde_json::json;

use super::DATABASE;
use super::RevisionKey;
use super::SNAP_DIR;
use super::WAL_DIR;
use super::bolt::write::Writer;
use super::bucket;
use super::key;
use super::messages;
use super::messages::ConfState;
use super::messages::SnapshotMetadata;
use super::wal;
use crate::cluster::Cluster;
use crate::error::Fault;
use crate::machine::Machine;
use crate::mvcc::record::Pages;
use crate::proto::etcdserverpb::AlarmType;
use crate::proto::etcdserverpb::Member;
use crate::proto::kvpb::LeaseRecord;
use crate::proto::kvpb::UserRecord;
use crate::storage;
use crate::storage::Table;
use crate::storage::View;
use crate::storage::disk;
use crate::storage::disk::Disk;
use crate::storage::disk::RealDisk;

/// The cluster version that is written into an export. It is the oldest supported version of etcd, because etcd rejects
/// a version that is newer than its own.
const CLUSTER_VERSION: &str = "3.5.0";

/// The directory inside the target in which an export is built.
const UNFINISHED: &str = "export.part";

/// Size in bytes of the buffers for writing and hashing the exported database.
const BUFFER_BYTES: usize = 1 << 20;

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// The state machine to export, its tables, and a callback for progress.
pub struct Export<'a> {
    pub machine: &'a Machine,
    /// The stored tables of the state machine.
    pub view: &'a dyn View,
    /// The progress callback. It gets the size in bytes of each revision record that was read. The sizes add up to
    /// about the store's live bytes.
    pub progress: &'a dyn Fn(u64),
}

impl Export<'_> {
    /// Writes a snapshot to the empty `file`, which is open for reading and writing. `path` is for error messages.
    pub fn snapshot(&self, mut file: &File, path: &Path) -> Result<(), Fault> {
        self.database(file, path, None)?;
        let mut append_digest = || {
            let (mut hash, mut piece) =
                (digest::Context::new(&digest::SHA256), vec![0; BUFFER_BYTES]);
            file.rewind()?;
            loop {
                match file.read(&mut piece)? {
                    0 => return file.write_all(hash.finish().as_ref()),
                    read => hash.update(&piece[..read]),
                }
            }
        };
        append_digest().map_err(|error| Fault::io("write", path, error))
    }

    /// Writes a data directory for each member, and returns their paths. A single member's directory is `target`, and
    /// several members get subdirectories of it. `target` must be empty or missing. Each directory is either complete
    /// or absent.
    pub fn directories(&self, cluster_id: u64, target: &Path) -> Result<Vec<PathBuf>, Fault> {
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
        written.and(removed)?;
        RealDisk.sync_dir(target)?;
        Ok(names
            .iter()
            .map(|name| target.join(name).components().collect())
            .collect())
    }

    /// Durably writes the directory of each member. They differ only in the member ID in the log.
    fn write_members(&self, cluster_id: u64, dirs: &[PathBuf]) -> Result<(), Fault> {
        let (cluster, start) = (&*self.machine.cluster, self.raft_snapshot());
        let snap_file = snap_file(cluster, &start);
        for (member, dir) in cluster.members().zip(dirs) {
            let (snap, log, database) = (dir.join(SNAP_DIR), dir.join(WAL_DIR), dir.join(DATABASE));
            RealDisk.create_dir(&snap)?;
            RealDisk.create_dir(&log)?;
            create(&database, |file| match *dir == dirs[0] {
                true => self.database(file, &database, Some(CLUSTER_VERSION)),
                false => File::open(dirs[0].join(DATABASE))
                    .and_then(|mut first| io::copy(&mut first, file))
                    .map(drop)
                    .map_err(|error| Fault::io("write", &database, error)),
            })?;
            let owner = messages::Metadata {
                member_id: member.id,
                cluster_id,
            };
            let log_file = wal::write::first_file(owner, &start);
            for (path, bytes) in [
                (
                    snap.join(wal::file_name(start.term, start.index, "snap")),
                    &snap_file,
                ),
                (log.join(wal::file_name(0, 0, "wal")), &log_file),
            ] {
                let failed = |error| Fault::io("write", &path, error);
                create(&path, |file| file.write_all(bytes).map_err(failed))?;
            }
        }
        Ok(())
    }

    /// The position of the last applied entry, and the Raft configuration. etcd needs a term and an index above 0.
    fn raft_snapshot(&self) -> SnapshotMetadata {
        let applied = self.machine.applied().unwrap_or_default();
        let ids = |learner| {
            let members = self.machine.cluster.members();
            members
                .filter(|it| it.is_learner == learner)
                .map(|it| it.id)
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

    fn database(
        &self,
        file: &File,
        path: &Path,
        cluster_version: Option<&str>,
    ) -> Result<(), Fault> {
        let failed = |error| Fault::io("write", path, error);
        let mut writer =
            Writer::new(BufWriter::with_capacity(BUFFER_BYTES, file)).map_err(failed)?;
        for (name, mut pairs) in self.small_buckets(cluster_version)? {
            pairs.sort();
            for (key, value) in pairs {
                writer.put(&key, &value).map_err(failed)?;
            }
            writer.end_bucket(name).map_err(failed)?;
        }
        let store = &self.machine.store;
        let mut pages = Pages::new(0, store.revision());
        while let Some(page) = pages.read(self.view)? {
            // Skip compacted records that kv has not deleted yet. etcd would derive wrong key versions from them.
            for record in page.iter().filter(|it| store.survives_compaction(it)) {
                let key = RevisionKey {
                    main: record.at.main,
                    sub: record.at.sub.into(),
                    tombstone: record.is_tombstone(),
                };
                writer.put(&key.encode(), &record.encoded).map_err(failed)?;
            }
            (self.progress)(page.iter().map(|it| it.size() as u64).sum());
        }
        writer.end_bucket(bucket::KEY).map_err(failed)?;
        writer.finish().map_err(failed)
    }

    /// Returns all buckets of the exported bbolt database, except the `key` bucket.
    fn small_buckets(
        &self,
        cluster_version: Option<&str>,
    ) -> Result<Vec<(&'static [u8], Pairs)>, Fault> {
        let Machine {
            cluster,
            auth,
            lessor,
            ..
        } = self.machine;
        let mut users = Pairs::new();
        for (name, value) in storage::whole_table(self.view, Table::Users)? {
            let record = UserRecord::decode(value)
                .map_err(|error| Fault::damaged("users and roles", error.to_string()))?;
            users.push(pair(&name, record.user.unwrap_or_default().encode_to_vec()));
        }
        let roles = storage::whole_table(self.view, Table::Roles)?.into_iter();
        let roles = roles.map(|(name, role)| pair(&name, role));
        let auth = vec![
            pair(key::AUTH_ENABLED, [u8::from(auth.is_enabled())]),
            pair(key::AUTH_REVISION, auth.revision().to_be_bytes()),
        ];
        let leases = lessor.leases().records().into_iter();
        // Clear each lease's checkpointed remaining TTL. An etcd that runs without lease checkpoints would never clear
        // it, and every renewal would then extend the lease only by that remainder.
        let leases = leases.map(|it| LeaseRecord {
            remaining_ttl: 0,
            generation: 0,
            ..it
        });
        let leases = leases.map(|it| pair(&it.id.to_be_bytes(), it.encode_to_vec()));
        let alarms = cluster.alarms(AlarmType::None as i32).into_iter();
        let alarms = alarms.map(|it| pair(&it.encode_to_vec(), []));
        let hex = |id: u64| format!("{id:x}").into_bytes();
        let members = cluster
            .members()
            .map(|it| pair(&hex(it.id), member_json(it).to_string()));
        let removed = cluster.removed().map(|id| pair(&hex(id), "removed"));
        let version = cluster_version.map(|it| pair(key::CLUSTER_VERSION, it));
        Ok(vec![
            (bucket::ALARM, alarms.collect()),
            (bucket::AUTH, auth),
            (bucket::CLUSTER, version.into_iter().collect()),
            (bucket::LEASE, leases.collect()),
            (bucket::MEMBERS, members.collect()),
            (bucket::MEMBERS_REMOVED, removed.collect()),
            (bucket::META, self.meta()),
            (bucket::ROLES, roles.collect()),
            (bucket::USERS, users),
        ])
    }

    fn meta(&self) -> Pairs {
        let start = self.raft_snapshot();
        let mut pairs = vec![
            pair(key::CONSISTENT_INDEX, start.index.to_be_bytes()),
            pair(key::TERM, start.term.to_be_bytes()),
        ];
        let compacted = RevisionKey {
            main: self.machine.store.compacted(),
            sub: 0,
            tombstone: false,
        };
        if compacted.main >= 0 {
            let keys = [key::SCHEDULED_COMPACTION, key::FINISHED_COMPACTION];
            pairs.extend(keys.map(|key| pair(key, compacted.encode())));
        }
        pairs
    }
}

/// Fails if `target` contains anything except the files of an interrupted export, or a mount point's `lost+found`.
pub fn check_target(target: &Path) -> Result<(), Fault> {
    let mut paths = match RealDisk.list(target) {
        Err(fault) if disk::is_missing(&fault) => Vec::new(),
        paths => paths?,
    };
    paths.retain(|path| !path.ends_with(UNFINISHED) && !path.ends_with("lost+found"));
    match paths.is_empty() {
        true => Ok(()),
        false => Err(Fault::WrongFiles(format!(
            "cannot export to {}: the directory is not empty; choose a new directory",
            target.display()
        ))),
    }
}

/// Returns the directory of each member, relative to the target: its name, or its ID if the name is unusable.
fn directory_names(cluster: &Cluster) -> Vec<String> {
    let name = |member: &Member| {
        let is_unique = cluster
            .members()
            .filter(|it| it.name == member.name)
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
fn create(path: &Path, fill: impl FnOnce(&mut File) -> Result<(), Fault>) -> Result<(), Fault> {
    let mut options = fs::OpenOptions::new();
    let file = options.write(true).create_new(true).mode(0o600).open(path);
    let mut file = file.map_err(|error| Fault::io("create", path, error))?;
    fill(&mut file)?;
    file.sync_all()
        .map_err(|error| Fault::io("sync", path, error))?;
    RealDisk.sync_dir(path.parent().unwrap_or(path))
}

fn pair(key: &[u8], value: impl AsRef<[u8]>) -> (Vec<u8>, Vec<u8>) {
    (key.to_vec(), value.as_ref().to_vec())
}

fn member_json(member: &Member) -> Value {
    json!(messages::Member {
        id: member.id,
        peer_urls: Some(member.peer_ur_ls.clone()),
        is_learner: member.is_learner,
        name: member.name.clone(),
        client_urls: member.client_ur_ls.clone(),
        is_promote: false,
    })
}

/// Returns the `.snap` file. etcd 3.5 reads the members and the cluster version from the v2 tree in it.
fn snap_file(cluster: &Cluster, start: &SnapshotMetadata) -> Vec<u8> {
    let members = cluster.members().map(|member| {
        let path = format!("/0/members/{:x}", member.id);
        let raft = json!({"peerURLs": member.peer_ur_ls, "isLearner": member.is_learner});
        let attributes = json!({"name": member.name, "clientURLs": member.client_ur_ls});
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
    let tree = json!({"Root": root, "CurrentIndex": 1, "CurrentVersion": 2});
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
