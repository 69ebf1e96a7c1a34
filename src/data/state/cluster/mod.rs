//! The cluster's state: members and their attributes, alarms, cluster version and downgrade. Does no I/O of its own.
//!
//! The set of members and voters comes only from the Raft membership ([`Cluster::set_membership`]). Each member
//! publishes its own name and client URLs. The ID of a removed member cannot be added again. The only exception is
//! `--force-new-cluster` on a member whose own removal is in its log but not yet applied. IDs are computed exactly as
//! in etcd, so that the same flags give the same IDs.
//!
//! Invariants:
//! - The members are exactly the nodes of the last applied membership.
//! - An ID is never both a member and removed.
//! - The incarnation is 0 only while it is unknown.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::digest;
use aws_lc_rs::digest::SHA1_FOR_LEGACY_USE_ONLY;
use kv_api::error::{ApiError, Error, Unlisted};
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType, DowngradeInfo, Member};
use kv_api::kvpb::{AlarmRecord, ClusterRecord, MemberRecord, Membership};
use kv_interfaces::tables::{Batch, Table, View};
use kv_interfaces::{Fault, tables};
use prost::Message;

/// The key in [`Table::Meta`] that stores the cluster version, the downgrade job and the incarnation.
const CLUSTER: &[u8] = b"cluster";

/// The ID of a member that is part of the first configuration.
pub fn member_id(peer_urls: &[String], token: &str) -> u64 {
    hash_member(peer_urls, token.as_bytes())
}

/// The ID of a member that is added to a running cluster.
pub fn added_member_id(peer_urls: &[String], unix_seconds: i64) -> u64 {
    hash_member(peer_urls, unix_seconds.to_string().as_bytes())
}

fn hash_member(peer_urls: &[String], rest: &[u8]) -> u64 {
    let mut urls: Vec<&String> = peer_urls.iter().collect();
    urls.sort();

    let mut hash = digest::Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    urls.iter().for_each(|url| hash.update(url.as_bytes()));
    hash.update(rest);
    first_eight(hash)
}

/// The ID of the cluster that starts with these members.
pub fn cluster_id(member_ids: &[u64]) -> u64 {
    restored_cluster_id(member_ids, &[])
}

/// Returns the ID of a cluster that is restored from a snapshot. It is a hash of the member IDs and of `data`, which
/// identifies the snapshot, so a member that was restored from another snapshot cannot join.
pub fn restored_cluster_id(member_ids: &[u64], data: &[u64]) -> u64 {
    let mut ids = member_ids.to_vec();
    ids.sort_unstable();

    let mut hash = digest::Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    let numbers = ids.iter().chain(data);
    numbers.for_each(|number| hash.update(&number.to_be_bytes()));
    first_eight(hash)
}

fn first_eight(hash: digest::Context) -> u64 {
    hash.finish()
        .as_ref()
        .iter()
        .take(8)
        .fold(0, |id, byte| id << 8 | u64::from(*byte))
}

/// The replicated state that describes the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    members: BTreeMap<u64, Member>,
    /// See [`Cluster::has_started`].
    started: BTreeSet<u64>,
    removed: BTreeSet<u64>,
    /// The member ID and type of each alarm, and whether a member has raised it. Types that this version does not know
    /// are kept too.
    alarms: BTreeMap<(u64, i32), bool>,
    /// The cluster version, the downgrade and the incarnation, as they are stored.
    record: ClusterRecord,
}

impl Cluster {
    pub fn restore(view: &dyn View) -> tables::Result<Cluster> {
        let mut cluster = Cluster::default();
        for (_, value) in tables::whole_table(view, Table::Members)? {
            let record: MemberRecord = decode("table of members", &value)?;
            let member = record.member.unwrap_or_default();
            if record.started {
                cluster.started.insert(member.id);
            }
            if record.removed {
                cluster.removed.insert(member.id);
            } else {
                cluster.members.insert(member.id, member);
            }
        }

        for (_, value) in tables::whole_table(view, Table::Alarms)? {
            let alarm: AlarmRecord = decode("table of alarms", &value)?;
            let key = (alarm.member_id, alarm.alarm);
            cluster.alarms.insert(key, alarm.automatic);
        }

        if let Some(value) = view.get(Table::Meta, CLUSTER)? {
            cluster.record = decode("cluster record", &value)?;
        }

        Ok(cluster)
    }

    /// A random number that distinguishes this cluster from others with the same IDs. It is 0 until the first leader's
    /// first entry is applied.
    pub fn incarnation(&self) -> u64 {
        self.record.incarnation
    }

    /// Returns true if `--force-new-cluster` created this cluster.
    pub fn is_forced(&self) -> bool {
        self.record.forced
    }

    /// The incarnations from whose data this cluster was forced or restored, oldest first.
    pub fn ancestors(&self) -> &[u64] {
        &self.record.ancestors
    }

    /// The ancestors of a cluster that is forced or restored from this data.
    pub fn lineage(&self) -> Vec<u64> {
        let own = Some(self.incarnation()).filter(|own| *own != 0);
        self.ancestors().iter().copied().chain(own).collect()
    }

    /// Sets the ancestors of data that is read from a snapshot in etcd's format.
    pub fn set_ancestors(&mut self, batch: &mut Batch, ancestors: Vec<u64>) {
        self.record.ancestors = ancestors;
        self.put_record(batch);
    }

    /// Sets the random number that identifies this cluster. An existing number is replaced only if `replaces` is set.
    pub fn set_incarnation(&mut self, batch: &mut Batch, number: u64, replaces: bool) {
        debug_assert_ne!(number, 0, "0 is reserved for an unknown incarnation");
        if self.record.incarnation != 0 && !replaces {
            return;
        }

        self.record.forced = self.record.incarnation != 0;
        self.record.ancestors = self.lineage();
        self.record.incarnation = number;
        self.put_record(batch);
    }

    /// Clears the random number that identifies the cluster, because the data is being restored into a new cluster.
    pub(crate) fn forget_incarnation(&mut self, batch: &mut Batch) {
        if self.record.incarnation != 0 || self.record.imported {
            self.record.ancestors = self.lineage();
            self.record.incarnation = 0;
            self.record.imported = false;
            self.record.forced = false;
            self.put_record(batch);
        }
    }

    /// Returns true if the cluster was imported from the data directories of etcd members. Each member may then have
    /// begun at a different log entry.
    pub fn is_imported(&self) -> bool {
        self.record.imported
    }

    /// Records that this cluster continues an etcd cluster, which had `removed` these members.
    pub fn set_imported(&mut self, batch: &mut Batch, removed: impl Iterator<Item = u64>) {
        self.record.imported = true;
        // The record must be equal on all members, but each imports its own database.
        self.record.ancestors.clear();
        self.put_record(batch);
        removed.for_each(|id| self.remove_member(batch, id));
    }

    // Members

    /// All members by ascending ID.
    pub fn members(&self) -> impl ExactSizeIterator<Item = &Member> {
        self.members.values()
    }

    pub fn member(&self, id: u64) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Returns true if the member has ever published its attributes in this cluster, even if it was removed since. Such a
    /// member has durably stored the incarnation.
    pub fn has_started(&self, id: u64) -> bool {
        self.started.contains(&id)
    }

    /// Returns true if `id` belonged to a removed member. Such an ID cannot be added again.
    pub fn is_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    /// Returns true if `id` is a member, or was one.
    pub fn knows(&self, id: u64) -> bool {
        self.members.contains_key(&id) || self.is_removed(id)
    }

    /// The IDs of all removed members.
    pub fn removed(&self) -> impl Iterator<Item = u64> {
        self.removed.iter().copied()
    }

    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| !member.is_learner)
    }

    /// Applies a Raft membership: the members, their peer URLs, and which members are voters or are joining as voters.
    pub fn set_membership(&mut self, batch: &mut Batch, membership: &Membership) {
        let is_gone = |id: &u64| membership.nodes.iter().all(|node| node.id != *id);
        let gone: Vec<u64> = self.members.keys().copied().filter(is_gone).collect();
        for id in gone {
            self.remove_member(batch, id);
        }

        let votes = |id: u64| {
            let mut configs = membership.configs.iter();
            configs.any(|config| config.voters.contains(&id))
        };
        for node in &membership.nodes {
            let old = self.members.get(&node.id);
            let mut member = old.cloned().unwrap_or_else(|| Member {
                id: node.id,
                name: node.name.clone(),
                ..Member::default()
            });
            member.peer_urls = node.peer_urls.clone();
            member.is_learner = !votes(node.id) && !node.joins;
            self.put_member(batch, member);
        }

        debug_assert_eq!(
            self.members.len(),
            membership.nodes.len(),
            "the members are the nodes of the membership"
        );
        debug_assert!(
            self.removed.iter().all(|id| self.member(*id).is_none()),
            "an ID is never both a member and removed"
        );
    }

    /// Stores the attributes that a member has published. Ignores an unknown member.
    pub fn set_attributes(
        &mut self,
        batch: &mut Batch,
        id: u64,
        name: &str,
        client_urls: &[String],
    ) {
        if let Some(old) = self.members.get(&id) {
            let mut member = old.clone();
            member.name = name.to_string();
            member.client_urls = client_urls.to_vec();
            // Attributes from before the first incarnation were published to etcd.
            if self.record.incarnation != 0 {
                self.started.insert(id);
            }

            self.members.insert(id, member);
            self.write_member(batch, id);
        }
    }

    fn put_member(&mut self, batch: &mut Batch, member: Member) {
        if self.members.get(&member.id) == Some(&member) {
            return;
        }

        let id = member.id;
        self.members.insert(id, member);
        // With `--force-new-cluster`, a member that was just removed can return: see the module comment.
        self.removed.remove(&id);
        self.write_member(batch, id);
    }

    fn remove_member(&mut self, batch: &mut Batch, id: u64) {
        self.members.remove(&id);
        self.removed.insert(id);
        self.write_member(batch, id);
    }

    fn write_member(&self, batch: &mut Batch, id: u64) {
        let member = self.member(id).cloned();
        let record = MemberRecord {
            removed: member.is_none(),
            started: self.has_started(id),
            member: Some(member.unwrap_or_else(|| Member {
                id,
                ..Member::default()
            })),
        };
        batch.put(
            Table::Members,
            id.to_be_bytes().to_vec(),
            record.encode_to_vec(),
        );
    }

    // Checks before a change of members is proposed

    /// Checks that a member with this ID and these peer URLs can be added to the cluster.
    pub fn check_add(
        &self,
        id: u64,
        peer_urls: &[String],
        learner: bool,
        max_learners: usize,
    ) -> Result<(), ApiError> {
        self.check_new(id)?;
        self.check_urls(id, peer_urls)?;
        if learner && self.members.len() - self.voters().count() >= max_learners {
            return Err(ApiError::TooManyLearners);
        }
        Ok(())
    }

    /// Checks that no member has ever had this ID.
    pub fn check_new(&self, id: u64) -> Result<(), ApiError> {
        if self.is_removed(id) {
            return Err(ApiError::MemberNotFound);
        }
        if self.members.contains_key(&id) {
            Err(ApiError::MemberExist)
        } else {
            Ok(())
        }
    }

    /// Returns the member, or the error for an unknown ID.
    pub fn check_member(&self, id: u64) -> Result<&Member, ApiError> {
        self.members.get(&id).ok_or(ApiError::MemberNotFound)
    }

    /// Checks that member `id` exists, and that its peer URLs can be changed to `peer_urls`.
    pub fn check_update(&self, id: u64, peer_urls: &[String]) -> Result<(), ApiError> {
        self.check_member(id)?;
        self.check_urls(id, peer_urls)
    }

    /// Checks that member `id` is a learner. Does not check whether it has caught up.
    pub fn check_promote(&self, id: u64) -> Result<(), ApiError> {
        if self.check_member(id)?.is_learner {
            Ok(())
        } else {
            Err(ApiError::MemberNotLearner)
        }
    }

    fn check_urls(&self, id: u64, peer_urls: &[String]) -> Result<(), ApiError> {
        let others = self.members.values().filter(|member| member.id != id);
        let taken = |url: &String| others.clone().any(|other| other.peer_urls.contains(url));
        if peer_urls.iter().any(taken) {
            return Err(ApiError::PeerURLExist);
        }
        Ok(())
    }

    /// Counts the voters that have started. A member counts as started once it has published its name.
    fn started(&self) -> usize {
        let started = |member: &&Member| !member.name.is_empty();
        self.voters().filter(started).count()
    }

    /// The `--strict-reconfig-check` for adding a member. `connected` counts this member and the voters that it has
    /// been continuously connected to.
    pub fn strict_add(&self, learner: bool, connected: usize) -> Result<(), ApiError> {
        let voters = self.voters().count();
        let started = self.started();
        let quorum = quorum(voters + 1);
        let first_addition = voters == 1 && started == 1;

        let needs_started_quorum = !learner && !first_addition;
        if needs_started_quorum && started < quorum {
            return Err(ApiError::MemberNotEnoughStarted);
        }
        if voters != 1 && connected < quorum {
            return Err(ApiError::Unhealthy);
        }
        Ok(())
    }

    /// The `--strict-reconfig-check` for removing a member. `linked` is true if `id` is the local member, or is
    /// connected to the local member.
    pub fn strict_remove(&self, id: u64, linked: bool, connected: usize) -> Result<(), ApiError> {
        let member = self.check_member(id)?;
        if member.is_learner {
            return Ok(());
        }

        let others = self.voters().count() - 1;
        let started = self.started() - usize::from(!member.name.is_empty());
        let quorum = quorum(others);
        if started < quorum {
            return Err(ApiError::MemberNotEnoughStarted);
        }
        if linked && connected.saturating_sub(1) < quorum {
            return Err(ApiError::Unhealthy);
        }
        Ok(())
    }

    /// The `--strict-reconfig-check` for promoting a learner.
    pub fn strict_promote(&self) -> Result<(), ApiError> {
        let voters = self.voters().count() + 1;
        if self.started() + 1 < quorum(voters) {
            return Err(ApiError::MemberNotEnoughStarted);
        }
        Ok(())
    }

    // Alarms

    /// All alarms of one type, or all of them for `NONE`.
    pub fn alarms(&self, kind: i32) -> Vec<AlarmMember> {
        let asked = |(_, own): &&(u64, i32)| kind == AlarmType::None as i32 || *own == kind;
        let found = self.alarms.keys().filter(asked);
        found.map(|(id, kind)| alarm_member(*id, *kind)).collect()
    }

    pub fn has_alarms(&self) -> bool {
        !self.alarms.is_empty()
    }

    /// Returns true if any member has raised the alarm.
    pub fn has_alarm(&self, kind: AlarmType) -> bool {
        self.alarms.keys().any(|(_, own)| *own == kind as i32)
    }

    /// Returns the members that have raised a NOSPACE alarm at their quota. The alarms of clients are left out.
    pub fn full_members(&self) -> impl Iterator<Item = u64> {
        let alarms = self.alarms.iter();
        alarms.filter_map(|(&(id, kind), &automatic)| {
            (automatic && kind == AlarmType::Nospace as i32).then_some(id)
        })
    }

    /// Lists, raises or clears alarms. `automatic` is true if the request comes from a member, and not from a client.
    pub fn alarm(
        &mut self,
        batch: &mut Batch,
        request: &AlarmRequest,
        automatic: bool,
    ) -> Result<Vec<AlarmMember>, Error> {
        let id = request.member_id;
        let kind = request.alarm;
        let key = [&id.to_be_bytes()[..], &kind.to_be_bytes()[..]].concat();
        let found = alarm_member(id, kind);

        match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => Ok(self.alarms(kind)),
            Ok(AlarmAction::Activate) if kind == AlarmType::None as i32 => Ok(Vec::new()),
            Ok(AlarmAction::Activate) => {
                // A client takes over a member's alarm, so that it stays until a client clears it.
                let was_automatic = self.alarms.get(&(id, kind)).copied();
                let is_takeover = was_automatic == Some(true) && !automatic;
                if was_automatic.is_none() || is_takeover {
                    self.alarms.insert((id, kind), automatic);
                    let record = AlarmRecord {
                        member_id: id,
                        alarm: kind,
                        automatic,
                    };
                    batch.put(Table::Alarms, key, record.encode_to_vec());
                }
                Ok(vec![found])
            }
            Ok(AlarmAction::Deactivate) => {
                if self.alarms.remove(&(id, kind)).is_none() {
                    return Ok(Vec::new());
                }
                batch.delete(Table::Alarms, key);
                Ok(vec![found])
            }
            Err(_) => Err(Unlisted::UnknownAlarmAction.into()),
        }
    }

    // Version

    /// The cluster version, such as `3.7.0`; empty while it is unknown.
    pub fn version(&self) -> &str {
        &self.record.version
    }

    pub fn set_version(&mut self, batch: &mut Batch, version: &str) {
        self.record.version = version.to_string();
        self.put_record(batch);
    }

    pub fn downgrade(&self) -> DowngradeInfo {
        DowngradeInfo {
            enabled: self.record.downgrade_target.is_some(),
            target_version: self.record.downgrade_target.clone().unwrap_or_default(),
        }
    }

    /// Starts a downgrade job, or with `None` ends it.
    pub(crate) fn set_downgrade(&mut self, batch: &mut Batch, target: Option<&str>) {
        self.record.downgrade_target = target.map(str::to_string);
        self.put_record(batch);
    }

    fn put_record(&self, batch: &mut Batch) {
        batch.put(Table::Meta, CLUSTER, self.record.encode_to_vec());
    }
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

fn alarm_member(member_id: u64, alarm: i32) -> AlarmMember {
    AlarmMember { member_id, alarm }
}

fn decode<M: Message + Default>(place: &str, value: &[u8]) -> tables::Result<M> {
    M::decode(value).map_err(|error| Fault::damaged(place, error.to_string()))
}

#[cfg(test)]
mod tests;
