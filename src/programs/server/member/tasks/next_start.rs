//! Warns if the next start of this member would fail.
//!
//! A running member keeps what it has read. So a truncated key or a typo in the configuration file can stay unnoticed for
//! months, until all members restart at once. Each time such a file changes, this task reads them all as a start does.

use std::fs::DirEntry;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kv_interfaces::Reason;
use kv_metrics as metrics;
use kv_net::Dialer;
use kv_net::tls::{Acceptor, Endpoint};
use kv_runtime::blocking::blocking;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::config::{self, Config, config_file};
use crate::logins::Logins;
use crate::member::Member;

const INTERVAL: Duration = Duration::from_secs(5);

/// What cannot be used, as the metric names it, and why.
type Problem = (&'static str, Reason);

/// The path of each file, and its inode and time of change if it exists.
type Stamps = Vec<(String, Option<(u64, i64, i64)>)>;

pub(crate) async fn watch(member: Arc<Member>, stop: CancellationToken) {
    let mut known = Stamps::new();
    let watch = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let member = member.clone();
            let before = std::mem::take(&mut known);
            known = blocking(move || check_if_changed(&member.config, before)).await;
        }
    };
    stop.run_until_cancelled(watch).await;
}

/// Returns the files that the last check has read.
fn check_if_changed(running: &Config, known: Stamps) -> Stamps {
    let member = running.data_dir.join("member");
    let is_missing = !member.is_dir();
    report(
        "data directory",
        is_missing
            .then(|| format!("{} is missing", member.display()))
            .as_deref(),
    );

    let (_, log, _) = kv_raft::member_dirs(&running.data_dir, running.wal_dir.as_deref());
    let is_deleted = !is_missing && lacks_segments(&log);
    let error = is_deleted.then(|| format!("{} has no .wal file", log.display()));
    report("log", error.as_deref());

    if !known.is_empty() && known.iter().all(|(path, before)| stamp(path) == *before) {
        return known;
    }

    let path = &running.flags.config_file;
    let mut files = vec![(path.clone(), stamp(path))];
    let edited = (!path.is_empty()).then(|| read_configuration(path));
    let checked = edited.transpose().and_then(|edited| {
        let config = edited.as_ref().unwrap_or(running);
        files.extend(key_files(config).map(|path| (path.into(), stamp(path))));
        read_keys(config)
    });

    for part in ["configuration file", "TLS files", "JWT keys"] {
        let problem = checked.as_ref().err().filter(|(broken, _)| *broken == part);
        report(part, problem.map(|(_, reason)| &reason.text[..]));
    }
    files
}

/// Returns true if the directory `log` is missing, or has no segment.
fn lacks_segments(log: &Path) -> bool {
    let is_segment = |file: DirEntry| file.path().extension() == Some("wal".as_ref());
    match std::fs::read_dir(log) {
        Ok(files) => !files.flatten().any(is_segment),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}

/// Sets the metric, and logs the `error` if the part has been usable so far.
fn report(part: &str, error: Option<&str>) {
    let gauge = metrics::START_WOULD_FAIL.with_label_values(&[part]);
    if let Some(error) = error.filter(|_| gauge.get() == 0) {
        warn!(
            error,
            "the next start of this member would fail, because it cannot use its {part}"
        );
    }
    gauge.set(error.is_some().into());
}

fn stamp(path: &str) -> Option<(u64, i64, i64)> {
    let file = std::fs::metadata(path).ok()?;
    Some((file.ino(), file.ctime(), file.ctime_nsec()))
}

fn read_configuration(path: &str) -> Result<Config, Problem> {
    let checked = config_file::load(Path::new(path)).and_then(|mut typed| {
        config::use_default_host(&mut typed, config::default_host().as_deref());
        Config::check(&typed)
    });
    checked.map_err(|reason| ("configuration file", reason))
}

fn key_files(config: &Config) -> impl Iterator<Item = &str> {
    let tls = [&config.client_tls, &config.peer_tls].map(|tls| tls.files());
    let options = config.auth_token.split(',');
    let jwt = options.filter_map(|option| Some(option.split_once("-key=")?.1));
    tls.into_iter().flatten().chain(jwt)
}

fn read_keys(config: &Config) -> Result<(), Problem> {
    Logins::open(config).map_err(|reason| ("JWT keys", reason))?;

    let sides = [
        (&config.client_tls, &config.listen_client, Endpoint::Client),
        (&config.peer_tls, &config.listen_peer, Endpoint::Peer),
    ];
    let read = || {
        for (tls, urls, endpoint) in sides.into_iter().filter(|(tls, ..)| !tls.is_empty()) {
            if urls.iter().any(|url| url.is_secure()) {
                Acceptor::new(tls, endpoint)?;
            }
            if endpoint == Endpoint::Peer {
                Dialer::new(tls.clone()).check()?;
            }
        }
        Ok(())
    };
    read().map_err(|reason| ("TLS files", reason))
}
