//! Begins the next round of the disk. The leader records the step that `plan` names, and the other ranks read
//! its choice.
//!
//! # Invariants
//!
//! - A rank that needs the slot of a step which the leader may still choose first records that the step is
//!   skipped. Of two records for one step, the first counts.
//! - An older step is never chosen after a newer one.

use super::{
    DiskLane,
    retry::{RANKS_WITHIN, Retry},
};
use crate::{
    cluster::decisions::Lane,
    error::Result,
    persist::{
        ledger::Event,
        outcome::Outcome,
        save::{Level, Save},
    },
    util::{clock::Deadline, notify::locked},
};

impl DiskLane {
    /// Whether the leader may still choose `step` for disk.
    pub(in crate::persist) fn may_be_chosen(&self, step: u64) -> bool {
        self.context.ask(|plan| plan.may_go_to_disk(step)) && !self.context.lifecycle.is_fenced()
    }

    /// Chooses the resumed `step`, or reads that choice. If the disks of other nodes or the bucket have all
    /// its shards, the leader records that instead, so that a rank whose own disk lacks it does not wait.
    pub(in crate::persist) fn choose_parent(&self, step: u64) -> Result<bool> {
        let decisions = &self.context.decisions;
        let is_stored = if !decisions.is_spread() {
            false
        } else if self.context.config.leads() {
            let is_needed = self.parent_waits() || self.shards.get(step).is_some();
            !is_needed && decisions.skip_step(Lane::Disk, step)?
        } else {
            decisions.was_step_skipped(Lane::Disk, step)?
        };
        if is_stored {
            let mut state = locked(&self.state);
            self.context.apply(Event::Lost(Level::Disk, step));
            state.parent_waits = false;
        }
        self.choose()
    }

    /// The next step for disk: the leader finds it, and the other ranks read its choice.
    fn next(&self) -> Result<Option<u64>> {
        if !self.context.config.leads() {
            // A newer choice means that the leader has finished with the older step: it is sealed or has
            // failed.
            let chosen = self.context.decisions.chosen(Lane::Disk)?;
            return Ok(chosen.filter(|step| Some(*step) > self.chosen()));
        }
        if self.now().is_some() {
            return Ok(None);
        }
        let candidates = self.candidates();
        Ok(self.context.ask(|plan| plan.next(Level::Disk, &candidates)))
    }

    /// The steps that a round could read, besides those of the backlog.
    pub(super) fn candidates(&self) -> Vec<u64> {
        let mut complete = Vec::from_iter(self.shards.lock().complete_steps());
        // The checkpoint that this start resumed from is chosen even if the leader's own disk has it,
        // because the disks of other nodes may not.
        complete
            .extend(self.context.record.parent.filter(|_| self.parent_waits()).map(|it| it.step));
        complete
    }

    /// The leader chooses the next step for disk, and the other ranks read its choice. True if something
    /// changed.
    pub(in crate::persist) fn choose(&self) -> Result<bool> {
        let leads = self.context.config.leads();
        let decisions = &self.context.decisions;
        let next = self.next()?;
        self.record_steps();
        let Some(step) = next else { return Ok(false) };
        self.check_fence()?;
        if self.context.lifecycle.is_fenced() {
            return Ok(false);
        }
        if leads && (self.stay_at_kept_step() || self.retry_before_next()) {
            return Ok(true);
        } else if leads {
            self.make_room(step); // Before other ranks write their shards to the same disk.
        } else {
            self.context.read_marks()?;
            self.follow_unreplicated()?; // The last round may have ended that way.
        }
        let has_failed_before = self.has_failed(step);
        if leads && has_failed_before {
            decisions.try_again(step)?;
        }
        if leads && !decisions.choose(Lane::Disk, step)? {
            self.was_skipped(step);
            return Ok(true);
        }
        let needs_slot = !self.context.is_earlier(step) && self.context.in_backlog(step).is_none();
        let mut shards = self.shards.lock();
        if leads && needs_slot && !shards.shards.contains_key(&step) {
            // The slot was reused at this very moment, because a newer step is complete. The other ranks
            // have not read the choice yet, or fail the step too.
            drop(shards);
            decisions.give_up(step, &"a newer step replaced it in RAM".into())?;
            return Ok(true);
        }
        // The leader chooses only complete steps, but this rank may not have seen yet that the step is
        // complete.
        self.shards.set_complete(&mut shards, step);
        let (old, before) = {
            let mut state = locked(&self.state);
            let mut transfer = self.transfer(step);
            state.retry = Retry::default();
            if has_failed_before {
                state.retry = Retry::silent(step);
                let wait = RANKS_WITHIN.min(self.context.config.disk_wait);
                transfer.deadline = Deadline::after(&*self.context.clock, wait);
            }
            let before = self.chosen();
            self.context.apply(Event::Began(Level::Disk, step));
            (state.now.replace(transfer), before)
        };
        let old = old.map(|old| old.step);
        let is_skipped = |other: u64| before.is_none_or(|b| other > b) && old != Some(other);
        let skipped = shards.shards.range(..step).filter(|(other, _)| is_skipped(**other));
        let skipped: Vec<Save> = skipped.map(|(_, shard)| shard.save.clone()).collect();
        drop(shards);
        self.context.apply_marks(step);
        if let Some(old) = old {
            let key = self.context.key_of(old);
            if self.is_sealed(&key)? {
                self.was_sealed(old, &key)?;
            } else {
                self.fail_save(old, "the job moved on to a newer step");
            }
        }
        for save in &skipped {
            self.context.set_outcome(save, Level::Disk, Outcome::Passed(step));
        }
        let backlog = self.context.backlog_for_disk().into_iter();
        backlog.filter(|other| *other < step).for_each(|other| self.skip_backlog(other, step));
        if !leads {
            self.make_room(step);
        }
        Ok(true)
    }

    /// Finds complete steps that wait here to be chosen, but were skipped by a rank that needed its slot.
    pub(in crate::persist) fn watch_skipped(&self) -> Result<bool> {
        let waiting: Vec<u64> = {
            let shards = self.shards.lock();
            let newest = shards.newest_step();
            let waits = |step: &u64| *step < newest && self.may_be_chosen(*step);
            shards.complete_steps().chain(self.context.backlog_for_disk()).filter(waits).collect()
        };
        let mut moved = false;
        for step in waiting {
            if self.context.decisions.was_step_skipped(Lane::Disk, step)? {
                self.was_skipped(step);
                moved = true;
            }
        }
        Ok(moved)
    }

    /// Another rank has skipped `step`.
    fn was_skipped(&self, step: u64) {
        let is_in_backlog = self.context.backlog_for_disk().contains(&step);
        let (in_slot, newest) = {
            let shards = self.shards.lock();
            let mut state = locked(&self.state);
            state.parent_waits &= !self.context.is_parent(step);
            self.context.apply(Event::Lost(Level::Disk, step));
            (shards.shards.get(&step).cloned(), shards.newest_step())
        };
        if let Some(shard) = in_slot {
            self.context.set_outcome(&shard.save, Level::Disk, Outcome::Passed(newest));
        } else if is_in_backlog {
            self.skip_backlog(step, newest);
        }
        self.context.notifier.notify();
    }

    /// A step of the backlog is not written, because `newer` cannot wait.
    fn skip_backlog(&self, step: u64, newer: u64) {
        self.context.apply(Event::LeftBacklog(step..step + 1));
        self.context.set_outcome(&Save::new(step), Level::Disk, Outcome::Passed(newer));
    }
}
