//! Creates the components that connect openraft to the storage of a member.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::TryStreamExt;
use kv_base::Fault;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{Config, LogIdOptionExt, Raft, RaftLogReader};
use tokio::sync::mpsc;

use crate::log::entry::Types;
use crate::log::retention::Retention;
use crate::log::store::LogStore;
use crate::options::{Environment, Options};
use crate::peers::link::Links;
use crate::peers::network::Network;
use crate::placement::Placement;
use crate::start::open::Opened;
use crate::state::adapter::Adapter;
use crate::state::apply::{Answer, Applier};
use crate::state::install::Installer;
use crate::state::schedule::SnapshotSchedule;
use crate::state::snapshot;
use crate::state::snapshot::Incoming;
use crate::state::space::{Space, Writes};

pub(crate) struct Components {
    pub(crate) applier: Arc<Applier>,
    pub(crate) installer: Arc<Installer>,
    pub(crate) retention: Arc<Retention>,
    /// Receives a message each time that an applied proposal finds this member over its quota.
    pub(crate) full: mpsc::UnboundedReceiver<Option<Answer>>,
}

impl Components {
    pub(crate) fn new(opened: &Opened, options: &Options, environment: &Environment) -> Components {
        let Opened { log, state, .. } = opened;
        // The channel is unbounded, because applying entries must not block. It stays short: only proposals from before
        // the NOSPACE alarm send a message.
        let (out_of_space, full) = mpsc::unbounded_channel();
        let purged = log.bounds().1.map(|id| id.index());
        let applier = Arc::new(Applier {
            identity: opened.identity,
            state: state.clone(),
            log: log.clone(),
            waiters: Arc::default(),
            schedule: Arc::new(SnapshotSchedule::resume(options, purged, state.index())),
            clock: environment.clock.clone(),
            out_of_space,
            warn_apply: options.warn_apply,
            fatal: environment.fatal.clone(),
        });
        let space = Space {
            engine: options.engine,
            disk: environment.disk.clone(),
            dir: opened.dir.snap.clone(),
            free_space: opened.free_space.clone(),
            writes: Writes::default(),
        };
        let installer = Installer {
            applier: applier.clone(),
            space: Arc::new(space),
            lock: Arc::downgrade(&opened.dir.lock),
            machine: options.machine.clone(),
            incoming: Incoming::default(),
            ahead_of_log: opened.ahead_of_log.into(),
        };
        let log_disk = environment.disk.free(&opened.dir.wal);
        let max_log_bytes = log_disk.map_or(u64::MAX, |(_, size)| size / 4);
        Components {
            applier,
            installer: Arc::new(installer),
            retention: Arc::new(Retention::new(options.kept_log_bytes, max_log_bytes)),
            full,
        }
    }

    /// Builds openraft on top of the log and the state. It stays idle until `Raft::run` is called.
    ///
    /// All committed entries are applied first.
    pub(crate) async fn build(
        &self,
        config: Config,
        links: &Arc<Links>,
        placement: &Arc<Placement>,
    ) -> Result<Raft<Types, Adapter>, Fault> {
        let Applier { log, state, .. } = &*self.applier;
        let opened = snapshot::meta(&state.machine.read()).map_err(|error| cannot_start(&error))?;
        let network = Network {
            links: links.clone(),
            state: state.clone(),
            retention: self.retention.clone(),
            log: log.clone(),
            placement: placement.clone(),
        };
        if !log.sole_voter.is_alone() {
            network.isolate();
        }
        let applier = self.applier.clone();
        let mut store = LogStore {
            log: log.clone(),
            apply_now: Arc::new(move |entry| applier.apply_now(entry)),
        };
        let mut adapter = Adapter::new(self.applier.clone(), self.installer.clone(), opened);
        let replayed = replay(&mut store, &mut adapter).await;
        replayed.map_err(|error| cannot_start(&error))?;
        let has_started = adapter.has_started();
        let built = Raft::build(log.member_id(), Arc::new(config), network, store, adapter);
        let raft = built.await.map_err(|fatal| cannot_start(&fatal))?;
        has_started.store(true, Ordering::Release);
        Ok(raft)
    }
}

/// Applies the committed entries, a few at a time. openraft would hold 64 in memory, whatever their size. If the log
/// lacks any of them, none is applied, and openraft reports that.
async fn replay(store: &mut LogStore, adapter: &mut Adapter) -> io::Result<()> {
    let (applied, _) = adapter.applied_state().await?;
    let committed = store.read_committed().await?;
    let range = applied.next_index()..committed.next_index();
    if committed <= applied || !store.log.has_all(range.clone()) {
        return Ok(());
    }
    let entries = store.entries_stream(range).await;
    adapter
        .apply(pin!(entries.map_ok(|entry| (entry, None))))
        .await
}

pub(crate) fn cannot_start(error: &dyn std::fmt::Display) -> Fault {
    Fault::Stopped(format!("cannot start consensus: {error}"))
}
