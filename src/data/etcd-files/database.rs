//! Reads etcd's database, from a data directory or a snapshot file, and converts it to kv's tables.
//!
//! The file has no checksums for its data. So every record must agree with its key, every name must be known, and the
//! history since the last compaction must be complete. The bytes of a client's key or value cannot be checked.

use std::fs::{File, TryLockError};
use std::iter::Peekable;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kv_api::authpb::{Role, User};
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use kv_api::kvpb::{AuthRecord, LeaseRecord, Origin, UserRecord};
use kv_api::mvccpb::KeyValue;
use kv_api::release::CLUSTER_VERSION;
use kv_interfaces::tables::{Batch, Memory, Pair, Result, ScanLimit, Table, View};
use kv_interfaces::{Fault, reason};
use kv_state::cluster::Cluster;
use kv_state::lease::Lessor;
use kv_state::machine::snapshot::Status;
use kv_state::mvcc::index::{Index, REVISION_LIMIT, Version};
use kv_state::mvcc::record::Encoder;
use kv_state::mvcc::{Revision, compact, record};
use kv_state::{auth, lease};
use parking_lot::Mutex;
use prost::Message;

use super::bolt::read::{Bolt, Cursor};
use super::members::Members;
use super::messages::MemberJson;
use super::{RevisionKey, bucket, key};

/// The newest version of etcd whose files are known.
const NEWEST: (u64, u64) = (3, 7);

/// Bytes of records that [`Database::read`] collects before it passes them to its callback.
const BATCH_BYTES: u64 = 1 << 20;

/// Exclusive upper limit for the version of a key. kv's index cannot store higher versions.
const VERSION_LIMIT: i64 = 1 << 44;

/// An open database. Everything except the keys and their history is in memory.
pub struct Database {
    bolt: Arc<Bolt>,
    buckets: Vec<(Bytes, Cursor)>,
    /// The index of the last log entry that the database contains.
    pub applied: u64,
    /// etcd's storage version. Empty before etcd 3.6.
    pub storage_version: String,
    /// The cluster version. Empty until the members have agreed on one.
    pub cluster_version: String,
    pub members: Members,
    /// The cluster's alarms and version. The members are stored separately.
    pub cluster: Cluster,
    pub leases: usize,
    pub users: usize,
    compacted: Option<i64>,
    auth: AuthRecord,
    /// The records of all tables but [`Table::Revisions`], without members.
    small: Batch,
}

/// The result of reading the whole database.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    /// The status of the database, with the same hash that etcdutl prints.
    pub status: Status,
    /// The revision of the last stored change, which etcdutl prints. A compaction may have removed later deletions.
    pub last_change: i64,
    /// The number of stored changes, and their size.
    pub records: u64,
    pub bytes: u64,
}

/// Returns true if the file at `path` begins like a database of etcd.
pub fn is_database(path: &Path) -> bool {
    let mut head = [0; 20];
    let read = File::open(path).and_then(|file| file.read_exact_at(&mut head, 0));
    read.is_ok() && kv_storage::disk::is_bbolt(&head)
}

/// Opens the database at `path`, and prevents etcd from opening it until the file is closed. Fails if etcd runs.
pub fn lock(path: &Path) -> Result<File> {
    let file = File::open(path).map_err(|error| Fault::io("open", path, error))?;
    match file.try_lock_shared() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(Fault::InUse(reason!(
            "{} is locked by a running etcd; stop etcd first",
            path.display()
        ))),
        Err(TryLockError::Error(error)) => Err(Fault::io("lock", path, error)),
    }
}

impl Database {
    pub fn open(path: &Path) -> Result<Database> {
        let file = File::open(path).map_err(|error| Fault::io("open", path, error))?;
        let bolt = Bolt::open(path, file)?;
        let mut database = Database {
            buckets: bolt.buckets()?,
            bolt,
            applied: 0,
            storage_version: String::new(),
            cluster_version: String::new(),
            members: Members::default(),
            cluster: Cluster::default(),
            leases: 0,
            users: 0,
            compacted: None,
            auth: AuthRecord::default(),
            small: Batch::default(),
        };

        // Check the versions first: a newer etcd may write buckets and keys that would look like damage.
        database.storage_version = database.version(bucket::META, key::STORAGE_VERSION)?;
        database.cluster_version = database.version(bucket::CLUSTER, key::CLUSTER_VERSION)?;

        let others = database.buckets.clone().into_iter();
        for (name, pairs) in others.filter(|(name, _)| name != bucket::KEY) {
            for pair in pairs {
                let (key, value) = pair?;
                database.add(&name, &key, value).ok_or_else(|| {
                    let name = name.escape_ascii();
                    let key = key.escape_ascii();
                    let reason = format!("the record \"{key}\" in bucket \"{name}\" is invalid");
                    database.bolt.damaged(reason)
                })?;
            }
        }

        let small = &mut database.small;
        database.auth.revision = database.auth.revision.max(1);
        auth::write_state(small, &database.auth);
        // Record the last compaction as started. If etcd did not finish it, kv finishes it at its first start.
        if let Some(revision) = database.compacted {
            compact::begin_at(small, revision);
        }

        let version = format!("{CLUSTER_VERSION}.0");
        database.cluster.set_version(small, &version);
        Ok(database)
    }

    pub(crate) fn path(&self) -> &Path {
        self.bolt.path()
    }

    /// The size of the database, including its free pages.
    pub fn size(&self) -> u64 {
        self.bolt.size()
    }

    /// Fails if a meta page is damaged, because the database may then lack its last changes. Only etcd's log could
    /// supply them.
    pub fn check_without_log(&self) -> Result<()> {
        if self.bolt.has_damaged_meta {
            Err(self.bolt.damaged(
                "a meta page is invalid, so the last changes may be missing; if etcd's log still exists, start kv on \
                 the whole data directory",
            ))
        } else {
            Ok(())
        }
    }

    /// Activates an alarm in the converted tables.
    pub(crate) fn raise(&mut self, request: &AlarmRequest) {
        // Ignore the result: `alarm` fails only for an unknown action.
        self.cluster.alarm(&mut self.small, request, false).ok();
    }

    fn pairs(&self, name: &[u8]) -> impl Iterator<Item = Result<Pair>> + use<> {
        let found = self.buckets.iter().find(|(bucket, _)| bucket == name);
        found.map(|(_, pairs)| pairs.clone()).into_iter().flatten()
    }

    /// Returns the etcd version stored under a key, or an empty string. Fails if the version is newer than [`NEWEST`].
    fn version(&self, bucket: &[u8], name: &[u8]) -> Result<String> {
        let pairs = self.pairs(bucket).collect::<Result<Vec<Pair>>>()?;
        let Some((_, value)) = pairs.iter().find(|(key, _)| key == name) else {
            return Ok(String::new());
        };

        let text = value.escape_ascii().to_string();
        let mut numbers = text.split('.').map(|number| number.parse().ok());
        match numbers.next().flatten().zip(numbers.next().flatten()) {
            Some(version) if version <= NEWEST => Ok(text),
            Some(_) => Err(Fault::Unsupported(format!(
                "{} is from etcd {text}, but this version of kv reads the files of etcd 3.4 to 3.7; use a newer \
                 version of kv, or copy the data from the running etcd with `kv adopt follow --from=SOURCE --to=COPY`",
                self.path().display()
            ))),
            None => Err(self.bolt.damaged(format!("invalid version \"{text}\""))),
        }
    }

    /// Converts a record of a bucket other than `key`. Returns `None` if it is invalid or unknown.
    fn add(&mut self, bucket: &[u8], key: &[u8], value: Bytes) -> Option<()> {
        let number = || Some(u64::from_be_bytes(value[..].try_into().ok()?));
        let id = || u64::from_str_radix(str::from_utf8(key).ok()?, 16).ok();
        let is_name = |name: &[u8]| name == key && str::from_utf8(key).is_ok();

        match (bucket, key) {
            (bucket::META, key::CONSISTENT_INDEX) => self.applied = number()?,
            (bucket::META, key::SCHEDULED_COMPACTION | key::FINISHED_COMPACTION) => {
                let revision = RevisionKey::decode(&value)
                    .filter(|revision| revision.main < REVISION_LIMIT)?;
                self.compacted = self.compacted.max(Some(revision.main));
            }
            (bucket::META, key::TERM | key::CONF_STATE | key::STORAGE_VERSION)
            | (bucket::CLUSTER, key::CLUSTER_VERSION | key::DOWNGRADE) => {}
            (bucket::CLUSTER, key::LINEAGE) => {
                let numbers = value.as_chunks().0.iter().copied().map(u64::from_be_bytes);
                self.cluster
                    .set_ancestors(&mut self.small, numbers.collect());
            }
            (bucket::AUTH, key::AUTH_ENABLED) if matches!(value[..], [0 | 1]) => {
                self.auth.enabled = value[0] == 1;
            }
            (bucket::AUTH, key::AUTH_REVISION) => {
                self.auth.revision = number().filter(|revision| *revision < 1 << 62)?;
            }
            (bucket::USERS, _) => {
                let mut user = exactly::<User>(&value).filter(|user| is_name(&user.name))?;
                user.roles.sort();
                let user = Some(user);
                let record = UserRecord { user, since: 0 }.encode_to_vec();
                self.small.put(Table::Users, key.to_vec(), record);
                self.users += 1;
            }
            (bucket::ROLES, _) => {
                let role = exactly::<Role>(&value).filter(|role| is_name(&role.name))?;
                self.small
                    .put(Table::Roles, key.to_vec(), role.encode_to_vec());
            }
            (bucket::LEASE, _) => {
                let lease = exactly::<LeaseRecord>(&value)?;
                let ttls = [lease.ttl, lease.remaining_ttl];
                let is_valid = ttls.iter().all(|ttl| (0..=Lessor::MAX_TTL).contains(ttl));
                let (id, record) =
                    Some(lease::to_pair(&lease)).filter(|(id, _)| is_valid && id == key)?;
                self.small.put(Table::Leases, id, record);
                self.leases += 1;
            }
            (bucket::ALARM, _) => {
                let alarm = AlarmMember::decode(key).ok()?;
                let request = AlarmRequest {
                    action: AlarmAction::Activate.into(),
                    member_id: alarm.member_id,
                    alarm: AlarmType::try_from(alarm.alarm).ok()?.into(),
                };
                self.raise(&request);
            }
            (bucket::MEMBERS, _) => {
                let member: MemberJson = serde_json::from_slice(&value).ok()?;
                let id = id().filter(|id| *id == member.id)?;
                self.members.current.insert(id, member);
            }
            (bucket::MEMBERS_REMOVED, _) => drop(self.members.removed.insert(id()?)),
            _ => return None,
        }
        Some(())
    }

    /// Verifies the whole database. Passes its records to `keep`, with the share of the file that was read so far.
    ///
    /// Needs as much memory as the index of a server with this data.
    pub fn read(&self, keep: &mut dyn FnMut(Batch, f64) -> Result<()>) -> Result<Contents> {
        self.try_read(keep)
    }

    /// Like [`Database::read`], but `keep` can end the reading with an error of its own type.
    pub fn try_read<E: From<Fault>>(
        &self,
        keep: &mut dyn FnMut(Batch, f64) -> std::result::Result<(), E>,
    ) -> std::result::Result<Contents, E> {
        keep(self.small.clone(), 0.0)?;

        let mut history = History::new(self.compacted.unwrap_or_default());
        let encoder = Encoder::new(&Origin::default());
        let mut contents = Contents::default();
        let mut hash = 0;
        let mut batch = Batch::default();
        let mut kept = 0;

        for (name, mut pairs) in self.buckets.clone() {
            hash = crc32c::crc32c_append(hash, &name);
            while let Some((key, value)) = pairs.next().transpose()? {
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, &key), &value);
                if name != bucket::KEY {
                    continue;
                }

                contents.last_change = RevisionKey::decode(&key).map_or(0, |at| at.main);
                let change = Change::parse(&self.bolt, &key, &value)?;
                let Some(change) = change else {
                    if contents.last_change > history.compacted {
                        return Err(self.bolt.damaged("a revision is empty").into());
                    }
                    continue;
                };
                history
                    .add(&change)
                    .map_err(|reason| self.bolt.damaged(reason))?;

                let (key, record) = change.record(&encoder);
                contents.records += 1;
                contents.bytes += (key.len() + record.len()) as u64;
                batch.put(Table::Revisions, key, record);
                if contents.bytes - kept >= BATCH_BYTES {
                    keep(std::mem::take(&mut batch), pairs.progress())?;
                    kept = contents.bytes;
                }
            }
        }
        keep(batch, 1.0)?;

        contents.status = Status {
            hash,
            revision: history.revision(),
            total_keys: history.index.live() as i64,
            size: self.size(),
            version: self.storage_version.clone(),
            state_hash: hash.into(),
        };
        Ok(contents)
    }

    /// Returns kv's tables for this database, without members. Call [`Database::read`] first, which verifies them.
    pub fn view(&self) -> SequentialView<'_> {
        SequentialView::new(self.small_tables(), || self.records())
    }

    /// Returns kv's tables without keys and members.
    pub fn small_tables(&self) -> Memory {
        let small = Memory::default();
        small.commit(&self.small);
        small
    }

    /// Iterates over all stored versions of all keys.
    pub(crate) fn key_values(&self) -> impl Iterator<Item = Result<KeyValue>> {
        self.changes().map(|change| Ok(change?.kv))
    }

    fn changes(&self) -> impl Iterator<Item = Result<Change>> {
        let parse = |(key, value): Pair| Change::parse(&self.bolt, &key, &value);
        let changes = self.pairs(bucket::KEY).map(move |pair| parse(pair?));
        changes.filter_map(Result::transpose)
    }

    fn records(&self) -> Records<'_> {
        let encoder = Encoder::new(&Origin::default());
        let records = self
            .changes()
            .map(move |change| Ok(change?.record(&encoder)));
        Box::new(records)
    }
}

/// Decodes a message that has no unknown fields. A flipped bit in a field number would otherwise just drop the field.
fn exactly<M: Message + Default>(value: &Bytes) -> Option<M> {
    let message = M::decode(value.clone()).ok()?;
    (message.encoded_len() == value.len()).then_some(message)
}

/// A row of the `key` bucket.
struct Change {
    kv: KeyValue,
    version: Version,
}

impl Change {
    /// Parses and validates a row of etcd's `key` bucket. Returns `None` for the empty row that
    /// `etcdutl snapshot restore --bump-revision` adds.
    fn parse(bolt: &Bolt, key: &[u8], value: &Bytes) -> Result<Option<Change>> {
        let at = RevisionKey::decode(key).filter(|at| (1..REVISION_LIMIT).contains(&at.main));
        let at = at.ok_or_else(|| bolt.damaged("a revision has an invalid key"))?;
        let invalid = || bolt.damaged(format!("revision {}.{} is invalid", at.main, at.sub));
        if value.is_empty() && !at.tombstone {
            return Ok(None);
        }

        let kv = exactly::<KeyValue>(value).ok_or_else(invalid)?;
        let is_valid = if at.tombstone {
            (kv.version, kv.create_revision, kv.mod_revision) == (0, 0, 0)
        } else {
            kv.mod_revision == at.main
                && (1..=at.main).contains(&kv.create_revision)
                && (1..VERSION_LIMIT).contains(&kv.version)
        };

        let sub = u32::try_from(at.sub).ok();
        let sub = sub.filter(|_| is_valid && !kv.key.is_empty());
        let version = Version {
            modified: Revision {
                main: at.main,
                sub: sub.ok_or_else(invalid)?,
            },
            created: kv.create_revision,
            version: kv.version,
        };
        Ok(Some(Change { kv, version }))
    }

    /// Encodes this row as a key and a value of kv's [`Table::Revisions`].
    fn record(&self, encoder: &Encoder) -> Pair {
        let key = Bytes::copy_from_slice(&record::key(self.version.modified));
        (key, encoder.stored(&self.kv))
    }
}

/// Checks that no change after the last compaction is missing, and that each change of a key is consistent with its
/// previous version.
struct History {
    compacted: i64,
    last: Revision,
    index: Index,
}

impl History {
    fn new(compacted: i64) -> History {
        let mut index: Index = Index::default();
        index.begin_at(compacted);
        History {
            compacted,
            last: Revision::default(),
            index,
        }
    }

    fn revision(&self) -> i64 {
        self.last.main.max(self.compacted).max(1)
    }

    fn add(&mut self, Change { kv, version }: &Change) -> std::result::Result<(), String> {
        let at = version.modified;
        let is_next = if at.main == self.last.main {
            at.sub.checked_sub(1) == Some(self.last.sub)
        } else {
            at.sub == 0 && at.main == self.revision() + 1
        };
        let leaves_gap = at.main > self.compacted && !is_next;
        if at <= self.last || leaves_gap {
            return Err(format!(
                "changes before revision {}.{} are missing",
                at.main, at.sub
            ));
        }

        let is_consistent = || match self.index.get(&kv.key) {
            Some(_) if version.is_tombstone() => true,
            Some((old, _)) => (old.created, old.version + 1) == (version.created, version.version),
            None => (version.created, version.version) == (at.main, 1),
        };
        if at.main > self.compacted && !is_consistent() {
            return Err(format!(
                "revision {}.{} does not follow from the earlier version of its key",
                at.main, at.sub
            ));
        }

        self.index.restore(&kv.key, *version);
        self.last = at;
        Ok(())
    }
}

/// The pairs of the revisions table, in order.
pub type Records<'a> = Box<dyn Iterator<Item = Result<Pair>> + Send + 'a>;

/// The tables of a file, for sequential scans: reading an earlier revision restarts the scan.
pub struct SequentialView<'a> {
    /// All tables except the revisions.
    small: Memory,
    /// Starts to read the revisions from the file.
    open: Box<dyn Fn() -> Records<'a> + Send + Sync + 'a>,
    /// The last key that was read, and the records after it. The lock is held during a scan.
    position: Mutex<(Option<Bytes>, Peekable<Records<'a>>)>,
}

impl<'a> SequentialView<'a> {
    pub fn new(small: Memory, open: impl Fn() -> Records<'a> + Send + Sync + 'a) -> Self {
        SequentialView {
            small,
            position: Mutex::new((None, open().peekable())),
            open: Box::new(open),
        }
    }
}

impl View for SequentialView<'_> {
    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        mut budget: ScanLimit,
    ) -> Result<Vec<Pair>> {
        if table != Table::Revisions {
            return self.small.scan_page(table, from, to, budget);
        }

        let (last, records) = &mut *self.position.lock();
        if last.take_if(|last| last[..] >= *from).is_some() {
            *records = (self.open)().peekable();
        }

        let is_after = |(key, _): &Pair| to.is_some_and(|to| key[..] >= *to);
        let mut found = Vec::new();
        while !budget.is_spent()
            && let Some(pair) = records.next_if(|pair| !pair.as_ref().is_ok_and(is_after))
        {
            let (key, value) = pair?;
            *last = Some(key.clone());
            if key[..] >= *from {
                budget.spend(&key, &value);
                found.push((key, value));
            }
        }
        Ok(found)
    }
}
