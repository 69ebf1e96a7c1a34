//! Creates the components that connect openraft to the storage of a member.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kv_interfaces::Fault;
use kv_runtime::supervisor::Tasks;
use kv_runtime::threads::run_on;
use openraft::storage::RaftLogStorage;
use openraft::{Config, LogIdOptionExt, Raft};
use tokio::sync::mpsc;

use crate::apply::applier::{Adapter, Applier, OverQuota};
use crate::apply::install::Installer;
use crate::apply::snapshot;
use crate::log::LogStore;
use crate::log::entry::{Runtime, Types};
use crate::log::retention::Retention;
use crate::options::{Environment, Options};
use crate::peers::link::Links;
use crate::peers::network::Network;
use crate::start::open::Opened;

pub(crate) struct Components {
    pub(crate) applier: Arc<Applier>,
    pub(crate) installer: Arc<Installer>,
    pub(crate) retention: Arc<Retention>,
    pub(crate) full: OverQuota,
}

impl Components {
    pub(crate) fn new(opened: &Opened, options: &Options, environment: &Environment) -> Components {
        let Opened { log, state, .. } = opened;
        // The channel is unbounded, because applying entries must not block. It stays short: only proposals from before
        // the NOSPACE alarm send a message.
        let (out_of_space, full) = mpsc::unbounded_channel();
        let applier = Arc::new(Applier {
            identity: opened.identity,
            state: state.clone(),
            log: log.clone(),
            waiters: Arc::default(),
            clock: environment.clock.clone(),
            out_of_space,
            warn_apply: options.warn_apply,
            fatal: environment.fatal.clone(),
        });

        let installer = Installer {
            applier: applier.clone(),
            disk: environment.disk.clone(),
            dir: opened.dir.snap.clone(),
            free_space: opened.free_space.clone(),
            lock: Arc::downgrade(&opened.dir.lock),
            machine: options.machine.clone(),
            ahead_of_log: opened.ahead_of_log.into(),
        };

        Components {
            applier,
            installer: Arc::new(installer),
            retention: Arc::default(),
            full,
        }
    }

    /// Applies the committed entries, and starts openraft on the consensus thread, with its election timer turned off.
    pub(crate) async fn build(
        &self,
        config: Config,
        links: &Arc<Links>,
        tasks: &Tasks,
    ) -> Result<Raft<Types, Adapter>, Fault> {
        let Applier { log, state, .. } = &*self.applier;
        let opened = snapshot::meta(&state.machine.read()).map_err(|error| cannot_start(&error))?;

        let network = Network {
            links: links.clone(),
            state: state.clone(),
            retention: self.retention.clone(),
            log: log.clone(),
        };
        let mut store = LogStore { log: log.clone() };

        let committed = store
            .read_committed()
            .await
            .map_err(|error| cannot_start(&error))?;
        // openraft would read 64 entries at once, whatever their size. If the log lacks any of them, none is applied, and
        // openraft reports that.
        let applied = opened.last_log_id;
        let end = committed.next_index();
        if committed > applied && log.has_all(applied.next_index()..end) {
            self.applier.apply_before(end).await?;
            // These entries can be of any age, so the tokens of their logins may have expired.
            state.machine.write().auth.forget_tokens();
        }

        let (adapter, apply) =
            Adapter::new(self.installer.clone(), tasks.threads.main.clone(), opened);
        let log = log.clone();
        let has_started = adapter.has_started();
        let start = async move {
            let built = Raft::build(log.member_id(), Arc::new(config), network, store, adapter);
            let raft = built.await.map_err(|fatal| cannot_start(&fatal))?;
            log.reports.get_or_init(|| raft.server_metrics());
            has_started.store(true, Ordering::Release);
            // During startup, the timer could start a second election in another term.
            raft.runtime_config().elect(false);
            raft.run();
            Ok::<_, Fault>(raft)
        };
        let raft = run_on(
            &tasks.threads.consensus,
            Runtime::scope(fastrand::u64(..), start),
        )
        .await?;

        tasks.spawn("apply", apply);
        Ok(raft)
    }
}

pub(crate) fn cannot_start(error: &dyn std::fmt::Display) -> Fault {
    Fault::Stopped(format!("cannot start consensus: {error}"))
}
