//! `snapshot status` describes a snapshot, and `snapshot restore` creates a member's data directory from it.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use kv_cmdline::{Failure, Format, Grid, Voice, parse, progress};
use kv_interfaces::{RESTORE_LOSS, Reason};
use kv_net::Url;
use kv_output::{JsonStyle, Page, Render};
use kv_raft::{InitialCluster, InitialFlags};
use kv_runtime::clock::{Clock, RealClock};
use kv_runtime::interrupt;
use kv_snapshot_files::database;
use kv_snapshot_files::database::Database;
use kv_state::machine::founding::unused_revision;
use kv_state::machine::snapshot::{ReadError, Status};
use kv_text::{human_size, quote_for_shell};
use serde_json::{Value, json};
use tracing::info;

use super::Globals;

/// Returns the flags with which a snapshot at `revision` continues above all revisions that clients have seen. A fixed
/// number would be too small after a recovery.
pub(super) fn bump_flags(revision: i64) -> String {
    let bump = unused_revision(revision, RealClock::default().wall_ms()) - revision;
    format!(" --bump-revision={bump} --mark-compacted")
}

/// Verify snapshots, and restore members from them
#[derive(Debug, Args)]
pub(crate) struct Snapshot {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a member's data directory from a snapshot
    ///
    /// This founds a new cluster. Restore the same file for each member, with the same --initial-cluster.
    #[command(override_usage = "restore <filename> --data-dir {output dir} [options]")]
    Restore(Restore),
    /// Verify a snapshot, and print its revision, keys and size
    #[command(override_usage = "status <filename>")]
    Status {
        #[arg(value_name = "filename")]
        words: Vec<OsString>,
    },
}

impl Snapshot {
    pub(crate) fn run(self, globals: &Globals) -> Result<(), Failure> {
        match self.command {
            Command::Restore(restore) => restore.run(globals),
            Command::Status { words } => status(&words, globals),
        }
    }
}

fn status(words: &[OsString], globals: &Globals) -> Result<(), Failure> {
    parse::limit_words(globals.voice, "kv utl snapshot status", words, 1..=1)?;
    let [path] = words else {
        return Err(Failure::args(
            "snapshot status requires exactly one argument",
        ));
    };

    let path = Path::new(path);
    database::stat(path)?;
    globals.format()?;

    let database = Database::open(path, globals.timeout)?;
    let bar = match (&database, path.metadata()) {
        (Database::Saved(_), Ok(file)) => progress::bytes(globals.voice, "verifying", file.len()),
        _ => progress::time(globals.voice, format!("reading {}", path.display())),
    };
    let status = database.printed_status(&bar);
    bar.finish_and_clear();
    super::print(&Output(status?), globals)
}

/// The output of `snapshot status`.
struct Output(Status);

impl Render for Output {
    fn formats(&self) -> &'static [Format] {
        &[Format::Simple, Format::Json, Format::Fields, Format::Table]
    }

    fn json(&self, _: JsonStyle) -> Value {
        json!({
            "hash": self.0.hash,
            "revision": self.0.revision,
            "totalKey": self.0.total_keys,
            "totalSize": self.0.size,
            "version": self.0.version,
        })
    }

    fn fields(&self, page: &mut Page) {
        page.field("Hash", self.0.hash);
        page.field("Revision", self.0.revision);
        page.field("Keys", self.0.total_keys);
        page.field("Size", self.0.size);
        page.field("Version", &self.0.version);
    }

    fn table(&self) -> Grid {
        Grid {
            heading: &["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"],
            rows: vec![vec![
                format!("{:x}", self.0.hash),
                self.0.revision.to_string(),
                self.0.total_keys.to_string(),
                human_size(self.0.size),
                self.0.version.clone(),
            ]],
        }
    }
}

#[derive(Debug, Args)]
struct Restore {
    #[arg(value_name = "filename")]
    words: Vec<OsString>,

    /// Create this data directory; if not set, NAME.etcd
    #[arg(long, value_name = "DIR", default_value = "")]
    data_dir: String,

    /// Put the write-ahead log here instead of inside the data directory
    #[arg(long, value_name = "DIR", default_value = "")]
    wal_dir: String,

    /// Restore for this member of --initial-cluster
    #[arg(long, value_name = "NAME", default_value = "default")]
    name: String,

    /// Form the new cluster from these members, as name=peer-url,…
    #[arg(
        long,
        value_name = "MEMBERS",
        default_value = "default=http://localhost:2380"
    )]
    initial_cluster: String,

    /// Derive the cluster ID from this; clusters with the same members need different tokens
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    initial_cluster_token: String,

    /// Give the member these peer URLs, which must match --initial-cluster
    #[arg(long, value_name = "URLS", default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,

    /// Accept a file with a missing or wrong digest; its records are still verified
    #[arg(long)]
    skip_hash_check: bool,

    /// No effect: kv does not map files into memory
    #[arg(long, value_name = "BYTES", default_value = "10737418240")]
    initial_memory_map_size: u64,

    /// Add this to the revision, so that it exceeds all that clients have seen; needs --mark-compacted
    #[arg(long, value_name = "N", default_value = "0")]
    bump_revision: u64,

    /// Discard the history, so that watchers read their keys again; needs --bump-revision
    #[arg(long)]
    mark_compacted: bool,
}

impl Restore {
    fn run(self, globals: &Globals) -> Result<(), Failure> {
        parse::limit_words(globals.voice, "kv utl snapshot restore", &self.words, 1..=1)?;
        let [path] = &self.words[..] else {
            return Err(Failure::args(
                "snapshot restore requires exactly one argument",
            ));
        };
        if (self.bump_revision > 0) != self.mark_compacted {
            return Err(Failure::args(
                "--mark-compacted required if --revision-bump > 0",
            ));
        }

        let restore = self.restore()?;
        let data = restore.data_dir.clone();
        let wal = restore.wal_dir.clone();
        let planned = restore.plan()?;

        let path = Path::new(path);
        let log_step = |what: &str| {
            let wal = wal.clone().unwrap_or_else(|| data.join("member/wal"));
            info!(
                path = %path.display(),
                "wal-dir" = %wal.display(),
                "data-dir" = %data.display(),
                "snap-dir" = %data.join("member/snap").display(),
                "initial-memory-map-size" = self.initial_memory_map_size,
                "{what}"
            );
        };
        log_step("restoring snapshot");

        let database = Database::open(path, globals.timeout)?;
        if !self.skip_hash_check {
            let _bar = progress::time(globals.voice, "checking the SHA-256".into());
            database.check_digest()?;
        }

        // Verify the whole snapshot before writing anything.
        let size = path.metadata().map_or(0, |file| file.len());
        let bar = progress::bytes(globals.voice, "verifying", size);
        let status = database.status(&bar)?;
        bar.finish_and_clear();

        interrupt::defer_unless_ignored();
        let bar = progress::bytes(globals.voice, "restoring", size);
        let made = planned.run_from(&status, &mut |keep| {
            database.read(&bar, &mut |batch| {
                interrupt::check()?;
                Ok::<_, ReadError>(keep(batch)?)
            })
        });
        bar.finish_and_clear();
        made.map_err(Reason::from)?;
        log_step("restored snapshot");

        if globals.voice == Voice::Own {
            let cluster_id = planned.identity(&status).cluster_id;
            kv_cmdline::remark(self.next_steps(path, &data, cluster_id, status.revision));
        }

        let json = json!({ "data_dir": data.to_string_lossy(), "keys": status.total_keys });
        globals.reporter().json(json)
    }

    /// Says which cluster the restore has made, and how to start it.
    fn next_steps(&self, file: &Path, data: &Path, cluster_id: u64, revision: i64) -> String {
        let [file, data] = [file, data].map(|path| quote_for_shell(&path.to_string_lossy()));
        let mut start = format!("kv server --data-dir={data}");
        if !self.wal_dir.is_empty() {
            start += &format!(" --wal-dir={}", quote_for_shell(&self.wal_dir));
        }

        let name = &self.name;
        let cluster = InitialCluster::parse(&self.initial_cluster);
        let members = cluster.members().into_iter().flatten();
        let others = members.map(|(name, _)| name.as_str());
        let others = Vec::from_iter(others.filter(|other| other != name)).join(", ");

        // `--recover-from` takes only a snapshot with its SHA-256.
        let instead = if self.skip_hash_check {
            "start this one, and add the others:  docs/guides/members.md".into()
        } else {
            format!(
                "on one member without data, add its usual flags to this:  kv server --recover-from={file}\n\
                 {RESTORE_LOSS}."
            )
        };

        let mut text = if others.is_empty() {
            format!(
                "Restored the new cluster {cluster_id:x}. Its only member is {name}, at {}.\n\
                 To run it as one server, add its usual flags to this:  {start}\n\
                 For three members, do not repeat this on each: they would be three clusters. Instead, {instead}",
                self.initial_advertise_peer_urls
            )
        } else {
            format!(
                "Restored {name}, a member of the new cluster {cluster_id:x} with {others}.\n\
                 Restore the same file for each of them, with the same --initial-cluster. Each must report this cluster ID.\n\
                 Then start each member with its usual flags, here added to this:  {start}"
            )
        };

        if self.bump_revision == 0 {
            text += &format!(
                "\nWarning: the revisions after the snapshot are used again, so a resumed watch can silently miss changes. \
                     Restart the clients that watch or cache keys, or restore each member with{}.",
                bump_flags(revision)
            );
        }
        text
    }

    fn restore(&self) -> Result<kv_raft::Restore, Failure> {
        let dir = |path: &str| (!path.is_empty()).then(|| PathBuf::from(path));
        let urls = Url::parse_list(&self.initial_advertise_peer_urls)?;
        Ok(kv_raft::Restore {
            data_dir: dir(&self.data_dir).unwrap_or_else(|| format!("{}.etcd", self.name).into()),
            wal_dir: dir(&self.wal_dir),
            initial: InitialFlags {
                name: self.name.clone(),
                cluster: InitialCluster::parse(&self.initial_cluster),
                token: self.initial_cluster_token.clone(),
                advertise_peer_urls: urls,
                ..InitialFlags::default()
            },
            skipped: self.bump_revision,
        })
    }
}
