//! Decides whether a slot may be reused for the next save.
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
    save::{Level, Save},
    shards::Completeness,
    slot_plan::{self, SlotUse},
};
use crate::{cluster::decisions::Lane, error::Result, format::paths::CheckpointKey};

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
                return !self.waits_in_backlog(key);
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
        if is_complete && (self.may_go_to_disk(step) || self.may_go_to_bucket(step)) {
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
    pub(crate) fn slots_needed(&self, step: u64) -> usize {
        slot_plan::slots_needed(&self.slot_uses(step), self.last_saved())
    }

    /// The tier that the save of `step` waits for.
    pub(super) fn slowest_tier(&self, step: u64) -> Option<Level> {
        // An only slot is needed although it has the newest step.
        let newest = if self.context.config.slots == 1 { step } else { self.last_saved() };
        slot_plan::slowest(&self.slot_uses(step), newest)
    }

    fn last_saved(&self) -> u64 {
        let shards = self.shards.lock();
        shards.shards.keys().next_back().copied().unwrap_or(shards.newest_step())
    }

    /// The steps before `end` for which [`release`](Self::release) would wait on a tier's account.
    fn slot_uses(&self, end: u64) -> Vec<SlotUse> {
        let mut for_disk = self.context.backlog_for_disk();
        for_disk.extend(self.disk.slot_in_use());
        for (place, step) in self.steps_for_disk().into_iter().enumerate() {
            let is_next = place == 0 && self.disk.now().is_none();
            if is_next || self.context.why_kept(Lane::Disk, step).is_some() {
                for_disk.push(step);
            }
        }
        let for_peers =
            self.peers.as_ref().map(|peers| peers.slots_in_use(end)).unwrap_or_default();
        let for_bucket =
            self.bucket.as_ref().map(|bucket| bucket.slots_in_use()).unwrap_or_default();
        let mut uses = Vec::new();
        for (tier, steps) in
            [(Level::Disk, for_disk), (Level::Peer, for_peers), (Level::Object, for_bucket)]
        {
            uses.extend(steps.into_iter().map(|step| SlotUse { step, tier }));
        }
        uses.retain(|it| it.step < end);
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

    /// Whether a lane needs the slot of `key`, because it is copying from there.
    fn is_copied(&self, key: &CheckpointKey) -> bool {
        self.disk.slot_in_use().is_some_and(|step| self.context.key_of(step) == *key)
            || self.peers.as_ref().is_some_and(|peers| peers.needs_slot(key))
            || self.bucket.as_ref().is_some_and(|bucket| bucket.needs_slot(key))
    }

    /// Whether `key`, which is not among this start's shards, has to go to a tier from its slot.
    fn waits_in_backlog(&self, key: &CheckpointKey) -> bool {
        let step = key.step.0;
        self.context.in_backlog(step).is_some_and(|earlier| {
            let for_disk =
                || self.context.backlog_for_disk().contains(&step) && self.may_go_to_disk(step);
            let for_bucket = || earlier.for_bucket && self.may_go_to_bucket(step);
            // The lanes may have chosen it in the meantime.
            earlier.key == *key && (for_disk() || for_bucket() || self.is_copied(key))
        })
    }

    /// The complete steps in slots that the leader may still choose for disk, oldest first.
    fn steps_for_disk(&self) -> Vec<u64> {
        self.shards.lock().complete_steps().filter(|step| self.disk.may_be_chosen(*step)).collect()
    }

    fn may_go_to_bucket(&self, step: u64) -> bool {
        self.bucket.as_ref().is_some_and(|bucket| bucket.may_be_chosen(step))
    }

    /// Whether the leader could still choose `step` for disk. While another step is being copied, this rank
    /// may record that it is skipped: the disk is slower than the saves.
    fn may_go_to_disk(&self, step: u64) -> bool {
        let decisions = &self.context.decisions;
        if !self.disk.may_be_chosen(step) {
            return false;
        }
        if self.disk.trouble().is_some() {
            let _ = decisions.skip_step(Lane::Disk, step);
            return false; // No slot is kept for a disk that does not answer.
        }
        let is_held =
            self.context.why_kept(Lane::Disk, step).is_some() && self.context.holds_slot(step);
        // The leader may never choose a step that only this rank wants ahead of the schedule. It chooses the
        // step that this start resumed from at once, or never if it has restored that step from its disk.
        // Only a step of the backlog is certain to be chosen later, after the older ones.
        // A leader of an earlier release never chooses a multiple of `keep_every` outside the schedule.
        let config = &self.context.config;
        let is_extra = config.singles_out(step) && !step.is_multiple_of(config.disk_every);
        let is_doubtful = !self.context.is_scheduled(step)
            || (is_extra && !is_held)
            || (self.context.is_parent(step) && !self.context.backlog_for_disk().contains(&step));
        let is_own_proposal = !self.context.config.leads() && is_doubtful;
        // Between two writes, the leader may be deleting for a long time. One step waits for it.
        let older_waits = self.steps_for_disk().first().is_some_and(|older| *older < step);
        let is_behind = self.disk.now().is_some() || older_waits;
        let is_skipped = if (is_behind && !is_held) || is_own_proposal {
            decisions.skip_step(Lane::Disk, step)
        } else {
            decisions.was_step_skipped(Lane::Disk, step)
        };
        !is_skipped.unwrap_or(false)
    }

    /// Fails the oldest step that other ranks have not completed in RAM, so that its slot can be reused.
    /// True if one was failed.
    pub(crate) fn give_up_straggler(&self) -> Result<bool> {
        self.shards.give_up_straggler(self.disk.now())
    }
}
