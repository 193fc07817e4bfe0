//! Applies the plans of the automatic schedule to the lanes. With that schedule `disk_every` and
//! `object_every` are 1, and a mark keeps a planned step out of the slower tiers.
//!
//! # Invariants
//!
//! - Each rank records the mark before it saves the step, and a restarted agent reads it again. So no rank
//!   waits for a step that the leader leaves out.
//! - A best step, the last one, and a step that a rank promotes go to all tiers despite the mark.

use super::{Persister, kept::Reason, ledger::Source, outcome::Outcome, save::Level};
use crate::{
    cluster::decisions::plans::{Depth, Plan},
    error::Result,
    util::thread,
};

impl Persister {
    /// The plan that all ranks follow.
    pub(crate) fn plan(&self, proposal: Plan) -> Result<Plan> {
        let context = &self.context;
        let plan = context.decisions.plans.decide(proposal, context.config.leads())?;
        let reason = match plan.save {
            Some(Depth::Ram) => Reason::OnlyRam,
            Some(Depth::Disk) => Reason::NoUpload,
            Some(Depth::Bucket) | None => return Ok(plan),
        };
        context.decisions.retention.record_mark(plan.step, reason.word())?;
        context.add_mark(plan.step, reason);
        Ok(plan)
    }

    /// Sends `step`, the newest one, to the tiers that its plan has left out. Every rank does so before it
    /// closes, so none has gone when the leader chooses the step.
    pub(crate) fn promote(&self, step: u64) -> Result<()> {
        let peers = self.peers.as_ref().filter(|peers| peers.replicas() == 0);
        if peers.is_some_and(|peers| peers.lost_node().is_some())
            && self.disk.is_sealed(&self.context.key_of(step))?
        {
            return Ok(()); // No node could upload the lost one's shards.
        }
        let context = self.context.clone();
        let record = move || context.decisions.retention.record_mark(step, Reason::Promoted.word());
        if self.decisions().is_spread() && !self.decisions().topology.leader_answers() {
            // Its node may be lost, and the other nodes then store the step without it.
            thread::spawn("tierkeep-decide", record)?;
        } else {
            record()?;
        }
        self.context.add_mark(step, Reason::Promoted);
        self.apply_mark(step)
    }

    /// The leader notices that another rank has promoted the newest step, and waits for it.
    pub(super) fn watch_promoted(&self) -> Result<bool> {
        let Some(step) = self.newest().map(|key| key.step.0) else { return Ok(false) };
        let is_due = match &self.bucket {
            Some(_) => self.context.ask(|plan| plan.is_certain_for_bucket(step)),
            None => self.context.ask(|plan| plan.is_scheduled(step)),
        };
        if self.context.config.leads() && !is_due {
            self.context.read_marks()?;
        }
        self.apply_new_marks()
    }

    /// Applies the marks that have made steps due. True if there were any.
    pub(super) fn apply_new_marks(&self) -> Result<bool> {
        let mut steps = self.context.kept.take_newly_due();
        steps.retain(|step| self.context.in_backlog(*step).is_none());
        steps.iter().try_for_each(|step| self.apply_mark(*step)).map(|()| !steps.is_empty())
    }

    /// `step` has become due after its save. The ledger has no row of a step that was left out, so this looks
    /// for it in the slots and on disk.
    pub(super) fn apply_mark(&self, step: u64) -> Result<()> {
        // While this is locked, the step becomes neither complete nor sealed.
        let shards = self.shards.lock();
        for save in shards.saves().filter(|save| save.step() == step) {
            self.mark_due(save);
            if self.in_bucket() == Some(step) {
                // Another rank has promoted it earlier.
                self.context.set_outcome(save, Level::Object, Outcome::Reached);
            }
        }
        if self.context.is_bucket_only() && shards.complete_steps().any(|complete| complete == step)
        {
            self.context.note_readable(step, Source::Usual);
        }
        drop(shards);
        let context = &self.context;
        let sealed = self.disk.sealed();
        let may_be_sealed = !context.is_bucket_only() && sealed.is_none_or(|newest| newest > step);
        if self.bucket.is_some()
            && (sealed == Some(step)
                || (may_be_sealed && self.disk.is_sealed(&context.key_of(step))?))
        {
            context.note_readable(step, Source::Usual);
        }
        context.notifier.notify();
        Ok(())
    }
}
