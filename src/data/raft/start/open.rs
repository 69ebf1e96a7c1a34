//! Opens a member's log, tables and state machine, and checks that they belong together.
//!
//! - The data directory is locked before the log and the tables are opened, and unlocked after they are closed.
//! - Tables without a log are a fault, and so are log entries without tables. Neither starts as an empty member.
//! - If a log exists, the IDs of the member and the cluster come from the log, and not from the flags.

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_interfaces::tables::Batch;
use kv_interfaces::{Fault, LocalCause, Reason};
use kv_state::cluster::Cluster;
use kv_state::machine::{Machine, founding};
use kv_storage::disk::Disk;
use kv_storage::tables::Tables;
use kv_storage::tables::successor;
use kv_storage::wal::{Recovered, Wal};
use kv_storage::{FreeSpace, wal};
use tracing::{info, warn};

use super::data_dir::DataDir;
use super::{data_dir, pair};
use crate::admission::LocalMember;
use crate::apply::State;
use crate::apply::checkpoint::CheckpointConfig;
use crate::identity::Identity;
use crate::initial::{InitialState, Plan};
use crate::log::{Log, entry};
use crate::options::{Environment, Options};

/// The storage of a member, opened and checked.
pub(crate) struct Opened {
    pub(crate) identity: Identity,
    /// The initial members, if this member must found the cluster.
    pub(crate) plan: Option<Plan>,
    /// The cluster after the last entry of the log.
    pub(crate) local: LocalMember,
    pub(crate) log: Arc<Log>,
    pub(crate) state: Arc<State>,
    /// Where the index checkpoint is kept.
    pub(crate) checkpoint: CheckpointConfig,
    /// If a snapshot replaced the tables and the log has not caught up, the tables' last applied index; otherwise 0.
    pub(crate) ahead_of_log: u64,
    pub(crate) free_space: Arc<FreeSpace>,
    /// The locked data directory. It is declared last, so that everything else is closed before it is unlocked.
    pub(crate) dir: DataDir,
}

impl Opened {
    /// Opens and checks the storage. Blocks while it reads the data.
    pub(crate) fn open(options: &Options, environment: &Environment) -> Result<Opened, Fault> {
        let disk = &environment.disk;
        let dir = DataDir::open(&**disk, &options.data_dir, options.wal_dir.as_deref())?;
        if dir.has_member {
            info!(
                data_dir = %options.data_dir.display(),
                dir_type = "member",
                "server has already been initialized"
            );
        }
        if !dir.has_log && dir.has_data {
            return Err(lost_log(options, &**disk, &dir));
        }

        let planned = if dir.has_log {
            None
        } else {
            Some(options.initial.plan()?)
        };
        let (wal, recovered) = open_wal(options, environment, &dir, planned.as_ref())?;
        let identity = Identity {
            cluster_id: recovered.cluster_id,
            member_id: recovered.member_id,
        };

        let plan = plan_for(options, &recovered, identity, planned)?;
        let log = Log::new(wal, &recovered, identity.member_id, options.log_bytes)
            .map_err(|error| Fault::damaged("the log", error.to_string()))?;
        if log.bounds().1.is_some() && !dir.has_data {
            return Err(lost_data(options, &dir));
        }

        let was_replaced = successor::recover(&**disk, &dir.snap)?;
        let free_space = Arc::new(FreeSpace::new(disk.clone(), &dir.member, &dir.wal, true));
        // Allocate the reserve of disk space before anything else takes that space.
        free_space.measure(0);

        let tables = open_tables(options, environment, &dir, &log)?;
        pair::check(&**disk, &dir)?;

        let checkpoint = CheckpointConfig {
            disk: disk.clone(),
            dir: dir.snap.clone(),
            min_records: options.checkpoint_records,
        };
        let machine = checkpoint.restore(&tables, &options.machine)?;
        let ahead_of_log = align_log(options, &**disk, &dir, &log, &machine, was_replaced)?;

        let local = local_member(identity, &log, &machine, options, dir.has_log)?;
        let history = options.history_bytes;
        let now = environment.clock.uptime();
        let state = State::new(identity.member_id, machine, tables, history, now);
        Ok(Opened {
            identity,
            plan,
            local,
            log,
            state: Arc::new(state),
            checkpoint,
            ahead_of_log,
            free_space,
            dir,
        })
    }

    /// Initializes the log of a single-member cluster as if the member had lost the election of term 1. The first
    /// leader then has term 2, as in etcd.
    pub(crate) fn found_alone(&self) -> Result<(), Fault> {
        let members = self.plan.as_ref().map(|plan| &plan.members);
        let alone = members.filter(|members| members.len() == 1);
        match alone.and_then(|members| members.get(&self.identity.member_id)) {
            Some(peer) => self.log.found(peer.clone()),
            None => Ok(()),
        }
    }

    /// Returns the applied members, and those at the end of the log. Before the first entry of a founder, only the flags
    /// list them.
    pub(crate) fn members(&self) -> BTreeMap<u64, entry::Peer> {
        if let Some(plan) = &self.plan {
            return plan.members.clone();
        }

        let applied = self.state.cluster().clone();
        let members = applied.members().chain(self.local.cluster.members());
        let peers = members.map(|member| {
            let peer = entry::Peer {
                peer_urls: member.peer_urls.clone(),
                name: member.name.clone(),
                joins: false,
            };
            (member.id, peer)
        });
        peers.collect()
    }

    /// Makes this member the only one, by appending a membership entry. All entries in the log count as committed,
    /// because some of them may have been acknowledged to clients.
    ///
    /// This entry reuses the last term, so another member may have a different entry with the same term and index. The
    /// logs never conflict: the entry also gives the cluster a new incarnation, and the former members are rejected.
    pub(crate) fn force_sole_member(&mut self, revision: Option<i64>) -> Result<(), Fault> {
        let own = self.identity.member_id;
        let mut peer = self.members().remove(&own).ok_or_else(|| {
            Fault::WrongFiles(
                "--force-new-cluster: the data of this member does not list it as a member; use the data of another \
                 member, or restore a snapshot"
                    .into(),
            )
        })?;
        peer.joins = false;
        self.plan = None;

        info!(
            "cluster-id" = format!("{:x}", self.identity.cluster_id),
            "local-member-id" = format!("{own:x}"),
            "commit-index" = self.log.last_index(),
            "forcing restart member"
        );
        if revision.is_none() {
            warn!(
                "if this member lacks writes of the others, their revisions are used again, and a resumed watch silently \
                 misses changes. Restart the clients that watch or cache keys, or add --raise-revision"
            );
        }

        // The state records a force as the replacement of an incarnation. Restored or imported data has none yet.
        if self.local.cluster.incarnation() == 0 {
            self.log.force_membership(own, peer.clone(), 0)?;
        }
        self.log.force_membership(own, peer, revision.unwrap_or(0))
    }

    /// Returns a revision that no client of the former members has seen.
    pub(crate) fn unused_revision(&self, now_ms: i64) -> i64 {
        let applied = self.state.machine.read().store.revision();
        founding::unused_revision(applied, now_ms)
    }
}

/// Describes the cluster as it will be once the whole log is applied. After a crash, the tables lack the newest changes.
fn local_member(
    own: Identity,
    log: &Log,
    machine: &Machine,
    options: &Options,
    has_log: bool,
) -> Result<LocalMember, Fault> {
    let applied = machine.applied().map(|applied| applied.index);
    let is_applied = applied >= Some(log.last_index());
    let changes = log.cluster_changes_after(applied);
    let changes =
        changes.map_err(|error| Fault::Stopped(format!("cannot read the log: {error}")))?;

    let mut cluster = Cluster::clone(&machine.cluster);
    let applied = machine
        .membership()
        .and_then(|record| record.membership.clone());
    let mut newest = applied.unwrap_or_default();
    let unused = &mut Batch::default();
    for change in changes {
        if let Some(membership) = &change.membership {
            newest = entry::membership_record(membership);
            cluster.set_membership(unused, &newest);
        }
        if change.incarnation != 0 {
            cluster.set_incarnation(unused, change.incarnation, change.membership.is_some());
        }
    }

    let voters = newest.configs.iter().flat_map(|config| &config.voters);
    let is_sole_voter = voters.eq([&own.member_id]);
    // The forced entry also raises the revision. It removes no member if there is no other.
    let raises_alone = options.raise_revision && is_sole_voter && cluster.members().len() == 1;
    Ok(LocalMember {
        own,
        cluster: Arc::new(cluster),
        is_starting: true,
        // As in etcd, the flag has no effect on a member without a log.
        is_forcing: has_log && (options.force_new_cluster || raises_alone),
        is_sole_voter,
        is_unwritten: is_applied && machine.is_empty(),
    })
}

/// Checks that the log matches the state machine, and sets the log's applied index. `was_replaced` is true if a
/// snapshot has replaced the tables. Returns the value of [`Opened::ahead_of_log`].
fn align_log(
    options: &Options,
    disk: &dyn Disk,
    dir: &DataDir,
    log: &Arc<Log>,
    machine: &Machine,
    was_replaced: bool,
) -> Result<u64, Fault> {
    let applied = machine.applied().as_ref().map(entry::log_id_from);
    let (last, purged) = log.bounds();
    let place = &options.data_dir;
    let term_at = |at| log.term_at(at);
    data_dir::check_order(place, applied, last, purged, was_replaced, term_at)?;

    let ahead_of_log = applied.filter(|applied| log.advance_to(*applied));
    if was_replaced && ahead_of_log.is_none() {
        successor::forget(disk, &dir.snap)?;
    }
    if let Some(applied) = applied {
        log.set_applied(applied.index());
    }
    Ok(ahead_of_log.map_or(0, |id| id.index()))
}

/// Opens the tables, which flush only what is durable in the log.
fn open_tables(
    options: &Options,
    environment: &Environment,
    dir: &DataDir,
    log: &Arc<Log>,
) -> Result<Arc<Tables>, Fault> {
    let log = log.clone();
    let fatal = environment.fatal.clone();
    let tables = Tables::open(
        environment.disk.clone(),
        &dir.snap,
        options.tables.clone(),
        Box::new(move || log.durable()),
        Box::new(move |fault| fatal.stop(&fault)),
    )?;
    Ok(Arc::new(tables))
}

fn open_wal(
    options: &Options,
    environment: &Environment,
    dir: &DataDir,
    planned: Option<&Plan>,
) -> Result<(Wal, Recovered), Fault> {
    let identity = planned.map(|plan| plan.identity);
    let wal_options = wal::Options {
        segment_bytes: options.segment_bytes,
        no_sync: options.no_sync,
        cluster_id: identity.map_or(0, |identity| identity.cluster_id),
        member_id: identity.map_or(0, |identity| identity.member_id),
        check_entry: entry::check_level,
        ..wal::Options::default()
    };

    let fatal = environment.fatal.clone();
    let opened = Wal::open(
        environment.disk.clone(),
        &dir.wal,
        wal_options,
        Box::new(move |fault| fatal.stop(fault)),
    )?;
    if opened.1.repaired {
        warn!(path = %dir.wal.display(), "repaired WAL");
    }
    Ok(opened)
}

/// Returns the error for data without a log. If the `pair` file is still in the log's directory, the log is lost.
/// Otherwise, the log's disk may just not be mounted yet.
fn lost_log(options: &Options, disk: &dyn Disk, dir: &DataDir) -> Fault {
    let place = dir.wal.display();
    let left = disk.list(&dir.wal).unwrap_or_default();
    if left.contains(&dir.wal.join(wal::PAIR)) {
        let reason = "the log is lost, but the data that belongs to it is there";
        return Fault::damaged(place.to_string(), reason);
    }
    Fault::WrongFiles(format!(
        "{} has data, but there is no log in {place}: is its disk mounted? If the log is lost and other members have \
         the data, move the data directory aside, and start this member with --initial-cluster-state=existing",
        options.data_dir.display()
    ))
}

/// The error for a non-empty log without data. The data's disk may just not be mounted yet.
fn lost_data(options: &Options, dir: &DataDir) -> Fault {
    Fault::WrongFiles(format!(
        "there is a log in {}, but no data in {}: is its disk mounted? If the data is lost and other members have it, \
         move the log directory aside, and start this member with --initial-cluster-state=existing",
        dir.wal.display(),
        options.data_dir.display()
    ))
}

/// Decides whether this member founds the cluster. Founding requires an empty log, and flags that still describe this
/// member. An added or replacement member waits for the other members instead. So does a member that has voted, because
/// a cluster then exists.
fn plan_for(
    options: &Options,
    recovered: &Recovered,
    identity: Identity,
    planned: Option<Plan>,
) -> Result<Option<Plan>, Fault> {
    let has_had_entries = recovered.last.is_some() || recovered.purged.is_some();
    if has_had_entries || recovered.vote.is_some() {
        info!(
            local_member_id = format!("{:x}", identity.member_id),
            cluster_id = format!("{:x}", identity.cluster_id),
            "restarting local member"
        );
        return Ok(None);
    }

    let plan = match (planned, options.initial.state) {
        (Some(plan), _) => plan,
        // The member was added to a running cluster and has received nothing yet.
        (None, InitialState::Existing(_)) => return Ok(None),
        (None, InitialState::New) => options.initial.plan()?,
    };
    if plan.identity.cluster_id != identity.cluster_id {
        let text = format!(
            "{} belongs to member {:x} of cluster {:x}, but the flags describe member {:x} of cluster {:x}",
            options.data_dir.display(),
            identity.member_id,
            identity.cluster_id,
            plan.identity.member_id,
            plan.identity.cluster_id
        );
        let reason = Reason::new(LocalCause::OtherMember, text);
        return Err(Fault::Misconfigured(reason));
    }
    Ok(Some(plan).filter(|plan| plan.identity == identity))
}
