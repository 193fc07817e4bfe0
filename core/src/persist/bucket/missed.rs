//! Kept steps that the lane has passed: their upload failed, the queue was full, or their pin or metric came
//! late. The ranks take steps in ascending order only, so the leader's collector uploads all shards of these,
//! after each upload and for as long as the disks have the step.

use super::{BucketLane, queue::WAITING_MAX};
use crate::{
    catalog::{attempt::Attempts, commit::TierListing, notes, retention::pins},
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    persist::kept::pin_follows_schedule,
    util::notify::locked,
};

impl BucketLane {
    /// Notes that the upload of `step` has failed. A kept step stays on disk for another try.
    pub(super) fn note_failure(&self, step: u64) {
        if self.why_kept(step).is_some() {
            let mut state = locked(&self.state);
            state.failed.insert(step);
            state.missed.insert(step);
        }
    }

    pub(super) fn missed(&self) -> Vec<CheckpointKey> {
        locked(&self.state).missed.iter().map(|step| self.context.key_of(*step)).collect()
    }

    /// Forgets the missed steps that the bucket has by now, or that are no longer kept.
    pub(super) fn forget_missed(&self) {
        let missed = locked(&self.state).missed.clone();
        for step in missed.into_iter().rev().take(WAITING_MAX) {
            let there = || TierListing::of(&*self.tier, &self.context.key_of(step));
            if self.why_kept(step).is_none() || there().is_ok_and(|it| it.sealed) {
                let mut state = locked(&self.state);
                state.missed.remove(&step);
                state.failed.remove(&step);
            }
        }
    }

    /// For the leader: uploads the missed and the pinned steps for which `is_lacking` is true.
    pub(super) fn send_missed(&self, is_lacking: impl Fn(&CheckpointKey) -> bool) -> Result<()> {
        let disk = &*self.context.disk;
        let (mut keys, postponed) = (pins(disk)?, locked(&self.state).postponed.clone());
        keys.retain(|key| {
            is_lacking(key) && !pin_follows_schedule(&[disk], key, self.context.config.rank)
        });
        keys.extend(self.missed());
        for key in keys.iter().filter(|key| is_lacking(key) && !postponed.contains(&key.step.0)) {
            let here = TierListing::of(disk, key)?;
            // An earlier start may have run on other nodes.
            let is_earlier = !self.context.is_own(key) && self.missed().contains(key);
            let mut is_gone = here.deleted || !(here.sealed || is_earlier);
            if !is_gone && let Err(e) = self.send_all(key) {
                self.context.lifecycle.check()?;
                is_gone = !here.sealed && matches!(e, Error::Lost { .. });
                let next =
                    if is_gone { "" } else { " yet, and is tried again after the next upload" };
                tracing::warn!("{key} is not in the bucket{next}: {}", e.chain());
            }
            if is_gone {
                locked(&self.state).missed.remove(&key.step.0);
                if self.is_left_to_leader(key.step.0) {
                    self.warn_too_slow(key.step.0); // Other steps had their warning when they were missed.
                }
            }
        }
        self.forget_missed();
        Ok(())
    }

    fn send_all(&self, key: &CheckpointKey) -> Result<()> {
        let attempts = Attempts::load(&[&*self.context.disk, &*self.context.ram])?;
        let Some(record) = attempts.find_or_rebuild(&key.attempt) else { return Ok(()) };
        record.savers.iter().try_for_each(|rank| self.send_shard(key, Rank(*rank)))?;
        notes::copy(&*self.context.disk, &*self.tier, &[key.clone()].into())?;
        self.seal(key, &record.savers)
    }
}
