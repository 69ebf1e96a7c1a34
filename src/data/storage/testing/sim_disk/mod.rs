//! An in-memory disk that loses unsynced data and injects failures, deterministically from a seed.
//!
//! Every file and directory has a visible state, and a durable state that survives a power cut.
//! [`SimDisk::cut_at`] cuts the power during a later operation; after that, every operation fails.
//! [`SimDisk::after_power_cut`] returns the disk after the reboot. Each unsynced sector then has its old contents or
//! one of its newer versions, and some unsynced directory changes are lost. Different seeds give different outcomes
//! of the same power cut. A sector of 512 bytes is never half written.

mod survival;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fastrand::Rng;
use kv_interfaces::Fault;
use kv_interfaces::tables::Result;
use parking_lot::{Mutex, MutexGuard};

use self::survival::{CrashOutcome, Name, Node, Rename, surviving_names};
use crate::catalog::Catalog;
use crate::disk::{DirLock, Disk, File, in_use};

/// An injected failure other than a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedError {
    /// The disk is full.
    NoSpace,
    /// The device reports an error. The operation may have partly taken effect.
    Io,
}

impl InjectedError {
    fn error(self) -> io::Error {
        match self {
            InjectedError::NoSpace => io::Error::from(io::ErrorKind::StorageFull),
            InjectedError::Io => io::Error::other("the simulated device failed"),
        }
    }
}

/// A handle to the disk; clones are the same disk.
#[derive(Clone)]
pub struct SimDisk {
    /// One lock for the whole disk, so that operations are atomic and ordered.
    state: Arc<Mutex<State>>,
}

#[derive(Clone)]
struct State {
    rng: Rng,
    nodes: Vec<Node>,
    /// The files and directories that are visible now, including those that a power cut would lose.
    names: BTreeMap<PathBuf, Name>,
    durable: BTreeMap<PathBuf, Name>,
    /// Directory changes that are not synced, in order.
    pending: Vec<Rename>,
    operations: u64,
    cut_at: Option<u64>,
    failures: BTreeMap<u64, InjectedError>,
    capacity: Option<u64>,
    /// Bytes of the capacity that files of other programs use.
    others: u64,
    powered: bool,
    locks: BTreeSet<PathBuf>,
}

impl SimDisk {
    pub fn new(seed: u64) -> SimDisk {
        SimDisk::with(State {
            rng: Rng::with_seed(seed),
            nodes: Vec::new(),
            names: BTreeMap::new(),
            durable: BTreeMap::new(),
            pending: Vec::new(),
            operations: 0,
            cut_at: None,
            failures: BTreeMap::new(),
            capacity: None,
            others: 0,
            powered: true,
            locks: BTreeSet::new(),
        })
    }

    fn with(state: State) -> SimDisk {
        SimDisk {
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// The number of modifying and syncing operations so far.
    pub fn operations(&self) -> u64 {
        self.state.lock().operations
    }

    /// Cuts the power during the `n`-th operation from now; 0 is the next one.
    pub fn cut_at(&self, n: u64) {
        let mut state = self.state.lock();
        state.cut_at = Some(state.operations + n);
    }

    /// Makes the `n`-th operation from now fail once; 0 is the next one.
    pub fn fail_at(&self, n: u64, failure: InjectedError) {
        let mut state = self.state.lock();
        let at = state.operations + n;
        state.failures.insert(at, failure);
    }

    /// Sets how many bytes files may take together before the disk is full.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity = bytes;
    }

    /// Sets how many bytes of the capacity are used by files of other programs.
    pub fn set_others(&self, bytes: u64) {
        self.state.lock().others = bytes;
    }

    pub fn has_power(&self) -> bool {
        self.state.lock().powered
    }

    pub fn cut_power(&self) {
        self.state.lock().powered = false;
    }

    /// Returns one possible state of the disk after a power cut. Does not change `self`.
    pub fn after_power_cut(&self, seed: u64) -> SimDisk {
        let state = self.state.lock();
        let mut rng = Rng::with_seed(seed);
        let mut fate = CrashOutcome::new(&mut rng);
        let names = surviving_names(&state.durable, &state.pending, &mut fate);
        let nodes = state.nodes.iter();
        let nodes = nodes.map(|node| Node::durable(node.survive(&mut fate)));
        let nodes = nodes.collect();
        SimDisk::with(State {
            rng,
            nodes,
            durable: names.clone(),
            names,
            pending: Vec::new(),
            operations: 0,
            cut_at: None,
            failures: BTreeMap::new(),
            capacity: state.capacity,
            others: state.others,
            powered: true,
            locks: BTreeSet::new(),
        })
    }

    /// Returns the disk as the next process sees it after this one is killed. All writes are visible, but a later power
    /// cut can still lose the unsynced ones. Does not change `self`.
    pub fn after_kill(&self) -> SimDisk {
        SimDisk::with(State {
            cut_at: None,
            failures: BTreeMap::new(),
            powered: true,
            locks: BTreeSet::new(),
            ..self.state.lock().clone()
        })
    }

    /// Paths of all files.
    pub fn files(&self) -> Vec<PathBuf> {
        let state = self.state.lock();
        let files = state
            .names
            .iter()
            .filter(|(_, name)| **name != Name::Dir)
            .map(|(path, _)| path.clone());
        files.collect()
    }

    /// The visible contents of a file.
    pub fn contents(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.state.lock();
        match state.names.get(path)? {
            Name::File(node) => Some(state.nodes[*node].bytes.clone()),
            Name::Dir => None,
        }
    }

    /// Durably replaces the contents of an existing file. Does not count as an operation.
    pub fn replace(&self, path: &Path, contents: Vec<u8>) {
        let mut state = self.state.lock();
        let Some(Name::File(node)) = state.names.get(path).copied() else {
            panic!("no file {}", path.display());
        };
        state.nodes[node] = Node::durable(contents);
    }

    /// Durably flips one bit of a file. Does not count as an operation.
    pub fn flip(&self, path: &Path, bit: usize) {
        let mut contents = self.contents(path).expect("a file to damage");
        contents[bit / 8] ^= 1 << (bit % 8);
        self.replace(path, contents);
    }

    /// Starts an operation: counts it, and looks up the failure or power cut that is scheduled for it.
    fn operate(&self) -> Operation<'_> {
        let mut state = self.state.lock();
        let number = state.operations;
        state.operations += 1;
        // An operation that fails early, such as the removal of a missing file, leaves the cut to the next one.
        let cuts_power = state.powered && state.cut_at.is_some_and(|at| at <= number);
        let failure = state.failures.remove(&number);
        Operation {
            state,
            cuts_power,
            failure,
        }
    }
}

/// An operation in progress.
struct Operation<'a> {
    state: MutexGuard<'a, State>,
    /// True if the power is cut during this operation.
    cuts_power: bool,
    failure: Option<InjectedError>,
}

impl Operation<'_> {
    /// Runs `act` and returns the scheduled outcome. `act` may take effect even if the operation fails.
    fn change(
        mut self,
        action: &'static str,
        path: &Path,
        act: impl FnOnce(&mut State),
    ) -> Result<()> {
        self.check_power(action, path)?;
        let partly = self.failure != Some(InjectedError::NoSpace);
        if self.failure.is_none() || (partly && self.state.rng.bool()) {
            act(&mut self.state);
        }
        self.finish(action, path)
    }

    /// Runs `sync` on success, `lose` on an injected failure, and neither on a power cut.
    fn sync(
        mut self,
        action: &'static str,
        path: &Path,
        sync: impl FnOnce(&mut State),
        lose: impl FnOnce(&mut State),
    ) -> Result<()> {
        self.check_power(action, path)?;
        match (self.cuts_power, self.failure) {
            (false, None) => sync(&mut self.state),
            (false, Some(_)) => lose(&mut self.state),
            (true, _) => {}
        }
        self.finish(action, path)
    }

    fn check_power(&self, action: &'static str, path: &Path) -> Result<()> {
        if self.state.powered {
            Ok(())
        } else {
            Err(no_power(action, path))
        }
    }

    fn finish(mut self, action: &'static str, path: &Path) -> Result<()> {
        if self.cuts_power {
            self.state.powered = false;
            return Err(no_power(action, path));
        }
        match self.failure {
            Some(failure) => Err(Fault::io(action, path, failure.error())),
            None => Ok(()),
        }
    }
}

fn no_power(action: &'static str, path: &Path) -> Fault {
    Fault::io(action, path, io::Error::other("the simulated power is off"))
}

fn missing(action: &'static str, path: &Path) -> Fault {
    Fault::io(action, path, io::Error::from(io::ErrorKind::NotFound))
}

impl State {
    fn rename(&mut self, change: Rename) {
        change.apply(&mut self.names);
        self.pending.push(change);
    }

    /// Returns the given path and the paths of all files and directories below it, sorted.
    fn below(&self, path: &Path) -> Vec<(PathBuf, Name)> {
        let names = self.names.range(path.to_path_buf()..);
        let names = names.take_while(|(other, _)| other.starts_with(path));
        names.map(|(path, name)| (path.clone(), *name)).collect()
    }

    fn used(&self) -> u64 {
        let files = self.names.values().filter_map(|name| match name {
            Name::File(node) => Some(self.nodes[*node].bytes.len() as u64),
            Name::Dir => None,
        });
        self.others + files.sum::<u64>()
    }

    /// Fails if the disk is too full for a file to grow from `from` to `to` bytes.
    fn check_capacity(
        &self,
        action: &'static str,
        path: &Path,
        from: usize,
        to: usize,
    ) -> Result<()> {
        let grows = to.saturating_sub(from) as u64;
        match self.capacity {
            Some(capacity) if grows > 0 && self.used() + grows > capacity => {
                Err(Fault::io(action, path, InjectedError::NoSpace.error()))
            }
            _ => Ok(()),
        }
    }
}

/// Stands in for sled, which needs real files: a file in this directory that is replaced by a rename.
struct FileCatalog(SimDisk, PathBuf);

impl Catalog for FileCatalog {
    fn read(&self) -> Result<Option<Vec<u8>>> {
        Ok(self.0.contents(&self.1.join("record")))
    }

    fn write(&mut self, record: &[u8]) -> Result<()> {
        let FileCatalog(disk, dir) = self;
        let file = disk.open(&dir.join("new"), true)?;
        file.set_len(0)?;
        file.write_at(record, 0)?;
        file.sync()?;
        disk.rename(&dir.join("new"), &dir.join("record"))?;
        disk.sync_dir(dir)
    }
}

impl Disk for SimDisk {
    fn create_dir(&self, path: &Path) -> Result<()> {
        let missing: Vec<_> = {
            let state = self.state.lock();
            let missing = path
                .ancestors()
                .filter(|dir| dir.parent().is_some() && !state.names.contains_key(*dir));
            missing.map(Path::to_path_buf).collect()
        };
        if let Some(parent) = path.ancestors().nth(missing.len() + 1) {
            self.sync_dir(parent)?;
        }
        for dir in missing.into_iter().rev() {
            self.operate().change("create directory", path, |state| {
                state.rename(Rename {
                    added: vec![(dir.clone(), Name::Dir)],
                    ..Rename::default()
                });
            })?;
            self.sync_dir(dir.parent().expect("not the root"))?;
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> Result<Vec<PathBuf>> {
        let state = self.state.lock();
        if !state.powered {
            return Err(no_power("list directory", dir));
        }
        if dir.parent().is_some() && state.names.get(dir) != Some(&Name::Dir) {
            return Err(missing("list directory", dir));
        }
        let inside = state.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside.cloned().collect())
    }

    fn open(&self, path: &Path, create: bool) -> Result<Arc<dyn File>> {
        let known = {
            let state = self.state.lock();
            if !state.powered {
                return Err(no_power("open", path));
            }
            state.names.get(path).copied()
        };
        let handle = |node| {
            Arc::new(SimFile {
                disk: self.clone(),
                path: path.to_path_buf(),
                node,
            })
        };
        match known {
            Some(Name::File(node)) => return Ok(handle(node)),
            None if create => {}
            _ => return Err(missing("open", path)),
        }
        let dir = path.parent().unwrap_or(Path::new("/"));
        self.list(dir)?;
        let mut created = 0;
        self.operate().change("open", path, |state| {
            created = state.nodes.len();
            state.nodes.push(Node::default());
            state.rename(Rename {
                added: vec![(path.to_path_buf(), Name::File(created))],
                ..Rename::default()
            });
        })?;
        Ok(handle(created))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let operation = self.operate();
        let moved = operation.state.below(from);
        if moved.is_empty() {
            return Err(missing("rename", from));
        }
        operation.change("rename", from, |state| {
            let (removed, names): (Vec<_>, Vec<_>) = moved.into_iter().unzip();
            let added = removed.iter().zip(names).map(|(path, name)| {
                let below = path.strip_prefix(from).expect("it is below");
                let target = if below.as_os_str().is_empty() {
                    to.to_path_buf()
                } else {
                    to.join(below)
                };
                (target, name)
            });
            let added = added.collect();
            state.rename(Rename { removed, added });
        })
    }

    fn remove(&self, path: &Path) -> Result<()> {
        let removed = self.state.lock().below(path);
        if removed.is_empty() {
            self.operate().check_power("remove", path)?;
            return Err(missing("remove", path));
        }
        // A directory's entries are removed one by one, before the directory.
        removed.into_iter().rev().try_for_each(|(path, _)| {
            self.operate().change("remove", &path, |state| {
                state.rename(Rename {
                    removed: vec![path.clone()],
                    ..Rename::default()
                });
            })
        })
    }

    fn open_catalog(&self, dir: &Path) -> Result<Box<dyn Catalog>> {
        self.create_dir(dir)?;
        self.sync_dir(dir)?;
        Ok(Box::new(FileCatalog(self.clone(), dir.to_path_buf())))
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        let sync = |state: &mut State| {
            // Syncing a directory also makes earlier changes in other directories durable, if they involve the same
            // paths.
            let mut wanted: BTreeSet<PathBuf> = BTreeSet::new();
            let (mut now, mut later) = (Vec::new(), Vec::new());
            for change in std::mem::take(&mut state.pending).into_iter().rev() {
                let here = |path: &PathBuf| path.parent() == Some(dir) || wanted.contains(path);
                if change.paths().any(here) {
                    wanted.extend(change.paths().cloned());
                    now.push(change);
                } else {
                    later.push(change);
                }
            }
            now.iter()
                .rev()
                .for_each(|change| change.apply(&mut state.durable));
            later.reverse();
            state.pending = later;
        };
        self.operate().sync("sync directory", dir, sync, |_| {})
    }

    fn free(&self, _: &Path) -> Option<(u64, u64)> {
        let state = self.state.lock();
        let capacity = state.capacity?;
        Some((capacity.saturating_sub(state.used()), capacity))
    }

    fn lock(&self, dir: &Path) -> Result<DirLock> {
        let mut state = self.state.lock();
        if !state.locks.insert(dir.to_path_buf()) {
            return Err(in_use(dir));
        }
        Ok(DirLock {
            _held: Box::new(Held {
                disk: self.clone(),
                dir: dir.to_path_buf(),
            }),
        })
    }
}

struct Held {
    disk: SimDisk,
    dir: PathBuf,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.disk.state.lock().locks.remove(&self.dir);
    }
}

struct SimFile {
    disk: SimDisk,
    path: PathBuf,
    node: usize,
}

impl SimFile {
    fn resize(&self, action: &'static str, wanted: impl Fn(usize) -> usize) -> Result<()> {
        let operation = self.disk.operate();
        let len = operation.state.nodes[self.node].bytes.len();
        let to = wanted(len);
        operation
            .state
            .check_capacity(action, &self.path, len, to)?;
        operation.change(action, &self.path, |state| {
            if to != len {
                state.nodes[self.node].resize(to);
            }
        })
    }
}

impl File for SimFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()> {
        let operation = self.disk.operate();
        let len = operation.state.nodes[self.node].bytes.len();
        let end = offset as usize + bytes.len();
        operation
            .state
            .check_capacity("write", &self.path, len, end)?;
        operation.change("write", &self.path, |state| {
            state.nodes[self.node].write(bytes, offset as usize);
        })
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        let state = self.disk.state.lock();
        if !state.powered {
            return Err(no_power("read", &self.path));
        }
        let bytes = &state.nodes[self.node].bytes;
        let from = (offset as usize).min(bytes.len());
        let found = (bytes.len() - from).min(buffer.len());
        buffer[..found].copy_from_slice(&bytes[from..from + found]);
        Ok(found)
    }

    fn sync(&self) -> Result<()> {
        // After a failed sync the pages count as clean: no later sync writes them, although reads still return them.
        let lose = |state: &mut State| {
            let mut rng = state.rng.clone();
            state.nodes[self.node].sync_in_part(&mut CrashOutcome::new(&mut rng));
            state.rng = rng;
        };
        let sync = |state: &mut State| state.nodes[self.node].sync();
        self.disk.operate().sync("sync", &self.path, sync, lose)
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.resize("resizing", |_| len as usize)
    }

    fn allocate(&self, len: u64) -> Result<()> {
        self.resize("allocate disk space for", |now| now.max(len as usize))
    }

    fn len(&self) -> Result<u64> {
        Ok(self.disk.state.lock().nodes[self.node].bytes.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir() -> &'static Path {
        Path::new("/data")
    }

    /// A disk with one durable file of two sectors of `a`.
    fn disk_with_file() -> (SimDisk, Arc<dyn File>) {
        let disk = SimDisk::new(1);
        disk.create_dir(dir()).unwrap();
        let file = disk.open(&dir().join("f"), true).unwrap();
        file.write_at(&[b'a'; 1024], 0).unwrap();
        file.sync().unwrap();
        disk.sync_dir(dir()).unwrap();
        (disk, file)
    }

    #[test]
    fn unsynced_sectors_survive_or_are_lost_independently() {
        let (disk, file) = disk_with_file();
        file.write_at(&[b'b'; 1024], 0).unwrap();
        let mut seen = BTreeSet::new();
        for seed in 0..200 {
            let survivor = disk.after_power_cut(seed);
            seen.insert(survivor.contents(&dir().join("f")).unwrap());
        }
        let sectors = |first, second| [[first; 512], [second; 512]].concat();
        let all = [
            sectors(b'a', b'a'),
            sectors(b'a', b'b'),
            sectors(b'b', b'a'),
            sectors(b'b', b'b'),
        ];
        assert_eq!(seen, BTreeSet::from(all));
        file.sync().unwrap();
        for seed in 0..20 {
            let survivor = disk.after_power_cut(seed);
            let kept = survivor.contents(&dir().join("f"));
            assert_eq!(kept, Some(vec![b'b'; 1024]));
        }
    }

    #[test]
    fn names_survive_once_the_directory_was_synced() {
        let (disk, _) = disk_with_file();
        disk.rename(&dir().join("f"), &dir().join("g")).unwrap();
        disk.open(&dir().join("h"), true).unwrap();
        let outcomes = |disk: &SimDisk| -> BTreeSet<Vec<PathBuf>> {
            (0..200)
                .map(|seed| disk.after_power_cut(seed).files())
                .collect()
        };
        assert_eq!(outcomes(&disk).len(), 4);
        disk.sync_dir(dir()).unwrap();
        let both = vec![dir().join("g"), dir().join("h")];
        assert_eq!(outcomes(&disk), BTreeSet::from([both]));
    }

    #[test]
    fn power_is_cut_in_the_chosen_operation() {
        let (disk, file) = disk_with_file();
        disk.cut_at(1);
        file.write_at(&[b'b'; 512], 0).unwrap();
        assert!(file.sync().is_err());
        assert!(!disk.has_power());
        assert!(file.read_at(&mut [0; 8], 0).is_err());
        assert!(disk.list(dir()).is_err());
        let unsynced = (0..50).any(|seed| {
            let survivor = disk.after_power_cut(seed);
            survivor.contents(&dir().join("f")) == Some(vec![b'a'; 1024])
        });
        assert!(unsynced, "the sync that was cut off counted");
    }

    #[test]
    fn injected_failures_hit_the_chosen_operation() {
        let (disk, file) = disk_with_file();
        disk.fail_at(0, InjectedError::NoSpace);
        let full = file.write_at(&[b'b'; 512], 0).unwrap_err().to_string();
        assert_eq!(full, "cannot write /data/f: no storage space");
        file.write_at(&[b'b'; 512], 0).unwrap();
        disk.fail_at(0, InjectedError::Io);
        assert!(file.sync().is_err());
        // The second sync succeeds, but does not write what the failed sync lost.
        file.sync().unwrap();
        disk.set_capacity(Some(1024));
        assert!(file.allocate(1025).is_err());
        file.allocate(1024).unwrap();
    }

    #[test]
    fn a_directory_is_locked_once() {
        let (disk, _) = disk_with_file();
        let lock = disk.lock(dir()).unwrap();
        assert!(disk.lock(dir()).is_err());
        drop(lock);
        disk.lock(dir()).unwrap();
    }
}
