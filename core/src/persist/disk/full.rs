//! Keeps a kept step for a full disk. Rounds ascend, so the disk stays at that step, and `retry` writes it
//! again. Newer steps fail meanwhile without a round, and those that are kept get theirs afterwards.
//!
//! # Invariants
//!
//! - A newer step fails only after another try of the kept step, so the disk is used as soon as it has room.
//! - It fails on all ranks, and goes to the bucket like any step that the disk has refused.
//! - Saves wait for the slots of kept steps only until the disk has refused twice, or for half of `slot_wait`
//!   if no second try ends. That counts anew when the disk seals a step.

use super::DiskLane;
use crate::{
    cluster::decisions::Cause,
    error::Result,
    persist::{ledger::Event, save::Level},
    util::notify::locked,
};

const REFUSALS_MAX: u32 = 2;

/// What the lane knows while the disk is full.
#[derive(Debug, Default)]
pub(super) struct FullDisk {
    since: Option<std::time::Duration>,
    refusals: u32,
    /// Why the last try has failed.
    cause: Option<String>,
    /// The kept step was tried for the sake of the steps that wait now.
    was_tried: bool,
}

impl DiskLane {
    /// Notes whether the round of `step` has failed for lack of room.
    pub(super) fn note_cause(&self, step: u64, why: &Cause) {
        if self.chosen() != Some(step) {
            return;
        }
        let is_full = why.is_lack_of_disk_space();
        let full = &mut locked(&self.state).full;
        full.cause = is_full.then(|| why.text.clone());
        if is_full {
            full.refusals += 1;
            full.since.get_or_insert(self.context.clock.monotonic());
        }
        self.context.apply(Event::DiskFull(is_full));
    }

    /// Whether a save still has to wait for the slot of a kept step that the full disk has refused.
    pub(in crate::persist) fn may_wait_for_room(&self) -> bool {
        let now = self.context.clock.monotonic();
        let full = &mut locked(&self.state).full;
        let since = *full.since.get_or_insert(now);
        full.refusals < REFUSALS_MAX
            && now.saturating_sub(since) < self.context.config.slot_wait / 2
    }

    /// For the leader, in place of choosing a newer step. False if no kept step waits for room.
    pub(super) fn stay_at_kept_step(&self) -> bool {
        let Some(kept) = self.context.ask(|plan| plan.waits_for_room()) else { return false };
        let was_tried = std::mem::take(&mut locked(&self.state).full.was_tried);
        if !was_tried && self.begin_try(kept) {
            locked(&self.state).full.was_tried = true;
            return true;
        }
        // A record of less than 60 bytes needs no block of the disk.
        let why = Cause::from(format!("the disk has no room for step {kept}"));
        for step in self.waiting_steps() {
            if let Err(e) = self.context.decisions.give_up(step, &why) {
                tracing::debug!("could not record that step {step} has failed: {}", e.chain());
            }
            self.fail_without_round(step, &why.text);
        }
        true
    }

    /// For the other ranks: finds the steps that the leader has failed without a round.
    pub(in crate::persist) fn watch_failed_without_round(&self) -> Result<bool> {
        let has_failed = self.chosen().is_some_and(|step| self.has_failed(step));
        if self.context.config.leads() || !(has_failed || self.context.ledger().is_disk_full) {
            return Ok(false);
        }
        let mut has_moved = false;
        for step in self.waiting_steps() {
            if let Some(why) = self.context.decisions.gave_up(step)? {
                self.fail_without_round(step, &why.text);
                has_moved = true;
            }
        }
        Ok(has_moved)
    }

    /// Finds those steps again, after this rank's owner died.
    pub(super) fn resume_failed_without_round(&self) -> Result<()> {
        let chosen = self.chosen();
        let mut steps = Vec::from_iter(self.shards.lock().shards.keys().copied());
        steps.retain(|step| Some(*step) > chosen);
        for step in steps {
            if self.context.decisions.gave_up(step)?.is_some() {
                self.context.apply(Event::Failed(Level::Disk, step));
            }
        }
        Ok(())
    }

    fn waiting_steps(&self) -> Vec<u64> {
        let mut steps = self.candidates();
        steps.retain(|step| self.may_be_chosen(*step));
        steps
    }

    fn fail_without_round(&self, step: u64, why: &str) {
        let cause = {
            // The leader has tried the kept step again, maybe too fast for this rank to see it.
            let full = &mut locked(&self.state).full;
            full.refusals = full.refusals.max(REFUSALS_MAX);
            full.cause.clone()
        };
        self.context.apply_marks(step);
        self.fail_save(step, cause.as_deref().unwrap_or(why));
        self.context.apply(Event::Failed(Level::Disk, step));
        self.context.notifier.notify();
    }

    /// Tries a full disk once more for the steps that a closing job has to store. Only a rank that saves by
    /// itself does, because other ranks may have exited.
    pub(in crate::persist) fn retry_before_close(&self) {
        let config = &self.context.config;
        let Some((chosen, newest)) = self.chosen().zip(self.shards.newest()) else { return };
        if !config.leads() || config.savers.len() > 1 || !self.context.ledger().is_disk_full {
            return;
        }
        let newest = newest.step.0;
        if self.has_failed(newest) {
            self.context.apply(Event::Expedited(newest));
        }
        let is_needed =
            chosen == newest || self.context.ask(|plan| plan.waits_for_room()).is_some();
        if is_needed && self.has_failed(chosen) {
            self.begin_try(chosen);
        }
        self.context.notifier.notify();
    }

    /// Whether all ranks write to one file system.
    pub(super) fn is_same_disk(&self) -> bool {
        !self.context.decisions.is_spread() || self.context.file_server.is_remote()
    }
}
