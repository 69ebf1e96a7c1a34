//! `kv adopt check`: reads etcd's files as an import would, and changes nothing.
//!
//! A running etcd reuses the pages of its database, so a long read would see parts of different states. Then only the
//! small buckets and the log are verified, and the size of the file gives an upper bound for the space and the time.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use kv_client::Cause;
use kv_cmdline::terminal::Terminal;
use kv_cmdline::{Failure, Voice, progress, terminal};
use kv_context::Globals;
use kv_doctor::peer_objection;
use kv_etcd_files::database::{Contents, Database};
use kv_etcd_files::directory::{EtcdDirectory, Rules};
use kv_etcd_files::dirs::Dirs;
use kv_etcd_files::{DATABASE, ambiguity, database, dirs, import};
use kv_interfaces::{Fault, Reason};
use kv_net::{Dialer, tls};
use kv_output::Reporter;
use kv_snapshot_files::database::warn_of_other_databases;
use kv_snapshot_files::saved::Saved;
use kv_text::{format_duration, human_size};
use serde_json::json;

/// How many times `kv adopt check` tries to read the files of a running etcd before it reports an error. etcd may
/// change them during a read.
const ATTEMPTS: usize = 5;

/// The estimated speed of an import plus the first start of kv, on one CPU core. Measured: importing 6.8 GB of values
/// took 70 s of CPU time, and the start about 35 s. For 300,000 small records, both together took 1.85 s.
const BYTES_PER_SECOND: u64 = 64 << 20;
const RECORDS_PER_SECOND: u64 = 160_000;

/// The assumed size of a database record in bytes, used if the records cannot be counted.
const TYPICAL_RECORD_BYTES: u64 = 500;

/// The command that checks a certificate together with its key and its CA file.
pub(crate) const FULL_CHECK: &str = "`kv adopt check FILE --key=KEY --cacert=CA`";

/// Qualifies an objection to a certificate whose CA file is unknown. kv accepts more from a CA that is in that file.
pub(crate) fn without_ca(objection: &str) -> String {
    format!("{objection}. The CA file is unknown here, so {FULL_CHECK} decides")
}

/// Check whether etcd's data directory or snapshot can be imported, and estimate the time and the disk space
#[derive(Debug, Args)]
#[command(
    override_usage = "check <directory or file> [options]",
    after_long_help = "The check changes nothing, and also works while etcd runs. It exits with 1 if an import would fail, or if \
                       kv would reject the member's peer certificate. The file can also be a certificate: add --key and --cacert."
)]
pub(crate) struct Check {
    #[arg(value_name = "path")]
    path: PathBuf,

    /// Directory of etcd's log, if etcd runs with --wal-dir
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
}

impl Check {
    pub(crate) async fn run(self, globals: &Globals, reporter: Reporter) -> Result<(), Failure> {
        let shown = self.path.display().to_string();
        let found = self.path.metadata();
        let found = found.map_err(|error| Reason::open(&shown, &error))?;

        if found.is_file() && is_certificate(&self.path) {
            let checked = tls::check_certificate(&shown, &globals.key, &globals.cacert);
            let context = format!("kv rejects {shown}");
            if let Some(why) = checked.map_err(|reason| reason.context(&context))? {
                let text = if globals.cacert.is_empty() {
                    without_ca(&why.text)
                } else {
                    why.text
                };
                return Err(Failure::caused(why.cause.map(Cause::Tls), text).context(context));
            }

            let rest = if globals.key.is_empty() || globals.cacert.is_empty() {
                " For a full check, add --key and --cacert."
            } else {
                ""
            };
            let limit = if tls::Summary::read(&shown)?.is_version_1() {
                " only from a client, because it has X.509 version 1"
            } else {
                ""
            };
            let report = format!("kv accepts {shown}{limit}.{rest}");
            return reporter.result(&report, json!({ "path": shown, "report": report }));
        }

        let bar = progress::time(Voice::Own, format!("reading {shown}"));
        let report = if found.is_dir() {
            directory(&Dirs {
                data: self.path,
                wal: self.wal_dir,
            })
            .await
        } else {
            file(&self.path)
        };
        bar.finish_and_clear();

        let report = report
            .map_err(|fault| Reason::from(fault).context(format!("cannot import {shown}")))?;
        let report = format!("{shown} {}", report.join("\n"));
        let text = terminal::wrap(&report, Terminal::output());
        reporter.result(text.trim_end(), json!({ "path": shown, "report": report }))
    }
}

/// Returns true if a certificate in PEM format begins in the first 64 KiB of a file that is not a database.
fn is_certificate(path: &Path) -> bool {
    let mut start = Vec::new();
    let read = File::open(path).and_then(|file| file.take(64 << 10).read_to_end(&mut start));
    let is_pem = String::from_utf8_lossy(&start).contains("-----BEGIN CERTIFICATE-----");
    read.is_ok() && is_pem && !database::is_database(path)
}

/// Checks a data directory of etcd. Returns the lines of the report, with the verdict first.
async fn directory(dirs: &Dirs) -> Result<Vec<String>, Fault> {
    if dirs.is_imported() {
        dirs.check_one_history()?;
        let own = dirs.own().data;
        return Ok(vec![format!(
            "was already imported into {}.",
            own.display()
        )]);
    }

    if dirs.outdated().is_some() && dirs.data.join(DATABASE).is_dir() {
        return Ok(vec!["was already imported.".into()]);
    }

    warn_of_other_databases(&dirs.data, &dirs.data.join("member/snap"));
    let lock = database::lock(&dirs.data.join(DATABASE));
    let is_running = matches!(lock, Err(Fault::InUse(_)));
    if !dirs.has_etcd_files() {
        return Err(match lock {
            Err(fault @ Fault::Io { .. }) => fault,
            _ => Fault::WrongFiles("it is not a data directory of etcd".into()),
        });
    }
    // Release the database lock now. Holding it would delay an etcd that is restarted during the check.
    drop(lock);
    dirs::check_target(dirs)?;

    let read = || {
        let directory = EtcdDirectory::read(&dirs.data, &dirs.etcd_wal(), Rules::default())?;
        ambiguity::check(&directory, is_running).map(|()| directory)
    };
    let retries = if is_running { ATTEMPTS - 1 } else { 0 };
    let mut directory = (0..retries).fold(read(), |last, _| last.or_else(|_| read()))?;
    directory.log.is_torn &= !is_running;

    let EtcdDirectory { database, log, .. } = &directory;
    let contents = (!is_running).then(|| database.read(&mut |_, _| Ok(())));
    let contents = contents.transpose()?;
    let needed = import::needed_bytes(&directory, contents.as_ref());
    let explain = |fault: Fault| {
        if !is_running {
            return fault;
        }
        let advice =
            ". While etcd runs, this includes its free pages: defragment it, or check a snapshot";
        Fault::NoResource(Reason::from(fault).map(|text| text + advice))
    };
    let free = import::check_space(dirs, needed).map_err(explain)?;

    let mut report = describe(database, contents.as_ref());
    let members = directory.members.current.len();
    let member = log.metadata.member_id;
    let cluster = log.metadata.cluster_id;
    report.push(row(
        "Member",
        format!("{member:x} of cluster {cluster:x}; members: {members}"),
    ));
    let later = log.last_index - directory.applied.index;
    report.push(row(
        "Log",
        format!("entries that are not in the database yet: {later}"),
    ));
    report.extend(estimates(database, contents.as_ref(), needed, free));
    let warnings = import::warnings(&directory).into_iter();
    report.extend(warnings.map(|warning| row("Warning", warning)));

    // The data directory has no certificates, so ask the running etcd for its peer certificate.
    let own = directory.members.current.get(&member);
    let urls = own
        .and_then(|member| member.peer_urls.clone())
        .unwrap_or_default();
    match peer_objection(&Dialer::default(), &urls).await {
        Some(None) => {}
        Some(Some(reason)) => {
            let reason = without_ca(&reason);
            let reason = format!("kv would reject the peer certificate of this member: {reason}");
            return Err(Fault::Misconfigured(reason.into()));
        }
        None => {
            let warning = "the peer certificate was not checked, because the peer URL does not answer. Check its file with \
                           `kv adopt check FILE`";
            report.push(row("Warning", warning.into()));
        }
    }

    report.push(match members {
        1 => "Stop etcd, and start `kv server` with the same flags.".into(),
        _ => "Stop etcd on all members, and start `kv server` on each with the same flags.".into(),
    });
    Ok(report)
}

fn file(path: &Path) -> Result<Vec<String>, Fault> {
    let unreadable = |error| Fault::io("read", path, error);
    let saved = Saved::open(path).map_err(unreadable)?;
    if !database::is_database(path) {
        return Err(Fault::WrongFiles(
            "it is not a snapshot or a database of etcd".into(),
        ));
    }

    let _lock = database::lock(path)?;
    if let Some(digest) = saved.digest()
        && saved.compute_digest().map_err(unreadable)? != digest
    {
        return Err(Fault::damaged(
            path.display().to_string(),
            "its SHA-256 is wrong",
        ));
    }

    let database = Database::open(path)?;
    database.check_without_log()?;
    let contents = database.read(&mut |_, _| Ok(()))?;

    let mut report = describe(&database, Some(&contents));
    let needed = import::table_bytes(&database, Some(&contents));
    report.extend(estimates(&database, Some(&contents), needed, None));

    let file = kv_text::quote_for_shell(&path.to_string_lossy());
    let mut restore = format!("kv utl snapshot restore {file} --data-dir=DIR");
    if saved.digest().is_none() {
        let warning = "without a SHA-256, a changed byte in a key or a value goes unnoticed. A database also lacks the last \
                       writes: if you have its data directory, check that instead";
        report.push(row("Warning", warning.into()));
        restore += " --skip-hash-check";
    }
    report.push(format!("Restore it with:  {restore}"));
    Ok(report)
}

fn describe(database: &Database, contents: Option<&Contents>) -> Vec<String> {
    let size = human_size(database.size());
    let keys = match contents {
        Some(Contents {
            status, records, ..
        }) => format!(
            "{} at revision {}; with their history: {records}",
            status.total_keys, status.revision
        ),
        None => "not read, because etcd is running. To verify them, check a snapshot".into(),
    };
    vec![
        "can be imported.".into(),
        row(
            "Source",
            format!("{}, a database of {size}", import::origin(database)),
        ),
        row("Keys", keys),
        row("Leases", database.leases.to_string()),
        row("Users", database.users.to_string()),
    ]
}

fn estimates(
    database: &Database,
    contents: Option<&Contents>,
    needed: u64,
    free: Option<u64>,
) -> [String; 2] {
    let (bound, bytes, records) = match contents {
        Some(contents) => ("about", contents.bytes, contents.records),
        None => (
            "up to",
            database.size(),
            database.size() / TYPICAL_RECORD_BYTES,
        ),
    };
    let seconds = 1 + bytes / BYTES_PER_SECOND + records / RECORDS_PER_SECOND;
    let time = format_duration(Duration::from_secs(seconds));

    let free = free.map(|free| format!("; {} are free", human_size(free)));
    [
        row(
            "Space",
            format!("{bound} {}{}", human_size(needed), free.unwrap_or_default()),
        ),
        row("Time", format!("{bound} {time} on an SSD")),
    ]
}

fn row(name: &str, text: String) -> String {
    format!("  {name:8} {text}")
}
