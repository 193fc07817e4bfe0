//! Changes the number of a pool's slots: adds `further` ones, and deletes those that it has too many.

use super::{Further, Memory, SlotEntry, SlotGuard, SlotPool, SlotState};
use crate::{
    error::{Error, Result},
    format::paths::CheckpointKey,
    tier::memory::budget::spare::Signal,
    util::{
        clock::{Clock, SystemClock},
        notify::locked,
    },
};

const DELETED: SlotEntry = SlotEntry { slot: None, used: SlotState::Deleted, populated: false };

impl SlotPool {
    /// Deletes slots until `slots_max` are left: free ones first, then those with the oldest
    /// checkpoints, but never `keep`.
    ///
    /// # Errors
    /// tmpfs did not answer.
    pub(crate) fn trim(&self, keep: Option<&CheckpointKey>) -> Result<()> {
        self.trim_if(|key| Some(key) != keep)
    }

    /// The same, but a slot with a checkpoint is deleted only if `may_go` is true for it.
    pub(crate) fn trim_if(&self, may_go: impl Fn(&CheckpointKey) -> bool) -> Result<()> {
        let mut held = locked(&self.held);
        while self.has_surplus(&held) {
            let spare = held.iter().position(|h| h.used == SlotState::Free).or_else(|| {
                let holders = held.iter().enumerate().filter_map(|(i, h)| match &h.used {
                    SlotState::Holds(key) if may_go(key) => Some((key, i)),
                    _ => None,
                });
                holders.min().map(|(_, i)| i)
            });
            let Some(spare) = spare else { break };
            self.remove(&std::mem::replace(&mut held[spare], DELETED))?;
        }
        Ok(())
    }

    /// Deletes the acquired slot if the pool still has too many, and returns it otherwise.
    pub(crate) fn unless_surplus(&self, mut filling: SlotGuard) -> Result<Option<SlotGuard>> {
        let mut held = locked(&self.held);
        if !self.has_surplus(&held) {
            return Ok(Some(filling));
        }
        filling.done = true;
        self.remove(&std::mem::replace(&mut held[filling.index], DELETED)).map(|()| None)
    }

    /// Retires the checkpoints for which `may_go` is true, and deletes all free slots but one. The next
    /// `acquire` then creates a slot only if it has to.
    pub(crate) fn keep_one_free(&self, may_go: &dyn Fn(&CheckpointKey) -> bool) -> Result<()> {
        self.retire_if(may_go)?;
        let has_one = std::cell::Cell::new(false);
        self.give_back_if(|held| held.is_none() && has_one.replace(true)).map(drop)
    }

    pub(super) fn retire_if(&self, may_go: &dyn Fn(&CheckpointKey) -> bool) -> Result<()> {
        for (key, index) in self.holders() {
            let holds = SlotState::Holds(key.clone());
            if may_go(&key) && self.take_if(index, &holds) {
                let retired = self.retire(index, &key);
                self.set(index, if retired.is_ok() { SlotState::Free } else { holds });
                retired?;
            }
        }
        Ok(())
    }

    fn has_surplus(&self, held: &[SlotEntry]) -> bool {
        count(held) > self.slots_max && !locked(&self.further).keeps_slots()
    }

    pub(crate) fn allow_further(&self) {
        let mut further = locked(&self.further);
        if *further == Further::Never {
            *further = Further::Allowed;
        }
    }

    /// From now on, further slots are ordinary ones that the pool has too many of.
    pub(crate) fn forbid_further(&self) {
        *locked(&self.further) = Further::Never;
    }

    /// Memory has been freed, so a pool that has found no room may look again at once.
    pub(crate) fn retry_further(&self) {
        let mut further = locked(&self.further);
        if further.why_no_room().is_some() {
            *further = Further::Allowed;
        }
    }

    pub(crate) fn further(&self) -> Further {
        locked(&self.further).clone()
    }

    /// The number of slots, with those that are not created yet.
    pub(crate) fn count(&self) -> usize {
        count(&locked(&self.held))
    }

    pub(crate) fn has_further(&self) -> bool {
        self.count() > self.slots_max && self.further() != Further::Never
    }

    /// Creates an extra slot of `len` bytes that leaves room for `promised` bytes, or notes why it cannot.
    pub(crate) fn add_further(&self, len: u64, promised: u64, memory: Memory) {
        let since = SystemClock.monotonic();
        if self.budget.wants_spare_back(self.bytes_in_memory(), self.count()) {
            *locked(&self.further) = Further::Returning { since };
            return;
        }
        *locked(&self.further) = Further::Allowed;
        let why = match self.create_further(len, promised, memory) {
            Ok(()) => return,
            Err(Error::Budget { sum }) => sum,
            Err(e) => e.chain(),
        };
        *locked(&self.further) = Further::NoRoom { since, why };
    }

    fn create_further(&self, len: u64, promised: u64, memory: Memory) -> Result<()> {
        // Check first, because the entry and the signal make other requests wait instead of evicting.
        self.budget.check_spare(len, promised)?;
        let index = self.add_busy_entry();
        let create = |()| self.create(index, len, memory, &self.budget.optional(promised));
        let created = self.budget.spare.raise(Signal::InUse).and_then(create).map(drop);
        self.set(index, if created.is_ok() { SlotState::Free } else { SlotState::Deleted });
        created
    }

    fn add_busy_entry(&self) -> usize {
        let mut held = locked(&self.held);
        let index = held.iter().position(|h| h.used == SlotState::Deleted).unwrap_or(held.len());
        if index == held.len() {
            held.push(DELETED);
        }
        held[index].used = SlotState::Busy;
        index
    }

    /// Gives back the further slots if their memory is wanted, as far as `may_go` allows. While the pool has
    /// any, this has to be called several times a second.
    pub(crate) fn review_further(&self, may_go: &dyn Fn(&CheckpointKey) -> bool) -> Result<()> {
        let now = SystemClock.monotonic();
        if self.further().keeps_slots()
            && self.budget.wants_spare_back(self.bytes_in_memory(), self.count())
        {
            *locked(&self.further) = Further::Returning { since: now };
        }
        if !self.further().keeps_slots() {
            self.trim_if(|_| false)?;
            for (oldest, _) in self.holders() {
                self.retire_if(&|key| *key == oldest && self.has_further() && may_go(key))?;
                self.trim_if(|_| false)?;
            }
            self.notifier.notify(); // An agent tells its trainer to unmap them.
        }
        if self.further().is_worth_waiting(now) {
            self.budget.spare.raise(Signal::InUse)?;
        }
        Ok(())
    }
}

fn count(held: &[SlotEntry]) -> usize {
    held.iter().filter(|h| h.used != SlotState::Deleted).count()
}
