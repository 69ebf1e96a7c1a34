//! Reads etcd's data directory: the database, the members at its last entry, and the log entries after that.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use kv_api::etcdserverpb::AlarmType;
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::kvpb::{LogEntry, Origin, RequestHeader};
use kv_interfaces::tables::Result;
use kv_interfaces::{Fault, reason};
use kv_state::machine::{Command, command};
use kv_storage::wal::Position;

use super::database::Database;
use super::members::Members;
use super::messages::Entry;
use super::requests::Request;
use super::wal::read::Log;
use super::{DATABASE, SNAP_DIR, wal};

/// The values of etcd's flags that affect how a log entry is applied.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    pub max_learners: usize,
    /// The lowest TTL that etcd grants to a lease, in seconds.
    pub min_lease_ttl: i64,
    pub bcrypt_cost: u32,
}

impl Default for Rules {
    fn default() -> Rules {
        Rules {
            max_learners: 1,
            min_lease_ttl: 2,
            bcrypt_cost: 10,
        }
    }
}

/// A data directory in which everything but the keys has been verified.
pub struct EtcdDirectory {
    pub database: Database,
    pub log: Log,
    /// The position of the last log entry that was applied to the database.
    pub applied: Position,
    /// The cluster's members as of the last applied log entry.
    pub members: Members,
    /// Bytes of the log entries that were not applied to the database yet.
    pub log_bytes: u64,
    /// True if keys of the v2 API exist, or were written recently.
    pub has_v2_keys: bool,
    /// True if the database file has an active alarm.
    pub has_alarms: bool,
    /// The member ID and type of each alarm that is in the database, or that an already applied log entry raises or
    /// clears.
    pub known_alarms: BTreeSet<(u64, AlarmType)>,
    rules: Rules,
}

/// The members with which an imported member will run.
pub struct Peers {
    pub own_id: u64,
    pub others: Vec<Peer>,
}

pub struct Peer {
    pub urls: Vec<String>,
    pub is_learner: bool,
}

impl EtcdDirectory {
    /// Reads etcd's database from `data_dir`, and its log from the directory `wal`.
    pub fn read(data_dir: &Path, wal: &Path, rules: Rules) -> Result<EtcdDirectory> {
        let snap = data_dir.join(SNAP_DIR);
        let mut database = Database::open(&data_dir.join(DATABASE))?;
        let log = Log::read(wal)?;

        let snapshot = log.snapshots().next().map_or(0, |snapshot| snapshot.index);
        // etcd may have stopped after it received a database from the leader, and before it renamed that file.
        let received = snap.join(format!("{snapshot:016x}.snap.db"));
        if database.applied < snapshot && received.exists() {
            database = Database::open(&received)?;
        }

        let index = database.applied;
        if index < snapshot {
            let reason =
                format!("it ends at entry {index}, but the log has a snapshot at {snapshot}");
            return Err(Fault::damaged(
                database.path().display().to_string(),
                reason,
            ));
        }

        let term = log.term_at(index)?;
        let (from, members, has_v2_keys) = earlier_members(&snap, &database, &log)?;
        let alarms = database.cluster.alarms(AlarmType::None.into());
        let mut directory = EtcdDirectory {
            has_alarms: database.cluster.has_alarms(),
            known_alarms: alarms
                .iter()
                .map(|alarm| (alarm.member_id, alarm.alarm()))
                .collect(),
            database,
            log,
            applied: Position { term, index },
            members,
            log_bytes: 0,
            has_v2_keys,
            rules,
        };

        directory.follow_log(from)?;
        Ok(directory)
    }

    /// Applies the membership changes from log entry `from` up to the database's last entry. Checks that all later
    /// entries can be decoded.
    fn follow_log(&mut self, from: u64) -> Result<()> {
        let own = self.log.metadata.member_id;
        let mut members = self.members.clone();
        let mut bytes = 0;
        let mut has_v2_keys = false;
        let mut alarms = BTreeMap::new();

        self.log.entries(from, &mut |entry| {
            let request = self.decode(&entry)?;
            has_v2_keys |= matches!(request, Request::V2Key);
            if entry.index > self.applied.index {
                bytes += entry.data.len() as u64;
                return Ok(());
            }
            match request {
                Request::Members(change, member) => {
                    // Do not apply the limit on learners if etcd's database already knows the added member: etcd
                    // accepted it, and `--max-learners` may have changed since.
                    let limit = if self.database.members.has_known(change.member_id) {
                        usize::MAX
                    } else {
                        Rules::default().max_learners
                    };
                    members.change(&change, member, limit);
                }
                Request::Command(_, Command::ClusterMemberAttrSet(request)) => {
                    members.set_attributes(&request);
                }
                Request::Command(_, Command::Alarm(request))
                    if request.action() != AlarmAction::Get =>
                {
                    alarms.insert((request.member_id, request.alarm()), request);
                }
                _ => {}
            }
            Ok(())
        })?;

        self.members = members;
        self.log_bytes = bytes;
        self.has_v2_keys |= has_v2_keys;
        self.known_alarms.extend(alarms.keys());

        // Raise the alarms that were active at the last applied entry. In etcd 3.4, a later entry may already have
        // cleared one in the database, but the entries in between must still be rejected.
        for request in alarms
            .values()
            .filter(|request| request.action() == AlarmAction::Activate)
        {
            self.database.raise(request);
        }

        if self.members.removed.contains(&own) {
            return Err(Fault::CannotImport(reason!(
                "member {own:x} was removed from its etcd cluster, so its data is outdated; use the data of another \
                 member"
            )));
        }
        if self.log.last_index == 0 {
            return Err(Fault::CannotImport(reason!(
                "member {own:x} has not received any data from its etcd cluster yet; move its directories away, \
                 and start it with --initial-cluster-state=existing"
            )));
        }
        Ok(())
    }

    fn decode(&self, entry: &Entry) -> Result<Request> {
        Request::decode(entry).ok_or_else(|| {
            Fault::Unsupported(format!(
                "entry {} in {} has an unknown request, probably from an etcd newer than 3.7; use a newer version of kv",
                entry.index,
                self.log.dir.display()
            ))
        })
    }

    /// Returns the other members at the end of the log.
    pub(crate) fn peers(&self) -> Result<Peers> {
        let mut members = self.members.clone();
        self.log.entries(self.applied.index, &mut |entry| {
            if let Request::Members(change, member) = self.decode(&entry)? {
                members.change(&change, member, self.rules.max_learners);
            }
            Ok(())
        })?;

        let own_id = self.log.metadata.member_id;
        members.current.remove(&own_id);
        let others = members.current.into_values().map(|member| Peer {
            urls: member.peer_urls.unwrap_or_default(),
            is_learner: member.is_learner,
        });
        Ok(Peers {
            own_id,
            others: others.collect(),
        })
    }

    /// Converts the log entries that etcd has not applied to its database into entries of kv's log, and passes them to
    /// `keep`.
    pub fn convert_log(
        &self,
        keep: &mut dyn FnMut(Position, LogEntry) -> Result<()>,
    ) -> Result<()> {
        let mut members = self.members.clone();
        self.log.entries(self.applied.index, &mut |entry| {
            let mut converted = LogEntry::default();
            match self.decode(&entry)? {
                Request::Nothing | Request::V2Key => {}
                Request::Members(change, member) => {
                    if members.change(&change, member, self.rules.max_learners) {
                        converted.membership = Some(members.membership());
                    }
                }
                Request::Command(header, mut command) => {
                    self.complete(&mut command)?;
                    let header = RequestHeader {
                        id: 0,
                        generation: 0,
                        member: false,
                        from_etcd: true,
                        from_etcd_3_4: self.database.cluster_version.starts_with("3.4."),
                        ..header
                    };
                    let proposal = command::proposal(0, Some(header), command, Origin::default());
                    converted.proposals.push(proposal);
                }
            }

            let Entry { term, index, .. } = entry;
            keep(Position { term, index }, converted)
        })
    }

    /// Fills in a command's defaults and hashes its password. etcd does this when it applies a command, but kv expects
    /// it in the log entry.
    fn complete(&self, command: &mut Command) -> Result<()> {
        command::fill_defaults(command, self.rules.min_lease_ttl);
        let (plain, hashed) = if let Command::AuthUserAdd(add) = command {
            (&mut add.password, &mut add.hashed_password)
        } else if let Command::AuthUserChangePassword(change) = command {
            (&mut change.password, &mut change.hashed_password)
        } else {
            return Ok(());
        };

        // The log of etcd 3.4 has passwords in plain text. Replace them with their hashes.
        let plain = std::mem::take(plain);
        if hashed.is_empty() && !plain.is_empty() {
            let hash = bcrypt::hash_with_result(plain, self.rules.bcrypt_cost);
            let hash = hash
                .map_err(|error| Fault::CannotImport(reason!("cannot hash a password: {error}")))?;
            *hashed = BASE64_STANDARD.encode(hash.format_for_version(bcrypt::Version::TwoA));
        }
        Ok(())
    }
}

/// Finds a known membership from which to replay the membership changes in the log. Returns its log index, its members,
/// and whether v2 keys existed. The index is at most the database's applied index.
///
/// Up to etcd 3.5, the members in the database may be wrong, or ahead of its last entry. So this uses the newest valid
/// snapshot. Since 3.6, etcd trusts the database, and 3.7 runs without `.snap` files.
fn earlier_members(snap: &Path, database: &Database, log: &Log) -> Result<(u64, Members, bool)> {
    let reason = "no valid .snap file matches the log, so the members are unknown";
    let mut fault = Fault::damaged(snap.display().to_string(), reason);
    for snapshot in log
        .snapshots()
        .filter(|snapshot| log.has_entries_after(snapshot.index))
    {
        let path = snap.join(wal::file_name(snapshot.term, snapshot.index, "snap"));
        let found = match snapshot.index {
            0 => Some((Members::default(), false)),
            _ => match fs::read(&path) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    fault = Fault::io("read", path, error);
                    None
                }
                read => read.ok().and_then(|bytes| Members::from_snap_file(&bytes)),
            },
        };
        if let Some((members, has_v2_keys)) = found {
            return Ok((snapshot.index, members, has_v2_keys));
        }
    }

    if database.storage_version.is_empty() {
        return Err(fault);
    }
    Ok((database.applied, database.members.clone(), false))
}
