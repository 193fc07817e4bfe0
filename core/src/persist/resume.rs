//! Finds out what became of saves that the trainer still waits for, after the owner of this start of the job
//! has changed (`session::local::resume`).

use super::{Persister, outcome::Outcome};
use crate::{
    cluster::decisions::StepOutcome,
    error::Result,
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
        if self.bucket.is_some() {
            self.context.awaited.lock().doubtful.insert(step);
        }
        self.mark_due(save);
        let is_complete = self.shards.lock().shards.get_mut(&step).map(|shard| {
            shard.save = save.clone();
            shard.complete
        });
        let is_unreplicated = self.watch_if_unreplicated(save);
        let is_open = is_unreplicated || self.disk.now() == Some(step);
        let chosen = self.disk.chosen().filter(|_| !is_open);
        let is_sealed = self.disk.is_sealed(&self.context.key_of(step))?;
        if is_sealed {
            self.context.set_outcome(save, Level::Ram, Outcome::Reached);
            self.context.set_outcome(save, Level::Disk, Outcome::Reached);
        } else if let Some(why) = self.disk.why_failed(step)? {
            self.context.set_outcome(save, Level::Disk, Outcome::Failed(why));
        }
        self.context.set_outcome(
            save,
            Level::Peer,
            self.outcome_on_peers(save, is_complete.is_some())?,
        );
        if let Some(is_complete) = is_complete {
            self.context.set_outcome(
                save,
                Level::Ram,
                if is_complete { Outcome::Reached } else { Outcome::ShardArrived },
            );
            if let Some(StepOutcome::GivenUp(why)) = self.context.decisions.was_in_ram(step)? {
                self.context.set_outcome(save, Level::Ram, Outcome::Failed(why.text));
            }
            self.context.set_outcome(save, Level::Disk, Outcome::of(step, chosen, None));
            self.context.notifier.notify();
        } else if !is_sealed && !is_unreplicated {
            // Its slot was reused, so the step was complete before, or had failed.
            let implied = (self.context.config.savers.len() == 1).then_some(StepOutcome::Complete);
            let recorded = self.context.decisions.was_in_ram(step)?.or(implied);
            self.context.set_outcome(save, Level::Ram, Outcome::of(step, None, recorded));
            self.context.set_outcome(save, Level::Ram, Outcome::Forgotten);
        }
        Ok(())
    }

    /// Such a step may have left its slot, and still gets its seal.
    fn watch_if_unreplicated(&self, save: &Save) -> bool {
        let mut shards = self.shards.lock();
        let is_unreplicated = self.disk.is_unreplicated(save.step());
        if is_unreplicated {
            shards.watched.insert(save.step(), save.clone());
            self.context.set_outcome(save, Level::Ram, Outcome::Reached);
        }
        is_unreplicated
    }

    fn outcome_on_peers(&self, save: &Save, has_shard: bool) -> Result<Outcome<'static>> {
        let step = save.step();
        let is_open = save.is_due(Level::Peer) && save.is_pending(Level::Peer);
        let Some(peers) = self.peers.as_ref().filter(|_| is_open) else {
            return Ok(Outcome::Pending);
        };
        if has_shard && peers.now() == Some(step) {
            return Ok(Outcome::Pending); // The thread that sends the shard decides it.
        }
        let key = self.context.key_of(step);
        let chosen = peers.chosen();
        let recorded = self.context.decisions.was_on_peers(step)?;
        if recorded == Some(StepOutcome::Complete) {
            peers.mark_complete(&key);
        }
        let seen = (peers.complete() == Some(key)).then_some(StepOutcome::Complete);
        Ok(match Outcome::of(step, chosen, recorded.or(seen)) {
            Outcome::Pending if !has_shard => Outcome::Forgotten,
            outcome => outcome,
        })
    }
}
