//! Where etcd's files and kv's files are during an import, and how kv's get to their usual place.
//!
//! ```text
//! step          DATA/member      DATA/kv/member   DATA/member.etcd
//! imported      etcd's files     kv's files                          etcd can still run
//! locked out    a plain file     kv's files       etcd's files       the import is final
//! moved         kv's files                        etcd's files       the member starts
//! ```
//!
//! Each step is one rename, and the next start continues after a crash. The last two steps swap two names, so `member`
//! always exists. The import writes `DATA/kv.tmp`, and renames it to `DATA/kv`.
//! The file `DATA/kv/imported` has the end of etcd's log, to notice if etcd runs again.
//!
//! With `--wal-dir`, kv's log waits in `WAL/kv.wal`, and etcd's ends up in `WAL/wal.etcd`.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf, absolute};
use std::{fs, io};

use kv_interfaces::Fault;
use kv_interfaces::tables::Result;
use kv_raft::Imported;
use kv_runtime::os;
use kv_storage::disk;
use kv_storage::disk::{Disk, RealDisk};
use kv_text::quote_for_shell;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{DATABASE, SNAP_DIR, WAL_DIR, database, wal};

const MEMBER: &str = "member";
const OUTDATED_DIR: &str = "member.etcd";
const OWN_DIR: &str = "kv";
const UNFINISHED_DIR: &str = "kv.tmp";
/// Followed by a process ID: the temporary directory in which [`check_swap`] tries a rename.
const PROBE_PREFIX: &str = "kv.probe.";
pub(super) const MARKER: &str = "imported";
/// A copy of the marker, which builds before 0.1.0 wrote. They also ran the member in `DATA/kv`.
const OUTER_MARKER: &str = "kv.imported";

/// The directory of kv's log inside `--wal-dir`. The name ends in `.wal`, because etcd deletes a `--wal-dir` that has
/// no such name, with all its contents.
const OWN_WAL_DIR: &str = "kv.wal";
const UNFINISHED_WAL_DIR: &str = "kv.wal.tmp";
/// The same directory, once etcd's log has made room for its files.
const MOVING_WAL_DIR: &str = "kv.moving.wal";
const OUTDATED_WAL_DIR: &str = "wal.etcd";

/// The text of the file that replaces etcd's directory.
const NOTICE: &str = "\
kv has imported this data directory, and its next start moves ./kv/member here.
Keep this file: without it, etcd would start here, and serve no data.
";

/// The directories that `--data-dir` and `--wal-dir` name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dirs {
    pub data: PathBuf,
    pub wal: Option<PathBuf>,
}

/// Returns the directories with kv's files. They differ from the given ones during an import.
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
    /// Returns true if an import has written kv's files, and they are not in their usual place yet.
    pub fn is_imported(&self) -> bool {
        let is_marked =
            self.markers().iter().any(|marker| marker.exists()) || self.is_etcd_locked_out();
        is_marked && self.data.join(OWN_DIR).join(MEMBER).is_dir()
    }

    /// Returns true if a start will replace `member`.
    pub fn awaits_import(&self) -> bool {
        self.is_imported() || self.has_etcd_files()
    }

    /// Returns the directory with etcd's outdated files, if an import has left one.
    pub fn outdated(&self) -> Option<PathBuf> {
        Some(self.data.join(OUTDATED_DIR)).filter(|dir| dir.is_dir())
    }

    fn is_etcd_locked_out(&self) -> bool {
        self.data.join(MEMBER).is_file()
    }

    /// Makes the import final, and moves kv's files into place. Blocks.
    pub fn finish_import(&self) -> Result<()> {
        let [member, outdated] = [MEMBER, OUTDATED_DIR].map(|name| self.data.join(name));
        if self.is_imported() && member.is_dir() {
            // etcd may have run in another container while this member was waiting for the others.
            let _lock = disk::lock_dir(&self.data)?;
            let _etcds_lock = database::lock(&self.data.join(DATABASE));
            self.check_one_history()?;
            check_mounts(&member)?;
            self.retire_outdated_dirs()?;

            disk::replace_text(&RealDisk, &self.data, OUTDATED_DIR, NOTICE)?;
            replace_file(&outdated, &member)?;
        }
        self.move_into_place()
    }

    /// Completes an import that is final. Changes nothing in any other directory. Blocks.
    pub fn move_into_place(&self) -> Result<()> {
        let member = self.data.join(MEMBER);
        let own = self.data.join(OWN_DIR);
        self.rename_log()?;

        if self.is_imported() && !member.is_dir() {
            let _locks = (
                disk::lock_dir(&self.data)?,
                disk::lock_dir(&own.join(MEMBER))?,
            );
            // A script has wiped the member while etcd's files were still in place. So it wipes their copy too.
            let log = self.own().wal;
            let has_no_writes =
                || log.as_ref().is_some_and(|log| !log.exists()) || self.has_had_no_leader();
            if !member.exists() && self.outdated().is_none() && has_no_writes() {
                retire(log.into_iter().chain([own.clone()]))?;
            } else {
                self.place_inner_log()?;
                replace_file(&member, &own.join(MEMBER))?;
            }
        }
        if self.is_imported() {
            return Ok(());
        }

        if self.is_etcd_locked_out() {
            return Err(Fault::WrongFiles(format!(
                "{} is a plain file that kv's import has left, but kv's data in {} is missing. Put that back. To start \
                 without data, or to restore a snapshot, move the file away",
                member.display(),
                own.display()
            )));
        }
        self.move_log()?;
        self.remove_markers()
    }

    /// Gives kv's imported log in `--wal-dir` its name. That follows the rename of `DATA/kv`, so a crash can come between.
    pub(super) fn rename_log(&self) -> Result<()> {
        if let Some((unfinished, log)) = self.unfinished().wal.zip(self.own().wal)
            && self.is_imported()
            && unfinished.exists()
            && !log.exists()
        {
            RealDisk.rename(&unfinished, &log)?;
            RealDisk.sync_dir(&self.etcd_wal())?;
        }
        Ok(())
    }

    /// If `--wal-dir` is a subdirectory of `member`, gives kv's log that name.
    fn place_inner_log(&self) -> Result<()> {
        let own = self.data.join(OWN_DIR);
        let [member, wal] =
            [self.data.join(MEMBER), self.etcd_wal()].map(|path| absolute(&path).unwrap_or(path));
        let Ok(inner) = wal.strip_prefix(member) else {
            return Ok(());
        };

        let place = own.join(MEMBER).join(inner);
        if let Some(parent) = place.parent().filter(|_| !place.exists()) {
            RealDisk.create_dir(parent)?;
            RealDisk.rename(&own.join(WAL_DIR), &place)?;
        }
        RealDisk.sync_dir(&own.join(MEMBER))
    }

    /// In `--wal-dir`, replaces etcd's log with kv's. Their files have the same names, so all of etcd's move first.
    fn move_log(&self) -> Result<()> {
        let wal = self.etcd_wal();
        let [log, moving, outdated] =
            [OWN_WAL_DIR, MOVING_WAL_DIR, OUTDATED_WAL_DIR].map(|name| wal.join(name));
        if !log.exists() && !moving.exists() {
            return Ok(());
        }

        // Otherwise a second start could finish the move meanwhile, and this one would take kv's files for etcd's.
        let _lock = disk::lock_dir(&wal)?;
        if log.exists() {
            if !kv_storage::tables::exists(&RealDisk, &self.data.join(SNAP_DIR)) {
                return Err(self.log_without_data(&log));
            }
            RealDisk.create_dir(&outdated)?;
            move_files(&wal, &outdated)?;
            RealDisk.rename(&log, &moving)?;
            RealDisk.sync_dir(&wal)?;
        }

        if moving.exists() {
            move_files(&moving, &wal)?;
            // A repair may have saved old files there.
            if fs::remove_dir(&moving).is_err() {
                RealDisk.rename(&moving, &unused_name(&log))?;
            }
            RealDisk.sync_dir(&wal)?;
        }
        Ok(())
    }

    /// Removes what is left of `DATA/kv`. Other files in it stay.
    fn remove_markers(&self) -> Result<()> {
        let markers = self.markers();
        if !markers.iter().any(|marker| marker.exists()) {
            return Ok(());
        }

        let own = self.data.join(OWN_DIR);
        for file in [own.join(MEMBER)].iter().chain(&markers) {
            disk::remove_if_there(&RealDisk, file)?;
        }
        fs::remove_dir(own).ok();
        RealDisk.sync_dir(&self.data)
    }

    fn log_without_data(&self, log: &Path) -> Fault {
        Fault::WrongFiles(format!(
            "{} is the log of an earlier import, but its data in {} is missing. Mount that disk, or pass the --data-dir of \
             that import. To give up its writes, move the log away",
            log.display(),
            self.data.display()
        ))
    }

    /// Renames the files that an earlier import has left, so that those of this one get their names.
    pub(super) fn retire_outdated_dirs(&self) -> Result<()> {
        retire([
            self.data.join(OUTDATED_DIR),
            self.etcd_wal().join(OUTDATED_WAL_DIR),
        ])
    }

    fn markers(&self) -> [PathBuf; 2] {
        [
            self.data.join(OWN_DIR).join(MARKER),
            self.data.join(OUTER_MARKER),
        ]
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

    /// Returns kv's directories until the import is final. None of them is inside etcd's directory `member`, which kv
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

    /// The shell command that deletes etcd's outdated files, if there are any.
    pub fn removal(&self) -> Option<String> {
        let log = Some(self.etcd_wal().join(OUTDATED_WAL_DIR)).filter(|log| log.is_dir());
        let dirs = [self.outdated()?].into_iter().chain(log);
        Some(format!(
            "rm -r {}",
            Vec::from_iter(dirs.map(|dir| quote(&dir))).join(" ")
        ))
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
        if !self.data.join(MEMBER).is_dir() {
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

        let own = self.own();
        let imported = disk::read_text(&RealDisk, &own.data.join(MARKER))?.unwrap_or_default();
        let data = self.data.display();
        let fingerprint = wal::read::fingerprint(&self.etcd_wal());
        let change = match &fingerprint {
            Ok(None) => return Ok(()),
            Ok(Some(found)) if found == imported.trim() => return Ok(()),
            Ok(Some(_)) => format!("etcd has run on {data} since kv imported it"),
            Err(fault) => {
                format!("cannot tell whether etcd has run since kv imported {data} ({fault})")
            }
        };

        let undo = Vec::from_iter(
            [own.data]
                .iter()
                .chain(&own.wal)
                .map(|path| move_aside(path)),
        )
        .join(" && ");
        let keep_own = format!("{} && touch {member}", move_aside(&self.data.join(MEMBER)));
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

/// Gives other names to those of `dirs` that exist.
fn retire(dirs: impl IntoIterator<Item = PathBuf>) -> Result<()> {
    let mut dirs = dirs.into_iter().filter(|dir| dir.is_dir());
    dirs.try_for_each(|dir| RealDisk.rename(&dir, &unused_name(&dir)))
}

/// Moves the directory `dir` to the place of the plain `file`, which may be missing. It swaps the two in one step,
/// because etcd starts empty while there is no `member`.
fn replace_file(file: &Path, dir: &Path) -> Result<()> {
    if file.exists() {
        swap(dir, file).map_err(|error| Fault::io("swap", dir, error))?;
    } else {
        RealDisk.rename(dir, file)?;
    }
    let mut parents = [file, dir].into_iter().filter_map(Path::parent);
    parents.try_for_each(|parent| RealDisk.sync_dir(parent))
}

fn swap(one: &Path, other: &Path) -> io::Result<()> {
    Ok(renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
}

/// Moves the files of a log to another directory.
fn move_files(from: &Path, to: &Path) -> Result<()> {
    for path in RealDisk.list(from)? {
        let name = path.file_name().unwrap_or_default();
        if kv_storage::wal::is_own(name) && !path.is_dir() {
            RealDisk.rename(&path, &to.join(name))?;
        }
    }
    RealDisk.sync_dir(to)?;
    RealDisk.sync_dir(from)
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

/// Fails unless the directories for kv's files are unused, and those files can safely take the place of etcd's.
pub fn check_target(dirs: &Dirs) -> Result<()> {
    if let Some(log) = dirs.own().wal.filter(|log| log.exists()) {
        return Err(dirs.log_without_data(&log));
    }

    let own = dirs.own().data;
    if fs::symlink_metadata(&own).is_ok() {
        let reason = format!("kv needs {} for its files; move it away", own.display());
        return Err(Fault::WrongFiles(reason));
    }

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
        _ => check_mounts(&dirs.data.join(MEMBER)).and_then(|()| check_swap(&dirs.data)),
    }
}

/// Fails if the file system of `data` cannot swap two names in one step. Only an attempt shows that, so this needs write
/// access. Without it, the check passes, and the import fails.
fn check_swap(data: &Path) -> Result<()> {
    let probe = data.join(format!("{PROBE_PREFIX}{}", std::process::id()));
    let [dir, file] = ["dir", "file"].map(|name| probe.join(name));
    let created = fs::create_dir_all(&dir).and_then(|()| fs::write(&file, ""));
    let swapped = created.map_or(Ok(()), |()| swap(&dir, &file));
    fs::remove_dir_all(probe).ok();

    swapped.map_err(|error| {
        Fault::WrongFiles(format!(
            "the file system of {} cannot swap two names in one step ({error}), so etcd could start without its data after \
             an interrupted import. Stop etcd, copy the data directory to a file system such as ext4 or XFS, and start kv \
             there. Once that member serves clients, stop it, and you can move its directory back",
            data.display()
        ))
    })
}

/// Fails if anything is mounted below `dir`. The mount would move with etcd's files, and hide kv's after the next boot.
fn check_mounts(dir: &Path) -> Result<()> {
    let disk = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
    for path in RealDisk.list(dir).unwrap_or_default() {
        let is_dir = path.is_dir() && !path.is_symlink();
        // Before Linux 5.8, only the device number shows a mount.
        if os::is_mount_point(&path) || is_dir && disk(&path) != disk(dir) {
            return Err(Fault::WrongFiles(format!(
                "{} is on another disk or mount, which would hide kv's files after the next boot. If it has etcd's log, \
                 mount it outside the data directory, and pass that place as --wal-dir. Otherwise copy its files to the \
                 disk of the data directory, and remove the mount",
                path.display()
            )));
        }
        if is_dir {
            check_mounts(&path)?;
        }
    }
    Ok(())
}
