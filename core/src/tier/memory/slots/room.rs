//! Checks that a pool's slots can be created, and frees those in memory after a switch to files.

use std::{
    fs::File,
    io,
    sync::{Arc, atomic::Ordering},
};

use super::{Slot, SlotEntry, SlotPool, SlotState, slot_path};
use crate::{
    error::{Context, Error, Result},
    format::paths::CheckpointKey,
    tier::memory::{
        budget::{Budget, human},
        map::SlotMap,
        overflow,
        pages::{self, Content},
    },
    util::{buffer::padded, files::replace_file, notify::locked},
};

impl SlotPool {
    pub(crate) fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Whether `slot` is stored where a new one would be. Any other is replaced before it is filled again.
    pub(super) fn is_reusable(&self, slot: &Slot) -> bool {
        slot.is_overflow() == self.budget.active_overflow().is_some()
    }

    fn bytes_if(&self, counts: impl Fn(&Slot) -> bool) -> u64 {
        let held = locked(&self.held);
        let slots = held.iter().filter_map(|h| h.slot.as_ref());
        slots.filter(|slot| counts(slot)).map(|slot| slot.capacity() as u64).sum()
    }

    /// The capacity of all slots together, in bytes.
    #[must_use]
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes_if(|_| true)
    }

    pub(crate) fn bytes_in_memory(&self) -> u64 {
        self.bytes_if(|slot| !slot.is_overflow())
    }

    /// The bytes that are missing for all slots to have room for `len` bytes each.
    pub(crate) fn missing(&self, len: u64) -> u64 {
        let want = room_for(len).saturating_mul(self.slots_max as u64);
        want.saturating_sub(self.new_bytes.load(Ordering::Acquire))
            .saturating_sub(self.bytes_if(|slot| self.is_reusable(slot)))
    }

    /// Checks that the budget allows all slots with room for `len` bytes each.
    ///
    /// # Errors
    /// [`Error::Budget`] with the sum for all slots.
    pub(crate) fn check_budget(&self, len: u64) -> Result<()> {
        let what = format!("{} slots x {} for {}", self.slots_max, human(room_for(len)), self.rank);
        match self.missing(len) {
            0 => Ok(()),
            more => self.budget.check(more, &what),
        }
    }

    /// Checks that the system lets this process create, allocate and map a slot of `len` bytes.
    pub(crate) fn probe(&self, len: u64) -> Result<()> {
        let path = slot_path(&self.root, self.rank);
        let probe = || {
            let file = self.budget.create(&path)?;
            if overflow::target(&path).is_none() {
                overflow::remove(&path)?; // Its length would count against the budget.
            }
            file.set_len(len.max(1)).at("set the length of", &path)?;
            pages::allocate(&file, &path, 0..1, Content::Unused, &|_| Ok(()))?;
            SlotMap::new(Arc::new(file), len).map(drop)
        };
        probe().and(overflow::remove(&path)).map_err(|e| match e {
            Error::Budget { .. } => e,
            _ => Error::invalid(format!(
                "no checkpoint can be saved, because a slot of {} cannot be created ({}): check \
                 `ulimit -a`, or set TIERKEEP_RAM_DIR to another file system",
                human(len),
                e.chain()
            )),
        })
    }

    /// Checks that files have room for as many bytes as the slots in memory have.
    pub(crate) fn check_overflow(&self) -> Result<()> {
        self.budget.check(self.bytes_in_memory(), "the slots need more space")?;
        self.probe(1)
    }

    /// Moves the steps in memory to files. Call [`SlotPool::adopt_again`] next, also after an error.
    pub(crate) fn move_to(&self, files: &overflow::Overflow) -> Result<()> {
        for (key, path) in self.find_own()? {
            if key.is_some() && overflow::target(&path).is_none() {
                let link = slot_path(&self.root, self.rank);
                let mut file = files.create(&link)?;
                // A file server may report a failed write only at the sync.
                let copied = File::open(&path).and_then(|mut slot| io::copy(&mut slot, &mut file));
                copied
                    .and_then(|_| file.sync_data())
                    .at("copy", &path)
                    .inspect_err(|_| drop(overflow::remove(&link)))?;
                replace_file(&link, &path)?;
            }
        }
        Ok(())
    }

    /// Deletes the slots in memory that are free, or for whose checkpoint `may_go` is true.
    pub(crate) fn free_memory(&self, may_go: &dyn Fn(&CheckpointKey) -> bool) -> Result<()> {
        let is_in_memory = |slot: &Arc<Slot>| !slot.is_overflow();
        self.retire_if(&|key| self.find(key).as_ref().is_some_and(is_in_memory) && may_go(key))?;
        for entry in locked(&self.held).iter_mut() {
            if entry.used == SlotState::Free && entry.slot.as_ref().is_some_and(is_in_memory) {
                let empty = SlotEntry { slot: None, used: SlotState::Free, populated: false };
                self.remove(&std::mem::replace(entry, empty))?;
            }
        }
        Ok(())
    }
}

fn room_for(len: u64) -> u64 {
    padded(usize::try_from(len).unwrap_or(usize::MAX)) as u64
}
