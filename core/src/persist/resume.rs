//! Finds out what became of saves that the trainer still waits for, after the owner of this start of the job
//! has changed (`session::local::resume`).
//!
//! # Invariants
//!
//! - A save reaches a level only if this rank has seen that, or a rank that saw it has recorded it.

use super::Persister;
use crate::{
    cluster::decisions::StepOutcome,
    error::{Error, Result},
    ids::Step,
    persist::save::{Level, Save},
};

impl Persister {
    /// Whether all ranks know by now what became of `step`. Its slot may be gone then.
    pub(crate) fn has_outcome(&self, step: u64) -> Result<bool> {
        Ok(self.context.decisions.was_in_ram(step)?.is_some()
            || self.disk.why_failed(step)?.is_some()
            || self.disk.is_sealed(&self.context.key_of(step))?)
    }

    /// The threads learn of the save first, and only then its step is looked up. The threads are already
    /// running, so whatever they report from here on reaches the save.
    pub(crate) fn resume_waiting(&self, save: &Save) -> Result<()> {
        let step = save.step();
        self.bucket.iter().for_each(|bucket| bucket.doubt(step));
        self.mark_due(save);
        let is_complete = self.shards.lock().shards.get_mut(&step).map(|shard| {
            shard.save = save.clone();
            shard.complete
        });
        let newer = self.disk.chosen().filter(|c| *c > step && self.disk.now() != Some(step));
        let is_sealed = self.disk.is_sealed(&self.context.key_of(step))?;
        if is_sealed {
            save.reach(Level::Ram, false);
            save.reach(Level::Disk, false);
        } else if let Some(why) = self.disk.why_failed(step)? {
            save.fail(Level::Disk, &Level::Disk.not_reached(step, &why));
        }
        self.resume_waiting_for_peers(save, is_complete.is_some())?;
        if let Some(is_complete) = is_complete {
            save.reach(Level::Ram, !is_complete);
            if let Some(StepOutcome::GivenUp(why)) = self.context.decisions.was_in_ram(step)? {
                save.fail(Level::Ram, &Error::Skipped { step: Step(step), why });
            }
            if let Some(newer) = newer {
                self.context.skip_disk(save, newer); // No effect if the step is on disk.
            }
            self.context.notifier.notify();
            return Ok(());
        }
        if is_sealed {
            return Ok(());
        }
        // Its slot was reused, so the step was complete before, or had failed.
        match self.context.decisions.was_in_ram(step)? {
            Some(StepOutcome::GivenUp(why)) => {
                save.fail(Level::Ram, &Error::Skipped { step: Step(step), why });
            }
            outcome => {
                if outcome.is_some() || self.context.config.savers.len() == 1 {
                    save.reach(Level::Ram, false);
                }
                // The level of the bucket stays open, because the bucket can still be asked.
                save.fail_but_in_bucket(&its_slot_is_gone(step));
            }
        }
        Ok(())
    }

    /// The same for replicas on other nodes: the save gets the recorded outcome, or fails if there will be
    /// none.
    fn resume_waiting_for_peers(&self, save: &Save, has_shard: bool) -> Result<()> {
        let step = save.step();
        let Some(peers) = self.peers.as_ref().filter(|_| save.is_due(Level::Peer)) else {
            return Ok(());
        };
        if !save.is_pending(Level::Peer) || (has_shard && peers.now() == Some(step)) {
            return Ok(()); // It is decided, or the thread that sends the shard will decide it.
        }
        let key = self.context.key_of(step);
        match self.context.decisions.was_on_peers(step)? {
            Some(StepOutcome::GivenUp(why)) => {
                save.fail(Level::Peer, &Level::Peer.not_reached(step, &why))
            }
            Some(StepOutcome::Whole) => {
                peers.mark_complete(&key);
                save.reach(Level::Peer, false);
            }
            None if peers.complete() == Some(key) => save.reach(Level::Peer, false),
            None => match peers.chosen().filter(|chosen| *chosen > step) {
                Some(newer) => self.context.skip_peers(save, newer),
                None if !has_shard => save.fail(Level::Peer, &its_slot_is_gone(step)),
                None => {}
            },
        }
        Ok(())
    }
}

fn its_slot_is_gone(step: u64) -> Error {
    let why = "the agent went away, and a newer step replaced this one in RAM".into();
    Error::Skipped { step: Step(step), why }
}
