//! The state that results from applying the log on this member.

pub(crate) mod applier;
pub(crate) mod checkpoint;
pub(crate) mod hashes;
pub(crate) mod install;
pub(crate) mod recent_changes;
pub(crate) mod snapshot;
pub(crate) mod waiters;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use kv_interfaces::Uptime;
use kv_runtime::threads;
use kv_state::cluster::Cluster;
use kv_state::machine::Machine;
use kv_storage::tables::Tables;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::watch;

use self::hashes::StateHashes;
use self::recent_changes::{AppliedChange, RecentChanges};

/// The last applied log entry, and the store's revision after it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    pub term: u64,
    pub index: u64,
    pub revision: i64,
}

impl Applied {
    /// Returns a placeholder change with this index and revision and no events. It marks where the recent changes begin.
    fn as_change(self, at: Uptime) -> AppliedChange {
        AppliedChange {
            index: self.index,
            revision: self.revision,
            at,
            events: Vec::new(),
        }
    }
}

/// The applied state. Apart from log entries and snapshots, only lease timers and compaction steps change it.
pub(crate) struct State {
    member_id: u64,
    pub(crate) machine: StoreLock,
    /// The members, alarms and versions of `machine`, for threads that must not wait for its lock.
    cluster: ArcSwap<Cluster>,
    pub(crate) tables: Arc<Tables>,
    pub(crate) recent_changes: RecentChanges,
    /// Recent hashes of the state, which are compared with those of other members.
    pub(crate) hashes: StateHashes,
    pub(crate) applied: watch::Sender<Applied>,
    /// Term of the last applied entry.
    pub(crate) term: watch::Sender<u64>,
    /// The revision of the last compaction. It is also sent when there may be more records to delete.
    pub(crate) compacted: watch::Sender<i64>,
    /// The version of the users and roles. It is updated before any later event becomes visible.
    pub(crate) auth: watch::Sender<u64>,
    /// How many stored values were loaded to apply entries. One entry can need millions.
    pub(crate) loaded: AtomicU64,
}

/// The lock around the state machine. It is never held across an `await`. A large deletion can hold it for seconds,
/// so the consensus thread must not take it.
pub(crate) struct StoreLock(RwLock<Machine>);

impl StoreLock {
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Machine> {
        debug_assert!(!threads::is_consensus_thread(), "heartbeats would wait");
        self.0.read()
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Machine> {
        debug_assert!(!threads::is_consensus_thread(), "heartbeats would wait");
        self.0.write()
    }

    pub(crate) fn is_locked(&self) -> bool {
        self.0.is_locked()
    }

    pub(crate) fn try_read_for(&self, timeout: Duration) -> Option<RwLockReadGuard<'_, Machine>> {
        self.0.try_read_for(timeout)
    }
}

impl State {
    /// Wraps the state that was loaded at startup.
    pub(crate) fn new(
        member_id: u64,
        machine: Machine,
        tables: Arc<Tables>,
        history_bytes: usize,
        now: Uptime,
    ) -> State {
        let last = machine.applied().unwrap_or_default();
        let applied = Applied {
            term: last.term,
            index: last.index,
            revision: machine.store.revision(),
        };
        let state = State {
            member_id,
            recent_changes: RecentChanges::new(applied.as_change(now), history_bytes),
            hashes: StateHashes::default(),
            applied: watch::Sender::new(applied),
            term: watch::Sender::new(last.term),
            compacted: watch::Sender::new(machine.store.compacted()),
            auth: watch::Sender::new(machine.auth.epoch()),
            cluster: ArcSwap::new(machine.cluster.clone()),
            loaded: AtomicU64::new(0),
            machine: StoreLock(RwLock::new(machine)),
            tables,
        };
        state.hashes.restart(&state.machine.read());
        state
    }

    /// Index of the last applied entry.
    pub(crate) fn index(&self) -> u64 {
        self.applied.borrow().index
    }

    /// Returns true if this member is a learner, which rejects most client requests.
    pub(crate) fn is_learner(&self) -> bool {
        let cluster = self.cluster.load();
        cluster
            .member(self.member_id)
            .is_some_and(|member| member.is_learner)
    }

    /// The incarnation of the cluster, or 0 while it is not known.
    pub(crate) fn incarnation(&self) -> u64 {
        self.cluster.load().incarnation()
    }

    /// The members, alarms and versions as of the last applied entry. Never waits.
    pub(crate) fn cluster(&self) -> Guard<Arc<Cluster>> {
        self.cluster.load()
    }
}
