//! Marks steps as kept, for all ranks: by a save's metric, by NaN in the next step, or by a pin.
//!
//! # Invariants
//!
//! - A rank records its marks before it publishes its next shard, and every rank reads the marks before it
//!   counts a step as complete. A slot is reused only after a newer step is complete, so no rank reuses one
//!   before it knows the mark.
//! - If several ranks save, only a mark that comes with a save makes a step due. Between two saves the other
//!   ranks may have closed, and the leader would wait for their shards in vain. So a step that is pinned or
//!   evaluated after its save becomes due with the next save.

use super::{Reason, pin_follows_schedule};
use crate::{
    catalog::holds::Hold,
    error::Result,
    format::manifest::{Meta, head::Head},
    persist::{Persister, context::PersistContext, ledger::Event, shards::Shard},
    util::notify::locked,
};

impl PersistContext {
    /// Adds a mark, unless this rank knows it.
    pub(in crate::persist) fn add_mark(&self, step: u64, reason: Reason) {
        let mut kept = locked(&self.kept.0);
        let mut ledger = self.ledger();
        if ledger.marks.has(step, reason) {
            return;
        }
        ledger.apply(Event::Marked(step, reason));
        if matches!(reason, Reason::Best | Reason::Promoted) {
            kept.newly_due.push(step);
        }
    }

    /// Reads the marks that other ranks have recorded.
    pub(in crate::persist) fn read_marks(&self) -> Result<()> {
        for (step, word) in self.decisions.retention.marks()? {
            if let Some(reason) = Reason::of(&word) {
                self.add_mark(step, reason);
            }
        }
        Ok(())
    }

    /// Marks `step` for all ranks. If that fails, the step is saved like any other.
    fn mark(&self, step: u64, reason: Reason) {
        if let Err(e) = self.decisions.retention.record_mark(step, reason.word()) {
            tracing::warn!("could not record that step {step} must not be skipped: {}", e.chain());
            return;
        }
        self.add_mark(step, reason);
        self.apply(Event::MarkHolds(step, reason, true));
        self.notifier.notify();
    }

    /// The holds that the content of this start's steps gives them. Only the leader's metric counts.
    fn judge(&self, step: u64, head: Head) -> Vec<(u64, Hold)> {
        let mut rules = self.config.disk_rules();
        rules.best.take_if(|_| !self.config.leads());
        rules.policy.keep_last = 1;
        rules.policy.keep_every = None; // All ranks know those steps without a mark.
        let (holds, displaced) = self.kept.judge(step, head, &rules, &self.record);
        for step in displaced {
            self.apply(Event::MarkHolds(step, Reason::Best, false));
            self.apply(Event::MarkHolds(step, Reason::LateBest, false));
        }
        let holds = holds.into_iter();
        holds.flat_map(|(key, all)| all.into_iter().map(move |hold| (key.step.0, hold))).collect()
    }
}

impl Persister {
    /// Marks the steps that retention will keep because of `shard`.
    pub(in crate::persist) fn mark_kept(&self, shard: &Shard) {
        let saved = shard.key.step.0;
        let before = self.shards.lock().shards.range(..saved).next_back().map(|it| *it.0);
        if let Some(resumed) = before.filter(|it| self.context.is_earlier(*it)) {
            let has_non_finite = self.disk.has_non_finite(resumed);
            self.context.judge(resumed, Head { has_non_finite, ..Head::default() });
        }
        for (step, hold) in self.context.judge(saved, Head::of(&shard.manifest)) {
            // Older steps got their marks with an earlier save.
            let newly_held = if hold == Hold::LastFinite { before } else { Some(saved) };
            if let Some(reason) = Reason::for_hold(hold).filter(|_| Some(step) == newly_held) {
                self.context.mark(step, reason);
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

    /// Called after `step` got metrics or tags by a second save.
    ///
    /// # Errors
    /// The disk did not answer.
    pub(crate) fn was_evaluated(&self, step: u64, meta: &Meta) -> Result<()> {
        let context = &self.context;
        let head = Head { meta: meta.clone(), has_non_finite: self.disk.has_non_finite(step) };
        let holds = if context.is_parent(step) { Vec::new() } else { context.judge(step, head) };
        if holds.contains(&(step, Hold::Best)) {
            self.keep_late(step, Reason::LateBest, Reason::Best)?;
        }
        if holds.contains(&(step, Hold::Tagged)) {
            self.keep_late(step, Reason::Pinned, Reason::Promoted)?;
        }
        Ok(())
    }

    /// Called after the trainer has pinned `step`, or has removed the pin.
    pub(crate) fn was_pinned(&self, step: u64, pinned: bool) -> Result<()> {
        self.disk.share_pins();
        self.disk.note_pin(step, pinned);
        self.context.apply(Event::MarkHolds(step, Reason::Pinned, pinned));
        if pinned { self.keep_late(step, Reason::Pinned, Reason::Promoted) } else { Ok(()) }
    }

    /// Keeps a step that was saved before, and sends it to all tiers by the mark `due`.
    fn keep_late(&self, step: u64, reason: Reason, due: Reason) -> Result<()> {
        let context = &self.context;
        let is_only_saver = self.context.config.savers.len() == 1;
        context.mark(step, reason);
        if context.is_earlier(step) {
            return Ok(()); // The bucket's collector finds the pin.
        }
        let tiers = [&*context.ram, &*context.disk];
        let key = context.key_of(step);
        if reason == Reason::Pinned && pin_follows_schedule(&tiers, &key, context.config.rank) {
            return Ok(());
        }
        let (was_due, chosen) = match &self.bucket {
            Some(bucket) if context.is_bucket_only() => {
                (context.ask(|plan| plan.is_due_for_bucket(step)), bucket.chosen())
            }
            _ => (context.ask(|plan| plan.is_due_for_disk(step)), self.disk.chosen()),
        };
        // Other ranks may be reusing their slots of it.
        let is_replaced = !is_only_saver && self.shards.lock().saves().any(|it| it.step() > step);
        if !was_due && (chosen > Some(step) || is_replaced) {
            if reason == Reason::LateBest {
                let what = "it is only in memory: report its metric before the next save";
                context.warn_not_kept(step, reason, what);
            }
        } else if is_only_saver {
            context.mark(step, due);
            self.apply_mark(step)?;
        } else {
            locked(&context.kept.0).late.push((step, due));
        }
        Ok(())
    }

    /// Records the marks that have waited for this save.
    pub(in crate::persist) fn mark_late(&self) {
        let late = std::mem::take(&mut locked(&self.context.kept.0).late);
        late.into_iter().for_each(|(step, due)| self.context.mark(step, due));
    }

    /// Whether `busy="skip"` may skip the save of `step`.
    pub(crate) fn may_skip(&self, step: u64) -> bool {
        !self.is_last(step) && !self.context.config.singles_out(step)
    }
}
