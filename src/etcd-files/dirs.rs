//! Where etcd's files and kv's files are, before and after an import.
//!
//! ```text
//! DATA/member/      etcd's files, until kv has a leader. From then on a plain file, on which etcd refuses to start
//! DATA/member.etcd/ etcd's files from then on, until the operator deletes them
//! DATA/kv.tmp/      an import that is running or was interrupted; the next start deletes it
//! DATA/kv/          kv's data directory. It appears with one rename, when everything is synced
//! DATA/kv/imported  the end of etcd's log at that time, to notice if etcd runs again
//! DATA/kv.imported  a copy of it, so that the loss of DATA/kv never causes a second import
//! WAL/kv.wal/       kv's log, if --wal-dir is set. An import never deletes it
//! WAL/kv.wal.tmp/   that log until DATA/kv exists
//! ```

use std::fs;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf, absolute};

use kv_base::Fault;
use kv_base::tables::Result;
use kv_raft::Imported;
use kv_runtime::os;
use kv_storage::disk;
use kv_storage::disk::{Disk, RealDisk};
use kv_text::quote_for_shell;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tracing::info;

use super::{DATABASE, SNAP_DIR, WAL_DIR, database, wal};

const MEMBER: &str = "member";
const OUTDATED_DIR: &str = "member.etcd";
const OWN_DIR: &str = "kv";
const UNFINISHED_DIR: &str = "kv.tmp";
pub(super) const MARKER: &str = "imported";
pub(super) const OUTER_MARKER: &str = "kv.imported";

/// The directory of kv's log inside `--wal-dir`. The name ends in `.wal`, because etcd deletes a `--wal-dir` that has
/// no such name, with all its contents.
const OWN_WAL_DIR: &str = "kv.wal";
const UNFINISHED_WAL_DIR: &str = "kv.wal.tmp";

/// The text of the file that replaces etcd's directory.
const NOTICE: &str = "\
kv has imported this data directory. The current data is in ./kv.
Keep this file: without it, etcd would start here, and serve outdated data or none.
To return to etcd with all writes, use `kv utl export`.
";

/// The directories that `--data-dir` and `--wal-dir` name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dirs {
    pub data: PathBuf,
    pub wal: Option<PathBuf>,
}

/// Returns the directories with kv's files. They differ from the given ones after an import.
pub fn own_dirs(data_dir: &Path, wal_dir: Option<&Path>) -> (PathBuf, Option<PathBuf>) {
    let given = Dirs {
        data: data_dir.into(),
        wal: wal_dir.map(PathBuf::from),
    };
    let dirs = if given.is_imported() {
        given.own()
    } else {
        given
    };
    (dirs.data, dirs.wal)
}

impl Dirs {
    pub fn is_imported(&self) -> bool {
        self.markers().iter().any(|marker| marker.exists()) || self.is_etcd_locked_out()
    }

    fn is_etcd_locked_out(&self) -> bool {
        self.data.join(MEMBER).is_file()
    }

    /// Replaces etcd's directory with a plain file, and keeps the directory under another name. Can be repeated. Blocks.
    pub fn lock_out_etcd(&self) -> Result<()> {
        let [member, outdated] = [MEMBER, OUTDATED_DIR].map(|name| self.data.join(name));
        if member.is_dir() {
            // etcd may have run in another container while this member was waiting for a leader.
            let _lock = database::lock(&self.data.join(DATABASE));
            self.check_one_history()?;
            self.check_outdated_dir()?;

            disk::replace_text(&RealDisk, &self.data, OUTDATED_DIR, NOTICE)?;
            // Swap the two in one step if the file system can, because etcd starts empty without `member`.
            if renameat_with(CWD, &member, CWD, &outdated, RenameFlags::EXCHANGE).is_err() {
                fs::remove_file(&outdated)
                    .map_err(|error| Fault::io("remove", &outdated, error))?;
                RealDisk.rename(&member, &outdated)?;
            }
        }

        if !self.is_etcd_locked_out() {
            disk::replace_text(&RealDisk, &self.data, MEMBER, NOTICE)?;
        }

        if outdated.is_dir() {
            info!(
                "etcd's files are outdated, and etcd no longer starts on this data directory. They have the only \
                 copy of any v2 keys. To delete them: {}",
                self.removal()
            );
        }
        RealDisk.sync_dir(&self.data)
    }

    /// Fails if the name for etcd's outdated files is taken.
    fn check_outdated_dir(&self) -> Result<()> {
        match self.data.join(OUTDATED_DIR) {
            taken if taken.is_dir() => Err(Fault::WrongFiles(format!(
                "kv needs the name {} for etcd's files; move that directory away",
                taken.display()
            ))),
            _ => Ok(()),
        }
    }

    fn markers(&self) -> [PathBuf; 2] {
        [
            self.data.join(OWN_DIR).join(MARKER),
            self.data.join(OUTER_MARKER),
        ]
    }

    /// Reads the file that marks the directory as imported, or else its copy. Returns an empty string if neither
    /// exists.
    pub(super) fn marker(&self) -> Result<String> {
        let texts = self.markers().map(|path| disk::read_text(&RealDisk, &path));
        let first = texts.into_iter().find_map(Result::transpose);
        Ok(first.transpose()?.unwrap_or_default())
    }

    /// Returns true if the directory was imported, but kv's files are gone.
    pub fn has_lost_data(&self) -> Result<bool> {
        let own = self.own();
        Ok(self.is_imported() && kv_raft::is_blank(&RealDisk, &own.data, own.wal.as_deref())?)
    }

    /// Returns true if `--wal-dir` has the log of an imported member.
    pub fn has_own_log(&self) -> bool {
        self.own().wal.is_some_and(|wal| wal.exists())
    }

    /// Returns true if any of etcd's files is present. All kinds are checked, so that one damaged file does not hide
    /// the others.
    pub fn has_etcd_files(&self) -> bool {
        let snap = self.data.join(SNAP_DIR);
        if kv_storage::tables::exists(&disk::RealDisk, &snap) {
            return false;
        }

        let is_snap = |path: &PathBuf| {
            path.extension()
                .is_some_and(|extension| extension == "snap")
        };
        // Recognise etcd's log files by their first frame, which is a short checksum record.
        let is_log =
            |path: &PathBuf| matches!(head(path)[..], [4..=8, 0, 0, 0, 0, 0, 0, _, 8, 4, ..]);

        database::is_database(&self.data.join(DATABASE))
            || RealDisk
                .list(&snap)
                .is_ok_and(|paths| paths.iter().any(is_snap))
            || wal::read::files(&self.etcd_wal()).is_ok_and(|paths| paths.iter().any(is_log))
    }

    /// Returns kv's directories after the import. None of them is inside etcd's directory `member`, which kv
    /// renames.
    pub fn own(&self) -> Dirs {
        let data = self.data.join(OWN_DIR);
        let member = self.data.join(MEMBER);
        let is_in_member = |wal: &Path| match (member.canonicalize(), wal.exists()) {
            (Ok(member), true) => absolute(wal).is_ok_and(|wal| leads_through(&wal, &member)),
            _ => wal.starts_with(&member),
        };

        let wal = self.wal.as_ref();
        // If kv's log already exists in its data directory, keep it there. `is_in_member` alone is not enough: it no
        // longer detects a `--wal-dir` inside etcd's directory `member` once that directory is gone.
        let wal = wal.filter(|wal| !is_in_member(wal) && !data.join(WAL_DIR).exists());
        Dirs {
            wal: wal.map(|wal| wal.join(OWN_WAL_DIR)),
            data,
        }
    }

    /// Returns the temporary directories in which an import builds kv's files. They are then renamed to [`Dirs::own`].
    pub(super) fn unfinished(&self) -> Dirs {
        let wal = self.own().wal;
        Dirs {
            data: self.data.join(UNFINISHED_DIR),
            wal: wal.map(|wal| wal.with_file_name(UNFINISHED_WAL_DIR)),
        }
    }

    pub fn etcd_wal(&self) -> PathBuf {
        self.wal.clone().unwrap_or_else(|| self.data.join(WAL_DIR))
    }

    /// The pattern for the files of etcd's log, if they are outside of its directory `member`.
    fn separate_etcd_log(&self) -> Option<String> {
        let wal = self.own().wal.and(self.wal.as_ref())?;
        Some(format!("{}/0*.wal", quote(wal)))
    }

    /// The shell command that deletes etcd's outdated files.
    fn removal(&self) -> String {
        let log = self.separate_etcd_log().map(|log| format!(" {log}"));
        let outdated = quote(&self.data.join(OUTDATED_DIR));
        format!("rm -r {outdated}{}", log.unwrap_or_default())
    }

    /// The shell command that moves etcd's files aside, so that the next start continues with kv's.
    fn keep_own(&self) -> String {
        let member = self.data.join(MEMBER);
        let mut steps = vec![move_aside(&member), format!("touch {}", quote(&member))];
        if let Some(log) = self.separate_etcd_log() {
            let dir = quote(&unused_name(&self.etcd_wal().join("etcd")));
            steps.push(format!("mkdir {dir} && mv {log} {dir}"));
        }
        steps.join(" && ")
    }

    /// The shell command that moves kv's files aside, so that the next start imports again.
    fn undo(&self) -> String {
        let own = self.own();
        let paths = [own.data, self.data.join(OUTER_MARKER)];
        let mut steps = Vec::from_iter(paths.iter().chain(&own.wal).map(|path| move_aside(path)));

        let [member, outdated] = [MEMBER, OUTDATED_DIR].map(|name| self.data.join(name));
        if !member.is_dir() {
            steps.push(move_aside(&member));
            steps.push(format!("mv {} {}", quote(&outdated), quote(&member)));
        }
        steps.join(" && ")
    }

    /// Returns true if kv's files certainly have nothing but the import.
    fn has_had_no_leader(&self) -> bool {
        let own = self.own();
        // A snapshot that was restored there has no marker.
        own.data.join(MARKER).exists()
            && Imported::has_only_etcds_entries(&own.data, own.wal.as_deref())
    }

    /// After an import, fails if etcd runs on its old files, or has added to them.
    pub fn check_one_history(&self) -> Result<()> {
        if self.is_etcd_locked_out() {
            return Ok(());
        }
        if let Err(fault @ Fault::InUse(_)) = database::lock(&self.data.join(DATABASE)) {
            return Err(fault);
        }

        let member = quote(&self.data.join(MEMBER));
        if kv_storage::tables::exists(&RealDisk, &self.data.join(SNAP_DIR)) {
            return Err(Fault::Diverged(format!(
                "both {member} and {} have data of kv. Move the one that you want to new directories, and start there",
                self.own().data.display()
            )));
        }

        let imported = self.marker()?;
        let data = self.data.display();
        let undo = self.undo();
        let keep_own = self.keep_own();
        let fingerprint = wal::read::fingerprint(&self.etcd_wal());
        let change = match &fingerprint {
            Ok(None) => return Ok(()),
            Ok(Some(found)) if found == imported.trim() => return Ok(()),
            Ok(Some(_)) => format!("etcd has run on {data} since kv imported it"),
            Err(fault) => {
                format!("cannot tell whether etcd has run since kv imported {data} ({fault})")
            }
        };

        if self.has_lost_data()? {
            return Err(Fault::Diverged(format!(
                "{change}, and kv's data is missing. If other members run kv, move the directories of this one away, \
                 and start it with --initial-cluster-state=existing. To import etcd's data again, on all members: {undo}"
            )));
        }
        if fingerprint.is_ok() && self.has_had_no_leader() {
            return Err(Fault::Diverged(format!(
                "{change}. kv never had a leader on this member, so here etcd's data is newer. Choose one history. Leave \
                 members alone that already work with kv: they may have later writes. To import etcd's data again: \
                 {undo}. Only to give up etcd's later writes, on all members: {keep_own}"
            )));
        }
        Err(Fault::Diverged(format!(
            "{change}, so each may have writes that the other lacks. Choose one history, the same on all members. To \
             keep kv's data: {keep_own}. To import etcd's data again: {undo}"
        )))
    }
}

/// Returns true if deleting the canonical directory `dir` would break `path`, also through a symbolic link. `path` must
/// exist, so that its links have no cycle.
fn leads_through(path: &Path, dir: &Path) -> bool {
    // Remove a trailing slash, because a path with one is not recognised as a symbolic link.
    let path: PathBuf = path.components().collect();
    path.ancestors().any(|step| {
        let target = step.read_link().map(|target| step.with_file_name(target));
        step.canonicalize().is_ok_and(|step| step.starts_with(dir))
            || target.is_ok_and(|target| leads_through(&target, dir))
    })
}

/// The shell command that renames `path`, which may have the only copy of a write. A path that is missing here may
/// exist on another member.
fn move_aside(path: &Path) -> String {
    let command = format!("mv {} {}", quote(path), quote(&unused_name(path)));
    if path.exists() {
        command
    } else {
        format!("if test -e {}; then {command}; fi", quote(path))
    }
}

/// Returns the first of `PATH.old.1`, `PATH.old.2` and so on that does not exist.
fn unused_name(path: &Path) -> PathBuf {
    let mut names = (1..u32::MAX).map(|number| path.with_added_extension(format!("old.{number}")));
    names.find(|name| !name.exists()).expect("a free name")
}

fn quote(path: &Path) -> String {
    quote_for_shell(&path.to_string_lossy())
}

/// The first bytes of a file; none if it cannot be read.
fn head(path: &Path) -> Vec<u8> {
    let mut head = Vec::new();
    let read = File::open(path).and_then(|file| file.take(20).read_to_end(&mut head));
    read.map(|_| head).unwrap_or_default()
}

/// The error for an imported member whose files are gone. etcd's files lack its later writes and votes.
pub fn lost_data(dirs: &Dirs) -> Fault {
    let mut text = format!(
        "kv has imported {} before, but its data in {} is missing. Put it back, or restore a snapshot there",
        dirs.data.display(),
        dirs.own().data.display(),
    );
    let has_etcd_dir = [MEMBER, OUTDATED_DIR]
        .iter()
        .any(|name| dirs.data.join(name).is_dir());
    if has_etcd_dir {
        text += ". To give up all writes since the import, on all members: ";
        text += &dirs.undo();
    }
    Fault::WrongFiles(text)
}

/// Fails unless the directories for kv's files are unused, and on the same disk as etcd's.
pub fn check_target(dirs: &Dirs) -> Result<()> {
    if let Some(log) = dirs.own().wal.filter(|log| log.exists()) {
        return Err(Fault::WrongFiles(format!(
            "{} is the log of an earlier import. If that was into another --data-dir, pass that one. Otherwise {}",
            log.display(),
            lost_data(dirs)
        )));
    }

    let own = dirs.own().data;
    if fs::symlink_metadata(&own).is_ok() {
        let reason = format!("kv needs {} for its files; move it away", own.display());
        return Err(Fault::WrongFiles(reason));
    }
    dirs.check_outdated_dir()?;

    // Require the same disk: in a container, only etcd's disk may be persistent, and every restart would then import
    // again. A mount point also cannot be renamed.
    let disk = |path: &Path| path.metadata().map(|metadata| metadata.dev());
    let is_mounted = os::is_mount_point(&dirs.data.join(MEMBER));
    match (disk(&dirs.data), disk(&dirs.data.join(SNAP_DIR))) {
        (Ok(outer), Ok(inner)) if outer != inner || is_mounted => Err(Fault::WrongFiles(format!(
            "etcd's database is on another disk or mount than {}, where kv would store its files; mount that disk at the data \
             directory, with etcd's files in its subdirectory member",
            own.display()
        ))),
        _ => Ok(()),
    }
}
