//! Notes in RAM about the checkpoints that were sealed on this node's disk. They distinguish a step that the
//! user has deleted from one that never reached the disk, that retention deleted, or whose disk was replaced.
//!
//! # Invariants
//!
//! - A note counts only for the attempt that wrote it. The leader of the next attempt renews it.
//! - A missing note never makes a run go back, so a failure to write one is only logged.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::{MetadataExt, symlink},
    path::PathBuf,
};

use super::commit::TierListing;
use crate::{
    config::Config,
    format::paths::{AttemptDir, CheckpointKey, attempt_file, parse_step_dir, step_dir},
    ids::AttemptRef,
    tier::disk::DiskTier,
};

/// A note is a symbolic link whose text is `<attempt> <disk id> <time of the run's directory>`.
const PREFIX: &str = "_sealed-";

/// More than the steps that RAM holds.
const NOTES_MAX: usize = 16;

/// Why the disk has no file of a checkpoint that was sealed there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Absence {
    Deleted,
    /// The directory may be another one, or an older snapshot.
    Unknown,
}

/// The notes of one attempt.
pub(crate) struct SealNotes {
    ram_dir: PathBuf,
    home: PathBuf,
    attempt: AttemptRef,
}

impl SealNotes {
    pub(crate) fn new(config: &Config, attempt: AttemptRef) -> Self {
        Self::at(config.ram_dir(), config.home(), attempt)
    }

    pub(crate) fn at(ram_dir: PathBuf, home: PathBuf, attempt: AttemptRef) -> Self {
        Self { ram_dir, home, attempt }
    }

    fn path(&self, key: &CheckpointKey) -> PathBuf {
        self.ram_dir.join(format!("{PREFIX}{}.{}", step_dir(key.step), key.attempt))
    }

    /// The checkpoints that have a note, of any attempt.
    pub(crate) fn keys(&self) -> BTreeSet<CheckpointKey> {
        let parse = |name: &str| {
            let (step, attempt) = name.strip_prefix(PREFIX)?.split_once('.')?;
            Some(CheckpointKey {
                step: parse_step_dir(step)?,
                attempt: AttemptDir::parse(attempt)?,
            })
        };
        let entries = fs::read_dir(&self.ram_dir).into_iter().flatten().flatten();
        entries.filter_map(|entry| parse(entry.file_name().to_str()?)).collect()
    }

    /// Identifies the disk by the file of the attempt's record, which no copy imitates. The time of the run's
    /// directory goes back if the file system is reset to a snapshot.
    fn disk_state(&self) -> Option<(String, i128)> {
        let file = fs::metadata(self.home.join(attempt_file(self.attempt.number))).ok()?;
        let dir = fs::metadata(&self.home).ok()?;
        let id = format!("{}:{}:{}.{}", file.dev(), file.ino(), file.ctime(), file.ctime_nsec());
        Some((id, i128::from(dir.mtime()) * 1_000_000_000 + i128::from(dir.mtime_nsec())))
    }

    fn read(&self, key: &CheckpointKey) -> Option<(String, i128)> {
        let text = fs::read_link(self.path(key)).ok()?;
        let (id, time) =
            text.to_str()?.strip_prefix(&self.attempt.dir())?.trim().split_once(' ')?;
        Some((id.into(), time.parse().ok()?))
    }

    /// Notes that `key` is sealed on disk. Other ranks of the node may do so at the same time.
    pub(crate) fn add(&self, key: &CheckpointKey) {
        if self.read(key).is_some() {
            return;
        }
        let Some((id, time)) = self.disk_state() else { return };
        self.remove(key);
        if let Err(e) = symlink(format!("{} {id} {time}", self.attempt.dir()), self.path(key)) {
            tracing::debug!("could not record that {key} is on disk: {e}");
        }
        self.keys().iter().rev().skip(NOTES_MAX).for_each(|old| self.remove(old));
    }

    pub(crate) fn remove(&self, key: &CheckpointKey) {
        let _ = fs::remove_file(self.path(key)); // Most checkpoints have no note.
    }

    fn listing(&self, key: &CheckpointKey) -> Option<TierListing> {
        TierListing::of(&DiskTier::reader(&self.home), key).ok()
    }

    fn is_same_disk(&self, key: &CheckpointKey) -> bool {
        let is_same =
            |(id, time)| self.disk_state().is_some_and(|now| now.0 == id && now.1 >= time);
        self.read(key).is_some_and(is_same)
    }

    /// `None` if `key` has no note, if the disk has any of its files, or if the disk does not answer.
    pub(crate) fn absence(&self, key: &CheckpointKey) -> Option<Absence> {
        self.read(key)?;
        self.listing(key).filter(TierListing::is_empty)?;
        Some(if self.is_same_disk(key) { Absence::Deleted } else { Absence::Unknown })
    }

    pub(crate) fn is_deleted(&self, key: &CheckpointKey) -> bool {
        self.absence(key) == Some(Absence::Deleted)
    }

    /// Takes over the notes of the `previous` attempt. A `parent` that is not on disk gets none, because the
    /// run continues from it.
    pub(crate) fn renew(&self, previous: &Self, parent: Option<&CheckpointKey>) {
        for key in &self.keys() {
            if Some(key) < parent && previous.is_same_disk(key) {
                self.add(key);
            } else {
                self.remove(key);
            }
        }
        if let Some(key) = parent.filter(|key| self.listing(key).is_some_and(|found| found.sealed))
        {
            self.add(key);
        }
    }
}
