//! The backlog: kept steps that an earlier start did not get to disk or to the bucket. The leader finds them
//! (`session::start::backlog`), and the lanes take them like kept steps of this start, oldest first.
//!
//! # Invariants
//!
//! - The leader records the backlog before any other rank can save, so no rank reuses the slot of such a
//!   step, or deletes it on disk, before it knows of it.
//! - A step of the backlog goes to the bucket after the disk is done with it, unless that disk is slow.

use super::BacklogStep;
use crate::{
    cluster::decisions::Decisions,
    error::Result,
    format::paths::{AttemptDir, CheckpointKey},
    ids::Step,
    persist::{Persister, context::PersistContext, kept::Reason, ledger::Event},
};

impl BacklogStep {
    /// Records the backlog for the other ranks.
    ///
    /// # Errors
    /// The directory of the decisions did not answer.
    pub(crate) fn record_all(steps: &[Self], decisions: &Decisions) -> Result<()> {
        steps.iter().filter(|step| step.is_shared).try_for_each(|step| {
            let disk = if step.for_disk { " disk" } else { "" };
            let bucket = if step.for_bucket { " bucket" } else { "" };
            let text = format!("{} {}{disk}{bucket}", step.key.attempt, step.reason.word());
            decisions.backlog.record(step.key.step.0, &text)
        })
    }

    fn parse((step, text): (u64, String)) -> Option<Self> {
        let words: Vec<&str> = text.split(' ').collect();
        Some(Self {
            key: CheckpointKey { step: Step(step), attempt: AttemptDir::parse(words.first()?)? },
            reason: Reason::of(words.get(1)?)?,
            for_disk: words.contains(&"disk"),
            for_bucket: words.contains(&"bucket"),
            is_shared: true,
        })
    }
}

impl Persister {
    /// The checkpoints of the backlog. A rank that does not save has not loaded it, and reads it now.
    pub(crate) fn backlog(&self) -> Result<Vec<CheckpointKey>> {
        let mut steps = Vec::from_iter(self.context.ledger().backlog.values().cloned());
        if !self.context.config.saves() {
            steps.extend(
                self.context.decisions.backlog.steps()?.into_iter().filter_map(BacklogStep::parse),
            );
        }
        Ok(steps.into_iter().map(|step| step.key).collect())
    }
}

impl PersistContext {
    /// Records the steps that this rank has `found` as the leader, and reads those that are recorded.
    pub(in crate::persist) fn load_backlog(&self, found: Vec<BacklogStep>) -> Result<()> {
        BacklogStep::record_all(&found, &self.decisions)?;
        let recorded = self.decisions.backlog.steps()?.into_iter().filter_map(BacklogStep::parse);
        for step in found.into_iter().chain(recorded) {
            let number = step.key.step.0;
            self.add_mark(number, step.reason);
            if step.reason == Reason::Pinned {
                self.add_mark(number, Reason::Promoted);
            }
            self.apply(Event::InBacklog(step));
        }
        Ok(())
    }

    pub(in crate::persist) fn in_backlog(&self, step: u64) -> Option<BacklogStep> {
        self.ledger().backlog.get(&step).cloned()
    }

    /// The steps of the backlog that the bucket lacked, oldest first.
    pub(in crate::persist) fn backlog_for_bucket(&self) -> Vec<u64> {
        let backlog = self.ledger().backlog.clone();
        // A step of this start that the disk lacks is owed when it is sealed.
        let waits =
            |step: &&BacklogStep| step.for_bucket && !(step.for_disk && self.is_own(&step.key));
        backlog.values().filter(waits).map(|step| step.key.step.0).collect()
    }

    /// The steps of the backlog that wait for the disk or are being written, oldest first.
    pub(in crate::persist) fn backlog_for_disk(&self) -> Vec<u64> {
        self.ledger().disk.waiting()
    }
}
