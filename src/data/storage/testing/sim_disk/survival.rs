//! Decides which unsynced writes and directory changes survive a simulated power cut.
//!
//! Each sector keeps its old contents or one of its newer versions; it is never torn. A directory change is atomic,
//! and survives only if all earlier changes of the same paths do.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use fastrand::Rng;

const SECTOR: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Name {
    Dir,
    /// A file, by its index in `nodes`.
    File(usize),
}

/// An atomic directory change: paths that are removed, and paths that are added.
#[derive(Clone, Default)]
pub(crate) struct Rename {
    pub removed: Vec<PathBuf>,
    pub added: Vec<(PathBuf, Name)>,
}

impl Rename {
    pub(crate) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.removed
            .iter()
            .chain(self.added.iter().map(|(path, _)| path))
    }

    pub(crate) fn apply(&self, names: &mut BTreeMap<PathBuf, Name>) {
        for path in &self.removed {
            names.remove(path);
        }
        names.extend(self.added.iter().cloned());
    }
}

#[derive(Clone, Default)]
pub(crate) struct Node {
    pub bytes: Vec<u8>,
    pub durable: Vec<u8>,
    /// The versions of each sector since the last sync, oldest first.
    dirty: BTreeMap<usize, Vec<Vec<u8>>>,
    /// Lengths that the file had since the last sync.
    lengths: Vec<usize>,
}

impl Node {
    /// A file that holds `bytes`, all of them on the disk.
    pub(crate) fn durable(bytes: Vec<u8>) -> Node {
        Node {
            durable: bytes.clone(),
            bytes,
            ..Node::default()
        }
    }

    pub(crate) fn write(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        if end > self.bytes.len() {
            self.resize(end);
        }
        self.bytes[offset..end].copy_from_slice(bytes);
        for sector in offset / SECTOR..end.div_ceil(SECTOR) {
            let from = sector * SECTOR;
            let to = (from + SECTOR).min(self.bytes.len());
            let now = self.bytes[from..to].to_vec();
            self.dirty.entry(sector).or_default().push(now);
        }
    }

    pub(crate) fn resize(&mut self, len: usize) {
        self.bytes.resize(len, 0);
        self.lengths.push(len);
        // Discard the truncated sectors: if the file grows again, they must read as zeros.
        self.dirty.retain(|sector, _| sector * SECTOR < len);
    }

    pub(crate) fn sync(&mut self) {
        if !self.lengths.is_empty() {
            self.durable.clone_from(&self.bytes);
        }
        // A failed sync may have lost the length.
        self.durable.resize(self.bytes.len(), 0);
        for sector in self.dirty.keys() {
            let from = sector * SECTOR;
            let to = (from + SECTOR).min(self.bytes.len());
            self.durable[from..to].copy_from_slice(&self.bytes[from..to]);
        }
        self.dirty.clear();
        self.lengths.clear();
    }

    /// Simulates a failed sync: some writes become durable, and no later sync writes the others.
    pub(crate) fn sync_in_part(&mut self, fate: &mut CrashOutcome<'_>) {
        self.durable = self.survive(fate);
        self.dirty.clear();
        self.lengths.clear();
    }

    /// Returns one possible content of the file after a power cut.
    pub(crate) fn survive(&self, fate: &mut CrashOutcome<'_>) -> Vec<u8> {
        let mut bytes = self.durable.clone();
        if let Some(len) = fate.choose(&self.lengths) {
            bytes.resize(*len, 0);
        }
        for (sector, versions) in &self.dirty {
            let from = sector * SECTOR;
            if let Some(version) = fate.choose(versions)
                && from < bytes.len()
            {
                let to = (from + version.len()).min(bytes.len());
                bytes[from..to].copy_from_slice(&version[..to - from]);
            }
        }
        bytes
    }
}

/// Randomly decides which unsynced changes survive.
pub(crate) struct CrashOutcome<'a> {
    rng: &'a mut Rng,
    /// The probability that a change survives, in sixteenths.
    odds: u8,
}

impl CrashOutcome<'_> {
    pub(crate) fn new(rng: &mut Rng) -> CrashOutcome<'_> {
        // Cover the cases in which none, few, half, most and all of the changes survive.
        let odds = [0, 1, 4, 8, 12, 15, 16][rng.usize(..7)];
        CrashOutcome { rng, odds }
    }

    fn survives(&mut self) -> bool {
        self.rng.u8(..16) < self.odds
    }

    /// Chooses which of the unsynced `versions` survives a power cut: the newest, an older one, or none.
    fn choose<'t, T>(&mut self, versions: &'t [T]) -> Option<&'t T> {
        versions.iter().rev().find(|_| self.survives())
    }
}

/// Applies a random subset of the unsynced changes. If a change is lost, later changes of the same paths are lost too.
pub(crate) fn surviving_names(
    durable: &BTreeMap<PathBuf, Name>,
    pending: &[Rename],
    fate: &mut CrashOutcome<'_>,
) -> BTreeMap<PathBuf, Name> {
    let mut names = durable.clone();
    let mut dropped: BTreeSet<&PathBuf> = BTreeSet::new();
    for change in pending {
        let possible = change.paths().all(|path| !dropped.contains(path));
        if possible && fate.survives() {
            change.apply(&mut names);
        } else {
            dropped.extend(change.paths());
        }
    }
    let dirs: BTreeSet<PathBuf> = names
        .iter()
        .filter(|(_, name)| **name == Name::Dir)
        .map(|(path, _)| path.clone())
        .collect();
    names.retain(|path, _| {
        let mut above = path.ancestors().skip(1);
        above.all(|dir| dir.parent().is_none() || dirs.contains(dir))
    });
    names
}
