//! Marks steps as kept, for all ranks: by a save's metric, by NaN in the next step, or by a pin.
//!
//! # Invariants
//!
//! - A rank records its marks before it publishes its next shard, and every rank reads the marks before it
//!   counts a step as complete. A slot is reused only after a newer step is complete, so no rank reuses one
//!   before it knows the mark.
//! - If several ranks save, only a mark that comes with a save makes a step due. Between two saves the other
//!   ranks may have closed, and the leader would wait for their shards in vain.

use super::Reason;
use crate::{
    error::Result,
    format::manifest::{Meta, head::Head},
    persist::{Persister, context::PersistContext, shards::Shard},
};

impl PersistContext {
    /// Reads the marks that other ranks have recorded.
    pub(in crate::persist) fn read_marks(&self) -> Result<()> {
        for (step, word) in self.decisions.marks()? {
            if let Some(reason) = Reason::of(&word) {
                self.kept.add(step, reason);
            }
        }
        Ok(())
    }

    /// Marks `step` for all ranks. If that fails, the step is saved like any other.
    fn mark(&self, step: u64, reason: Reason) {
        if let Err(e) = self.decisions.record_mark(step, reason.word()) {
            tracing::warn!("could not record that step {step} must not be skipped: {}", e.chain());
            return;
        }
        self.kept.add(step, reason);
        self.kept.set(step, reason, true);
        self.notifier.notify();
    }

    /// Ranks `step` by its metric; true if it is among the best. Only the leader's metric counts.
    fn rank(&self, step: u64, meta: &Meta) -> bool {
        let Ok(Some(best)) = self.config.best() else { return false };
        let value = meta.metrics.get(&best.metric).filter(|_| self.config.leads());
        value.is_some_and(|value| self.kept.rank(step, *value, &best))
    }
}

impl Persister {
    /// Marks the step of a shard if it is among the best, and the step before if the weights have gone bad.
    pub(in crate::persist) fn mark_kept(&self, shard: &Shard) {
        let (step, head) = (shard.key.step.0, Head::of(&shard.manifest));
        if self.context.rank(step, &head.meta) {
            self.context.mark(step, Reason::Best);
        }
        if head.has_non_finite {
            let before = self.shards.lock().shards.range(..step).next_back().map(|s| s.1.clone());
            if let Some(good) = before.filter(|shard| !Head::of(&shard.manifest).has_non_finite) {
                self.context.mark(good.key.step.0, Reason::LastFinite);
            }
        }
    }

    /// Finds the marks of an earlier owner of this start again.
    pub(in crate::persist) fn resume_marks(&self) -> Result<()> {
        if self.context.config.is_lone() {
            // A single rank records nothing, so its shards have to tell.
            let found: Vec<Shard> = self.shards.lock().shards.values().cloned().collect();
            found.iter().filter(|s| self.context.is_own(&s.key)).for_each(|s| self.mark_kept(s));
        }
        self.context.read_marks()
    }

    /// Called after `step` got metrics by a second save.
    ///
    /// # Errors
    /// The disk did not answer.
    pub(crate) fn was_evaluated(&self, step: u64, meta: &Meta) -> Result<()> {
        let context = &self.context;
        if context.is_parent(step) || !context.rank(step, meta) {
            return Ok(());
        }
        if context.config.savers.len() > 1 {
            context.mark(step, Reason::LateBest);
            let misses_disk = !context.is_bucket_only() && !context.is_due_for_disk(step);
            if misses_disk || self.bucket.as_ref().is_some_and(|bucket| !bucket.is_due(step)) {
                let setting = if misses_disk { "disk_every" } else { "object_every" };
                let what = format!(
                    "{setting} skips it: with several ranks, evaluate first and pass the metrics \
                     to the step's first save"
                );
                context.warn_not_kept(step, Reason::LateBest, &what);
            }
            return Ok(());
        }
        context.mark(step, Reason::Best);
        if let Some(shard) = self.shards.get(step).filter(|shard| shard.complete) {
            self.mark_due(&shard.save);
            self.offer_from_ram(step);
        }
        if let Some(bucket) = self.bucket.as_ref().filter(|_| !context.is_bucket_only())
            && self.disk.is_sealed(&context.key_of(step))?
        {
            bucket.offer(step);
        }
        Ok(())
    }

    /// Called after the trainer has pinned `step`, or has removed the pin.
    pub(crate) fn was_pinned(&self, step: u64, pinned: bool) {
        match pinned {
            true => self.context.mark(step, Reason::Pinned),
            false => self.context.kept.set(step, Reason::Pinned, false),
        }
        self.disk.share_pins();
    }

    /// Whether `busy="skip"` may skip the save of `step`. A `keep_every` of 1 singles out no step: it keeps
    /// those that are saved.
    pub(crate) fn may_skip(&self, step: u64) -> bool {
        let config = &self.context.config;
        let in_bucket = config.bucket.as_ref().filter(|b| b.keeps(step)).and_then(|b| b.keep_every);
        let on_disk = config.keep_every.filter(|_| self.context.is_scheduled(step));
        let singles_out = |every: u64| every > 1 && step.is_multiple_of(every);
        !self.is_last(step) && !on_disk.into_iter().chain(in_bucket).any(singles_out)
    }
}
