//! Log rotation. A full log file is renamed with a timestamp. These backups are compressed and deleted as configured.
//! File names and rules are the same as in etcd.
//!
//! The crate `file-rotate` puts the timestamp after the file's extension, but etcd puts it before.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io, thread};

use flate2::Compression;
use flate2::write::GzEncoder;
use parking_lot::Mutex;
use serde::Deserialize;

/// The value of `--log-rotation-config-json`.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub struct Rotation {
    /// Size limit of a file in megabytes. 0 means 100.
    #[serde(rename = "maxsize")]
    max_megabytes: u64,
    /// The age in days after which a rotated log file is deleted. 0 means never.
    #[serde(rename = "maxage")]
    max_days: u32,
    /// The number of rotated log files to keep. 0 means all.
    #[serde(rename = "maxbackups")]
    max_files: usize,
    /// True if the names of rotated log files use local time instead of UTC.
    #[serde(rename = "localtime")]
    local_time: bool,
    compress: bool,
}

const STAMP: &str = "%Y-%m-%dT%H-%M-%S%.3f";

impl Rotation {
    pub fn parse(json: &str) -> Result<Rotation, String> {
        serde_json::from_str(json).map_err(|error| match error.classify() {
            serde_json::error::Category::Data => format!("invalid log rotation config: {error}"),
            _ => format!("improperly formatted log rotation config: {error}"),
        })
    }

    fn bytes(self) -> u64 {
        match self.max_megabytes {
            0 => 100 << 20,
            megabytes => megabytes.saturating_mul(1 << 20),
        }
    }
}

/// The current log file.
pub struct Rotating {
    path: PathBuf,
    rotation: Rotation,
    file: File,
    size: u64,
}

impl Rotating {
    pub(crate) fn open(path: &Path, rotation: Rotation) -> io::Result<Rotating> {
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(path)?;
        Ok(Rotating {
            path: path.to_path_buf(),
            rotation,
            size: file.metadata()?.len(),
            file,
        })
    }

    /// Writes a line. Rotates first if it does not fit, so that a line is never split across files.
    pub(crate) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let length = line.len() as u64;
        if self.size > 0 && self.size + length > self.rotation.bytes() {
            self.rotate(jiff::Timestamp::now())?;
        }
        self.size += length;
        self.file.write_all(line)
    }

    fn rotate(&mut self, now: jiff::Timestamp) -> io::Result<()> {
        let stamp = now
            .to_zoned_datetime(self.rotation.zone())
            .strftime(STAMP)
            .to_string();
        let backup = Names::of(&self.path).backup(&stamp);
        match fs::rename(&self.path, backup) {
            // The file was deleted, or the last rotation has failed to create it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        *self = Rotating::open(&self.path, self.rotation)?;

        // Clean up old log files on a separate thread, because compressing them would block the thread that logs.
        let path = self.path.clone();
        let rotation = self.rotation;
        let clean_up = move || drop(clean_up(&path, rotation, now));
        // The thread is not joined: it ends when the old log files are cleaned up.
        thread::Builder::new().name("logs".into()).spawn(clean_up)?;
        Ok(())
    }
}

impl Rotation {
    /// The time zone of the timestamps in file names.
    fn zone(&self) -> jiff::tz::TimeZone {
        if self.local_time {
            jiff::tz::TimeZone::system()
        } else {
            jiff::tz::TimeZone::UTC
        }
    }
}

/// File names of backups: `etcd-2026-01-02T15-04-05.000.log` next to `etcd.log`.
struct Names {
    stem: String,
    extension: String,
    dir: PathBuf,
}

impl Names {
    fn of(path: &Path) -> Names {
        let text = |part: Option<&std::ffi::OsStr>| {
            part.map_or_else(String::new, |part| part.to_string_lossy().into_owned())
        };
        let extension = text(path.extension());
        Names {
            stem: text(path.file_stem()),
            extension: if extension.is_empty() {
                extension
            } else {
                format!(".{extension}")
            },
            dir: path.parent().unwrap_or(Path::new("")).to_path_buf(),
        }
    }

    fn backup(&self, stamp: &str) -> PathBuf {
        let name = format!("{}-{stamp}{}", self.stem, self.extension);
        self.dir.join(name)
    }

    /// Returns the timestamp in a backup's name, or `None` if `name` is not a backup.
    fn stamp(&self, name: &str) -> Option<jiff::civil::DateTime> {
        let name = name.strip_suffix(".gz").unwrap_or(name);
        let rest = name.strip_prefix(&self.stem)?.strip_prefix('-')?;
        let stamp = rest.strip_suffix(&self.extension)?;
        jiff::civil::DateTime::strptime(STAMP, stamp).ok()
    }
}

/// Serialises cleanups. Two at once could compress the same file twice and lose it.
static CLEANUP_LOCK: Mutex<()> = Mutex::new(());

/// Deletes backups beyond the age or count limit, and compresses the rest if configured.
fn clean_up(path: &Path, rotation: Rotation, now: jiff::Timestamp) -> io::Result<()> {
    let _alone = CLEANUP_LOCK.lock();
    let names = Names::of(path);
    let dir = if names.dir.as_os_str().is_empty() {
        Path::new(".")
    } else {
        &names.dir
    };

    let mut backups: Vec<_> = fs::read_dir(dir)?
        .filter_map(Result::ok)
        .filter_map(|entry| {
            let stamp = names.stamp(&entry.file_name().to_string_lossy())?;
            Some((stamp, entry.path()))
        })
        .collect();
    backups.sort_by(|one, other| other.cmp(one));

    let now = now.to_zoned_datetime(rotation.zone()).datetime();
    let oldest = now.saturating_sub(jiff::SignedDuration::from_hours(
        24 * i64::from(rotation.max_days),
    ));
    for (at, (stamp, path)) in backups.into_iter().enumerate() {
        let too_many = rotation.max_files > 0 && at >= rotation.max_files;
        let too_old = rotation.max_days > 0 && stamp < oldest;
        let packed = path.extension().is_some_and(|extension| extension == "gz");

        // Ignore errors: the next cleanup tries again.
        let _ = match () {
            () if too_many || too_old => fs::remove_file(path),
            () if rotation.compress && !packed => compress_file(&path),
            () => Ok(()),
        };
    }
    Ok(())
}

fn compress_file(path: &Path) -> io::Result<()> {
    let mut packed = path.as_os_str().to_os_string();
    packed.push(".gz");
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&packed)?;

    let mut encoder = GzEncoder::new(file, Compression::default());
    io::copy(&mut File::open(path)?, &mut encoder)?;
    encoder.finish()?.sync_all()?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_is_read_as_etcd_reads_it() {
        let default = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;
        assert_eq!(Rotation::parse(default).map(Rotation::bytes), Ok(100 << 20));
        assert_eq!(Rotation::parse("{}"), Ok(Rotation::default()));
        let wrong = [
            ("{", "improperly formatted log rotation config: "),
            (r#"{"maxsize": "1"}"#, "invalid log rotation config: "),
        ];
        for (json, want) in wrong {
            let error = Rotation::parse(json).expect_err(json);
            assert!(error.starts_with(want), "{error}");
        }
    }

    #[test]
    fn a_full_file_is_rotated_and_old_backups_are_deleted() {
        let temporary = tempfile::tempdir().expect("a directory");
        let dir = temporary.path();
        let path = dir.join("etcd.log");
        let rotation = Rotation {
            max_megabytes: 1,
            max_files: 2,
            compress: true,
            ..Rotation::default()
        };
        let mut log = Rotating::open(&path, rotation).expect("a file");
        let line = vec![b'x'; 600 << 10];
        let mut now = jiff::Timestamp::UNIX_EPOCH;
        for _ in 0..4 {
            log.write(&line).expect("written");
            now += jiff::SignedDuration::from_secs(1);
            log.rotate(now).expect("rotated");
        }
        log.write(&line).expect("written");
        log.write(&line).expect("written into the next file");
        assert_eq!(
            fs::metadata(&path).expect("a file").len(),
            line.len() as u64
        );
        clean_up(&path, rotation, now).ok();
        let wait = std::time::Instant::now();
        let listed = || -> Vec<String> {
            let entries = fs::read_dir(dir).expect("a directory").flatten();
            let mut names: Vec<String> = entries
                .map(|entry| entry.file_name().to_string_lossy().into_owned())
                .collect();
            names.sort();
            names
        };
        let settled = |names: &[String]| {
            names.len() == 3 && names.iter().filter(|name| name.ends_with(".gz")).count() == 2
        };
        while !settled(&listed()) && wait.elapsed().as_secs() < 10 {
            clean_up(&path, rotation, now).ok();
        }
        let names = listed();
        assert!(settled(&names), "{names:?}");
        assert!(names.contains(&"etcd-1970-01-01T00-00-04.000.log.gz".into()));
    }

    #[test]
    fn a_deleted_file_and_a_huge_age_do_not_stop_the_rotation() {
        let temporary = tempfile::tempdir().expect("a directory");
        let dir = temporary.path();
        let (path, now) = (dir.join("etcd.log"), jiff::Timestamp::UNIX_EPOCH);
        let rotation = Rotation {
            max_days: u32::MAX,
            ..Rotation::default()
        };
        let mut log = Rotating::open(&path, rotation).expect("a file");
        fs::remove_file(&path).expect("deleted");
        log.rotate(now).expect("rotated");
        clean_up(&path, rotation, now).expect("cleaned up");
        assert!(path.exists());
    }
}
