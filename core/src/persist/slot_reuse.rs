//! Frees slots for the next save: asks each lane what it wants of a step, and follows `plan::slots`.
//!
//! # Invariants
//!
//! - These slots are never reused: that of the newest complete checkpoint; that of a step which is being
//!   copied to disk, to other nodes or, without a disk tier, to the bucket; and that of a step which the
//!   leader is about to choose.
//! - The newest step that other nodes hold also stays in this rank's slot, until they hold a newer one. The
//!   reason is that each lost node takes a replica with it. While replicas fail, this node's disk takes the
//!   place of that slot (`persist::disk::protected`), unless a node of the job is gone or has lost its RAM.
//! - A kept step (`persist::kept`) holds its slot while it waits for its lane, but not for ever.
//! - With one slot, the newest complete checkpoint has rules of its own (`persist::only_slot`).
//! - No directory is read while the list of shards is locked.

use super::{
    Persister,
    plan::slots::{self, MayFree, SlotUse, Want},
    save::{Level, Save},
    shards::Completeness,
};
use crate::{cluster::decisions::Lane, error::Result, format::paths::CheckpointKey};

const TIERS: [Level; 3] = [Level::Disk, Level::Peer, Level::Object];

impl Persister {
    /// Frees the slot that holds `key` for the next save, if that is allowed. The shard is then removed
    /// here, so nobody can choose it for another tier.
    pub(crate) fn release(&self, key: &CheckpointKey) -> bool {
        if self.context.config.slots == 1 && self.newest().as_ref() == Some(key) {
            return self.release_newest(key);
        }
        if self.is_being_replaced(key) && !self.ensure_stored(key) {
            return false;
        }
        let step = key.step.0;
        let (shard, newest) = {
            let shards = self.shards.lock();
            if shards.newest.as_ref() == Some(key) || self.is_copied(key) {
                return false;
            }
            if self.disk.protected_in_slot().as_ref() == Some(key) {
                self.disk.want_slot_of(key.clone());
                return false;
            }
            let Some(shard) = shards.shards.get(&step).filter(|s| s.key == *key) else {
                drop(shards);
                // The lanes may choose it while they are asked.
                return self.withdraw_from_lanes(key) && !self.is_copied(key);
            };
            (shard.clone(), shards.newest_step())
        };
        if step >= newest {
            return false;
        }
        // Nothing is locked here. If a directory does not answer, this save waits, but not the callers that
        // ask for this rank's status.
        let is_complete =
            shard.complete || matches!(self.shards.completeness(key), Ok(Completeness::Complete));
        // The leader may be choosing the step at this moment.
        if is_complete && !self.withdraw_from_lanes(key) {
            return false;
        }
        if self
            .peers
            .as_ref()
            .is_some_and(|peers| peers.may_be_last_copy(key, self.outage().is_none()))
        {
            return false;
        }
        let removed = {
            let mut shards = self.shards.lock();
            if shards.newest.as_ref() == Some(key) || self.is_copied(key) {
                return false;
            }
            let removed = shards.shards.remove(&step);
            let is_open =
                |save: &Save| self.disk.now() == Some(step) && save.is_pending(Level::Disk);
            let open = removed.as_ref().map(|shard| shard.save.clone()).filter(is_open);
            shards.watched.extend(open.map(|save| (step, save)));
            removed
        };
        if let Some(shard) = removed {
            self.shards.report_removed(&shard, newest);
        }
        true
    }

    /// How many slots this rank needs while the tiers stay at their steps before `step`.
    pub(crate) fn slots_needed(&self, in_slots: &[CheckpointKey], step: u64) -> usize {
        slots::slots_needed(&self.slot_uses(in_slots, step), self.last_saved())
    }

    /// The tier that the save of `step` waits for.
    pub(super) fn slowest_tier(&self, in_slots: &[CheckpointKey], step: u64) -> Option<Level> {
        // An only slot is needed although it has the newest step.
        let newest = if self.context.config.slots == 1 { step } else { self.last_saved() };
        slots::slowest(&self.slot_uses(in_slots, step), newest)
    }

    fn last_saved(&self) -> u64 {
        let shards = self.shards.lock();
        shards.shards.keys().next_back().copied().unwrap_or(shards.newest_step())
    }

    /// What the tiers want of the steps before `end`.
    fn slot_uses(&self, in_slots: &[CheckpointKey], end: u64) -> Vec<SlotUse> {
        let mut uses = Vec::new();
        for key in in_slots.iter().filter(|key| key.step.0 < end) {
            if self.shards.get(key.step.0).is_some_and(|shard| !shard.complete) {
                continue; // It waits for other ranks.
            }
            for tier in TIERS {
                uses.push(SlotUse { step: key.step.0, tier, want: self.want(tier, key, || true) });
            }
        }
        uses
    }

    /// For messages: why no slot is free.
    pub(crate) fn why_no_slot(&self) -> String {
        let incomplete = self.shards.lock().shards.iter().find(|it| !it.1.complete).map(|it| *it.0);
        let other = || match incomplete {
            Some(step) => format!("not all ranks have saved step {step}"),
            None => "the disk has not finished an older step".into(),
        };
        match self.peers.as_ref().and_then(|peers| peers.why_slot_stays()) {
            Some(why) => format!("{why}: restart the job"),
            None => self.disk.why_protected_stays().unwrap_or_else(other),
        }
    }

    /// What the current work of `tier` needs of `key`. The shards may be locked.
    fn current_want(&self, tier: Level, key: &CheckpointKey) -> Want {
        let is_read =
            |step: Option<u64>| step.is_some_and(|step| self.context.key_of(step) == *key);
        match (tier, &self.peers, &self.bucket) {
            (Level::Peer, Some(peers), _) => peers.want(key),
            (Level::Disk, ..) if is_read(self.disk.slot_in_use()) => Want::Reading,
            (Level::Object, _, Some(bucket)) if is_read(bucket.slot_in_use()) => Want::Reading,
            _ => Want::Nothing,
        }
    }

    fn is_copied(&self, key: &CheckpointKey) -> bool {
        TIERS.into_iter().any(|tier| self.current_want(tier, key) != Want::Nothing)
    }

    /// The same with the work that `tier` may do next. `may_wait`: whether a kept step may still wait.
    fn want(&self, tier: Level, key: &CheckpointKey, may_wait: impl Fn() -> bool) -> Want {
        let step = key.step.0;
        let current = self.current_want(tier, key);
        if current != Want::Nothing {
            return current;
        }
        let is_listed = self.shards.lock().shards.get(&step).is_some_and(|shard| shard.key == *key);
        let earlier = self.context.in_backlog(step).filter(|earlier| earlier.key == *key);
        let in_disk_backlog = earlier.is_some() && self.context.backlog_for_disk().contains(&step);
        let in_bucket_backlog = earlier.is_some_and(|earlier| earlier.for_bucket);
        match (tier, &self.bucket) {
            (Level::Disk, _) if is_listed || in_disk_backlog => self.disk.want(step, may_wait),
            (Level::Object, Some(bucket)) if is_listed || in_bucket_backlog => {
                bucket.want(step, may_wait)
            }
            _ => Want::Nothing,
        }
    }

    /// Makes sure that the leader chooses `key` for no tier any more. False if it has, or still may.
    fn withdraw_from_lanes(&self, key: &CheckpointKey) -> bool {
        let step = key.step.0;
        let decisions = &self.context.decisions;
        if self.peers.as_ref().is_some_and(|peers| peers.is_chosen_unseen(key)) {
            return false;
        }
        for (tier, lane) in [(Level::Disk, Lane::Disk), (Level::Object, Lane::Bucket)] {
            let want = self.want(tier, key, || self.context.holds_slot(step));
            let is_skipped = match slots::may_free(want) {
                MayFree::Yes => continue,
                MayFree::AfterNotice => {
                    let _ = decisions.skip_step(lane, step);
                    true
                }
                MayFree::AfterSkip => decisions.skip_step(lane, step).unwrap_or(false),
                MayFree::IfSkipped => decisions.was_step_skipped(lane, step).unwrap_or(false),
                MayFree::No => false,
            };
            if !is_skipped {
                return false;
            }
            if let (Lane::Bucket, Some(bucket)) = (lane, &self.bucket) {
                bucket.warn_too_slow(step);
            }
        }
        true
    }

    /// Fails the oldest step that other ranks have not completed in RAM, so that its slot can be reused.
    /// True if one was failed.
    pub(crate) fn give_up_straggler(&self) -> Result<bool> {
        self.shards.give_up_straggler(self.disk.now())
    }
}
