//! The RAM tier: files on tmpfs, which survive the end of the process.
//!
//! A checkpoint is copied into a slot, and the slot is the payload file: `put` renames it and copies nothing.
//! Files are never synced, because tmpfs has no device behind it.

pub mod budget;
pub mod map;
mod numa;
pub(crate) mod overflow;
mod pages;
pub(crate) mod slot;
pub mod slots;

use std::{os::unix::fs::FileExt, path::Path, time::Duration};

use super::{
    Created, Entry, Payload, Receipt, Source, Tier, TierKind,
    directory::{PosixDir, usable_root},
};
use crate::{
    error::{Context, Error, Result},
    format::chunk::CHUNK_BYTES,
    tier::memory::budget::Budget,
    util::{
        buffer::{AlignedBuf, padded},
        files::{publish, staging_path, sweep_dead},
        notify::locked,
        parallel::try_parallel_map,
    },
};

/// A directory on tmpfs.
#[derive(Debug)]
pub struct MemoryTier {
    dir: PosixDir,
    /// Budget for payloads that are not in a slot (repairs, copies). `None` for a reader.
    budget: Option<Budget>,
}

/// How many chunks of a copy are fetched or computed at a time.
const COPY_THREADS: usize = 8;

/// Writes a payload to a file in memory, with several threads that each keep one buffer.
pub(crate) fn write_payload(
    file: &std::fs::File,
    payload: &dyn Payload,
    threads: usize,
) -> Result<()> {
    let offsets: Vec<u64> =
        (0..payload.len().div_ceil(CHUNK_BYTES)).map(|n| n * CHUNK_BYTES).collect();
    let buffers = std::sync::Mutex::new(Vec::new());
    let written = try_parallel_map(threads, &offsets, |&offset| {
        let mut scratch = locked(&buffers).pop().unwrap_or_else(|| AlignedBuf::new(1));
        let len = usize::try_from((payload.len() - offset).min(CHUNK_BYTES)).unwrap_or(0);
        let block = payload.block(offset, padded(len), &mut scratch)?;
        file.write_all_at(&block[..len], offset)
            .with_context(|| "write a shard to the RAM tier".into())?;
        locked(&buffers).push(scratch);
        Ok(())
    });
    written.map(drop)
}

impl MemoryTier {
    /// Opens `root`, and creates it if it is missing. New files count against `budget`.
    ///
    /// # Errors
    /// `root` is a file, or cannot be written.
    pub fn open(root: &Path, budget: Budget) -> Result<Self> {
        usable_root(root, false)?;
        // Records and repairs are staged for a moment only, so older staging files are leftovers.
        sweep_dead(root, Duration::from_secs(60))?;
        let dir = PosixDir { root: root.into(), durable: false };
        Ok(Self { dir, budget: Some(budget) })
    }

    /// Opens `root` for reading. Creates and tests nothing.
    #[must_use]
    pub fn reader(root: &Path) -> Self {
        let dir = PosixDir { root: root.into(), durable: false };
        Self { dir, budget: None }
    }

    /// Writes a payload that is not in a slot to a new file, within the budget.
    fn put_copy(&self, dest: &Path, payload: &dyn Payload) -> Result<Created> {
        let Some(budget) = &self.budget else {
            return Err(Error::invalid(format!(
                "cannot write to {}: it was opened read-only",
                self.address()
            )));
        };
        let staged = staging_path(&self.dir.root, "copy");
        let fill = || {
            let file = budget.create(&staged)?;
            numa::Placement::on(None).apply(&file, payload.len());
            budget.grow(&file, &staged, payload.len(), &|| true)?;
            write_payload(&file, payload, COPY_THREADS)?;
            publish(Some(file), &staged, dest, false)
        };
        // Return the first error. A staged file that is left behind is deleted when the tier is opened.
        budget
            .or_overflow(payload.len(), || fill().inspect_err(|_| drop(overflow::remove(&staged))))
    }
}

impl Tier for MemoryTier {
    fn kind(&self) -> TierKind {
        TierKind::Ram
    }

    fn address(&self) -> String {
        self.dir.root.display().to_string()
    }

    fn put(&self, name: &str, payload: &dyn Payload) -> Result<Receipt> {
        let dest = self.dir.path(name)?;
        let created = match payload.slot() {
            Some(slot) => slot.publish(&dest, payload.len())?,
            None => self.put_copy(&dest, payload)?,
        };
        if created == Created::Exists {
            self.dir.put_before(name, payload)?;
        }
        Ok(Receipt { tier: TierKind::Ram, name: name.into() })
    }

    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.dir.create(name, bytes)
    }

    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        self.dir.open(name)
    }

    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        self.dir.list(dir)
    }

    fn confirm(&self, dir: &str) -> Result<()> {
        self.dir.confirm(dir)
    }

    fn delete(&self, name: &str) -> Result<()> {
        overflow::remove(&self.dir.path(name)?)
    }

    fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        self.dir.repair(name, offset, bytes)
    }

    /// Deletes the payload. A slot that is to be reused does not come here: its
    /// [`SlotPool`](slots::SlotPool) takes it back.
    fn retire(&self, name: &str) -> Result<()> {
        self.delete(name)
    }
}
