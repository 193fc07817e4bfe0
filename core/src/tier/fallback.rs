//! A node's disk whose small files go to RAM while the disk refuses them.
//!
//! A job needs its attempt records, claims and marks on each of its nodes. With this wrapper, a disk that is
//! full, read-only or failing costs only the checkpoints on that disk.
//!
//! # Invariants
//!
//! - Files of checkpoints never go to RAM, so a step that is reported as on disk is there.
//! - No payload gets to the disk before the files that the disk has refused. So after a power cut the disk
//!   has the records of all its checkpoints.
//! - A name is given once, in both places together.
//! - A disk that cannot be read from the start seems empty until it recovers, like one that is not mounted.
//!   Any later read error stays an error, except for attempt records, which the RAM tier has too.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use super::{
    CheckedShards, Created, Entry, Payload, Receipt, Source, Tier, TierKind, disk::DiskTier,
    find_record, memory::MemoryTier,
};
use crate::{
    error::{Error, Result},
    format::paths::{ATTEMPTS, CheckpointKey, parse_step_dir},
    ids::Rank,
    util::failed_saves::is_full,
};

/// The directory of the refused files, in the run's RAM directory.
pub(crate) const FALLBACK: &str = "_fallback";

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct FallbackTier<T> {
    disk: T,
    ram: MemoryTier,
    /// The RAM tier itself.
    records: MemoryTier,
    was_read: AtomicBool,
}

/// Whether the disk is full, read-only or failing. Other errors show a wrong path or a missing permission.
pub(crate) fn is_broken(error: &Error) -> bool {
    let has_failed = |source: &io::Error| {
        source.kind() == io::ErrorKind::ReadOnlyFilesystem
            || source.raw_os_error() == Some(libc::EIO)
    };
    is_full(error) || matches!(error, Error::Io { source, .. } if has_failed(source))
}

/// The error of a disk that has failed. Its listings may still come from the kernel's cache.
pub(crate) fn read_error(home: &Path) -> Option<Error> {
    let disk = DiskTier::reader(home);
    let read = |entry: &Entry| find_record(&disk, &format!("{ATTEMPTS}/{}", entry.name)).map(drop);
    disk.list(ATTEMPTS).and_then(|all| all.first().map_or(Ok(()), read)).err().filter(is_broken)
}

/// For a reader that has other tiers: the disk at `home`, which seems empty if it has failed.
pub(crate) fn optional_disk(home: &Path, ram_dir: &Path) -> Arc<dyn Tier> {
    match read_error(home) {
        Some(_) => Arc::new(FallbackTier::new(DiskTier::reader(home), ram_dir)),
        None => Arc::new(DiskTier::reader(home)),
    }
}

/// Whether attempt records may be waiting in the run's RAM directory, because the disk has refused them.
pub(crate) fn has_refused_records(ram_dir: &Path) -> bool {
    !MemoryTier::reader(&ram_dir.join(FALLBACK)).list(ATTEMPTS).is_ok_and(|all| all.is_empty())
}

/// Whether a file or a directory may be in RAM.
fn may_fall_back(name: &str) -> bool {
    name.split('/').next().is_some_and(|top| !top.is_empty() && parse_step_dir(top).is_none())
}

impl<T: Tier> FallbackTier<T> {
    /// Wraps `disk`. `ram_dir` is the run's directory in the RAM tier.
    pub(crate) fn new(disk: T, ram_dir: &Path) -> Self {
        let [ram, records] = [&ram_dir.join(FALLBACK), ram_dir].map(MemoryTier::reader);
        Self { disk, ram, records, was_read: false.into() }
    }

    fn is_unreadable(&self) -> bool {
        if !self.was_read.load(Relaxed) && read_error(self.disk.address().as_ref()).is_none() {
            self.was_read.store(true, Relaxed);
        }
        !self.was_read.load(Relaxed)
    }

    /// The disk alone, for a record that must survive a power cut. The earlier records go there first.
    pub(crate) fn into_disk(self) -> Result<T> {
        self.write_back(ATTEMPTS)?;
        Ok(self.disk)
    }

    /// Moves the files below `dir` from RAM to the disk. Readers look in RAM first, so they miss none.
    fn write_back(&self, dir: &str) -> Result<()> {
        for entry in self.ram.list(dir)? {
            let name = if dir.is_empty() { entry.name } else { format!("{dir}/{}", entry.name) };
            if name == crate::util::files::STAGING {
                continue;
            } else if entry.is_dir {
                self.write_back(&name)?;
            } else if let Some(bytes) = find_record(&self.ram, &name)? {
                self.disk.create(&name, &bytes)?;
            }
            self.ram.delete(&name)?;
        }
        Ok(())
    }
}

#[deny(clippy::missing_trait_methods)]
impl<T: Tier> Tier for FallbackTier<T> {
    fn kind(&self) -> TierKind {
        self.disk.kind()
    }
    fn set_shared(&self) {
        self.disk.set_shared();
    }
    fn is_shared(&self) -> bool {
        self.disk.is_shared()
    }

    fn address(&self) -> String {
        self.disk.address()
    }

    fn put(&self, name: &str, payload: &dyn Payload) -> Result<Receipt> {
        self.write_back("")?;
        self.disk.put(name, payload)
    }

    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        if !may_fall_back(name) {
            return self.disk.create(name, bytes);
        }
        if self.ram.open(name).is_ok() {
            return Ok(Created::Exists);
        }
        if self.is_unreadable() {
            return self.ram.create(name, bytes);
        }
        match self.disk.create(name, bytes) {
            // The disk may have the file, and have failed only to sync its directory.
            Err(e) if is_broken(&e) => match find_record(&self.disk, name) {
                Ok(Some(_)) => Ok(Created::Exists),
                _ => self.ram.create(name, bytes).map_err(|_| e),
            },
            other => other,
        }
    }

    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.create(name, bytes)
    }
    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        match may_fall_back(name).then(|| self.ram.open(name)) {
            Some(Ok(source)) => Ok(source),
            _ if self.is_unreadable() => {
                Err(Error::NotFound { what: format!("{name} on a disk that has failed") })
            }
            _ => match self.disk.open(name) {
                Err(e) if is_broken(&e) && name.starts_with(ATTEMPTS) => {
                    self.records.open(name).map_err(|_| e)
                }
                other => other,
            },
        }
    }

    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        let mut entries = if may_fall_back(dir) { self.ram.list(dir)? } else { Vec::new() };
        if !self.is_unreadable() {
            entries.extend(match self.disk.list(dir) {
                Err(e) if is_broken(&e) && dir == ATTEMPTS => self.records.list(dir)?,
                other => other?,
            });
        }
        entries.sort();
        entries.dedup();
        Ok(entries)
    }

    fn check_shards(&self, key: &CheckpointKey, ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        self.disk.check_shards(key, ranks)
    }

    fn list_flat(&self, _dir: &str, _max: usize) -> Result<Option<Vec<(String, u64)>>> {
        Ok(None)
    }
    fn confirm(&self, dir: &str) -> Result<()> {
        if dir == ATTEMPTS {
            self.write_back(dir)?;
        }
        self.disk.confirm(dir)
    }

    fn delete(&self, name: &str) -> Result<()> {
        if !may_fall_back(name) {
            return self.disk.delete(name);
        }
        self.ram.delete(name)?;
        match self.disk.delete(name) {
            // A read-only disk also refuses to delete what it does not have.
            Err(e) if is_broken(&e) && self.open(name).is_err_and(|e| e.is_not_found()) => Ok(()),
            other => other,
        }
    }

    fn delete_all(&self, names: &[String]) -> Result<()> {
        names.iter().try_for_each(|name| self.delete(name))
    }

    fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        self.disk.repair(name, offset, bytes)
    }

    fn retire(&self, name: &str) -> Result<()> {
        self.disk.retire(name)
    }

    fn sweep(&self, stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        self.disk.sweep(stays)
    }
}
