//! The `Persister` of a rank that does not save. It copies nothing, and tells this rank's waiters what
//! became of the saving ranks' checkpoints.
//!
//! When this rank checks, a slot may have been reused, or retention may have deleted a step. Then it reads
//! the decisions that the saving ranks recorded. These decisions are deleted once a newer step is sealed. A
//! rank that asks after that gets a failure, even if the step succeeded.
//!
//! # Invariants
//!
//! - This rank decides nothing, except that it may record that a step is complete in RAM,
//!   as every rank may.

use super::{Persister, outcome::Outcome};
use crate::{
    catalog::commit::TierListing,
    cluster::decisions::{Lane, Saving, StepOutcome},
    error::Result,
    format::paths::{CheckpointKey, ranks},
    persist::save::{Level, Save, SkipReason},
};

/// How many checkpoints one rank can wait for at once.
const WATCHED_MAX: usize = 4096;

impl Persister {
    /// From now on, `save` follows the other ranks' checkpoint of the same step.
    pub(crate) fn follow(&self, save: &Save) {
        self.mark_late();
        self.mark_due(save);
        self.context.set_outcome(save, Level::Staged, Outcome::Reached);
        let old = {
            let mut shards = self.shards.lock();
            shards.unchecked = true;
            shards.watched.insert(save.step(), save.clone());
            let is_full = shards.watched.len() > WATCHED_MAX;
            if is_full { shards.watched.pop_first() } else { None }
        };
        if let Some((_, old)) = old {
            let why = format!("this process already waits for {WATCHED_MAX} newer steps");
            self.context.set_outcome(&old, Level::Ram, Outcome::Failed(why));
        }
        self.context.notifier.notify();
    }

    /// Checks every save that is waited for; true if one of them changed.
    pub(super) fn watch(&self) -> Result<bool> {
        if std::mem::take(&mut self.shards.lock().unchecked) {
            self.context.look_for_other_nodes()?;
            self.disk.check_fence()?;
        }
        let open: Vec<Save> =
            self.shards.lock().watched.values().filter(|s| s.is_open()).cloned().collect();
        if open.is_empty() {
            return Ok(false);
        }
        // Read this before looking for a seal: the leader chooses a newer step only after it has
        // finished the older one.
        let carried = self.context.decisions.chosen(Lane::Disk)?;
        let mut moved = false;
        for save in &open {
            moved |= self.watch_in_ram(save)?;
            if save.is_open() && !save.is_pending(Level::Ram) {
                moved |= self.context.set_outcome(save, Level::Peer, self.watch_on_peers(save)?);
                moved |=
                    self.context.set_outcome(save, Level::Disk, self.watch_on_disk(save, carried)?);
            }
        }
        let mut shards = self.shards.lock();
        let newest = shards.watched.last_key_value().map(|(step, _)| *step);
        shards.watched.retain(|step, save| {
            let stays = save.is_open() || Some(*step) == newest;
            if !stays && save.is_pending(Level::Disk) {
                // The step is not due for disk.
                self.context.set_outcome(save, Level::Disk, Outcome::Passed(*step));
            }
            stays
        });
        Ok(moved)
    }

    /// `is_past`: the saving ranks have gone on, and may have deleted their decisions about the step.
    fn is_sealed(&self, key: &CheckpointKey, is_past: bool) -> Result<bool> {
        let decisions = &self.context.decisions;
        let is_recorded = decisions.topology.relies_on_leader()? && self.context.is_own(key);
        Ok((is_recorded && decisions.was_sealed(key.step.0)?)
            || ((is_past || !is_recorded) && self.disk.is_sealed(key)?))
    }

    fn watch_in_ram(&self, save: &Save) -> Result<bool> {
        if !save.is_pending(Level::Ram) {
            return Ok(false);
        }
        let step = save.step();
        let decisions = &self.context.decisions;
        if !self.context.record.never_skips && decisions.was_saving(step)? == Some(Saving::Skip) {
            let why = "a saving rank had no free RAM buffer (every slot was in use)";
            save.skip(&SkipReason::Agreed(why.into()));
            return Ok(true);
        }
        // Read this before the decision: a rank that completes a newer step has decided
        // about this one before.
        let newer = self.newest().filter(|newest| newest.step.0 > step);
        let key = self.context.key_of(step);
        let missing = self.shards.missing_in_ram(&key)?;
        let outcome = match self.shards.outcome_in_ram(&key, &missing)? {
            None if self.is_sealed(&key, newer.is_some())? => Some(StepOutcome::Complete),
            outcome => outcome,
        };
        let why = match (outcome, newer) {
            (Some(StepOutcome::Complete), _) => {
                self.context.set_outcome(save, Level::Ram, Outcome::Reached);
                self.shards.set_newest(&mut self.shards.lock(), key);
                return Ok(true);
            }
            (Some(StepOutcome::GivenUp(why)), _) => why.text,
            (None, Some(newer)) => {
                format!(
                    "{} no longer has its part of this step, and {} is complete",
                    ranks(&missing),
                    newer.step
                )
            }
            (None, None) => {
                save.set_waiting_for(ranks(&missing));
                // The missing rank may have gone on to a newer start of the job.
                self.disk.check_fence()?;
                return Ok(false);
            }
        };
        Ok(self.context.set_outcome(save, Level::Ram, Outcome::Failed(why)))
    }

    fn watch_on_peers(&self, save: &Save) -> Result<Outcome<'static>> {
        if !save.is_pending(Level::Peer) {
            return Ok(Outcome::Pending);
        }
        let decisions = &self.context.decisions;
        Ok(Outcome::of(save.step(), decisions.copied()?, decisions.was_on_peers(save.step())?))
    }

    fn watch_on_disk(&self, save: &Save, carried: Option<u64>) -> Result<Outcome<'static>> {
        let step = save.step();
        let key = self.context.key_of(step);
        // A save stays open while it waits for other nodes or the bucket. That is no progress on disk.
        if !save.is_pending(Level::Disk) {
            return Ok(Outcome::Pending);
        }
        if self.is_sealed(&key, carried > Some(step))? {
            self.disk.saw_sealed(step);
            return Ok(Outcome::Reached);
        }
        match self.context.decisions.gave_up(step)? {
            Some(why) if save.is_due(Level::Object) => return Ok(Outcome::Bypassed(why.text)),
            Some(why) => return Ok(Outcome::Failed(why.text)),
            None => {}
        }
        if self.context.decisions.was_step_skipped(Lane::Disk, step)? {
            return Ok(Outcome::Passed(self.newest().map_or(step, |newest| newest.step.0)));
        }
        match carried {
            _ if self.context.decisions.unreplicated()?.contains(&step) => {}
            Some(newer) if newer > step => return Ok(Outcome::Passed(newer)),
            Some(same)
                if same == step && !self.context.decisions.topology.relies_on_leader()? =>
            {
                let listing = TierListing::of(&*self.context.disk, &key)?;
                let missing = listing.missing(&self.context.config.savers);
                if !missing.is_empty() {
                    save.set_waiting_for(ranks(&missing));
                }
            }
            _ => save.set_waiting_for(ranks(&self.context.config.savers)),
        }
        self.disk.check_fence()?;
        Ok(Outcome::Pending)
    }
}
