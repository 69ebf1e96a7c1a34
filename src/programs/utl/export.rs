//! `export`: writes data directories for the real etcd.

use std::path::{Path, PathBuf};

use clap::Args;
use kv_api::etcdserverpb::AlarmType;
use kv_cmdline::{Failure, OWN, progress};
use kv_etcd_files::{dirs, export};
use kv_raft::StoppedMember;
use kv_runtime::interrupt;
use kv_snapshot_files::database;
use kv_state::machine::Machine;
use kv_state::machine::command::DEFAULT_QUOTA_BYTES;
use kv_text::{human_size, quote_for_shell};
use serde_json::json;

use super::Globals;

/// Write a data directory on which etcd 3.5, 3.6 and 3.7 start
///
/// Revisions, leases, users, alarms, members and IDs are preserved, including writes that are only in the log. The data
/// of kv does not change.
///
/// For a cluster, stop all members and compare their logs with --dry-run. Choose the log with the highest term, and
/// then the highest index, and pass its end in --log-end. The export writes a directory for each member.
#[derive(Debug, Args)]
#[command(
    override_usage = "export --data-dir {directory of kv} --to {new directory} [options]",
    next_help_heading = OWN
)]
pub(super) struct Export {
    /// Read this data directory of a stopped member. Required
    #[arg(long, value_name = "DIR")]
    data_dir: String,

    /// Read the write-ahead log here, if it is not inside the data directory
    #[arg(long, value_name = "DIR", default_value = "")]
    wal_dir: String,

    /// Write to this directory, which must be empty or missing
    #[arg(long, value_name = "DIR", default_value = "")]
    to: String,

    /// Confirm where the newest log of all members ends; required for a cluster
    #[arg(long, value_name = "TERM:INDEX", default_value = "")]
    log_end: String,

    /// Print where the log of this member ends, and export nothing
    #[arg(long)]
    dry_run: bool,

    /// Export the other data if there are keys or users of the v2 API, which cannot be exported
    #[arg(long)]
    skip_v2: bool,
}

impl Export {
    pub(super) fn run(self, globals: &Globals) -> Result<(), Failure> {
        let target = Path::new(&self.to);
        if !self.dry_run {
            if self.to.is_empty() {
                return Err(Failure::args("export needs a new directory: pass --to"));
            }
            export::check_target(target)?;
        }

        let wal_dir = (!self.wal_dir.is_empty()).then(|| Path::new(&self.wal_dir));
        let given = Path::new(&self.data_dir);
        let (data_dir, wal_dir) = dirs::own_dirs(given, wal_dir);
        let (member, wal, snap) = StoppedMember::dirs(&data_dir, wal_dir.as_deref());
        database::warn_of_other_databases(given, &snap);

        let open = || StoppedMember::open(&member, &wal, &snap);
        let member = database::retry_while_in_use(globals.timeout, open)?;

        let reporter = globals.reporter();
        reporter.note(format_args!(
            "Member {:x} of cluster {:x}: the log ends at term {}, index {}.",
            member.identity.member_id,
            member.identity.cluster_id,
            member.last.term,
            member.last.index
        ))?;
        let own_end = format!("{}:{}", member.last.term, member.last.index);
        if self.dry_run {
            return reporter.json(json!({ "log_end": own_end }));
        }

        // All members must be exported from the same log. etcd takes all exported entries as committed, so it cannot
        // reconcile different logs.
        if !self.log_end.is_empty() && self.log_end != own_end {
            return Err(Failure::error(format!(
                "cannot export this member: its log does not end at --log-end={}; export the member whose log does",
                self.log_end
            )));
        }

        let bar = progress::time(globals.voice, format!("reading {}", self.data_dir));
        // The saved commit index can be behind acknowledged writes, so all entries are applied.
        let loaded = member.load(member.last.index)?;
        let machine = loaded.machine;
        bar.finish_and_clear();
        if let Some(from) = loaded.advanced_from {
            database::warn_of_applied_log(&wal, &snap, from, machine.store.revision());
        }

        if machine.cluster.members().len() > 1 && self.log_end.is_empty() {
            return Err(Failure::error(
                "cannot export yet: another member may have a newer log; run --dry-run on each stopped member, choose \
                 the highest term and then the highest index, and pass them as --log-end=TERM:INDEX",
            ));
        }
        if export::has_v2_data(&machine) && !self.skip_v2 {
            return Err(Failure::error(
                "cannot export the keys and users of the v2 API: etcd 3.6 and later reject them; pass --skip-v2 to \
                 export all other data",
            ));
        }

        let cluster_id = member.identity.cluster_id;
        let bar = progress::bytes(globals.voice, "writing", loaded.bytes);
        let export = export::Export {
            machine: &machine,
            view: &loaded.view,
            progress: &|bytes| {
                bar.inc(bytes);
                interrupt::check()
            },
        };

        interrupt::defer_unless_ignored();
        let dirs = export.directories(cluster_id, target);
        bar.finish_and_clear();
        let dirs = dirs.map_err(database::into_fault)?;

        reporter.note(summary(&machine, &dirs).trim_end())?;
        reporter.json(json!({
            "log_end": own_end,
            "revision": machine.store.revision(),
            "data_dirs": Vec::from_iter(dirs.iter().map(|dir| dir.to_string_lossy())),
        }))
    }
}

/// Describes the export, and how to start etcd on `dirs`.
fn summary(machine: &Machine, dirs: &[PathBuf]) -> String {
    let database = dirs
        .first()
        .and_then(|dir| dir.join(kv_etcd_files::DATABASE).metadata().ok());
    let size = database.map_or(0, |file| file.len());
    let mut text = format!(
        "Exported revision {}: {} keys, {} leases, {} users, {}.\n",
        machine.store.revision(),
        machine.store.live_keys(),
        machine.lessor.len(),
        machine.auth.users().len(),
        human_size(size),
    );

    if !machine.cluster.alarms(AlarmType::None as i32).is_empty() {
        text += "An alarm is raised. etcd rejects writes until `etcdctl alarm disarm`.\n";
    }
    if dirs.len() > 1 {
        text += "Copy each directory to the machine of its member.\n";
    }
    text += "Never merge an export with an old data directory or --wal-dir of etcd.\n\
             Start etcd with the same URLs and certificates, and with:\n";

    let quota = if size > DEFAULT_QUOTA_BYTES / 2 {
        format!(
            " --quota-backend-bytes={}",
            (2 * size).next_multiple_of(1 << 30)
        )
    } else {
        String::new()
    };
    for (member, dir) in machine.cluster.members().zip(dirs) {
        let name = if member.name.is_empty() {
            String::new()
        } else {
            format!(" --name={}", quote_for_shell(&member.name))
        };
        let dir = quote_for_shell(&dir.to_string_lossy());
        text += &format!("  --data-dir={dir}{name}{quota}\n");
    }
    text
}
