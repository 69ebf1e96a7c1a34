//! An in-memory FUSE file system that simulates power cuts.
//!
//! Every write is visible at once. [`LossyDisk::cut`] keeps all synced contents, and a random subset of the sectors of
//! each later write. Directories behave as on a journalling file system: any sync makes all earlier creations, renames
//! and removals durable. Without a sync, they may or may not survive. `SEED` repeats these choices.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};

use fastrand::Rng;
use fuser::{
    BackgroundSession, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem,
    FopenFlags, Generation, INodeNo, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs,
    ReplyWrite, Request, SecurityContext, SetAttr, WriteFlags,
};

use crate::harness::{inject_delay, test_seed};

const ROOT: u64 = 1;
const SECTOR: usize = 512;
/// The kernel must not cache entries or attributes, because a cut changes files without notifying it.
const CACHE_TTL: Duration = Duration::ZERO;

/// A change of a file that no sync has covered yet.
enum Unsynced {
    Write { offset: usize, data: Vec<u8> },
    Resize(usize),
}

#[derive(Default)]
struct Contents {
    live: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<Unsynced>,
}

impl Contents {
    fn change(&mut self, change: Unsynced) {
        apply(&mut self.live, &change);
        self.unsynced.push(change);
    }

    fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            apply(&mut self.durable, &change);
        }
    }

    /// Simulates a power cut. Returns the number of bytes lost.
    fn cut(&mut self, random: &mut Rng) -> usize {
        let survives = [0.0, 0.5, 0.9, 1.0][random.usize(..4)];
        let mut lost = 0;
        for change in std::mem::take(&mut self.unsynced) {
            match change {
                Unsynced::Resize(len) if random.f64() < survives => resize(&mut self.durable, len),
                Unsynced::Resize(_) => {}
                Unsynced::Write { offset, data } => {
                    for (at, sector) in sectors(offset, &data) {
                        if random.f64() < survives {
                            overwrite(&mut self.durable, at, sector);
                        } else {
                            lost += sector.len();
                        }
                    }
                }
            }
        }
        self.live.clone_from(&self.durable);
        lost
    }
}

fn apply(contents: &mut Vec<u8>, change: &Unsynced) {
    match change {
        Unsynced::Write { offset, data } => overwrite(contents, *offset, data),
        Unsynced::Resize(len) => resize(contents, *len),
    }
}

fn resize(contents: &mut Vec<u8>, len: usize) {
    contents.resize(len, 0);
}

fn overwrite(contents: &mut Vec<u8>, offset: usize, data: &[u8]) {
    if contents.len() < offset + data.len() {
        contents.resize(offset + data.len(), 0);
    }
    contents[offset..offset + data.len()].copy_from_slice(data);
}

/// Splits a write at the sector borders of the file.
fn sectors(offset: usize, data: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let start = at;
        at = data.len().min(start + SECTOR - (offset + start) % SECTOR);
        (start < data.len()).then(|| (offset + start, &data[start..at]))
    })
}

type Names = BTreeMap<OsString, u64>;

/// All files and directories on the disk.
struct Tree {
    files: BTreeMap<u64, Contents>,
    modes: BTreeMap<u64, u16>,
    dirs: BTreeMap<u64, Names>,
    durable_dirs: BTreeMap<u64, Names>,
    next: u64,
    sync_duration: Duration,
    /// The syncs that wait while the disk hangs.
    hanging: Option<Vec<ReplyEmpty>>,
    refuses_chmod: bool,
    /// Number of changes until the power fails.
    changes_left: u64,
    /// True if only syncs and renames count as changes.
    counts_steps: bool,
    /// The size that the disk reports, in blocks.
    blocks: u64,
    /// Chooses what survives a power cut.
    random: Rng,
}

impl Tree {
    fn new() -> Tree {
        let dirs = BTreeMap::from([(ROOT, Names::new())]);
        let modes = BTreeMap::from([(ROOT, 0o755)]);
        Tree {
            files: BTreeMap::new(),
            modes,
            durable_dirs: dirs.clone(),
            dirs,
            next: ROOT + 1,
            sync_duration: Duration::ZERO,
            hanging: None,
            refuses_chmod: false,
            changes_left: u64::MAX,
            counts_steps: false,
            blocks: 1 << 20,
            random: Rng::with_seed(test_seed()),
        }
    }

    fn find(&self, parent: INodeNo, name: &OsStr) -> Option<u64> {
        self.dirs.get(&parent.0)?.get(name).copied()
    }

    fn add(&mut self, parent: INodeNo, name: &OsStr, mode: Mode, directory: bool) -> u64 {
        let ino = self.next;
        self.next += 1;
        self.modes.insert(ino, mode.bits() & 0o777);
        if directory {
            self.dirs.insert(ino, Names::new());
        } else {
            self.files.insert(ino, Contents::default());
        }
        self.dirs
            .entry(parent.0)
            .or_default()
            .insert(name.to_owned(), ino);
        ino
    }

    fn attributes(&self, ino: u64) -> Option<FileAttr> {
        let directory = self.dirs.contains_key(&ino);
        let size = match self.files.get(&ino) {
            Some(file) => file.live.len() as u64,
            None if directory => 0,
            None => return None,
        };
        Some(FileAttr {
            ino: INodeNo(ino),
            size,
            blocks: size.div_ceil(SECTOR as u64),
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: if directory {
                FileType::Directory
            } else {
                FileType::RegularFile
            },
            perm: self.modes.get(&ino).copied().unwrap_or(0o600),
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        })
    }

    fn sync_names(&mut self) {
        self.durable_dirs.clone_from(&self.dirs);
    }

    fn cut(&mut self) -> usize {
        self.changes_left = u64::MAX;
        if self.random.bool() {
            self.dirs.clone_from(&self.durable_dirs);
        } else {
            self.sync_names();
        }
        self.remove_unlinked();
        let files = self.files.values_mut();
        files.map(|file| file.cut(&mut self.random)).sum()
    }

    /// Deletes files that no directory refers to. After a cut, no process has them open.
    fn remove_unlinked(&mut self) {
        let dirs = [&self.dirs, &self.durable_dirs];
        let named: BTreeSet<u64> = dirs
            .into_iter()
            .flat_map(|dirs| dirs.values().flat_map(|names| names.values()))
            .copied()
            .collect();
        self.files.retain(|ino, _| named.contains(ino));
    }
}

#[derive(Clone)]
struct Disk(Arc<Mutex<Tree>>);

impl Disk {
    fn tree(&self) -> MutexGuard<'_, Tree> {
        self.0
            .lock()
            .expect("no thread failed with the tree in hand")
    }

    /// Locks the tree and counts one change. Returns `None` after the power has failed.
    fn tree_to_change(&self) -> Option<MutexGuard<'_, Tree>> {
        let mut tree = self.tree();
        let cost = u64::from(!tree.counts_steps || tree.changes_left == 0);
        tree.changes_left = tree.changes_left.checked_sub(cost)?;
        Some(tree)
    }

    /// The same for a sync or a rename.
    fn tree_for_step(&self) -> Option<MutexGuard<'_, Tree>> {
        let mut tree = self.tree();
        tree.changes_left = tree.changes_left.checked_sub(1)?;
        Some(tree)
    }
}

/// A mounted disk; unmounted when dropped.
pub struct LossyDisk {
    disk: Disk,
    path: PathBuf,
    session: Option<BackgroundSession>,
}

impl LossyDisk {
    /// Mounts an empty disk on `path`.
    pub fn mount(path: &Path) -> LossyDisk {
        fs::create_dir_all(path).expect("a mount point");
        let disk = Disk(Arc::new(Mutex::new(Tree::new())));
        let session = fuser::spawn_mount(disk.clone(), path, &fuser::Config::default());
        let session = session
            .expect("FUSE must mount: install fuse3, and give this user access to /dev/fuse");
        LossyDisk {
            disk,
            path: path.to_path_buf(),
            session: Some(session),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Sets the duration of each later file sync.
    pub fn slow_down(&self, sync: Duration) {
        self.disk.tree().sync_duration = sync;
    }

    /// Makes the power fail after `changes` more changes, including syncs. All later changes fail until
    /// [`LossyDisk::cut`] is called.
    pub fn fail_after(&self, changes: u64) {
        self.disk.tree().changes_left = changes;
    }

    /// Like [`LossyDisk::fail_after`], but counts only syncs and renames. Without a cut, the files then stay as a process
    /// leaves them that is killed at this step. Another call lets the disk work again.
    pub fn freeze_after(&self, steps: u64) {
        let mut tree = self.disk.tree();
        tree.counts_steps = true;
        tree.changes_left = steps;
    }

    /// Reports no size, so that a member allocates no reserve of disk space.
    pub fn hide_size(&self) {
        self.disk.tree().blocks = 0;
    }

    /// No sync returns until the result is dropped.
    pub fn hang(&self) -> Hang<'_> {
        self.disk.tree().hanging = Some(Vec::new());
        Hang(self)
    }

    /// Makes each later change of a file's mode fail, as on some network file systems.
    pub fn refuse_chmod(&self) {
        self.disk.tree().refuses_chmod = true;
    }

    pub fn has_power(&self) -> bool {
        self.disk.tree().changes_left > 0
    }

    /// Simulates a power cut and restores the power. Returns the number of written bytes that were lost.
    pub fn cut(&self) -> usize {
        self.disk.tree().cut()
    }
}

pub struct Hang<'a>(&'a LossyDisk);

impl Drop for Hang<'_> {
    fn drop(&mut self) {
        let hanging = self.0.disk.tree().hanging.take();
        hanging.into_iter().flatten().for_each(ReplyEmpty::ok);
    }
}

impl Drop for LossyDisk {
    fn drop(&mut self) {
        if let Some(session) = self.session.take() {
            let _ = session.umount_and_join();
        }
    }
}

impl Filesystem for Disk {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let tree = self.tree();
        match tree.find(parent, name).and_then(|ino| tree.attributes(ino)) {
            Some(attributes) => reply.entry(&CACHE_TTL, &attributes, Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.tree().attributes(ino.0) {
            Some(attributes) => reply.attr(&CACHE_TTL, &attributes),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let Some(mut tree) = self.tree_to_change() else {
            return reply.error(Errno::EIO);
        };
        if let Some(mode) = changes.mode {
            if tree.refuses_chmod {
                return reply.error(Errno::EPERM);
            }
            tree.modes.insert(ino.0, mode.bits() & 0o777);
        }
        if let (Some(size), Some(file)) = (changes.size, tree.files.get_mut(&ino.0)) {
            file.change(Unsynced::Resize(size as usize));
        }
        match tree.attributes(ino.0) {
            Some(attributes) => reply.attr(&CACHE_TTL, &attributes),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let Some(mut tree) = self.tree_to_change() else {
            return reply.error(Errno::EIO);
        };
        let ino = tree.add(parent, name, mode, true);
        reply.entry(
            &CACHE_TTL,
            &tree.attributes(ino).expect("just made"),
            Generation(0),
        );
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        _: OpenFlags,
        _kill_suid_gid: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let Some(mut tree) = self.tree_to_change() else {
            return reply.error(Errno::EIO);
        };
        let ino = tree.add(parent, name, mode, false);
        let attributes = tree.attributes(ino).expect("just made");
        reply.created(
            &CACHE_TTL,
            &attributes,
            Generation(0),
            FileHandle(0),
            FopenFlags::empty(),
        );
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let Some(mut tree) = self.tree_to_change() else {
            return reply.error(Errno::EIO);
        };
        // Remove only the name and keep the file's contents: a power cut may bring the name back, and open handles
        // still read them.
        match tree
            .dirs
            .get_mut(&parent.0)
            .and_then(|names| names.remove(name))
        {
            Some(_) => reply.ok(),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.unlink(request, parent, name, reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let Some(mut tree) = self.tree_for_step() else {
            return reply.error(Errno::EIO);
        };
        match tree
            .dirs
            .get_mut(&parent.0)
            .and_then(|names| names.remove(name))
        {
            Some(ino) => {
                tree.dirs
                    .entry(newparent.0)
                    .or_default()
                    .insert(newname.to_owned(), ino);
                reply.ok();
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::empty());
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.tree().files.get(&ino.0) {
            Some(file) => {
                let start = file.live.len().min(offset as usize);
                let end = file.live.len().min(start + size as usize);
                reply.data(&file.live[start..end]);
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let Some(mut tree) = self.tree_to_change() else {
            return reply.error(Errno::EIO);
        };
        match tree.files.get_mut(&ino.0) {
            Some(file) => {
                file.change(Unsynced::Write {
                    offset: offset as usize,
                    data: data.to_vec(),
                });
                reply.written(data.len() as u32);
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        if !mode.is_empty() {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let Some(mut tree) = self.tree_to_change() else {
            return reply.error(Errno::EIO);
        };
        match tree.files.get_mut(&ino.0) {
            Some(file) => {
                let len = file.live.len().max((offset + length) as usize);
                file.change(Unsynced::Resize(len));
                reply.ok();
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let Some(mut tree) = self.tree_for_step() else {
            return reply.error(Errno::EIO);
        };
        if let Some(file) = tree.files.get_mut(&ino.0) {
            file.sync();
        }
        tree.sync_names();
        if let Some(hanging) = &mut tree.hanging {
            return hanging.push(reply);
        }
        match tree.sync_duration {
            Duration::ZERO => reply.ok(),
            // Reply from another thread, so that concurrent writes do not wait.
            takes => drop(std::thread::spawn(move || {
                inject_delay(takes);
                reply.ok();
            })),
        }
    }

    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let Some(mut tree) = self.tree_for_step() else {
            return reply.error(Errno::EIO);
        };
        tree.sync_names();
        reply.ok();
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let tree = self.tree();
        let names = tree.dirs.get(&ino.0).into_iter().flatten();
        let dots = [(OsString::from("."), ino.0), (OsString::from(".."), ROOT)];
        let all = dots
            .into_iter()
            .chain(names.map(|(name, ino)| (name.clone(), *ino)));
        for (at, (name, ino)) in all.enumerate().skip(offset as usize) {
            let directory = tree.dirs.contains_key(&ino);
            let kind = if directory {
                FileType::Directory
            } else {
                FileType::RegularFile
            };
            if reply.add(INodeNo(ino), at as u64 + 1, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let blocks = self.tree().blocks;
        reply.statfs(blocks, blocks, blocks, 1 << 20, 1 << 20, 4096, 255, 4096);
    }
}

#[test]
#[ignore = "full set: needs FUSE"]
fn power_cut_loses_only_unsynced_data() {
    let dir = crate::harness::TempDir::new("lossy");
    let disk = LossyDisk::mount(&dir.path().join("disk"));
    let mut lost = 0;
    for round in 0..50 {
        let synced = disk.path().join(format!("synced-{round}"));
        let file = fs::File::create(&synced).expect("a file");
        std::os::unix::fs::FileExt::write_all_at(&file, &[7; 5000], 0).expect("a write");
        file.sync_all().expect("a sync");
        std::os::unix::fs::FileExt::write_all_at(&file, &[9; 3000], 5000).expect("a write");
        lost += disk.cut();
        drop(file);
        let kept = fs::read(&synced).expect("a synced file is there");
        assert!(kept.len() >= 5000 && kept[..5000].iter().all(|byte| *byte == 7));
        assert!(kept[5000..].iter().all(|byte| [0, 9].contains(byte)));
    }
    assert!(lost > 0, "fifty cuts lost nothing");
}
