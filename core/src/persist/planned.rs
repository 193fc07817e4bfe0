//! Applies the plans of the automatic schedule to the lanes. With that schedule `disk_every` and
//! `object_every` are 1, and a mark keeps a planned step out of the slower tiers.
//!
//! # Invariants
//!
//! - Each rank records the mark before it saves the step, and a restarted agent reads it again. So no rank
//!   waits for a step that the leader leaves out.
//! - A best step, the last one, and a step that a rank promotes go to all tiers despite the mark.

use super::{Persister, kept::Reason, save::Level};
use crate::{
    cluster::decisions::plans::{Depth, Plan},
    error::{Context, Result},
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
        context.kept.add(plan.step, reason);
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
            let thread = std::thread::Builder::new().name("tierkeep-decide".into());
            thread.spawn(record).with_context(|| "start a thread".into())?;
        } else {
            record()?;
        }
        self.context.kept.add(step, Reason::Promoted);
        self.offer(step)
    }

    /// The leader notices that another rank has promoted the newest step, and waits for it.
    pub(super) fn watch_promoted(&self) -> Result<bool> {
        let Some(step) = self.newest().map(|key| key.step.0) else { return Ok(false) };
        let is_due = match &self.bucket {
            Some(bucket) => bucket.is_certain(step),
            None => self.context.is_scheduled(step),
        };
        if self.context.config.leads() && !is_due {
            self.context.read_marks()?;
        }
        self.offer_marked()
    }

    /// Offers the lanes the steps that new marks have made due. True if there were any.
    pub(super) fn offer_marked(&self) -> Result<bool> {
        let mut steps = self.context.kept.take_newly_due();
        steps.retain(|step| self.context.in_backlog(*step).is_none());
        steps.iter().try_for_each(|step| self.offer(*step)).map(|()| !steps.is_empty())
    }

    /// Offers the lanes a step that has become due after its save.
    pub(super) fn offer(&self, step: u64) -> Result<()> {
        // While this is locked, the step becomes neither complete nor sealed.
        let shards = self.shards.lock();
        for save in shards.saves().filter(|save| save.step() == step) {
            self.mark_due(save);
            if self.in_bucket() == Some(step) {
                save.reach(Level::Object, false); // Another rank has promoted it earlier.
            }
        }
        if shards.complete_steps().any(|complete| complete == step) {
            self.offer_from_ram(step);
        }
        drop(shards);
        let (context, sealed) = (&self.context, self.disk.sealed());
        let may_be_sealed = !context.is_bucket_only() && sealed.is_none_or(|newest| newest > step);
        if let Some(bucket) = &self.bucket
            && (sealed == Some(step)
                || (may_be_sealed && self.disk.is_sealed(&context.key_of(step))?))
        {
            bucket.offer(step);
        }
        context.notifier.notify();
        Ok(())
    }
}
