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
    cluster::decisions::{
        Lane,
        plans::{Depth, Plan},
    },
    error::{Context, Result},
};

impl Persister {
    /// The plan that all ranks follow.
    pub(crate) fn plan(&self, proposal: Plan) -> Result<Plan> {
        let context = &self.context;
        let plan = context.decisions.plan(proposal, context.config.leads())?;
        let reason = match plan.save {
            Some(Depth::Ram) => Reason::OnlyRam,
            Some(Depth::Disk) => Reason::NoUpload,
            Some(Depth::Bucket) | None => return Ok(plan),
        };
        context.decisions.record_mark(plan.step, reason.word())?;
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
        let record = move || context.decisions.record_mark(step, Reason::Promoted.word());
        if self.decisions().is_spread() && !self.decisions().leader_answers() {
            // Its node may be lost, and the other nodes then store the step without it.
            let thread = std::thread::Builder::new().name("tierkeep-decide".into());
            thread.spawn(record).with_context(|| "start a thread".into())?;
        } else {
            record()?;
        }
        self.context.kept.add(step, Reason::Promoted);
        self.offer_promoted(step);
        Ok(())
    }

    /// For the leader: notices that another rank has promoted the newest step, and waits for it.
    pub(super) fn watch_promoted(&self) -> Result<bool> {
        let (context, kept) = (&self.context, &self.context.kept);
        let Some(step) = self.newest().map(|key| key.step.0) else { return Ok(false) };
        // With agents, a rank whose script has failed promotes its step whatever the schedule is.
        let may_be_promoted = kept.is_left_out(Lane::Bucket, step) || context.decisions.is_spread();
        if context.config.leads() && may_be_promoted {
            context.read_marks()?;
            if kept.take_promoted(step) {
                self.offer_promoted(step);
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn offer_promoted(&self, step: u64) {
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
        if self.disk.sealed() == Some(step) {
            self.bucket.iter().for_each(|bucket| bucket.offer(step));
        }
        self.context.notifier.notify();
    }
}
