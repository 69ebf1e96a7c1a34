//! `snapshot save`: downloads a server's state to a temporary file, and renames the file when it is complete.

use std::ffi::OsString;
use std::fs::{File, Metadata, OpenOptions, TryLockError};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use aws_lc_rs::digest;
use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use kv_api::etcdserverpb::SnapshotResponse;
use kv_api::snapshot::{DIGEST_BYTES, MAGIC, has_digest};
use kv_client::Responses;
use kv_cmdline::{Exit, Failure, OWN, Voice, progress};
use kv_context::Context;
use kv_interfaces::Reason;
use kv_runtime::telemetry::{Level, tool};
use kv_runtime::{interrupt, os};
use kv_text::{format_duration, human_size};
use serde_json::json;

use crate::backup_source;

/// A download is written to the disk in pieces of this size.
const WRITE_BACK_BYTES: u64 = 4 << 20;

/// Back up the cluster
#[derive(Debug, Args)]
pub(crate) struct Snapshot {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Download all data of one member to a file
    ///
    /// The member keeps serving. An existing file is replaced only after the download is verified. To restore it, use
    /// `etcdutl snapshot restore`.
    #[command(
        override_usage = "save <filename>",
        after_help = "  etcdctl snapshot save backup.db --endpoints=10.0.0.2:2379"
    )]
    Save(Save),
}

#[derive(Debug, Args)]
struct Save {
    path: OsString,

    /// Format of the file: `kv` is the server's own, and `etcd` can be restored by etcd 3.5 to 3.7 and by kv
    #[arg(long, value_name = "FORMAT", default_value = "kv", help_heading = OWN)]
    format: String,
}

impl Snapshot {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let Command::Save(Save { path, format }) = self.command;
        let format = match (&format[..], context.voice) {
            ("kv", Voice::Etcd) => None,
            ("kv", Voice::Own) => Some("kv"),
            ("etcd", _) => Some("etcd"),
            _ => {
                return Err(Failure::args(format!(
                    "unknown snapshot format {format:?}: use kv or etcd"
                )));
            }
        };
        let version = save(Path::new(&path), format, context).await?;
        let description = describe_format(Path::new(&path));

        let path = path.to_string_lossy();
        let mut text = format!("Snapshot saved at {path}");
        if !version.is_empty() {
            text += &format!("\nServer version {version}");
        }
        context
            .reporter()
            .result(text, json!({ "path": path, "version": version }))?;

        if let Ok(description) = description
            && progress::is_shown(context.voice)
        {
            kv_cmdline::remark(description);
        }
        Ok(())
    }
}

/// Names the format of a saved file. It need not be the requested one, because etcd always sends its own.
fn describe_format(path: &Path) -> io::Result<&'static str> {
    let mut head = [0; MAGIC.len()];
    File::open(path)?.read_exact(&mut head)?;
    Ok(match &head {
        MAGIC => {
            "The file has kv's format, which etcd cannot restore. For etcd's format, add --format=etcd."
        }
        _ => "The file has etcd's format, which both etcd and kv can restore.",
    })
}

/// Downloads a snapshot to `path`. Returns the server's storage version.
async fn save(
    path: &Path,
    format: Option<&'static str>,
    context: &mut Context,
) -> Result<String, Failure> {
    let mut endpoints = context.endpoints_config().await?.endpoints;
    match (context.voice, &endpoints[..]) {
        (Voice::Etcd, _) | (_, []) => {}
        (Voice::Own, _) => {
            endpoints = vec![backup_source::choose(context).await?];
            context.use_endpoint(&endpoints[0])?;
        }
    }

    let [endpoint] = &endpoints[..] else {
        return Err(interrupted(format!(
            "snapshot must be requested to one selected node, not multiple [{}]",
            endpoints.join(" ")
        )));
    };

    // There is no default timeout, because a snapshot can have any size.
    let timeout = if context.is_set("command-timeout") {
        Some(context.command_timeout()?)
    } else {
        None
    };
    let client = context.client().await?.with_timeout(timeout);

    interrupt::defer_unless_ignored();
    let part = Part::create(path)?;
    let voice = context.voice;
    // On a terminal, a progress bar replaces the log lines.
    let log_info = |message: &str, fields: &[(&str, String)]| {
        if !progress::is_shown(voice) {
            tool::log(Level::Info, "ctl/snapshot.rs", message, fields);
        }
    };
    log_info(
        "created temporary db file",
        &[("path", part.path.display().to_string())],
    );

    let start = Instant::now();
    let maintenance = client.maintenance();
    let fetch = async {
        let responses = maintenance.snapshot(format).await;
        let responses = responses.map_err(call_failed)?;
        let logger = [("logger", "client".to_string())];
        log_info("opened snapshot stream; downloading", &logger);
        log_info("fetching snapshot", &[("endpoint", endpoint.clone())]);
        let bar = progress::bytes(voice, "saving", 0);
        let filled = part.fill(responses, bar).await;
        filled.inspect(|_| log_info("completed snapshot read; closing", &logger))
    };

    let fetch = tokio::time::timeout(timeout.unwrap_or(Duration::MAX), fetch);
    let (mut part, version) = tokio::select! {
        fetched = fetch => fetched.map_err(|_| interrupted(kv_client::Error::DeadlineExceeded))??,
        () = interrupt::arrived() => return Err(Failure::reported(Exit::Signal)),
    };

    part.verify()?;
    let size = part.finish(path)?;
    let took = format_duration(start.elapsed());
    log_info(
        "fetched snapshot",
        &[
            ("endpoint", endpoint.clone()),
            ("size", human_size(size)),
            ("took", took),
            ("etcd-version", version.clone()),
        ],
    );
    log_info("saved", &[("path", path.display().to_string())]);
    Ok(version)
}

/// The temporary `.part` file. It is removed if it is dropped before `finish` succeeds.
struct Part {
    path: PathBuf,
    file: File,
    /// SHA-256 of all received bytes except the last 32, which are the server's digest.
    digest: digest::Context,
    end: Vec<u8>,
    finished: bool,
}

impl Part {
    fn create(target: &Path) -> Result<Part, Failure> {
        let mut path = target.as_os_str().to_owned();
        path.push(".part");
        let path = PathBuf::from(path);
        let shown = path.display().to_string();
        let file = open_exclusive(&path).map_err(|error| {
            let why = Reason::open(&shown, &error);
            interrupted(why).map(|why| format!("could not open {shown} ({why})"))
        })?;

        Ok(Part {
            path,
            file,
            digest: digest::Context::new(&digest::SHA256),
            end: Vec::new(),
            finished: false,
        })
    }

    /// Writes the snapshot stream to the file.
    async fn fill(
        mut self,
        mut responses: Responses<SnapshotResponse>,
        bar: ProgressBar,
    ) -> Result<(Part, String), Failure> {
        let mut version = String::new();
        loop {
            let response = responses.next().await;
            let response = response.map_err(call_failed)?;
            let Some(response) = response else {
                return Ok((self, version));
            };

            if version.is_empty() {
                version = response.version;
            }
            bar.inc(response.blob.len() as u64);
            bar.set_length(bar.position() + response.remaining_bytes);
            self.write(&response.blob).map_err(refused)?;
        }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.end.extend_from_slice(bytes);
        let before = self.end.len().saturating_sub(DIGEST_BYTES as usize);
        self.digest.update(&self.end[..before]);
        self.end.drain(..before);

        self.file.write_all(bytes)?;
        let length = self.file.stream_position()?;
        if length % WRITE_BACK_BYTES < bytes.len() as u64 {
            os::start_write_back(&self.file);
        }
        Ok(())
    }

    /// Verifies the length and the digest of the received data.
    fn verify(&mut self) -> Result<(), Failure> {
        let size = self.file.stream_position().map_err(refused)?;
        if !has_digest(size) {
            return Err(interrupted(format!(
                "sha256 checksum not found [bytes: {size}]"
            )));
        }
        if self.digest.clone().finish().as_ref() != &self.end[..] {
            return Err(interrupted(
                "sha256 checksum does not match the received data; save the snapshot again",
            ));
        }
        Ok(())
    }

    /// Syncs the file and renames it to `target`. Returns its size.
    fn finish(&mut self, target: &Path) -> Result<u64, Failure> {
        let size = self.file.stream_position().map_err(refused)?;
        self.file.sync_all().map_err(refused)?;
        fs::rename(&self.path, target).map_err(|error| {
            let part = self.path.display();
            let target = target.display();
            refused(error).map(|why| format!("could not rename {part} to {target} ({why})"))
        })?;
        self.finished = true;

        // Sync the directory to make the rename durable.
        let directory = target
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))
            .and_then(|directory| directory.sync_all())
            .map_err(refused)?;
        Ok(size)
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        if !self.finished {
            // Ignore errors: the caller reports the earlier failure that left the file unfinished.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Opens and locks a file, so that no other save writes to it. Discards data left by an earlier attempt.
fn open_exclusive(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;

    // Only a lock held by another process is an error, because not every file system supports locks.
    let is_taken = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
    // The previous lock holder may have renamed or removed the file since it was opened here.
    let id = |file: Metadata| (file.dev(), file.ino());
    let found = fs::symlink_metadata(path).map(id).ok();
    if is_taken || found != Some(id(file.metadata()?)) {
        return Err(io::Error::other(
            "another process is saving a snapshot to this file",
        ));
    }

    file.set_len(0)?;
    Ok(file)
}

/// Reports an error with its gRPC code, even if it is a known etcd API error.
fn call_failed(error: kv_client::Error) -> Failure {
    match error {
        kv_client::Error::Status { .. } => interrupted(error.clone()).map(|_| error.status_text()),
        other => interrupted(other),
    }
}

fn refused(error: io::Error) -> Failure {
    interrupted(Reason::os(&error))
}

fn interrupted(message: impl Into<Failure>) -> Failure {
    Failure::new(Exit::Interrupted, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_renamed_only_if_its_digest_matches() {
        let temporary = tempfile::tempdir().expect("a directory");
        let target = temporary.path().join("snapshot");
        let sent = [b's'; 1024];
        let digest = digest::digest(&digest::SHA256, &sent);
        for damaged in [true, false] {
            let mut part = Part::create(&target).expect("a file");
            let mut received = sent;
            received[700] ^= u8::from(damaged);
            for piece in received.chunks(500).chain(digest.as_ref().chunks(20)) {
                part.write(piece).expect("written");
            }
            let size = part.verify().and_then(|()| part.finish(&target));
            let path = part.path.clone();
            drop(part);
            assert!(!path.exists());
            match size {
                Ok(size) => assert!(!damaged && size == 1024 + DIGEST_BYTES),
                Err(failure) => assert!(damaged && !target.exists(), "{failure:?}"),
            }
        }
        fs::remove_file(&target).expect("the snapshot was saved");
    }

    #[test]
    fn concurrent_saves_to_one_file_are_rejected() {
        let temporary = tempfile::tempdir().expect("a directory");
        let target = temporary.path().join("snapshot");
        let left = target.with_extension("part");
        fs::write(&left, "by an earlier attempt").expect("written");
        let first = Part::create(&target).expect("a file");
        assert_eq!(fs::read(&left).expect("the same file"), b"");
        assert!(Part::create(&target).is_err());
        assert!(left.exists(), "a rejected save must not remove the file");
        drop(first);
        assert!(Part::create(&target).is_ok());
    }
}
