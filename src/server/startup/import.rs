//! Starts a member on etcd's data directory. [`kv_etcd_files::import`] does the work.

use kv_base::Fault;
use kv_etcd_files::directory::Rules;
use kv_etcd_files::dirs::Dirs;
use kv_etcd_files::import;
use kv_runtime::blocking::blocking;
use kv_state::machine::command;
use tracing::error;

use crate::config::Config;
use crate::member_list;

/// If the flags name etcd's directories, returns `config` with the subdirectories for kv's files in their place.
pub(crate) fn with_own_dirs(config: Config) -> Config {
    let given = Dirs {
        data: config.data_dir.clone(),
        wal: config.wal_dir.clone(),
    };
    let names_etcd_dirs = given.is_imported() || given.has_own_log() || given.has_etcd_files();
    if !names_etcd_dirs {
        return config;
    }

    // A member that has lost the data that it imported from etcd may join a running cluster, but must not start a new,
    // empty cluster. An I/O error is ignored here, because the import reports it later.
    let has_lost_data = given.has_lost_data().unwrap_or(false);
    let own = given.own();
    Config {
        data_dir: own.data,
        wal_dir: own.wal,
        existing: config.existing || has_lost_data,
        etcd_dirs: Some(given),
        ..config
    }
}

/// Imports etcd's files at the first start. At later starts, checks that etcd has not run since.
pub(crate) async fn run(config: &Config) -> Result<(), Fault> {
    let Some(dirs) = config.etcd_dirs.clone() else {
        return Ok(());
    };

    let [election, heartbeat] =
        [config.election, config.heartbeat].map(|duration| duration.as_millis() as u64);
    let options = import::Options {
        rules: Rules {
            max_learners: config.max_learners,
            min_lease_ttl: command::min_lease_ttl(election, heartbeat),
            bcrypt_cost: config.bcrypt_cost,
        },
        // etcd serves the v2 API only if the flag is set.
        needs_v2: config.enable_v2 && config.explicit.enable_v2,
        has_others: !member_list::others(config).is_empty(),
    };
    blocking(move || import::run(&dirs, &options)).await
}

/// Ends the process if etcd cannot be locked out. The member must not help to commit a write while etcd could still start.
pub(crate) fn lock_out_etcd(dirs: &Dirs) {
    if let Err(fault) = dirs.lock_out_etcd() {
        error!(error = %fault, "stopping: cannot replace etcd's outdated directory");
        std::process::exit(1);
    }
}
