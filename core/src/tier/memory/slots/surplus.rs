//! Deletes the slots that a pool has too many, because an earlier process of the rank had more.

use super::{SlotEntry, SlotGuard, SlotPool, SlotState};
use crate::{error::Result, format::paths::CheckpointKey, util::notify::locked};

const DELETED: SlotEntry = SlotEntry { slot: None, used: SlotState::Deleted, populated: false };

impl SlotPool {
    /// Deletes slots until `slots_max` are left: free ones first, then those with the oldest
    /// checkpoints, but never `keep`.
    ///
    /// # Errors
    /// tmpfs did not answer.
    pub fn trim(&self, keep: Option<&CheckpointKey>) -> Result<()> {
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
        held.iter().filter(|h| h.used != SlotState::Deleted).count() > self.slots_max
    }
}
