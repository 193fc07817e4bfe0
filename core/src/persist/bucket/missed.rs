//! Kept steps that the lane has passed: their upload failed, the queue was full, or their pin or metric came
//! late. The ranks take steps in ascending order only, so the leader's collector uploads all shards of these,
//! after each upload and for as long as its disk has the step.

use super::{BucketLane, queue::WAITING_MAX};
use crate::{
    catalog::{
        attempt::Attempts, commit::TierListing, notes, retention::pins, survey::CheckpointListing,
    },
    error::Result,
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

    /// The multiples of `object_keep_every` that an earlier start began to upload, and that the disk has.
    pub(super) fn left_unfinished(&self, found: &[CheckpointListing]) -> Vec<CheckpointKey> {
        let is_on_disk = |key: &&CheckpointKey| {
            TierListing::of(&*self.context.disk, key).is_ok_and(|it| it.sealed && !it.deleted)
        };
        let begun = found.iter().filter(|it| !it.sealed() && !it.deleted()).map(|it| &it.key);
        let kept = begun.filter(|key| self.settings.keeps(key.step.0) && !self.context.is_own(key));
        kept.filter(is_on_disk).cloned().collect()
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

    /// For the leader: uploads `earlier`, the missed and the pinned steps for which `is_lacking` is true.
    pub(super) fn send_missed(
        &self,
        earlier: Vec<CheckpointKey>,
        is_lacking: impl Fn(&CheckpointKey) -> bool,
    ) -> Result<()> {
        let disk = &*self.context.disk;
        let (mut keys, postponed) = (pins(disk)?, locked(&self.state).postponed.clone());
        keys.retain(|key| {
            is_lacking(key) && !pin_follows_schedule(&[disk], key, self.context.config.rank)
        });
        keys.extend(earlier.into_iter().chain(self.missed()));
        for key in keys.iter().filter(|key| is_lacking(key) && !postponed.contains(&key.step.0)) {
            let here = TierListing::of(disk, key)?;
            if !here.sealed || here.deleted {
                locked(&self.state).missed.remove(&key.step.0);
            } else if let Err(e) = self.send_all(key) {
                self.context.lifecycle.check()?;
                tracing::warn!("{key} is not in the bucket yet, and is tried again: {}", e.chain());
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
